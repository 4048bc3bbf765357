//! Checks that the members of a Raft group continue one history (R5).
//!
//! Raft assumes that an index and a term identify an entry, and that a leader has every committed entry.
//! Neither holds after data directories were rolled back. So nodes send a [`HistoryReport`] wherever one
//! continues from the position of another:
//!
//! | sender | when | a receiver with another history |
//! |---|---|---|
//! | a candidate | with each request for a vote | denies the vote |
//! | a leader | first on each connection for entries or a snapshot | accepts neither |
//! | any node | after a refused handshake, and while it has no leader | responds with its own report |
//!
//! One of the two nodes then stores the contradiction and stops. Its log and snapshots stay as they are.
//!
//! - `summary`: the positions that identify the history of a log.
//! - `precedence`: which node stops.
//! - `exchange`: the reports outside of Raft's messages.
//! - `seen_entry`: the check of a non-hosting node.
//! - `uncompared`: keeps a history that the summary of the other node does not cover.

mod exchange;
mod precedence;
pub(crate) mod seen_entry;
pub(crate) mod summary;
pub(crate) mod uncompared;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use quorate_inject::inject;
use tokio::sync::mpsc;

use super::discards::Discards;
use super::read_readiness::ReadFreshness;
use super::state_machine::Event;
use crate::codec::{decode_vote, encode};
use crate::identity::Identity;
use crate::identity::contradiction::{Cause, Contradiction};
use crate::identity::position::{
    Position, first_collision, first_term_conflict, has_reached, is_fork_point, sorted,
};
use crate::transport::history::{HistoryReport, KnownMember, QuorumState, exchanges_reports};
use crate::transport::{Class, Connection, Peers};
use crate::types::{Entry, LogId, NodeId, TypeConfig, Vote, term_of};
use precedence::{older_copy_yields_to, yields_to};
use summary::LogSummary;

/// A node counts as serving for this long after a linearizable read. An idle node makes four of them per
/// second.
pub(super) const READ_AGE_MAX: Duration = Duration::from_secs(1);
/// A run that lacks acknowledged entries is reported for this long after its last handshake.
const SHORT_RUN_AGE_MAX: Duration = Duration::from_millis(500);

/// This node's history in one shard.
pub(crate) struct History {
    pub(super) summary: LogSummary,
    pub(super) identity: Arc<Identity>,
    pub(super) discards: Discards,
    freshness: Arc<ReadFreshness>,
    events: mpsc::UnboundedSender<Event>,
    /// The fields that follow from the membership.
    membership: Mutex<QuorumState>,
    is_only_voter: AtomicBool,
    /// The warning whose deletion permits a snapshot; see [`uncompared`].
    refusal: Mutex<Option<String>>,
}

impl History {
    pub(super) fn new(
        summary: LogSummary,
        identity: Arc<Identity>,
        discards: Discards,
        freshness: Arc<ReadFreshness>,
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        Self {
            summary,
            identity,
            discards,
            freshness,
            events,
            membership: Mutex::default(),
            is_only_voter: AtomicBool::new(false),
            refusal: Mutex::default(),
        }
    }

    pub(super) fn set_membership(&self, membership_index: u64, voters: &[NodeId]) {
        self.is_only_voter.store(voters == [self.identity.node_id()], Ordering::Relaxed);
        *self.membership.lock().expect("not poisoned") =
            QuorumState { is_serving: false, has_one_voter: voters.len() == 1, membership_index };
    }

    /// Records the commit index, up to which the checks let no leader replace an entry.
    pub(super) fn record_commit(&self, index: u64) {
        // The checkers must see the loss that these bugs cause, which the commit index would prevent.
        inject!(TruncateCommitted => return);
        inject!(StartsKnownOnceApplied => return);

        self.summary.log.record_commit(self.summary.shard, index);
    }

    /// The last index that this node has ever known to be committed.
    pub(super) fn committed(&self) -> u64 {
        self.summary.log.committed(self.summary.shard)
    }

    /// The report on the committed entries.
    pub(super) fn report_to(&self, to: NodeId) -> HistoryReport {
        self.report(to, self.committed())
    }

    /// The report of a candidate or a leader, whose whole log is to be committed.
    pub(super) fn report_whole_log_to(&self, to: NodeId) -> HistoryReport {
        self.report(to, u64::MAX)
    }

    /// Opens the leader's connection for entries or for a snapshot, and sends the report.
    pub(super) async fn dial_as_leader(
        &self,
        peers: &Peers,
        to: NodeId,
        class: Class,
    ) -> io::Result<Connection> {
        let mut connection = peers.dial(to, class).await?;
        if !exchanges_reports(&self.identity, connection.max_level) {
            return Ok(connection);
        }

        let vote = self.vote().map(|vote| vote.leader_id);
        let mut report = self.report_whole_log_to(to);
        // A leader that was rolled back with its memory continues its term, so the start of that term proves
        // nothing.
        report.positions.extend(self.summary.position(connection.last_index));
        report.positions = sorted(report.positions);

        // The receiver takes the last position for the term of the leader. A deposed leader may have another
        // node's entries.
        let last_term = report.positions.last().map(|position| position.term);
        let has_led = vote.is_some_and(|it| it.voted_for == report.node && Some(it.term) == last_term);
        // The vote may have changed while the report was made.
        if !has_led || vote != self.vote().map(|vote| vote.leader_id) {
            return Err(io::Error::other("this node does not lead"));
        }

        connection.writer.push(&[&encode(&report)]);
        connection.writer.flush().await?;
        Ok(connection)
    }

