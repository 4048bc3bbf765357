//! Returns freed memory to the system: releases empty pages, and moves values out of pages that are mostly
//! empty.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{IsSparse, Mover};

use super::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The elements of one slice, which takes up to about a millisecond.
const SLICE_WORK: usize = 4096;
/// Empty pages are released when the waste has grown by this much, or by a tenth of the memory in use.
const RELEASE_BYTES_MIN: u64 = 16 << 20;
/// The share of the time for releasing pages in percent, while no defragmentation is needed.
const RELEASE_EFFORT: u64 = 1;
/// A release may have waited for a slow command, so the pause after it is limited.
const RELEASE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// If the waste has not grown, a pass is repeated only after this time.
const REPEAT_INTERVAL: Duration = Duration::from_secs(3600);

/// What the allocator offers for defragmentation.
#[derive(Clone, Copy)]
pub struct Pages {
    /// See the type.
    pub is_sparse: IsSparse,
    /// Returns the empty pages to the system.
    pub release: fn(),
}

/// The figures for INFO.
#[derive(Default)]
pub(crate) struct DefragStats {
    /// The share of the time in percent, or 0 between passes.
    pub(crate) effort: Cell<u64>,
    pub(crate) moved: Cell<u64>,
    pub(crate) kept: Cell<u64>,
    pub(crate) time: Cell<Duration>,
}

impl Node {
    /// The resident bytes that are not in use.
    fn wasted_bytes(&self) -> u64 {
        (self.process.resident)().saturating_sub(self.process.used())
    }

    /// The share of the time for defragmentation in percent, or `None` if it is off or not needed.
    fn defrag_effort(&self) -> Option<u64> {
        let (config, wasted) = (&self.config, self.wasted_bytes());
        let percent = 100 * wasted / self.process.used().max(1);
        let (lower, upper) = (config.defrag_threshold_lower(), config.defrag_threshold_upper());
        if !config.activedefrag() || wasted < config.defrag_ignore_bytes() || percent < lower {
            return None;
        }
        let (least, most) = (config.defrag_cycle_min(), config.defrag_cycle_max());
        let range = upper.saturating_sub(lower).max(1);
        Some(least + most.saturating_sub(least) * (percent - lower).min(range) / range)
    }

    /// Visits all values once, unless `activedefrag` is turned off.
    async fn defragment(&self, pages: Pages, effort: u64) {
        let stats = &self.defrag;
        stats.effort.set(effort);
        for replica in self.shards.all() {
            let (mut mover, mut has_more) = (Mover::new(pages.is_sparse), true);
            while has_more && self.config.activedefrag() {
                let began = Instant::now();
                has_more = replica.relocate_slice(&mut mover, SLICE_WORK).await;
                let spent = began.elapsed();
                stats.moved.update(|count| count + std::mem::take(&mut mover.moved));
                stats.kept.update(|count| count + std::mem::take(&mut mover.kept));
                stats.time.update(|time| time + spent);
                // The time may include waiting for a slow command.
                clock::sleep(pause_after(spent, effort).min(POLL_INTERVAL)).await;
            }
        }
        stats.effort.set(0);
    }

    async fn release_pages(&self, pages: Pages) -> Release {
        let began = Instant::now();
        self.replica.on_executor(pages.release).await;
        Release { spent: began.elapsed(), ended: Instant::now() }
    }
}

/// A finished release of pages.
struct Release {
    spent: Duration,
    ended: Instant,
}

impl Release {
    /// Whether the next release would exceed `effort` percent of the time.
    fn is_too_recent(&self, effort: u64) -> bool {
        self.ended.elapsed() < pause_after(self.spent, effort).min(RELEASE_PAUSE_MAX)
    }
}

/// The pause after which `spent` is `effort` percent of the time.
fn pause_after(spent: Duration, effort: u64) -> Duration {
    spent * (100 - effort as u32) / effort as u32
}

/// Background task.
pub(crate) async fn run(node: Rc<Node>) {
    let Some(pages) = node.process.pages else { return };
    // The least waste since the last release and since the last pass. It cannot be recovered, so only its
    // growth counts.
    let (mut after_release, mut after_pass, mut passed) = (0, 0, Instant::now());
    let mut release = Release { spent: Duration::ZERO, ended: Instant::now() };
    loop {
        clock::sleep(POLL_INTERVAL).await;
        let wasted = node.wasted_bytes();
        (after_release, after_pass) = (after_release.min(wasted), after_pass.min(wasted));
        // A pass ends with a release, so it waits too, but only as long as its own share requires.
        if release.is_too_recent(node.defrag_effort().unwrap_or(RELEASE_EFFORT)) {
            continue;
        }

        if wasted - after_release > RELEASE_BYTES_MIN.max(node.process.used() / 10) {
            release = node.release_pages(pages).await;
            after_release = node.wasted_bytes();
        }

        let has_grown = wasted > after_pass + after_pass / 4 || passed.elapsed() > REPEAT_INTERVAL;
        if let Some(effort) = node.defrag_effort().filter(|_| has_grown) {
            let before = node.wasted_bytes();
            node.defragment(pages, effort).await;
            release = node.release_pages(pages).await;
            (after_release, passed) = (node.wasted_bytes(), Instant::now());
            // A pass that has recovered much may have missed more.
            after_pass = if after_release < before - before / 4 || !node.config.activedefrag() {
                0
            } else {
                after_release
            };
        }
    }
}
