//! Serializes the state of a region in slices, as a sequence of items: length, kind (1 byte), body.
//!
//! | kind | body |
//! |---|---|
//! | `CORE` | the [`Core`](super::Core) and the totals of the conflicts |
//! | `INSTALLING` | [`Regions::installing`], if that is set. From cluster version 8 on |
//! | `STATE` | which merge state follows, its progress, its buffers and its sweep |
//! | `MARKS` | marks of members of the next history. From cluster version 8 on; before, they are in its `KEY` |
//! | `KEY` | one history of that state, with the type of its base and, if that is small, its fields |
//! | `FIELDS` | further fields of that base |
//! | `PAUSES`, `NOTE` | the pauses of one region in that state; one of its pending notes. From cluster version 8 on |
//! | `CONFLICT` | one conflict |

use std::sync::Arc;

use quorate_data::collection::{self, Builder, Collection};
use quorate_data::encodings::EncodingRules;
use quorate_data::level::Behaviour;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::value::Parts;
use quorate_data::varint::{DecodeError, put_bytes, put_varint, take_array, take_bytes, take_varint};

use super::changeset::{from_bytes, to_bytes};
use super::conflicts::Conflict;
use super::effect::{Effect, Origin};
use super::history::{Bucket, Histories, KeyHistory, KeyId, RANGES, Sweep};
use super::marks::{Mark, Marks};
use super::run::Stored;
use super::{MergeState, Regions};
use crate::state::snapshots::contents::{put_whole, take_whole};
use crate::state::storage::key::Key;

const CORE: u8 = 0;
const STATE: u8 = 1;
const KEY: u8 = 2;
const FIELDS: u8 = 3;
const CONFLICT: u8 = 4;
const INSTALLING: u8 = 5;
const MARKS: u8 = 6;
const PAUSES: u8 = 7;
const NOTE: u8 = 8;

/// The merge states, in the order in which they are written.
const LIVE: usize = 0;
const CHECKPOINT: usize = 1;
const REBUILD: usize = 2;

/// The forms of the base in a `KEY` item.
const NO_BASE: u8 = 0;
const WHOLE_BASE: u8 = 1;
const LARGE_BASE: u8 = 2;

/// The approximate size of a slice.
const SLICE_BYTES: usize = 32 << 10;
/// The fields of a larger base follow in items of their own.
const WHOLE_FIELDS_MAX: usize = 256;

/// Appends an item.
pub(crate) fn put_item(out: &mut Vec<u8>, kind: u8, body: &[u8]) {
    put_varint(out, 1 + body.len() as u64);
    out.push(kind);
    out.extend_from_slice(body);
}

