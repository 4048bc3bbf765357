//! Election safety: at most one leader per term (`one-leader`).

use std::collections::BTreeMap;

use crate::{Promise, Violation};

/// The observed leader of each term.
#[derive(Debug, Default)]
pub struct Leaders {
    by_term: BTreeMap<u64, u64>,
}

impl Leaders {
    /// Records that a node claims to be the leader in a term. Fails if another node has claimed the same
    /// term.
    pub fn claim(&mut self, term: u64, node: u64) -> Result<(), Violation> {
        let leader = *self.by_term.entry(term).or_insert(node);
        if leader == node {
            return Ok(());
        }
        Err(Violation::new(
            Promise::OneLeader,
            format!("nodes {leader} and {node} both claim to be the leader in term {term}"),
        ))
    }

    /// The number of terms with an observed leader.
    #[must_use]
    pub fn terms(&self) -> usize {
        self.by_term.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_has_one_leader() {
        let mut leaders = Leaders::default();
        for (term, node) in [(1, 1), (2, 3), (1, 1), (4, 1)] {
            leaders.claim(term, node).unwrap();
        }
        assert_eq!(leaders.terms(), 3);
        assert_eq!(leaders.claim(2, 1).unwrap_err().promise, Promise::OneLeader);
    }
}
