//! Keys expire by the log's time, identically on every replica (R2).

use quorate_keyspace::{NoHost, RECLAIM_MAX, batch::BatchBuilder};

use crate::replica::{Replica, START_MS};

#[test]
fn a_read_that_depends_on_an_expiry_waits_for_the_log() {
    let mut r = Replica::new(1);
    r.run(0, "SET k v PX 100");
    r.run(0, "SET other v PX 300");
    let deadline = START_MS + 100;
    assert_eq!(r.read(0, "GET k", deadline - 1), Ok("\"v\"".to_owned()));
    assert_eq!(r.read(0, "GET k", deadline), Err(deadline));
    assert_eq!(r.read(0, "GET none", deadline), Ok("nil".to_owned()));
    assert_eq!(r.read(0, "MGET other k none", deadline + 5), Err(deadline));
    assert_eq!(r.read(0, "MGET other k none", deadline + 500), Err(START_MS + 300), "the later of two");
    assert_eq!(r.read(0, "GET k", 0), Ok("\"v\"".to_owned()), "READONLY judges by applied time");
    r.time_ms = deadline;
    r.apply(BatchBuilder::new());
    assert_eq!(r.read(0, "GET k", deadline), Ok("nil".to_owned()));
}

#[test]
fn reads_of_a_whole_database_wait_too() {
    let mut r = Replica::new(1);
    r.run(0, "SET k v PX 100");
    r.run(1, "SET k v PX 50");
    let deadline = START_MS + 100;
    for command in ["KEYS none", "SCAN 0", "DBSIZE", "RANDOMKEY"] {
        assert_eq!(r.read(0, command, deadline), Err(deadline), "{command}");
        assert!(r.read(0, command, deadline - 1).is_ok(), "{command}");
        assert!(r.read(2, command, deadline).is_ok(), "{command}: another database");
    }
}

#[test]
fn time_never_goes_back() {
    let mut r = Replica::new(1);
    r.run(0, "SET k v PX 100");
    r.time_ms += 100;
    assert_eq!(r.run(0, "EXISTS k"), "0");
    r.time_ms -= 1000;
    assert_eq!(r.run(0, "EXISTS k"), "0");
    assert_eq!(r.keyspace.time_ms(), START_MS + 100);
}

#[test]
fn an_entry_reclaims_keys_in_proportion_to_its_size_in_expiry_order() {
    let mut r = Replica::new(1);
    let n = RECLAIM_MAX + 1000;
    for i in 0..n {
        r.run(0, &format!("SET k{i} v PX {}", 10_000 - i));
    }
    assert_eq!(r.keyspace.next_expiry(), Some(START_MS + 10_000 - (n as u64 - 1)));
    r.time_ms += 20_000;
    r.apply(BatchBuilder::new());
    let left = r.keyspace.expired_backlog();
    assert!((n - 120..=n - 100).contains(&left), "a small entry has little work: {left}");
    assert_eq!((r.keyspace.stats(0).keys, r.keyspace.stats(0).expires), (0, left));
    assert!(r.keyspace.has_expired());
    assert_eq!(r.keyspace.next_expiry(), Some(START_MS + 10_001 - left as u64), "the earliest went first");

    // As many as can have come with it.
    let mut batch = BatchBuilder::new();
    for i in 0..400 {
        batch.command(0, &[b"SET", format!("x{i}").as_bytes(), b"v", b"PX", b"1"]);
    }
    r.apply(batch);
    assert!(r.keyspace.expired_backlog() < left - 500);

    let left = r.keyspace.expired_backlog();
    r.run(0, "\0reclaim");
    assert!(r.keyspace.expired_backlog() <= left.saturating_sub(RECLAIM_MAX));
    while r.keyspace.has_expired() {
        r.apply(BatchBuilder::new());
    }
    assert_eq!(r.keyspace.expired_backlog(), 0);
}

