//! Node startup: opens the data directory, joins or bootstraps a cluster, recovers the log and starts Raft.
//!
//! - `data_directory`: checks against lost and copied data directories.
//! - `bootstrap`: decides whether `--bootstrap` may create the cluster.

pub(crate) mod bootstrap;
pub(crate) mod data_directory;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Env, Listener, LocalBoxFuture, clock};
use quorate_keyspace::level::behaviour;
use quorate_log::{Durability, Log, Options as LogOptions};
use quorate_replica::recovery::contradicted::{RefusedStart, refuse_start};
use quorate_replica::recovery::repair::Repair;
use quorate_replica::recovery::{full_disk, unfinished};
use quorate_replica::{
    Admin, Consensus, DiscardOrder, EmptyNode, Identity, LogDoubts, Member, NodeId, Outcome, RaftArgs,
    ReplicaFeed, Role, Secret, Timing, serve_empty,
};

use crate::config::Config;
use crate::health::Removed;
use crate::membership::Cluster;
use crate::regions::Regions;
use crate::timelines::Timelines;
use crate::timelines::startup::StartingNode;
use bootstrap::Bootstrap;
use data_directory::BootstrapMode;

/// How long a node waits between attempts to join.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long a node without a region waits for the timelines of silent members. It asks again while a
/// restarted voter may not vote yet.
const TIMELINE_WAIT_MAX: Duration = Duration::from_millis(100);

/// The startup options of a node.
#[derive(Debug, Clone)]
pub struct StartArgs {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The listen address of the cluster bus.
    pub bus: SocketAddr,
    /// This node's announced addresses, role and zone. Startup fills in the incarnation.
    pub member: Member,
    /// Which values of `member` were not given.
    pub keep: Keep,
    /// The bus addresses of nodes to join. If empty, a new data directory bootstraps a cluster. An existing
    /// member uses them for peer discovery.
    pub join: Vec<String>,
    /// Whether an empty data directory may bootstrap a cluster.
    pub bootstrap_mode: BootstrapMode,
    /// The operator confirms that the data directory was moved here and that the original will never run
    /// again.
    pub moved: bool,
    /// The cluster secret. If `None`, it is read from the data directory, or generated at bootstrap.
    pub secret: Option<Secret>,
    /// The requested node ID, or `None` for the next free one.
    pub node_id: Option<NodeId>,
    /// The Raft timing parameters.
    pub timing: Timing,
    /// Size of a log segment, bytes.
    pub segment_bytes: u64,
    /// The newest cluster version that this node supports. Only upgrade tests set it lower than the binary's.
    pub newest: u16,
    /// The parameters, of which startup uses those of regions.
    pub config: Config,
}

/// The values that an existing member keeps from its membership record, because the operator did not set
/// them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Keep {
    /// Its role.
    pub role: bool,
    /// Its zone.
    pub zone: bool,
}

/// Starts a node. The current tokio runtime becomes its Raft runtime.
pub fn start(env: Env, args: StartArgs) -> LocalBoxFuture<'static, io::Result<(Cluster, ReplicaFeed)>> {
    Box::pin(start_node(env, args))
}

