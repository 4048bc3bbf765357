//! Counts what each write leaves to the holders of old values (R202).
//!
//! Before a value that has a holder changes, it is cloned. *Settling* compares that clone with the live
//! value, and frees it. What the live value has released, and the clone did not free, now belongs to the
//! holder. Small changes of one entry are settled together, because each new clone makes the next change copy
//! its path again.

use std::collections::BTreeMap;

use quorate_data::types::json::is_simple_path;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_memory::{Reclaimer, difference, size};

use super::measure::{RECORD_BYTES, VALUE_WORK_MAX, at_least_estimate, estimate, is_large};
use crate::state::keyspace::{Keyspace, Observers};
use crate::state::storage::key::Key;
use crate::state::storage::table::Record;

/// Changes are settled when they may have allocated this many bytes. The weights only decide when to count.
const WEIGHT_MAX: usize = 1 << 20;
/// The weight of an argument, and of an added or removed element. Each may copy a node.
const ELEMENT_WEIGHT: usize = 2 << 10;

/// What is about to happen to a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    /// Only its expiry time changes.
    Expiry,
    InPlace,
    /// Its value is deleted or replaced.
    Removal,
}

/// A key with its database and its hash.
#[derive(Debug)]
struct Place(usize, u64, Key);

/// The value of a key when it was last settled.
#[derive(Debug)]
enum Before {
    Missing,
    /// The size of a value that no holder shares.
    Bytes(usize),
    Value(Value),
}

#[derive(Debug)]
struct Pending {
    key: Key,
    before: Before,
    /// Where the next version of that value is.
    successor: Option<Place>,
    is_replaced: bool,
}

/// A key of the running command.
#[derive(Debug)]
struct Touched {
    place: Place,
    /// See [`extent`].
    extent: (usize, usize),
    is_replaced: bool,
}

/// The changes that are not settled yet. Empty between entries.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    /// By database and hash.
    pending: BTreeMap<(usize, u64), Pending>,
    touched: Vec<Touched>,
    weight: usize,
}

/// The approximate bytes of a value, and the number of elements that it has in trees.
fn extent(value: Option<&Value>) -> (usize, usize) {
    match value {
        None => (0, 0),
        Some(value @ Value::Queue(queue)) => (estimate(value), queue.len()),
        Some(value) => (estimate(value), value.member_count()),
    }
}

/// The bytes of a document that a command may have copied without changing its size.
fn rewritten_bytes(value: &Value, args: &[&[u8]]) -> usize {
    // A JSON write has its path after the key, and JSON.MSET repeats key, path and value.
    let has_wide_path = || !args.iter().skip(2).step_by(3).all(|path| is_simple_path(path));
    match value {
        Value::Json(_) if has_wide_path() && !is_injected(Bug::WidePathWeighsLittle) => estimate(value),
        _ => 0,
    }
}

impl Observers {
    /// Called after the holders have saved a record that is about to change, or with `None` when its key was
    /// created.
    pub(crate) fn track_write(
        &mut self,
        db: usize,
        hash: u64,
        key: &[u8],
        old: Option<&Record>,
        kind: ChangeKind,
    ) {
        let (value, is_replaced) = (old.map(|record| &record.value), kind == ChangeKind::Removal);
        let place = || Place(db, hash, Key::new(key));
        let is_pending = if let Some(pending) = self.writes.pending.get_mut(&(db, hash)) {
            pending.is_replaced |= is_replaced;
            true
        } else if let Some(before) = self.before(db, hash, key, value) {
            let pending = Pending { key: Key::new(key), before, successor: Some(place()), is_replaced };
            self.writes.pending.insert((db, hash), pending);
            true
        } else {
            false
        };
        if is_pending || self.garbage.is_over_limit() || self.flushed.is_counting() {
            match self.writes.touched.last_mut().filter(|last| (last.place.0, last.place.1) == (db, hash)) {
                Some(last) => last.is_replaced |= is_replaced,
                None => {
                    self.writes.touched.push(Touched { place: place(), extent: extent(value), is_replaced })
                }
            }
        }
    }

