//! Backup scenarios: a backup contains every write acknowledged before it was requested.

use quorate_inject::Bug;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{DiskProfile, Settings};

use super::lab::{Lab, MS, SECOND};

/// The last entry of a backup that node `n` begins, or nothing if it refuses.
fn begin(lab: &mut Lab, n: usize) -> Option<i64> {
    let mut client = lab.c.connect(n);
    let offer = lab.c.call(&mut client, &[b"QUORATE", b"BACKUP", b"BEGIN"], 20 * SECOND).expect("it answers");
    let fields = offer.as_array()?;
    fields.as_chunks::<2>().0.iter().find(|pair| pair[0].as_str() == Some("index"))?[1].as_int()
}

/// A follower is cut off, and clients write elsewhere. It is asked for a backup, and again when it is back.
fn follower_behind(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, follower, _] = lab.roles()[..] else { unreachable!("three nodes") };
    lab.isolate(follower);
    let mut client = lab.c.connect(leader);
    let mut written = 0;
    for _ in 0..5 {
        lab.c.call(&mut client, &[b"INCR", b"n"], 5 * SECOND).expect("a majority is there");
        let digest = lab.c.call(&mut client, &[b"QUORATE", b"DIGEST"], SECOND).expect("it is up");
        written = digest.as_array().and_then(|pair| pair[0].as_int()).expect("an index");
    }
    let mut found = Vec::new();
    let mut check = |backup: Option<i64>| {
        if let Some(index) = backup.filter(|index| *index < written) {
            let what = format!("a backup ends with entry {index}, entry {written} was acknowledged before");
            found.push(Violation { promise: Promise::NoLostAck, what });
        }
    };
    check(begin(&mut lab, follower));
    lab.heal();
    let backup = begin(&mut lab, follower);
    assert!(backup.is_some(), "it is back, and gives none");
    check(backup);
    found
}

/// A client writes while a snapshot is being synced, and asks for a backup before that is done.
fn write_behind_a_syncing_snapshot(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 1, Settings::default().with("appendfsync", "everysec"));
    let line = lab.connect(1);
    lab.write(line, "before");
    let machine = lab.c.machine(1);
    lab.c
        .world()
        .disk(machine)
        .set_profile(DiskProfile { sync: 200 * MS..=300 * MS, ..DiskProfile::default() });
    lab.call_unrecorded(line, &[b"BGSAVE"]);
    lab.run_for(50 * MS);
    assert!(lab.write(line, "behind"));
    assert_eq!(lab.c.stats(1).expect("it runs").snapshots, 0, "it is still being synced");
    let written = lab.c.digests()[0].1;
    let index = begin(&mut lab, 1).expect("a backup").unsigned_abs();
    let what = format!("a backup ends with entry {index}, entry {written} was acknowledged before");
    (index < written).then_some(Violation { promise: Promise::NoLostAck, what }).into_iter().collect()
}

pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::StaleBackup, follower_behind, 3),
    (Bug::SyncingSnapshotIsNew, write_behind_a_syncing_snapshot, 1),
];
