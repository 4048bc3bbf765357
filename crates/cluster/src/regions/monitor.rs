//! The leader reports the lag of the standby region to all members. Each node of the primary region retains
//! the log that the standby lacks. With an arbiter, the answers of the standby and of the arbiter renew the
//! lease under which the leader serves (R176).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::inject;
use quorate_replica::dropped::{copies, lost_write_files};
use quorate_replica::{NodeId, RaftView, RegionRequest, RegionResponse, StandbyReport};
use tokio::task::JoinSet;

use super::arbiter::Renewal;
use super::lag::LagMeter;
use super::{ATTEMPT_TIMEOUT, LEASE, data_nodes, is_switching, names, of_majority, standby_name};
use crate::membership::{Cluster, Inner};

/// How often the node checks whether it leads, and how often without a second region.
const TICK: Duration = Duration::from_millis(50);
const IDLE_TICK: Duration = Duration::from_millis(250);
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// A leader that has not heard from a majority for this long sends no reports, so that the standby can take
/// over.
const QUORUM_AGE_MS_MAX: u64 = 1000;
/// A leading witness does not count on a data node that has been silent for this long.
const DATA_NODE_SILENCE_MAX: Duration = Duration::from_secs(3);
/// For how long after its start a node looks for new files with lost writes.
const STARTUP_TIME: Duration = Duration::from_secs(60);
/// How often the data directory is checked for files with lost writes.
const FILES_INTERVAL: Duration = Duration::from_secs(1);

/// Below this cluster version, a recovery or a power loss can drop entries that the standby has, and start no
/// timeline.
const RECORDS_STORED_SINCE: u16 = 9;

const OLDER_COPY: &str = "the arbiter knows of later entries of this cluster, so this node is a restored \
     copy and serves no reads or writes: start the other region, or follow the runbook \"Volume restore\"";

/// The answer to a request of the monitor. A lease counts from `sent`, the time of the request, because the
/// other side has granted it no earlier.
enum Answer {
    /// A member's answer to a report.
    Member { id: NodeId, sent: Instant, response: io::Result<RegionResponse> },
    /// The arbiter's answer to a renewal. `claim` is the term of the takeover that prevents it, if any.
    Arbiter { sent: Instant, claim: Result<Option<u64>, String> },
    /// The arbiter's record of what both regions have stored. `None` if it has not answered.
    Stored(Option<LogPosition>),
}

/// An entry of the log. Every entry of a later timeline is greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LogPosition {
    timeline: u64,
    index: u64,
}

impl LogPosition {
    /// Every log has reached this position.
    const START: Self = Self { timeline: 0, index: 0 };
}

/// A takeover that holds the arbiter's record.
#[derive(Clone, Copy)]
struct Claim {
    term: u64,
    /// When the leader first saw it.
    seen: Instant,
}

/// A member's last answer to a report.
#[derive(Clone, Copy)]
struct Acknowledged {
    sent: Instant,
    applied: u64,
    has_arbiter: bool,
}

/// The leader's measurement of a standby region.
struct Lag {
    region: String,
    stored: LagMeter,
    applied: LagMeter,
}

/// The state of the monitor task.
struct Monitor {
    cluster: Cluster,
    requests: JoinSet<Answer>,
    /// The members that have not answered a report in time. They get one at a time.
    silent: BTreeSet<NodeId>,
    /// The number of unanswered reports of each member.
    in_flight: BTreeMap<NodeId, usize>,
    acknowledged: BTreeMap<NodeId, Acknowledged>,
    /// `None` unless this node leads and there is a standby.
    lag: Option<Lag>,
    lease_until: Instant,
    /// The end of the part of the lease that does not come from the arbiter.
    undisputed_until: Instant,
    next_report: Instant,
    next_renewal: Instant,
    claim: Option<Claim>,
    arbiter_error: Option<String>,
    /// The last entry that both regions have stored, according to the arbiter. `None` until the first request
    /// has ended.
    stored_in_both: Option<LogPosition>,
}

impl Monitor {
    /// A monitor whose lease ends at `now`.
    fn new(cluster: Cluster, now: Instant) -> Self {
        Self {
            cluster,
            requests: JoinSet::new(),
            silent: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            lag: None,
            lease_until: now,
            undisputed_until: now,
            next_report: now,
            next_renewal: now,
            claim: None,
            arbiter_error: None,
            stored_in_both: None,
        }
    }

