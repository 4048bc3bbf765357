//! The life cycle of a serving node: loads the state, drives the replicas, accepts clients, and shuts down.

use std::cell::OnceCell;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_cluster::config::{Config, PARAMETERS, Scope};
use quorate_cluster::shards::local::Shards;
use quorate_cluster::{Cluster, DRAINED_PREFIX, PLACEMENT_SETTING, PlacementPrefs, ReplicaPlacement};
use quorate_env::{Env, Keepalive, ListenOptions, Listener, LocalBoxFuture, clock};
use quorate_keyspace::UnblockReason;
use quorate_replica::{
    Executor, LiveLimits, Memory, Milestone, OnMetadata, OnMilestone, Options, Replica, ReplicaFeed,
    Rerouted, on_executor,
};
use quorate_txn::TxnState;
use tokio::io::AsyncWriteExt;
use tokio::task::{JoinSet, spawn_local};

use crate::acl::Access;
use crate::commands::{announcer, write_snapshot};
use crate::node::tls_address::publish_tls_address;
use crate::node::{
    Node, Process, advertising, comparison, isolation, maintenance, memory, protected_mode_error, scrubber,
    standby_clients,
};
use crate::origins::{Origins, send_writes};
use crate::pubsub::channels::Channels;
use crate::pubsub::events::event_sink;
use crate::pubsub::quota::Quota;
use crate::pubsub::tracking::{Connections, Tracking};
use crate::regions::{self, RegionService};
use crate::session::Session;
use crate::settings::initial::{bootstrap_cluster, reconcile_settings};
use crate::stats::Stats;

/// At shutdown, the timeout for unblocking blocked clients.
const UNBLOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// At shutdown, the timeout for the final snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// At shutdown, the timeout for closing connections.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the first node of a new cluster delays its first connections.
const FIRST_START_TIMEOUT: Duration = Duration::from_secs(2);

/// Called once, when the node is ready to serve clients.
pub type OnReady = Box<dyn FnOnce(&Rc<Node>)>;

/// The arguments of [`serve`].
pub struct ServeArgs {
    /// The disk, the network, randomness and the memory budget.
    pub env: Env,
    /// This node's cluster membership, already started.
    pub cluster: Cluster,
    /// The input of shard 0's replica from the Raft side.
    pub feed: ReplicaFeed,
    /// The configuration.
    pub config: Config,
    /// The address for clients.
    pub listen: SocketAddr,
    /// Runs the work that may take long.
    pub executor: Rc<dyn Executor>,
    /// Process-level measurements and services.
    pub process: Process,
    /// Called when the node is ready to serve clients.
    pub on_ready: OnReady,
}

/// Serves until `stop` resolves or a client sends SHUTDOWN. The node then reports that it is not ready, waits
/// for `shutdown-drain`, transfers its leadership, and returns. Must run within a `LocalSet`.
///
/// An error says why the node cannot continue. It is [`Removed`](quorate_cluster::Removed) if the node was
/// removed from the cluster.
pub fn serve<'a>(args: ServeArgs, stop: LocalBoxFuture<'a, ()>) -> LocalBoxFuture<'a, io::Result<()>> {
    Box::pin(serve_until(args, stop))
}

