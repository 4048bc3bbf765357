//! DEBUG: the access check, and the subcommands that concern the node rather than the data.

use std::rc::Rc;

use quorate_cluster::config::DebugAccess;
use quorate_keyspace::{CommandError, Keyspace, Reply};

use super::{CommandResult, Cx, save};
use crate::connection::Connection;
use crate::connection::describe::text;
use crate::node::Node;

/// Whether a client may use DEBUG.
pub(crate) fn is_allowed(node: &Node, connection: &Connection) -> bool {
    match node.config.enable_debug_command() {
        DebugAccess::No => false,
        DebugAccess::Yes => true,
        DebugAccess::Local => connection.peer.is_local(),
    }
}

/// `DEBUG LOG text`
pub(super) fn log(args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    tracing::warn!("DEBUG LOG: {}", text(args[2]));
    reply.ok();
    Ok(())
}

/// `DEBUG PAUSE-CRON 0 | 1`: suspends the once-per-second client maintenance, for tests.
pub(super) fn pause_cron(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    cx.node.is_cron_paused.set(super::admin::number(args[2])? != 0);
    reply.ok();
    Ok(())
}

/// `DEBUG RELOAD [MERGE] [NOFLUSH] [NOSAVE]` and `DEBUG LOADAOF`.
///
/// Writes a snapshot as SAVE does, then checks that the state survives a round trip through an in-memory
/// snapshot. The live state is not replaced, because only the log may change it. With NOFLUSH, existing data
/// causes an error unless MERGE is given.
pub(super) async fn reload(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    let result = reload_as(&node, &args[2..]).await;
    connection.reply(&mut |reply| match &result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    });
}

fn holds_anything(keyspace: &Keyspace) -> bool {
    let (_, libraries, _) = keyspace.script_counts();
    libraries > 0 || (0..keyspace.databases()).any(|db| keyspace.stats(db).keys > 0)
}

async fn reload_as(node: &Rc<Node>, options: &[Vec<u8>]) -> Result<(), CommandError> {
    const BAD: CommandError =
        CommandError::fixed("ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.");
    let is = |option: &[u8], word: &str| option.eq_ignore_ascii_case(word.as_bytes());
    if options.iter().any(|option| !["merge", "noflush", "nosave"].iter().any(|word| is(option, word))) {
        return Err(BAD);
    }
    let has = |word| options.iter().any(|option| is(option, word));
    if !has("nosave") {
        save::write_snapshot(node).await?;
    }
    if has("noflush")
        && !has("merge")
        && node.shards.all().iter().any(|shard| shard.with_keyspace(holds_anything))
    {
        return Err(CommandError::fixed(
            "ERR Error trying to load the RDB dump: its contents already exist; MERGE replaces them",
        ));
    }
    for shard in node.shards.all() {
        let checked = shard.with_keyspace_on_executor(Keyspace::check_reload).await;
        checked
            .map_err(|error| CommandError::new(format!("ERR Error trying to load the snapshot: {error}")))?;
    }
    Ok(())
}
