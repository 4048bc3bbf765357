//! The operator of a simulation run. It transfers leadership, and replaces nodes with damaged data
//! directories as their messages advise (`QUORATE NODE REMOVE`, an empty data directory, `--join`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_replica::RaftView;
use quorate_sim::{SimClient, SimCluster};

use super::{MS, SECOND};

/// A node with a suspect data directory is replaced if it has not recovered after this time.
const REPLACE_AFTER: Duration = Duration::from_secs(3);
/// How long the operator waits for an answer before asking another node.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// See the [module's documentation](self).
#[derive(Default)]
pub(crate) struct Operator {
    jobs: Vec<Job>,
    /// Nodes whose data directories were tampered with, and when.
    suspects: BTreeMap<usize, Duration>,
    /// Nodes whose data directories were changed and not replaced since. They may detect that later and exit.
    doubts: BTreeSet<usize>,
    transfers: Vec<(Duration, SimClient, bool)>,
}

/// A node is replaced.
struct Job {
    n: usize,
    /// Its number so far.
    id: u64,
    executor: Executor,
}

enum Executor {
    /// REMOVE is asked for, from one node after the other.
    Removing {
        asked: Option<(Duration, SimClient, bool)>,
        next: Duration,
    },
    Joining,
}

impl Operator {
    /// Whether there is work.
    pub(crate) fn is_busy(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Whether this node's data directory is suspect: the node may refuse to start, or be rejected.
    pub(crate) fn suspects(&self, n: usize) -> bool {
        self.suspects.contains_key(&n)
    }

    /// Whether this node's data directory was changed and not replaced since. The node may exit when it
    /// detects that.
    pub(crate) fn doubts(&self, n: usize) -> bool {
        self.doubts.contains(&n)
    }

    /// Whether no data directory is suspect.
    pub(crate) fn has_no_suspects(&self) -> bool {
        self.suspects.is_empty()
    }

    /// Marks a node's data directory as suspect.
    pub(crate) fn suspect(&mut self, cluster: &SimCluster, n: usize) {
        self.suspects.insert(n, cluster.now());
        self.doubts.insert(n);
    }

    /// Removes a node and lets it join anew.
    pub(crate) fn replace(&mut self, cluster: &SimCluster, n: usize) {
        let Some(id) = cluster.member_id(n) else { return };
        if self.jobs.iter().all(|job| job.n != n) {
            let executor = Executor::Removing { asked: None, next: cluster.now() };
            self.jobs.push(Job { n, id, executor });
        }
    }

    /// Lets a node that has been removed join anew.
    pub(crate) fn rejoin(&mut self, cluster: &mut SimCluster, n: usize, id: u64) {
        cluster.rejoin_as_new_member(n);
        self.jobs.push(Job { n, id, executor: Executor::Joining });
    }

    /// Asks for another leader.
    pub(crate) fn transfer(&mut self, cluster: &mut SimCluster, through: usize) {
        let client = cluster.connect(through);
        self.transfers.push((cluster.now() + ANSWER_MAX, client, false));
    }

    /// Whether this node is being removed. It may learn that before the operator does, and exit.
    pub(crate) fn removes(&self, n: usize) -> bool {
        self.jobs.iter().any(|job| job.n == n && matches!(job.executor, Executor::Removing { .. }))
    }

    /// Goes on. What was done, a line each.
    pub(crate) fn step(&mut self, cluster: &mut SimCluster) -> Vec<String> {
        let (now, mut said) = (cluster.now(), Vec::new());
        self.transfers.retain_mut(|(end, client, sent)| {
            if client.is_connected() && !std::mem::replace(sent, true) {
                client.send(&[b"QUORATE", b"FAILOVER"]);
            }
            now < *end && client.ended().is_none() && client.reply().is_none()
        });
        self.handle_suspects(cluster);
        for job in &mut self.jobs {
            said.extend(job.step(cluster));
        }
        let done: Vec<usize> = self.jobs.iter().filter(|job| job.is_done(cluster)).map(|job| job.n).collect();
        for n in &done {
            said.push(format!("node {n} votes again, as node {:?} of the cluster", cluster.member_id(*n)));
            self.suspects.remove(n);
            self.doubts.remove(n);
        }
        self.jobs.retain(|job| !done.contains(&job.n));
        said
    }

    fn handle_suspects(&mut self, cluster: &SimCluster) {
        let suspects: Vec<(usize, Duration)> = self.suspects.iter().map(|(n, since)| (*n, *since)).collect();
        for (n, since) in suspects {
            if self.jobs.iter().any(|job| job.n == n) || cluster.now() < since + SECOND {
                continue;
            }
            if is_voter(cluster, n) && follows(cluster, n) {
                self.suspects.remove(&n);
            } else if cluster.now() > since + REPLACE_AFTER {
                self.replace(cluster, n);
            }
        }
    }
}

impl Job {
    fn step(&mut self, cluster: &mut SimCluster) -> Option<String> {
        let (n, id, now) = (self.n, self.id, cluster.now());
        let Executor::Removing { asked, next } = &mut self.executor else { return None };
        let Some((end, client, sent)) = asked else {
            if now >= *next && cluster.numbers().count() > 1 {
                let others = cluster.numbers().filter(|other| *other != n).collect::<Vec<_>>();
                let through = others[cluster.world().rng().usize(..others.len())];
                *asked = Some((now + ANSWER_MAX, cluster.connect(through), false));
            }
            return None;
        };
        if client.is_connected() && !std::mem::replace(sent, true) {
            client.send(&[b"QUORATE", b"NODE", b"REMOVE", id.to_string().as_bytes()]);
        }
        if let Some(reply) = client.reply() {
            let gone = reply.as_error().is_none_or(|error| error.contains("is not a member"));
            if gone {
                self.executor = Executor::Joining;
                cluster.rejoin_as_new_member(n);
                return Some(format!("node {n} is removed ({reply:?}) and joins anew"));
            }
            self.again(now);
            return Some(format!("node {n} is not removed yet: {reply:?}"));
        }
        if now > *end || client.ended().is_some() {
            self.again(now);
        }
        None
    }

