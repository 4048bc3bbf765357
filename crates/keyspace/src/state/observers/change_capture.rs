//! Change data capture (CDC). The entry that changes a key also records the change: in a stream for
//! subscribers, or as a job that writes the key to the origin of a cache.
//!
//! Captures are replicated settings, so all replicas record the same changes, whatever their clients
//! subscribe to.
//!
//! From cluster version 7 on, a capture into a stream belongs to a user. If a change cannot be recorded,
//! because that user has lost its permissions or memory is short, the stream gets a gap that is reported to
//! its subscribers.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_data::error::CommandError;
use quorate_data::glob;
use quorate_data::number::I64_TEXT_BYTES_MAX;
use quorate_data::rdb;
use quorate_data::size::JOB_BYTES;
use quorate_data::types::queue::{Job, Queue, Settings, Task};
use quorate_data::types::stream::{RequestedId, Stream};
use quorate_data::types::string::Str;
use quorate_data::value::Value;
use quorate_data::varint::{put_bytes, put_varint, take_bytes, take_varint};
use quorate_inject::{Bug, is_injected};
use smallvec::SmallVec;

use super::events::NotifyFlags;
use super::origin_losses::OriginLosses;
use crate::state::catalog::users::NODE_USER;
use crate::state::keyspace::{Expiry, Keyspace, Meta};
use crate::state::regions::recorder::EFFECT_COPIES;
use crate::state::requests::budget::{BYTES_PER_STEP, Enforcement, SORT_STEPS};

/// The prefix of the replicated settings that define captures.
pub(crate) const PREFIX: &str = "capture.";
/// Larger values are not recorded. A subscriber that needs one reads the key.
pub(crate) const VALUE_BYTES_MAX: usize = 64 << 10;
/// The memory of a pending change, or of its record, without the key and the value.
const CHANGE_BYTES: u64 = 48;
/// The work of comparing a key with one capture.
const MATCH_STEPS: u64 = 8;
/// Events that do not change a value.
const NON_VALUE_EVENTS: [&str; 3] = ["expire", "persist", "new"];
/// Events after which the key, or every key of the database, does not exist.
const REMOVALS: [&str; 6] = ["del", "expired", "evicted", "rename_from", "move_from", "flushdb"];
/// Events that give a key the value of another key, or of a payload.
const REPLACEMENTS: [&str; 4] = ["rename_to", "move_to", "copy_to", "restore"];
/// The length limit of a change stream that has no configured retention.
pub(crate) const DEFAULT_STREAM_LEN: u64 = 1_000_000;

/// The `TRIES` of an origin's queue. The origin must get a write, however long it is down.
pub(crate) const ORIGIN_TRIES: u64 = u32::MAX as u64;

pub(crate) const ORIGIN_BACKLOG_FULL: CommandError =
    CommandError::fixed("OVERLOADED too many writes wait for the source of this key: nothing was applied");

/// A database and a key.
type DbKey = (usize, Box<[u8]>);
type DbKeyRef<'a> = (usize, &'a [u8]);

type Words<'a> = SmallVec<Cow<'a, [u8]>, 8>;

/// The name of the field with a captured value, and that value.
type NamedValue = (&'static str, Vec<u8>);

/// What reading the values for the records of some changes remembers.
struct Values<'a> {
    /// The last key that was read. A script may have changed it many times, and each of its records has the
    /// same value.
    last: Option<(DbKeyRef<'a>, Option<NamedValue>)>,
    /// The work that has not been charged yet.
    steps: u64,
    /// Once the request has taken this many steps, no further value is read.
    steps_end: u64,
}

/// The work of dumping a value, or of finding that it is too large.
fn dump_steps(value: &Value) -> u64 {
    const ELEMENTS_MAX: u64 = VALUE_BYTES_MAX as u64 / 2;
    if matches!(value, Value::String(_)) || !value.info().is_captured {
        return 0;
    }
    let size = value.size_up_to(VALUE_BYTES_MAX as u64);
    let elements = if size.elements > ELEMENTS_MAX { 0 } else { size.elements };
    (elements + 1) * SORT_STEPS / 2 + size.bytes.min(VALUE_BYTES_MAX as u64) / 4
}

/// One capture: which changes are recorded, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Capture {
    /// The database of the target key.
    pub(crate) db: usize,
    pub(crate) key: Box<[u8]>,
    /// For a stream, a glob pattern over the keys of all databases. For a queue, a key prefix within its own
    /// database.
    pub(crate) pattern: Box<[u8]>,
    pub(crate) into: CaptureTarget,
    /// The number of the user that set the capture. `None` for an origin, and for a capture that was set
    /// below cluster version 7.
    pub(crate) owner: Option<u64>,
}

