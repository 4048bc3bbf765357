//! Continuous backups that the cluster ships to the location in the parameter `backup-to`.
//!
//! One node ships them, preferably a follower. Every node applies the same rule to the member list, so no
//! election is needed. If two nodes ship for a moment, they write overlapping files of the same log, which is
//! harmless. A successor resumes where the files in the location end. A node that saves nothing ends its
//! `turn`, and the next one ships.
//!
//! The shipper runs on a thread of its own. `local_source` carries its requests to the event loop. A call
//! to a network mount can block that thread forever, so it is abandoned if the location or the shipping node
//! changes, and replaced if it hangs for long.

mod local_source;
mod turn;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::thread;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::ValueEnum;
use quorate_client::address::redacted;
use quorate_cluster::config::Config;
use quorate_cluster::{BackupState, Cluster, MemberLiveness};
use quorate_env::calendar::utc;
use quorate_env::{Instant, clock};
use quorate_replica::{NodeId, Role};
use quorate_session::Node;
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use self::local_source::{LocalSource, Request, serve_requests};
use self::turn::Turn;
use crate::cluster_clock::{ClusterClock, is_in_future};
use crate::compression::Recipients;
use crate::expiry::Policy;
use crate::memory_store::MemoryStore;
use crate::progress::{BackupStats, Progress, WarningKind};
use crate::retention::{Announcer, Retention};
use crate::runtime::{Runtime, block_on, sleep};
use crate::s3::Credentials;
use crate::saver::Saver;
use crate::shipper::{self, POLL_INTERVAL};
use crate::store::Store;

/// The delay before shipping restarts after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// After a change of the location or of the shipping node, the old shipper has this long to finish its files.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// A shipper that has begun no round for this long is replaced by a new one.
const HANG_TIMEOUT: Duration = Duration::from_mins(10);
/// That timeout doubles up to this many times while the shippers save nothing. So a slow step ends at last,
/// and a dead mount collects few threads.
const HANG_DOUBLINGS_MAX: u32 = 7;
/// How often the status and the log retention are updated.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// Backups that lag by more than this raise a warning, even while a request to the store hangs.
const LAG_MAX_MS: u64 = 300_000;
/// A log that has answered no read for this long raises a warning. That is the usual lag of the backups.
const SILENT_LOG_DELAY: Duration = Duration::from_secs(10);
/// The nice value of the backup threads.
const NICENESS: i32 = 10;
/// Below this cluster version, other nodes expect a drained node to keep shipping.
const DRAIN_RELIEVES_SINCE: u16 = 7;

/// The node state that continuous backups need.
#[derive(Clone)]
pub struct Schedule {
    /// The source of the `backup-*` parameters.
    pub config: Config,
    /// The membership, from which the shipping node is chosen.
    pub cluster: Cluster,
    /// Receives the statistics and warnings.
    pub progress: Progress,
}

/// Starts the shipping thread, and serves its requests on the event loop for as long as the node runs.
pub async fn run_schedule(schedule: Schedule, node: Rc<Node>) {
    let (source, incoming) = schedule.connect(&node);
    let ship = move || {
        // On Linux this affects only the calling thread and the threads that it starts.
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICENESS);
        block_on(schedule.run(source, None));
    };
    if let Err(error) = thread::Builder::new().name("backup".to_owned()).spawn(ship) {
        return tracing::error!(%error, "cannot start the backup thread: this node takes no backups");
    }
    serve_requests(node, incoming).await;
}

/// Ships the backups of a simulated node on its event loop, for as long as the node runs. While `backup-to`
/// is set, the files go to `location`.
pub async fn run_simulated_schedule(schedule: Schedule, node: Rc<Node>, location: MemoryStore) {
    let (source, incoming) = schedule.connect(&node);
    spawn_local(schedule.run(source, Some(location)));
    serve_requests(node, incoming).await;
}

