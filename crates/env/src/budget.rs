//! The memory budget: one byte limit shared by all queues of a node (R21).
//!
//! Incoming commands, outgoing replies, cluster bus messages and the apply backlog each have their own bound,
//! and this budget bounds their sum. The owner of a large buffer holds a [`Charge`], which releases its bytes
//! on drop. Amounts below [`STEP_BYTES`] are not counted, so small commands never touch a counter that
//! threads share.
//!
//! Work that frees memory never waits for memory: Raft and apply are counted but always proceed. Client
//! requests wait and are eventually rejected. This rules out deadlock, and the budget is exceeded by at most
//! the few entries that a node accepts from its leader at a time.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};

/// Charges are rounded down to a multiple of this, so smaller amounts are not counted.
pub const STEP_BYTES: usize = 64 << 10;
/// The default limit.
const LIMIT_BYTES: usize = 1 << 30;
/// The smallest limit. A few large commands must fit.
const LIMIT_BYTES_MIN: usize = 16 << 20;
/// A buffer of up to this size is allowed on a full host too, so that clients can still read and delete data.
const HOST_EXEMPT_BYTES: usize = 32 << 20;

/// A category of memory use within the budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryUse {
    /// Query buffers: client commands that are incomplete or not yet dispatched.
    Queries,
    /// Replies that clients have not read.
    Replies,
    /// Dispatched commands: writes not yet applied and reads not yet executed.
    Commands,
    /// Cluster bus messages, and the log entries in them for as long as those are referenced.
    Bus,
    /// Committed entries that wait to be applied.
    Apply,
    /// Snapshot chunks that wait to be written to disk.
    Snapshots,
}

impl MemoryUse {
    /// All categories.
    pub const ALL: [MemoryUse; 6] = [
        MemoryUse::Queries,
        MemoryUse::Replies,
        MemoryUse::Commands,
        MemoryUse::Bus,
        MemoryUse::Apply,
        MemoryUse::Snapshots,
    ];

    /// The category's name in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            MemoryUse::Queries => "queries",
            MemoryUse::Replies => "replies",
            MemoryUse::Commands => "commands",
            MemoryUse::Bus => "bus",
            MemoryUse::Apply => "apply",
            MemoryUse::Snapshots => "snapshots",
        }
    }
}

/// The byte limit and usage counters of all queues of a node. Clones share the counters.
#[derive(Debug, Clone)]
pub struct Budget {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    limit: AtomicUsize,
    total: AtomicUsize,
    parts: [AtomicUsize; MemoryUse::ALL.len()],
    waiting: AtomicUsize,
    host: OnceLock<HostProbe>,
}

/// Returns whether the process would fit into its host with this many more bytes.
struct HostProbe(Box<dyn Fn(i64) -> bool + Send + Sync>);

impl std::fmt::Debug for HostProbe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HostProbe")
    }
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            shared: Arc::new(Shared {
                limit: AtomicUsize::new(LIMIT_BYTES),
                total: AtomicUsize::new(0),
                parts: Default::default(),
                waiting: AtomicUsize::new(0),
                host: OnceLock::new(),
            }),
        }
    }
}

impl Budget {
    /// The limit in bytes.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.shared.limit.load(Ordering::Relaxed)
    }

    /// Sets the limit, to at least 16 MiB. Existing charges are unaffected.
    pub fn set_limit(&self, bytes: usize) {
        self.shared.limit.store(bytes.max(LIMIT_BYTES_MIN), Ordering::Relaxed);
    }

    /// Tells the budget how to learn whether the process would fit into its host with more bytes. Only the
    /// first call counts.
    pub fn watch_host(&self, has_room: impl Fn(i64) -> bool + Send + Sync + 'static) {
        self.shared.host.get_or_init(|| HostProbe(Box::new(has_room)));
    }

    /// Whether the host has room for buffers of `bytes`, in place of the `allocated` ones. The limit does not
    /// ensure that: it comes on top of the data, and one request may exceed it alone.
    #[must_use]
    pub fn fits_host(&self, bytes: usize, allocated: usize) -> bool {
        bytes <= HOST_EXEMPT_BYTES
            || self
                .shared
                .host
                .get()
                .is_none_or(|probe| probe.0(bytes.min(isize::MAX as usize) as i64 - allocated as i64))
    }

    /// The total of all charges, in bytes.
    #[must_use]
    pub fn used(&self) -> usize {
        self.shared.total.load(Ordering::Relaxed)
    }

    /// The bytes charged to one category.
    #[must_use]
    pub fn used_by(&self, part: MemoryUse) -> usize {
        self.shared.parts[part as usize].load(Ordering::Relaxed)
    }

    /// The number of tasks that wait for memory. See [`Budget::wait`].
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.shared.waiting.load(Ordering::Relaxed)
    }

    /// Counts the caller as waiting for memory until the returned guard is dropped.
    #[must_use]
    pub fn wait(&self) -> WaitGuard {
        self.shared.waiting.fetch_add(1, Ordering::Relaxed);
        WaitGuard(self.shared.clone())
    }

    /// Creates a charge of 0 bytes.
    #[must_use]
    pub fn charge(&self, part: MemoryUse) -> Charge {
        Charge { shared: self.shared.clone(), part, bytes: 0 }
    }

    /// Whether a charge that has `own` bytes of `part` may grow by `more`.
    ///
    /// Client commands may use 50 % of the budget and replies 25 %. Batches forwarded by other nodes may use
    /// 50 % regardless of client usage, because those nodes' small commands queue behind them. A request
    /// larger than its share is admitted when little else of its category is charged; otherwise it would
    /// starve.
    fn admits(&self, part: MemoryUse, own: usize, more: usize) -> bool {
        let (limit, total, queries) = (self.limit(), self.used(), self.used_by(MemoryUse::Queries));
        let (held, share) = match part {
            MemoryUse::Replies => (self.used_by(MemoryUse::Replies), limit / 4),
            MemoryUse::Queries | MemoryUse::Commands => {
                (queries + self.used_by(MemoryUse::Commands), limit / 2)
            }
            part => (self.used_by(part), limit / 2),
        };
        let waits_for_all = matches!(part, MemoryUse::Queries | MemoryUse::Commands | MemoryUse::Replies);
        let fits = held + more <= share && (!waits_for_all || total + more <= limit);
        let is_first = part != MemoryUse::Queries || queries <= own;
        let others = held.saturating_sub(own);
        let alone =
            is_first && others <= limit / 16 && (!waits_for_all || total - own.min(total) <= limit / 2);
        fits || alone
    }
}

