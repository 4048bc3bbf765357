//! Bookkeeping: the replicated state beside the keys, which eviction cannot free (R215).
//!
//! Two rules keep it from taking the memory of the keys:
//!
//! - From cluster version 9 on, apply limits each kind that clients can enlarge at will to a share of
//!   `maxmemory`. The counts for that depend only on the contents, so that all replicas decide alike. **Their
//!   constants are part of the cluster version.**
//! - All kinds together count towards `maxmemory` with at most one such share. That concerns only the leader,
//!   at any cluster version.

use quorate_data::error::CommandError;
use quorate_data::types::stream::Group;
use quorate_inject::{Bug, is_injected};
use quorate_script::{Libraries, Library, Sha};

use crate::state::catalog::users::NODE_USER;
use crate::state::keyspace::Keyspace;

/// Each kind may take this fraction of `maxmemory`.
const SHARE_DIVISOR: usize = 4;
/// Each kind may take this much in any case, even while memory is short. Clients need scripts and sessions to
/// drain a full database.
const RESERVE_BYTES: usize = 1 << 20;
/// A command of this size may always block. A connection has only one, and takes more memory than that
/// itself.
const SMALL_BLOCKED_BYTES: usize = 4 << 10;
/// While memory is short, a read creates its consumer only in a group with fewer than this many, and only
/// with a name up to this length.
const RESERVE_CONSUMERS: usize = 1000;
const RESERVE_NAME_BYTES: usize = 1 << 10;

/// The excess that does not count is at most `maxmemory`, or this if it is more. Older cluster versions have
/// no other limit for some kinds.
const EXCESS_BYTES: usize = 64 << 20;

pub(crate) const NO_ROOM_FOR_BLOCKED: CommandError = CommandError::fixed(
    "OOM command not allowed to block when blocked commands exceed their share of maxmemory",
);
pub(crate) const NO_ROOM_FOR_USERS: CommandError =
    CommandError::fixed("OOM command not allowed when ACL users exceed their share of maxmemory");
const NO_ROOM_FOR_SCRIPTS: CommandError =
    CommandError::fixed("OOM command not allowed when scripts and functions exceed their share of maxmemory");

/// The memory of an allocation, as apply counts it. It is independent of the allocator.
pub(in crate::state) fn block_bytes(len: usize) -> usize {
    len.next_multiple_of(if len <= 8 { 8 } else { 16 })
}

impl Keyspace {
    /// The number of logs that share the memory of a node.
    fn log_count(&self) -> usize {
        self.access_set.as_ref().map_or_else(|| self.shard_count(), |workspace| workspace.slot_map.count())
    }

    /// The most memory for one kind in this log. `None` if there is no such limit.
    pub(crate) fn bookkeeping_share(&self) -> Option<usize> {
        if self.settings.maxmemory == 0 || !self.level().bounds_bookkeeping {
            return None;
        }
        if is_injected(Bug::BookkeepingUnbounded) {
            return None;
        }
        Some((self.settings.maxmemory / SHARE_DIVISOR / self.log_count()).max(RESERVE_BYTES))
    }

    /// Whether the running command may change the memory of one kind from `before` to `after` bytes.
    pub(crate) fn has_room_for_bookkeeping(&self, before: usize, after: usize) -> bool {
        let Some(share) = self.bookkeeping_share() else { return true };

        // The nodes copy state that was admitted before. In a locked shard, only a committed transaction runs
        // (R28).
        let is_admitted = self.caller == NODE_USER || self.txn_locks.is_shard_locked();
        let bytes_max = if self.memory_short { RESERVE_BYTES } else { share };
        is_admitted || after <= before || after <= bytes_max
    }

    /// Whether the command that has just blocked, and takes `bytes`, may stay blocked.
    pub(crate) fn has_room_for_blocked(&self, bytes: usize) -> bool {
        let total = self.blocked.bytes();
        // A workspace does not keep the command.
        bytes <= SMALL_BLOCKED_BYTES
            || self.access_set.is_some()
            || self.has_room_for_bookkeeping(total - bytes, total)
    }

