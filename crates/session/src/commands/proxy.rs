//! QUORATE VIA and POSITION, which a proxy sends on behalf of its clients. They need no ACL permission.

use std::time::Duration;

use quorate_env::{clock, timeout};
use quorate_keyspace::{CommandError, Keyspace, Reply};
use quorate_txn::read_barrier;

use super::table::Task;
use super::{CommandResult, Cx};
use crate::connection::Connection;
use crate::connection::describe::text;
use crate::dispatch::{LOADING, NOAUTH, WITNESS};
use crate::node::{Node, protected_mode_error};

/// How long a node may take to reach a position.
const POSITION_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

fn check_serving(node: &Node) -> CommandResult {
    match node.is_ready() {
        _ if node.is_witness => Err(WITNESS),
        true => Ok(()),
        false => Err(LOADING),
    }
}

/// `QUORATE VIA LOCAL|REMOTE` declares that the real client is on the proxy's host, or on another one. The
/// connection loses the privileges of the proxy's address and certificate.
///
/// The reply has the cluster ID, the node ID, its start number, whether the client is authenticated, whether
/// the node requires client certificates, and its timeline.
pub(super) fn via(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let (node, c) = (&cx.node, &cx.connection);
    // Later in a connection, the client would keep its subscriptions under a user that it has not
    // authenticated as.
    if c.traffic.commands.get() > 0 {
        return Err(CommandError::fixed("ERR QUORATE VIA is the first command of a connection"));
    }
    match &*text(args[2]).to_ascii_lowercase() {
        "local" => {}
        "remote" => c.peer.is_remote.set(true),
        _ => return Err(CommandError::fixed("ERR usage: QUORATE VIA LOCAL|REMOTE")),
    }
    check_serving(node)?;
    if let Some(refusal) = protected_mode_error(node, c.peer.is_local()) {
        c.quit.set(true);
        return Err(CommandError::new(refusal[1..].trim_end().to_owned()));
    }
    node.reset_login(c);
    c.modes.redirects.set(false);
    c.peer.is_proxied.set(true);
    reply.array(6);
    reply.simple(&node.cluster_number());
    reply.int(node.cluster.node_id() as i64);
    reply.int(node.replica.consensus().identity().start() as i64);
    reply.int(c.auth.authenticated.get().into());
    reply.int(node.config.requires_client_certificates().into());
    reply.int(node.replica.consensus().identity().timeline().term as i64);
    Ok(())
}

/// `QUORATE POSITION [position | NOW]` returns the applied index of each shard. It first waits until this
/// node has reached the given position, or with NOW until it has applied everything that is committed.
pub(super) async fn position(Task { node, connection, args, .. }: Task) {
    let outcome = reach(&node, &connection, &args[2..]).await;
    connection.reply(&mut |reply| match &outcome {
        Ok(()) => reply.simple(&applied(&node).map(|index| index.to_string()).collect::<Vec<_>>().join(",")),
        Err(error) => reply.error(error),
    });
}

fn applied(node: &Node) -> impl ExactSizeIterator<Item = u64> {
    node.shards.all().iter().map(|shard| shard.with_keyspace(Keyspace::index))
}

async fn reach(node: &Node, connection: &Connection, args: &[Vec<u8>]) -> CommandResult {
    const USAGE: CommandError = CommandError::fixed("ERR usage: QUORATE POSITION [position | NOW]");
    const BEHIND: CommandError = CommandError::fixed("TRYAGAIN this node is behind");
    check_serving(node)?;
    if !connection.auth.authenticated.get() && node.requires_password() {
        return Err(NOAUTH);
    }
    let wanted: Option<Vec<u64>> = match args {
        [] => return Ok(()),
        [word] if word.eq_ignore_ascii_case(b"now") => None,
        [position] => {
            Some(text(position).split(',').map(str::parse).collect::<Result<_, _>>().map_err(|_| USAGE)?)
        }
        _ => return Err(USAGE),
    };
    let is_there = |wanted: &Vec<u64>| {
        applied(node).len() >= wanted.len() && applied(node).zip(wanted).all(|(own, its)| own >= *its)
    };
    let reaching = async {
        // The read barrier makes the leader report its commit index immediately.
        while !wanted.as_ref().is_some_and(is_there) {
            let count = node.shards.all().len();
            read_barrier(&node.gateway, 0..count).await?;
            if count == node.backup_shard_count() {
                break;
            }
            clock::sleep(POLL_INTERVAL).await;
        }
        connection.position.written.set(node.replica.with_keyspace(Keyspace::index));
        Ok(())
    };
    timeout(POSITION_TIMEOUT, reaching).await.map_err(|_| BEHIND)?
}
