//! The keys of a restored cluster that starts without them. They travel in chunks, as the arguments of
//! `QUORATE LOAD`.
//!
//! A chunk has the steps of a slot migration, so keys keep their encodings, locks and job owners, and cause
//! no notifications or captures. A checksum of the chunk and its number follows. An empty chunk ends the
//! sequence.

use quorate_data::value::Value;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::internal::participant::{Step, put_step, take_step};
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::CaptureTarget;
use crate::state::snapshots::contents::put_whole;
use crate::state::storage::database::Database;

/// The setting of a cluster that waits for keys: the ID of the restore, a space, and the number of the next
/// chunk.
pub const PENDING_KEYS_SETTING: &str = "restore.keys";
/// The setting that identifies the cluster and the timeline in which the chunks so far were stored.
pub const LOAD_TIMELINE_SETTING: &str = "restore.timeline";

/// Appends the checksum to the steps of chunk `number`.
#[must_use]
pub fn seal_chunk(mut steps: Vec<u8>, number: u64) -> Vec<u8> {
    steps.extend(xxh3_64_with_seed(&steps, number).to_le_bytes());
    steps
}

/// The steps of chunk `number`, each with its key. `None` if the chunk is damaged.
#[must_use]
pub fn open_chunk(chunk: &[u8], number: u64) -> Option<Vec<(&[u8], &[u8])>> {
    let (mut rest, checksum) = chunk.split_last_chunk()?;
    let mut steps = (xxh3_64_with_seed(rest, number).to_le_bytes() == *checksum).then(Vec::new)?;
    while !rest.is_empty() {
        let before = rest;
        let Step { args, .. } = take_step(&mut rest).ok()??;
        let [b"\0arrive", key, _, _] = args[..] else { return None };
        steps.push((key, &before[..before.len() - rest.len()]));
    }
    Some(steps)
}

/// The steps that make log 0 wait for chunk `next` of a restore on `timeline`. With `None`, they end the
/// wait.
#[must_use]
pub fn progress_step(id: &[u8], next: Option<u64>, timeline: &[u8]) -> Vec<u8> {
    let name = PENDING_KEYS_SETTING.as_bytes();
    let timeline_name = LOAD_TIMELINE_SETTING.as_bytes();
    let mut step = Vec::new();
    match next {
        Some(next) => {
            let progress = [id, format!(" {next}").as_bytes()].concat();
            put_step(&mut step, 0, 0, 0, &[b"\0directory.set", name, &progress]);
            put_step(&mut step, 0, 0, 0, &[b"\0directory.set", timeline_name, timeline]);
        }
        None => {
            put_step(&mut step, 0, 0, 0, &[b"\0directory.remove", name]);
            put_step(&mut step, 0, 0, 0, &[b"\0directory.remove", timeline_name]);
        }
    }
    step
}

impl Keyspace {
    /// Removes the keys from a state that will seed a new cluster. Calls `f` with the step that stores each,
    /// and whether it is a queue.
    ///
    /// The streams of captures stay. Keys expire during the load, and a capture ends if it finds no stream.
    ///
    /// # Errors
    /// The first error of `f`.
    pub fn drain_keys<E>(&mut self, mut f: impl FnMut(&[u8], bool) -> Result<(), E>) -> Result<(), E> {
        let (mut value, mut step) = (Vec::new(), Vec::new());
        let captures = self.events.cdc.captures.clone();
        for db in 0..self.databases() {
            let mut database = std::mem::replace(&mut self.databases[db], Database::new());
            // A replay of lost writes needs these to recognize deleted keys.
            let empty = &mut self.databases[db];
            empty.watch_versions.clone_from(&database.watch_versions);
            (empty.flushed_version, empty.swapped_version) =
                (database.flushed_version, database.swapped_version);

            for capture in captures.iter().filter(|it| it.db == db && it.into != CaptureTarget::Queue) {
                let hash = self.hash(&capture.key);
                if let Some(stream) = database.remove(hash, &capture.key) {
                    self.databases[db].insert(hash, stream);
                }
            }

            for (_, record) in database.table.iter_from(0) {
                // The expiry of a captured key has yet to be recorded.
                let is_captured = || captures.iter().any(|it| it.matches(db, record.key.as_bytes()));
                if self.is_expired(record) && !is_captured() {
                    continue;
                }

                value.clear();
                step.clear();
                put_whole(&mut value, &record.value);
                put_step(
                    &mut step,
                    db,
                    0,
                    0,
                    &[b"\0arrive", record.key.as_bytes(), &record.expire_at_ms().to_le_bytes(), &value],
                );
                f(&step, matches!(record.value, Value::Queue(_)))?;
            }
        }
        self.timers = Default::default();
        Ok(())
    }

    /// Makes a state that will seed a new cluster wait for the keys of the restore with this ID.
    pub fn await_keys(&mut self, id: &str) {
        self.set_metadata(PENDING_KEYS_SETTING, Some(format!("{id} 0").as_bytes()));
        self.set_metadata(LOAD_TIMELINE_SETTING, None);
    }
}
