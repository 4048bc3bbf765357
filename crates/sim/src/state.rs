//! State shared by the world and the environments of its nodes.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use quorate_env::Completion;

use crate::disk::DiskState;
use crate::network::NetworkState;
use crate::node::NodeId;
use crate::options::Options;
use crate::timeline::{Event, Timeline};

/// The shared state behind a mutex. Everything runs on one thread, so it is never contended; it exists
/// because the `env` traits are `Send + Sync`.
///
/// A node's wakers, completions and streams must not be called or dropped while the mutex is locked.
pub(crate) struct SharedState {
    state: Mutex<State>,
}

pub(crate) struct State {
    pub(crate) timeline: Timeline,
    pub(crate) network: NetworkState,
    pub(crate) disks: Vec<DiskState>,
}

/// Work deferred until the mutex is released.
#[derive(Default)]
pub(crate) struct Effects {
    /// Tasks to wake.
    pub(crate) wakers: Vec<Waker>,
    /// Completed disk submissions.
    pub(crate) completions: Vec<(NodeId, Completion, std::io::Result<()>)>,
    /// Nodes that received an event.
    pub(crate) reached: Vec<NodeId>,
}

impl SharedState {
    pub(crate) fn new(seed: u64, options: &Options) -> Self {
        let state = State {
            timeline: Timeline::new(options.tick),
            network: NetworkState::new(seed, options),
            disks: Vec::new(),
        };
        Self { state: Mutex::new(state) }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Executes the next due event; `None` if there is none.
    pub(crate) fn run_next_event(&mut self) -> Option<Effects> {
        let mut effects = Effects::default();
        match self.timeline.pop_due()? {
            Event::Segments { connection, from } => {
                self.network.deliver(&mut self.timeline, connection, from, &mut effects);
            }
            Event::ConnectTimeout { connection } => {
                self.network.connect_timeout(&mut self.timeline, connection, &mut effects);
            }
            Event::DiskOp { node, queue, generation } => {
                self.disks[node.index()].complete_op(&mut self.timeline, queue, generation, &mut effects);
            }
        }
        Some(effects)
    }
}
