//! Enforces `maxmemory` on the leader (R12).
//!
//! Before it sends a batch, the leader compares its memory usage with the limit. Above the limit it picks
//! keys and evicts them with an entry that names them. If no key can be evicted, it sets `memory_short` in
//! the batch header, and every replica refuses the commands that may need memory. The memory of other nodes
//! plays no part.
//!
//! An active-active region evicts a key for all regions, so the session first asks the others whether they
//! use it (R172). While it asks or is cut off, memory may exceed the limit by a margin.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::{EvictionPolicy, Keyspace, Reply, ReplyFormat, Victim, VictimSelector};

use crate::client::Client;

/// The least time between two warnings while memory hovers at the limit.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// A node's memory usage and its eviction settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Memory {
    /// The bytes that count towards the limit.
    pub used: u64,
    /// The limit in bytes, or 0 for none.
    pub limit: u64,
    /// The number of keys sampled per evicted key.
    pub samples: usize,
    /// How much is evicted at a time, from 0 to 100.
    pub tenacity: u32,
    /// The number of evictable keys in other shards.
    pub elsewhere: u64,
    /// The memory that the host has left beyond its reserve, if that is known.
    pub free: Option<u64>,
    /// The host is so full that commands which may need memory must be refused.
    pub is_host_full: bool,
    /// No key may be evicted, whatever the policy, because the keys of a restore are being loaded.
    pub spares_keys: bool,
}

impl Memory {
    /// Bytes above the limit.
    #[must_use]
    pub fn over(&self) -> u64 {
        if self.limit == 0 { 0 } else { self.used.saturating_sub(self.limit) }
    }

    /// The maximum number of keys evicted at a time, in addition to those that offset new writes. Picking one
    /// takes about 1 µs.
    fn keys_max(&self) -> usize {
        match self.tenacity {
            n @ 0..=10 => 64 + 100 * n as usize,
            n @ 11..=99 => 1064 + 1000 * (n as usize - 10),
            _ => usize::MAX,
        }
    }
}

/// Returns the node's memory usage. Must be cheap.
pub type MemoryProbe = Rc<dyn Fn() -> Memory>;

/// Beyond this many bytes above the limit, reads wait for the first eviction.
const FAR_ABOVE_BYTES: u64 = 64 << 10;

/// The margin of an active-active region is a quarter of the limit, and at least this.
const MARGIN_BYTES_MIN: u64 = 16 << 20;

/// The number of keys per eviction command.
const KEYS_PER_COMMAND: usize = 16;

/// The memory of all keyspaces of a node that is not live data. No log evicts keys for the old values of
/// another.
pub type RetainedTotal = Rc<Cell<u64>>;

/// One owner's part of a [`RetainedTotal`].
#[derive(Debug)]
pub struct RetainedShare {
    total: RetainedTotal,
    own: Cell<u64>,
}

impl RetainedShare {
    pub(crate) fn new(total: RetainedTotal) -> Self {
        Self { total, own: Cell::new(0) }
    }

    /// Replaces this part of the total.
    pub fn set(&self, bytes: u64) {
        self.total.set(self.total.get() + bytes - self.own.replace(bytes));
    }
}

impl Drop for RetainedShare {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Picks keys to evict, and tracks the evictions in flight.
pub(crate) struct Evictor {
    chooser: VictimSelector,
    retained: RetainedShare,
    pending: Rc<PendingEvictions>,
    /// Whether memory was short at the last check.
    was_short: bool,
    /// Whether the server log last said that memory is short.
    is_reported_short: bool,
    /// When the server log said that memory is no longer short, unless it has said the opposite since.
    relief_reported_at: Option<Instant>,
    /// The keyspace's write count at the last check.
    seen_version: u64,
    /// The keys that the other regions must be asked about.
    candidates: Vec<Victim>,
    /// Their size, together with that of those for which the answer is outstanding.
    asked_bytes: u64,
    /// The candidates that no other region uses more than this one.
    approved: Vec<Victim>,
}

/// The evictions that are proposed but not applied yet.
#[derive(Default)]
struct PendingEvictions {
    /// The approximate number of bytes that they will free.
    bytes: Cell<u64>,
    /// Memory went far above the limit, and no eviction has completed since.
    is_first: Cell<bool>,
    /// The keys whose eviction command has completed.
    answered: RefCell<Vec<(usize, Vec<u8>)>>,
}

impl Evictor {
    /// Creates an evictor whose random choices follow from `seed`.
    pub(crate) fn new(seed: u64, total: RetainedTotal) -> Self {
        Self {
            chooser: VictimSelector::new(seed),
            retained: RetainedShare::new(total),
            pending: Rc::default(),
            was_short: false,
            is_reported_short: false,
            relief_reported_at: None,
            seen_version: 0,
            candidates: Vec::new(),
            asked_bytes: 0,
            approved: Vec::new(),
        }
    }

