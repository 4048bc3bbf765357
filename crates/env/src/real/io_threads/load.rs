//! Measures the CPU load of a thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The length of a sampling window.
pub(super) const WINDOW: Duration = Duration::from_millis(50);
const WINDOW_NS: u64 = WINDOW.as_nanos() as u64;

/// The CPU statistics that a thread records about itself while it is active.
#[derive(Default)]
pub(super) struct Load {
    since: AtomicU64,
    used: AtomicU64,
    waited: AtomicU64,
    percent: AtomicU64,
    percent_waited: AtomicU64,
}

/// The load in the last window, in percent of elapsed time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Busy {
    /// Running on a CPU.
    pub(super) works: u64,
    /// Runnable but waiting for a CPU.
    pub(super) waits: u64,
}

fn read(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    time.tv_sec.cast_unsigned() * 1_000_000_000 + time.tv_nsec.cast_unsigned()
}

/// This thread's total run-queue wait in nanoseconds, or 0 if the kernel does not record it.
fn waited() -> u64 {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    stat.split_whitespace().nth(1).and_then(|word| word.parse().ok()).unwrap_or(0)
}

impl Load {
    /// Takes a sample if a window has passed, and returns whether it did. The measured thread calls this
    /// periodically.
    pub(super) fn look(&self) -> bool {
        let now = read(ClockId::Monotonic);
        let past = now - self.since.load(Ordering::Relaxed);
        if past < WINDOW_NS {
            return false;
        }
        let (used, waited) = (read(ClockId::ThreadCPUTime), waited());
        let percent = |now: u64, before: &AtomicU64| {
            now.saturating_sub(before.swap(now, Ordering::Relaxed)) * 100 / past
        };
        self.percent.store(percent(used, &self.used), Ordering::Relaxed);
        self.percent_waited.store(percent(waited, &self.waited), Ordering::Relaxed);
        self.since.store(now, Ordering::Relaxed);
        true
    }

    /// The last sample. A thread that has not sampled for two windows counts as idle.
    pub(super) fn busy(&self) -> Busy {
        let age = read(ClockId::Monotonic).saturating_sub(self.since.load(Ordering::Relaxed));
        if age > 2 * WINDOW_NS {
            return Busy::default();
        }
        Busy {
            works: self.percent.load(Ordering::Relaxed),
            waits: self.percent_waited.load(Ordering::Relaxed),
        }
    }
}
