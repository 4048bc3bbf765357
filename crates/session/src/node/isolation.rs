//! Makes clients leave a node that has no quorum (R199).
//!
//! Raft keeps naming the last leader, and most client libraries look for another node only after a broken
//! connection. A node *lacks the quorum* of a log if it has got no read index for longer than an election
//! takes. That covers a leader or follower that is cut off, and a region without its lease. The node then
//! names no primary, and closes each connection whose commands have failed, after their replies. After
//! `write-timeout` it is *isolated*, and also closes the connections that would wait silently.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::UnblockReason;
use quorate_keyspace::command::{self, Control, Handler, Props, has_props};
use quorate_replica::NodeId;

use super::Node;
use crate::connection::Connection;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A leader calls each member more often than this: with a heartbeat, or else with a probe.
const HEARTBEAT_GAP_MAX: Duration = Duration::from_secs(1);
/// A quorum counts as lost after this long, or after [`ELECTION_TIMEOUTS`] if that is longer.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// In units of `election-timeout-max`: the leader lease, an election, and two split votes.
const ELECTION_TIMEOUTS: u32 = 4;

/// For each log, since when the node waits for a read index, and how long it has run since then. A stall of
/// the process does not count, because it says nothing about the other nodes.
#[derive(Default)]
pub(crate) struct QuorumWaits {
    of_logs: RefCell<Vec<(Option<Instant>, Duration)>>,
    /// How long the node has run since the leader of log 0 has stopped calling it. The leader may still grant
    /// read indexes, but its entries do not arrive.
    uncalled: Cell<Duration>,
    /// The last part of that time in which the leader has granted read indexes. A stalled leader grants none.
    one_way: Cell<Duration>,
}

/// Why a connection is about to be closed.
#[derive(Clone, Copy)]
pub(crate) enum Disconnect {
    /// It stays if the log has its quorum again when the commands in flight have their replies. The applied
    /// index shows that too, because a write may commit before the next read index arrives.
    Pending { log: usize, applied: u64 },
    /// The commands that have already arrived are refused. None may run, because a MULTI or SELECT before it
    /// may have been refused.
    Decided,
}

impl Node {
    /// How long this node has been waiting for a sign of a log's quorum. May be called during apply, like the
    /// next four methods.
    pub(super) fn quorum_wait(&self, log: usize) -> Duration {
        let uncalled = if log == 0 { self.quorum_waits.uncalled.get() } else { Duration::ZERO };
        self.read_index_wait(log).max(uncalled)
    }

    fn read_index_wait(&self, log: usize) -> Duration {
        let current = self.shards.all().get(log).and_then(|log| log.consensus().unconfirmed_since());
        let waits = self.quorum_waits.of_logs.borrow();
        waits.get(log).filter(|(since, _)| *since == current).map_or(Duration::ZERO, |(_, waited)| *waited)
    }

    /// Whether this node reaches the leader, but not the other way round. The leader would apply its writes,
    /// and their replies would never arrive.
    pub(super) fn gets_no_entries(&self) -> bool {
        self.quorum_waits.one_way.get() >= QUORUM_TIMEOUT
    }

    /// Whether this node has been without the quorum of a log for longer than an election takes.
    pub(crate) fn lacks_quorum(&self, log: usize) -> bool {
        self.quorum_wait(log) >= QUORUM_TIMEOUT.max(self.config.election_timeout_max() * ELECTION_TIMEOUTS)
    }

    /// Whether log 0 has been without its quorum for so long that commands fail.
    fn is_isolated(&self) -> bool {
        self.lacks_quorum(0) && self.quorum_wait(0) >= self.config.write_timeout()
    }

