//! Jobs: what is to be done, and how far it is.

use quorate_planted::{Bug, is_planted};

/// What is to be done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Task {
    /// For whoever does it; if the server does, a command line.
    pub text: Box<[u8]>,
    /// Whose it is, or what kind of worker it needs; may be nothing.
    pub group: Box<[u8]>,
    /// The server does it, with the rights of the user who has this number.
    pub caller: Option<u64>,
}

/// A job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// Its number, from 1 on.
    pub number: u64,
    /// What somebody has called it; nothing: its number.
    pub name: Box<[u8]>,
    /// What is to be done; of a saga, now.
    pub task: Task,
    /// When it is done again and again: see [`Schedule`](super::Schedule).
    pub schedule: Box<[u8]>,
    /// How often it was taken.
    pub tries: u32,
    /// It goes before others that became ready so much earlier, in milliseconds.
    pub head_start_ms: u64,
    /// When it is, or was, ready.
    pub due_ms: u64,
    /// So long after that it has to be done; 0: whenever.
    pub within_ms: u64,
    /// Until then; 0: whenever.
    pub end_ms: u64,
    /// Where it is.
    pub state: State,
    /// Why it failed last.
    pub reason: Box<[u8]>,
    /// What else belongs to it.
    pub saga: Option<Box<Saga>>,
}

/// Where a job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It waits for a worker, or for its time.
    Waiting,
    /// It waits for an older one of its name: two never run at once (R71).
    Behind,
    /// The server is executing its command.
    Running,
    /// Its user is disabled or lacks a permission that its command needs.
    Paused {
        /// A fingerprint of the user's permissions at that time. The job is tried again when they change.
        permissions: u64,
    },
    /// Somebody does it.
    Taken {
        /// Who.
        token: u64,
        /// Until then nobody else gets it.
        until_ms: u64,
    },
    /// It is over.
    Ended {
        /// Since when.
        since_ms: u64,
        /// How.
        how: End,
    },
}

/// How a job ended that is kept to be looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum End {
    /// It was given up.
    Dead,
    /// All steps of a saga are done.
    Done,
    /// Those that were are undone.
    Undone,
}

/// Several steps, of which all are done, or none remains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Saga {
    /// In their order.
    pub steps: Vec<Step>,
    /// Where it is.
    pub at: usize,
    /// It goes back.
    pub undoes: bool,
}

/// A step of a saga.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// What is to be done.
    pub task: Task,
    /// In so many milliseconds; 0: whenever.
    pub within_ms: u64,
    /// What undoes it.
    pub undo: Option<Task>,
}

impl Saga {
    /// The last of the first steps that can be undone.
    pub(super) fn undo_before(&self, end: usize) -> Option<usize> {
        (0..end).rev().find(|at| self.steps[*at].undo.is_some())
    }
}

impl Job {
    /// One that is to be added to a queue.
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
            end_ms: 0,
            state: State::Waiting,
            reason: Box::default(),
            saga: None,
        }
    }

    /// Its name, or its number; of a saga with the step.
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

    /// At which step a saga is; nothing if it is none.
    #[must_use]
    pub fn step(&self) -> String {
        match &self.saga {
            Some(saga) => format!("{}{}", saga.at + 1, if saga.undoes { "/undo" } else { "" }),
            None => String::new(),
        }
    }

    /// Whether it undoes what was done: it is tried until that succeeds (R77).
    #[must_use]
    pub fn undoes(&self) -> bool {
        self.saga.as_ref().is_some_and(|saga| saga.undoes)
    }

    /// Whether it is over.
    #[must_use]
    pub fn is_over(&self) -> bool {
        matches!(self.state, State::Ended { .. })
    }

    /// Whether it waits for a change of its user's permissions.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        matches!(self.state, State::Paused { .. })
    }

    /// The number of the user whose permissions apply to its commands. `None`: neither it nor any of its steps has CALL.
    #[must_use]
    pub fn owner(&self) -> Option<u64> {
        let mut steps = self.saga.iter().flat_map(|saga| &saga.steps);
        steps.find_map(|step| step.task.caller.or_else(|| step.undo.as_ref()?.caller)).or(self.task.caller)
    }

    /// The end of its WITHIN if it is due at `due_ms`; 0 if it has none.
    pub(super) fn end_from(&self, due_ms: u64) -> u64 {
        if self.within_ms > 0 { due_ms.saturating_add(self.within_ms) } else { 0 }
    }

    /// By when it is its turn.
    pub(super) fn turn(&self) -> (u64, u64) {
        if is_planted(Bug::PriorityIsClass) && self.head_start_ms > 0 {
            return (0, self.number);
        }
        (self.due_ms.saturating_sub(self.head_start_ms), self.number)
    }

    /// By when something happens to it.
    pub(super) fn order(&self) -> (u64, u64) {
        let ms = match self.state {
            State::Waiting | State::Running | State::Paused { .. } => self.due_ms,
            State::Behind => 0,
            State::Taken { until_ms, .. } => until_ms,
            State::Ended { since_ms, .. } => since_ms,
        };
        (ms, self.number)
    }
}