/// The kind of key that changes are recorded in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CaptureTarget {
    /// A stream. The capture ends when the stream is deleted.
    Stream {
        /// Whether entries include the new value.
        values: bool,
    },
    /// A queue, created on demand, with one job for each changed key. The job carries the value.
    Queue,
}

/// A change that is not recorded yet.
#[derive(Debug)]
pub(crate) struct PendingChange {
    event: &'static str,
    db: usize,
    /// `None` means all keys of the database.
    key: Option<Box<[u8]>>,
    /// Whether the change must be written to the origin.
    is_for_origin: bool,
    /// Whether a string command made the change.
    is_string_command: bool,
}

impl Capture {
    pub(crate) fn name(db: usize, key: &[u8]) -> String {
        format!("{PREFIX}{db}.{}", key.escape_ascii())
    }

    /// The value of its setting.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let kind = match self.into {
            CaptureTarget::Stream { values } => u64::from(values),
            CaptureTarget::Queue => 2,
        };
        [kind, self.db as u64].into_iter().for_each(|n| put_varint(&mut out, n));
        [&self.key, &self.pattern].into_iter().for_each(|bytes| put_bytes(&mut out, bytes));
        if let Some(owner) = self.owner {
            put_varint(&mut out, owner);
        }
        out
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let into = match take_varint(&mut bytes).ok()? {
            kind @ 0..=1 => CaptureTarget::Stream { values: kind == 1 },
            2 => CaptureTarget::Queue,
            _ => return None,
        };
        let db = usize::try_from(take_varint(&mut bytes).ok()?).ok()?;
        let (key, pattern) = (take_bytes(&mut bytes).ok()?.into(), take_bytes(&mut bytes).ok()?.into());
        let owner = if bytes.is_empty() { None } else { Some(take_varint(&mut bytes).ok()?) };
        Some(Self { db, key, pattern, into, owner })
    }

    /// All captures of a state, ordered by the names of their settings.
    pub(crate) fn all(meta: &Meta) -> Arc<[Self]> {
        let settings = meta.metadata.range(PREFIX.to_owned()..);
        let settings = settings.take_while(|(name, _)| name.starts_with(PREFIX));
        settings.filter_map(|(_, value)| Self::decode(value)).collect()
    }

    pub(crate) fn is_at(&self, db: usize, key: &[u8]) -> bool {
        self.db == db && *self.key == *key
    }

    pub(crate) fn matches(&self, db: usize, key: &[u8]) -> bool {
        match self.into {
            CaptureTarget::Stream { .. } => glob::matches(&self.pattern, key),
            CaptureTarget::Queue => self.db == db && key.starts_with(&self.pattern),
        }
    }
}

/// The active captures, and the changes that the current entry has yet to record.
#[derive(Debug, Default)]
pub(crate) struct CaptureBuffer {
    pub(crate) captures: Arc<[Capture]>,
    pending: Vec<PendingChange>,
    /// The memory that `pending` and its records have not been charged yet.
    uncharged_bytes: u64,
    /// The stream or the owner of a capture may have been deleted.
    may_be_gone: bool,
    /// Keys of an origin whose string was deleted or overwritten.
    strings_removed: BTreeSet<DbKey>,
    /// Target keys whose value was replaced.
    replaced: BTreeSet<DbKey>,
    /// Memory is short while the steps of a cross-shard transaction run. The steps themselves are never
    /// refused.
    pub(crate) participant_lacks_memory: bool,
    /// The current change concerns only the cache, so the origin must not get it: a fill or an expiry.
    pub(crate) is_fill: bool,
    /// Keys with a pending change for their origin, and no expiry or flush since.
    unsent: BTreeSet<DbKey>,
    /// Written strings that have expired or were flushed before their jobs were added. The origin gets them.
    vanished: BTreeMap<DbKey, Str>,
    pub(crate) losses: OriginLosses,
}

