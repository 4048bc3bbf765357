//! What happens in queues and streams because its time has come: workers who wait are served, and commands that belong to a job are
//! carried out.

use quorate_data::{
    types::queue::{Now, Queue},
    value::Value,
};
use quorate_planted::{Bug, is_planted};

use crate::{
    entry::jobs::CHANGES_MAX,
    state::{
        alarms::{AT_ONCE, Place},
        keyspace::Keyspace,
    },
};

/// Queues that are looked at for figures: that takes time from clients.
const LOOKED_AT_MAX: usize = 1000;

/// What there is of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueFigures {
    /// Number of its database.
    pub db: usize,
    /// Its key.
    pub key: Vec<u8>,
    /// Jobs that wait, wait for their time, are taken, were given up, and cannot be undone for now.
    pub jobs: [usize; 5],
    /// For how long the oldest one has been due, in milliseconds.
    pub oldest_ms: u64,
}

/// What has become of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It waits, or somebody does it.
    Open,
    /// It is there no more.
    Done,
    /// It can never be done, for this reason.
    Refused(Vec<u8>),
}

impl Keyspace {
    /// The last job of a name that is not over: its number, and its text.
    #[must_use]
    pub fn last_job(&self, db: usize, key: &[u8], name: &[u8]) -> Option<(u64, &[u8])> {
        let queue = self.queue(db, key)?;
        let job = queue.job(*queue.named(name).last()?).filter(|job| !job.is_over())?;
        Some((job.number, &job.task.text))
    }

    /// What has become of a job of this number.
    #[must_use]
    pub fn fate_of_job(&self, db: usize, key: &[u8], number: u64) -> Fate {
        match self.queue(db, key).and_then(|queue| queue.job(number)) {
            None => Fate::Done,
            Some(job) if job.is_over() => Fate::Refused(job.reason.to_vec()),
            Some(_) => Fate::Open,
        }
    }

    /// The queues with the most jobs among the first thousand, at `now_ms`.
    #[must_use]
    pub fn queues(&self, most: usize, now_ms: u64) -> Vec<QueueFigures> {
        let now = Now { ms: now_ms.max(self.time_ms()), grace_ms: 0 };
        let figures = |(db, key): &(usize, Box<[u8]>)| {
            let queue = self.queue(*db, key)?;
            let oldest_ms = queue.oldest_due(now).map_or(0, |due| now.ms - due);
            Some(QueueFigures { db: *db, key: key.to_vec(), jobs: queue.counts(now), oldest_ms })
        };
        let mut queues: Vec<_> = self.alarms.places().take(LOOKED_AT_MAX).filter_map(figures).collect();
        queues.sort_by_key(|queue| std::cmp::Reverse(queue.jobs.iter().sum::<usize>()));
        queues.truncate(most);
        queues
    }

