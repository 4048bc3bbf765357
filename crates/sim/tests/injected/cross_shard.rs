//! Bugs in cross-shard transactions that only show in a cluster. Node 2 leads shard 1, and node 3 leads
//! shard 2.

use std::collections::VecDeque;

use quorate_inject::Bug;
use quorate_keyspace::{SLOTS, slot};
use quorate_resp::Value;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::Scenario;
use super::lab::{Lab, MS, SECOND};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::LocalReadIgnoresLock, read_after_the_commit_record, 1),
    (Bug::OvertakesParkedCommand, pipeline_meets_lock, 1),
    (Bug::ParkedWithOtherClient, mixed_pipelines, 2),
    (Bug::LockAssumedAfterPause, node_stalls_with_locks, 1),
    (Bug::TimeoutForEachStep, majority_is_lost_while_a_transaction_waits, 1),
    (Bug::PipelinedReadIgnoresLock, read_in_a_pipeline_after_the_commit_record, 1),
    (Bug::ReadOnlyRequestIgnoresLock, read_only_script_after_the_commit_record, 1),
    (Bug::PublishedByEachShard, transaction_publishes, 1),
    (Bug::CommitRecordNotSynced, power_loss_between_two_shards, 12),
    (Bug::NewShardWithoutUsers, user_in_a_new_shard, 1),
    (Bug::SharedStateInOneShard, user_loses_a_right_on_the_way, 1),
    (Bug::WaitsWhileHolding, two_want_the_same_keys, 1),
    (Bug::WakeUpLost, entry_comes_as_a_client_begins_to_wait, 1),
    (Bug::HistoryUsesParticipantTime, snapshots_during_transfers, 2),
    (Bug::SnapshotIgnoresPreparedLocks, snapshots_during_transfers, 2),
    (Bug::OldSlotMapCounts, keys_are_made_while_slots_move, 1),
    (Bug::NewKeyLeftBehind, keys_are_made_while_slots_move, 1),
];

const SHARDS: usize = 3;

/// A key of a shard.
pub(super) fn key_in(shard: usize, name: &str) -> String {
    let of = |key: &String| usize::from(slot(key.as_bytes())) * SHARDS / usize::from(SLOTS);
    (0..).map(|n| format!("{name}{n}")).find(|key| of(key) == shard).expect("every shard has some")
}

pub(super) fn lab(seed: u64, settings: Settings) -> Lab {
    let mut lab =
        Lab::new(seed, 3, settings.with("shard-logs", "separate").with("shards", &SHARDS.to_string()));
    let leads = |c: &quorate_sim::SimCluster, n: usize| {
        c.shards(n).get(n - 1).is_some_and(|(view, _)| view.is_leader) && c.shards(n).len() == SHARDS
    };
    let is_there = lab.run_until(|c| (2..=3).all(|n| leads(c, n)), 30 * SECOND);
    assert!(is_there, "leaders are not where they belong{}", lab.c.describe());
    lab
}

pub(super) fn text(value: Option<Value>) -> String {
    value.and_then(|value| value.as_str().map(str::to_owned)).unwrap_or_default()
}

/// Transactions increment keys of two shards, of which one commits late. Snapshots and later reads as of
/// their times must see both equal.
fn snapshots_during_transfers(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let keys = [key_in(1, "a"), key_in(2, "b")];
    let [a, b] = [keys[0].as_bytes(), keys[1].as_bytes()];
    let (writer, reader) = (lab.connect(1), lab.connect(2));
    lab.delay(1, 3, 10 * MS);
    for _ in 0..400 {
        lab.post_all(writer, &[&[b"MULTI"], &[b"INCR", a], &[b"INCR", b], &[b"EXEC"]]);
    }
    let mut counts = std::collections::BTreeSet::new();
    for round in 0..60 {
        let has_history = round >= 30;
        lab.call_unrecorded(
            reader,
            &[b"CONFIG", b"SET", b"history-keep", if has_history { b"9" } else { b"0" }],
        );
        let time = lab
            .call_unrecorded(reader, &[b"QUORATE", b"SNAPSHOT"])
            .and_then(|time| time.as_int())
            .expect("it opens")
            .to_string();
        let first = text(lab.call_unrecorded(reader, &[b"GET", a]));
        lab.run_for(7 * MS * (round % 7));
        let mut seen = vec![text(lab.call_unrecorded(reader, &[b"GET", b]))];
        lab.call_unrecorded(reader, &[b"QUORATE", b"SNAPSHOT", b"END"]);
        if has_history {
            seen.extend([a, b].map(|key| {
                text(lab.call_unrecorded(reader, &[b"QUORATE", b"AT", time.as_bytes(), b"GET", key]))
            }));
        }
        if seen.iter().any(|other| *other != first) {
            return vec![Violation {
                promise: Promise::AsOf,
                what: format!("as of {time}: {first:?} and {seen:?}"),
            }];
        }
        counts.insert(first);
    }
    assert!(counts.len() > 20, "the writer has run meanwhile");
    lab.c.violations().to_vec()
}

