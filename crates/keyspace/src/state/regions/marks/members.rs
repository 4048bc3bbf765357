//! The marks of the members of one key, of the paths of a document, or of the bit ranges of a string.
//!
//! A long partition can leave millions on one key. So a clone takes constant time, and indexes find the marks
//! that an operation concerns.

use std::ops::Range;

use quorate_data::small_bytes::SmallBytes;
use quorate_data::tree::Tree;
use quorate_memory::{Footprint, Mover, Visitor, footprint};

use super::{Group, Mark};
use crate::state::regions::changeset::{Vector, number_in};
use crate::state::regions::effect::Effect;
use crate::state::regions::table::RegionId;

/// The approximate memory of an entry in an index, and of the spare capacity of the trees.
const INDEX_ENTRY_BYTES: usize = 48;
const SPARE_BYTES: usize = 1000;
/// Changing one mark through an index costs as much as scanning this many.
const SCANNED_PER_LOOKUP: usize = 64;

/// The changeset of a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    region: RegionId,
    number: u64,
}

impl Source {
    fn of(mark: &Mark) -> Self {
        Self { region: mark.last.region(), number: mark.last.origin.number }
    }

    /// No changeset of the region sorts after this.
    fn last_of(region: RegionId) -> Self {
        Self { region, number: u64::MAX }
    }
}

impl Footprint for Source {
    fn visit<'a>(&'a self, _: &mut Visitor<'a>) {}

    fn relocate(&mut self, _: &mut Mover) {}
}

/// The names of marks, sorted by another property. An entry can occur more than once.
type Index<K> = Tree<(K, SmallBytes)>;

fn insert<E: Clone + Ord>(index: &mut Tree<E>, entry: E) {
    index.insert(index.position(|other| *other <= entry), entry);
}

fn remove<E: Clone + Ord>(index: &mut Tree<E>, entry: &E) {
    let removed = index.remove(index.position(|other| other < entry));
    debug_assert!(removed.as_ref() == Some(entry), "every mark is indexed");
}

fn bytes_of(name: &SmallBytes, mark: &Mark) -> usize {
    mark.bytes() + name.heap_bytes() + INDEX_ENTRY_BYTES
}

/// The marks of the members of one key, with indexes by changeset and by expiry time.
#[derive(Clone, Debug)]
pub(crate) struct MemberMarks {
    /// Sorted by name, and then in the order in which they were added.
    marks: Tree<(SmallBytes, Mark)>,
    by_source: Index<Source>,
    /// After a TTL was shortened: a time, and the marks that last beyond it. No result depends on it.
    by_expiry: Option<(u64, Index<u64>)>,
    bytes: usize,
}

footprint!(MemberMarks: marks, by_source, by_expiry; bytes);

impl MemberMarks {
    pub(super) fn new(name: SmallBytes, mark: Mark) -> Self {
        Self {
            bytes: bytes_of(&name, &mark),
            by_source: Tree::from_ordered([(Source::of(&mark), name.clone())]),
            marks: Tree::from_ordered([(name, mark)]),
            by_expiry: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.marks.len()
    }

    /// The approximate memory.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes + if self.len() > 1 { SPARE_BYTES } else { size_of::<Self>() }
    }

    /// The marks from a position on.
    pub(super) fn iter_from(&self, at: usize) -> impl Iterator<Item = &(SmallBytes, Mark)> {
        self.marks.range(at..self.len())
    }

    fn position(&self, name: &[u8]) -> usize {
        /// Up to this length, a [`SmallBytes`] needs no allocation, and compares faster than a slice.
        const SHORT_LEN_MAX: usize = 22;
        if name.len() > SHORT_LEN_MAX {
            return self.marks.position(|(other, _)| other.as_bytes() < name);
        }
        let name = SmallBytes::new(name);
        self.marks.position(|(other, _)| *other < name)
    }

    /// The marks of one name, with their positions.
    pub(super) fn of(&self, name: &[u8]) -> impl Iterator<Item = (usize, &Mark)> {
        let first = self.position(name);
        let same = self.iter_from(first).take_while(move |(other, _)| other.as_bytes() == name);
        (first..).zip(same.map(|(_, mark)| mark))
    }

