//! A shard's part in [discards](crate::discard): its promise and its barrier, and its answers to the other
//! members.
//!
//! Both are in the file `.discard` beside the snapshots, which exists only after an operator has ordered a
//! discard.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::Env;
use quorate_inject::inject;
use serde::{Deserialize, Serialize};

use super::consensus::Consensus;
use super::divergence::Diverged;
use super::rpc_server::RpcServer;
use super::state_machine::Event;
use crate::codec::{decode, encode};
use crate::discard::agreement::{Answer, EntryState};
use crate::discard::{DiscardOrder, Place, RUNBOOK, entry_name};
use crate::durable::replace_file;
use crate::identity::Identity;
use crate::progress::ApplyProgress;
use crate::snapshot::SnapshotStore;
use crate::snapshot::divergence_mark::DivergenceMark;
use crate::transport::history::HistoryReport;
use crate::transport::messages::{Request, Response};
use crate::types::{Member, NodeId, Role};

const FILE: &str = ".discard";
const FILE_BYTES_MAX: usize = 256;
/// Binaries that support this cluster version take part in discards, whatever the version of the cluster is.
const SINCE_LEVEL: u16 = 9;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The promise not to apply an entry without the agreement of all members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Promise {
    pub(crate) index: u64,
    /// The entry's seed. After a recovery, the index may be that of another entry.
    pub(crate) seed: u64,
    /// This node has begun to discard. If it has a snapshot that covers the entry, it has finished.
    pub(crate) is_agreed: bool,
}

/// The contents of the file, before their checksum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    /// The [timeline](Identity::bus_cluster) on which the file was written.
    bus_cluster: u64,
    /// The index of the last entry from which requests were discarded, or 0.
    barrier: u64,
    promise: Option<Promise>,
}

#[derive(Default)]
struct State {
    stored: Stored,
    /// The entry before which the replica holds, and what it answers meanwhile.
    hold: Option<(u64, EntryState)>,
    /// What it waits for there.
    warning: Option<String>,
    /// The last entry from which this run has discarded requests, and their places.
    completed: Option<(u64, Vec<Place>)>,
    /// Another member waits for a snapshot that covers this index.
    wanted_snapshot: u64,
}

impl Stored {
    /// Records that the discard from the entry at `barrier` is settled, which ends the promise.
    fn settle(&mut self, barrier: u64) {
        self.barrier = self.barrier.max(barrier);
        self.promise = None;
    }
}

/// The discards of one shard on this node.
pub(crate) struct Discards {
    env: Env,
    path: PathBuf,
    identity: Arc<Identity>,
    snapshots: SnapshotStore,
    progress: Arc<ApplyProgress>,
    /// The operator's orders for this shard.
    pub(crate) orders: Vec<DiscardOrder>,
    /// The highest index of an order, a promise or a barrier. Later entries need no further check.
    last_index: AtomicU64,
    state: Mutex<State>,
}

impl Discards {
    /// Reads the file in `dir`, the directory of `snapshots`. Blocks.
    pub(super) fn open(
        env: &Env,
        dir: &Path,
        identity: Arc<Identity>,
        snapshots: SnapshotStore,
        progress: Arc<ApplyProgress>,
        orders: &[DiscardOrder],
    ) -> io::Result<Self> {
        let path = dir.join(FILE);
        let mut stored = read(env, &path)?;
        let covered = snapshots.newest_index()?;

        // The previous run may have ended between its snapshot and the update of the file.
        if let Some(promise) = stored.promise.take_if(|promise| promise.index <= covered)
            && promise.is_agreed
        {
            stored.barrier = stored.barrier.max(promise.index);
        }

        // A later timeline inherits the barrier with the snapshot. After a rewind to before it, its index
        // means another entry.
        let is_barrier_lost = stored.bus_cluster != identity.bus_cluster() && stored.barrier > covered;
        if is_barrier_lost {
            stored.barrier = 0;
        }

        let own = orders.iter().filter(|order| order.id.shard == identity.shard().number()).cloned();
        let (orders, past): (Vec<_>, Vec<_>) = own.partition(|order| order.id.index > covered);
        for DiscardOrder { id, .. } in past {
            tracing::info!("this node is past request {id}, which can be removed from discard-requests");
        }

        let indexes =
            orders.iter().map(|order| order.id.index).chain(stored.promise.map(|promise| promise.index));
        let last_index = indexes.fold(stored.barrier, u64::max).into();
        let state = Mutex::new(State { stored, ..State::default() });

        let discards =
            Self { env: env.clone(), path, identity, snapshots, progress, orders, last_index, state };
        if is_barrier_lost {
            discards.store(|_| {})?;
        }
        Ok(discards)
    }