/// A client has the answer to its MSET, and the shard of the second key is slow to do its part.
fn read_after_the_commit_record(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let (a, b) = (key_in(1, "a"), key_in(2, "b"));
    let line = lab.connect_readonly(2);
    lab.delay(2, 3, 50 * MS);
    lab.call_unrecorded(line, &[b"MSET", a.as_bytes(), b"new", b.as_bytes(), b"new"]);
    let seen = text(lab.call_unrecorded(line, &[b"GET", b.as_bytes()]));
    let mut violations = lab.c.violations().to_vec();
    if seen != "new" {
        let what = format!("{seen:?} was read behind MSET on the same connection");
        violations.push(Violation { promise: Promise::SessionReads, what });
    }
    violations
}

/// The same, and another client reads the key behind a write of its own.
fn read_in_a_pipeline_after_the_commit_record(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let (a, b, free) = (key_in(1, "a"), key_in(2, "b"), key_in(2, "c"));
    let (driver, reader, monitor) = (lab.connect(1), lab.connect(3), lab.connect(3));
    // This turns the fast path off, so that the pipeline is gathered.
    lab.call_unrecorded(monitor, &[b"MONITOR"]);
    lab.delay(1, 3, 50 * MS);
    lab.call_unrecorded(driver, &[b"MSET", a.as_bytes(), b"new", b.as_bytes(), b"new"]);
    lab.post_all(reader, &[&[b"SET", free.as_bytes(), b"1"], &[b"GET", b.as_bytes()]]);
    let _done = lab.hear(reader);
    let seen = text(lab.hear(reader));
    let mut violations = lab.c.violations().to_vec();
    if seen != "new" {
        let what = format!("{seen:?} was read after MSET had been answered");
        violations.push(Violation { promise: Promise::Linearizable, what });
    }
    violations
}

/// The same, and a script that cannot write reads the key. It declares that key, another one, or keys of two
/// shards.
fn read_only_script_after_the_commit_record(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let (a, b, near, far) = (key_in(1, "a"), key_in(2, "b"), key_in(2, "c"), key_in(0, "d"));
    let (driver, reader) = (lab.connect(1), lab.connect(3));
    let script = b"return redis.call('get', ARGV[1])";
    lab.call_unrecorded(reader, &[b"SCRIPT", b"LOAD", script]);
    lab.delay(1, 3, 50 * MS);
    let mut violations = Vec::new();
    for declared in [&b, &near, &far] {
        let read = [&b"EVAL_RO"[..], script, b"2", near.as_bytes(), declared.as_bytes(), b.as_bytes()];
        lab.call_unrecorded(reader, &read);
        lab.call_unrecorded(driver, &[b"MSET", a.as_bytes(), b"new", b.as_bytes(), declared.as_bytes()]);
        let seen = text(lab.call_unrecorded(reader, &read));
        if seen != *declared {
            let what = format!("{seen:?} was read after MSET had been answered");
            violations.push(Violation { promise: Promise::Linearizable, what });
        }
    }
    violations.extend_from_slice(lab.c.violations());
    violations
}

