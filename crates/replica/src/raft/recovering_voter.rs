//! Recovering voters: how a voter that may have lost the tail of its log votes safely (R6, R8).
//!
//! An operating system crash can lose the tail of a log: under `everysec` the last second of writes,
//! otherwise whatever a faulty disk dropped. Such a voter is *recovering*. It may have acknowledged entries
//! that it no longer has, so its vote could elect a node that lacks them too. It neither votes nor campaigns
//! until a leader has brought it up to date; then it is *trusted* again. If a majority is recovering, no
//! leader can be elected that way, and the longest log among *all* voters must win.
//!
//! As in Raft, the *longest* log is the one whose last entry has the greatest term, and then index. A *run*
//! of a node lasts from one start to its end. R6 and the like are the rules of `docs/internals/rules.md`.
//!
//! # The rule
//!
//! While there is no leader, a recovering voter polls every voter for its log status ([`LogStatus`]). It
//! needs two rounds in which *all* voters respond, none restarts between the rounds, none leads, and the
//! trusted voters are not a majority. It then takes the greatest last entry (by term, then index) of the
//! second round as its [`VoteFloor`]. From then on it votes, pre-votes and campaigns, but only for logs that
//! reach the floor. All rules of Raft still apply. It becomes trusted when it has caught up with a leader, or
//! when it leads and has committed an entry of its own term.
//!
//! # Why no surviving write is lost
//!
//! Let *e* be an entry that a leader L committed in some term, and let *e* survive on some voter V. Let X be
//! elected in a later term. Raft argues that a majority acknowledged *e* and a majority elected X, so some Z
//! did both, and Z votes only for logs at least as up to date as its own. This fails only if Z lost *e* in a
//! restart in between. Then Z is recovering, and the claim is that its floor is at least *e*, and so is X's
//! log. A log that ends at or after a committed entry contains it, because the leaders of all later terms did
//! (by induction over terms; losing the tail of a log, or truncating it to match a leader's, does not change
//! earlier entries).
//!
//! Between the two rounds there is a moment *m*, after the restart of Z, at which each voter is in the same
//! run as for its second response.
//!
//! - If the run in which L led is still alive at *m*: Z received *e* from L before *m*, so L had it before
//!   *m*, and a run does not lose its log. L's second response covers *e*. (If a leader without *e* had
//!   truncated it meanwhile, *e* would not be committed.)
//! - If that run has ended by *m*: every acknowledgement that L ever counted was given before *m*. So V had
//!   *e* before *m*, and still has it. V's second response covers *e*.
//!
//! One round is not enough: V could respond and then acknowledge *e*, and then L could lose its log and
//! respond too.
//!
//! So each vote is safe on its own. It does not matter if the floors of two nodes differ, if one is older, or
//! if a leader appears and commits entries after a floor was taken. Acknowledgements of the current run are
//! in the log, where Raft's own rule sees them, and those of earlier runs were all given before *m*. A floor
//! stays valid for the whole run of its node. It is dropped when a voter restarts or does not respond, but
//! only so that the cluster neither waits for a log that is gone nor decides without a voter that may have a
//! longer one.
//!
//! # Which voters must respond
//!
//! The lost tail may have contained a membership change. So the voters of every membership named in any
//! response must respond too, until the set stops growing. Membership entries are fsynced before they are
//! acknowledged, regardless of `appendfsync` (`log_storage.rs`). So a majority of each committed membership's
//! voters knows the next membership, and following that chain leads to the latest one.
//!
//! A response whose log ends before that of the polling node adds no voters, because it may name nodes that
//! have been removed since. The argument above needs only the floor of Z. Its chain starts at its own last
//! membership, and a membership that was committed after that one and is needed to find *e* is only in longer
//! logs.
//!
//! A leader that is no longer a voter is not polled. So it must commit nothing that Z can lose:
//!
//! - It proposes no writes (`consensus/proposer.rs`). All its writes precede the entry that demotes it. If Z
//!   has that entry, it has *e* too. Otherwise Z polls L.
//! - A former voter can be elected (`network.rs`), and then commits the entries of earlier terms by the first
//!   entry of its own. That entry is fsynced like a membership entry, with the same remaining risk: that
//!   several disks lose fsynced data.
//!
//! A single voter is a majority by itself: if its disk loses even fsynced data, no other voter could notice.
//! So with one voter all members must respond, because every new voter was a member first. The remaining risk
//! is that several disks lose fsynced data that includes the same membership change. A single voter
//! replicates only durable entries (`log_storage.rs`), so a learner never has the longest log.
//!
//! None of this holds for a single voter that is *distrusted*. Its data directory may be from before the
//! other voters were members, or it may have received such an old membership from their leader. So it takes
//! no floor. It waits for a leader, or for `QUORATE RECOVER`.
//!
//! # Logs that a repair has cut
//!
//! A repair may cut a damaged log anywhere, so such a log says nothing about committed entries or
//! memberships. There is no floor while those logs are a majority: every other majority has a voter for which
//! the arguments above hold (R141). A replica that has never voted in a shard does not count as cut there
//! (`consensus/recovering.rs`).
//!
//! A cut log may name voters that have been removed since. They need not respond if a trusted node has the
//! longest log, in which it and the polling node are the only voters. No election and no commit can have
//! followed without that node, so it has every committed entry. The same fact has allowed the cut.
//!
//! The cut log may not name that node, or any node. So the last candidate is polled too. Its response counts
//! only if it shows such a pair: a cut log alone never justifies a vote.
//!
//! # Lost votes
//!
//! If the vote file itself is damaged, the node could vote twice in a term, or acknowledge an old leader's
//! entry after electing a new leader. So it neither votes nor acknowledges until all voters have responded
//! twice, whatever their state is. It then moves to the greatest term that any of them has seen, as if it had
//! voted for itself in that term. A candidate persists its term before it requests votes, so (by the moment
//! *m*) every term in which the lost vote still matters is among the responses.
//!
//! # Acknowledging while recovering
//!
//! A recovering node that knows its vote acknowledges a leader's entries. That is safe. An acknowledgement
//! states that the log matches the leader's up to an index, that it is durable, and that the node has
//! promised nothing to a later term. All three are true, and none concerns entries that the node once had.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::raft::VoteRequest;
use quorate_env::{Instant, clock};
use quorate_inject::inject;

