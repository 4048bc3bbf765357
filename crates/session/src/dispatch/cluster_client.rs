//! Dispatch for cluster clients, which send some commands to every primary and expect each to answer for its
//! own slots.

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::command::Command;
use quorate_keyspace::{CommandError, flush_options};

use super::{Dispatch, State, owned};
use crate::commands::{all_shards, repeated_functions};

const FLUSH_ON_REPLICA: CommandError =
    CommandError::fixed("READONLY You can't write against a read only replica.");
const FLUSH_WITHOUT_PRIMARY: CommandError =
    CommandError::fixed("CLUSTERDOWN NOQUORUM the command was not applied: some slots have no primary");

impl State {
    /// Redirects a command, or limits a flush to this node's slots. `None` if it runs as it is.
    #[cold]
    pub(super) fn reroute(&mut self, command: &Command, args: &[&[u8]]) -> Option<Dispatch> {
        if let Some(moved) = self.redirect(command, args) {
            return Some(self.refuse(&moved));
        }
        let is_flush = command.is_flush() && flush_options(args).is_empty();
        if !is_flush || !self.node.is_cluster_mode(&self.connection) {
            return None;
        }
        let topology = self.node.topology(false);
        if !topology.is_settled() {
            return Some(self.refuse(&FLUSH_WITHOUT_PRIMARY));
        }
        if !topology.is_primary() {
            return Some(self.refuse(&FLUSH_ON_REPLICA));
        }
        let own = topology
            .own_shards()
            .filter(|_| self.node.replica.with_keyspace(|k| k.level().has_newer_options))?;
        let bounds: Vec<String> = own
            .slots()
            .ranges()
            .flat_map(|slots| [slots.start, slots.end - 1])
            .map(|slot| slot.to_string())
            .collect();
        let option = std::iter::once(&b"SLOTS"[..]).chain(bounds.iter().map(String::as_bytes));
        // All primaries share the search indexes, so one of them drops the definitions.
        let drops_indexes =
            own.slots().contains(0) && self.node.replica.with_keyspace(|k| k.level().has_search);
        let option = option.chain(drops_indexes.then_some(&b"DROPINDEXES"[..]));
        Some(self.dispatch(&args.iter().copied().chain(option).collect::<Vec<_>>()))
    }

    /// Starts a command that cluster clients send to every primary. `None` for any other command, and with
    /// one shard.
    #[cold]
    pub(super) fn execute_on_primary(&self, command: &'static Command, args: &[&[u8]]) -> Option<Dispatch> {
        let is_read = all_shards::depends_on_primary(command);
        if !(is_read || repeated_functions::handles(command))
            || self.node.shards.visible_slot_map().count() == 1
        {
            return None;
        }
        if !self.connection.in_flight.is_empty() {
            return Some(Dispatch::WhenIdle);
        }
        let (node, c, args) = (self.node.clone(), self.connection.clone(), owned(args));
        Some(if is_read {
            c.begin_exclusive();
            Dispatch::Async(Box::pin(all_shards::execute(node, c, command, args)))
        } else {
            Dispatch::Async(Box::pin(repeated_functions::execute(node, c, command, args)))
        })
    }

    /// Whether READONLY has no effect at all. As in Redis Cluster, it has none on a primary.
    pub(crate) fn ignores_readonly(&self) -> bool {
        self.node.is_cluster_mode(&self.connection) && self.node.primary_slots.is_primary()
    }

    /// Whether a READONLY client may take this node for the primary of a command's slot (R138).
    pub(super) fn may_be_taken_for_primary(&self, command: &Command, args: &[&[u8]]) -> bool {
        let (c, node) = (&self.connection, &self.node);
        if c.peer.is_proxied.get() || is_injected(Bug::AdvertisedReplicaReadsLocally) {
            return false;
        }
        if self.ignores_readonly() {
            return true;
        }
        let (table, slots) = (node.shards.table(), c.modes.primary_slots.borrow());
        if table.is_none() && slots.is_none() {
            return false;
        }
        let Some(slot) = command.slot(args) else { return slots.is_some() };
        slots.as_ref().is_some_and(|slots| slots.contains(slot))
            || table.and_then(|table| node.shards.advertised(table.owner(slot)))
                == Some(node.cluster.node_id())
    }
}
