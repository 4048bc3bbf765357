//! Newer writes that a comparison of values does not show. A default replay withholds the lost writes that
//! would undo them (R196).

use quorate_inject::{Bug, inject};
use quorate_keyspace::batch::{BatchBuilder, BatchReader};
use quorate_keyspace::lost_writes::replay::Options;
use quorate_keyspace::lost_writes::{ForkPoint, LostWrites, untranslated};
use quorate_keyspace::regions::Change;
use quorate_keyspace::{FORK_TERMS, Keyspace, TxnId};

use super::replayer::{Replay, Target, Write, decode_file, replay_file, slices};
use super::withheld::{JOBS, forks, integer};
use super::{Fork, parse, script_of};
use crate::redis_replica::apply;
use crate::regions::group::Group;
use crate::regions::shared_state::take_over_from_east;
use crate::regions::{EAST, NORTH, WEST};
use crate::replica::{Replica, START_MS, TERM, restore};
use crate::shards::{drive, steps};

fn before_replay(shared: &str, lost: &str, newer: &str) -> (Fork, Vec<Write>) {
    Fork::before_replay(&parse(shared), &parse(lost), &parse(newer))
}

fn run(target: &mut dyn Target, lines: &str) {
    for line in parse(lines) {
        let reply = target.execute(0, &slices(&line));
        assert!(!reply.starts_with('-'), "{lines}: {reply}");
    }
}

/// What a default replay reports.
fn reported(file: &[Write], target: &mut dyn Target) -> String {
    replay_file(file, target, &[false]).concat()
}

fn restart(keyspace: &mut Keyspace) {
    *keyspace = restore(&std::mem::replace(keyspace, Keyspace::new(1)).into_snapshot());
}

