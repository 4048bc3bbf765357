//! Listings: the key names that SCAN, KEYS and DBSIZE get from each shard, so that a workspace need not load
//! all keys.
//!
//! All shards are locked, so a listing stays valid until the transaction ends. A run that lacks one notes its
//! query, and is discarded.

use quorate_data::glob::Glob;
use serde::{Deserialize, Serialize};

use crate::state::keyspace::{Keyspace, is_past};
use crate::state::storage::table::Record;

/// A page ends at a cursor position, so SCAN looks at a few keys beyond its COUNT.
const PAGE_MARGIN: usize = 16;
/// Each further range has this many times the keys listed so far. A script that scans to the end then needs
/// few runs.
const RANGE_GROWTH: usize = 4;
/// After this many listings, KEYS asks for all names instead of those that match one more pattern.
const LISTINGS_MAX: usize = 8;

/// What each shard is asked about one database. It is part of the wire format since cluster version 9.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingQuery {
    db: usize,
    wanted: Wanted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Wanted {
    /// At most `limit` keys from a hash on.
    Range { from: u64, limit: usize },
    /// The keys that match a pattern.
    Matching(Vec<u8>),
    /// The number of keys that are live at this time.
    Count { time_ms: u64 },
}

/// The answer of one shard, or of all shards together.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Listing {
    /// In hash order, with those that have expired.
    keys: Vec<ListedKey>,
    /// The hash from which on a range lacks keys.
    pub(crate) end: Option<u64>,
    /// Matching the pattern has exceeded the work limit.
    pub(crate) is_too_complex: bool,
    pub(crate) count: usize,
}

/// A key without its value.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ListedKey {
    pub(crate) hash: u64,
    pub(crate) key: Box<[u8]>,
    pub(crate) type_name: Box<str>,
    /// See [`end_of`].
    pub(crate) expire_at_ms: u64,
}

impl ListedKey {
    fn bytes(&self) -> usize {
        self.key.len() + self.type_name.len() + size_of::<Self>()
    }
}

/// When a key expires or loses its last member; 0 means never. A locked shard keeps expired members (R29).
pub(crate) fn end_of(record: &Record) -> u64 {
    let of_all = record.value.expirations().filter(|members| members.len() == record.value.member_count());
    let of_members = of_all.and_then(|members| members.last_until(u64::MAX));
    let of_key = Some(record.expire_at_ms()).filter(|ms| *ms != 0);
    of_key.into_iter().chain(of_members).min().unwrap_or(0)
}

impl Listing {
    /// The keys from a hash on.
    pub(crate) fn keys_from(&self, hash: u64) -> &[ListedKey] {
        &self.keys[self.keys.partition_point(|listed| listed.hash < hash)..]
    }

    /// Merges the answers of all shards. A range ends where the first of them ends.
    fn merge(answers: Vec<Self>) -> Self {
        let mut all = Self { end: answers.iter().filter_map(|answer| answer.end).min(), ..Self::default() };
        for answer in answers {
            all.keys.extend(answer.keys.into_iter().filter(|key| all.end.is_none_or(|end| key.hash < end)));
            all.is_too_complex |= answer.is_too_complex;
            all.count += answer.count;
        }
        all.keys.sort_by_key(|listed| listed.hash);
        all
    }

    /// Adds a key, and returns how much of `room` is left.
    fn push(&mut self, hash: u64, record: &Record, room: usize) -> Option<usize> {
        let (key, type_name) = (record.key.as_bytes(), record.value.info().name);
        let expire_at_ms = end_of(record);
        let listed = ListedKey { hash, key: key.into(), type_name: type_name.into(), expire_at_ms };

        let room = room.checked_sub(listed.bytes());
        self.keys.push(listed);
        room
    }

    /// The memory of its keys, as [`Keyspace::list_keys`] counts it.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.keys.iter().map(ListedKey::bytes).sum()
    }
}

