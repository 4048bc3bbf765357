//! Changes of keys that are written down in the entry that makes them: into a stream, for whoever follows it, or as jobs for a
//! source that has to hear of them.
//!
//! What is written down is a setting of the state, so all replicas do it alike, whatever their clients listen to.
//!
//! From level 7 on a capture into a stream belongs to a user. A change that cannot be recorded, because that user has lost its
//! permissions or memory is short, leaves a gap that the subscribers of the stream are told of.

use std::{borrow::Cow, collections::BTreeSet, sync::Arc};

use quorate_data::{
    error::CommandError,
    glob,
    number::I64_TEXT_BYTES_MAX,
    types::{
        queue::{Job, Queue, Settings, Task},
        stream::{Stream, WantedId},
    },
    value::Value,
    varint::{put_bytes, put_varint, take_bytes, take_varint},
};
use quorate_planted::{Bug, is_planted};
use smallvec::{SmallVec, smallvec};

use crate::state::{
    keyspace::{Expiry, Keyspace, Meta},
    news::Events,
    users::NODE_USER,
};

/// The settings that say so begin with this.
const PREFIX: &str = "capture.";
/// Larger values are not written down: whoever wants them reads the key.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// Events that are no change of a value.
const OF_DEADLINES: [&str; 3] = ["expire", "persist", "new"];
/// Events after which the key, or every key of the database, does not exist.
const REMOVALS: [&str; 6] = ["del", "expired", "evicted", "rename_from", "move_from", "flushdb"];
/// Events that give a key the value of another key, or of a payload.
const REPLACEMENTS: [&str; 4] = ["rename_to", "move_to", "copy_to", "restore"];
/// A stream of changes that nobody limits keeps so many.
pub(crate) const CHANGES_KEPT: u64 = 1_000_000;

pub(crate) const BEHIND: CommandError =
    CommandError::fixed("OVERLOADED too many writes wait for the source of this key: nothing was applied");

/// A database and a key.
type Place = (usize, Box<[u8]>);

type Words<'a> = SmallVec<[Cow<'a, [u8]>; 8]>;

/// Which changes are written down, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Capture {
    /// Database and key of what they are written into.
    pub(crate) db: usize,
    pub(crate) key: Box<[u8]>,
    /// Of keys of all databases; for a queue what those of its own begin with.
    pub(crate) pattern: Box<[u8]>,
    pub(crate) into: Into,
    /// The number of the user that has set it. `None` for an origin, and for a capture that was set below level 7.
    pub(crate) owner: Option<u64>,
}

/// What they are written into.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Into {
    /// A stream. It ends with it.
    Stream {
        /// With the values.
        values: bool,
    },
    /// A queue, which is made when it is needed: one job for each key, with its value.
    Queue,
}

/// A change that is to be written down.
#[derive(Debug)]
pub(crate) struct Noted {
    event: &'static str,
    db: usize,
    /// `None`: all of them.
    key: Option<Box<[u8]>>,
    /// Whether a source has to hear of it.
    is_new: bool,
    /// Whether a string command has made it.
    is_of_string: bool,
}

impl Capture {
    fn name(db: usize, key: &[u8]) -> String {
        format!("{PREFIX}{db}.{}", key.escape_ascii())
    }

    fn put(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let kind = match self.into {
            Into::Stream { values } => u64::from(values),
            Into::Queue => 2,
        };
        [kind, self.db as u64].into_iter().for_each(|n| put_varint(&mut out, n));
        [&self.key, &self.pattern].into_iter().for_each(|bytes| put_bytes(&mut out, bytes));
        if let Some(owner) = self.owner {
            put_varint(&mut out, owner);
        }
        out
    }

