//! Work queues: jobs that are taken for a while, and come back if nobody says that they are done.
//!
//! Whoever takes a job gets a token. A job that is not finished in time is its holder's until somebody else takes it (R67). Each job counts
//! how often it was taken, not how often it failed: one that kills its worker ends, too (R70).
//!
//! A saga is a job of several steps. It is one job all the time, with the task of the step at which it is.

mod groups;
mod job;
mod owners;
mod parts;
mod portable;
mod reserved;
mod schedule;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use groups::Groups;
use quorate_planted::{Bug, is_planted};
use reserved::{Reservation, Reserved};

use crate::{level::Behaviour, tree::Tree};

pub(crate) use parts::QueueParts;

pub use job::{End, Job, Saga, State, Step, Task};
pub use portable::{Owner, PortableQueue};
pub use schedule::Schedule;

/// A failure waits twice as long each time, up to this.
const LONGEST_PAUSE_MS: u64 = 3600 * 1000;
/// What the server could not do now is tried again after this.
const SHORT_PAUSE_MS: u64 = 1000;

/// What time it is for a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// By the log.
    pub ms: u64,
    /// Until then all jobs stay with their holders: nobody could be told that they were done.
    pub grace_ms: u64,
}

impl Now {
    /// Jobs whose time was over by then may be taken by others.
    fn overdue_ms(self) -> u64 {
        if self.ms < self.grace_ms { 0 } else { self.ms }
    }
}

/// How a queue treats its jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// So often a job is taken before it is given up.
    pub tries: u64,
    /// How long it rests after its first failure, in milliseconds.
    pub backoff_ms: u64,
    /// So many may be taken at once.
    pub limit: u64,
    /// The same for each group.
    pub group_limit: u64,
    /// Jobs that may wait or be taken.
    pub most: u64,
    /// Jobs that are over and stay to be looked at.
    pub keep: u64,
    /// Nothing is given out.
    pub is_paused: bool,
}

impl Default for Settings {
    fn default() -> Self {
        let (limit, group_limit) = (u64::from(u32::MAX), u64::from(u32::MAX));
        Self {
            tries: 25,
            backoff_ms: 1000,
            limit,
            group_limit,
            most: 1_000_000,
            keep: 10_000,
            is_paused: false,
        }
    }
}

/// What becomes of a job that somebody gives back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Return {
    /// It has failed, and is tried again after a while.
    Failed,
    /// Nothing was tried.
    Untouched,
    /// It can never be done.
    Hopeless,
}

/// What became of a command that the server has carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Called {
    /// It is done.
    Done,
    /// It was refused, with this error.
    Refused(Vec<u8>),
    /// Its user is disabled or lacks a permission.
    Paused {
        /// See [`State::Paused`].
        permissions: u64,
        /// What QINFO reports.
        reason: Vec<u8>,
    },
    /// It could not be carried out now.
    NotNow,
    /// It needs other shards. If nobody has carried it out there in a moment, it is due again.
    Elsewhere,
}

/// So many jobs are looked at in one go because their time has come: a million may be due at nine.
const AT_ONCE: usize = 1000;

/// Pairs of a time and the number of a job.
type Order = Tree<(u64, u64)>;

/// See the module.
#[derive(Clone, Debug)]
pub struct Queue {
    settings: Settings,
    /// Jobs that there ever were.
    last: u64,
    jobs: Tree<Arc<Job>>,
    /// Of those that are not over, and of the others.
    names: [Tree<(Box<[u8]>, u64)>; 2],
    /// Waiting ones for workers by when they are due.
    waiting: Order,
    /// Those of them up to `ready_to`, and all that are taken.
    groups: Groups,
    ready_to: (u64, u64),
    /// Waiting ones for the server by when they are due.
    calls: Order,
    /// By the end of their time.
    taken: Order,
    /// Whose time was over by then has some tries left.
    judged_ms: u64,
    /// By token.
    tokens: Order,
    /// By when they have to be done.
    ends: Order,
    /// Sagas that go back.
    undoing: Order,
    /// Those that were given up, and sagas that are over.
    dead: Order,
    over: Order,
    /// Pairs of a user and the number of a job that it owns.
    owned: Tree<(u64, u64)>,
    /// The numbers of paused jobs, by their user and the fingerprint of its permissions.
    paused: Tree<((u64, u64), u64)>,
    reserved: Reserved,
    /// [`Behaviour::schedules_jobs_fairly`]. It is not stored: only changes depend on it, and [`Queue::follow`] precedes them.
    reserves_names: bool,
}

