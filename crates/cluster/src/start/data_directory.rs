//! Safety checks on the data directory before the node joins Raft. They detect an empty directory where a
//! member used to be, and a copy of a member's directory (R5, R91, R92).

use std::io;
use std::path::Path;
use std::time::Duration;

use quorate_env::{Env, Listener};
use quorate_replica::recovery::unsafe_recovery;
use quorate_replica::{Identity, Member, listen_for_members};

use super::StartArgs;

/// How long a node listens for members of an existing cluster before it bootstraps a new one. A leader
/// contacts each member every 30 ms, and retries every 20 ms if the connection fails.
const BOOTSTRAP_GUARD_TIME: Duration = Duration::from_millis(500);

/// What a node with an empty data directory may do. With `--join` it joins, unless this says otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BootstrapMode {
    /// Bootstrap a cluster, unless members of an existing one connect to this address.
    #[default]
    Guarded,
    /// Bootstrap a cluster without that check (`--found`).
    Forced,
    /// Create the cluster if all nodes of `--join` confirm that they have no data, otherwise join.
    Bootstrap,
    /// Only join. The directory still holds the data of a removed member, so the node does not confirm that
    /// it has none.
    Rejoin,
    /// Refuse to start: the directory must already belong to a member (`--existing`).
    Never,
}

fn refused(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

/// Refuses to start a node that needs an existing membership but has none. Runs before anything is written.
pub(crate) fn check_existing(env: &Env, args: &StartArgs) -> io::Result<()> {
    if args.bootstrap_mode == BootstrapMode::Rejoin
        && args.join.is_empty()
        && !Identity::is_member(env, &args.data_dir)?
    {
        return Err(refused(format!(
            "this node was removed from its cluster and has no node to join: give --join, or use another \
             directory than {} to create a new cluster",
            args.data_dir.display()
        )));
    }
    if args.bootstrap_mode != BootstrapMode::Never || Identity::is_member(env, &args.data_dir)? {
        return Ok(());
    }
    Err(refused(format!(
        "{} holds no data of a node, but --existing requires it. Is its disk mounted? If the data is lost, \
         remove the node from its cluster (QUORATE NODE REMOVE) and start it with --join instead of \
         --existing. If no other node has the data, restore a backup",
        args.data_dir.display()
    )))
}

/// Refuses a directory that has data but no identity, because the file was lost or a restore was interrupted.
/// Runs before anything is written.
pub(crate) fn check_identity_exists(env: &Env, dir: &Path) -> io::Result<()> {
    if !Identity::is_missing(env, dir)? {
        return Ok(());
    }
    let data = if !env.disk.list(&dir.join("log"))?.is_empty() {
        "a log"
    } else if env.disk.list(&dir.join("snapshots"))?.iter().any(|name| name.ends_with(".snap")) {
        "a snapshot"
    } else {
        return Ok(());
    };
    Err(refused(format!(
        "{} holds {data} and no identity. If a restore was interrupted, empty the directory and restore \
         again. If the file `identity` was lost, put it back. {}",
        dir.display(),
        quorate_replica::REPLACE_NODE_ADVICE
    )))
}

/// How long a node listens for members before it creates a cluster.
pub(crate) fn bootstrap_guard_time(args: &StartArgs) -> Duration {
    BOOTSTRAP_GUARD_TIME.max(args.timing.election.1 * 3)
}

/// Listens for cluster members that expect a peer at this address. If one connects, the empty directory means
/// lost data, and the node must not bootstrap a second database at the old address.
pub(crate) async fn check_address(bus: &mut dyn Listener, args: &StartArgs) -> io::Result<()> {
    let Some(called) = listen_for_members(bus, bootstrap_guard_time(args)).await? else { return Ok(()) };
    let (node, remove) = match called.to {
        0 => ("one of their nodes".to_owned(), String::new()),
        id => (format!("their node {id}"), format!("run QUORATE NODE REMOVE {id} on one of them and ")),
    };
    let caller = match called.from {
        0 => "a node whose TLS handshake fails".to_owned(),
        id => format!("node {id}"),
    };
    Err(refused(format!(
        "{} is empty, but members of a cluster look for {node} at this address ({caller} connects from {}). \
         Starting would create a second database here, and clients would not find their data. If a disk is \
         not mounted, mount it. If the data is lost, {remove}start this node with --join. To create a new \
         database anyway, start it with --found",
        args.data_dir.display(),
        called.at.ip()
    )))
}

/// Checks that a member's data directory is where it was. Otherwise it is a copy whose original may be
/// running or may have run since, and it does not start without the operator's confirmation (R91).
pub(crate) fn check_not_copied(
    env: &Env,
    identity: &Identity,
    args: &StartArgs,
    member: &Member,
) -> io::Result<()> {
    let file = env.disk.dir_fingerprint(&args.data_dir);
    if !args.moved && identity.looks_copied(&file, &member.bus) {
        let dir = args.data_dir.display();
        // A single-node cluster has no other members to disrupt.
        if unsafe_recovery::inspect(env, &args.data_dir).is_ok_and(|found| found.members.len() == 1) {
            tracing::warn!(
                "{dir} is a copy, and this node has a new address. If the original is also running, they are \
                 now two databases"
            );
        } else {
            return Err(refused(format!(
                "{dir} is a copy: node {} last ran on different files and at another address. The original \
                 may still be running, or may have accepted writes since. {}",
                identity.node_id(),
                identity.copy_advice()
            )));
        }
    }
    identity.record_location(&file, &member.bus)
}