    pub(super) fn names_in(&self, range: &Range<SmallBytes>) -> Vec<SmallBytes> {
        let names = self.iter_from(self.position(range.start.as_bytes())).map(|(name, _)| name);
        sorted(names.take_while(|name| **name < range.end))
    }

    pub(super) fn names_with_prefix(&self, prefix: &[u8]) -> Vec<SmallBytes> {
        let names = self.iter_from(self.position(prefix)).map(|(name, _)| name);
        sorted(names.take_while(|name| name.as_bytes().starts_with(prefix)))
    }

    pub(super) fn push(&mut self, name: SmallBytes, mark: Mark) {
        self.bytes += bytes_of(&name, &mark);
        insert(&mut self.by_source, (Source::of(&mark), name.clone()));
        if let Some(index) = self.expiry_index(mark.until_ms) {
            insert(index, (mark.until_ms, name.clone()));
        }
        self.marks.insert(self.marks.position(|(other, _)| *other <= name), (name, mark));
        debug_assert_eq!(self.by_source.len(), self.marks.len(), "each mark is indexed once");
    }

    /// Removes and returns those marks of a name that `is_taken` accepts.
    pub(super) fn take(&mut self, name: &[u8], is_taken: impl Fn(&Mark) -> bool) -> Group {
        let positions = self.of(name).filter(|(_, mark)| is_taken(mark)).map(|(at, _)| at);
        let mut taken = Group::new();
        for at in smallvec::SmallVec::<_, 4>::from_iter(positions) {
            let (name, mark) = self.marks.remove(at - taken.len()).expect("it was just found");
            self.bytes -= bytes_of(&name, &mark);
            if let Some(index) = self.expiry_index(mark.until_ms) {
                remove(index, &(mark.until_ms, name.clone()));
            }
            remove(&mut self.by_source, &(Source::of(&mark), name));
            taken.push(mark);
        }
        taken
    }

    /// The index, if it has the marks that last until this time.
    fn expiry_index(&mut self, until_ms: u64) -> Option<&mut Index<u64>> {
        self.by_expiry.as_mut().filter(|(floor_ms, _)| *floor_ms < until_ms).map(|(_, index)| index)
    }

    /// The position in `by_source` that follows the marks of a changeset.
    fn end_of(&self, source: Source) -> usize {
        self.by_source.position(|(other, _)| *other <= source)
    }

    /// The oldest entry of each region.
    fn oldest(&self) -> impl Iterator<Item = &(Source, SmallBytes)> {
        let next =
            |(source, _): &&(Source, _)| self.by_source.get(self.end_of(Source::last_of(source.region)));
        std::iter::successors(self.by_source.get(0), next)
    }

    /// The name of a mark that is in `stable`.
    pub(super) fn next_stable(&self, stable: &Vector) -> Option<&SmallBytes> {
        self.oldest()
            .find(|(source, _)| source.number <= number_in(stable, source.region))
            .map(|(_, name)| name)
    }

    /// Calls `visit` at least with the marks that an effect has not seen, in their order.
    pub(super) fn visit_unseen(&self, effect: &Effect, mut visit: impl FnMut(&Mark)) {
        let others =
            self.oldest().map(|(source, _)| source.region).filter(|region| *region != effect.region());
        let unseen = Vec::from_iter(others.map(|region| {
            let seen = Source { region, number: number_in(&effect.origin.seen, region) };
            self.end_of(seen)..self.end_of(Source::last_of(region))
        }));

        if self.prefers_scan(unseen.iter().map(Range::len).sum()) {
            self.marks.iter().for_each(|(_, mark)| visit(mark));
            return;
        }

        // Conflicts are replicated state, so the index must give the same order as the scan.
        let names = unseen.into_iter().flat_map(|at| self.by_source.range(at)).map(|(_, name)| name);
        for name in sorted(names) {
            self.of(name.as_bytes()).for_each(|(_, mark)| visit(mark));
        }
    }

    /// Calls [`Mark::shorten`] on the marks that it changes, in their order.
    pub(super) fn shorten(&mut self, until_ms: u64, lose: &mut impl FnMut(&Mark)) {
        let Some(names) = self.names_lasting_beyond(until_ms) else {
            self.marks.update_all(|(_, mark)| mark.shorten(until_ms, lose));
            // No mark lasts longer any more, so an empty index is complete.
            self.by_expiry = (!self.prefers_scan(1)).then(|| (until_ms, Index::new()));
            return;
        };

        // Taking all marks of a name and adding them again keeps their order, and updates the indexes.
        for name in names {
            for mut mark in self.take(name.as_bytes(), |_| true) {
                mark.shorten(until_ms, lose);
                self.push(name.clone(), mark);
            }
        }
    }

