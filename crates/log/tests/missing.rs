//! A deleted, shortened, emptied or zeroed file is damage, however the process ended (R193).

#![allow(unreachable_pub, reason = "the disk is shared by test files")]

mod common;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use common::{Rng, TestDisk};
use quorate_env::{Completion, Disk, Op};
use quorate_log::{Durability, Entry, Log, Options, Recovery, ShardId};

const SHARDS: [ShardId; 2] = [ShardId(0), ShardId(1)];
const MODES: [Durability; 2] = [Durability::Always, Durability::EverySecond];
const PAYLOAD_BYTES: usize = 500;
/// A group record, and an entry with its header.
const GROUP_BYTES: usize = 80 + 40 + PAYLOAD_BYTES;

fn file(name: &str) -> PathBuf {
    Path::new("log").join(name)
}

fn open(disk: &Arc<TestDisk>, durability: Durability) -> (Log, Recovery) {
    let options = Options { segment_bytes: 12_000, cache_bytes: 0, durability };
    Log::open(disk.clone(), Path::new("log"), options).unwrap()
}

fn ok() -> Completion {
    Box::new(|result| result.unwrap())
}

/// Appends entries to both shards, and keeps the last 12 of each.
fn append(log: &Log, indexes: std::ops::Range<u64>) {
    for (index, shard) in indexes.flat_map(|index| SHARDS.map(|shard| (index, shard))) {
        if let Some(old) = index.checked_sub(12) {
            log.purge(shard, (old, 1), ok());
        }
        log.append(
            shard,
            vec![Entry { index, term: 1, kind: 0, payload: vec![7; PAYLOAD_BYTES].into() }],
            ok(),
        );
    }
}

fn written(durability: Durability, count: u64) -> (Arc<TestDisk>, Log) {
    let disk = TestDisk::inline();
    let (log, _) = open(&disk, durability);
    SHARDS.into_iter().for_each(|shard| log.save_vote(shard, Bytes::from_static(b"vote"), ok()));
    append(&log, 0..count);
    (disk, log)
}

fn has_entries(log: &Log, count: u64) -> bool {
    let first = count.saturating_sub(12);
    let has = |shard| {
        log.read(shard, first..count, usize::MAX).is_ok_and(|read| read.len() as u64 == count - first)
    };
    SHARDS.into_iter().all(has)
}

/// Whether a node votes at once with this log.
fn is_trusted(recovery: &Recovery) -> bool {
    !recovery.torn_by_crash && Recovery { last_group_damaged: false, ..recovery.clone() }.is_intact()
}

/// The newest segment, and the end of its records.
fn tail(log: &Log) -> (PathBuf, usize) {
    let last = log.segment_checks().pop().unwrap();
    (last.path().to_path_buf(), last.bytes() as usize)
}

#[derive(Debug, Clone, Copy)]
enum Harm {
    Delete,
    CutAt(usize),
    ZeroFrom(usize),
    FlipAt(usize),
}

impl Harm {
    /// The damage for a file with `used` bytes of contents.
    fn all(used: usize) -> Vec<Harm> {
        let places = [0, used / 2, used.saturating_sub(GROUP_BYTES), used - 1];
        let at = |place| [Harm::CutAt(place), Harm::ZeroFrom(place), Harm::FlipAt(place)];
        places.into_iter().flat_map(at).chain([Harm::Delete]).collect()
    }

    fn apply(self, disk: &TestDisk, path: &Path) {
        match self {
            Harm::Delete => disk.delete(path),
            Harm::CutAt(at) => disk.run(vec![Op::SetLen { path: path.into(), len: at as u64 }]).unwrap(),
            Harm::ZeroFrom(at) => disk.overwrite(path, at as u64, &vec![0; disk.content(path).len() - at]),
            Harm::FlipAt(at) => assert!(disk.flip(path, at as u64 * 8)),
        }
    }
}

fn used(disk: &TestDisk, path: &Path) -> usize {
    disk.content(path).iter().rposition(|byte| *byte != 0).unwrap() + 1
}