use super::Raft;
use super::consensus::Consensus;
use crate::transport::messages::{LogDoubts, LogStatus, Request, Response};
use crate::types::{LogId, NodeId, TypeConfig, Vote, term_of};

/// The interval between polling rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a log status request.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// After this long, the node logs which voters do not respond.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// One response from each voter.
pub(crate) type Round = BTreeMap<NodeId, LogStatus>;

/// The shortest log that a recovering voter votes for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VoteFloor {
    /// Logs that end before this entry get no vote.
    pub(crate) last: LogId,
    /// The node whose log ends there.
    pub(crate) holder: NodeId,
    /// Whether a voter may have lost about a second of writes under `everysec`.
    pub(crate) may_have_lost_unsynced: bool,
}

/// Why there is no floor yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoFloor {
    /// A voter restarted between the rounds, or the set of voters changed.
    Changed,
    /// There is a leader, so this node catches up normally.
    HasLeader,
    /// The trusted voters are a majority and can elect a leader without this node.
    TrustedMajority,
    /// This node is not a voter, or all logs are empty.
    NoVoter,
    /// A majority has cut damaged logs, so committed entries may exist nowhere.
    MajorityDiscarded,
    /// The only voter is distrusted, so there may be later voters that no response names.
    OnlyVoterDistrusted,
}

impl NoFloor {
    /// The reason and the remedy, if the operator may have to act.
    fn warning(self) -> Option<&'static str> {
        match self {
            Self::MajorityDiscarded => Some(
                "a majority of the voters in this node's log has lost log entries to damage, so no leader is \
                 elected. A cut log may not name all members: start every node. If no leader follows, \
                 compare all data directories with `quorate recover`, and recover only the most recent one",
            ),
            Self::OnlyVoterDistrusted => Some(
                "this node is the only voter in its log, and lacks acknowledged entries, so no leader is \
                 elected. See `quorate recover`",
            ),
            Self::Changed | Self::HasLeader | Self::TrustedMajority | Self::NoVoter => None,
        }
    }
}

/// The nodes that must respond to node `me`, given the responses so far, which include its own.
pub(crate) fn required(me: NodeId, round: &Round) -> BTreeSet<NodeId> {
    if let Some(pair) = pair_with_complete_log(me, round) {
        return pair;
    }

    // An older log may name nodes that have been removed and never respond.
    let mut oldest = round[&me].last;
    inject!(RecoveringVotersAwaitRemovedNode => oldest = None);
    let current = || round.values().filter(|status| status.last >= oldest);

    let voters: BTreeSet<NodeId> =
        current().flat_map(|status| status.voters.iter().flatten()).copied().collect();
    if voters.len() > 1 {
        return voters;
    }

    // A single voter may have lost the promotion of any member.
    let members = current().flat_map(|status| status.members.iter()).copied();
    voters.into_iter().chain(members).collect()
}

