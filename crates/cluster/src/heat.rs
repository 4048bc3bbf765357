//! Which keys are used how much. Reads are in no log, so each node samples the commands of its own clients.

use std::collections::VecDeque;
use std::sync::Mutex;

use futures_util::future::join_all;
use quorate_env::Instant;
use quorate_replica::Sample;

use crate::membership::Cluster;

/// Samples count for so long.
pub const HEAT_SECONDS: u64 = 10;
/// So many are kept at most.
const SAMPLES_MAX: usize = 4096;

/// The samples of this node, the oldest first.
#[derive(Default)]
pub(crate) struct Heat(Mutex<VecDeque<(Instant, Sample)>>);

fn counts((at, _): &(Instant, Sample)) -> bool {
    at.elapsed().as_secs() < HEAT_SECONDS
}

impl Heat {
    pub(crate) fn samples(&self) -> Vec<Sample> {
        let all = self.0.lock().expect("not poisoned");
        all.iter().filter(|noted| counts(noted)).map(|(_, sample)| sample.clone()).collect()
    }
}

impl Cluster {
    /// Takes note of a command of this node's clients.
    pub fn note_heat(&self, sample: Sample) {
        let mut all = self.inner.heat.0.lock().expect("not poisoned");
        while all.len() >= SAMPLES_MAX || all.front().is_some_and(|noted| !counts(noted)) {
            all.pop_front();
        }
        all.push_back((Instant::now(), sample));
    }

    /// The samples of all nodes that answer.
    pub async fn heat(&self) -> Vec<Sample> {
        let others = self.view().members.into_keys().filter(|id| *id != self.node_id());
        let theirs = join_all(others.map(|id| self.consensus().heat_of(id))).await;
        theirs.into_iter().flatten().chain(self.inner.heat.samples()).collect()
    }
}
