//! The keyspace versions at which changesets took effect in this region. Apply does not depend on them.
//!
//! A void write names the changesets that its region had applied. A key that has not changed since the first
//! of the others is as that write has found it (R196). All versions here are lower bounds, and 0 stands for
//! the time before the first copy, or before a snapshot below cluster version 9.

use std::collections::BTreeMap;

use quorate_inject::inject;
use serde::{Deserialize, Serialize};

use super::Regions;
use super::changeset::{Changeset, Vector, number_in};
use super::table::RegionId;

/// This many changesets keep their own versions after the last one that each region has confirmed, and at the
/// end.
const EXACT_CHANGESETS: usize = 64;

/// The keyspace versions before the changesets of each region.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Arrivals {
    /// The version after the last exchange.
    pub(crate) exchanged_version: u64,
    runs: BTreeMap<RegionId, Vec<Run>>,
    /// The last removal by another region in each bucket. A key that it creates and deletes may never get
    /// into this region's table.
    removals: BTreeMap<u16, u64>,
}

/// The changesets after those of the previous run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Run {
    last_number: u64,
    version_before: u64,
}

/// The low bits of a hash are always zero.
fn bucket(hash: u64) -> u16 {
    (hash >> 48) as u16
}

/// The position of the first run that has a changeset after `seen`.
fn first_unseen(runs: &[Run], seen: u64) -> usize {
    runs.partition_point(|run| run.last_number <= seen)
}

/// Joins each run with its predecessor, unless it closely follows one of these positions.
fn join_runs(runs: &mut Vec<Run>, starts: &[usize]) {
    let mut position = 0;
    runs.dedup_by(|run, previous| {
        position += 1;
        let is_kept = starts.iter().any(|start| (*start..start + EXACT_CHANGESETS).contains(&position));
        if !is_kept {
            previous.last_number = run.last_number;
        }
        !is_kept
    });
}

impl Regions {
    /// The changesets of a region that have arrived, for a node that has noted none.
    fn unnoted_run(&self, region: RegionId) -> Run {
        let last_number = number_in(&self.core.stored, region).max(number_in(&self.core.copied, region));
        Run { last_number, version_before: 0 }
    }

    /// Called before a changeset is stored. A rebuild stores it again.
    pub(crate) fn note_arrival(&mut self, changeset: &Changeset) {
        let region = changeset.region();
        let earlier = self.unnoted_run(region);
        let runs = self.arrivals.runs.entry(region).or_insert_with(|| vec![earlier]);
        if changeset.is_empty() || changeset.number() <= earlier.last_number {
            return;
        }

        runs.push(Run { last_number: changeset.number(), version_before: self.arrivals.exchanged_version });

        // The runs are bounded. A joined run keeps the earlier version, which is still a lower bound.
        let peers = &self.live.progress.peers;
        if runs.len() > 2 * EXACT_CHANGESETS * (peers.len() + 1) {
            let confirmed = peers.values().map(|peer| first_unseen(runs, number_in(&peer.last.seen, region)));
            let starts = Vec::from_iter(confirmed.chain([runs.len() - EXACT_CHANGESETS]));
            join_runs(runs, &starts);
        }
    }

    /// Of two regions, the other one is that of the void writes, which have seen its removals.
    fn has_third_region(&self) -> bool {
        self.live.progress.peers.len() > 2
    }

    /// Whether this region may have joined after void writes. Its copy then lacks the deletions since their
    /// fork.
    pub(crate) fn has_joined_after_removal(&self) -> bool {
        self.core.copied.iter().any(|(region, copied)| {
            self.live.progress.table.member(*region).is_none()
                && self.live.progress.number_of(*region) <= *copied
        })
    }

    /// Notes an effect of a changeset that may delete its key.
    pub(crate) fn note_removal(&mut self, hash: u64) {
        if self.has_third_region() {
            self.arrivals.removals.insert(bucket(hash), self.arrivals.exchanged_version + 1);
        }
    }

    /// The version before the first changeset of a region beyond `seen`. `None` if there is no such
    /// changeset.
    fn version_before_unseen_of(&self, region: RegionId, seen: &Vector) -> Option<u64> {
        let unnoted = [self.unnoted_run(region)];
        let runs = self.arrivals.runs.get(&region).map_or(&unnoted[..], Vec::as_slice);
        runs.get(first_unseen(runs, number_in(seen, region))).map(|run| run.version_before)
    }

    /// A version up to which all changes belong to these changesets.
    pub(crate) fn version_before_unseen(&self, seen: &Vector) -> u64 {
        inject!(ReplayMissesUnseenChangesets => return self.arrivals.exchanged_version);

        let regions = self.live.progress.peers.keys();
        regions
            .filter_map(|region| self.version_before_unseen_of(*region, seen))
            .fold(self.arrivals.exchanged_version, u64::min)
    }

    /// An upper bound on the version at which a changeset beyond `seen` has deleted a key that this region
    /// never had.
    pub(crate) fn last_unseen_removal(&self, hash: u64, seen: &Vector) -> u64 {
        let others = self.live.progress.peers.keys().filter(|region| **region != self.core.me);
        match others.filter_map(|region| self.version_before_unseen_of(*region, seen)).min() {
            // The removals from before the first copy, or before an old snapshot, are not noted.
            Some(0) if self.has_third_region() => self.arrivals.exchanged_version + 1,
            Some(_) => self.arrivals.removals.get(&bucket(hash)).copied().unwrap_or(0),
            None => 0,
        }
    }
}
