//! CONFIG. Node parameters change immediately; cluster-wide parameters change through the log (R12).

use std::rc::Rc;

use quorate_cluster::config::Scope;
use quorate_keyspace::Weights;
use quorate_keyspace::command::Command;
use quorate_keyspace::{CommandError, Reply};
use quorate_rebalance::room::{self, LayoutParameters};
use quorate_replica::Transaction;

use super::{CommandResult, Cx, refused_at_exec};
use crate::connection::Connection;
use crate::node::Node;
use crate::settings::changes::note_rewrite;
use crate::settings::{PASSWORD, replicated_command, shown_password};

pub(super) fn get(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let found = cx.node.config.get_matching(&args[2..])?;
    reply.map(found.len());
    for (name, value) in found {
        let value = if name == PASSWORD { shown_password(cx.node).to_owned() } else { value };
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
    Ok(())
}

pub(crate) async fn set(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    // This comes first, because the parameters of the node take effect at once.
    if let Err(error) = check_layout(&node, &args[2..]).await {
        return connection.reply(&mut |r| r.error(&error));
    }
    let changes = match node.config.set_all(&args[2..]) {
        Ok(changes) => changes,
        Err(text) => return connection.reply(&mut |r| r.error(&CommandError::new(text.clone()))),
    };
    // Lowered limits take effect before the next command.
    node.tracking.limit_keys(node.config.tracking_table_max_keys());
    node.evict_clients();
    if changes.iter().any(|change| change.name.starts_with("history-")) {
        for replica in node.shards.all() {
            replica.update_history_limits().await;
        }
    }
    let line = match replicated_command(&node, &changes) {
        Ok(Some(line)) => line,
        Ok(None) => return connection.reply(&mut |r| r.ok()),
        Err(error) => return connection.reply(&mut |r| r.error(&error)),
    };
    let line: Vec<&[u8]> = line.iter().map(Vec::as_slice).collect();
    let answer = node.replica.write_internal_by(connection.auth.user.get(), &line).await;
    connection.position.written.set(node.replica.with_keyspace(|k| k.index()));
    connection.reply(&mut |r| r.raw(&answer));
}

/// Whether this CONFIG SET changes a cluster-wide parameter.
pub(super) fn sets_cluster_parameter(node: &Node, args: &[&[u8]]) -> bool {
    let changes = node.config.check_all(&args[2..]).unwrap_or_default();
    changes.iter().any(|change| change.scope == Scope::Cluster)
}

/// Checks that the nodes have room for the layout that these arguments set, if they change it.
async fn check_layout(node: &Node, args: &[Vec<u8>]) -> Result<(), CommandError> {
    let changes = node.config.check_all(args).map_err(CommandError::new)?;
    let Some(after) = LayoutParameters::changed_by(&node.config, &changes) else { return Ok(()) };
    // A change that is invalid anyway gets that error.
    replicated_command(node, &changes)?;
    room::check_parameters(&node.gateway, after, &changes, &room::sample_bytes(&node.gateway).await)
}

/// CONFIG SET within a transaction. A step runs either on all replicas or on this node alone, so it cannot
/// change both cluster-wide and node parameters.
pub(crate) fn set_within_transaction(
    command: &'static Command,
    node: Rc<Node>,
    connection: Rc<Connection>,
    transaction: &mut Transaction,
    args: &[&[u8]],
) {
    const BOTH: &str = "ERR CONFIG SET failed - within a transaction, parameters of the node and those of \
         the cluster need a CONFIG SET each";
    let refuse = |transaction: &mut Transaction, text: String| {
        let error = CommandError::new(text);
        transaction.local(Box::new(move |reply| reply.error(&error)));
    };
    let changes = match node.config.check_all(&args[2..]) {
        Ok(changes) => changes,
        Err(text) => return refuse(transaction, text),
    };
    let of_node = changes.iter().filter(|change| change.scope == Scope::Node).count();
    let with_room = |line| match LayoutParameters::changed_by(&node.config, &changes) {
        // Nothing can wait for a sample here, so the keys count as evenly distributed.
        Some(after) => {
            room::check_parameters(&node.gateway, after, &changes, &Weights::uniform(0)).map(|()| line)
        }
        None => Ok(line),
    };
    match replicated_command(&node, &changes).and_then(with_room) {
        Err(error) => refuse(transaction, error.text().to_owned()),
        Ok(Some(_)) if of_node > 0 => refuse(transaction, BOTH.to_owned()),
        Ok(Some(line)) => transaction.command(0, &line.iter().map(Vec::as_slice).collect::<Vec<_>>()),
        Ok(None) => {
            let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
            transaction.local(Box::new(move |reply| {
                let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
                if refused_at_exec(command, &node, &connection, &args, reply) {
                    return;
                }
                match node.config.set_all(&args[2..]) {
                    Ok(_) => reply.ok(),
                    Err(text) => reply.error(&CommandError::new(text)),
                }
            }));
        }
    }
}

pub(super) fn resetstat(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    cx.node.reset_stats();
    reply.ok();
    Ok(())
}

/// CONFIG REWRITE: writes the current configuration to the file that the node was started with.
pub(super) async fn rewrite(node: Rc<Node>, connection: Rc<Connection>) {
    const NO_FILE: CommandError = CommandError::fixed(
        "ERR The server is running without a config file: parameters of the cluster are kept in the log, \
         those of the node belong into its --config file",
    );
    let result = match &node.process.config_file {
        Some(file) => (file.rewrite)(node.config.clone(), node.access.users())
            .await
            .map_err(|why| CommandError::new(format!("ERR Rewriting config file: {why}"))),
        None => Err(NO_FILE),
    };
    if result.is_ok() {
        note_rewrite(&node).await;
    }
    connection.reply(&mut |reply| match &result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    });
}
