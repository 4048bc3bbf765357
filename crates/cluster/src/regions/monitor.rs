//! The leader reports the lag of the standby region to all members. Each node of the primary region retains
//! the log that the standby lacks. With an arbiter, the answers of the standby and of the arbiter renew the
//! lease under which the leader serves (R176).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_replica::dropped::{copies, lost_write_files};
use quorate_replica::{NodeId, RaftView, RegionRequest, RegionResponse, StandbyReport};
use tokio::task::JoinSet;

use super::{ATTEMPT_TIMEOUT, LEASE, data_nodes, names, of_majority, standby_name};
use crate::membership::{Cluster, Inner};

/// How often the node checks whether it leads, and how often without a second region.
const TICK: Duration = Duration::from_millis(50);
const IDLE_TICK: Duration = Duration::from_millis(250);
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// A leader that has not heard from a majority for this long sends no reports, so that the standby can take
/// over.
const QUORUM_AGE_MS_MAX: u64 = 1000;
/// How long the leader holds a request of QUORATE REGION WAIT, and how often it checks meanwhile.
const WAIT_TIMEOUT: Duration = Duration::from_millis(500);
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// For how long after its start a node looks for new files with lost writes.
const STARTUP_TIME: Duration = Duration::from_secs(60);
/// How often the data directory is checked for files with lost writes.
const FILES_INTERVAL: Duration = Duration::from_secs(1);

/// Below this cluster version, a recovery or a power loss can drop entries that the standby has, and start no
/// timeline.
const RECORDS_STORED_SINCE: u16 = 9;

const OLDER_COPY: &str = "the arbiter knows of later entries of this cluster, so this node is a restored \
     copy and serves no reads or writes: start the other region, or follow the runbook \"Volume restore\"";

/// The answer to a request of the leader, with the time at which it was sent.
enum Answer {
    Member(NodeId, Instant, io::Result<RegionResponse>),
    Arbiter(Instant, Result<Option<u64>, String>),
    Stored(Option<(u64, u64)>),
}

/// A member's last answer to a report.
#[derive(Clone, Copy)]
struct Acknowledged {
    sent: Instant,
    applied: u64,
    has_arbiter: bool,
}

/// The state of the monitor task.
struct Monitor {
    cluster: Cluster,
    requests: JoinSet<Answer>,
    /// The members that have not answered a report in time. They get one at a time.
    silent: BTreeSet<NodeId>,
    in_flight: BTreeMap<NodeId, usize>,
    acknowledged: BTreeMap<NodeId, Acknowledged>,
    lease_until: Instant,
    next_report: Instant,
    next_renewal: Instant,
    /// The takeover that holds the arbiter's record, and when the leader first saw it.
    claim: Option<(u64, Instant)>,
    arbiter_error: Option<String>,
    /// The timeline and the index of the last entry that both regions have stored, according to the arbiter.
    /// `None` until the first request has ended.
    stored_in_both: Option<(u64, u64)>,
}

impl Monitor {
    /// Renews the lease for a request that was sent at `sent`. The node that grants it may have a faster
    /// clock (R3).
    fn renew(&mut self, sent: Instant) {
        let drift = self.cluster.consensus().timing().drift;
        self.lease_until = self.lease_until.max(sent + LEASE.mul_f64(1.0 - drift));
    }

    /// When the last report was sent that a majority of the standby region has answered.
    fn granted_by_standby(&self, view: &RaftView) -> Option<Instant> {
        let nodes = data_nodes(view, standby_name(view)?);
        of_majority(&nodes, |id| self.acknowledged.get(&id).map(|answer| answer.sent)).flatten()
    }

    fn receive(&mut self, answer: Answer) {
        match answer {
            Answer::Member(id, sent, response) => {
                self.in_flight.entry(id).and_modify(|count| *count -= 1);
                let Ok(RegionResponse::Reported { applied, has_arbiter }) = response else {
                    self.silent.insert(id);
                    return;
                };
                self.silent.remove(&id);
                self.acknowledged.insert(id, Acknowledged { sent, applied, has_arbiter });
            }
            Answer::Arbiter(sent, Ok(None)) => {
                (self.claim, self.arbiter_error) = (None, None);
                self.renew(sent);
            }
            Answer::Arbiter(_, Ok(Some(term))) => {
                self.claim = self.claim.filter(|(known, _)| *known == term).or(Some((term, Instant::now())));
                self.arbiter_error = Some("it has allowed the standby region to take over".to_owned());
            }
            Answer::Arbiter(_, Err(why)) => self.arbiter_error = Some(why),
            // A single region does not depend on its arbiter.
            Answer::Stored(stored) => self.stored_in_both = stored.or(self.stored_in_both).or(Some((0, 0))),
        }
    }