impl CaptureBuffer {
    /// Replaces the captures, in or after the entry `index`.
    pub(crate) fn set_captures(&mut self, captures: Arc<[Capture]>, index: u64) {
        let is_of_origin = |capture: &&Capture| capture.into == CaptureTarget::Queue;
        if !captures.iter().filter(is_of_origin).eq(self.captures.iter().filter(is_of_origin)) {
            self.losses.restart_after(index);
        }
        self.captures = captures;
    }

    /// Whether the writes of a key are sent to an origin.
    pub(crate) fn has_origin(&self, db: usize, key: &[u8]) -> bool {
        self.captures.iter().any(|capture| capture.into == CaptureTarget::Queue && capture.matches(db, key))
    }

    /// The string that the origin gets for a key that has vanished since it was written.
    pub(crate) fn vanished_value(&self, db: usize, key: &[u8]) -> Option<&Str> {
        if self.vanished.is_empty() { None } else { self.vanished.get(&(db, key.into())) }
    }

    /// Called before a key loses this value in the entry `index`, also if it has expired.
    #[inline]
    pub(in crate::state) fn queue_removed(&mut self, index: u64, db: usize, key: &[u8], value: &Value) {
        if let Value::Queue(queue) = value
            && self.capture_at(db, key).is_some()
        {
            self.losses.discarded(index, key, queue.len());
        }
    }

    pub(crate) fn event(&mut self, class: NotifyFlags, event: &'static str, db: usize, key: &[u8]) {
        if class.contains(NotifyFlags::EXPIRED) && is_injected(Bug::ExpiryNotCaptured) {
            return;
        }
        if self.captures.iter().any(|capture| capture.is_at(db, key)) {
            self.may_be_gone = true;
            if REPLACEMENTS.contains(&event) {
                self.replaced.insert((db, key.into()));
            }
        } else if !class.intersects(NotifyFlags::NEW | NotifyFlags::STREAM)
            && let matches @ 1.. = self.captures.iter().filter(|capture| capture.matches(db, key)).count()
        {
            self.uncharged_bytes += (1 + matches as u64) * (CHANGE_BYTES + key.len() as u64);
            let is_new = !self.is_fill
                && !class.intersects(NotifyFlags::EXPIRED | NotifyFlags::EVICTED)
                && !NON_VALUE_EVENTS.contains(&event);
            let is_of_string = class.contains(NotifyFlags::STRING);
            if is_new
                && !self.vanished.is_empty()
                && (is_of_string || REMOVALS.contains(&event) || REPLACEMENTS.contains(&event))
            {
                self.vanished.remove(&(db, key.into()));
            }
            if is_new && self.has_origin(db, key) {
                self.unsent.insert((db, key.into()));
            }
            self.pending.push(PendingChange {
                event,
                db,
                key: Some(key.into()),
                is_for_origin: is_new,
                is_string_command: is_of_string,
            });
        }
    }

    /// The capture that writes into this key.
    pub(crate) fn capture_at(&self, db: usize, key: &[u8]) -> Option<&Capture> {
        self.captures.iter().find(|capture| capture.is_at(db, key))
    }

    /// Called before a key loses this value.
    #[inline]
    pub(in crate::state) fn value_removed(&mut self, db: usize, key: &[u8], value: &Value) {
        if self.has_origin(db, key) && matches!(value, Value::String(_)) {
            self.strings_removed.insert((db, key.into()));
        }
    }

    /// Called when a user was changed or deleted.
    pub(crate) fn users_changed(&mut self) {
        self.may_be_gone |= self.captures.iter().any(|capture| capture.owner.is_some());
    }

    /// Called when a whole database was flushed or swapped.
    pub(crate) fn database(&mut self, event: &'static str, db: usize) {
        if !self.captures.is_empty() {
            self.may_be_gone = true;
            self.uncharged_bytes += (1 + self.captures.len() as u64) * CHANGE_BYTES;
            self.pending.push(PendingChange {
                event,
                db,
                key: None,
                is_for_origin: false,
                is_string_command: false,
            });
        }
    }
}