    /// Where an isolated node redirects the clients of a log, because some read the slot map again only after
    /// MOVED. If there is a majority, it is among the voters that this node cannot reach. They take turns,
    /// because some may have failed.
    pub(super) fn redirect_when_isolated(&self, log: usize) -> Option<NodeId> {
        if !(self.is_isolated() && self.lacks_quorum(log) && self.config.quorum_loss_disconnect()) {
            return None;
        }
        if self.gets_no_entries() {
            return self.cluster.consensus().view().leader;
        }
        let (view, liveness) = (self.view_of_shard(log, false), self.cluster.liveness());
        let mut voters = view.voters;
        voters.retain(|id| view.members.contains_key(id) && liveness.is_down(*id));
        // Such an address may now belong to another cluster, which would accept the client's writes.
        voters.retain(|id| !self.cluster.consensus().is_refused_at_address(*id));
        Some(voters[(self.quorum_wait(0).as_secs() as usize).checked_rem(voters.len())?])
    }

    /// Whether a connection is to be closed for lack of a quorum. That is decided only while it has no
    /// command in flight.
    pub(crate) fn decide_disconnect(&self, c: &Connection) -> bool {
        if !c.in_flight.is_empty() {
            return false;
        }
        if let Some(Disconnect::Pending { log, applied }) = c.disconnect.get() {
            let has_succeeded = c.position.seen.get() > applied && !c.failed.get();
            c.disconnect.set((self.lacks_quorum(log) && !has_succeeded).then_some(Disconnect::Decided));
        }
        c.disconnect.get().is_some()
    }

    /// Starts to disconnect a client whose command has failed for lack of a quorum without being in flight.
    pub(crate) fn disconnect_after_refusal(&self, c: &Connection) {
        let may_leave = c.disconnect.get().is_none() && c.link.borrow().secret.is_none();
        if may_leave && self.config.quorum_loss_disconnect() && self.lacks_quorum(0) {
            c.disconnect.set(Some(Disconnect::Pending { log: 0, applied: c.position.seen.get() }));
            c.wake.notify_one();
        }
    }

    fn measure_quorum_waits(&self) {
        let consensus = self.cluster.consensus();
        let leader = consensus.view().leader.filter(|id| *id != self.cluster.node_id());
        let is_uncalled = leader.is_some_and(|id| consensus.uncalled_for(id) > HEARTBEAT_GAP_MAX);
        let is_one_way = is_uncalled && self.read_index_wait(0) < HEARTBEAT_GAP_MAX;
        for (time, lasts) in
            [(&self.quorum_waits.uncalled, is_uncalled), (&self.quorum_waits.one_way, is_one_way)]
        {
            time.set(if lasts { time.get() + POLL_INTERVAL } else { Duration::ZERO });
        }

        let mut waits = self.quorum_waits.of_logs.borrow_mut();
        waits.resize(self.shards.all().len(), Default::default());
        for (log, (since, waited)) in self.shards.all().iter().zip(&mut *waits) {
            let current = log.consensus().unconfirmed_since();
            *waited =
                if current.is_some() && current == *since { *waited + POLL_INTERVAL } else { Duration::ZERO };
            *since = current;
        }
    }

    /// Keeps messages flowing past stalled logs (R41). A node without any quorum keeps its READONLY reads
    /// instead.
    fn skip_stalled_logs(&self) {
        let logs = self.shards.all();
        let has_quorum = self.shards.is_multi_shard() && (0..logs.len()).any(|log| !self.lacks_quorum(log));
        if !is_injected(Bug::StalledLogStopsMessages) {
            logs.iter()
                .filter(|log| has_quorum || log.is_non_hosting())
                .for_each(|log| log.skip_if_stalled());
        }
    }