    /// How many there are of each kind of claim that is no job: locks, leases of caches, sessions of ONCE.
    #[must_use]
    pub fn claims(&self) -> [(&'static str, usize); 3] {
        let locks = self.databases.iter().map(|database| database.locks).sum();
        [("lock", locks), ("lease", self.meta.leases.len()), ("session", self.meta.sessions.len())]
    }

    pub(super) fn queue(&self, db: usize, key: &[u8]) -> Option<&Queue> {
        match &self.live(db, self.hash(key), key)?.value {
            Value::Queue(queue) => Some(queue),
            _ => None,
        }
    }

    /// Notes when the queues that have changed want to be looked at.
    pub(crate) fn set_alarms(&mut self) {
        if self.level().owns_jobs {
            self.alarms.follow_users(self.users_changes());
        }
        if !self.alarms.have_changed() {
            return;
        }
        let now = self.queue_time();
        self.alarms.owners.added.clear();
        for place in self.alarms.take_uncounted() {
            self.count_jobs(&place);
        }
        for place in self.alarms.take_changed() {
            self.count_jobs(&place);
            let (db, key) = (place.0, &*place.1);
            let at_ms = match self.live(db, self.hash(key), key).map(|record| &record.value) {
                Some(Value::Queue(queue)) if self.lags_behind_users(queue) => Some(Some(AT_ONCE)),
                Some(Value::Queue(queue)) => {
                    Some(self.next_wake_up(db, key, now).into_iter().chain(queue.alarm(now)).min())
                }
                Some(Value::Stream(_)) => self.next_wake_up(db, key, now).map(Some),
                _ => None,
            };
            let is_held = self.holds.has(key) && !is_planted(Bug::HeldKeyExpires);
            self.alarms.set(place, at_ms, is_held);
        }
    }

    /// An expired queue counts until it is freed: nothing notes the moment at which it expires.
    fn count_jobs(&mut self, place: &Place) {
        let record = self.databases[place.0].table.get(self.hash(&place.1), &place.1);
        let owners = match record.map(|record| &record.value) {
            Some(Value::Queue(queue)) => queue.owners().collect(),
            _ => Vec::new(),
        };
        self.alarms.owners.set(place, owners);
    }

    /// The first time after `since` at which a key has something new for a blocked QPOP or XREADGROUP CLAIM.
    fn next_wake_up(&self, db: usize, key: &[u8], since: Now) -> Option<u64> {
        match &self.live(db, self.hash(key), key)?.value {
            Value::Queue(queue) => queue.next_event(since).filter(|_| self.waiters.want_jobs(db, key)),
            Value::Stream(stream) => {
                let claims = self.waiters.claims_at(db, key);
                claims.filter_map(|(group, ms)| stream.group(group)?.next_idle(ms, since.ms)).min()
            }
            _ => None,
        }
    }

    /// Has the blocked commands of a key tried if one of their timers has expired since `before`.
    fn wake_up(&mut self, (db, key): &Place, before: Now) {
        if self.next_wake_up(*db, key, before).is_some_and(|at_ms| at_ms <= self.time_ms()) {
            self.waiters.signal(*db, key, false);
        }
    }

    /// Looks at the queues whose time has come since `before`.
    pub(crate) fn tend_queues(&mut self, before: Now, seed: u64) {
        // Nearly always there is nothing to do.
        if self.alarms.first().is_none_or(|ms| ms > self.time_ms()) || self.stands_still() {
            return;
        }
        let now = self.queue_time();
        if !self.level().schedules_jobs_fairly {
            return self.tend_in_name_order(before, now, seed);
        }
        let (due, mut room) = (self.alarms.due(now.ms), CHANGES_MAX);
        for place @ (db, key) in &due {
            self.wake_up(place, before);
            if self.alarms.is_due_at_once(place) {
                self.begin_command();
                self.follow_users(*db, key, &mut room);
                self.end_command();
            }
            if self
                .queue(*db, key)
                .and_then(|queue| queue.next_expiry(now))
                .is_some_and(|at_ms| at_ms <= now.ms)
            {
                self.change_queue(*db, key, |queue| queue.bring_up_to_date(now));
            }
        }
        self.call_due_jobs(due.iter().collect(), now, seed);
        due.iter().for_each(|(db, key)| self.alarms.changed(*db, key));
    }

    /// The same at cluster version 6.
    fn tend_in_name_order(&mut self, before: Now, now: Now, seed: u64) {
        let mut calls = 0;
        for place @ (db, key) in &self.alarms.due(now.ms) {
            self.alarms.changed(*db, key);
            let Some(queue) = self.queue(*db, key) else {
                // A stream: others have had something for too long.
                self.waiters.signal(*db, key, false);
                continue;
            };
            let is_due = |event: Option<u64>| event.is_some_and(|event_ms| event_ms <= now.ms);
            let (has_news, has_work) = (is_due(queue.next_event(before)), is_due(queue.alarm(now)));
            if has_news {
                self.waiters.signal(*db, key, false);
            }
            if has_work {
                self.change_queue(*db, key, |queue| queue.bring_up_to_date(now));
            }
            self.call_without_budget(place, now, seed, &mut calls);
        }
    }

    fn keeps_timers(&self) -> bool {
        self.level().keeps_timers && !is_planted(Bug::TimerLostUnderLock)
    }

    /// Fires the timers that expired while a lock [stopped all of them](Self::stands_still).
    pub(crate) fn resume_timers(&mut self) {
        if !self.keeps_timers() {
            return;
        }
        let now = self.queue_time();
        self.alarms.release(now.ms);
        // Alarms do not tell: a replica that was restored under the lock has none for the past.
        for (db, key) in self.waiters.keys_with_timers() {
            let is_ready = match self.live(db, self.hash(&key), &key).map(|record| &record.value) {
                Some(Value::Queue(queue)) => queue.available(None, now) > 0,
                Some(Value::Stream(stream)) => self.waiters.claims_at(db, &key).any(|(group, ms)| {
                    stream
                        .group(group)
                        .is_some_and(|group| stream.idle_entries(group, ms, now.ms).next().is_some())
                }),
                _ => false,
            };
            if is_ready {
                self.waiters.signal(db, &key, false);
            }
        }
    }

    /// Fires the timers that the steps of a cross-shard transaction have skipped. The steps can advance the time of the shard in the middle
    /// of an entry, and they can end the change data capture whose locked stream had stopped all timers.
    pub(crate) fn fire_skipped_timers(&mut self, before: Now, stood_still: bool) {
        if !self.keeps_timers() || self.stands_still() {
            return;
        }
        if stood_still {
            return self.resume_timers();
        }
        if self.time_ms() > before.ms {
            let mut places = self.alarms.due(self.time_ms());
            places.extend(self.alarms.all_changed().iter().cloned());
            // The release of a key wakes its own blocked commands.
            places.retain(|(_, key)| !self.holds.has(key));
            for place in &places {
                self.wake_up(place, before);
                self.alarms.changed(place.0, &place.1);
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