/// Appends `bytes` to `pending`, and calls `each` with the kind and body of every item that is then complete.
pub(crate) fn take_items<E: From<DecodeError>>(
    pending: &mut Vec<u8>,
    bytes: &[u8],
    mut each: impl FnMut(u8, &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    pending.extend_from_slice(bytes);
    let mut used = 0;
    loop {
        let mut rest = &pending[used..];
        let Ok(item) = take_bytes(&mut rest) else { break };
        let (kind, body) = item.split_first().ok_or(DecodeError)?;
        each(*kind, body)?;
        used = pending.len() - rest.len();
    }
    pending.drain(..used);
    Ok(())
}

/// Writes a clone of the state, and releases what it has written.
#[derive(Debug)]
pub(crate) struct Writer {
    regions: Box<Regions>,
    has_begun: bool,
    /// The merge state that is being written.
    state: usize,
    next: Cursor,
}

/// What comes next of one merge state.
#[derive(Debug, Default)]
struct Cursor {
    /// The `STATE` item is written.
    has_begun: bool,
    bucket: usize,
    /// The position of a history in that bucket.
    at: usize,
    /// The next mark of a member of that history.
    mark: usize,
    /// The next field of its large base, once its `KEY` item is written.
    field: Option<usize>,
    /// The next pending note.
    note: usize,
}

/// The buckets that a [`Writer`] no longer needs, and that may be too large to free at once.
pub(crate) type Written = Vec<Option<Arc<Bucket>>>;

impl Writer {
    pub(crate) fn new(regions: &Regions) -> Self {
        Self { regions: Box::new(regions.clone()), has_begun: false, state: LIVE, next: Cursor::default() }
    }

    /// The next bytes. Empty at the end.
    pub(crate) fn slice(&mut self, written: &mut Written) -> Vec<u8> {
        let mut out = Vec::new();
        let mut body = Vec::new();
        while out.len() < SLICE_BYTES
            && let Some(kind) = self.next_item(&mut body, written)
        {
            put_item(&mut out, kind, &body);
            body.clear();
        }
        out
    }

    /// Writes the body of the next item, and returns its kind.
    fn next_item(&mut self, body: &mut Vec<u8>, written: &mut Written) -> Option<u8> {
        let regions = &mut *self.regions;
        if !self.has_begun {
            self.has_begun = true;
            *body = to_bytes(&(&regions.core, &regions.conflicts.totals));
            return Some(CORE);
        }
        if let Some(range) = regions.installing.take() {
            *body = to_bytes(&range);
            return Some(INSTALLING);
        }

        while self.state <= REBUILD {
            if let Some(kind) = self.next_of_state(body, written) {
                return Some(kind);
            }
            self.state += 1;
            self.next = Cursor::default();
        }

        let conflicts = &mut self.regions.conflicts.list;
        put_conflict(body, conflicts.get(0)?);
        conflicts.remove(0);
        Some(CONFLICT)
    }

    /// The next item of the current merge state. `None` at its end, or if there is no such state.
    fn next_of_state(&mut self, body: &mut Vec<u8>, written: &mut Written) -> Option<u8> {
        let splits_marks = self.regions.follows_merge_rules;
        let state = match self.state {
            LIVE => &mut self.regions.live,
            CHECKPOINT => self.regions.checkpoint.as_mut()?,
            _ => self.regions.rebuild.as_mut()?,
        };

        if !self.next.has_begun {
            self.next.has_begun = true;
            *body = to_bytes(&(self.state, &state.progress, &state.buffers, state.keys.sweep));
            return Some(STATE);
        }
        if let Some(kind) = self.next.next_of_keys(&mut state.keys, splits_marks, body, written) {
            return Some(kind);
        }
        if let Some((region, peer)) =
            state.progress.peers.iter_mut().find(|(_, peer)| !peer.pauses.is_empty())
        {
            *body = to_bytes(&(region, std::mem::take(&mut peer.pauses)));
            return Some(PAUSES);
        }

        body.extend_from_slice(state.notes.iter_from(self.next.note).next()?);
        self.next.note += 1;
        Some(NOTE)
    }
}

impl Cursor {
    /// The next item of the histories. Each history has its `MARKS`, its `KEY` and its `FIELDS`, in this
    /// order.
    fn next_of_keys(
        &mut self,
        keys: &mut Histories,
        splits_marks: bool,
        body: &mut Vec<u8>,
        written: &mut Written,
    ) -> Option<u8> {
        // Each bucket is released once it is written. Millions of histories that only this clone still has
        // would take a second to free at the end.
        while keys.buckets.get(self.bucket)?.as_ref().is_none_or(|histories| histories.len() == self.at) {
            let is_large = |bucket: &Arc<Bucket>| bucket.iter().any(|(_, history)| history.is_large());
            written.extend(keys.buckets[self.bucket].take().filter(is_large).map(Some));
            self.bucket += 1;
            self.at = 0;
        }
        let (_, history) = &keys.buckets[self.bucket].as_ref()?[self.at];

        if splits_marks
            && self.field.is_none()
            && let Some(marks) = &history.marks
        {
            self.put_marks(marks, body);
            if !body.is_empty() {
                return Some(MARKS);
            }
            self.mark = 0;
        }

        let large = history.base.as_ref().and_then(|base| match base.value.parts() {
            Parts::Collection(collection) if collection.field_count() > WHOLE_FIELDS_MAX => Some(collection),
            _ => None,
        });
        if let Some(collection) = large
            && let Some(first) = self.field
        {
            self.put_fields(collection, first, body);
            return Some(FIELDS);
        }

        put_history(body, history, splits_marks);
        put_base(body, history.base.as_ref(), large);
        match large {
            Some(_) => self.field = Some(0),
            None => self.end_history(),
        }
        Some(KEY)
    }

    fn end_history(&mut self) {
        self.at += 1;
        self.field = None;
    }

    fn put_marks(&mut self, marks: &Marks, body: &mut Vec<u8>) {
        for mark in marks.of_members(self.mark) {
            put_mark(body, mark);
            put_varint(body, mark.created_in);
            self.mark += 1;
            if body.len() >= SLICE_BYTES {
                break;
            }
        }
    }

    fn put_fields(&mut self, collection: &dyn Collection, first: usize, body: &mut Vec<u8>) {
        let mut next = first;
        for bytes in collection.fields_from(first) {
            put_bytes(body, &bytes);
            next += 1;
            if body.len() >= SLICE_BYTES {
                break;
            }
        }

        self.field = Some(next);
        if next == collection.field_count() {
            self.end_history();
        }
    }
}

/// Writes a base. If it is `large`, its fields are left to further items.
fn put_base(out: &mut Vec<u8>, base: Option<&Stored>, large: Option<&dyn Collection>) {
    match (base, large) {
        (None, _) => out.push(NO_BASE),
        (Some(base), None) => {
            out.push(WHOLE_BASE);
            put_varint(out, base.expiry_ms);
            put_whole(out, &base.value);
        }
        (Some(base), Some(collection)) => {
            out.push(LARGE_BASE);
            put_varint(out, base.expiry_ms);
            out.extend([base.value.kind(), collection.layout()]);
            put_varint(out, collection.field_count() as u64);
        }
    }
}

fn put_effect(out: &mut Vec<u8>, effect: &Effect) {
    put_bytes(out, &to_bytes(&*effect.origin));
    put_varint(out, effect.time_ms);
    put_bytes(out, effect.bytes.as_bytes());
}

fn put_mark(out: &mut Vec<u8>, mark: &Mark) {
    put_effect(out, &mark.last);
    put_varint(out, mark.writes);
    put_varint(out, mark.until_ms);
}

/// Writes a history without its base. With `splits_marks`, `MARKS` items have had the marks of its members.
fn put_history(out: &mut Vec<u8>, history: &KeyHistory, splits_marks: bool) {
    let marks = history.marks.as_deref();
    let included = || {
        let members = marks.filter(|_| !splits_marks).into_iter().flat_map(|marks| marks.of_members(0));
        marks.into_iter().flat_map(Marks::of_key).chain(members)
    };
    let bounds = marks.map(|marks| (marks.until_max_ms, marks.bits_max, included().count()));

    put_bytes(out, history.key.as_bytes());
    put_bytes(out, &to_bytes(&(history.db, history.expired_ms, history.lag, history.effects.len(), bounds)));
    history.effects.iter().for_each(|effect| put_effect(out, effect));
    included().for_each(|mark| put_mark(out, mark));
}

pub(crate) fn put_conflict(out: &mut Vec<u8>, conflict: &Conflict) {
    put_bytes(out, conflict.key.as_bytes());
    put_bytes(out, &to_bytes(&(conflict.db, conflict.reason, conflict.writes, &conflict.value)));
    [&conflict.loser].into_iter().chain(&conflict.winner).for_each(|effect| put_effect(out, effect));
}

/// A history whose base is arriving.
struct Large {
    history: KeyHistory,
    expiry_ms: u64,
    builder: Box<dyn Builder>,
    layout: u8,
    fields_left: u64,
}

/// Rebuilds the state from the bytes of a [`Writer`].
#[derive(Default)]
pub(crate) struct Reader {
    regions: Regions,
    pending: Vec<u8>,
    state: usize,
    large: Option<Large>,
    /// The marks of the members of the next history.
    marks: Marks,
    /// The last origins, which the next effects probably share.
    origins: Vec<Arc<Origin>>,
}

impl Reader {
    /// Consumes the next bytes, for a keyspace with this many databases.
    pub(crate) fn push(
        &mut self,
        bytes: &[u8],
        rules: &EncodingRules,
        databases: usize,
    ) -> Result<(), DecodeError> {
        let mut pending = std::mem::take(&mut self.pending);
        take_items(&mut pending, bytes, |kind, body| self.take_item(kind, body, rules, databases))?;
        self.pending = pending;
        Ok(())
    }

    pub(crate) fn finish(mut self, level: &Behaviour) -> Result<Box<Regions>, DecodeError> {
        self.regions.follows_merge_rules = level.follows_merge_rules;
        self.regions.refresh();

        let is_complete = self.pending.is_empty() && self.large.is_none() && self.marks.is_empty();
        if is_complete { Ok(Box::new(self.regions)) } else { Err(DecodeError) }
    }

    fn current(&mut self) -> &mut MergeState {
        match self.state {
            LIVE => &mut self.regions.live,
            CHECKPOINT => self.regions.checkpoint.get_or_insert_default(),
            _ => self.regions.rebuild.get_or_insert_default(),
        }
    }

    fn take_item(
        &mut self,
        kind: u8,
        mut body: &[u8],
        rules: &EncodingRules,
        databases: usize,
    ) -> Result<(), DecodeError> {
        let body = &mut body;
        match (kind, self.large.take()) {
            (CORE, None) => (self.regions.core, self.regions.conflicts.totals) = from_bytes(body)?,
            (INSTALLING, None) => self.regions.installing = Some(from_bytes(body)?),
            (STATE, None) => self.take_state(body)?,
            (PAUSES, None) => {
                let (region, pauses) = from_bytes(body)?;
                self.current().progress.peers.get_mut(&region).ok_or(DecodeError)?.pauses = pauses;
            }
            (NOTE, None) => self.current().notes.add(body, true),
            (MARKS, None) => {
                while !body.is_empty() {
                    let mark = self.take_mark(body)?;
                    self.marks.add(Mark { created_in: take_varint(body)?, ..mark });
                }
            }
            (KEY, None) => self.take_key(body, rules, databases)?,
            (FIELDS, Some(large)) => self.take_fields(large, body, rules)?,
            (CONFLICT, None) => {
                let conflict = self.take_conflict(body)?;
                self.regions.conflicts.restore(conflict);
            }
            // The kind is unknown, or the item interrupts the fields of a large base, or has no such base.
            _ => return Err(DecodeError),
        }
        Ok(())
    }

    fn take_state(&mut self, body: &[u8]) -> Result<(), DecodeError> {
        let (which, progress, buffers, sweep): (_, _, _, Sweep) = from_bytes(body)?;
        self.state = which;

        let state = self.current();
        state.progress = progress;
        state.buffers = buffers;
        state.keys.sweep = Sweep { next_range: sweep.next_range % RANGES, ..sweep };
        Ok(())
    }

    fn take_key(
        &mut self,
        body: &mut &[u8],
        rules: &EncodingRules,
        databases: usize,
    ) -> Result<(), DecodeError> {
        let history = self.take_history(body)?;
        if history.db >= databases {
            return Err(DecodeError);
        }

        let [form] = take_array(body)?;
        let expiry_ms = if form == NO_BASE { 0 } else { take_varint(body)? };
        match form {
            WHOLE_BASE => {
                let value = take_whole(body, rules).ok_or(DecodeError)?;
                self.insert(history, Some(Stored { value, expiry_ms }), rules);
            }
            LARGE_BASE => {
                let [kind, layout] = take_array(body)?;
                let builder = collection::builder(kind, rules).ok_or(DecodeError)?;
                let fields_left = take_varint(body)?;
                self.large = Some(Large { history, expiry_ms, builder, layout, fields_left });
            }
            _ => self.insert(history, None, rules),
        }
        Ok(())
    }

    fn take_fields(
        &mut self,
        mut large: Large,
        body: &mut &[u8],
        rules: &EncodingRules,
    ) -> Result<(), DecodeError> {
        while !body.is_empty() {
            let is_valid = large.builder.push(take_bytes(body)?);
            if !is_valid || large.fields_left == 0 {
                return Err(DecodeError);
            }
            large.fields_left -= 1;
        }

        if large.fields_left > 0 {
            self.large = Some(large);
        } else {
            let value = large.builder.finish(large.layout).ok_or(DecodeError)?;
            self.insert(large.history, Some(Stored { value, expiry_ms: large.expiry_ms }), rules);
        }
        Ok(())
    }

    fn insert(&mut self, history: KeyHistory, base: Option<Stored>, rules: &EncodingRules) {
        let hash = rules.hash(history.key.as_bytes());
        self.current().keys.insert_if_absent(hash, &Arc::new(history.with_base(base)));
    }

    fn take_effect(&mut self, body: &mut &[u8]) -> Result<Effect, DecodeError> {
        let origin = self.share_origin(from_bytes(take_bytes(body)?)?);
        let time_ms = take_varint(body)?;
        let bytes = SmallBytes::new(take_bytes(body)?);
        Ok(Effect { origin, time_ms, bytes })
    }

    /// The effects of one changeset share their origin, as they did before the snapshot.
    fn share_origin(&mut self, origin: Origin) -> Arc<Origin> {
        const ORIGINS_MAX: usize = 32;
        if let Some(known) = self.origins.iter().find(|known| ***known == origin) {
            return known.clone();
        }

        let origin = Arc::new(origin);
        self.origins.truncate(ORIGINS_MAX);
        self.origins.insert(0, origin.clone());
        origin
    }

    pub(crate) fn take_conflict(&mut self, body: &mut &[u8]) -> Result<Conflict, DecodeError> {
        let key = Key::new(take_bytes(body)?);
        let (db, reason, writes, value) = from_bytes(take_bytes(body)?)?;
        let loser = self.take_effect(body)?;
        let winner = (!body.is_empty()).then(|| self.take_effect(body)).transpose()?;
        Ok(Conflict { db, key, reason, loser, writes, value, winner })
    }

    fn take_mark(&mut self, body: &mut &[u8]) -> Result<Mark, DecodeError> {
        let last = self.take_effect(body)?;
        Ok(Mark { last, writes: take_varint(body)?, until_ms: take_varint(body)?, created_in: 0 })
    }

    fn take_history(&mut self, body: &mut &[u8]) -> Result<KeyHistory, DecodeError> {
        let key = take_bytes(body)?;
        let (db, expired_ms, lag, effects, bounds): (_, _, _, usize, Option<(u64, u64, usize)>) =
            from_bytes(take_bytes(body)?)?;

        let mut history = KeyHistory::new(KeyId { hash: 0, db, key });
        history.expired_ms = expired_ms;
        history.lag = lag;
        history.effects = (0..effects).map(|_| self.take_effect(body)).collect::<Result<_, _>>()?;

        if let Some((until_max_ms, bits_max, count)) = bounds {
            let marks = history.marks.insert(Box::new(std::mem::take(&mut self.marks)));
            for _ in 0..count {
                marks.add(self.take_mark(body)?);
            }
            marks.until_max_ms = until_max_ms;
            marks.bits_max = bits_max;
        }
        Ok(history)
    }
}
