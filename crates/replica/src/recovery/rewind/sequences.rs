//! Finds the batches that apply has skipped (R15), in a log whose state is unknown. A gateway node sends
//! those again, so the log has their commands twice.

use std::collections::{BTreeMap, BTreeSet};

use quorate_keyspace::batch::{Header, SHARDED_EPOCH};

/// What apply has done with a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Applied,
    Skipped,
    /// Apply may have skipped it, or another batch with the same commands.
    OutOfSequence,
}

/// The place of a batch among those of its gateway node. The order of the fields is that of the batches.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BatchNumber {
    start: u64,
    epoch: u32,
    seq: u64,
}

/// Repeats the check of sequence numbers that apply makes, from the headers of the batches alone.
#[derive(Default)]
pub(super) struct Sequences {
    /// The last applied batch of each gateway node.
    last: BTreeMap<u64, BatchNumber>,
    /// The last applied batch of each gateway node before the last gap in the log.
    before_gap: BTreeMap<u64, BatchNumber>,
    /// All applied batches, each with its gateway node.
    admitted: BTreeSet<(u64, BatchNumber)>,
    /// The batches now go into the file.
    pub(super) is_after_fork: bool,
}

impl Sequences {
    /// Notes that entries are missing. They may have had batches, so the next numbers need not be
    /// consecutive.
    pub(super) fn note_gap(&mut self) {
        self.before_gap.append(&mut self.last);
    }

    /// Takes the next batch of the log.
    pub(super) fn admit(&mut self, header: &Header, entry_term: u64) -> Admission {
        let node = header.gateway_node;
        let new =
            BatchNumber { start: header.gateway_start, epoch: header.gateway_epoch, seq: header.gateway_seq };
        if header.term != entry_term || self.admitted.contains(&(node, new)) {
            return Admission::Skipped;
        }
        if !self.is_next(node, new) {
            return Admission::OutOfSequence;
        }

        self.last.insert(node, new);
        self.admitted.insert((node, new));
        Admission::Applied
    }

    /// Whether a batch follows the last applied one of its gateway node.
    fn is_next(&self, node: u64, new: BatchNumber) -> bool {
        let Some(&last) = self.last.get(&node) else {
            return self.before_gap.get(&node).is_none_or(|before| new > *before);
        };

        // The first slot map makes apply skip the batches in flight, which their headers do not show.
        let crosses_first_slot_map =
            last.start == new.start && last.epoch < SHARDED_EPOCH && new.epoch >= SHARDED_EPOCH;
        if self.is_after_fork && crosses_first_slot_map {
            return false;
        }

        let continues_sequence = new == BatchNumber { seq: last.seq + 1, ..last };
        let begins_sequence = new > last && new.seq == 1;
        continues_sequence || begins_sequence
    }
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::batch::BatchBuilder;
    use quorate_keyspace::{Keyspace, NoHost, level};

    use super::*;

    fn header(term: u64, gateway_epoch: u32, gateway_seq: u64) -> Header {
        Header {
            semantics: level::NEWEST,
            term,
            gateway_node: 1,
            gateway_start: 1,
            gateway_epoch,
            gateway_seq,
            ..Header::default()
        }
    }

    #[test]
    fn it_admits_the_batches_that_apply_does() {
        let mut state = Keyspace::new(1);
        let mut sequences = Sequences::default();
        let log = [
            (2, 1, 1),
            (2, 1, 1),
            (2, 1, 3),
            (1, 1, 2),
            (2, 1, 2),
            (2, 2, 2),
            (2, 2, 1),
            (2, 1, 3),
            (2, 2, 2),
        ];
        for (index, (term, epoch, seq)) in (1..).zip(log) {
            let header = header(term, epoch, seq);
            let mut batch = BatchBuilder::new();
            batch.command(0, &[b"INCR", b"n"]);
            let is_applied = state.apply(index, 2, &batch.finish(&header), &mut NoHost).commands == 1;
            assert_eq!(sequences.admit(&header, 2) == Admission::Applied, is_applied, "entry {index}");
        }

        sequences.note_gap();
        assert_eq!(sequences.admit(&header(2, 2, 2), 2), Admission::Skipped);
        assert_eq!(sequences.admit(&header(2, 1, 3), 2), Admission::OutOfSequence);
        assert_eq!(sequences.admit(&header(2, 2, 9), 2), Admission::Applied);
        sequences.is_after_fork = true;
        assert_eq!(sequences.admit(&header(2, SHARDED_EPOCH, 1), 2), Admission::OutOfSequence);
    }
}