    /// Whether the replica may have to hold before this entry or a later one. Cheap.
    pub(crate) fn may_concern_from(&self, index: u64) -> bool {
        index.max(1) <= self.last_index.load(Ordering::Relaxed)
    }

    /// Whether the replica may have to hold before this entry.
    pub(crate) fn concerns(&self, index: u64) -> bool {
        let Stored { barrier, promise, .. } = self.state().stored;
        index.max(1) <= barrier
            || promise.is_some_and(|promise| promise.index == index)
            || self.orders.iter().any(|order| order.id.index == index)
    }

    /// The index of the last entry from which requests were discarded, or 0.
    pub(crate) fn barrier(&self) -> u64 {
        inject!(DiscardedRequestReplayed => return 0);
        self.state().stored.barrier
    }

    pub(crate) fn promise(&self) -> Option<Promise> {
        self.state().stored.promise
    }

    /// Makes or withdraws a promise, durably. Blocks.
    pub(crate) fn store_promise(&self, promise: Option<Promise>) -> io::Result<()> {
        self.store(|stored| stored.promise = promise)
    }

    /// Starts or ends a hold before an entry. A promise must be stored before the replica answers that it
    /// holds.
    pub(crate) fn set_hold(&self, hold: Option<(u64, EntryState)>) {
        let mut state = self.state();
        state.hold = hold;
        state.warning = None;
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.state().hold.is_some()
    }

    /// Reports what the replica waits for, in the log and in the status.
    pub(crate) fn warn(&self, warning: String) {
        let mut state = self.state();
        if state.warning.as_ref() != Some(&warning) {
            tracing::warn!("{warning}");
            state.warning = Some(warning);
        }
    }

    /// Ends the hold, once the snapshot without these requests is durable. Blocks.
    pub(crate) fn complete(&self, index: u64, places: Vec<Place>) -> io::Result<()> {
        self.store(|stored| stored.settle(index))?;
        self.state().completed = Some((index, places));
        self.set_hold(None);
        Ok(())
    }

    /// The index that a snapshot must cover for the sake of another member, or 0.
    pub(crate) fn wanted_snapshot(&self) -> u64 {
        self.state().wanted_snapshot
    }

    /// Makes the next start copy a snapshot that covers `index` from a member other than the `excluded` bus
    /// addresses, and adopts the `barrier` of that member. Returns the reason to restart. Blocks.
    fn replace_state(&self, index: u64, barrier: u64, excluded: Vec<String>) -> io::Result<Diverged> {
        // In this order, a crash cannot leave a state that is wrong, but seems to be past the barrier.
        self.snapshots.mark_diverged(&DivergenceMark { index: index.max(barrier), excluded })?;
        self.store(|stored| stored.settle(barrier))?;
        Ok(Diverged::by_discard(self.identity.shard().number(), index))
    }

    /// Tells another member how far this replica is with the entry at `index`.
    fn answer(&self, index: u64, has_data: bool) -> Answer {
        let mut state = self.state();
        let entry_state = if has_data { self.entry_state(&mut state, index) } else { EntryState::NoData };
        Answer { state: entry_state, barrier: state.stored.barrier }
    }