/// A cluster whose clients run commands right before the next transactions of a replay.
struct Racing(Fork, Vec<&'static str>);

impl Target for Racing {
    fn keyspace(&self) -> &Keyspace {
        self.0.keyspace()
    }

    fn execute(&mut self, db: usize, line: &[&[u8]]) -> String {
        self.0.execute(db, line)
    }

    fn before_transaction(&mut self) {
        run(&mut self.0, self.1.pop().unwrap_or_default());
    }
}

#[test]
fn a_key_that_was_created_and_deleted_stays_missing() {
    for newer in ["SET k 1; DEL k", "RPUSH k a; LPOP k", "SET k 1; RENAME k j", "SET k 1; FLUSHALL"] {
        for (mut target, file) in forks("", "SET k lost; SET other lost", newer) {
            assert!(reported(&file, &mut *target).contains("may have changed"), "{newer}");
            assert_eq!(integer(&mut *target, "EXISTS k k other"), 1, "{newer}");
        }

        // ONCE makes the target begin a fork.
        for (restarts, is_released) in [(false, false), (true, false), (false, true)] {
            let (mut fork, mut file) = before_replay("ONCE", "SET k lost; SET other lost", newer);
            if restarts {
                restart(&mut fork.target);
            }
            if is_released {
                file.iter_mut().for_each(Write::remove_annotation);
            }
            assert!(reported(&file, &mut fork).contains("may have changed"), "{newer}");
            assert_eq!(fork.read("EXISTS k k other"), ":1", "{newer}");
        }
    }
    assert!(Fork::of("ONCE", "SET k lost", "SET k 1; SWAPDB 0 1").has_conflict);
}

#[test]
fn a_key_that_was_deleted_before_its_expiry_stays_missing() {
    for newer in ["DEL k", "FLUSHDB", "SWAPDB 0 1", "EXPIRE k 1", "PING"] {
        for restarts in [false, true] {
            let (mut fork, file) = before_replay("ONCE; SET k 1 EX 100", "EXPIRE k 9000", newer);
            if restarts {
                restart(&mut fork.target);
            }
            fork.now_ms += 100_000;
            run(&mut fork, "PING");

            assert_eq!(reported(&file, &mut fork).is_empty(), newer == "PING", "{newer}");
            assert_eq!(fork.read("EXISTS k") == ":1", newer == "PING", "{newer}");
        }
    }
}

#[test]
fn unrelated_deletions_withhold_nothing_up_to_a_limit() {
    let lost = Vec::from_iter((0..50).map(|n| format!("SET k{n} lost"))).join("; ");
    for (thousands, withheld) in [(200, 1..=1), (1000, 5..=45)] {
        let (mut fork, file) = before_replay("ONCE", &lost, "SET k0 1; DEL k0");
        for round in 0..thousands {
            let keys = Vec::from_iter((0..1000).map(|n| format!("{round}:{n}")));
            run(&mut fork, &format!("MSET {} 1; DEL {}", keys.join(" 1 "), keys.join(" ")));
        }
        assert!(withheld.contains(&replay_file(&file, &mut fork, &[false]).len()));
        assert_eq!(fork.read("EXISTS k0"), ":0");
    }
}

#[test]
fn a_write_between_two_replayed_ones_counts_although_it_leaves_the_value() {
    for (first, newer) in [("SET k 1", "SET k 1"), ("DEL k", "SET k 1; DEL k"), ("DEL k", "")] {
        for (mut target, file) in forks("SET k 0", &format!("{first}; SET other 1; SET k 2"), "") {
            let mut replay = Replay { file: &file, batch_writes: 1, done: 0 };
            replay.run(&mut *target, Options::default(), 1);
            run(&mut *target, newer);
            assert_eq!(
                replay.run(&mut *target, Options::default(), 3).is_empty(),
                newer.is_empty(),
                "{newer}"
            );
        }
    }
}

#[test]
fn a_cluster_that_was_restored_to_before_the_fork_repeats_no_version() {
    let (mut fork, file) = before_replay("INCR n; INCR n; INCR n; INCR n", "SET k lost", "");
    fork.target = Keyspace::new(16);
    apply(&mut fork.target, START_MS, 0, &["INCR", "n"]);
    fork.target.apply_blank(2, FORK_TERMS);
    run(&mut fork, "SET k 1; DEL k; INCR n; INCR n");
    restart(&mut fork.target);
    assert!(reported(&file, &mut fork).contains("may have changed"));
}

#[test]
fn the_writes_of_any_region_during_a_long_partition_count() {
    for region in [WEST, NORTH] {
        let mut group = Group::new(3);
        group.run(region, "MSET same 1 other 1");
        group.settle();
        group.cut(EAST, WEST);
        group.cut(EAST, NORTH);
        for line in ["SET gone 2", "SET same 2", "SET other 2", "SET new 2"] {
            group.run(EAST, line);
        }
        group.run(region, "SET gone 1; DEL gone; SET same 1");
        for _ in 0..600 {
            group.run(region, "INCR n");
            group.pass(100, 100);
        }

        let file = take_over_from_east(&mut group);
        restart(&mut group.regions[WEST].leader.keyspace);
        assert_eq!(replay_file(&file, &mut group, &[false]).len(), 2);
        assert_eq!(group.run(WEST, "EXISTS gone; MGET same other new"), r#"[0, ["1", "2", "2"]]"#);
    }
}

#[test]
fn a_lost_acknowledgement_keeps_a_job_that_was_requested_again() {
    const ADD: &str = "QADD home:q sync ID j";
    const AGAIN: &str = "QADD home:q sync ID j REPLACE";
    const WORK: &str = "EVAL redis.call('QACK','home:q',redis.call('QPOP','home:q',99)[1][1]) 0";
    for bug in [None, Some(Bug::ReplayRemovesReplacedJob)] {
        let _bug = inject(bug);
        let (racing, file) = before_replay(ADD, WORK, "");
        let mut cases = Vec::from(forks(ADD, WORK, AGAIN));
        cases[0].1.iter_mut().for_each(Write::remove_annotation);
        cases.extend(forks(ADD, WORK, &format!("DEL home:q; {ADD}")));
        cases.push((Box::new(Racing(racing, vec![AGAIN])), file));

        for (mut target, file) in cases {
            assert_eq!(reported(&file, &mut *target).contains("requested again"), bug.is_none());
            assert_eq!(integer(&mut *target, JOBS), i64::from(bug.is_none()));
        }
    }

    let (busy, file) = before_replay(ADD, WORK, "");
    assert!(reported(&file, &mut Racing(busy, vec!["QADD home:q other"; 20])).contains("keep changing"));
}

#[test]
fn a_write_that_has_read_unnamed_keys_is_withheld() {
    for read in ["KEYS *", "SCAN 0", "DBSIZE", "RANDOMKEY", "SORT home:l BY w*", "SORT home:l"] {
        for write in ["INCR home:k", "QADD home:k job"] {
            for (mut target, file) in forks("RPUSH home:l 1", &script_of(&format!("{read}; {write}")), "") {
                let is_named = read == "SORT home:l";
                assert_eq!(reported(&file, &mut *target).contains("does not name"), !is_named, "{read}");
                assert_eq!(integer(&mut *target, "EXISTS home:k"), i64::from(is_named), "{read}");
            }
        }
    }
}

#[test]
fn a_script_depends_on_the_queue_that_it_has_read() {
    for change in ["QJOB CANCEL home:q j", "QADD home:q c"] {
        let lost = script_of(&format!("QINFO home:q; {change}"));
        for (mut target, file) in forks("QADD home:q a ID j", &lost, "QADD home:q b") {
            assert!(reported(&file, &mut *target).contains("has changed"), "{change}");
            assert_eq!(integer(&mut *target, JOBS), 2, "{change}");
        }
    }
}

#[test]
fn a_withheld_removal_is_not_applied_with_a_later_write() {
    for removal in ["XDEL x 1", "XADD x MAXLEN 1 2 f v"] {
        for later in ["", "EXPIRE x 900", "RENAME x y"] {
            let lost = format!("{}; {later}", script_of(&format!("GET state; {removal}")));
            let (mut fork, file) = before_replay("XADD x 1 f v", &lost, "SET state 1");
            assert!(reported(&file, &mut fork).contains("check key x"), "{lost}");
            assert_eq!(fork.read("XRANGE x - +"), "1-0 f v", "{lost}");
        }
    }
}

#[test]
fn a_request_of_a_released_file_is_withheld_if_its_retry_may_be_forgotten() {
    let (mut fork, mut file) =
        before_replay("PING; ONCE", "ONCE @ 900 INCR n", "ONCE @ 900 INCR n; ONCE @ 2000 INCR other");
    file.iter_mut().for_each(Write::remove_annotation);
    assert!(reported(&file, &mut fork).contains("does not know"));
    assert_eq!(fork.read("GET n"), "1");
}

#[test]
fn a_write_that_fits_no_transaction_is_withheld() {
    let shared = format!("RPUSH l{}", " a".repeat(500_002));
    let (mut fork, file) = before_replay(&shared, "LPOP l 500001", "");
    assert!(reported(&file, &mut fork).contains("too large"));
}

#[test]
fn a_user_that_changes_after_its_check_is_not_overwritten() {
    for bug in [None, Some(Bug::ReplayDoesNotWatchDefinitions)] {
        let _bug = inject(bug);
        let (fork, file) = before_replay("ACL SETUSER app on", "ACL SETUSER app off", "");
        let mut racing = Racing(fork, vec!["ACL DELUSER app"]);
        assert_eq!(reported(&file, &mut racing).contains("never overwrites"), bug.is_none());
        assert_eq!(racing.keyspace().users().iter().any(|user| **user.name() == *b"app"), bug.is_some());
    }
}

#[test]
fn a_key_without_a_signature_watches_no_definition() {
    let mut replica = Replica::at_level(9, 1);
    let watch = replica.watch("0:00:1:0:quorate:lost-writes:definition");
    replica.exec(&[watch], &["SET k 1"]);
    assert!(replica.keyspace.exists_at(0, b"k", 0));
}

#[test]
fn a_dropped_index_takes_no_newer_alias_with_it() {
    let shared = "FT.CREATE i SCHEMA a TAG; FT.ALIASADD old i";
    assert!(Fork::of(shared, "FT.DROPINDEX i", "FT.ALIASADD new i").has_conflict);
    assert!(!Fork::of(shared, "FT.DROPINDEX i", "PING").has_conflict);
}

/// Lost writes of 200 new keys, and newer writes that delete one of them and use a seventh of the buckets.
fn writes_of_new_keys() -> (String, String) {
    let lost = Vec::from_iter((0..200).map(|n| format!("SET k{n} lost"))).join("; ");
    let pairs = String::from_iter((0..10_000).map(|n| format!(" {n} 1")));
    (lost, format!("SET k0 1; DEL k0; MSET{pairs}"))
}

#[test]
fn unrelated_keys_that_were_created_during_a_partition_withhold_nothing() {
    let (lost, newer) = writes_of_new_keys();
    let mut group = Group::new(2);
    group.settle();
    group.cut(EAST, WEST);
    for line in lost.split("; ") {
        group.run(EAST, line);
    }
    run(&mut group, &newer);
    group.pass(2000, 100);

    restart(&mut group.regions[WEST].leader.keyspace);

    let file = take_over_from_east(&mut group);
    assert_eq!(replay_file(&file, &mut group, &[false]).len(), 1);
    assert_eq!(integer(&mut group, "EXISTS k0 k0 k1"), 1);
}

#[test]
fn a_snapshot_keeps_the_deletions_since_the_fork() {
    let (lost, newer) = writes_of_new_keys();
    let (mut fork, file) = before_replay("ONCE", &lost, &newer);
    restart(&mut fork.target);
    run(&mut fork, "SET k1 1; DEL k1");
    restart(&mut fork.target);

    assert_eq!(replay_file(&file, &mut fork, &[false]).len(), 2);
    assert_eq!(fork.read("EXISTS k0 k1"), ":0");
}

#[test]
fn unrelated_keys_withhold_nothing_without_a_known_fork() {
    let (lost, newer) = writes_of_new_keys();
    let deleted = String::from_iter((0..5000).map(|n| format!(" {n}")));
    for is_released in [false, true] {
        // Without ONCE, the target begins no timeline, as after the restore of a majority.
        let (mut fork, mut file) = before_replay("PING", &lost, "");
        restart(&mut fork.target);
        run(&mut fork, &format!("{newer}; DEL{deleted}"));
        if is_released {
            file.iter_mut().for_each(Write::remove_annotation);
        }
        assert_eq!(replay_file(&file, &mut fork, &[false]).len(), 1);
        assert_eq!(fork.read("EXISTS k0 k0 k1"), ":1");
    }
}

#[test]
fn missing_keys_without_a_recorded_deletion_are_created_on_request() {
    let (lost, newer) = writes_of_new_keys();
    let (mut fork, mut file) = before_replay("PING", &lost, &newer);
    file.iter_mut().for_each(Write::remove_annotation);
    restart(&mut fork.target);
    run(&mut fork, "SET k1 1; DEL k1; SET k2 newer");

    let mut replay = Replay { file: &file, batch_writes: 16, done: 0 };
    let withheld = replay.run(&mut fork, Options::default(), 200);
    assert!(withheld.len() > 10 && withheld[0].contains("--create-missing"));
    assert_eq!(fork.read("EXISTS k0"), ":0");

    let withheld = replay.run(&mut fork, Options { creates_missing: true, ..Options::default() }, 200);
    assert!(withheld.len() == 2 && !withheld.concat().contains("--create-missing"));
    assert_eq!(["EXISTS k0 k1 k1", "GET k2"].map(|line| fork.read(line)), [":1", "newer"]);
}

#[test]
fn an_untranslated_write_is_checked_in_its_destination_and_for_its_sequence() {
    for (line, is_in_sequence, reason) in [
        ("COPY tmp k db 1 REPLACE", true, "key k in database 1"),
        ("MOVE k 1", true, "key k in database 1"),
        ("INCR n", false, "may have it twice"),
    ] {
        let mut target = at_version_8("");
        target.execute(1, &[b"SET", b"k", b"newer"]);
        let mut batch = BatchBuilder::new();
        batch.command(0, &slices(&parse(line)[0]));
        let payload = batch.finish(&target.header());
        let element = BatchReader::new(&payload).unwrap().1.next_element().unwrap().unwrap();

        let file =
            decode_file([untranslated(&element, &ForkPoint::default(), Default::default(), is_in_sequence)]);
        assert!(reported(&file, &mut target).contains(reason), "{line}");
    }
}

#[test]
fn a_region_that_has_joined_after_a_takeover_lacks_the_deletions() {
    let (_, mut file) = before_replay("", "SET k lost", "");
    file.iter_mut().for_each(Write::remove_annotation);
    let mut group = Group::new(2);
    group.settle();
    group.cut(EAST, WEST);
    group.change(EAST, Change::Takeover(vec!["west".into()]));
    group.run(EAST, "SET k 1; DEL k");
    group.pass(2000, 100);

    let joined = group.add_cluster();
    group.join(joined);
    group.pass(2000, 100);
    assert!(reported(&file, &mut group.regions[joined].leader).contains("--create-missing"));
}

#[test]
fn a_restore_without_its_keys_keeps_the_deletions() {
    let (mut fork, file) = before_replay("PING", "SET k lost; SET other lost", "SET k 1; DEL k");
    fork.target.drain_keys(|_, _| Err(())).unwrap();
    restart(&mut fork.target);
    assert!(reported(&file, &mut fork).contains("may have changed"));
    assert_eq!(fork.read("EXISTS k k other"), ":1");
}

impl Target for Replica {
    fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    fn execute(&mut self, db: usize, line: &[&[u8]]) -> String {
        self.run_args(db, line)
    }
}

fn at_version_8(lines: &str) -> Replica {
    let mut replica = Replica::at_level(8, 1);
    run(&mut replica, lines);
    replica
}

/// The file for one lost command after this state.
fn file_after(state: Replica, line: &str, start: impl FnOnce(Keyspace, u64) -> LostWrites) -> Vec<Write> {
    let mut batch = BatchBuilder::new();
    batch.command(0, &slices(&parse(line)[0]));
    let payload = batch.finish(&state.header());
    let index = state.keyspace.index() + 1;
    decode_file(start(state.keyspace, START_MS).apply(index, TERM, Some(&payload)).unwrap())
}

#[test]
fn a_snapshot_behind_a_gap_does_not_pass_for_the_fork() {
    let known = LostWrites::new(at_version_8("INCR n").keyspace, START_MS).fork_point();
    for fork in [known, ForkPoint::default()] {
        let later = at_version_8("INCR n; INCR n; INCR n");
        let file = file_after(later, "SET k lost", |state, now_ms| fork.resume(state, now_ms));
        assert!(reported(&file, &mut at_version_8("INCR n; SET k 1; DEL k")).contains("may have changed"));
    }
}

#[test]
fn below_cluster_version_9_an_unchanged_user_is_replayed_only_on_request() {
    for newer in ["", "ACL SETUSER app off"] {
        let file = file_after(at_version_8("ACL SETUSER app on"), "ACL DELUSER app", LostWrites::new);
        let mut target = at_version_8(&format!("ACL SETUSER app on; {newer}"));
        assert!(reported(&file, &mut target).contains("only cluster version 9"));
        assert_eq!(replay_file(&file, &mut target, &[true]).is_empty(), newer.is_empty());
        assert_eq!(target.keyspace.users().iter().all(|user| **user.name() != *b"app"), newer.is_empty());
    }
}

#[test]
fn the_list_of_deletions_takes_a_small_part_of_maxmemory() {
    let (lost, newer) = writes_of_new_keys();
    let deleted = String::from_iter((0..10_000).map(|n| format!(" {n}")));
    for (maxmemory, has_list) in [(20_000_000, true), (2_000_000, false)] {
        let shared = format!("ONCE; \0directory.set config.maxmemory {maxmemory}");
        let (mut fork, file) = before_replay(&shared, &lost, &format!("{newer}; DEL{deleted}"));
        assert_eq!(replay_file(&file, &mut fork, &[false]).len() == 1, has_list);
        assert_eq!(fork.read("EXISTS k0"), ":0");
    }
}

#[test]
fn a_part_of_a_transaction_over_several_logs_is_withheld() {
    let tid = TxnId { node: 1, start: 1, n: 1 };
    let lost = [drive("hold", tid, &[b"0", b"1", b"0"]), drive("part", tid, &[b"1", &steps(&["INCR n"])])];
    let (mut fork, file) = Fork::before_replay(&[], &lost, &[]);
    assert!(reported(&file, &mut fork).contains("several logs"));
    assert_eq!(fork.read("EXISTS n"), ":0");
}

#[test]
fn a_void_request_is_withheld_if_its_retry_may_be_forgotten() {
    let mut group = Group::new(2);
    let session = group.run(WEST, "ONCE");
    let request = |n| format!("ONCE {session} {n} INCR home:{n}");
    group.settle();
    group.cut(EAST, WEST);
    group.run(EAST, &request(900));
    group.pass(2000, 100);
    let file = take_over_from_east(&mut group);

    for n in [1, 900, 2000] {
        run(&mut group, &request(n));
    }
    assert!(reported(&file, &mut group).contains("does not know"));
    assert_eq!(group.run(WEST, "GET home:900"), r#""1""#);
}
