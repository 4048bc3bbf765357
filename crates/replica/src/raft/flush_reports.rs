//! Reports the leader's own log writes to openraft together with the next response of a voter.
//!
//! With several voters, the leader's write commits nothing before one of them has responded. A separate
//! report would wake the main thread and cost a turn of openraft's loop. To openraft, a late report is a slow
//! disk, so only liveness depends on this module.

use std::io;
use std::sync::{Mutex, MutexGuard};

use openraft::storage::IOFlushed;
use quorate_inject::inject;

use crate::types::TypeConfig;

/// The reports of one shard. The disk thread and the replication streams share it.
#[derive(Default)]
pub(crate) struct FlushReports(Mutex<State>);

#[derive(Default)]
struct State {
    /// The latest term of this node. The other fields describe only that term, so a former leader holds
    /// nothing back.
    term: u64,
    /// The number of requests to voters that have not ended.
    requests: usize,
    /// The highest index that an ended request has reached.
    reached: u64,
    /// The latest report that is held back. It covers all earlier ones.
    held: Option<IOFlushed<TypeConfig>>,
}

/// An append request. It ends when this is dropped: with its response, or with its stream.
pub(super) struct SentRequest<'a> {
    reports: &'a FlushReports,
    term: u64,
    last_index: u64,
    is_to_voter: bool,
}

impl FlushReports {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("not poisoned")
    }

    /// Reports the write of the entries from `first_index` on, now or when the next request ends.
    pub(super) fn report(&self, first_index: u64, callback: IOFlushed<TypeConfig>, result: io::Result<()>) {
        let mut state = self.state();
        // A request that has already reached these entries may have been the last one to end.
        let will_be_released = state.requests > 0 && state.reached < first_index;
        if result.is_ok() && will_be_released {
            state.held = Some(callback);
        } else {
            drop(state);
            callback.io_completed(result);
        }
    }

    /// Registers a request of the leader of `term`, after which the member has the entries up to
    /// `last_index`.
    ///
    /// Only a request to a voter holds a report back. Any request releases it: during a membership change,
    /// the caller may take a member whose response completes a quorum for a learner.
    pub(super) fn begin_request(
        &self,
        term: u64,
        last_index: u64,
        is_to_voter: bool,
    ) -> Option<SentRequest<'_>> {
        let mut state = self.state();
        if term != state.term {
            return None;
        }

        state.requests += usize::from(is_to_voter);
        Some(SentRequest { reports: self, term, last_index, is_to_voter })
    }

    /// Must be called with each vote that this node stores.
    pub(super) fn on_vote(&self, term: u64) {
        let mut state = self.state();
        if term > state.term {
            let held = std::mem::replace(&mut *state, State { term, ..State::default() }).held;
            drop(state);
            release(held);
        }
    }
}

impl Drop for SentRequest<'_> {
    fn drop(&mut self) {
        let mut state = self.reports.state();
        // The vote of a later term has released the report, and has reset the count.
        if state.term != self.term {
            return;
        }

        state.requests -= usize::from(self.is_to_voter);
        state.reached = state.reached.max(self.last_index);
        inject!(FlushReportNeverReleased => return);

        let held = state.held.take();
        drop(state);
        release(held);
    }
}

fn release(held: Option<IOFlushed<TypeConfig>>) {
    if let Some(callback) = held {
        callback.io_completed(Ok(()));
    }
}

#[cfg(test)]
mod tests;
