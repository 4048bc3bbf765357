//! What a merge costs, and what clients see while a rebuild is installed.

use quorate_keyspace::batch::BatchBuilder;

use super::group::Group;
use super::{EAST, WEST, concurrently, detach};

/// More than an exchange installs.
const KEYS: usize = 9000;

fn run_many(group: &mut Group, r: usize, lines: impl Iterator<Item = String>) {
    let mut batch = BatchBuilder::new();
    lines.for_each(|line| _ = batch.command(0, &Vec::from_iter(line.split(' ').map(str::as_bytes))));
    group.apply(r, batch);
}

/// East has finished the rebuild with west's keys `k0` to `k8999`, and has installed only some.
fn installing() -> Group {
    let mut group = Group::new(2);
    group.run(EAST, "SET gone 1");
    group.settle();
    detach(&mut group, WEST);
    run_many(&mut group, WEST, (0..KEYS).map(|n| format!("SET k{n} 5")).chain(["DEL gone".to_owned()]));
    group.heal();
    while !group.regions[EAST].state().is_installing() {
        group.pass(100, 100);
    }
    group
}

#[test]
pub(crate) fn a_rebuild_is_installed_in_slices_and_appears_at_once() {
    let mut group = installing();
    let installed = |group: &Group| group.regions[EAST].leader.keyspace.keys();
    assert!(installed(&group) < KEYS / 2);
    let all = String::from_iter((0..200).map(|n| format!(" k{n}")));
    assert_eq!(group.read(EAST, &format!("EXISTS gone busy{all}")), "201");
    group.restart(EAST);
    for n in 0..50 {
        assert_eq!(group.run(EAST, &format!("INCR k{n}")), "6");
        assert!(group.run(EAST, &format!("LPUSH k{} x", n + 50)).starts_with("-WRONGTYPE"));
        assert_eq!(
            group.run_args(
                EAST,
                &[b"EVAL", format!("return redis.call('GET', 'k{}')", n + 100).as_bytes(), b"0"]
            ),
            "\"5\""
        );
    }
    let mut before = installed(&group);
    while group.regions[EAST].state().is_installing() {
        group.exchange(EAST);
        assert!(installed(&group) - std::mem::replace(&mut before, installed(&group)) < 2100);
    }
    assert_eq!(group.merged("MGET k0 k50 k8999 gone"), r#"["6", "5", "5", nil]"#);
    assert_eq!(group.conflicts(EAST), [""; 0]);
}

#[test]
fn an_outdated_key_breaks_a_watch_and_survives_a_rollback() {
    let mut group = installing();
    let names = Vec::from_iter((0..20).map(|n| format!("k{n}")));
    let watches = Vec::from_iter(names.iter().map(|name| group.regions[EAST].leader.watch(name)));
    for watch in watches.iter().filter(|watch| !watch.existed) {
        let mut batch = BatchBuilder::new();
        batch.begin_transaction(std::slice::from_ref(watch), 1);
        batch.step_command(0, &[b"SET", watch.key, b"stale"]);
        assert!(!group.apply(EAST, batch).contains("OK"));
    }
    let step = "EVAL \"for n = 20, 60 do redis.call('INCR', 'k' .. n) end error('failed')\" 0";
    let reply = group.run_args(EAST, &[b"QSAGA", b"home:sagas", b"s", b"STEP", step.as_bytes(), b"CALL"]);
    assert!(!reply.starts_with('-'), "{reply}");
    let all = String::from_iter((0..=60).map(|n| format!(" k{n}")));
    assert_eq!(group.merged(&format!("MGET{all}")).matches("\"5\"").count(), 61);
    assert!(group.read(EAST, "QINFO home:sagas").starts_with('['));
}

#[test]
fn a_flush_a_join_and_a_restore_include_the_outdated_keys() {
    let mut group = installing();
    let mut restored = crate::replica::restore(&group.regions[EAST].leader.snapshot());
    restored.forget_regions();
    assert_eq!(restored.keys(), KEYS + 1);
    let north = group.add_cluster();
    group.join(north);
    assert_eq!(group.read(north, "DBSIZE"), (KEYS + 1).to_string());
    let mut group = installing();
    assert_eq!(group.run(EAST, "FLUSHALL"), "+OK");
    assert_eq!(group.merged("DBSIZE"), "0");
}

#[test]
fn keys_that_come_and_go_in_a_partition_leave_nothing() {
    let mut group = Group::new(2);
    detach(&mut group, WEST);
    for round in 0..60 {
        for r in [EAST, WEST] {
            let lines = |n| {
                [
                    format!("SET a{r}:{round}:{n} 1 PX 100"),
                    format!("SET b{r}:{round}:{n} 1"),
                    format!("DEL b{r}:{round}:{n}"),
                ]
            };
            run_many(&mut group, r, (0..100).flat_map(lines));
        }
        group.pass(2000, 500);
        assert!(group.regions[EAST].state().unsettled_keys() < 500, "round {round}");
    }
    group.heal();
    let mut most = 0;
    for _ in 0..100 {
        group.pass(100, 100);
        most = group.regions[EAST].state().unsettled_keys().max(most);
    }
    assert!((1..6000).contains(&most), "{most} of 24000 keys");
    assert_eq!(group.merged("DBSIZE"), "1");
}

#[test]
fn many_histories_change_their_layout_and_survive_a_restart() {
    let mut group = Group::new(2);
    detach(&mut group, WEST);
    run_many(&mut group, EAST, (0..170_000).map(|n| format!("INCR k{n}")));
    group.pass(300, 100);
    group.restart(EAST);
    run_many(&mut group, EAST, (0..160_000).map(|n| format!("DEL k{n}")));
    group.run(WEST, "INCR k169999");
    group.heal();
    assert_eq!([group.merged("DBSIZE"), group.read(EAST, "GET k169999")], ["10001", "\"2\""]);
}

#[test]
fn a_capped_list_keeps_the_newest_elements_of_both_regions() {
    let mut group = concurrently(
        "RPUSH feed c b lamp",
        "LPUSH feed lamp; LTRIM feed 0 2",
        "LPUSH feed chair; LTRIM feed 0 2",
    );
    assert_eq!(group.merged("LRANGE feed 0 -1"), r#"["chair", "lamp", "c"]"#);
    assert_eq!(group.conflicts(EAST), [""; 0]);
}

#[test]
fn a_trim_after_a_read_removes_only_what_it_has_read() {
    let archive = "LRANGE log 0 -3; LTRIM log -2 -1";
    let mut group = concurrently("RPUSH log a b c", &format!("RPUSH log a; {archive}"), archive);
    assert_eq!(group.merged("LRANGE log 0 -1"), r#"["c", "a"]"#);
    assert_eq!(group.conflicts(EAST), ["refused west: LTRIM log a"]);
}

#[test]
fn a_pop_does_not_search_the_whole_list() {
    let far = format!("RPUSH l a{} a", " x".repeat(200));
    let mut group = concurrently(&far, "LPOP l", "LPOP l");
    assert_eq!(
        (group.merged("LLEN l"), group.conflicts(EAST)),
        ("201".into(), vec!["refused west: LPOP l a".into()])
    );
}

#[test]
fn a_partition_of_cluster_version_7_merges_after_the_upgrade() {
    let mut group = Group::at_level(7, 2);
    group.run(EAST, "RPUSH l a b c; SET gone 1");
    group.settle();
    detach(&mut group, WEST);
    group.run(EAST, "LPOP l; DEL gone; ZADD z GT 9 m");
    group.run(WEST, "LTRIM l 0 1; INCR n");
    for r in [EAST, WEST] {
        group.regions[r].leader.level = 8;
        group.run(r, "RPUSH l d; INCR n; ZADD z GT 5 m");
        group.heal();
        group.pass(1000, 100);
        group.restart(r);
    }
    assert_eq!(group.merged("LRANGE l 0 -1"), r#"["b", "d", "d"]"#);
    assert_eq!([group.read(WEST, "MGET n gone"), group.read(WEST, "ZSCORE z m")], [r#"["3", nil]"#, "\"9\""]);
}

#[test]
fn a_write_to_a_key_that_a_concurrent_ttl_has_ended_is_listed() {
    let cases = [
        ("SET k 100", "PEXPIRE k 500", "EXPIRE k 900", 1),
        ("SET k 100 EX 900", "PEXPIRE k 500", "PERSIST k", 1),
        ("SET k 100", "SET k 5 PX 500", "INCR k", 1),
        ("HSET k a 1", "PEXPIRE k 500", "HSET k b 1", 1),
        ("HSET k a 1 b 2", "HPEXPIRE k 500 FIELDS 1 a", "HEXPIRE k 900 FIELDS 1 a", 1),
        ("HSET k a 1 b 2", "HPEXPIRE k 500 FIELDS 1 a", "HINCRBY k a 1", 1),
        ("HSET k a 1 b 2", "HPEXPIRE k 500 FIELDS 1 a", "HSET k a 1", 0),
        ("SET k 100", "PEXPIRE k 500", "SET k 1", 0),
        ("SET k 100", "DEL k", "EXPIRE k 900", 0),
    ];
    for ((before, east, west, count), is_long) in
        cases.into_iter().flat_map(|case| [(case, false), (case, true)])
    {
        let mut group = Group::new(2);
        group.run(EAST, before);
        group.settle();
        if is_long {
            detach(&mut group, WEST)
        } else {
            group.cut(EAST, WEST)
        }
        group.run(EAST, east);
        group.pass(15_000, 500);
        group.run(WEST, west);
        group.heal();
        group.settle();
        for r in [EAST, WEST] {
            let listed = group.conflicts(r);
            assert_eq!(
                listed.iter().filter(|line| line.starts_with("expires west")).count(),
                count,
                "{east}, {west}: {listed:?}"
            );
        }
    }
}

#[test]
fn a_write_that_follows_the_reply_of_another_is_conditional() {
    for lines in [
        "GETEX k; SET k 90",
        "INCRBY k 0; SET k 90",
        "SET k 1 GET; SET k 90",
        "HGETEX h FIELDS 1 a; HSETEX h FIELDS 1 a 1",
    ] {
        let group = &mut concurrently("SET k 100; HSET h a 1", lines, lines);
        group.merged("DBSIZE");
        assert!(!group.conflicts(EAST).is_empty(), "{lines}");
    }
    let feed = "INCR n; LPUSH l x; LTRIM l 0 1";
    let group = &mut concurrently("RPUSH l a b", feed, feed);
    assert_eq!((group.merged("LRANGE l 0 -1"), group.conflicts(EAST)), (r#"["x", "x"]"#.into(), Vec::new()));
}
