//! Charges the memory that a hash, a set or a sorted set gains when it leaves its compact encoding (R217).
//!
//! One short argument can cause that. The growth is known only afterwards, so only the next command can be
//! refused.

use quorate_data::size::{HASHED_MEMBER_BYTES, SORTED_MEMBER_BYTES};
use quorate_data::value::Value;
use quorate_inject::inject;

use crate::state::keyspace::Keyspace;

/// With fewer members, the charge for the arguments covers the growth.
const MEMBERS_MIN: usize = 8;

/// Whether a write to this value may convert enough members to need a charge.
#[inline]
pub(in crate::state) fn may_convert(value: &Value) -> bool {
    value.is_compact() && value.member_count() >= MEMBERS_MIN
}

impl Keyspace {
    /// Called after a command that has changed the compact value whose key has this hash.
    #[inline(never)]
    pub(crate) fn charge_conversion(&mut self, db: usize, args: &[&[u8]], hash: u64) {
        inject!(ConversionUncharged => return);
        // SMOVE adds to its second key, and every other command to its first.
        let key = args.iter().skip(1).take(2).find(|key| self.settings.rules.hash(key) == hash);
        let record = key.and_then(|key| self.databases[db].table.get(hash, key));
        let Some(value) = record.map(|record| &record.value).filter(|value| !value.is_compact()) else {
            return;
        };

        let member_bytes =
            if matches!(value, Value::SortedSet(_)) { SORTED_MEMBER_BYTES } else { HASHED_MEMBER_BYTES };
        let bytes = value.member_count() as u64 * member_bytes;
        self.charge_bytes(bytes, 0);
    }
}
