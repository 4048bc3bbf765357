//! Cache leases (GETLEASE and SET IFTOKEN): one client fills a key, and a stale fill never overwrites a newer
//! value.

use crate::transcript::{Server, check};
use crate::waiting::Pair;

#[test]
fn one_fills_and_what_was_overtaken_does_not() {
    check(
        r#"
        GETLEASE k 5000 => [nil, 1000000000, 0]
        GETLEASE k 5000 => [nil, nil, 0]
        DEL k => 0
        SET k old IFTOKEN 1000000000 => nil
        GETLEASE k 5000 => [nil, 1000000001, 0]
        SET k new IFTOKEN 1000000001 PX 60000 => +OK
        SET k newer IFTOKEN 1000000001 => nil
        GETLEASE k 5000 => ["new", nil, 0]
        GETLEASE k 5000 STALE 70000 => ["new", 1000000002, 1]
        GETLEASE k 5000 STALE 70000 => ["new", nil, 1]
        APPEND k x => 4
        SET k y IFTOKEN 1000000002 => nil
        GETLEASE m 5000 => [nil, 1000000003, 0]
        EXTEND m 1000000003 0 => 1
        RELEASE m 1000000003 => 1
        RELEASE m 1000000003 => -NOCLAIM the token is not valid any more: what it stood for is over, or another one's
        GETLEASE m 5000 => [nil, 1000000004, 0]
        @ 1005001
        SET m late IFTOKEN 1000000004 => nil
        GETLEASE m 5000 => [nil, 1005001000, 0]
        FLUSHALL => +OK
        SET m late IFTOKEN 1005001000 => nil
        SET k v PX 10 => +OK
        GETLEASE k 5000 STALE 1000 => ["v", 1005001001, 1]
        @ 1005100
        SET k w IFTOKEN 1005001001 NX => +OK
        GETLEASE d 5000 => [nil, 1005100000, 0]
        RELEASE d 1005100000 SILENT => -ERR syntax error
        RELEASE d 1005100000 DELAY 1000 => 1
        GETLEASE d 5000 BLOCK 0 => [nil, nil, 0]
        RELEASE d 0 => -NOCLAIM the token is not valid any more: what it stood for is over, or another one's
        SET d v IFTOKEN 0 => nil
        @ 1006100
        GETLEASE d 5000 => [nil, 1006100000, 0]
        RPUSH l a => 1
        GETLEASE l 5000 => -WRONGTYPE Operation against a key holding the wrong kind of value
        "#,
    );
}

#[test]
fn a_snapshot_contains_leases() {
    let mut server = Server::new();
    assert_eq!(server.run(&[b"GETLEASE", b"k", b"5000"]), "[nil, 1000000000, 0]");
    server.keyspace = server.keyspace.reloaded().unwrap();
    assert_eq!(server.run(&[b"GETLEASE", b"k", b"5000"]), "[nil, nil, 0]");
    assert_eq!(server.run(&[b"SET", b"k", b"v", b"IFTOKEN", b"1000000000"]), "+OK");
}

#[test]
fn a_blocked_client_gets_the_value_or_the_next_token() {
    let mut p = Pair::new();
    p.run("a", "GETLEASE k 60000");
    for client in ["b", "c"] {
        assert_eq!(p.run(client, "GETLEASE k 60000 BLOCK 0"), []);
    }
    let answers = p.run("w", "DEL k");
    assert_eq!(answers.len(), 2, "one of them asks the origin: {answers:?}");
    let (client, answer) = &answers[1];
    let token = answer.trim_start_matches("[nil, ").split(',').next().unwrap();
    assert_eq!(client, "b");
    let answers = p.run("b", &format!("SET k v IFTOKEN {token}"));
    assert!(answers.contains(&("c".to_owned(), r#"["v", nil, 0]"#.to_owned())), "{answers:?}");
    assert_eq!(p.keyspace.blocked_count(), 0);
}

#[test]
fn a_blocked_client_learns_that_no_fill_is_in_progress() {
    let mut p = Pair::new();
    let answers = p.run("a", "GETLEASE k 60000");
    let token = answers[0].1.trim_start_matches("[nil, ").split(',').next().unwrap().to_owned();
    assert_eq!(p.run("b", "GETLEASE k 60000 BLOCK 0"), []);
    let answers = p.run("a", &format!("RELEASE k {token} DELAY 1000"));
    assert!(answers.contains(&("b".to_owned(), "[nil, nil, 0]".to_owned())), "{answers:?}");
}
