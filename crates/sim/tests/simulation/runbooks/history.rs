//! The acknowledged writes, and the checkers `no-lost-ack`, `honest-rpo`, `one-writer` and `tokens-grow`.
//!
//! The checkers do not use the order that the nodes give their timelines. The *epoch* of a timeline is the
//! time at which it first appeared, or at which a fork command last reported success on it. The latest epoch
//! is the one that the operator expects to win.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use quorate_sim::checkers::{Promise, Violation};

use super::hosts::name;

/// Of two nodes with different histories, one must stop serving within this time after they can reach each
/// other.
pub(super) const FENCING_TIME_MAX: Duration = Duration::from_secs(4);

pub(super) type WriteId = u16;

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TimelineId {
    pub(super) cluster: u64,
    pub(super) term: u64,
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "timeline {:04x}/{:x}", self.cluster >> 48, self.term)
    }
}

/// An acknowledged write.
pub(super) struct Write {
    pub(super) id: WriteId,
    pub(super) host: usize,
    pub(super) timeline: TimelineId,
    /// Its node has moved to that timeline while the write was in flight.
    pub(super) overlaps_fork: bool,
    pub(super) sent: Duration,
    pub(super) acknowledged: Duration,
    /// All writes up to and including this one.
    pub(super) journal: Vec<WriteId>,
    pub(super) token: i64,
}

impl Write {
    /// Whether this write has seen the other one, or is that one.
    fn follows(&self, other: &Self) -> bool {
        self.journal.get(other.journal.len() - 1) == Some(&other.id)
    }
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "write {:04x} ({} at {:?}, {})", self.id, name(self.host), self.acknowledged, self.timeline)
    }
}

/// A revert of volumes after which the cluster has not healed yet.
struct Revert {
    /// The writes that every reverted volume has.
    kept: BTreeSet<WriteId>,
    /// The timeline that must lose nothing, because its voters can outvote the copies.
    intact: Option<TimelineId>,
}

#[derive(Default)]
pub(super) struct History {
    pub(super) now: Duration,
    pub(super) violations: Vec<Violation>,
    /// The writes in lost-writes files.
    pub(super) listed: BTreeSet<WriteId>,
    /// The writes that were on a disk when it was given up or damaged.
    pub(super) given_up: BTreeSet<WriteId>,
    /// A recovery or a restore is under way. Its timeline needs the consent of neither the standby nor the
    /// arbiter.
    pub(super) is_forcing: bool,
    has_arbiter: bool,
    last_id: WriteId,
    writes: Vec<Write>,
    /// The epoch of each write.
    write_epochs: Vec<Duration>,
    /// The start of each epoch, oldest first.
    epochs: Vec<(Duration, TimelineId)>,
    /// When the last forced timeline appeared.
    last_forced: Duration,
    revert: Option<Revert>,
    /// The writes that were found missing during a revert.
    abandoned: BTreeSet<WriteId>,
    confirmed: BTreeSet<WriteId>,
    /// When a timeline removed a host with its region.
    removals: BTreeMap<(usize, TimelineId), Duration>,
    sessions: BTreeSet<String>,
    /// The last write of each host, as an index of `writes`.
    latest: BTreeMap<usize, usize>,
    /// Since when two hosts have had different histories, and could reach each other.
    rivals: BTreeMap<[usize; 2], Duration>,
}

impl History {
    pub(super) fn new(has_arbiter: bool) -> Self {
        Self { has_arbiter, ..Self::default() }
    }

    pub(super) fn has_violated(&self, promise: Promise) -> bool {
        self.violations.iter().any(|violation| violation.promise == promise)
    }

    pub(super) fn report(&mut self, promise: Promise, what: &str) {
        if !self.has_violated(promise) {
            self.violations.push(Violation { promise, what: format!("at {:?}: {what}", self.now) });
        }
    }

