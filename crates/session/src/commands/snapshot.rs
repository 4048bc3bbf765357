//! `QUORATE SNAPSHOT [END]`

use std::rc::Rc;

use quorate_keyspace::CommandError;

use super::table::Task;
use crate::connection::snapshot::Snapshot;

const USAGE: CommandError = CommandError::fixed("ERR usage: QUORATE SNAPSHOT [END]");
/// A tracking client would cache an old value that is never invalidated (R189).
const TRACKING: CommandError =
    CommandError::fixed("ERR a connection with CLIENT TRACKING cannot open a snapshot");
const WATCHING: CommandError =
    CommandError::fixed("ERR a connection that watches keys cannot open a snapshot");

pub(super) async fn execute(Task { node, connection: c, args, .. }: Task) {
    let opened = match &args[2..] {
        [word] if word.eq_ignore_ascii_case(b"end") => {
            c.snapshot.take();
            return c.reply(&mut |reply| reply.ok());
        }
        [_, ..] => Err(USAGE),
        [] if c.tracked.borrow().is_some() => Err(TRACKING),
        [] if c.watched.get() > 0 => Err(WATCHING),
        [] => {
            // Once this entry is applied here, so is every write acknowledged before it, and the log time is current.
            let barrier = node.replica.write_internal(&[b"PING"]).await;
            if barrier.starts_with(b"-") {
                return c.reply(&mut |reply| reply.raw(&barrier));
            }
            node.replica.open_view(node.config.history_memory_max()).await
        }
    };
    match opened {
        Ok(view) => {
            let time_ms = view.time_ms();
            c.snapshot.replace(Some(Rc::new(Snapshot::new(view))));
            c.reply(&mut |reply| reply.int(time_ms as i64));
        }
        Err(error) => c.reply(&mut |reply| reply.error(&error)),
    }
}
