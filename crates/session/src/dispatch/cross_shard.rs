//! Starts commands that touch several shards.

use std::rc::Rc;

use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::{Command, Handler};
use quorate_replica::Client as _;
use quorate_txn::execute_batch;
use tokio::task::spawn_local;

use crate::commands::all_shards;
use crate::connection::Connection;
use crate::node::Node;

/// Starts a command that touches several shards. The caller has called [`Connection::begin_exclusive`].
pub(crate) fn command(
    node: Rc<Node>,
    connection: Rc<Connection>,
    command: &'static Command,
    args: &[&[u8]],
    is_read_only_script: bool,
) {
    if all_shards::handles(command) {
        spawn_local(all_shards::execute(
            node,
            connection,
            command,
            args.iter().map(|arg| arg.to_vec()).collect(),
        ));
        return;
    }
    let is_read =
        is_read_only_script || matches!(command.handler, Handler::Read(_) | Handler::ReadOrBlock { .. });
    let mut batch = BatchBuilder::new();
    batch.command_by(connection.user(), connection.db.get(), args);
    execute_batch(node.gateway.clone(), connection, batch, is_read && !command.may_block(args));
}
