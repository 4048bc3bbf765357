//! Idempotent retries (ONCE): a retried command gets the same reply and takes effect once.

use crate::transcript::{Server, check};
use crate::waiting::{Pair, seen};

#[test]
fn the_reply_comes_every_time() {
    check(
        r#"
        ONCE => 1000000000
        ONCE 1000000000 1 INCR n => 1
        ONCE 1000000000 1 INCR n => 1
        ONCE 1000000000 2 INCR n => 2
        ONCE 1000000000 1 INCR n => 1
        ONCE 1000000000 1 INCRBY n 5 => -ERR this number was used for another command, or by another user
        ONCE 1000000000 3 RPUSH l a b => 2
        ONCE 1000000000 4 LRANGE l 0 -1 => ["a", "b"]
        ONCE 1000000000 5 LPOP l => "a"
        ONCE 1000000000 5 LPOP l => "a"
        ONCE 1000000000 6 LPUSH n a => -WRONGTYPE Operation against a key holding the wrong kind of value
        DEL n => 1
        ONCE 1000000000 6 LPUSH n a => 1
        ONCE 1000000000 7 HSET h a 1 b 2 => 2
        ONCE 1000000000 8 SET s 1 => +OK
        ONCE 1000000000 8 SET s 1 => +OK
        ONCE 1000000000 9 ONCE => -ERR ONCE names one command
        ONCE 1000000000 9 => -ERR syntax error
        ONCE 5 1 INCR n => -FORGOTTEN this session, or this number, is not known any more: whether the command was carried out is unknown
        ONCE 1000000000 400 INCR m => 1
        ONCE 1000000000 8 SET s 1 => -FORGOTTEN this session, or this number, is not known any more: whether the command was carried out is unknown
        HELLO 3
        ONCE 1000000000 401 HGETALL h => {"a": "1", "b": "2"}
        "#,
    );
}

#[test]
fn a_snapshot_knows_what_was_done() {
    let mut server = Server::new();
    let session = server.run(&[b"ONCE"]);
    let run = |server: &mut Server| server.run(&[b"ONCE", session.as_bytes(), b"1", b"INCR", b"n"]);
    assert_eq!(run(&mut server), "1");
    server.keyspace = server.keyspace.reloaded().unwrap();
    assert_eq!((run(&mut server), server.run(&[b"GET", b"n"])), ("1".to_owned(), "\"1\"".to_owned()));
}

#[test]
fn an_element_that_was_on_its_way_comes_again() {
    let mut p = Pair::new();
    let session = p.run("a", "ONCE")[0].1.clone();
    let pop = format!("ONCE {session} 1 BLPOP l 0");
    assert_eq!(p.run("broken", &pop), []);
    // Another connection takes the place of the first one.
    assert_eq!(p.run("again", &pop).len(), 1);
    assert_eq!(p.keyspace.blocked_count(), 1);
    let answers = p.run("w", "RPUSH l x y");
    assert!(answers.contains(&("again".into(), r#"["l", "x"]"#.into())), "{answers:?}");
    assert_eq!(p.run("third", &pop), seen(&[r#"third: ["l", "x"]"#]));
    assert_eq!(p.run("third", &format!("ONCE {session} 2 BLPOP l 0")), seen(&[r#"third: ["l", "y"]"#]));
}

#[test]
fn a_blocked_client_stays_blocked_after_a_failed_attempt() {
    let mut p = Pair::new();
    let session = p.run("a", "ONCE")[0].1.clone();
    assert_eq!(p.run("first", &format!("ONCE {session} 1 BLPOP l 0")), []);
    let id = p.keyspace.blocked_clients_of(1, 1)[0].to_bytes();
    assert_eq!(p.raw(&[b"\0fetch", &id]), seen(&["raw: 1"]));
    assert_eq!(p.keyspace.blocked_count(), 1);
    assert_eq!(p.run("w", "RPUSH l x"), seen(&["w: 1", r#"first: ["l", "x"]"#]));
}
