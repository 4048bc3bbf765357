//! Load-balancing policies: which of the eligible nodes gets a read.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::nodes::NodeHealth;

/// How the reads of READONLY connections are distributed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Balance {
    /// Round robin within the proxy's zone, or else within the zone with the lowest round-trip time.
    NearestZone,
    /// Round robin over all eligible nodes.
    RoundRobin,
    /// The node with the fewest outstanding requests from this proxy.
    LeastOutstanding,
    /// By the slot of the key. A new node takes its share from all others, and no other slot changes its
    /// node.
    ConsistentHash,
}

impl Balance {
    /// All policies, with their names.
    pub const ALL: [(&str, Self); 4] = [
        ("nearest-zone", Self::NearestZone),
        ("round-robin", Self::RoundRobin),
        ("least-outstanding", Self::LeastOutstanding),
        ("consistent-hash", Self::ConsistentHash),
    ];

    /// Chooses one of the eligible nodes. `turn` is the round-robin counter.
    pub(crate) fn pick(
        self,
        mut eligible: Vec<&NodeHealth>,
        zone: &str,
        slot: u16,
        turn: usize,
    ) -> Option<u64> {
        match self {
            Self::RoundRobin => {}
            Self::NearestZone => {
                let nearest = *eligible
                    .iter()
                    .min_by_key(|node| (zone.is_empty() || node.zone != zone, node.round_trip))?;
                eligible.retain(|node| node.zone == nearest.zone);
            }
            Self::LeastOutstanding => {
                let least = eligible.iter().map(|node| node.outstanding).min()?;
                eligible.retain(|node| node.outstanding == least);
            }
            // Rendezvous hashing is balanced without a ring or virtual nodes.
            Self::ConsistentHash => {
                return eligible
                    .iter()
                    .map(|node| node.id)
                    .max_by_key(|id| xxh3_64_with_seed(&id.to_le_bytes(), slot.into()));
            }
        }
        Some(eligible[turn.checked_rem(eligible.len())?].id)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn picks(balance: Balance, count: usize, zone: &str, reads: u16) -> Vec<u64> {
        let nodes = [(1, "a", 9, 4), (2, "b", 1, 4), (3, "b", 2, 0), (4, "c", 5, 0)].map(
            |(id, zone, ms, outstanding)| NodeHealth {
                id,
                zone: zone.to_owned(),
                round_trip: Duration::from_millis(ms),
                outstanding,
                ..NodeHealth::default()
            },
        );
        (0..reads).filter_map(|n| balance.pick(nodes[..count].iter().collect(), zone, n, n.into())).collect()
    }

    #[test]
    fn each_policy_rotates_among_its_preferred_nodes() {
        assert_eq!(picks(Balance::RoundRobin, 4, "a", 4), [1, 2, 3, 4]);
        assert_eq!(picks(Balance::NearestZone, 4, "a", 4), [1; 4]);
        assert_eq!(picks(Balance::NearestZone, 4, "elsewhere", 4), [2, 3, 2, 3]);
        assert_eq!(picks(Balance::LeastOutstanding, 4, "a", 4), [3, 4, 3, 4]);
        assert!(Balance::ALL.iter().all(|(_, balance)| picks(*balance, 0, "", 1).is_empty()));
    }

    #[test]
    fn a_fourth_node_takes_a_quarter_of_the_slots_and_no_others_move() {
        let [before, after] = [3, 4].map(|count| picks(Balance::ConsistentHash, count, "", 16384));
        let moved: Vec<_> = before.iter().zip(&after).filter(|(old, new)| old != new).collect();
        assert!(
            moved.iter().all(|(_, new)| **new == 4) && (3900..4300).contains(&moved.len()),
            "{}",
            moved.len()
        );
    }
}
