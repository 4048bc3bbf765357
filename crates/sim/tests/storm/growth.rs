//! An operator who asks for more shards in the middle of a storm.

use std::time::Duration;

use quorate_sim::{SimClient, SimCluster};

/// It asks so often, at one node after the other: an answer may be lost, or the request with the power.
const EVERY: Duration = Duration::from_millis(700);

pub(super) struct Growth {
    wanted: usize,
    next: Duration,
    asked: usize,
    client: Option<SimClient>,
}

impl Growth {
    pub(super) fn new(wanted: usize, first: Duration) -> Self {
        Self { wanted, next: first, asked: 0, client: None }
    }

    pub(super) fn step(&mut self, cluster: &mut SimCluster) {
        if cluster.now() >= self.next {
            let node = 1 + self.asked % cluster.numbers().count();
            // Half of the way at first.
            let count = if self.asked == 0 { self.wanted.div_ceil(2) } else { self.wanted };
            let client = self.client.insert(cluster.connect(node));
            client.send(&[b"QUORATE", b"SHARDS", count.to_string().as_bytes()]);
            (self.next, self.asked) = (cluster.now() + EVERY, self.asked + 1);
        }
    }
}