/// A transaction has waited in line behind another one, and finds no majority when its turn has come.
fn majority_is_lost_while_a_transaction_waits(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default().with("write-timeout", "1000"));
    let (a, b) = (key_in(1, "a"), key_in(2, "b"));
    let (first, second) = (lab.connect(1), lab.connect(1));
    lab.isolate(1);
    lab.post(first, &[b"MSET", a.as_bytes(), b"1", b.as_bytes(), b"1"]);
    lab.run_for(300 * MS);
    let began = lab.c.now();
    let answer = lab.call_unrecorded(second, &[b"MSET", a.as_bytes(), b"2", b.as_bytes(), b"2"]);
    let waited = lab.c.now() - began;
    assert!(format!("{answer:?}").contains("NOQUORUM"), "{answer:?}");
    lab.heal();
    lab.run_for(5 * SECOND);
    // The node has closed the connection while it had no quorum (R199).
    let third = lab.connect(1);
    let done = text(lab.call_unrecorded(third, &[b"MSET", a.as_bytes(), b"3", b.as_bytes(), b"3"]));
    assert_eq!(done, "OK", "what it had asked for is released");
    let mut violations = lab.c.violations().to_vec();
    if waited > 1400 * MS {
        let what = format!("no answer for {waited:?}, with a write-timeout of a second");
        violations.push(Violation { promise: Promise::HonestErrors, what });
    }
    violations
}

/// Clients send whatever comes to their minds, on few keys, and do not wait. Each reply must fit the command
/// at its place.
fn mixed_pipelines(seed: u64) -> Vec<Violation> {
    // Commands, and their replies: @ is any key, # the number of the line.
    const LINES: &[&[(&str, &str)]] = &[
        &[("ECHO #", "#")],
        &[("ECHO #", "#"), ("GET @", "v")],
        &[("GET @", "v")],
        &[("SET @ v", "OK")],
        &[("MSET @ v @ v", "OK")],
        &[("MGET @ @", "v,v")],
        &[("EVAL redis.call('set',ARGV[1],'v')return(ARGV[2]) 1 @ @ #", "#")],
        &[("WATCH @", "OK"), ("GET @", "v"), ("UNWATCH", "OK")],
        &[
            ("MULTI", "OK"),
            ("SET @ v", "QUEUED"),
            ("ECHO #", "QUEUED"),
            ("GET @", "QUEUED"),
            ("EXEC", "OK,#,v"),
        ],
    ];
    let settings = Settings::default().with("pipeline-order", ["all", "slot"][seed as usize % 2]);
    let mut lab = lab(seed, settings.with("cores", ["1", "2"][seed as usize / 2 % 2]));
    let keys = [key_in(1, "a"), key_in(1, "b"), key_in(1, "c"), key_in(1, "d"), key_in(2, "e")];
    let mut clients = [1, 1, 1, 1, 1, 1, 1, 2].map(|node| (lab.connect(node), VecDeque::new()));
    keys.iter().for_each(|key| _ = ask(&mut lab, clients[0].0, &format!("SET {key} v")));
    for step in 0..6000 {
        for (line, expected) in &mut clients {
            while step < 400 && expected.len() < 6 && lab.c.world().rng().bool() {
                let number = format!("{line}.{step}.{}", expected.len());
                for (command, reply) in LINES[lab.c.world().rng().usize(..LINES.len())] {
                    let word = |word| match word {
                        "@" => &keys[lab.c.world().rng().usize(..keys.len())],
                        "#" => &number,
                        _ => word,
                    };
                    let words = command.split(' ').map(word).collect::<Vec<&str>>().join(" ");
                    say(&mut lab, *line, &words);
                    expected.push_back((words, reply.replace('#', &number)));
                }
            }
            for reply in lab.values(*line) {
                let (command, wanted) = expected.pop_front().expect("it has asked");
                let parts = reply.as_array().unwrap_or(std::slice::from_ref(&reply));
                if !parts.iter().map(Value::as_str).eq(wanted.split(',').map(Some)) {
                    return unless(
                        &lab,
                        false,
                        Promise::ProgramOrder,
                        format!("{command} is answered with {reply:?}"),
                    );
                }
            }
        }
        if step >= 400 && clients.iter().all(|(_, expected)| expected.is_empty()) {
            return lab.c.violations().to_vec();
        }
        lab.run_for(MS);
    }
    unless(&lab, false, Promise::Heals, format!("unanswered: {clients:?}"))
}