/// Damages each file of a stopped log in each way. Returns how many cases lose entries.
fn check_each_file(case: &str, count: u64, stopped: impl Fn() -> Arc<TestDisk>) -> usize {
    let (sample, mut losses) = (stopped(), 0);
    for path in sample.files() {
        for harm in Harm::all(used(&sample, &path)) {
            let disk = stopped();
            harm.apply(&disk, &path);
            // A start must not destroy the evidence.
            drop(open(&disk, Durability::Always));
            let (log, recovery) = open(&disk, Durability::Always);
            let case = format!("{case}, {path:?}, {harm:?}: {recovery:?}");
            assert!(has_entries(&log, count) || recovery.corruption().is_some(), "{case}");
            assert_eq!(SHARDS.iter().any(|shard| log.vote(*shard).is_none()), recovery.vote_lost, "{case}");
            assert!(path.extension().is_some() || recovery.corruption().is_none(), "{case}");
            losses += usize::from(!has_entries(&log, count));
            log.discard_damaged(ok());
            log.clear_suspicion(ok());
            assert!(open(&disk, Durability::Always).1.is_intact(), "{case}");
        }
    }
    losses
}

#[test]
fn damage_to_any_file_loses_nothing_or_is_reported() {
    // With 40 entries, the newest segment is a recycled file.
    for (durability, count) in MODES.into_iter().flat_map(|mode| [(mode, 3), (mode, 10), (mode, 40)]) {
        for end in ["stop", "kill", "power loss"] {
            let stopped = || {
                let (disk, log) = written(durability, count);
                match end {
                    "stop" => log.close_clean(ok()),
                    "kill" => disk.kill(&mut Rng(0)),
                    _ => {
                        log.sync_written();
                        disk.crash(&mut Rng(count));
                    }
                }
                disk
            };
            assert!(check_each_file(&format!("{durability:?}, {count}, {end}"), count, stopped) >= 10);
        }
    }
}

#[test]
fn a_power_loss_right_after_a_write_does_not_hide_a_deleted_or_shortened_segment() {
    for (seed, kind) in (0..20).flat_map(|seed| (0..5).map(move |kind| (seed, kind))) {
        let (disk, log) = written(Durability::Always, 10);
        let (path, end) = tail(&log);
        disk.crash(&mut Rng(seed));
        let harms = [
            Harm::Delete,
            Harm::ZeroFrom(0),
            Harm::CutAt(end - GROUP_BYTES),
            Harm::CutAt(end - 1),
            Harm::FlipAt(end - 1),
        ];
        harms[kind].apply(&disk, &path);
        assert!(!is_trusted(&open(&disk, Durability::Always).1), "seed {seed}, {:?}", harms[kind]);
    }
}

#[test]
fn losing_the_watermark_too_hides_nothing() {
    for harm in [Harm::Delete, Harm::CutAt(0), Harm::ZeroFrom(0), Harm::FlipAt(35)] {
        let (disk, log) = written(Durability::Always, 10);
        let (path, end) = tail(&log);
        Harm::ZeroFrom(end - GROUP_BYTES).apply(&disk, &path);
        Harm::CutAt(0).apply(&disk, &file("votes"));
        harm.apply(&disk, &file("watermark"));
        let (_, recovery) = open(&disk, Durability::Always);
        assert!(
            recovery.vote_lost && (recovery.torn_by_crash || recovery.corruption().is_some()),
            "{harm:?}"
        );
    }
}

#[test]
fn a_log_whose_files_are_all_lost_never_becomes_a_new_one() {
    for harm in [Harm::Delete, Harm::CutAt(0), Harm::ZeroFrom(0)] {
        let (disk, _) = written(Durability::Always, 10);
        disk.files().iter().for_each(|path| harm.apply(&disk, path));
        for _ in 0..2 {
            let (log, _) = Log::open_existing(disk.clone(), Path::new("log"), Options::default()).unwrap();
            assert!(!log.is_writable(), "{harm:?}");
        }
    }
}

