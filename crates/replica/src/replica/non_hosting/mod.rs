//! Non-hosting nodes: how a node serves clients for a shard of which it has no copy.
//!
//! It forwards its batches to the leader like any gateway node. The replicas record the replies that apply
//! produces for its clients, and the leader streams them back. So each batch executes once, and a failover is
//! only a pause.
//!
//! | module | purpose |
//! |---|---|
//! | this one | switching between hosting and non-hosting |
//! | `subscription` | the non-hosting node's end of the connection to the leader |
//! | `hosting` | the leader's end, and the replies that replicas retain |
//! | `forwarded_reads` | reads, which the leader executes |
//! | `recorded_replies`, `prepared_replies` | recording and replaying replies |
//! | `queries`, `remote_requests` | requests outside the log that work wherever the shard is hosted |
//! | `messages` | the wire format |

mod forwarded_reads;
mod hosting;
mod messages;
mod prepared_replies;
pub(crate) mod queries;
pub(crate) mod recorded_replies;
pub(crate) mod remote_requests;
pub(crate) mod subscription;

use std::collections::BTreeMap;
use std::io;
use std::rc::Weak;

use bytes::Bytes;
use quorate_inject::inject;
use quorate_keyspace::{BlockedId, DatabaseStats, GatewayCursor, Keyspace, NoHost};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, spawn_local};

use super::{Inner, Replica};
use crate::raft::consensus::RaftView;
use crate::raft::state_machine::{CommittedEntry, CommittedPayload};
use crate::transport::messages::CopyStatus;
use crate::write::outbox::Target;

pub(super) use hosting::Hosting;
pub use messages::ShardSize;
pub(super) use recorded_replies::RecordingHost;

/// Lets the local log of a node that has received a copy catch up with the leader's stream, which is always a
/// little ahead of it.
struct CatchUp {
    /// The index that the leader had reported at the last keepalive.
    target: u64,
    /// The local log has reached `target`, so a short pause of the stream lets it reach the rest.
    is_close: bool,
}

/// The state of a non-hosting replica. While it exists, sessions see a metadata-only keyspace at the position
/// that the leader last reported.
pub(super) struct NonHosting {
    /// The state of this node's own log. It is metadata-only until the node receives a copy and catches up.
    own: Keyspace,
    subscription: AbortHandle,
    /// Sends to the leader.
    sender: Option<mpsc::Sender<Bytes>>,
    /// The pending requests, by ID.
    pending: BTreeMap<u64, oneshot::Sender<Bytes>>,
    last_request_id: u64,
    /// The snapshots that backups are downloading from the leader.
    pins: Vec<Weak<u64>>,
    figures: ShardSize,
    /// By database, the number of keys that have a member with a TTL.
    expiring_members: BTreeMap<usize, usize>,
    /// Whether the leader was asked to report every key change.
    tracks: bool,
    catch_up: CatchUp,
}

impl NonHosting {
    /// Whether the node has received a copy, and catches up on it.
    pub(super) fn has_copy(&self) -> bool {
        !self.own.is_metadata_only()
    }
}

impl Drop for NonHosting {
    fn drop(&mut self) {
        self.subscription.abort();
    }
}

impl Replica {
    /// Whether this node has no copy of the shard. Its keyspace then has the settings and the position, but
    /// no keys.
    #[must_use]
    pub fn is_non_hosting(&self) -> bool {
        self.shared.inner.borrow().non_hosting.is_some()
    }

    /// The size of the shard. On a non-hosting node it is a moment old.
    #[must_use]
    pub fn shard_size(&self) -> ShardSize {
        let inner = self.shared.inner.borrow();
        match &inner.non_hosting {
            Some(non_hosting) => non_hosting.figures.clone(),
            None => ShardSize::of(&inner.keyspace),
        }
    }

    /// The statistics of one database. On a non-hosting node they are a moment old.
    #[must_use]
    pub fn stats_of(&self, db: usize) -> DatabaseStats {
        let inner = self.shared.inner.borrow();
        match &inner.non_hosting {
            Some(non_hosting) => non_hosting.figures.databases.get(&db).copied().unwrap_or_default(),
            None => inner.keyspace.stats(db),
        }
    }

    /// The number of keys in a database that have a member with a TTL. Below cluster version 7, a non-hosting
    /// node reports 0.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "the figure is for INFO")]
    pub fn keys_with_expiring_members(&self, db: usize) -> usize {
        let inner = self.shared.inner.borrow();
        match &inner.non_hosting {
            Some(non_hosting) => non_hosting.expiring_members.get(&db).copied().unwrap_or(0),
            None => inner.keyspace.keys_with_expiring_members(db),
        }
    }

    /// Switches to non-hosting, with `own` as the state of the local log.
    pub(super) fn become_non_hosting(&self, own: Keyspace) {
        let mut inner = self.shared.inner.borrow_mut();
        if let Some(non_hosting) = &mut inner.non_hosting {
            non_hosting.own = own;
            return self.publish_copy_status(&inner);
        }

        tracing::info!("this node does not host this shard: other nodes serve it");
        let figures = ShardSize::of(&inner.keyspace);
        inner.keyspace.exclusive().drop_data();
        inner.digests.drop_requests();
        inner.hosting.close_subscriptions();

        let run = tracing::Instrument::instrument(self.clone().run_subscription(), self.consensus().span());
        inner.non_hosting = Some(Box::new(NonHosting {
            own,
            subscription: spawn_local(run).abort_handle(),
            sender: None,
            pending: BTreeMap::new(),
            last_request_id: 0,
            pins: Vec::new(),
            figures,
            expiring_members: BTreeMap::new(),
            tracks: false,
            catch_up: CatchUp { target: u64::MAX, is_close: false },
        }));
        inner.reset_for_new_keyspace();

        // From here on, only the subscription's heartbeats name the leader.
        let view = RaftView { leader: None, is_leader: false, ..self.consensus().view() };
        self.consensus().host_state.set_leader_view(Some(view));
        self.publish_copy_status(&inner);
        drop(inner);
        self.set_target(Target::default());
    }