    /// Whether this node may vote for a candidate, as far as their histories are concerned.
    pub(super) fn may_vote_for(&self, candidate: &HistoryReport) -> bool {
        self.stop_if_older_copy(candidate);
        !self.lacks_run_known_to(candidate)
            && !self.knows_run_missing_in(candidate)
            && self.first_conflict(&candidate.positions).is_none()
    }

    /// Checks the report with which a leader has opened a connection.
    pub(super) fn check_leader(&self, leader: &HistoryReport) -> io::Result<()> {
        self.stop_if_older_copy(leader);

        // A leader's log ends with an entry of its own term.
        let term = leader.positions.last().map_or(0, |position| position.term);
        self.check_leader_positions(term, Some(leader), Vec::new())?;

        self.summary.complete_from(&leader.positions);
        Ok(())
    }

    /// Checks the entries of a request that this node has already, which Raft would skip or overwrite.
    /// `leader` is `None` for an older binary.
    pub(super) fn check_append(
        &self,
        leader: Option<&HistoryReport>,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> io::Result<()> {
        let last = self.summary.log.state(self.summary.shard).last.map_or(0, |(index, _)| index);
        let repeated = request.entries.iter().take_while(|entry| entry.log_id.index <= last);
        let positions = Vec::from_iter(repeated.map(position_of));
        if positions.is_empty() {
            return Ok(());
        }
        self.check_leader_positions(request.vote.leader_id.term, leader, positions)
    }

    /// Checks a snapshot that is about to replace this node's log.
    pub(super) async fn check_snapshot(
        &self,
        leader: Option<HistoryReport>,
        vote: Vote,
        last: LogId,
    ) -> io::Result<()> {
        let end = Position { index: last.index, term: term_of(&last), checksum: None };
        self.check_leader_positions(vote.leader_id.term, leader.as_ref(), vec![end])?;

        // The snapshot replaces the entries from which this node could compute those positions itself.
        if self.will_install(vote, last) {
            self.summary.expect_snapshot((end.index, end.term), leader.unwrap_or_default().positions).await;
        }
        Ok(())
    }

    /// Whether a snapshot replaces committed entries. That of a deposed leader does not.
    fn will_install(&self, vote: Vote, last: LogId) -> bool {
        self.highest_term() <= vote.leader_id.term && self.committed() < last.index
    }

    /// Acts on another node's report on its committed entries.
    pub(super) fn compare_with(&self, other: &HistoryReport) {
        self.record_whether_stopped(other);
        inject!(CopyIsNotInformed => return);

        // A stopped node is on no timeline. Neither it nor a removed node may stop the nodes that have
        // continued without it.
        if other.bus_cluster != self.identity.bus_cluster() || self.identity.was_removed(other.node) {
            return;
        }

        self.stop_if_older_copy(other);
        if let Some(index) = self.first_conflict(&other.positions) {
            self.resolve_conflict(other, index);
        }

        // A log that is merely short contradicts nothing. This node only has to catch up before it votes.
        if other.receiver.as_ref().is_some_and(|known| known.short_run == Some(self.identity.run())) {
            self.identity.set_distrusted("this node has less than it acknowledged");
        }
    }

    /// Stores whether the sender of a report has stopped with a contradiction, so that the status can warn.
    fn record_whether_stopped(&self, other: &HistoryReport) {
        let is_known_member = self.identity.incarnation_of(other.node) == Some(other.incarnation)
            && other.node != self.identity.node_id();
        if is_known_member {
            return self.identity.store_stopped_member(other.node, other.stopped);
        }

        // The node may have joined in a history that this cluster has lost.
        let has_other_history = matches!(other.stopped, Some(Cause::OtherHistory { .. }));
        if has_other_history && !self.identity.was_removed(other.node) {
            self.identity.store_loss(&format!(
                "a node {} that this cluster does not know has stopped with another history, and its data \
                 directory may have acknowledged writes",
                other.node
            ));
        }
    }

    /// Fails if the leader of `term` has another history. `more` are positions of its log beside those in its
    /// report.
    fn check_leader_positions(
        &self,
        term: u64,
        report: Option<&HistoryReport>,
        mut more: Vec<Position>,
    ) -> io::Result<()> {
        let mut leader = report.cloned().unwrap_or_default();
        more.append(&mut leader.positions);
        leader.positions = sorted(more);
        let Some(index) = self.first_conflict(&leader.positions) else { return Ok(()) };

        // A deposed leader may lack committed entries. Raft rejects its request, and the response makes it
        // step down.
        if self.highest_term() > term {
            return Ok(());
        }

        // A majority has elected it, even if it has served no read yet.
        leader.quorum.is_serving = true;
        self.resolve_conflict(&leader, index);
        Err(io::Error::other(format!("the leader has another history at entry {index}")))
    }

    /// The first index at which a log with these positions contradicts this node's.
    fn first_conflict(&self, other: &[Position]) -> Option<u64> {
        let forced_term = self.identity.proposal_floor();
        // No recovery replaces what a single voter has committed, unless that voter is a copy which has
        // served beside its cluster.
        let keeps_all = self.is_only_voter.load(Ordering::Relaxed) && has_reached(other, forced_term);
        self.summary.first_conflict(other, if keeps_all { 0 } else { forced_term })
    }

    /// Stops this node, or leaves that to the other one, whose log contradicts this node's from `index` on.
    fn resolve_conflict(&self, other: &HistoryReport, index: u64) {
        let own = self.quorum();
        // An older copy stops by its own rule. This node must then continue, or no writer would remain.
        let other_stops = self.knows_run_missing_in(other) && older_copy_yields_to(other.quorum, true, own);

        if !other_stops && yields_to(own, other.quorum, index) {
            self.stop(Cause::OtherHistory { shard: self.summary.shard.number(), index }, other);
        } else {
            self.identity.note_open_conflict(other.node);
        }
    }

    /// Stops this node if the report proves that its data directory was rolled back, and it has to yield.
    fn stop_if_older_copy(&self, other: &HistoryReport) {
        // Committed entries that the other node lacks were served in an earlier run.
        let has_served = || self.freshness.age().is_some() || self.first_conflict(&other.positions).is_some();
        if self.lacks_run_known_to(other) && older_copy_yields_to(self.quorum(), has_served(), other.quorum) {
            self.stop(Cause::OlderCopy, other);
        }
    }

    /// Whether the other node has met a run of this node that this data directory does not remember.
    fn lacks_run_known_to(&self, other: &HistoryReport) -> bool {
        inject!(ReusedIdentity => return false);

        let own = self.identity.run_history();
        let known = other.receiver.as_ref().filter(|known| known.incarnation == self.identity.incarnation());
        known.is_some_and(|known| known.runs.iter().any(|run| own.lacks(*run)))
    }

    /// Whether this node has met a run of the other node that its data directory does not remember.
    fn knows_run_missing_in(&self, other: &HistoryReport) -> bool {
        inject!(ReusedIdentity => return false);

        self.identity.incarnation_of(other.node) == Some(other.incarnation)
            && self.identity.known_runs(other.node).into_iter().any(|run| other.runs.lacks(run))
    }

    /// Stores the contradiction, and stops this node.
    fn stop(&self, cause: Cause, other: &HistoryReport) {
        let fork = self.fork_point(&other.positions);
        let common = fork.filter(|_| self.identity.is_shard_zero()).map(|index| index - 1);

        let contradiction = Contradiction { cause, common, addresses: other.addresses.clone() };
        let error = self.identity.store_contradiction(contradiction);
        let _is_stopping = self.events.send(Event::Failed(error));
    }

    /// The first entry that differs in the two logs, if the positions prove which one that is.
    fn fork_point(&self, other: &[Position]) -> Option<u64> {
        // Entries that are not known to be committed count here, because they may have been acknowledged.
        let own = self.summary.up_to(u64::MAX);
        let conflicts = [first_collision(&own, other), first_term_conflict(&own, other)];
        let first = conflicts.into_iter().flatten().min()?;
        is_fork_point(&own, other, first).then_some(first)
    }

    /// The report for node `to` on the entries up to `end`.
    fn report(&self, to: NodeId, end: u64) -> HistoryReport {
        let receiver = self.identity.incarnation_of(to).map(|incarnation| KnownMember {
            incarnation,
            runs: self.identity.known_runs(to),
            short_run: self.identity.recent_short_run(SHORT_RUN_AGE_MAX),
        });
        HistoryReport {
            positions: self.summary.up_to(end),
            quorum: self.quorum(),
            receiver,
            discard_barrier: self.discards.barrier(),
            ..HistoryReport::of(&self.identity)
        }
    }

    fn quorum(&self) -> QuorumState {
        let is_serving = self.freshness.age().is_some_and(|age| age < READ_AGE_MAX);
        QuorumState { is_serving, ..*self.membership.lock().expect("not poisoned") }
    }

    /// The highest term of this node's vote and log. A repair may have copied a snapshot from a later term
    /// than that of the vote.
    fn highest_term(&self) -> u64 {
        let logged = self.summary.log.state(self.summary.shard).last.map_or(0, |(_, term)| term);
        logged.max(self.vote().map_or(0, |vote| vote.leader_id.term))
    }

    /// The stored vote of this node.
    pub(super) fn vote(&self) -> Option<Vote> {
        decode_vote(&self.summary.log.vote(self.summary.shard)?).ok()
    }
}

fn position_of(entry: &Entry) -> Position {
    let checksum = match &entry.payload {
        EntryPayload::Normal(batch) => Some(batch.checksum.unwrap_or_else(|| crc32c::crc32c(&batch.bytes))),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    };
    Position { index: entry.log_id.index, term: term_of(&entry.log_id), checksum }
}