/// The `backup-*` parameters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Settings {
    to: String,
    policy: Policy,
    rate: u32,
    recipients: String,
    credentials: Credentials,
}

/// The retention policy. `backup-keep` takes precedence over `backup-window` and `backup-days`.
fn policy_of(config: &Config) -> Policy {
    match config.backup_keep() {
        None => Policy::Age {
            window_ms: config.backup_window().as_millis() as u64,
            days: config.backup_days(),
            is_from_keep: false,
        },
        Some(0) => Policy::All,
        Some(keep) => Policy::Count(keep.max(2)),
    }
}

impl Settings {
    fn from_config(config: &Config) -> Self {
        let credentials =
            config.get("backup-credentials").and_then(|name| Credentials::from_str(&name, true).ok());
        Self {
            to: config.backup_to().to_string(),
            policy: policy_of(config),
            rate: config.backup_rate(),
            recipients: config.backup_encrypt_to().to_string(),
            credentials: credentials.unwrap_or_default(),
        }
    }

    fn saver(&self, schedule: &Schedule, simulated: Option<&MemoryStore>) -> anyhow::Result<Saver> {
        let store = match simulated {
            Some(location) => Store::Memory(location.clone()),
            None => Store::open(&self.to, self.credentials)?,
        };
        store.remove_abandoned()?;
        Ok(Saver {
            store,
            recipients: Recipients::parse_list(&self.recipients)?,
            policy: self.policy,
            rate: self.rate,
            progress: schedule.progress.clone(),
            clock: ClusterClock::Local(schedule.cluster.clone()),
        })
    }
}

/// The warning about a shipper that lags or hangs, and what can be restored. No time before
/// `restorable_from_ms` can.
fn status_of(
    stats: &BackupStats,
    restorable_from_ms: u64,
    now_ms: u64,
    location: &str,
) -> (Option<String>, BackupState) {
    let complete_ms = |stats: &BackupStats| stats.complete_ms.filter(|ms| !is_in_future(*ms, now_ms));

    // The lag gets a warning of its own only if no other one explains it.
    let has_cause = stats.warnings.keys().any(|kind| *kind != WarningKind::Space);
    let warning = match complete_ms(stats).filter(|ms| ms + LAG_MAX_MS < now_ms && !has_cause) {
        Some(ms) => Some(format!("nothing has been saved to {location} since {}", utc(ms))),
        None => stats.stall_warning(location),
    };

    let restorable = stats.clone().restorable_from(restorable_from_ms);
    let state = BackupState {
        is_enabled: true,
        complete_ms: complete_ms(&restorable),
        since_ms: restorable.window.map(|window| window.since_ms),
        oldest_ms: restorable.window.map(|window| window.oldest_ms),
    };
    (warning, state)
}

/// Decides when a hung shipper is replaced.
#[derive(Default)]
struct Watchdog {
    doublings: u32,
    /// When the current shipper last began a round.
    active_at: Option<Instant>,
}

impl Watchdog {
    /// Notes what a shipper has reported. The reports of an abandoned one are discarded.
    fn observe(&mut self, stats: &BackupStats, started_at: Instant) {
        self.active_at = stats.active_at.max(Some(started_at));
        // A shipper that hangs in the round of its first success does not count as working.
        if stats.saved_at.is_some_and(|at| at >= started_at && Some(at) < stats.active_at) {
            self.doublings = 0;
        }
    }

    /// Whether to replace the shipper now. The next one then gets more time.
    fn expire(&mut self) -> bool {
        let timeout = HANG_TIMEOUT * (1_u32 << self.doublings);
        let is_hung = self.active_at.take_if(|at| at.elapsed() >= timeout).is_some();
        if is_hung {
            self.doublings = HANG_DOUBLINGS_MAX.min(self.doublings + 1);
        }
        is_hung
    }
}