impl Keyspace {
    /// Starts a capture.
    pub(crate) fn start_capture(&mut self, capture: &Capture) {
        if !self.events.cdc.captures.contains(capture) {
            self.set_metadata(&Capture::name(capture.db, &capture.key), Some(&capture.encode()));
            self.send_capture(capture.db, &capture.key);
        }
    }

    /// Ends the capture into a key. Returns false if there was none.
    pub(crate) fn end_capture(&mut self, db: usize, key: &[u8]) -> bool {
        let existed = self.set_metadata(&Capture::name(db, key), None);
        if existed {
            self.send_capture(db, key);
        }
        existed
    }

    /// Propagates the current capture into a key to all shards.
    pub(crate) fn share_capture(&mut self, db: usize, key: &[u8]) {
        let capture = self.capture_at(db, key).cloned();
        let value = capture.as_ref().map(Capture::encode);
        if let Some(access_set) = &mut self.access_set {
            access_set.captures.extend(capture);
        }
        self.put_capture(&Capture::name(db, key), value.as_deref());
    }

    /// The captures that have not ended. Only the shard of a stream knows that its capture has ended with it,
    /// so a cross-shard transaction loads every stream, and removes the ended captures from all shards.
    pub(crate) fn prune_captures(&mut self) -> Vec<Capture> {
        let captures = self.events.cdc.captures.clone();
        let Some(access_set) = &self.access_set else { return captures.to_vec() };
        captures.iter().for_each(|capture| access_set.require(&capture.key));
        let exists =
            |capture: &Capture| access_set.captures.iter().any(|own| own.is_at(capture.db, &capture.key));
        let (existing, ended): (Vec<_>, Vec<_>) = captures.iter().cloned().partition(exists);
        for capture in ended {
            self.put_capture(&Capture::name(capture.db, &capture.key), None);
        }
        existing
    }

    /// Called when a value was taken out of its key, to be deleted or stored under another name.
    #[inline]
    pub(in crate::state) fn on_value_taken(&mut self, db: usize, key: &[u8], value: &mut Value) {
        // Dropping a cached copy deletes nothing at the origin, even if the key gets another type next.
        if !(self.events.cdc.is_fill && self.level().protects_origins) {
            self.events.cdc.value_removed(db, key, value);
        }
        self.events.cdc.queue_removed(self.meta.index, db, key, value);
        if let Value::Stream(stream) = value
            && self.level().bounds_captures
            && self.capture_at(db, key).is_some()
        {
            stream.note_capture_ended();
        }
    }

    /// Whether the expiry and the flush of a key must be kept from an origin.
    pub(crate) fn hides_removal_from_origin(&self, db: usize, key: &[u8]) -> bool {
        self.events.cdc.has_origin(db, key) && self.level().protects_origins
    }

    /// Keeps a written string for the origin, although the cache does not keep it.
    pub(crate) fn keep_written_value(&mut self, db: usize, key: &[u8], value: impl FnOnce() -> Str) {
        if self.hides_removal_from_origin(db, key) {
            let value = value();
            self.charge_retained(CHANGE_BYTES + (key.len() + value.len()) as u64);
            self.events.cdc.vanished.insert((db, key.into()), value);
        }
    }

    /// Called before a key expires or is flushed. A script may have written it, and adds its jobs at its end.
    pub(crate) fn keep_pending_value(&mut self, db: usize, key: &[u8]) {
        if self.hides_removal_from_origin(db, key)
            && self.events.cdc.unsent.remove(&(db, key.into()))
            && let Some(Value::String(text)) = self.live(db, self.hash(key), key).map(|record| &record.value)
        {
            let text = text.clone();
            self.keep_written_value(db, key, || text);
        }
    }

    /// Calls [`Self::keep_pending_value`] for the written keys of a database.
    pub(in crate::state) fn keep_pending_values(&mut self, db: usize) {
        if !self.level().protects_origins {
            return;
        }

        let of_database = self.events.cdc.unsent.range((db, Box::default())..(db + 1, Box::default()));
        for (_, key) in Vec::from_iter(of_database.cloned()) {
            self.keep_pending_value(db, &key);
        }
    }

    /// The target keys of the captures that may record changes of this key.
    pub fn capture_targets(&self, key: &[u8]) -> impl Iterator<Item = &[u8]> {
        let captures = self.events.cdc.captures.iter();
        captures.filter(move |capture| capture.matches(capture.db, key)).map(|capture| &*capture.key)
    }