#[test]
fn the_watermark_is_fsynced_in_the_background_and_not_per_write() {
    let (disk, log) = written(Durability::Always, 0);
    let syncs = || disk.syncs()[&file("watermark")];
    let before = syncs();
    append(&log, 0..5);
    assert_eq!(syncs(), before);
    log.sync_written();
    log.sync_written();
    assert_eq!(syncs(), before + 1, "an idle log needs none");
}

/// Changes the `run` file as a start of release b60eeed does.
fn clear_watermark_flag(disk: &TestDisk) {
    let mut run = disk.content(&file("run"));
    run[33] &= 0x1f;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&run[..12]), &run[16..]);
    run[12..16].copy_from_slice(&crc.to_le_bytes());
    disk.overwrite(&file("run"), 0, &run);
}

#[test]
fn an_upgrade_ignores_an_absent_or_outdated_watermark_wherever_it_is_interrupted() {
    let outdated = written(Durability::Always, 40).0.content(&file("watermark"));
    for (ops, was_rolled_back) in (0..45).flat_map(|ops| [(ops, false), (ops, true)]) {
        let (disk, _) = written(Durability::Always, 10);
        clear_watermark_flag(&disk);
        match was_rolled_back {
            true => disk.overwrite(&file("watermark"), 0, &outdated),
            false => disk.delete(&file("watermark")),
        }
        disk.stop_after(ops);
        drop(Log::open(
            disk.clone(),
            Path::new("log"),
            Options { segment_bytes: 12_000, ..Options::default() },
        ));
        disk.kill(&mut Rng(0));
        let (log, recovery) = open(&disk, Durability::Always);
        assert!(is_trusted(&recovery) && has_entries(&log, 10), "after {ops}: {recovery:?}");
        append(&log, 10..11);
        disk.delete(&tail(&log).0);
        assert!(open(&disk, Durability::Always).1.corruption().is_some());
    }
}

#[test]
fn an_upgrade_doubts_a_tail_that_ends_abruptly() {
    for kind in 0..2 {
        let (disk, log) = written(Durability::Always, 10);
        let (path, end) = tail(&log);
        clear_watermark_flag(&disk);
        [Harm::CutAt(end - GROUP_BYTES), Harm::FlipAt(end - 1)][kind].apply(&disk, &path);
        assert!(open(&disk, Durability::Always).1.torn_by_crash);
    }
}

#[test]
fn an_open_log_finds_and_rewrites_a_damaged_control_file() {
    for path in ["run", "votes", "watermark"].map(file) {
        for harm in [Harm::Delete, Harm::CutAt(0), Harm::CutAt(50), Harm::ZeroFrom(0), Harm::FlipAt(20)] {
            let (disk, log) = written(Durability::Always, 3);
            let damaged = || {
                let checks = log.control_file_checks().into_iter();
                Vec::from_iter(
                    checks.filter(|it| !it.check(&disk.content(it.path()))).map(|it| it.path().to_owned()),
                )
            };
            harm.apply(&disk, &path);
            assert_eq!(damaged(), std::slice::from_ref(&path), "{harm:?}");
            log.rewrite_control_files(ok());
            assert!(damaged().is_empty());
            disk.crash(&mut Rng(0));
            let (log, recovery) = open(&disk, Durability::Always);
            assert!(recovery.is_intact() && log.vote(SHARDS[1]).is_some(), "{path:?}, {harm:?}");
        }
    }
}

#[test]
fn an_open_log_outlives_its_segments_and_spares() {
    for (count, harm) in (40..48).flat_map(|count| [(count, Harm::Delete), (count, Harm::CutAt(0))]) {
        let (disk, log) = written(Durability::Always, count);
        let control = ["run", "votes", "watermark"].map(file);
        disk.files().iter().filter(|path| !control.contains(path)).for_each(|path| harm.apply(&disk, path));
        let error = log.read(SHARDS[0], count - 1..count, 1).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
        log.end_segment(&tail(&log).0);
        append(&log, count..count + 13);
        let (log, recovery) = open(&disk, Durability::Always);
        assert!(recovery.is_intact() && has_entries(&log, count + 13), "{count}, {harm:?}: {recovery:?}");
    }
}
