//! A majority of voters is lost for good, and the operator runs `QUORATE RECOVER ACCEPT-LOSS` (R145).
//!
//! A minority is lost first. Every later commit needs all remaining voters, so each of them has every
//! acknowledged write once all logs have committed something. Then one more node is lost. The usual checkers
//! therefore apply, and no write may be missing.

use std::time::Duration;

use quorate_sim::{SimClient, SimCluster};

use super::MS;

/// Commits an entry in every log, and changes no key of the workloads.
const COMMIT_EVERYWHERE: [&str; 2] = ["SELECT 13", "FLUSHDB"];

pub(super) struct MajorityLoss {
    /// The nodes that are lost so far, with their member IDs.
    pub(super) lost: Vec<(usize, u64)>,
    /// The node that is lost next.
    last: Option<usize>,
    /// The node that the operator connects to.
    through: usize,
    client: Option<SimClient>,
    next: Duration,
}

/// What the caller must do or report.
pub(super) enum Progress {
    Waiting,
    Failed(String),
    Lose(usize),
    Recovered(String),
}

impl MajorityLoss {
    /// Chooses the nodes among the voters of a random log. The caller must lose the returned ones now.
    pub(super) fn new(cluster: &mut SimCluster, any: usize) -> Option<(Self, Vec<usize>)> {
        let logs = cluster.shards(any);
        let voters = &logs[cluster.world().rng().usize(..logs.len())].0.voters;
        let mut nodes = Vec::from_iter(
            cluster.numbers().filter(|n| cluster.member_id(*n).is_some_and(|id| voters.contains(&id))),
        );
        cluster.world().rng().shuffle(&mut nodes);
        let (through, last) = (nodes.pop()?, nodes.pop()?);
        nodes.truncate(voters.len().saturating_sub(1) / 2);
        Some((Self { lost: Vec::new(), last: Some(last), through, client: None, next: cluster.now() }, nodes))
    }

    pub(super) fn step(&mut self, cluster: &mut SimCluster) -> Progress {
        let Some(client) = &mut self.client else {
            if cluster.now() >= self.next {
                let ids = Vec::from_iter(self.lost.iter().map(|(_, id)| id.to_string()));
                let recover = format!("QUORATE RECOVER ACCEPT-LOSS {}", ids.join(" "));
                let client = self.client.insert(cluster.connect(self.through));
                for line in if self.last.is_some() { COMMIT_EVERYWHERE.to_vec() } else { vec![&recover[..]] }
                {
                    client.send(&Vec::from_iter(line.split(' ').map(str::as_bytes)));
                }
            }
            return Progress::Waiting;
        };
        let Some(reply) = client.reply().filter(|_| client.in_flight() == 0) else {
            return Progress::Waiting;
        };
        (self.client, self.next) = (None, cluster.now() + cluster.world().rng().u32(..1500) * MS);
        match reply.as_error() {
            Some(error) => Progress::Failed(error.to_owned()),
            None => {
                self.last.take().map_or_else(|| Progress::Recovered(format!("{reply:?}")), Progress::Lose)
            }
        }
    }
}
