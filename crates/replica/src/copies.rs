//! Which nodes have a copy of a shard, as far as consensus has to do with it.
//!
//! Every node keeps its vote and its log of every shard. One that is no member of the group is sent a hollow snapshot, which takes the place of
//! its data; before it becomes a member again, a whole one. Both come from a leader and stand at an entry, so the later one counts.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use quorate_env::{Instant, clock};
use serde::{Deserialize, Serialize};

use crate::bus::{Class, Pipe, Request, Response};
use crate::consensus::{Consensus, NOT_LEADING, View};
use crate::network::{Contents, send_snapshot};
use crate::storage::durable;
use crate::types::{NodeId, Raft, SnapshotMeta};

const ANSWER_TIME: Duration = Duration::from_millis(500);
/// How long a guest waits for a node to say that it leads.
const SEARCH_TIME: Duration = Duration::from_millis(100);
const LOOK: Duration = Duration::from_millis(20);

/// What a node has of a shard.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Holding {
    /// The last entry in its state.
    pub applied: u64,
    /// That has no data.
    pub is_hollow: bool,
    /// It has its clients served by others.
    pub is_guest: bool,
    /// It has a snapshot that it has not loaded yet: the rest is about to change.
    pub is_loading: bool,
    /// It takes only snapshots behind this entry.
    pub(crate) committed: u64,
}

/// What the two halves of a replica tell each other of it.
#[derive(Default)]
pub(crate) struct Copies(Mutex<Known>);

#[derive(Default)]
struct Known {
    holding: Holding,
    /// Of a guest: the group as its leader has told.
    hearsay: Option<View>,
    /// When guests were last heard of here.
    guests: BTreeMap<NodeId, Instant>,
}

impl Copies {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().expect("not poisoned")
    }

    pub(crate) fn hold(&self, holding: Holding) {
        self.known().holding = holding;
    }

    pub(crate) fn holding(&self, raft: &Raft) -> Holding {
        let (holding, metrics) = (self.known().holding, raft.metrics());
        let metrics = metrics.borrow_watched();
        let [snapshot, committed] =
            [metrics.snapshot, metrics.local_committed].map(|id| id.map_or(0, |id| id.index));
        Holding { is_loading: snapshot > holding.applied, committed: committed.max(snapshot), ..holding }
    }

    pub(crate) fn hear(&self, view: Option<View>) {
        self.known().hearsay = view;
    }

    pub(crate) fn hear_of_commit(&self, index: u64) {
        self.known().hearsay.iter_mut().for_each(|view| view.committed = index);
    }

    pub(crate) fn hearsay(&self) -> Option<View> {
        self.known().hearsay.clone()
    }

    pub(crate) fn note_guest(&self, id: NodeId) {
        self.known().guests.insert(id, Instant::now());
    }

    pub(crate) fn heard_guest(&self, id: NodeId) -> Option<Instant> {
        self.known().guests.get(&id).copied()
    }
}

impl Consensus {
    /// Asks another node what it has.
    pub async fn holding_of(&self, id: NodeId) -> Option<Holding> {
        match self.call(id, Request::Holding, self.patience(id, ANSWER_TIME)).await {
            Ok(Response::Holding(holding)) => Some(holding),
            _ => None,
        }
    }

    /// Asks a guest whether it is there. While a command takes long it greets nobody, but its consensus answers (R20).
    pub async fn call_guest(&self, id: NodeId) {
        if self.holding_of(id).await.is_some() {
            self.copies.note_guest(id);
        }
    }

    /// The entry with which the members last changed.
    #[must_use]
    pub fn members_since(&self) -> u64 {
        self.raft.metrics().borrow_watched().membership_config.log_id().map_or(0, |id| id.index)
    }

    /// Gives a copy to a node that is no member, or has it drop its own. False: it has voted in a later term.
    pub async fn change_copy(&self, id: NodeId, has: Holding) -> io::Result<bool> {
        let (vote, mut meta) = loop {
            let now = self.raft.metrics().borrow_watched().clone();
            let members = [&now.membership_config, &now.committed_membership_config];
            if now.state != ServerState::Leader
                || members.iter().any(|stored| stored.membership().get_node(&id).is_some())
            {
                return Err(io::Error::other(NOT_LEADING));
            }
            // Right after a start the commit index may be behind the membership that the snapshot would name.
            let is_behind = now.local_committed < *members[1].log_id();
            if is_behind || now.local_committed.is_none_or(|last| last.index <= has.committed) {
                self.raise(self.level()).await;
            } else if has.is_hollow && now.snapshot.is_none_or(|last| last.index <= has.committed) {
                if self.room().is_some_and(|room| room.is_short) {
                    return Err(io::Error::other("the leader has no room for a snapshot"));
                }
                self.trigger_snapshot();
            } else {
                break (
                    now.vote,
                    SnapshotMeta {
                        last_log_id: now.local_committed,
                        last_membership: (**members[1]).clone(),
                    },
                );
            }
            clock::sleep(LOOK).await;
        };
        let (contents, _pin) = if has.is_hollow {
            let file;
            (meta, file) = self.snapshots.newest()?.ok_or(io::ErrorKind::NotFound)?;
            (Contents::File(file.clone()), Some(self.snapshots.pin(&file)))
        } else {
            // No snapshot stands at an entry that a loss of power could take back.
            durable(|done| self.log.sync(done)).await?;
            (Contents::Hollow, None)
        };
        Ok(send_snapshot(&self.peers, &self.snapshots, id, vote, meta, contents).await? == vote)
    }

    /// Asks all nodes which of them leads.
    pub(crate) async fn find_leader(&self) -> Option<NodeId> {
        let ask = async |id| (id, self.call(id, Request::ReadIndex, self.patience(id, SEARCH_TIME)).await);
        let mut answers: FuturesUnordered<_> = self.peers.all().into_iter().map(ask).collect();
        loop {
            if let (id, Ok(Response::ReadIndex(_))) = answers.next().await? {
                return Some(id);
            }
        }
    }

    /// Connects to the leader as its guest.
    pub(crate) fn visit(&self, leader: NodeId) -> Pipe {
        let ((ours, driven), peers) = (Pipe::pair(), self.peers.clone());
        self.runtime.spawn(async move {
            let connection = peers.dial(leader, Class::Guest).await?;
            driven.drive(connection.reader, connection.writer).await
        });
        ours
    }
}
