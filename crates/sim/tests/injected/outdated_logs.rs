//! A log loses entries that have changed the state which all logs share (R145), or only seems to have.

use std::time::Duration;

use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::Scenario;
use super::cross_shard::{ask, key_in, lab, text};
use super::lab::{MS, SECOND};
use super::scale_out::{Scene, violation};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::ResyncSkipsCaptures, the_surviving_copy_lacks_a_capture, 1),
    (Bug::OutdatedLogUnnoticed, a_restored_group_lacks_a_capture, 1),
    (Bug::CommitAcrossDefinitions, a_restored_group_lacks_the_user_of_a_job, 1),
    (Bug::LockAssumedAfterPause, a_stalled_node_cannot_confirm_its_locks, 1),
    (Bug::LockAssumedAfterPause, a_stalled_node_finds_its_lock_released, 1),
];

/// Starts a capture into a stream of the group that does not host `log`.
fn start_capture(scene: &mut Scene, log: usize) {
    let stream = key_in(3 - log, "changes");
    for command in [format!("XCFGSET {stream} CAPTURE user*"), format!("XGROUP CREATE {stream} g $")] {
        assert_eq!(text(scene.ask(scene.hosts[3 - log][0], &command)), "OK");
    }
    scene.lab.run_for(100 * MS);
}

/// The subscribers must get `LOST`, and a write to `log` must be captured.
fn check_capture(scene: &mut Scene, log: usize, writer: usize) -> Vec<Violation> {
    let stream = key_in(3 - log, "changes");
    let read = scene.ask(writer, &format!("XSUB {stream} g"));
    let is_lost = read.as_ref().and_then(|read| read.as_error()).is_some_and(|why| why.starts_with("LOST"));

    assert_eq!(text(scene.ask(writer, &format!("SET {} 1", key_in(log, "user")))), "OK");
    let length = scene.ask(writer, &format!("XLEN {stream}")).and_then(|length| length.as_int());
    violation(is_lost && length == Some(1), Promise::Heals, format!("XSUB is {read:?}, and XLEN {length:?}"))
}

fn the_surviving_copy_lacks_a_capture(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (log, lost, survivor) = scene.losable();
    scene.lab.cut(survivor, lost[0]);
    start_capture(&mut scene, log);

    scene.recover(scene.hosts[3 - log][0], &lost);
    check_capture(&mut scene, log, survivor)
}

/// Restores the volumes of one group to before `change`, and restarts all nodes. Returns the group's log.
fn restore_group(scene: &mut Scene, change: impl FnOnce(&mut Scene, usize)) -> usize {
    // Log 0 must keep its entries.
    let voters = |log: &usize| scene.hosts[*log].iter().filter(|n| scene.votes(**n)).count();
    let log = (1..3).min_by_key(voters).expect("two logs");
    let group = scene.hosts[log].clone();
    let disks = Vec::from_iter(group.iter().map(|n| {
        let machine = scene.lab.c.machine(*n);
        scene.lab.c.world().disk(machine)
    }));
    let images = Vec::from_iter(disks.iter().map(|disk| disk.image("data")));
    change(scene, log);

    // A node that keeps running refuses the members that have less of log 0 than they have acknowledged.
    let all = Vec::from_iter(scene.lab.c.numbers());
    all.iter().for_each(|n| scene.lab.c.crash(*n));
    for (disk, image) in disks.iter().zip(&images) {
        disk.restore("data", image).expect("the node is down");
    }
    all.iter().for_each(|n| scene.lab.c.start(*n));
    log
}

/// The operator runs no recovery.
fn a_restored_group_lacks_a_capture(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let log = restore_group(&mut scene, start_capture);
    scene.lab.run_for(10 * SECOND);

    let writer = scene.hosts[log][0];
    check_capture(&mut scene, log, writer)
}

/// A queue is renamed into the restored log as soon as a node is ready, which is before the repair. A log
/// removes the jobs of a user that it lacks.
fn a_restored_group_lacks_the_user_of_a_job(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let queue = key_in(0, "jobs");
    let log = restore_group(&mut scene, |scene, _| {
        assert_eq!(text(scene.ask(1, "ACL SETUSER app on nopass ~* +@all")), "OK");
        let line = scene.lab.connect(1);
        assert_eq!(text(ask(&mut scene.lab, line, "AUTH app any")), "OK");
        scene.lab.post(line, &[b"QADD", queue.as_bytes(), b"INCR done", b"CALL", b"DELAY", b"10000"]);
        scene.lab.hear(line);
        scene.lab.run_for(100 * MS);
    });

    let gateway = scene.hosts[3 - log][0];
    let is_ready = scene.lab.run_until(|c| c.not_ready(gateway).is_none(), 30 * SECOND);
    assert!(is_ready, "{}", scene.lab.c.describe());
    assert_eq!(text(scene.ask(gateway, &format!("RENAME {queue} {}", key_in(log, "jobs")))), "OK");

    scene.lab.run_for(15 * SECOND);
    let runs = text(scene.ask(gateway, "GET done"));
    violation(runs == "1", Promise::Heals, format!("the counter of the job is {runs}"))
}

fn a_stalled_node_cannot_confirm_its_locks(seed: u64) -> Vec<Violation> {
    a_stalled_node_has_a_change_in_one_log(seed, 2 * SECOND, "CLUSTERDOWN NOQUORUM ")
}

fn a_stalled_node_finds_its_lock_released(seed: u64) -> Vec<Violation> {
    a_stalled_node_has_a_change_in_one_log(seed, 500 * MS, "CLUSTERDOWN HELD ")
}

/// No log has lost anything. Node 1 stalls with a lock in log 1 and loses it, and a user is created. Log 2
/// grants its lock only after that. When node 1 resumes, it hears nothing of log 1 for `silence`.
fn a_stalled_node_has_a_change_in_one_log(seed: u64, silence: Duration, expected: &str) -> Vec<Violation> {
    let mut lab = lab(seed, Settings::default());
    let (writer, admin) = (lab.connect(1), lab.connect(2));
    let (a, b) = (key_in(1, "a"), key_in(2, "b"));

    lab.delay(1, 3, 4 * SECOND);
    lab.post(writer, &[b"MSET", a.as_bytes(), b"1", b.as_bytes(), b"1"]);
    lab.run_for(20 * MS);
    let machine = lab.c.machine(1);
    lab.c.world().pause(machine);
    lab.block(2, 1);

    assert_eq!(text(lab.call_unrecorded(admin, &[b"ACL", b"SETUSER", b"added"])), "OK");
    lab.run_for(5 * SECOND);
    lab.no_delays();
    lab.c.world().resume(machine);
    lab.run_for(silence);
    lab.heal();

    let reply = lab.hear(writer).expect("a reply");
    lab.run_for(2 * SECOND);
    let written = lab.call_unrecorded(admin, &[b"EXISTS", a.as_bytes(), b.as_bytes()]);

    let is_refused = reply.as_error().is_some_and(|error| error.starts_with(expected));
    let what = format!("MSET replies {reply:?} instead of {expected}, and has written {written:?} keys");
    let mut violations = violation(is_refused && written == Some(Value::Int(0)), Promise::HonestErrors, what);
    violations.extend_from_slice(lab.c.violations());
    violations
}
