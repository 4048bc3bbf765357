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

use quorate_data::collection::{self, Builder};
use quorate_data::encodings::EncodingRules;
use quorate_data::level::Behaviour;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::value::Parts;
use quorate_data::varint::{DecodeError, put_bytes, put_varint, take_array, take_bytes, take_varint};

use super::changeset::{from_bytes, to_bytes};
use super::conflicts::Conflict;
use super::effect::{Effect, Origin};
use super::history::{Bucket, Histories, KeyHistory, KeyId, RANGES};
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
    /// The next merge state, and whether its `STATE` item is written.
    state: (usize, bool),
    next: Cursor,
}

/// The next bucket, the next history in it, and the next mark and field of that history.
#[derive(Debug, Default)]
struct Cursor {
    bucket: usize,
    at: usize,
    mark: usize,
    field: Option<usize>,
    /// The next pending note.
    note: usize,
}

/// The buckets that a [`Writer`] no longer needs, and that may be too large to free at once.
pub(crate) type Written = Vec<Option<Arc<Bucket>>>;

impl Writer {
    pub(crate) fn new(regions: &Regions) -> Self {
        Self {
            regions: Box::new(regions.clone()),
            has_begun: false,
            state: (0, false),
            next: Cursor::default(),
        }
    }

    /// The next bytes. Empty at the end.
    pub(crate) fn slice(&mut self, written: &mut Written) -> Vec<u8> {
        let (mut out, mut body) = (Vec::new(), Vec::new());
        while out.len() < SLICE_BYTES
            && let Some(kind) = self.next_item(&mut body, written)
        {
            put_item(&mut out, kind, &body);
            body.clear();
        }
        out
    }

    fn next_item(&mut self, body: &mut Vec<u8>, written: &mut Written) -> Option<u8> {
        if let Some(bucket) = self.regions.installing.take_if(|_| self.has_begun) {
            *body = to_bytes(&bucket);
            return Some(INSTALLING);
        }
        let Regions { core, live, checkpoint, rebuild, conflicts, follows_merge_rules, .. } =
            &mut *self.regions;
        if !std::mem::replace(&mut self.has_begun, true) {
            *body = to_bytes(&(core, &conflicts.totals));
            return Some(CORE);
        }
        while let Some(state) =
            [Some(&mut *live), checkpoint.as_mut(), rebuild.as_mut()].get_mut(self.state.0)
        {
            if let Some(state) = state {
                if !std::mem::replace(&mut self.state.1, true) {
                    *body = to_bytes(&(self.state.0, &state.progress, &state.buffers, state.keys.sweep));
                    return Some(STATE);
                }
                if let Some(kind) =
                    next_of_keys(&mut state.keys, &mut self.next, *follows_merge_rules, body, written)
                {
                    return Some(kind);
                }
                if let Some((region, peer)) =
                    state.progress.peers.iter_mut().find(|(_, peer)| !peer.pauses.is_empty())
                {
                    *body = to_bytes(&(region, std::mem::take(&mut peer.pauses)));
                    return Some(PAUSES);
                }
                if let Some(note) = state.notes.iter_from(self.next.note).next() {
                    body.extend_from_slice(note);
                    self.next.note += 1;
                    return Some(NOTE);
                }
            }
            (self.state, self.next) = ((self.state.0 + 1, false), Cursor::default());
        }
        put_conflict(body, conflicts.list.get(0)?);
        conflicts.list.remove(0);
        Some(CONFLICT)
    }
}

