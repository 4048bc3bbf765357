//! What a proxy says on behalf of its clients. No user needs a right to it.

use std::time::Duration;

use quorate_env::{clock, timeout};
use quorate_keyspace::{CommandError, Keyspace, Reply};

use super::table::Task;
use super::{Answer, Cx, text};
use crate::across::barrier;
use crate::connection::Connection;
use crate::dispatch::{LOADING, NOAUTH, WITNESS};
use crate::node::Node;
use crate::serve::protection;

/// How long a node may take to come to a position, and how often that is looked at.
const PATIENCE: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_millis(1);

fn check_serving(node: &Node) -> Answer {
    match node.is_ready() {
        _ if node.is_witness => Err(WITNESS),
        true => Ok(()),
        false => Err(LOADING),
    }
}

/// `QUORATE VIA LOCAL|REMOTE`: the client of this connection is on the proxy's machine, or on another one. It has nothing of what the proxy's
/// address or certificate would give it. The reply: the cluster, the node, its start, whether the client is logged in, and whether
/// the node accepts only clients with a certificate.
pub(super) fn via(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Answer {
    let (node, c) = (&cx.node, &cx.connection);
    // Later it would keep what it listens to, under a user that it has not proven to be.
    if c.commands.get() > 0 {
        return Err(CommandError::fixed("ERR QUORATE VIA is the first command of a connection"));
    }
    match &*text(args[2]).to_ascii_lowercase() {
        "local" => {}
        "remote" => c.is_remote.set(true),
        _ => return Err(CommandError::fixed("ERR usage: QUORATE VIA LOCAL|REMOTE")),
    }
    check_serving(node)?;
    if let Some(refusal) = protection(node, c.is_local()) {
        c.quit.set(true);
        return Err(CommandError::new(refusal[1..].trim_end().to_owned()));
    }
    c.log_out(node.lets_anyone_in());
    c.redirects.set(false);
    c.is_proxied.set(true);
    reply.array(5);
    reply.simple(&node.cluster_number());
    reply.int(node.cluster.node_id() as i64);
    reply.int(node.replica.consensus().identity().start() as i64);
    reply.int(c.authenticated.get().into());
    reply.int(node.config.requires_client_certificates().into());
    Ok(())
}

/// `QUORATE POSITION [position | NOW]`: the last entry of each shard that this node has applied, once it is as far as another node has said,
/// or has all that is committed.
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

async fn reach(node: &Node, connection: &Connection, args: &[Vec<u8>]) -> Answer {
    const USAGE: CommandError = CommandError::fixed("ERR usage: QUORATE POSITION [position | NOW]");
    const BEHIND: CommandError = CommandError::fixed("TRYAGAIN this node is behind");
    check_serving(node)?;
    if !connection.authenticated.get() && node.requires_password() {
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
        // Asking has the leader tell of its commits at once.
        while !wanted.as_ref().is_some_and(is_there) {
            let count = node.shards.all().len();
            barrier(node, 0..count).await?;
            if count == node.logs_to_save() {
                break;
            }
            clock::sleep(LOOK).await;
        }
        connection.written.set(node.replica.with_keyspace(Keyspace::index));
        Ok(())
    };
    timeout(PATIENCE, reaching).await.map_err(|_| BEHIND)?
}