async fn start_node(env: Env, mut args: StartArgs) -> io::Result<(Cluster, ReplicaFeed)> {
    let discard_orders =
        DiscardOrder::parse_all(&args.config.discard_requests()).map_err(io::Error::other)?;
    data_directory::check_existing(&env, &args)?;
    if args.member.role == Role::Witness
        && (args.join.is_empty() || args.bootstrap_mode == BootstrapMode::Bootstrap)
        && !Identity::is_member(&env, &args.data_dir)?
    {
        return Err(io::Error::other(
            "a witness cannot create a cluster: start a node with role data first, and pass its address to \
             --join",
        ));
    }
    data_directory::check_identity_exists(&env, &args.data_dir)?;
    env.disk.create_dir(&args.data_dir)?;
    env.disk.lock(&args.data_dir)?;
    unfinished::check_none(&env, &args.data_dir)?;
    args.segment_bytes = full_disk::make_room(&env, &args.data_dir, args.segment_bytes).await?;
    let identity = Identity::open(&env, &args.data_dir)?;
    identity.set_max_level(args.newest);
    let stays_witness = args.keep.role && identity.node_id() != 0 && identity.is_witness();
    let role = if stays_witness { Role::Witness } else { args.member.role };
    identity.set_witness(role == Role::Witness)?;
    let member = Member { incarnation: identity.incarnation(), role, ..args.member.clone() };
    let secret = secret(&env, &identity, &args)?;
    let listen = || env.net.listen_nodes(args.bus, quorate_replica::listening());
    let mut early = None;
    if identity.node_id() == 0
        && matches!(args.bootstrap_mode, BootstrapMode::Guarded | BootstrapMode::Bootstrap)
    {
        let bus = early.insert(listen().await?);
        if args.join.is_empty() {
            data_directory::check_address(&mut **bus, &args).await?;
        }
    }
    let bootstraps_cluster =
        join_or_bootstrap(&env, &identity, &secret, &args, &member, early.as_mut()).await?;
    data_directory::check_not_copied(&env, &identity, &args, &member)?;
    check_history(&env, &identity, &secret, &args).await?;
    let timelines = Timelines::new(member.bus.clone(), args.join.clone());
    let starting = StartingNode { env: &env, identity: &identity, secret: &secret, timelines: &timelines };
    let wait = TIMELINE_WAIT_MAX.min(args.timing.election.0 / 4);
    starting.follow(member.region.is_empty().then_some(wait)).await?;
    let mut repair = Repair::new(&env, &identity, &secret, args.bus, &args.join);
    let (log, doubts) = tokio::select! {
        biased;
        opened = open_log(&mut repair, &args, &identity) => opened?,
        fenced = starting.fenced() => return Err(fenced),
    };
    let bus = match early.or(repair.into_listener()) {
        Some(bus) => bus,
        None => listen().await?,
    };
    log.set_direct_io(args.config.log_direct_io());
    let cluster = Cluster::new(Regions::new(env.clone(), args.config), timelines);
    let start = RaftArgs {
        env,
        dir: args.data_dir.join("snapshots"),
        log: log.clone(),
        identity: identity.clone(),
        secret,
        timing: args.timing,
        bus,
        doubts,
        discard_orders,
    };
    let (consensus, feed) = Consensus::start(start, cluster.handler()).await?;
    cluster.attach(consensus.clone());
    // The previous run may have ended before it had deleted them.
    consensus.drop_closed_shards().await?;
    cluster.spawn_region_tasks();
    tokio::spawn(cluster.clone().follow_timelines());
    if bootstraps_cluster && !identity.is_initialized() {
        consensus.bootstrap(member.clone()).await?;
    }
    identity.mark_initialized()?;
    tokio::spawn(cluster.clone().maintain_membership());
    tokio::spawn(cluster.clone().run_failure_detector());
    tokio::spawn(consensus.discover_peers(member.bus.clone(), args.join));
    tokio::spawn(readdress(cluster.clone(), member, args.keep));
    tokio::spawn(sync_every_second(log));
    Ok((cluster, feed))
}

/// Refuses a data directory whose history contradicts that of the cluster.
async fn check_history(
    env: &Env,
    identity: &Arc<Identity>,
    secret: &Secret,
    args: &StartArgs,
) -> io::Result<()> {
    match refuse_start(env, identity, secret, &args.join).await {
        None => Ok(()),
        Some(RefusedStart { error, is_removed: false }) => Err(error),
        // With `--rejoin`, a removed node sets its data aside and joins again.
        Some(RefusedStart { error, is_removed: true }) => {
            tracing::error!("{error}");
            Err(io::Error::new(io::ErrorKind::PermissionDenied, Removed(identity.node_id())))
        }
    }
}

