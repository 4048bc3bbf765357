//! In-place repair and scrubbing, for every byte of a log.

#![allow(unreachable_pub, reason = "the disk is shared by test files")]

mod common;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use common::TestDisk;
use quorate_log::{Durability, Entry, Log, Options, Remedy, ShardId, find_payload};

const SHARD: ShardId = ShardId(7);
const ENTRIES: u64 = 4;
/// The used bytes of a segment's header page, and the size of that page.
const HEADER: (u64, u64) = (36, 4096);

fn dir() -> &'static Path {
    Path::new("log")
}

fn options() -> Options {
    Options { segment_bytes: 8192, cache_bytes: 0, durability: Durability::Always }
}

fn entry(index: u64) -> Entry {
    Entry { index, term: 3, kind: 1, payload: vec![index as u8; 20].into() }
}

/// An open log with two segments.
fn written() -> (Arc<TestDisk>, Log) {
    let disk = TestDisk::inline();
    let (log, _) = Log::open(disk.clone(), dir(), options()).unwrap();
    for index in 1..=ENTRIES {
        log.append(SHARD, vec![entry(index)], Box::new(Result::unwrap));
        if index == ENTRIES / 2 {
            log.end_segment(log.segment_checks()[0].path());
        }
    }
    (disk, log)
}

/// The file and the offset of each byte that a checksum covers.
fn places(log: &Log) -> Vec<(PathBuf, u64)> {
    let checks = log.segment_checks();
    assert_eq!(checks.len(), 2);
    let offsets = |bytes| (0..HEADER.0).chain(HEADER.1..bytes);
    checks
        .iter()
        .flat_map(|check| offsets(check.bytes()).map(|at| (check.path().to_path_buf(), at)))
        .collect()
}

#[test]
fn any_wrong_byte_is_repaired_without_loss() {
    let (peer, log) = written();
    let mut fetched = 0;
    for (file, at) in places(&log) {
        let (disk, log) = written();
        log.close_clean(Box::new(Result::unwrap));
        let original = disk.content(&file);
        disk.overwrite(&file, at, &[original[at as usize] ^ (at as u8 | 1)]);
        let (_, recovery) = Log::open_if_intact(disk.clone(), dir(), options()).unwrap();
        let remedy = recovery.corruption().and_then(|damage| damage.remedy(&*disk).unwrap());
        let patch = match remedy
            .unwrap_or_else(|| panic!("no remedy for byte {at} of {file:?}: {recovery:?}"))
        {
            Remedy::Correct(patch) => patch,
            Remedy::Fetch(damaged) => {
                let find = |disk: &TestDisk, entry| find_payload(disk, dir(), damaged.shard, entry).unwrap();
                assert_eq!(find(&disk, damaged.entry), None);
                let other = (damaged.entry.0 % ENTRIES + 1, damaged.entry.1);
                assert!(damaged.patch(find(&disk, other).expect("the other entries are intact")).is_none());
                fetched += 1;
                damaged.patch(find(&peer, damaged.entry).unwrap()).unwrap()
            }
        };
        patch.apply(&*disk).unwrap();
        assert!(disk.content(&file) == original, "byte {at} of {file:?}");
        let (log, recovery) = Log::open_if_intact(disk.clone(), dir(), options()).unwrap();
        assert!(recovery.is_intact(), "{recovery:?}");
        assert_eq!(
            log.read(SHARD, 1..ENTRIES + 1, usize::MAX).unwrap(),
            (1..=ENTRIES).map(entry).collect::<Vec<_>>()
        );
    }
    assert_eq!(fetched, ENTRIES * 20);
}

#[test]
fn scrubbing_finds_any_wrong_byte_however_the_file_is_read() {
    let (disk, log) = written();
    let is_intact = |file: &Path, piece: usize| {
        let mut check = log.segment_checks().into_iter().find(|check| **check.path() == *file).unwrap();
        disk.content(file)[..check.bytes() as usize].chunks(piece).all(|bytes| check.check(bytes))
    };
    for (file, at) in places(&log) {
        let piece = [1, 39, 41, 1 << 20][at as usize % 4];
        assert!(is_intact(&file, piece));
        disk.flip(&file, at * 8 + at % 8);
        assert!(!is_intact(&file, piece), "byte {at} of {file:?}");
        disk.flip(&file, at * 8 + at % 8);
    }
}