    fn take(mut bytes: &[u8]) -> Option<Self> {
        let into = match take_varint(&mut bytes).ok()? {
            kind @ 0..=1 => Into::Stream { values: kind == 1 },
            2 => Into::Queue,
            _ => return None,
        };
        let db = usize::try_from(take_varint(&mut bytes).ok()?).ok()?;
        let (key, pattern) = (take_bytes(&mut bytes).ok()?.into(), take_bytes(&mut bytes).ok()?.into());
        let owner = if bytes.is_empty() { None } else { Some(take_varint(&mut bytes).ok()?) };
        Some(Self { db, key, pattern, into, owner })
    }

    /// All that a state has, by the names of their settings.
    pub(crate) fn all(meta: &Meta) -> Arc<[Self]> {
        let settings = meta.directory.range(PREFIX.to_owned()..);
        let settings = settings.take_while(|(name, _)| name.starts_with(PREFIX));
        settings.filter_map(|(_, value)| Self::take(value)).collect()
    }

    pub(crate) fn is_at(&self, db: usize, key: &[u8]) -> bool {
        self.db == db && *self.key == *key
    }

    pub(crate) fn matches(&self, db: usize, key: &[u8]) -> bool {
        match self.into {
            Into::Stream { .. } => glob::matches(&self.pattern, key),
            Into::Queue => self.db == db && key.starts_with(&self.pattern),
        }
    }
}

/// What an entry has to write down.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    pub(crate) captures: Arc<[Capture]>,
    noted: Vec<Noted>,
    /// The stream or the owner of a capture may be gone.
    may_be_gone: bool,
    /// Keys of an origin whose string was deleted or overwritten.
    strings_gone: BTreeSet<Place>,
    /// Keys that changes are written into, and that have got another value.
    replaced: BTreeSet<Place>,
    /// Memory is short while the steps of a cross-shard transaction run. The steps themselves are never refused.
    pub(crate) part_lacks_memory: bool,
    /// The command at hand brings what the source has said.
    pub(crate) is_fill: bool,
}

impl Notes {
    pub(crate) fn event(&mut self, class: Events, event: &'static str, db: usize, key: &[u8]) {
        if class.contains(Events::EXPIRED) && is_planted(Bug::ExpiryNotNoted) {
            return;
        }
        if self.captures.iter().any(|capture| capture.is_at(db, key)) {
            self.may_be_gone = true;
            if REPLACEMENTS.contains(&event) {
                self.replaced.insert((db, key.into()));
            }
        } else if !class.intersects(Events::NEW | Events::STREAM)
            && self.captures.iter().any(|capture| capture.matches(db, key))
        {
            let is_new = !self.is_fill
                && !class.intersects(Events::EXPIRED | Events::EVICTED)
                && !OF_DEADLINES.contains(&event);
            let is_of_string = class.contains(Events::STRING);
            self.noted.push(Noted { event, db, key: Some(key.into()), is_new, is_of_string });
        }
    }

    /// A key is about to lose this value.
    #[inline]
    pub(super) fn value_gone(&mut self, db: usize, key: &[u8], value: &Value) {
        if self.captures.iter().any(|capture| capture.into == Into::Queue && capture.matches(db, key))
            && matches!(value, Value::String(_))
        {
            self.strings_gone.insert((db, key.into()));
        }
    }

    /// A user was changed or deleted.
    pub(super) fn users_changed(&mut self) {
        self.may_be_gone |= self.captures.iter().any(|capture| capture.owner.is_some());
    }

    /// All keys of a database are others, or gone.
    pub(crate) fn database(&mut self, event: &'static str, db: usize) {
        if !self.captures.is_empty() {
            self.may_be_gone = true;
            self.noted.push(Noted { event, db, key: None, is_new: false, is_of_string: false });
        }
    }
}

impl Keyspace {
    /// Has changes written down from now on.
    pub(crate) fn capture(&mut self, capture: &Capture) {
        if !self.gazette.notes.captures.contains(capture) {
            self.set_directory(&Capture::name(capture.db, &capture.key), Some(&capture.put()));
        }
    }

    /// Ends it.
    pub(crate) fn end_capture(&mut self, db: usize, key: &[u8]) -> bool {
        self.set_directory(&Capture::name(db, key), None)
    }

