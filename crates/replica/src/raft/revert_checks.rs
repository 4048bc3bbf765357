//! Checks Raft's messages for signs of a reverted data directory, before Raft sees them (R5).
//!
//! [`history`](super::history) finds logs that contradict each other, and no heartbeat may truncate a log
//! before it does. Three effects of a revert need no contradiction:
//!
//! - A node is the only voter in its log, although the cluster has had other voters since. Its own vote would
//!   elect it. It becomes a distrusted [recovering voter](super::recovering_voter), which never elects itself
//!   alone.
//! - A voter has forgotten its vote, so one term has two leaders, or the same one twice. openraft cannot
//!   order their votes or their entries.
//! - A response has a vote for this node in a term that it has forgotten.

use std::io;
use std::sync::atomic::Ordering;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use quorate_inject::inject;

use super::rpc_server::{RpcServer, holds};
use super::timelines::skip_to_term;
use crate::transport::history::HistoryReport;
use crate::types::{Entry, LogId, Membership, SnapshotMeta, TypeConfig, Vote, log_id, term_of};

/// What this node has stored, as far as it concerns one heartbeat.
struct OwnLog {
    /// The term of its entry at the index that the heartbeat names.
    term_at_previous: Option<u64>,
    /// The last entry that it has compacted.
    purged: Option<LogId>,
    committed: u64,
    vote_term: u64,
}

impl OwnLog {
    /// Whether this log has had the entry that a heartbeat names. `None` if it ends before that index.
    fn matches(&self, previous: LogId) -> Option<bool> {
        // Terms never decrease along a log, which is all that is known of a compacted entry.
        let compacted = self.purged.filter(|purged| previous.index <= purged.index);
        let stored = self.term_at_previous.map(|term| term == term_of(&previous));
        stored.or(compacted.map(|purged| previous <= purged))
    }

    /// Keeps a heartbeat of another history from changing the log.
    fn screen_heartbeat(&self, request: &mut AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let matches = request.prev_log_id.and_then(|previous| self.matches(previous));
        if matches == Some(false) && self.would_lose_committed_entry(request) {
            return Err(io::Error::other("this node has committed another entry at that index"));
        }

        limit_commit(request, matches == Some(true));
        Ok(())
    }

    /// Whether Raft would truncate a committed entry for a heartbeat that does not match this log.
    fn would_lose_committed_entry(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        inject!(HeartbeatTruncatesCommitted => return false);

        // Raft rejects a deposed leader by itself, and the response makes it step down.
        let is_deposed = self.vote_term > request.vote.leader_id.term;
        !is_deposed && request.prev_log_id.is_some_and(|previous| previous.index <= self.committed)
    }
}

/// Limits the commit index of a request to the entries that this log is known to share with the leader's, and
/// returns the last of them.
///
/// openraft keeps a higher index for the rest of the term. If a reverted node leads that term again, the
/// index would commit the entries of its new history before a majority has them.
fn limit_commit(request: &mut AppendEntriesRequest<TypeConfig>, matches: bool) -> Option<LogId> {
    let end = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
    let shared = end.filter(|_| matches);
    inject!(UnmatchedCommitIsKept => return shared);

    request.leader_commit = request.leader_commit.min(shared);
    shared
}

/// Whether a request conflicts with a log that ends with an entry of the sender's own term. A leader never
/// replaces its entries, so the sender leads that term for the second time. openraft would take the new
/// entries for flushed, because the replaced ones were.
fn replaces_own_entries(
    request: &AppendEntriesRequest<TypeConfig>,
    last: LogId,
    term_at: impl Fn(u64) -> Option<u64>,
) -> bool {
    inject!(SecondLeaderIsFollowed => return false);
    if term_of(&last) != request.vote.leader_id.term {
        return false;
    }

    let named = request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));
    let conflicts = |id: &LogId| term_at(id.index).is_some_and(|term| term != term_of(id));
    named.take_while(|id| id.index <= last.index).any(conflicts)
}

/// Anonymizes a vote in a response that is for this node in a term after that of `own`, its vote. A reverted
/// node has forgotten that term.
///
/// openraft would take the vote for its own. It would lead the later term without an election, or go on with
/// the campaign of the earlier one.
pub(super) fn disown_forgotten_vote(vote: &mut Vote, own: Vote) {
    inject!(ForgottenTermIsResumed => return);

    let is_for_this_node = vote.leader_id.voted_for == own.leader_id.voted_for;
    if is_for_this_node && vote.leader_id.term > own.leader_id.term {
        *vote = Vote::new(vote.leader_id.term, 0);
    }
}

impl RpcServer {
    /// Checks a request without entries, which comes without a history report, and limits its commit index.
    ///
    /// # Errors
    /// If the sender is the second leader of its term, or if Raft would truncate a committed entry. The
    /// connection for entries then compares the histories.
    pub(super) fn check_heartbeat(&self, request: &mut AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        // Read before the limit below lowers it.
        let reached = commit_index(request);
        let previous = request.prev_log_id;
        let own = OwnLog {
            term_at_previous: previous.and_then(|previous| self.log.term_of(self.shard, previous.index)),
            purged: self.log.state(self.shard).purged.map(|(index, term)| log_id(term, index)),
            committed: self.history.committed(),
            vote_term: self.history.vote().map_or(0, |vote| vote.leader_id.term),
        };

        own.screen_heartbeat(request)?;
        self.check_truncation(request)?;
        self.check_sender(request.vote, reached)
    }

    /// Fails if a request would replace entries that its sender has created in its current term.
    fn check_truncation(&self, request: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let last = self.log.state(self.shard).last.map(|(index, term)| log_id(term, index));
        let term_at = |index| self.log.term_of(self.shard, index);
        if last.is_some_and(|last| replaces_own_entries(request, last, term_at)) {
            return Err(io::Error::other("this node has other entries of the same leader and term"));
        }
        Ok(())
    }