#[test]
fn a_new_ttl_replaces_the_old_one() {
    let mut r = Replica::new(1);
    r.run(0, "SET k v PX 100");
    r.run(0, "PEXPIRE k 500");
    assert_eq!(r.keyspace.next_expiry(), Some(START_MS + 500));
    r.run(0, "PERSIST k");
    assert_eq!(r.keyspace.next_expiry(), None);
    r.run(0, "PEXPIRE k 500");
    r.run(0, "RENAME k l");
    r.run(0, "MOVE l 3");
    assert_eq!(r.keyspace.next_expiry(), Some(START_MS + 500));
    r.run(3, "DEL l");
    assert_eq!(r.keyspace.next_expiry(), None);
    assert_eq!(r.keyspace.stats(3).expires, 0);
}

#[test]
fn an_idle_log_reclaims_by_entries_that_carry_only_time() {
    let mut r = Replica::new(1);
    r.run(0, "SET k v PX 100");
    r.time_ms += 200;
    let payload = BatchBuilder::new().finish(&r.header());
    let applied = r.apply_payload(&payload, &mut NoHost);
    assert_eq!((applied.commands, applied.skipped()), (0, false));
    assert_eq!(r.keyspace.next_expiry(), None);
}

const YEAR_MS: u64 = 365 * 86_400_000;

/// Sets the time back to `START_MS`, and continues from a snapshot as a restored cluster does.
fn reset_time(r: &mut Replica) {
    r.keyspace.reset_time(START_MS);
    r.keyspace = crate::replica::restore(&r.snapshot());
    r.time_ms = START_MS;
}

#[test]
fn a_reset_of_the_time_revives_nothing_and_keeps_expiry_times() {
    let mut r = Replica::new(1);
    r.run(0, "DEBUG SET-ACTIVE-EXPIRE 0");
    for n in 0..2 * RECLAIM_MAX {
        r.run(0, &format!("SET early:{n} v PX 5000"));
    }
    r.run(0, "HSETEX fields PX 5000 FIELDS 1 f v");
    r.time_ms += YEAR_MS;
    r.run(0, "SET late v PX 100");
    let token: u64 = r.run(0, "LOCK first 100").parse().expect("a token");

    reset_time(&mut r);
    assert_eq!(r.run(0, "DBSIZE"), "2");
    assert_eq!(r.run(0, "PTTL late"), (YEAR_MS + 100).to_string());
    assert!(r.run(0, "LOCK second 100").parse::<u64>().expect("a token") > token);

    r.run(0, "SET new v PX 100");
    r.time_ms += 101;
    assert_eq!(r.run(0, "EXISTS new second"), "0");
}

#[test]
fn queues_continue_after_a_reset_of_the_time() {
    let mut r = Replica::new(1);
    let pops = |r: &mut Replica, queue: &str| r.run(0, &format!("QPOP {queue} 1000")).contains("payload");
    r.time_ms += YEAR_MS;
    for line in [
        "QADD claimed payload",
        "QSET limited RATE 1 1000",
        "QADD limited payload",
        "QADD limited payload",
        "QADD recurring payload ID it EVERY 1000",
        "QADD delayed payload DELAY 1000",
        "QADD due payload",
    ] {
        assert!(!r.run(0, line).starts_with('-'), "{line}");
    }
    assert!(pops(&mut r, "claimed") && pops(&mut r, "limited") && !pops(&mut r, "limited"));

    reset_time(&mut r);
    assert!(pops(&mut r, "due") && pops(&mut r, "limited"));
    assert!(!pops(&mut r, "claimed") && !pops(&mut r, "recurring"));
    r.run(0, "QADD claimed other DELAY 60000");
    assert!(!r.run(0, "QPOP claimed 1000").contains("other"), "a new delay is kept");

    r.time_ms += 1001;
    assert!(pops(&mut r, "claimed") && pops(&mut r, "recurring"));
    assert!(!pops(&mut r, "delayed"), "its due time is absolute");
}