    /// Applies an entry of the local log, whose replies the clients get from the leader. Returns the entry
    /// unapplied once the node hosts the shard again.
    pub(super) fn apply_as_non_hosting(&self, entry: CommittedEntry) -> io::Result<Option<CommittedEntry>> {
        self.host_if_caught_up()?;
        let mut inner = self.shared.inner.borrow_mut();
        let Inner { non_hosting: Some(non_hosting), membership, growth, identity, .. } = &mut *inner else {
            return Ok(Some(entry));
        };

        match entry.payload {
            CommittedPayload::Batch(bytes) if non_hosting.has_copy() => {
                super::apply::header_of(entry.index, &bytes, identity.max_level())?;
                growth.add(entry.index, bytes.len() as u64);
                non_hosting.own.apply(entry.index, entry.term, &bytes, &mut NoHost);
                non_hosting.own.take_displaced();
                non_hosting.own.take_script_lines();
            }
            payload => {
                if let CommittedPayload::Membership(new) = payload {
                    *membership = new;
                }
                non_hosting.own.apply_blank(entry.index, entry.term);
            }
        }

        let has_data = non_hosting.has_copy();
        // Backups identify a position by its digest where no batch precedes it, as after a recovery.
        if has_data {
            self.consensus().digests.record(non_hosting.own.index(), non_hosting.own.digest());
        }
        non_hosting.catch_up.is_close = has_data && entry.index >= non_hosting.catch_up.target;

        drop(inner);
        self.host_if_caught_up().map(|()| None)
    }

    /// Switches to hosting once the local state has everything that clients have seen. An earlier switch
    /// would show them an older state than the replies that they already have.
    pub(super) fn host_if_caught_up(&self) -> io::Result<()> {
        let mut inner = self.shared.inner.borrow_mut();
        let seen = inner.index_seen_by_clients();
        let has_caught_up = |own: &Keyspace| !own.is_metadata_only() && own.index() >= seen;
        let Some(mut non_hosting) = inner.non_hosting.take_if(|state| has_caught_up(&state.own)) else {
            return Ok(());
        };

        tracing::info!(shard = inner.shard, "this node now hosts the shard");
        self.consensus().host_state.set_leader_view(None);
        self.replace_state(&mut inner, std::mem::replace(&mut non_hosting.own, Keyspace::new(1)))?;

        let target = inner.elected;
        drop(inner);
        self.set_target(target);
        Ok(())
    }

    /// Publishes the status of this node's copy, for the leader to query.
    pub(super) fn publish_copy_status(&self, inner: &Inner) {
        let own = inner.non_hosting.as_ref().map_or(&*inner.keyspace, |non_hosting| &non_hosting.own);
        let status = CopyStatus {
            applied: own.index(),
            is_metadata_only: own.is_metadata_only(),
            is_non_hosting: inner.non_hosting.is_some(),
            ..CopyStatus::default()
        };
        self.consensus().host_state.set_status(status);
    }
}

impl Inner {
    /// The index of the newest state that this node's clients may have seen.
    fn index_seen_by_clients(&self) -> u64 {
        inject!(NewReplicaServesEarly => return 0);
        self.keyspace.index()
    }

    /// Resynchronizes after entries were skipped, given this node's last applied batch and its commands that
    /// are still blocked. The replies of all other skipped commands are lost (R14).
    pub(super) fn reconcile(&mut self, last: Option<GatewayCursor>, waiters: &[BlockedId]) {
        if let Some(last) = last {
            self.fail_lost_replies(last);
        }
        for (batch, failure) in self.outbox.restart_after_gap(last.unwrap_or_default()) {
            self.fail_batch(batch, failure);
        }
        self.blocked.reconcile(waiters, self.keyspace.index());
    }

    /// Fails the batches up to `upto` that are still in flight. They were applied without a reply.
    fn fail_lost_replies(&mut self, upto: GatewayCursor) {
        for (batch, failure) in self.outbox.covered_by_snapshot(upto.start, upto.epoch, upto.seq) {
            self.fail_batch(batch, failure);
        }
    }

    /// Resets what depends on the old keyspace. The new one has its own change counts, and locks may have
    /// been released.
    pub(super) fn reset_for_new_keyspace(&mut self) {
        self.forget_full_digests();
        for run in self.parked.take_all() {
            self.outbox.resubmit(run);
        }
        self.metadata_seen = None;
        self.shared_metadata_seen = None;
    }

    /// On a non-hosting node: whether the leader has reported that it is out of memory.
    pub(super) fn leader_memory_is_short(&self) -> bool {
        self.non_hosting.as_ref().is_some_and(|non_hosting| non_hosting.figures.memory_is_short)
    }
}