/// The only two voters, if the log of node `me` was cut and the other one has every committed entry.
fn pair_with_complete_log(me: NodeId, round: &Round) -> Option<BTreeSet<NodeId>> {
    // A lost vote may have gone to any former voter.
    let doubts = round[&me].doubts;
    if !doubts.discarded || doubts.vote {
        return None;
    }

    let (&other, status) = round.iter().filter(|(id, _)| **id != me).max_by_key(|(_, status)| status.last)?;
    let pair = BTreeSet::from([me, other]);
    let is_complete = status.doubts.is_trusted() && status.last >= round[&me].last;
    (is_complete && status.voters == [pair.clone()]).then_some(pair)
}

/// Whether two complete rounds came from the same runs of the same nodes.
pub(crate) fn have_same_runs(first: &Round, second: &Round) -> bool {
    let runs = |round: &Round| round.iter().map(|(id, status)| (*id, status.run)).collect::<Vec<_>>();
    runs(first) == runs(second)
}

/// Computes the floor of node `me` from two complete rounds.
pub(crate) fn floor(me: NodeId, first: &Round, second: &Round) -> Result<VoteFloor, NoFloor> {
    // The proof needs one moment at which each voter is already in the run of its second response.
    if !have_same_runs(first, second) {
        return Err(NoFloor::Changed);
    }
    if second.values().any(|status| status.leads) {
        return Err(NoFloor::HasLeader);
    }

    // The longest log has the latest membership. Among equal logs, the lowest node ID is named.
    let longest = second.iter().max_by_key(|(id, status)| (status.last, std::cmp::Reverse(**id)));
    let (&holder, longest) = longest.ok_or(NoFloor::NoVoter)?;
    let last = longest.last.ok_or(NoFloor::NoVoter)?;
    let voter_sets = &longest.voters;
    let is_needed_former_voter = !lists_as_voter(longest, me) && must_pass_on_demotion(me, last, second);
    if !lists_as_voter(longest, me) && !is_needed_former_voter {
        return Err(NoFloor::NoVoter);
    }

    // An election under a joint configuration needs a majority of each set.
    let is_trusted_majority = |voters| has_majority(voters, second, |doubts| doubts.is_trusted());
    if !is_needed_former_voter && voter_sets.iter().all(is_trusted_majority) {
        return Err(NoFloor::TrustedMajority);
    }
    // A committed entry may have been only on the voters whose logs were cut (R141).
    if voter_sets.iter().any(|voters| has_majority(voters, second, |doubts| doubts.discarded)) {
        return Err(NoFloor::MajorityDiscarded);
    }
    if is_distrusted_only_voter(me, voter_sets, second) {
        return Err(NoFloor::OnlyVoterDistrusted);
    }

    let may_have_lost_unsynced = second.values().any(|status| status.doubts.unsynced);
    Ok(VoteFloor { last, holder, may_have_lost_unsynced })
}

fn lists_as_voter(status: &LogStatus, id: NodeId) -> bool {
    status.voters.iter().any(|voters| voters.contains(&id))
}

/// Whether the former voter `me` has the longest log, which ends at `last`, and another node lacks its
/// demotion.
///
/// That node cannot be elected: it needs the vote of `me`, or has that log as its floor. So `me` must
/// campaign.
fn must_pass_on_demotion(me: NodeId, last: LogId, round: &Round) -> bool {
    inject!(RecoveringFormerVoterWaits => return false);
    round[&me].last == Some(last) && round.values().any(|status| lists_as_voter(status, me))
}

/// Whether more than half of `voters` have responded with doubts that satisfy `condition`.
fn has_majority(voters: &BTreeSet<NodeId>, round: &Round, condition: impl Fn(LogDoubts) -> bool) -> bool {
    let responses = voters.iter().filter_map(|id| round.get(id));
    responses.filter(|status| condition(status.doubts)).count() * 2 > voters.len()
}

/// Whether node `me` is the only voter, by a data directory that may predate the other voters.
fn is_distrusted_only_voter(me: NodeId, voter_sets: &[BTreeSet<NodeId>], round: &Round) -> bool {
    inject!(DistrustedVoterElectsAlone => return false);
    voter_sets.iter().flatten().all(|id| *id == me) && round[&me].doubts.distrusted
}

/// The greatest term that any of the nodes can have seen.
pub(crate) fn greatest_term(round: &Round) -> u64 {
    // A node that has lost its vote still has the terms of its entries.
    let term_of_node = |status: &LogStatus| status.term.max(status.last.map_or(0, |last| term_of(&last)));
    round.values().map(term_of_node).max().unwrap_or(0)
}

