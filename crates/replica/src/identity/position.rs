//! The identity of a position in a log.
//!
//! After a rollback of data directories, indexes and terms repeat. The checksum of a batch does not, because
//! it covers the random seed that the leader has drawn. A *summary* is a sorted list of some positions of one
//! log: the last entry of each term, and a few of its first ones. Each position is a fact, so an incomplete
//! summary can miss a conflict, but cannot invent one.

use serde::{Deserialize, Serialize};

/// The entries of a term that a summary has, counted from its first one. That one is blank, and membership
/// entries may follow it.
pub(crate) const SAMPLED_OFFSETS: [u64; 6] = [0, 1, 2, 4, 8, 16];
/// A summary has the newest positions up to this number, which covers at least 146 terms.
const POSITIONS_MAX: usize = 1024;

/// An entry of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The CRC-32C of its payload, if that is known.
    pub(crate) checksum: Option<u32>,
}

impl Position {
    /// Whether these are different entries that Raft would take for the same one.
    pub(crate) fn collides_with(&self, other: &Self) -> bool {
        let payloads_differ = self.checksum.zip(other.checksum).is_some_and(|(own, other)| own != other);
        self.index == other.index && self.term == other.term && payloads_differ
    }
}

/// Sorts the positions of one log, and keeps the most informative one for each index.
pub(crate) fn sorted(mut positions: Vec<Position>) -> Vec<Position> {
    positions.sort_by_key(|position| (position.index, position.checksum.is_none()));
    positions.dedup_by_key(|position| position.index);
    positions
}

/// Reduces the positions of one log to a summary.
pub(crate) fn summarize(positions: Vec<Position>) -> Vec<Position> {
    let mut summary = Vec::new();
    for term in sorted(positions).chunk_by(|a, b| a.term == b.term) {
        let (last, earlier) = term.split_last().expect("a chunk is not empty");
        let first = term[0].index;
        summary.extend(earlier.iter().filter(|it| SAMPLED_OFFSETS.contains(&(it.index - first))));
        summary.push(*last);
    }

    debug_assert!(summary.is_sorted_by(|a, b| a.index < b.index), "comparisons search a summary by index");
    summary.split_off(summary.len().saturating_sub(POSITIONS_MAX))
}

/// The first index at which two logs have [colliding](Position::collides_with) entries. `own` is sorted.
pub(crate) fn first_collision(own: &[Position], other: &[Position]) -> Option<u64> {
    let collides = |position: &&Position| {
        own.binary_search_by_key(&position.index, |it| it.index)
            .is_ok_and(|at| own[at].collides_with(position))
    };
    other.iter().filter(collides).map(|position| position.index).min()
}

/// The first index at which two logs certainly have different terms. Both lists are sorted.
///
/// The terms of a log never decrease. So an entry conflicts with any entry of a lower term at the same or a
/// later index.
pub(crate) fn first_term_conflict(own: &[Position], other: &[Position]) -> Option<u64> {
    let first_above = |higher: &[Position], lower: &[Position]| {
        let is_above = |position: &&Position| {
            at_or_after(lower, position.index).is_some_and(|it| it.term < position.term)
        };
        higher.iter().find(is_above).map(|position| position.index)
    };
    first_above(own, other).into_iter().chain(first_above(other, own)).min()
}

/// Whether two logs that differ at `index` are known to share the entry before it.
pub(crate) fn is_fork_point(own: &[Position], other: &[Position], index: u64) -> bool {
    let Some(before) = index.checked_sub(1) else { return false };
    let is_sampled = own.iter().chain(other).any(|position| position.index == before);
    is_sampled && term_at(own, before).is_some_and(|term| term_at(other, before) == Some(term))
}

/// Whether `other` has enough positions for a comparison up to the entry `end` of `own`. If not, the lack of
/// a conflict proves nothing.
pub(crate) fn covers(other: &[Position], own: &[Position], end: u64) -> bool {
    let Some(term) = term_at(own, end) else { return true };

    // Both sides of a fork may have used this term, so they must share a checksum in it. A log that starts at
    // `end` has none.
    let checksummed = Vec::from_iter(own.iter().filter(|it| it.term == term && it.checksum.is_some()));
    let shares_checksum = checksummed.is_empty() || checksummed.into_iter().any(|it| other.contains(it));
    term_at(other, end) == Some(term) && shares_checksum
}

/// Whether a log has an entry of this term or a later one.
pub(crate) fn has_reached(positions: &[Position], term: u64) -> bool {
    positions.last().is_some_and(|last| last.term >= term)
}

/// The first position whose index is at least `index`.
fn at_or_after(positions: &[Position], index: u64) -> Option<&Position> {
    positions.get(positions.partition_point(|position| position.index < index))
}

/// The term of an entry, if positions of one term enclose it.
fn term_at(positions: &[Position], index: u64) -> Option<u64> {
    let before = positions.iter().rfind(|position| position.index <= index)?;
    (at_or_after(positions, index)?.term == before.term).then_some(before.term)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends a term: a blank entry, and batches whose checksums depend on `seed`.
    fn with_term(log: &[Position], term: u64, batches: u32, seed: u32) -> Vec<Position> {
        let first = log.len() as u64;
        let entry = |n: u32| Position { index: first + u64::from(n), term, checksum: Some(n * seed) };
        log.iter().copied().chain((0..=batches).map(entry)).collect()
    }

    fn conflict(own: &[Position], other: &[Position]) -> Option<u64> {
        first_collision(own, other).into_iter().chain(first_term_conflict(own, other)).min()
    }

    fn three_terms() -> Vec<Position> {
        with_term(&with_term(&with_term(&[], 1, 30, 7), 2, 3, 7), 4, 20, 7)
    }

    #[test]
    fn no_part_of_a_log_conflicts_with_that_log() {
        let log = three_terms();
        for from in 0..log.len() {
            for to in from..log.len() {
                assert_eq!(conflict(&summarize(log[from..=to].to_vec()), &summarize(log.clone())), None);
            }
        }
    }

    #[test]
    fn summaries_show_where_any_rollback_has_forked_a_log() {
        let log = three_terms();
        for kept in 1..log.len() {
            for term in log[kept - 1].term + 1..6 {
                let fork = with_term(&log[..kept], term, 40, 9);
                let expected = log.iter().zip(&fork).find(|(a, b)| a != b).unwrap().0.index;
                let [own, other] = [log.clone(), fork].map(summarize);
                assert_eq!([conflict(&own, &other), conflict(&other, &own)], [Some(expected); 2]);
                assert!(is_fork_point(&own, &other, expected), "{kept} entries, then term {term}");
            }
        }
    }

    #[test]
    fn a_summary_covers_a_prefix_only_if_it_reaches_back_to_it() {
        let log = three_terms();
        for end in 0..log.len() {
            let own = summarize(log[..=end].to_vec());
            assert!(covers(&summarize(log.clone()), &own, end as u64));
            assert!(!covers(&summarize(log[end + 1..].to_vec()), &own, end as u64));
        }
        let without_shared_sample = summarize(log[17..].to_vec());
        assert!(!covers(&without_shared_sample, &summarize(log[..=22].to_vec()), 22));
    }

    #[test]
    fn a_summary_is_bounded_and_stable() {
        let summary = summarize((1..200).fold(Vec::new(), |log, term| with_term(&log, term, 20, 7)));
        assert_eq!((summary.len(), summary[POSITIONS_MAX - 1].term), (POSITIONS_MAX, 199));
        assert_eq!(summarize(summarize(three_terms())), summarize(three_terms()));
    }
}
