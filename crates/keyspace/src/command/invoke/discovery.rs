//! Loads the keys of a script's commands into a workspace just before each needs them, so that one run finds
//! all undeclared keys. All logs must be on this node.
//!
//! Such a discovery run only finds names. An ordinary run follows, which has those keys from its start. So an
//! inexact state here can cost a further run, but it cannot change a reply or a write.

use std::cell::RefCell;

use scoped_tls_hkt::scoped_thread_local;

use super::context::ReadCtx;
use crate::command::reply::Reply;
use crate::command::{Command, Props, lookup};
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::transactions::copies::{name_bytes, record_bytes};
use crate::state::transactions::remote_keys::listings::end_of;

/// SORT needs one trial for the keys of BY, and one for those of GET.
const SORT_TRIALS: usize = 2;

/// The source of a discovery run.
struct Logs<'a> {
    /// The state of each log, by its number.
    logs: &'a [&'a Keyspace],
    /// The keys that the run has loaded.
    found: RefCell<Vec<Vec<u8>>>,
}

scoped_thread_local!(
    /// It borrows other keyspaces, so the keyspace of a workspace cannot store it.
    static LOGS: for<'a> &'a Logs<'a>
);

/// Calls `run`, whose workspace loads keys from these logs. Returns the keys that it has loaded.
pub(crate) fn with_logs(logs: &[&Keyspace], run: impl FnOnce()) -> Vec<Vec<u8>> {
    let source = Logs { logs, found: RefCell::default() };
    LOGS.set(&source, run);
    source.found.into_inner()
}

impl Keyspace {
    /// Whether this is a workspace in a discovery run.
    #[inline]
    pub(crate) fn is_discovering(&self) -> bool {
        self.access_set.is_some() && LOGS.is_set()
    }

    /// Whether this is a workspace that has found more keys than it may copy.
    pub(crate) fn has_copied_too_much(&self) -> bool {
        self.access_set.as_ref().is_some_and(|set| set.copies.is_exceeded())
    }

    /// In a discovery run: loads the keys of an admitted command that is about to run.
    #[inline]
    pub(crate) fn discover_keys(&mut self, command: &Command, db: usize, args: &[&[u8]], seed: u64) {
        if self.is_discovering() {
            LOGS.with(|source| source.load_for(self, command, db, args, seed));
        }
    }
}

impl Logs<'_> {
    #[cold]
    fn load_for(&self, into: &mut Keyspace, command: &Command, db: usize, args: &[&[u8]], seed: u64) {
        if let Some(set) = &into.access_set {
            let positions = command.key_positions(args).unwrap_or_default();
            positions.iter().for_each(|at| set.record_key(args[*at]));
        }
        self.load_missing(into);

        // SORT_RO refuses STORE. The reply to that is only a count, so its script continues without the keys.
        if command.has(Props::KEY_PATTERNS) {
            let sort = lookup(b"sort_ro").expect("SORT_RO is in the command table");
            for _ in 0..SORT_TRIALS {
                ReadCtx::new(into, db, args, into.time_ms(), seed).dry_run(sort, &mut Reply::discard());
                self.load_missing(into);
            }
        }
    }

    /// Loads the keys that were looked up since the last call, as far as they fit.
    fn load_missing(&self, into: &mut Keyspace) {
        let (missing, _) = into.access_set.as_ref().map(|set| set.take_missing()).unwrap_or_default();
        for key in missing {
            if into.has_copied_too_much() {
                return;
            }
            self.load(into, &key);
            self.found.borrow_mut().push(key.into_vec());
        }
    }

    /// Loads a key in all databases, as the flushes and swaps of the run would have left it.
    fn load(&self, into: &mut Keyspace, key: &[u8]) {
        let time_ms = into.time_ms();
        let Some(set) = &mut into.access_set else { return };
        let log = self.logs[set.slot_map.shard_of(key)];
        let hash = log.hash(key);
        set.mark_loaded(key);
        set.copies.charge(name_bytes(key));

        for (db, database) in into.databases.iter_mut().enumerate() {
            let Some(origin) = set.origin_of(db) else { continue };
            if let Some(lease) = log.meta.leases.get(origin, key) {
                into.meta.leases.put(db, key, lease);
            }

            let record = log.databases.get(origin).and_then(|original| original.table.get(hash, key));
            let Some(record) = record.filter(|record| !is_past(end_of(record), time_ms)) else { continue };
            if database.table.get(hash, key).is_none() {
                set.copies.charge(record_bytes(record));
                set.loaded_expiries.push((origin, end_of(record)));

                let mut record = record.clone();
                record.value.expire_members(&into.settings.rules, time_ms);
                database.insert(hash, record);
            }
        }
    }
}
