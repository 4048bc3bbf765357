//! ACL selectors: the permissions of a user.

use std::collections::{BTreeMap, BTreeSet};

use quorate_data::glob;

use super::commands::Commands;
use crate::state::requests::bookkeeping::block_bytes;

/// The memory of a selector without its patterns and command rules.
const SELECTOR_BYTES: usize = 160;
/// The memory of a pattern or a command rule without its text.
const RULE_BYTES: usize = 20;
/// The memory of the set of allowed commands, which only a selector with command rules allocates.
const ALLOWED_BYTES: usize = 64;

/// Commands, and the keys and channels that they may be used with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Selector {
    pub(crate) all_keys: bool,
    pub(crate) keys: Vec<KeyPattern>,
    pub(crate) all_channels: bool,
    pub(crate) channels: Vec<Box<[u8]>>,
    pub(crate) commands: Commands,
}

/// A key pattern with its read and write permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyPattern {
    pub(crate) access: Access,
    pub(crate) pattern: Box<[u8]>,
}

/// Read and write permissions on keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Access {
    pub(crate) reads: bool,
    pub(crate) writes: bool,
}

impl Access {
    pub(crate) const BOTH: Self = Self { reads: true, writes: true };

    fn covers(self, wanted: Self) -> bool {
        (self.reads || !wanted.reads) && (self.writes || !wanted.writes)
    }

    /// The union of both.
    pub(crate) fn with(self, other: Self) -> Self {
        Self { reads: self.reads || other.reads, writes: self.writes || other.writes }
    }
}

impl Selector {
    /// No commands, no keys, and all channels or none.
    pub(crate) fn nothing(all_channels: bool) -> Self {
        Self {
            all_keys: false,
            keys: Vec::new(),
            all_channels,
            channels: Vec::new(),
            commands: Commands::base(false),
        }
    }

    pub(crate) fn everything() -> Self {
        Self { all_keys: true, commands: Commands::base(true), ..Self::nothing(true) }
    }

    /// Merges duplicate patterns into their first occurrence, with the union of their permissions.
    pub(super) fn merge_patterns(&mut self) {
        let mut places = BTreeMap::new();
        for new in std::mem::take(&mut self.keys) {
            let place = *places.entry(new.pattern.clone()).or_insert(self.keys.len());
            match self.keys.get_mut(place) {
                Some(known) => known.access = known.access.with(new.access),
                None => self.keys.push(new),
            }
        }
        let mut seen = BTreeSet::new();
        self.channels.retain(|channel| seen.insert(channel.clone()));

        self.keys.shrink_to_fit();
        self.channels.shrink_to_fit();
        self.commands.rules.shrink_to_fit();
    }

    /// Its approximate memory.
    pub(super) fn memory_bytes(&self) -> usize {
        let rules = &self.commands.rules;
        let keys = self.keys.iter().map(|key| key.pattern.len());
        let channels = self.channels.iter().map(|channel| channel.len());
        let lengths = keys.chain(channels).chain(rules.iter().map(|rule| rule.len()));

        let of_rules: usize = lengths.map(|len| RULE_BYTES + block_bytes(len)).sum();
        SELECTOR_BYTES + of_rules + if rules.is_empty() { 0 } else { ALLOWED_BYTES }
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.all_keys && self.all_channels && self.commands.is_all()
    }

    /// Whether the selector grants this access to a key.
    pub(crate) fn may_use_key(&self, key: &[u8], wanted: Access) -> bool {
        let fits = |known: &KeyPattern| known.access.covers(wanted) && glob::matches(&known.pattern, key);
        self.all_keys || self.keys.iter().any(fits)
    }

    /// Whether one pattern grants this access to every possible key with a prefix.
    pub(crate) fn may_use_prefix(&self, prefix: &[u8], wanted: Access) -> bool {
        let fits =
            |known: &KeyPattern| known.access.covers(wanted) && glob::covers_prefix(&known.pattern, prefix);
        self.all_keys || self.keys.iter().any(fits)
    }

    /// Whether all keys may be read.
    pub(crate) fn may_read_all_keys(&self) -> bool {
        self.all_keys || self.keys.iter().any(|known| known.access.reads && *known.pattern == *b"*")
    }

    /// Whether the selector allows this channel. A subscription pattern must match a rule literally.
    pub(crate) fn may_use_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let fits = |known: &[u8]| if is_pattern { known == channel } else { glob::matches(known, channel) };
        self.all_channels || self.channels.iter().any(|known| fits(known))
    }
}
