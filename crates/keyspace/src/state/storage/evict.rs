//! Eviction: choosing and removing keys when memory is short.
//!
//! The leader checks memory and chooses the keys outside of apply, from its own LRU or LFU data
//! (`state::access`). It proposes an entry that names the keys, and every replica removes them when it
//! applies that entry.
#![allow(clippy::disallowed_methods, reason = "only the leader chooses victims, and the log names them")]

use std::collections::BTreeSet;

use quorate_data::random::Random;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::access::LFU_INIT_VAL;
use crate::state::keyspace::Keyspace;
use crate::state::observers::events::NotifyFlags;
use crate::state::regions::Regions;
use crate::state::storage::table::Record;

/// The order in which keys are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionOrder {
    /// Least recently used first.
    Lru,
    /// Least frequently used first.
    Lfu,
    /// At random.
    Random,
    /// Earliest expiry time first.
    Ttl,
}

/// The value of `maxmemory-policy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionPolicy {
    /// Commands that need memory are refused.
    NoEviction,
    /// Keys are evicted.
    Evict {
        /// Which keys are evicted first.
        order: EvictionOrder,
        /// Whether only keys with a TTL are evicted.
        volatile: bool,
    },
}

impl EvictionPolicy {
    /// The valid values of the parameter.
    pub const NAMES: [&'static str; 8] = [
        "volatile-lru",
        "volatile-lfu",
        "volatile-random",
        "volatile-ttl",
        "allkeys-lru",
        "allkeys-lfu",
        "allkeys-random",
        "noeviction",
    ];

    /// Parses one of [`Self::NAMES`]. A name without a hyphen means `noeviction`.
    #[must_use]
    pub fn of(name: &str) -> Self {
        let Some((which, order)) = name.split_once('-') else { return Self::NoEviction };
        let order = match order {
            "lru" => EvictionOrder::Lru,
            "lfu" => EvictionOrder::Lfu,
            "ttl" => EvictionOrder::Ttl,
            _ => EvictionOrder::Random,
        };
        Self::Evict { order, volatile: which == "volatile" }
    }

    /// Whether this is an LFU policy, under which a key stores its access frequency instead of its access
    /// time.
    #[must_use]
    pub fn is_lfu(self) -> bool {
        matches!(self, Self::Evict { order: EvictionOrder::Lfu, .. })
    }

    /// Whether this is an LRU or LFU policy.
    #[must_use]
    pub fn tracks_access(self) -> bool {
        matches!(self, Self::Evict { order: EvictionOrder::Lru | EvictionOrder::Lfu, .. })
    }
}

/// A key that was chosen for eviction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    /// The number of its database.
    pub db: usize,
    /// Its name.
    pub key: Vec<u8>,
    /// Its approximate size in bytes, including its part of search indexes.
    pub bytes: usize,
}

/// Chooses the keys to evict. As in Redis, a pool keeps the best candidates of earlier samples, so that small
/// samples approximate a full scan.
#[derive(Debug)]
pub struct VictimSelector {
    random: Random,
    /// Sorted by ascending score. The last key is evicted first.
    pool: Vec<(u64, Victim)>,
    /// The policy that the pool was filled under.
    policy: EvictionPolicy,
    next_db: usize,
    /// Keys that were chosen and are not known to be evicted yet.
    chosen: BTreeSet<(usize, Vec<u8>)>,
    /// For `volatile-ttl`: the last (expiry time, hash) chosen.
    last_expiry: Option<(u64, u64)>,
}

/// The capacity of the pool.
const POOL_LEN: usize = 16;
/// The most databases sampled for one key.
const DATABASES_MAX: usize = 16;
/// The most records scanned for each wanted sample, when some keys cannot be evicted.
const SCANNED_PER_SAMPLE: usize = 64;
/// The sample size of the random policies. It is above 1 because the first key may be chosen already.
const RANDOM_SAMPLES: usize = 4;
/// The sampling rounds before giving up, if every sampled key is chosen already.
const ROUNDS: usize = 8;