    fn report(&self, view: &RaftView, region: &str) -> StandbyReport {
        let consensus = self.cluster.consensus();
        let last = self.cluster.inner.regions.report_on(region).unwrap_or_default();
        let (nodes, time_ms) = (data_nodes(view, region), consensus.clock().now_ms());
        let matched = |id: NodeId| view.matched.get(&id).copied().unwrap_or(0);
        // A new leader knows nothing of a node that has not answered it yet.
        let stored = of_majority(&nodes, matched).unwrap_or(0).max(last.stored);
        let all =
            view.members.iter().filter(|(_, member)| member.region == region).map(|(id, _)| matched(*id));
        let stored_by_all = all.min().unwrap_or(0).max(last.stored_by_all);
        let applied = of_majority(&nodes, |id| self.acknowledged.get(&id).map_or(0, |answer| answer.applied));
        let until_ms = |index: u64| match consensus.first_time_in(index + 1, view.committed) {
            Ok(first_missing_ms) if index > 0 => first_missing_ms.unwrap_or(time_ms),
            // The time of the last report stays, which overstates the lag.
            _ => 0,
        };
        let log_bytes = u128::from(consensus.log().state(consensus.shard()).bytes);
        let retained = u128::from(view.last.saturating_sub(stored_by_all.max(view.purged)));
        StandbyReport {
            region: region.to_owned(),
            time_ms,
            stored,
            stored_by_all,
            stored_until_ms: until_ms(stored).max(last.stored_until_ms),
            applied_until_ms: until_ms(applied.unwrap_or(0)).max(last.applied_until_ms),
            at_risk: view.committed.saturating_sub(stored),
            backlog_bytes: (log_bytes * retained / u128::from((view.last - view.purged).max(1))) as u64,
        }
    }

    /// On the leader: sends the reports and the arbiter's renewal that are due.
    fn send(&mut self, view: &RaftView) {
        let (now, inner) = (Instant::now(), self.cluster.inner.clone());
        if now < self.next_report {
            return;
        }
        self.next_report = now + REPORT_INTERVAL;
        // During a switchover both regions have every committed entry.
        let time_ms = inner.consensus().clock().now_ms();
        let complete = || StandbyReport { time_ms, stored_until_ms: time_ms, ..StandbyReport::default() };
        let report = standby_name(view).map_or_else(complete, |region| self.report(view, region));
        for id in view.members.keys().copied().filter(|id| *id != self.cluster.node_id()) {
            let in_flight = self.in_flight.entry(id).or_default();
            if *in_flight == 0 || !self.silent.contains(&id) {
                *in_flight += 1;
                let (consensus, request) = (inner.consensus().clone(), RegionRequest::Report(report.clone()));
                self.requests.spawn(async move {
                    Answer::Member(id, now, consensus.region_call(id, request, REPORT_TIMEOUT).await)
                });
            }
        }
        let lag_ms = report.lag_ms();
        let is_recorded = inner.consensus().level() >= RECORDS_STORED_SINCE;
        let stored = if is_recorded { report.stored.min(view.committed) } else { 0 };
        inner.receive_report(report);
        if inner.regions.has_arbiter() && now >= self.next_renewal {
            self.next_renewal = now + RENEW_INTERVAL;
            // A majority of the standby that still follows this leader after the attempt has ended proves
            // that the takeover has failed.
            let has_failed = |(_, seen): &(u64, Instant)| {
                self.granted_by_standby(view) > Some(*seen + 2 * ATTEMPT_TIMEOUT)
            };
            let failed_claim = self.claim.filter(has_failed).map_or(0, |(term, _)| term);
            self.requests.spawn(async move {
                Answer::Arbiter(now, inner.renew_at_arbiter(lag_ms, failed_claim, stored).await)
            });
        }
    }

    /// A single region needs no lease, but it may be a copy from before the second one has joined (R5).
    /// Returns whether it may serve.
    fn check_single_region(&mut self, view: &RaftView) -> bool {
        // This check would stop the deposed region too, and hide the bug.
        if is_injected(Bug::RemovalIgnoresTimeline) {
            return true;
        }
        let (now, inner) = (Instant::now(), self.cluster.inner.clone());
        let identity = self.cluster.consensus().identity();
        if now >= self.next_renewal {
            self.next_renewal = now + RENEW_INTERVAL;
            self.requests.spawn(async move { Answer::Stored(inner.stored_at_arbiter().await) });
        }
        self.stored_in_both
            .map_or(identity.start() == 1, |stored| stored <= (identity.timeline().term, view.last))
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
        let (cluster, view) = (self.cluster.clone(), self.cluster.consensus().view());
        let (consensus, regions) = (cluster.consensus(), &cluster.inner.regions);
        let has_two = names(&view).len() > 1;
        let has_quorum =
            view.voters == [cluster.node_id()] || view.quorum_ms.is_some_and(|ms| ms < QUORUM_AGE_MS_MAX);
        let leads = has_two && view.is_leader && has_quorum && !consensus.identity().timeline().is_detached();
        if leads {
            self.send(&view);
        }
        let may_be_copy = !has_two && regions.has_arbiter() && !self.check_single_region(&view);
        let is_copy = may_be_copy && view.is_leader && self.stored_in_both.is_some();
        cluster.set_process_warning("older copy", is_copy.then(|| OLDER_COPY.to_owned()));
        if may_be_copy {
            self.lease_until = Instant::now();
        }

        // A region that joins later grants a lease by starting.
        let is_alone = !has_two && view.is_leader && !may_be_copy;
        if let Some(sent) = if is_alone { Some(Instant::now()) } else { self.granted_by_standby(&view) } {
            self.renew(sent);
        }
        consensus.set_region_lease(
            (may_be_copy || (has_two && regions.has_arbiter())).then_some(self.lease_until),
        );
        cluster.set_process_warning("region lease", self.lease_warning(&view).filter(|_| leads));
        let standby = standby_name(&view).filter(|_| !view.is_standby(cluster.node_id()));
        consensus.retain_backlog_after(
            standby.map(|region| regions.report_on(region).map_or(0, |report| report.stored_by_all)),
        );
        if has_two {
            // After a removal of the standby, this region serves without a pause.
            self.stored_in_both = Some((0, 0));
        } else {
            regions.heard().report = None;
        }
        has_two
    }
}

