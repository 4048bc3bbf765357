//! A running node: its threads, its startup and its shutdown.
//!
//! - `executor`: runs commands outside the event loop, so that a slow one never delays a Raft heartbeat.
//! - `stall_monitor`: names a request that does not end, and stops the process meanwhile.
//! - `workers`: the threads that execute expensive commands in parallel.
//! - `graph_thread`, `graph_cache`: the thread that builds HNSW graphs, and its files.
//! - `origin_client`: the HTTP client for read-through and write-through caching.
//! - `security`: reloads the cluster secret, and raises warnings about secrets and certificates.

pub(crate) mod executor;
mod graph_cache;
mod graph_thread;
pub(crate) mod origin_client;
pub(crate) mod security;
mod stall_monitor;
pub(crate) mod workers;

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use quorate_admin::auth::Authenticator;
use quorate_admin::dashboard::{self, ClusterView, Dashboard};
use quorate_admin::http::{self, MetricsFn, NodeEndpoints};
use quorate_admin::status::{MemberStatus, NodeStatus};
use quorate_admin::traces;
use quorate_backup::{Progress, Schedule};
use quorate_cluster::config::Config;
use quorate_cluster::{Cluster, Keep, StartArgs, role};
use quorate_env::disk::DirectoryReplaced;
use quorate_env::{Disk, Env, Instant, clock, real};
use quorate_keyspace::level;
use quorate_replica::{Executor, Member, STACK_BYTES, Timing};
use quorate_session::{Configured, Node, OriginTransport, Process, ServeArgs, record_outages, serve};
use quorate_tls::{Tls, TlsNetwork};
use tokio::sync::{mpsc, oneshot};
use tokio::task::LocalSet;

use crate::process::logging::LogFile;
use crate::process::signals::{self, Signals};
use crate::process::{allocator, crash_marker, limits, resources, systemd};
use crate::startup::announce::bus_address;
use crate::startup::args::NodeArgs;
use crate::startup::bind::BoundNetwork;
use crate::startup::lifecycle::Lifecycle;
use crate::startup::settings;
use executor::{NodeExecutor, SlowWork, Watchdog};
use graph_thread::GraphThread;
use origin_client::HttpOriginClient;

/// The name of the allocator, for INFO.
const ALLOCATOR: &str = "mimalloc";

/// Ends the start once the node has caught up in every log. It may serve clients before that.
///
/// Tells systemd that the node is ready, once it is also no recovering voter. `systemctl restart` returns
/// then, and a rolling restart goes on.
async fn finish_start(node: Rc<Node>) {
    const POLL_INTERVAL: Duration = Duration::from_millis(20);
    while node.replicas().iter().any(quorate_replica::Replica::is_outdated) {
        clock::sleep(POLL_INTERVAL).await;
    }
    node.cluster().consensus().apply_progress().caught_up();

    while node.cluster().pending_recovery().is_some() {
        clock::sleep(POLL_INTERVAL).await;
    }
    systemd::notify(systemd::READY);
}

/// Ends the process at once. An orderly shutdown would go on acting on what the files may contradict.
fn exit_after_disk_error(error: &io::Error) {
    tracing::error!("this node is stopping after a disk error: {error}");
    crate::process::log_limit::end_period();
    crash_marker::end();
    // After a restart, a single node would create an empty database in the place of a detached disk.
    std::process::exit(if DirectoryReplaced::is_cause_of(error) { crate::EXIT_REMOVED.into() } else { 1 });
}

