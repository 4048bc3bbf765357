//! The disk space that the log takes stays within the bound that it states beforehand.

#![allow(unreachable_pub, reason = "the disk is shared by test files")]

mod common;

use std::path::Path;

use common::{Rng, TestDisk};
use quorate_log::{Appends, Durability, Entry, Log, LogRoom, Options, ShardId};

const SEGMENT: u64 = 32 << 10;

fn segment_files_bytes(disk: &TestDisk) -> u64 {
    let segments = disk.files().into_iter().filter(|file| file.extension().is_some_and(|e| e == "log"));
    segments.map(|file| disk.content(&file).len() as u64).sum()
}

#[test]
fn appends_take_no_more_disk_space_than_stated() {
    let mut exact = 0;
    for seed in 0..300 {
        let (disk, mut rng) = (TestDisk::manual(), Rng(seed));
        let options =
            Options { segment_bytes: SEGMENT, cache_bytes: 1 << 20, durability: Durability::Always };
        let (log, _) = Log::open(disk.clone(), Path::new("log"), options).unwrap();
        let mut next = 0;
        let mut append = |rng: &mut Rng| {
            let most = [SEGMENT / 50, SEGMENT / 4, SEGMENT, 3 * SEGMENT][rng.below(4) as usize];
            let bytes = rng.below(most);
            let entry = Entry { index: next, term: 1, kind: 0, payload: vec![1; bytes as usize].into() };
            next += 1;
            log.append(ShardId(0), vec![entry], Box::new(|result| result.unwrap()));
            for _ in 0..rng.below(12) {
                disk.step(rng);
            }
            Appends::new(1, bytes)
        };

        for round in 0..8 {
            // The disk may still be busy with these when the log states its room.
            for _ in 0..rng.below(3) {
                append(&mut rng);
            }
            let (room, before) = (log.room(), segment_files_bytes(&disk));
            let count = rng.below(6);
            let appends = (0..count).map(|_| append(&mut rng)).fold(Appends::default(), Appends::and);
            disk.settle();

            let (taken, stated) = (segment_files_bytes(&disk) - before, room.disk_needed(appends));
            assert!(
                taken <= stated,
                "seed {seed}, round {round}: {appends:?} took {taken} bytes after {room:?}"
            );
            exact += u32::from(taken > 0 && taken == stated);
        }
    }
    assert!(exact > 20, "the bound is reached {exact} times");
}

#[test]
fn an_entry_that_fits_its_segment_needs_only_the_next_one() {
    let needed =
        |count, bytes: u64| LogRoom::empty(64 << 20).disk_needed(Appends::new(count, bytes << 20)) >> 20;
    assert_eq!([needed(1, 31), needed(1, 50), needed(1000, 50)], [0, 64, 64]);
    assert_eq!(needed(1, 500), 500 + 128);
}