    /// Checks the leader's memory, and submits eviction commands to `write` as needed. Returns true if memory
    /// is short and no key can be evicted.
    pub(crate) fn check(
        &mut self,
        keyspace: &Keyspace,
        memory: &Memory,
        mut write: impl FnMut(Rc<dyn Client>, usize, &[&[u8]]) -> bool,
    ) -> bool {
        for (db, key) in self.pending.answered.take() {
            self.chooser.forget(db, &key);
        }

        let over = self.over(keyspace, memory);
        if !self.approved.is_empty() {
            let approved = std::mem::take(&mut self.approved);
            self.send_all(approved, &mut write);
        }

        let is_stuck = over > 0 && !self.make_room(keyspace, over, memory, &mut write);
        let is_short = is_stuck || memory.is_host_full;
        self.seen_version = keyspace.version();
        self.was_short = is_short;
        self.report(is_short, memory);
        is_short
    }

    /// Evicts this shard's share of `over` bytes. Returns false if no shard can evict anything.
    fn make_room(
        &mut self,
        keyspace: &Keyspace,
        over: u64,
        memory: &Memory,
        write: &mut impl FnMut(Rc<dyn Client>, usize, &[&[u8]]) -> bool,
    ) -> bool {
        if memory.spares_keys || keyspace.policy() == EvictionPolicy::NoEviction {
            return false;
        }

        let has_found = self.evict(keyspace, share(keyspace, over, memory), memory, write);
        has_found || memory.elsewhere > 0
    }

    /// Logs when commands begin or cease to be refused.
    #[inline]
    fn report(&mut self, is_short: bool, memory: &Memory) {
        if is_short == self.is_reported_short {
            return;
        }
        if self.relief_reported_at.is_some_and(|at| at.elapsed() < REPORT_INTERVAL) {
            return;
        }

        self.is_reported_short = is_short;
        self.relief_reported_at = (!is_short).then(Instant::now);
        match is_short {
            true if memory.is_host_full => tracing::warn!(
                used = memory.used,
                "the host has little memory left: refusing commands that may need more memory"
            ),
            true => tracing::warn!(
                used = memory.used,
                maxmemory = memory.limit,
                "memory is above maxmemory and no key can be evicted: refusing commands that may need \
                     more memory"
            ),
            false => tracing::info!("commands are no longer refused for lack of memory"),
        }
    }

    /// Whether the leader is far above its limit and has evicted nothing since. A read would now find keys
    /// that Redis would already have evicted.
    pub(crate) fn is_far_above(&self) -> bool {
        self.pending.is_first.get()
    }

    /// Takes the keys that wait for the other regions. Each must come back through [`Self::decide`].
    pub(crate) fn take_candidates(&mut self) -> Vec<Victim> {
        std::mem::take(&mut self.candidates)
    }

    /// Has the next check evict a candidate, or forgets it.
    pub(crate) fn decide(&mut self, candidate: Victim, evicts: bool) {
        self.asked_bytes -= candidate.bytes as u64;
        if evicts { self.approved.push(candidate) } else { self.chooser.forget(candidate.db, &candidate.key) }
    }

    /// Call while another node leads.
    pub(crate) fn on_not_leading(&self) {
        self.pending.is_first.set(false);
    }

    /// Whether memory is short, without searching for evictable keys.
    pub(crate) fn is_short(&self, keyspace: &Keyspace, memory: &Memory) -> bool {
        let cannot_evict =
            self.was_short || memory.spares_keys || keyspace.policy() == EvictionPolicy::NoEviction;
        (self.over(keyspace, memory) > 0 && cannot_evict) || memory.is_host_full
    }