impl VictimSelector {
    /// Creates a selector whose samples are determined by `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            random: Random::new(seed),
            pool: Vec::new(),
            policy: EvictionPolicy::NoEviction,
            next_db: 0,
            chosen: BTreeSet::new(),
            last_expiry: None,
        }
    }

    /// The next key to evict, or `None` if no evictable key was found.
    pub fn choose(&mut self, keyspace: &Keyspace, samples: usize) -> Option<Victim> {
        let policy = keyspace.policy();
        if policy != self.policy {
            (self.policy, self.last_expiry) = (policy, None);
            self.pool.clear();
        }
        let EvictionPolicy::Evict { order, volatile } = policy else { return None };
        if keyspace.txn_locks.is_shard_locked() {
            return None;
        }
        let victim = match order {
            // Few keys are evictable in a partition, so the search in expiry order would be long.
            EvictionOrder::Ttl if !keyspace.regions().is_some_and(Regions::is_partitioned) => {
                self.first_to_expire(keyspace)
            }
            EvictionOrder::Ttl | EvictionOrder::Random => self.random_victim(keyspace, volatile),
            EvictionOrder::Lru | EvictionOrder::Lfu => self.least_used(keyspace, volatile, samples.max(1)),
        }?;
        self.chosen.insert((victim.db, victim.key.clone()));
        Some(victim)
    }

    /// Forgets a chosen key that was evicted, or that will not be.
    pub fn forget(&mut self, db: usize, key: &[u8]) {
        self.chosen.remove(&(db, key.to_vec()));
        if self.chosen.is_empty() {
            self.last_expiry = None;
        }
    }

    /// Whether the eviction of a chosen key is still pending.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        !self.chosen.is_empty()
    }

    fn is_chosen(&self, db: usize, key: &[u8]) -> bool {
        !self.chosen.is_empty() && self.chosen.contains(&(db, key.to_vec()))
    }

    fn first_to_expire(&mut self, keyspace: &Keyspace) -> Option<Victim> {
        loop {
            let first = |db: usize| keyspace.databases[db].expiry_after(self.last_expiry);
            let (expiry, db) = (0..keyspace.databases()).filter_map(|db| Some((first(db)?, db))).min()?;
            let database = &keyspace.databases[db];
            let has_it = |record: &&Record| {
                record.expire_at_ms() == expiry.0
                    && is_evictable(record)
                    && keyspace.may_evict(db, record.key.as_bytes())
            };
            let of_it = database.same_hash(expiry.1).filter(has_it);
            let record = of_it.into_iter().find(|record| !self.is_chosen(db, record.key.as_bytes()));
            let victim = record.map(|record| victim(keyspace, db, record));
            self.last_expiry = Some(expiry);
            if victim.is_some() {
                return victim;
            }
        }
    }

    fn random_victim(&mut self, keyspace: &Keyspace, volatile: bool) -> Option<Victim> {
        for _ in 0..ROUNDS {
            for db in self.databases(keyspace, volatile) {
                let found = sample(keyspace, db, volatile, RANDOM_SAMPLES, &mut self.random);
                let free = found.iter().find(|record| !self.is_chosen(db, record.key.as_bytes()));
                if let Some(record) = free {
                    self.next_db = db + 1;
                    return Some(victim(keyspace, db, record));
                }
            }
        }
        None
    }

    fn least_used(&mut self, keyspace: &Keyspace, volatile: bool, samples: usize) -> Option<Victim> {
        for _ in 0..ROUNDS {
            for db in self.databases(keyspace, volatile) {
                for record in sample(keyspace, db, volatile, samples, &mut self.random) {
                    self.offer(keyspace, db, record, keyspace.eviction_score(record));
                }
            }
            while let Some((_, victim)) = self.pool.pop() {
                let record = keyspace.record(victim.db, &victim.key);
                let is_meant = record
                    .is_some_and(|record| is_evictable(&record) && (!volatile || record.expire_at_ms() != 0));
                let is_meant = is_meant
                    && !keyspace.txn_locks.is_locked(&victim.key)
                    && keyspace.may_evict(victim.db, &victim.key);
                if is_meant && !self.is_chosen(victim.db, &victim.key) {
                    return Some(victim);
                }
            }
        }
        None
    }

    /// Adds a key to the pool if it is among the best candidates.
    fn offer(&mut self, keyspace: &Keyspace, db: usize, record: &Record, score: u64) {
        let at = self.pool.partition_point(|(other, _)| *other < score);
        let key = record.key.as_bytes();
        let is_worst = at == 0 && self.pool.len() >= POOL_LEN;
        if is_worst || self.is_chosen(db, key) || self.pool.iter().any(|(_, v)| v.db == db && v.key == key) {
            return;
        }
        self.pool.insert(at, (score, victim(keyspace, db, record)));
        if self.pool.len() > POOL_LEN {
            self.pool.remove(0);
        }
    }

    /// The databases with evictable keys, in round-robin order.
    fn databases(&self, keyspace: &Keyspace, volatile: bool) -> Vec<usize> {
        let count = keyspace.databases();
        let all = (0..count).map(|i| (self.next_db + i) % count);
        let has_any = |db: &usize| {
            let database = &keyspace.databases[*db];
            if volatile { database.expiry_count() > 0 } else { !database.table.is_empty() }
        };
        all.filter(has_any).take(DATABASES_MAX).collect()
    }
}

