//! Firing the timers of queues and streams: serving blocked workers, and executing the commands of due jobs.

use quorate_data::types::queue::{Queue, QueueTime};
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::jobs::CHANGES_MAX;
use crate::state::keyspace::Keyspace;
use crate::state::patterns::timers::{AT_ONCE, DbKey};

/// The most queues examined for statistics at once, because the work delays clients.
const EXAMINED_MAX: usize = 1000;

/// The statistics of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueStats {
    /// The number of its database.
    pub db: usize,
    /// Its key, or only the start: see [`Self::whole_key`].
    pub key: Vec<u8>,
    /// The numbers of jobs that are due, delayed, claimed, dead-lettered, and stuck in compensation.
    pub jobs: [usize; 5],
    /// How long the oldest due job has been due, in milliseconds.
    pub oldest_ms: u64,
}

impl QueueStats {
    /// Longer keys are not copied, because the statistics are taken on the event loop.
    const KEY_BYTES_MAX: usize = 16 << 10;

    /// Its key, unless that is too long.
    #[must_use]
    pub fn whole_key(&self) -> Option<&[u8]> {
        (self.key.len() <= Self::KEY_BYTES_MAX).then_some(&self.key)
    }
}

/// The status of a job.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum JobStatus {
    /// It is waiting or claimed.
    Open,
    /// It no longer exists.
    Done,
    /// It has failed permanently, for this reason.
    Failed(Vec<u8>),
}

impl Keyspace {
    /// The number and payload of the last job with this name, unless that job has finished.
    #[must_use]
    pub fn last_job(&self, db: usize, key: &[u8], name: &[u8]) -> Option<(u64, &[u8])> {
        let queue = self.queue(db, key)?;
        let job = queue.job(*queue.resolve_id(name).last()?).filter(|job| !job.is_finished())?;
        Some((job.number, &job.task.text))
    }

    /// The status of the job with this number.
    #[must_use]
    pub fn job_status(&self, db: usize, key: &[u8], number: u64) -> JobStatus {
        match self.queue(db, key).and_then(|queue| queue.job(number)) {
            None => JobStatus::Done,
            Some(job) if job.is_finished() && job.result.is_some() => JobStatus::Done,
            Some(job) if job.is_finished() => JobStatus::Failed(job.reason.to_vec()),
            Some(_) => JobStatus::Open,
        }
    }

    /// The statistics at `now_ms` of the next queues after `cursor`, which it advances. The cursor is `None`
    /// at the start and at the end.
    pub fn next_queues(&self, cursor: &mut Option<(usize, Box<[u8]>)>, now_ms: u64) -> Vec<QueueStats> {
        let now = QueueTime { ms: now_ms.max(self.time_ms()), grace_ms: 0 };
        let figures = |(db, key): &DbKey| {
            let queue = self.queue(*db, key)?;
            let oldest_ms = queue.oldest_due(now).map_or(0, |due| now.ms - due);
            let key = key[..key.len().min(QueueStats::KEY_BYTES_MAX + 1)].to_vec();
            Some(QueueStats { db: *db, key, jobs: queue.counts(now), oldest_ms })
        };
        let places = Vec::from_iter(self.timers.keys_after(cursor.take()).take(EXAMINED_MAX));
        *cursor = places.get(EXAMINED_MAX - 1).copied().cloned();
        places.into_iter().filter_map(figures).collect()
    }

