//! Active-active regions: the merge rules, conflicts, long partitions and changes of the region table.

pub(crate) mod group;
pub(crate) mod merging;
pub(crate) mod modules;
pub(crate) mod pairs;
pub(crate) mod random;
pub(crate) mod rebuilds;
pub(crate) mod replicas;
pub(crate) mod shared_state;

use quorate_keyspace::ReadView;
use quorate_keyspace::regions::{Change, Changeset, ChangesetError, LostValue, Request};

use group::Group;

pub(crate) const EAST: usize = 0;
pub(crate) const WEST: usize = 1;
pub(crate) const NORTH: usize = 2;

/// Runs `before` in east for all regions, and then the concurrent writes `east` and `west`, in this order.
fn concurrently(before: &str, east: &str, west: &str) -> Group {
    let mut group = Group::new(2);
    if !before.is_empty() {
        group.run(EAST, before);
        group.settle();
    }
    group.cut(EAST, WEST);
    for (r, lines) in [(EAST, east), (WEST, west)] {
        let reply = group.run(r, lines);
        assert!(!reply.contains("-ERR") && !reply.starts_with('-'), "{lines}: {reply}");
    }
    group
}

/// The examples of the manual's table of merge rules. Each row has: before, east, west, read, reply,
/// conflict.
#[test]
pub(crate) fn the_merge_rules_of_the_manual_hold() {
    let manual = include_str!("../../../docs/reference/active-active.md");
    let table = manual.lines().skip_while(|line| !line.starts_with("| Data | Rule |")).skip(2);
    let rows = Vec::from_iter(table.take_while(|line| line.starts_with('|')));
    assert!(rows.len() > 20);
    for row in rows {
        let cells = Vec::from_iter(row.split('|').map(|cell| cell.trim().replace('`', "")));
        let [_, _, _, before, east, west, result, listed, _] = &cells[..] else { panic!("{row}") };
        let (read, expected) = result.split_once(" → ").unwrap();
        let mut group = concurrently(before, east, west);
        let reply = group.merged(read).replace(['"', '[', ']', ',', '+'], "");
        assert_eq!(reply, expected, "{row}");
        let reasons = Vec::from_iter(
            group.conflicts(EAST).iter().map(|line| line.split(':').next().unwrap().to_owned()),
        );
        assert_eq!(&reasons.join(", "), listed, "{row}");
        assert_eq!(group.conflicts(WEST), group.conflicts(EAST), "{row}");
    }
}

#[test]
fn a_conflict_has_the_key_the_losing_value_and_the_winner() {
    let mut group = concurrently("SET n 10", "INCRBY n 5; INCRBY n 2", "SET n 0");
    assert_eq!(group.merged("GET n"), "\"0\"");
    let [conflict] = &group.regions[WEST].leader.keyspace.conflicts(None, 9, |_| true).unwrap()[..] else {
        panic!()
    };
    let winner = conflict.winner.as_ref().unwrap();
    assert_eq!(
        (&conflict.key[..], conflict.writes, &*conflict.loser.region, &*winner.region),
        (&b"n"[..], 2, "east", "west")
    );
    assert!(matches!(&conflict.value, LostValue::Text(value) if value == b"17"));
    assert_eq!(winner.command.join(&b' '), b"SET n 0");
}

#[test]
pub(crate) fn a_write_is_later_than_the_writes_that_it_has_seen() {
    let mut group = Group::new(2);
    group.regions[WEST].skew_ms = 1500;
    group.run(WEST, "SET k first");
    while group.read(EAST, "GET k") == "nil" {
        group.pass(100, 100);
    }
    group.run(EAST, "SET k second");
    assert_eq!(group.merged("GET k"), "\"second\"");
    assert_eq!(group.conflicts(EAST), [""; 0]);
}

#[test]
pub(crate) fn an_expired_key_returns_if_an_earlier_persist_arrives() {
    let mut group = concurrently("SET k v PX 5000", "PERSIST k", "PING");
    group.pass(6000, 500);
    assert_eq!(group.run(WEST, "GET k"), "nil");
    assert_eq!(group.merged("GET k"), "\"v\"");
}

#[test]
pub(crate) fn a_recreated_key_has_the_ttl_that_its_writer_saw() {
    let mut group = concurrently("SET limit 1 EX 60", "DEL limit", "INCR limit");
    assert_eq!(group.merged("GET limit"), "\"1\"");
    assert_ne!(group.read(EAST, "TTL limit"), "-1");
}