#[test]
#[ignore = "extended"]
fn replies_keep_the_order_of_their_commands() {
    for seed in 0..4 {
        let violations = mixed_pipelines(seed);
        assert!(violations.is_empty(), "seed {seed}: {violations:?}");
    }
}

#[test]
fn a_timeout_applies_while_keys_are_locked() {
    let mut lab = lab(0, Settings::default());
    let (from, to, other) = (key_in(0, "a"), key_in(1, "b"), key_in(0, "c"));
    let (waiter, pusher, driver) = (lab.connect(1), lab.connect(1), lab.connect(3));
    say(&mut lab, waiter, &format!("BLMOVE {from} {to} LEFT LEFT 0.15"));
    lab.run_for(50 * MS);
    // The node never learns that it got its locks.
    (1..=2).for_each(|node| lab.block(node, 3));
    say(&mut lab, driver, &format!("DEL {to} {other}"));
    lab.run_for(20 * MS);
    ask(&mut lab, pusher, &format!("RPUSH {from} x"));
    lab.run_for(150 * MS);
    assert!(matches!(&lab.values(waiter)[..], [reply] if reply.is_null()));
}

#[test]
fn consumers_that_poll_empty_keys_do_not_lock_each_other_out() {
    let mut lab = lab(0, Settings::default());
    let (first, second) = (key_in(1, "a"), key_in(2, "b"));
    let poll = format!("BRPOP {first} {second} 1");
    let producer = lab.connect(1);
    let consumers = Vec::from_iter((0..150).map(|n| lab.connect(1 + n % 3)));
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
        lab.delay(from, to, 5 * MS);
    }
    consumers.iter().for_each(|line| say(&mut lab, *line, &poll));

    let (mut jobs, mut timeouts) = (0, 0);
    for tick in 0..500 {
        if tick < 400 && tick % 40 == 20 {
            say(&mut lab, producer, &format!("LPUSH {second} job"));
        }
        lab.run_for(10 * MS);
        for line in &consumers {
            for reply in lab.values(*line) {
                assert_eq!(reply.as_error(), None);
                jobs += usize::from(!reply.is_null());
                timeouts += usize::from(reply.is_null());
                say(&mut lab, *line, &poll);
            }
        }
    }
    assert!(jobs == 10 && timeouts >= 2 * consumers.len(), "{jobs} jobs, {timeouts} timeouts");
}

/// A transaction over several shards publishes a message.
fn transaction_publishes(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let (a, b) = (key_in(1, "a"), key_in(2, "b"));
    let (listener, writer) = (lab.connect(3), lab.connect(1));
    lab.call_unrecorded(listener, &[b"SUBSCRIBE", b"news"]);
    lab.run_for(SECOND / 2);
    for line in [&[&b"MULTI"[..]][..], &[b"SET", a.as_bytes(), b"1"], &[b"SET", b.as_bytes(), b"1"]] {
        lab.call_unrecorded(writer, line);
    }
    lab.call_unrecorded(writer, &[b"PUBLISH", b"news", b"hello"]);
    lab.call_unrecorded(writer, &[b"EXEC"]);
    lab.run_for(SECOND);
    let heard = lab.values(listener);
    let mut violations = lab.c.violations().to_vec();
    if heard.len() != 1 {
        let what = format!("a message was heard {} times: {heard:?}", heard.len());
        violations.push(Violation { promise: Promise::Messages, what });
    }
    violations
}

/// A client writes two keys in one pipeline, and the first key is locked.
fn pipeline_meets_lock(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let (held, free, other) = (key_in(1, "a"), key_in(1, "c"), key_in(2, "b"));
    let (driver, writer) = (lab.connect(1), lab.connect(2));
    lab.delay(1, 3, 100 * MS);
    lab.call_unrecorded(driver, &[b"PING"]);
    lab.post(driver, &[b"MSET", held.as_bytes(), b"0", other.as_bytes(), b"0"]);
    lab.run_for(20 * MS);
    lab.post(writer, &[b"SET", held.as_bytes(), b"1"]);
    lab.post(writer, &[b"INCR", free.as_bytes()]);
    let first = lab.hear(writer);
    unless(
        &lab,
        text(first.clone()) == "OK",
        Promise::ProgramOrder,
        format!("SET, then INCR: the first reply is {first:?}"),
    )
}

