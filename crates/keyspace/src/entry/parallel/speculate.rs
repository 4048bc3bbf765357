//! Executes a task on a worker thread, in a scratch keyspace with copies of the task's keys.

#![expect(clippy::disallowed_methods, reason = "the counts are local to the node (R204)")]

use std::cell::RefCell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, PoisonError};

use quorate_data::value::Value;
use quorate_memory::difference;
use quorate_script::LogBuffer;

use super::plan::Planned;
use crate::command::reply::Reply;
use crate::command::reply::recorded_reply::{RecordedReply, Recorder, ReplyFormat};
use crate::entry::apply::Host;
use crate::entry::batch::Header;
use crate::state::keyspace::Keyspace;
use crate::state::observers::events::KeyspaceEvent;
use crate::state::requests::budget::Charge;
use crate::state::storage::database::Database;
use crate::state::storage::hll_cache::HllCache;
use crate::state::transactions::write_set::{WriteSet, Writes};
use crate::state::versions::retention::measure::is_large;

/// A longer string is not copied, because each change of the copy would duplicate all its bytes.
const STRING_BYTES_MAX: usize = 64 << 10;

thread_local! {
    /// This thread's scratch keyspace, and the run that it is set up for. It has no keys between tasks.
    static SCRATCH: RefCell<Option<(Keyspace, u64)>> = const { RefCell::new(None) };
}

/// A new ID for a run.
pub(super) fn next_id() -> u64 {
    static RUNS: AtomicU64 = AtomicU64::new(1);
    RUNS.fetch_add(1, Relaxed)
}

/// The result of one element.
pub(super) struct Speculated {
    pub(super) writes: Writes,
    /// The version of the scratch keyspace before and after the element.
    pub(super) versions: (u64, u64),
    pub(super) events: Vec<KeyspaceEvent>,
    /// The change counter of the scratch keyspace before the element.
    pub(super) changes_before: u64,
    pub(super) reply: RecordedReply,
    pub(super) reply_hash: u64,
    /// The keyspace hits and misses.
    pub(super) lookups: (u64, u64),
    pub(super) lines: LogBuffer,
    pub(super) charge: Charge,
    /// The part of the stored bytes that are not arguments.
    pub(super) built: u64,
}

/// What the workers of one run share.
pub(super) struct Speculation<'a, 'batch> {
    pub(super) id: u64,
    pub(super) keyspace: &'a Keyspace,
    pub(super) elements: &'a [Planned<'batch>],
    /// The position of the first element in its batch.
    pub(super) first: usize,
    pub(super) header: &'a Header,
    pub(super) formats: &'a [Option<ReplyFormat>],
    pub(super) now_ns: fn() -> u64,
    pub(super) results: Vec<Mutex<Option<Speculated>>>,
    /// The first element without a result. Later ones are not started.
    pub(super) end: AtomicUsize,
    /// The size of the results so far.
    pub(super) bytes: Arc<AtomicUsize>,
    /// Their work. No element starts once that exceeds the limit of the entry.
    pub(super) steps: AtomicU64,
}

impl Speculation<'_, '_> {
    /// Executes the elements at these positions.
    pub(super) fn execute(&self, task: &[usize]) {
        // After a panic, the thread gets a new scratch keyspace.
        let (mut scratch, id) = SCRATCH.take().unwrap_or_else(|| (Keyspace::new(1), 0));
        if id != self.id {
            self.set_up(&mut scratch);
        }
        (scratch.meta.version, scratch.hll_cache) = (self.keyspace.version(), HllCache::default());
        scratch.write_set = Some(Box::new(WriteSet::new(Arc::clone(&self.bytes))));
        for &at in task.iter().take_while(|at| **at < self.end.load(Relaxed)) {
            let Some(result) = self.execute_one(&mut scratch, at) else {
                self.end.fetch_min(at, Relaxed);
                // An aborted element may have left anything behind.
                return;
            };
            *self.results[at].lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
        }
        for (db, hash, key) in scratch.write_set.take().into_iter().flat_map(|set| set.into_loaded()) {
            scratch.databases[db].remove(hash, key.as_bytes());
        }
        SCRATCH.set(Some((scratch, self.id)));
    }

