//! Raft's election safety: a term has at most one leader.

use std::collections::BTreeMap;

/// The leader observed in each term.
#[derive(Debug, Default)]
pub struct Leaders {
    by_term: BTreeMap<u64, usize>,
}

impl Leaders {
    /// Records that a node leads in a term. Fails if another node led in that term.
    pub fn observe(&mut self, node: usize, term: u64) -> Result<(), String> {
        let by = *self.by_term.entry(term).or_insert(node);
        if by == node { Ok(()) } else { Err(format!("nodes {by} and {node} both led term {term}")) }
    }
}
