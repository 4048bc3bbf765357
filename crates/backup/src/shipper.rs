//! Ships the log of a cluster continuously, and keeps the [chain](crate::chain) in the backup location
//! restorable.
//!
//! Base backups and checks of the location run on their own threads, so that neither delays log shipping.
//!
//! | module | contents |
//! |---|---|
//! | `resume` | where the shipper continues a chain, and when it leaves one |
//! | `log` | fetches entries, and writes the log files and the head file |
//! | `base` | starts, publishes and retries base backups |
//! | `check` | checks that the location still has the files that a restore needs |

mod base;
mod check;
mod log;
mod resume;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use quorate_env::Instant;
use quorate_replica::backup::log_archive::Name;
use quorate_replica::backup::position::PositionId;

use self::base::{Retry, Uploading};
use self::check::Checking;
use crate::chain::{BaseBackup, start_of};
use crate::cluster_clock::is_in_future;
use crate::positions::Position;
use crate::progress::WarningKind;
use crate::runtime::{Runtime, block_on, sleep};
use crate::saver::Saver;
use crate::source::Source;

/// Buffered entries are written to a log file at this interval.
const FLUSH_INTERVAL: Duration = Duration::from_secs(10);
/// They are written sooner if they reach this size.
const FLUSH_BYTES: usize = 16 << 20;
/// How long to wait before polling for new entries.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between writes of the head file. Some stores accept only one write per second to an
/// object.
const HEAD_INTERVAL: Duration = Duration::from_millis(1100);
/// How long a node may lag behind the files in the location before that counts as a failure.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
/// A smaller advance of the complete time is no progress. The time of a stalled node varies by rounding.
const PROGRESS_MS_MIN: u64 = 100;

/// Ships the log while `keep_running` returns true. A failed base backup is retried if `retries` is set, and
/// is an error otherwise.
pub(crate) async fn follow(
    saver: &Saver,
    source: &mut impl Source,
    keep_running: &dyn Fn() -> bool,
    retries: bool,
) -> anyhow::Result<()> {
    let cluster = source.cluster().await?;
    saver.progress.set_chain(&cluster);

    let is_cancelled = AtomicBool::new(false);
    let outcome = if saver.is_simulated() {
        Shipper::new(saver, Runtime::Simulated, &is_cancelled, cluster, retries)
            .run(source, keep_running)
            .await
    } else {
        thread::scope(|scope| {
            let mut shipper = Shipper::new(saver, Runtime::Threads(scope), &is_cancelled, cluster, retries);
            let outcome = block_on(shipper.run(source, keep_running));
            // The scope waits for its threads, so an upload or a removal must end early.
            is_cancelled.store(true, Ordering::Relaxed);
            outcome
        })
    };
    saver.progress.update(|stats| stats.snapshot = None);
    outcome
}

/// The shipping position in the log of one shard.
#[derive(Default)]
struct ShardCursor {
    /// The file after which the log continues. `None` while waiting for the position of a new base backup.
    end: Option<Name>,
    /// The identity of the position at which that file ends.
    end_id: PositionId,
    /// The entries that are not written yet. `last` is the position of the last one.
    entries: Vec<u8>,
    last: Option<Position>,
    /// Every write acknowledged before this time is in `entries` or in the location.
    complete_ms: Option<u64>,
    /// When a read of the log last failed, because the log was silent.
    unanswered_at: Option<Instant>,
}

impl ShardCursor {
    fn after(end: Name, end_id: PositionId) -> Self {
        Self { end: Some(end), end_id, ..Self::default() }
    }
}

