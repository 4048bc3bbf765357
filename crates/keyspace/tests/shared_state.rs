//! The comparison and the repair of the state that all logs share, after a log has lost entries.

use quorate_keyspace::{Keyspace, LogDifference, LogStates, ResyncRefusal, SlotMap, TxnId, put_step};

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

            let valid = logs[0].keyspace.shared_state();
            resync(&mut logs, None);
            assert_eq!(differences(&logs), [], "{}", change.escape_ascii());
            assert!(logs[0].keyspace.shared_state() == valid);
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

    let slot_map = states(&logs).recovered_slot_map(&moved, |_| true).unwrap();
    assert_eq!(slot_map.slots_text(1), "5462-10922");
    assert!(slot_map.epoch() >= moved.after_lost_change().epoch());

    resync(&mut logs, Some(&slot_map));
    assert_eq!(differences(&logs), []);
    assert_eq!(logs[1].run("EXISTS c"), "1");
}

#[test]
fn a_log_from_before_its_bootstrap_is_refused_only_if_it_has_keys() {
    let seen = [Shard::new(0, 2).keyspace.shared_state(), Keyspace::new(16).shared_state()];
    let states = LogStates::from_iter(seen);
    let newest = SlotMap::even(2);
    assert_eq!(states.recovered_slot_map(&newest, |_| false), Ok(newest.after_lost_change()));

    let refusal = states.recovered_slot_map(&newest, |_| true).unwrap_err();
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
fn only_a_difference_in_slots_is_a_reason_for_a_recovery() {
    let advises = |difference| LogDifference::warning(&[difference].into()).unwrap().contains("ACCEPT-LOSS");
    assert!(advises(LogDifference::Slots { log: 1, epoch: 0 }) && !advises(OUTDATED));
}