/// A node stalls in a transaction that reads two keys. One shard has locked the first key for it; the other
/// shard gets the request only after that lock is released. Other clients write both keys meanwhile.
fn node_stalls_with_locks(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let (a, b) = (key_in(1, "a"), key_in(2, "b"));
    let (a, b) = (a.as_bytes(), b.as_bytes());
    let (reader, writer) = (lab.connect(1), lab.connect(2));
    let mut violations = Vec::new();
    for round in 0..8 {
        let old = format!("{round}:old");
        lab.call_unrecorded(writer, &[b"MSET", a, old.as_bytes(), b, old.as_bytes()]);
        lab.delay(1, 3, 1500 * MS);
        // SETNX changes nothing, but makes the transaction take locks.
        for line in [&[&b"MULTI"[..]][..], &[b"GET", a], &[b"GET", b], &[b"SETNX", a, b"x"], &[b"EXEC"]] {
            lab.post(reader, line);
        }
        lab.run_for(5 * MS);
        let machine = lab.c.machine(1);
        lab.c.world().pause(machine);
        let new = format!("{round}:new");
        lab.call_unrecorded(writer, &[b"MSET", a, new.as_bytes(), b, new.as_bytes()]);
        lab.run_for(SECOND);
        lab.no_delays();
        lab.c.world().resume(machine);
        let replies: Vec<_> = (0..5).map(|_| lab.hear(reader)).collect();
        if let Some([x, y, _]) = replies[4].as_ref().and_then(Value::as_array)
            && x != y
        {
            let what = format!("a transaction has read {x:?} and {y:?}, which are written together");
            violations.push(Violation { promise: Promise::Linearizable, what });
        }
    }
    violations.extend(lab.c.violations().iter().cloned());
    violations
}

/// Under `everysec`, all nodes lose power when one has synced a participant's writes and no other has synced
/// the commit record.
fn power_loss_between_two_shards(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default().with("appendfsync", "everysec"));
    let (a, b) = (key_in(1, "a"), key_in(2, "b"));
    let line = lab.connect(1);
    lab.delay(2, 3, 300 * MS);
    let end = lab.c.now() + SECOND + lab.c.world().rng().u32(..1000) * MS;
    let mut n = 0;
    while lab.c.now() < end {
        n += 1;
        let n = n.to_string();
        lab.call_unrecorded(line, &[b"MSET", a.as_bytes(), n.as_bytes(), b.as_bytes(), n.as_bytes()]);
    }
    let nodes: Vec<usize> = lab.c.numbers().collect();
    lab.c.forget_entries_after_all(&[]);
    nodes.iter().for_each(|n| lab.c.power_loss(*n));
    lab.no_delays();
    nodes.iter().for_each(|n| lab.c.start(*n));
    lab.run_until(|c| c.numbers().all(|n| c.shards(n).len() == SHARDS), 10 * SECOND);
    let reader = lab.connect(1);
    let seen = lab.call_unrecorded(reader, &[b"MGET", a.as_bytes(), b.as_bytes()]);
    let mut violations = lab.c.violations().to_vec();
    match seen.as_ref().and_then(Value::as_array) {
        Some([x, y]) if x == y => {}
        Some(_) => {
            let what = format!("half a transaction has outlived the power loss: {seen:?}");
            violations.push(Violation { promise: Promise::Linearizable, what });
        }
        None => {
            let what = format!("no answer after the power loss: {seen:?}");
            violations.push(Violation { promise: Promise::Heals, what });
        }
    }
    violations
}

pub(super) fn say(lab: &mut Lab, line: usize, words: &str) {
    lab.post(line, &words.split(' ').map(str::as_bytes).collect::<Vec<_>>());
}

pub(super) fn ask(lab: &mut Lab, line: usize, words: &str) -> Option<Value> {
    say(lab, line, words);
    lab.hear(line)
}