fn victim(keyspace: &Keyspace, db: usize, record: &Record) -> Victim {
    let key = record.key.as_bytes().to_vec();
    Victim { db, key, bytes: record.memory_bytes() + keyspace.databases[db].changed_keys.index_bytes(record) }
}

/// Samples up to `most` keys from a random position. Keys that are adjacent in hash order are unrelated, so
/// this is a random sample.
fn sample<'a>(
    keyspace: &'a Keyspace,
    db: usize,
    volatile: bool,
    most: usize,
    random: &mut Random,
) -> Vec<&'a Record> {
    let is_evictable = |record: &&Record| {
        is_evictable(record)
            && !crate::state::timelines::deferred_effects::is_replay_state(record.key.as_bytes())
            && !keyspace.txn_locks.is_locked(record.key.as_bytes())
            && keyspace.may_evict(db, record.key.as_bytes())
    };
    let database = &keyspace.databases[db];
    let place = random.next_u64();
    let behind = database.table.iter_from(place).chain(database.table.iter_from(0));
    let records = behind.map(|(_, record)| record).take(database.table.len());
    if !volatile {
        return records.take(most * SCANNED_PER_SAMPLE).filter(is_evictable).take(most).collect();
    }
    let has_ttl = |record: &&Record| record.expire_at_ms() != 0 && is_evictable(record);
    let found: Vec<_> = records.take(most * SCANNED_PER_SAMPLE).filter(has_ttl).take(most).collect();
    if !found.is_empty() {
        return found;
    }
    // Few keys have a TTL. Sample from a random position in the expiry index instead.
    let (Some(first), Some(last)) = (database.first_expiry(), database.last_expiry()) else {
        return found;
    };
    let from_ms = first.0 + random.below((last.0 - first.0).saturating_add(1).max(1));
    let expiries = database.expiries_from((from_ms, random.next_u64()));
    let expiries = expiries.chain(database.expiries_from(first)).take(most);
    expiries
        .flat_map(|(ms, hash)| database.same_hash(hash).filter(move |r| r.expire_at_ms() == ms))
        .filter(is_evictable)
        .collect()
}

/// Whether a key may be evicted. Evicting a lock would allow two holders, and evicting a queue or a stream
/// with groups would lose work (R68).
fn is_evictable(record: &&Record) -> bool {
    match &record.value {
        value if !value.info().is_evictable => is_injected(Bug::LocksAreEvicted),
        Value::Stream(stream) => stream.group_count() == 0,
        _ => true,
    }
}