    /// Tells the other logs what this keyspace retains.
    pub(crate) fn report_retained(&self, keyspace: &Keyspace) {
        self.retained.set(keyspace.retained().total() as u64);
    }

    /// The bytes above the limit that eviction can free.
    fn over(&self, keyspace: &Keyspace, memory: &Memory) -> u64 {
        self.report_retained(keyspace);
        memory.over().saturating_sub(self.retained.total.get())
    }

    /// Submits evictions. Returns false if there is nothing to evict.
    fn evict(
        &mut self,
        keyspace: &Keyspace,
        over: u64,
        memory: &Memory,
        write: &mut impl FnMut(Rc<dyn Client>, usize, &[&[u8]]) -> bool,
    ) -> bool {
        if keyspace.has_uncounted_garbage() {
            // The excess may consist of deleted values.
            return true;
        }

        let margin = (memory.limit / 4).max(MARGIN_BYTES_MIN);
        let is_within_margin = over <= margin;
        // A region that is cut off evicts only new keys, so those need room.
        let uses_margin =
            keyspace.regions().is_some_and(|regions| regions.is_partitioned() || regions.is_catching_up());
        let to_free = if uses_margin { over.saturating_sub(margin / 4 * 3) } else { over };

        let was_waiting = self.chooser.has_pending();
        let pending_before = self.pending.bytes.get();
        let mut victims = self.choose_victims(keyspace, to_free, memory);

        let mut has_found =
            was_waiting || !victims.is_empty() || (keyspace.has_txn_locks() && keyspace.evictable() > 0);
        if keyspace.asks_before_evicting() {
            self.asked_bytes += victims.iter().map(|victim| victim.bytes as u64).sum::<u64>();
            self.candidates.append(&mut victims);
            has_found &= self.asked_bytes == 0 || is_within_margin;
        }
        has_found |= uses_margin && is_within_margin;

        self.send_all(victims, write);
        if pending_before == 0 && to_free >= FAR_ABOVE_BYTES && self.pending.bytes.get() > 0 {
            self.pending.is_first.set(true);
        }
        has_found
    }

    /// Picks keys until they free `to_free` bytes, together with the keys that were picked earlier.
    fn choose_victims(&mut self, keyspace: &Keyspace, to_free: u64, memory: &Memory) -> Vec<Victim> {
        // A burst of small writes must not outrun eviction.
        let writes = keyspace.version().saturating_sub(self.seen_version);
        let keys_max = memory.keys_max().saturating_add(2 * writes as usize);

        let mut victims = Vec::new();
        let mut bytes = self.pending.bytes.get() + self.asked_bytes;
        while bytes < to_free && victims.len() < keys_max {
            let Some(victim) = self.chooser.choose(keyspace, memory.samples) else { break };
            bytes += victim.bytes as u64;
            victims.push(victim);
        }
        victims
    }

    /// Submits the commands that evict `victims`.
    fn send_all(
        &self,
        mut victims: Vec<Victim>,
        write: &mut impl FnMut(Rc<dyn Client>, usize, &[&[u8]]) -> bool,
    ) {
        victims.sort_by_key(|victim| victim.db);
        for of_database in victims.chunk_by(|a, b| a.db == b.db) {
            for of_command in of_database.chunks(KEYS_PER_COMMAND) {
                self.send(of_command, write);
            }
        }
    }