    /// The number of captures.
    pub(crate) fn capture_count(&self) -> usize {
        self.events.cdc.captures.len()
    }

    /// The capture that writes into this key.
    pub(crate) fn capture_at(&self, db: usize, key: &[u8]) -> Option<&Capture> {
        self.events.cdc.capture_at(db, key)
    }

    /// Moves captures along with their target keys on SWAPDB.
    pub(in crate::state) fn swap_captures(&mut self, a: usize, b: usize) {
        let moved: Vec<Capture> =
            self.events.cdc.captures.iter().filter(|c| c.db == a || c.db == b).cloned().collect();
        for capture in &moved {
            self.end_capture(capture.db, &capture.key);
        }
        for capture in moved {
            let db = if capture.db == a { b } else { a };
            self.start_capture(&Capture { db, ..capture });
        }
    }

    /// The captures of a database whose queue cannot take another change.
    pub(crate) fn full_captures(&self, db: usize) -> impl Iterator<Item = &Capture> {
        let is_near = move |capture: &&Capture| capture.into == CaptureTarget::Queue && capture.db == db;
        self.events.cdc.captures.iter().filter(is_near).filter(move |capture| {
            // A workspace has locked the queue if it has locked a key that the queue captures.
            if let Some(remote) = self.access_set.as_ref().and_then(|set| set.remote.get(&capture.key)) {
                return remote.is_full_in.contains(&db);
            }
            match self
                .live(db, self.settings.rules.hash(&capture.key), &capture.key)
                .map(|record| &record.value)
            {
                Some(Value::Queue(queue)) => queue.len() as u64 >= queue.settings().max_len,
                found => found.is_some(),
            }
        })
    }

    /// Whether the writes to an origin wait in this key, in any database.
    pub(crate) fn is_origin_queue(&self, key: &[u8]) -> bool {
        self.events
            .cdc
            .captures
            .iter()
            .any(|capture| capture.into == CaptureTarget::Queue && *capture.key == *key)
    }

    /// Charges the changes of a command that wait to be recorded, and returns the work of noting them. A
    /// script records them at its end.
    pub(crate) fn charge_pending_changes(&mut self) -> u64 {
        let bytes = std::mem::take(&mut self.events.cdc.uncharged_bytes);
        self.charge_retained(bytes);
        self.capture_count() as u64 * MATCH_STEPS + bytes / 2
    }

    /// Records the changes since the last call.
    #[inline]
    pub(crate) fn flush_captures(&mut self) {
        let cdc = &mut self.events.cdc;
        cdc.is_fill = false;
        if cdc.pending.is_empty() && !cdc.may_be_gone {
            if !cdc.strings_removed.is_empty() {
                cdc.strings_removed.clear();
            }
            return;
        }
        self.write_captures();
    }

    #[inline(never)]
    fn write_captures(&mut self) {
        let cdc = &mut self.events.cdc;
        let (pending, captures) = (std::mem::take(&mut cdc.pending), cdc.captures.clone());
        let steps_end = match self.level().charges_commands {
            true => self.budget.charged().steps.saturating_add(self.settings.script_steps_max),
            false => u64::MAX,
        };
        let mut values = Values { last: None, steps: 0, steps_end };

        self.begin_command();
        for capture in &*captures {
            if self.owns(&capture.key) {
                self.flush_capture(capture, &pending, &mut values);
            } else if self.misses_any(capture, &pending) {
                self.flag_missed_change(&capture.key);
            }
            // Each shard ends the captures of a user when it deletes that user itself.
            if self.access_set.is_none() && self.has_lost_owner(capture) {
                self.mark_capture_gap(capture);
                self.end_capture(capture.db, &capture.key);
            }
        }
        if values.last.is_some() {
            // A dump is built before its size is known, and then compressed.
            self.budget.note_temporary(4 * VALUE_BYTES_MAX as u64);
        }
        self.end_command();
        // Writes to the target keys are not captured themselves.
        let cdc = &mut self.events.cdc;
        cdc.pending.clear();
        cdc.uncharged_bytes = 0;
        cdc.strings_removed.clear();
        cdc.replaced.clear();
        cdc.unsent.clear();
        cdc.vanished.clear();
        cdc.may_be_gone = false;
    }

