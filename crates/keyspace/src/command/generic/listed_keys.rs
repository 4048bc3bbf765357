//! The keys of a database in a workspace that has not loaded them all: its own keys, and the
//! [listed](crate::state::transactions::remote_keys::listings) names of the others.
//!
//! Without the listing, each function notes the query, and gives an arbitrary result in a run that will be
//! discarded.

use quorate_data::{error::CommandError, glob, glob::TooComplex};
use quorate_inject::{Bug, is_injected};

use crate::command::invoke::context::ReadCtx;
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::storage::table::Record;
use crate::state::transactions::access_set::AccessSet;
use crate::state::transactions::remote_keys::listings::ListedKey;

/// What SCAN and KEYS look at.
#[derive(Clone, Copy)]
pub(super) struct KeyName<'a> {
    pub(super) key: &'a [u8],
    pub(super) type_name: &'a str,
}

impl<'a> KeyName<'a> {
    pub(super) fn of(record: &'a Record) -> Self {
        Self { key: record.key.as_bytes(), type_name: record.value.info().name }
    }
}

/// A hash with its key, or with `None` if the key has expired.
pub(super) type Stored<'a> = (u64, Option<KeyName<'a>>);

/// The keys of a keyspace's own table, from a hash on.
pub(super) fn stored_from(keyspace: &Keyspace, db: usize, hash: u64) -> impl Iterator<Item = Stored<'_>> {
    let records = keyspace.databases[db].table.iter_from(hash);
    records.map(|(hash, record)| (hash, (!keyspace.is_expired(record)).then(|| KeyName::of(record))))
}

/// One database of a workspace.
#[derive(Clone, Copy)]
pub(super) struct ListedDatabase<'a> {
    keyspace: &'a Keyspace,
    set: &'a AccessSet,
    db: usize,
}

impl<'a> ListedDatabase<'a> {
    /// The selected database. `None` if the command must find all keys in the keyspace itself.
    pub(super) fn of(ctx: &ReadCtx<'a>) -> Option<Self> {
        let set = ctx.keyspace.access_set.as_deref().filter(|set| set.uses_listings())?;
        Some(Self { keyspace: ctx.keyspace, set, db: ctx.db() })
    }

    /// The keys from a hash on, for a page of about `count`.
    pub(super) fn page(self, from: u64, count: usize) -> impl Iterator<Item = Stored<'a>> {
        let listings = &self.set.remote.listings;
        self.set.depend_on_keys(|key| self.keyspace.settings.rules.hash(key) >= from);
        let (listed, end) = listings
            .range_at(self.db, from)
            .map_or((&[][..], Some(from)), |all| (all.keys_from(from), all.end));
        let after_the_end = std::iter::from_fn(move || {
            if end.is_some() && !is_injected(Bug::ListingEndsTheScan) {
                self.set.need_listing(listings.next_range(self.db, from, count));
            }
            None
        });
        let known = self.merge(listed, from).take_while(move |(hash, _)| end.is_none_or(|end| *hash < end));
        known.chain(after_the_end)
    }

    /// The live keys, without most of those that do not match a pattern.
    pub(super) fn candidates(self, pattern: &[u8]) -> Result<impl Iterator<Item = &'a [u8]>, CommandError> {
        self.set.depend_on_keys(|key| {
            pattern == b"*" || !glob::is_bounded(pattern) || glob::matches(pattern, key)
        });
        let listing = self.set.remote.listings.matching(self.db, pattern);
        let listing = listing.map_err(|query| self.set.need_listing(query)).ok();
        if listing.is_some_and(|listing| listing.is_too_complex) {
            return Err(TooComplex.into());
        }
        let listed = listing.map_or(&[][..], |listing| listing.keys_from(0));
        Ok(self.merge(listed, 0).filter_map(|(_, name)| Some(name?.key)))
    }

    /// The number of live keys.
    pub(super) fn count(self) -> usize {
        self.set.depend_on_keys(|_| true);
        let (time_ms, own) = (self.keyspace.time_ms(), self.keyspace.live_keys(self.db));
        let listing = self.set.remote.listings.count(self.db, time_ms);
        let in_shards = listing.map_err(|query| self.set.need_listing(query)).map_or(0, |all| all.count);
        let loaded =
            self.set.loaded_expiries.iter().filter(|(db, ms)| *db == self.db && !is_past(*ms, time_ms));
        (in_shards + own).saturating_sub(loaded.count())
    }

    /// Merges listed keys with those of the workspace, which has the current state of each key that it has
    /// loaded.
    fn merge(self, listed: &'a [ListedKey], from: u64) -> impl Iterator<Item = Stored<'a>> {
        let stored = move |listed: &'a ListedKey| {
            let name = KeyName { key: &listed.key, type_name: &listed.type_name };
            (listed.hash, (!is_past(listed.expire_at_ms, self.keyspace.time_ms())).then_some(name))
        };
        let mut others =
            listed.iter().filter(move |listed| !self.set.has_value(&listed.key)).map(stored).peekable();
        let mut own = stored_from(self.keyspace, self.db, from).peekable();
        std::iter::from_fn(move || match (own.peek(), others.peek()) {
            (Some(mine), Some(other)) if other.0 < mine.0 => others.next(),
            (Some(_), _) => own.next(),
            (None, _) => others.next(),
        })
    }
}
