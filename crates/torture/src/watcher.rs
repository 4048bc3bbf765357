//! Polls every node for its leader, digests and memory use (`one-leader`, `equal-digests`, `bounded`).
#![allow(clippy::disallowed_methods, reason = "the watcher sleeps between polls")]

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use quorate_checkers::{Leaders, Promise, Violation};
use quorate_client::{Client, admin};

use quorate_local::proxy::machine_id;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of digests kept per shard. It exceeds the number of entries by which two responsive nodes can
/// differ.
const DIGESTS_MAX: usize = 20_000;

/// Memory use is sampled once in this many polls.
const MEMORY_EVERY: u32 = 10;

/// Collects the observations of one polling thread per node.
#[derive(Debug, Default)]
pub(crate) struct Watcher {
    seen: Mutex<WatcherState>,
    stop: AtomicBool,
}

#[derive(Debug, Default)]
struct WatcherState {
    leaders: Leaders,
    /// The term and ID of the newest leader.
    newest: Option<(u64, u64)>,
    /// By shard and log index: the digest, and the node that reported it.
    digests: BTreeMap<u32, BTreeMap<u64, (String, u64)>>,
    compared: u64,
    memory: MemoryPeak,
    violations: Vec<Violation>,
}

/// The observed memory use of the nodes, in bytes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryPeak {
    /// The highest resident memory of any node. `node` is that node.
    pub(crate) peak: u64,
    pub(crate) node: u64,
    /// The queue memory limit that this node reports.
    pub(crate) queue_limit: u64,
    pub(crate) samples: u64,
}

/// The summary of all observations.
#[derive(Debug)]
pub(crate) struct Observations {
    pub(crate) terms: usize,
    /// The number of digest comparisons between two nodes at the same index.
    pub(crate) compared: u64,
    pub(crate) memory: MemoryPeak,
    pub(crate) violations: Vec<Violation>,
}

impl Watcher {
    /// Polls one node until [`Self::stop`] is called.
    pub(crate) fn watch(&self, id: u64, addr: &str, shards: u32) {
        let mut client = None;
        let mut looks = 0;
        while !self.stop.load(Ordering::Relaxed) {
            client = client
                .or_else(|| Client::connect(addr, None, REPLY_TIMEOUT).ok())
                .and_then(|client| self.poll(id, client, shards))
                .and_then(|client| {
                    if looks % MEMORY_EVERY == 0 { self.sample_memory(id, client) } else { Some(client) }
                });
            looks += 1;
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Polls the leader and the digests once. Returns the connection if that succeeded.
    fn poll(&self, id: u64, mut client: Client, shards: u32) -> Option<Client> {
        let view = admin::node_view(&mut client).ok()?;
        // A replaced node has a new member ID.
        if view.leader.map(machine_id) == Some(id) {
            self.claim(view.term, id);
        }
        if shards == 1 {
            let digest = admin::digest(&mut client).ok()?;
            self.compare(0, digest.index, digest.hex, id);
            return Some(client);
        }
        // Compare each log separately: during writes, equal sums of indexes do not imply equal states.
        let logs = |client: &mut Client| {
            BTreeMap::from_iter(admin::shards(client).iter().map(|row| (row.log as u32, row.shard as u32)))
        };
        let before = logs(&mut client);
        let digests: Option<Vec<_>> =
            before.values().map(|shard| admin::shard_digest(&mut client, *shard).ok()).collect();
        // A shard may have moved to another log meanwhile.
        let is_steady = logs(&mut client) == before;
        for (log, digest) in before.keys().zip(digests?).filter(|_| is_steady) {
            self.compare(*log, digest.index, digest.hex, id);
        }
        Some(client)
    }

    /// Samples the memory use of a node.
    fn sample_memory(&self, id: u64, mut client: Client) -> Option<Client> {
        let reply = client.expect(&["INFO", "memory"]).ok()?;
        let (resident, queue_limit) = memory(reply.as_str()?)?;
        let mut seen = self.seen.lock().expect("not poisoned");
        let memory = &mut seen.memory;
        memory.samples += 1;
        if resident > memory.peak {
            (memory.peak, memory.node, memory.queue_limit) = (resident, id, queue_limit);
        }
        Some(client)
    }

    fn claim(&self, term: u64, id: u64) {
        let mut seen = self.seen.lock().expect("not poisoned");
        seen.newest = seen.newest.max(Some((term, id)));
        if let Err(violation) = seen.leaders.claim(term, id) {
            seen.violations.push(violation);
        }
    }

    fn compare(&self, shard: u32, index: u64, digest: String, id: u64) {
        let mut seen = self.seen.lock().expect("not poisoned");
        let digests = seen.digests.entry(shard).or_default();
        match digests.get(&index).cloned() {
            Some((other, node)) if other != digest => seen.violations.push(Violation::new(
                Promise::EqualDigests,
                format!(
                    "at entry {index} of shard {shard}, node {node} has the digest {other}, but node \
                         {id} has {digest}"
                ),
            )),
            Some((_, node)) => seen.compared += u64::from(node != id),
            None => {
                digests.insert(index, (digest, id));
                if digests.len() > DIGESTS_MAX {
                    digests.pop_first();
                }
            }
        }
    }

    /// The most recently observed leader.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.seen.lock().expect("not poisoned").newest.map(|(_, id)| id)
    }

    /// Stops all polling threads.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns the observations so far. Each violation is returned only once.
    pub(crate) fn observations(&self) -> Observations {
        let mut seen = self.seen.lock().expect("not poisoned");
        Observations {
            terms: seen.leaders.terms(),
            compared: seen.compared,
            memory: seen.memory,
            violations: std::mem::take(&mut seen.violations),
        }
    }
}

/// Parses the resident memory and the queue memory limit from a reply to INFO.
fn memory(info: &str) -> Option<(u64, u64)> {
    let field = |name: &str| {
        info.lines().find_map(|line| line.trim_end().strip_prefix(name)?.strip_prefix(':')?.parse().ok())
    };
    Some((field("used_memory_rss")?, field("quorate_queue_limit")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_read_from_info() {
        let info = "# Memory\r\nused_memory:1\r\nused_memory_rss:42\r\nquorate_queue_limit:7\r\n";
        assert_eq!(memory(info), Some((42, 7)));
        assert_eq!(memory("used_memory_rss:42\r\n"), None);
    }

    #[test]
    fn two_leaders_and_two_states_are_noticed() {
        let watcher = Watcher::default();
        for (term, id) in [(1, 1), (3, 2), (2, 1), (3, 2)] {
            watcher.claim(term, id);
        }
        assert_eq!(watcher.leader(), Some(2));
        for (index, digest, id) in [(5, "aa", 1), (5, "aa", 2), (6, "bb", 1)] {
            watcher.compare(0, index, digest.into(), id);
        }
        watcher.compare(1, 5, "dd".into(), 2);
        let observations = watcher.observations();
        assert_eq!((observations.terms, observations.compared, observations.violations.len()), (3, 1, 0));
        watcher.claim(3, 1);
        watcher.compare(0, 6, "cc".into(), 3);
        let promises: Vec<Promise> = watcher.observations().violations.iter().map(|v| v.promise).collect();
        assert_eq!(promises, [Promise::OneLeader, Promise::EqualDigests]);
    }
}