impl Default for Queue {
    fn default() -> Self {
        Self::new(Settings::default(), 0)
    }
}

fn add<E: Ord + Clone>(tree: &mut Tree<E>, element: E) {
    let at = tree.position(|other| *other < element);
    tree.insert(at, element);
}

/// Nothing happens if it is not there.
fn drop_from<E: Ord + Clone>(tree: &mut Tree<E>, element: &E) {
    let at = tree.position(|other| other < element);
    if tree.get(at) == Some(element) {
        tree.remove(at);
    }
}

impl Queue {
    fn new(settings: Settings, last: u64) -> Self {
        Self {
            settings,
            last,
            jobs: Tree::new(),
            names: [Tree::new(), Tree::new()],
            waiting: Tree::new(),
            groups: Groups::new(settings.group_limit as usize),
            ready_to: (0, 0),
            calls: Tree::new(),
            taken: Tree::new(),
            judged_ms: 0,
            tokens: Tree::new(),
            ends: Tree::new(),
            undoing: Tree::new(),
            dead: Tree::new(),
            over: Tree::new(),
            owned: Tree::new(),
            paused: Tree::new(),
            reserved: Reserved::default(),
            reserves_names: false,
        }
    }

    /// Selects the cluster version for the changes that follow.
    pub fn follow(&mut self, level: &Behaviour) {
        self.reserves_names = level.schedules_jobs_fairly;
    }

