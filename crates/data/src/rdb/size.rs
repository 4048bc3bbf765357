//! A cheap test for values whose payload is too large.

use crate::collection::Collection;
use crate::number::parse_i64;
use crate::types::list::ListpackLimit;
use crate::value::Value;

/// Whether the payload of a value may have at most `bytes_max` bytes. The answer depends only on the contents
/// (R204).
///
/// For a list, set, hash, sorted set or stream, the work is proportional to `bytes_max`, and so is the
/// payload of a value that passes. A stream counts with all its idempotency records, although a payload omits
/// those that have expired.
#[must_use]
pub fn may_fit(value: &Value, bytes_max: usize) -> bool {
    // On average, a field takes at least 2 bytes.
    let has_few = |collection: &dyn Collection| collection.field_count() <= bytes_max / 2;
    let fields_fit = |collection: &dyn Collection| {
        has_few(collection) && sum_fits(collection.fields_from(0).map(|field| least_bytes(&field)), bytes_max)
    };
    match value {
        // An element with a node of its own takes a few bytes less than in a listpack.
        Value::List(list) => list.listpacks(ListpackLimit::default()).1 <= bytes_max + bytes_max / 1024,
        Value::Set(set) => fields_fit(set),
        Value::Hash(hash) => fields_fit(hash),
        Value::SortedSet(set) => {
            has_few(set) && sum_fits(set.iter().map(|(member, _)| least_bytes(member) + 2), bytes_max)
        }
        // The nodes come first, because their fields are copies. A field is up to 8 times as large as its
        // part of the payload.
        Value::Stream(stream) => {
            has_few(&**stream)
                && sum_fits(stream.nodes().map(|node| node.listpack().len()), bytes_max)
                && sum_fits(stream.fields_from(0).map(|field| field.len() / 8), bytes_max)
        }
        // The encoding of `0.1` is 3 times as large as its text, and no other value's is larger.
        Value::Json(document) => document.byte_len() / 3 <= bytes_max,
        Value::Bloom(filter) => filter.byte_len() <= bytes_max,
        Value::Cuckoo(filter) => filter.byte_len() <= bytes_max,
        Value::String(_) | Value::Lock(_) | Value::Queue(_) => true,
    }
}

/// The least that a string takes in any encoding.
fn least_bytes(text: &[u8]) -> usize {
    if parse_i64(text).is_some() { (text.len() / 3).max(2) } else { text.len() + 1 }
}

fn sum_fits(mut lengths: impl Iterator<Item = usize>, bytes_max: usize) -> bool {
    lengths.try_fold(bytes_max, usize::checked_sub).is_some()
}
