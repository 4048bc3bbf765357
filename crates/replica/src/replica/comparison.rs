//! Compares the full contents of the replicas in the background, and repairs a replica that differs from the
//! majority (R205).
//!
//! The leader proposes [`COMPARE_CONTENTS`]. Each replica hashes its contents as of that entry, asks the
//! others for their digests, and judges only itself. The repair is that of [`crate::raft::divergence`]: the
//! node restarts and copies a snapshot.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock, timeout};
use quorate_inject::inject;
use quorate_keyspace::COMPARE_CONTENTS;

use super::Replica;
use crate::raft::divergence::{COMPARES_SINCE_LEVEL, majority};
use crate::transport::messages::{ContentState, LogPoint};
use crate::types::NodeId;

/// The bytes hashed at once, and the most while the scan catches up with writes.
const SLICE_BYTES: usize = 64 << 10;
const SLICE_BYTES_MAX: usize = 2 << 20;
/// The pause after a comparison is at least this many times as long as its scan.
const PAUSE_FACTOR: u32 = 9;
/// How often an idle replica checks whether it must start a comparison.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a replica waits for those that are silent or have not started their scan.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// A shard that diverges again this soon after its repair is only reported, so that a recurring fault cannot
/// keep a node restarting.
const REPAIR_INTERVAL: Duration = Duration::from_secs(3600);

/// How often and how fast a replica compares its contents.
#[derive(Clone, Copy, Debug)]
pub struct ComparisonPace {
    /// The least pause between two comparisons that this node starts as the leader. With zero, it starts
    /// none.
    pub interval: Duration,
    /// The bytes hashed per second.
    pub rate: u64,
}

/// What the digests say about this replica.
#[derive(Debug, PartialEq, Eq)]
enum Finding {
    /// There is nothing to compare.
    Incomplete,
    /// A majority has the same digest, or all voters with data have.
    Confirmed,
    /// No replica has another digest, but too few have one.
    Equal,
    /// The digests differ, and no majority decides.
    Disputed,
    /// These voters are a majority, and agree on another digest.
    Outvoted(Vec<NodeId>),
}

impl Finding {
    /// Judges the digest of node `me` by the `digests` of all replicas that have one, including its own.
    ///
    /// `copies` count towards no majority, because a diverged replica and its copy would outvote the correct
    /// one.
    fn of(me: NodeId, voters: &[NodeId], digests: &[(NodeId, u128)], copies: &[NodeId]) -> Self {
        let Some((_, own)) = digests.iter().find(|(id, _)| *id == me) else { return Self::Incomplete };
        if digests.len() == 1 {
            return Self::Incomplete;
        }

        let independent = digests.iter().copied().filter(|(id, _)| !copies.contains(id));
        // A single voter is no more credible than its learner.
        let decided = majority(voters, independent).filter(|(_, ids)| ids.len() > 1);
        match decided {
            Some((digest, _)) if digest == *own => Self::Confirmed,
            Some((_, ids)) => Self::Outvoted(ids),
            None if digests.iter().any(|(_, digest)| digest != own) => Self::Disputed,
            None => Self::Equal,
        }
    }
}

/// The result of asking all other replicas once.
struct Survey {
    finding: Finding,
    /// The states of the other replicas.
    states: Vec<ContentState>,
    /// Another replica has announced that it stops for a repair.
    is_other_restarting: bool,
}

impl Replica {
    /// Takes part in the comparisons of this shard, and starts them while it leads. Runs until the node
    /// stops.
    pub async fn compare_contents(self, pace: impl Fn() -> ComparisonPace) {
        let on_begun = self.shared.inner.borrow().digests.on_begun.clone();
        let started = Instant::now();
        // When the last comparison ended or was proposed, and how long its scan took.
        let mut last = started;
        let mut scan_time = Duration::ZERO;

        loop {
            let begun = self.shared.inner.borrow_mut().digests.begun.take();
            if let Some(point) = begun {
                let began = Instant::now();
                self.scan(point, &pace).await;
                scan_time = began.elapsed();
                self.conclude(point, started).await;
                last = Instant::now();
                continue;
            }

            let interval = pace().interval;
            if self.is_non_hosting() || self.other_replicas().is_empty() {
                self.set_diverged(false);
            } else if !interval.is_zero()
                && last.elapsed() >= interval.max(scan_time * PAUSE_FACTOR)
                && self.may_start()
            {
                // If the write is lost, the next interval repeats it.
                drop(self.write_internal(&COMPARE_CONTENTS));
                last = Instant::now();
            }

            let _idle = timeout(IDLE_INTERVAL, on_begun.notified()).await;
        }
    }

    /// Whether this node leads, and it and at least one other replica run a release that compares.
    fn may_start(&self) -> bool {
        let identity = self.consensus().identity();
        self.leads()
            && !identity.is_witness()
            && identity.max_level() >= COMPARES_SINCE_LEVEL
            && self.other_replicas().iter().any(|id| identity.max_level_of(*id) >= COMPARES_SINCE_LEVEL)
    }

