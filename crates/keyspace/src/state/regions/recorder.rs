//! Collects the keys that a command changes, with their old values, until the command's effects are derived
//! from them.

use std::collections::BTreeSet;

use quorate_data::encodings::EncodingRules;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::value::Value;
use quorate_inject::inject;
use smallvec::SmallVec;

use super::history::{EFFECT_BYTES, KeyId, Lag, OwnedKeyId};
use super::note::Note;
use super::run::Stored;
use super::{Phase, Regions, Target};
use crate::state::keyspace::Keyspace;
use crate::state::storage::key::Key;
use crate::state::storage::table::Record;
use crate::state::timelines::deferred_effects::DbKey;

/// The bytes of an effect are in a history, in the open changeset, and in the closed one.
pub(crate) const EFFECT_COPIES: u64 = 3;

/// A key that has changed.
#[derive(Clone, Debug)]
pub(crate) struct Touched {
    pub(crate) hash: u64,
    pub(crate) db: usize,
    pub(crate) key: Key,
    /// Its old expiry time, or 0. `None` if the key did not exist.
    pub(crate) expiry_ms: Option<u64>,
    /// Its old value, if the key's history or the translation needs it. Keeping a value makes the change copy
    /// a part of it.
    pub(crate) value: Option<Value>,
    /// The old value was deleted or replaced, not changed in place.
    pub(crate) is_replaced: bool,
}

impl Touched {
    pub(crate) fn id(&self) -> KeyId<'_> {
        KeyId { hash: self.hash, db: self.db, key: self.key.as_bytes() }
    }
}

/// The changes of the current entry that are not in the histories yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recorder {
    /// A key may occur more than once. The first occurrence has its old state.
    pub(crate) touched: Vec<Touched>,
    /// Effects that may still be rolled back.
    pub(crate) staged: Vec<(Touched, SmallVec<SmallBytes, 1>)>,
    /// The keys of `staged` that were added under an undo log. Only the first effect on a key needs its old
    /// value.
    pub(crate) staged_keys: BTreeSet<DbKey>,
    /// The effects of the running command follow from its arguments.
    pub(crate) ignores_old_values: bool,
    /// The running change is no write of this region: it is an expiry, or it comes from another region.
    pub(crate) is_muted: bool,
    /// Notes that may still be rolled back, each with the length of `staged` at its time.
    pub(crate) notes: Vec<(usize, Note)>,
    /// The keys that were installed while a rollback was possible.
    pub(crate) installed: Vec<OwnedKeyId>,
    /// What is known of the running command, script or transaction.
    pub(crate) element: Element,
    /// The effects of that command, script or transaction so far.
    pub(crate) transaction: Transaction,
    /// The `reads` of the [`Note::Write`] that will end it.
    pub(crate) reads: Option<BTreeSet<DbKey>>,
    /// The work of recording the effects of the command that has just run.
    pub(crate) steps: u64,
    pub(crate) scratch: Vec<u8>,
}

/// What a command, a script or a transaction has written.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Transaction {
    /// The number of its effects.
    pub(crate) effects: usize,
    /// It has written a JSON document.
    pub(crate) has_document: bool,
}

/// The memory of some effects of this region. It depends only on their contents.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EffectMemory {
    pub(crate) in_histories: u64,
    pub(crate) in_changeset: u64,
}

impl EffectMemory {
    /// Adds an effect of `len` bytes on a key.
    pub(crate) fn add_effect(&mut self, key: &[u8], len: usize) {
        /// The database, the time and two lengths.
        const HEADER_BYTES: usize = 9;
        self.in_histories += EFFECT_BYTES + len as u64;
        self.in_changeset += (HEADER_BYTES + key.len() + len) as u64;
    }

    /// Closing a changeset copies it.
    pub(crate) fn total(self) -> u64 {
        self.in_histories + 2 * self.in_changeset
    }
}

