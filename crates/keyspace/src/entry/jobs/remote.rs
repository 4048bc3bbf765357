//! Due jobs whose commands need other shards, or keys that are locked. The leader of the shard executes them one after the other, each in a
//! cross-shard transaction. Users take turns, and so do the queues of a user.
//!
//! This is no part of the state: a job that is dropped here is due again a second later.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use crate::state::{alarms::Place, keyspace::Keyspace};

/// So many jobs of one user are noted. Beyond that, each further queue gets one.
const USER_CALLS_MAX: usize = 10_000;

/// A command line, with its database, that executes the command of a job over several shards.
pub type DueCall = (usize, Vec<Vec<u8>>);

/// A map whose entries take turns.
#[derive(Debug)]
struct RoundRobin<K, V> {
    entries: BTreeMap<K, V>,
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
struct OfUser {
    /// By queue and number: until when the job was postponed.
    queues: RoundRobin<Place, RoundRobin<u64, u64>>,
    count: usize,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct DueCalls {
    users: RoundRobin<u64, OfUser>,
}

impl DueCalls {
    pub(super) fn insert(&mut self, user: u64, queue: Place, number: u64, due_ms: u64) {
        let own = self.users.entries.entry(user).or_default();
        let jobs = &mut own.queues.entries.entry(queue).or_default().entries;
        if own.count < USER_CALLS_MAX || jobs.is_empty() || jobs.contains_key(&number) {
            own.count += usize::from(jobs.insert(number, due_ms).is_none());
        }
    }

    /// The queue, the number and the time of the next job.
    fn pop(&mut self) -> Option<(Place, u64, u64)> {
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

impl Keyspace {
    /// The next job whose command this shard cannot execute alone, or not now.
    pub fn take_due_call(&mut self) -> Option<DueCall> {
        let ((db, key), number, due_ms) = self.due_calls.pop()?;
        let mut line =
            vec![b"\0call".to_vec(), key.to_vec(), number.to_string().into(), due_ms.to_string().into()];
        // A transaction loads the ONCE sessions that its command line names.
        let job = self.queue(db, &key).and_then(|queue| queue.job(number));
        let words = job.map(|job| self.words_of_job(&job.task.text)).unwrap_or_default();
        if words.first().is_some_and(|name| name.eq_ignore_ascii_case(b"ONCE")) {
            line.extend(words);
        }
        Some((db, line))
    }

    /// Whether there is one.
    #[must_use]
    pub fn has_due_calls(&self) -> bool {
        !self.due_calls.users.entries.is_empty()
    }
}
