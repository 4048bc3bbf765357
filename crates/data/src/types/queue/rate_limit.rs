//! Rate limits: the number of claims per time window, for a queue and for each of its groups.
//!
//! Windows start when the Unix time is a multiple of the period. All groups therefore share one window, and
//! their counts end together.

use quorate_inject::{Bug, is_injected};
use quorate_memory::footprint;

use super::{Queue, QueueTime, Settings};
use crate::tree::Tree;
use crate::varint::{DecodeError, put_bytes, put_varint, take_bytes, take_varint};

/// Limits the counts of one window. When they reach it, the queue hands out no job until the window ends.
const COUNTS_BYTES_MAX: usize = 1 << 20;
/// The size of a count in addition to the name of its group.
const COUNT_BYTES: usize = 4;

/// At most `count` claims in each window of `period_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    count: u64,
    period_ms: u64,
}

/// The arguments of RATE in QSET.
impl std::fmt::Display for Rate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.count, self.period_ms)
    }
}

impl Rate {
    /// The longest period: 366 days.
    pub const PERIOD_MS_MAX: u64 = 366 * 24 * 3600 * 1000;

    /// `None` unless `count` is from 1 to `u32::MAX` and `period_ms` from 1 to [`Self::PERIOD_MS_MAX`].
    #[must_use]
    pub fn new(count: u64, period_ms: u64) -> Option<Self> {
        let is_valid =
            (1..=u32::MAX.into()).contains(&count) && (1..=Self::PERIOD_MS_MAX).contains(&period_ms);
        is_valid.then_some(Self { count, period_ms })
    }

    pub(super) fn count(self) -> u64 {
        self.count
    }

    fn window_end(self, now_ms: u64) -> u64 {
        (now_ms / self.period_ms + 1) * self.period_ms
    }

    pub(super) fn put(rate: Option<Self>, out: &mut Vec<u8>) {
        put_varint(out, rate.map_or(0, |rate| rate.count));
        put_varint(out, rate.map_or(0, |rate| rate.period_ms));
    }

    pub(super) fn take(bytes: &mut &[u8]) -> Result<Option<Self>, DecodeError> {
        match (take_varint(bytes)?, take_varint(bytes)?) {
            (0, 0) => Ok(None),
            (count, period_ms) => Self::new(count, period_ms).map(Some).ok_or(DecodeError),
        }
    }
}

/// The claims of the whole queue in the window of its last claim.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueWindow {
    end_ms: u64,
    claims: u64,
}

/// The claims of each group in the window of the last claim.
#[derive(Clone, Debug, Default)]
pub(super) struct GroupWindow {
    /// 0 if there are no counts.
    end_ms: u64,
    /// Sorted by name.
    claims: Tree<(Box<[u8]>, u64)>,
    bytes: usize,
}

impl GroupWindow {
    pub(super) fn claims_of(&self, name: &[u8]) -> u64 {
        let at = self.claims.position(|(other, _)| **other < *name);
        self.claims.get(at).filter(|(other, _)| **other == *name).map_or(0, |(_, claims)| *claims)
    }

    pub(super) fn len(&self) -> usize {
        self.claims.len()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.claims.iter().map(|(name, _)| &**name)
    }

    fn add(&mut self, name: &[u8], count: u64) {
        let at = self.claims.position(|(other, _)| **other < *name);
        if self.claims.get(at).is_some_and(|(other, _)| **other == *name) {
            self.claims.update(at, |(_, claims)| *claims = claims.saturating_add(count));
        } else {
            self.claims.insert(at, (name.into(), count));
            self.bytes += name.len() + COUNT_BYTES;
        }
    }

    fn is_full(&self) -> bool {
        self.bytes >= COUNTS_BYTES_MAX
    }
}