    /// Starts to disconnect a client if another node may serve it better.
    fn review_client(&self, c: &Connection) {
        if c.disconnect.get().is_some() || c.link.borrow().secret.is_some() {
            return;
        }
        // A client that has no other address returns at once, and must not do so in a tight loop.
        let is_overdue = self.is_isolated() && c.since.elapsed() >= self.config.write_timeout();
        // The log of its last command may be closed by now.
        let log = Some(c.in_flight.shard.get())
            .filter(|log| *log < self.shards.all().len() && !awaits_pushes(c))
            .unwrap_or(0);
        if !self.lacks_quorum(log) {
            return;
        }
        if c.blocking.is_waiting.get() && c.blocking.awaits_replicas.get() {
            // Without a reply, a library would resend WAIT on a connection that has written nothing.
            if is_overdue {
                c.disconnect.set(Some(Disconnect::Decided));
                c.blocking.unblocked.set(Some(UnblockReason::Error));
            }
            return;
        }
        if c.blocking.may_block.get() && c.blocking.is_blocked() && keeps_its_data(c) {
            if !is_overdue {
                return;
            }
            // Without a reply, a library would resend the writes that precede it in a pipeline.
            c.unblock(self.replica_of(c), UnblockReason::Error);
        }
        // With the quorum of log 0 the node still serves other keys. Only a cluster client may be here just
        // for those of this log.
        let is_member =
            || self.shards.all()[log].consensus().view().members.contains_key(&self.cluster.node_id());
        let leaves = match c.in_flight.len() {
            // A library may reconnect silently, and then send EXEC without its WATCH.
            0 if c.watched.get() > 0 => false,
            0 => is_overdue && (awaits_pushes(c) || last_command_needed_quorum(c)),
            _ => self.lacks_quorum(0) || c.modes.redirects.get() && is_member(),
        };
        if leaves {
            let applied = self.shards.all()[log].with_keyspace(|k| k.index());
            let applied = if c.in_flight.is_empty() { c.position.seen.get() } else { applied };
            c.disconnect.set(Some(Disconnect::Pending { log, applied }));
            c.wake.notify_one();
        }
    }
}

/// Whether a blocked command leaves what it is served in the database. Any other must keep waiting: a push
/// of this node may commit when the quorum returns, and the popped element would be lost.
fn keeps_its_data(c: &Connection) -> bool {
    has_props(c.last_command.get().as_bytes(), Props::KEEPS_DATA)
}

/// Whether a client relies on messages or invalidations, which it would miss without any error.
fn awaits_pushes(c: &Connection) -> bool {
    !c.subscriptions.borrow().is_empty() || c.tracked.borrow().is_some() && !c.modes.readonly.get()
}

/// Tells an idle connection of an application from that of an operator, a monitor or a reader of local data.
fn last_command_needed_quorum(c: &Connection) -> bool {
    let words: Vec<&[u8]> = c.last_command.get().split('|').map(str::as_bytes).collect();
    let reads_locally = c.modes.readonly.get() || c.modes.snapshot.borrow().is_some();
    !reads_locally
        && command::named(&words).is_some_and(|command| match command.handler {
            Handler::Read(_)
            | Handler::ReadOrBlock { .. }
            | Handler::Write(_)
            | Handler::SessionOrWrite(_) => true,
            Handler::Session | Handler::Connection(_) | Handler::Container => {
                command.control == Control::Exec
            }
        })
}

/// Background task: watches the quorum of each log, and disconnects clients.
pub(crate) async fn watch(node: Rc<Node>) {
    let mut was_isolated = false;
    while !is_injected(Bug::IsolatedNodeKeepsClients) {
        clock::tick(POLL_INTERVAL).await;
        node.measure_quorum_waits();
        node.skip_stalled_logs();
        if !node.is_ready() || !node.config.quorum_loss_disconnect() {
            continue;
        }
        match (std::mem::replace(&mut was_isolated, node.is_isolated()), was_isolated) {
            (false, true) => {
                tracing::warn!("this node has no quorum: disconnecting the clients that need one")
            }
            (true, false) => tracing::info!("this node has a quorum again"),
            _ => {}
        }
        if (0..node.shards.all().len()).any(|log| node.lacks_quorum(log)) {
            node.clients().iter().for_each(|c| node.review_client(c));
        }
    }
}
