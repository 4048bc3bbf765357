//! Continuous backups that the cluster ships to the location in the parameter `backup-to`.
//!
//! One node ships them, preferably a follower. Every node applies the same rule to the member list, so no
//! election is needed. If two nodes ship for a moment, they write overlapping files of the same log, which is
//! harmless. A successor resumes where the files in the location end.
//!
//! The shipper runs on a thread of its own. `local_source` carries its requests to the event loop. A call
//! to a network mount can block that thread forever, so it is abandoned if the location changes.

mod local_source;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::thread;
use std::time::Duration;

use anyhow::bail;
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
/// After a change of the location, the shipper has this long to finish its files in the old one.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the status and the log retention are updated.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// Backups that lag by more than this raise a warning, even while a request to the store hangs.
const LAG_MAX_MS: u64 = 300_000;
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
        loop {
            let stats = self.progress.stats();
            let is_enabled = !self.config.backup_to().is_empty();
            self.publish_status(&stats, is_enabled);
            requested.store(node.base_backup_requested_at().unwrap_or(0), Ordering::Relaxed);

            let replicas = node.replicas();
            let applied =
                replicas.iter().map(|replica| replica.with_keyspace(|keyspace| keyspace.index())).collect();
            if !is_enabled {
                for replica in replicas.iter() {
                    replica.consensus().set_shipped(None);
                }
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

    /// Passes the warnings and the restorable window on to the node's health.
    fn publish_status(&self, stats: &BackupStats, is_enabled: bool) {
        let mut warnings: Vec<String> = stats.warnings.values().cloned().collect();

        let now_ms = self.cluster.consensus().clock().now_ms();
        let complete_ms = stats.complete_ms.filter(|ms| !is_in_future(*ms, now_ms));
        let location = redacted(&self.config.backup_to()).to_string();

        // The lag gets a warning of its own only if no other one explains it.
        let has_cause = stats.warnings.keys().any(|kind| *kind != WarningKind::Space);
        match complete_ms.filter(|ms| ms + LAG_MAX_MS < now_ms && !has_cause) {
            Some(ms) => warnings.push(format!("nothing has been saved to {location} since {}", utc(ms))),
            None => warnings.extend(stats.stall_warning(&location)),
        }

        self.cluster.set_process_warning("backup", Some(warnings.join("; ")).filter(|text| !text.is_empty()));
        self.cluster.set_backups(BackupState {
            is_enabled,
            complete_ms,
            since_ms: stats.window.map(|window| window.since_ms),
            oldest_ms: stats.window.map(|window| window.oldest_ms),
        });
    }

    /// Runs the shipper whenever this is the shipping node, and restarts it after a failure or a change of
    /// the settings. Returns when the node stops.
    async fn run(self, mut source: LocalSource, simulated: Option<MemoryStore>) {
        let retry_delay =
            if simulated.is_some() { Runtime::Simulated.interval(RETRY_DELAY) } else { RETRY_DELAY };
        let requests = source.requests.clone();
        let mut last_settings = Settings::default();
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
                self.progress.reset();
            }
            source.policy = settings.policy;

            let shipped = match &simulated {
                Some(location) => self.ship(&settings, source.clone(), Some(location)).await,
                None => self.ship_on_thread(&settings, source.clone()),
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

    /// Runs [`Self::ship`] on a new thread, and waits for it. If `backup-to` has changed and the thread does
    /// not end, it is abandoned. In the same location, a successor would only hang too.
    fn ship_on_thread(&self, settings: &Settings, source: LocalSource) -> anyhow::Result<()> {
        let progress = self.progress.detachable();
        let schedule = Self { progress: progress.clone(), ..self.clone() };
        let own_settings = settings.clone();
        let (sender, outcome) = std::sync::mpsc::channel();
        let ship = move || drop(sender.send(block_on(schedule.ship(&own_settings, source, None))));
        thread::Builder::new().name("backup-ship".to_owned()).spawn(ship)?;

        let mut wanted_at = Instant::now();
        while wanted_at.elapsed() < STOP_TIMEOUT {
            match outcome.recv_timeout(POLL_INTERVAL) {
                Ok(outcome) => return outcome,
                Err(RecvTimeoutError::Disconnected) => bail!("the shipper has crashed"),
                Err(RecvTimeoutError::Timeout) => {}
            }
            if self.config.backup_to().to_string() == settings.to {
                wanted_at = Instant::now();
            }
        }

        progress.detach();
        tracing::warn!("a request to {} has not returned: abandoning it", redacted(&settings.to));
        Ok(())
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

    /// Whether this node ships the backups. That is the follower with the lowest ID that is up and not
    /// drained, or else the leader.
    fn is_shipping_node(&self) -> bool {
        let me = self.cluster.node_id();
        let leader = self.cluster.view().leader;
        let is_fit = |seen: &&MemberLiveness| {
            let is_follower = seen.is_voter && seen.member.role == Role::Data && Some(seen.id) != leader;
            is_follower && seen.is_up() && !self.is_relieved(seen.id)
        };
        match self.cluster.liveness().members.values().find(is_fit) {
            Some(first) => first.id == me,
            None => leader == Some(me),
        }
    }

    /// Whether a member is exempt from shipping, because it is drained.
    fn is_relieved(&self, id: NodeId) -> bool {
        self.cluster.is_drained(id) && self.cluster.consensus().level() >= DRAIN_RELIEVES_SINCE
    }
}