    /// Fails if a request on the connection for entries would replace entries of its sender's current term.
    /// This node can follow such a leader only in a later term, and so causes an election.
    pub(super) async fn check_streamed_truncation(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> io::Result<()> {
        let checked = self.check_truncation(request);
        if checked.is_err() {
            skip_to_term(&self.raft, request.vote.leader_id.term + 1).await;
        }
        checked
    }

    /// Limits the commit index of a request on the connection for entries. `shared` is the result for the
    /// previous request, whose entries may not be in the log yet.
    pub(super) fn limit_streamed_commit(
        &self,
        request: &mut AppendEntriesRequest<TypeConfig>,
        shared: Option<LogId>,
    ) -> Option<LogId> {
        let is_held = |previous| Some(previous) == shared || holds(&self.log, self.shard, previous);
        limit_commit(request, request.prev_log_id.is_none_or(is_held))
    }

    /// Checks a leader that has committed the entries up to the index `reached`. Fails if this node has known
    /// another leader in that term.
    fn check_sender(&self, sender: Vote, reached: u64) -> io::Result<()> {
        if self.knows_rival_of(sender) {
            return Err(io::Error::other("this term has had another leader"));
        }
        self.check_progress(sender, reached);
        Ok(())
    }

    /// Whether this node has followed another leader in the term of `sender`.
    fn knows_rival_of(&self, sender: Vote) -> bool {
        inject!(SecondLeaderIsFollowed => return false);

        self.history.vote().is_some_and(|known| {
            known.committed
                && known.leader_id.term == sender.leader_id.term
                && known.leader_id != sender.leader_id
        })
    }

    /// Checks the sender of entries or of a snapshot, whose history agrees with that of this node. If it is
    /// the second leader of its term, this node can follow it only in a later one, and so causes an election.
    pub(super) async fn check_replicating_sender(
        &self,
        sender: Vote,
        report: Option<&HistoryReport>,
    ) -> io::Result<()> {
        let checked = self.check_sender(sender, committed_by_report(report));
        if checked.is_err() {
            skip_to_term(&self.raft, sender.leader_id.term + 1).await;
        }
        checked
    }

    /// Checks a request of which this log lacks the last `count` entries.
    pub(super) fn check_missing_entries(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        count: usize,
        report: Option<&HistoryReport>,
    ) {
        debug_assert!(count <= request.entries.len(), "more entries are missing than were sent");

        let committed = commit_index(request).max(committed_by_report(report));
        self.check_progress(request.vote, committed);

        // An older release sends no report. Its entries of earlier terms are probably committed.
        let is_old = |entry: &&Entry| {
            let is_of_earlier_term = term_of(&entry.log_id) < request.vote.leader_id.term;
            entry.log_id.index <= committed || (report.is_none() && is_of_earlier_term)
        };
        let missing = &request.entries[request.entries.len() - count..];
        for entry in missing.iter().filter(is_old) {
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.check_missing_membership(membership, term_of(&entry.log_id));
            }
        }
    }

    /// Distrusts this node if it is the only voter, and a leader has got further than its log: it has
    /// committed the index `reached`, or leads a later term. Neither is possible without the only voter. The
    /// term counts too, because a new leader may know no commit index.
    fn check_progress(&self, sender: Vote, reached: u64) {
        inject!(OnlyVoterIgnoresLaterLeader => return);
        if !self.is_only_voter.load(Ordering::Relaxed) {
            return;
        }

        let (last_index, last_term) = self.log.state(self.shard).last.unwrap_or_default();
        let is_ahead = last_index < reached || last_term < sender.leader_id.term;
        // A takeover does get further. The former voter then waits for the new membership in any case.
        if is_ahead && self.identity.may_lead_after(last_term) {
            self.distrust_as_only_voter();
        }
    }

    /// Checks a snapshot that has arrived.
    pub(super) fn check_missing_snapshot(&self, meta: &SnapshotMeta) {
        let own_last = self.log.state(self.shard).last.map(|(index, term)| log_id(term, index));
        if own_last < meta.last_log_id {
            let term = meta.last_membership.log_id().as_ref().map_or(0, term_of);
            self.check_missing_membership(meta.last_membership.membership(), term);
        }
    }

    /// Checks an old membership that this log lacks. If this node is its only voter, the node has lost it.
    fn check_missing_membership(&self, membership: &Membership, term: u64) {
        inject!(OldMembershipElectsAlone => return);

        let is_only_voter = membership.voter_ids().eq([self.identity.node_id()]);
        // No node campaigns under a membership from before a takeover.
        if is_only_voter && self.identity.may_lead_after(term) {
            self.distrust_as_only_voter();
        }
    }

    /// Makes this node a recovering voter. It disables elections at once, because its own vote would elect it
    /// before `control_elections` reacts.
    fn distrust_as_only_voter(&self) {
        self.trust.distrust();
        self.raft.runtime_config().elect(false);
        self.identity.set_distrusted("this node lacks entries that it committed as the only voter");
    }
}

/// The commit index that a leader has sent.
fn commit_index(request: &AppendEntriesRequest<TypeConfig>) -> u64 {
    request.leader_commit.map_or(0, |id| id.index)
}

/// An estimate of the commit index, which a restarted leader does not know yet. It covers all memberships but
/// the latest, and those are committed. It may cover other entries that are not, which at worst makes a node
/// wait for its leader.
fn committed_by_report(report: Option<&HistoryReport>) -> u64 {
    report.map_or(0, |report| report.quorum.membership_index.saturating_sub(1))
}

#[cfg(test)]
mod tests;