impl Queue {
    /// The number of claims that the rate limits allow the queue as a whole.
    pub(super) fn rate_room(&self, now: QueueTime) -> usize {
        let groups = self.groups.window();
        if groups.is_full() && now.ms < groups.end_ms {
            return 0;
        }
        let claims = if now.ms < self.window.end_ms { self.window.claims } else { 0 };
        self.settings.rate.map_or(usize::MAX, |rate| rate.count.saturating_sub(claims) as usize)
    }

    /// How long the rate limits keep the whole queue from handing out jobs, in milliseconds.
    #[must_use]
    pub fn throttled_ms(&self, now: QueueTime) -> u64 {
        let groups = self.groups.window();
        let ends = self.exhausted_until().into_iter().chain(groups.is_full().then_some(groups.end_ms));
        ends.max().unwrap_or(0).saturating_sub(now.ms)
    }

    fn exhausted_until(&self) -> Option<u64> {
        self.settings.rate.filter(|rate| self.window.claims >= rate.count).map(|_| self.window.end_ms)
    }

    /// The next end of a window that may hold back jobs.
    pub(super) fn next_window(&self, now: QueueTime) -> Option<u64> {
        let ends = self.exhausted_until().into_iter().chain([self.groups.window().end_ms]);
        ends.filter(|end_ms| *end_ms > now.ms && !is_injected(Bug::RateWindowWakesNoWorker)).min()
    }

    /// Whether the groups still have the counts of a window that is over.
    pub(super) fn has_outdated_counts(&self, now: QueueTime) -> bool {
        (1..=now.ms).contains(&self.groups.window().end_ms)
    }

    pub(super) fn drop_outdated_counts(&mut self, now: QueueTime) {
        if self.has_outdated_counts(now) {
            self.groups.set_window(GroupWindow::default());
        }
    }

    pub(super) fn count_claim(&mut self, group: &[u8], now: QueueTime) {
        if let Some(rate) = self.settings.rate {
            let before = if now.ms < self.window.end_ms { self.window.claims } else { 0 };
            self.window = QueueWindow { end_ms: rate.window_end(now.ms), claims: before + 1 };
        }
        if let Some(rate) = self.settings.group_rate.filter(|_| !group.is_empty()) {
            self.groups.change_window(group, |window| {
                window.end_ms = rate.window_end(now.ms);
                window.add(group, 1);
            });
        }
    }

    /// Starts to count from zero for each rate that `new` changes.
    pub(super) fn reset_changed_rates(&mut self, new: &Settings) {
        if new.rate != self.settings.rate {
            self.window = QueueWindow::default();
        }
        if new.group_rate != self.settings.group_rate {
            self.groups.set_window(GroupWindow::default());
        }
    }

    /// Appends the counts to the head of a snapshot.
    pub(super) fn put_windows(&self, out: &mut Vec<u8>) {
        let groups = self.groups.window();
        [self.window.end_ms, self.window.claims, groups.end_ms].iter().for_each(|n| put_varint(out, *n));
        for (name, claims) in groups.claims.iter().filter(|_| !is_injected(Bug::RateCountsNotInSnapshot)) {
            put_bytes(out, name);
            put_varint(out, *claims);
        }
    }

    /// Replaces the counts with those that [`Self::put_windows`] has written, or with none if `bytes` is
    /// empty. The queue may have jobs.
    pub(super) fn take_windows(&mut self, mut bytes: &[u8]) -> Result<(), DecodeError> {
        let (mut window, mut groups) = (QueueWindow::default(), GroupWindow::default());
        if !bytes.is_empty() {
            window = QueueWindow { end_ms: take_varint(&mut bytes)?, claims: take_varint(&mut bytes)? };
            groups.end_ms = take_varint(&mut bytes)?;
        }
        while !bytes.is_empty() {
            groups.add(take_bytes(&mut bytes)?, take_varint(&mut bytes)?);
        }
        self.window = window;
        self.groups.set_window(groups);
        Ok(())
    }
}

footprint!(GroupWindow: claims; end_ms, bytes);