impl Schedule {
    /// Starts the status updates. Returns the node as a source, and the requests that this source makes.
    fn connect(&self, node: &Rc<Node>) -> (LocalSource, mpsc::UnboundedReceiver<Request>) {
        let (requests, incoming) = mpsc::unbounded_channel();
        let requested = Arc::default();
        spawn_local(self.clone().update_status(node.clone(), Arc::clone(&requested)));

        let source = LocalSource {
            cluster: self.cluster.clone(),
            config: self.config.clone(),
            policy: Policy::All,
            requests,
            requested,
        };
        (source, incoming)
    }

    /// Updates the status and the log retention. Runs on the event loop, so that it continues while a request
    /// to the store hangs.
    async fn update_status(self, node: Rc<Node>, requested: Arc<AtomicU64>) {
        let mut retention = Retention::default();
        let mut announcer = Announcer::default();
        let mut turn = Turn::default();
        loop {
            let stats = self.progress.stats();
            let is_enabled = !self.config.backup_to().is_empty();
            self.advance_turn(&mut turn, &stats);
            self.publish_status(&node, &stats, &turn, is_enabled);
            requested.store(node.base_backup_requested_at().unwrap_or(0), Ordering::Relaxed);

            let replicas = node.replicas();
            let applied =
                replicas.iter().map(|replica| replica.with_keyspace(|keyspace| keyspace.index())).collect();
            for replica in replicas.iter() {
                replica.consensus().set_backups_enabled(is_enabled);
            }

            // Every node retains the log that is not shipped, because it may have to succeed the shipping
            // node.
            let own = (is_enabled && self.is_shipping_node()).then_some(&stats.shipped[..]);
            let shipped = announcer.shipped(replicas, own);
            let retained_after = retention.advance(Instant::now(), applied, &shipped);
            for (replica, index) in replicas.iter().zip(retained_after) {
                replica.retain_log_after(is_enabled.then_some(index));
            }

            clock::tick(STATUS_INTERVAL).await;
        }
    }

    /// Hands the backups over if this node saves nothing, and tells the other nodes.
    fn advance_turn(&self, turn: &mut Turn, stats: &BackupStats) {
        let consensus = self.cluster.consensus();
        // Nodes of earlier releases would not take over.
        if !consensus.shares_unshipped_log() {
            return;
        }

        let settings = Settings::from_config(&self.config);
        let may_hand_over = !settings.to.is_empty() && self.is_shipping_node() && self.candidates().len() > 1;
        let reports = consensus.shipper_reports();
        let own = turn.advance(&settings, may_hand_over, stats, &reports);
        if own.handover > 0 || reports.values().any(|report| report.handover > 0) {
            consensus.announce_shipper(own);
        }
    }

    /// Passes the warnings and the restorable window on to the node's health.
    fn publish_status(&self, node: &Node, stats: &BackupStats, turn: &Turn, is_enabled: bool) {
        let now_ms = self.cluster.consensus().clock().now_ms();
        let location = redacted(&self.config.backup_to()).to_string();
        let (lag_warning, state) = status_of(stats, node.restorable_from_ms(), now_ms, &location);

        let mut warnings: Vec<String> = stats.warnings.values().chain(&turn.warning).cloned().collect();
        warnings.extend(lag_warning);
        warnings.extend(self.silent_log_warning().filter(|_| is_enabled));

        self.cluster.set_process_warning("backup", Some(warnings.join("; ")).filter(|text| !text.is_empty()));
        self.cluster.set_backups(BackupState { is_enabled, ..state });
    }

    /// The warning about a log without a majority, while the others may still accept writes. Every node
    /// gives it, because the shipping node may be lost too.
    fn silent_log_warning(&self) -> Option<String> {
        let groups = self.cluster.groups();
        let log = groups.iter().position(|log| log.is_silent(SILENT_LOG_DELAY))?;
        self.cluster.can_serve_reads().then(|| {
            format!("log {log} does not answer, so the backups may lack the later writes of all logs")
        })
    }

