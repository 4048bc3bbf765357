//! Log entries and shard identifiers.

use std::fmt;

use bytes::Bytes;

/// The largest payload of one entry, in bytes (1 GiB). A larger one is refused before anything is written.
pub const PAYLOAD_BYTES_MAX: usize = 1 << 30;

/// The most shards one log serves.
pub const SHARDS_MAX: usize = 1 << 16;

/// The IDs of one generation of shards.
const IDS_PER_GENERATION: u32 = 1000;

/// Which shard an entry belongs to. All shards of a node share one [`Log`](crate::Log).
///
/// The shards other than shard 0 can be closed together, and their numbers are then used again by the next
/// *generation*. The ID has both: 2003 is shard 3 of generation 2. So no entry, vote, file or message of a
/// closed shard is taken for one of its successor (R231).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u32);

impl ShardId {
    /// The ID of a shard in a generation. Shard 0 is never closed, and has the same ID in all generations.
    #[must_use]
    pub fn new(generation: u32, number: u32) -> Self {
        debug_assert!(number < IDS_PER_GENERATION);
        if number == 0 { Self(0) } else { Self(generation * IDS_PER_GENERATION + number) }
    }

    /// The ID under which a log records that a generation has begun. No shard has it.
    pub(crate) fn marker_of(generation: u32) -> Self {
        Self(generation * IDS_PER_GENERATION)
    }

    /// The number by which slot maps, transactions and operators name the shard.
    #[must_use]
    pub fn number(self) -> u32 {
        self.0 % IDS_PER_GENERATION
    }

    /// How often the shards had been closed when this one was created.
    #[must_use]
    pub fn generation(self) -> u32 {
        self.0 / IDS_PER_GENERATION
    }

    /// Whether the shard exists in a generation.
    #[must_use]
    pub fn is_in(self, generation: u32) -> bool {
        self == Self::new(generation, self.number())
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The position of an entry in its shard's log: `(index, term)`.
pub type IndexTerm = (u64, u64);

/// An entry of a shard's Raft log. This crate does not interpret `kind` or `payload`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The Raft index. Indexes are contiguous within a shard.
    pub index: u64,
    /// The Raft term in which a leader created the entry.
    pub term: u64,
    /// Opaque.
    pub kind: u8,
    /// Opaque; at most [`PAYLOAD_BYTES_MAX`].
    pub payload: Bytes,
}

/// The range and size of a shard's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ShardState {
    /// The last entry removed by log compaction.
    pub purged: Option<IndexTerm>,
    /// The last entry; equal to `purged` when nothing follows it, `None` before the first entry.
    pub last: Option<IndexTerm>,
    /// The size of the live entries in the log, including their headers.
    pub bytes: u64,
}