    /// What settling needs of an old value. `None` if the change needs no settling.
    fn before(&mut self, db: usize, hash: u64, key: &[u8], value: Option<&Value>) -> Option<Before> {
        let tracks_growth = self.flushed.tracks_growth();
        let Some(value) = value else { return tracks_growth.then_some(Before::Missing) };
        let is_held = |observers: &mut Self| {
            observers.history.is_some()
                || observers.views.holds(hash, key)
                || observers.all().any(|scan| scan.holds(hash))
        };
        match value {
            // A clone would make a change in place copy it.
            Value::String(string) if !string.is_shared() => {}
            Value::String(_) if !is_large(value) => {
                let bytes = size(value, usize::MAX).bytes;
                match &mut self.history {
                    Some(history) => history.charge(db, hash, key, bytes),
                    None if self.views.holds(hash, key) => self.views.charge(bytes),
                    None => {}
                }
            }
            _ if (tracks_growth || is_held(self)) && is_large(value) => {
                return Some(Before::Value(value.clone()));
            }
            _ => {}
        }
        tracks_growth.then(|| Before::Bytes(size(value, usize::MAX).bytes))
    }

    /// Frees the clone of an old value. Of the `released` bytes, those that stay allocated go to the newest
    /// holder of the key.
    fn charge_holder(
        &mut self,
        db: usize,
        hash: u64,
        key: &[u8],
        old: Value,
        released: usize,
        is_indexed: bool,
    ) {
        let (in_view, in_scan) = (self.views.holds(hash, key), self.all().any(|scan| scan.holds(hash)));
        // The base value in a region's merge state and the clone in a search index also keep nodes allocated.
        let has_others = self.history.is_some() || self.regions.is_some() || is_indexed;
        match (self.history.is_some() || in_scan, in_view) {
            (false, false) => return self.garbage.push_value(old, Some(released)),
            (false, true) if !has_others => return self.views.adopt(old, released),
            _ => {}
        }
        let mut nodes = Reclaimer::default();
        let retained = released.saturating_sub(nodes.push(old).bytes + nodes.free(usize::MAX).bytes);
        self.all().for_each(|scan| scan.charge(hash, retained, has_others || in_view));
        match &mut self.history {
            Some(history) => history.charge(db, hash, key, retained),
            None if in_view => self.views.charge_up_to_size(hash, retained),
            None => {}
        }
    }
}

impl Keyspace {
    /// Called after a value has moved to another key. Its holders still share it with a live key.
    pub(crate) fn track_move(&mut self, from: (usize, &[u8]), to: (usize, &[u8])) {
        if self.observers.is_idle() {
            return;
        }
        let (from_hash, to_hash) = (self.hash(from.1), self.hash(to.1));
        let writes = &mut self.observers.writes;
        if let Some(target) = writes.pending.get_mut(&(to.0, to_hash)) {
            target.successor = None;
        }
        if let Some(source) = writes.pending.get_mut(&(from.0, from_hash)) {
            source.successor = Some(Place(to.0, to_hash, Key::new(to.1)));
        }
        writes.touched.clear();
        writes.weight = WEIGHT_MAX;
        self.observers.all().for_each(|scan| scan.moved(from_hash, to_hash));
        self.observers.views.moved(from_hash, to_hash);
    }

    /// Applies the memory limits after a write, which may be one of many in a script.
    pub(crate) fn bound_memory(&mut self, args: &[&[u8]]) {
        self.free_region_garbage();
        if !self.observers.writes.touched.is_empty() {
            self.weigh_command(args);
        }
        let is_heavy = self.observers.writes.weight >= WEIGHT_MAX;
        let must_count = match &self.observers.undo {
            None => is_heavy,
            // The undo log holds the old values anyway, except the long strings of which it has only parts,
            // and flushed keys.
            Some(undo) => is_heavy && (undo.has_string_parts() || self.observers.flushed.tracks_growth()),
        };
        if must_count || self.observers.excess_bytes() > WEIGHT_MAX {
            self.settle_writes();
            self.enforce_history_limit();
        }
    }

