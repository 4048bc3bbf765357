//! Which of the nodes that are fit gets a read.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::nodes::NodeSeen;

/// How reads of READONLY connections are spread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Balance {
    /// In turn among those of the proxy's zone, or of the zone that answers soonest.
    NearestZone,
    /// In turn.
    RoundRobin,
    /// To the one that owes this proxy the fewest replies.
    LeastOutstanding,
    /// By the slot of the key. A node that comes takes its share from all others, and nothing else changes its place.
    ConsistentHash,
}

impl Balance {
    /// All, with their names.
    pub const ALL: [(&str, Self); 4] = [
        ("nearest-zone", Self::NearestZone),
        ("round-robin", Self::RoundRobin),
        ("least-outstanding", Self::LeastOutstanding),
        ("consistent-hash", Self::ConsistentHash),
    ];

    /// `turn` counts the choices.
    pub(crate) fn pick(self, mut fit: Vec<&NodeSeen>, zone: &str, slot: u16, turn: usize) -> Option<u64> {
        match self {
            Self::RoundRobin => {}
            Self::NearestZone => {
                let nearest =
                    *fit.iter().min_by_key(|node| (zone.is_empty() || node.zone != zone, node.round_trip))?;
                fit.retain(|node| node.zone == nearest.zone);
            }
            Self::LeastOutstanding => {
                let least = fit.iter().map(|node| node.outstanding).min()?;
                fit.retain(|node| node.outstanding == least);
            }
            // Rendezvous hashing: it needs no ring, and no virtual nodes to be even.
            Self::ConsistentHash => {
                return fit
                    .iter()
                    .map(|node| node.id)
                    .max_by_key(|id| xxh3_64_with_seed(&id.to_le_bytes(), slot.into()));
            }
        }
        Some(fit[turn.checked_rem(fit.len())?].id)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn picks(balance: Balance, count: usize, zone: &str, reads: u16) -> Vec<u64> {
        let nodes = [(1, "a", 9, 4), (2, "b", 1, 4), (3, "b", 2, 0), (4, "c", 5, 0)].map(
            |(id, zone, ms, outstanding)| NodeSeen {
                id,
                zone: zone.to_owned(),
                round_trip: Duration::from_millis(ms),
                outstanding,
                ..NodeSeen::default()
            },
        );
        (0..reads).filter_map(|n| balance.pick(nodes[..count].iter().collect(), zone, n, n.into())).collect()
    }

    #[test]
    fn each_way_takes_turns_among_the_nodes_that_it_prefers() {
        assert_eq!(picks(Balance::RoundRobin, 4, "a", 4), [1, 2, 3, 4]);
        assert_eq!(picks(Balance::NearestZone, 4, "a", 4), [1; 4]);
        assert_eq!(picks(Balance::NearestZone, 4, "elsewhere", 4), [2, 3, 2, 3]);
        assert_eq!(picks(Balance::LeastOutstanding, 4, "a", 4), [3, 4, 3, 4]);
        assert!(Balance::ALL.iter().all(|(_, balance)| picks(*balance, 0, "", 1).is_empty()));
    }

    #[test]
    fn a_fourth_node_takes_a_fourth_of_the_slots_and_no_others_move() {
        let [before, after] = [3, 4].map(|count| picks(Balance::ConsistentHash, count, "", 16384));
        let moved: Vec<_> = before.iter().zip(&after).filter(|(old, new)| old != new).collect();
        assert!(
            moved.iter().all(|(_, new)| **new == 4) && (3900..4300).contains(&moved.len()),
            "{}",
            moved.len()
        );
    }
}