    /// The numbers of locks, cache leases and ONCE sessions, each with its label.
    #[must_use]
    pub fn claim_counts(&self) -> [(&'static str, usize); 3] {
        let locks = self.databases.iter().map(|database| database.locks).sum();
        [("lock", locks), ("lease", self.meta.leases.len()), ("session", self.meta.sessions.len())]
    }

    pub(crate) fn queue(&self, db: usize, key: &[u8]) -> Option<&Queue> {
        match &self.live(db, self.hash(key), key)?.value {
            Value::Queue(queue) => Some(queue),
            _ => None,
        }
    }

    /// Recomputes the timers of the queues and streams that have changed.
    pub(crate) fn update_timers(&mut self) {
        if self.level().owns_jobs {
            self.timers.on_users_changed(self.users_changes());
        }
        if !self.timers.have_changed() {
            return;
        }
        let now = self.queue_time();
        self.timers.owners.added.clear();
        for place in self.timers.take_uncounted() {
            self.count_jobs(&place);
        }
        for place in self.timers.take_changed() {
            self.count_jobs(&place);
            let (db, key) = (place.0, &*place.1);
            let at_ms = match self.live(db, self.hash(key), key).map(|record| &record.value) {
                Some(Value::Queue(_)) if !self.is_home_of(key) => Some(None),
                Some(Value::Queue(queue)) if self.lags_behind_users(queue) => Some(Some(AT_ONCE)),
                Some(Value::Queue(queue)) => {
                    Some(self.next_wake_up(db, key, now).into_iter().chain(queue.next_timer(now)).min())
                }
                Some(Value::Stream(_)) => self.next_wake_up(db, key, now).map(Some),
                _ => None,
            };
            let is_locked = self.txn_locks.is_locked(key) && !is_injected(Bug::LockedKeyExpires);
            self.timers.set(place, at_ms, is_locked);
        }
    }

    /// An expired queue counts until it is freed, because nothing happens at the moment of its expiry.
    fn count_jobs(&mut self, place: &DbKey) {
        let record = self.databases[place.0].table.get(self.hash(&place.1), &place.1);
        let owners = match record.map(|record| &record.value) {
            Some(Value::Queue(queue)) => queue.owners().collect(),
            _ => Vec::new(),
        };
        self.timers.owners.set(place, owners);
    }

    /// The first time after `since` at which a key has something new for a blocked QPOP or XREADGROUP CLAIM.
    fn next_wake_up(&self, db: usize, key: &[u8], since: QueueTime) -> Option<u64> {
        match &self.live(db, self.hash(key), key)?.value {
            Value::Queue(queue) => queue.next_event(since).filter(|_| self.blocked.any_on_jobs(db, key)),
            Value::Stream(stream) => {
                let claims = self.blocked.claims_at(db, key);
                claims.filter_map(|(group, ms)| stream.group(group)?.next_idle(ms, since.ms)).min()
            }
            _ => None,
        }
    }

    /// Marks a key as ready if the timer of one of its blocked clients has fired since `before`.
    fn wake_up(&mut self, (db, key): &DbKey, before: QueueTime) {
        if self.next_wake_up(*db, key, before).is_some_and(|at_ms| at_ms <= self.time_ms()) {
            self.blocked.signal(*db, key, false);
        }
    }

    /// Fires the timers that have become due since `before`.
    pub(crate) fn fire_timers(&mut self, before: QueueTime, seed: u64) {
        // Nearly always there is nothing to do.
        if self.timers.first().is_none_or(|ms| ms > self.time_ms()) || self.timers_suspended() {
            return;
        }
        let now = self.queue_time();
        if !self.level().schedules_jobs_fairly {
            return self.fire_in_name_order(before, now, seed);
        }
        let (due, mut room) = (self.timers.due(now.ms), CHANGES_MAX);
        for place @ (db, key) in &due {
            self.wake_up(place, before);
            if self.timers.is_due_at_once(place) {
                self.begin_command();
                self.apply_user_changes(*db, key, &mut room);
                self.end_command();
            }
            if self
                .queue(*db, key)
                .and_then(|queue| queue.next_expiry(now))
                .is_some_and(|at_ms| at_ms <= now.ms)
            {
                self.change_queue(*db, key, |queue| queue.advance_to(now));
            }
        }
        self.call_due_jobs(due.iter().collect(), now, seed);
        due.iter().for_each(|(db, key)| self.timers.changed(*db, key));
    }

    /// The same at cluster version 6.
    fn fire_in_name_order(&mut self, before: QueueTime, now: QueueTime, seed: u64) {
        let mut calls = 0;
        for place @ (db, key) in &self.timers.due(now.ms) {
            self.timers.changed(*db, key);
            let Some(queue) = self.queue(*db, key) else {
                // It is a stream with idle pending entries to claim.
                self.blocked.signal(*db, key, false);
                continue;
            };
            let is_due = |event: Option<u64>| event.is_some_and(|event_ms| event_ms <= now.ms);
            let (has_event, has_work) = (is_due(queue.next_event(before)), is_due(queue.next_timer(now)));
            if has_event {
                self.blocked.signal(*db, key, false);
            }
            if has_work {
                self.change_queue(*db, key, |queue| queue.advance_to(now));
            }
            self.call_without_budget(place, now, seed, &mut calls);
        }
    }

    fn keeps_timers(&self) -> bool {
        self.level().keeps_timers && !is_injected(Bug::TimerLostUnderLock)
    }

    /// Fires the timers that expired while a lock [stopped all of them](Self::timers_suspended).
    pub(crate) fn resume_timers(&mut self) {
        if !self.keeps_timers() {
            return;
        }
        let now = self.queue_time();
        self.timers.resume(now.ms);
        // The timers cannot be relied on here: a replica that was restored under the lock has none in the
        // past.
        for (db, key) in self.blocked.keys_with_timers() {
            let is_ready = match self.live(db, self.hash(&key), &key).map(|record| &record.value) {
                Some(Value::Queue(queue)) => queue.available(None, now) > 0,
                Some(Value::Stream(stream)) => self.blocked.claims_at(db, &key).any(|(group, ms)| {
                    stream
                        .group(group)
                        .is_some_and(|group| stream.idle_entries(group, ms, now.ms).next().is_some())
                }),
                _ => false,
            };
            if is_ready {
                self.blocked.signal(db, &key, false);
            }
        }
    }

    /// Fires the timers that the steps of a cross-shard transaction have skipped. The steps can advance the
    /// time of the shard in the middle of an entry, and they can end the change data capture whose locked
    /// stream had stopped all timers.
    pub(crate) fn fire_skipped_timers(&mut self, before: QueueTime, was_suspended: bool) {
        if !self.keeps_timers() || self.timers_suspended() {
            return;
        }
        if was_suspended {
            return self.resume_timers();
        }
        if self.time_ms() > before.ms {
            let mut places = self.timers.due(self.time_ms());
            places.extend(self.timers.all_changed().iter().cloned());
            // The release of a key wakes its own blocked clients.
            places.retain(|(_, key)| !self.txn_locks.is_locked(key));
            for place in &places {
                self.wake_up(place, before);
                self.timers.changed(place.0, &place.1);
            }
        }
    }

    pub(crate) fn change_queue(&mut self, db: usize, key: &[u8], change: impl FnOnce(&mut Queue)) {
        self.begin_command();
        if let Some(Value::Queue(queue)) = self.modify(db, self.hash(key), key) {
            change(queue);
        }
        self.end_command();
    }
}
