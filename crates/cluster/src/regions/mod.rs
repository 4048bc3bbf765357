//! A standby region: members in another data centre that follow the log as learners, and that can become the
//! voters.
//!
//! The primary region is the one with the voters, so the membership is the only replicated state.
//!
//! | module | contents |
//! |---|---|
//! | `monitor` | the leader's reports, the backlog, and the lease of the primary region |
//! | `lag` | measures the lag of the standby |
//! | `wait` | `QUORATE REGION WAIT`: confirms that the standby has an entry on disk |
//! | `switchover` | makes the standby the primary without loss; removes a region |
//! | `takeover` | makes the standby the primary when the primary is gone |
//! | `arbiter` | the client of the arbiter |

mod arbiter;
mod lag;
mod monitor;
mod switchover;
mod takeover;
mod wait;

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_env::{Env, Instant, clock};
use quorate_inject::inject;
use quorate_keyspace::level::behaviour;
use quorate_replica::{
    Member, NodeId, Outcome, RaftView, RegionRequest, RegionResponse, Role, StandbyReport,
};

use self::arbiter::Mark;
use self::lag::Moment;
use crate::config::Config;
use crate::membership::{Cluster, Inner};

/// With an arbiter, the primary region serves for this long after the standby or the arbiter has last granted
/// it a lease.
const LEASE: Duration = Duration::from_secs(10);
/// A takeover that has not started its timeline within this time gives up, so that promises and claims can
/// expire.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node that joins the standby region waits until the others there have stored the latest
/// membership.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_millis(500);
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The longest name of a region.
const NAME_BYTES_MAX: usize = 63;

/// A region, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegionStatus {
    /// Its name.
    pub name: String,
    /// Whether it has voters.
    pub is_primary: bool,
    /// The number of its members.
    pub nodes: usize,
    /// How many of them respond to this node.
    pub reachable: usize,
    /// For the standby: it has stored all writes older than this. `None` if that is unknown.
    pub stored_ms: Option<u64>,
    /// For the standby: it has applied all writes older than this.
    pub applied_ms: Option<u64>,
    /// For the standby: the committed entries that it lacked at the leader's last report.
    pub at_risk: Option<u64>,
    /// For the standby: the bytes of log that the leader retained for it at that report.
    pub backlog_bytes: Option<u64>,
}

impl RegionStatus {
    /// `primary` or `standby`.
    #[must_use]
    pub fn role(&self) -> &'static str {
        if self.is_primary { "primary" } else { "standby" }
    }
}

/// A node's state that concerns regions.
pub(crate) struct Regions {
    env: Env,
    config: Config,
    heard: Mutex<Heard>,
    /// Held during a takeover that this node performs.
    takeover_lock: tokio::sync::Mutex<()>,
}

/// What this node has last heard from other nodes.
struct Heard {
    report: Option<StandbyReport>,
    /// When that report arrived, or else when this node started.
    report_at: Instant,
    /// How long that report was under way, by the clocks of the two nodes. It only ever adds to a lag.
    transit_ms: u64,
    /// The term of this node when that report arrived.
    term_at_report: Option<u64>,
    /// The last mark that this node has seen in the arbiter's record.
    mark: Option<Mark>,
    /// When this node last promised a takeover, or else when it started.
    promised_at: Instant,
}

impl Regions {
    pub(crate) fn new(env: Env, config: Config) -> Self {
        let heard = Heard {
            report: None,
            report_at: Instant::now(),
            transit_ms: 0,
            term_at_report: None,
            mark: None,
            promised_at: Instant::now(),
        };
        Self { env, config, heard: Mutex::new(heard), takeover_lock: Default::default() }
    }