/// Whether this node's log and vote can be trusted. Shared by the Raft tasks and the RPC server.
pub(crate) struct LogTrust {
    /// The doubts that log recovery raised at startup.
    recovered: LogDoubts,
    /// Another member has reported this data directory as outdated or a copy, in this run or an earlier one.
    distrusted: AtomicBool,
    trusted: AtomicBool,
    /// Whether the vote is intact, or the term has been raised past anything that a lost vote promised.
    vote_known: AtomicBool,
    floor: Mutex<Option<VoteFloor>>,
    /// The last term in which this node started a leadership transfer.
    resigned: AtomicU64,
    /// The node that has last asked for a vote, or 0.
    candidate: AtomicU64,
}

impl LogTrust {
    pub(crate) fn new(doubts: LogDoubts) -> Self {
        let mut distrusted = doubts.distrusted;
        inject!(RestartHidesDistrust => distrusted = false);

        Self {
            recovered: doubts,
            distrusted: AtomicBool::new(distrusted),
            trusted: AtomicBool::new(doubts.is_trusted()),
            vote_known: AtomicBool::new(!doubts.vote),
            floor: Mutex::default(),
            resigned: AtomicU64::new(0),
            candidate: AtomicU64::new(0),
        }
    }

    /// Why this node is recovering. Empty if it is trusted.
    pub(crate) fn doubts(&self) -> LogDoubts {
        match self.is_trusted() {
            true => LogDoubts::default(),
            false => LogDoubts { distrusted: self.distrusted.load(Ordering::Relaxed), ..self.recovered },
        }
    }

    /// Starts recovery because another member knows that this data directory is an older copy or lacks
    /// acknowledged entries.
    pub(crate) fn distrust(&self) {
        self.distrusted.store(true, Ordering::Relaxed);
        self.trusted.store(false, Ordering::Relaxed);
    }

    pub(crate) fn is_trusted(&self) -> bool {
        self.trusted.load(Ordering::Relaxed)
    }

    /// Records a leadership transfer. The leader commits nothing more in its term even if the transfer fails,
    /// so recovering voters must not wait for it.
    pub(crate) fn resign(&self, term: u64) {
        inject!(RecoveringVotersAwaitOldLeader => return);
        self.resigned.store(term, Ordering::Relaxed);
    }

    /// Records a request for a vote. A cut log may not name its sender.
    pub(super) fn note_candidate(&self, id: NodeId) {
        self.candidate.store(id, Ordering::Relaxed);
    }

    /// Whether this node may take part in Raft at all: acknowledge, vote or follow a leader.
    pub(crate) fn knows_its_vote(&self) -> bool {
        self.vote_known.load(Ordering::Relaxed)
    }

    /// Whether this node's recovery state permits a vote for a log that ends at `last`. Only trusted voters
    /// vote in a leadership transfer.
    pub(crate) fn allows(&self, last: Option<&LogId>, is_transfer: bool) -> bool {
        if self.is_trusted() {
            return true;
        }
        !is_transfer && self.floor().is_some_and(|floor| last >= Some(&floor.last))
    }

    pub(crate) fn floor(&self) -> Option<VoteFloor> {
        *self.floor.lock().expect("not poisoned")
    }

    fn set_floor(&self, floor: Option<VoteFloor>) {
        *self.floor.lock().expect("not poisoned") = floor;
    }

    pub(super) fn mark_trusted(&self) {
        self.trusted.store(true, Ordering::Relaxed);
        self.vote_known.store(true, Ordering::Relaxed);
        self.set_floor(None);
    }
}

/// This node's log status, or `None` if Raft has stopped.
pub(crate) async fn log_status(raft: &Raft, run: (u64, u64), trust: &LogTrust) -> Option<LogStatus> {
    let doubts = trust.doubts();
    let resigned_term = trust.resigned.load(Ordering::Relaxed);

    // The metrics lag behind. The proof needs a response that covers every entry of this run so far.
    let status_of = move |state: &openraft::RaftState<TypeConfig>| {
        let membership = state.membership_state.effective().membership();
        let term = state.vote_ref().leader_id.term;
        LogStatus {
            run,
            doubts,
            leads: state.server_state == ServerState::Leader && term != resigned_term,
            term,
            last: state.log_ids.last().copied(),
            voters: membership.voter_sets().clone(),
            members: membership.nodes().map(|(id, _)| *id).collect(),
        }
    };
    raft.with_raft_state(status_of).await.ok()
}

/// The index that a recovering voter must see committed before it is trusted again.
#[derive(Clone, Copy)]
struct CatchUpGoal {
    /// The term of the leader that was asked. The goal does not hold for another leader.
    term: u64,
    /// The end of that leader's log.
    index: u64,
}

/// Logs a warning unless it repeats the previous one.
#[derive(Default)]
struct DedupLogger(String);

impl DedupLogger {
    fn warn(&mut self, text: String) {
        if self.0 != text {
            tracing::warn!("{text}");
            self.0 = text;
        }
    }
}

