//! Files that are deleted, shortened, emptied or zeroed (R193).

use std::path::Path;

use quorate_env::Op;
use quorate_inject::Bug;
use quorate_sim::checkers::Violation;
use quorate_sim::{DiskFaults, Settings};

use super::Scenario;
use super::cross_shard::ask;
use super::lab::{Lab, SECOND};
use super::repair::{QUARANTINE, damage, disk, find, write_keys};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::LostTailIsTrusted, one_of_two_copies_loses_its_tail, 2),
    (Bug::PatchHidesLostTail, a_tail_is_zeroed_from_a_synced_entry_on_after_a_power_loss, 1),
    (Bug::ScrubberSkipsMissingFiles, a_single_node_loses_its_files_while_it_runs, 1),
];

#[derive(Debug, Clone, Copy)]
pub(crate) enum Harm {
    Delete,
    Cut,
    Zero,
}

/// Damages a file from the offset `at` on.
pub(crate) fn harm(disk: &DiskFaults, path: &str, at: usize, kind: Harm) {
    let len = disk.read(path).expect("the file exists").len();
    let set_len = |len: usize| Op::SetLen { path: Path::new(path).into(), len: len as u64 };
    let ops = match kind {
        Harm::Delete => vec![Op::Remove { path: path.into() }],
        Harm::Cut => vec![set_len(at)],
        Harm::Zero => vec![set_len(at), set_len(len)],
    };
    disk.apply(&ops).expect("the file exists");
}

fn files_in(disk: &DiskFaults, dir: &str) -> Vec<String> {
    disk.list(dir).iter().map(|name| format!("{dir}/{name}")).collect()
}

fn small_segments() -> Settings {
    Settings::default().with("segment-size", "1mb")
}

fn two_logs() -> Settings {
    small_segments().with("shards", "2").with("shard-logs", "separate")
}

/// Nodes 1 and 3 commit writes and are killed at once. Node 3 loses them, and starts with node 2, which never
/// had them.
fn lose_tail(seed: u64, settings: Settings, kind: Harm) -> Vec<Violation> {
    let data_nodes = Vec::from_iter(1..=3 - settings.witnesses);
    let mut lab = Lab::new(seed, 3, settings);
    lab.run_for(2 * SECOND);
    lab.c.crash(2);
    lab.run_for(2 * SECOND);
    let line = lab.connect(1);
    ('a'..='e').for_each(|name| assert!(lab.write(line, &format!("u:{name}"))));
    [1, 3].into_iter().for_each(|n| lab.c.crash(n));
    let disk = disk(&mut lab, 3);
    let (path, at) = find(&disk, "u:b");
    harm(&disk, &path, at - 1, kind);
    [2, 3].into_iter().for_each(|n| lab.c.start(n));
    lab.run_for(3 * SECOND);
    if lab.has_leader() {
        return lab.check_history(&[2]);
    }
    lab.c.start(1);
    assert!(
        lab.run_until(|c| c.view(3).is_some() && c.trusts_its_log(3), 10 * SECOND),
        "{}",
        lab.c.describe()
    );
    lab.check_history(&data_nodes)
}

fn one_of_two_copies_loses_its_tail(seed: u64) -> Vec<Violation> {
    lose_tail(seed, small_segments(), if seed.is_multiple_of(2) { Harm::Cut } else { Harm::Zero })
}

/// The watermark covers the first damaged entry, which the lagging node has too. It does not cover the later
/// ones.
fn a_tail_is_zeroed_from_a_synced_entry_on_after_a_power_loss(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, small_segments());
    let [leader, behind, harmed] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    // No entry of the bootstrap may follow the write.
    lab.run_for(SECOND);
    assert!(lab.write(line, "u:old"));
    lab.run_for(3 * SECOND);
    lab.c.crash(behind);

    let disk = disk(&mut lab, harmed);
    let watermark = disk.read("data/log/watermark").expect("the node has started");
    assert!(lab.write(line, "u:new"));
    lab.c.crash(leader);
    lab.c.power_loss(harmed);
    let unsynced =
        Op::Write { path: Path::new("data/log/watermark").into(), offset: 0, bufs: vec![watermark] };
    disk.apply(&[unsynced]).expect("the file exists");
    let (path, at) = find(&disk, "u:old");
    harm(&disk, &path, at - 2, Harm::Zero);

    [behind, harmed].into_iter().for_each(|n| lab.c.start(n));
    lab.run_for(3 * SECOND);
    if lab.has_leader() {
        return lab.check_history(&[behind]);
    }
    assert_eq!(find(&disk, "u:old"), (path, at), "the entry is repaired in place");
    lab.c.start(leader);
    lab.check_history(&[1, 2, 3])
}

