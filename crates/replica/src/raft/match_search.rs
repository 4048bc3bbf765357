//! Shortens a new leader's search for the end of the log of a remote member.
//!
//! openraft finds a follower's match index by binary search, with one round trip per step. Between sites, that takes seconds. So the leader
//! first asks the follower for the last entry from before its election. A follower that has this entry has all earlier ones too (Raft's Log Matching
//! Property), and the steps up to it need no message.

use std::future::{Future, poll_fn};
use std::io;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use quorate_env::Instant;
use quorate_inject::{Bug, is_injected};

use crate::runtime::adaptive_timeouts;
use crate::types::{LogId, TypeConfig, term_of};

/// How long to wait for openraft's next request. openraft has none if it knows the match index already and has nothing to send.
const REQUEST_WAIT: Duration = Duration::from_millis(200);

type Append = AppendEntriesRequest<TypeConfig>;

/// The search of one leader for one follower.
pub(super) struct MatchSearch {
    /// The leader's last entry when the search began.
    end: LogId,
    /// When the leader asked the question that the follower answered with yes.
    confirmed_at: Option<Instant>,
}

/// The result of one step of the search.
pub(super) enum Step {
    /// The follower is known to have the entries of the request, up to this one.
    Matched(LogId),
    /// The search goes on with messages, beginning with this request.
    Ended(Option<Append>),
}

impl MatchSearch {
    pub(super) fn new(end: LogId) -> Self {
        Self { end, confirmed_at: None }
    }

    /// Takes openraft's next request. `ask` sends an empty request, and returns whether the follower accepted it.
    pub(super) async fn step<F: Future<Output = io::Result<bool>>>(
        &mut self,
        input: &mut (impl Stream<Item = Append> + Unpin),
        ask: impl FnOnce(Append) -> F,
    ) -> Step {
        // A response proves only that the follower heard from the leader after the question was sent (R3).
        let next = poll_fn(|cx| adaptive_timeouts::as_of(self.confirmed_at, || input.poll_next_unpin(cx)));
        let Ok(Some(request)) = quorate_env::timeout(REQUEST_WAIT, next).await else {
            return Step::Ended(None);
        };
        // Between two steps, openraft sends the commit index in a request without entries. A later request carries it again.
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        // An entry of the leader's own term counts for the commit index, so only the follower may acknowledge it.
        let is_confirmed = |last: &LogId| *last <= self.end && term_of(last) < request.vote.leader_id.term;
        let Some(last) = last.filter(is_confirmed) else {
            return Step::Ended(Some(request));
        };
        if self.confirmed_at.is_none() {
            let asked_at = adaptive_timeouts::now();
            let prev_log_id = Some(self.end);
            let question =
                Append { vote: request.vote, prev_log_id, entries: Vec::new(), leader_commit: None };
            if !ask(question).await.unwrap_or(false) && !is_injected(Bug::MatchIsAssumed) {
                return Step::Ended(Some(request));
            }
            self.confirmed_at = Some(asked_at);
        }
        Step::Matched(last)
    }
}