#[test]
pub(crate) fn a_folded_write_is_listed_when_a_later_one_has_not_seen_it() {
    let mut group = Group::new(2);
    group.run(EAST, "SET k east");
    // East hears west, and folds. West does not hear east yet.
    group.cut(EAST, WEST);
    for _ in 0..5 {
        group.exchange(WEST);
        group.heal();
        group.exchange(EAST);
        group.cut(EAST, WEST);
    }
    group.run(WEST, "SET k west");
    assert_eq!(group.merged("GET k"), "\"west\"");
    assert_eq!(group.conflicts(EAST), ["overwritten east: SET k east"]);
}

#[test]
pub(crate) fn a_late_transaction_appears_whole() {
    let mut group = concurrently("MSET a 0 b 0", "MSET a 5 b 5", "INCR a; DECR a");
    group.heal();
    group.exchange(EAST);
    group.exchange(WEST);
    assert_eq!(group.read(WEST, "MGET a b"), "[\"5\", \"5\"]");
}

/// Isolates a region for long enough that the others detach it.
fn detach(group: &mut Group, r: usize) {
    group.history_bytes_max = 1;
    group.isolate(r);
    group.pass(3000, 500);
    (0..group.regions.len()).for_each(|r| _ = group.run(r, "INCR busy"));
    group.pass(1000, 100);
    assert!(group.regions[usize::from(r == 0)].state().reports()[r].is_detached);
}

/// KeyDB 390, 442 and 447, and riak_kv 1725: a deleted key returned when an absent replica came back.
#[test]
pub(crate) fn a_deleted_key_does_not_return_with_an_absent_region() {
    let mut group = Group::new(3);
    group.run(EAST, "MSET untouched 1 older 1 sum 10");
    group.settle();
    group.isolate(NORTH);
    group.run(NORTH, "SET older 2; INCR sum");
    detach(&mut group, NORTH);
    group.run(EAST, "DEL untouched older; INCR sum");
    group.pass(3_600_000, 600_000);
    (0..3).for_each(|r| group.restart(r));
    assert_eq!(group.merged("MGET untouched older sum"), "[nil, nil, \"12\"]");
    assert_eq!(group.conflicts(WEST), ["overwritten north: SET older 2"]);
}

/// KeyDB 111: counters differed after a restart. KeyDB 366: values differed after a partition.
#[test]
fn counters_and_values_agree_after_restarts_in_a_partition() {
    let mut group = Group::new(2);
    for round in 0..20 {
        if round == 10 {
            detach(&mut group, WEST);
        }
        for r in [EAST, WEST] {
            group.run(r, &format!("INCR count; SET last {r}:{round}"));
            group.exchange(r);
            group.restart(r);
        }
    }
    assert_eq!(group.merged("MGET count last"), "[\"40\", \"1:19\"]");
}

/// riak_kv 1360: a delete could not be merged with a concurrent update of a set.
#[test]
fn a_delete_merges_with_an_update_of_a_set() {
    assert_eq!(concurrently("SADD s a b", "DEL s", "SADD s c").merged("SMEMBERS s"), "[\"c\"]");
    let mut group = concurrently("SADD s a b", "SADD s c", "DEL s");
    assert_eq!(group.merged("EXISTS s"), "0");
    assert_eq!(group.conflicts(EAST), ["overwritten east: SADD s c"]);
}

#[test]
pub(crate) fn two_absent_regions_return_one_after_the_other() {
    let mut group = Group::new(3);
    group.isolate(WEST);
    group.isolate(NORTH);
    group.run(WEST, "SET k west; INCR sum");
    group.run(NORTH, "INCR sum");
    detach(&mut group, WEST);
    group.run(EAST, "SET k east; INCR sum");
    group.pass(1000, 100);
    group.heal();
    group.isolate(WEST);
    group.pass(5000, 100);
    assert_eq!(group.read(EAST, "GET sum"), "\"2\"");
    assert_eq!(group.merged("MGET k sum"), "[\"east\", \"3\"]");
}

#[test]
fn a_checkpoint_counts_what_it_no_longer_shares_with_a_collection() {
    let mut group = Group::new(2);
    let value = "v".repeat(4000);
    (0..200).for_each(|field| _ = group.run(EAST, &format!("HSET h {field} {value}")));
    group.settle();
    detach(&mut group, WEST);
    let mut after_deleting = |fields: std::ops::Range<usize>| {
        fields.for_each(|field| _ = group.run(EAST, &format!("HDEL h {field}")));
        group.pass(500, 100);
        group.regions[EAST].state().retained_bytes()
    };
    let (few, most) = (after_deleting(0..1), after_deleting(1..150));
    assert!(few < 100_000 && (600_000..750_000).contains(&most), "{few}, {most}");
    assert_eq!(group.merged("HLEN h"), "50");
    assert_eq!(group.regions[EAST].state().retained_bytes(), 0);
}

