//! CLIENT MAINT_NOTIFICATIONS: clients that ask for it hear of what is planned before it happens.
//!
//! | push | when | what libraries do |
//! |---|---|---|
//! | `FAILING_OVER n seconds`, `FAILED_OVER n` | around a hand-over of leadership, on every node | wait longer for replies |
//! | `MOVING n seconds address` | their node is drained or about to stop | connect to that address |

use std::cell::{Cell, OnceCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use quorate_env::{clock, timeout};
use quorate_keyspace::{CommandError, Reply};
use quorate_replica::{Admin, OnDirectory, Outcome, Role};
use quorate_resp::{Protocol, parse_integer};

use crate::call::Call;
use crate::commands::Cx;
use crate::connection::Connection;
use crate::founding::secured_address;
use crate::node::Node;

/// The setting that says that some client has asked, ever. Without it a hand-over takes no entries of the log.
const WANTED: &str = "maintenance.wanted";
/// The setting that says until when a hand-over is under way at most, in milliseconds since 1970: whoever has announced it may die.
const FAILING_OVER: &str = "maintenance.failover";
const FAILOVER_SECONDS: u64 = 20;
/// A hand-over does not wait longer for its announcement: it may be what mends the cluster.
const ANNOUNCE_LIMIT: Duration = Duration::from_millis(500);
/// Time for followers to hear of a commit; and between looks at who has left.
const MOMENT: Duration = Duration::from_millis(20);

/// What a connection has asked for, and was told.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Notices {
    is_on: bool,
    /// Otherwise it connects anew to the address that it knows, that of a load balancer.
    wants_address: bool,
    knows_of_failover: bool,
    /// The number of the last MOVING.
    moving: u64,
}

/// What is under way, as one node knows it.
#[derive(Debug, Default)]
pub(crate) struct Maintenance {
    has_listeners: Cell<bool>,

    /// See [`FAILING_OVER`]; it is the number of its pushes, too. 0: none is under way.
    failover: Cell<u64>,
    /// Since when this node sends clients away, which is the number of MOVING: pools pass over one that they have seen. 0: it does not.
    moving: Cell<u64>,
    is_stopping: Cell<bool>,
}

