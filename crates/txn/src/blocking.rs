//! Blocking commands (BLPOP, XREAD BLOCK, ...) whose keys are in several shards.
//!
//! No shard knows of these blocked clients. The gateway node checks its own replicas after entries are
//! applied, and wakes the clients to try again. Clients that would pop an element from a key try one at a
//! time, in arrival order.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{BlockedCommand, BlockedOn, UnblockReason};
use quorate_replica::Client;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use crate::gateway::Gateway;

/// Pause after a scan of all keys, per key scanned. It limits scanning to 2 % of the time.
const PAUSE_PER_KEY: Duration = Duration::from_micros(10);
/// Retry interval of a client that may become servable through the passage of time alone.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A database, a key, and what the key must contain to serve the client.
type WaitKey = (usize, Vec<u8>, BlockedOn);

/// The result of [`may_serve`](quorate_keyspace::Keyspace::may_serve): `Some` if the key is worth a try, with
/// a number that changes with the key.
pub(crate) type ReadyMark = Option<u64>;

/// The clients blocked on one key, in arrival order, each with the key's mark at its last unsuccessful try.
type WaitQueue = BTreeMap<u64, (Rc<Wakeup>, ReadyMark)>;

/// All clients of this node that are blocked on keys of several shards.
#[derive(Default)]
pub(crate) struct BlockedClients {
    queues: RefCell<BTreeMap<WaitKey, WaitQueue>>,
    /// The last known marks of keys in shards that this node does not host.
    remote_marks: RefCell<BTreeMap<WaitKey, ReadyMark>>,
    /// The non-hosted shards that have a poll in flight.
    polling: RefCell<BTreeSet<usize>>,
    /// Whether they have been polled since the last change.
    is_polled: Cell<bool>,
    next: Cell<u64>,
    changed: Notify,
}

#[derive(Default)]
struct Wakeup {
    /// The client has been woken and has not finished its try.
    is_awake: Cell<bool>,
    notify: Notify,
}

impl BlockedClients {
    /// Schedules a scan, because a key may have changed.
    pub(crate) fn schedule_scan(&self) {
        if !self.queues.borrow().is_empty() {
            self.is_polled.set(false);
            self.changed.notify_one();
        }
    }
}

/// Whether a client blocked on this key pops an element. If so, only the head of the queue tries.
fn consumes(wait_key: &WaitKey) -> bool {
    matches!(wait_key.2, BlockedOn::List | BlockedOn::SortedSet)
}

fn mark(node: &Gateway, wait_key @ (db, key, kind): &WaitKey) -> ReadyMark {
    match node.shards.with_key(key) {
        shard if shard.is_non_hosting() => {
            *node.txn_state.blocked_clients.remote_marks.borrow().get(wait_key)?
        }
        shard => shard.with_keyspace(|k| k.may_serve(*db, key, *kind)),
    }
}

/// Polls the shards that this node does not host, each in its own task so that none delays another.
fn poll_remote_shards(node: &Rc<Gateway>) {
    let (blocked_clients, mut wait_keys) =
        (&node.txn_state.blocked_clients, BTreeMap::<usize, Vec<WaitKey>>::new());
    let queues = blocked_clients.queues.borrow();
    blocked_clients.remote_marks.borrow_mut().retain(|wait_key, _| queues.contains_key(wait_key));
    for wait_key in queues.keys().filter(|(_, key, _)| node.shards.with_key(key).is_non_hosting()) {
        wait_keys.entry(node.shards.of(&wait_key.1)).or_default().push(wait_key.clone());
    }
    for (shard, wait_keys) in
        wait_keys.into_iter().filter(|(shard, _)| blocked_clients.polling.borrow_mut().insert(*shard))
    {
        let node = node.clone();
        spawn_local(async move {
            let blocked_clients = &node.txn_state.blocked_clients;
            let replica = &node.shards.opened()[shard];
            let index = replica.with_keyspace(|k| k.index());
            let marks = replica.may_serve(wait_keys.clone()).await.unwrap_or_default();
            blocked_clients.remote_marks.borrow_mut().extend(wait_keys.into_iter().zip(marks));
            blocked_clients.polling.borrow_mut().remove(&shard);
            if index != replica.with_keyspace(|k| k.index()) {
                blocked_clients.schedule_scan();
            }
            blocked_clients.changed.notify_one();
        });
    }
}

/// Background task: wakes the clients whose keys are worth a try.
pub(crate) async fn wake_blocked_clients(node: Rc<Gateway>) {
    let blocked_clients = &node.txn_state.blocked_clients;
    loop {
        blocked_clients.changed.notified().await;
        if !blocked_clients.is_polled.replace(true) {
            poll_remote_shards(&node);
        }
        let mut scanned = 0;
        for (wait_key, line) in &*blocked_clients.queues.borrow() {
            let (now, consumes) = (mark(&node, wait_key), consumes(wait_key));
            for (wakeup, before) in line.values().take(if consumes { 1 } else { usize::MAX }) {
                scanned += 1;
                if now.is_some() && (consumes || now != *before) && !wakeup.is_awake.replace(true) {
                    wakeup.notify.notify_one();
                }
            }
        }
        clock::sleep(PAUSE_PER_KEY * scanned).await;
    }
}

