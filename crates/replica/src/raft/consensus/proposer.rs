//! Proposes batches on the leader, and raises the cluster version.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, Ordering};

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use quorate_env::Env;
use quorate_env::net::BoxFuture;
use quorate_inject::inject;
use quorate_keyspace::MemoryStamp;
use quorate_keyspace::batch::{self, BatchBuilder, Header};
use quorate_keyspace::level;

use super::Consensus;
use crate::clock::Clock;
use crate::identity::Identity;
use crate::raft::Raft;
use crate::raft::forwarder::Forwarder;
use crate::raft::read_readiness::ReadFreshness;
use crate::raft::regions::RegionLease;
use crate::raft::state_machine::Event;
use crate::transport::Message;
use crate::types::responder::Responder;
use crate::types::{Batch, NodeId};

/// Proposes batches on the leader.
#[derive(Clone)]
pub(crate) struct Proposer {
    raft: Raft,
    pub(crate) env: Env,
    clock: Arc<Clock>,
    /// Whether this node is over `maxmemory`. The replica sets it while it leads.
    pub(crate) memory_short: Arc<AtomicBool>,
    /// The [`MemoryStamp`] of this node. The replica sets it.
    pub(crate) memory: Arc<AtomicU8>,
    /// Whether there are fewer other voters than writes require. The replica sets it.
    pub(crate) few_replicas: Arc<AtomicBool>,
    /// The cluster version at the replica's applied index.
    pub(crate) level: Arc<AtomicU16>,
    /// Whether the last membership in this node's log demotes it, or has done so.
    pub(super) is_demoted: Arc<AtomicBool>,
    freshness: Arc<ReadFreshness>,
    /// Keeps this node's own proposals in order.
    order_lock: Arc<tokio::sync::Mutex<()>>,
    region_lease: RegionLease,
    identity: Arc<Identity>,
}

impl Proposer {
    pub(super) fn new(
        raft: Raft,
        env: Env,
        clock: Arc<Clock>,
        region_lease: RegionLease,
        identity: Arc<Identity>,
        freshness: Arc<ReadFreshness>,
    ) -> Self {
        Self {
            raft,
            env,
            clock,
            memory_short: Arc::default(),
            memory: Arc::default(),
            few_replicas: Arc::default(),
            level: Arc::new(level::OLDEST.into()),
            is_demoted: Arc::default(),
            freshness,
            order_lock: Arc::default(),
            region_lease,
            identity,
        }
    }

    /// Rejects a peer that does not support the cluster version in force.
    pub(crate) fn check_max_level(&self, newest: u16) -> Result<(), String> {
        let level = self.level.load(Ordering::Relaxed);
        if newest >= level {
            return Ok(());
        }
        Err(format!(
            "the cluster version is {level}, and the caller supports cluster versions up to {newest}: start \
             it with the release that the other nodes run. Nothing in its data directory has changed"
        ))
    }

    /// The conditions for a new entry that openraft does not check.
    fn may_propose(&self) -> bool {
        !self.predates_fork() && !self.is_losing_its_vote() && self.region_lease.is_valid()
    }

    /// Whether this node's term is from before the takeover or recovery that started its timeline.
    fn predates_fork(&self) -> bool {
        let floor = self.identity.proposal_floor();
        floor > 0 && self.raft.metrics().borrow_watched().current_term < floor
    }

    /// Whether this node must refuse writes because of its demotion.
    ///
    /// Recovering voters do not poll a former voter, so they could elect a leader without an entry that it
    /// commits. The refusal starts with the joint configuration, a whole round trip before the entry that
    /// ends the vote. So no batch can follow that entry.
    fn is_losing_its_vote(&self) -> bool {
        inject!(FormerVoterProposes => return false);
        self.is_demoted.load(Ordering::Relaxed)
    }

