//! TTLs of fields and members, tested against a model and rule by rule.

use std::collections::BTreeMap;

use quorate_keyspace::{Interest, KeyspaceEvent, Random, TxnId};

use crate::{
    replica::{Replica, START_MS, restore},
    shards::{Shard, drive, steps},
    transcript::check,
};

/// The expiry time, or -1, by key and member.
type Model = BTreeMap<String, BTreeMap<String, i64>>;

/// The letter of a type's commands, the word in front of members, and how to add, remove and count.
const TYPES: [[&str; 5]; 3] = [
    ["H", "FIELDS", "HSET KEY MEMBER 1", "HDEL", "HLEN"],
    ["S", "MEMBERS", "SADD KEY MEMBER", "SREM", "SCARD"],
    ["Z", "MEMBERS", "ZINCRBY KEY 1 MEMBER", "ZREM", "ZCARD"],
];

/// Does something to both.
fn step(r: &mut Replica, model: &mut Model, random: &mut Random, [t, word, add, remove, _]: [&str; 5]) {
    let n = random.below(2);
    let (key, other, member) = (format!("{t}{n}"), format!("{t}{}", 1 - n), random.below(4).to_string());
    let (at, mut members) = ((r.time_ms + random.below(60)) as i64, model.remove(&key).unwrap_or_default());
    let line = match random.below(16) {
        0..5 => {
            members
                .entry(member.clone())
                .and_modify(|ms| *ms = if t == "H" { -1 } else { *ms })
                .or_insert(-1);
            add.replace("KEY", &key).replace("MEMBER", &member)
        }
        5 => {
            members.entry(member.clone()).and_modify(|ms| *ms = -1);
            format!("{t}PERSIST {key} {word} 1 {member}")
        }
        6 => {
            members.remove(&member);
            format!("{remove} {key} {member}")
        }
        7 if !members.is_empty() => {
            model.insert(other.clone(), members.clone());
            format!("COPY {key} {other} REPLACE")
        }
        8 if !members.is_empty() => {
            let (_, payload) = r.keyspace.dump(0, key.as_bytes()).unwrap();
            assert_eq!(r.run_args(0, &[b"RESTORE", other.as_bytes(), b"0", &payload, b"REPLACE"]), "+OK");
            model.insert(other, std::mem::take(&mut members));
            format!("DEL {key}")
        }
        9 if t != "H" => {
            if let Some(ms) = members.remove(&member) {
                model.entry(other.clone()).or_default().entry(member.clone()).or_insert(ms);
            }
            if t == "S" {
                format!("SMOVE {key} {other} {member}")
            } else {
                format!("ZMOVEMEMBER {key} {other} MEMBERS 1 {member}")
            }
        }
        10 if t != "H" => {
            let popped = r.run(0, &format!("{} {key}", if t == "S" { "SPOP" } else { "ZPOPMIN" }));
            members.remove(popped.split('"').nth(1).unwrap_or_default());
            "PING".to_owned()
        }
        _ => {
            members.entry(member.clone()).and_modify(|ms| *ms = at);
            format!("{t}PEXPIREAT {key} {at} {word} 1 {member}")
        }
    };
    model.insert(key, members);
    assert!(!r.run(0, &line).starts_with('-'), "{line}");
}

/// Returns the running digest.
fn run_beside_model(seed: u64, restarts: bool) -> u64 {
    let (mut r, mut model, mut random) = (Replica::new(1), Model::new(), Random::new(seed));
    let of_type @ [t, word, .., count] = TYPES[seed as usize % 3];
    let expire = |model: &mut Model, now: u64| {
        model.values_mut().for_each(|members| members.retain(|_, ms| *ms < 0 || *ms > now as i64));
    };
    for n in 0..500 {
        r.time_ms += random.below(8);
        expire(&mut model, r.time_ms);
        step(&mut r, &mut model, &mut random, of_type);
        expire(&mut model, r.time_ms);
        if restarts && n % 50 == 0 {
            r.keyspace = r.keyspace.reloaded().unwrap();
        }
        let read = |line: &str| r.read(0, line, r.time_ms).unwrap();
        for (key, members) in &model {
            let deadlines = ["0", "1", "2", "3"].map(|member| members.get(member).copied().unwrap_or(-2));
            assert_eq!(
                read(&format!("{t}PEXPIRETIME {key} {word} 4 0 1 2 3")),
                format!("{deadlines:?}"),
                "{seed} {n}"
            );
            assert_eq!(read(&format!("{count} {key}")), members.len().to_string());
        }
        assert_eq!(read("DBSIZE"), model.values().filter(|members| !members.is_empty()).count().to_string());
    }
    r.keyspace.digest()
}

#[test]
pub(crate) fn members_exist_until_they_expire_and_restarts_leave_no_trace() {
    (0..9).for_each(|seed| assert_eq!(run_beside_model(seed, false), run_beside_model(seed, true)));
}

