//! Jobs, their states, and sagas.

use quorate_inject::{Bug, is_injected};
use quorate_memory::footprint;

use super::{ClaimRequest, Details};

/// A UID is this text and the job number.
pub(super) const UID_PREFIX: &str = "quorate:job:";

/// The work of a job or of a saga step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Task {
    /// The payload for the worker, or the command line of a job with CALL.
    pub text: Box<[u8]>,
    /// The group, such as a tenant or a kind of worker. May be empty.
    pub group: Box<[u8]>,
    /// For a job with CALL: the number of the user with whose ACL permissions the server executes the
    /// command.
    pub caller: Option<u64>,
}

/// A job in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// The job number, starting at 1.
    pub number: u64,
    /// The name given by the client. If it is empty, the number serves as the ID.
    pub name: Box<[u8]>,
    /// The task. For a saga, this is the current step or compensation.
    pub task: Task,
    /// The text of the [`Schedule`](super::Schedule) of a recurring job. Empty for other jobs.
    pub schedule: Box<[u8]>,
    /// The number of attempts so far, including that of the current claim.
    pub tries: u32,
    /// The priority, as a head start in milliseconds: the job is ordered as if it had been due this much
    /// earlier.
    pub head_start_ms: u64,
    /// The time at which the job is or was due.
    pub due_ms: u64,
    /// WITHIN: the time allowed from the due time to completion, or 0 for no limit.
    pub within_ms: u64,
    /// The deadline that follows from `within_ms`, or 0 for none.
    pub expires_at_ms: u64,
    /// The state in the job's life cycle.
    pub state: State,
    /// The reason for the last failure or pause.
    pub reason: Box<[u8]>,
    /// The steps and the progress, if the job is a saga.
    pub saga: Option<Box<Saga>>,
    /// The sorted numbers of the jobs that must complete first and have not.
    pub after: Box<[u64]>,
    /// The last result that a worker has stored.
    pub result: Option<Box<[u8]>>,
    /// The last progress report of the current run or step.
    pub progress: Box<[u8]>,
    /// Its schedule was cancelled while a worker had claimed it. The job is not retried.
    pub is_cancelled: bool,
    /// The request of its claim, until the worker starts the job.
    pub request: Option<ClaimRequest>,
    /// See [`Job::details`].
    pub details: Option<Box<Details>>,
}

/// The state of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The job waits for its due time or for a worker.
    Waiting,
    /// The job waits for an older job with the same name. Two such jobs never run at the same time (R71).
    Blocked,
    /// The job waits for the jobs in [`Job::after`].
    Dependent,
    /// The server is executing its command.
    Running,
    /// Its user is disabled or lacks a permission that its command needs.
    Paused {
        /// A fingerprint of the user's permissions at that time. The job is tried again when they change.
        permissions: u64,
    },
    /// A worker has claimed the job.
    Claimed {
        /// The fencing token of the claim.
        token: u64,
        /// The end of the visibility timeout. No other worker gets the job before then.
        until_ms: u64,
    },
    /// The job is finished and kept for inspection.
    Ended {
        /// The time at which it finished.
        since_ms: u64,
        /// The outcome.
        how: JobOutcome,
    },
}

/// The outcome of a finished job that is kept for inspection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum JobOutcome {
    /// The job failed permanently and is a dead-letter job.
    DeadLetter,
    /// All steps of the saga succeeded, or the job completed with a result.
    Done,
    /// The saga failed or was cancelled, and its compensations have run.
    Compensated,
}

/// A sequence of steps. Either all of them succeed, or those that have started are compensated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Saga {
    /// The steps, in execution order.
    pub steps: Vec<Step>,
    /// The index of the current step.
    pub at: usize,
    /// Whether the saga is running its compensations.
    pub is_compensating: bool,
}

/// A step of a saga.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// The work of the step.
    pub task: Task,
    /// The time limit in milliseconds, or 0 for none.
    pub within_ms: u64,
    /// The compensation that reverses the step.
    pub compensation: Option<Task>,
}

impl Saga {
    /// The last step before index `end` that has a compensation.
    pub(super) fn compensable_before(&self, end: usize) -> Option<usize> {
        (0..end).rev().find(|at| self.steps[*at].compensation.is_some())
    }
}

impl Job {
    /// Creates a job. It gets its number when it is added to a queue.
    #[must_use]
    pub fn new(name: &[u8], task: Task, due_ms: u64) -> Self {
        Self {
            number: 0,
            name: name.into(),
            task,
            schedule: Box::default(),
            tries: 0,
            head_start_ms: 0,
            due_ms,
            within_ms: 0,
            expires_at_ms: 0,
            state: State::Waiting,
            reason: Box::default(),
            saga: None,
            after: Box::default(),
            result: None,
            progress: Box::default(),
            is_cancelled: false,
            request: None,
            details: None,
        }
    }