    /// Renews the lease for a request that was sent at `sent`. The node that grants it may have a faster
    /// clock (R3).
    fn renew(&mut self, sent: Instant) {
        self.lease_until = self.lease_until.max(self.end_of_lease(sent));
    }

    /// When a lease ends that was requested at `sent`.
    fn end_of_lease(&self, sent: Instant) -> Instant {
        sent + LEASE.mul_f64(1.0 - self.cluster.consensus().timing().drift)
    }

    /// When the last report was sent that a majority of the standby region has answered.
    fn granted_by_standby(&self, view: &RaftView) -> Option<Instant> {
        let nodes = data_nodes(view, standby_name(view)?);
        of_majority(&nodes, |id| self.acknowledged.get(&id).map(|answer| answer.sent)).flatten()
    }

    /// Processes answers until `due`. A node that lacks its lease returns after the first one, which may have
    /// renewed it.
    async fn receive_until(&mut self, due: Instant) {
        let has_lease = Instant::now() < self.lease_until || !self.cluster.inner.regions.has_arbiter();
        while let Ok(finished) = clock::timeout_at(due, self.requests.join_next()).await {
            match finished {
                Some(Ok(answer)) => self.receive(answer),
                Some(Err(_)) => {}
                None => clock::sleep_until(due).await,
            }
            if !has_lease || Instant::now() >= due {
                break;
            }
        }
    }

    fn receive(&mut self, answer: Answer) {
        match answer {
            Answer::Member { id, sent, response } => {
                debug_assert!(self.in_flight.get(&id) > Some(&0), "each answer belongs to a counted report");
                self.in_flight.entry(id).and_modify(|count| *count -= 1);

                // A node that has promised a takeover answers with a failure, which grants no lease.
                let Ok(RegionResponse::Reported { applied, has_arbiter }) = response else {
                    self.silent.insert(id);
                    return;
                };
                self.silent.remove(&id);
                self.acknowledged.insert(id, Acknowledged { sent, applied, has_arbiter });
            }
            Answer::Arbiter { sent, claim: Ok(None) } => {
                self.claim = None;
                self.arbiter_error = None;
                self.renew(sent);
            }
            Answer::Arbiter { claim: Ok(Some(term)), .. } => {
                // A released binary may have claimed too early, by the arbiter's clock. A standby that still
                // follows this leader renews the lease before Raft learns of this.
                self.lease_until = self.lease_until.min(Instant::now());

                let known = self.claim.filter(|claim| claim.term == term);
                self.claim = known.or(Some(Claim { term, seen: Instant::now() }));
                self.arbiter_error = Some("it has allowed the standby region to take over".to_owned());
            }
            Answer::Arbiter { claim: Err(why), .. } => self.arbiter_error = Some(why),
            // A single region does not depend on its arbiter.
            Answer::Stored(stored) => {
                self.stored_in_both = stored.or(self.stored_in_both).or(Some(LogPosition::START));
            }
        }
    }

    /// On the leader: how far the standby `region` has got.
    fn report(&mut self, view: &RaftView, region: &str) -> StandbyReport {
        // A new leader knows nothing of a node that has not answered it yet, so no position falls below that
        // of the last report.
        let last = self.cluster.inner.regions.report_on(region).unwrap_or_default();
        let nodes = data_nodes(view, region);

        // What a majority of the data nodes has stored survives a takeover.
        let matched = |id: NodeId| view.matched.get(&id).copied().unwrap_or(0);
        let stored = of_majority(&nodes, matched).unwrap_or(0).max(last.stored);
        let applied = of_majority(&nodes, |id| self.acknowledged.get(&id).map_or(0, |answer| answer.applied));

        // Every member of the region catches up from the backlog, so the slowest one decides its size.
        let members = view.members.iter().filter(|(_, member)| member.region == region);
        let stored_by_all = members.map(|(id, _)| matched(*id)).min().unwrap_or(0).max(last.stored_by_all);

        let [stored_ms, applied_ms] = self.measure_lag(view, region, stored, applied.unwrap_or(0));

        // The message has each lag as the difference of two times.
        let time_ms = self.cluster.consensus().clock().now_ms();
        let until_ms = |lag_ms: Option<u64>| lag_ms.map_or(0, |lag_ms| time_ms.saturating_sub(lag_ms));
        StandbyReport {
            region: region.to_owned(),
            time_ms,
            stored,
            stored_by_all,
            stored_until_ms: until_ms(stored_ms),
            applied_until_ms: until_ms(applied_ms),
            at_risk: view.committed.saturating_sub(stored),
            backlog_bytes: self.log_bytes_after(view, stored_by_all),
        }
    }