async fn serve_until(args: ServeArgs, mut stop: LocalBoxFuture<'_, ()>) -> io::Result<()> {
    let ServeArgs { env, cluster, feed, config, listen, executor, process, on_ready } = args;
    let stats = Rc::new(Stats::new(config.clone()));
    let (laps, on_entry) = (stats.clone(), process.on_entry);
    let access = {
        let (consensus, env) = (cluster.consensus().clone(), env.clone());
        let dir = consensus.identity().dir().to_path_buf();
        Access::new(config.clone(), consensus, env, &dir)
    };
    let follows = access.clone();
    let connections = Rc::new(Connections::default());
    let quota = Rc::new(Quota::new(connections.clone()));
    let channels = Rc::new(Channels::new(quota.clone(), cluster.consensus().subscriber_counts().clone()));
    let tracking = Rc::new(Tracking::new(connections.clone(), channels.interest(), quota));
    let origins = Origins::new(config.origins(), process.origin_transport.clone());
    let (shards, txn_state) = (Rc::new(Shards::new()), Rc::new(TxnState::default()));
    let (applied_origins, applied_txn_state) = (origins.clone(), txn_state.clone());
    let on_lap: OnMilestone = Rc::new(move |lap| {
        match lap {
            Milestone::Begin(entry) => on_entry(entry),
            Milestone::Applied => {
                on_entry(None);
                applied_txn_state.on_applied();
                if let Some(origins) = &applied_origins {
                    origins.applied.notify_waiters();
                }
            }
            Milestone::Reclaimed | Milestone::Resumed | Milestone::DiskDone(_) => {}
        }
        laps.lap(lap);
    });
    // Set once the node exists. The replicas' callbacks need it earlier, for example to reroute cross-shard
    // commands.
    let node_cell = Rc::<OnceCell<Weak<Node>>>::default();
    let place = node_cell.clone();
    let rerouted = move |shard: usize| -> Rc<dyn Fn(Rerouted)> {
        let node = place.clone();
        Rc::new(move |rerouted| {
            if let Some(node) = node.get().and_then(Weak::upgrade) {
                spawn_local(quorate_txn::execute_rerouted(node.gateway.clone(), shard, rerouted));
            }
        })
    };
    memory::watch_host(&env.memory, &process, config.clone());
    let options = Options {
        executor: executor.clone(),
        on_rerouted: rerouted(0),
        on_metadata: maintenance::chain_settings_callback(
            standby_clients::chain_settings_callback(
                settings_callback(config.clone(), cluster.clone()),
                node_cell.clone(),
            ),
            node_cell.clone(),
        ),
        on_state: {
            let node = node_cell.clone();
            Rc::new(move |log, keyspace| {
                if let Some(node) = node.get().and_then(Weak::upgrade) {
                    node.search.indexer.observe(log, keyspace);
                }
            })
        },
        on_users: Rc::new(move |users| follows.set_users(users)),
        on_leader: announcer(config.clone(), cluster.clone(), channels.clone(), node_cell.clone()),
        on_milestone: on_lap,
        on_reports: crate::stats::jobs::callback(node_cell.clone()),
        tracer: process.tracer.clone(),
        event_sink: event_sink(channels.clone(), tracking.clone()),
        retained: Rc::default(),
        memory: memory::memory_probe(&process, config.clone(), env.memory.clone(), cluster.clone()),
        pending_bytes_max: config.pending_writes_max(),
        snapshot_log_bytes: config.snapshot_log_size(),
        log_keep_bytes: config.log_keep_size(),
        follower_log_max: config.follower_log_max(),
        limits: {
            let (config, shards) = (config.clone(), Rc::downgrade(&shards));
            Rc::new(move || {
                let logs = shards.upgrade().map_or(1, |shards| shards.running().len().max(1));
                LiveLimits {
                    history_keep: config.history_keep(),
                    history_bytes_max: config.history_memory_max() / logs,
                    backlog_bytes_max: config.region_backlog_max(),
                    has_backups: !config.backup_to().is_empty(),
                    // One thread replays all logs.
                    replay_time_max: config.replay_time_max() / logs as u32,
                }
            })
        },
    };
    let of_shard =
        |shard| Options { on_rerouted: rerouted(shard), ..options_of(shard, options.clone(), &shards) };
    let options = of_shard(0);
    let consensus = cluster.consensus().clone();
    let (replica, runner) = on_executor(&*executor, move || Replica::new(consensus, feed, options)).await?;
    let mut driver = spawn_local(runner.run());
    shards.add(replica.clone());
    spawn_local(cluster.clone().watch_disk(env.disk.clone(), config.clone()));
    let network = env.net.clone();
    let node = Node::new(
        replica.clone(),
        cluster.clone(),
        config.clone(),
        process,
        network,
        stats,
        channels,
        tracking,
        connections,
        access.clone(),
        origins,
        shards.clone(),
        txn_state,
        RegionService::new(env.random.clone()),
    );
    let weak = Rc::downgrade(&node);
    let _first = node_cell.set(weak.clone());
    access.on_change(move |before, now| {
        if let Some(node) = weak.upgrade() {
            node.users_changed(before, now);
        }
    });
    let main = async {
        let identity = cluster.consensus().identity();
        if identity.is_founder() && identity.timeline().peers.is_empty() {
            let (env, replica, config) = (env.clone(), replica.clone(), config.clone());
            let bootstrap = async move { bootstrap_cluster(&env, &replica, &config).await };
            // The operator must reach a node that restarts without its majority.
            match identity.is_new() || cluster.view().voters == [identity.node_id()] {
                true => bootstrap.await,
                false => drop(spawn_local(bootstrap)),
            }
        }
        if let Some(warning) = separate_database_warning(&node) {
            tracing::warn!("{warning}");
        }
        let sockets = open_listeners(&env, &config, listen).await?;
        tracing::info!(%listen, "ready for clients");
        spawn_local(run_cron(node.clone()));
        spawn_local(isolation::watch(node.clone()));
        spawn_local(standby_clients::record(node.clone()));
        spawn_local(limit_clients(node.clone()));
        spawn_local(run_cleanup(node.clone()));
        spawn_local(scrubber::run(node.clone()));
        spawn_local(crate::node::defrag::run(node.clone()));
        spawn_local(comparison::run(node.clone()));
        let ready = spawn_local(become_ready(node.clone(), on_ready));
        // A probe without the password gets NOAUTH and cannot see LOADING. Like Redis, an empty cluster is
        // ready when it first answers.
        if identity.is_founder() && identity.is_new() && !node.access.users().allows_anonymous() {
            let _ = quorate_env::timeout(FIRST_START_TIMEOUT, ready).await;
        }
        // Dropping the set ends the accept tasks and closes their ports.
        let mut accepting = JoinSet::new();
        for (listener, socket) in sockets {
            accepting.spawn_local(accept(node.clone(), listener, socket));
        }
        while accepting.join_next().await.is_some() {}
        Ok(())
    };
    let stopping = async {
        let was_signalled = tokio::select! {
            biased;
            () = &mut stop => true,
            () = node.shutdown_requested() => false,
        };
        cluster.set_stopping();
        advertising::withdraw(&node).await;
        tokio::select! {
            biased;
            () = maintenance::drain_clients(&node) => {}
            () = &mut stop, if !was_signalled => {}
        }
        // Existing and new clients are still served during the leadership transfer.
        maintenance::transfer_leadership(&node).await;
        if shards.all().iter().any(Replica::starts_slowly) {
            tracing::info!("writing a snapshot, so that the next start is quick");
            let _ = quorate_env::timeout(SNAPSHOT_TIMEOUT, write_snapshot(&node)).await;
        }
    };
    let result = tokio::select! {
        biased;
        ended = &mut driver => match ended {
            Ok(result) => result.and(Err(io::Error::other(why_stopped(&cluster)))),
            Err(panic) => Err(io::Error::other(format!("the replica task failed: {panic}"))),
        },
        ended =
            shards.keep_open(&cluster, of_shard) => ended.and(Err(io::Error::other(why_stopped(&cluster)))),
        result = main => result,
        () = stopping => Ok(()),
        fenced = cluster.fenced() => Err(io::Error::other(fenced)),
        removed = cluster.removed() => Err(io::Error::new(io::ErrorKind::PermissionDenied, removed)),
    };
    if result.is_ok() {
        tracing::info!("stopping");
        for connection in
            node.clients().iter().filter(|connection| connection.blocking.blocked.get().is_none())
        {
            connection.unblock(node.replica_of(connection), UnblockReason::Shutdown);
        }
        join_all(shards.all().iter().map(|shard| shard.release_all(UNBLOCK_TIMEOUT))).await;
        // Stop Raft before the replicas, which must still consume what it hands over.
        let closed = shards.opened()[shards.running().len()..].iter().map(|log| log.consensus().clone());
        for shard in closed.chain(cluster.groups().into_iter().rev()) {
            shard.stop().await;
        }
    }
    for connection in node.clients() {
        connection.close();
    }
    let _ = quorate_env::timeout(CLOSE_TIMEOUT, async {
        while node.connected() > 0 {
            clock::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    driver.abort();
    result
}

/// The replica options of a shard. Sessions use the settings and users of shard 0 only.
fn options_of(shard: usize, mut options: Options, shards: &Rc<Shards>) -> Options {
    if shard != 0 {
        options = Options {
            on_metadata: Rc::new(|_| ()),
            on_users: Rc::new(|_| ()),
            on_leader: Rc::new(|_| ()),
            ..options
        };
    }
    let (follow, memory) = (options.on_metadata, options.memory);
    let (weak, asked) = (Rc::downgrade(shards), Rc::downgrade(shards));
    options.on_metadata = Rc::new(move |directory| {
        follow(directory);
        if let Some(shards) = weak.upgrade() {
            shards.on_settings_changed(shard, directory);
            if shard == 0 {
                shards.follow_table(directory);
            }
        }
    });
    let (follow, weak) = (options.on_users, Rc::downgrade(shards));
    options.on_users = Rc::new(move |users| {
        follow(users);
        if let Some(shards) = weak.upgrade() {
            shards.on_users_changed();
        }
    });
    options.memory = Rc::new(move || match memory() {
        memory if memory.over() == 0 => memory,
        memory => Memory {
            elsewhere: asked.upgrade().map_or(0, |shards| shards.evictable_in_others(shard)),
            ..memory
        },
    });
    options
}

/// Catches up with the log, and completes the startup steps that must precede the first client command.
async fn become_ready(node: Rc<Node>, on_ready: OnReady) {
    node.shards.catch_up(|log| node.lacks_quorum(log)).await;
    if !node.is_witness {
        quorate_txn::spawn_tasks(&node.gateway);
        quorate_rebalance::spawn_tasks(&node.gateway, node.origins.is_some());
        crate::search::spawn_tasks(&node);
    }
    // A new cluster creates all its shards before it serves the first client.
    let identity = node.replica.consensus().identity();
    let is_new = identity.is_founder()
        && identity.is_new()
        && node.replica.with_keyspace(|k| k.keys() == 0 && k.level().supports_shards);
    while is_new && node.slots_to_move() > 0 {
        clock::sleep(Duration::from_millis(5)).await;
    }
    node.forget_replay();
    node.access.caught_up();
    if !node.is_witness {
        reconcile_settings(&node).await;
        crate::dispatch::admission::publish(&node).await;
        publish_tls_address(&node).await;
        send_writes(&node).await;
        spawn_local(regions::run(node.clone()));
    }
    node.end_loading();
    tracing::info!("caught up");
    node.cluster.set_serving();
    spawn_local(advertising::resume(node.clone()));
    on_ready(&node);
}

/// Warns while a node with the configuration file of a Redis Cluster is the only member. The first node of a
/// cluster has the same settings, so it cannot refuse to start.
fn separate_database_warning(node: &Node) -> Option<String> {
    (node.config.is_unjoined_redis_cluster() && node.cluster.view().members.len() <= 1).then(|| {
        "the configuration is that of a Redis Cluster node, but has no `join`: this node is a separate \
         database with all 16384 slots. Start every node but the first with --join and an empty data \
         directory"
            .to_owned()
    })
}

/// Warns while a restored cluster waits for its keys.
fn pending_keys_warning(node: &Node) -> Option<String> {
    let progress =
        node.replica.with_keyspace(|k| k.metadata().get(quorate_keyspace::PENDING_KEYS_SETTING).cloned())?;
    Some(format!(
        "the restore is not complete: load the file of --keys-to with redis-cli --pipe. To serve without the \
         missing keys, run QUORATE LOAD {} ABANDON",
        String::from_utf8_lossy(&progress)
    ))
}

fn why_stopped(cluster: &Cluster) -> String {
    let consensus = cluster.consensus();
    consensus.log().failed().or_else(|| consensus.failure()).unwrap_or_else(|| "Raft has stopped".to_owned())
}

/// Returns the callback that applies the cluster-wide parameters when the replicated settings change.
fn settings_callback(config: Config, cluster: Cluster) -> OnMetadata {
    Rc::new(move |directory| {
        let logs = 1 + directory
            .keys()
            .filter(|name| name.starts_with(quorate_keyspace::INITIAL_VOTERS_PREFIX))
            .count();
        for parameter in PARAMETERS.iter().filter(|p| p.scope == Scope::Cluster) {
            let value = directory.get(&format!("config.{}", parameter.name));
            // Existing logs are merged only on request.
            let implied = (parameter.name == "shard-logs" && logs > 1).then_some("separate".into());
            let value = value.map(|v| String::from_utf8_lossy(v)).or(implied);
            if let Err(why) = config.apply_cluster(parameter.name, value.as_deref()) {
                tracing::warn!("this node cannot apply a cluster-wide parameter: {why}");
            }
        }
        cluster.set_appendfsync(config.appendfsync());
        cluster.set_replication_factor(config.replication_factor());
        cluster.set_shard_count(logs);
        cluster.set_lacks_keys(directory.contains_key(quorate_keyspace::PENDING_KEYS_SETTING));
        cluster.set_upgrade_after(config.upgrade_after());
        cluster.set_placement_prefs(PlacementPrefs {
            drained: directory
                .keys()
                .filter_map(|name| name.strip_prefix(DRAINED_PREFIX)?.parse().ok())
                .collect(),
            leader_zone: config.leader_zone().to_string(),
            replace_after: config.replace_after(),
            shards: if config.groups() > 0 { config.groups() + 1 } else { config.shards() },
            placement: directory
                .get(PLACEMENT_SETTING)
                .and_then(|plan| ReplicaPlacement::parse(plan, cluster.consensus().identity().cluster())),
        });
    })
}

/// The socket options of client listeners. `tcp-keepalive` may change at run time.
fn listening(config: &Config) -> ListenOptions {
    let (backlog, config) = (config.tcp_backlog(), config.clone());
    ListenOptions { backlog, keepalive: Arc::new(move || Keepalive::after(config.tcp_keepalive())) }
}

/// A listener, with its path if it is a Unix socket.
type ClientListener = (Box<dyn Listener>, Option<String>);

/// Opens all client listeners: TCP, TLS and the Unix socket.
async fn open_listeners(env: &Env, config: &Config, listen: SocketAddr) -> io::Result<Vec<ClientListener>> {
    let mut sockets: Vec<ClientListener> = Vec::new();
    let addresses = [(listen.ip(), false)].into_iter().chain(config.more_addresses());
    for (address, is_optional) in addresses {
        for (port, encrypts) in [(listen.port(), false), (config.tls_port(), true)] {
            let addr = SocketAddr::new(address, port);
            let opened = match (port, encrypts) {
                (0, _) => continue,
                (_, false) => env.net.listen_with(addr, listening(config)).await,
                (_, true) => env.net.listen_tls(addr, listening(config)).await,
            };
            match opened {
                Ok(listener) => sockets.push((listener, None)),
                Err(error) if is_optional => tracing::info!("not listening on {addr}: {error}"),
                Err(error) => return Err(error),
            }
        }
    }
    let path = config.unixsocket();
    if !path.is_empty() {
        let socket = env.net.listen_unix(Path::new(&*path), config.unixsocketperm(), config.tcp_backlog());
        sockets.push((socket.await?, Some(path.to_string())));
    }
    Ok(sockets)
}

async fn accept(node: Rc<Node>, mut listener: Box<dyn Listener>, socket: Option<String>) {
    // Redis reports the path as both the local and the remote address.
    let socket = socket.map(|path| format!("{path}:0"));
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                if let Some(refusal) = refusal(&node, from.ip().is_loopback() || socket.is_some()) {
                    spawn_local(async move {
                        let mut stream = stream;
                        let _ = stream.write_all(refusal.as_bytes()).await;
                        let _ = stream.shutdown().await;
                    });
                    continue;
                }
                let (from, local) = match &socket {
                    Some(path) => (path.clone(), path.clone()),
                    None => {
                        (from.to_string(), listener.local_addr().map(|a| a.to_string()).unwrap_or_default())
                    }
                };
                let secured = stream.tls_peer().cloned();
                spawn_local(Session::new(stream, node.clone(), from, local, secured).run());
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a client");
                clock::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// The error reply that rejects a new connection, if `maxclients` or `protected-mode` does.
#[must_use]
pub fn refusal(node: &Node, is_local: bool) -> Option<&'static str> {
    if !node.accepts_client() {
        return Some("-ERR max number of clients reached\r\n");
    }
    protected_mode_error(node, is_local)
}

/// Background task: enforces `maxmemory-clients` as soon as it is exceeded, and once per second to catch
/// small changes.
async fn limit_clients(node: Rc<Node>) {
    loop {
        let exceeded = quorate_env::timeout(Duration::from_secs(1), node.client_memory.exceeded()).await;
        if exceeded.is_ok() || !node.is_cron_paused.get() {
            node.evict_clients();
        }
    }
}

/// Background task: frees the state of disconnected clients in short steps.
async fn run_cleanup(node: Rc<Node>) {
    tokio::join!(node.channels.run_cleanup(), node.channels.quota.run_cleanup());
}

/// Ends the commands that have blocked on keys of several logs, once there is only one. They would need locks
/// to be served.
fn unblock_after_close(node: &Node) {
    if node.shards.is_multi_shard() || node.shards.opened().len() == 1 {
        return;
    }
    for connection in node.clients() {
        let blocking = &connection.blocking;
        if blocking.is_waiting.get() && blocking.may_block.get() && !connection.in_flight.is_empty() {
            connection.unblock(&node.replica, UnblockReason::Shutdown);
        }
    }
}

/// Background task, like `serverCron` in Redis: once per second it samples rates, checks the log size, and
/// times out clients.
async fn run_cron(node: Rc<Node>) {
    let mut last = node.totals();
    loop {
        clock::tick(Duration::from_secs(1)).await;
        let now = node.totals();
        node.shards.sample();
        node.shards.progress(node.config.shards(), node.slots_to_move());
        node.cluster.set_process_warning("pinned keys", node.shards.warning());
        node.cluster.set_process_warning("join", separate_database_warning(&node));
        node.cluster.set_process_warning("restore", pending_keys_warning(&node));
        node.cluster.set_process_warning("memory", node.full_reader_warning());
        let failure = node.shards.all().iter().find_map(Replica::snapshot_failure);
        node.cluster.set_process_warning(
            "snapshot",
            failure.map(|why| format!("the last snapshot has failed, and the log grows: {why}")),
        );
        let log_bytes = node.config.snapshot_log_size().saturating_add(node.config.log_keep_size());
        // While writes are refused, the shards have no other reason to write a snapshot.
        let most = if node.cluster.is_out_of_space() { node.config.segment_size() } else { log_bytes };
        node.shards.limit_log_size(most.saturating_mul(2));
        let c = &node.counters;
        c.ops_per_second.set(now.commands.saturating_sub(last.commands));
        c.bytes_in_per_second.set(now.bytes_in.saturating_sub(last.bytes_in));
        c.bytes_out_per_second.set(now.bytes_out.saturating_sub(last.bytes_out));
        node.sampler.adapt(c.ops_per_second.get());
        node.stats.hot_keys.stop_if_due();
        last = now;
        unblock_after_close(&node);
        maintenance::send_due_notices(&node);
        if !node.is_cron_paused.get() {
            node.clients_cron();
        }
    }
}