impl Keyspace {
    /// The approximate number of evictable keys.
    #[must_use]
    pub fn evictable(&self) -> u64 {
        let EvictionPolicy::Evict { volatile, .. } = self.policy() else { return 0 };
        let each = self
            .databases
            .iter()
            .map(|d| if volatile { d.expiry_count() } else { d.table.len() }.saturating_sub(d.locks));
        each.sum::<usize>().saturating_sub(if volatile { 0 } else { self.timers.len() }) as u64
    }

    /// The replicated value of `maxmemory-policy`.
    #[must_use]
    pub fn policy(&self) -> EvictionPolicy {
        self.settings.policy
    }

    /// Whether the leader was short of memory when it sent the last batch.
    #[must_use]
    pub fn memory_is_short(&self) -> bool {
        self.memory_short
    }

    /// The replicated value of `min-replicas-to-write`.
    #[must_use]
    pub fn replicas_to_write(&self) -> usize {
        self.settings.replicas_to_write
    }

    /// Evicts a key. Every replica does this at the same log position. Returns false if the key does not
    /// exist or must stay.
    pub(crate) fn evict(&mut self, db: usize, key: &[u8]) -> bool {
        if is_injected(Bug::EvictionDecidedLocally)
            && self.record(db, key).is_some_and(|record| self.access.idle_s(record.stamp.access_bits()) == 0)
        {
            return false;
        }
        if self.txn_locks.is_locked(key) || !self.writes_key(key) {
            return false;
        }
        // The key may have become a lock since it was chosen. Cluster versions without locks also evict
        // streams with groups.
        let is_evictable =
            self.record(db, key).is_some_and(|record| !self.level().supports_once || is_evictable(&record));
        let is_gone = is_evictable && self.remove(db, self.hash(key), key);
        if is_gone {
            self.end_lease(db, key);
            self.counters.evicted();
            self.events.event(NotifyFlags::EVICTED, "evicted", db, key);
        }
        is_gone
    }

    /// Whether the eviction of a key depends on its use in the other regions (R172).
    #[must_use]
    pub fn asks_before_evicting(&self) -> bool {
        self.policy().tracks_access()
            && self
                .regions()
                .is_some_and(|regions| regions.exchanges() && regions.asked_members().next().is_some())
            && !is_injected(Bug::EvictsWithoutAsking)
    }

    /// How little this node uses a key, for a region with an LRU or an LFU policy: the higher, the less.
    #[must_use]
    pub fn score_for_region(&self, db: usize, key: &[u8], is_lfu: bool) -> u64 {
        let Some(record) = self.record(db, key) else { return u32::MAX.into() };
        let bits = record.stamp.access_bits();
        match (is_lfu, self.settings.policy.is_lfu()) {
            (false, true) => self.access.idle_minutes(bits) * 60,
            (true, false) if self.access.idle_s(bits) < 60 => u64::from(u8::MAX - LFU_INIT_VAL - 1),
            (true, false) => u8::MAX.into(),
            _ => self.eviction_score(record),
        }
    }

    /// Takes over the score of a key from another region, if that region uses the key more. Returns whether
    /// it does.
    pub fn adopt_score(&self, db: usize, key: &[u8], score: u64) -> bool {
        let record = self.record(db, key).filter(|record| score < self.eviction_score(record));
        let bits = match self.settings.policy.is_lfu() {
            true => self.access.with_minute(u8::MAX - score.min(u8::MAX.into()) as u8),
            false => self.access.bits_for_idle(score),
        };
        record.inspect(|record| record.stamp.set_access_bits(bits)).is_some()
    }

    /// The key with the highest score is evicted first.
    fn eviction_score(&self, record: &Record) -> u64 {
        let access_bits = record.stamp.access_bits();
        match self.settings.policy.is_lfu() {
            true => u64::from(u8::MAX - self.access.frequency(&self.settings, access_bits)),
            false => self.access.idle_s(access_bits),
        }
    }

    pub(crate) fn record(&self, db: usize, key: &[u8]) -> Option<&Record> {
        self.databases.get(db)?.table.get(self.hash(key), key)
    }
}
