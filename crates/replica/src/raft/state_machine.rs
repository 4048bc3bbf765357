//! Implements openraft's state machine, which only queues committed entries for the replica to apply.
//!
//! So what openraft calls "applied" means "queued". The queue keeps the order, and reads and snapshots wait
//! in the replica until an entry is really applied. An apply that takes seconds therefore delays neither
//! heartbeats nor votes (R20).

use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::StreamExt;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use quorate_env::{Budget, Charge, MemoryUse};
use quorate_keyspace::batch::Header;
use smallvec::SmallVec;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::history::History;
use super::log_storage::LogStorage;
use crate::codec::decode_entry;
use crate::snapshot::{Snapshot, SnapshotFile, SnapshotStore};
use crate::transport::{InboxPermit, Publication};
use crate::types::{Entry, LogId, NodeId, SnapshotMeta, StoredMembership, TypeConfig, term_of};

/// The capacity of the apply queue, in bytes.
const APPLY_BYTES_MAX: usize = 64 << 20;
/// The overhead charged per entry, in addition to its payload.
const ENTRY_BYTES: usize = 64;

/// A committed entry.
pub(crate) struct CommittedEntry {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) payload: CommittedPayload,
}

/// The payload of a committed entry.
pub(crate) enum CommittedPayload {
    Blank,
    Batch(Bytes),
    Membership(StoredMembership),
}

/// An event from the Raft side to the replica.
pub(crate) enum Event {
    /// Entries to apply, in order. The permit is released once they are applied.
    Apply(Vec<CommittedEntry>, ApplyPermit),
    /// Write a snapshot of the current state.
    BuildSnapshot(oneshot::Sender<io::Result<Snapshot>>),
    /// Replace the state with a snapshot.
    InstallSnapshot(SnapshotMeta, SnapshotFile),
    /// The leader or the term has changed.
    Leader { term: u64, leader: Option<NodeId> },
    /// Raft has stopped.
    Stopped,
    /// The leader rejected the batch with this header before appending it.
    Refused(Header),
    /// A client of another node published a message.
    Published(Publication, InboxPermit),
    /// This node must stop: its data directory is a copy, or has another history than the cluster.
    Failed(io::Error),
    /// This replica's state differs from the majority's.
    Diverged(super::divergence::Diverged),
    /// A non-hosting node has connected. Carries its ID and start count.
    NonHosting(NodeId, u64, crate::transport::Pipe),
    /// The forwarding connection to the leader has opened or broken. Batches in flight may be lost.
    Forwarding { open: bool },
}

/// Capacity in the apply queue, released on drop.
pub(crate) struct ApplyPermit {
    _permit: OwnedSemaphorePermit,
    _charge: Charge,
}

/// The sending side of the event queue.
#[derive(Clone)]
pub(crate) struct EventSender {
    pub(crate) tx: mpsc::UnboundedSender<Event>,
    capacity: Arc<Semaphore>,
    memory: Budget,
}

impl EventSender {
    pub(crate) fn new(memory: Budget) -> (Self, mpsc::UnboundedReceiver<Event>) {
        let (tx, rx) = mpsc::unbounded_channel();
        (Self { tx, capacity: Arc::new(Semaphore::new(APPLY_BYTES_MAX)), memory }, rx)
    }

    /// Queues entries of `bytes` bytes, once the queue has room for them.
    async fn apply(&self, entries: Vec<CommittedEntry>, bytes: usize) -> io::Result<()> {
        // An entry that is larger than the queue takes all of it. Otherwise it would wait for ever.
        let permits = bytes.min(APPLY_BYTES_MAX) as u32;
        let permit = self.capacity.clone().acquire_many_owned(permits).await.expect("never closed");
        let mut charge = self.memory.charge(MemoryUse::Apply);
        charge.set(bytes);

        let permit = ApplyPermit { _permit: permit, _charge: charge };
        self.tx.send(Event::Apply(entries, permit)).map_err(|_| stopped())
    }

    /// Waits for capacity in the apply queue. Called before reading the next chunk, which may be large.
    async fn capacity(&self) {
        if self.capacity.available_permits() == 0 {
            drop(self.capacity.acquire().await);
        }
    }
}

fn stopped() -> io::Error {
    io::Error::other("the replica has stopped")
}