impl Consensus {
    /// Waits until this recovering voter has caught up and may vote normally. Meanwhile it votes by a floor
    /// if necessary.
    pub(crate) async fn recover_voter(&self, trust: &LogTrust) {
        let mut logger = DedupLogger::default();
        logger.warn(
            "the log may lack acknowledged writes: this node does not vote until it has caught up with a \
             leader"
                .to_owned(),
        );

        let since = Instant::now();
        let mut previous_round: Option<Round> = None;
        let mut goal = None;
        while !self.has_caught_up(trust, &mut goal).await {
            let round = match self.poll_voters(trust).await {
                Ok(round) => Some(round),
                Err(silent) => {
                    // A silent voter may have a longer log, or be the holder of the floor.
                    self.drop_floor(trust);
                    if since.elapsed() > WARN_AFTER {
                        logger.warn(silent_voters_warning(&silent));
                    }
                    None
                }
            };
            if let (Some(first), Some(second)) = (&previous_round, &round) {
                self.update_floor(trust, first, second, &mut logger).await;
            }

            previous_round = round;
            clock::sleep(ROUND_INTERVAL).await;
        }
        debug_assert!(trust.knows_its_vote(), "a node with a lost vote becomes trusted");

        // The report needs the floor, which ends with the recovery.
        self.report_takeover(trust);
        trust.mark_trusted();
        self.mark_recovered();
        tracing::info!("caught up: this node votes again");
    }

    /// Whether this node's log has every entry that the leader had when it was first asked. `goal` keeps that
    /// response between calls.
    ///
    /// The leader's commit index is not enough: it may yet commit an entry by an acknowledgement of this
    /// node's earlier run (R143).
    async fn has_caught_up(&self, trust: &LogTrust, goal: &mut Option<CatchUpGoal>) -> bool {
        let view = self.view();
        let Some(leader) = view.leader else { return false };
        if !trust.knows_its_vote() {
            return false;
        }
        // A non-hosting node has a snapshot that covers everything it acknowledged as a voter.
        if self.host_state.leader_view().is_some() {
            return true;
        }

        if goal.is_none_or(|goal| goal.term != view.term) {
            // A leader returns a read index only after it has committed an entry of its own term.
            let Some(read) = self.read_index(Some(leader)).await else { return false };
            let Ok(probe) = self.probe(leader).await else { return false };
            *goal = Some(CatchUpGoal { term: view.term, index: read.index.max(probe.last) });
        }

        // The term may have changed during the requests.
        let view = self.view();
        goal.is_some_and(|goal| goal.term == view.term && view.committed >= goal.index)
    }

    /// Polls all voters. The error lists those that did not respond.
    async fn poll_voters(&self, trust: &LogTrust) -> Result<Round, Vec<NodeId>> {
        let me = self.identity.node_id();
        let own = log_status(&self.raft, self.identity.run(), trust).await.ok_or_else(|| vec![me])?;
        let mut round = Round::from([(me, own)]);
        if let Some(pair) = self.poll_unlisted_candidate(trust, &round).await {
            return Ok(pair);
        }

        // Each response may name further voters.
        loop {
            let missing: Vec<_> =
                required(me, &round).into_iter().filter(|id| !round.contains_key(id)).collect();
            if missing.is_empty() {
                return Ok(round);
            }

            let ask = |id: NodeId| async move {
                match self.call(id, Request::LogStatus, REQUEST_TIMEOUT).await {
                    Ok(Response::LogStatus(status)) => Ok((id, status)),
                    _ => Err(id),
                }
            };
            let answers = futures_util::future::join_all(missing.into_iter().map(ask)).await;
            let silent: Vec<_> = answers.iter().filter_map(|answer| answer.as_ref().err().copied()).collect();
            round.extend(answers.into_iter().flatten());
            if !silent.is_empty() && pair_with_complete_log(me, &round).is_none() {
                return Err(silent);
            }
        }
    }

    /// Polls the last candidate if this node's log was cut and does not name it as a voter. `own` has only
    /// this node's response. Returns a round if the two are the only voters, and the candidate has every
    /// committed entry.
    async fn poll_unlisted_candidate(&self, trust: &LogTrust, own: &Round) -> Option<Round> {
        let me = self.identity.node_id();
        let id = trust.candidate.load(Ordering::Relaxed);
        if id == 0 || !own[&me].doubts.discarded || required(me, own).contains(&id) {
            return None;
        }

        let mut round = own.clone();
        if let Some(Response::LogStatus(status)) = self.peers.call_unlisted(id, Request::LogStatus).await {
            round.insert(id, status);
        }
        if pair_with_complete_log(me, &round).is_some() {
            return Some(round);
        }

        // The next poll waits for its next campaign.
        trust.note_candidate(0);
        None
    }

