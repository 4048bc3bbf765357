//! The `votes` file: the latest Raft vote of each shard, in two copies.
//!
//! Each shard has a slot of two pages, one per copy. A save writes and fsyncs copy A, then writes and fsyncs
//! copy B, and only then completes. One copy is therefore always intact, and a completed vote is in both, so
//! a single damaged page cannot lose it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_env::{Disk, Op};

use crate::entry::{SHARDS_MAX, ShardId};
use crate::replace::replace_ops;

/// The longest vote, in bytes.
pub const VOTE_BYTES_MAX: usize = 256;

const NAME: &str = "votes";
const PAGE_BYTES: usize = 4096;
const SLOT_BYTES: u64 = 2 * PAGE_BYTES as u64;
/// The positions of the two copies in a slot.
const COPY_A: u64 = 0;
const COPY_B: u64 = 1;
const MAGIC: u32 = 0x5451_5256;
const FIXED_BYTES: usize = 4 + 4 + 4 + 4 + 8;

/// The last vote of each shard.
#[derive(Debug, Default)]
pub(crate) struct Votes {
    saved: BTreeMap<ShardId, Saved>,
    /// Unused slots, available for reuse.
    free: Vec<u32>,
    /// Slots in the file.
    count: u32,
}

#[derive(Debug, Clone)]
struct Saved {
    slot: u32,
    sequence: u64,
    vote: Bytes,
}

/// Vote pages to write together, by slot.
pub(crate) type VotePages = BTreeMap<u32, Bytes>;

/// The result of reading the file.
#[derive(Debug, Default)]
pub(crate) struct RecoveredVotes {
    pub(crate) votes: Votes,
    /// A completed vote cannot be read.
    pub(crate) lost: bool,
    /// The operations that make both copies of every vote intact and durable.
    pub(crate) repair: Vec<Op>,
}

impl Votes {
    pub(crate) fn path(dir: &Path) -> PathBuf {
        dir.join(NAME)
    }

    pub(crate) fn get(&self, shard: ShardId) -> Option<Bytes> {
        self.saved.get(&shard).map(|saved| saved.vote.clone())
    }

    /// Updates a vote in memory and returns the slot and page to write.
    pub(crate) fn set(&mut self, shard: ShardId, vote: Bytes) -> (u32, Bytes) {
        assert!(vote.len() <= VOTE_BYTES_MAX);
        let (slot, sequence) = match self.saved.get(&shard) {
            Some(saved) => (saved.slot, saved.sequence + 1),
            None => (self.new_slot(), 1),
        };
        let page = encode(shard, sequence, &vote);
        self.saved.insert(shard, Saved { slot, sequence, vote });
        (slot, page)
    }

    fn new_slot(&mut self) -> u32 {
        self.free.pop().unwrap_or_else(|| {
            self.count += 1;
            self.count - 1
        })
    }

    /// The IDs that have a vote.
    pub(crate) fn ids(&self) -> impl Iterator<Item = ShardId> {
        self.saved.keys().copied()
    }

    /// The number of shards with a vote.
    pub(crate) fn shards(&self) -> u32 {
        u32::try_from(self.saved.len()).expect("shards are limited")
    }

    /// The size of the file up to the last slot in use.
    pub(crate) fn bytes(&self) -> usize {
        self.saved.values().map(|saved| offset(saved.slot + 1, COPY_A) as usize).max().unwrap_or(0)
    }

    /// The operations that replace the file by the votes in memory.
    pub(crate) fn replace_ops(&self, dir: &Path) -> Vec<Op> {
        let mut file = vec![0; self.bytes()];
        for (shard, Saved { slot, sequence, vote }) in &self.saved {
            let copies = encode(*shard, *sequence, vote).repeat(2);
            file[offset(*slot, COPY_A) as usize..][..copies.len()].copy_from_slice(&copies);
        }
        replace_ops(dir, NAME, file.into())
    }

    pub(crate) fn has_room_for(&self, shard: ShardId) -> bool {
        self.saved.contains_key(&shard) || self.saved.len() < SHARDS_MAX
    }

    /// The operations that zero unused slots, whose contents would otherwise be reported as a lost vote
    /// again.
    pub(crate) fn clear_free_slots(&self, dir: &Path) -> Vec<Op> {
        debug_assert!(
            self.saved.values().all(|saved| !self.free.contains(&saved.slot)),
            "the slot of a vote is never free"
        );
        let zeros = Bytes::from(vec![0; PAGE_BYTES]);
        save_ops(dir, &self.free.iter().map(|slot| (*slot, zeros.clone())).collect())
    }
}

/// The operations that save votes durably: all A copies first, then all B copies.
pub(crate) fn save_ops(dir: &Path, pages: &VotePages) -> Vec<Op> {
    if pages.is_empty() {
        return Vec::new();
    }
    let copies =
        |copy: u64| pages.iter().map(move |(slot, page)| (offset(*slot, copy), page.clone())).collect();
    let path: Arc<Path> = Votes::path(dir).into();
    let mut ops = write_and_sync(&path, copies(COPY_A));
    ops.extend(write_and_sync(&path, copies(COPY_B)));
    ops
}

fn write_and_sync(path: &Arc<Path>, pages: Vec<(u64, Bytes)>) -> Vec<Op> {
    let write = |(offset, page)| Op::Write { path: path.clone(), offset, bufs: vec![page] };
    let mut ops: Vec<Op> = pages.into_iter().map(write).collect();
    ops.push(Op::Sync { path: path.clone() });
    ops
}