    /// Submits one command that evicts keys of one database.
    fn send(&self, victims: &[Victim], write: &mut impl FnMut(Rc<dyn Client>, usize, &[&[u8]]) -> bool) {
        debug_assert!(victims.iter().all(|victim| victim.db == victims[0].db), "a command has one database");
        let bytes = victims.iter().map(|victim| victim.bytes as u64).sum();
        let keys = victims.iter().map(|victim| (victim.db, victim.key.clone())).collect();
        let client =
            Rc::new(EvictionClient { pending: self.pending.clone(), bytes, keys: RefCell::new(keys) });
        self.pending.bytes.set(self.pending.bytes.get() + bytes);

        let mut line: Vec<&[u8]> = vec![b"\0evict"];
        line.extend(victims.iter().map(|victim| &victim.key[..]));
        if !write(client.clone(), victims[0].db, &line) {
            // The outbox is full. The keys may be picked again.
            client.end();
        }
    }
}

/// This shard's share of the bytes to free. The leaders of the other shards free the rest.
fn share(keyspace: &Keyspace, over: u64, memory: &Memory) -> u64 {
    let own = u128::from(keyspace.evictable().max(1));
    (u128::from(over) * own).div_ceil(own + u128::from(memory.elsewhere)) as u64
}

/// The internal client of one eviction command.
struct EvictionClient {
    pending: Rc<PendingEvictions>,
    bytes: u64,
    keys: RefCell<Vec<(usize, Vec<u8>)>>,
}

impl EvictionClient {
    /// Completes the eviction, whether or not it succeeded.
    fn end(&self) {
        self.pending.is_first.set(false);
        self.pending.bytes.set(self.pending.bytes.get() - self.bytes);
        self.pending.answered.borrow_mut().append(&mut self.keys.borrow_mut());
    }
}

impl Client for EvictionClient {
    fn reply_format(&self) -> Option<ReplyFormat> {
        Some(ReplyFormat::PLAIN)
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::discard());
    }

    fn done(&self, _index: u64) {
        self.end();
    }

    fn postpone(&self) {}
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::NoHost;
    use quorate_keyspace::batch::{BatchBuilder, Header, SEMANTICS};

    use super::*;

    /// Applies each command in its own entry.
    struct State {
        keyspace: Keyspace,
        index: u64,
    }

    impl State {
        fn new(policy: &str) -> Self {
            let mut this = Self { keyspace: Keyspace::new(16), index: 0 };
            this.run(0, &[b"\0directory.set", b"config.maxmemory-policy", policy.as_bytes()]);
            this
        }

        fn run(&mut self, db: usize, args: &[&[u8]]) {
            let mut batch = BatchBuilder::new();
            batch.command(db, args);
            self.index += 1;
            let header = Header {
                semantics: SEMANTICS,
                term: 1,
                gateway_node: 1,
                gateway_start: 1,
                gateway_seq: self.index,
                time_ms: 1000,
                ..Header::default()
            };
            self.keyspace.apply(self.index, 1, &batch.finish(&header), &mut NoHost);
        }
    }

    type Line = (Rc<dyn Client>, usize, Vec<Vec<u8>>);

    fn look(evictor: &mut Evictor, state: &State, over: u64) -> (bool, Vec<Line>) {
        let memory = Memory {
            elsewhere: 0,
            used: 1000 + over,
            limit: 1000,
            samples: 5,
            tenacity: 10,
            ..Memory::default()
        };
        let mut lines = Vec::new();
        let short = evictor.check(&state.keyspace, &memory, |client, db, args| {
            lines.push((client, db, args.iter().map(|arg| arg.to_vec()).collect()));
            true
        });
        (short, lines)
    }

    #[test]
    fn eviction_frees_the_excess_and_picks_no_key_twice() {
        let mut state = State::new("allkeys-lru");
        for n in 0..400 {
            state.run(n % 3, &[b"SET", format!("k{n}").as_bytes(), &[b'x'; 1000]]);
        }
        let mut evictor = Evictor::new(1, Rc::default());
        assert!(look(&mut evictor, &state, 0).1.is_empty());
        assert!(!evictor.is_far_above());
        let (short, lines) = look(&mut evictor, &state, 100_000);
        assert!(evictor.is_far_above());
        let keys: usize = lines.iter().map(|line| line.2.len() - 1).sum();
        assert!(!short && (80..=100).contains(&keys), "{keys}");
        assert!(lines.iter().all(|line| line.2.len() <= 1 + KEYS_PER_COMMAND));
        // These evictions are in flight, so no more are needed.
        assert!(look(&mut evictor, &state, 100_000).1.is_empty());
        let (_, more) = look(&mut evictor, &state, 150_000);
        let names = |lines: &[Line]| -> std::collections::BTreeSet<(usize, Vec<u8>)> {
            lines.iter().flat_map(|line| line.2[1..].iter().map(|key| (line.1, key.clone()))).collect()
        };
        assert!(!more.is_empty() && names(&more).is_disjoint(&names(&lines)));
        for (client, db, line) in lines.iter().chain(&more) {
            state.run(*db, &line.iter().map(Vec::as_slice).collect::<Vec<_>>());
            client.done(1);
            assert!(!evictor.is_far_above(), "an eviction has completed");
        }
        look(&mut evictor, &state, FAR_ABOVE_BYTES - 1);
        assert!(!evictor.is_far_above());
        let left: usize = (0..16).map(|db| state.keyspace.stats(db).keys).sum();
        assert_eq!(left, 400 - names(&lines).len() - names(&more).len());
        assert_eq!(state.keyspace.usage().evicted as usize, 400 - left);
    }

