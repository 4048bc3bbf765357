//! A command that panics fails alone, in the same way on every replica.
#![cfg(feature = "injected")]

use quorate_inject::{Bug, inject};
use quorate_keyspace::{NoHost, batch::BatchBuilder};

use crate::replica::{GatewayNode, Replica, describe, restore};

#[test]
fn every_path_contains_a_panic() {
    let _injected = inject(Some(Bug::HandlerPanics));
    let (mut origin, mut other) = (Replica::new(1), Replica::new(1));
    let mut run = |lines: &[&[&[u8]]]| {
        let mut batch = BatchBuilder::new();
        if let [line] = lines {
            batch.command(0, line);
        } else {
            batch.begin_transaction(&[], lines.len());
            lines.iter().for_each(|line| batch.step_command(0, line));
        }
        let (payload, mut replies) = (batch.finish(&origin.header()), GatewayNode::default());
        origin.apply_payload(&payload, &mut replies);
        other.apply_payload(&payload, &mut NoHost);
        assert_eq!(origin.keyspace.digest(), other.keyspace.digest());
        other.keyspace = restore(&other.snapshot());
        describe(&replies.replies[0])
    };
    let (bad, stopped): (&[&[u8]], _) = (&[b"RPUSH", b"panic", b"x"], "-ERR internal error");
    assert!(run(&[bad]).starts_with(stopped));
    assert!(run(&[&[b"LLEN", b"panic"]]).starts_with(stopped));
    let reply = run(&[bad, &[b"INCR", b"n"]]);
    assert!(reply.starts_with(&format!("[{stopped}")) && reply.ends_with(", 1]"), "{reply}");
    assert!(run(&[&[b"EVAL", b"return redis.call('RPUSH', 'panic', 'x')", b"0"]]).starts_with(stopped));
    let session = run(&[&[b"ONCE"]]);
    for _ in 0..2 {
        assert!(run(&[&[&[b"ONCE", session.as_bytes(), b"1"], bad].concat()]).starts_with(stopped));
    }
    run(&[&[b"QADD", b"q", b"RPUSH panic x", b"CALL", b"ID", b"j"]]);
    assert!(run(&[&[b"QINFO", b"q", b"ID", b"j"]]).contains("internal error"));
    assert_eq!(run(&[&[b"INCR", b"n"]]), "2");
    // What the commands wrote before they panicked is there, and ONCE has counted once.
    run(&[&[b"EVAL", b"return redis.pcall('RENAME', 'panic', 'list')", b"0"]]);
    assert_eq!(run(&[&[b"LLEN", b"list"]]), "5");
}
