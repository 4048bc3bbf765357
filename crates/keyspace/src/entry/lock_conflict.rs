//! Elements that cannot run in this shard, or not now: they need a key that a cross-shard transaction has
//! locked, or a key of another shard.
//!
//! Most are rejected before they start, based on the keys that they name. The keys of a script are not known
//! in advance, so a script that accesses such a key is rolled back as a whole (R37). In both cases the
//! element has no effect, and its gateway node resends it.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use super::apply::{Host, NoHost};
use super::batch::{Element, Header, Step};
use crate::command::internal::shared_locks::may_share_locks;
use crate::command::reply::Reply;
use crate::command::routing::{
    ShardSet, changes_shared_state, keys_of, resolve_any, unwrap_once, uses_undeclared_keys,
};
use crate::state::keyspace::Keyspace;
use crate::state::patterns::blocked_clients::BlockedId;
use crate::state::requests::rollback::UndoScope;
use crate::state::sharding::slot_map::SlotMap;
use crate::state::transactions::txn_locks::LockScope;

/// How an element is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disposition {
    /// It runs.
    Run,
    /// It runs, but is rolled back and rerouted if it accesses a key that is locked or in another shard.
    MayReroute,
    /// It needs other shards, and is rerouted.
    Reroute,
    /// It conflicts with a lock.
    Conflict,
}

impl Keyspace {
    /// Classifies an element by what is known before it runs.
    pub(super) fn disposition_of(&self, element: &Element<'_>) -> Disposition {
        let (mut may_reroute, mut reroutes) = (false, false);
        for args in lines(element).map(unwrap_once) {
            let known = resolve_any(args).filter(|command| command.is_known_at(self.level()));
            let Some(command) = known else { continue };
            if self.has_txn_locks() && self.needs_locked_keys(command, args) {
                return Disposition::Conflict;
            }
            may_reroute |= command.is_script();
            reroutes |= self.needs_other_shards(command, args);
        }
        // A command on all keys cannot be rolled back.
        let is_wide = |args| resolve_any(args).is_some_and(|command| uses_undeclared_keys(command, args));
        if element.watched().any(|key| self.txn_locks.is_in_use(key)) {
            Disposition::Conflict
        } else if reroutes
            || element.watched().any(|key| !self.owns(key))
            || may_reroute && lines(element).map(unwrap_once).any(is_wide)
        {
            Disposition::Reroute
        } else if may_reroute {
            Disposition::MayReroute
        } else {
            Disposition::Run
        }
    }

    /// Whether an element would conflict with a lock now.
    #[must_use]
    pub fn would_conflict(&self, element: &Element<'_>) -> bool {
        self.has_txn_locks() && self.disposition_of(element) == Disposition::Conflict
    }

    /// Whether a command that conflicts only needs to be ordered behind shared locks. Its gateway node then
    /// takes a shared lock too, so that hot keys need not be drained of them (R132).
    pub(super) fn may_join_shared_locks(&self, element: &Element<'_>) -> bool {
        let is_shared = |key| self.txn_locks.shared_holders(key).next().is_some();
        element.keys().any(is_shared)
            && element.may_share_locks()
            && !element.keys().any(|key| self.txn_locks.is_locked(key))
    }

    /// Classifies the command of a job.
    pub(super) fn disposition_of_line(&self, args: &[&[u8]]) -> Disposition {
        if self.txn_locks.is_empty() && self.slot_map.is_none() {
            return Disposition::Run;
        }
        self.disposition_of(&Element::Command { user: 0, follows: false, db: 0, args: args.into() })
    }

    /// Executes an element under an undo log, and returns the hash of the replies. Returns `None` if it was
    /// rolled back for rerouting.
    pub(super) fn apply_or_rollback(
        &mut self,
        n: usize,
        element: &Element<'_>,
        header: &Header,
        hash: u64,
        host: &mut dyn Host,
    ) -> Option<u64> {
        if let Element::Transaction { .. } = element {
            // Steps that the session executes cannot be rolled back, so do a dry run without a host first.
            self.begin_undo(UndoScope::UsableKeys);
            let rerouted = self.rerouted();
            self.unobserved_if(self.lists_lost_writes(), |keyspace| {
                keyspace.apply_one(n, element, header, hash, &mut NoHost);
                keyspace.rollback();
            });
            self.refund_memory();
            if rerouted.load(Relaxed) {
                return None;
            }
            self.budget.forget_dry_run();
            return Some(self.apply_one(n, element, header, hash, host));
        }

        let is_rolled_back = |keyspace: &mut Self| {
            keyspace.apply_one(n, element, header, hash, &mut NoHost);
            keyspace.has_rerouted() || keyspace.budget.must_roll_back_script()
        };
        self.with_undo(UndoScope::UsableKeys, is_rolled_back, |keyspace| {
            let rerouted = &keyspace.rerouted();
            let hash = keyspace.apply_one(n, element, header, hash, &mut Retractable { host, rerouted });
            if rerouted.load(Relaxed) {
                keyspace.rollback();
                keyspace.refund_memory();
                return None;
            }
            keyspace.end_undo_of_script();
            Some(hash)
        })
    }