    fn heard(&self) -> std::sync::MutexGuard<'_, Heard> {
        self.heard.lock().expect("not poisoned")
    }

    /// Whether the attempt that this node has last promised has certainly ended.
    pub(crate) fn has_promise_expired(&self) -> bool {
        self.heard().promised_at.elapsed() > 2 * ATTEMPT_TIMEOUT
    }

    fn has_arbiter(&self) -> bool {
        !self.config.region_arbiter().is_empty()
    }

    /// The leader's last report, if it is about this region.
    fn report_on(&self, region: &str) -> Option<StandbyReport> {
        self.heard().report.clone().filter(|report| report.region == region)
    }

    /// The moments before which `region` has stored and has applied all writes, by the leader's last report.
    fn progress_of(&self, region: &str) -> [Option<Moment>; 2] {
        let heard = self.heard();
        let Some(report) = heard.report.as_ref().filter(|report| report.region == region) else {
            return [None; 2];
        };
        [report.stored_until_ms, report.applied_until_ms].map(|until_ms| {
            let before_ms = report.age_ms(until_ms)?.saturating_add(heard.transit_ms);
            Some(Moment { seen: heard.report_at, before_ms })
        })
    }
}

/// Checks the name of a region.
///
/// # Errors
/// A message for the operator.
pub fn check_region_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!("the name of a region has at most {NAME_BYTES_MAX} letters, digits, '-', '_' and '.'"))
}

/// The names of the members' regions.
pub(crate) fn names(view: &RaftView) -> BTreeSet<&str> {
    view.members.values().map(|member| &*member.region).filter(|name| !name.is_empty()).collect()
}

/// The name of the standby region. There is none during a switchover.
fn standby_name(view: &RaftView) -> Option<&str> {
    view.members.iter().find(|(id, _)| view.is_standby(**id)).map(|(_, member)| &*member.region)
}

/// The voters outside the leader's region, unless the voters are changing. Only a recovery leaves any.
pub(crate) fn voters_in_other_region(view: &RaftView) -> Vec<NodeId> {
    let region_of =
        |id: &NodeId| view.members.get(id).map(|member| &member.region).filter(|it| !it.is_empty());
    let own = view.leader.filter(|id| !view.joint && view.voters.contains(id)).and_then(|id| region_of(&id));
    let is_elsewhere = |id: &NodeId| own.zip(region_of(id)).is_some_and(|(own, other)| own != other);
    view.voters.iter().copied().filter(is_elsewhere).collect()
}

/// Whether a switchover is under way, so that each commit needs a data node of each region.
fn is_switching(view: &RaftView) -> bool {
    let has_data_voter = |region: &str| data_nodes(view, region).iter().any(|id| view.voters.contains(id));
    view.joint && names(view).into_iter().all(has_data_voter)
}

/// The nodes of a region that have the data and may vote. What a majority of them has stored survives a
/// takeover.
fn data_nodes(view: &RaftView, region: &str) -> Vec<NodeId> {
    let nodes =
        view.members.iter().filter(|(_, member)| member.region == region && member.role == Role::Data);
    nodes.map(|(id, _)| *id).collect()
}

/// The greatest value that a majority of the nodes has reached.
fn of_majority<T: Ord + Copy>(nodes: &[NodeId], value: impl Fn(NodeId) -> T) -> Option<T> {
    let mut values: Vec<T> = nodes.iter().map(|id| value(*id)).collect();
    values.sort_unstable_by(|a, b| b.cmp(a));
    values.get(nodes.len() / 2).copied()
}

impl Inner {
    pub(crate) async fn handle_region(&self, request: RegionRequest) -> RegionResponse {
        let result = match request {
            RegionRequest::Report(report) => return self.receive_report(report),
            RegionRequest::Status => return RegionResponse::Status(self.timeline_status().await),
            RegionRequest::Announce(other) => {
                return RegionResponse::Node(Box::new(self.handle_announcement(&other).await));
            }
            RegionRequest::Promise(term) => {
                return self.promise(term).await.map_or_else(RegionResponse::Failed, RegionResponse::Status);
            }
            RegionRequest::WaitFor(index) => self.wait_for_standby(index).await,
            RegionRequest::Switch(region) => self.switch_to(&region).await,
            RegionRequest::TakeOver { is_automatic } => self.take_over_here(is_automatic).await,
        };
        result.map_or_else(RegionResponse::Failed, |()| RegionResponse::Done)
    }

