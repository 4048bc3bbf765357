//! Forecasts whether each node has room for a change of layout, in memory and on disk (R233). A pure
//! function.
//!
//! It runs the placement to its end, and then the slot migrations in their order. That is the order of a real
//! change too, because a new log gets no keys before it has reached its nodes.

use std::collections::BTreeMap;

use quorate_replica::{NodeId, Role};

use super::replicas::{PlacementInput, ReplicaPlacement, ShardSizes};
use super::voters::{Candidate, PlacementPrefs};

/// A node stores the data that it gains in a snapshot, and keeps room for the next snapshot.
const DISK_COPIES: u64 = 2;
/// A bound on the steps of the placement, for each log and member.
const STEPS_MAX: usize = 4;

/// The layout that a change leads to.
#[derive(Debug, Clone)]
pub struct LayoutChange {
    /// `shard-placement` is `spread`.
    pub spreads: bool,
    /// The number of logs that stay in use.
    pub logs: usize,
    /// `replication-factor`.
    pub replication_factor: usize,
    /// `maxmemory`; 0 is unlimited.
    pub maxmemory: u64,
    /// The bytes of each log: now, and after each slot migration. All lists have the same length.
    pub sizes: Vec<Vec<u64>>,
}

/// The cluster before a change.
pub(crate) struct Forecast {
    pub(crate) prefs: PlacementPrefs,
    pub(crate) input: PlacementInput,
    /// The free bytes beyond the reserve, on the disk of each node that reports them.
    pub(crate) spare_disk: BTreeMap<NodeId, u64>,
}

/// The bytes that a node hosts.
fn hosted_bytes(placement: &ReplicaPlacement, sizes: &[u64], id: NodeId) -> u64 {
    let is_hosted = |log: u32| placement.of(log).is_none_or(|voters| voters.contains(&id));
    (0..).zip(sizes).filter(|(log, _)| is_hosted(*log)).map(|(_, bytes)| bytes).sum()
}

/// Bytes for a message, rounded up.
pub(crate) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1 << 20))
}

impl Forecast {
    /// Checks that no node grows beyond its memory or its disk, and that the logs get the replicas that the
    /// change asks for.
    pub(crate) fn check(&self, change: &LayoutChange) -> Result<(), String> {
        let total: u64 = change.sizes[0].iter().sum();
        let fits_in_memory = change.maxmemory == 0 || total <= change.maxmemory;
        if fits_in_memory && self.spare_disk.values().all(|spare| total * DISK_COPIES <= *spare) {
            return Ok(());
        }

        let planned = self.final_placement(change, true);
        self.check_growth(&planned, change)?;

        // The planner leaves out a replica that fits nowhere. The placement that ignores the limits shows
        // what is missing.
        let adds_replicas = change.replication_factor > self.input.replication_factor;
        let has_leaving = |voters: &[NodeId]| self.input.leaving.is_some_and(|id| voters.contains(&id));
        if adds_replicas || self.input.leaving.is_some() {
            let current = self.prefs.placement.clone().unwrap_or_default();
            let mut complete = planned.clone();
            for ((log, voters), wanted) in
                (1..).zip(&mut complete.0).zip(self.final_placement(change, false).0)
            {
                // A log that lacked a replica before does not stop a change that leaves it alone.
                let is_changed = adds_replicas || current.of(log).is_some_and(|voters| has_leaving(voters));
                if is_changed && (voters.len() < wanted.len() || has_leaving(voters)) {
                    *voters = wanted;
                }
            }
            self.check_growth(&complete, change)?;
        }
        Ok(())
    }

    /// The placement when it has nothing left to do. Without `has_limits`, every data node that is up has
    /// room.
    pub(crate) fn final_placement(&self, change: &LayoutChange, has_limits: bool) -> ReplicaPlacement {
        if !change.spreads {
            return ReplicaPlacement::default();
        }
        let prefs = PlacementPrefs { shards: change.logs, ..self.prefs.clone() };
        let mut input = PlacementInput {
            members: self.members_after(change, has_limits),
            replication_factor: change.replication_factor,
            learners: [].into(),
            sizes: ShardSizes {
                shards: change.sizes[0].clone(),
                node_capacity: if has_limits { change.maxmemory } else { 0 },
            },
            ..self.input.clone()
        };

        let logs = change.sizes[0].len();
        let mut placement = prefs.placement.clone().unwrap_or_default();
        for _ in 0..STEPS_MAX * logs * input.members.len() {
            input.actual = (1..logs).map(|log| placement.0.get(log - 1).cloned()).collect();
            let Some((next, _)) = placement.next(&prefs, &input) else { break };
            placement = next;
        }
        placement
    }

    /// The members, with the learners that a higher `replication-factor` promotes.
    fn members_after(&self, change: &LayoutChange, has_limits: bool) -> Vec<Candidate> {
        let mut members = self.input.members.clone();
        let mut voters = members.iter().filter(|m| m.is_voter).count();
        for member in members.iter_mut().filter(|m| m.role == Role::Data && m.down_for.is_none()) {
            member.is_eligible |= !has_limits;
            if !member.is_voter && voters < change.replication_factor {
                member.is_voter = true;
                voters += 1;
            }
        }
        members
    }

