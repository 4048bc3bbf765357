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

/// The clients blocked on one key, by their number, which is their arrival order. It is never empty.
type WaitQueue = BTreeMap<u64, Waiter>;

/// A client in the queue of one key.
struct Waiter {
    wakeup: Rc<Wakeup>,
    /// The key's mark at the client's last unsuccessful try.
    tried_at: ReadyMark,
}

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
fn consumes((_, _, kind): &WaitKey) -> bool {
    matches!(kind, BlockedOn::List | BlockedOn::SortedSet)
}

/// The current mark of a key, or the last polled one if this node does not host its shard.
fn mark(node: &Gateway, wait_key @ (db, key, kind): &WaitKey) -> ReadyMark {
    let shard = node.shards.with_key(key);
    if shard.is_non_hosting() {
        return node.txn_state.blocked_clients.remote_marks.borrow().get(wait_key).copied().flatten();
    }
    shard.with_keyspace(|k| k.may_serve(*db, key, *kind))
}

/// Polls the shards that this node does not host, each in its own task so that none delays another.
fn poll_remote_shards(node: &Rc<Gateway>) {
    let blocked_clients = &node.txn_state.blocked_clients;
    let queues = blocked_clients.queues.borrow();
    blocked_clients.remote_marks.borrow_mut().retain(|wait_key, _| queues.contains_key(wait_key));

    let mut by_shard = BTreeMap::<usize, Vec<WaitKey>>::new();
    for wait_key @ (_, key, _) in queues.keys() {
        if node.shards.with_key(key).is_non_hosting() {
            by_shard.entry(node.shards.of(key)).or_default().push(wait_key.clone());
        }
    }

    for (shard, wait_keys) in by_shard {
        let is_idle = blocked_clients.polling.borrow_mut().insert(shard);
        if is_idle {
            spawn_local(poll_shard(node.clone(), shard, wait_keys));
        }
    }
}

/// Fetches the marks of some sorted keys from the leader of their shard.
async fn poll_shard(node: Rc<Gateway>, shard: usize, wait_keys: Vec<WaitKey>) {
    let blocked_clients = &node.txn_state.blocked_clients;
    let replica = &node.shards.opened()[shard];
    let index_before = replica.with_keyspace(|k| k.index());
    let marks = replica.may_serve(wait_keys.clone()).await.unwrap_or_default();
    // A client that has blocked without locks may have missed a write from before this poll (R38).
    let is_left_out = |wait_key: &WaitKey| {
        node.shards.of(&wait_key.1) == shard && wait_keys.binary_search(wait_key).is_err()
    };
    let has_new_keys = blocked_clients.queues.borrow().keys().any(is_left_out);
    blocked_clients.remote_marks.borrow_mut().extend(wait_keys.into_iter().zip(marks));
    blocked_clients.polling.borrow_mut().remove(&shard);

    // A change during the poll has started no other poll, and the marks may not include it.
    if has_new_keys || index_before != replica.with_keyspace(|k| k.index()) {
        blocked_clients.schedule_scan();
    }
    blocked_clients.changed.notify_one();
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
        for (wait_key, queue) in &*blocked_clients.queues.borrow() {
            scanned += wake_queue(queue, mark(&node, wait_key), consumes(wait_key));
        }
        clock::sleep(PAUSE_PER_KEY * scanned).await;
    }
}

/// Wakes the clients of one key, whose mark is `current`. Returns the number of clients that it has checked.
fn wake_queue(queue: &WaitQueue, current: ReadyMark, consumes: bool) -> u32 {
    debug_assert!(!queue.is_empty(), "the last client of a queue removes it");
    let candidates = if consumes { 1 } else { usize::MAX };
    let mut checked = 0;
    for waiter in queue.values().take(candidates) {
        checked += 1;
        // A client that consumes nothing would find what it found before, unless the key has changed.
        let is_worth_a_try = current.is_some() && (consumes || current != waiter.tried_at);
        if is_worth_a_try {
            let was_awake = waiter.wakeup.is_awake.replace(true);
            if !was_awake {
                waiter.wakeup.notify.notify_one();
            }
        }
    }
    checked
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
        let waits_for_time =
            matches!(waits.kind, BlockedOn::Lock | BlockedOn::Fill | BlockedOn::Job | BlockedOn::Outcome);

        client.set_blocked_across_shards(true);
        Self {
            number: next.replace(next.get() + 1),
            wakeup: Rc::default(),
            wait_keys: waits.keys.iter().map(|key| (db, key.clone(), waits.kind)).collect(),
            until: client.deadline(waits.timeout_ms),
            needs_polling: claims || waits_for_time,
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
    /// before it. A pop needs none, because any element wakes it.
    pub(crate) fn enqueue(&self, marks_before: Option<&[ReadyMark]>) {
        let blocked_clients = &self.node.txn_state.blocked_clients;
        for (at, wait_key @ (_, key, _)) in self.wait_keys.iter().enumerate() {
            // The try has found nothing, so an older mark would only wake the client again.
            if consumes(wait_key) {
                blocked_clients.remote_marks.borrow_mut().remove(wait_key);
            }
            let is_remote = self.node.shards.with_key(key).is_non_hosting();
            let tried_at = match marks_before {
                Some(marks) if is_remote => marks.get(at).copied().flatten(),
                _ => mark(&self.node, wait_key),
            };

            let waiter = Waiter { wakeup: self.wakeup.clone(), tried_at };
            let mut queues = blocked_clients.queues.borrow_mut();
            queues.entry(wait_key.clone()).or_default().insert(self.number, waiter);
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

    /// When the command's timeout expires, if it has one.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.until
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
            let Some(queue) = queues.get_mut(wait_key) else { continue };
            let was_queued = queue.remove(&self.number).is_some();
            if was_queued && queue.is_empty() {
                queues.remove(wait_key);
            }
        }

        // The next client in a queue may be servable without a further write.
        blocked_clients.schedule_scan();
    }
}
