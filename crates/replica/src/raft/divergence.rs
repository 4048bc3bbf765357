//! Compares this replica's running digest with those of the voters. A replica that differs from a majority stops, and its next start
//! replaces its snapshots (R146).

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::clock;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::level::behaviour;

use super::consensus::Consensus;
use super::state_machine::Event;
use crate::transport::messages::{Request, Response};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time that the other replicas get to apply an entry.
const APPLY_DELAY: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of digests that a replica keeps.
const HISTORY_MAX: usize = 4096;

/// The reason why a node has stopped: a replica's state differs from the majority's. A restart repairs it.
#[derive(Debug)]
pub struct Diverged {
    shard: u32,
    index: u64,
}

impl std::fmt::Display for Diverged {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { shard, index } = self;
        write!(
            f,
            "the digest of shard {shard} at entry {index} differs from that of a majority of the voters"
        )
    }
}

impl std::error::Error for Diverged {}

/// The running digests after the most recent entries, by index.
#[derive(Default)]
pub(crate) struct DigestHistory(Mutex<VecDeque<(u64, u64)>>);

impl DigestHistory {
    pub(crate) fn record(&self, index: u64, digest: u64) {
        let mut history = self.0.lock().expect("not poisoned");
        if history.len() == HISTORY_MAX {
            history.pop_front();
        }
        history.push_back((index, digest));
    }

    pub(super) fn at(&self, index: u64) -> Option<u64> {
        let history = self.0.lock().expect("not poisoned");
        history.binary_search_by_key(&index, |(index, _)| *index).ok().map(|at| history[at].1)
    }

    fn newest(&self) -> Option<(u64, u64)> {
        self.0.lock().expect("not poisoned").back().copied()
    }
}

impl Consensus {
    /// Runs until the replica stops.
    pub(super) async fn compare_digests(self) {
        let mut checked = 0;
        while !self.events.tx.is_closed() {
            clock::sleep(CHECK_INTERVAL).await;
            let newest = self.digests.newest().filter(|(index, _)| *index > checked);
            let Some((index, own)) = newest.filter(|_| behaviour(self.level()).scales_out) else { continue };
            clock::sleep(APPLY_DELAY).await;
            let (voters, me) = (self.view().voters, self.identity.node_id());
            let ask = async |id| match self.call(id, Request::DigestAt(index), REQUEST_TIMEOUT).await {
                Ok(Response::Digest(digest)) => digest,
                _ => None,
            };
            let answers = join_all(voters.iter().copied().filter(|id| *id != me).map(ask)).await;
            let is_majority = |digest: &&Option<u64>| {
                answers.iter().filter(|other| other == digest).count() * 2 > voters.len()
            };
            if answers
                .iter()
                .filter(|digest| digest.is_some_and(|digest| digest != own))
                .any(|digest| is_majority(&digest))
                && !is_injected(Bug::DivergedReplicaServes)
            {
                let diverged = Diverged { shard: self.shard().0, index };
                match self.snapshots.mark_diverged(index) {
                    Ok(()) => return drop(self.events.tx.send(Event::Diverged(diverged))),
                    Err(error) => tracing::error!(%error, "{diverged}, and that cannot be recorded"),
                }
            }
            checked = index;
        }
    }
}