struct Shipper<'scope, 'env> {
    saver: &'env Saver,
    runtime: Runtime<'scope, 'env>,
    is_cancelled: &'env AtomicBool,
    /// The cluster ID of the chain.
    cluster: String,
    /// One for each shard.
    cursors: Vec<ShardCursor>,
    /// The newest published base backup.
    base: Option<BaseBackup>,
    /// The highest name of a base backup, including the truncated ones and those that only a key marker has.
    highest_base: Option<Name>,
    /// The shard and the index of each set-back marker in the location.
    set_backs: BTreeSet<(usize, u64)>,
    /// The size of the largest base backup at the last check.
    largest_base_bytes: u64,
    /// The current state cannot be restored until a new base backup is published.
    needs_base: bool,
    /// The time of the first base backup of a chain, until the shipped log reaches it. An earlier time cannot
    /// be restored.
    earliest_ms: u64,
    /// The highest complete time that has counted as progress.
    highest_complete_ms: u64,
    /// Log shipping is paused until the next base backup has started and written its key marker.
    is_paused: bool,
    uploading: Option<Uploading<'scope, 'env>>,
    /// Whether a failed base backup is retried. Otherwise it ends the shipper.
    retries: bool,
    /// Set if the last base backup has failed.
    retry: Option<Retry>,
    checking: Option<Checking<'scope>>,
    next_check: Instant,
    /// No check has started since the start or the last base backup, so old files may have to expire.
    needs_retention: bool,
    /// The size of each file when it was written or last listed.
    sizes: BTreeMap<Name, u64>,
    /// When a log file was last written. `None` makes the next one due at once.
    log_written: Option<Instant>,
    head_written: Option<Instant>,
    /// There are files that the head file does not cover yet.
    is_head_stale: bool,
    /// [`Source::tracks_idle_logs`]. Otherwise the head file gets no complete time.
    tracks_idle_logs: bool,
    /// With several logs: the files have every write from before this time.
    shipped_ms: Option<u64>,
    /// When a log file was last written, until [`Self::shipped_ms`] has passed that time.
    upload_ms: Option<u64>,
    /// The files that the head file named when it was last compared with the cluster's history.
    compared_head: Vec<Name>,
}

impl<'scope, 'env> Shipper<'scope, 'env> {
    fn new(
        saver: &'env Saver,
        runtime: Runtime<'scope, 'env>,
        is_cancelled: &'env AtomicBool,
        cluster: String,
        retries: bool,
    ) -> Self {
        Self {
            saver,
            runtime,
            is_cancelled,
            cluster,
            cursors: Vec::new(),
            base: None,
            highest_base: None,
            set_backs: BTreeSet::new(),
            largest_base_bytes: 0,
            needs_base: false,
            earliest_ms: 0,
            highest_complete_ms: 0,
            is_paused: false,
            uploading: None,
            retries,
            retry: None,
            checking: None,
            next_check: Instant::now(),
            needs_retention: true,
            sizes: BTreeMap::new(),
            log_written: None,
            head_written: None,
            is_head_stale: false,
            tracks_idle_logs: false,
            shipped_ms: None,
            upload_ms: None,
            compared_head: Vec::new(),
        }
    }

    /// Ships the log until `keep_running` returns false, or until the cluster leaves this chain.
    async fn run(&mut self, source: &mut impl Source, keep_running: &dyn Fn() -> bool) -> anyhow::Result<()> {
        let began = Instant::now();
        while !self.resume(source).await? {
            if !keep_running() || self.has_left_chain(source).await? {
                return Ok(());
            }
            ensure!(
                began.elapsed() < RESUME_TIMEOUT,
                "the node has not reached the end of the files in the location, or a log has no majority"
            );
            sleep(POLL_INTERVAL).await;
        }

        while keep_running() && !self.has_left_chain(source).await? {
            if let Some(foreign) = self.poll_check(source).await? {
                return self.leave_chain(source, foreign).await;
            }
            let is_uploaded = self.poll_upload(source).await?;
            let is_behind = self.fetch_all(source).await?;

            if self.has_left_chain(source).await? {
                break;
            }

            // A base backup is published after the log that leads up to it, and the head file names both.
            if self.is_flush_due(source) || is_uploaded {
                if (is_uploaded || self.has_buffered_entries())
                    && let Some(foreign) = self.find_foreign_head(source).await?
                {
                    return self.leave_chain(source, foreign).await;
                }
                self.write_logs()?;
            }
            if is_uploaded && let Err(error) = self.publish().await {
                self.record_failed_base(error)?;
            }
            if self.head_written.is_none_or(|at| at.elapsed() >= HEAD_INTERVAL) {
                self.write_head()?;
            }

            if !is_behind {
                // A node that is cut off has no new entries, like an idle one.
                if let Err(error) = source.check_contact(&self.saver.clock).await {
                    if !matches!(self.find_foreign_head(source).await, Ok(Some(_))) {
                        self.write_logs()?;
                        self.write_head()?;
                    }
                    return Err(error);
                }
                // The upload thread unparks this one when it makes progress.
                self.runtime.wait(POLL_INTERVAL, self.uploading.as_mut().map(|upload| &mut upload.job)).await;
            }
        }

        // The next shipper finds the same files, and leaves the chain.
        if self.has_buffered_entries() && self.find_foreign_head(source).await?.is_some() {
            return Ok(());
        }
        self.write_logs()?;
        self.write_head()
    }

