//! The ONCE requests that clients may have retried after a fork. The lost timeline may have executed them too
//! (R196).
//!
//! A session forgets its numbers within seconds, and the lost writes may be replayed days later. Only
//! requests that were in flight are retried, so their numbers are within one window of the first number that
//! the session executes on the new timeline.
//!
//! After two takeovers, the retry is on the lost timeline, and the first attempt is among the last requests
//! before the fork.

use std::collections::BTreeMap;

use quorate_inject::inject;

/// A session remembers this many sequence numbers, up to its highest one.
pub(crate) const WINDOW: u64 = 256;
/// Beyond this many records, those of the oldest sessions are dropped.
const RECORDS_MAX: usize = 65_536;
/// The memory of a record in a map whose nodes are half full.
const RECORD_BYTES: usize = 160;

/// A session, and the last token before a fork. For the requests before the fork, that token less 1.
type RecordId = (u64, u64);

/// A bit for each sequence number from `first` on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExecutedNumbers {
    pub(crate) first: u64,
    pub(crate) bits: [u64; 2 * WINDOW as usize / 64],
}

impl ExecutedNumbers {
    /// The word and the mask of a number.
    fn position(&self, n: u64) -> Option<(usize, u64)> {
        let offset = n.checked_sub(self.first).filter(|offset| *offset < 2 * WINDOW)?;
        Some((offset as usize / 64, 1 << (offset % 64)))
    }

    fn has(&self, n: u64) -> bool {
        self.position(n).is_some_and(|(word, mask)| self.bits[word] & mask != 0)
    }
}

/// The sequence numbers that each ONCE session has executed around each fork.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ForkRetries {
    /// The last token before the latest fork, or 0. The lost timeline may have the sessions up to it too.
    pub(crate) fork: u64,
    pub(crate) records: BTreeMap<RecordId, ExecutedNumbers>,
    /// The previous records, while rollback is possible.
    undo_log: Option<Vec<(RecordId, Option<ExecutedNumbers>)>>,
}

impl ForkRetries {
    /// Notes that this timeline has executed a request.
    pub(crate) fn note(&mut self, session: u64, n: u64) {
        // The lost timeline does not have a later session.
        if session > self.fork {
            return;
        }
        inject!(ForkForgetsRetries => return);
        self.set((session, self.fork), n);
    }

    /// Notes the numbers that a session remembers at the fork, highest first. They leave half of the records
    /// to the requests after it.
    pub(crate) fn note_before_fork(&mut self, session: u64, numbers: impl Iterator<Item = u64>) {
        if self.records.len() >= RECORDS_MAX / 2 {
            return;
        }
        inject!(ForkForgetsRetries => return);
        for n in numbers {
            self.set((session, self.fork.saturating_sub(1)), n);
        }
    }

    /// Whether a retry of this request would have been noted. A reverted majority loses requests without
    /// beginning a fork.
    pub(crate) fn covers(&self, session: u64, n: u64) -> bool {
        if session > self.fork {
            return false;
        }
        match self.records.get(&(session, self.fork)) {
            // The session has executed nothing since the fork, unless `RECORDS_MAX` has dropped its record.
            None => !self.may_have_dropped((session, self.fork)),
            Some(record) => n < record.first || record.position(n).is_some(),
        }
    }

    /// Whether this record may have existed. A full map drops its first record, and never shrinks.
    fn may_have_dropped(&self, id: RecordId) -> bool {
        self.records.len() >= RECORDS_MAX
            && self.records.first_key_value().is_some_and(|(first, _)| id < *first)
    }

    /// Adds a number to a record. The first number places the record, which ignores those beyond its range.
    fn set(&mut self, id: RecordId, n: u64) {
        let old = self.records.get(&id).copied();
        let mut new =
            old.unwrap_or(ExecutedNumbers { first: n.saturating_sub(WINDOW), ..ExecutedNumbers::default() });
        let Some((word, mask)) = new.position(n) else { return };
        new.bits[word] |= mask;
        self.records.insert(id, new);

        let dropped = if self.records.len() > RECORDS_MAX { self.records.pop_first() } else { None };
        if let Some(log) = &mut self.undo_log {
            log.push((id, old));
            log.extend(dropped.map(|(id, record)| (id, Some(record))));
        }
    }

    /// Whether a record of any fork has this request.
    pub(crate) fn contains(&self, session: u64, n: u64) -> bool {
        self.records.range((session, 0)..=(session, u64::MAX)).any(|(_, record)| record.has(n))
    }

    /// The approximate memory of the records.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.records.len() * RECORD_BYTES
    }

    pub(crate) fn begin_undo(&mut self) {
        self.undo_log = Some(Vec::new());
    }

    /// Ends the undo log, and rolls the changes back if `undone`.
    pub(crate) fn end_undo(&mut self, undone: bool) {
        let Some(log) = self.undo_log.take().filter(|_| undone) else { return };
        for (id, old) in log.into_iter().rev() {
            match old {
                Some(old) => self.records.insert(id, old),
                None => self.records.remove(&id),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fork_keeps_one_window_around_the_first_number() {
        let mut retries = ForkRetries { fork: 10, ..ForkRetries::default() };
        [1000, 745, 1255, 5000].into_iter().for_each(|n| retries.note(7, n));
        retries.note(11, 1);
        retries.fork = 20;
        retries.note(7, 5001);
        assert_eq!(Vec::from_iter((0..6000).filter(|n| retries.contains(7, *n))), [745, 1000, 1255, 5001]);
        assert!(!retries.contains(11, 1));
    }

    #[test]
    fn records_are_bounded_and_rolled_back() {
        let mut retries = ForkRetries { fork: u64::MAX, ..ForkRetries::default() };
        (0..70_000).for_each(|session| retries.note(session, 1));
        assert_eq!(retries.records.len(), RECORDS_MAX);
        assert!(!retries.covers(0, 1), "its retry is forgotten");
        assert!(retries.covers(69_000, 2) && retries.covers(75_000, 1));

        let before = retries.clone();
        retries.begin_undo();
        [0, 69_000, 80_000].into_iter().for_each(|session| retries.note(session, 2));
        retries.end_undo(true);
        assert!(retries == before);
    }
}