/// Runs the node until a signal or a client stops it.
pub(crate) fn run(args: NodeArgs, log_file: Option<LogFile>) -> anyhow::Result<()> {
    let disk = real::RealDisk::new().context("cannot start the disk threads")?;
    let mut env = real::env_with(disk.stopping_node_with(exit_after_disk_error));
    let tls = crate::startup::tls::load(&args.config)?;
    let group = args.config.unixsocketgroup();
    env.net = Arc::new(BoundNetwork::new(env.net.clone(), args.bind.clone(), args.bus, &group)?);
    let handshakes_max = crate::process::limits::handshakes_max();
    env.net = Arc::new(TlsNetwork::new(env.net.clone(), tls.clone()).with_handshakes_max(handshakes_max));
    let cores = match args.config.cores() {
        0 => resources::default_cores(),
        given => given,
    };
    env.memory.set_limit(match args.config.queue_memory_limit() {
        0 => resources::default_queue_memory(args.config.host_memory()),
        given => given,
    });
    let runtime = Arc::new(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    let watchdog =
        Watchdog::start(runtime.clone(), env.random.clone()).context("cannot start the watchdog thread")?;
    let workers = workers::WorkerThreads::new(cores);
    let executor = Rc::new(NodeExecutor::new(workers.clone().map(|workers| workers as _)));
    let local = LocalSet::new();
    // Work on the executor may spawn tasks.
    let _entered = (runtime.enter(), local.enter());
    tokio::spawn(signals::reopen_log_on_sighup(log_file)?);
    if let Some(workers) = workers {
        local.spawn_local(workers.stop_when_idle());
    }
    let mut node =
        local.spawn_local(serve_node(env, args, tls, executor.clone(), watchdog.slow_work(), cores));
    loop {
        match runtime.block_on(executor.next(local.run_until(&mut node))) {
            Ok(work) => watchdog.run_guarded(work),
            Err(ended) => {
                crash_marker::end();
                return ended.context("the node failed")?;
            }
        }
    }
}

/// Starts the node, serves clients until it is stopped, and shuts it down.
async fn serve_node(
    env: Env,
    args: NodeArgs,
    tls: Arc<Tls>,
    executor: Rc<dyn Executor>,
    slow_work: SlowWork,
    cores: usize,
) -> anyhow::Result<()> {
    let mut signals = Signals::listen()?;
    let disk = env.disk.clone();
    let start = args.lifecycle.prepare(start_args(&args)?)?;
    let keep = start.keep;
    let is_restless = std::env::var_os(real::RESTLESS).is_some();
    let io_threads = resources::io_threads(cores, args.config.cores() != 0 || is_restless);
    let origins = match &*args.config.origins() {
        [] => None,
        origins => Some(Rc::new(HttpOriginClient::start(origins, env.memory.clone())?)),
    };
    // HTTP starts before any step that may be slow or wait for other nodes, so that liveness probes succeed.
    let listeners = match args.has_http_address {
        true => vec![http::bind(args.http).await?],
        false => args.bind.listen_http(args.http.port())?,
    };
    allocator::record_startup(Resident::read().anonymous);
    let (cluster_cell, since, addr) =
        (Arc::<OnceLock<Cluster>>::default(), Instant::now(), start.member.addr.clone());
    let auth = Authenticator::new(args.config.clone(), &[&args.announce.addr, &args.announce.http]);
    let dashboard = Dashboard { auth: Arc::new(auth), ..Dashboard::default() };
    let board = dashboard.stats.clone();
    let (cluster_for_status, tls_for_status, board_for_status) =
        (cluster_cell.clone(), tls.clone(), board.clone());
    let status = Arc::new(move || {
        let mut status =
            cluster_for_status.get().map_or_else(|| starting_status(&addr, since), |c| status(c, since));
        status.certificate_ends = tls_for_status.expires_at();
        status.certificate_renewal_due = tls_for_status.renewal_due();
        status.downtime = board_for_status.downtime();
        status.shards = board_for_status.shards();
        status
    });
    let (now, pages, cluster_for_metrics) = (status.clone(), board.clone(), cluster_cell.clone());
    let strangers =
        move || cluster_for_metrics.get().map_or_else(Vec::new, |c| c.consensus().rejected_connections());
    let metrics: MetricsFn = Arc::new(move |may_see| pages.render(now(), strangers(), may_see));
    let sources = NodeEndpoints { status: status.clone(), metrics, dashboard: dashboard.clone() };
    for listener in listeners {
        tokio::spawn(http::serve(listener, sources.clone(), Some(tls.clone())));
    }
    tokio::spawn(tls.clone().watch_files());
    let (cluster, feed) = tokio::select! {
        biased;
        _ = signals.next() => return Ok(()),
        result = quorate_cluster::start(env.clone(), start) =>
            result.inspect_err(|error| args.lifecycle.record_exit(&*disk, error))?,
    };
    let _first = cluster_cell.set(cluster.clone());
    let _first = dashboard.cluster.set(ClusterView::start(cluster.clone(), status, board.clone()));
    tokio::spawn(security::monitor(cluster.clone(), tls));
    args.lifecycle.spawn_tasks(&cluster);
    let configured = Configured::open(env.clone(), &args.data_dir, &args.config, args.sources.clone())?;
    crash_marker::begin(&args.data_dir, cluster.consensus().apply_progress());
    stall_monitor::start(cluster.clone(), slow_work, signals.flag())
        .context("cannot start the stall monitor")?;
    let dir = args.data_dir.clone();
    let stop = stop(signals, cluster.clone(), args.config.clone(), args.lifecycle.clone(), disk.clone());
    args.config.add_validator(|changes| match changes.iter().find(|change| change.name == "backup-to") {
        Some(new) => quorate_backup::check_location(&new.value).map_err(|why| (new.name, why.to_string())),
        None => Ok(()),
    });
    args.config.add_validator(|changes| match changes.iter().find(|it| it.name == "backup-encrypt-to") {
        Some(new) => quorate_backup::check_recipients(&new.value).map_err(|why| (new.name, why.to_string())),
        None => Ok(()),
    });
    // The node may lead shards before it is ready. Until the schedule runs, it must drop no unshipped log.
    cluster.consensus().set_backups_enabled(true);
    let schedule =
        Schedule { config: args.config.clone(), cluster: cluster.clone(), progress: Progress::default() };
    let tracer = match &*args.config.otlp_endpoint() {
        "" => None,
        endpoint => {
            Some(traces::start(endpoint, args.config.otlp_every().into(), args.announce.addr.clone())?)
        }
    };
    let tally = origins.as_ref().map(|http| http.counters.clone()).unwrap_or_default();
    let graph_thread =
        GraphThread::start(&env, &dir, cluster.clone()).context("cannot start the graph thread")?;
    let disk_for_outages = disk.clone();
    let serve_args = ServeArgs {
        env,
        cluster: cluster.clone(),
        feed,
        config: args.config,
        listen: args.listen,
        executor,
        process: Process {
            program: resources::program(),
            host_memory: resources::host_memory(),
            memory: allocator::bytes_in_use,
            search_memory: quorate_search::TransientMemory::new(allocator::thread_bytes),
            index_growth: Rc::default(),
            startup: allocator::startup_bytes,

            resident: resident_bytes,
            cpu: cpu_seconds,
            pages: Some(allocator::PAGES),
            allocator: ALLOCATOR,
            on_entry: crash_marker::record,
            clients_max: limits::clients_max(),
            io_threads: (io_threads > 0)
                .then(|| Rc::new(real::RealIoThreads::new(io_threads, STACK_BYTES)) as _),
            tracer,
            graphs: graph_thread.graphs.clone(),
            origin_transport: origins.clone().map(|http| http as Rc<dyn OriginTransport>),
            memory_peak: Cell::new(0),
            config_file: args.config_file.clone().map(settings::config_file),
            configured: Some(configured),
        },
        on_ready: Box::new(move |node: &Rc<_>| {
            // Records the size of the binary's resident pages for `used_memory`.
            resident_bytes();
            report_kept_settings(&schedule.cluster, &schedule.config, keep);
            tokio::task::spawn_local(finish_start(node.clone()));
            let sources = (schedule.progress.clone(), tally);
            tokio::task::spawn_local(board.publish(node.clone(), sources, resident_bytes));

            let (session_sender, session_requests) = mpsc::unbounded_channel();
            let _first = dashboard.session_requests.set(session_sender);
            dashboard.auth.watch_users(node.watch_users());
            tokio::task::spawn_local(dashboard::serve_sessions(session_requests, node.clone()));
            if node.cluster().is_witness() {
                return;
            }
            tokio::task::spawn_local(quorate_backup::run_schedule(schedule, node.clone()));
            let (served, keep) = crash_marker::last_served(disk_for_outages, &dir);
            tokio::task::spawn_local(record_outages(node.clone(), served, keep));
        }),
    };
    let served = serve(serve_args, Box::pin(stop))
        .await
        .inspect_err(|error| args.lifecycle.record_exit(&*disk, error));
    if let Err(error) = shut_down(&cluster).await {
        // Raft fails too if it has entries for a replica that has ended. The replica's error is the cause,
        // and may ask for a restart.
        if served.is_ok() || cluster.consensus().log().failed().is_some() {
            return Err(error);
        }
        tracing::debug!("the log was not closed cleanly: {error:#}");
    }
    graph_thread.stop().await;
    Ok(served?)
}

/// Logs the role and zone that this node has kept from its last run, and makes CONFIG GET show them.
fn report_kept_settings(cluster: &Cluster, config: &Config, keep: Keep) {
    let Some(member) = cluster.view().members.remove(&cluster.node_id()) else { return };
    let role = format!("{:?}", member.role).to_lowercase();
    for (name, value, is_kept) in [("role", role, keep.role), ("zone", member.zone, keep.zone)] {
        if is_kept && config.get(name).as_ref() != Some(&value) && config.set_at_start(name, &value).is_ok() {
            tracing::info!("this node keeps its {name} {value}: use --{name} to change it");
        }
    }
}

/// Returns at the first stop signal. A second signal ends the connection drain (`shutdown-drain`) early.
async fn stop(
    mut signals: Signals,
    cluster: Cluster,
    config: Config,
    lifecycle: Lifecycle,
    disk: Arc<dyn Disk>,
) {
    let signal = signals.next().await;
    tracing::info!("{signal}");
    systemd::notify(systemd::STOPPING);
    let drain = config.shutdown_drain();
    if lifecycle.is_asked_to_leave(&*disk) {
        return lifecycle.leave(&*disk, &cluster, drain).await;
    }
    if drain.is_zero() {
        return;
    }
    signals.set_exit_on_next(false);
    tokio::spawn(async move {
        if let Ok(signal) = quorate_env::timeout(drain, signals.next()).await {
            tracing::info!("{signal}: ending the connection drain early");
            cluster.skip_drain();
        }
        signals.set_exit_on_next(true);
    });
}

/// Stops Raft and marks the log as cleanly closed. If the log or Raft has failed, returns that failure
/// instead.
async fn shut_down(cluster: &Cluster) -> anyhow::Result<()> {
    let consensus = cluster.consensus();
    let failure = consensus.log().failed().or_else(|| consensus.failure());
    consensus.stop().await;
    if let Some(why) = failure {
        anyhow::bail!("{why}");
    }
    let (tx, rx) = oneshot::channel();
    consensus.log().close_clean(Box::new(move |result| {
        let _ = tx.send(result);
    }));
    let closed = rx.await.map_err(|_| io::Error::other("the disk was closed"));
    closed.flatten().context("cannot close the log")
}

fn start_args(args: &NodeArgs) -> anyhow::Result<StartArgs> {
    let config = &args.config;
    Ok(StartArgs {
        data_dir: args.data_dir.clone(),
        bus: args.bus,
        member: Member {
            addr: args.announce.addr.clone(),
            bus: args.announce.bus.clone(),
            http: args.announce.http.clone(),
            incarnation: 0,
            zone: args.zone.clone().unwrap_or_default(),
            role: args.role.unwrap_or_default(),
            region: config.region().to_string(),
        },
        keep: Keep { role: args.role.is_none(), zone: args.zone.is_none() },
        join: args.join.iter().map(|addr| bus_address(addr)).collect::<anyhow::Result<_>>()?,
        bootstrap_mode: args.founding,
        moved: args.moved,
        secret: args.secret.as_ref().map(|file| file.secret.clone()),
        node_id: args.node_id,
        timing: Timing::from(config),
        segment_bytes: config.segment_size(),
        newest: level::NEWEST,
        config: config.clone(),
    })
}

/// The status of a node that is still starting.
fn starting_status(addr: &str, since: Instant) -> NodeStatus {
    NodeStatus {
        addr: addr.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_ms: since.elapsed().as_millis() as u64,
        role: "learner".to_owned(),
        not_ready: Some("the node is starting".to_owned()),
        ..NodeStatus::default()
    }
}

fn status(cluster: &Cluster, since: Instant) -> NodeStatus {
    let (view, liveness, id) = (cluster.view(), cluster.liveness(), cluster.node_id());
    let probe = cluster.consensus().own_probe();
    let end = if view.is_leader { view.last } else { view.last.max(view.committed) };
    NodeStatus {
        id,
        addr: view.members.get(&id).map(|m| m.addr.clone()).unwrap_or_default(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_ms: since.elapsed().as_millis() as u64,
        role: role(&view, id).to_owned(),
        not_ready: cluster.not_ready_for_clients(),
        is_serving: cluster.is_serving(),
        first_index_build: cluster.first_index_build(),
        is_witness: cluster.is_witness(),
        term: view.term,
        leader: view.leader,
        leader_answers: cluster.reachable_leader().is_some(),
        applied: probe.applied,
        committed: view.committed,
        last: view.last,
        digest: Some(format!("{:016x}", probe.digest.1)),
        failures_to_spare: cluster.failures_to_spare(&liveness),
        disk_free: cluster.consensus().disk_space().map(|room| room.free),
        writes_refused: cluster.is_out_of_space(),
        clock_ahead_ms: cluster.consensus().clock().ahead_ms(),
        log_time_ahead_ms: cluster.consensus().clock().log_ahead_ms(),
        certificate_ends: None,
        certificate_renewal_due: None,
        downtime: Vec::new(),
        shards: Vec::new(),
        warnings: cluster.warnings(),
        regions: cluster.regions().into_iter().map(Into::into).collect(),
        members: liveness
            .members
            .values()
            .map(|seen| MemberStatus {
                id: seen.id,
                addr: seen.member.addr.clone(),
                http: seen.member.http.clone(),
                role: role(&view, seen.id).to_owned(),
                zone: seen.member.zone.clone(),
                region: seen.member.region.clone(),
                matched: seen.matched,
                lag: seen.matched.map(|m| end.saturating_sub(m)),
                reachable: (seen.is_up() || seen.is_down).then(|| seen.is_up()),
                answered_ms_ago: seen.response_age.map(|ago| ago.as_millis() as u64),
            })
            .collect(),
    }
}

/// The parts of the resident set size, in bytes.
struct Resident {
    anonymous: u64,
    of_files: u64,
}

impl Resident {
    #[allow(clippy::disallowed_methods, reason = "reads /proc about this process")]
    fn read() -> Self {
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
        let mut numbers = statm.split_whitespace().map(|n| n.parse().unwrap_or(0));
        let mut next = |skip: usize| numbers.nth(skip).unwrap_or(0) * rustix::param::page_size() as u64;
        let (resident, of_files) = (next(1), next(0));
        Self { anonymous: resident.saturating_sub(of_files), of_files }
    }
}

/// The resident set size in bytes. Also reports the file-backed part to the allocator's accounting.
fn resident_bytes() -> u64 {
    let Resident { anonymous, of_files } = Resident::read();
    allocator::set_binary_bytes(of_files);
    anonymous + of_files
}

/// The CPU time of the process in seconds: user and system.
fn cpu_seconds() -> (f64, f64) {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let ticks =
        |n: usize| after_name.split_whitespace().nth(n).and_then(|t| t.parse::<f64>().ok()).unwrap_or(0.0);
    let per_second = rustix::param::clock_ticks_per_second() as f64;
    (ticks(11) / per_second, ticks(12) / per_second)
}
