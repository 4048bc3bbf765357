//! Keeps a follower responding to heartbeats while its disk writes large entries (R20).
//!
//! openraft responds to a heartbeat only when all earlier entries are flushed, which takes seconds for a large value. The leader would lose
//! its quorum meanwhile. A disk that hangs must still cost the quorum, so the exception lasts only as long as a slow disk needs.

use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use quorate_env::Instant;
use quorate_inject::{Bug, is_injected};
use tokio::sync::oneshot;

use super::Raft;
use super::network::NS_PER_BYTE;
use crate::types::{TypeConfig, Vote};

/// Fewer bytes take a small part of the leader lease.
const LARGE_BYTES: u64 = 1 << 20;

/// The durable position of the log, and since when a large write has followed it.
#[derive(Default)]
pub(crate) struct LargeWrites(Mutex<Option<(u64, Instant)>>);

impl LargeWrites {
    /// Whether the size of the part of the log that is not durable explains why it is not. Call it at every heartbeat.
    pub(super) fn is_in_progress(&self, unsynced: &Range<u64>) -> bool {
        let (mut current, bytes) = (self.0.lock().expect("not poisoned"), unsynced.end - unsynced.start);
        if bytes < LARGE_BYTES || is_injected(Bug::HeartbeatWaitsForLargeWrite) {
            *current = None;
            return false;
        }
        current.take_if(|(start, _)| *start != unsynced.start);
        let (_, since) = current.get_or_insert_with(|| (unsynced.start, Instant::now()));
        since.elapsed() < Duration::from_nanos(bytes * NS_PER_BYTE)
    }
}

/// Handles a heartbeat. Responds before later entries are flushed, if the vote and the entry that the response confirms are flushed.
pub(super) async fn heartbeat(
    raft: &Raft,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<AppendEntriesResponse<TypeConfig>, RaftError<TypeConfig>> {
    let (vote, flushed) = (request.vote, raft.watch_log_progress().get());
    let is_flushed = request.entries.is_empty()
        && flushed.is_some_and(|point| point.vote == vote && point.last_log_id >= request.prev_log_id);
    // openraft handles both messages in this order. If the vote is unchanged at the second, the first has renewed the leader lease (R3).
    tokio::select! {
        biased;
        response = raft.append_entries(request) => response,
        true = has_vote(raft, vote), if is_flushed => Ok(AppendEntriesResponse::Success),
    }
}

/// Unlike `Raft::with_raft_state`, this logs no error if it is cancelled.
async fn has_vote(raft: &Raft, vote: Vote) -> bool {
    let (tx, rx) = oneshot::channel();
    let asked = raft.external_request(move |state| _ = tx.send(*state.vote_ref() == vote)).await;
    asked.is_ok() && rx.await == Ok(true)
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{self, Simulated};

    use super::*;

    #[test]
    fn a_write_gets_time_for_its_size_and_no_more() {
        let writes = LargeWrites::default();
        let at = |seconds: u64, megabytes: Range<u64>| {
            let _clock = clock::install(Simulated { boot_ns: seconds * 1_000_000_000, wall_ms: 0 });
            writes.is_in_progress(&(megabytes.start * 1_000_000..megabytes.end * 1_000_000))
        };
        assert!(!at(0, 0..1));
        assert!(at(60, 0..100) && at(64, 0..100));
        assert!(!at(66, 0..100), "the disk hangs");
        assert!(at(67, 100..200));
    }
}
