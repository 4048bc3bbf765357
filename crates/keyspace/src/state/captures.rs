//! Changes of keys that are written down in the entry that makes them: into a stream, for whoever follows it, or as jobs for a
//! source that has to hear of them.
//!
//! What is written down is a setting of the state, so all replicas do it alike, whatever their clients listen to.

use std::{borrow::Cow, sync::Arc};

use quorate_data::{
    error::CommandError,
    glob,
    number::I64_TEXT_BYTES_MAX,
    types::{
        queue::{Job, Queue, Settings, Task},
        stream::WantedId,
    },
    value::Value,
    varint::{put_bytes, put_varint, take_bytes, take_varint},
};
use quorate_planted::{Bug, is_planted};
use smallvec::{SmallVec, smallvec};

use crate::state::{
    keyspace::{Expiry, Keyspace, Meta},
    news::Events,
};

/// The settings that say so begin with this.
const PREFIX: &str = "capture.";
/// Larger values are not written down: whoever wants them reads the key.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// Events that are no change of a value.
const OF_DEADLINES: [&str; 3] = ["expire", "persist", "new"];

pub(crate) const BEHIND: CommandError =
    CommandError::fixed("OVERLOADED too many writes wait for the source of this key: nothing was applied");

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
        Some(Self { db, key, pattern, into })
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
    /// What is written into may be gone.
    may_be_gone: bool,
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
        } else if !class.intersects(Events::NEW | Events::STREAM)
            && self.captures.iter().any(|capture| capture.matches(db, key))
        {
            let is_new = !self.is_fill
                && !class.intersects(Events::EXPIRED | Events::EVICTED)
                && !OF_DEADLINES.contains(&event);
            self.noted.push(Noted { event, db, key: Some(key.into()), is_new });
        }
    }

    /// All keys of a database are others, or gone.
    pub(crate) fn database(&mut self, event: &'static str, db: usize) {
        if !self.captures.is_empty() {
            self.may_be_gone = true;
            self.noted.push(Noted { event, db, key: None, is_new: false });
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
            return;
        }
        let (noted, captures) = (std::mem::take(&mut notes.noted), notes.captures.clone());
        self.begin_command();
        for capture in &*captures {
            if self.owns(&capture.key) {
                self.write_into(capture, &noted);
            }
        }
        self.end_command();
        // What was just written is no news.
        self.gazette.notes.noted.clear();
        self.gazette.notes.may_be_gone = false;
    }

    fn write_into(&mut self, capture: &Capture, noted: &[Noted]) {
        let (db, key, is_bench) = (capture.db, &*capture.key, self.notebook.is_some());
        let is_stream = || {
            matches!(self.live(db, self.hash(key), key).map(|record| &record.value), Some(Value::Stream(_)))
        };
        if !is_bench && capture.into != Into::Queue && !is_stream() {
            self.end_capture(db, key);
            return;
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
        let key = note.key.as_deref();
        let Into::Stream { values } = into else {
            let name = key.filter(|_| note.is_new)?;
            let text = match self.live(note.db, self.hash(name), name).map(|record| &record.value) {
                None => b"-".to_vec(),
                Some(Value::String(text)) => [b"+", text.bytes(&mut [0; I64_TEXT_BYTES_MAX])].concat(),
                Some(_) => return None,
            };
            return Some(smallvec![name.into(), text.into()]);
        };
        let value = key.filter(|_| values).and_then(|key| self.value_of(note.db, key));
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
            value if value.memory_bytes() > 4 * VALUE_BYTES_MAX => return None,
            _ => ("dump", self.dump(db, key)?.1),
        };
        Some(value).filter(|(_, bytes)| bytes.len() <= VALUE_BYTES_MAX)
    }

    /// Writes down what [`Self::words_for`] has said, here or in another shard.
    pub(crate) fn write_down(&mut self, capture: &Capture, words: &[&[u8]]) {
        let (db, key, hash) = (capture.db, &*capture.key, self.hash(&capture.key));
        let (now_ms, rules) = (self.time_ms(), self.settings.rules);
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
