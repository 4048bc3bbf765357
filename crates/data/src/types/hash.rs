//! The hash type: a map from strings to strings.
//!
//! As in Redis, a small hash is packed and keeps its insertion order. A hash that exceeds the thresholds is
//! converted to a tree ordered by field hash, and never converts back. OBJECT ENCODING exposes the encoding,
//! so it is part of the state.

use std::borrow::Cow;

use quorate_memory::{Footprint, Mover, Visitor};

use super::expirations::Expirations;
use crate::collection::{Builder, Collection, Fields};
use crate::encodings::EncodingRules;
use crate::listpack::Text;
use crate::packed::{self, Packed};
use crate::tree::Range;
use crate::types::hashed::{Entry, Hashed};
use crate::value::Value;

const LAYOUT_PACKED: u8 = 0;
const LAYOUT_HASHED: u8 = 1;

/// Redis's hard limit for one listpack, regardless of the thresholds.
const PACKED_BYTES_MAX: usize = 1 << 30;

/// A hash value. It occupies 16 bytes, so a small hash needs only the allocation for its strings.
#[derive(Clone, Debug, Default)]
pub struct Hash(Repr);

#[derive(Clone, Debug)]
enum Repr {
    /// Field, value, field, value, ...
    Packed(Packed),
    Hashed(Box<Hashed>),
}

impl Default for Repr {
    fn default() -> Self {
        Self::Packed(Packed::new())
    }
}

impl Hash {
    /// Creates an empty hash.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Builds in one step what calling [`Self::set`] for each field and value would build. `None` if the
    /// result is not packed or a field repeats.
    pub(crate) fn small_of(rules: &EncodingRules, strings: &[Text<'_>]) -> Option<Self> {
        let fits = strings.len() / 2 <= rules.hash_entries_max
            && strings.iter().all(|string| string.len() <= rules.hash_value_max);
        let packed = fits.then(|| Packed::of(strings)).filter(|packed| packed.all_distinct(2))?;
        Some(Self(Repr::Packed(packed)))
    }

    /// Number of fields.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Repr::Packed(packed) => packed.len() / 2,
            Repr::Hashed(hashed) => hashed.len(),
        }
    }

    /// Whether the hash has no fields.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The name that `OBJECT ENCODING` reports.
    #[must_use]
    pub fn encoding(&self) -> &'static str {
        match &self.0 {
            Repr::Packed(_) => "listpack",
            Repr::Hashed(_) => "hashtable",
        }
    }

    /// Approximate memory usage in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        match &self.0 {
            Repr::Packed(packed) => packed.memory_bytes(),
            Repr::Hashed(hashed) => hashed.memory_bytes(),
        }
    }

    /// The value of a field.
    pub fn get(&self, rules: &EncodingRules, field: &[u8]) -> Option<&[u8]> {
        match &self.0 {
            Repr::Packed(packed) => {
                Pairs(packed.iter()).find(|(name, _)| *name == field).map(|(_, value)| value)
            }
            Repr::Hashed(hashed) => hashed.get(rules.hash(field), field).map(Entry::value),
        }
    }

    /// Chooses the encoding before these alternating fields and values are inserted.
    ///
    /// As in Redis, too many or too long arguments convert the hash immediately, even if some fields repeat.
    pub fn prepare_for(&mut self, rules: &EncodingRules, fields_and_values: &[&[u8]]) {
        let Repr::Packed(packed) = &self.0 else { return };
        let bytes: usize = fields_and_values.iter().map(|string| string.len()).sum();
        let too_long = fields_and_values.iter().any(|string| string.len() > rules.hash_value_max);
        let too_many = fields_and_values.len() / 2 > rules.hash_entries_max;
        if too_many || too_long || packed.memory_bytes() + bytes > PACKED_BYTES_MAX {
            self.make_hashed(rules);
        }
    }

    /// Sets a field. Returns true if the field is new.
    pub fn set(&mut self, rules: &EncodingRules, field: &[u8], value: &[u8]) -> bool {
        if field.len().max(value.len()) > rules.hash_value_max {
            self.make_hashed(rules);
        }
        let packed = match &mut self.0 {
            Repr::Packed(packed) => packed,
            Repr::Hashed(hashed) => return hashed.insert(rules.hash(field), field, value),
        };
        if let Some(i) = packed.find(field, 0, 2) {
            packed.replace(i + 1, value);
            return false;
        }
        packed.push(field);
        packed.push(value);
        if packed.len() / 2 > rules.hash_entries_max {
            self.make_hashed(rules);
        }
        true
    }

    /// Removes a field. Returns false if it does not exist.
    pub fn remove(&mut self, rules: &EncodingRules, field: &[u8]) -> bool {
        match &mut self.0 {
            Repr::Packed(packed) => {
                let found = packed.find(field, 0, 2);
                found.inspect(|&i| packed.remove(i, 2)).is_some()
            }
            Repr::Hashed(hashed) => hashed.remove(rules.hash(field), field),
        }
    }

    /// All fields with their values.
    pub fn iter(&self) -> Iter<'_> {
        match &self.0 {
            Repr::Packed(packed) => Iter::Packed(Pairs(packed.iter())),
            Repr::Hashed(hashed) => Iter::Hashed(hashed.iter_from(0)),
        }
    }

    /// The fields and values at these ascending positions.
    pub fn at<'a>(&'a self, positions: &'a [usize]) -> Box<dyn Iterator<Item = (&'a [u8], &'a [u8])> + 'a> {
        match &self.0 {
            Repr::Packed(packed) => {
                let mut pairs = Pairs(packed.iter());
                let mut at = 0;
                Box::new(positions.iter().filter_map(move |&position| {
                    let pair = pairs.nth(position - at);
                    at = position + 1;
                    pair
                }))
            }
            Repr::Hashed(hashed) => {
                Box::new(positions.iter().filter_map(|&position| hashed.at(position)).map(pair_of))
            }
        }
    }

    /// The table of a large hash. `None` for a small hash, which HSCAN returns in one call.
    pub fn as_hashed(&self) -> Option<&Hashed> {
        match &self.0 {
            Repr::Packed(_) => None,
            Repr::Hashed(hashed) => Some(hashed),
        }
    }

    /// Removes the TTLs of these fields.
    #[inline]
    pub fn persist<'a>(&mut self, fields: impl Iterator<Item = &'a [u8]>) {
        if let Repr::Hashed(hashed) = &mut self.0
            && !hashed.expirations.is_empty()
        {
            fields.for_each(|field| hashed.expirations.remove(field));
        }
    }

    pub(crate) fn expirations_mut(&mut self, rules: &EncodingRules) -> Option<&mut Expirations> {
        self.make_hashed(rules);
        match &mut self.0 {
            Repr::Packed(_) => None,
            Repr::Hashed(hashed) => Some(&mut hashed.expirations),
        }
    }

    fn make_hashed(&mut self, rules: &EncodingRules) {
        if let Repr::Packed(packed) = &self.0 {
            let pairs = Pairs(packed.iter());
            let entries = pairs.map(|(field, value)| Entry::new(rules.hash(field), field, value)).collect();
            self.0 = Repr::Hashed(Box::new(Hashed::new(entries)));
        }
    }

    /// Returns a builder that rebuilds a hash from its [`Collection`] fields.
    pub fn builder(rules: &EncodingRules) -> Box<dyn Builder> {
        Box::new(HashBuilder { rules: *rules, parts: Packed::new() })
    }
}