/// A guard that counts one task as waiting for memory.
#[derive(Debug)]
pub struct WaitGuard(Arc<Shared>);

impl Drop for WaitGuard {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Bytes counted against the budget until this value is dropped.
#[derive(Debug)]
pub struct Charge {
    shared: Arc<Shared>,
    part: MemoryUse,
    bytes: usize,
}

impl Charge {
    /// The bytes currently charged.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the charge to `bytes`, rounded down to a multiple of [`STEP_BYTES`], regardless of the limit.
    pub fn set(&mut self, bytes: usize) {
        let bytes = bytes - bytes % STEP_BYTES;
        if bytes == self.bytes {
            return;
        }
        let change = bytes.wrapping_sub(self.bytes);
        self.shared.total.fetch_add(change, Ordering::Relaxed);
        self.shared.parts[self.part as usize].fetch_add(change, Ordering::Relaxed);
        self.bytes = bytes;
    }

    /// Sets the charge to `bytes` if the budget admits it. Returns false and changes nothing otherwise.
    #[must_use]
    pub fn try_set(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes);
        let budget = Budget { shared: self.shared.clone() };
        // One thread admits client commands and another admits bus messages. Both may take the last free
        // bytes at the same moment, once.
        let admitted = more < STEP_BYTES || budget.admits(self.part, self.bytes, more);
        if admitted {
            self.set(bytes);
        }
        admitted
    }

    /// See [`Budget::fits_host`].
    #[must_use]
    pub fn fits_host(&self, bytes: usize, allocated: usize) -> bool {
        Budget { shared: self.shared.clone() }.fits_host(bytes, allocated)
    }

    /// Attaches the charge to `bytes`. It is released when the last slice of the result is dropped.
    #[must_use]
    pub fn attach_to(self, bytes: BytesMut) -> Bytes {
        Bytes::from_owner(Charged { bytes, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

struct Charged {
    bytes: BytesMut,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: usize = 1 << 20;

    fn budget(limit: usize) -> Budget {
        let budget = Budget::default();
        budget.set_limit(limit);
        budget
    }

    #[test]
    fn a_charge_is_released_with_the_last_slice() {
        let budget = budget(100 * MB);
        let mut charge = budget.charge(MemoryUse::Bus);
        charge.set(10 * MB + 5);
        assert_eq!((budget.used(), budget.used_by(MemoryUse::Bus)), (10 * MB, 10 * MB));
        let bytes = charge.attach_to(BytesMut::from(&b"abcdef"[..]));
        let part = bytes.slice(2..4);
        drop(bytes);
        assert_eq!((&part[..], budget.used()), (&b"cd"[..], 10 * MB));
        drop(part);
        assert_eq!((budget.used(), budget.used_by(MemoryUse::Bus)), (0, 0));
    }

    #[test]
    fn small_amounts_are_not_counted() {
        let budget = budget(100 * MB);
        let mut charge = budget.charge(MemoryUse::Replies);
        charge.set(STEP_BYTES - 1);
        assert_eq!(budget.used(), 0);
        charge.set(STEP_BYTES);
        assert_eq!(budget.used(), STEP_BYTES);
    }

    #[test]
    fn clients_get_half_and_bus_traffic_may_exceed_the_limit() {
        let budget = budget(100 * MB);
        let (mut first, mut second) = (budget.charge(MemoryUse::Queries), budget.charge(MemoryUse::Queries));
        assert!(first.try_set(40 * MB));
        assert!(!second.try_set(20 * MB), "the clients' half of the budget is used up");
        assert!(second.try_set(10 * MB));
        let mut node = budget.charge(MemoryUse::Bus);
        node.set(200 * MB);
        assert_eq!(budget.used(), 250 * MB);
        drop(first);
        assert!(!second.try_set(20 * MB), "nothing is admitted until the excess is released");
        drop(node);
        assert!(second.try_set(20 * MB));
    }

    #[test]
    fn an_oversized_request_is_admitted_alone() {
        let budget = budget(100 * MB);
        let (mut small, mut huge) = (budget.charge(MemoryUse::Queries), budget.charge(MemoryUse::Queries));
        assert!(small.try_set(MB));
        assert!(!huge.try_set(300 * MB));
        drop(small);
        assert!(huge.try_set(300 * MB));
        let mut other = budget.charge(MemoryUse::Queries);
        assert!(!other.try_set(MB), "one at a time");
        assert!(huge.try_set(310 * MB), "an admitted request may keep growing");
    }
}
