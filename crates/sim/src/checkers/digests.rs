//! Nodes at the same applied index have the same digest (R10). The digest covers every entry, effect and
//! reply, so equal digests also mean equal logs.

use std::collections::BTreeMap;

/// The digest observed at each index, and the first node that reported it.
#[derive(Debug, Default)]
pub struct Digests {
    by_index: BTreeMap<u64, (u64, usize)>,
}

impl Digests {
    /// Records a node's digest. Fails if it differs from an earlier one at that index.
    pub fn observe(&mut self, node: usize, index: u64, digest: u64) -> Result<(), String> {
        let (first, by) = *self.by_index.entry(index).or_insert((digest, node));
        if first == digest {
            return Ok(());
        }
        Err(format!(
            "digests differ at index {index}: node {by} had {first:016x}, node {node} has {digest:016x} (R10)"
        ))
    }

    /// Forgets the digests after `index`. Under `everysec` those entries may be lost with the machines that
    /// had them, and replaced.
    pub fn forget_after(&mut self, index: u64) {
        self.by_index.split_off(&(index + 1));
    }
}