    /// Whether a capture into a stream of another log misses any of these changes.
    fn misses_any(&self, capture: &Capture, pending: &[PendingChange]) -> bool {
        if capture.into == CaptureTarget::Queue || self.access_set.is_some() {
            return false;
        }

        // A cross-shard transaction records the changes of its steps, except the expiry of a key that a step
        // overwrites. A flush runs in the log of the stream too.
        let is_step = self.budget.enforcement == Enforcement::Committed;
        let mut unrecorded = pending.iter().filter(|change| !is_step || change.event == "expired");
        unrecorded.any(|change| change.key.as_ref().is_some_and(|key| capture.matches(change.db, key)))
    }

    fn has_lost_owner(&self, capture: &Capture) -> bool {
        capture.owner.is_some_and(|owner| owner != NODE_USER && self.meta.users.by_number(owner).is_none())
    }

    /// Whether the owner of a capture is disabled, or would not be permitted to set the capture now.
    fn is_paused(&self, capture: &Capture) -> bool {
        let line: [&[u8]; 4] = [b"XCFGSET", &capture.key, b"CAPTURE", &capture.pattern];
        let is_permitted = |owner| self.meta.users.is_active(owner) && self.may_read_all_keys(owner, &line);
        !capture.owner.is_none_or(is_permitted) && !is_injected(Bug::CaptureOutlivesPermission)
    }

    /// Whether change streams must not grow, because the leader is above `maxmemory`.
    fn captures_lack_memory(&self) -> bool {
        (self.memory_short || self.events.cdc.participant_lacks_memory)
            && self.level().bounds_captures
            && !is_injected(Bug::CaptureIgnoresMemory)
    }

    fn stream_of_capture(&self, capture: &Capture) -> Option<&Stream> {
        self.live(capture.db, self.hash(&capture.key), &capture.key)?.value.as_stream().ok()
    }

    /// Tells the subscribers of all captures that keys have changed without notifications.
    pub(crate) fn mark_capture_gaps(&mut self) {
        self.events.cdc.captures.clone().iter().for_each(|capture| self.mark_capture_gap(capture));
    }

    /// Marks a gap at the end of a capture's stream, for its subscribers.
    pub(crate) fn mark_capture_gap(&mut self, capture: &Capture) {
        if self.stream_of_capture(capture).is_some_and(Stream::would_note_gap)
            && self.is_home_of(&capture.key)
            && let Some(stream) = self.modify_groups(capture.db, self.hash(&capture.key), &capture.key, true)
        {
            stream.note_gap();
        }
    }

    /// The capture continues in a stream that has replaced its own. That stream lacks earlier changes, and
    /// may lack a limit.
    fn adopt_stream(&mut self, capture: &Capture) {
        if let Some(Value::Stream(stream)) = self.modify(capture.db, self.hash(&capture.key), &capture.key) {
            stream.note_gap();
            stream.note_capture_started();
            let config = &mut stream.extra_mut().config;
            if config.max_len == 0 && config.max_age_ms == 0 {
                config.max_len = DEFAULT_STREAM_LEN;
            }
        }
    }

