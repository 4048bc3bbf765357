//! MOVED redirects, for connections that opt in.
//!
//! A redirect saves a hop but is never required, so it is sent only when it is sure to help: the shard's
//! leader is reachable, and its leader and slots have been stable for 1 second. Clients therefore do not
//! bounce between nodes that disagree. The exception is an [isolated](crate::node::isolation) node.

use quorate_keyspace::CommandError;
use quorate_keyspace::command::Command;

use super::State;

impl State {
    /// The MOVED error for a command, if it should be redirected. A whole pipeline uses the same routes, so
    /// no command runs here after one for the same slot was redirected (R40).
    #[cold]
    pub(super) fn redirect(&mut self, command: &Command, args: &[&[u8]]) -> Option<CommandError> {
        let routes = self.routes.take().unwrap_or_else(|| self.node.current_routes());
        self.routes = self.more_has_arrived().then(|| routes.clone());
        let c = &self.connection;
        let reads_here = || {
            c.modes.readonly.get()
                && (!self.ignores_readonly() || self.node.lacks_quorum(0))
                && !self.may_change(command, args)
        };
        if self.queue.is_some() || c.watched.get() > 0 || reads_here() {
            return None;
        }
        let (slot, addrs) = routes.redirect(command, args)?;
        Some(CommandError::new(format!("MOVED {slot} {}", addrs[usize::from(c.peer.is_tls.get())])))
    }
}