    /// Sets or drops the floor after two complete rounds.
    async fn update_floor(&self, trust: &LogTrust, first: &Round, second: &Round, logger: &mut DedupLogger) {
        // The node must leave every term in which it may have voted before it votes again.
        if !trust.knows_its_vote() {
            if !have_same_runs(first, second) || !self.raise_term(second).await {
                return;
            }
            trust.vote_known.store(true, Ordering::Relaxed);
        }

        // This node may have become distrusted while it waited for the responses.
        let me = self.identity.node_id();
        let own = &second[&me];
        if own.doubts != trust.doubts() {
            return self.drop_floor(trust);
        }

        let floor = match floor(me, first, second) {
            Ok(floor) => floor,
            Err(no_floor) => {
                if let Some(warning) = no_floor.warning() {
                    logger.warn(warning.to_owned());
                }
                return self.drop_floor(trust);
            }
        };
        debug_assert!(second.values().all(|it| it.last <= Some(floor.last)), "a log is beyond the floor");

        // A candidate votes for itself, so its own log must reach the floor too.
        trust.set_floor(Some(floor));
        let reaches_floor = own.last >= Some(floor.last);
        self.raft.runtime_config().elect(reaches_floor);
        // openraft's timer fires once for each deadline, and may have done so while elections were disabled.
        let _is_stopping = self.raft.trigger().tick().await;

        logger.warn(format!(
            "a majority of the voters may have lost log entries, and all voters have responded: the longest \
             log wins. It is on node {} and ends at entry {} of term {}{}",
            floor.holder,
            floor.last.index,
            term_of(&floor.last),
            loss_warning(&floor)
        ));
    }

    /// Stops voting and campaigning by a floor.
    fn drop_floor(&self, trust: &LogTrust) {
        if trust.floor().is_some() {
            trust.set_floor(None);
            self.raft.runtime_config().elect(false);
        }
    }

    /// Moves to the greatest term in the responses, as if this node had voted for itself in that term.
    /// Returns whether it has reached that term.
    async fn raise_term(&self, round: &Round) -> bool {
        let term = greatest_term(round);
        let own = &round[&self.identity.node_id()];
        if own.term >= term {
            return true;
        }

        // Raft grants a vote only for a log that is at least as long as its own.
        let vote = Vote::new(term, self.identity.node_id());
        let vote_request = VoteRequest::new(vote, round.values().filter_map(|status| status.last).max());
        let granted = self.raft.vote(vote_request).await.is_ok_and(|response| response.vote >= vote);
        tracing::warn!(term, granted, "the last vote was lost: this node grants no vote up to this term");
        granted
    }

    /// Logs what may have been lost, if this node was elected under a floor (R8).
    fn report_takeover(&self, trust: &LogTrust) {
        let view = self.view();
        if let Some(floor) = trust.floor().filter(|_| view.is_leader) {
            tracing::warn!(
                term = view.term,
                last = floor.last.index,
                "this node became leader because it had the longest log while a majority was recovering{}",
                loss_warning(&floor)
            );
        }
    }
}

fn silent_voters_warning(silent: &[NodeId]) -> String {
    let who = silent.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    format!(
        "there is no leader to catch up with, and not all voters respond (missing: node {who}). If a \
         majority may have lost log entries, all voters must respond. If one is permanently lost, see \
         `quorate recover`"
    )
}

