//! [`NameIndex`]: finds the members of a wide object, which are stored in insertion order.

use quorate_inject::{Bug, is_injected};
use quorate_memory::footprint;
use siphasher::sip::SipHasher13;

use crate::tree::Tree;

/// Each member has a serial number, which does not change when earlier members are removed.
#[derive(Clone)]
pub(super) struct NameIndex {
    /// The serial numbers in the order of the members, which is ascending.
    serials: Tree<u64>,
    /// The hash of each name with its serial number, sorted.
    hashes: Tree<(u64, u64)>,
}

footprint!(NameIndex: serials, hashes);

fn hash(name: &[u8]) -> u64 {
    SipHasher13::new().hash(name)
}

impl NameIndex {
    /// The memory of one member.
    pub(super) const MEMBER_BYTES: usize = 3 * size_of::<u64>();

    pub(super) fn new<'a>(names: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut hashes = Vec::from_iter(names.map(hash).zip(0..));
        hashes.sort_unstable();
        Self { serials: Tree::from_ordered(0..hashes.len() as u64), hashes: Tree::from_ordered(hashes) }
    }

    /// The numbers of the members that may have this name.
    pub(super) fn candidates(&self, name: &[u8]) -> impl Iterator<Item = usize> {
        let hash = hash(name);
        let first = self.hashes.position(|entry| entry.0 < hash);
        let entries = (first..).map_while(move |at| self.hashes.get(at).filter(|entry| entry.0 == hash));
        entries.map(|entry| self.serials.position(|serial| *serial < entry.1))
    }

    pub(super) fn push(&mut self, name: &[u8]) {
        if is_injected(Bug::JsonMemberNotIndexed) {
            return;
        }
        let new = (hash(name), self.serials.iter().next_back().map_or(0, |last| last + 1));
        self.serials.insert(self.serials.len(), new.1);
        self.hashes.insert(self.hashes.position(|entry| *entry < new), new);
    }

    pub(super) fn remove(&mut self, member: usize, name: &[u8]) {
        let old = (hash(name), self.serials.remove(member).expect("the member exists"));
        self.hashes.remove(self.hashes.position(|entry| *entry < old));
    }
}
