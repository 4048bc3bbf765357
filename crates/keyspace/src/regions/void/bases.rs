//! Finds what a key was before its first void write.
//!
//! A cut-off region cannot fold its writes, so the history of the key still has that value. After a long
//! partition the checkpoint has it.

use std::collections::BTreeMap;

use crate::state::keyspace::Keyspace;
use crate::state::regions::MergeState;
use crate::state::regions::changeset::{Header, number_in};
use crate::state::regions::history::{KeyHistory, KeyId};
use crate::state::regions::run::{expire, run};
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::{Base, Footprint};

/// The keys that void writes have read or written so far.
#[derive(Default)]
pub(super) struct Bases {
    read: BTreeMap<DbKey, Base>,
    written: BTreeMap<DbKey, Base>,
}

impl Bases {
    /// Notes a void effect with its changeset and its time.
    pub(super) fn note_write(&mut self, keyspace: &Keyspace, at: &DbKey, header: &Header, time_ms: u64) {
        self.written
            .entry(at.clone())
            .or_insert_with(|| find(keyspace, at, header, Some(time_ms)).unwrap_or_default());
    }

    /// Notes a key that a write of this changeset has read.
    pub(super) fn note_read(&mut self, keyspace: &Keyspace, at: &DbKey, header: &Header) {
        self.read.entry(at.clone()).or_insert_with(|| find(keyspace, at, header, None).unwrap_or_default());
    }

    /// Gives the keys of a write their bases, and their last values in the removed region.
    pub(super) fn complete(&self, keyspace: &Keyspace, write: &mut Footprint) {
        for (at @ (db, name), key) in write.keys.iter_mut().filter(|((db, _), _)| *db < keyspace.databases())
        {
            key.base = self.written.get(at).or(self.read.get(at)).copied().unwrap_or_default();
            key.lost_value = Some(keyspace.preview_of(*db, name));
        }
    }
}

/// The key as the writes of a changeset have found it. `written_ms` is the time of its first void effect, if
/// it has one.
fn find(keyspace: &Keyspace, (db, key): &DbKey, header: &Header, written_ms: Option<u64>) -> Option<Base> {
    let (live, checkpoint) =
        keyspace.regions().filter(|_| *db < keyspace.databases())?.histories_as_member()?;
    let id = KeyId { hash: keyspace.hash(key), db: *db, key };

    let precedes_changeset = |state: &MergeState| {
        number_in(&state.progress.applied(), header.region) <= number_in(&header.seen, header.region)
    };
    let in_checkpoint = checkpoint.and_then(|state| state.keys.get(id));
    let history = match written_ms {
        Some(time_ms) => {
            // The base of a history is of no use once it includes the void effect.
            let is_unfolded = |history: &&KeyHistory| {
                history.effects.iter().any(|effect| effect.order() == (time_ms, header.region))
            };
            let is_older = checkpoint.is_some_and(precedes_changeset);
            in_checkpoint
                .filter(|history| is_older || is_unfolded(history))
                .or(live.get(id).filter(is_unfolded))?
        }
        None => match in_checkpoint.or(live.get(id)) {
            Some(history) => history,
            // No effect has changed the key lately.
            None => return Some(keyspace.current_base(*db, key)),
        },
    };

    // The changeset has found the base with the effects that it had seen.
    let mut seen = Vec::from_iter(history.effects.iter().filter(|effect| effect.is_in(&header.seen)));
    seen.sort_by_key(|effect| effect.order());
    let mut stored = history.base.clone();
    for effect in seen {
        run(&mut stored, effect, &keyspace.settings.rules);
    }

    expire(&mut stored, written_ms.unwrap_or(header.closed_ms), &keyspace.settings.rules);
    Some(stored.map_or(Base::Missing, |stored| keyspace.base_of(Some(&stored.value), stored.expiry_ms)))
}
