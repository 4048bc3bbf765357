//! Applies `maxmemory` within an entry.
//!
//! The leader checks its memory between entries. That suffices for commands that store their arguments, because an entry has a limited
//! size. A short command such as ZUNIONSTORE can store any amount. Once the values that such commands of one entry have written exceed
//! `maxmemory` by themselves, memory is short for the rest of the entry. The sizes depend only on the contents (R204).

use std::collections::BTreeMap;

use quorate_data::value::{Parts, Value};

use super::batch::{Element, Step};
use crate::command::routing::{resolve_any, unwrap_once};
use crate::state::keyspace::Keyspace;

/// An entry may always write this much, so that a small cache evicts instead of refusing.
const LIMIT_BYTES_MIN: usize = 64 << 20;
/// Smaller values are not tracked.
const VALUE_BYTES_MIN: usize = 4 << 10;
/// The least memory of a member of a large set, hash or sorted set.
const MEMBER_BYTES: usize = 32;

/// Beside the commands whose name ends in STORE, these build a whole value.
const BUILDERS: [&str; 4] = ["sort", "bitop", "georadius", "georadiusbymember"];
/// These may extend a value by any amount.
const EXTENDERS: [&str; 6] = ["setrange", "setbit", "bitfield", "eval", "evalsha", "fcall"];

/// The large values that the current entry has written.
#[derive(Default)]
pub(super) struct Growth {
    /// By database and key.
    values: BTreeMap<(usize, Box<[u8]>), usize>,
    bytes: usize,
    /// The keyspace version after the last element.
    version: u64,
}

impl Growth {
    pub(super) fn new(version: u64) -> Self {
        Self { version, ..Self::default() }
    }
}

/// A lower bound of a value's memory. With `is_new`, it may take as long as building the value did.
fn least_bytes(value: &Value, is_new: bool) -> usize {
    let contents = match (value, value.parts()) {
        (Value::Stream(_) | Value::Queue(_), _) => 0,
        (_, Parts::String(string)) => string.len(),
        (_, Parts::Collection(collection)) if is_new => {
            collection.fields_from(0).map(|field| field.len()).sum()
        }
        (_, Parts::Collection(collection)) => collection.field_count(),
    };
    contents.max(value.member_count() * MEMBER_BYTES)
}

impl Keyspace {
    /// Called after each element. Returns true if memory has just become short.
    #[inline]
    pub(super) fn limit_growth(&mut self, growth: &mut Growth, element: &Element<'_>) -> bool {
        self.settings.maxmemory > 0 && self.track_growth(growth, element)
    }

    #[inline(never)]
    fn track_growth(&mut self, growth: &mut Growth, element: &Element<'_>) -> bool {
        if self.memory_short || !self.level().measures_contents {
            return false;
        }
        match element {
            Element::Command { db, args, .. } => self.track_command(growth, *db, args, true),
            Element::Transaction { steps, .. } => {
                for step in steps {
                    if let Step::Command { db, args } = step {
                        self.track_command(growth, *db, args, false);
                    }
                }
            }
        }
        growth.version = self.version();
        let limit = self.settings.maxmemory.max(LIMIT_BYTES_MIN);
        // Without a margin, each command near the limit would count them again.
        if growth.bytes > limit.saturating_add(limit / 16) {
            // Other commands may have deleted or trimmed the values.
            growth.values.retain(|(db, key), bytes| {
                *bytes = self.least_bytes_at(*db, key, 0, true).unwrap_or(0);
                *bytes >= VALUE_BYTES_MIN
            });
            growth.bytes = growth.values.values().sum();
            self.memory_short = growth.bytes > limit;
        }
        self.memory_short
    }

    fn track_command(&self, growth: &mut Growth, db: usize, args: &[&[u8]], is_alone: bool) {
        if args.first().is_none_or(|name| name.len() < "sort".len()) {
            return;
        }
        let args = unwrap_once(args);
        let Some(name) = args.first() else { return };
        let is_in = |names: &[&str]| names.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()));
        let builds =
            name.last_chunk::<5>().is_some_and(|end| end.eq_ignore_ascii_case(b"store")) || is_in(&BUILDERS);
        if !builds && !is_in(&EXTENDERS) {
            return;
        }
        for at in resolve_any(args).and_then(|command| command.key_positions(args).ok()).unwrap_or_default() {
            // In a transaction, another command may have made a small change to a large source.
            if let Some(bytes @ VALUE_BYTES_MIN..) =
                self.least_bytes_at(db, args[at], growth.version, builds && is_alone)
            {
                growth.bytes += bytes;
                growth.bytes -= growth.values.insert((db, args[at].into()), bytes).unwrap_or(0);
            }
        }
    }

    /// [`least_bytes`] of a key that has changed after a version.
    fn least_bytes_at(&self, db: usize, key: &[u8], version: u64, is_new: bool) -> Option<usize> {
        let record = (db < self.databases()).then(|| self.live(db, self.settings.rules.hash(key), key))??;
        (record.version() > version).then(|| least_bytes(&record.value, is_new))
    }
}