/// The sentence that tells the operator what may have been lost after a floor.
fn loss_warning(floor: &VoteFloor) -> &'static str {
    match floor.may_have_lost_unsynced {
        true => {
            ". With appendfsync everysec, writes that were acknowledged within about a second before the \
             crash may be lost"
        }
        false => ". Nothing that was acknowledged is lost, unless a disk lost what it had confirmed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    const UNSYNCED: LogDoubts =
        LogDoubts { torn: false, unsynced: true, vote: false, discarded: false, distrusted: false };

    fn node(run: u64, term: u64, index: u64, doubts: LogDoubts) -> LogStatus {
        LogStatus {
            run: (run, 7),
            doubts,
            leads: false,
            term,
            last: Some(log_id(term, index)),
            voters: vec![BTreeSet::from([1, 2, 3])],
            members: BTreeSet::from([1, 2, 3]),
        }
    }

    /// Three voters, two of them recovering. The second has the most up-to-date log, the third the highest
    /// index.
    fn three() -> Round {
        Round::from([
            (1, node(4, 2, 10, UNSYNCED)),
            (2, node(4, 3, 9, UNSYNCED)),
            (3, node(4, 2, 12, LogDoubts::default())),
        ])
    }

    #[test]
    fn the_longest_log_among_all_is_the_floor() {
        let floor = floor(1, &three(), &three()).unwrap();
        assert_eq!((floor.last, floor.holder, floor.may_have_lost_unsynced), (log_id(3, 9), 2, true));
    }

    #[test]
    fn the_second_round_counts() {
        let mut later = three();
        later.get_mut(&1).unwrap().last = Some(log_id(4, 11));
        assert_eq!(floor(2, &three(), &later).unwrap().last, log_id(4, 11));
        assert_eq!(floor(2, &later, &three()).unwrap().last, log_id(3, 9));
    }

    #[test]
    fn a_restart_between_the_rounds_voids_them() {
        let mut later = three();
        later.get_mut(&3).unwrap().run.0 += 1;
        assert_eq!(floor(1, &three(), &later), Err(NoFloor::Changed));
        // Two copies of a data directory have the same start count but different nonces.
        let mut copy = three();
        copy.get_mut(&3).unwrap().run.1 += 1;
        assert_eq!(floor(1, &three(), &copy), Err(NoFloor::Changed));
        let mut fewer = three();
        fewer.remove(&3);
        assert_eq!(floor(1, &fewer, &three()), Err(NoFloor::Changed));
    }

    #[test]
    fn a_leader_is_waited_for() {
        let mut led = three();
        led.get_mut(&3).unwrap().leads = true;
        assert_eq!(floor(1, &led, &led), Err(NoFloor::HasLeader));
        assert!(floor(1, &led, &three()).is_ok());
    }

    #[test]
    fn a_distrusted_node_takes_no_floor_as_the_only_voter() {
        let distrusted = LogDoubts { distrusted: true, ..LogDoubts::default() };
        let alone = |doubts| LogStatus { voters: vec![BTreeSet::from([1])], ..node(4, 2, 10, doubts) };
        let round = Round::from([(1, alone(distrusted))]);
        assert_eq!(floor(1, &round, &round), Err(NoFloor::OnlyVoterDistrusted));

        let after_crash = Round::from([(1, alone(UNSYNCED))]);
        assert_eq!(floor(1, &after_crash, &after_crash).unwrap().holder, 1);

        // A learner of the old membership has the later one.
        let mut with_others = three();
        with_others.insert(1, alone(distrusted));
        assert_eq!(floor(1, &with_others, &with_others).unwrap().holder, 2);
    }

    #[test]
    fn a_trusted_majority_needs_no_floor() {
        let mut sure = three();
        sure.get_mut(&2).unwrap().doubts = LogDoubts::default();
        assert_eq!(floor(1, &sure, &sure), Err(NoFloor::TrustedMajority));
        // A joint configuration needs a majority of both voter sets. The new set has only recovering voters.
        for status in sure.values_mut() {
            status.voters = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([1])];
        }
        assert_eq!(floor(1, &sure, &sure).unwrap().last, log_id(3, 9));
    }

    #[test]
    fn a_non_voter_in_the_longest_log_has_no_floor() {
        let mut removed = three();
        removed.get_mut(&2).unwrap().voters = vec![BTreeSet::from([2, 3])];
        assert_eq!(floor(1, &removed, &removed), Err(NoFloor::NoVoter));
        assert!(floor(3, &removed, &removed).is_ok());
    }

    #[test]
    fn voters_that_only_another_log_knows_must_answer_too() {
        let mut round = Round::from([(1, node(1, 2, 10, UNSYNCED))]);
        assert_eq!(required(1, &round), BTreeSet::from([1, 2, 3]));
        let mut newer = node(1, 2, 11, UNSYNCED);
        newer.voters = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3, 4])];
        round.insert(2, newer);
        assert_eq!(required(1, &round), BTreeSet::from([1, 2, 3, 4]));
    }

    #[test]
    fn a_node_that_only_an_older_log_names_need_not_answer() {
        let membership = |index, voters: &[NodeId], members: &[NodeId]| LogStatus {
            voters: vec![voters.iter().copied().collect()],
            members: members.iter().copied().collect(),
            ..node(1, 2, index, UNSYNCED)
        };
        // Node 1 has been removed. The new learner 3 has only the first entry, and the learner 4 has not
        // responded yet.
        let mut round = Round::from([(2, membership(10, &[2], &[2, 3, 4])), (3, membership(0, &[1], &[1]))]);
        assert_eq!(required(2, &round), BTreeSet::from([2, 3, 4]));

        // A longer log may have a membership that node 2 has lost.
        round.insert(4, membership(11, &[2, 5], &[2, 3, 4, 5]));
        assert_eq!(required(2, &round), BTreeSet::from([2, 5]));
    }

    #[test]
    fn a_cut_log_does_not_wait_for_a_voter_that_the_only_other_one_has_removed() {
        let cut = LogDoubts { discarded: true, ..LogDoubts::default() };
        let round = |own, others, voters: &[&[NodeId]]| {
            let voters = voters.iter().map(|set| set.iter().copied().collect()).collect();
            Round::from([(1, node(1, 2, 10, own)), (2, LogStatus { voters, ..node(1, 2, 20, others) })])
        };
        let trusted = LogDoubts::default();

        let pair = round(cut, trusted, &[&[1, 2]]);
        assert_eq!(required(1, &pair), BTreeSet::from([1, 2]));
        assert_eq!(floor(1, &pair, &pair).unwrap().holder, 2);

        for undecided in [
            round(cut, UNSYNCED, &[&[1, 2]]),
            round(LogDoubts { vote: true, ..cut }, trusted, &[&[1, 2]]),
            round(cut, trusted, &[&[1, 2, 3], &[1, 2]]),
            round(cut, trusted, &[&[1, 2, 4]]),
        ] {
            assert!(required(1, &undecided).contains(&3));
        }
    }

    #[test]
    fn a_log_without_the_other_voter_votes_only_for_a_complete_pair() {
        let cut = LogDoubts { discarded: true, ..LogDoubts::default() };
        let with_voters = |status, voters: &[NodeId]| {
            let members = BTreeSet::from_iter(voters.iter().copied());
            LogStatus { voters: vec![members.clone()], members, ..status }
        };
        let empty = LogStatus { last: None, ..with_voters(node(1, 2, 0, cut), &[]) };
        let founder = with_voters(node(1, 1, 1, cut), &[1]);

        for own in [empty, founder] {
            let alone = Round::from([(1, own.clone())]);
            assert!(floor(1, &alone, &alone).is_err());

            let round = |doubts, voters: &[NodeId]| {
                Round::from([(1, own.clone()), (2, with_voters(node(1, 2, 20, doubts), voters))])
            };
            let pair = round(LogDoubts::default(), &[1, 2]);
            assert!(pair_with_complete_log(1, &pair).is_some());
            assert_eq!(floor(1, &pair, &pair).unwrap().last, log_id(2, 20));
            assert!(pair_with_complete_log(1, &round(UNSYNCED, &[1, 2])).is_none());
            assert!(pair_with_complete_log(1, &round(LogDoubts::default(), &[1, 2, 3])).is_none());
        }
    }

    #[test]
    fn an_only_voter_asks_all_members_and_others_do_not() {
        let mut only = node(1, 2, 10, UNSYNCED);
        only.voters = vec![BTreeSet::from([1])];
        assert_eq!(required(1, &Round::from([(1, only.clone())])), BTreeSet::from([1, 2, 3]));
        only.members = BTreeSet::from([1]);
        let alone = Round::from([(1, only)]);
        assert_eq!(required(1, &alone), BTreeSet::from([1]));
        assert_eq!(floor(1, &alone, &alone).unwrap().holder, 1);
        let mut with_reader = three();
        with_reader.get_mut(&1).unwrap().members.insert(9);
        assert_eq!(required(1, &with_reader), BTreeSet::from([1, 2, 3]));
    }

    #[test]
    fn a_lost_vote_is_covered_by_terms_of_votes_and_of_entries() {
        let mut round = three();
        assert_eq!(greatest_term(&round), 3);
        round.get_mut(&1).unwrap().term = 8;
        assert_eq!(greatest_term(&round), 8);
        round.get_mut(&3).unwrap().last = Some(log_id(9, 1));
        assert_eq!(greatest_term(&round), 9);
    }

    #[test]
    fn votes_follow_the_floor_until_the_log_is_trusted() {
        let trust = LogTrust::new(UNSYNCED);
        let (short, long) = (log_id(2, 100), log_id(3, 9));
        assert!(!trust.allows(Some(&long), false), "no floor yet");
        trust.set_floor(Some(floor(1, &three(), &three()).unwrap()));
        assert!(trust.allows(Some(&long), false) && trust.allows(Some(&log_id(3, 10)), false));
        assert!(!trust.allows(Some(&short), false) && !trust.allows(None, false));
        assert!(!trust.allows(Some(&long), true), "a transfer");
        trust.set_floor(None);
        assert!(!trust.allows(Some(&long), false), "given up");
        trust.mark_trusted();
        assert!(trust.allows(None, true) && trust.doubts().is_trusted());
    }

    #[test]
    fn only_a_lost_vote_keeps_a_node_from_acknowledging() {
        assert!(LogTrust::new(UNSYNCED).knows_its_vote());
        let lost = LogTrust::new(LogDoubts { vote: true, ..LogDoubts::default() });
        assert!(!lost.knows_its_vote() && !lost.is_trusted());
    }
}
