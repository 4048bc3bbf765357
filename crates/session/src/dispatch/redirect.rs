//! MOVED redirects, for connections that opt in.
//!
//! A redirect saves a hop but is never required, so it is sent only when it is sure to help: the shard's leader is reachable, and its
//! leader and slots have been stable for 1 second. Clients therefore do not bounce between nodes that disagree.

use quorate_keyspace::command::Command;
use quorate_keyspace::{CommandError, ShardSet};

use super::State;

impl State {
    /// The MOVED error for a command, if it should be redirected. A whole pipeline uses the same routes, so no command runs here after one
    /// for the same slot was redirected (R40).
    #[cold]
    pub(super) fn redirect(&mut self, command: &Command, args: &[&[u8]]) -> Option<CommandError> {
        self.node.uses_redirects.set(true);
        let routes = self.routes.take().unwrap_or_else(|| self.node.routes.borrow().clone());
        self.routes = self.more_has_arrived().then(|| routes.clone());
        let c = &self.connection;
        if self.queue.is_some() || c.watched.get() > 0 || c.readonly.get() && !self.may_change(command, args)
        {
            return None;
        }
        let slot = command.slot(args)?;
        let shard = routes.slot_map.owner(slot);
        let addrs = routes.shards.get(shard)?.addrs.as_ref()?;
        // Clients know only slots, so do not redirect keys that a range rule places in another shard.
        (routes.slot_map.shard_set(command, args) == ShardSet::One(shard))
            .then(|| CommandError::new(format!("MOVED {slot} {}", addrs[usize::from(c.is_tls.get())])))
    }
}