fn pair_of(entry: &Entry) -> (&[u8], &[u8]) {
    (entry.key(), entry.value())
}

/// An iterator over the fields and values of a hash.
#[derive(Clone)]
pub enum Iter<'a> {
    /// Over a small hash.
    Packed(Pairs<'a>),
    /// Over a large hash.
    Hashed(Range<'a, Entry>),
}

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::Packed(pairs) => pairs.next(),
            Self::Hashed(entries) => entries.next().map(pair_of),
        }
    }
}

/// An iterator over the field-value pairs of a packed hash.
#[derive(Clone)]
pub struct Pairs<'a>(packed::Iter<'a>);

impl<'a> Iterator for Pairs<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        Some((self.0.next()?, self.0.next()?))
    }
}

impl Collection for Hash {
    fn layout(&self) -> u8 {
        match &self.0 {
            Repr::Packed(_) => LAYOUT_PACKED,
            Repr::Hashed(_) => LAYOUT_HASHED,
        }
    }

    fn field_count(&self) -> usize {
        self.len() * 2
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        match &self.0 {
            Repr::Packed(packed) => Box::new(packed.iter().skip(start).map(Cow::Borrowed)),
            Repr::Hashed(hashed) => {
                let entries = hashed.iter_from(start / 2);
                let strings = entries.flat_map(|entry| [entry.key(), entry.value()]);
                Box::new(strings.skip(start % 2).map(Cow::Borrowed))
            }
        }
    }
}

struct HashBuilder {
    rules: EncodingRules,
    /// Alternating fields and values.
    parts: Packed,
}

impl Builder for HashBuilder {
    fn push(&mut self, part: &[u8]) -> bool {
        self.parts.push_checked(part)
    }

    fn finish(self: Box<Self>, layout: u8) -> Option<Value> {
        let Self { rules, parts } = *self;
        if parts.is_empty() || !parts.len().is_multiple_of(2) {
            return None;
        }
        let hash = match layout {
            LAYOUT_PACKED if !parts.all_distinct(2) => return None,
            LAYOUT_PACKED => Repr::Packed(parts),
            LAYOUT_HASHED => {
                let entry = |(field, value): (&[u8], &[u8])| Entry::new(rules.hash(field), field, value);
                let entries = Pairs(parts.iter()).map(entry).collect();
                Repr::Hashed(Box::new(Hashed::from_decoded(&rules, entries)?))
            }
            _ => return None,
        };
        Some(Hash(hash).into())
    }
}

impl Footprint for Hash {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match &self.0 {
            Repr::Packed(packed) => packed.visit(visitor),
            Repr::Hashed(hashed) => hashed.visit(visitor),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        match &mut self.0 {
            Repr::Packed(packed) => packed.relocate(mover),
            Repr::Hashed(hashed) => hashed.relocate(mover),
        }
    }
}

#[cfg(test)]
mod tests;