    /// On the leader: checks that `member` may become a data node of its region (R197).
    ///
    /// A majority of the standby's data nodes confirms writes, and a majority takes over. As in a
    /// single-server membership change of Raft, the two overlap only if each node is added after a majority
    /// has stored the previous change.
    pub(crate) async fn check_standby_may_grow(&self, member: &Member) -> Result<(), String> {
        inject!(TakeoverTrustsLocalMembers => return Ok(()));

        let began = Instant::now();
        loop {
            let view = self.consensus().view();
            let index = self.consensus().membership_index();
            let nodes = data_nodes(&view, &member.region);

            let grows = member.role == Role::Data && standby_name(&view) == Some(&member.region);
            // Every majority of two nodes includes the first one.
            if !grows || nodes.len() < 2 {
                return Ok(());
            }

            let lacking = Vec::from_iter(nodes.iter().filter(|id| view.matched.get(id) < Some(&index)));
            let has_majority_stored = lacking.len() * 2 < nodes.len();
            if has_majority_stored {
                return Ok(());
            }
            if began.elapsed() > MEMBERSHIP_TIMEOUT {
                return Err(format!(
                    "the standby region gets another data node once a majority of its data nodes has caught \
                     up: wait for the nodes {lacking:?}, or remove those that are lost with QUORATE NODE \
                     REMOVE"
                ));
            }
            clock::sleep(MEMBERSHIP_POLL_INTERVAL).await;
        }
    }

    /// Why a node cannot join with its region, if it cannot.
    pub(crate) fn region_refusal(&self, view: &RaftView, member: &Member) -> Option<Outcome> {
        let names = names(view);
        let region = &*member.region;
        let are_all_named = view.members.values().all(|member| !member.region.is_empty());
        let listed = Vec::from_iter(names.iter().copied()).join(" and ");

        if region.is_empty() && are_all_named {
            return Some(Outcome::Refused(format!(
                "the nodes of this cluster have a region ({listed}): start this one with --region"
            )));
        }
        if region.is_empty() || names.contains(region) {
            return None;
        }

        // The node would be the first one of a new region.
        if !behaviour(self.consensus().level()).supports_regions {
            return Some(Outcome::Failed(
                "regions need a newer cluster version: see QUORATE UPGRADE".to_owned(),
            ));
        }
        if !are_all_named {
            return Some(Outcome::Failed(
                "the cluster's nodes have no region yet: restart each of them with --region".to_owned(),
            ));
        }
        if names.len() > 1 {
            return Some(Outcome::Refused(format!(
                "a cluster has at most two regions, and this one has {listed}"
            )));
        }
        self.check_may_have_standby(&listed).err().map(Outcome::Refused)
    }

    /// Checks that this cluster, whose only region is `primary`, can get a standby region.
    fn check_may_have_standby(&self, primary: &str) -> Result<(), String> {
        if self.health.is_active_active.load(Ordering::Relaxed) {
            return Err(format!(
                "an active-active region cannot have a standby: start this node with --region {primary}"
            ));
        }

        // The standby's prefixes of several logs would not form one moment.
        if self.consensus().log().shards().len() > 1 {
            return Err(format!("a standby region needs {NEEDS_ONE_LOG}"));
        }
        if self.regions.config.wants_several_logs() {
            return Err("a standby region needs a cluster with one log: set shard-logs shared and \
                 shard-placement everywhere"
                .to_owned());
        }
        Ok(())
    }
}

/// What regions need of a cluster that has several logs.
pub const NEEDS_ONE_LOG: &str = "a cluster with one log, and this one has several: set shard-logs shared and \
     shard-placement everywhere, wait until the slots have moved, and run QUORATE REBALANCE CLOSE-LOGS";

/// Checks that a member may get this region. It can only get the one that the other members already have.
pub(crate) fn check_region_change(view: &RaftView, known: &Member, region: &str) -> Result<(), String> {
    match names(view).into_iter().find(|name| *name != region) {
        Some(other) if known.region != region => {
            Err(format!("it cannot move to region {region}, because members are in region {other}"))
        }
        _ => Ok(()),
    }
}

