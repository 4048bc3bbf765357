//! Compares this replica's running digest with those of the voters. A replica that differs from a majority
//! stops, and its next start replaces its snapshots (R146).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::clock;
use quorate_inject::inject;
use quorate_keyspace::level::behaviour;

use super::consensus::Consensus;
use super::state_machine::Event;
use crate::snapshot::divergence_mark::DivergenceMark;
use crate::transport::messages::{ContentState, LogPoint, Request, Response};
use crate::types::NodeId;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time that the other replicas get to apply an entry.
const APPLY_DELAY: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of digests that a replica keeps.
const HISTORY_MAX: usize = 4096;
/// The number of snapshots whose digest a replica keeps.
const SNAPSHOTS_MAX: usize = 16;
/// Binaries that support this cluster version compare their contents, whatever the version of the cluster is.
pub(crate) const COMPARES_SINCE_LEVEL: u16 = 8;
/// The number of comparisons whose result a replica keeps for slower ones.
const CONTENTS_MAX: usize = 8;

/// The reason why a node has stopped: a replica's state differs from the majority's. A restart repairs it.
#[derive(Debug)]
pub struct Diverged {
    shard: u32,
    index: u64,
    /// Another member has applied the entry in a way that this replica cannot repeat.
    is_by_discard: bool,
}

impl Diverged {
    pub(super) fn by_discard(shard: u32, index: u64) -> Self {
        Self { shard, index, is_by_discard: true }
    }
}

impl std::fmt::Display for Diverged {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { shard, index, is_by_discard } = self;
        if *is_by_discard {
            return write!(f, "other members have settled entry {index} of shard {shard} without this node");
        }
        write!(
            f,
            "the digest of shard {shard} at entry {index} differs from that of a majority of the voters"
        )
    }
}

impl std::error::Error for Diverged {}

/// The recent digests of a replica, for which the other replicas ask.
#[derive(Default)]
pub(crate) struct DigestHistory {
    /// The running digests after the most recent entries, by index.
    running: Mutex<VecDeque<(u64, u64)>>,
    /// The running digests of the most recent snapshots, newest first. Backups need them where the log is
    /// purged.
    snapshots: Mutex<VecDeque<(u64, u64)>>,
    /// The most recent comparisons of contents, newest first.
    contents: Mutex<VecDeque<(LogPoint, ContentState)>>,
}

impl DigestHistory {
    pub(crate) fn record(&self, index: u64, digest: u64) {
        let mut history = self.running.lock().expect("not poisoned");
        if history.len() == HISTORY_MAX {
            history.pop_front();
        }
        history.push_back((index, digest));
    }

    /// Records the digest of a state that is saved or loaded.
    pub(crate) fn record_snapshot(&self, state: &quorate_keyspace::Keyspace) {
        if !state.is_metadata_only() {
            let mut snapshots = self.snapshots.lock().expect("not poisoned");
            snapshots.push_front((state.index(), state.digest()));
            snapshots.truncate(SNAPSHOTS_MAX);
        }
    }

    /// The running digest after the entry at `index`, if this replica still knows it.
    pub(crate) fn at(&self, index: u64) -> Option<u64> {
        let history = self.running.lock().expect("not poisoned");
        if let Ok(position) = history.binary_search_by_key(&index, |(index, _)| *index) {
            let (_, digest) = history[position];
            return Some(digest);
        }

        let snapshots = self.snapshots.lock().expect("not poisoned");
        snapshots.iter().find(|(at, _)| *at == index).map(|(_, digest)| *digest)
    }

    pub(crate) fn set_contents(&self, point: LogPoint, state: ContentState) {
        let mut contents = self.contents.lock().expect("not poisoned");
        contents.retain(|(other, _)| *other != point);
        contents.push_front((point, state));
        contents.truncate(CONTENTS_MAX);
    }

    pub(crate) fn contents_at(&self, point: LogPoint) -> ContentState {
        let contents = self.contents.lock().expect("not poisoned");
        contents.iter().find(|(other, _)| *other == point).map_or(ContentState::Unknown, |(_, state)| *state)
    }

    pub(crate) fn forget_contents(&self) {
        self.contents.lock().expect("not poisoned").clear();
    }

    fn newest(&self) -> Option<(u64, u64)> {
        self.running.lock().expect("not poisoned").back().copied()
    }
}

/// The fields of [`Response::Contents`].
#[derive(Clone, Copy)]
pub(crate) struct ContentsAnswer {
    pub(crate) state: ContentState,
    pub(crate) is_restarting: bool,
    pub(crate) is_copy: bool,
}

