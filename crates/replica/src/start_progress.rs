//! How far a replica has got with loading its snapshot and replaying its log, for the log, INFO and status.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_env::Instant;

/// Where a replica publishes its progress.
pub(crate) type SharedProgress = Arc<Mutex<Option<StartProgress>>>;

/// How often a long start is reported in the log.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// What a starting replica does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartPhase {
    /// It loads its snapshot.
    Snapshot,
    /// It executes the log entries after the snapshot again.
    Replay,
}

/// The progress of one phase, in bytes of the snapshot or in entries.
#[derive(Debug, Clone, Copy)]
pub struct StartProgress {
    /// The phase.
    pub phase: StartPhase,
    /// The finished part.
    pub done: u64,
    /// The whole.
    pub total: u64,
    /// The time that the finished part has taken.
    pub spent: Duration,
}

impl StartProgress {
    /// The finished part in percent.
    #[must_use]
    pub fn percent(&self) -> f64 {
        100.0 * self.done as f64 / self.total.max(1) as f64
    }

    /// The time that the phase still takes at its speed so far.
    #[must_use]
    pub fn time_left(&self) -> Duration {
        self.spent.mul_f64(self.total.saturating_sub(self.done) as f64 / self.done.max(1) as f64)
    }
}

impl fmt::Display for StartProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.phase {
            StartPhase::Snapshot => "loading the snapshot",
            StartPhase::Replay => "replaying the log",
        };
        write!(
            f,
            "{what}: {:.0} % done, about {} s left",
            self.percent().floor(),
            self.time_left().as_secs() + 1
        )
    }
}

/// Publishes the progress of one phase, until it is dropped.
pub(crate) struct ProgressReporter {
    shared: SharedProgress,
    phase: StartPhase,
    total: u64,
    reported: Instant,
}

impl ProgressReporter {
    pub(crate) fn new(shared: SharedProgress, phase: StartPhase, total: u64) -> Self {
        Self { shared, phase, total, reported: Instant::now() }
    }

    /// Returns whether the phase continues.
    pub(crate) fn advance(&mut self, done: u64, spent: Duration) -> bool {
        let progress =
            StartProgress { phase: self.phase, done: done.min(self.total), total: self.total, spent };
        *self.shared.lock().expect("not poisoned") = Some(progress);
        if self.reported.elapsed() >= REPORT_INTERVAL && spent >= REPORT_INTERVAL {
            self.reported = Instant::now();
            tracing::info!("{progress}");
        }
        done < self.total
    }
}

impl Drop for ProgressReporter {
    fn drop(&mut self) {
        *self.shared.lock().expect("not poisoned") = None;
    }
}

/// The replay of the entries that the log had at the start.
pub(crate) struct Replay {
    from: u64,
    spent: Duration,
    progress: ProgressReporter,
}

impl Replay {
    /// The replay of the entries after `from`, up to `last`. `None` if there are none.
    pub(crate) fn new(shared: SharedProgress, from: u64, last: u64) -> Option<Self> {
        let progress = || ProgressReporter::new(shared, StartPhase::Replay, last - from);
        (last > from).then(|| Self { from, spent: Duration::ZERO, progress: progress() })
    }

    /// Records an entry that has taken `time`. Returns whether the replay continues.
    pub(crate) fn applied(&mut self, index: u64, time: Duration) -> bool {
        self.spent += time;
        self.progress.advance(index.saturating_sub(self.from), self.spent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_speed_so_far() {
        let spent = Duration::from_millis(4100);
        let progress = StartProgress { phase: StartPhase::Replay, done: 50, total: 200, spent };
        assert_eq!(progress.to_string(), "replaying the log: 25 % done, about 13 s left");
    }
}