/// What the cluster has seen by itself, and that something is not as it has to be.
pub(super) fn unless(lab: &Lab, holds: bool, promise: Promise, what: String) -> Vec<Violation> {
    lab.c.violations().iter().cloned().chain((!holds).then_some(Violation { promise, what })).collect()
}

/// A user is made, and then a shard.
fn user_in_a_new_shard(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("shard-logs", "separate"));
    let line = lab.connect(2);
    for words in [
        "ACL SETUSER gone",
        "ACL SETUSER bob on nopass ~* +@all",
        "ACL DELUSER gone",
        "QUORATE SHARDS 3",
        "AUTH bob any",
    ] {
        ask(&mut lab, line, words);
    }
    assert!(lab.run_until(|c| c.slots_to_move() == 0, 10 * SECOND));
    let reply = ask(&mut lab, line, &format!("SET {} 1", key_in(2, "a")));
    unless(&lab, text(reply.clone()) == "OK", Promise::Users, format!("a user with all rights got {reply:?}"))
}

/// A user loses a permission, and uses it on a node that has not applied the change.
fn user_loses_a_right_on_the_way(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let (admin, user) = (lab.connect(2), lab.connect(3));
    lab.delay(1, 3, 60 * MS);
    ask(&mut lab, admin, "ACL SETUSER default -set");
    let reply = ask(&mut lab, user, &format!("SET {} 1", key_in(2, "a")));
    let is_refused =
        reply.as_ref().and_then(Value::as_error).is_some_and(|error| error.starts_with("NOPERM"));
    unless(&lab, is_refused, Promise::Users, format!("a user who may not SET any more got {reply:?}"))
}

/// Two nodes want two keys, and each gets that of the shard which it leads.
fn two_want_the_same_keys(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let lines = [lab.connect(2), lab.connect(3)];
    lab.delay(2, 3, 10 * MS);
    lab.delay(3, 2, 10 * MS);
    for line in lines {
        say(&mut lab, line, &format!("MSET {} 1 {} 1", key_in(1, "a"), key_in(2, "b")));
    }
    let replies = lines.map(|line| text(lab.hear(line)));
    unless(
        &lab,
        replies == ["OK", "OK"],
        Promise::Heals,
        format!("two transactions that met got {replies:?}"),
    )
}

/// A client waits for streams of two shards, and an entry comes a few milliseconds later.
fn entry_comes_as_a_client_begins_to_wait(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let (reader, writer) = (lab.connect(1), lab.connect(2));
    let missed = (0..20).find(|ms| {
        let (a, b) = (key_in(1, &format!("a{ms}:")), key_in(2, "b"));
        say(&mut lab, reader, &format!("XREAD BLOCK 500 STREAMS {a} {b} 0 0"));
        lab.run_for(*ms * MS);
        ask(&mut lab, writer, &format!("XADD {a} * field value"));
        lab.hear(reader).is_none_or(|reply| reply.is_null())
    });
    unless(
        &lab,
        missed.is_none(),
        Promise::Linearizable,
        format!("an entry that came after {missed:?} ms woke nobody"),
    )
}

/// Clients on all nodes create keys while one shard is split into three. One node receives all messages late.
fn keys_are_made_while_slots_move(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("shard-logs", "separate"));
    let lines: Vec<usize> = (0..60).map(|n| lab.connect(1 + n % 3)).collect();
    lab.delay(1, 3, 20 * MS);
    ask(&mut lab, lines[0], "QUORATE SHARDS 3");
    let mut made = 0;
    while lab.c.slots_to_move() > 0 && made < 10_000 {
        say(&mut lab, lines[made % lines.len()], &format!("SET key{made} 1"));
        made += 1;
        lab.run_for(MS);
    }
    lab.run_for(SECOND);
    lab.c.check_contents();
    let (line, keys) = (lab.connect(2), (0..made).map(|n| format!(" key{n}")).collect::<String>());
    let found = ask(&mut lab, line, &format!("EXISTS{keys}")).and_then(|count| count.as_int());
    unless(
        &lab,
        found == Some(made as i64),
        Promise::NoLostAck,
        format!("{found:?} of {made} keys are there"),
    )
}