#[test]
fn the_effects_of_one_entry_are_limited() {
    let mut group = Group::new(2);
    let leader = &mut group.regions[EAST].leader;
    leader.run(0, "\0directory.set config.maxmemory 1000000");
    (b'a'..=b'h').for_each(|key| _ = leader.run_args(0, &[b"SETRANGE", &[key], b"9999999", b"x"]));
    let mut batch = quorate_keyspace::batch::BatchBuilder::new();
    (b'a'..=b'h').for_each(|key| _ = batch.command(0, &[b"RENAME", &[key], &[key, key]]));
    batch.begin_transaction(&[], 1);
    batch.step_command(0, &[b"DEL", b"h"]);
    let replies = leader.apply(batch);
    assert_eq!(replies[..7], ["+OK"; 7]);
    assert!(
        replies[7].starts_with("-CLUSTERDOWN OVERLOADED") && replies[8].starts_with("-EXECABORT"),
        "{replies:?}"
    );
    assert_eq!(leader.run(0, "RENAME h hh"), "+OK");
}

#[test]
fn a_transaction_that_replaces_a_key_often_keeps_few_versions() {
    let mut group = Group::new(2);
    group.run(EAST, "SETRANGE a 999999 x");
    group.settle();
    group.run(WEST, "SET d west");
    group.run(EAST, &["COPY a d REPLACE; APPEND d y; INCR n"; 40].join("; "));
    assert!(group.regions[EAST].state().retained_bytes() < 12_000_000);
    assert_eq!([group.merged("STRLEN d"), group.merged("GET n")], ["1000001", "\"40\""]);
    assert_eq!(group.conflicts(WEST).len(), 1, "the overwritten value is listed");
}

#[test]
pub(crate) fn memory_in_a_partition_follows_the_keys_and_is_not_evictable() {
    let mut group = Group::new(2);
    let value = "v".repeat(10_000);
    (0..20).for_each(|key| _ = group.run(EAST, &format!("SET k{key} {value}")));
    group.settle();
    assert_eq!(group.regions[EAST].state().retained_bytes(), 0, "keys at rest have no metadata");
    detach(&mut group, WEST);
    let after_rounds = |group: &mut Group, rounds| {
        for n in 0..20 * rounds {
            group.run(EAST, &format!("SET k{} {n}", n % 20));
            group.exchange(EAST);
        }
        group.pass(500, 100);
        group.regions[EAST].state().retained_bytes()
    };
    let retained = after_rounds(&mut group, 1);
    assert!(retained > 200_000, "the checkpoint holds the old values");
    assert!(after_rounds(&mut group, 10) <= retained);
    assert_eq!(group.merged("GET k19"), "\"199\"");
    assert_eq!(group.regions[EAST].state().retained_bytes(), 0);
}

#[test]
fn a_third_region_relays() {
    let mut group = Group::new(3);
    group.cut(EAST, WEST);
    group.run(EAST, "INCR n");
    group.run(WEST, "INCR n");
    group.settle();
    group.check_converged();
    assert_eq!(group.read(WEST, "GET n"), "\"2\"");
}

#[test]
pub(crate) fn a_new_home_waits_for_the_former_writers() {
    let mut group = concurrently("SET balance 10", "PING", "DECRBY balance 10");
    assert_eq!(group.writers("balance", &[EAST]), "0");
    assert!(group.run(EAST, "DECRBY balance 10").starts_with("-CLUSTERDOWN REGION"));
    assert_eq!(group.merged("GET balance"), "\"0\"");
    assert!(group.run(WEST, "INCR balance").starts_with("-CLUSTERDOWN REGION"));
    assert_eq!(group.run(EAST, "INCR balance"), "1");
}

#[test]
pub(crate) fn only_a_takeover_takes_homed_keys() {
    let mut group = Group::new(2);
    group.writers("lock:", &[WEST]);
    group.settle();
    let token: u64 = group.run(WEST, "LOCK lock:a 1").parse().unwrap();
    group.cut(EAST, WEST);
    assert!(group.change(EAST, Change::Remove("west".into())).contains("may still write keys"));
    assert_eq!(group.change(EAST, Change::Takeover(vec!["west".into()])), "0");
    group.pass(300, 100);
    assert!(group.run(EAST, "LOCK lock:a 1").parse::<u64>().unwrap() > token + 1_000_000_000);
}