    /// Reserves the keys of an element that hit a lock (R33).
    pub(super) fn reserve_keys(&mut self, element: &Element<'_>) {
        self.txn_locks.reserve_for_command(lock_scope(element), self.time_ms());
    }

    /// Ends the reservations of an element that has had its turn.
    pub(super) fn end_reservations(&mut self, element: &Element<'_>) {
        if !self.txn_locks.reservations.is_empty() {
            self.txn_locks.command_ran(&lock_scope(element));
        }
    }
}

/// A host that discards the reply of a rerouted element.
struct Retractable<'a> {
    host: &'a mut dyn Host,
    rerouted: &'a Arc<AtomicBool>,
}

impl Host for Retractable<'_> {
    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.host.reply(n, &mut |reply| {
            let mark = reply.mark();
            run(reply);
            if self.rerouted.load(Relaxed) {
                reply.rollback(mark);
            }
        });
    }

    fn blocked(&mut self, n: usize, client: BlockedId, timeout_ms: u64) {
        self.host.blocked(n, client, timeout_ms);
    }

    fn debug_sleep(&mut self, ms: u64) {
        if !self.rerouted.load(Relaxed) {
            self.host.debug_sleep(ms);
        }
    }
}

/// Whether this is an internal command that is exempt from lock conflicts.
pub(super) fn is_internal(element: &Element<'_>) -> bool {
    matches!(
        element,
        Element::Command { args, .. }
            if args[0].first() == Some(&0) && !changes_shared_state(args) && args[0] != b"\0extract"
    )
}

/// Whether this is `\0gap`. It is never rerouted, but waits for locks: a migration that has copied the stream
/// would drop the gap.
pub(super) fn marks_gap(element: &Element<'_>) -> bool {
    matches!(element, Element::Command { args, .. } if args[0] == b"\0gap")
}

/// The command lines of an element.
pub(super) fn lines<'e>(element: &'e Element<'_>) -> impl Iterator<Item = &'e [&'e [u8]]> {
    let (command, steps) = match element {
        Element::Command { args, .. } => (Some(&args[..]), &[][..]),
        Element::Transaction { steps, .. } => (None, &steps[..]),
    };
    let steps = steps.iter().filter_map(|step| match step {
        Step::Command { args, .. } => Some(&args[..]),
        Step::Local(_) => None,
    });
    command.into_iter().chain(steps)
}

/// The keys that an element declares, and whether it needs the whole shard.
fn lock_scope(element: &Element<'_>) -> LockScope {
    let is_wide = |args| resolve_any(args).is_some_and(|command| uses_undeclared_keys(command, args));
    LockScope {
        whole: lines(element).map(unwrap_once).any(is_wide),
        keys: element.keys().chain(element.watched()).map(Into::into).collect(),
        slots: None,
    }
}

impl Element<'_> {
    /// Its command lines.
    pub fn lines(&self) -> impl Iterator<Item = &[&[u8]]> {
        lines(self)
    }

    /// The keys that its commands name.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        lines(self).flat_map(keys_of)
    }

    /// Whether it is a command that can be prepared under a shared lock.
    #[must_use]
    pub fn may_share_locks(&self) -> bool {
        matches!(
            self,
            Self::Command { args, .. }
                if resolve_any(args).is_some_and(|command| may_share_locks(command, args))
        )
    }

    /// The keys that it watches.
    pub fn watched(&self) -> impl Iterator<Item = &[u8]> {
        let watches = match self {
            Self::Command { .. } => &[][..],
            Self::Transaction { watches, .. } => watches,
        };
        watches.iter().map(|watch| watch.key)
    }

    /// The shards that it needs, as far as is known before it runs.
    #[must_use]
    pub fn shard_set(&self, slot_map: &SlotMap) -> ShardSet {
        let watched = self.watched().map(|key| ShardSet::One(slot_map.shard_of(key)));
        lines(self)
            .map(|args| slot_map.shard_set_of_line(args))
            .chain(watched)
            .fold(ShardSet::Anywhere, ShardSet::union)
    }
}