impl Consensus {
    /// Compares the newest digest with those of the voters, periodically, until the replica stops.
    pub(super) async fn compare_digests(self) {
        let mut checked = 0;
        while !self.events.tx.is_closed() {
            clock::sleep(CHECK_INTERVAL).await;
            let Some((index, running_digest)) = self.digests.newest() else { continue };
            if index <= checked || !behaviour(self.level()).scales_out {
                continue;
            }

            clock::sleep(APPLY_DELAY).await;
            if let Some(sources) = self.differing_majority(LogPoint { index, running_digest }).await
                && self.stop_as_diverged(index, &sources)
            {
                return;
            }
            checked = index;
        }
    }

    /// The voters that agree on another digest than `own`, if they are an independent majority.
    async fn differing_majority(&self, own: LogPoint) -> Option<Vec<NodeId>> {
        let voters = self.view().voters;
        let me = self.identity.node_id();
        let ask = async |id| match self.call(id, Request::DigestAt(own.index), REQUEST_TIMEOUT).await {
            Ok(Response::Digest(digest)) => Some((id, digest?)),
            _ => None,
        };
        let answers = join_all(voters.iter().copied().filter(|id| *id != me).map(ask)).await;

        let (digest, sources) = majority(&voters, answers.into_iter().flatten())?;
        inject!(DivergedReplicaServes => return None);
        if digest == own.running_digest {
            return None;
        }
        self.are_independent(&sources, voters.len(), own).await.then_some(sources)
    }

    /// Asks a node for its contents at a point of the log. `None` if it is silent, or runs an older binary.
    pub(crate) async fn ask_for_contents(&self, id: NodeId, point: LogPoint) -> Option<ContentsAnswer> {
        // An older binary would close the connection (R86). After the probe, the version is that of the
        // peer's current process.
        let limit = self.request_timeout(id, REQUEST_TIMEOUT);
        self.call(id, Request::Probe, limit).await.ok()?;
        if self.identity().max_level_of(id) < COMPARES_SINCE_LEVEL {
            return None;
        }
        match self.call(id, Request::ContentsAt(point), limit).await {
            Ok(Response::Contents { state, is_restarting, is_copy }) => {
                Some(ContentsAnswer { state, is_restarting, is_copy })
            }
            _ => None,
        }
    }

    /// Whether these voters are still a majority without the unconfirmed copies among them (R205). If not,
    /// reports the divergence.
    async fn are_independent(&self, sources: &[NodeId], voters: usize, point: LogPoint) -> bool {
        debug_assert!(sources.len() * 2 > voters, "a minority must not replace a replica");

        let mut count = 0;
        for id in sources {
            let is_independent = match self.ask_for_contents(*id, point).await {
                Some(answer) => !answer.is_copy,
                // An older binary cannot answer the request. A newer one that is silent may be a copy.
                None => self.identity.max_level_of(*id) < COMPARES_SINCE_LEVEL,
            };
            count += usize::from(is_independent);
        }
        if count * 2 > voters {
            return true;
        }

        let shard = self.shard().number();
        let is_first_report = self.identity.integrity().update_comparisons(|all| all.diverged.insert(shard));
        if is_first_report {
            tracing::error!(
                shard,
                index = point.index,
                "the digests of the replicas differ, and this one is not replaced: the majority includes a \
                 recent copy"
            );
        }
        false
    }

    /// Stops the node, so that its next start copies the shard from one of `sources`. Returns false if that
    /// cannot be recorded.
    pub(crate) fn stop_as_diverged(&self, index: u64, sources: &[NodeId]) -> bool {
        let diverged = Diverged { shard: self.shard().number(), index, is_by_discard: false };
        let members = self.view().members;
        let others =
            members.iter().filter(|(id, _)| !sources.contains(id) && **id != self.identity.node_id());
        let excluded = others.map(|(_, member)| member.bus.clone()).collect();

        // Without the mark, a restart would load the same wrong state.
        if let Err(error) = self.snapshots.mark_diverged(&DivergenceMark { index, excluded }) {
            tracing::error!(%error, "{diverged}, and that cannot be recorded");
            return false;
        }
        let _stopping = self.events.tx.send(Event::Diverged(diverged));
        true
    }
}

/// The digest that more than half of `voters` report, and the voters that report it.
pub(crate) fn majority<D: Ord>(
    voters: &[NodeId],
    digests: impl Iterator<Item = (NodeId, D)>,
) -> Option<(D, Vec<NodeId>)> {
    let mut groups = BTreeMap::<D, Vec<NodeId>>::new();
    for (id, digest) in digests.filter(|(id, _)| voters.contains(id)) {
        groups.entry(digest).or_default().push(id);
    }
    groups.into_iter().find(|(_, ids)| ids.len() * 2 > voters.len())
}