    /// Refuses a SCRIPT LOAD beyond the share of loaded scripts and function libraries.
    pub(crate) fn check_room_for_script(&self, sha: &Sha, code: &[u8]) -> Result<(), CommandError> {
        let before = self.scripts.loaded_bytes() + self.scripts.libraries.bytes();
        let after = before + self.scripts.bytes_to_load(sha, code);
        if self.has_room_for_bookkeeping(before, after) { Ok(()) } else { Err(NO_ROOM_FOR_SCRIPTS) }
    }

    /// Refuses libraries beyond the share of loaded scripts and function libraries. With `flushes`, they
    /// replace all others.
    pub(crate) fn check_room_for_libraries<'a>(
        &self,
        new: impl IntoIterator<Item = (&'a String, &'a Library)>,
        flushes: bool,
    ) -> Result<(), CommandError> {
        let old = &self.scripts.libraries;
        let kept = if flushes { &Libraries::default() } else { old };
        let [before, after] =
            [old.bytes(), kept.bytes_with(new)].map(|bytes| self.scripts.loaded_bytes() + bytes);
        if self.has_room_for_bookkeeping(before, after) { Ok(()) } else { Err(NO_ROOM_FOR_SCRIPTS) }
    }

    /// Refuses a new consumer beyond the reserve of its group, while memory is short. Reads and claims create
    /// consumers, and are not refused as a whole, because they drain a stream (R68).
    pub(crate) fn check_room_for_consumer(&self, group: &Group, name: &[u8]) -> Result<(), CommandError> {
        if !self.memory_short || self.bookkeeping_share().is_none() || group.consumer(name).is_some() {
            return Ok(());
        }
        let is_in_reserve = group.consumers().len() < RESERVE_CONSUMERS && name.len() <= RESERVE_NAME_BYTES;
        if is_in_reserve { Ok(()) } else { Err(CommandError::OOM) }
    }

    /// Evicts the scripts from EVAL that exceed their share.
    pub(in crate::state) fn limit_script_cache(&mut self) {
        // A workspace evicts nothing, because it detects a new script by the size of its cache.
        if let Some(share) = self.bookkeeping_share().filter(|_| self.access_set.is_none()) {
            self.scripts.limit_evaluated(share);
        }
    }

    /// Drops the ONCE sessions that exceed their share. Called at the end of each entry, which covers all
    /// ways to record a result.
    #[inline]
    pub(crate) fn limit_sessions(&mut self) {
        if self.meta.sessions.len() > 0 && self.level().bounds_bookkeeping {
            self.meta.sessions.limit_memory(self.bookkeeping_share());
        }
    }

    /// The approximate memory of all bookkeeping on this node.
    #[must_use]
    pub fn bookkeeping_bytes(&self) -> usize {
        let (meta, scripts) = (&self.meta, &self.scripts);
        let watch_versions =
            self.databases.iter().map(|database| size_of_val(database.watch_versions.versions()));
        let parts = [
            meta.sessions.memory_bytes(),
            meta.sessions.retries.memory_bytes() + meta.sessions.local_retries.memory_bytes(),
            meta.leases.bytes(),
            meta.users.memory_bytes,
            meta.indexes.memory_bytes(),
            scripts.evaluated_bytes() + scripts.loaded_bytes() + scripts.libraries.bytes(),
            scripts.interpreter_bytes(),
            self.blocked.bytes(),
            self.txn_locks.bytes(),
            self.observers.regions.as_ref().map_or(0, |regions| regions.conflicts.bytes()),
            watch_versions.sum(),
        ];
        parts.iter().sum()
    }

    /// The part of [`Self::bookkeeping_bytes`] that does not count towards `maxmemory`.
    pub(in crate::state) fn excess_bookkeeping_bytes(&self) -> usize {
        let maxmemory = self.settings.maxmemory;
        if maxmemory == 0 || is_injected(Bug::BookkeepingEvictsAllKeys) {
            return 0;
        }

        // With the reserve, a tiny limit still makes memory short.
        let counted = (maxmemory / SHARE_DIVISOR).max(RESERVE_BYTES) / self.log_count();
        self.bookkeeping_bytes().saturating_sub(counted).min(maxmemory.max(EXCESS_BYTES))
    }
}
