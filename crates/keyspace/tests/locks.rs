//! LOCK, EXTEND and RELEASE: one holder at a time, with a fencing token that is never reused.

use crate::transcript::{Server, check};
use crate::waiting::{Pair, seen};

#[test]
fn a_token_is_valid_as_long_as_its_lock() {
    check(
        r#"
        LOCK k 1000 => 1000000000
        LOCK k 1000 => nil
        TYPE k => +lock
        OBJECT ENCODING k => "lock"
        EXTEND k 1000000000 0 => 1
        EXTEND k 1000000000 5000 => 1
        PTTL k => 5000
        EXTEND k 1000000000 2000 => 1
        PTTL k => 5000
        EXTEND k 7 1000 => -NOCLAIM the token is not valid any more: what it stood for is over, or another one's
        GET k => -WRONGTYPE Operation against a key holding the wrong kind of value
        COPY k l => -ERR locks and queues are moved, never copied: their tokens would be valid twice
        DUMP k => -ERR locks and queues are moved, never copied: their tokens would be valid twice
        RENAME k l => +OK
        RELEASE k 1000000000 => -NOCLAIM the token is not valid any more: what it stood for is over, or another one's
        RELEASE l 1000000000 => 1
        LOCK k 1000 => 1000000001
        @ 1001001
        EXTEND k 1000000001 0 => -NOCLAIM the token is not valid any more: what it stood for is over, or another one's
        LOCK k 1000 => 1001001000
        FLUSHALL => +OK
        LOCK k 1000 => 1001001001
        SET s x NX PX 100 => +OK
        LOCK s 1000 => nil
        SET k x NX => nil
        LOCK t 0 => -ERR a lock, a lease or a job is held from 1 to 86400000 milliseconds
        LOCK t 1000 BLOCK => -ERR syntax error
        "#,
    );
}

#[test]
fn a_snapshot_contains_locks_and_the_last_token() {
    let mut server = Server::new();
    for _ in 0..3 {
        assert_ne!(server.run(&[b"LOCK", b"k", b"1000"]), "nil");
        server.run(&[b"DEL", b"k"]);
    }
    assert_eq!(server.run(&[b"LOCK", b"k", b"1000"]), "1000000003");
    server.check_reload();
    server.keyspace = server.keyspace.reloaded().unwrap();
    assert_eq!(server.run(&[b"EXTEND", b"k", b"1000000003", b"0"]), "1");
    assert_eq!(server.run(&[b"LOCK", b"l", b"1000"]), "1000000004", "though time stands still");
}

#[test]
fn blocked_clients_get_the_lock_in_order() {
    let mut p = Pair::new();
    let (_, token) = p.run("a", "LOCK k 60000").pop().unwrap();
    assert_eq!(p.run("b", "LOCK k 60000 BLOCK 0"), []);
    assert_eq!(p.run("c", "LOCK k 60000 BLOCK 0"), []);
    let who =
        |answers: Vec<(String, String)>| answers.into_iter().map(|(client, _)| client).collect::<Vec<_>>();
    assert_eq!(who(p.run("a", &format!("RELEASE k {token}"))), ["a", "b"]);
    // Whatever takes the key away.
    assert_eq!(who(p.run("w", "DEL k")), ["w", "c"]);
    assert_eq!(p.keyspace.blocked_count(), 0);
    assert_eq!(p.run("w", "EXISTS k"), seen(&["w: 1"]));
}