fn offset(slot: u32, copy: u64) -> u64 {
    u64::from(slot) * SLOT_BYTES + copy * PAGE_BYTES as u64
}

/// Reads the file. A missing file has no votes.
pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<RecoveredVotes> {
    let path: Arc<Path> = Votes::path(dir).into();
    let len = disk.len(&path)?.unwrap_or(0);
    let mut found = RecoveredVotes::default();
    found.votes.count = u32::try_from(len.div_ceil(SLOT_BYTES).min(2 * SHARDS_MAX as u64)).expect("limited");

    // Both copies are written again, because a readable one may be only in the page cache.
    let mut worse_copies = Vec::new();
    let mut better_copies = Vec::new();
    for slot in 0..found.votes.count {
        let page_a = read_page(disk, &path, offset(slot, COPY_A))?;
        let page_b = read_page(disk, &path, offset(slot, COPY_B))?;
        let vote_a = decode(&page_a);
        let vote_b = decode(&page_b);

        // A damaged copy has no sequence number, which is less than any.
        let is_a_better = sequence(&vote_a) > sequence(&vote_b);
        let Some((shard, sequence, vote)) = (if is_a_better { vote_a } else { vote_b }) else {
            // A vote completes when copy B is durable, so an all-zero copy B means that no vote ever
            // completed.
            found.lost |= page_b.iter().any(|byte| *byte != 0);
            found.votes.free.push(slot);
            continue;
        };

        let page = encode(shard, sequence, &vote);
        let (better, worse) = if is_a_better { (COPY_A, COPY_B) } else { (COPY_B, COPY_A) };
        worse_copies.push((offset(slot, worse), page.clone()));
        better_copies.push((offset(slot, better), page));
        found.votes.add_recovered(shard, Saved { slot, sequence, vote });
    }

    // The better copy may be the only intact one, so it is not overwritten before the other is durable.
    if !worse_copies.is_empty() {
        found.repair = write_and_sync(&path, worse_copies);
        found.repair.extend(write_and_sync(&path, better_copies));
    }
    Ok(found)
}

impl Votes {
    /// Adds a vote from the file. If a freed slot still has an older vote of the same shard, the newer wins.
    fn add_recovered(&mut self, shard: ShardId, saved: Saved) {
        let is_outdated = self.saved.get(&shard).is_some_and(|other| other.sequence >= saved.sequence);
        if is_outdated {
            self.free.push(saved.slot);
        } else if let Some(older) = self.saved.insert(shard, saved) {
            self.free.push(older.slot);
        }
    }
}

/// The number of slots in the contents of the file whose copies are both intact.
pub(crate) fn intact_slots(file: &[u8]) -> usize {
    let is_intact = |slot: &[u8]| slot.chunks(PAGE_BYTES).all(|page| decode(page).is_some());
    file.as_chunks::<{ SLOT_BYTES as usize }>().0.iter().filter(|slot| is_intact(*slot)).count()
}

fn sequence(vote: &Option<(ShardId, u64, Bytes)>) -> Option<u64> {
    vote.as_ref().map(|(_, sequence, _)| *sequence)
}

fn read_page(disk: &dyn Disk, path: &Path, offset: u64) -> io::Result<Bytes> {
    let mut page = BytesMut::with_capacity(PAGE_BYTES);
    while page.len() < PAGE_BYTES {
        let more = disk.read(path, offset + page.len() as u64, PAGE_BYTES - page.len())?;
        if more.is_empty() {
            break;
        }
        page.put_slice(&more);
    }
    Ok(page.freeze())
}

fn encode(shard: ShardId, sequence: u64, vote: &[u8]) -> Bytes {
    let mut page = BytesMut::with_capacity(PAGE_BYTES);
    page.put_u32_le(MAGIC);
    page.put_u32_le(0);
    page.put_u32_le(shard.0);
    page.put_u32_le(u32::try_from(vote.len()).expect("votes are limited"));
    page.put_u64_le(sequence);
    page.put_slice(vote);
    page.resize(PAGE_BYTES, 0);
    let crc = crc32c::crc32c(&page);
    page[4..8].copy_from_slice(&crc.to_le_bytes());
    page.freeze()
}

fn decode(page: &[u8]) -> Option<(ShardId, u64, Bytes)> {
    if page.len() != PAGE_BYTES {
        return None;
    }
    let mut fields = page;
    let magic = fields.get_u32_le();
    let crc = fields.get_u32_le();
    let shard = ShardId(fields.get_u32_le());
    let len = fields.get_u32_le() as usize;
    let sequence = fields.get_u64_le();

    // The checksum covers the whole page, with zeros in its own place.
    let zeroed = crc32c::crc32c_append(crc32c::crc32c(&page[..4]), &[0; 4]);
    let valid = magic == MAGIC && len <= VOTE_BYTES_MAX && crc == crc32c::crc32c_append(zeroed, &page[8..]);
    valid.then(|| (shard, sequence, Bytes::copy_from_slice(&page[FIXED_BYTES..FIXED_BYTES + len])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_reads_back_and_damage_anywhere_is_seen() {
        let page = encode(ShardId(7), 3, b"term 5");
        assert_eq!(decode(&page), Some((ShardId(7), 3, Bytes::from_static(b"term 5"))));
        for bit in (0..256).chain(PAGE_BYTES * 8 - 64..PAGE_BYTES * 8) {
            let mut damaged = page.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&damaged), None, "bit {bit}");
        }
    }
}
