//! Reduces lock contention: transactions of one node that name the same keys run one at a time, in arrival
//! order.
//!
//! The locks in the shards would serialize them too, but each conflict there costs log entries.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::Instant;
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use crate::request::Keys;

/// The longest wait in a queue that does not advance. The transaction ahead may be waiting for a shard that
/// this one does not need.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Closed when a transaction leaves the queue.
type Finished = Rc<Semaphore>;

/// The queue of one key. Only its tail is stored: each transaction waits for its predecessor.
struct KeyQueue {
    last: Finished,
    /// When a transaction last left the queue.
    advanced_at: Instant,
}

/// The queues of all keys, by key hash.
#[derive(Default)]
pub(crate) struct LockQueue {
    queues: RefCell<BTreeMap<u64, KeyQueue>>,
}

/// A transaction's position in the queues of its keys. Dropping it lets the successors proceed.
pub(crate) struct Ticket<'a> {
    lock_queue: &'a LockQueue,
    hashes: Vec<u64>,
    finished: Finished,
}

impl LockQueue {
    /// Makes a ticket the tail of all its queues, and returns the former tails by key hash. It joins them
    /// without yielding, so two transactions have the same order in all queues and cannot wait for each
    /// other.
    fn join(&self, ticket: &Ticket<'_>, now: Instant) -> Vec<(u64, Finished)> {
        let mut queues = self.queues.borrow_mut();
        let mut predecessors = Vec::new();
        for hash in &ticket.hashes {
            let new_queue = || KeyQueue { last: ticket.finished.clone(), advanced_at: now };
            let queue = queues.entry(*hash).or_insert_with(new_queue);
            if !Rc::ptr_eq(&queue.last, &ticket.finished) {
                debug_assert!(!queue.last.is_closed(), "a queue is removed when its tail leaves");
                predecessors.push((*hash, std::mem::replace(&mut queue.last, ticket.finished.clone())));
            }
        }
        predecessors
    }

    /// Joins the queues of `keys` and waits for all predecessors, for at most `limit`.
    pub(crate) async fn wait_for_keys(&self, keys: &Keys, limit: Duration) -> Ticket<'_> {
        let ticket = Ticket {
            lock_queue: self,
            hashes: keys.iter().map(|key| xxh3_64(key)).collect(),
            finished: Rc::new(Semaphore::new(0)),
        };
        let began = Instant::now();

        // The queues only save log entries. A transaction that leaves early still needs its locks.
        for (hash, predecessor) in self.join(&ticket, began) {
            while !predecessor.is_closed() {
                let advanced_at = self.queues.borrow().get(&hash).map_or(began, |queue| queue.advanced_at);
                let stalled_at = began.max(advanced_at) + STALL_TIMEOUT;
                let until = stalled_at.min(began + limit);
                let now = Instant::now();
                if until <= now {
                    return ticket;
                }
                let _closed_or_late = quorate_env::timeout(until - now, predecessor.acquire()).await;
            }
        }
        ticket
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.finished.close();

        let mut queues = self.lock_queue.queues.borrow_mut();
        let now = Instant::now();
        for hash in &self.hashes {
            if let Entry::Occupied(mut queue) = queues.entry(*hash) {
                queue.get_mut().advanced_at = now;
                if Rc::ptr_eq(&queue.get().last, &self.finished) {
                    queue.remove();
                }
            }
        }
    }
}
