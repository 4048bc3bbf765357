//! Reports conflicts: those in the list, and those that have left it for a node's archive.

use std::borrow::Borrow;
use std::ops::RangeInclusive;

use quorate_data::error::CommandError;
use quorate_data::varint::{DecodeError, put_bytes, take_bytes};

use crate::state::keyspace::Keyspace;
use crate::state::regions::conflicts::{Conflict, LostValue, Reason};
use crate::state::regions::effect::Effect;
use crate::state::regions::snapshot::{Reader, put_conflict};

/// One side of a conflict.
#[derive(Clone, Debug)]
pub struct Write {
    /// The name of its region.
    pub region: String,
    /// Its time, in Unix milliseconds.
    pub time_ms: u64,
    /// Its effect, as a command line.
    pub command: Vec<Vec<u8>>,
}

/// An entry of `QUORATE REGION CONFLICTS`.
#[derive(Clone, Debug)]
pub struct ConflictReport {
    /// Its number in this region, from 1.
    pub id: u64,
    /// The database of the key.
    pub db: usize,
    /// The key.
    pub key: Vec<u8>,
    /// Why the write has lost.
    pub reason: Reason,
    /// The last write that has lost.
    pub loser: Write,
    /// The number of writes of its region that have lost with it, including itself.
    pub writes: u64,
    /// What was overwritten.
    pub value: LostValue,
    /// The write that has won, if a single one has.
    pub winner: Option<Write>,
}

impl ConflictReport {
    /// The size of its commands and its value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let words = self.winner.iter().chain([&self.loser]).flat_map(|write| &write.command);
        self.value.bytes() + words.map(Vec::len).sum::<usize>()
    }
}

impl Keyspace {
    /// Up to `count` conflicts of the list whose key `is_wanted` accepts, from an ID on or else from the
    /// oldest.
    ///
    /// # Errors
    /// If the conflict with that ID has left the list: the oldest ID in the list.
    pub fn conflicts(
        &self,
        from: Option<u64>,
        count: usize,
        is_wanted: impl FnMut(&[u8]) -> bool,
    ) -> Result<Vec<ConflictReport>, u64> {
        let Some(regions) = self.regions() else { return Ok(Vec::new()) };
        let list = &regions.conflicts.list;
        let oldest = regions.conflicts.oldest_id();
        let skipped = match from {
            Some(from) => from.max(1).checked_sub(oldest).ok_or(oldest)?,
            None => 0,
        };

        let listed = list.range(list.len().min(skipped as usize)..list.len()).map(|conflict| &**conflict);
        Ok(self.report_conflicts((oldest + skipped..).zip(listed), count, is_wanted))
    }

    /// Calls `each` with the ID and the record of each conflict that has left the list in the last entry.
    pub fn take_evicted_conflicts(&mut self, mut each: impl FnMut(u64, &[u8])) {
        let Some(regions) = &mut self.observers.regions else { return };
        let evicted = std::mem::take(&mut regions.conflicts.evicted);
        let first_id = regions.conflicts.oldest_id() - evicted.len() as u64;

        let mut body = Vec::new();
        let mut record = Vec::new();
        for (id, conflict) in (first_id..).zip(evicted) {
            body.clear();
            record.clear();
            put_conflict(&mut body, &conflict);
            put_bytes(&mut record, &body);
            each(id, &record);
        }
    }

    /// Up to `count` archived conflicts with these IDs whose key `is_wanted` accepts. The records have
    /// consecutive IDs, from `first` on.
    ///
    /// # Errors
    /// If a record is missing or invalid.
    pub fn archived_conflicts(
        &self,
        (first, mut records): (u64, &[u8]),
        ids: RangeInclusive<u64>,
        count: usize,
        is_wanted: impl FnMut(&[u8]) -> bool,
    ) -> Result<Vec<ConflictReport>, CommandError> {
        let mut reader = Reader::default();
        let mut damaged = None;

        // Records are decoded one at a time, and only until there are enough reports.
        let bodies =
            (first..=*ids.end()).map(|id| (id, take_bytes(&mut records))).filter(|(id, _)| ids.contains(id));
        let decoded =
            bodies.map_while(|(id, body)| match body.and_then(|mut body| reader.take_conflict(&mut body)) {
                Ok(conflict) => Some((id, conflict)),
                Err(DecodeError) => {
                    damaged = Some(id);
                    None
                }
            });
        let reports = self.report_conflicts(decoded, count, is_wanted);

        match damaged {
            Some(id) => Err(CommandError::new(format!("ERR conflict {id} is damaged on this node"))),
            None => Ok(reports),
        }
    }

    fn report_conflicts(
        &self,
        all: impl Iterator<Item = (u64, impl Borrow<Conflict>)>,
        count: usize,
        mut is_wanted: impl FnMut(&[u8]) -> bool,
    ) -> Vec<ConflictReport> {
        let wanted = all.filter(|(_, conflict)| is_wanted(conflict.borrow().key.as_bytes())).take(count);
        Vec::from_iter(wanted.map(|(id, conflict)| {
            let Conflict { db, key, reason, loser, writes, value, winner } = conflict.borrow();
            let write = |effect: &Effect| Write {
                region: self.regions().map(|regions| regions.name_of(effect.region())).unwrap_or_default(),
                time_ms: effect.time_ms,
                command: effect.command_line(key.as_bytes(), &self.settings.rules),
            };
            ConflictReport {
                id,
                db: *db,
                key: key.as_bytes().to_vec(),
                reason: *reason,
                loser: write(loser),
                writes: *writes,
                value: value.clone(),
                winner: winner.as_ref().map(write),
            }
        }))
    }
}
