//! The identity of a position in an archived log.
//!
//! Index and term repeat after a volume restore, but the leader's random seeds do not. Two values cover them.
//! The running digest is known where there is a state, and the header of the last batch is known where there
//! is a log.

use std::fmt;

use quorate_keyspace::batch::HEADER_LEN;
use quorate_log::Entry;
use sha2::{Digest, Sha256};

use crate::codec::EntryKind;

/// A batch in a log. No other history has the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BatchId {
    /// The index of its entry.
    pub index: u64,
    /// The term of its entry.
    pub term: u64,
    /// A hash of its header, which has the leader's time and seed.
    hash: u64,
}

impl BatchId {
    /// `None` for blank and membership entries, which identify nothing.
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        let header = entry.payload.get(..HEADER_LEN).filter(|_| entry.kind == EntryKind::Batch as u8)?;
        let hash = u64::from_le_bytes(*Sha256::digest(header).first_chunk()?);
        Some(Self { index: entry.index, term: entry.term, hash })
    }
}

/// Identifies the history up to an index. Either part may be unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PositionId {
    /// The running digest at that index.
    pub digest: Option<u64>,
    /// The last batch at or before that index.
    pub batch: Option<BatchId>,
}

impl PositionId {
    /// The position before the first entry, which all histories share.
    pub const START: Self = Self { digest: Some(0), batch: None };

    /// Whether anything is known.
    #[must_use]
    pub fn is_known(&self) -> bool {
        *self != Self::default()
    }

    /// Whether two positions at the same index have the same history. `None` if no part is known of both.
    ///
    /// The batch takes precedence, because a replica with damaged memory has a wrong digest of the right log.
    #[must_use]
    pub fn matches(&self, other: &Self) -> Option<bool> {
        let by_batch = self.batch.zip(other.batch).map(|(own, other)| own == other);
        by_batch.or(self.digest.zip(other.digest).map(|(own, other)| own == other))
    }

    /// Parses `[DIGEST][-INDEX-TERM-HASH]`, in hexadecimal.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let number = |text| u64::from_str_radix(text, 16).ok();
        let (digest, batch) = match text.split('-').collect::<Vec<_>>()[..] {
            [digest] => (digest, None),
            [digest, index, term, hash] => {
                (digest, Some(BatchId { index: number(index)?, term: number(term)?, hash: number(hash)? }))
            }
            _ => return None,
        };

        // A file is opened by its formatted name, so only that spelling is valid.
        Some(Self { digest: number(digest), batch }).filter(|id| id.to_string() == text)
    }
}

impl fmt::Display for PositionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(digest) = self.digest {
            write!(f, "{digest:016x}")?;
        }
        if let Some(BatchId { index, term, hash }) = self.batch {
            write!(f, "-{index:x}-{term:x}-{hash:016x}")?;
        }
        Ok(())
    }
}

/// What a node knows of an index in its own log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnPosition {
    /// The node has not applied that index, and cannot tell whether it is committed.
    Lagging,
    /// The committed log ends before that index.
    BeyondEnd,
    /// The node has applied that index.
    Applied {
        /// The term of the entry, unless it is purged.
        term: Option<u64>,
        /// The running digest, if the entry is recent or a snapshot ends with it.
        digest: Option<u64>,
    },
}

impl OwnPosition {
    /// The running digest, if the node knows it.
    #[must_use]
    pub fn digest(self) -> Option<u64> {
        if let Self::Applied { digest, .. } = self { digest } else { None }
    }
}
