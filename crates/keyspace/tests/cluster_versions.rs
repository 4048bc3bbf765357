//! The cluster version defines what commands mean. A log entry raises it, and it never decreases (R12, R84,
//! R85).

use quorate_keyspace::{
    NoHost, Outcome,
    batch::{BatchBuilder, Header},
    command::lookup,
    level::{NEWEST, OLDEST},
};

use crate::replica::{Replica, START_MS, TERM, restore};

/// The entry with which a leader raises the cluster version: it has no gateway node and no command.
fn raise(level: u16) -> Vec<u8> {
    BatchBuilder::new().finish(&Header {
        semantics: level,
        time_ms: START_MS,
        term: TERM,
        ..Header::default()
    })
}

#[test]
fn the_level_is_raised_by_an_entry_and_never_goes_back() {
    let mut r = Replica::at_level(OLDEST, 1);
    assert_eq!(r.keyspace.level().level, OLDEST);
    assert_eq!(r.apply_payload(&raise(NEWEST), &mut NoHost).outcome, Outcome::OutOfSequence);
    assert_eq!(r.keyspace.level().level, NEWEST, "although the batch is of nobody");
    assert_eq!(r.run(0, "SET k v"), "+OK");
    assert_eq!(r.keyspace.level().level, NEWEST, "the leader had not applied it yet");
    let copy = restore(&r.snapshot());
    assert_eq!(copy.level().level, NEWEST);
}

#[test]
fn an_older_snapshot_is_of_its_level() {
    let mut r = Replica::at_level(OLDEST, 1);
    r.run(0, "SET k v");
    let copy = restore(&r.snapshot());
    assert_eq!((copy.level().level, copy.digest()), (OLDEST, r.keyspace.digest()));
}

/// The digest after some commands, right and wrong ones.
fn digest(level: u16, typo: &str) -> u64 {
    let mut r = Replica::at_level(level, 1);
    for line in
        ["SET k v", "LPUSH k x", "INCR k", "HSET h a 1 b 2", "SADD s a b c", "EVAL x 0", typo, "SPOP s"]
    {
        r.run(0, line);
    }
    r.exec(&[], &["GET k", typo, "ZADD z 1 a"]);
    r.keyspace.digest()
}

#[test]
fn entries_of_the_first_release_have_its_digest() {
    assert_eq!(digest(OLDEST, "SETT k"), 0x104a_20e2_d145_0765);
}

#[test]
fn entries_carry_subscribers_from_level_6_on() {
    const LISTENERS: &[&[u8]] =
        &[b"\0listeners", b"c", b"news", b"2", b"p", b"n*", b"1", b"s", b"news", b"9"];
    const PUBLISH: &[u8] =
        b"local n = redis.call('PUBLISH', 'news', 'x') + 100 * redis.call('SPUBLISH', 'news', 'x')
        return n + 10000 * redis.call('PUBLISH', 'other', 'x')";
    for (level, heard) in [(OLDEST, "0"), (NEWEST, "903")] {
        let mut r = Replica::at_level(level, 1);
        let mut batch = BatchBuilder::new();
        batch.command(0, LISTENERS);
        batch.command(0, &[b"EVAL", PUBLISH, b"0"]);
        assert_eq!(r.apply(batch)[1], heard);
        assert_eq!(r.run_args(0, &[b"EVAL", PUBLISH, b"0"]), "0", "it was said of one entry");
        let eval = lookup(b"EVAL").unwrap();
        assert_eq!(r.keyspace.may_publish(eval, &[b"EVAL", PUBLISH, b"0"]), level == NEWEST);
        assert!(!r.keyspace.may_publish(eval, &[b"EVAL", b"return redis.call('PUB' .. 'SUB')", b"0"]));
    }
}

#[test]
fn users_get_rules_only_about_what_all_members_know() {
    let mut r = Replica::at_level(OLDEST, 1);
    for rule in ["+qadd", "-@queue", "(~a +LOCK)"] {
        let error = r.run(0, &format!("ACL SETUSER bob {rule}"));
        assert!(error.contains("Unknown command or category name in ACL"), "{error}");
    }
    assert_eq!(r.run(0, "ACL SETUSER bob +get -@set"), "+OK");
    assert!(!r.run(0, "ACL CAT").contains("queue"));
    r.apply_payload(&raise(NEWEST), &mut NoHost);
    assert_eq!(r.run(0, "ACL SETUSER bob on nopass ~* +@queue +@lock"), "+OK");
    assert_eq!(r.run(0, "ACL DRYRUN bob QADD q x"), "+OK");
    assert_eq!(r.run(0, "ACL CAT lock"), r#"["getlease", "lock", "extend", "release"]"#);
}

#[test]
fn what_later_versions_of_redis_have_added_begins_with_level_6() {
    let mut newest = Replica::new(1);
    newest.run(0, "HSETEX h EX 9 FIELDS 1 a 1");
    let (_, payload) = newest.keyspace.dump(0, b"h").unwrap();
    for (level, version) in [(OLDEST, 0x0007_0200), (NEWEST, 0x0007_0400)] {
        let mut r = Replica::at_level(level, 1);
        r.exec(&[], &["HSET h a 1", "ZADD z 1 a"]);
        for line in [
            "HTTL h FIELDS 1 a",
            "HSCAN h 0 NOVALUES",
            "ZSCAN z 0 NOSCORES",
            "ZUNION 1 z AGGREGATE COUNT",
            "XREAD STREAMS x +",
            "XREAD MAXCOUNT 1 STREAMS x 0",
            "MSETEX 1 k v",
            "ZMOVE z y MIN",
        ] {
            assert_eq!(r.run(0, line).starts_with("-ERR"), level == OLDEST, "{line}");
        }
        assert_eq!(r.run_args(0, &[b"RESTORE", b"copy", b"0", &payload]) == "+OK", level == NEWEST);
        assert_eq!(r.run(0, "EVAL return(redis.REDIS_VERSION_NUM) 0"), version.to_string());
    }
}