    /// Has all shards know what is written into a key now.
    pub(crate) fn share_capture(&mut self, db: usize, key: &[u8]) {
        let capture = self.capture_at(db, key).cloned();
        let value = capture.as_ref().map(Capture::put);
        if let Some(notebook) = &mut self.notebook {
            notebook.captures.extend(capture);
        }
        self.put_capture(&Capture::name(db, key), value.as_deref());
    }

    /// The captures that have not ended. Only the shard of a stream knows that its capture has ended with it, so a cross-shard
    /// transaction loads every stream, and removes the ended captures from all shards.
    pub(crate) fn prune_captures(&mut self) -> Vec<Capture> {
        let captures = self.gazette.notes.captures.clone();
        let Some(notebook) = &self.notebook else { return captures.to_vec() };
        captures.iter().for_each(|capture| notebook.require(&capture.key));
        let exists =
            |capture: &Capture| notebook.captures.iter().any(|own| own.is_at(capture.db, &capture.key));
        let (existing, ended): (Vec<_>, Vec<_>) = captures.iter().cloned().partition(exists);
        for capture in ended {
            self.put_capture(&Capture::name(capture.db, &capture.key), None);
        }
        existing
    }

    /// A value was taken out of its key, to be deleted or to be stored under another name.
    #[inline]
    pub(super) fn note_taken(&mut self, db: usize, key: &[u8], value: &mut Value) {
        self.gazette.notes.value_gone(db, key, value);
        if let Value::Stream(stream) = value
            && self.level().bounds_captures
            && self.capture_at(db, key).is_some()
        {
            stream.note_capture_ended();
        }
    }

    /// The keys that changes of one with this name may be written into.
    pub fn captured_into(&self, key: &[u8]) -> impl Iterator<Item = &[u8]> {
        let captures = self.gazette.notes.captures.iter();
        captures.filter(move |capture| capture.matches(capture.db, key)).map(|capture| &*capture.key)
    }

    /// How many there are.
    pub(crate) fn captures(&self) -> usize {
        self.gazette.notes.captures.len()
    }

    /// What is written into a key.
    pub(crate) fn capture_at(&self, db: usize, key: &[u8]) -> Option<&Capture> {
        self.gazette.notes.captures.iter().find(|capture| capture.is_at(db, key))
    }

    /// Two databases have changed places, and what is written into them goes along.
    pub(super) fn swap_captures(&mut self, a: usize, b: usize) {
        let moved: Vec<Capture> =
            self.gazette.notes.captures.iter().filter(|c| c.db == a || c.db == b).cloned().collect();
        for capture in &moved {
            self.end_capture(capture.db, &capture.key);
        }
        for capture in moved {
            let db = if capture.db == a { b } else { a };
            self.capture(&Capture { db, ..capture });
        }
    }

    /// What has no room for another change in a database.
    pub(crate) fn full_captures(&self, db: usize) -> impl Iterator<Item = &Capture> {
        self.gazette.notes.captures.iter().filter(move |capture| {
            let is_near = capture.into == Into::Queue && capture.db == db;
            // A bench has the queue if it has a key of it.
            match self
                .live(db, self.settings.rules.hash(&capture.key), &capture.key)
                .map(|record| &record.value)
            {
                Some(Value::Queue(queue)) => is_near && queue.len() as u64 >= queue.settings().most,
                found => is_near && found.is_some(),
            }
        })
    }

    /// Writes down what has happened since the last call.
    pub(crate) fn write_notes(&mut self) {
        let notes = &mut self.gazette.notes;
        notes.is_fill = false;
        if notes.noted.is_empty() && !notes.may_be_gone {
            if !notes.strings_gone.is_empty() {
                notes.strings_gone.clear();
            }
            return;
        }
        let (noted, captures) = (std::mem::take(&mut notes.noted), notes.captures.clone());
        self.begin_command();
        for capture in &*captures {
            if self.owns(&capture.key) {
                self.write_into(capture, &noted);
            }
            // Each shard deletes the user, and ends its captures then.
            if self.notebook.is_none() && self.has_lost_owner(capture) {
                self.note_gap(capture);
                self.end_capture(capture.db, &capture.key);
            }
        }
        self.end_command();
        // What was just written is no news.
        let notes = &mut self.gazette.notes;
        notes.noted.clear();
        notes.strings_gone.clear();
        notes.replaced.clear();
        notes.may_be_gone = false;
    }

