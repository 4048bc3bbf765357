//! The comparison and the repair of the state that all logs share, after a log has lost entries.

use std::collections::BTreeMap;

use quorate_keyspace::{
    Keyspace, LogComparator, LogDifference, LogStates, ResyncRefusal, SlotMap, TxnId, put_step,
};

use crate::shards::{Shard, drive, steps};

const OUTDATED: LogDifference = LogDifference::Definitions { log: 1 };
/// The stream `b` is in log 0 of 2, and the key `a` in log 1. Each capture is of the key `x`.
const CAPTURE_INTO_B: &str = "\\0directory.set capture.0.b \\0\\0\x01b\x01x";
const CAPTURE_INTO_A: &str = "\\0directory.set capture.0.a \\0\\0\x01a\x01x";

fn logs() -> [Shard; 2] {
    let mut logs = [0, 1].map(|log| Shard::new(log, 2));
    assert_eq!(logs[0].run("XGROUP CREATE b g $ MKSTREAM"), "+OK");
    assert_eq!(logs[1].run("XGROUP CREATE a g $ MKSTREAM"), "+OK");
    logs
}

/// Runs steps as the participant of a transaction that has locked the whole log.
fn commit(log: &mut Shard, steps: &[u8]) {
    let tid = TxnId { node: 8, start: 1, n: log.keyspace.index() };
    assert_eq!(log.prepare(tid, &[]), "+HELD");
    let now = log.time_ms.to_string();
    assert_eq!(log.run_line(drive("part", tid, &[now.as_bytes(), steps])), "+DONE");
}

fn load(library: &str) -> Vec<u8> {
    let code = format!("#!lua name={library}\nredis.register_function('f', function() return 1 end)");
    let mut step = Vec::new();
    put_step(&mut step, 0, 0, 0, &[b"FUNCTION", b"LOAD", code.as_bytes()]);
    step
}

fn states(logs: &[Shard]) -> LogStates {
    logs.iter().map(|log| log.keyspace.shared_state()).collect()
}

fn differences(logs: &[Shard]) -> Vec<LogDifference> {
    Vec::from_iter(states(logs).differences())
}

fn resync(logs: &mut [Shard], slot_map: Option<&SlotMap>) {
    let states = states(logs);
    let all =
        Vec::from_iter((0..logs.len()).map(|log| logs[0].keyspace.resync_steps(&states, log, slot_map)));
    logs.iter_mut().zip(all).for_each(|(log, steps)| commit(log, &steps));
}

fn agree([base, log]: &[Shard; 2]) -> bool {
    LogComparator::default().agree((0, &base.keyspace), (1, &log.keyspace))
}

/// The writes of a transaction that has these steps in both logs.
fn counted(logs: &[Shard], steps: &[u8]) -> BTreeMap<usize, Vec<u8>> {
    let mut writes = BTreeMap::from([0, 1].map(|log| (log, steps.to_vec())));
    logs[0].keyspace.count_definition_change(&mut writes);
    writes
}

fn is_lost(log: &mut Shard, stream: &str) -> bool {
    log.run(&format!("XSUB {stream} g")).starts_with("-LOST")
}

#[test]
fn a_missing_or_surplus_definition_is_found_and_repaired() {
    let lines = [
        "ACL SETUSER app on",
        "\\0directory.set config.maxmemory-policy allkeys-lru",
        "\\0directory.set debug.lazy-expire 1",
        "FT.CREATE i SCHEMA f TAG",
    ];
    for change in lines.map(|line| steps(&[line])).into_iter().chain([load("l")]) {
        for changed in [0, 1] {
            let mut logs = logs();
            commit(&mut logs[changed], &change);
            assert_eq!(differences(&logs), [OUTDATED], "{}", change.escape_ascii());
            assert!(!agree(&logs));

            let valid = logs[0].keyspace.shared_state();
            resync(&mut logs, None);
            assert_eq!(differences(&logs), [], "{}", change.escape_ascii());
            assert!(logs[0].keyspace.shared_state() == valid);
            assert!(agree(&logs));
        }
    }
}

#[test]
fn a_non_hosting_node_replaces_a_library_that_has_the_same_function() {
    let mut logs = logs();
    commit(&mut logs[0], &load("new"));
    commit(&mut logs[1], &load("old"));

    let seen = [logs[0].keyspace.shared_state(), logs[1].keyspace.metadata_only_copy().shared_state()];
    let repair = logs[0].keyspace.resync_steps(&LogStates::from_iter(seen), 1, None);
    commit(&mut logs[1], &repair);
    assert_eq!(differences(&logs), []);
}

