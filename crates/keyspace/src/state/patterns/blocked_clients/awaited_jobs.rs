//! Finds the clients in QWAIT whose jobs may have an outcome, without looking up all awaited jobs (R216).
//!
//! After a check of a queue, no remaining client has an outcome. The next check compares the queue with a
//! clone from the last one, the *baseline*, and looks up only the IDs of the jobs that differ. That covers
//! every way to change a queue. All of this is derived: a replica without a baseline looks up all IDs, and
//! serves the same clients.

use std::collections::{BTreeMap, BTreeSet};

use quorate_data::types::queue::Queue;
use quorate_inject::{Bug, is_injected};
use xxhash_rust::xxh3::xxh3_64;

use super::{BlockedClient, BlockedClients, BlockedOn, KeyId};

/// For up to this many IDs, a queue gets no baseline. A baseline makes the next change copy some nodes, which
/// costs more than the lookups.
const FEW_IDS: usize = 16;

/// The index of the awaited jobs of all queues.
#[derive(Debug, Default)]
pub(super) struct AwaitedJobs {
    /// (queue, [fingerprint](fingerprints), client, position among the client's IDs)
    ids: BTreeSet<(KeyId, u64, u64, usize)>,
    /// Clients that may have an outcome although their jobs equal those of the baseline: new ones, and those
    /// that a lock has held back.
    unchecked: BTreeSet<(KeyId, u64)>,
    /// Each queue at its last check, with the cluster version, which decides what an ID means.
    baselines: BTreeMap<KeyId, (u16, Box<Queue>)>,
}

/// The result of checking the clients of one queue.
#[derive(Debug)]
pub(crate) struct OutcomeCheck {
    key: KeyId,
    /// The numbers of the clients that have an outcome.
    due: BTreeSet<u64>,
    baseline: Option<(u16, Box<Queue>)>,
}

/// An ID is indexed as the name of a job, and as its number if it can be one. A collision only causes a
/// needless lookup.
pub(super) fn fingerprints(id: &[u8]) -> impl Iterator<Item = u64> {
    std::iter::once(xxh3_64(id)).chain(Queue::number_in_id(id))
}

impl AwaitedJobs {
    fn entries(
        key: KeyId,
        number: u64,
        client: &BlockedClient,
    ) -> impl Iterator<Item = (KeyId, u64, u64, usize)> {
        let ids = client.awaited_ids().iter().enumerate();
        ids.flat_map(move |(position, id)| {
            fingerprints(id).map(move |fingerprint| (key, fingerprint, number, position))
        })
    }

    pub(super) fn insert(&mut self, key: KeyId, number: u64, client: &BlockedClient) {
        self.ids.extend(Self::entries(key, number, client));
        // Its job may be added and removed between two checks, and then differs from no baseline.
        if !is_injected(Bug::NewWaiterUnchecked) {
            self.unchecked.insert((key, number));
        }
    }

    pub(super) fn remove(&mut self, key: KeyId, number: u64, client: &BlockedClient) {
        for entry in Self::entries(key, number, client) {
            self.ids.remove(&entry);
        }
        self.unchecked.remove(&(key, number));
    }

    pub(super) fn forget_baseline(&mut self, key: KeyId) {
        self.baselines.remove(&key);
    }

    fn unchecked_at(&self, key: KeyId) -> impl Iterator<Item = u64> {
        self.unchecked.range((key, 0)..=(key, u64::MAX)).map(|(_, number)| *number)
    }

    /// The client and the position of each ID that may stand for a job that differs between two versions of a
    /// queue.
    fn changed_ids(&self, key: KeyId, old: &Queue, new: &Queue) -> impl Iterator<Item = (u64, usize)> {
        let mut changed = BTreeSet::new();
        for number in new.changed_jobs(old) {
            changed.insert(number);
            changed.extend(
                [old, new].iter().filter_map(|queue| queue.job(number)).map(|job| xxh3_64(&job.name)),
            );
        }

        let entries = changed.into_iter().flat_map(move |fingerprint| {
            self.ids.range((key, fingerprint, 0, 0)..=(key, fingerprint, u64::MAX, usize::MAX))
        });
        entries.map(|&(_, _, number, position)| (number, position))
    }
}

impl BlockedClients {
    /// Finds the clients in QWAIT on a key that have an outcome. `None` if the key has no such clients.
    pub(crate) fn check_outcomes(
        &self,
        (db, key): (usize, &[u8]),
        queue: Option<&Queue>,
        level: u16,
        has_outcome: impl Fn(&[u8]) -> bool,
    ) -> Option<OutcomeCheck> {
        let waiters = self.waiters_at(db, key).filter(|waiters| waiters.has(BlockedOn::Outcome))?;
        let (key, index) = (waiters.id, &self.awaited_jobs);
        let ids_of = |number: u64| self.by_number[&number].awaited_ids();
        let is_due = |number: &u64| ids_of(*number).iter().any(|id| has_outcome(id));

        let baseline = index.baselines.get(&key).filter(|(then, _)| *then == level);
        let (due, has_many_ids) = if let (Some((_, old)), Some(new)) = (baseline, queue) {
            let changed = index.changed_ids(key, old, new);
            let finished = changed.filter(|(number, position)| has_outcome(&ids_of(*number)[*position]));
            (finished.map(|(number, _)| number).chain(index.unchecked_at(key).filter(is_due)).collect(), true)
        } else {
            let all = || self.numbers_from(key, BlockedOn::Outcome, 0);
            (all().filter(is_due).collect(), all().flat_map(ids_of).nth(FEW_IDS).is_some())
        };

        let baseline = queue.filter(|_| has_many_ids && !is_injected(Bug::AllAwaitedJobsChecked));
        Some(OutcomeCheck { key, due, baseline: baseline.map(|queue| (level, Box::new(queue.clone()))) })
    }

    /// Makes a check the starting point of the next one. Returns the numbers of the clients to serve, in
    /// arrival order.
    pub(crate) fn finish_check(&mut self, check: OutcomeCheck) -> BTreeSet<u64> {
        let OutcomeCheck { key, due, baseline } = check;
        let index = &mut self.awaited_jobs;

        for number in Vec::from_iter(index.unchecked_at(key)) {
            index.unchecked.remove(&(key, number));
        }
        // A lock may keep these from being served.
        index.unchecked.extend(due.iter().map(|number| (key, *number)));

        index.forget_baseline(key);
        index.baselines.extend(baseline.map(|baseline| (key, baseline)));
        due
    }

    /// Called when a queue is deleted or replaced. Its baseline would keep it from being freed in slices, and
    /// shares nothing with the next.
    pub(crate) fn forget_baseline(&mut self, db: usize, key: &[u8]) {
        if let Some(key) = self.waiters_at(db, key).map(|waiters| waiters.id) {
            self.awaited_jobs.forget_baseline(key);
        }
    }
}