/// Releases each bucket that is written. Millions of histories that only this clone still has would take a
/// second to free at the end.
fn next_of_keys(
    keys: &mut Histories,
    Cursor { bucket, at, mark, field, .. }: &mut Cursor,
    splits_marks: bool,
    body: &mut Vec<u8>,
    written: &mut Written,
) -> Option<u8> {
    while keys.buckets.get(*bucket)?.as_ref().is_none_or(|histories| histories.len() == *at) {
        let is_large = |bucket: &Arc<Bucket>| bucket.iter().any(|(_, history)| history.is_large());
        written.extend(keys.buckets[*bucket].take().filter(is_large).map(Some));
        (*bucket, *at) = (*bucket + 1, 0);
    }
    let (_, history) = &keys.buckets[*bucket].as_ref()?[*at];
    if let Some(marks) = history.marks.as_ref().filter(|_| splits_marks && field.is_none()) {
        for next in marks.of_members(*mark) {
            put_mark(body, next);
            put_varint(body, next.created_in);
            *mark += 1;
            if body.len() >= SLICE_BYTES {
                break;
            }
        }
        if !body.is_empty() {
            return Some(MARKS);
        }
        *mark = 0;
    }
    let large = history.base.as_ref().and_then(|base| match base.value.parts() {
        Parts::Collection(collection) if collection.field_count() > WHOLE_FIELDS_MAX => Some(collection),
        _ => None,
    });
    let (Some(collection), Some(next)) = (large, field.as_mut()) else {
        put_history(body, history, splits_marks);
        match (&history.base, large) {
            (None, _) => body.push(0),
            (Some(base), None) => {
                body.push(1);
                put_varint(body, base.expiry_ms);
                put_whole(body, &base.value);
            }
            (Some(base), Some(collection)) => {
                body.push(2);
                put_varint(body, base.expiry_ms);
                body.extend([base.value.kind(), collection.layout()]);
                put_varint(body, collection.field_count() as u64);
            }
        }
        (*at, *field) = (*at + usize::from(large.is_none()), large.map(|_| 0));
        return Some(KEY);
    };
    for bytes in collection.fields_from(*next) {
        put_bytes(body, &bytes);
        *next += 1;
        if body.len() >= SLICE_BYTES {
            break;
        }
    }
    if *next == collection.field_count() {
        (*at, *field) = (*at + 1, None);
    }
    Some(FIELDS)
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
    /// Those of the next history.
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
        (self.pending.is_empty() && self.large.is_none() && self.marks.is_empty())
            .then(|| Box::new(self.regions))
            .ok_or(DecodeError)
    }

    fn current(&mut self) -> &mut MergeState {
        match self.state {
            0 => &mut self.regions.live,
            1 => self.regions.checkpoint.get_or_insert_default(),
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
            (STATE, None) => {
                let (progress, buffers, sweep): (_, _, (usize, u64));
                (self.state, progress, buffers, sweep) = from_bytes(body)?;
                let state = self.current();
                (state.progress, state.buffers, state.keys.sweep) =
                    (progress, buffers, (sweep.0 % RANGES, sweep.1));
            }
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
            (KEY, None) => {
                let history = Some(self.take_history(body)?)
                    .filter(|history| history.db < databases)
                    .ok_or(DecodeError)?;
                let [form] = take_array(body)?;
                let expiry_ms = if form == 0 { 0 } else { take_varint(body)? };
                if form == 2 {
                    let [kind, layout] = take_array(body)?;
                    let builder = collection::builder(kind, rules).ok_or(DecodeError)?;
                    self.large =
                        Some(Large { history, expiry_ms, builder, layout, fields_left: take_varint(body)? });
                } else {
                    let value =
                        (form == 1).then(|| take_whole(body, rules).ok_or(DecodeError)).transpose()?;
                    self.insert(history, value.map(|value| Stored { value, expiry_ms }), rules);
                }
            }
            (FIELDS, Some(mut large)) => {
                while !body.is_empty() {
                    let is_valid = large.builder.push(take_bytes(body)?);
                    large.fields_left =
                        large.fields_left.checked_sub(1).filter(|_| is_valid).ok_or(DecodeError)?;
                }
                if large.fields_left > 0 {
                    self.large = Some(large);
                } else {
                    let value = large.builder.finish(large.layout).ok_or(DecodeError)?;
                    self.insert(large.history, Some(Stored { value, expiry_ms: large.expiry_ms }), rules);
                }
            }
            (CONFLICT, None) => {
                let conflict = self.take_conflict(body)?;
                self.regions.conflicts.restore(conflict);
            }
            _ => return Err(DecodeError),
        }
        Ok(())
    }

    fn insert(&mut self, history: KeyHistory, base: Option<Stored>, rules: &EncodingRules) {
        let hash = rules.hash(history.key.as_bytes());
        self.current().keys.insert_if_absent(hash, &Arc::new(history.with_base(base)));
    }

    fn take_effect(&mut self, body: &mut &[u8]) -> Result<Effect, DecodeError> {
        const ORIGINS_MAX: usize = 32;
        let origin: Origin = from_bytes(take_bytes(body)?)?;
        let origin = self.origins.iter().find(|known| ***known == origin).cloned().unwrap_or_else(|| {
            self.origins.truncate(ORIGINS_MAX);
            self.origins.insert(0, Arc::new(origin));
            self.origins[0].clone()
        });
        Ok(Effect { origin, time_ms: take_varint(body)?, bytes: SmallBytes::new(take_bytes(body)?) })
    }

    pub(crate) fn take_conflict(&mut self, body: &mut &[u8]) -> Result<Conflict, DecodeError> {
        let (key, (db, reason, writes, value)) =
            (Key::new(take_bytes(body)?), from_bytes(take_bytes(body)?)?);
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
        (history.expired_ms, history.lag) = (expired_ms, lag);
        history.effects = (0..effects).map(|_| self.take_effect(body)).collect::<Result<_, _>>()?;
        if let Some((until_max_ms, bits_max, count)) = bounds {
            let marks = history.marks.insert(Box::new(std::mem::take(&mut self.marks)));
            for _ in 0..count {
                marks.add(self.take_mark(body)?);
            }
            (marks.until_max_ms, marks.bits_max) = (until_max_ms, bits_max);
        }
        Ok(history)
    }
}
