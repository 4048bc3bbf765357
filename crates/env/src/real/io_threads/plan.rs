//! The policy for moving connections between threads, based on CPU load.

use super::load::Busy;

/// At this CPU percentage or above, the main thread offloads connections.
const BUSY: u64 = 85;
/// Below this percentage, the main thread takes connections back from an overloaded I/O thread.
const FREE: u64 = 65;
/// If all threads together use less than this percentage, all connections return to the main thread.
const QUIET: u64 = 50;
/// A thread that waits for a CPU this percentage of the time gains nothing from more threads.
const CROWDED: u64 = 40;
/// One in this many eligible connections moves per sample.
const PART: usize = 4;

/// Where active connections should move until the next sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Advice {
    Stay,
    /// Connections on the main thread move to the I/O thread with this index.
    Leave(usize),
    /// Connections on this I/O thread, or on any if `None`, move to the main thread.
    Return(Option<usize>),
}

/// The current load of all threads.
pub(super) struct Seen<'a> {
    pub(super) first: Busy,
    /// `None` for a thread that has not been started.
    pub(super) others: &'a [Option<Busy>],
    /// The number of connections on the main thread (`here`) and on all I/O threads (`away`).
    pub(super) here: usize,
    pub(super) away: usize,
}

/// Returns the advice, the number of connections it applies to, and whether the CPUs are contended.
pub(super) fn plan(seen: &Seen<'_>) -> (Advice, usize, bool) {
    let Seen { first, others, here, away } = *seen;
    let started = || others.iter().flatten().chain([&first]);
    let is_crowded = started().any(|one| one.waits >= CROWDED);
    if away > 0 && (is_crowded || started().map(|one| one.works).sum::<u64>() < QUIET) {
        return (Advice::Return(None), away.div_ceil(PART), is_crowded);
    }
    if is_crowded {
        return (Advice::Stay, 0, true);
    }
    let late = others.iter().position(|other| other.is_some_and(|one| one.works >= BUSY));
    // Fill one thread before the next: with fewer threads, each wake-up serves more connections.
    let free = others.iter().position(|other| other.is_none_or(|one| one.works < BUSY));
    match (free, late) {
        // A single connection is no faster on two threads.
        (Some(free), _) if first.works >= BUSY && here > 1 => {
            (Advice::Leave(free), here.div_ceil(PART), false)
        }
        (_, Some(late)) if first.works < FREE => (Advice::Return(Some(late)), away.div_ceil(2 * PART), false),
        (Some(free), Some(_)) if here > 1 => (Advice::Leave(free), here.div_ceil(2 * PART), false),
        _ => (Advice::Stay, 0, false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(first: u64, others: &[Option<u64>], here: usize, away: usize) -> Advice {
        let busy = |works| Busy { works, waits: 0 };
        let others: Vec<_> = others.iter().map(|other| other.map(busy)).collect();
        plan(&Seen { first: busy(first), others: &others, here, away }).0
    }

    #[test]
    fn connections_leave_a_busy_thread_and_come_back_to_a_quiet_one() {
        assert_eq!(advice(80, &[None], 50, 0), Advice::Stay);
        assert_eq!(advice(90, &[None], 50, 0), Advice::Leave(0));
        assert_eq!(advice(90, &[None], 1, 0), Advice::Stay);
        assert_eq!(advice(30, &[Some(40)], 10, 40), Advice::Stay);
        assert_eq!(advice(20, &[Some(20)], 10, 40), Advice::Return(None));
    }

    #[test]
    fn an_overloaded_thread_gets_help() {
        assert_eq!(advice(95, &[Some(95)], 10, 40), Advice::Stay);
        assert_eq!(advice(95, &[Some(95), None], 10, 40), Advice::Leave(1));
        assert_eq!(advice(75, &[Some(95), Some(10)], 10, 40), Advice::Leave(1));
        assert_eq!(advice(40, &[Some(50), Some(95)], 10, 40), Advice::Return(Some(1)));
    }

    #[test]
    fn cpu_contention_returns_connections_to_the_main_thread() {
        let first = Busy { works: 90, waits: 5 };
        let others = [Some(Busy { works: 60, waits: 45 })];
        let seen = Seen { first, others: &others, here: 10, away: 40 };
        assert_eq!(plan(&seen), (Advice::Return(None), 10, true));
        assert_eq!(plan(&Seen { here: 50, away: 0, ..seen }), (Advice::Stay, 0, true));
    }
}