    /// Runs the shipper whenever this is the shipping node, and restarts it after a failure or a change of
    /// the settings. Returns when the node stops.
    async fn run(self, mut source: LocalSource, simulated: Option<MemoryStore>) {
        let retry_delay =
            if simulated.is_some() { Runtime::Simulated.interval(RETRY_DELAY) } else { RETRY_DELAY };
        let requests = source.requests.clone();
        let mut last_settings = Settings::default();
        let mut watchdog = Watchdog::default();
        while !requests.is_closed() {
            let settings = Settings::from_config(&self.config);
            if settings.to.is_empty() || !self.is_shipping_node() {
                self.progress.reset();
                sleep(POLL_INTERVAL).await;
                continue;
            }

            // What is known of the earlier location or keys does not apply to the new ones.
            if settings != last_settings {
                last_settings = settings.clone();
                watchdog = Watchdog::default();
                self.progress.reset();
            }
            source.policy = settings.policy;

            let shipped = match &simulated {
                Some(location) => self.ship(&settings, source.clone(), Some(location)).await,
                None => self.ship_on_thread(&settings, source.clone(), &mut watchdog),
            };
            if let Err(error) = shipped {
                self.record_failure(&settings, &error);
                let failed_at = Instant::now();
                while failed_at.elapsed() < retry_delay && !requests.is_closed() && self.may_ship(&settings) {
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Whether a shipper with these settings is still wanted.
    fn may_ship(&self, settings: &Settings) -> bool {
        !self.progress.is_detached()
            && self.is_shipping_node()
            && Settings::from_config(&self.config) == *settings
    }

    /// Runs a shipper until it fails, or is no longer wanted.
    async fn ship(
        &self,
        settings: &Settings,
        mut source: LocalSource,
        simulated: Option<&MemoryStore>,
    ) -> anyhow::Result<()> {
        let requests = source.requests.clone();
        let keep_running = || {
            self.progress.set_active();
            !requests.is_closed() && self.may_ship(settings)
        };

        self.progress.set_active();
        let saver = settings.saver(self, simulated)?;
        tracing::info!("this node now ships the cluster's backups to {}", redacted(&settings.to));
        shipper::follow(&saver, &mut source, &keep_running, true).await
    }

    /// Runs [`Self::ship`] on a new thread, and waits for it. A thread that is no longer wanted and does not
    /// end is abandoned. In the same location, the next one may hang too, so it waits for the `watchdog`.
    fn ship_on_thread(
        &self,
        settings: &Settings,
        source: LocalSource,
        watchdog: &mut Watchdog,
    ) -> anyhow::Result<()> {
        let started_at = Instant::now();
        let progress = self.progress.detachable();
        let schedule = Self { progress: progress.clone(), ..self.clone() };
        let own_settings = settings.clone();
        let (sender, outcome) = std::sync::mpsc::channel();
        let ship = move || drop(sender.send(block_on(schedule.ship(&own_settings, source, None))));
        thread::Builder::new().name("backup-ship".to_owned()).spawn(ship)?;

        let mut wanted_at = Instant::now();
        loop {
            match outcome.recv_timeout(POLL_INTERVAL) {
                Ok(_) if progress.is_detached() => {
                    tracing::info!("the abandoned request to {} has returned", redacted(&settings.to));
                    self.progress.reset();
                    return Ok(());
                }
                Ok(outcome) => return outcome,
                Err(RecvTimeoutError::Disconnected) => bail!("the shipper has crashed"),
                Err(RecvTimeoutError::Timeout) => {}
            }

            if !progress.is_detached() {
                watchdog.observe(&self.progress.stats(), started_at);
            }
            if watchdog.expire() {
                // To the old shipper, the next one is like a successor on another node.
                progress.detach();
                self.progress.update(|stats| {
                    stats.snapshot = None;
                    stats.is_blocked = false;
                    stats.active_at = None;
                });
                ensure!(!self.may_ship(settings), "a request has not returned, and is abandoned");
                return Ok(());
            }

            let is_same_location = self.config.backup_to().to_string() == settings.to;
            if is_same_location && self.is_shipping_node() {
                wanted_at = Instant::now();
            }
            if wanted_at.elapsed() < STOP_TIMEOUT {
                continue;
            }

            if !progress.is_detached() {
                progress.detach();
                tracing::warn!("a request to {} has not returned: abandoning it", redacted(&settings.to));
            }
            if !is_same_location {
                return Ok(());
            }

            // If this node is to ship again before the request returns, it warns of a stall.
            self.progress.reset();
            self.progress.set_active();
            self.progress.update(|stats| stats.is_blocked = true);
        }
    }

    /// Warns that the shipper has ended with an error. The same error is logged only once in a row.
    fn record_failure(&self, settings: &Settings, error: &anyhow::Error) {
        let why = format!("nothing is saved to {} (backup-to): {error:#}", redacted(&settings.to));
        if self.progress.stats().warnings.get(&WarningKind::Failure) != Some(&why) {
            tracing::error!("{why}");
        }
        self.progress.warn(WarningKind::Failure, Some(why));
        self.progress.update(|stats| stats.failures += 1);
    }

    /// Whether this node ships the backups. That is the candidate with no handover or the oldest one, and of
    /// these the follower with the lowest ID. Without a candidate, it is the leader.
    fn is_shipping_node(&self) -> bool {
        let leader = self.cluster.view().leader;
        let reports = self.cluster.consensus().shipper_reports();
        let rank = |id: &NodeId| {
            let handover = reports.get(id).map_or(0, |report| report.handover);
            (handover, Some(*id) == leader, *id)
        };
        self.candidates().into_iter().min_by_key(rank).or(leader) == Some(self.cluster.node_id())
    }

    /// The voters with data that are up and not drained.
    fn candidates(&self) -> Vec<NodeId> {
        let is_fit = |seen: &&MemberLiveness| {
            seen.is_voter && seen.member.role == Role::Data && seen.is_up() && !self.is_relieved(seen.id)
        };
        self.cluster.liveness().members.values().filter(is_fit).map(|seen| seen.id).collect()
    }

    /// Whether a member is exempt from shipping, because it is drained.
    fn is_relieved(&self, id: NodeId) -> bool {
        self.cluster.is_drained(id) && self.cluster.consensus().level() >= DRAIN_RELIEVES_SINCE
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{Simulated, install};

    use super::*;

    #[test]
    fn a_hung_shipper_is_replaced_and_the_next_gets_longer_unless_it_saves() {
        let at = |minutes: u64| Instant::from_nanos(minutes * 60_000_000_000);
        let mut watchdog = Watchdog::default();
        let mut is_replaced = |started, saved: Option<u64>, now| {
            let _clock = install(Simulated { boot_ns: at(now).as_nanos(), wall_ms: 0 });
            let active_at = saved.map(at);
            let saved_at = saved.map(|minute| at(minute - 1));
            let stats = BackupStats { saved_at, active_at, ..BackupStats::default() };
            watchdog.observe(&stats, at(started));
            watchdog.expire()
        };
        assert_eq!([14, 15].map(|now| is_replaced(1, Some(5), now)), [false, true]);
        assert_eq!([35, 36].map(|now| is_replaced(16, Some(5), now)), [false, true]);
        assert_eq!([49, 50].map(|now| is_replaced(37, Some(40), now)), [false, true]);
    }

    #[test]
    fn a_lag_is_reported_even_if_the_saved_time_is_not_restorable() {
        let stats = BackupStats { complete_ms: Some(1000), ..BackupStats::default() };
        let (warning, state) = status_of(&stats, 2000, 2000 + LAG_MAX_MS, "there");
        assert!(warning.is_some_and(|text| text.starts_with("nothing has been saved to there since")));
        assert_eq!(state.complete_ms, None);
    }
}