/// One blocked command. It keeps its position in the wait queues until it is dropped.
pub(crate) struct BlockedClient {
    node: Rc<Gateway>,
    client: Rc<dyn Client>,
    number: u64,
    wakeup: Rc<Wakeup>,
    wait_keys: Vec<WaitKey>,
    until: Option<Instant>,
    /// The command may become servable without a write, for example when a lock or a claim expires.
    needs_polling: bool,
}

impl BlockedClient {
    pub(crate) fn new(node: Rc<Gateway>, client: Rc<dyn Client>, db: usize, waits: &BlockedCommand) -> Self {
        let next = &node.txn_state.blocked_clients.next;
        let claims = waits.line.iter().any(|word| word.eq_ignore_ascii_case(b"claim"));
        client.set_blocked_across_shards(true);
        Self {
            number: next.replace(next.get() + 1),
            wakeup: Rc::default(),
            wait_keys: waits.keys.iter().map(|key| (db, key.clone(), waits.kind)).collect(),
            until: client.deadline(waits.timeout_ms),
            needs_polling: claims
                || matches!(
                    waits.kind,
                    BlockedOn::Lock | BlockedOn::Fill | BlockedOn::Job | BlockedOn::Outcome
                ),
            node,
            client,
        }
    }

    /// The last known mark of each key, in case that it is in a shard that this node does not host.
    pub(crate) fn remote_marks(&self) -> Vec<ReadyMark> {
        let marks = self.node.txn_state.blocked_clients.remote_marks.borrow();
        self.wait_keys.iter().map(|wait_key| marks.get(wait_key).copied().flatten()).collect()
    }

    /// Joins the wait queues after an unsuccessful try. The keys must still be locked or unchanged, so that
    /// no later write is missed (R38).
    ///
    /// Keys in non-hosted shards may change after a try without locks. Such a try passes their marks from
    /// before it.
    pub(crate) fn enqueue(&self, marks_before: Option<&[ReadyMark]>) {
        let blocked_clients = &self.node.txn_state.blocked_clients;
        for (at, wait_key) in self.wait_keys.iter().enumerate() {
            if consumes(wait_key) {
                blocked_clients.remote_marks.borrow_mut().remove(wait_key);
            }
            let seen = match marks_before.filter(|_| self.node.shards.with_key(&wait_key.1).is_non_hosting())
            {
                Some(marks) => marks.get(at).copied().flatten(),
                None => mark(&self.node, wait_key),
            };
            let entry = (self.wakeup.clone(), seen);
            blocked_clients
                .queues
                .borrow_mut()
                .entry(wait_key.clone())
                .or_default()
                .insert(self.number, entry);
        }
        self.wakeup.is_awake.set(false);
        blocked_clients.schedule_scan();
    }

    /// Waits until the next try is due. `Some` is the reason to stop blocking instead.
    pub(crate) async fn wait(&self) -> Option<UnblockReason> {
        let retry = self.needs_polling.then(|| Instant::now() + RETRY_INTERVAL);
        let alarm = self.until.into_iter().chain(retry).min();
        tokio::select! {
            biased;
            release = self.client.unblock_requested() => return Some(release),
            () = clock::sleep_until(alarm.unwrap_or_else(Instant::now)), if alarm.is_some() => {}
            () = self.wakeup.notify.notified() => {}
        }
        self.has_timed_out().then_some(UnblockReason::Timeout)
    }

    /// Whether the clients queued behind this one stay asleep until its try has finished.
    pub(crate) fn consumes(&self) -> bool {
        self.wait_keys.iter().any(consumes)
    }

    /// Backs off because the keys are locked. `Some` is the reason to stop blocking.
    pub(crate) async fn back_off(&self) -> Option<UnblockReason> {
        quorate_env::timeout(RETRY_INTERVAL, self.client.unblock_requested()).await.ok()
    }

    /// Whether the command's timeout has expired.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() >= until)
    }
}

impl Drop for BlockedClient {
    fn drop(&mut self) {
        self.client.set_blocked_across_shards(false);
        let blocked_clients = &self.node.txn_state.blocked_clients;
        for wait_key in &self.wait_keys {
            let mut queues = blocked_clients.queues.borrow_mut();
            if queues
                .get_mut(wait_key)
                .is_some_and(|line| line.remove(&self.number).is_some() && line.is_empty())
            {
                queues.remove(wait_key);
            }
        }
        blocked_clients.schedule_scan();
    }
}