/// The state machine that openraft sees. It forwards everything to the replica.
pub(crate) struct StateMachine {
    storage: LogStorage,
    events: EventSender,
    snapshots: SnapshotStore,
    history: Arc<History>,
    /// The last entry handed to the replica; initially the last one in the startup snapshot.
    applied: Option<LogId>,
    /// The membership as of that entry.
    pub(super) membership: Arc<Mutex<StoredMembership>>,
}

impl StateMachine {
    pub(crate) fn new(
        storage: LogStorage,
        events: EventSender,
        snapshots: SnapshotStore,
        history: Arc<History>,
        start: Option<SnapshotMeta>,
    ) -> Self {
        let (applied, membership) =
            start.map_or_else(Default::default, |meta| (meta.last_log_id, meta.last_membership));
        history.identity.note_applied_members(membership.membership().nodes().map(|(id, _)| *id));
        Self { storage, events, snapshots, history, applied, membership: Arc::new(Mutex::new(membership)) }
    }

    /// Queues all entries up to the committed index `last` for the replica.
    async fn hand_over(&mut self, last: u64) -> io::Result<()> {
        let mut next = self.applied.map_or(0, |id| id.index + 1);
        debug_assert!(next <= last, "entry {last} is applied twice");

        while next <= last {
            self.events.capacity().await;
            let records = self.storage.read_for_apply(next..last + 1).await?;
            next += records.len() as u64;

            let mut chunk = Vec::with_capacity(records.len());
            let mut bytes = 0;
            for record in records {
                bytes += ENTRY_BYTES + record.payload.len();
                chunk.push(self.advance(decode_entry(record)?));
            }

            self.history.record_commit(next - 1);
            self.events.apply(chunk, bytes).await?;
        }
        Ok(())
    }

    /// Makes `entry` the last applied one.
    fn advance(&mut self, entry: Entry) -> CommittedEntry {
        let id = entry.log_id;
        self.applied = Some(id);
        let payload = match entry.payload {
            EntryPayload::Blank => CommittedPayload::Blank,
            EntryPayload::Normal(batch) => CommittedPayload::Batch(batch.bytes),
            EntryPayload::Membership(membership) => {
                self.history.identity.note_applied_members(membership.nodes().map(|(id, _)| *id));
                let membership = StoredMembership::new(Some(id), membership);
                *self.membership.lock().expect("not poisoned") = membership.clone();
                CommittedPayload::Membership(membership)
            }
        };
        CommittedEntry { index: id.index, term: term_of(&id), payload }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotRequester;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.lock().expect("not poisoned").clone()))
    }

    /// The stream has only [outlines](super::entry_outlines) of some entries. The last one ends the range to
    /// apply.
    async fn apply<S>(&mut self, mut outlines: S) -> io::Result<()>
    where
        S: futures_util::Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut last = None;
        let mut responders = SmallVec::<_, 1>::new();
        while let Some(item) = outlines.next().await {
            let (outline, responder) = item?;
            last = Some(outline.log_id);
            responders.extend(responder);
        }
        let Some(last) = last else { return Ok(()) };

        self.hand_over(last.index).await?;
        debug_assert_eq!(self.applied, Some(last), "the log has changed below its commit index");

        for responder in responders {
            responder.send(());
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotRequester {
        SnapshotRequester(self.events.clone())
    }

    /// The file is already verified and durable. The replica loads it asynchronously, before any later entry.
    /// Waiting for that here would stop openraft from voting and appending.
    async fn install_snapshot(&mut self, meta: &SnapshotMeta, file: SnapshotFile) -> io::Result<()> {
        let file = self.snapshots.publish(meta, file).await?;
        self.events.tx.send(Event::InstallSnapshot(meta.clone(), file)).map_err(|_| stopped())?;

        self.applied = meta.last_log_id;
        let members = meta.last_membership.membership().nodes().map(|(id, _)| *id);
        self.history.identity.note_applied_members(members);
        *self.membership.lock().expect("not poisoned") = meta.last_membership.clone();

        self.snapshots.remove_old();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.current()?.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// Requests a snapshot from the replica.
pub(crate) struct SnapshotRequester(EventSender);

impl RaftSnapshotBuilder<TypeConfig> for SnapshotRequester {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (tx, rx) = oneshot::channel();
        self.0.tx.send(Event::BuildSnapshot(tx)).map_err(|_| stopped())?;
        rx.await.map_err(|_| stopped())?
    }
}