    /// Proposes a batch that already carries the leader's timestamp and seed. Calls `on_refused` if the batch
    /// was rejected before the append, in which case it is certainly not applied.
    async fn propose(&self, batch: Bytes, on_refused: impl FnOnce() + Send + 'static) {
        let mut batch = Batch::new(batch);
        batch.compute_checksum().await;
        if !self.may_propose() {
            return on_refused();
        }

        // Only this error means that the batch was not appended. After any other, it may yet be committed.
        let responder = Responder::new(move |result| {
            if let Err(ClientWriteError::ForwardToLeader(_)) = result {
                on_refused();
            }
        });
        // An error means that the node is stopping. The next leader's log decides the outcome of the batch.
        let _ = self.raft.client_write_ff(batch, Some(responder)).await;
    }

    /// Timestamps and proposes a batch that a gateway node has forwarded.
    pub(crate) async fn forward(&self, mut batch: Message, on_refused: impl FnOnce() + Send + 'static) {
        let Ok(mut header) = batch::parse_header(&batch.bytes) else {
            return tracing::warn!("a forwarded batch is malformed");
        };

        // Every replica must apply the entry alike, so the entry carries all that depends on the leader.
        header.semantics = self.level.load(Ordering::Relaxed);
        header.time_ms = self.clock.now_ms();
        header.seed = self.env.random.next_seed();
        header.memory_short = self.memory_short.load(Ordering::Relaxed);
        header.memory = MemoryStamp(self.memory.load(Ordering::Relaxed));
        header.few_replicas = self.few_replicas.load(Ordering::Relaxed);
        header.in_outage = self.freshness.is_in_outage();
        batch::patch_header(&mut batch.bytes, &header);

        self.propose(batch.freeze(), on_refused).await;
    }
}

impl Consensus {
    /// Proposes batches on this node, which must be the leader. A rejection comes back as an event.
    pub(crate) fn propose(&self, batches: Vec<Bytes>) -> impl Future<Output = ()> + use<> {
        let proposer = self.proposer.clone();
        let events = self.events.tx.clone();
        async move {
            // A batch may wait for space in Raft's queue, and a later batch must not overtake it.
            let _turn = proposer.order_lock.lock().await;
            for batch in batches {
                let header = batch::parse_header(&batch).expect("this node encoded the batch");
                let events = events.clone();
                let on_refused = move || {
                    let _ = events.send(Event::Refused(header));
                };
                proposer.propose(batch, on_refused).await;
            }
        }
    }

    /// The cluster version at this node's applied index.
    #[must_use]
    pub fn level(&self) -> u16 {
        self.proposer.level.load(Ordering::Relaxed)
    }

    /// A cluster version that all members support. [`Self::level`] may be much lower on a non-hosting node
    /// that has not heard from a leader since its start, because its snapshot does not record the version.
    pub(crate) fn supported_level(&self) -> u16 {
        let of_shard_zero = self.node_shared.shard_zero_level.as_ref();
        self.level().max(of_shard_zero.map_or(0, |level| level.load(Ordering::Relaxed)))
    }

    /// Rejects a node that does not support the cluster version in force, before it joins or receives an
    /// entry that it could not read (R84).
    pub fn check_max_level(&self, newest: u16) -> Result<(), String> {
        self.proposer.check_max_level(newest)
    }

    /// Proposes, on the leader, the entry that raises the cluster version: an empty batch without a gateway
    /// node. A binary that does not support the version stops before this entry, with its data directory
    /// intact (R84). The entry is never retried, because a later leader must poll the members again.
    pub fn raise_level(&self, level: u16) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let header = Header {
                semantics: level,
                time_ms: self.clock.now_ms(),
                seed: self.env.random.next_u64(),
                ..Header::default()
            };
            let _turn = self.proposer.order_lock.lock().await;
            self.proposer.propose(BatchBuilder::new().finish(&header).into(), || ()).await;
        })
    }

    /// Starts forwarding batches to the leader.
    pub(crate) fn forwarder(&self, leader: NodeId) -> Forwarder {
        let events = self.events.tx.clone();
        let _in_runtime = self.runtime.enter();
        let on_event = move |event| {
            let _ = events.send(event);
        };
        Forwarder::start(self.peers.clone(), leader, on_event)
    }
}