    /// The UID of the job with this number. Unlike a name, it never stands for another job of the queue.
    #[must_use]
    pub fn uid(number: u64) -> String {
        format!("{UID_PREFIX}{number}")
    }

    /// Whether the job has completed.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self.state, State::Ended { how: JobOutcome::Done, .. })
    }

    /// Whether the job can still complete, if necessary after a retry.
    pub(super) fn may_run(&self) -> bool {
        !self.is_finished() || self.is_dead_letter()
    }

    pub(super) fn extend_claim(&mut self, until_ms: u64) {
        if let State::Claimed { until_ms: end, .. } = &mut self.state {
            *end = until_ms.max(*end);
        }
    }

    /// Whether its claim uses no attempt if it expires.
    pub(super) fn is_unstarted(&self) -> bool {
        self.request.is_some() && !is_injected(Bug::UnstartedClaimCounts)
    }

    /// The ID that clients see: the name, or the number of an unnamed job. For a saga, `/` and the
    /// [step](Self::step) follow.
    #[must_use]
    pub fn id(&self) -> Vec<u8> {
        let mut id =
            if self.name.is_empty() { self.number.to_string().into_bytes() } else { self.name.to_vec() };
        if self.saga.is_some() {
            id.push(b'/');
            id.extend_from_slice(self.step().as_bytes());
        }
        id
    }

    /// The current step of a saga, such as `2` or `2/undo`. Empty for other jobs.
    #[must_use]
    pub fn step(&self) -> String {
        match &self.saga {
            Some(saga) => format!("{}{}", saga.at + 1, if saga.is_compensating { "/undo" } else { "" }),
            None => String::new(),
        }
    }

    /// Whether the job is a saga that is compensating. A compensation is retried until it succeeds (R77).
    #[must_use]
    pub fn is_compensating(&self) -> bool {
        self.saga.as_ref().is_some_and(|saga| saga.is_compensating)
    }

    /// Whether the job is finished.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        matches!(self.state, State::Ended { .. })
    }

    /// Whether the job is a dead-letter job.
    #[must_use]
    pub fn is_dead_letter(&self) -> bool {
        matches!(self.state, State::Ended { how: JobOutcome::DeadLetter, .. })
    }

    /// The state in which a new or retried job starts.
    pub(super) fn first_state(&self, is_name_free: bool) -> State {
        match (self.after.is_empty(), is_name_free) {
            (false, _) => State::Dependent,
            (true, false) => State::Blocked,
            (true, true) => State::Waiting,
        }
    }

    /// Whether it waits for a change of its user's permissions.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        matches!(self.state, State::Paused { .. })
    }

    /// The number of the user whose permissions apply to its commands. `None`: neither it nor any of its
    /// steps has CALL.
    #[must_use]
    pub fn owner(&self) -> Option<u64> {
        let mut steps = self.saga.iter().flat_map(|saga| &saga.steps);
        steps
            .find_map(|step| step.task.caller.or_else(|| step.compensation.as_ref()?.caller))
            .or(self.task.caller)
    }

    /// Whether the job has a deadline at or before `ms`.
    #[must_use]
    pub fn is_late(&self, ms: u64) -> bool {
        (1..=ms).contains(&self.expires_at_ms)
    }

    /// The WITHIN deadline if the job is due at `due_ms`, or 0 if it has no WITHIN or waits for other jobs.
    pub(super) fn deadline_from(&self, due_ms: u64) -> u64 {
        if self.within_ms > 0 && self.after.is_empty() { due_ms.saturating_add(self.within_ms) } else { 0 }
    }

    /// The sort key for claims: the due time minus the head start, and the job number.
    pub(super) fn claim_order(&self) -> (u64, u64) {
        if is_injected(Bug::PriorityStarvesJobs) && self.head_start_ms > 0 {
            return (0, self.number);
        }
        (self.due_ms.saturating_sub(self.head_start_ms), self.number)
    }

    /// The sort key in the index for the job's state: the relevant time, and the job number.
    pub(super) fn order(&self) -> (u64, u64) {
        let ms = match self.state {
            State::Waiting | State::Running | State::Paused { .. } => self.due_ms,
            State::Blocked | State::Dependent => 0,
            State::Claimed { until_ms, .. } => until_ms,
            State::Ended { since_ms, .. } => since_ms,
        };
        (ms, self.number)
    }
}

footprint!(Task: text, group; caller);
footprint!(
    Job: name, task, schedule, reason, saga, after, result, progress, details; number, tries, head_start_ms,
    due_ms, within_ms,
    expires_at_ms, state, is_cancelled, request
);
footprint!(Saga: steps; at, is_compensating);
footprint!(Step: task, compensation; within_ms);