    /// Jobs that wait or are taken.
    #[must_use]
    pub fn len(&self) -> usize {
        self.jobs.len() - self.dead.len() - self.over.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// See [`Settings`].
    #[must_use]
    pub fn settings(&self) -> Settings {
        self.settings
    }

    /// Other settings hold for all jobs, those that are taken too.
    pub fn set(&mut self, settings: Settings) {
        self.settings = settings;
        self.judged_ms = 0;
        self.groups.set_limit(settings.group_limit as usize);
        self.forget_ended();
    }

    fn due(&self, now: Now) -> usize {
        self.waiting.position(|(due, _)| *due <= now.ms)
    }

    fn overdue(&self, group: Option<&[u8]>, now: Now) -> usize {
        let is_over = |(until, _): &(u64, u64)| *until <= now.overdue_ms();
        match group {
            Some(group) => self.groups.taken(group).map_or(0, |taken| taken.position(is_over)),
            None => self.taken.position(is_over),
        }
    }

    /// How many wait and are due, wait for their time, are taken, were given up, and cannot be undone for now.
    #[must_use]
    pub fn counts(&self, now: Now) -> [usize; 5] {
        let due = self.due(now) + self.calls.position(|(due, _)| *due <= now.ms);
        let [taken, dead] = [self.taken.len(), self.dead.len()];
        let is_stuck = |(_, number): &&(u64, u64)| self.job(*number).is_some_and(|job| self.is_stuck(job));
        [due, self.len() - due - taken, taken, dead, self.undoing.iter().filter(is_stuck).count()]
    }

    /// Whether a saga goes back, and one of its steps cannot be undone, however often that was tried.
    #[must_use]
    pub fn is_stuck(&self, job: &Job) -> bool {
        job.undoes() && !job.is_over() && u64::from(job.tries) >= self.settings.tries
    }

    /// When the oldest job that is due became so.
    #[must_use]
    pub fn oldest_due(&self, now: Now) -> Option<u64> {
        self.waiting.get(0).map(|(due, _)| *due).filter(|due| *due <= now.ms)
    }

    /// For how many workers there is something now, of a group or of all: to be done, or to be given up.
    #[must_use]
    pub fn available(&self, group: Option<&[u8]>, now: Now) -> usize {
        if self.settings.is_paused {
            return 0;
        }
        let new = self.due(now).saturating_sub(self.waiting.position(|order| *order <= self.ready_to));
        let room = (self.settings.limit as usize).saturating_sub(self.taken.len());
        (new + self.groups.offers(group)).min(room) + self.overdue(group, now)
    }

    /// When there will be something for workers that is not there yet.
    #[must_use]
    pub fn next_event(&self, now: Now) -> Option<u64> {
        let due = self.waiting.get(self.due(now)).map(|(due, _)| *due);
        let overdue = self.taken.get(self.overdue(None, now)).map(|(until, _)| (*until).max(now.grace_ms));
        due.into_iter().chain(overdue).min().filter(|_| !self.settings.is_paused)
    }

    /// When the server itself has to do something.
    #[must_use]
    pub fn alarm(&self, now: Now) -> Option<u64> {
        let call = self.calls.get(0).map(|(due, _)| *due).filter(|_| !self.settings.is_paused);
        call.into_iter().chain(self.next_expiry(now)).min()
    }

    /// When the next WITHIN or the next reservation of a name expires.
    #[must_use]
    pub fn next_expiry(&self, now: Now) -> Option<u64> {
        let ends = self.ends.get(0).copied().into_iter().chain(self.reserved.first());
        ends.map(|(end, _)| end.max(now.grace_ms)).min().filter(|_| !self.settings.is_paused)
    }

    /// A job by its number.
    #[must_use]
    pub fn job(&self, number: u64) -> Option<&Job> {
        let at = self.jobs.position(|job| job.number < number);
        self.jobs.get(at).filter(|job| job.number == number).map(|job| &**job)
    }

    /// All of them from a number on.
    pub fn jobs_from(&self, number: u64) -> impl Iterator<Item = &Job> {
        let at = self.jobs.position(|job| job.number < number);
        self.jobs.range(at..self.jobs.len()).map(|job| &**job)
    }

    /// Those of a name that are not over, or that are.
    fn of_name(&self, name: &[u8], is_over: bool) -> impl Iterator<Item = &Job> {
        let names = &self.names[usize::from(is_over)];
        let at = names.position(|(other, _)| &**other < name);
        let same = names.range(at..names.len()).take_while(move |(other, _)| &**other == name);
        same.filter_map(|(_, number)| self.job(*number))
    }

    /// The numbers of the jobs that somebody means by a name or a number.
    #[must_use]
    pub fn named(&self, id: &[u8]) -> Vec<u64> {
        let living: Vec<u64> = self.of_name(id, false).map(|job| job.number).collect();
        if !living.is_empty() {
            return living;
        }
        let number = std::str::from_utf8(id).ok().and_then(|id| id.parse().ok());
        match number.and_then(|number| self.job(number)).filter(|job| job.name.is_empty()) {
            Some(job) => vec![job.number],
            None => self.of_name(id, true).map(|job| job.number).last().into_iter().collect(),
        }
    }

    fn link(&mut self, job: &Job) {
        match job.state {
            State::Waiting if job.task.caller.is_some() => add(&mut self.calls, job.order()),
            State::Running => add(&mut self.calls, job.order()),
            State::Paused { permissions } => {
                add(&mut self.paused, ((job.task.caller.unwrap_or_default(), permissions), job.number));
            }
            State::Waiting => {
                add(&mut self.waiting, job.order());
                if job.order() <= self.ready_to {
                    self.groups.add_ready(&job.task.group, job.turn());
                }
            }
            State::Behind => {}
            State::Taken { token, .. } => {
                add(&mut self.taken, job.order());
                add(&mut self.tokens, (token, job.number));
                self.groups.add_taken(&job.task.group, job.order());
            }
            State::Ended { how: End::Dead, .. } => add(&mut self.dead, job.order()),
            State::Ended { .. } => add(&mut self.over, job.order()),
        }
        if let Some(owner) = job.owner() {
            add(&mut self.owned, (owner, job.number));
        }
        if job.end_ms > 0 && !job.is_over() {
            add(&mut self.ends, (job.end_ms, job.number));
        }
        if job.undoes() && !job.is_over() {
            add(&mut self.undoing, (0, job.number));
        }
        if !job.name.is_empty() {
            add(&mut self.names[usize::from(job.is_over())], (job.name.clone(), job.number));
        }
    }

    fn unlink(&mut self, job: &Job) {
        match job.state {
            State::Waiting if job.task.caller.is_some() => drop_from(&mut self.calls, &job.order()),
            State::Running => drop_from(&mut self.calls, &job.order()),
            State::Paused { permissions } => {
                drop_from(
                    &mut self.paused,
                    &((job.task.caller.unwrap_or_default(), permissions), job.number),
                );
            }
            State::Waiting => {
                drop_from(&mut self.waiting, &job.order());
                if job.order() <= self.ready_to {
                    self.groups.drop_ready(&job.task.group, job.turn());
                }
            }
            State::Behind => {}
            State::Taken { token, .. } => {
                drop_from(&mut self.taken, &job.order());
                drop_from(&mut self.tokens, &(token, job.number));
                self.groups.drop_taken(&job.task.group, job.order());
            }
            State::Ended { how: End::Dead, .. } => drop_from(&mut self.dead, &job.order()),
            State::Ended { .. } => drop_from(&mut self.over, &job.order()),
        }
        if let Some(owner) = job.owner() {
            drop_from(&mut self.owned, &(owner, job.number));
        }
        drop_from(&mut self.ends, &(job.end_ms, job.number));
        drop_from(&mut self.undoing, &(0, job.number));
        if !job.name.is_empty() {
            drop_from(&mut self.names[usize::from(job.is_over())], &(job.name.clone(), job.number));
        }
    }

    fn change(&mut self, number: u64, change: impl FnOnce(&mut Job)) {
        let at = self.jobs.position(|job| job.number < number);
        let Some(before) = self.jobs.get(at).filter(|job| job.number == number).cloned() else { return };
        self.unlink(&before);
        drop(before);
        self.jobs.update(at, |job| change(Arc::make_mut(job)));
        let after = self.jobs.get(at).expect("it was just there").clone();
        self.link(&after);
    }

    /// Takes a job out; the next one of its name may run.
    fn remove(&mut self, number: u64) {
        let at = self.jobs.position(|job| job.number < number);
        if self.jobs.get(at).is_some_and(|job| job.number == number)
            && let Some(job) = self.jobs.remove(at)
        {
            self.unlink(&job);
            self.let_next_run(&job.name);
        }
    }

    fn let_next_run(&mut self, name: &[u8]) {
        if name.is_empty()
            || self.reserved.has_name(name)
            || self.of_name(name, false).any(|job| job.state != State::Behind)
        {
            return;
        }
        let next = self.of_name(name, false).next().map(|job| job.number);
        if let Some(next) = next {
            self.change(next, |job| job.state = State::Waiting);
        }
    }

    /// Whether a job that is added under this name has to wait for another job, or for a worker.
    fn is_name_in_use(&self, name: &[u8]) -> bool {
        !name.is_empty() && (self.reserved.has_name(name) || self.of_name(name, false).next().is_some())
    }

    /// Reserves the name of a job that is about to be taken away from its worker.
    fn reserve_name(&mut self, number: u64, now_ms: u64) {
        if let Some(job) = self.job(number).filter(|job| self.reserves_names && !job.name.is_empty())
            && let State::Taken { token, until_ms } = job.state
            && until_ms > now_ms
        {
            // No client can name a token above `i64::MAX`, and several jobs may have the same one.
            let token = if i64::try_from(token).is_ok() { token } else { u64::MAX - number };
            let name = job.name.clone();
            self.reserved.insert(Reservation { token, until_ms, name });
        }
    }

    /// Whether the job of this token was given up while its worker had it, and the next job of that name still waits for the worker.
    #[must_use]
    pub fn reserves_for(&self, token: u64) -> bool {
        self.reserved.has_token(token)
    }

    /// Lets the next job of that name run.
    pub fn end_reservation(&mut self, token: u64) {
        if let Some(name) = self.reserved.remove(token) {
            self.let_next_run(&name);
        }
    }

    /// A copy without reserved names, for a format that has none. A job that waits for such a name is delayed until the reservation expires.
    #[must_use]
    pub fn without_reservations(&self) -> Self {
        let mut queue = self.clone();
        for Reservation { token, until_ms, name } in self.reserved.iter_from(0) {
            for number in self.of_name(name, false).map(|job| job.number) {
                queue.change(number, |job| job.due_ms = job.due_ms.max(*until_ms));
            }
            queue.end_reservation(*token);
        }
        queue
    }

    /// The job that makes another one of its name needless: one that nobody has taken yet, or that runs again anyway. One that was taken may
    /// have read already what the other one is about.
    fn same(&self, name: &[u8], has_schedule: bool) -> Option<u64> {
        let is_new =
            |job: &Job| job.tries == 0 && job.state != State::Running || is_planted(Bug::DuplicateOfTaken);
        let is_same =
            |job: &&Job| !job.schedule.is_empty() || !has_schedule && is_new(job) && job.saga.is_none();
        self.of_name(name, false).find(is_same).filter(|_| !name.is_empty()).map(|job| job.number)
    }

    /// The job that [`Self::push`] would keep or replace instead of adding this one.
    #[must_use]
    pub fn duplicate_of(&self, job: &Job) -> Option<&Job> {
        self.job(self.same(&job.name, !job.schedule.is_empty())?)
    }

    /// Whether there is no room for a job.
    #[must_use]
    pub fn is_full_for(&self, job: &Job) -> bool {
        self.len() as u64 >= self.settings.most && self.duplicate_of(job).is_none()
    }

    /// Adds a job. `None`: there is one of that name already, which is `replace`d if that is wanted.
    pub fn push(&mut self, mut job: Job, replace: bool) -> Option<&Job> {
        job.end_ms = job.end_from(job.due_ms);
        let has_started = |old: &Job| matches!(old.state, State::Taken { .. } | State::Running);
        if let Some((same, has_started)) = self.duplicate_of(&job).map(|old| (old.number, has_started(old))) {
            if !replace {
                return None;
            }
            if self.reserves_names && has_started && job.schedule.is_empty() {
                // The run in progress is the last one of its schedule. Its end must not count for the replacement.
                self.change(same, |old| old.schedule = Box::default());
                return self.append(job);
            }
            self.resume(same);
            self.change(same, |old| {
                old.task = job.task;
                (old.head_start_ms, old.within_ms) = (job.head_start_ms, job.within_ms);
                // Saying it again changes nothing (R73).
                if old.schedule.is_empty() || old.schedule != job.schedule {
                    (old.schedule, old.due_ms, old.end_ms) = (job.schedule, job.due_ms, job.end_ms);
                }
            });
            return self.job(same);
        }
        self.append(job)
    }

    fn append(&mut self, mut job: Job) -> Option<&Job> {
        self.last = self.last.checked_add(1)?;
        job.number = self.last;
        let may_run = !self.is_name_in_use(&job.name) || is_planted(Bug::NameRunsTwice);
        job.state = if may_run { State::Waiting } else { State::Behind };
        self.link(&job);
        self.jobs.insert(self.jobs.len(), Arc::new(job));
        self.job(self.last)
    }

    /// Whether there is, or was, a saga of this name, as far as is known.
    #[must_use]
    pub fn knows_saga(&self, name: &[u8]) -> bool {
        [false, true].iter().any(|over| self.of_name(name, *over).any(|job| job.saga.is_some()))
    }

    /// Whether a name is that of a step of a living saga, or the other way round: workers tell repetitions by names.
    #[must_use]
    pub fn clashes(&self, name: &[u8], is_saga: bool) -> bool {
        let is_number = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
        if is_saga {
            let steps = [name, b"/"].concat();
            let names = &self.names[0];
            let behind = names.range(names.position(|(other, _)| **other < *steps)..names.len());
            let mut behind = behind.map_while(|(other, _)| other.strip_prefix(&steps[..]));
            return behind.any(|rest| is_number(rest.strip_suffix(b"/undo").unwrap_or(rest)));
        }
        let step = name.strip_suffix(b"/undo").unwrap_or(name);
        let slash = step.iter().rposition(|byte| *byte == b'/');
        slash.is_some_and(|at| {
            is_number(&step[at + 1..]) && self.of_name(&step[..at], false).any(|job| job.saga.is_some())
        })
    }

    /// Puts some of those that are due in the order of their turns. False if there are no more.
    fn make_ready(&mut self, now: Now) -> bool {
        let before = self.waiting.position(|order| *order <= self.ready_to);
        let due = self.due(now).max(before);
        let new: Vec<_> = self.waiting.range(before..due.min(before + AT_ONCE)).copied().collect();
        for (_, number) in &new {
            let job = self.job(*number).expect("each has its job");
            let (group, turn) = (job.task.group.clone(), job.turn());
            self.groups.add_ready(&group, turn);
        }
        let all = self.ready_to.max((now.ms, u64::MAX));
        self.ready_to = new.last().copied().filter(|_| before + new.len() < due).unwrap_or(all);
        !new.is_empty()
    }

    /// Puts those that are due in the order of their turns, and gives up those that were taken too often, or whose time is over.
    pub fn bring_up_to_date(&mut self, now: Now) {
        for _ in 0..AT_ONCE {
            let over = self.reserved.first().filter(|(until, _)| *until <= now.overdue_ms());
            let Some((_, token)) = over else { break };
            self.end_reservation(token);
        }
        self.make_ready(now);
        for _ in 0..AT_ONCE {
            let end = self.ends.get(0).copied().filter(|(end, _)| *end <= now.overdue_ms());
            let Some((_, number)) = end else { break };
            self.fail(number, now.ms, b"it was not done in its time");
        }
        let before = self.taken.position(|(until, _)| *until <= self.judged_ms);
        let late: Vec<u64> =
            self.taken.range(before..self.overdue(None, now).max(before)).map(|(_, n)| *n).collect();
        for number in late {
            let is_last = |job: &Job| u64::from(job.tries) >= self.settings.tries && !job.undoes();
            if self.job(number).is_some_and(is_last) {
                self.fail(number, now.ms, b"its time was over, and it was taken too often");
            }
        }
        self.judged_ms = self.judged_ms.max(now.overdue_ms());
    }

    /// Takes up to `count` jobs for `ms`, of a group or of all; `token` makes one. At most one of them was taken before: it may end its worker,
    /// and the others with it.
    pub fn take(
        &mut self,
        group: Option<&[u8]>,
        now: Now,
        ms: u64,
        count: usize,
        mut token: impl FnMut() -> u64,
    ) -> Vec<Job> {
        self.bring_up_to_date(now);
        let (mut taken, mut has_old) = (Vec::new(), false);
        while taken.len() < count && !self.settings.is_paused {
            let has_room = (self.taken.len() as u64) < self.settings.limit;
            let ready = self.groups.next(group).filter(|_| has_room);
            let late = group.map_or(Some(&self.taken), |group| self.groups.taken(group));
            let late = late.and_then(|taken| taken.get(0)).filter(|(until, _)| *until <= now.overdue_ms());
            let late = late.filter(|_| !has_old);
            let Some((_, number)) = ready.into_iter().chain(late.copied()).min() else {
                // Those that were looked at may belong to groups that have enough.
                if has_room && self.make_ready(now) {
                    continue;
                }
                break;
            };
            let is_old = self.job(number).is_some_and(|job| job.tries > 0);
            if is_old && has_old {
                break;
            }
            has_old |= is_old;
            let state = State::Taken { token: token(), until_ms: now.ms + ms };
            self.change(number, |job| {
                job.tries = job.tries.saturating_add(u32::from(!is_planted(Bug::OnlyFailuresCount)));
                job.state = state;
            });
            taken.extend(self.job(number).cloned());
        }
        taken
    }

    fn holder(&self, token: u64) -> Option<u64> {
        let at = self.tokens.position(|(other, _)| *other < token);
        let is_its = |other: u64| other == token || is_planted(Bug::LateAckCounts);
        self.tokens.get(at).filter(|(other, _)| is_its(*other)).map(|(_, number)| *number)
    }

    /// Whether a token is valid.
    #[must_use]
    pub fn holds(&self, token: u64) -> bool {
        self.holder(token).is_some()
    }

    /// A job is done. False if somebody else has it, or nobody.
    pub fn finish(&mut self, token: u64, now_ms: u64) -> bool {
        self.holder(token).map(|number| self.done(number, now_ms)).is_some()
    }

    /// A job stays with its holder for longer.
    pub fn extend(&mut self, token: u64, until_ms: u64) -> bool {
        let longer = |job: &mut Job| {
            if let State::Taken { until_ms: end, .. } = &mut job.state {
                *end = until_ms.max(*end);
            }
        };
        self.holder(token).map(|number| self.change(number, longer)).is_some()
    }

    /// A job comes back, after `pause_ms` or as the settings say.
    pub fn give_back(
        &mut self,
        token: u64,
        how: Return,
        now_ms: u64,
        pause_ms: Option<u64>,
        reason: &[u8],
    ) -> bool {
        let Some(number) = self.holder(token) else { return false };
        let is_last = |job: &Job| u64::from(job.tries) >= self.settings.tries && !job.undoes();
        let ends = self.job(number).is_some_and(|job| match how {
            Return::Untouched => false,
            Return::Failed => is_last(job),
            Return::Hopeless => !job.undoes(),
        });
        if ends {
            // Nobody is at it any more.
            self.change(number, |job| job.state = State::Waiting);
            self.fail(number, now_ms, reason);
            return true;
        }
        let pause_ms = pause_ms.or((how == Return::Untouched).then_some(0));
        self.let_rest(number, now_ms, pause_ms, reason);
        self.change(number, |job| job.tries = job.tries.saturating_sub(u32::from(how == Return::Untouched)));
        true
    }

    /// A job is tried again after a pause.
    fn let_rest(&mut self, number: u64, now_ms: u64, pause_ms: Option<u64>, reason: &[u8]) {
        if is_planted(Bug::UndoIsGivenUp) && self.job(number).is_some_and(|job| self.is_stuck(job)) {
            return self.end(number, End::Dead, now_ms, None);
        }
        let backoff_ms = self.settings.backoff_ms;
        self.change(number, |job| {
            let doubled = backoff_ms.saturating_mul(1 << job.tries.saturating_sub(1).min(30));
            job.state = State::Waiting;
            job.due_ms = now_ms + pause_ms.unwrap_or(doubled.min(LONGEST_PAUSE_MS));
            job.reason = reason.into();
        });
    }

    /// The next command that the server has to carry out now.
    #[must_use]
    pub fn due_call(&self, now: Now) -> Option<&Job> {
        let due = self.calls.get(0).filter(|(due, _)| *due <= now.ms && !self.settings.is_paused);
        due.and_then(|(_, number)| self.job(*number))
    }

    /// Marks a job as running before the server executes its command, which may use this queue.
    pub fn start_call(&mut self, number: u64) {
        if self.job(number).is_some_and(|job| job.state == State::Waiting && job.task.caller.is_some()) {
            self.change(number, |job| job.state = State::Running);
        }
    }

    /// Records the result of a job that is marked as running. Nothing happens if its command has cancelled the job or replaced the queue.
    pub fn finish_call(&mut self, number: u64, now_ms: u64, called: Called) {
        if self.job(number).is_some_and(|job| job.state == State::Running) {
            self.change(number, |job| job.state = State::Waiting);
            self.called(number, now_ms, called);
        }
    }

    /// What became of it.
    pub fn called(&mut self, number: u64, now_ms: u64, called: Called) {
        let Some(undoes) = self.job(number).filter(|job| !job.is_over()).map(Job::undoes) else { return };
        match called {
            Called::Done => self.done(number, now_ms),
            Called::Refused(error) if undoes => {
                self.change(number, |job| job.tries = job.tries.saturating_add(1));
                self.let_rest(number, now_ms, None, &error);
                self.change(number, |job| job.due_ms = job.due_ms.max(now_ms + SHORT_PAUSE_MS));
            }
            Called::Refused(error) => self.fail(number, now_ms, &error),
            Called::Paused { permissions, reason } => {
                self.change(number, |job| {
                    (job.state, job.reason) = (State::Paused { permissions }, reason.into());
                    // It may have been postponed for a cross-shard transaction.
                    job.due_ms = job.due_ms.min(now_ms);
                });
            }
            Called::Elsewhere => self.change(number, |job| job.due_ms = now_ms + SHORT_PAUSE_MS),
            Called::NotNow => {
                self.let_rest(number, now_ms, Some(SHORT_PAUSE_MS), b"short of memory or of replicas")
            }
        }
    }

    /// What a job was about is done.
    fn done(&mut self, number: u64, now_ms: u64) {
        let Some(job) = self.job(number) else { return };
        let Some(saga) = &job.saga else {
            if !self.run_again(number, now_ms, b"") {
                self.remove(number);
            }
            return;
        };
        let next = match saga.undoes {
            true => saga.undo_before(saga.at),
            false => Some(saga.at + 1).filter(|at| *at < saga.steps.len()),
        };
        match (next, saga.undoes) {
            (Some(at), undoes) => self.go_to(number, at, undoes, now_ms),
            (None, true) => self.end(number, End::Undone, now_ms, None),
            (None, false) => self.end(number, End::Done, now_ms, None),
        }
    }

    /// A job cannot be done. What of a saga was done, or begun, is undone.
    fn fail(&mut self, number: u64, now_ms: u64, reason: &[u8]) {
        let Some(job) = self.job(number) else { return };
        let Some(saga) = &job.saga else {
            self.reserve_name(number, now_ms);
            if !self.run_again(number, now_ms, reason) {
                self.end(number, End::Dead, now_ms, Some(reason));
            }
            return;
        };
        // A command that was refused has done nothing; a worker may have (R76).
        let was_begun = job.task.caller.is_none() && job.tries > 0 && !is_planted(Bug::BegunIsNotUndone);
        // A step that cancels its own saga is rolled back with the cancellation if it fails.
        let was_begun = was_begun || job.state == State::Running;
        // Whoever has it may be at it until then (R75).
        let free_ms = match job.state {
            State::Taken { until_ms, .. } if !is_planted(Bug::UndoOvertakesStep) => until_ms,
            _ => 0,
        };
        match saga.undo_before(saga.at + usize::from(was_begun)) {
            Some(at) => {
                self.go_to(number, at, true, now_ms.max(free_ms));
                self.change(number, |job| job.reason = reason.into());
            }
            None => {
                self.reserve_name(number, now_ms);
                self.end(number, End::Undone, now_ms, Some(reason));
            }
        }
    }

    /// A saga goes on with another step.
    fn go_to(&mut self, number: u64, at: usize, undoes: bool, due_ms: u64) {
        self.change(number, |job| {
            let Some(saga) = &mut job.saga else { return };
            (saga.at, saga.undoes) = (at, undoes);
            let step = &saga.steps[at];
            job.task = step.undo.clone().filter(|_| undoes).unwrap_or_else(|| step.task.clone());
            job.within_ms = if undoes { 0 } else { step.within_ms };
            job.end_ms = job.end_from(due_ms);
            (job.tries, job.due_ms, job.state) = (0, due_ms, State::Waiting);
        });
    }

    /// Puts off a job with a schedule until its next time. False if it has none.
    fn run_again(&mut self, number: u64, now_ms: u64, reason: &[u8]) -> bool {
        let Some(job) = self.job(number) else { return false };
        let last_ms = if is_planted(Bug::ScheduleCatchesUp) { job.due_ms } else { now_ms };
        let next = Schedule::parse(&job.schedule).and_then(|schedule| schedule.next(last_ms));
        let Some(due_ms) = next else { return false };
        let waits = self.reserves_names && job.state == State::Behind || self.reserved.has_name(&job.name);
        let state = if waits { State::Behind } else { State::Waiting };
        self.change(number, |job| {
            (job.tries, job.due_ms, job.state) = (0, due_ms, state);
            job.end_ms = job.end_from(due_ms);
            job.reason = reason.into();
        });
        true
    }

    fn end(&mut self, number: u64, how: End, now_ms: u64, reason: Option<&[u8]>) {
        let name = self.job(number).map_or_else(Box::default, |job| job.name.clone());
        self.change(number, |job| {
            job.state = State::Ended { since_ms: now_ms, how };
            if let Some(reason) = reason {
                job.reason = reason.into();
            }
        });
        self.let_next_run(&name);
        self.forget_ended();
    }

    /// Forgets the oldest ones that are over.
    fn forget_ended(&mut self) {
        let keep = if is_planted(Bug::DeadJobsPileUp) { usize::MAX } else { self.settings.keep as usize };
        let extra =
            |ended: &Order| ended.range(0..ended.len().saturating_sub(keep)).map(|(_, n)| *n).collect();
        let extra: [Vec<u64>; 2] = [&self.dead, &self.over].map(extra);
        extra.into_iter().flatten().for_each(|number| self.remove(number));
    }

    /// One that was given up is tried again, from the beginning.
    pub fn retry(&mut self, number: u64, now_ms: u64) -> bool {
        let is_dead = |job: &&Job| matches!(job.state, State::Ended { how: End::Dead, .. });
        let Some(name) = self.job(number).filter(is_dead).map(|job| job.name.clone()) else { return false };
        let is_behind = self.is_name_in_use(&name);
        self.change(number, |job| {
            job.state = if is_behind { State::Behind } else { State::Waiting };
            (job.tries, job.due_ms) = (0, now_ms);
            job.end_ms = job.end_from(now_ms);
        });
        true
    }

    /// One that nobody has goes; a saga goes back. False if somebody does it, or there is nothing to be cancelled.
    pub fn cancel(&mut self, number: u64, now_ms: u64) -> bool {
        let Some(job) = self.job(number) else { return false };
        let (is_saga, is_taken) = (job.saga.is_some(), matches!(job.state, State::Taken { .. }));
        if is_saga && (job.undoes() || job.is_over()) || !is_saga && is_taken {
            return false;
        }
        if is_saga {
            self.fail(number, now_ms, b"it was cancelled")
        } else {
            self.remove(number)
        }
        true
    }

    /// Bytes, about.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        // Texts are counted by a sample, as those of lists are.
        let of_step = |step: &Step| {
            size_of::<Step>() + step.task.text.len() + step.undo.as_ref().map_or(0, |undo| undo.text.len())
        };
        let of_job = |job: &Arc<Job>| {
            let steps: usize = job.saga.iter().flat_map(|saga| &saga.steps).map(of_step).sum();
            job.task.text.len() + job.task.group.len() + job.name.len() + job.reason.len() + steps
        };
        let sample: usize = self.jobs.iter().take(10).map(of_job).sum();
        self.jobs.len() * 350 + sample / self.jobs.len().clamp(1, 10) * self.jobs.len()
    }
}