/// One element of a batch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Element {
    pub(crate) number: Option<usize>,
    /// It has read a key, so its further writes may depend on that.
    pub(crate) has_read: bool,
    /// One of its writes has replied with a value or with the outcome of a condition.
    pub(crate) has_result: bool,
    /// Some region would have forwarded it, so its messages go to all regions.
    pub(crate) is_forwardable: bool,
}

impl Regions {
    /// Forgets what was recorded since the undo log began.
    pub(crate) fn rollback(&mut self, rules: &EncodingRules) {
        // The rollback gives installed keys their outdated values again, so they must be installed again.
        for key in std::mem::take(&mut self.recorder).installed {
            self.change_history(
                Target::Live,
                key.id(),
                rules,
                || None,
                |history, _| history.lag = Lag::Replay,
            );
        }
    }

    /// Called before a record changes or, with `is_removed`, loses its value.
    pub(crate) fn save_old(&mut self, db: usize, hash: u64, record: &Record, is_removed: bool) {
        let recorder = &mut self.recorder;
        if recorder.is_muted {
            return;
        }

        // Only the first change of a key sees its old state.
        let key = record.key.as_bytes();
        if let Some(last) = recorder.touched.last_mut()
            && last.db == db
            && last.key.as_bytes() == key
        {
            last.is_replaced |= is_removed;
            return;
        }

        // The old value of a key at rest becomes the base of its history.
        let lacks_base = || {
            !self.live.keys.contains(KeyId { hash, db, key })
                && !recorder.staged_keys.contains(&(db, key.into()))
        };
        let needs_value = is_removed || !recorder.ignores_old_values || lacks_base();
        recorder.touched.push(Touched {
            hash,
            db,
            key: record.key.clone(),
            expiry_ms: Some(record.expire_at_ms()),
            value: needs_value.then(|| record.value.clone()),
            is_replaced: is_removed,
        });
    }

    /// Called when a key is created.
    pub(crate) fn key_created(&mut self, db: usize, hash: u64, key: &[u8]) {
        if !self.recorder.is_muted {
            self.recorder.touched.push(Touched {
                hash,
                db,
                key: Key::new(key),
                expiry_ms: None,
                value: None,
                is_replaced: true,
            });
        }
    }
}

impl Keyspace {
    /// Whether this cluster is a region that loads its first copy. Nothing expires meanwhile.
    #[inline]
    pub(crate) fn is_joining(&self) -> bool {
        self.observers.regions.as_ref().is_some_and(|regions| regions.is_joining())
    }

    /// Runs a change that is no write of this region.
    pub(crate) fn unrecorded<R>(&mut self, change: impl FnOnce(&mut Self) -> R) -> R {
        let was_muted = self.set_muted(true);
        let result = change(self);
        self.set_muted(was_muted);
        result
    }

    /// Returns the previous setting.
    fn set_muted(&mut self, is_muted: bool) -> bool {
        let Some(regions) = &mut self.observers.regions else { return false };
        std::mem::replace(&mut regions.recorder.is_muted, is_muted)
    }

    /// Runs the expiry of a key or of some of its members. Each region expires keys by itself, and keeps the
    /// old value until no earlier write can arrive any more (R166).
    #[inline]
    pub(crate) fn expiring<R>(&mut self, id: KeyId<'_>, expire: impl FnOnce(&mut Self) -> R) -> R {
        if self.observers.regions.is_none() {
            return expire(self);
        }

        // Earlier changes must reach the history first, because they carry the key's base.
        self.record_changes();
        self.keep_expiring_value(id);
        self.unrecorded(expire)
    }

    /// Gives a key that is about to expire a history, so that a late effect still finds its value.
    fn keep_expiring_value(&mut self, id: KeyId<'_>) {
        inject!(ExpiredKeyForgotten => return);
        let Some(regions) = &mut self.observers.regions else { return };
        if !matches!(regions.core.phase, Phase::Active) {
            return;
        }

        let now_ms = self.meta.time_ms;
        let at_rest = || self.databases[id.db].table.get(id.hash, id.key).map(Stored::from);
        regions.change_history(Target::Live, id, &self.settings.rules, at_rest, |history, _| {
            history.expired_ms = now_ms;
        });
    }
}
