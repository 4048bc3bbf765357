//! Cluster version 8: applies `maxmemory` within an entry. Later versions use the
//! [budget](crate::state::requests::budget) instead.
//!
//! The leader checks its memory between entries. That suffices for commands that store their arguments,
//! because an entry has a limited size. A short command such as ZUNIONSTORE can store any amount. Once the
//! values that such commands of one entry have written exceed `maxmemory` by themselves, memory is short for
//! the rest of the entry. The sizes depend only on the contents (R204).

use std::collections::BTreeMap;

use quorate_data::value::{Parts, Value};

use super::batch::{Element, Step};
use crate::command::routing::unwrap_once;
use crate::command::{Props, has_props};
use crate::state::keyspace::Keyspace;

/// An entry may always write this much, so that a small cache evicts instead of refusing.
const LIMIT_BYTES_MIN: usize = 64 << 20;
/// Smaller values are not tracked.
const VALUE_BYTES_MIN: usize = 4 << 10;
/// The least memory of a member of a large set, hash or sorted set.
const MEMBER_BYTES: usize = 32;
/// The most fields of a new value whose lengths are added up. RENAME sets a value of any size in constant
/// time.
const FIELDS_MAX: usize = 1 << 12;

/// The large values that the current entry has written.
#[derive(Default)]
pub(super) struct Growth {
    /// By database and key.
    values: BTreeMap<(usize, Vec<u8>), usize>,
    bytes: usize,
}

pub(crate) fn may_store_much(args: &[&[u8]]) -> bool {
    // SET needs no lookup.
    args.first().is_some_and(|name| name.len() > "set".len())
        && unwrap_once(args).first().is_some_and(|name| has_props(name, Props::STORES_MUCH))
}

/// The size of a value, extrapolated from `fields_max` of its fields. With all of them, it is a lower bound
/// of its memory. A document or a filter counts with its logical size.
fn content_bytes(value: &Value, fields_max: usize) -> usize {
    let contents = match (value, value.parts()) {
        (Value::Stream(_) | Value::Queue(_), _) => 0,
        (Value::List(list), _) => list.len() + list.element_bytes(),
        (Value::Json(document), _) => document.byte_len(),
        (Value::Bloom(filter), _) => filter.byte_len(),
        (Value::Cuckoo(filter), _) => filter.byte_len(),
        (_, Parts::String(string)) => string.len(),
        _ if fields_max == 0 => 0,
        (_, Parts::Collection(collection)) => {
            let sample: usize = collection.fields_from(0).take(fields_max).map(|field| field.len()).sum();
            sample * collection.field_count().div_ceil(fields_max)
        }
    };
    contents.max(value.member_count() * MEMBER_BYTES)
}

impl Keyspace {
    fn limits_growth(&self) -> bool {
        self.level().measures_contents && !self.level().charges_commands
    }

    /// Called before each element.
    #[inline]
    pub(super) fn watch_growth(&mut self, element: &Element<'_>) {
        if self.settings.maxmemory > 0 {
            let is_watched = match element {
                Element::Command { args, .. } => may_store_much(args),
                Element::Transaction { steps, .. } => steps
                    .iter()
                    .any(|step| matches!(step, Step::Command { args, .. } if may_store_much(args))),
            };
            if is_watched && !self.memory_short && self.limits_growth() {
                self.written = Some(BTreeMap::new());
            }
        }
    }

    /// Executes a job. Also returns whether the jobs of this entry have reached the limit. The others then
    /// wait for the next entry.
    pub(super) fn with_growth<T>(
        &mut self,
        growth: &mut Growth,
        job: impl FnOnce(&mut Self) -> T,
    ) -> (T, bool) {
        if self.level().charges_commands {
            self.begin_request();
            return (job(self), self.budget.is_entry_large());
        }
        if self.settings.maxmemory == 0 || self.memory_short || !self.limits_growth() {
            return (job(self), false);
        }
        self.written = Some(BTreeMap::new());
        let result = job(self);
        self.add_growth(growth);
        (result, std::mem::take(&mut self.memory_short))
    }

    /// Called after each element. Returns true if memory has just become short.
    #[inline]
    pub(super) fn limit_growth(&mut self, growth: &mut Growth) -> bool {
        self.written.is_some() && self.limits_growth() && self.add_growth(growth)
    }

    #[inline(never)]
    fn add_growth(&mut self, growth: &mut Growth) -> bool {
        for (place, is_new) in self.written.take().unwrap_or_default() {
            if let bytes @ VALUE_BYTES_MIN.. =
                self.content_bytes_at(&place, if is_new { FIELDS_MAX } else { 0 })
            {
                let known = growth.values.entry(place).or_default();
                growth.bytes += bytes.saturating_sub(*known);
                *known = bytes.max(*known);
            }
        }
        let limit = self.settings.maxmemory.max(LIMIT_BYTES_MIN);
        // Without a margin, each command near the limit would count them again.
        if self.settings.maxmemory > 0 && growth.bytes > limit.saturating_add(limit / 16) {
            // Later commands may have deleted or trimmed the values.
            growth.values.retain(|place, bytes| {
                *bytes = self.content_bytes_at(place, usize::MAX);
                *bytes >= VALUE_BYTES_MIN
            });
            growth.bytes = growth.values.values().sum();
            self.memory_short = growth.bytes > limit;
        }
        self.memory_short
    }

    fn content_bytes_at(&self, (db, key): &(usize, Vec<u8>), fields_max: usize) -> usize {
        let record =
            (*db < self.databases()).then(|| self.live(*db, self.settings.rules.hash(key), key)).flatten();
        record.map_or(0, |record| content_bytes(&record.value, fields_max))
    }
}