    /// The lags, in milliseconds, of a standby `region` that has stored and applied up to these indexes.
    fn measure_lag(&mut self, view: &RaftView, region: &str, stored: u64, applied: u64) -> [Option<u64>; 2] {
        self.lag.take_if(|lag| lag.region != region);
        let lag = self.lag.get_or_insert_with(|| {
            let [stored, applied] = self.cluster.inner.regions.progress_of(region).map(LagMeter::new);
            Lag { region: region.to_owned(), stored, applied }
        });

        // The commit index of a new leader may lack acknowledged writes. Its log has them all.
        let now = Instant::now();
        [lag.stored.measure_ms(now, view.last, stored), lag.applied.measure_ms(now, view.last, applied)]
    }

    /// Estimates the size of the retained entries after `index` from the mean size of an entry.
    fn log_bytes_after(&self, view: &RaftView, index: u64) -> u64 {
        let consensus = self.cluster.consensus();
        let log_bytes = u128::from(consensus.log().state(consensus.shard()).bytes);
        let log_entries = u128::from((view.last - view.purged).max(1));
        let later_entries = u128::from(view.last.saturating_sub(index.max(view.purged)));
        (log_bytes * later_entries / log_entries) as u64
    }

    /// On the leader: sends the reports and the arbiter's renewal that are due.
    fn send(&mut self, view: &RaftView) {
        debug_assert!(view.is_leader, "only a leader asks for a lease");
        let now = Instant::now();
        if now < self.next_report {
            return;
        }
        self.next_report = now + REPORT_INTERVAL;

        let inner = self.cluster.inner.clone();
        let time_ms = inner.consensus().clock().now_ms();
        let report = match standby_name(view) {
            Some(region) => self.report(view, region),
            // During a switchover both regions have every committed entry.
            None if is_switching(view) => {
                StandbyReport { time_ms, stored_until_ms: time_ms, ..StandbyReport::default() }
            }
            // A recovery has left voters in both regions. An unknown lag rules out an automatic takeover.
            None => StandbyReport { time_ms, ..StandbyReport::default() },
        };
        self.send_to_members(view, &report, now);

        let lag_ms = report.lag_ms();
        let stored = self.index_for_arbiter(view, &report);
        inner.receive_report(report);

        if inner.regions.has_arbiter() && now >= self.next_renewal {
            self.next_renewal = now + RENEW_INTERVAL;
            self.send_renewal(view, lag_ms, stored, now);
        }
    }

    /// Asks the arbiter for a lease, unless this leader knows of a takeover.
    fn send_renewal(&mut self, view: &RaftView, lag_ms: u64, stored: u64, now: Instant) {
        let inner = self.cluster.inner.clone();
        let has_no_rival = standby_name(view).is_none_or(|region| data_nodes(view, region).is_empty());
        let is_undisputed = has_no_rival || now < self.undisputed_until;

        // An arbiter that has lost the claim would grant the lease.
        let timeline = inner.consensus().identity().timeline().term;
        if !is_undisputed && self.claim.is_some_and(|claim| claim.term > timeline) {
            return;
        }

        let failed_claim = self.failed_claim(view).map_or(0, |claim| claim.term);
        let renewal = Renewal { term: view.term, lag_ms, failed_claim, stored, is_undisputed };
        self.requests.spawn(async move {
            Answer::Arbiter { sent: now, claim: inner.renew_at_arbiter(renewal).await }
        });
    }

    fn send_to_members(&mut self, view: &RaftView, report: &StandbyReport, sent: Instant) {
        for id in view.members.keys().copied().filter(|id| *id != self.cluster.node_id()) {
            let in_flight = self.in_flight.entry(id).or_default();
            if *in_flight > 0 && self.silent.contains(&id) {
                continue;
            }
            *in_flight += 1;

            let consensus = self.cluster.consensus().clone();
            let request = RegionRequest::Report(report.clone());
            self.requests.spawn(async move {
                let response = consensus.region_call(id, request, REPORT_TIMEOUT).await;
                Answer::Member { id, sent, response }
            });
        }
    }

