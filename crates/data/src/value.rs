//! [`Value`]: the value of a key, of any type.

use quorate_memory::{Footprint, Mover, Visitor};

use crate::{
    collection::{Collection, kind},
    error::CommandError,
    types::{
        bloom::Bloom, cuckoo::Cuckoo, hash::Hash, json::Document, list::List, lock::Lock, queue::Queue,
        set::Set, sorted_set::SortedSet, stream::Stream, string::Str,
    },
};

/// What one element of a collection, or one key of a database, counts for in script steps.
pub const ELEMENT_STEPS: u64 = 20;
/// This many bytes of a string count as one step.
const BYTES_PER_STEP: u64 = 16;
const JSON_BYTES_PER_STEP: u64 = 4;

/// The properties that every type states. There is no default.
#[derive(Clone, Copy, Debug)]
pub struct TypeInfo {
    /// The name that `TYPE` reports.
    pub name: &'static str,
    /// Redis has the type, so a Redis replica gets such a key.
    pub exists_in_redis: bool,
    /// A value is cheap to copy and has no state outside its record, so commands on it may run speculatively.
    pub can_speculate: bool,
    /// Each change emits an event, so change data capture may include the value.
    pub is_captured: bool,
    /// Eviction may remove such a key (R68).
    pub is_evictable: bool,
}

/// The value of a key.
#[derive(Clone, Debug)]
pub enum Value {
    /// A string of bytes, or a 64-bit integer written as one.
    String(Str),
    /// A list of strings.
    List(List),
    /// A set of strings.
    Set(Set),
    /// A map from strings to strings.
    Hash(Hash),
    /// A set of strings ordered by score.
    SortedSet(SortedSet),
    /// A stream with its consumer groups.
    Stream(Box<Stream>),
    /// A lock with the fencing token of its holder.
    Lock(Lock),
    /// A job queue.
    Queue(Box<Queue>),
    /// A JSON document.
    Json(Document),
    /// A Bloom filter.
    Bloom(Box<Bloom>),
    /// A cuckoo filter.
    Cuckoo(Box<Cuckoo>),
}

/// Defines the accessors for one type. They fail with WRONGTYPE for any other type.
macro_rules! as_type {
    ($name:ident, $name_mut:ident, $variant:ident, $type:ty, $what:literal) => {
        #[doc = concat!("The ", $what, ", or WRONGTYPE.")]
        ///
        /// # Errors
        /// If the value is of another type.
        pub fn $name(&self) -> Result<&$type, CommandError> {
            match self {
                Self::$variant(value) => Ok(value),
                _ => Err(CommandError::WRONG_TYPE),
            }
        }

        #[doc = concat!("The ", $what, " for modification, or WRONGTYPE.")]
        ///
        /// # Errors
        /// If the value is of another type.
        pub fn $name_mut(&mut self) -> Result<&mut $type, CommandError> {
            match self {
                Self::$variant(value) => Ok(value),
                _ => Err(CommandError::WRONG_TYPE),
            }
        }
    };
}

impl Value {
    as_type!(as_string, as_string_mut, String, Str, "string");
    as_type!(as_list, as_list_mut, List, List, "list");
    as_type!(as_set, as_set_mut, Set, Set, "set");
    as_type!(as_hash, as_hash_mut, Hash, Hash, "hash");
    as_type!(as_sorted_set, as_sorted_set_mut, SortedSet, SortedSet, "sorted set");
    as_type!(as_stream, as_stream_mut, Stream, Stream, "stream");
    as_type!(as_queue, as_queue_mut, Queue, Queue, "job queue");
    as_type!(as_json, as_json_mut, Json, Document, "JSON document");
    as_type!(as_bloom, as_bloom_mut, Bloom, Bloom, "Bloom filter");
    as_type!(as_cuckoo, as_cuckoo_mut, Cuckoo, Cuckoo, "cuckoo filter");