    fn entry_state(&self, state: &mut State, index: u64) -> EntryState {
        if let Some((held, answer)) = &state.hold
            && *held == index
        {
            return answer.clone();
        }
        if self.snapshots.newest_index().is_ok_and(|covered| covered >= index) {
            let completed = state.completed.clone().filter(|(completed, _)| *completed == index);
            return EntryState::Saved(completed.map(|(_, places)| places).unwrap_or_default());
        }
        if self.progress.has_applied(self.identity.shard().number(), index) {
            // The other member can copy this state only from a snapshot.
            state.wanted_snapshot = state.wanted_snapshot.max(index);
            return EntryState::Applied;
        }
        EntryState::Pending
    }

    /// Changes the file, and only then the state in memory, so that no member is told what a crash could
    /// undo. Blocks.
    fn store(&self, change: impl FnOnce(&mut Stored)) -> io::Result<()> {
        let mut state = self.state();
        let mut stored = Stored { bus_cluster: self.identity.bus_cluster(), ..state.stored };
        change(&mut stored);
        debug_assert!(stored.barrier >= state.stored.barrier, "the barrier moves back");

        let body = encode(&stored);
        let bytes = [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat();
        replace_file(&*self.env.disk, &self.path, &bytes.into())?;

        state.stored = stored;
        self.last_index.fetch_max(stored.barrier, Ordering::Relaxed);
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }
}

/// The last entry from which a stopped node has discarded requests, if a snapshot covers it. `dir` is the
/// directory of the shard's snapshots, and `snapshots` are their last indexes. Blocks.
pub(crate) fn covered_barrier(
    env: &Env,
    dir: &Path,
    snapshots: impl Iterator<Item = u64>,
) -> io::Result<Option<u64>> {
    let Stored { barrier, promise, .. } = read(env, &dir.join(FILE))?;
    let agreed = promise.filter(|promise| promise.is_agreed).map(|promise| promise.index);
    let covered = 1..=snapshots.max().unwrap_or(0);
    Ok(agreed.into_iter().chain([barrier]).filter(|index| covered.contains(index)).max())
}

fn read(env: &Env, path: &Path) -> io::Result<Stored> {
    if env.disk.len(path)?.is_none() {
        return Ok(Stored::default());
    }
    let bytes = env.disk.read(path, 0, FILE_BYTES_MAX)?;
    match bytes.split_last_chunk() {
        Some((body, checksum)) if crc32c::crc32c(body) == u32::from_le_bytes(*checksum) => decode(body),
        _ => {
            let text = format!("{} is damaged. Delete it, unless a discard is in progress", path.display());
            Err(io::Error::new(io::ErrorKind::InvalidData, text))
        }
    }
}

impl RpcServer {
    /// Answers a member that holds before an entry.
    pub(super) fn answer_hold(&self, index: u64) -> Answer {
        self.history.discards.answer(index, self.has_data())
    }

    /// Whether this node has the keys of the shard.
    fn has_data(&self) -> bool {
        !self.identity.is_witness() && !self.host_state.status(&self.raft).is_metadata_only
    }

    /// Adopts the barrier of a leader. Fails, and restarts the node, if its state may contain the request
    /// that the others have discarded.
    pub(super) fn follow_barrier(&self, leader: &HistoryReport) -> io::Result<()> {
        let discards = &self.history.discards;
        let barrier = leader.discard_barrier;
        // A replica that holds asks the other members itself.
        if barrier <= discards.barrier() || discards.is_holding() {
            return Ok(());
        }

        let has_data = self.has_data();
        if has_data {
            self.report_if_applied(barrier);
        }

        // A replica that has not been handed the entry stops at the barrier, if it ever gets that part of the
        // log.
        let has_reached = self.history.committed().max(self.snapshots.newest_index()?) >= barrier;
        if !has_reached || !has_data {
            return discards.store(|stored| stored.barrier = stored.barrier.max(barrier));
        }

        let diverged = discards.replace_state(barrier, barrier, Vec::new())?;
        let error = io::Error::other(diverged.to_string());
        let _is_stopping = self.events.send(Event::Diverged(diverged));
        Err(error)
    }

