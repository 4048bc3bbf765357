//! The entries of a directory: as lookups see them, and as they are durable.

use std::collections::BTreeMap;

use fastrand::Rng;

use crate::Survival;

/// The inode number of a file or directory.
pub type FileId = u64;

/// A directory whose entries have names of type `N`.
#[derive(Debug, Default)]
pub struct Directory<N> {
    seen: BTreeMap<N, FileId>,
    durable: BTreeMap<N, FileId>,
    unsynced: Vec<EntryChange<N>>,
}

/// One atomic change of a directory.
#[derive(Debug)]
pub enum EntryChange<N> {
    /// Adds a name.
    Link(N, FileId),
    /// Removes a name.
    Unlink(N),
    /// Moves a file from the first name to the second, and replaces a file of that name.
    Rename(N, N, FileId),
}

impl<N: Ord + Clone> Directory<N> {
    /// The visible entries.
    pub fn entries(&self) -> &BTreeMap<N, FileId> {
        &self.seen
    }

    /// Makes a change, which is not durable yet.
    pub fn change(&mut self, change: EntryChange<N>) {
        change.apply(&mut self.seen);
        self.unsynced.push(change);
    }

    /// Makes all changes durable.
    pub fn sync(&mut self) {
        self.unsynced.clear();
        self.durable.clone_from(&self.seen);
    }

    /// Keeps the durable entries and the changes that survive.
    pub fn lose_power(&mut self, survival: Survival, rng: &mut Rng) {
        for change in self.unsynced.drain(..) {
            let survives = match survival {
                Survival::None => false,
                Survival::All => true,
                Survival::Some => rng.bool(),
            };
            if survives {
                change.apply(&mut self.durable);
            }
        }
        self.seen.clone_from(&self.durable);
    }

    /// The files that the directory names now, or may name after a power loss.
    pub fn ids(&self) -> impl Iterator<Item = FileId> {
        let unsynced = self.unsynced.iter().filter_map(|change| match change {
            EntryChange::Link(_, id) | EntryChange::Rename(_, _, id) => Some(*id),
            EntryChange::Unlink(_) => None,
        });
        self.seen.values().copied().chain(self.durable.values().copied()).chain(unsynced)
    }
}

impl<N: Ord + Clone> EntryChange<N> {
    fn apply(&self, entries: &mut BTreeMap<N, FileId>) {
        match self {
            Self::Link(name, id) => {
                entries.insert(name.clone(), *id);
            }
            Self::Unlink(name) => {
                entries.remove(name);
            }
            Self::Rename(from, to, id) => {
                // If changes survive out of order, the old name may belong to another file.
                if entries.get(from) == Some(id) {
                    entries.remove(from);
                }
                entries.insert(to.clone(), *id);
            }
        }
    }
}