    fn has_lost_owner(&self, capture: &Capture) -> bool {
        capture.owner.is_some_and(|owner| owner != NODE_USER && self.meta.users.by_number(owner).is_none())
    }

    /// Whether the owner of a capture is disabled, or would not be permitted to set the capture now.
    fn is_paused(&self, capture: &Capture) -> bool {
        let line: [&[u8]; 4] = [b"XCFGSET", &capture.key, b"CAPTURE", &capture.pattern];
        let is_permitted = |owner| self.meta.users.is_active(owner) && self.may_read_all_keys(owner, &line);
        !capture.owner.is_none_or(is_permitted) && !is_planted(Bug::CaptureOutlivesRights)
    }

    /// Whether streams of changes must not grow, because the leader is above `maxmemory`.
    fn captures_lack_memory(&self) -> bool {
        (self.memory_short || self.gazette.notes.part_lacks_memory)
            && self.level().bounds_captures
            && !is_planted(Bug::CaptureIgnoresMemory)
    }

    fn stream_of_capture(&self, capture: &Capture) -> Option<&Stream> {
        self.live(capture.db, self.hash(&capture.key), &capture.key)?.value.as_stream().ok()
    }

    /// Tells the subscribers of a capture's stream that a change is missing at its end.
    fn note_gap(&mut self, capture: &Capture) {
        if self.stream_of_capture(capture).is_some_and(Stream::would_note_gap)
            && let Some(stream) = self.modify_groups(capture.db, self.hash(&capture.key), &capture.key, true)
        {
            stream.note_gap();
        }
    }

    /// The capture continues in a stream that has replaced its own. That stream lacks earlier changes, and may lack a limit.
    fn adopt_stream(&mut self, capture: &Capture) {
        if let Some(Value::Stream(stream)) = self.modify(capture.db, self.hash(&capture.key), &capture.key) {
            stream.note_gap();
            stream.note_capture_started();
            let config = &mut stream.extra_mut().config;
            if config.most == 0 && config.age_ms == 0 {
                config.most = CHANGES_KEPT;
            }
        }
    }

    fn write_into(&mut self, capture: &Capture, noted: &[Noted]) {
        let (db, key, is_bench) = (capture.db, &*capture.key, self.notebook.is_some());
        if !is_bench && capture.into != Into::Queue {
            if self.stream_of_capture(capture).is_none() {
                self.end_capture(db, key);
                return;
            }
            let mut replaced = self.gazette.notes.replaced.iter();
            if self.level().bounds_captures && replaced.any(|(db, key)| capture.is_at(*db, key)) {
                self.adopt_stream(capture);
            }
        }
        for note in
            noted.iter().filter(|note| note.key.as_ref().is_none_or(|key| capture.matches(note.db, key)))
        {
            let Some(words) = self.words_for(capture.into, note) else { continue };
            let words: SmallVec<[&[u8]; 8]> = words.iter().map(|word| &**word).collect();
            match &note.key {
                Some(of_key) if is_bench => self.put_note(capture, of_key, &words),
                None if is_bench => {}
                _ => self.write_down(capture, &words),
            }
        }
    }