    /// The other members that have the data of this shard.
    fn other_replicas(&self) -> Vec<NodeId> {
        let view = self.consensus().view();
        let me = self.consensus().identity().node_id();
        view.members.keys().copied().filter(|id| *id != me && !view.is_witness(*id)).collect()
    }

    /// Drives the scan until it is complete or aborted. It exceeds its rate while old values wait for it,
    /// because they take memory.
    async fn scan(&self, point: LogPoint, pace: &impl Fn() -> ComparisonPace) {
        let mut bytes = SLICE_BYTES;
        loop {
            let slice_time = Duration::from_secs_f64(SLICE_BYTES as f64 / pace().rate.max(1) as f64);
            let next = Instant::now() + slice_time;
            let has_backlog = {
                let _lock = self.lock_keyspace().await;
                let mut inner = self.shared.inner.borrow_mut();
                inner.hash_contents(bytes);
                if inner.digests.compared != Some(point) {
                    return;
                }
                inner.keyspace.content_digest_backlog().is_some()
            };

            bytes = if has_backlog { SLICE_BYTES_MAX.min(2 * bytes) } else { SLICE_BYTES };
            tokio::task::yield_now().await;
            if !has_backlog {
                clock::sleep_until(next).await;
            }
        }
    }

    /// Waits for the digests of the other replicas, and acts on them. `started` is when this replica started.
    async fn conclude(&self, point: LogPoint, started: Instant) {
        let finding = self.wait_for_finding(point).await;

        let integrity = self.consensus().identity().integrity();
        if finding == Finding::Incomplete {
            return integrity.update_comparisons(|comparisons| comparisons.incomplete += 1);
        }
        integrity.update_comparisons(|comparisons| comparisons.completed += 1);
        let is_new = self.set_diverged(!matches!(finding, Finding::Equal | Finding::Confirmed));

        let repaired = match finding {
            Finding::Incomplete | Finding::Equal => return,
            Finding::Confirmed => return self.consensus().snapshots.confirm_copy(point.index),
            Finding::Disputed => {
                Err("no majority of the voters agrees on the contents, not counting recent copies")
            }
            Finding::Outvoted(sources) => self.repair_unless_recent(point, sources[0], started).await,
        };

        if is_new && let Err(why) = repaired {
            tracing::error!(
                "the contents of shard {} at entry {} differ between replicas, and this replica is not \
                 replaced: {why}",
                self.consensus().shard().number(),
                point.index
            );
        }
    }

    /// Asks the other replicas until this one is outvoted, no further digest is expected, or the next
    /// comparison has begun.
    async fn wait_for_finding(&self, point: LogPoint) -> Finding {
        let began = Instant::now();
        loop {
            let Survey { finding, states, .. } = self.survey(point).await;
            let expects_more = states.contains(&ContentState::Scanning)
                || (states.contains(&ContentState::Unknown) && began.elapsed() < START_TIMEOUT);
            let is_superseded = self.shared.inner.borrow().digests.begun.is_some();
            if !expects_more || is_superseded || matches!(finding, Finding::Outvoted(_)) {
                return finding;
            }

            clock::sleep(POLL_INTERVAL).await;
        }
    }

    /// Records whether this shard is reported as diverged. Returns whether that is a change.
    fn set_diverged(&self, is_diverged: bool) -> bool {
        let shard = self.consensus().shard().number();
        self.consensus().identity().integrity().update_comparisons(|all| {
            if is_diverged { all.diverged.insert(shard) } else { all.diverged.remove(&shard) }
        })
    }

    /// Asks all other replicas once for their digests at `point`, and judges this replica by them.
    async fn survey(&self, point: LogPoint) -> Survey {
        let consensus = self.consensus();
        let others = self.other_replicas();
        let answers = join_all(others.iter().map(|id| consensus.ask_for_contents(*id, point))).await;

        let me = consensus.identity().node_id();
        let view = consensus.view();
        let mut states = Vec::new();
        let mut copies = Vec::new();
        let mut digests = Vec::new();
        for (id, answer) in others.into_iter().zip(&answers) {
            let state = answer.map_or(ContentState::Unknown, |answer| answer.state);
            states.push(state);
            if answer.is_some_and(|answer| answer.is_copy) {
                copies.push(id);
            }
            if let ContentState::Digest(digest) = state {
                digests.push((id, digest));
            }
        }

        if consensus.snapshots.is_unconfirmed_copy() {
            copies.push(me);
        }
        if let ContentState::Digest(digest) = consensus.digests.contents_at(point) {
            digests.push((me, digest));
        }

        // A joint configuration has no single majority.
        let voters = if view.joint { &[] } else { &view.voters[..] };
        let has_agreed =
            |voter: &NodeId| view.is_witness(*voter) || digests.iter().any(|(id, _)| id == voter);
        let finding = match Finding::of(me, voters, &digests, &copies) {
            Finding::Equal if !view.joint && voters.iter().all(has_agreed) => Finding::Confirmed,
            finding => finding,
        };
        debug_assert!(
            !matches!(&finding, Finding::Outvoted(ids) if ids.len() < 2 || ids.contains(&me)),
            "only two or more other voters outvote a replica (R205)"
        );

        let is_other_restarting = answers.iter().flatten().any(|answer| answer.is_restarting);
        Survey { finding, states, is_other_restarting }
    }

