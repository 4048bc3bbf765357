//! The interface that all aggregate values share: serialization for snapshots.

use std::borrow::Cow;

use crate::encodings::EncodingRules;
use crate::member_ttl::MemberTtlBuilder;
use crate::types::bloom::Bloom;
use crate::types::cuckoo::Cuckoo;
use crate::types::hash::Hash;
use crate::types::json::Document;
use crate::types::list::List;
use crate::types::queue::QueueBuilder;
use crate::types::set::Set;
use crate::types::sorted_set::SortedSet;
use crate::types::stream::Stream;
use crate::value::Value;

/// The byte strings that make up a value. Their order depends only on the logical contents (R11).
pub type Fields<'a> = Box<dyn Iterator<Item = Cow<'a, [u8]>> + 'a>;

/// A value that serializes to a sequence of byte strings, called fields: the elements of a list, or the
/// alternating field names and values of a hash. The fields and the layout describe the value completely.
pub trait Collection {
    /// The part of the encoding that a client can observe or that affects later commands.
    fn layout(&self) -> u8;

    /// The number of fields.
    fn field_count(&self) -> usize;

    /// Iterates over the fields from index `start`. Seeking takes at most logarithmic time, or a few
    /// microseconds.
    fn fields_from(&self, start: usize) -> Fields<'_>;
}

/// Rebuilds a value from its fields, which are untrusted input.
pub trait Builder: Send + Sync {
    /// Adds the next field. Returns false if the field is invalid for this type.
    fn push(&mut self, field: &[u8]) -> bool;

    /// Returns the value, or `None` if the fields are invalid for `layout`. Only a stream or a job queue may
    /// be empty.
    fn finish(self: Box<Self>, layout: u8) -> Option<Value>;
}

/// The type tags of values in a snapshot and its digest.
pub mod kind {
    /// A string. Its bytes follow the tag.
    pub const STRING: u8 = 0;
    /// A list. As for all collections, the length-prefixed fields follow the tag.
    pub const LIST: u8 = 1;
    /// A set.
    pub const SET: u8 = 2;
    /// A hash.
    pub const HASH: u8 = 3;
    /// A sorted set.
    pub const SORTED_SET: u8 = 4;
    /// A stream.
    pub const STREAM: u8 = 5;
    /// A lock, stored as a string that holds its fencing token.
    pub const LOCK: u8 = 6;
    /// A job queue.
    pub const QUEUE: u8 = 7;
    /// A set with [member TTLs](crate::member_ttl).
    pub const SET_WITH_TTLS: u8 = 8;
    /// A hash with field TTLs.
    pub const HASH_WITH_TTLS: u8 = 9;
    /// A sorted set with member TTLs.
    pub const SORTED_SET_WITH_TTLS: u8 = 10;
    /// A JSON document.
    pub const JSON: u8 = 11;
    /// A Bloom filter.
    pub const BLOOM: u8 = 12;
    /// A cuckoo filter.
    pub const CUCKOO: u8 = 13;
}

/// Returns the builder for a type tag, or `None` for a string, a lock or an unknown tag.
pub fn builder(kind: u8, rules: &EncodingRules) -> Option<Box<dyn Builder>> {
    Some(match kind {
        kind::LIST => Box::new(List::new()),
        kind::SET => Set::builder(rules),
        kind::HASH => Hash::builder(rules),
        kind::SORTED_SET => SortedSet::builder(rules),
        kind::STREAM => Stream::builder(rules),
        kind::QUEUE => Box::new(QueueBuilder::default()),
        kind::SET_WITH_TTLS => MemberTtlBuilder::wrap(Set::builder(rules), rules),
        kind::HASH_WITH_TTLS => MemberTtlBuilder::wrap(Hash::builder(rules), rules),
        kind::SORTED_SET_WITH_TTLS => MemberTtlBuilder::wrap(SortedSet::builder(rules), rules),
        kind::JSON => Document::builder(),
        kind::BLOOM => Bloom::builder(),
        kind::CUCKOO => Cuckoo::builder(),
        _ => return None,
    })
}

impl Collection for List {
    fn layout(&self) -> u8 {
        Self::layout(self)
    }

    fn field_count(&self) -> usize {
        self.len()
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        Box::new(self.iter_from(start).map(Cow::Borrowed))
    }
}

impl Builder for List {
    fn push(&mut self, field: &[u8]) -> bool {
        self.push_back(field);
        true
    }

    fn finish(mut self: Box<Self>, layout: u8) -> Option<Value> {
        (!self.is_empty() && self.restore_layout(layout)).then_some(Value::List(*self))
    }
}