    /// Reports a loss unless this node knows that it has never applied the entry from which the others have
    /// discarded a request.
    fn report_if_applied(&self, barrier: u64) {
        let discards = &self.history.discards;
        let shard = self.shard.number();
        let last = self.log.state(self.shard).last.map_or(0, |(index, _)| index);
        let has_entry =
            last >= barrier || !self.snapshots.newest_index().is_ok_and(|covered| covered < barrier);
        // A crash or a rewind leaves no exact record.
        let is_unsure = has_entry && discards.progress.was_applied_earlier(shard, barrier).is_none();
        let has_applied = discards.progress.has_applied(shard, barrier);

        let has_promised = discards.promise().is_some();
        if has_promised || (!has_applied && !is_unsure) {
            return;
        }

        let applied = if has_applied { "had applied" } else { "may have applied" };
        self.identity.store_loss(&format!(
            "the other members have discarded a request of {} without this node, which {applied} it. Its \
             client may have got a reply, and later replies may have depended on it ({RUNBOOK})",
            entry_name(shard, barrier)
        ));
    }
}

impl Consensus {
    /// The progress of apply on this node, in all shards.
    #[must_use]
    pub fn apply_progress(&self) -> &Arc<ApplyProgress> {
        &self.history.discards.progress
    }

    /// What this replica waits for, while it holds before an entry of which the operator discards a request.
    #[must_use]
    pub fn discard_warning(&self) -> Option<String> {
        self.discards().state().warning.clone()
    }

    pub(crate) fn discards(&self) -> &Discards {
        &self.history.discards
    }

    /// Asks all other members that may have data how far they are with an entry. `members_then` were members
    /// at that entry. One that was removed since, perhaps automatically, may have applied it too, and counts
    /// as silent.
    pub(crate) async fn ask_about_entry(
        &self,
        index: u64,
        members_then: &BTreeMap<NodeId, Member>,
    ) -> Vec<(NodeId, Option<Answer>)> {
        let mut members = members_then.clone();
        members.extend(self.view().members);
        members.retain(|id, member| *id != self.identity.node_id() && member.role != Role::Witness);

        join_all(members.keys().map(async |id| (*id, self.ask_member(*id, index).await))).await
    }

    async fn ask_member(&self, id: NodeId, index: u64) -> Option<Answer> {
        // An older binary would close the connection (R86). After the probe, the version is that of the
        // peer's current process.
        let limit = self.request_timeout(id, REQUEST_TIMEOUT);
        self.call(id, Request::Probe, limit).await.ok()?;
        if self.identity.max_level_of(id) < SINCE_LEVEL {
            return Some(Answer { state: EntryState::OlderRelease, barrier: 0 });
        }
        match self.call(id, Request::EntryState(index), limit).await {
            Ok(Response::EntryState(answer)) => Some(answer),
            _ => None,
        }
    }

    /// Makes the next start copy the snapshot of `source`, which has applied the entry and has this barrier.
    /// Returns the reason to restart.
    pub(crate) fn copy_state_from(&self, source: NodeId, index: u64, barrier: u64) -> io::Result<Diverged> {
        let others = self.view().members.into_iter().filter(|(id, _)| *id != source);
        self.discards().replace_state(index, barrier, others.map(|(_, member)| member.bus).collect())
    }

    /// The last index of the newest snapshot that openraft knows. It purges no entry beyond that.
    pub(crate) fn registered_snapshot(&self) -> u64 {
        self.raft.metrics().borrow_watched().snapshot.map_or(0, |id| id.index)
    }
}