impl Cluster {
    /// Starts the tasks that concern regions.
    pub(crate) fn spawn_region_tasks(&self) {
        if self.inner.regions.has_arbiter() {
            // The node starts with an expired lease, because the other region may have taken over.
            self.consensus().set_region_lease(Some(Instant::now()));
            tokio::spawn(self.clone().watch_lease_when_silent());
            tokio::spawn(self.clone().take_over_when_silent());
            tokio::spawn(self.clone().check_arbiter());
        }
        tokio::spawn(self.clone().monitor_regions());
    }

    /// Whether the members are in two regions.
    #[must_use]
    pub fn has_two_regions(&self) -> bool {
        names(&self.consensus().view()).len() > 1
    }

    /// The regions, by name. Empty if no member has one.
    #[must_use]
    pub fn regions(&self) -> Vec<RegionStatus> {
        let view = self.consensus().view();
        let liveness = self.liveness();
        let lag = |moment: Option<Moment>| moment.map(|moment| moment.age_ms(Instant::now()));

        let status = |name: &str| {
            let nodes = liveness.members.values().filter(|node| node.member.region == name);
            let is_primary = standby_name(&view) != Some(name);
            let report = self.inner.regions.report_on(name).filter(|_| !is_primary);
            let [stored, applied] = if is_primary { [None; 2] } else { self.inner.regions.progress_of(name) };
            RegionStatus {
                name: name.to_owned(),
                is_primary,
                nodes: nodes.clone().count(),
                reachable: nodes.filter(|node| node.is_up()).count(),
                stored_ms: lag(stored),
                applied_ms: lag(applied),
                at_risk: report.as_ref().filter(|report| report.stored > 0).map(|report| report.at_risk),
                backlog_bytes: report.map(|report| report.backlog_bytes),
            }
        };
        names(&view).into_iter().map(status).collect()
    }

    /// Warnings about the standby region.
    pub(crate) fn region_warning(&self) -> Option<String> {
        if !self.has_two_regions() {
            return None;
        }
        if !voters_in_other_region(&self.consensus().view()).is_empty() {
            return Some(
                "both regions have voters, so there is no standby: choose the primary region with QUORATE \
                 REGION SWITCH"
                    .to_owned(),
            );
        }

        let standby = self.regions().into_iter().find(|region| !region.is_primary)?;
        let name = &standby.name;
        let loss_max = self.inner.regions.config.region_loss_max();
        let has_report = self.inner.regions.heard().report.is_some();

        let is_down = |node: &&crate::MemberLiveness| node.is_down && node.member.region == *name;
        let down = self.liveness().members.values().filter(is_down).count();
        if down > 0 {
            return Some(format!(
                "no answer from {down} of the {} nodes of the standby region {name}",
                standby.nodes
            ));
        }

        let lags = standby.stored_ms.is_none_or(|ms| u128::from(ms) > loss_max.as_millis().max(1000));
        (has_report && lags).then(|| {
            format!(
                "the standby region {name} lags by more than region-loss-max: a takeover would lose more \
                 writes. See QUORATE REGION"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_in_both_regions_are_a_switchover_only_while_they_change() {
        let member = |region: &str, role| Member { region: region.to_owned(), role, ..Member::default() };
        let members = [
            (1, member("east", Role::Data)),
            (2, member("east", Role::Witness)),
            (3, member("west", Role::Data)),
        ];
        let judge = |voters: &[NodeId], joint| {
            let view = RaftView {
                members: members.clone().into(),
                voters: voters.to_vec(),
                leader: Some(3),
                joint,
                ..RaftView::default()
            };
            (voters_in_other_region(&view), is_switching(&view))
        };

        assert_eq!(judge(&[2, 3], false), (vec![2], false), "after a recovery");
        assert_eq!(judge(&[2, 3], true), (vec![], false), "the witness is losing its vote");
        assert_eq!(judge(&[1, 2, 3], true), (vec![], true));
        assert_eq!(judge(&[1, 2], false), (vec![], false), "the leader has yet to hand over");
    }

    #[test]
    fn a_majority_has_reached_the_median() {
        let nodes = [1, 2, 3, 4];
        let reached = [0, 1, 2, 3, 4].map(|count| of_majority(&nodes[..count], |id| id * 10));
        assert_eq!(reached, [None, Some(10), Some(10), Some(20), Some(20)]);
    }
}