#[test]
fn replies_of_sets_and_sorted_sets() {
    check(
        r#"
        SADDEX s MXX EX 5 MEMBERS 1 a => 0
        SADDEX s EX 0 MEMBERS 1 a => 0
        SADDEX s PX 1500 MEMBERS 2 a b => 1
        SADDEX s MNX MEMBERS 2 b c => 0
        SADDEX s KEEPTTL MEMBERS 2 b c => 1
        STTL s MEMBERS 4 a b c d => [2, 2, -1, -2]
        SEXPIRE s 9 GT MEMBERS 3 b c d => [1, 0, -2]
        SUNIONSTORE u s => 3
        SPTTL u MEMBERS 1 a => [-1]
        SEXPIRE s 9 FIELDS 1 a => -ERR unknown argument: FIELDS
        ZTTL s MEMBERS 1 a => -WRONGTYPE Operation against a key holding the wrong kind of value
        ZADD z 1 a 2 b 3 c => 3
        ZPEXPIRE z 1500 MEMBERS 1 a => [1]
        ZEXPIREAT z 1 MEMBERS 2 c c => [2, -2]
        @ 1001499
        ZRANK z b => 1
        @ 1001500
        ZRANK z b => 0
        SCARD s => 2
        SADDEX s MEMBERS 1 b => 1
        SEXPIRETIME s MEMBERS 1 b => [-1]
        SADDEX s PXAT 1 MEMBERS 2 b c => 1
        EXISTS s => 0
        SADDEX s EX 5 MEMBERS 7 1 2 3 4 5 6 7 => 1
        EVAL return#redis.call('SPOP','s',6) 0 => 6
        @ 1006500
        EXISTS s => 0
        "#,
    );
}

#[test]
fn expiry_is_a_change_that_reads_wait_for_and_that_notifies() {
    let mut r = Replica::new(1);
    r.run_args(0, &[b"\0directory.set", b"config.notify-keyspace-events", b"Th"]);
    r.run(0, "HSETEX h PX 10 FIELDS 2 a 1 b 2");
    r.run(0, "HSET h c 3");
    r.keyspace.set_interest(Interest { messages: true, keys: true });
    let (watch, due) = (r.watch("h"), START_MS + 10);
    assert_eq!((r.keyspace.next_expiry(), r.read(0, "HLEN h", due - 1)), (Some(due), Ok("3".to_owned())));
    for line in ["HLEN h", "EXISTS h", "DBSIZE"] {
        assert_eq!(r.read(0, line, due), Err(due), "{line}");
    }
    r.time_ms = due;
    assert_eq!(r.exec(&[watch], &["HLEN h"]), "nil-array");
    let events = r.keyspace.take_events();
    assert!(
        matches!(
            &events[..],
            [KeyspaceEvent::Message { message, .. }, KeyspaceEvent::Changed { by: None, .. }]
                if **message == *b"1:h|1:a,1:b"
        ),
        "{events:?}"
    );
    assert_eq!(r.keyspace.next_expiry(), None);
}

#[test]
fn a_snapshot_has_the_members_of_its_moment() {
    let mut r = Replica::new(1);
    for n in 0..2000 {
        r.run(0, &format!("HSETEX h PX {} FIELDS 1 {n:030} v", 1 + n));
    }
    let (before, mut bytes) = (r.keyspace.content_digest(), Vec::new());
    r.keyspace.snapshot_begin();
    r.time_ms += 500;
    assert_eq!(r.run(0, "HLEN h"), "1500");
    while !r.keyspace.snapshot_slice(&mut bytes, 1000) {}
    r.keyspace = restore(&bytes);
    assert_eq!(r.keyspace.content_digest(), before);
    r.run(0, "SWAPDB 0 1");
    r.time_ms += 500;
    assert_eq!(r.run(1, "HLEN h"), "1000");
}

const TID: TxnId = TxnId { node: 8, start: 1, n: 1 };

#[test]
pub(crate) fn a_transaction_over_shards_finds_the_members_of_its_own_time() {
    let mut s = Shard::new(0, 1);
    s.run("HSETEX h PX 10 FIELDS 1 early 5");
    s.run("HSETEX h PX 30 FIELDS 2 late 5 other 5");
    s.prepare(TID, &["h"]);
    let then = (s.time_ms + 20).to_string();
    s.time_ms += 100;
    s.run("SET time passes");
    s.restart_twin();
    let part =
        drive("part", TID, &[then.as_bytes(), &steps(&["HINCRBY h early 1", "HPERSIST h FIELDS 1 late"])]);
    assert_eq!(
        s.pipeline(&[part, crate::shards::line("HMGET h early late other")]),
        ["+DONE", "[1, 5, nil]"]
    );
}

#[test]
fn members_whose_expiry_cannot_be_captured_yet_are_hidden() {
    let mut s = Shard::new(0, 1);
    s.run("HSETEX h PX 10 FIELDS 1 a 5");
    s.run("XADD changes * f v");
    assert_eq!(s.run("XCFGSET changes CAPTURE h*"), "+OK");
    s.prepare(TID, &["changes"]);
    assert_eq!(s.run("HLEN h"), "1");
    s.time_ms += 100;
    assert_eq!(s.run("HLEN h"), "stopped");
    s.run_line(drive("void", TID, &[]));
    assert_eq!([s.run("HLEN h"), s.run("XLEN changes")], ["0", "3"]);
}
