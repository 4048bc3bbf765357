//! MONITOR. It shows the commands of this node's clients only (R18).

use quorate_keyspace::{CommandError, Reply};

use super::{CommandResult, Cx};

pub(super) fn monitor(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    if cx.connection.queued.get().is_some() {
        return Err(CommandError::fixed("ERR MONITOR isn't allowed within a transaction"));
    }
    cx.node.stats.monitors.add(cx.connection);
    reply.ok();
    Ok(())
}
