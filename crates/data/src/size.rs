//! [`Size`]: the size of a value, from which commands are charged.
//!
//! It depends only on the contents, so it is the same on every replica (R204). Apply depends on these
//! numbers, so those of a released cluster version must not change.

use crate::collection::Collection;
use crate::value::Value;

/// The size of a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Its elements, members or fields. A stream counts its nodes and its pending entries, and a queue its
    /// jobs.
    pub elements: u64,
    /// Their total length.
    pub bytes: u64,
    /// The memory that its data structure typically takes, including `bytes`.
    pub memory: u64,
}

/// The memory of one element of a list, beside its bytes.
pub const LIST_ELEMENT_BYTES: u64 = 8;
/// The memory of one member of a set or one field of a hash, beside its bytes.
pub const HASHED_MEMBER_BYTES: u64 = 48;
/// The memory of one member of a sorted set, beside its bytes.
pub const SORTED_MEMBER_BYTES: u64 = 96;
/// The memory of one node or pending entry of a stream, beside its bytes.
pub const STREAM_PART_BYTES: u64 = 96;
/// The further memory of the indexes of a consumer group or a consumer.
const STREAM_READER_BYTES: u64 = 128;
/// The memory of a set, a hash or a sorted set whose members have a TTL, without its members. It has no
/// compact encoding.
pub const MEMBER_TTL_INDEX_BYTES: u64 = 1024;
/// The memory of one member in the two indexes of TTLs, beside a long name.
pub const MEMBER_TTL_BYTES: u64 = 72;
/// The memory of one job, beside its encoded form. An empty stream takes about as much.
pub const JOB_BYTES: u64 = 384;
/// The memory of the indexes of a queue with one job.
pub const QUEUE_BYTES: u64 = 2048;

impl Size {
    fn new(elements: usize, bytes: usize, element_bytes: u64) -> Self {
        let elements = elements as u64;
        let bytes = bytes as u64;
        Self { elements, bytes, memory: bytes + elements * element_bytes }
    }

    /// Adds up the fields of a collection, until its memory exceeds `memory_max`.
    fn of_fields(collection: &dyn Collection, element_bytes: u64, memory_max: u64) -> Self {
        let mut size = Self { memory: JOB_BYTES, ..Self::default() };
        for field in collection.fields_from(0) {
            size.elements += 1;
            size.bytes += field.len() as u64;
            size.memory += field.len() as u64 + element_bytes;
            if size.memory > memory_max {
                break;
            }
        }
        size
    }
}

impl Value {
    /// Its size. That takes linear time for a stream or a queue, and constant time for other large values.
    #[must_use]
    pub fn size(&self) -> Size {
        self.size_up_to(u64::MAX)
    }

    /// Like [`Self::size`], but may stop counting once the memory exceeds `memory_max`.
    #[must_use]
    pub fn size_up_to(&self, memory_max: u64) -> Size {
        let mut size = self.size_without_ttls(memory_max);
        if let Some(expirations) = self.expirations() {
            size.memory += MEMBER_TTL_INDEX_BYTES + expirations.len() as u64 * MEMBER_TTL_BYTES;
            size.memory += expirations.long_name_bytes() as u64;
        }
        size
    }

    fn size_without_ttls(&self, memory_max: u64) -> Size {
        match self {
            Self::String(string) => Size::new(0, string.len(), 0),
            Self::Lock(_) => Size::default(),
            Self::List(list) => Size::new(list.len(), list.element_bytes(), LIST_ELEMENT_BYTES),
            Self::Set(set) => {
                let of_packed = || set.iter().map(|member| member.bytes(&mut [0; _]).len()).sum();
                let bytes = set.as_hashed().map_or_else(of_packed, |hashed| hashed.content_bytes());
                Size::new(set.len(), bytes, HASHED_MEMBER_BYTES)
            }
            Self::Hash(hash) => {
                let of_packed = || hash.iter().map(|(field, value)| field.len() + value.len()).sum();
                let bytes = hash.as_hashed().map_or_else(of_packed, |hashed| hashed.content_bytes());
                Size::new(hash.len(), bytes, HASHED_MEMBER_BYTES)
            }
            Self::SortedSet(set) => Size::new(set.len(), set.member_bytes(), SORTED_MEMBER_BYTES),
            Self::Stream(stream) => {
                let size = Size::of_fields(&**stream, STREAM_PART_BYTES, memory_max);
                let readers: usize = stream.groups().map(|group| 1 + group.consumers().len()).sum();
                Size { memory: size.memory + readers as u64 * STREAM_READER_BYTES, ..size }
            }
            Self::Queue(queue) => {
                let size = Size::of_fields(&**queue, JOB_BYTES, memory_max);
                Size { memory: size.memory + QUEUE_BYTES, ..size }
            }
            Self::Json(document) => Size::new(0, document.byte_len(), 0),
            Self::Bloom(filter) => Size::new(0, filter.byte_len(), 0),
            Self::Cuckoo(filter) => Size::new(0, filter.byte_len(), 0),
        }
    }
}
