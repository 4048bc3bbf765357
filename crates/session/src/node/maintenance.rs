//! Maintenance notifications: pushes that announce planned events to clients that sent CLIENT
//! MAINT_NOTIFICATIONS.
//!
//! | push | when | what libraries do |
//! |---|---|---|
//! | `FAILING_OVER n seconds`, `FAILED_OVER n` | around a leadership transfer, on every node | relax their timeouts |
//! | `MOVING n seconds address` | their node is drained or about to stop | connect to that address |

use std::cell::{Cell, OnceCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use quorate_env::{clock, timeout};
use quorate_keyspace::Reply;
use quorate_replica::{Admin, OnMetadata, Outcome, Role};
use quorate_resp::{Protocol, parse_integer};

use super::Node;
use super::call::Call;
use super::tls_address::tls_address_of;
use crate::connection::Connection;

/// The replicated setting that records that a client has ever opted in. Without it, a leadership transfer
/// writes no announcement to the log.
const WANTED: &str = "maintenance.wanted";
/// The replicated setting that marks a leadership transfer in progress. Its value is a deadline in Unix
/// milliseconds, because the announcing node may fail.
const FAILING_OVER: &str = "maintenance.failover";
const FAILOVER_SECONDS: u64 = 20;
/// A leadership transfer waits at most this long for its announcement, because the transfer may be what
/// repairs the cluster.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time for followers to learn of a commit, and the interval for checking whether clients have left.
const SHORT_PAUSE: Duration = Duration::from_millis(20);

/// What a connection has opted in to, and which notifications it has received.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Notices {
    pub(crate) is_on: bool,
    /// Whether MOVING includes an address. Otherwise the client reconnects to its configured address,
    /// typically a load balancer.
    pub(crate) wants_address: bool,
    pub(crate) knows_of_failover: bool,
    /// The sequence number of the last MOVING sent.
    pub(crate) moving: u64,
}

/// The maintenance events in progress, as this node knows them.
#[derive(Debug, Default)]
pub(crate) struct Maintenance {
    pub(crate) has_listeners: Cell<bool>,

    /// The value of [`FAILING_OVER`], which is also the sequence number of its pushes; 0 if no transfer is in
    /// progress.
    failover: Cell<u64>,
    /// When this node started to send clients away, or 0. It is also the sequence number of MOVING, by which
    /// connection pools ignore duplicates.
    pub(crate) moving: Cell<u64>,
    is_stopping: Cell<bool>,
}

fn is_wanted(node: &Node) -> bool {
    node.replica.with_keyspace(|k| k.metadata().contains_key(WANTED))
}

pub(crate) async fn enable_announcements(node: Rc<Node>) {
    let line: [&[u8]; 3] = [b"\0directory.set", WANTED.as_bytes(), b""];
    while !node.is_witness
        && !is_wanted(&node)
        && Call::write(&node.replica, 0, &line).answer().await.is_err()
    {
        clock::sleep(Duration::from_secs(1)).await;
    }
}

/// Extends the settings callback `first` so that it also announces leadership transfers.
pub(crate) fn chain_settings_callback(first: OnMetadata, node: Rc<OnceCell<Weak<Node>>>) -> OnMetadata {
    Rc::new(move |directory| {
        first(directory);

        if let Some(node) = node.get().and_then(Weak::upgrade) {
            let until_ms = directory.get(FAILING_OVER).and_then(|text| parse_integer(text));
            notify_failover(&node, until_ms.map_or(0, i64::unsigned_abs));
        }
    })
}

/// Announces the start or the end of a leadership transfer, if the state has changed. Libraries count these
/// pushes, so they must come in pairs.
fn notify_failover(node: &Node, until_ms: u64) {
    let number = if until_ms > 0 && until_ms > node.now_ms() { until_ms } else { 0 };
    let before = node.maintenance.failover.replace(number);
    if before == number {
        return;
    }
    for c in listeners(node) {
        let begins = number > 0 && c.subscriptions.borrow().is_empty();
        match (c.modes.notices.get().knows_of_failover, begins) {
            (false, true) => push(&c, "FAILING_OVER", &[number, FAILOVER_SECONDS], None),
            (true, false) => push(&c, "FAILED_OVER", &[before], None),
            _ => {}
        }
        c.modes.notices.update(|old| Notices { knows_of_failover: begins, ..old });
    }
}