#[test]
fn a_missed_capture_is_installed_and_its_subscribers_get_lost() {
    let mut logs = logs();
    commit(&mut logs[0], &steps(&[CAPTURE_INTO_B]));
    assert_eq!(differences(&logs), [OUTDATED]);
    assert!(!is_lost(&mut logs[0], "b"));

    resync(&mut logs, None);
    assert!(logs[1].keyspace.metadata().contains_key("capture.0.b"));
    assert!(is_lost(&mut logs[0], "b"));
}

#[test]
fn a_capture_whose_removal_was_lost_ends() {
    let mut logs = logs();
    commit(&mut logs[1], &steps(&[CAPTURE_INTO_A]));
    assert_eq!(differences(&logs), [OUTDATED]);

    resync(&mut logs, None);
    assert!(!logs[1].keyspace.metadata().contains_key("capture.0.a"));
    assert!(is_lost(&mut logs[1], "a"));
}

#[test]
fn a_capture_that_the_log_of_its_stream_lacks_is_no_difference_and_does_not_start_again() {
    let mut logs = logs();
    commit(&mut logs[0], &steps(&[CAPTURE_INTO_A]));
    assert_eq!(differences(&logs), []);

    resync(&mut logs, Some(&SlotMap::even(2).after_lost_change()));
    assert!(logs.iter().all(|log| !log.keyspace.metadata().contains_key("capture.0.a")));
    assert!(is_lost(&mut logs[1], "a"));
}

#[test]
fn only_a_repair_with_a_slot_map_removes_keys() {
    let mut logs = logs();
    // Log 1 has lost the migration of all its slots to log 0.
    let moved = SlotMap::parse(b"1 2 0:0 s1=0 s1=1").unwrap();
    commit(&mut logs[0], &[moved.step(), steps(&["ACL SETUSER app on"])].concat());
    let behind = LogDifference::Slots { log: 1, epoch: 0 };
    assert_eq!(differences(&logs), [behind, OUTDATED]);

    resync(&mut logs, None);
    assert_eq!(differences(&logs), [behind]);
    assert_eq!(logs[1].keyspace.keys(), 1);

    resync(&mut logs, Some(&moved.after_lost_change()));
    assert_eq!(differences(&logs), []);
    assert_eq!(logs[1].keyspace.keys(), 0);
}

#[test]
fn the_source_keeps_its_keys_if_both_logs_have_lost_a_migration() {
    let mut logs = [0, 1, 2].map(|log| Shard::new(log, 3));
    assert_eq!(logs[1].run("SET c 1"), "+OK");
    // Only log 0 knows that all slots of log 1 have moved to log 2.
    let moved = SlotMap::parse(b"1 3 0:0 5462:2 s1=1 s1=2").unwrap();
    commit(&mut logs[0], &moved.step());

    let slot_map = states(&logs).recovered_slot_map(&moved, |_| true, true).unwrap();
    assert_eq!(slot_map.slots_text(1), "5462-10922");
    assert!(slot_map.epoch() >= moved.after_lost_change().epoch());

    resync(&mut logs, Some(&slot_map));
    assert_eq!(differences(&logs), []);
    assert_eq!(logs[1].run("EXISTS c"), "1");
}

#[test]
fn a_log_from_before_its_bootstrap_is_refused_only_if_it_cannot_keep_its_keys() {
    let seen = [Shard::new(0, 2).keyspace.shared_state(), Keyspace::new(16).shared_state()];
    let states = LogStates::from_iter(seen);
    let newest = SlotMap::even(2);
    assert_eq!(states.recovered_slot_map(&newest, |_| false, false), Ok(newest.after_lost_change()));
    assert_eq!(states.recovered_slot_map(&newest, |_| true, true), Ok(newest.after_lost_change()));

    let refusal = states.recovered_slot_map(&newest, |_| true, false).unwrap_err();
    assert_eq!(refusal, ResyncRefusal::NotBootstrapped(1));
    assert!(refusal.to_string().contains("discards all keys of the log"));
}

#[test]
fn the_definitions_of_an_outdated_log_0_are_not_copied_without_the_operator() {
    let mut logs = logs();
    commit(&mut logs[1], &steps(&["ACL SETUSER app on"]));
    assert_eq!(LogDifference::repairable_logs(&states(&logs).differences()), [1]);

    commit(&mut logs[1], &SlotMap::parse(b"1 2 0:1 s1=0 s1=1").unwrap().step());
    assert_eq!(differences(&logs), [LogDifference::Slots { log: 0, epoch: 0 }, OUTDATED]);
    assert!(LogDifference::repairable_logs(&states(&logs).differences()).is_empty());
}