    /// What is written down of a change: fields and values for a stream, name and text of a job.
    fn words_for<'a>(&self, into: Into, note: &'a Noted) -> Option<Words<'a>> {
        let (key, is_level_7) = (note.key.as_deref(), self.level().bounds_captures);
        let Into::Stream { values } = into else {
            let name = key.filter(|_| note.is_new)?;
            let held_string =
                || note.is_of_string || self.gazette.notes.strings_gone.contains(&(note.db, name.into()));
            let text = match self.live(note.db, self.hash(name), name).map(|record| &record.value) {
                Some(Value::String(text)) => [b"+", text.bytes(&mut [0; I64_TEXT_BYTES_MAX])].concat(),
                // An origin stores strings. It loses a key only when the key loses a string.
                _ if is_level_7 => held_string().then(|| b"-".to_vec())?,
                None => b"-".to_vec(),
                Some(_) => return None,
            };
            return Some(smallvec![name.into(), text.into()]);
        };
        // The same command or script may have given a removed key a new value since.
        let has_value = values && !(is_level_7 && REMOVALS.contains(&note.event));
        let value = key.filter(|_| has_value).and_then(|key| self.value_of(note.db, key));
        let pairs =
            [("event", Cow::from(note.event.as_bytes())), ("db", note.db.to_string().into_bytes().into())]
                .into_iter();
        let pairs = pairs
            .chain(key.map(|key| ("key", key.into())))
            .chain(value.map(|(name, value)| (name, value.into())));
        Some(pairs.flat_map(|(name, value)| [name.as_bytes().into(), value]).collect())
    }

    /// The value of a key, unless it is large: a string as it is, others as RESTORE takes them.
    fn value_of(&self, db: usize, key: &[u8]) -> Option<(&'static str, Vec<u8>)> {
        let value = &self.live(db, self.hash(key), key)?.value;
        let value = match value {
            Value::String(text) if text.len() > VALUE_BYTES_MAX => return None,
            Value::String(text) => ("value", text.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec()),
            // They change without an event, so a copy would be out of date unnoticed.
            Value::Lock(_) | Value::Queue(_) => return None,
            value if value.memory_bytes() > 4 * VALUE_BYTES_MAX => return None,
            _ => ("dump", self.dump(db, key)?.1),
        };
        Some(value).filter(|(_, bytes)| bytes.len() <= VALUE_BYTES_MAX)
    }

    /// Whether the entry for a change can be added to the stream of a capture.
    fn can_record(&self, capture: &Capture, words: &[&[u8]]) -> bool {
        // The entry for a removal has no value, and takes less memory than the key has freed. RENAME and MOVE free nothing.
        let frees_memory = || matches!(words, [_, b"del" | b"expired" | b"evicted" | b"flushdb", ..]);
        let is_out_of_ids = || {
            let stream = self.stream_of_capture(capture);
            stream.is_some_and(|stream| stream.resolve(WantedId::Next, self.time_ms()).is_none())
        };
        !(self.is_paused(capture)
            || self.captures_lack_memory() && !frees_memory()
            || self.level().bounds_captures && is_out_of_ids())
    }

    /// Writes down what [`Self::words_for`] has said, here or in another shard.
    pub(crate) fn write_down(&mut self, capture: &Capture, words: &[&[u8]]) {
        let (db, key, hash) = (capture.db, &*capture.key, self.hash(&capture.key));
        let (now_ms, rules) = (self.time_ms(), self.settings.rules);
        if capture.into != Into::Queue && !self.can_record(capture, words) {
            return self.note_gap(capture);
        }
        if capture.into == Into::Queue && self.live(db, hash, key).is_none() {
            let mut queue = Box::<Queue>::default();
            // The source has to hear of it, however long it is away.
            queue.set(Settings { tries: u64::from(u32::MAX), ..queue.settings() });
            self.set(db, hash, key, Value::Queue(queue), Expiry::Clear);
        }
        match (self.modify(db, hash, key), capture.into, words) {
            (Some(Value::Stream(stream)), Into::Stream { .. }, pairs) => {
                if let Some(id) = stream.resolve(WantedId::Next, now_ms) {
                    stream.append(id, pairs, &rules);
                    stream.keep_to_config(now_ms);
                }
            }
            (Some(Value::Queue(queue)), Into::Queue, [name, text]) => {
                queue.push(Job::new(name, Task { text: (*text).into(), ..Task::default() }, now_ms), true);
            }
            _ => {}
        }
    }
}