#[test]
fn a_lost_tail_is_repaired_under_everysec_on_a_witness_and_with_several_logs() {
    let all = [
        small_segments().with("appendfsync", "everysec"),
        Settings { witnesses: 1, ..small_segments() },
        two_logs(),
    ];
    for (seed, settings) in (0..).zip(all) {
        for kind in [Harm::Delete, Harm::Zero] {
            let violations = lose_tail(seed, settings.clone(), kind);
            assert!(violations.is_empty(), "{seed}, {kind:?}: {violations:?}");
        }
    }
}

/// The watermark and the newest segment stay, because the simulated disk cannot write to a deleted file.
fn a_single_node_loses_its_files_while_it_runs(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 1, two_logs().with("log-keep-size", "0"));
    lab.padding = 200 << 10;
    lab.run_for(SECOND);
    let line = lab.connect(1);
    ask(&mut lab, line, "SAVE");
    write_keys(&mut lab, 1);
    let disk = disk(&mut lab, 1);
    let mut lost = ["data/snapshots", "data/shards/1/snapshots"].map(|dir| files_in(&disk, dir)).concat();
    lost.extend(["data/identity", "data/log/run", "data/log/votes"].map(String::from));
    lost.push(find(&disk, "u:a").0);
    lost.iter().for_each(|path| harm(&disk, path, 0, Harm::Delete));
    lab.run_for(15 * SECOND);
    lab.c.crash(1);
    lab.c.start(1);
    lab.check_history(&[1])
}

#[test]
fn a_voter_returns_after_the_loss_of_a_control_file_or_a_snapshot() {
    let mut lab = Lab::new(0, 3, two_logs());
    lab.run_for(2 * SECOND);
    write_keys(&mut lab, 1);
    let disk = disk(&mut lab, 3);
    for kind in [Harm::Delete, Harm::Cut, Harm::Zero] {
        for name in ["log/run", "log/votes", "log/watermark", "snapshots", "shards/1/snapshots"] {
            let (line, path) = (lab.connect(3), format!("data/{name}"));
            ask(&mut lab, line, "SAVE");
            lab.c.crash(3);
            harm(&disk, &files_in(&disk, &path).pop().unwrap_or(path), 0, kind);
            lab.c.start(3);
            let is_back = lab.run_until(
                |c| c.view(3).is_some() && c.not_ready(3).is_none() && c.trusts_its_log(3),
                10 * SECOND,
            );
            assert!(is_back, "{name}, {kind:?}{}", lab.c.describe());
        }
    }
    assert!(lab.check_history(&[1, 2, 3]).is_empty());
}

#[test]
fn a_node_without_its_identity_or_its_log_is_refused_at_every_start() {
    let mut lab = Lab::new(0, 3, small_segments());
    lab.c.crash(3);
    let disk = disk(&mut lab, 3);
    let (image, identity) = (disk.image("data"), ["data/identity".to_owned()]);
    let log = files_in(&disk, "data/log");
    for (paths, kind, text) in [
        (&identity[..], Harm::Delete, "no identity"),
        (&identity, Harm::Cut, "data/identity is damaged"),
        (&identity, Harm::Zero, "data/identity is damaged"),
        (&log, Harm::Delete, "no log in data/log"),
    ] {
        disk.restore("data", &image).unwrap();
        paths.iter().for_each(|path| harm(&disk, path, 0, kind));
        for _ in 0..2 {
            lab.c.start(3);
            lab.c.run_for(SECOND);
            let error = lab.c.exit(3).expect("it has exited").unwrap_err().to_string();
            assert!(error.contains(text), "{kind:?}: {error}");
        }
    }
}

#[test]
fn a_cut_keeps_a_copy_of_the_later_segments() {
    let mut lab = Lab::new(0, 3, small_segments());
    write_keys(&mut lab, 1);
    lab.padding = 600 << 10;
    let line = lab.connect(1);
    ["u:x", "u:y", "u:last"].iter().for_each(|key| assert!(lab.write(line, key)));
    lab.run_for(SECOND);
    lab.c.crash(3);
    let disk = disk(&mut lab, 3);
    let later = find(&disk, "u:last").0;
    assert_ne!(later, find(&disk, "u:b").0);
    let contents = disk.read(&later).unwrap();
    damage(&mut lab, 3, "u:b", 100);
    lab.c.start(3);
    lab.run_for(2 * SECOND);
    assert!(
        disk.read(&later).is_err() && disk.read(later.replace("data/log", QUARANTINE)).unwrap() == contents
    );
}
