//! A log loses entries that have changed the state which all logs share (R145).

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::Scenario;
use super::cross_shard::{key_in, text};
use super::lab::{MS, SECOND};
use super::scale_out::{Scene, violation};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::ResyncSkipsCaptures, the_surviving_copy_lacks_a_capture, 1),
    (Bug::OutdatedLogUnnoticed, a_restored_group_lacks_a_capture, 1),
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

/// The operator runs no recovery.
fn a_restored_group_lacks_a_capture(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    // Log 0 must keep its entries.
    let voters = |log: &usize| scene.hosts[*log].iter().filter(|n| scene.votes(**n)).count();
    let log = (1..3).min_by_key(voters).expect("two logs");
    let group = scene.hosts[log].clone();
    let disks = Vec::from_iter(group.iter().map(|n| {
        let machine = scene.lab.c.machine(*n);
        scene.lab.c.world().disk(machine)
    }));
    let images = Vec::from_iter(disks.iter().map(|disk| disk.image("data")));
    start_capture(&mut scene, log);

    // A node that keeps running refuses the members that have less of log 0 than they have acknowledged.
    let all = Vec::from_iter(scene.lab.c.numbers());
    all.iter().for_each(|n| scene.lab.c.crash(*n));
    for (disk, image) in disks.iter().zip(&images) {
        disk.restore("data", image).expect("the node is down");
    }
    all.iter().for_each(|n| scene.lab.c.start(*n));
    scene.lab.run_for(10 * SECOND);
    check_capture(&mut scene, log, group[0])
}