    /// Repairs this replica, unless the last repair was too recent. `started` is when this replica started.
    async fn repair_unless_recent(
        &self,
        point: LogPoint,
        successor: NodeId,
        started: Instant,
    ) -> Result<(), &'static str> {
        inject!(DivergedReplicaServes => return Ok(()));

        let was_replaced = self.consensus().identity().integrity().was_replaced(self.consensus().shard());
        if was_replaced && started.elapsed() < REPAIR_INTERVAL {
            return Err("it was already replaced less than an hour ago");
        }
        self.repair(point, successor).await
    }

    /// Saves the diverged state, and stops the node for its repair. The error says why the replica stays
    /// until the next comparison.
    async fn repair(&self, point: LogPoint, successor: NodeId) -> Result<(), &'static str> {
        let consensus = self.consensus();
        let integrity = consensus.identity().integrity();
        if self.leads() {
            // A leader would send its snapshots to followers. If the transfer fails, the restart causes an
            // election.
            let _failed = consensus.transfer_leadership(successor).await;
        }
        self.save_state_at(point).await?;

        // Nodes that have diverged in different shards must not stop together. Each announces its restart
        // before it asks the others, so at most one proceeds.
        loop {
            let was_restarting = integrity.set_restarting(true);
            if !was_restarting {
                // The majority must still respond, because the restarted node copies its snapshot (R205).
                let obstacle = match self.survey(point).await {
                    Survey { is_other_restarting: true, .. } => None,
                    Survey { finding: Finding::Outvoted(sources), .. } => {
                        if consensus.stop_as_diverged(point.index, &sources) {
                            return Ok(());
                        }
                        Some("the data directory cannot be written")
                    }
                    _ => Some("the majority no longer responds"),
                };
                integrity.set_restarting(false);
                if let Some(why) = obstacle {
                    return Err(why);
                }
            }

            // The random delay keeps two nodes from giving way to each other again.
            clock::sleep(POLL_INTERVAL + Duration::from_millis(self.seed() % 1000)).await;
        }
    }

    /// Waits for a snapshot that covers `point`. The repair moves it into the quarantine.
    async fn save_state_at(&self, point: LogPoint) -> Result<(), &'static str> {
        while self.shared.inner.borrow().growth.covered < point.index {
            if self.consensus().digests.contents_at(point) == ContentState::Unknown {
                return Err("its digest is out of date");
            }
            if self.snapshots_in_progress() == 0 && !self.snapshot() {
                return Err("the disk has no room for a copy of it");
            }
            clock::sleep(POLL_INTERVAL).await;
        }

        let has_room = self.shared.inner.borrow().may_try_snapshot(self.consensus().local_disk().verdict());
        has_room.then_some(()).ok_or("the disk has no room for the majority's snapshot")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_at_least_two_voters_outvotes_a_replica() {
        let of = |voters: &[NodeId], digests: &[u128]| {
            Finding::of(1, voters, &Vec::from_iter((1..).zip(digests.iter().copied())), &[])
        };
        assert_eq!(of(&[1, 2, 3], &[7, 8, 8]), Finding::Outvoted(vec![2, 3]));
        assert_eq!(of(&[1, 2, 3], &[7, 7, 8]), Finding::Confirmed);
        assert_eq!(of(&[1, 2, 3], &[7, 8, 9]), Finding::Disputed);
        assert_eq!(of(&[1, 2, 3], &[7]), Finding::Incomplete);
        assert_eq!(of(&[1, 2, 3, 4, 5], &[7, 8, 8]), Finding::Disputed, "silent voters count");
        assert_eq!(of(&[1, 2, 9], &[7, 8, 8, 8]), Finding::Disputed, "learners do not count");
        assert_eq!(of(&[2], &[7, 8]), Finding::Disputed);
        assert_eq!(of(&[2, 3, 4], &[7, 8, 8]), Finding::Outvoted(vec![2, 3]), "a learner is repaired");
    }

    #[test]
    fn a_copy_counts_towards_no_majority() {
        let of = |digests: &[(NodeId, u128)]| Finding::of(1, &[1, 2, 3], digests, &[3]);
        assert_eq!(of(&[(1, 7), (2, 8), (3, 8)]), Finding::Disputed);
        assert_eq!(of(&[(1, 8), (3, 8)]), Finding::Equal);
        assert_eq!(of(&[(1, 8), (2, 8), (3, 7)]), Finding::Confirmed);
    }
}
