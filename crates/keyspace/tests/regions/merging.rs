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
    group.pass(1000, 100);
    group.heal();
    for _ in 0..100 {
        group.pass(100, 100);
        if group.regions[EAST].state().is_installing() {
            return group;
        }
    }
    panic!("east installs nothing in slices");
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
#[ignore = "extended"]
fn many_histories_change_their_layout_and_survive_a_restart() {
    let mut group = Group::new(2);
    detach(&mut group, WEST);
    run_many(&mut group, EAST, (0..170_000).map(|n| format!("INCR k{n}")));
    group.pass(300, 100);
    group.restart(EAST);
    run_many(&mut group, EAST, (0..160_000).map(|n| format!("DEL k{n}")));
    group.run(WEST, "INCR k169999");
    group.rebuild_bytes = 256 << 10;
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
fn an_increment_that_renews_its_ttl_is_not_listed() {
    for (increment, sum) in [("BYINT 1", r#""3""#), ("BYFLOAT 0.5", r#""1.5""#)] {
        let mut group = Group::new(2);
        for seconds in [600, 700, 800] {
            group.run(EAST, &format!("INCREX k {increment} EX {seconds}"));
            group.settle();
        }

        assert_eq!(group.merged("GET k"), sum);
        group.merged("PEXPIRETIME k");
        for r in [EAST, WEST] {
            assert_eq!(group.conflicts(r), Vec::<String>::new(), "{increment}");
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

/// East has written `KEYS` new fields of a hash in a long partition.
fn with_large_hash() -> Group {
    let mut group = Group::new(2);
    group.run(EAST, "HSET h ann 1 bob 1");
    group.settle();
    detach(&mut group, WEST);
    run_many(&mut group, EAST, (0..KEYS).map(|n| format!("HSET h f{n} 1")));
    group.pass(1000, 100);
    group
}

/// Merges, with a restart after each exchange. Returns the memory of east's histories after each.
fn merge_with_restarts(group: &mut Group) -> Vec<usize> {
    group.heal();
    let sizes = std::iter::repeat_with(|| {
        group.pass(100, 100);
        group.restart(EAST);
        group.regions[EAST].state().retained_bytes()
    });
    let sizes = Vec::from_iter(sizes.take_while(|bytes| *bytes > 0).take(300));
    assert!(sizes.len() < 300);
    sizes
}

#[test]
pub(crate) fn a_losing_removal_from_a_large_collection_is_listed() {
    let mut group = with_large_hash();
    group.run(EAST, "HSET h ann 2; HDEL h ann bob; HDEL h bob");
    group.pass(15_000, 500);
    group.run(WEST, "HSET h ann 3 bob 3");
    merge_with_restarts(&mut group);
    assert_eq!(group.merged("HMGET h ann bob"), r#"["3", "3"]"#);
    for r in [EAST, WEST] {
        assert_eq!(group.conflicts(r), ["overwritten east: HDEL h ann", "overwritten east: HDEL h bob"]);
    }
}

#[test]
#[ignore = "extended"]
fn the_marks_of_a_collection_go_in_slices_and_do_not_grow_with_short_lived_members() {
    let sizes = merge_with_restarts(&mut with_large_hash());
    let most = *sizes.iter().max().unwrap();
    assert!(sizes[sizes.len() - 1] < most / 2, "{sizes:?}");
    let mut group = with_large_hash();
    for round in 0..30 {
        run_many(&mut group, EAST, (0..500).map(|n| format!("HSET h {round}:{n} 1")));
        run_many(&mut group, EAST, (0..500).map(|n| format!("HDEL h {round}:{n}")));
        group.pass(500, 100);
    }
    let sizes = merge_with_restarts(&mut group);
    assert!(sizes.iter().all(|bytes| *bytes < most * 3 / 2), "{most}: {sizes:?}");
}

#[test]
fn one_long_pipeline_merges_in_slices_and_lists_all_its_conflicts() {
    let mut group = with_large_hash();
    run_many(&mut group, WEST, (0..KEYS).map(|n| format!("HSET h f{n} 2")));
    assert!(group.regions[WEST].changesets.values().all(|changeset| changeset.bytes().len() < 9000));
    group.pass(5000, 500);
    group.heal();
    let totals = Vec::from_iter((0..100).map(|_| {
        group.pass(100, 100);
        group.regions[EAST].state().conflict_total()
    }));
    assert!(totals.windows(2).all(|pair| pair[1] - pair[0] < 2000), "{totals:?}");
    assert_eq!(group.merged("HMGET h f0 f8999"), r#"["2", "2"]"#);
    assert_eq!([EAST, WEST].map(|r| group.conflicts(r).len()), [KEYS; 2]);
}

#[test]
fn a_rebuild_ends_while_another_region_keeps_a_key_busy() {
    let mut group = Group::new(2);
    detach(&mut group, WEST);
    group.heal();
    for _ in 0..20 {
        run_many(&mut group, WEST, (0..700).map(|_| "INCR n".to_owned()));
        group.pass(100, 100);
    }
    assert_eq!(group.read(EAST, "EXISTS n"), "1");
    assert_eq!(group.merged("GET n"), r#""14000""#);
}

#[test]
fn the_deletion_of_a_large_collection_lists_the_members_that_it_has_not_seen() {
    for (r, count) in [(EAST, 1), (WEST, KEYS)] {
        let mut group = with_large_hash();
        group.run(WEST, "HSET h eve 1");
        group.run(r, "DEL h");
        assert_eq!((group.merged("EXISTS h"), group.conflicts(EAST).len()), ("0".into(), count));
    }
}

/// West does not get east's writes, but east hears from west.
#[test]
pub(crate) fn a_write_is_listed_however_late_it_loses() {
    for (writes, delay_ms) in [(1, 500), (3, 500), (9, 500), (1, 5000)] {
        let mut group = Group::new(2);
        group.cut_one_way(EAST, WEST);
        for n in 1..=writes {
            group.run(EAST, &format!("SET k {n}"));
            group.pass(100, 100);
        }
        group.pass(delay_ms, 100);
        group.restart(EAST);
        group.run(WEST, "SET k west");
        assert_eq!(group.merged("GET k"), "\"west\"");
        for r in [EAST, WEST] {
            assert_eq!(group.conflicts(r), [format!("overwritten east: SET k {writes}")]);
        }
    }
}

#[test]
fn a_higher_score_keeps_a_concurrent_ttl() {
    for (east, expiry) in
        [("ZPERSIST z MEMBERS 1 a", -1), ("ZEXPIREAT z 4100000000 MEMBERS 1 a", 4_100_000_000_i64)]
    {
        let mut group = concurrently("ZADD z 1 a; ZEXPIREAT z 4000000000 MEMBERS 1 a", east, "ZADD z GT 5 a");
        assert_eq!(group.merged("ZEXPIRETIME z MEMBERS 1 a"), format!("[{expiry}]"));
    }
}

#[test]
fn only_writes_that_lose_something_are_listed() {
    let cases = [
        ("SADD a m; SADD b m", "SMOVE a b m", "SMOVE b a m", true),
        ("ZADD a 1 m; ZADD b 1 m", "ZREM b m", "ZMOVEMEMBER a b MEMBERS 1 m", true),
        ("SADD a x; SADD b m", "SREM b m", "SMOVE a b m; SMOVE a c m; SMOVE c b m", false),
        ("ZADD a 1 m; ZADD b 500 m", "ZUNIONSTORE a 2 a b", "ZINCRBY a 1 m; ZPOPMAX a", true),
        ("HSET a m 1; HSET b m 500", "RENAME b a", "HINCRBY a m 1; HDEL a m", true),
        (
            "HSET a m 1",
            "EXPIRE a 900; HEXPIRE a 800 FIELDS 1 m",
            "EXPIRE a 900; HEXPIRE a 800 FIELDS 1 m",
            false,
        ),
        ("SET a 1", "EXPIRE a 10", "EXPIRE a 900", true),
        ("SET a 1", "EXPIRE a 900", "EXPIRE a 10", true),
    ];
    for (before, east, west, is_listed) in cases {
        let group = &mut concurrently(before, east, west);
        group.merged("DBSIZE");
        assert_eq!(
            !group.conflicts(EAST).is_empty(),
            is_listed,
            "{east}, {west}: {:?}",
            group.conflicts(EAST)
        );
    }
}