    /// The module that Redis needs for its type.
    #[must_use]
    pub fn module(&self) -> Option<&'static str> {
        match self {
            Self::Json(_) => Some("ReJSON"),
            Self::Bloom(_) | Self::Cuckoo(_) => Some("bf"),
            _ => None,
        }
    }

    /// The properties of its type.
    #[inline]
    #[must_use]
    pub fn info(&self) -> TypeInfo {
        let (name, exists_in_redis, can_speculate, is_captured, is_evictable) = match self {
            Self::String(_) => ("string", true, true, true, true),
            Self::List(_) => ("list", true, true, true, true),
            Self::Set(_) => ("set", true, true, true, true),
            Self::Hash(_) => ("hash", true, true, true, true),
            Self::SortedSet(_) => ("zset", true, true, true, true),
            Self::Stream(_) => ("stream", true, false, true, true),
            Self::Lock(_) => ("lock", false, false, false, false),
            Self::Queue(_) => ("queue", false, false, false, false),
            Self::Json(_) => ("ReJSON-RL", true, true, true, true),
            Self::Bloom(_) => ("MBbloom--", true, true, true, true),
            Self::Cuckoo(_) => ("MBbloomCF", true, true, true, true),
        };
        TypeInfo { name, exists_in_redis, can_speculate, is_captured, is_evictable }
    }

    /// The work of visiting the whole value, in script steps. It counts lengths and not memory, which depends
    /// on the history of a replica.
    #[must_use]
    pub fn steps(&self) -> u64 {
        match self {
            Self::String(text) => text.len() as u64 / BYTES_PER_STEP,
            Self::List(list) => list.len() as u64 * ELEMENT_STEPS,
            Self::Set(_) | Self::Hash(_) | Self::SortedSet(_) => self.member_count() as u64 * ELEMENT_STEPS,
            Self::Stream(_) | Self::Lock(_) | Self::Queue(_) => 0,
            Self::Json(document) => document.byte_len() as u64 / JSON_BYTES_PER_STEP,
            Self::Bloom(filter) => filter.byte_len() as u64 / BYTES_PER_STEP,
            Self::Cuckoo(filter) => filter.byte_len() as u64 / BYTES_PER_STEP,
        }
    }

    /// The name that `OBJECT ENCODING` reports.
    #[must_use]
    pub fn encoding(&self) -> &'static str {
        match self {
            Self::String(string) => string.encoding(),
            Self::List(list) => list.encoding(),
            Self::Set(set) => set.encoding(),
            Self::Hash(hash) => hash.encoding(),
            Self::SortedSet(set) => set.encoding(),
            Self::Stream(_) => "stream",
            Self::Lock(_) => "lock",
            Self::Queue(_) => "queue",
            Self::Json(_) | Self::Bloom(_) | Self::Cuckoo(_) => "raw",
        }
    }

    /// Approximate memory usage in bytes, excluding the record that holds the value.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "the lint applies to its callers")]
    pub fn memory_bytes(&self) -> usize {
        match self {
            Self::String(string) => string.memory_bytes(),
            Self::List(list) => list.memory_bytes(),
            Self::Set(set) => set.memory_bytes(),
            Self::Hash(hash) => hash.memory_bytes(),
            Self::SortedSet(set) => set.memory_bytes(),
            Self::Stream(stream) => stream.memory_bytes(),
            Self::Lock(_) => size_of::<Str>(),
            Self::Queue(queue) => queue.memory_bytes(),
            Self::Json(document) => document.memory_bytes(),
            Self::Bloom(filter) => filter.memory_bytes(),
            Self::Cuckoo(filter) => filter.memory_bytes(),
        }
    }

    /// Whether the value is a list, set, hash or sorted set without elements. Such a value is never stored.
    pub fn is_empty(&self) -> bool {
        match self {
            Self::String(_) | Self::Stream(_) | Self::Lock(_) | Self::Queue(_) => false,
            Self::Json(_) | Self::Bloom(_) | Self::Cuckoo(_) => false,
            Self::List(list) => list.is_empty(),
            Self::Set(set) => set.is_empty(),
            Self::Hash(hash) => hash.is_empty(),
            Self::SortedSet(set) => set.is_empty(),
        }
    }

    /// The type tag for snapshots.
    pub fn kind(&self) -> u8 {
        match self {
            Self::String(_) => kind::STRING,
            Self::List(_) => kind::LIST,
            Self::Set(_) if self.expirations().is_some() => kind::SET_WITH_TTLS,
            Self::Set(_) => kind::SET,
            Self::Hash(_) if self.expirations().is_some() => kind::HASH_WITH_TTLS,
            Self::Hash(_) => kind::HASH,
            Self::SortedSet(_) if self.expirations().is_some() => kind::SORTED_SET_WITH_TTLS,
            Self::SortedSet(_) => kind::SORTED_SET,
            Self::Stream(_) => kind::STREAM,
            Self::Lock(_) => kind::LOCK,
            Self::Queue(_) => kind::QUEUE,
            Self::Json(_) => kind::JSON,
            Self::Bloom(_) => kind::BLOOM,
            Self::Cuckoo(_) => kind::CUCKOO,
        }
    }

    /// The value as a string or a collection, for serialization.
    pub fn parts(&self) -> Parts<'_> {
        if self.expirations().is_some() { Parts::Collection(self) } else { self.parts_without_ttls() }
    }

    /// Like [`Self::parts`], but without member TTLs.
    pub(crate) fn parts_without_ttls(&self) -> Parts<'_> {
        match self {
            Self::String(string) => Parts::String(string),
            Self::List(list) => Parts::Collection(list),
            Self::Set(set) => Parts::Collection(set),
            Self::Hash(hash) => Parts::Collection(hash),
            Self::SortedSet(set) => Parts::Collection(set),
            Self::Stream(stream) => Parts::Collection(&**stream),
            Self::Lock(lock) => Parts::String(lock.as_string()),
            Self::Queue(queue) => Parts::Collection(&**queue),
            Self::Json(document) => Parts::Collection(document),
            Self::Bloom(filter) => Parts::Collection(&**filter),
            Self::Cuckoo(filter) => Parts::Collection(&**filter),
        }
    }

    /// Prefetches the start of the value's data into the CPU cache.
    #[inline]
    pub fn prefetch(&self) {
        // The length of a collection is at the start of its allocation.
        std::hint::black_box(match self {
            Self::String(string) => return string.prefetch(),
            Self::List(list) => list.len(),
            Self::Set(set) => set.len(),
            Self::Hash(hash) => hash.len(),
            Self::SortedSet(set) => set.len(),
            Self::Stream(stream) => stream.len(),
            Self::Lock(_) | Self::Json(_) | Self::Bloom(_) | Self::Cuckoo(_) => return,
            Self::Queue(queue) => queue.len(),
        });
    }
}

