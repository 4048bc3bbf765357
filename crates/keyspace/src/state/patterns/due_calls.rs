//! Due jobs that need a cross-shard transaction, in round-robin order of users and queues. They are not
//! replicated state.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use super::timers::DbKey;

/// The most jobs that are queued for one user. Beyond it, each further queue still gets one job.
pub(crate) const USER_CALLS_MAX: usize = 10_000;

/// A map whose entries are served round-robin.
#[derive(Debug)]
pub(crate) struct RoundRobin<K, V> {
    pub(crate) entries: BTreeMap<K, V>,
    last: Option<K>,
}

impl<K, V> Default for RoundRobin<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), last: None }
    }
}

impl<K: Ord + Clone, V> RoundRobin<K, V> {
    /// Removes the entry whose turn it is. If it is inserted again, all others come first.
    fn pop(&mut self) -> Option<(K, V)> {
        let behind =
            self.last.as_ref().and_then(|last| self.entries.range((Excluded(last), Unbounded)).next());
        let key = behind.or(self.entries.first_key_value())?.0.clone();
        let entry = self.entries.remove_entry(&key);
        self.last = Some(key);
        entry
    }
}

/// The jobs of one user.
#[derive(Debug, Default)]
pub(crate) struct UserJobs {
    /// Maps a queue and a job number to the time until which the job was postponed.
    queues: RoundRobin<DbKey, RoundRobin<u64, u64>>,
    count: usize,
}

/// The postponed jobs of a shard, by user.
#[derive(Debug, Default)]
pub(crate) struct DueCalls {
    pub(crate) users: RoundRobin<u64, UserJobs>,
}

impl DueCalls {
    pub(crate) fn insert(&mut self, user: u64, queue: DbKey, number: u64, due_ms: u64) {
        let own = self.users.entries.entry(user).or_default();
        let jobs = &mut own.queues.entries.entry(queue).or_default().entries;
        if own.count < USER_CALLS_MAX || jobs.is_empty() || jobs.contains_key(&number) {
            own.count += usize::from(jobs.insert(number, due_ms).is_none());
        }
    }

    /// The queue, the number and the time of the next job.
    pub(crate) fn pop(&mut self) -> Option<(DbKey, u64, u64)> {
        let (user, mut own) = self.users.pop()?;
        let (queue, mut jobs) = own.queues.pop()?;
        let (number, due_ms) = jobs.pop()?;
        own.count -= 1;
        if !jobs.entries.is_empty() {
            own.queues.entries.insert(queue.clone(), jobs);
        }
        if own.count > 0 {
            self.users.entries.insert(user, own);
        }
        Some((queue, number, due_ms))
    }
}