/// Determines the secret of the cluster that the data directory belongs to or is about to join.
fn secret(env: &Env, identity: &Identity, args: &StartArgs) -> io::Result<Secret> {
    let refused = |why: String| io::Error::new(io::ErrorKind::PermissionDenied, why);
    let (dir, is_member) = (&args.data_dir, identity.node_id() != 0);
    let file = Secret::path(dir);
    let secret = match (args.secret.clone(), Secret::stored_in(env, dir)?) {
        // Around a rotation the option may name the previous or the next secret. The data directory decides.
        (Some(given), Some(stored)) if identity.knows_secret(&given) && identity.matches_secret(&stored) => {
            stored
        }
        (Some(given), Some(stored)) if is_member && given != stored && !identity.matches_secret(&given) => {
            return Err(refused(format!(
                "the file given with --cluster-secret-file holds another secret than {}: this node is \
                 already a member and does not need the option. If you are replacing the secret of the whole \
                 cluster, remove {} first",
                file.display(),
                file.display()
            )));
        }
        (Some(given), _) => given,
        (None, Some(stored)) if identity.matches_secret(&stored) => stored,
        (None, Some(_)) => {
            let text =
                format!("{} is not what was written there. {}", file.display(), Secret::repair_advice(dir));
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        (None, None) if is_member => {
            return Err(refused(format!("{} is missing. {}", file.display(), Secret::repair_advice(dir))));
        }
        (None, None) if !args.join.is_empty() => {
            return Err(refused(
                "a node that joins needs the secret of the cluster: copy the file cluster-secret from the \
                 data directory of a member, and pass the copy with --cluster-secret-file"
                    .to_owned(),
            ));
        }
        (None, None) => Secret::generate(&*env.random),
    };
    if is_member {
        identity.store_secret(&secret)?;
    }
    Ok(secret)
}

/// Joins or creates a cluster unless the data directory already belongs to one. Returns true if this node
/// bootstraps the cluster, now or in an earlier start.
async fn join_or_bootstrap(
    env: &Env,
    identity: &Arc<Identity>,
    secret: &Secret,
    args: &StartArgs,
    member: &Member,
    bus: Option<&mut Box<dyn Listener>>,
) -> io::Result<bool> {
    if identity.node_id() != 0 {
        if let Some(wanted) = args.node_id.filter(|id| *id != identity.node_id()) {
            let text = format!(
                "the data directory {} belongs to node {}, not to node {wanted}: use another --data-dir or \
                 --node-id",
                args.data_dir.display(),
                identity.node_id()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        return Ok(identity.is_founder());
    }
    let bootstrap = Bootstrap::new();
    let joining = join(env, identity, secret, args, member, &bootstrap);
    let joined = match bus {
        _ if args.join.is_empty() => None,
        None => joining.await?,
        Some(bus) => {
            let own = EmptyNode {
                bus: member.bus.clone(),
                bootstraps: args.bootstrap_mode == BootstrapMode::Bootstrap,
            };
            tokio::select! {
                biased;
                never = serve_empty(&mut **bus, secret, &own, || bootstrap.note_member()) => match never {},
                joined = joining => joined?,
            }
        }
    };
    let Some((id, cluster)) = joined else {
        let id = args.node_id.unwrap_or(1);
        identity.store_secret(secret)?;
        identity.adopt(id, env.random.next_u64() | 1, true)?;
        tracing::info!(node = id, "founding a cluster");
        return Ok(true);
    };
    identity.store_secret(secret)?;
    identity.adopt(id, cluster, false)?;
    tracing::info!(node = id, "joined the cluster");
    Ok(false)
}

/// Asks each node in turn until one accepts this node. Returns `None` if no cluster exists yet and this node
/// must bootstrap it.
async fn join(
    env: &Env,
    identity: &Arc<Identity>,
    secret: &Secret,
    args: &StartArgs,
    member: &Member,
    bootstrap: &Bootstrap,
) -> io::Result<Option<(NodeId, u64)>> {
    let mut last_round = Vec::new();
    loop {
        let mut round = Vec::new();
        let mut log_once = |text: String| {
            if !last_round.contains(&text) && !round.contains(&text) {
                tracing::info!("{text}");
            }
            round.push(text);
        };
        if args.bootstrap_mode == BootstrapMode::Bootstrap {
            match bootstrap.check(env, secret, args).await {
                Ok(()) => return Ok(None),
                Err(why) => log_once(format!("not creating a cluster: {why}")),
            }
        }
        let mut targets = args.join.clone();
        while let Some(target) = targets.pop() {
            let (wanted, pace) = (args.node_id.unwrap_or(0), args.timing.shared());
            let asked = Consensus::ask_to_join(env, identity, secret, &target, wanted, member.clone(), pace);
            match asked.await {
                Ok(Outcome::Joined { id, cluster }) => return Ok(Some((id, cluster))),
                Ok(Outcome::NotLeader(Some((_, leader)))) if leader.bus != target => targets.push(leader.bus),
                Ok(Outcome::NotLeader(_)) => {
                    log_once(format!("{target} does not know a leader yet; trying again"))
                }
                Ok(Outcome::Failed(why)) => log_once(format!("{why}; trying again")),
                Ok(Outcome::Refused(why)) => {
                    return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
                }
                Ok(other) => log_once(format!("{target} answered {other:?}; trying again")),
                Err(e) => log_once(format!("cannot join through {target} yet ({e}); trying again")),
            }
        }
        last_round = round;
        clock::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Opens the log, refuses one that is missing or beyond repair, and reports whether acknowledged entries may
/// have been lost (R6).
async fn open_log(
    repair: &mut Repair,
    args: &StartArgs,
    identity: &Identity,
) -> io::Result<(Log, LogDoubts)> {
    let options = LogOptions {
        segment_bytes: args.segment_bytes,
        durability: Durability::Always,
        ..LogOptions::default()
    };
    let (log, recovery) = repair.open_log(options).await?;
    if recovery.torn_tail_bytes > 0 {
        tracing::info!(bytes = recovery.torn_tail_bytes, "truncated the unfinished tail of the log");
    }
    if let Some(damage) = recovery.corruption() {
        return Err(data_loss_error(args, &format!("the log is damaged: {damage}")));
    }
    if recovery.fresh && identity.is_initialized() {
        return Err(data_loss_error(
            args,
            &format!(
                "the data directory has an identity and no log in {}",
                args.data_dir.join("log").display()
            ),
        ));
    }
    let doubts = LogDoubts::of(&recovery);
    identity.set_recovery(!doubts.is_trusted(), recovery.last_group_damaged);
    Ok((log, LogDoubts { distrusted: identity.is_distrusted(), ..doubts }))
}

fn data_loss_error(args: &StartArgs, what: &str) -> io::Error {
    let text = format!(
        "{what}. Acknowledged writes may be missing in {}. {}",
        args.data_dir.display(),
        quorate_replica::REPLACE_NODE_ADVICE
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Updates this node's membership record whenever its addresses, role, zone or region differ from it.
async fn readdress(cluster: Cluster, mut member: Member, keep: Keep) {
    let (id, region) = (cluster.node_id(), member.region.clone());
    loop {
        clock::sleep(Duration::from_secs(1)).await;
        let Some(known) = cluster.view().members.remove(&id) else { continue };
        if keep.role {
            member.role = known.role;
        }
        if keep.zone {
            member.zone.clone_from(&known.zone);
        }
        let may_set_region =
            known.region.is_empty() && behaviour(cluster.consensus().level()).supports_regions;
        member.region.clone_from(if may_set_region { &region } else { &known.region });
        let is_ignored = !region.is_empty() && !known.region.is_empty() && region != known.region;
        let warning = || {
            format!(
                "it stays in region {}: to move it to {region}, remove it and join it again",
                known.region
            )
        };
        cluster.set_process_warning("region", is_ignored.then(warning));
        if known != member && known.incarnation == member.incarnation {
            let outcome = cluster.admin(Admin::Readdress(id, member.clone())).await;
            tracing::info!(?outcome, "sent this node's new addresses, role or zone to the cluster");
        }
    }
}

/// Fsyncs the log once per second under `appendfsync everysec` (R8), and its watermark in every mode (R193).
/// Also shrinks the cache of an idle log.
async fn sync_every_second(log: Log) {
    loop {
        clock::sleep(Duration::from_secs(1)).await;
        log.sync_written();
        log.shrink_idle_cache();
    }
}
