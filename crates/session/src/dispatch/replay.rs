//! The ONCE requests of a lost-writes file. See [`quorate_keyspace::Keyspace::plan_replay`].

use quorate_keyspace::lost_writes::{Replay, replays_request};
use quorate_resp::Protocol;

use super::State;

impl State {
    /// Called before each command. Returns a script to use instead of `args[1]`.
    pub(crate) fn begin_replay(&mut self, args: &[&[u8]]) -> Option<Vec<u8>> {
        if self.queue.as_ref().is_none_or(|queue| queue.broken) {
            self.replayed.clear();
        }
        if !replays_request(args) {
            return None;
        }
        match self.node.replica.with_keyspace(|k| k.plan_replay(self.connection.auth.user.get(), args))? {
            Replay::Script(script) => return Some(script),
            Replay::Record(_) if self.queue.is_some() && self.exec_may_hide_refusal() => {}
            Replay::Record(line) => self.replayed.push(line),
        }
        None
    }

    /// Whether the start of the reply to EXEC may not show that a script has not run. In RESP3 an abort looks
    /// like a script's null.
    fn exec_may_hide_refusal(&self) -> bool {
        let c = &self.connection;
        c.watched.get() > 0 && c.protocol.get() == Protocol::Resp3 || self.node.replica.memory_is_short()
    }

    /// Whether [`Self::record_replayed`] must follow the last command.
    pub(crate) fn has_replayed(&self) -> bool {
        !self.replayed.is_empty() && self.queue.is_none()
    }

    /// Records the requests, unless they may not have run: their clients must then be able to retry them.
    pub(crate) async fn record_replayed(&mut self) {
        let (c, replica) = (&self.connection, &self.node.replica);
        let is_applied = !c.closing.get() && !c.may_not_have_run.get();
        for line in self.replayed.drain(..).filter(|_| is_applied) {
            let line = Vec::from_iter(line.iter().map(Vec::as_slice));
            let request = format!("ONCE {} {}", line[1].escape_ascii(), line[2].escape_ascii());
            if replica.with_keyspace(|k| k.was_retried(&line)) {
                tracing::warn!(
                    request,
                    "a lost request was applied twice, because its client retried it during the replay"
                );
            } else if replica.write_internal(&line).await.starts_with(b"-") {
                tracing::warn!(
                    request,
                    "a replayed request was not recorded, so a retry would apply it again"
                );
            }
        }
    }
}