impl Cluster {
    /// Runs as long as the node.
    pub(super) async fn monitor_regions(self) {
        let mut has_files = true;
        let (now, mut next_listing) = (Instant::now(), Instant::now());
        let (requests, silent, in_flight, acknowledged, claim, arbiter_error) = Default::default();
        let mut monitor = Monitor {
            cluster: self.clone(),
            requests,
            silent,
            in_flight,
            acknowledged,
            lease_until: now,
            next_report: now,
            next_renewal: now,
            claim,
            arbiter_error,
            stored_in_both: None,
        };
        loop {
            let due = Instant::now() + if monitor.check() { TICK } else { IDLE_TICK };
            let has_lease = Instant::now() < monitor.lease_until || !self.inner.regions.has_arbiter();
            while let Ok(answer) = clock::timeout_at(due, monitor.requests.join_next()).await {
                match answer {
                    Some(answer) => answer.into_iter().for_each(|answer| monitor.receive(answer)),
                    None => clock::sleep_until(due).await,
                }
                if !has_lease || Instant::now() >= due {
                    break;
                }
            }
            // A running node that creates such files warns of them itself.
            if Instant::now() >= next_listing && (has_files || now.elapsed() < STARTUP_TIME) {
                next_listing = Instant::now() + FILES_INTERVAL;
                has_files = self.warn_of_dropped_data();
            }
        }
    }

    /// Warns of what a rewind or a recovery has left for the operator. Returns whether there is anything.
    pub fn warn_of_dropped_data(&self) -> bool {
        let (env, dir) = (&self.inner.regions.env, self.consensus().identity().dir());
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

    /// Waits briefly until a majority of the standby region's data nodes has an entry on disk. Returns
    /// whether it has.
    pub async fn is_stored_by_standby(&self, index: u64) -> bool {
        matches!(self.ask_leader(RegionRequest::WaitFor(index), REPORT_TIMEOUT).await, Ok(()))
    }
}

impl Inner {
    pub(super) fn receive_report(&self, report: StandbyReport) -> RegionResponse {
        let mut heard = self.regions.heard();
        if self.consensus().identity().timeline().is_detached() {
            return RegionResponse::Failed("this node has promised a takeover".to_owned());
        }
        (heard.report, heard.report_at) = (Some(report), Instant::now());
        RegionResponse::Reported {
            applied: self.consensus().own_probe().applied,
            has_arbiter: self.regions.has_arbiter(),
        }
    }

    /// On the leader: see [`Cluster::is_stored_by_standby`] (R153).
    pub(super) async fn wait_for_standby(&self, index: u64) -> Result<(), String> {
        let (consensus, began) = (self.consensus(), Instant::now());
        loop {
            let view = consensus.view();
            let nodes = data_nodes(&view, standby_name(&view).ok_or("there is no standby region")?);
            // A takeover could prefer another log to one that ends in an earlier term.
            let has_entry = |id: &NodeId| {
                let matched = view.matched.get(id).copied().unwrap_or(0);
                matched >= index && consensus.log().term_of(consensus.shard(), matched) == Some(view.term)
            };
            let holders: Vec<NodeId> = nodes.iter().copied().filter(has_entry).collect();
            let needed = if is_injected(Bug::RegionWaitCountsOneNode) { 1 } else { nodes.len() / 2 + 1 };
            if holders.len() >= needed {
                return self.sync_standby(&holders, needed).await;
            }
            if began.elapsed() > WAIT_TIMEOUT {
                return Err("the standby region has not stored the entry yet".to_owned());
            }
            clock::sleep(WAIT_POLL_INTERVAL).await;
        }
    }

    /// Under `everysec`, makes `needed` of these nodes fsync their logs.
    async fn sync_standby(&self, nodes: &[NodeId], needed: usize) -> Result<(), String> {
        if !self.is_everysec() || is_injected(Bug::RegionWaitSkipsFsync) {
            return Ok(());
        }
        let answers = futures_util::future::join_all(
            nodes.iter().map(|id| self.consensus().sync_on(*id, REPORT_TIMEOUT)),
        )
        .await;
        if answers.iter().flatten().count() >= needed {
            Ok(())
        } else {
            Err("the standby region has not fsynced the entry".to_owned())
        }
    }
}
