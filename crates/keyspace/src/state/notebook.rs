//! What a bench notes while commands run on it: the keys that they look up, and what they do in which shard.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use crate::state::{captures::Capture, division::Division};

/// What is to happen to all keys of all shards before a command can run that depends on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum All {
    /// They are to be held, whatever they are: FLUSHALL, FLUSHDB, SWAPDB.
    Held,
    /// They are to be held and loaded: KEYS, SCAN, DBSIZE, RANDOMKEY.
    Loaded,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Notebook {
    pub(crate) division: Arc<Division>,
    /// The shard that tells messages (R43).
    pub(crate) teller: usize,
    /// What is captured into keys that are known, as their own shards say.
    pub(crate) captures: Vec<Capture>,
    /// Keys of which the bench has all that there is,
    known: BTreeSet<Box<[u8]>>,
    /// and shards of which it has all keys.
    whole: BTreeSet<usize>,
    /// Nobody changes any key meanwhile.
    pub(crate) holds_all: bool,
    /// Sessions and numbers of what is to be carried out once, and the shards that remember it.
    pub(crate) numbers: BTreeMap<(u64, u64), usize>,
    /// Reads note it, too, and a keyspace may be read by several threads.
    looks: Mutex<Looks>,
    /// The commands under way: a script, and what it has called.
    pub(crate) begun: Vec<Begun>,
    /// What the command under way has said that it consists of: lines with their shards.
    pub(crate) lines: Vec<(usize, Vec<Vec<u8>>)>,
    /// By shard, the command lines that it is to carry out.
    pub(crate) steps: BTreeMap<usize, Vec<u8>>,
}

/// What was looked for.
#[derive(Debug, Default)]
struct Looks {
    /// Shards of the keys of the command under way.
    shards: BTreeSet<usize>,
    /// Keys that are not known.
    missing: BTreeSet<Box<[u8]>>,
    /// What something needed of all keys, and did not have.
    needs_all: Option<All>,
}

/// The state when a command began, as far as it shows whether it has changed anything.
#[derive(Debug)]
pub(crate) struct Begun {
    pub(crate) effects: u64,
    pub(crate) token: u64,
    pub(crate) scripts: usize,
    /// A mark of the leases.
    pub(crate) leases: usize,
}

impl Notebook {
    fn looks(&self) -> MutexGuard<'_, Looks> {
        self.looks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Nothing is known yet.
    pub(crate) fn begin(&mut self, division: Arc<Division>, numbers: BTreeMap<(u64, u64), usize>) {
        (self.division, self.numbers, self.holds_all) = (division, numbers, false);
        self.captures.clear();
        self.known.clear();
        self.whole.clear();
    }

    /// A key has to be held, though no command looks for it.
    pub(crate) fn require(&self, key: &[u8]) {
        if !self.knows(key) {
            self.looks().missing.insert(key.into());
        }
    }

    /// Forgets what was noted, and not what is known.
    pub(crate) fn begin_run(&mut self) {
        *self.looks() = Looks::default();
        self.begun.clear();
        self.steps.clear();
    }

    /// False: the key is known already.
    pub(crate) fn learn(&mut self, key: &[u8]) -> bool {
        !self.knows(key) && self.known.insert(key.into())
    }

    /// All keys of a shard are known.
    pub(crate) fn learn_all(&mut self, shard: usize) {
        self.whole.insert(shard);
    }

    pub(crate) fn knows(&self, key: &[u8]) -> bool {
        self.known.contains(key)
            || !self.whole.is_empty() && self.whole.contains(&self.division.shard_of(key))
    }

    /// A command looks for a key.
    #[cold]
    pub(crate) fn look_up(&self, key: &[u8]) {
        let mut looks = self.looks();
        looks.shards.insert(self.division.shard_of(key));
        if !self.knows(key) {
            looks.missing.insert(key.into());
        }
    }

    /// A command depends on all keys.
    pub(crate) fn look_at_all(&self, need: All) {
        let has_all = self.whole.len() == self.division.count() || need == All::Held && self.holds_all;
        let needs_all = &mut self.looks().needs_all;
        *needs_all = (*needs_all).max((!has_all).then_some(need));
    }

    /// The shards of the keys that were looked up since the last call.
    pub(crate) fn take_shards(&self) -> BTreeSet<usize> {
        std::mem::take(&mut self.looks().shards)
    }

    /// The keys that were looked up and are not known, and what was needed of all.
    pub(crate) fn take_missing(&self) -> (BTreeSet<Box<[u8]>>, Option<All>) {
        let looks = &mut *self.looks();
        (std::mem::take(&mut looks.missing), std::mem::take(&mut looks.needs_all))
    }
}
