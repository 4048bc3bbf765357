//! What producers have added lately, by the numbers that they gave it: whoever repeats one adds nothing.

use std::sync::Arc;

use super::StreamId;
use crate::tree::Tree;

/// An entry that a producer has numbered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Numbered {
    /// Who.
    pub producer: Box<[u8]>,
    /// Its number for it: any text.
    pub number: Box<[u8]>,
    /// The entry.
    pub id: StreamId,
}

/// Those that are remembered, in the three orders in which they are looked for.
#[derive(Clone, Debug, Default)]
pub struct Made {
    /// By producer and number.
    names: Tree<Arc<Numbered>>,
    /// By producer and entry.
    ages: Tree<Arc<Numbered>>,
    /// By entry.
    all: Tree<Arc<Numbered>>,
}

type Name<'a> = (&'a [u8], &'a [u8]);

fn name(made: &Numbered) -> Name<'_> {
    (&made.producer, &made.number)
}

/// After XSETID has lowered the last id, an entry id can recur. The name then decides the order.
fn age(made: &Numbered) -> (&[u8], StreamId, &[u8]) {
    (&made.producer, made.id, &made.number)
}

fn entry(made: &Numbered) -> (StreamId, Name<'_>) {
    (made.id, name(made))
}

impl Made {
    /// How many are remembered.
    #[must_use]
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// How many producers they are from.
    #[must_use]
    pub fn producers(&self) -> usize {
        let (mut count, mut at) = (0, 0);
        while let Some(first) = self.ages.get(at) {
            count += 1;
            at = self.ages.position(|other| other.producer <= first.producer);
        }
        count
    }

    /// All of them, from a place on, by their entries.
    pub fn from(&self, start: usize) -> impl Iterator<Item = &Numbered> {
        self.all.range(start.min(self.all.len())..self.all.len()).map(|made| &**made)
    }

    /// All of them, by producer and then by entry.
    pub(crate) fn by_producer(&self) -> impl Iterator<Item = &Numbered> {
        self.ages.iter().map(|made| &**made)
    }

    /// The entry that a producer has numbered so.
    #[must_use]
    pub fn find(&self, producer: &[u8], number: &[u8]) -> Option<StreamId> {
        let at = self.names.position(|other| name(other) < (producer, number));
        self.names.get(at).filter(|other| name(other) == (producer, number)).map(|made| made.id)
    }

    /// Remembers one, and at most `most` of its producer.
    pub fn add(&mut self, made: Numbered, most: usize) {
        let first = self.ages.position(|other| other.producer < made.producer);
        let last = self.ages.position(|other| other.producer <= made.producer);
        for _ in most..=last - first {
            if let Some(oldest) = self.ages.get(first).cloned() {
                self.forget(&oldest);
            }
        }
        self.put(Arc::new(made));
    }

    fn put(&mut self, made: Arc<Numbered>) {
        self.names.insert(self.names.position(|other| name(other) < name(&made)), made.clone());
        self.ages.insert(self.ages.position(|other| age(other) < age(&made)), made.clone());
        self.all.insert(self.all.position(|other| entry(other) < entry(&made)), made);
    }

    fn forget(&mut self, made: &Numbered) {
        self.names.remove(self.names.position(|other| name(other) < name(made)));
        self.ages.remove(self.ages.position(|other| age(other) < age(made)));
        self.all.remove(self.all.position(|other| entry(other) < entry(made)));
    }

    /// Forgets those that were added before this time.
    pub fn forget_before(&mut self, ms: u64) {
        while let Some(oldest) = self.all.get(0).filter(|made| made.id.ms < ms).cloned() {
            self.forget(&oldest);
        }
    }

    /// Takes in what [`Self::from`] gave. False if it is there already.
    pub(crate) fn restore(&mut self, made: Numbered) -> bool {
        let fits = self.find(&made.producer, &made.number).is_none();
        if fits {
            self.put(Arc::new(made));
        }
        fits
    }
}