    fn flush_capture<'a>(
        &mut self,
        capture: &Capture,
        pending: &'a [PendingChange],
        values: &mut Values<'a>,
    ) {
        let (db, key, is_workspace) = (capture.db, &*capture.key, self.access_set.is_some());
        // The stream may arrive later than the setting, and its home ends the capture.
        if self.level().follows_merge_rules && !self.is_home_of(key) {
            return;
        }
        if !is_workspace && capture.into != CaptureTarget::Queue {
            if self.stream_of_capture(capture).is_none() {
                self.end_capture(db, key);
                return;
            }
            let mut replaced = self.events.cdc.replaced.iter();
            if self.level().bounds_captures
                && replaced.any(|(db, key)| capture.is_at(*db, key))
                && self.is_home_of(key)
            {
                self.adopt_stream(capture);
            }
        }
        let superseded = self.superseded_changes(capture, pending);

        for (at, change) in pending.iter().enumerate() {
            let is_other = change.key.as_ref().is_some_and(|key| !capture.matches(change.db, key));
            if is_other || superseded.contains(&at) {
                continue;
            }
            let record = self.change_record(capture.into, change, values);
            self.budget.add_steps(std::mem::take(&mut values.steps));
            let Some(words) = record else { continue };
            // A dump is built in a growing buffer, and its value is copied for the record.
            self.budget.note_temporary(2 * words.iter().map(|word| word.len() as u64).sum::<u64>());
            let words: SmallVec<&[u8], 8> = words.iter().map(|word| &**word).collect();
            match &change.key {
                Some(of_key) if is_workspace => self.put_captured_change(capture, of_key, &words),
                None if is_workspace => {}
                _ => self.append_change(capture, &words),
            }
        }
    }

    /// The positions of the changes whose job a later change would replace by the same one. Each job would
    /// copy the whole string.
    fn superseded_changes(&self, capture: &Capture, pending: &[PendingChange]) -> BTreeSet<usize> {
        if capture.into != CaptureTarget::Queue || pending.len() == 1 || !self.level().charges_commands {
            return BTreeSet::new();
        }
        let mut later = BTreeSet::new();
        let mut is_superseded = |change: &'_ PendingChange| {
            let Some(key) = change.key.clone().filter(|_| change.is_for_origin) else { return false };
            let record = self.live(change.db, self.settings.rules.hash(&key), &key);
            let has_string = record.is_some_and(|record| matches!(record.value, Value::String(_)))
                || self.events.cdc.vanished_value(change.db, &key).is_some();
            has_string && !later.insert((change.db, key))
        };
        (0..pending.len()).rev().filter(|at| is_superseded(&pending[*at])).collect()
    }

    /// The record of a change: fields and values for a stream, or the name and payload of a job.
    fn change_record<'a>(
        &self,
        into: CaptureTarget,
        change: &'a PendingChange,
        known: &mut Values<'a>,
    ) -> Option<Words<'a>> {
        let (key, is_level_7) = (change.key.as_deref(), self.level().bounds_captures);
        let CaptureTarget::Stream { values } = into else {
            let name = key.filter(|_| change.is_for_origin)?;
            let held_string = || {
                change.is_string_command
                    || self.events.cdc.strings_removed.contains(&(change.db, name.into()))
            };
            let value = self.live(change.db, self.hash(name), name).map(|record| &record.value);
            let string = match value {
                Some(Value::String(text)) => Some(text),
                _ => self.events.cdc.vanished_value(change.db, name),
            };
            let text = match (string, value) {
                (Some(text), _) => {
                    known.steps += text.len() as u64 / BYTES_PER_STEP;
                    [b"+", text.bytes(&mut [0; I64_TEXT_BYTES_MAX])].concat()
                }
                // An origin stores strings. It loses a key only when the key loses a string.
                _ if is_level_7 => held_string().then(|| b"-".to_vec())?,
                (None, None) => b"-".to_vec(),
                (None, Some(_)) => return None,
            };
            return Some(SmallVec::from([name.into(), text.into()]));
        };
        // The same command or script may have given a removed key a new value since.
        let has_value = values && !(is_level_7 && REMOVALS.contains(&change.event));
        let value = key.filter(|_| has_value).and_then(|key| self.value_for_record(change.db, key, known));
        let pairs = [
            ("event", Cow::from(change.event.as_bytes())),
            ("db", change.db.to_string().into_bytes().into()),
        ]
        .into_iter();
        let pairs = pairs
            .chain(key.map(|key| ("key", key.into())))
            .chain(value.map(|(name, value)| (name, value.into())));
        Some(pairs.flat_map(|(name, value)| [name.as_bytes().into(), value]).collect())
    }

    /// [`Self::captured_value`], unless the request has no memory or steps left for it. The changes of a
    /// script can no longer be refused.
    fn value_for_record<'a>(&self, db: usize, key: &'a [u8], known: &mut Values<'a>) -> Option<NamedValue> {
        let is_spent = self.budget.is_overdrawn() || self.budget.charged().steps > known.steps_end;
        if is_spent && !is_injected(Bug::RecordedChangesUncharged) {
            return None;
        }
        if known.last.as_ref().is_none_or(|(place, _)| *place != (db, key)) {
            let value = self.live(db, self.hash(key), key).map(|record| &record.value);
            known.steps += value.map_or(0, dump_steps);
            known.last = Some(((db, key), self.captured_value(db, key)));
        }
        let value = known.last.as_ref().and_then(|(_, value)| value.clone())?;
        known.steps += value.1.len() as u64 / BYTES_PER_STEP;
        Some(value)
    }

    /// The value of a key, unless it is too large: a string as it is, other types as a DUMP payload.
    fn captured_value(&self, db: usize, key: &[u8]) -> Option<NamedValue> {
        // The leader of its shard has found the whole value too large.
        if self.access_set.as_ref().is_some_and(|set| set.partial.contains(key)) {
            return None;
        }
        let value = &self.live(db, self.hash(key), key)?.value;
        let value = match value {
            Value::String(text) if text.len() > VALUE_BYTES_MAX => return None,
            Value::String(text) => ("value", text.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec()),
            value if !value.info().is_captured || !self.is_worth_dumping(value) => return None,
            _ => ("dump", self.dump(db, key)?.1),
        };
        Some(value).filter(|(_, bytes)| bytes.len() <= VALUE_BYTES_MAX)
    }

    /// Whether the payload of a collection may be small enough to capture.
    ///
    /// Below cluster version 8, the memory size decides, although that of a list or a stream depends on its
    /// history. Any other rule would disagree with the released binaries in a mixed cluster, and replay their
    /// logs differently.
    #[expect(clippy::disallowed_methods, reason = "released cluster versions are frozen")]
    fn is_worth_dumping(&self, value: &Value) -> bool {
        if self.level().measures_contents && !is_injected(Bug::CaptureDependsOnLayout) {
            return rdb::may_fit(value, VALUE_BYTES_MAX);
        }
        value.memory_bytes() <= 4 * VALUE_BYTES_MAX
    }

    /// Whether the entry for a change can be added to the stream of a capture.
    fn can_record(&self, capture: &Capture, words: &[&[u8]]) -> bool {
        // The entry for a removal has no value, and takes less memory than the key has freed. RENAME and MOVE
        // free nothing.
        let frees_memory =
            || matches!(words, [_, b"del" | b"expired" | b"evicted" | b"flushdb" | b"flushslots", ..]);
        let is_out_of_ids = || {
            let stream = self.stream_of_capture(capture);
            stream.is_some_and(|stream| stream.resolve(RequestedId::Next, self.time_ms()).is_none())
        };
        !(self.is_paused(capture)
            || self.captures_lack_memory() && !frees_memory()
            || self.level().bounds_captures && is_out_of_ids())
    }

    /// Appends a record that [`Self::change_record`] built, in this shard or in a cross-shard transaction.
    pub(crate) fn append_change(&mut self, capture: &Capture, words: &[&[u8]]) {
        let (db, key, hash) = (capture.db, &*capture.key, self.hash(&capture.key));
        let (now_ms, rules) = (self.time_ms(), self.settings.rules);
        if !self.is_home_of(key) {
            return;
        }
        if capture.into != CaptureTarget::Queue && !self.can_record(capture, words) {
            return self.mark_capture_gap(capture);
        }
        let word_bytes: usize = words.iter().map(|word| word.len()).sum();
        let record_bytes = if capture.into == CaptureTarget::Queue { JOB_BYTES } else { 0 };
        self.charge_bytes(word_bytes as u64 + record_bytes, 0);
        if self.regions().is_some() {
            self.charge_effects(EFFECT_COPIES * word_bytes as u64);
        }
        if capture.into == CaptureTarget::Queue && self.live(db, hash, key).is_none() {
            let mut queue = Box::<Queue>::default();
            queue.set_settings(Settings { tries: ORIGIN_TRIES, ..queue.settings() });
            self.set(db, hash, key, Value::Queue(queue), Expiry::Clear);
        }
        match (self.modify(db, hash, key), capture.into, words) {
            (Some(Value::Stream(stream)), CaptureTarget::Stream { .. }, pairs) => {
                if let Some(id) = stream.resolve(RequestedId::Next, now_ms) {
                    stream.append(id, pairs, &rules);
                    stream.apply_retention(now_ms);
                }
            }
            (Some(Value::Queue(queue)), CaptureTarget::Queue, [name, text]) => {
                queue.push(Job::new(name, Task { text: (*text).into(), ..Task::default() }, now_ms), true);
            }
            _ => {}
        }
    }
}
