//! Changesets: the effects that a region has closed together, which other regions apply in one log entry.
//!
//! ```text
//! cluster version (2 bytes), header (length, postcard), body, XXH3 of all that (8 bytes)
//! body: configuration (length, bytes; usually empty), then for each effect: database, key, time, effect
//! ```
//!
//! A body above [`PART_BYTES_MAX`] is cut into parts with consecutive numbers, so that every file record,
//! reply and log entry is bounded.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_data::varint::{DecodeError, put_bytes, put_varint, take_array, take_bytes, take_varint};
use quorate_inject::inject;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::effect::Effect;
use super::table::{RegionId, TableId};

/// The largest body of one part.
pub(crate) const PART_BYTES_MAX: usize = 1 << 20;
const CHECKSUM_BYTES: usize = 8;

/// A version vector: a changeset number for each region. The first changeset of a region has the number 1.
pub type Vector = BTreeMap<RegionId, u64>;

/// The number of a region in a vector.
pub(crate) fn number_in(vector: &Vector, region: RegionId) -> u64 {
    vector.get(&region).copied().unwrap_or(0)
}

/// Raises the number of a region in a vector.
pub(crate) fn raise(vector: &mut Vector, region: RegionId, number: u64) {
    let known = vector.entry(region).or_default();
    *known = number.max(*known);
}

/// The header of a changeset.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) region: RegionId,
    pub(crate) number: u64,
    /// The body continues in the next number.
    pub(crate) is_partial: bool,
    /// The checksum of the preceding number.
    pub(crate) previous: u64,
    /// No effect of this changeset has a later time, and none of the region's next changesets has an earlier
    /// one.
    pub(crate) closed_ms: u64,
    /// The changesets that the region had applied when it wrote these effects.
    pub(crate) seen: Vector,
    /// The table that the region follows from now on.
    pub(crate) table: TableId,
    /// The region's last fencing token (R157).
    pub(crate) last_token: u64,
    pub(crate) addresses: Vec<String>,
}

/// A changeset, or one part of a large one. Clones share the bytes.
#[derive(Clone, Debug)]
pub struct Changeset {
    pub(crate) header: Arc<Header>,
    bytes: Arc<[u8]>,
    body_at: usize,
}

/// Why bytes are not a usable changeset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangesetError {
    /// The checksum or the format is wrong.
    #[error("a changeset is damaged")]
    Damaged,
    /// It needs this cluster version.
    #[error("a changeset needs cluster version {0}")]
    Newer(u16),
}

impl From<DecodeError> for ChangesetError {
    fn from(_: DecodeError) -> Self {
        Self::Damaged
    }
}

/// Serializes a value of this module's kind.
pub(crate) fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard encodes these types")
}

/// The inverse of [`to_bytes`].
pub(crate) fn from_bytes<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    postcard::from_bytes(bytes).map_err(|_| DecodeError)
}

impl Changeset {
    pub(crate) fn new(level: u16, header: Header, body: &[u8]) -> Self {
        debug_assert!(body.len() <= PART_BYTES_MAX, "a large body is cut into parts");

        let mut bytes = level.to_le_bytes().to_vec();
        put_bytes(&mut bytes, &to_bytes(&header));
        let body_at = bytes.len();
        bytes.reserve_exact(body.len() + CHECKSUM_BYTES);
        bytes.extend_from_slice(body);
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        Self { header: Arc::new(header), bytes: bytes.into(), body_at }
    }

    /// Verifies and parses a changeset, for a cluster at this version.
    ///
    /// # Errors
    /// If it is damaged, or needs a higher version (R175).
    pub fn decode(bytes: &[u8], level: u16) -> Result<Self, ChangesetError> {
        let (mut rest, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(DecodeError)?;
        if xxh3_64(rest).to_le_bytes() != *checksum {
            return Err(ChangesetError::Damaged);
        }

        let needed = u16::from_le_bytes(take_array(&mut rest)?);
        let mut is_newer = needed > level;
        inject!(NewerChangesetApplied => is_newer = false);
        if is_newer {
            return Err(ChangesetError::Newer(needed));
        }

        let header = Arc::new(from_bytes(take_bytes(&mut rest)?)?);
        Ok(Self { header, bytes: bytes.into(), body_at: bytes.len() - CHECKSUM_BYTES - rest.len() })
    }

    /// The encoded changeset.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The region that has closed it.
    #[must_use]
    pub fn region(&self) -> RegionId {
        self.header.region
    }

    /// Its number within that region.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.header.number
    }

    /// The checksum of its bytes, which cover that of its predecessor.
    #[must_use]
    pub fn checksum(&self) -> u64 {
        self.bytes.last_chunk().map_or(0, |checksum| u64::from_le_bytes(*checksum))
    }

    /// The checksum of the preceding changeset of its region.
    #[must_use]
    pub fn previous(&self) -> u64 {
        self.header.previous
    }

    /// The cluster version at which it was closed.
    #[must_use]
    pub fn level(&self) -> u16 {
        self.bytes.first_chunk().map_or(0, |level| u16::from_le_bytes(*level))
    }

    pub(crate) fn body(&self) -> &[u8] {
        &self.bytes[self.body_at..self.bytes.len() - CHECKSUM_BYTES]
    }

    /// Whether it only reports the time and the progress of its region.
    pub(crate) fn is_empty(&self) -> bool {
        // The one byte is the length of an empty configuration.
        self.body().len() <= 1
    }
}

/// Appends an effect to a body.
pub(crate) fn put_effect(out: &mut Vec<u8>, db: usize, key: &[u8], effect: &Effect) {
    put_varint(out, db as u64);
    put_bytes(out, key);
    put_varint(out, effect.time_ms);
    put_bytes(out, effect.bytes.as_bytes());
}

/// Removes the effects on one key at one time from what [`put_effect`] has written.
pub(crate) fn remove_effects(out: &mut Vec<u8>, db: usize, key: &[u8], time_ms: u64) {
    let is_removed = |rest: &mut &[u8]| -> Result<bool, DecodeError> {
        let place = (take_varint(rest)?, take_bytes(rest)?, take_varint(rest)?);
        take_bytes(rest).map(|_| place == (db as u64, key, time_ms))
    };

    let mut start = 0;
    let mut kept = 0;
    while start < out.len() {
        let mut rest = &out[start..];
        let is_removed = is_removed(&mut rest).expect("this region has written the effects");
        let end = out.len() - rest.len();
        if !is_removed {
            out.copy_within(start..end, kept);
            kept += end - start;
        }
        start = end;
    }
    out.truncate(kept);
}

/// An effect in a body: database, key, time and bytes.
pub(crate) type Encoded<'a> = (usize, &'a [u8], u64, &'a [u8]);

/// The configuration and the effects of a whole body.
pub(crate) fn parse_body(mut body: &[u8]) -> (&[u8], impl Iterator<Item = Encoded<'_>>) {
    let config = take_bytes(&mut body).unwrap_or_default();
    let mut next = move || -> Result<_, DecodeError> {
        let body = &mut body;
        Ok((take_varint(body)? as usize, take_bytes(body)?, take_varint(body)?, take_bytes(body)?))
    };
    (config, std::iter::from_fn(move || next().ok()))
}