    /// Checks each node at its peak. A node that gains nothing passes, even if it is over its limits already.
    fn check_growth(&self, placement: &ReplicaPlacement, change: &LayoutChange) -> Result<(), String> {
        let current = self.prefs.placement.clone().unwrap_or_default();
        for id in self.input.members.iter().filter(|m| m.role == Role::Data).map(|m| m.id) {
            let now = hosted_bytes(&current, &change.sizes[0], id);
            let peak = change.sizes.iter().map(|sizes| hosted_bytes(placement, sizes, id)).max().unwrap_or(0);
            if peak <= now {
                continue;
            }

            let growth =
                format!("node {id} would host up to {} instead of {}", megabytes(peak), megabytes(now));
            if change.maxmemory > 0 && peak > change.maxmemory {
                return Err(format!("{growth}, and maxmemory is {}", megabytes(change.maxmemory)));
            }
            let needed = (peak - now) * DISK_COPIES;
            if let Some(spare) = self.spare_disk.get(&id).filter(|spare| needed > **spare) {
                return Err(format!(
                    "{growth}. That needs {} on its disk, which has {} beyond its reserve",
                    megabytes(needed),
                    megabytes(*spare)
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::voters::tests::{members, prefs};

    const MB: u64 = 1 << 20;

    /// Six nodes in two groups.
    fn two_groups() -> Forecast {
        let placement = ReplicaPlacement(vec![vec![1, 2, 3], vec![4, 5, 6]]);
        let input = PlacementInput {
            members: members("-v -v -v - - -"),
            actual: Vec::new(),
            replication_factor: 3,
            leaving: None,
            learners: [].into(),
            sizes: ShardSizes::default(),
        };
        Forecast {
            prefs: PlacementPrefs { placement: Some(placement), ..prefs(&[]) },
            input,
            spare_disk: BTreeMap::new(),
        }
    }

    /// A change under a `maxmemory` of 100 MB. The sizes are in MB.
    fn change(spreads: bool, logs: usize, sizes: &[&[u64]]) -> LayoutChange {
        let sizes = sizes.iter().map(|sizes| sizes.iter().map(|size| size * MB).collect()).collect();
        LayoutChange { spreads, logs, replication_factor: 3, maxmemory: 100 * MB, sizes }
    }

    #[test]
    fn a_merge_needs_room_for_all_data() {
        let refusal =
            Err("node 1 would host up to 120 MB instead of 60 MB, and maxmemory is 100 MB".to_owned());
        assert_eq!(two_groups().check(&change(false, 1, &[&[0, 60, 60], &[120, 0, 0]])), refusal);
        assert_eq!(two_groups().check(&change(true, 2, &[&[0, 60, 60], &[0, 120, 0]])), refusal);
        assert_eq!(two_groups().check(&change(false, 1, &[&[0, 50, 50], &[100, 0, 0]])), Ok(()));
    }

    #[test]
    fn an_intermediate_state_counts() {
        let swap = change(true, 3, &[&[0, 80, 80], &[0, 50, 110], &[0, 80, 80]]);
        assert!(two_groups().check(&swap).unwrap_err().starts_with("node 4 would host up to 110 MB"));
    }

    #[test]
    fn a_node_over_its_limit_may_shrink() {
        assert_eq!(two_groups().check(&change(true, 3, &[&[0, 150, 10], &[0, 110, 50]])), Ok(()));
    }

    #[test]
    fn gained_data_needs_twice_its_size_on_disk() {
        let merge = change(false, 1, &[&[0, 30, 30]]);
        let with_disk = |spare| Forecast { spare_disk: BTreeMap::from([(5, spare * MB)]), ..two_groups() };
        assert_eq!(with_disk(60).check(&merge), Ok(()));
        assert!(
            with_disk(59).check(&merge).unwrap_err().contains("needs 60 MB on its disk, which has 59 MB")
        );
    }

    #[test]
    fn a_log_that_lacks_a_replica_does_not_stop_the_removal_of_another_node() {
        let mut short = two_groups();
        short.prefs.placement = Some(ReplicaPlacement(vec![vec![1, 2, 3], vec![4, 5]]));
        short.input.members[5].role = Role::Reader;
        short.input.leaving = Some(6);
        assert_eq!(short.check(&change(true, 3, &[&[0, 60, 60]])), Ok(()));
        short.input.leaving = Some(5);
        assert!(short.check(&change(true, 3, &[&[0, 60, 60]])).is_err());
    }

    #[test]
    fn more_replicas_and_a_removal_need_a_node_with_room() {
        let mut without_6 = two_groups();
        without_6.input.leaving = Some(6);
        for (size, fits) in [(50, true), (60, false)] {
            let unchanged = change(true, 3, &[&[0, size, size]]);
            assert_eq!(without_6.check(&unchanged).is_ok(), fits);
            assert_eq!(
                two_groups().check(&LayoutChange { replication_factor: 5, ..unchanged }).is_ok(),
                fits
            );
        }
    }
}
