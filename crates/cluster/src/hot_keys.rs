//! Hot-key sampling. Reads are not in the log, so each node samples the commands of its own clients.

use std::collections::VecDeque;
use std::sync::Mutex;

use futures_util::future::join_all;
use quorate_env::Instant;
use quorate_replica::HotKeySample;

use crate::membership::Cluster;

/// How long a sample is kept, in seconds.
pub const HOT_KEY_WINDOW_SECONDS: u64 = 10;
/// The maximum number of samples kept.
const SAMPLES_MAX: usize = 4096;

/// The samples of this node, the oldest first.
#[derive(Default)]
pub(crate) struct KeySamples(Mutex<VecDeque<(Instant, HotKeySample)>>);

fn is_recent((at, _): &(Instant, HotKeySample)) -> bool {
    at.elapsed().as_secs() < HOT_KEY_WINDOW_SECONDS
}

impl KeySamples {
    pub(crate) fn samples(&self) -> Vec<HotKeySample> {
        let all = self.0.lock().expect("not poisoned");
        all.iter().filter(|noted| is_recent(noted)).map(|(_, sample)| sample.clone()).collect()
    }
}

impl Cluster {
    /// This node's samples of the last second.
    pub fn latest_key_samples(&self) -> Vec<HotKeySample> {
        let all = self.inner.key_samples.0.lock().expect("not poisoned");
        all.iter()
            .rev()
            .take_while(|(at, _)| at.elapsed().as_secs() == 0)
            .map(|(_, sample)| sample.clone())
            .collect()
    }

    /// Records a sampled command from one of this node's clients.
    pub fn record_key_sample(&self, sample: HotKeySample) {
        let mut all = self.inner.key_samples.0.lock().expect("not poisoned");
        while all.len() >= SAMPLES_MAX || all.front().is_some_and(|noted| !is_recent(noted)) {
            all.pop_front();
        }
        all.push_back((Instant::now(), sample));
    }

    /// Collects the samples of all reachable nodes.
    pub async fn key_samples(&self) -> Vec<HotKeySample> {
        let others = self.view().members.into_keys().filter(|id| *id != self.node_id());
        let theirs = join_all(others.map(|id| self.consensus().hot_key_samples_of(id))).await;
        theirs.into_iter().flatten().chain(self.inner.key_samples.samples()).collect()
    }
}