/// `CLIENT MAINT_NOTIFICATIONS ON | OFF [moving-endpoint-type type]`
pub(crate) fn command(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result<(), CommandError> {
    const NO_PUSHES: CommandError =
        CommandError::fixed("ERR maintenance notifications need RESP3: send HELLO 3 first");
    const NO_TYPE: CommandError = CommandError::fixed(
        "ERR moving-endpoint-type is internal-ip, internal-fqdn, external-ip, external-fqdn or none",
    );
    let is = |at: usize, word: &str| args[at].eq_ignore_ascii_case(word.as_bytes());
    let (is_on, has_type) = (is(2, "on"), args.len() == 5 && is(3, "moving-endpoint-type"));
    if !(is_on || is(2, "off")) || !(has_type || args.len() == 3) {
        return Err(CommandError::SYNTAX);
    }
    if has_type
        && !["internal-ip", "internal-fqdn", "external-ip", "external-fqdn", "none"]
            .iter()
            .any(|kind| is(4, kind))
    {
        return Err(NO_TYPE);
    }
    if is_on && cx.connection.protocol.get() != Protocol::Resp3 {
        return Err(NO_PUSHES);
    }
    let (state, wants_address) = (&cx.node.maintenance, !(has_type && is(4, "none")));
    // Whom a balancer has just sent here, it would send here again.
    let moving = if wants_address { 0 } else { state.moving.get() };
    cx.connection.notices.update(|old| Notices { is_on, wants_address, moving, ..old });
    if is_on && !state.has_listeners.replace(true) {
        tokio::task::spawn_local(make_wanted(cx.node.clone()));
    }
    reply.ok();
    Ok(())
}

fn is_wanted(node: &Node) -> bool {
    node.replica.with_keyspace(|k| k.directory().contains_key(WANTED))
}

async fn make_wanted(node: Rc<Node>) {
    let line: [&[u8]; 3] = [b"\0directory.set", WANTED.as_bytes(), b""];
    while !node.is_witness
        && !is_wanted(&node)
        && Call::write(&node.replica, 0, &line).answer().await.is_err()
    {
        clock::sleep(Duration::from_secs(1)).await;
    }
}

/// Follows the settings behind `first`.
pub(crate) fn follow(first: OnDirectory, node: Rc<OnceCell<Weak<Node>>>) -> OnDirectory {
    Rc::new(move |directory| {
        first(directory);

        if let Some(node) = node.get().and_then(Weak::upgrade) {
            let until_ms = directory.get(FAILING_OVER).and_then(|text| parse_integer(text));
            tell_failover(&node, until_ms.map_or(0, i64::unsigned_abs));
        }
    })
}

/// Tells the beginning or the end of a hand-over, if that is new. Libraries count them: they come in pairs.
fn tell_failover(node: &Node, until_ms: u64) {
    let number = if until_ms > 0 && until_ms > node.now_ms() { until_ms } else { 0 };
    let before = node.maintenance.failover.replace(number);
    if before == number {
        return;
    }
    for c in listeners(node) {
        let begins = number > 0 && c.subscriptions.borrow().is_empty();
        match (c.notices.get().knows_of_failover, begins) {
            (false, true) => push(&c, "FAILING_OVER", &[number, FAILOVER_SECONDS], None),
            (true, false) => push(&c, "FAILED_OVER", &[before], None),
            _ => {}
        }
        c.notices.update(|old| Notices { knows_of_failover: begins, ..old });
    }
}

/// Does what hands leadership over, and has the clients of all nodes told before and after.
pub(crate) async fn announced<T>(node: &Node, work: impl Future<Output = T>) -> T {
    if !is_wanted(node) && !node.maintenance.has_listeners.get() {
        return work.await;
    }
    let write = |line: &[&[u8]]| timeout(ANNOUNCE_LIMIT, Call::write(&node.replica, 0, line).answer());
    let until_ms = (node.now_ms() + 1000 * FAILOVER_SECONDS).to_string();
    let _late = write(&[b"\0directory.set", FAILING_OVER.as_bytes(), until_ms.as_bytes()]).await;
    clock::sleep(MOMENT).await;
    let outcome = work.await;
    let _late = write(&[b"\0directory.remove", FAILING_OVER.as_bytes()]).await;
    outcome
}

/// What an operator asks of the cluster.
pub(crate) async fn admin(node: &Node, request: Admin) -> Outcome {
    let hands_over = matches!(request, Admin::Transfer(_));
    let work = node.cluster.admin(request);
    if hands_over { announced(node, work).await } else { work.await }
}

/// Before a clean stop: hands over what this node leads.
pub(crate) async fn step_aside(node: &Node) {
    let leads = node.cluster.groups().iter().any(|shard| shard.view().is_leader);
    let work = node.cluster.step_aside();
    if leads { announced(node, work).await } else { work.await }
}

/// Before that: waits for `shutdown-drain`, and up to `moving-notice` for those who were sent away.
pub(crate) async fn see_off(node: &Node) {
    node.maintenance.is_stopping.set(true);
    let drain = node.config.shutdown_drain();
    if !look(node) {
        return node.cluster.drain(drain).await;
    }
    let have_left = async {
        clock::sleep(drain).await;
        while look(node) {
            clock::sleep(MOMENT).await;
        }
    };
    tokio::select! {
        biased;
        () = node.cluster.drain(drain.max(node.config.moving_notice())) => {}
        () = have_left => {}
    }
}

/// Tells what is due; at least once a second. Whether clients are here that are to go elsewhere.
pub(crate) fn look(node: &Node) -> bool {
    let (state, me, seconds) =
        (&node.maintenance, node.cluster.node_id(), node.config.moving_notice().as_secs());
    tell_failover(node, state.failover.get());
    if seconds == 0 || !(state.is_stopping.get() || node.cluster.is_drained(me)) {
        state.moving.set(0);
        return false;
    }
    if state.moving.get() == 0 {
        state.moving.set(node.now_ms());
    }
    let Some(addresses) = successor(node) else { return false };
    let (moving, mut any) = (state.moving.get(), false);
    // node-redis takes neither subscriptions nor watches along, and does not say so. After a broken connection it does.
    for c in listeners(node).filter(|c| c.subscriptions.borrow().is_empty()) {
        let (notices, address) = (c.notices.get(), addresses[usize::from(c.is_secured.get())].as_deref());
        if notices.wants_address && address.is_none() {
            continue;
        }
        any = true;
        if notices.moving != moving && c.watched.get() == 0 && c.queued.get().is_none() {
            c.notices.set(Notices { moving, ..notices });
            push(&c, "MOVING", &[moving, seconds], Some(address.filter(|_| notices.wants_address)));
        }
    }
    any
}

/// Where clients go, without TLS and with it: the next member that serves, in this zone if there is one. The same for all, since a pool
/// moves as a whole.
fn successor(node: &Node) -> Option<[Option<String>; 2]> {
    let (census, me) = (node.cluster.census(), node.cluster.node_id());
    let zone = &census.members.get(&me)?.member.zone;
    let others = census.members.values().filter(|seen| seen.id != me && seen.member.role != Role::Witness);
    let next = others
        .filter(|seen| seen.is_up() && !node.cluster.is_drained(seen.id))
        .min_by_key(|seen| (seen.member.zone != *zone, seen.id < me, seen.id))?;
    Some([Some(next.member.addr.clone()), secured_address(node, next.id)])
}

fn listeners(node: &Node) -> impl Iterator<Item = Rc<Connection>> {
    node.clients().into_iter().filter(|c| c.notices.get().is_on && c.protocol.get() == Protocol::Resp3)
}

/// MOVING ends with an address or a null.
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
    c.feed(&bytes);
}