#[test]
pub(crate) fn void_writes_are_listed_and_undone_when_a_region_joins_again() {
    let mut group = Group::new(3);
    group.run(WEST, "INCR n");
    group.exchange(WEST);
    // Only north has that write, and it stays valid (R158).
    group.exchange(NORTH);
    group.isolate(WEST);
    group.run(WEST, "INCRBY n 10; SET void 1");
    group.change(EAST, Change::Takeover(vec!["west".into()]));
    group.pass(1000, 100);
    let id = group.regions[WEST].state().me();
    let last = group.regions[EAST].state().last_of_removed(id).unwrap();
    let removal = Request::Removed { identity: (group.regions[WEST].state().group(), id), last };
    group.request(WEST, &removal, &[]);
    assert!(group.run(WEST, "INCR n").starts_with("-CLUSTERDOWN REGION"));
    let void = Vec::from_iter(group.regions[WEST].changesets.values().cloned());
    group.request(WEST, &Request::Void, &Vec::from_iter(void.iter().map(Changeset::bytes)));
    group.heal();
    group.join(WEST);
    assert!(group.request(WEST, &removal, &[]).starts_with("-ERR"), "it concerns the earlier membership");
    assert_eq!(group.merged("MGET n void"), "[\"1\", nil]");
    assert_eq!(group.conflicts(WEST), ["void west: INCRBY n 10", "void west: SET void 1"]);
}

#[test]
fn a_region_joins_while_writes_are_unsettled() {
    let mut group = concurrently("SET n 1", "INCR n; RPUSH l east", "INCR n; RPUSH l west");
    group.heal();
    group.exchange(EAST);
    group.run(EAST, "INCR n");
    let north = group.add_cluster();
    group.join(north);
    assert_eq!(group.merged("GET n"), "\"4\"");
    assert_eq!(group.read(north, "LRANGE l 0 -1"), "[\"east\", \"west\"]");
}

#[test]
pub(crate) fn a_job_runs_only_in_the_home_of_its_queue() {
    let mut group = Group::new(2);
    assert!(group.run(EAST, "QADD jobs x").starts_with("-NOHOME"));
    assert_eq!(
        group.run_args(EAST, &[b"QADD", b"home:jobs", b"INCR runs", b"CALL", b"DELAY", b"5000"]),
        "\"1\""
    );
    group.settle();
    group.cut(EAST, WEST);
    group.pass(6000, 500);
    assert_eq!(group.merged("GET runs"), "\"1\"");
}

#[test]
pub(crate) fn a_changeset_of_a_higher_cluster_version_is_not_applied() {
    let mut group = Group::new(2);
    group.exchange(WEST);
    let bytes = group.regions[WEST].changesets.values().last().unwrap().bytes().to_vec();
    let level = group.regions[WEST].leader.level;
    assert_eq!(Changeset::decode(&bytes, level - 1).err(), Some(ChangesetError::Newer(level)));
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert_eq!(Changeset::decode(&damaged, level).err(), Some(ChangesetError::Damaged));
    }
}

#[test]
fn a_value_above_the_size_of_a_changeset_arrives_whole() {
    let mut group = Group::new(2);
    group.run(EAST, "SETRANGE big 3000000 x; COPY big copy; SET small 1");
    group.pass(300, 100);
    group.restart(WEST);
    assert_eq!(group.merged("STRLEN copy"), "3000001");
}

#[test]
fn the_history_of_a_new_region_begins_when_its_copy_is_complete() {
    let mut group = Group::new(2);
    for number in 0..20 {
        group.run(EAST, &format!("SET k{number} {}", "v".repeat(200)));
    }
    group.settle();

    let new = group.add_cluster();
    group.regions[new].leader.keyspace.set_history(3_600_000, usize::MAX, group.now_ms);
    group.join(new);
    let joined_ms = group.now_ms;
    group.run(new, "PING");

    let leader = &group.regions[new].leader;
    let count_at = |time_ms| crate::read_views::read(leader, &ReadView::of_history(time_ms), 0, "DBSIZE");
    assert!(count_at(joined_ms - 2).contains("TOOOLD"));
    assert_eq!(count_at(joined_ms), "20");
}
