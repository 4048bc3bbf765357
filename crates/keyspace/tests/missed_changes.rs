//! With separate logs, the subscribers of a capture get `LOST` for the changes that it misses.

use quorate_keyspace::batch::{BatchBuilder, Header, SHARDED_EPOCH};
use quorate_keyspace::{Keyspace, NoHost, SLOT_MAP_SETTING, SlotMap, TxnId, put_step};

use crate::replica::Replica;
use crate::shards::{Shard, drive, steps};

const TXN: TxnId = TxnId { node: 8, start: 1, n: 1 };
/// The flag of the stream `b`.
const FLAG: &str = "shards.missed.62";
/// The stream `b` is in log 0 of 2, and the key `a` in log 1. The capture has no owner.
const CAPTURE: [&[u8]; 3] = [b"\0directory.set", b"capture.0.b", b"\0\0\x01b\x01a"];

/// The log of the stream, and the log of the key, in which `setup` has run.
fn logs(setup: &str) -> [Shard; 2] {
    let mut logs = [0, 1].map(|log| Shard::new(log, 2));
    assert_eq!(logs[0].run("XGROUP CREATE b g $ MKSTREAM"), "+OK");
    assert!(!logs[1].run(setup).starts_with(['-', 's']), "{setup}");

    for log in &mut logs {
        let mut step = Vec::new();
        put_step(&mut step, 0, 0, 0, &CAPTURE);
        commit(log, TxnId { node: 7, ..TXN }, &step);
    }
    logs
}

/// Runs steps as the participant of a transaction that has locked the whole log.
fn commit(log: &mut Shard, tid: TxnId, steps: &[u8]) {
    assert_eq!(log.prepare(tid, &[]), "+HELD");
    let now = log.time_ms.to_string();
    assert_eq!(log.run_line(drive("part", tid, &[now.as_bytes(), steps])), "+DONE");
}

fn pass_time(log: &mut Shard) {
    log.time_ms += 2000;
    log.run("PING");
}

fn is_flagged(keyspace: &Keyspace) -> bool {
    keyspace.missed_changes().iter().any(|missed| missed.flag == FLAG && missed.stream == b"b")
}

fn is_lost(log: &mut Shard) -> bool {
    log.run("XSUB b g").starts_with("-LOST")
}

#[test]
fn expiry_and_eviction_set_the_flag() {
    let [_, mut source] = logs("SET a 1 PX 1000");
    assert!(!is_flagged(&source.keyspace));
    pass_time(&mut source);
    source.restart_twin();
    assert!(is_flagged(&source.keyspace));

    let [_, mut source] = logs("SET a 1");
    assert_eq!(source.run("\\0evict a"), "1");
    assert!(is_flagged(&source.keyspace));

    let [_, mut source] = logs("HSET a f 1 g 2");
    commit(&mut source, TXN, &steps(&["HPEXPIRE a 1000 FIELDS 1 f"]));
    assert!(!is_flagged(&source.keyspace));
    pass_time(&mut source);
    assert!(is_flagged(&source.keyspace));
}

#[test]
fn recorded_changes_and_other_keys_do_not_set_the_flag() {
    let [_, mut source] = logs("SET {a}other 1 PX 1000");
    commit(&mut source, TXN, &steps(&["SET a 1", "DEL a"]));
    pass_time(&mut source);
    assert_eq!(source.run("EXISTS {a}other"), "0");
    assert!(!is_flagged(&source.keyspace));
}

#[test]
fn a_report_does_not_remove_the_flag_of_a_later_change() {
    let [_, mut source] = logs("SET a 1 PX 1000");
    source.run(&format!("\\0directory.set {FLAG} first"));
    pass_time(&mut source);
    source.run(&format!("\\0reported {FLAG} first"));
    assert!(is_flagged(&source.keyspace));

    source.run(&format!("\\0directory.set {FLAG} second"));
    source.run(&format!("\\0reported {FLAG} second"));
    assert!(!is_flagged(&source.keyspace));
}

#[test]
fn a_gap_is_marked_only_in_the_log_of_the_stream_and_waits_for_its_lock() {
    let [mut target, mut source] = logs("PING");
    assert_eq!(source.run("\\0gap b"), "0");

    assert_eq!(target.prepare(TXN, &["b"]), "+HELD");
    assert_eq!(target.run("\\0gap b"), "stopped");
    target.run_line(drive("void", TXN, &[]));
    assert!(!is_lost(&mut target));

    assert_eq!(target.run("\\0gap b"), "1");
    target.restart_twin();
    assert!(is_lost(&mut target));
    target.run("XGROUP SETID b g $");
    assert!(!is_lost(&mut target));
}

#[test]
fn a_migration_passes_the_flag_on() {
    let [mut target, mut source] = logs("SET a 1 PX 1000");
    pass_time(&mut source);
    let chunk = source.keyspace.pinned_key_chunk(&target.keyspace, &SlotMap::even(2), b"a");
    commit(&mut target, TXN, &chunk.steps[1]);
    assert!(is_flagged(&target.keyspace));
}

#[test]
fn a_restore_marks_the_gaps_that_were_not_reported() {
    let [mut target, mut source] = logs("SET a 1 PX 1000");
    pass_time(&mut source);
    target.keyspace = target.keyspace.merge(vec![source.keyspace]).unwrap();
    assert!(target.keyspace.missed_changes().is_empty());

    let mut replica = Replica::new(1);
    replica.keyspace = target.keyspace;
    let reply = replica.read(0, "XSUB b g", 0).unwrap();
    assert!(reply.starts_with("-LOST"), "{reply}");
}

#[test]
fn the_loss_of_a_log_sets_the_flag() {
    let [target, _] = logs("PING");
    assert!(is_flagged(&target.keyspace.empty_shard(1, &SlotMap::even(2))));
}

#[test]
fn released_cluster_versions_set_no_flag() {
    let mut replica = Replica::at_level(8, 1);
    replica.run(0, "SET a 1");
    let slot_map = SlotMap::even(2).to_string();
    let settings = [b"shards.number", &b"1"[..], SLOT_MAP_SETTING.as_bytes(), slot_map.as_bytes()];
    replica.run_args(0, &[&CAPTURE[..1], &settings, &CAPTURE[1..]].concat());

    let mut batch = BatchBuilder::new();
    batch.command(0, &[b"\0evict", b"a"]);
    let header = Header { gateway_epoch: SHARDED_EPOCH, gateway_seq: 1, ..replica.header() };
    assert!(replica.apply_payload(&batch.finish(&header), &mut NoHost).changed);
    assert!(!is_flagged(&replica.keyspace));
}