    /// The names of the marks that last beyond a time. `None` if the index lacks some, or a scan is cheaper.
    fn names_lasting_beyond(&self, until_ms: u64) -> Option<Vec<SmallBytes>> {
        let (_, index) = self.by_expiry.as_ref().filter(|(floor_ms, _)| *floor_ms <= until_ms)?;
        let longer = index.position(|(ms, _)| *ms <= until_ms)..index.len();
        if self.prefers_scan(longer.len()) {
            return None;
        }
        Some(sorted(index.range(longer).map(|(_, name)| name)))
    }

    fn prefers_scan(&self, lookups: usize) -> bool {
        lookups * SCANNED_PER_LOOKUP > self.len()
    }
}

/// The names in order, without duplicates.
fn sorted<'a>(names: impl Iterator<Item = &'a SmallBytes>) -> Vec<SmallBytes> {
    let mut names = Vec::from_iter(names.cloned());
    names.sort_unstable();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_data::random::Random;

    use super::*;
    use crate::state::regions::effect::Origin;

    /// `writes` identifies a mark.
    fn mark(random: &mut Random, step: u64) -> (SmallBytes, Mark) {
        let number = step / 10 + 1;
        let seen = (0..3).map(|region| (region, number.saturating_sub(random.below(3).pow(5)))).collect();
        let origin = Arc::new(Origin { region: random.below(3) as RegionId, number, seen });
        let last = Effect { origin, time_ms: step, bytes: SmallBytes::new(b"") };
        let name = SmallBytes::new(
            format!("{:01$}", random.below(450), 3 + 30 * random.below(2) as usize).as_bytes(),
        );
        (name, Mark { last, writes: step, until_ms: step + random.below(30), created_in: 0 })
    }

    #[test]
    fn the_indexes_find_what_a_scan_finds() {
        let random = &mut Random::new(1);
        let mut model = vec![mark(random, 0)];
        let mut marks = MemberMarks::new(model[0].0.clone(), model[0].1.clone());
        for step in 1..4000 {
            let ((name, new), mut found, mut expected) = (mark(random, step), Vec::new(), Vec::new());
            match random.below(12) {
                0 => {
                    let is_taken = |mark: &Mark| mark.last.region() != new.last.region();
                    found.extend(marks.take(name.as_bytes(), is_taken).iter().map(|mark| mark.writes));
                    let taken = model.extract_if(.., |(other, mark)| *other == name && is_taken(mark));
                    expected.extend(taken.map(|(_, mark)| mark.writes));
                }
                1 => {
                    marks.shorten(new.until_ms, &mut |mark| found.push(mark.writes));
                    for (_, mark) in &mut model {
                        mark.shorten(new.until_ms, &mut |mark| expected.push(mark.writes));
                    }
                }
                2 => {
                    let unseen = |mark: &Mark| (!new.last.saw(&mark.last)).then_some(mark.writes);
                    marks.visit_unseen(&new.last, |mark| found.extend(unseen(mark)));
                    expected.extend(model.iter().filter_map(|(_, mark)| unseen(mark)));
                }
                3 => {
                    let stable = Vector::from([(new.last.region(), step / 25)]);
                    while let Some(name) = marks.next_stable(&stable).cloned() {
                        marks.take(name.as_bytes(), |mark| mark.last.is_in(&stable));
                    }
                    model.retain(|(_, mark)| !mark.last.is_in(&stable));
                }
                _ => {
                    marks.push(name.clone(), new.clone());
                    model.insert(model.partition_point(|(other, _)| *other <= name), (name, new));
                }
            }
            assert_eq!(found, expected, "step {step}");
            let state = |(_, mark): &(SmallBytes, Mark)| (mark.writes, mark.until_ms);
            assert!(marks.iter_from(0).map(state).eq(model.iter().map(state)), "step {step}");
        }
        assert_eq!(marks.bytes, model.iter().map(|(name, mark)| bytes_of(name, mark)).sum::<usize>());
    }
}