impl Keyspace {
    /// Answers a query. `None` if the answer exceeds `bytes_max`.
    #[must_use]
    pub fn list_keys(&self, query: &ListingQuery, bytes_max: usize) -> Option<Listing> {
        let (database, mut listing, mut room) =
            (self.databases.get(query.db)?, Listing::default(), bytes_max);
        match &query.wanted {
            Wanted::Range { from, limit } => {
                let mut records = database.table.iter_from(*from);
                for (hash, record) in records.by_ref().take(*limit) {
                    room = listing.push(hash, record, room)?;
                }
                listing.end = records.next().map(|(hash, _)| hash);
            }
            Wanted::Matching(pattern) => {
                let glob = Glob::new(pattern);
                for (hash, record) in database.table.iter_from(0) {
                    match glob.matches(record.key.as_bytes()) {
                        Ok(true) => room = listing.push(hash, record, room)?,
                        Ok(false) => {}
                        Err(_) => return Some(Listing { is_too_complex: true, ..Listing::default() }),
                    }
                }
            }
            Wanted::Count { time_ms } => {
                let due = database.member_expiries.until(*time_ms).flat_map(|hash| database.same_hash(hash));
                let emptied = due.filter(|record| {
                    !is_past(record.expire_at_ms(), *time_ms) && is_past(end_of(record), *time_ms)
                });
                listing.count =
                    database.table.len().saturating_sub(database.expired_count(*time_ms) + emptied.count());
            }
        }
        Some(listing)
    }
}

/// The listings of one attempt of a transaction.
#[derive(Debug, Default)]
pub(crate) struct Listings {
    answered: Vec<(ListingQuery, Listing)>,
    /// All names are too many, so KEYS asks for each pattern however many there are.
    keeps_to_patterns: bool,
}

impl Listings {
    pub(crate) fn record(&mut self, query: ListingQuery, answers: Vec<Listing>) {
        self.answered.push((query, Listing::merge(answers)));
    }

    /// Whether KEYS asks for all names instead of those that match its pattern.
    fn prefers_all_names(&self) -> bool {
        self.answered.len() >= LISTINGS_MAX && !self.keeps_to_patterns
    }

    /// Makes KEYS ask for its pattern again. Returns false if it already does.
    pub(crate) fn return_to_patterns(&mut self) -> bool {
        let is_change = self.prefers_all_names();
        self.keeps_to_patterns |= is_change;
        is_change
    }

    fn exactly(&self, query: ListingQuery) -> Result<&Listing, ListingQuery> {
        self.answered.iter().find(|(asked, _)| *asked == query).map(|(_, listing)| listing).ok_or(query)
    }

    /// The range that reaches furthest beyond a hash.
    pub(crate) fn range_at(&self, db: usize, hash: u64) -> Option<&Listing> {
        let begins_before = |query: &ListingQuery| {
            query.db == db && matches!(query.wanted, Wanted::Range { from, .. } if from <= hash)
        };
        let ranges =
            self.answered.iter().filter(|(query, _)| begins_before(query)).map(|(_, listing)| listing);
        ranges.max_by_key(|listing| (listing.end.is_none(), listing.end))
    }

    /// The query for a page of `count` keys for which no range suffices.
    pub(crate) fn next_range(&self, db: usize, from: u64, count: usize) -> ListingQuery {
        // The limits grow even if keys of the transaction, which are not listed, make the ranges fall short.
        let limits = self.answered.iter().map(|(query, _)| match query.wanted {
            Wanted::Range { limit, .. } => limit,
            _ => 0,
        });
        let limit =
            count.saturating_add(PAGE_MARGIN).max(limits.max().unwrap_or(0).saturating_mul(RANGE_GROWTH));
        ListingQuery { db, wanted: Wanted::Range { from, limit } }
    }

    /// A listing with at least the keys that match a pattern, or else the query for one.
    pub(crate) fn matching(&self, db: usize, pattern: &[u8]) -> Result<&Listing, ListingQuery> {
        let all = ListingQuery { db, wanted: Wanted::Range { from: 0, limit: usize::MAX } };
        if pattern == b"*" {
            return self.exactly(all);
        }
        self.exactly(ListingQuery { db, wanted: Wanted::Matching(pattern.to_vec()) }).or_else(|matching| {
            self.exactly(all).map_err(|all| if self.prefers_all_names() { all } else { matching })
        })
    }

    /// The listing with the number of live keys, or else the query for it.
    pub(crate) fn count(&self, db: usize, time_ms: u64) -> Result<&Listing, ListingQuery> {
        self.exactly(ListingQuery { db, wanted: Wanted::Count { time_ms } })
    }
}
