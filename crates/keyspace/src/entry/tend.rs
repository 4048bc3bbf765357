//! What happens in queues and streams because its time has come: workers who wait are served, and commands that belong to a job are
//! carried out.

use std::sync::atomic::Ordering::Relaxed;

use quorate_data::{
    random::Random,
    types::queue::{Called, Job, Now, Queue},
    value::Value,
};
use quorate_planted::{Bug, is_planted};
use quorate_resp::{Protocol, words};

use crate::{command::reply::Reply, entry::stop::Way, state::keyspace::Keyspace};

/// Commands of jobs that one entry carries out.
const CALLS_MAX: u64 = 1000;

/// So many jobs are noted whose commands need other shards; further ones when they are due again.
const DUE_CALLS_MAX: usize = 10_000;

/// A command line, with its database, that carries out the command of a job over several shards.
pub type DueCall = (usize, [Vec<u8>; 4]);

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

    fn queue(&self, db: usize, key: &[u8]) -> Option<&Queue> {
        match &self.live(db, self.hash(key), key)?.value {
            Value::Queue(queue) => Some(queue),
            _ => None,
        }
    }

    /// Notes when the queues that have changed want to be looked at.
    pub(crate) fn set_alarms(&mut self) {
        if !self.alarms.have_changed() {
            return;
        }
        let now = self.queue_time();
        for (db, key) in self.alarms.take_changed() {
            let at_ms = match self.live(db, self.hash(&key), &key).map(|record| &record.value) {
                Some(Value::Queue(queue)) => {
                    let event = queue.next_event(now).filter(|_| self.waiters.want_jobs(db, &key));
                    Some(event.into_iter().chain(queue.alarm(now)).min())
                }
                Some(Value::Stream(stream)) => {
                    let claims = self.waiters.claims_at(db, &key);
                    claims
                        .filter_map(|(group, ms)| stream.group(group)?.next_idle(ms, now.ms))
                        .min()
                        .map(Some)
                }
                _ => None,
            };
            let is_held = self.holds.has(&key) && !is_planted(Bug::HeldKeyExpires);
            self.alarms.set((db, key), at_ms, is_held);
        }
    }

    /// Looks at the queues whose time has come since `before`.
    pub(crate) fn tend_queues(&mut self, before: Now, seed: u64) {
        // Nearly always there is nothing to do.
        if self.alarms.first().is_none_or(|ms| ms > self.time_ms()) || self.stands_still() {
            return;
        }
        let now = self.queue_time();
        let mut calls = 0;
        for (db, key) in self.alarms.due(now.ms) {
            self.alarms.changed(db, &key);
            let Some(queue) = self.queue(db, &key) else {
                // A stream: others have had something for too long.
                self.waiters.signal(db, &key, false);
                continue;
            };
            let is_due = |event: Option<u64>| event.is_some_and(|event_ms| event_ms <= now.ms);
            let (has_news, has_work) = (is_due(queue.next_event(before)), is_due(queue.alarm(now)));
            if has_news {
                self.waiters.signal(db, &key, false);
            }
            if has_work {
                self.change_queue(db, &key, |queue| queue.bring_up_to_date(now));
            }
            while calls < CALLS_MAX
                && let Some(job) = self.queue(db, &key).and_then(|queue| queue.due_call(now)).cloned()
            {
                calls += 1;
                let called = self.call(db, &job, Random::for_command(seed, u64::MAX / 2 + calls, 0));
                let is_noted = matches!(called, Called::Elsewhere);
                self.change_queue(db, &key, |queue| queue.called(job.number, now.ms, called));
                if is_noted && let Some(job) = self.queue(db, &key).and_then(|queue| queue.job(job.number)) {
                    self.due_calls.insert((db, key.clone(), job.number), job.due_ms);
                    if self.due_calls.len() > DUE_CALLS_MAX {
                        self.due_calls.pop_last();
                    }
                }
            }
        }
    }

    /// The next job whose command this shard cannot carry out alone, or not now.
    pub fn take_due_call(&mut self) -> Option<DueCall> {
        let ((db, key, number), due_ms) = self.due_calls.pop_first()?;
        Some((db, [b"\0call".to_vec(), key.into(), number.to_string().into(), due_ms.to_string().into()]))
    }

    /// Whether there is one.
    #[must_use]
    pub fn has_due_calls(&self) -> bool {
        !self.due_calls.is_empty()
    }

    /// Carries out its command, unless something has happened to the job since.
    pub(crate) fn call_put_off(
        &mut self,
        db: usize,
        key: &[u8],
        (number, due_ms): (u64, u64),
        seed: u64,
    ) -> Option<Called> {
        let job = self.queue(db, key).filter(|queue| !queue.settings().is_paused)?.job(number)?.clone();
        (job.due_ms == due_ms && !job.is_over() && job.task.caller.is_some())
            .then(|| self.call(db, &job, seed))
    }

    pub(crate) fn change_queue(&mut self, db: usize, key: &[u8], change: impl FnOnce(&mut Queue)) {
        self.begin_command();
        if let Some(Value::Queue(queue)) = self.modify(db, self.hash(key), key) {
            change(queue);
        }
        self.end_command();
    }

    /// Carries out the command of a job, with the rights that its user has now (R78).
    fn call(&mut self, db: usize, job: &Job, seed: u64) -> Called {
        let words = words(&job.task.text).unwrap_or_default();
        let args: Vec<&[u8]> = words.iter().map(|word| &**word).collect();
        let lacks_room = self.lacks_memory_for(&args).is_some() || self.lacks_room_behind(db, &args);
        if self.few_replicas || lacks_room {
            return Called::NotNow;
        }
        if !is_planted(Bug::BorrowedRights) {
            self.caller = job.task.caller.unwrap_or_default();
        }
        let mut out = Vec::new();
        let reply = &mut Reply::new(&mut out, Protocol::Resp2).bounded(self.level());
        match self.way_of_line(&args) {
            Way::Free => drop(self.execute(db, &args, seed, reply)),
            Way::Stopped | Way::Strays => return Called::Elsewhere,
            Way::MayStray => {
                self.begin_undo();
                let strayed = self.strayed();
                self.execute(db, &args, seed, reply);
                if strayed.load(Relaxed) {
                    self.undo();
                    return Called::Elsewhere;
                }
                self.end_undo();
            }
        }
        match out.split_first() {
            Some((b'-', error)) => Called::Refused(error.trim_ascii_end().to_vec()),
            _ => Called::Done,
        }
    }
}