    fn again(&mut self, now: Duration) {
        self.executor = Executor::Removing { asked: None, next: now + 200 * MS };
    }

    fn is_done(&self, cluster: &SimCluster) -> bool {
        // Of an even number, the one that came last does not vote by itself.
        let votes = cluster.numbers().count().is_multiple_of(2) || is_voter(cluster, self.n);
        matches!(self.executor, Executor::Joining)
            && votes
            && follows(cluster, self.n)
            && votes_everywhere(cluster, self.n)
    }
}

/// Whether a node has a vote in each of its shards, if it has one in the first.
fn votes_everywhere(cluster: &SimCluster, n: usize) -> bool {
    let id = cluster.member_id(n).filter(|_| !has_learners(cluster));
    let shards = cluster.shards(n);
    let votes = |(view, _): &(RaftView, u64)| id.is_some_and(|id| view.voters.contains(&id));
    shards.first().is_some_and(|first| !votes(first) || shards.iter().all(votes))
}

/// Whether the leader counts this node, with its present data directory, as a voter.
fn is_voter(cluster: &SimCluster, n: usize) -> bool {
    let view = cluster.leader().and_then(|leader| cluster.view(leader));
    let id = cluster.member_id(n);
    view.is_some_and(|v| {
        id.is_some_and(|id| v.voters.contains(&id) || has_learners(cluster) && v.members.contains_key(&id))
    })
}

/// Whether not all nodes are meant to vote.
fn has_learners(cluster: &SimCluster) -> bool {
    cluster.voters() < cluster.numbers().count()
}

/// Whether a node serves, and has nearly all that is committed.
fn follows(cluster: &SimCluster, n: usize) -> bool {
    let committed = cluster.leader().and_then(|leader| cluster.view(leader)).map(|v| v.committed);
    let mine = cluster.digests().into_iter().find(|d| d.0 == n).map(|d| d.1);
    mine.is_some_and(|mine| committed.is_some_and(|committed| mine + 20 >= committed))
}