/// Runs `work`, which transfers leadership, and notifies the clients of all nodes before and after.
pub(crate) async fn announced<T>(node: &Node, work: impl Future<Output = T>) -> T {
    if !is_wanted(node) && !node.maintenance.has_listeners.get() {
        return work.await;
    }
    let write = |line: &[&[u8]]| timeout(ANNOUNCE_TIMEOUT, Call::write(&node.replica, 0, line).answer());
    let until_ms = (node.now_ms() + 1000 * FAILOVER_SECONDS).to_string();
    let _late = write(&[b"\0directory.set", FAILING_OVER.as_bytes(), until_ms.as_bytes()]).await;
    clock::sleep(SHORT_PAUSE).await;
    let outcome = work.await;
    let _late = write(&[b"\0directory.remove", FAILING_OVER.as_bytes()]).await;
    outcome
}

/// Executes an administrative request, and announces it if it transfers leadership.
pub(crate) async fn admin(node: &Node, request: Admin) -> Outcome {
    let hands_over = matches!(request, Admin::Transfer(_));
    let work = node.cluster.admin(request);
    if hands_over { announced(node, work).await } else { work.await }
}

/// Transfers the leadership of all shards that this node leads, before a clean shutdown.
pub(crate) async fn transfer_leadership(node: &Node) {
    let leads = node.cluster.groups().iter().any(|shard| shard.view().is_leader);
    let work = node.cluster.transfer_all_leaderships();
    if leads { announced(node, work).await } else { work.await }
}

/// The first step of a clean shutdown: waits for `shutdown-drain`, and up to `moving-notice` for the clients
/// that were sent MOVING.
pub(crate) async fn drain_clients(node: &Node) {
    node.maintenance.is_stopping.set(true);
    let drain = node.config.shutdown_drain();
    if !send_due_notices(node) {
        return node.cluster.drain(drain).await;
    }
    let have_left = async {
        clock::sleep(drain).await;
        while send_due_notices(node) {
            clock::sleep(SHORT_PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        () = node.cluster.drain(drain.max(node.config.moving_notice())) => {}
        () = have_left => {}
    }
}

/// Sends the notifications that are due. Called at least once per second. Returns whether clients that should
/// move are still connected.
pub(crate) fn send_due_notices(node: &Node) -> bool {
    let (state, me, seconds) =
        (&node.maintenance, node.cluster.node_id(), node.config.moving_notice().as_secs());
    notify_failover(node, state.failover.get());
    if seconds == 0 || !(state.is_stopping.get() || node.cluster.is_drained(me)) {
        state.moving.set(0);
        return false;
    }
    if state.moving.get() == 0 {
        state.moving.set(node.now_ms());
    }
    let Some(addresses) = successor(node) else { return false };
    let (moving, mut any) = (state.moving.get(), false);
    // After MOVING, node-redis silently loses subscriptions and watches. It handles both after a broken
    // connection.
    for c in listeners(node).filter(|c| c.subscriptions.borrow().is_empty()) {
        let (notices, address) =
            (c.modes.notices.get(), addresses[usize::from(c.peer.is_tls.get())].as_deref());
        if notices.wants_address && address.is_none() {
            continue;
        }
        any = true;
        if notices.moving != moving && c.watched.get() == 0 && c.queued.get().is_none() {
            c.modes.notices.set(Notices { moving, ..notices });
            push(&c, "MOVING", &[moving, seconds], Some(address.filter(|_| notices.wants_address)));
        }
    }
    any
}

/// The plain and TLS addresses for MOVING: the next serving member, in this region and zone if possible. All
/// clients get the same one, because a connection pool moves as a whole.
fn successor(node: &Node) -> Option<[Option<String>; 2]> {
    let (liveness, me) = (node.cluster.liveness(), node.cluster.node_id());
    let own = &liveness.members.get(&me)?.member;
    let others = liveness.members.values().filter(|seen| seen.id != me && seen.member.role != Role::Witness);
    let next =
        others.filter(|seen| seen.is_up() && !node.cluster.is_drained(seen.id)).min_by_key(|seen| {
            (seen.member.region != own.region, seen.member.zone != own.zone, seen.id < me, seen.id)
        })?;
    Some([Some(next.member.addr.clone()), tls_address_of(node, next.id)])
}

fn listeners(node: &Node) -> impl Iterator<Item = Rc<Connection>> {
    node.clients().into_iter().filter(|c| c.modes.notices.get().is_on && c.protocol.get() == Protocol::Resp3)
}

/// Sends a push. Only MOVING has an `address`, which may be null.
fn push(c: &Connection, what: &str, numbers: &[u64], address: Option<Option<&str>>) {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, Protocol::Resp3);
    reply.push(1 + numbers.len() + usize::from(address.is_some()));
    reply.bulk(what.as_bytes());
    numbers.iter().for_each(|number| reply.int(number.cast_signed()));
    match address {
        Some(Some(address)) => reply.bulk(address.as_bytes()),
        Some(None) => reply.null(),
        None => {}
    }
    c.push(&bytes);
}