    /// The index that the arbiter records as stored by both regions, or 0 for none.
    fn index_for_arbiter(&self, view: &RaftView, report: &StandbyReport) -> u64 {
        if self.cluster.consensus().level() < RECORDS_STORED_SINCE {
            return 0;
        }
        // The standby may have entries that are not committed, and that the next leader drops.
        report.stored.min(view.committed)
    }

    /// The claim at the arbiter, if its takeover has failed. The proof is a majority of the standby that
    /// still follows this leader after the attempt has ended.
    fn failed_claim(&self, view: &RaftView) -> Option<Claim> {
        self.claim.filter(|claim| self.granted_by_standby(view) > Some(claim.seen + 2 * ATTEMPT_TIMEOUT))
    }

    /// A single region needs no lease, but it may be a copy from before the second one has joined (R5).
    /// Returns whether it may serve.
    fn check_single_region(&mut self, view: &RaftView) -> bool {
        // This check would stop the deposed region too, and hide the bug.
        inject!(RemovalIgnoresTimeline => return true);

        let now = Instant::now();
        if now >= self.next_renewal {
            self.next_renewal = now + RENEW_INTERVAL;
            let inner = self.cluster.inner.clone();
            self.requests.spawn(async move {
                let stored = inner.stored_at_arbiter().await;
                Answer::Stored(stored.map(|(timeline, index)| LogPosition { timeline, index }))
            });
        }

        let identity = self.cluster.consensus().identity();
        match self.stored_in_both {
            Some(stored) => stored <= LogPosition { timeline: identity.timeline().term, index: view.last },
            // A directory at its first start is no restored copy, so it does not wait for the arbiter.
            None => identity.start() == 1,
        }
    }

    fn lease_warning(&self, view: &RaftView) -> Option<String> {
        let has_arbiter = self.cluster.inner.regions.has_arbiter();
        let differs = |(id, answer): &(&NodeId, &Acknowledged)| {
            answer.has_arbiter != has_arbiter && view.members.contains_key(id)
        };
        if let Some((id, _)) = self.acknowledged.iter().find(differs) {
            return Some(format!(
                "node {id} and the leader differ in region-arbiter: set it on all nodes or on none"
            ));
        }

        let effect = match Instant::now() < self.lease_until {
            true => "the loss of the standby region would stop this one",
            false => "the standby region does not answer either, so this region serves no reads or writes",
        };
        self.arbiter_error.as_ref().map(|why| format!("the arbiter grants no lease ({why}): {effect}"))
    }

    /// Acts on the current membership. Returns whether it has two regions.
    fn check(&mut self) -> bool {
        let cluster = self.cluster.clone();
        let view = cluster.consensus().view();
        let has_two = names(&view).len() > 1;

        let leads = has_two && self.is_working_leader(&view);
        if leads {
            self.send(&view);
        } else {
            self.lag = None;
        }
        // Another leader of this region may end a claim whose takeover has failed.
        if view.leader.is_some_and(|id| id != cluster.node_id()) {
            self.claim = None;
        }

        self.update_lease(&view, has_two);
        cluster.set_process_warning("region lease", self.lease_warning(&view).filter(|_| leads));
        self.retain_backlog(&view);

        if has_two {
            // After a removal of the standby, this region serves without a pause.
            self.stored_in_both = Some(LogPosition::START);
        } else {
            cluster.inner.regions.heard().report = None;
        }
        has_two
    }

    /// Whether this node leads and can commit. The reports of any other leader would keep the standby from
    /// taking over.
    fn is_working_leader(&self, view: &RaftView) -> bool {
        let is_only_voter = view.voters == [self.cluster.node_id()];
        let has_quorum = is_only_voter || view.quorum_ms.is_some_and(|ms| ms < QUORUM_AGE_MS_MAX);
        let is_detached = self.cluster.consensus().identity().timeline().is_detached();
        view.is_leader && has_quorum && !is_detached && !self.is_stranded_witness(view)
    }

    /// Whether this node is a leading witness from whose log no voter with data can catch up. Such voters
    /// still answer its heartbeats, but nothing commits.
    fn is_stranded_witness(&self, view: &RaftView) -> bool {
        let can_catch_up = |id: &NodeId| {
            !view.is_witness(*id)
                && view.matched.get(id).is_some_and(|matched| *matched >= view.purged)
                && self.cluster.consensus().has_heard(*id, DATA_NODE_SILENCE_MAX)
        };
        view.is_leader && self.cluster.is_witness() && !view.voters.iter().any(can_catch_up)
    }

