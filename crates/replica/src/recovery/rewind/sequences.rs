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

/// The start, the epoch and the sequence number of the last applied batch of each gateway node.
#[derive(Default)]
pub(super) struct Sequences {
    last: BTreeMap<u64, (u64, u32, u64)>,
    /// The same before the last gap in the log.
    before_gap: BTreeMap<u64, (u64, u32, u64)>,
    admitted: BTreeSet<(u64, (u64, u32, u64))>,
    /// The batches now go into the file.
    pub(super) is_after_fork: bool,
}

impl Sequences {
    pub(super) fn note_gap(&mut self) {
        self.before_gap.append(&mut self.last);
    }

    /// Takes the next batch of the log.
    pub(super) fn admit(&mut self, header: &Header, entry_term: u64) -> Admission {
        let new = (header.gateway_start, header.gateway_epoch, header.gateway_seq);
        if header.term != entry_term || self.admitted.contains(&(header.gateway_node, new)) {
            return Admission::Skipped;
        }

        let follows = match self.last.get(&header.gateway_node) {
            // The first slot map makes apply skip the batches in flight, which their headers do not show.
            Some(&(start, ..SHARDED_EPOCH, _))
                if self.is_after_fork && start == new.0 && new.1 >= SHARDED_EPOCH =>
            {
                false
            }
            Some(&last @ (start, epoch, seq)) => {
                new == (start, epoch, seq + 1) || (new > last && header.gateway_seq == 1)
            }
            None => Some(&new) > self.before_gap.get(&header.gateway_node),
        };
        if !follows {
            return Admission::OutOfSequence;
        }
        self.last.insert(header.gateway_node, new);
        self.admitted.insert((header.gateway_node, new));
        Admission::Applied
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
