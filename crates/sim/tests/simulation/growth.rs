//! An operator who adds shards during a simulation run, and may then move keys and leaders.

use std::time::Duration;

use quorate_sim::{SimClient, SimCluster};

/// It asks so often, at one node after the other: an answer may be lost, or the request with the power.
const EVERY: Duration = Duration::from_millis(700);
/// The same if it does more than that.
const RESTLESS_EVERY: Duration = Duration::from_millis(250);

/// Ranges that have keys of the clients.
const RANGES: [&str; 8] = ["t:..k4", "t:k2..", "o:0..3", "o:2..", "qf:..1", "j:..", "u:20..", "a:0.."];

pub(super) struct Growth {
    wanted: usize,
    is_restless: bool,
    /// Nodes host only some shards.
    spreads: bool,
    /// The operator splits and merges the logs.
    switches_logs: bool,
    next: Duration,
    asked: usize,
    /// They stay, so that what they have asked for goes on.
    clients: Vec<SimClient>,
}

impl Growth {
    pub(super) fn new(
        wanted: usize,
        is_restless: bool,
        spreads: bool,
        switches_logs: bool,
        first: Duration,
    ) -> Self {
        Self { wanted, is_restless, spreads, switches_logs, next: first, asked: 0, clients: Vec::new() }
    }

    pub(super) fn step(&mut self, cluster: &mut SimCluster) {
        if cluster.now() < self.next {
            return;
        }
        let nodes = cluster.data_nodes().count();
        let line = match self.asked {
            // Half of the way at first.
            0 if !self.spreads => format!("QUORATE SHARDS {}", self.wanted.div_ceil(2)),
            _ if self.spreads && self.asked % 3 == 1 => placement(cluster.world().rng(), nodes),
            2.. if self.switches_logs && self.asked % 3 == 2 => {
                format!("CONFIG SET shard-logs {}", ["separate", "shared"][self.asked / 3 % 2])
            }
            2.. if self.is_restless => self.wish(cluster.world().rng(), nodes),
            _ => format!("QUORATE SHARDS {}", self.wanted),
        };
        let mut client = cluster.connect(1 + self.asked % nodes);
        client.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        self.clients.push(client);
        self.next = cluster.now() + if self.is_restless { RESTLESS_EVERY } else { EVERY };
        self.asked += 1;
    }

    fn wish(&self, rng: &mut fastrand::Rng, nodes: usize) -> String {
        let (to, range, slot) =
            (rng.usize(..self.wanted), RANGES[rng.usize(..RANGES.len())], rng.u16(..10_000));
        match rng.u8(..16) {
            0..4 => format!("QUORATE SLOTS MOVE {slot}-{} TO {to}", slot + 6383),
            4..7 => format!("QUORATE SLOTS MOVE {range} TO {to}"),
            7 => format!("QUORATE SLOTS MOVE {range} TO HASH"),
            8 => format!("QUORATE REBALANCE BY {}", ["SLOTS", "BYTES", "LOAD"][rng.usize(..3)]),
            9 => "QUORATE REBALANCE CANCEL".to_owned(),
            10 => format!("QUORATE SHARDS {}", to + 1),
            11 => format!("QUORATE SHARDS {}", self.wanted),
            12 | 13 => format!("CONFIG SET move-rate {} move-value-max 2kb", ["8kb", "64kb"][rng.usize(..2)]),
            14 => format!("QUORATE NODE DRAIN {}", rng.usize(1..=nodes)),
            _ => format!("QUORATE NODE RESUME {}", rng.usize(1..=nodes)),
        }
    }

    /// Resumes the drained nodes. Voters are promoted in pairs, so a drained learner can keep a new node from
    /// voting.
    pub(super) fn resume_nodes(&mut self, cluster: &mut SimCluster) {
        let mut client = cluster.connect(cluster.leader().unwrap_or(1));
        for id in 1..=cluster.data_nodes().count() {
            client.send(&[b"QUORATE", b"NODE", b"RESUME", id.to_string().as_bytes()]);
        }
        self.clients.push(client);
    }

    /// Lifts the limits on migrations, so that the remaining ones can complete. The cluster must be healthy.
    pub(super) fn finish(&self, cluster: &mut SimCluster) {
        let line: Vec<_> =
            "CONFIG SET move-rate 1gb move-value-max 64mb".split(' ').map(str::as_bytes).collect();
        let mut client = cluster.connect(1);
        let mut tries = (0..10).map(|_| cluster.call(&mut client, &line, Duration::from_secs(20)));
        assert!(
            !self.is_restless || tries.any(|reply| reply.is_ok_and(|reply| reply.as_error().is_none())),
            "CONFIG SET fails"
        );
    }
}

/// What has copies of shards go to other nodes.
fn placement(rng: &mut fastrand::Rng, nodes: usize) -> String {
    match rng.u8(..8) {
        0 => "CONFIG SET shard-placement everywhere".to_owned(),
        1 | 2 => "CONFIG SET shard-placement spread".to_owned(),
        3 | 4 => format!("QUORATE NODE RESUME {}", rng.usize(1..=nodes)),
        _ => format!("QUORATE NODE DRAIN {}", rng.usize(1..=nodes)),
    }
}