    pub(super) fn next_id(&mut self) -> WriteId {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn writes(&self) -> &[Write] {
        &self.writes
    }

    /// The last write of a host since its last interruption.
    pub(super) fn latest(&self, host: usize) -> Option<&Write> {
        self.latest.get(&host).map(|at| &self.writes[*at])
    }

    /// When a timeline first appeared.
    pub(super) fn start_of(&self, timeline: TimelineId) -> Option<Duration> {
        self.epochs.iter().find(|(_, known)| *known == timeline).map(|(start, _)| *start)
    }

    /// The time since the last fork.
    pub(super) fn epoch_age(&self) -> Duration {
        self.now - self.epochs.last().map_or(Duration::ZERO, |(start, _)| *start)
    }

    /// A node is on this timeline.
    pub(super) fn observe(&mut self, timeline: TimelineId) {
        if self.start_of(timeline).is_none() {
            self.begin_epoch(timeline);
            if self.is_forcing {
                self.last_forced = self.now;
            }
        }
    }

    /// A fork command has reported success on this timeline.
    pub(super) fn begin_epoch(&mut self, timeline: TimelineId) {
        if self.epochs.last().is_none_or(|(_, last)| *last != timeline) {
            self.epochs.push((self.now, timeline));
        }
    }

    /// A host restarts, is paused, or loses a link.
    pub(super) fn interrupt(&mut self, host: usize) {
        self.latest.remove(&host);
        self.rivals.retain(|pair, _| !pair.contains(&host));
    }

    /// Volumes were reverted, which may abandon writes without starting a timeline. See [`Revert`] for the
    /// exceptions.
    pub(super) fn begin_revert(&mut self, kept: BTreeSet<WriteId>, intact: Option<TimelineId>) {
        self.revert = Some(Revert { kept, intact });
    }

    /// The cluster has healed on this timeline, which may be that of a copy.
    pub(super) fn end_revert(&mut self, timeline: TimelineId) {
        let Some(revert) = self.revert.take() else { return };
        if let Some(intact) = revert.intact.filter(|it| self.start_of(timeline) < self.start_of(*it)) {
            self.report(Promise::NoLostAck, &format!("a copy on {timeline} has replaced the later {intact}"));
        }
        self.begin_epoch(timeline);
        // Only a new timeline skips the sessions of an abandoned history.
        self.sessions.clear();
    }

    /// Whether a revert is under way that may abandon writes.
    pub(super) fn may_lose_to_revert(&self) -> bool {
        self.revert.is_some()
    }

    /// Whether a revert may have left no majority with one history.
    pub(super) fn may_need_recovery(&self) -> bool {
        self.revert.as_ref().is_some_and(|revert| revert.intact.is_none())
    }

    fn may_be_abandoned(&self, write: &Write) -> bool {
        let is_at_risk =
            |revert: &Revert| !revert.kept.contains(&write.id) && revert.intact != Some(write.timeline);
        self.abandoned.contains(&write.id) || self.revert.as_ref().is_some_and(is_at_risk)
    }

    /// Checks that a node still has or lists the writes that it `had`, and that the healed cluster lacks.
    pub(super) fn check_dropped(
        &mut self,
        host: usize,
        had: &BTreeSet<WriteId>,
        on_disk: &BTreeSet<WriteId>,
    ) {
        let is_missing_from = |later: Option<&Write>, write: &Write| {
            later.is_some_and(|later| write.acknowledged <= later.sent && !later.follows(write))
        };
        // The bytes of a truncated entry stay in its segment, so they prove nothing if the node has served
        // without it.
        let is_dropped =
            |write: &Write| !on_disk.contains(&write.id) || is_missing_from(self.latest(host), write);

        let mut unlisted =
            self.writes.iter().filter(|it| had.contains(&it.id) && !self.listed.contains(&it.id));
        if let Some(write) = unlisted.find(|it| is_missing_from(self.writes.last(), it) && is_dropped(it)) {
            self.report(
                Promise::NoLostAck,
                &format!("{} has dropped {write} without listing it", name(host)),
            );
        }
    }

    pub(super) fn confirm(&mut self, id: WriteId) {
        self.confirmed.insert(id);
    }

    pub(super) fn record_removal(&mut self, host: usize, timeline: TimelineId) {
        self.removals.entry((host, timeline)).or_insert(self.now);
    }

    pub(super) fn record_session(&mut self, session: String) {
        if let Some(session) = self.sessions.replace(session).filter(|_| self.revert.is_none()) {
            self.report(Promise::TokensGrow, &format!("the ONCE session {session} was issued twice"));
        }
    }

    /// Records and checks a write. `reachable` are the hosts that its host can reach.
    pub(super) fn record(&mut self, write: Write, reachable: &[usize]) {
        let current =
            self.epochs.iter().rfind(|(start, timeline)| *timeline == write.timeline && *start <= write.sent);
        let epoch = current.map(|(start, _)| *start).or(self.start_of(write.timeline)).unwrap_or_default();
        if write.journal.iter().position(|id| *id == write.id) != Some(write.journal.len() - 1) {
            self.report(Promise::ExactlyOnce, &format!("{write} was not applied exactly once"));
        }
        for at in 0..self.writes.len() {
            self.check_order(at, &write, epoch);
        }
        reachable.iter().for_each(|peer| self.check_rival(&write, *peer));
        self.latest.insert(write.host, self.writes.len());
        self.writes.push(write);
        self.write_epochs.push(epoch);
    }

    /// Compares a write with one that was acknowledged before it was sent.
    fn check_order(&mut self, at: usize, write: &Write, epoch: Duration) {
        let (earlier, earlier_epoch) = (&self.writes[at], self.write_epochs[at]);
        if earlier.acknowledged > write.sent {
            return;
        }
        let is_lost = !write.follows(earlier);
        // `check_lost_writes` checks that no node has dropped it.
        if is_lost && self.may_be_abandoned(earlier) {
            self.abandoned.insert(earlier.id);
            return;
        }
        // Without an arbiter, a region cannot know that it was removed. Another standby has confirmed the
        // write, which must be listed.
        let removal = self.removals.get(&(write.host, earlier.timeline));
        if is_lost && !self.has_arbiter && removal.is_some_and(|at| *at < earlier.sent) {
            self.confirmed.remove(&earlier.id);
        }
        // Only an offline recovery or a restore leads to another cluster ID.
        let has_only_takeovers = self.last_forced <= epoch.min(earlier_epoch)
            && write.timeline.cluster == earlier.timeline.cluster;
        let is_ordered = !is_lost || epoch >= earlier_epoch && !write.overlaps_fork;
        let checks = [
            (Promise::NoLostAck, is_lost && write.timeline == earlier.timeline, "does not see"),
            (Promise::TokensGrow, is_ordered && write.token <= earlier.token, "has no greater token than"),
            (
                Promise::OneWriter,
                epoch < earlier_epoch && self.has_arbiter && has_only_takeovers,
                "is served despite the arbiter after",
            ),
            (
                Promise::HonestRpo,
                is_lost
                    && epoch > earlier_epoch
                    && has_only_takeovers
                    && self.confirmed.contains(&earlier.id),
                "does not see the confirmed",
            ),
        ];
        for (promise, is_violated, relation) in checks {
            if is_violated && !self.has_violated(promise) {
                self.report(promise, &format!("{write} {relation} {}", self.writes[at]));
            }
        }
    }

    fn check_rival(&mut self, write: &Write, peer: usize) {
        let pair = [write.host.min(peer), write.host.max(peer)];
        let latest = self.latest.get(&peer).map(|at| &self.writes[*at]);
        let Some(rival) = latest.filter(|other| !write.follows(other) && !other.follows(write)) else {
            self.rivals.remove(&pair);
            return;
        };
        let since = *self.rivals.entry(pair).or_insert(self.now);
        if write.sent.min(rival.sent) > since + FENCING_TIME_MAX {
            let what = format!(
                "{write} and {rival} are in different histories, and their hosts have reached each other \
                 since {since:?}"
            );
            self.report(Promise::OneWriter, &what);
        }
    }

    /// Checks the writes that the healed cluster lacks. `member` is one of its hosts, and `holder` finds one
    /// that has stored a write.
    pub(super) fn check_lost_writes(&mut self, member: usize, holder: impl Fn(WriteId) -> Option<usize>) {
        let at = self.latest[&member];
        let (last, last_epoch) = (&self.writes[at], self.write_epochs[at]);
        let present = BTreeSet::from_iter(&last.journal);
        let mut lost = self.writes.iter().zip(&self.write_epochs).filter(|(write, _)| {
            !present.contains(&write.id)
                && (write.acknowledged <= last.sent || write.timeline != last.timeline)
        });
        let found = lost.find_map(|(write, epoch)| match holder(write.id) {
            _ if *epoch >= last_epoch && !self.abandoned.contains(&write.id) => {
                Some(format!("{write} is lost, although no later fork has won"))
            }
            _ if self.listed.contains(&write.id) => None,
            Some(host) => Some(format!("{write} is lost and not listed, although {} had it", name(host))),
            None if self.given_up.contains(&write.id) => None,
            None => Some(format!("{write} is lost, is not listed, and is on no disk that was given up")),
        });
        if present.len() < last.journal.len() {
            self.report(Promise::ExactlyOnce, "the journal has a write twice");
        }
        found.iter().for_each(|what| self.report(Promise::NoLostAck, what));
    }
}