    /// Tells Raft whether this node needs a lease in order to serve, and when that ends (R176).
    fn update_lease(&mut self, view: &RaftView, has_two_regions: bool) {
        let has_arbiter = self.cluster.inner.regions.has_arbiter();
        let may_be_copy = !has_two_regions && has_arbiter && !self.check_single_region(view);
        let is_copy = may_be_copy && view.is_leader && self.stored_in_both.is_some();
        self.cluster.set_process_warning("older copy", is_copy.then(|| OLDER_COPY.to_owned()));
        if may_be_copy {
            self.lease_until = Instant::now();
        }

        // A region that joins later grants a lease by starting.
        let is_alone = !has_two_regions && view.is_leader && !may_be_copy;
        let granted = if is_alone { Some(Instant::now()) } else { self.granted_by_standby(view) };
        if let Some(sent) = granted {
            self.renew(sent);
            self.undisputed_until = self.undisputed_until.max(self.end_of_lease(sent));
        }

        // The standby does not take over while a leader confirms its reads.
        if has_two_regions && self.is_stranded_witness(view) {
            self.cluster.consensus().set_region_lease(Some(Instant::now()));
            return;
        }

        let needs_lease = may_be_copy || (has_two_regions && has_arbiter);
        self.cluster.consensus().set_region_lease(needs_lease.then_some(self.lease_until));
    }

    /// On a node of the primary region, retains the log that the standby lacks (R192). Before the first
    /// report, that is the whole log.
    fn retain_backlog(&self, view: &RaftView) {
        let regions = &self.cluster.inner.regions;
        let standby = standby_name(view).filter(|_| !view.is_standby(self.cluster.node_id()));
        let stored = standby.map(|region| regions.report_on(region).map_or(0, |report| report.stored_by_all));
        self.cluster.consensus().retain_backlog_after(stored);
    }
}

impl Cluster {
    /// Runs the monitor for as long as the node runs.
    pub(super) async fn monitor_regions(self) {
        let started = Instant::now();
        let mut next_listing = Instant::now();
        let mut has_files = true;
        let mut monitor = Monitor::new(self.clone(), started);
        loop {
            let checked = Instant::now();
            let has_two_regions = monitor.check();
            monitor.receive_until(checked + if has_two_regions { TICK } else { IDLE_TICK }).await;

            // A running node that creates such files warns of them itself.
            if Instant::now() >= next_listing && (has_files || started.elapsed() < STARTUP_TIME) {
                next_listing = Instant::now() + FILES_INTERVAL;
                has_files = self.warn_of_dropped_data();
            }
        }
    }

    /// Warns of what a rewind or a recovery has left for the operator. Returns whether there is anything.
    pub fn warn_of_dropped_data(&self) -> bool {
        let env = &self.inner.regions.env;
        let dir = self.consensus().identity().dir();

        let file = lost_write_files(env, dir).pop().map(|file| {
            let cause = if names(&self.consensus().view()).is_empty() { "recovery" } else { "takeover" };
            format!(
                "a {cause} has lost the writes in {}: review them, then move or delete the file",
                file.display()
            )
        });
        let copy = copies(env, dir).pop().map(|copy| {
            format!(
                "{} has data that this node has dropped: restore what you need, then delete it",
                copy.display()
            )
        });

        let has_files = file.is_some() || copy.is_some();
        self.set_process_warning("lost writes", file);
        self.set_process_warning("dropped data", copy);
        has_files
    }
}

impl Inner {
    /// Records the leader's report. The answer grants a lease, during which this node promises no takeover.
    pub(super) fn receive_report(&self, report: StandbyReport) -> RegionResponse {
        let transit_ms = self.consensus().clock().now_ms().saturating_sub(report.time_ms);

        // A promise takes this lock too, so none is given between the check and the grant.
        let mut heard = self.regions.heard();
        if self.consensus().identity().timeline().is_detached() {
            return RegionResponse::Failed("this node has promised a takeover".to_owned());
        }

        heard.report = Some(report);
        heard.report_at = Instant::now();
        heard.transit_ms = transit_ms;
        let probe = self.consensus().own_probe();
        heard.term_at_report = Some(probe.term);
        RegionResponse::Reported { applied: probe.applied, has_arbiter: self.regions.has_arbiter() }
    }
}
