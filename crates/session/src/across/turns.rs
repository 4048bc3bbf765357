//! Transactions of one node that name the same keys go one after the other, in the order in which they came. The shards would see to
//! that, too, but each refusal costs entries in their logs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use super::work::Keys;

/// Nobody waits for longer: who is before it may wait for a shard that it does not need itself.
const PATIENCE: Duration = Duration::from_secs(1);

/// Closed when a turn is over.
type Over = Rc<Semaphore>;

/// By hash of a key, who came last.
#[derive(Default)]
pub(super) struct Turns(RefCell<BTreeMap<u64, Over>>);

/// It is over when it is dropped.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    hashes: Vec<u64>,
    over: Over,
}

impl Turns {
    /// Waits for all that came before.
    pub(super) async fn take(&self, keys: &Keys) -> Turn<'_> {
        let turn = Turn {
            turns: self,
            hashes: keys.iter().map(|key| xxh3_64(key)).collect(),
            over: Rc::new(Semaphore::new(0)),
        };
        let before =
            turn.hashes.iter().filter_map(|hash| self.0.borrow_mut().insert(*hash, turn.over.clone()));
        let before: Vec<Over> = before.collect();
        if !before.is_empty() {
            let all_over = async {
                for over in before {
                    let _closed = over.acquire().await;
                }
            };
            let _late = quorate_env::timeout(PATIENCE, all_over).await;
        }
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.over.close();
        let mut last = self.turns.0.borrow_mut();
        for hash in &self.hashes {
            if let Entry::Occupied(place) = last.entry(*hash)
                && Rc::ptr_eq(place.get(), &self.over)
            {
                place.remove();
            }
        }
    }
}