    /// Copies the state other than keys that eligible commands read.
    fn set_up(&self, scratch: &mut Keyspace) {
        let real = self.keyspace;
        scratch.databases.resize_with(real.databases(), Database::new);
        (scratch.meta.level, scratch.meta.time_ms) = (real.meta.level, real.meta.time_ms);
        scratch.meta.users = real.meta.users.clone();
        scratch.settings = real.settings;
        scratch.renames.clone_from(&real.renames);
        scratch.scripts.copy_from(&real.scripts);
        (scratch.memory_short, scratch.few_replicas) = (real.memory_short, real.few_replicas);
        scratch.access.follow(&real.access, self.header.seed);
        scratch.events.notify_flags = real.events.notify_flags;
        scratch.set_interest(real.interest());
    }

    /// Returns `None` if the element must run serially.
    fn execute_one(&self, scratch: &mut Keyspace, at: usize) -> Option<Speculated> {
        let Planned { element, keys, .. } = &self.elements[at];
        let set = scratch.write_set.as_mut()?;
        set.report(0).then_some(())?;
        (self.steps.load(Relaxed) <= self.keyspace.budget.steps_max()).then_some(())?;
        // By position in the write set. The real keyspace or an earlier result holds each of them too.
        let mut olds = Vec::new();
        for &(db, hash, key) in keys {
            if set.load(db, hash, key)
                && let Some(record) = self.keyspace.databases[db].table.get(hash, key)
            {
                is_plain(&record.value).then(|| scratch.databases[db].insert(hash, record.clone()))?;
            }
            if set.use_key(db, hash, key)? == olds.len() {
                let value = scratch.databases[db].table.get(hash, key).map(|record| &record.value);
                olds.push(value.filter(|value| is_large(value)).cloned());
            }
        }
        let (version, changes_before, usage) = (scratch.version(), scratch.events.changes(), scratch.usage());
        let mut host = RecordingHost(Recorder::new(self.formats[at], scratch.interest().keys, self.now_ns));
        scratch.budget = self.keyspace.budget.for_speculation();
        let reply_hash = scratch.apply_one(self.first + at, element, self.header, 0, &mut host);
        self.steps.fetch_add(scratch.last_charge().steps, Relaxed);
        let mut writes = scratch.write_set.as_mut().filter(|set| !set.is_aborted)?.take();
        let mut bytes = 0;
        for (position, used) in writes.keys.iter_mut().enumerate() {
            if let Some(record) = scratch.databases[used.db].table.get(used.hash, used.key.as_bytes()) {
                is_plain(&record.value).then_some(())?;
                used.value = used.is_modified.then(|| record.value.clone());
                if used.is_modified {
                    let old = olds.get(position).and_then(Option::as_ref);
                    bytes += difference(old.as_slice(), used.value.as_ref(), usize::MAX).added;
                }
                used.access_bits = Some(record.stamp.access_bits());
            }
        }
        (scratch.events_dropped() == 0).then_some(())?;
        bytes += scratch.events.bytes();
        let (reply, events) = (host.0.finish()?, scratch.take_events());
        // A result that exceeds the limit is complete, so it is kept. No further element starts.
        scratch.write_set.as_mut()?.report(bytes + reply.size());
        Some(Speculated {
            writes,
            versions: (version, scratch.version()),
            events,
            changes_before,
            reply,
            reply_hash,
            lookups: (scratch.usage().hits - usage.hits, scratch.usage().misses - usage.misses),
            lines: std::mem::take(&mut scratch.scripts.lines),
            charge: scratch.last_charge(),
            built: scratch.budget.built(),
        })
    }
}

/// Whether a value is cheap to copy, and has no timers or other state outside its record.
fn is_plain(value: &Value) -> bool {
    match value {
        Value::String(string) => string.len() <= STRING_BYTES_MAX,
        _ => value.info().can_speculate && value.expirations().is_none(),
    }
}

/// Eligible commands call their host only to reply.
struct RecordingHost(Recorder);

impl Host for RecordingHost {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.0.write(run);
    }
}