    #[test]
    fn memory_is_short_when_nothing_is_evictable() {
        for policy in ["noeviction", "volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"] {
            let mut state = State::new(policy);
            state.run(0, &[b"SET", b"k", b"v"]);
            let mut evictor = Evictor::new(1, Rc::default());
            assert!(!look(&mut evictor, &state, 0).0, "{policy}");
            let (short, lines) = look(&mut evictor, &state, 1);
            assert!(short && lines.is_empty(), "{policy}");
            let at = |used| Memory { used, limit: 1000, ..Memory::default() };
            assert!(evictor.is_short(&state.keyspace, &at(1001)), "{policy}");
            assert!(!evictor.is_short(&state.keyspace, &at(1000)), "{policy}: no longer short");
            state.run(0, &[b"SET", b"goes", b"v", b"EX", b"100"]);
            let (short, lines) = look(&mut evictor, &state, 1);
            assert_eq!((short, lines.len()), (policy == "noeviction", usize::from(policy != "noeviction")));
            for (client, _, line) in &lines {
                assert_eq!(line[1..], [b"goes".to_vec()]);
                // Memory does not count as short while an eviction is in flight.
                assert!(!look(&mut evictor, &state, 1).0);
                client.done(1);
            }
        }
    }

    #[test]
    fn memory_is_short_while_keys_are_spared() {
        let mut state = State::new("allkeys-random");
        state.run(0, &[b"SET", b"k", b"v"]);
        let mut evictor = Evictor::new(1, Rc::default());
        let memory = Memory { used: 2, limit: 1, samples: 5, spares_keys: true, ..Memory::default() };
        assert!(evictor.is_short(&state.keyspace, &memory));
        assert!(evictor.check(&state.keyspace, &memory, |_, _, _| panic!("a key is evicted")));
        assert_eq!(look(&mut evictor, &state, 1).1.len(), 1);
    }

    #[test]
    fn a_key_whose_eviction_was_not_queued_can_be_picked_again() {
        let mut state = State::new("allkeys-random");
        state.run(0, &[b"SET", b"k", b"v"]);
        let mut evictor = Evictor::new(1, Rc::default());
        let memory =
            Memory { elsewhere: 0, used: 2, limit: 1, samples: 5, tenacity: 10, ..Memory::default() };
        assert!(!evictor.check(&state.keyspace, &memory, |_, _, _| false));
        assert_eq!(look(&mut evictor, &state, 1).1.len(), 1);
    }

    #[test]
    fn the_history_of_another_log_causes_no_eviction() {
        let (mut own, mut other, total) =
            (State::new("allkeys-random"), State::new("allkeys-random"), RetainedTotal::default());
        own.run(0, &[b"SET", b"k", b"v"]);
        other.keyspace.set_history(60_000, 1 << 20, 1000);
        (0..3).for_each(|_| other.run(0, &[b"SET", b"k", &[b'x'; 50_000]]));
        let (mut evictor, of_other) = (Evictor::new(1, total.clone()), Evictor::new(1, total));
        of_other.report_retained(&other.keyspace);
        assert!(look(&mut evictor, &own, 100_000).1.is_empty());
        drop(of_other);
        assert_eq!(look(&mut evictor, &own, 100_000).1.len(), 1);
    }

    #[test]
    fn no_limit_is_never_exceeded() {
        let unlimited = Memory { used: u64::MAX, ..Memory::default() };
        assert_eq!(unlimited.over(), 0);
    }
}