/// The serializable view of a value.
pub enum Parts<'a> {
    /// A string or a lock.
    String(&'a Str),
    /// Any other type.
    Collection(&'a dyn Collection),
}

impl From<Str> for Value {
    fn from(string: Str) -> Self {
        Self::String(string)
    }
}

impl From<Stream> for Value {
    fn from(stream: Stream) -> Self {
        Self::Stream(Box::new(stream))
    }
}

impl From<Document> for Value {
    fn from(document: Document) -> Self {
        Self::Json(document)
    }
}

macro_rules! in_place {
    ($($variant:ident)*) => {$(
        impl From<$variant> for Value {
            fn from(value: $variant) -> Self {
                Self::$variant(value)
            }
        }
    )*};
}

in_place!(List Set Hash SortedSet);

impl Footprint for Value {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match self {
            Self::String(string) => string.visit(visitor),
            Self::List(list) => list.visit(visitor),
            Self::Set(set) => set.visit(visitor),
            Self::Hash(hash) => hash.visit(visitor),
            Self::SortedSet(set) => set.visit(visitor),
            Self::Stream(stream) => stream.visit(visitor),
            Self::Lock(lock) => lock.visit(visitor),
            Self::Queue(queue) => queue.visit(visitor),
            Self::Json(document) => document.visit(visitor),
            Self::Bloom(filter) => filter.visit(visitor),
            Self::Cuckoo(filter) => filter.visit(visitor),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            Self::String(string) => string.relocate(mover),
            Self::List(list) => list.relocate(mover),
            Self::Set(set) => set.relocate(mover),
            Self::Hash(hash) => hash.relocate(mover),
            Self::SortedSet(set) => set.relocate(mover),
            Self::Stream(stream) => stream.relocate(mover),
            Self::Lock(lock) => lock.relocate(mover),
            Self::Queue(queue) => queue.relocate(mover),
            Self::Json(document) => document.relocate(mover),
            Self::Bloom(filter) => filter.relocate(mover),
            Self::Cuckoo(filter) => filter.relocate(mover),
        }
    }
}