#[test]
fn only_the_operator_discards_a_definition_that_log_0_has_lost() {
    let lines = ["ACL SETUSER app on", "\\0directory.set config.maxmemory 1", "FT.CREATE i SCHEMA f TAG"];
    for change in lines.map(|line| steps(&[line])).into_iter().chain([load("l"), steps(&[CAPTURE_INTO_B])]) {
        for (changed, repairable) in [(0, vec![1]), (1, vec![])] {
            let mut logs = logs();
            let writes = counted(&logs, &change);
            commit(&mut logs[changed], &writes[&changed]);

            let found = states(&logs).differences();
            assert_eq!(LogDifference::repairable_logs(&found), repairable, "{}", change.escape_ascii());
            assert_eq!(LogDifference::warning(&found).unwrap().contains("ACCEPT-LOSS"), changed == 1);
            let remote = logs[1].keyspace.metadata_only_copy();
            assert!(!LogComparator::default().agree((0, &logs[0].keyspace), (1, &remote)));

            resync(&mut logs, Some(&SlotMap::even(2).after_lost_change()));
            assert_eq!(differences(&logs), []);
        }
    }
}

#[test]
fn a_user_whose_number_log_0_has_given_to_another_is_deleted() {
    let mut logs = logs();
    commit(&mut logs[0], &steps(&["ACL SETUSER new on"]));
    commit(&mut logs[1], &steps(&["ACL SETUSER lost on"]));

    let repair = logs[0].keyspace.resync_steps(&states(&logs), 1, None);
    assert!(repair.windows(7).any(|word| word == b"DELUSER"));
    resync(&mut logs, None);
    assert!(agree(&logs));
}

#[test]
fn a_write_to_keys_is_no_change_of_the_definitions() {
    for line in ["SET k v", "FLUSHALL", "SWAPDB 0 1", "SCRIPT FLUSH", "PUBLISH c m"] {
        assert_eq!(counted(&logs(), &steps(&[line]))[&1], steps(&[line]), "{line}");
    }
}

#[test]
fn a_flush_that_drops_an_index_is_a_change_of_the_definitions() {
    for flush in ["FLUSHALL", "FLUSHDB"] {
        let mut logs = logs();
        logs.iter_mut().for_each(|log| commit(log, &steps(&["FT.CREATE i SCHEMA f TAG"])));

        let writes = counted(&logs, &steps(&[flush]));
        commit(&mut logs[1], &writes[&1]);
        assert!(differences(&logs).contains(&LogDifference::LostDefinitions), "{flush}");
    }
}

#[test]
fn a_library_that_one_log_lacks_can_be_removed() {
    for removal in ["FUNCTION DELETE l", "FUNCTION FLUSH"] {
        let mut logs = logs();
        commit(&mut logs[0], &load("l"));
        assert!(!agree(&logs));

        logs.iter_mut().for_each(|log| commit(log, &steps(&[removal])));
        assert!(agree(&logs), "{removal}");
    }
}

#[test]
fn a_log_from_before_its_bootstrap_keeps_its_writes_in_a_recovery() {
    let mut logs = [Shard::new(0, 2), Shard::unbootstrapped()];
    commit(&mut logs[0], &steps(&["ACL SETUSER app on"]));
    // These collections are hash tables.
    for n in 0..600 {
        for write in ["SADD {a}set m#", "HSET {a}hash m# #", "ZADD {a}zset # m#", "SET {a}# # PX 9000"] {
            assert!(!logs[1].run(&write.replace('#', &n.to_string())).starts_with('-'));
        }
    }
    for write in ["QADD {a}queue job", "HPEXPIRE {a}hash 9000 FIELDS 1 m7"] {
        assert!(!logs[1].run(write).starts_with('-'));
    }
    assert!(!agree(&logs));

    let slot_map = states(&logs).recovered_slot_map(&SlotMap::even(2), |_| true, true).unwrap();
    resync(&mut logs, Some(&slot_map));
    assert_eq!(differences(&logs), []);
    assert!(agree(&logs));

    for _ in 0..2 {
        assert_eq!(logs[1].keyspace.keys(), 604);
        assert_eq!(logs[1].run("SISMEMBER {a}set m7"), "1");
        assert_eq!(logs[1].run("HEXISTS {a}hash m7"), "1");
        assert!(logs[1].run("HPTTL {a}hash FIELDS 1 m7").contains("9000"));
        assert_eq!(logs[1].run("ZRANK {a}zset m7"), "7");
        assert_eq!(logs[1].run("PTTL {a}7"), "9000");
        logs[1].restart_twin();
    }
    assert!(logs[1].run("QPOP {a}queue 30000").contains("job"));
}

#[test]
fn a_difference_that_repairs_itself_is_no_reason_for_a_recovery() {
    let advises = |difference| LogDifference::warning(&[difference].into()).unwrap().contains("ACCEPT-LOSS");
    assert!(advises(LogDifference::Slots { log: 1, epoch: 0 }) && !advises(OUTDATED));
}
