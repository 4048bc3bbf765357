//! Transactions of one node that name the same keys go one after the other, in the order in which they came. The shards would see to
//! that, too, but each refusal costs entries in their logs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::Instant;
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use super::work::Keys;

/// Nobody waits for longer in a line that does not move: who is before it may wait for a shard that it does not need itself.
const PATIENCE: Duration = Duration::from_secs(1);

/// Closed when a turn is over.
type Over = Rc<Semaphore>;

/// Those who want a key.
struct Line {
    last: Over,
    /// When somebody last left it.
    moved: Instant,
}

/// By hash of a key.
#[derive(Default)]
pub(super) struct Turns(RefCell<BTreeMap<u64, Line>>);

/// It is over when it is dropped.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    hashes: Vec<u64>,
    over: Over,
}

impl Turns {
    /// Waits for all that came before, up to `limit`.
    pub(super) async fn take(&self, keys: &Keys, limit: Duration) -> Turn<'_> {
        let turn = Turn {
            turns: self,
            hashes: keys.iter().map(|key| xxh3_64(key)).collect(),
            over: Rc::new(Semaphore::new(0)),
        };
        let (began, mut before) = (Instant::now(), Vec::new());
        for hash in &turn.hashes {
            let mut lines = self.0.borrow_mut();
            let new = || Line { last: turn.over.clone(), moved: began };
            let line = lines.entry(*hash).or_insert_with(new);
            if !Rc::ptr_eq(&line.last, &turn.over) {
                before.push((*hash, std::mem::replace(&mut line.last, turn.over.clone())));
            }
        }
        for (hash, last) in before {
            while !last.is_closed() {
                let moved = self.0.borrow().get(&hash).map_or(began, |line| line.moved);
                let (until, now) = ((began.max(moved) + PATIENCE).min(began + limit), Instant::now());
                if until <= now {
                    return turn;
                }
                let _closed_or_late = quorate_env::timeout(until - now, last.acquire()).await;
            }
        }
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.over.close();
        let (mut lines, now) = (self.turns.0.borrow_mut(), Instant::now());
        for hash in &self.hashes {
            if let Entry::Occupied(mut line) = lines.entry(*hash) {
                line.get_mut().moved = now;
                if Rc::ptr_eq(&line.get().last, &self.over) {
                    line.remove();
                }
            }
        }
    }
}