    /// Makes all counts current, and applies the limits.
    #[inline(never)]
    pub(crate) fn bound_memory_after_entry(&mut self) {
        self.bound_memory(&[]);
        self.settle_writes();
        self.observers.writes.touched.shrink_to(1024);
        // The history expires at least as fast as entries extend it.
        self.drop_expired_history(
            2 * self.observers.history.as_ref().map_or(0, |history| history.added_by_entry()),
        );
        self.enforce_history_limit();
    }

    fn weigh_command(&mut self, args: &[&[u8]]) {
        let mut added: usize = args.iter().map(|arg| arg.len()).sum();
        let writes = &mut self.observers.writes;
        writes.weight += added + args.len() * ELEMENT_WEIGHT;
        for Touched { place: Place(db, hash, key), extent: old, is_replaced } in writes.touched.drain(..) {
            let live = self.databases.get(db).and_then(|database| database.table.get(hash, key.as_bytes()));
            let new = extent(live.map(|record| &record.value));
            // A small change copies all of a shared string.
            let is_string = live.is_some_and(|record| matches!(record.value, Value::String(_)));
            added += RECORD_BYTES + if is_replaced { new.0 } else { new.0.saturating_sub(old.0) };
            writes.weight += live.map_or(0, |record| rewritten_bytes(&record.value, args));
            writes.weight += match is_replaced || is_string {
                true => old.0 + new.0,
                false => old.0.abs_diff(new.0) + old.1.abs_diff(new.1) * ELEMENT_WEIGHT,
            };
        }
        self.offset_allocation(added);
    }

    /// Frees or counts deleted data faster than writes allocate.
    fn offset_allocation(&mut self, bytes: usize) {
        self.observers.garbage.offset(bytes);
        self.observers.flushed.count(usize::MAX, 2 * bytes);
    }

    /// Counts the pending changes. Must precede a change of the holders, and one of whole databases.
    pub(crate) fn settle_writes(&mut self) {
        self.observers.writes.weight = 0;
        let mut copied = 0;
        while let Some(((db, hash), pending)) = self.observers.writes.pending.pop_first() {
            let record_at =
                |Place(db, hash, key): &Place| self.databases.get(*db)?.table.get(*hash, key.as_bytes());
            let new = pending.successor.as_ref().and_then(record_at).map(|record| &record.value);
            let keys = isize::from(new.is_some()) - isize::from(!matches!(pending.before, Before::Missing));
            let whole = || new.map_or(0, |new| size(new, VALUE_WORK_MAX).bytes);
            let (released, added) = match pending.before {
                Before::Missing => (0, whole()),
                Before::Bytes(bytes) => (bytes, whole()),
                Before::Value(old) => {
                    // The work for a change in place follows that of the command.
                    let work_max = if pending.is_replaced { VALUE_WORK_MAX } else { usize::MAX };
                    let change = difference(&[&old], new, work_max);
                    let released = match change.work > work_max {
                        true => at_least_estimate(change.released, &old),
                        false if is_injected(Bug::CopiedNodesUncounted) => {
                            change.released.saturating_sub(change.added)
                        }
                        false => change.released,
                    };
                    let key = pending.key.as_bytes();
                    let is_indexed = self
                        .databases
                        .get_mut(db)
                        .is_some_and(|database| database.changed_keys.covers(key, &old));
                    self.observers.charge_holder(db, hash, key, old, released, is_indexed);
                    copied += change.added;
                    (released, change.added)
                }
            };
            let of_keys = keys * (RECORD_BYTES + pending.key.heap_bytes()).cast_signed();
            self.observers.flushed.growth += of_keys + added.cast_signed() - released.cast_signed();
        }
        self.offset_allocation(copied);
    }
}