    fn has_buffered_entries(&self) -> bool {
        self.cursors.iter().any(|cursor| !cursor.entries.is_empty())
    }

    /// Fetches more entries of each shard, and adds a cursor for each new shard. Returns true if the node has
    /// still more.
    async fn fetch_all(&mut self, source: &mut impl Source) -> anyhow::Result<bool> {
        let mut is_behind = false;
        if !self.is_paused {
            for shard in 0..self.cursors.len() {
                is_behind |= self.fetch(source, shard).await?;
            }
        }

        // Count the shards after fetching, because the fetched entries may have created one.
        for shard in self.cursors.len()..source.shards().await? {
            self.cursors.push(ShardCursor::after(start_of(shard, &self.cluster), PositionId::START));
        }
        Ok(is_behind)
    }

    /// Whether to call [`Self::write_logs`] now. Without buffered entries, that writes no file, and only
    /// advances the restorable time.
    fn is_flush_due(&self, source: &impl Source) -> bool {
        let bytes: usize = self.cursors.iter().map(|cursor| cursor.entries.len()).sum();
        let interval = self.runtime.interval(FLUSH_INTERVAL);
        let is_time = self.log_written.is_none_or(|at| at.elapsed() >= interval) || source.may_stop();
        bytes == 0 || bytes >= FLUSH_BYTES || is_time
    }

    /// Whether the backups have a new cluster ID. The caller of [`follow`] then starts a new chain.
    async fn has_left_chain(&self, source: &mut impl Source) -> anyhow::Result<bool> {
        Ok(source.cluster().await? != self.cluster)
    }

    /// Requests a new base backup. Until it is published, no time is reported as restorable.
    fn require_base(&mut self) {
        self.needs_base = true;
        self.saver.progress.update(|stats| {
            stats.complete_ms = None;
            stats.window = None;
        });
    }

    /// Warns that the chain is broken, and requests the base backup that repairs it.
    fn break_chain(&mut self, why: &str) {
        let warning = format!(
            "the current state cannot be restored from {} until a new base backup is complete: {why}",
            self.saver.store.display_path("")
        );
        tracing::warn!("{warning}");
        self.saver.progress.update(|stats| stats.chain_breaks += 1);
        self.saver.progress.warn(WarningKind::Chain, Some(warning));
        self.require_base();
    }

    /// Every write acknowledged before this time has been fetched. `None` unless that is known of all shards.
    fn log_complete_ms(&self) -> Option<u64> {
        self.cursors.iter().map(|cursor| cursor.complete_ms).min().flatten()
    }

    /// Reports a time as restorable, if `quorate restore --time` accepts it.
    fn report_complete(&mut self, complete_ms: u64) {
        if self.needs_base {
            return;
        }
        let now_ms = self.saver.clock.now_ms();

        // A replica that applies nothing has no entries to save, like an idle one. But its time stands still.
        // The highest time follows a clock that is set back.
        self.highest_complete_ms = self.highest_complete_ms.min(now_ms);
        if complete_ms >= self.highest_complete_ms + PROGRESS_MS_MIN && !is_in_future(complete_ms, now_ms) {
            self.highest_complete_ms = complete_ms;
            self.saver.progress.update(|stats| stats.saved_at = Some(Instant::now()));
        }

        if complete_ms < self.earliest_ms && !is_in_future(self.earliest_ms, now_ms) {
            // The next entries reach past the base backup, so they are written at once.
            self.log_written = None;
            return;
        }

        self.earliest_ms = 0;
        self.saver.progress.warn(WarningKind::Chain, None);
        self.saver.progress.set_complete(complete_ms, now_ms);
    }
}

#[cfg(test)]
mod tests;
