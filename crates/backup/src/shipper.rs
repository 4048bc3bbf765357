//! Ships the log of a cluster continuously, and keeps the [chain](crate::chain) in the backup location
//! restorable.
//!
//! Base backups and checks of the location run on their own threads, so that neither delays log shipping.

mod resume;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use quorate_env::{Instant, wall_ms};
use quorate_inject::{Bug, is_injected};
use quorate_replica::backup::log_archive::{self, LastEntry, Name};
use quorate_replica::backup::position::PositionId;

use crate::chain::{BaseBackup, start_of};
use crate::history::{Relation, compare, identify};
use crate::listing::{Listing, write_head};
use crate::positions::{self, Position};
use crate::progress::WarningKind;
use crate::runtime::{Job, Runtime, block_on, sleep};
use crate::saver::{Saver, Upload};
use crate::source::Source;
use crate::window::RestorableWindow;

/// Buffered entries are written to a log file at this interval.
const FLUSH_INTERVAL: Duration = Duration::from_secs(10);
/// They are written sooner if they reach this size.
const FLUSH_BYTES: usize = 16 << 20;
/// A reply of this size indicates that the node has more entries to send.
const BACKLOG_BYTES: usize = 512 << 10;
/// How long to wait before polling for new entries.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between writes of the head file. Some stores accept only one write per second to an
/// object.
const HEAD_INTERVAL: Duration = Duration::from_millis(1100);
/// The interval between checks grows with the number of files: a store lists 1,000 per request, and may
/// charge for each request.
const CHECK_TIME_PER_FILE: Duration = Duration::from_millis(10);
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(900));
/// The minimum and maximum delay after a failed base backup. The delay doubles, because each attempt costs a
/// snapshot.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(600));
/// How long a node may lag behind the files in the location before that counts as a failure.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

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
}

impl ShardCursor {
    fn after(end: Name, end_id: PositionId) -> Self {
        Self { end: Some(end), end_id, ..Self::default() }
    }
}

struct Uploading<'scope, 'env> {
    job: Job<'scope, anyhow::Result<Upload<'env>>>,
    begun: Receiver<Vec<Name>>,
    positions: Option<BaseBackup>,
    /// The identities of these positions.
    ids: Vec<PositionId>,
}

struct Checking<'scope> {
    job: Job<'scope, anyhow::Result<Listing>>,
    /// The last shipped entry of each shard when the check started.
    written: Vec<u64>,
}

struct Shipper<'scope, 'env> {
    saver: &'env Saver,
    runtime: Runtime<'scope, 'env>,
    is_cancelled: &'env AtomicBool,
    cluster: String,
    cursors: Vec<ShardCursor>,
    base: Option<BaseBackup>,
    /// The size of the largest base backup at the last check.
    largest_base_bytes: u64,
    /// The current state cannot be restored until a new base backup is published.
    needs_base: bool,
    /// The time of the first base backup of a chain, until the shipped log reaches it. An earlier time cannot
    /// be restored.
    earliest_ms: u64,
    /// Log shipping is paused until the next base backup has started and written its key marker.
    is_paused: bool,
    uploading: Option<Uploading<'scope, 'env>>,
    retries: bool,
    /// The time when the last base backup failed, and the delay before the next attempt.
    retry: Option<(Instant, Duration)>,
    checking: Option<Checking<'scope>>,
    next_check: Instant,
    needs_retention: bool,
    /// The size of each file when it was written or last listed.
    sizes: BTreeMap<Name, u64>,
    log_written: Option<Instant>,
    head_written: Option<Instant>,
    is_head_stale: bool,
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
            largest_base_bytes: 0,
            needs_base: false,
            earliest_ms: 0,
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
        }
    }

    async fn run(&mut self, source: &mut impl Source, keep_running: &dyn Fn() -> bool) -> anyhow::Result<()> {
        let began = Instant::now();
        while !self.resume(source).await? {
            if !keep_running() || self.has_left_chain(source).await? {
                return Ok(());
            }
            ensure!(
                began.elapsed() < RESUME_TIMEOUT,
                "the node has not reached the end of the files in the location"
            );
            sleep(POLL_INTERVAL).await;
        }

        while keep_running() && !self.has_left_chain(source).await? {
            if let Some(foreign) = self.poll_check(source).await? {
                return self.leave_chain(source, foreign).await;
            }
            let is_uploaded = self.poll_upload(source).await?;
            let mut is_behind = false;
            for shard in 0..if self.is_paused { 0 } else { self.cursors.len() } {
                is_behind |= self.fetch(source, shard).await?;
            }
            // Count the shards after fetching, because the fetched entries may have created one.
            for shard in self.cursors.len()..source.shards().await? {
                self.cursors.push(ShardCursor::after(start_of(shard, &self.cluster), PositionId::START));
            }
            if self.has_left_chain(source).await? {
                break;
            }

            let bytes: usize = self.cursors.iter().map(|cursor| cursor.entries.len()).sum();
            let is_time =
                self.log_written.is_none_or(|at| at.elapsed() >= self.runtime.interval(FLUSH_INTERVAL))
                    || source.may_stop();
            if bytes == 0 || bytes >= FLUSH_BYTES || is_time || is_uploaded {
                self.write_logs()?;
            }
            if is_uploaded && let Err(error) = self.publish().await {
                self.record_failed_base(error)?;
            }
            if self.head_written.is_none_or(|at| at.elapsed() >= HEAD_INTERVAL) {
                self.write_head()?;
            }
            if !is_behind {
                // The upload thread unparks this one when it makes progress.
                self.runtime.wait(POLL_INTERVAL, self.uploading.as_mut().map(|upload| &mut upload.job)).await;
            }
        }
        self.write_logs()?;
        self.write_head()
    }

    /// Whether the backups have a new cluster ID. The caller of [`follow`] then starts a new chain.
    async fn has_left_chain(&self, source: &mut impl Source) -> anyhow::Result<bool> {
        Ok(source.cluster().await? != self.cluster)
    }

    /// Checks a listing for the files that a restore needs, and requests a new base backup if the chain is
    /// broken.
    fn check_listing(&mut self, mut listing: Listing, written: &[u64]) {
        let (least, most) = CHECK_INTERVAL;
        let interval = (CHECK_TIME_PER_FILE * listing.files.len() as u32).clamp(least, most);
        self.next_check = Instant::now()
            + if self.needs_retention { Duration::ZERO } else { self.runtime.interval(interval) };
        let mut sizes = std::mem::replace(&mut self.sizes, listing.files.clone());
        listing.files.retain(|name, bytes| sizes.remove(name).is_none_or(|before| before <= *bytes));
        listing.files.retain(|name, bytes| *bytes > 0 || !name.is_backup());
        self.sizes.extend(
            sizes.into_iter().filter(|(name, _)| written.get(name.shard).is_some_and(|end| name.last > *end)),
        );
        let bases = listing.files.iter().filter(|(name, _)| name.is_backup());
        self.largest_base_bytes = bases.map(|(_, bytes)| *bytes).max().unwrap_or(0);
        let before =
            std::mem::replace(&mut self.base, BaseBackup::newest(&listing)).map(|base| base.name().clone());
        let expected = before.or(listing.missing.iter().find(|name| name.is_backup()).cloned());
        match (&self.base, expected) {
            (base, Some(expected)) if base.as_ref().is_none_or(|base| *base.name() < expected) => {
                self.break_chain(&format!("the base backup {expected} is missing or truncated"));
            }
            (None, _) => self.require_base(),
            (Some(base), _) => {
                let (gap, has_keys) = (
                    base.find_gap(&listing, written),
                    base.is_encrypted_for(&listing, self.saver.recipients.fingerprint()),
                );
                let shrunk = base.has_shrunk(&listing).then(|| {
                    "a file of the newest base backup or of its log is truncated or missing".to_owned()
                });
                if let Some(gap) = gap.or(shrunk) {
                    self.break_chain(&gap);
                }
                if !has_keys {
                    tracing::info!(
                        "the newest base backup is not encrypted as configured: starting a new one"
                    );
                    self.require_base();
                    self.is_paused = true;
                }
            }
        }
        let window = RestorableWindow::of(&listing).filter(|_| !self.needs_base);
        self.saver.progress.update(|stats| stats.window = window);
    }

    fn require_base(&mut self) {
        self.needs_base = true;
        self.saver.progress.update(|stats| (stats.complete_ms, stats.window) = (None, None));
    }

    fn break_chain(&mut self, why: &str) {
        let warning = format!(
            "the current state cannot be restored from {} until a new base backup is complete: {why}",
            self.location()
        );
        tracing::warn!("{warning}");
        self.saver.progress.update(|stats| stats.chain_breaks += 1);
        self.saver.progress.warn(WarningKind::Chain, Some(warning));
        self.require_base();
    }

    fn location(&self) -> String {
        self.saver.store.display_path("")
    }

    /// Processes the result of a finished check of the location, and starts a new check when one is due.
    /// Returns a position of another history, if the check has found one.
    async fn poll_check(&mut self, source: &mut impl Source) -> anyhow::Result<Option<Position>> {
        if let Some(Checking { job, written }) = self.checking.take_if(|checking| checking.job.is_finished())
        {
            let listing = job.join().await;
            let warning =
                listing.as_ref().err().map(|error| format!("the backups cannot be checked: {error:#}"));
            self.saver.progress.warn(WarningKind::Check, warning);
            self.next_check = Instant::now() + CHECK_INTERVAL.0;
            if let Some(listing) = listing.ok().filter(|_| !is_injected(Bug::BackupChainUnchecked)) {
                if let Some(foreign) = self.find_foreign_file(source, &listing).await? {
                    return Ok(Some(foreign));
                }
                self.check_listing(listing, &written);
            }
        }
        if self.checking.is_some()
            || self.uploading.is_some()
            || self.needs_base
            || Instant::now() < self.next_check
        {
            return Ok(None);
        }
        let (saver, cluster, is_cancelled) = (self.saver, self.cluster.clone(), self.is_cancelled);
        let may_expire = source.has_current_policy();
        self.needs_retention = false;
        let check = async move || {
            let mut listing = Listing::read(&saver.store, Some(&cluster))?;
            if may_expire {
                saver.apply_retention(&mut listing, is_cancelled);
            }
            Ok(listing)
        };
        let written =
            self.cursors.iter().map(|cursor| cursor.end.as_ref().map_or(0, |end| end.last)).collect();
        self.checking = Some(Checking { job: self.runtime.spawn("backup-check", check)?, written });
        Ok(None)
    }

    /// Starts a base backup when one is due. Returns true when the upload has finished or failed.
    async fn poll_upload(&mut self, source: &mut impl Source) -> anyhow::Result<bool> {
        let Some(uploading) = &mut self.uploading else {
            let is_due = |base: &BaseBackup| {
                base.log_bytes > 0 && base.is_outdated(wall_ms(), self.largest_base_bytes)
                    || source.base_requested_at() >= Some(base.name().last)
            };
            // The listing of a running check would lack the new base backup.
            let may_begin = self.checking.is_none()
                && self.retry.is_none_or(|(at, pause)| at.elapsed() >= self.runtime.interval(pause));
            if may_begin && (self.needs_base || self.base.as_ref().is_some_and(is_due)) {
                self.begin_upload(source)?;
            }
            return Ok(false);
        };
        let mut is_finished = uploading.job.is_finished();
        loop {
            match uploading.begun.try_recv() {
                Ok(positions) => {
                    // The caller is about to notice the new ID.
                    if positions[0].cluster != self.cluster {
                        return Ok(false);
                    }
                    for position in &positions {
                        uploading.ids.push(identify(source, position).await?);
                    }

                    let base = uploading.positions.insert(BaseBackup { positions, bytes: 0, log_bytes: 0 });
                    for (shard, cursor) in self.cursors.iter_mut().enumerate() {
                        if cursor.end.is_none() {
                            let id = uploading.ids.get(shard).copied().unwrap_or(PositionId::START);
                            *cursor = ShardCursor::after(base.position(shard), id);
                        }
                    }
                    self.is_paused = false;
                }
                Err(error) => {
                    is_finished |= error == mpsc::TryRecvError::Disconnected;
                    return Ok(is_finished);
                }
            }
        }
    }

    fn begin_upload(&mut self, source: &mut impl Source) -> anyhow::Result<()> {
        let (saver, is_cancelled, mut snapshot) = (self.saver, self.is_cancelled, source.snapshot());
        let ((sender, begun), shipper) = (mpsc::channel(), thread::current());
        let upload = async move || {
            let upload = saver
                .upload(&mut snapshot, is_cancelled, |positions| {
                    let _ = sender.send(positions.to_vec());
                    shipper.unpark();
                })
                .await;
            drop(sender);
            shipper.unpark();
            upload
        };
        let job = self.runtime.spawn("backup-base", upload)?;
        self.uploading = Some(Uploading { job, begun, positions: None, ids: Vec::new() });
        Ok(())
    }

    /// Publishes the uploaded base backup. The caller has written the log that leads up to it.
    async fn publish(&mut self) -> anyhow::Result<()> {
        let Uploading { job, ids, .. } = self.uploading.take().context("no base backup is in progress")?;
        let upload = job.join().await?;
        ensure!(upload.positions[0].cluster == self.cluster, "the cluster ID has changed meanwhile");
        let (positions, complete_ms, taken_ms) =
            (upload.positions.clone(), upload.complete_ms, upload.taken_ms);
        let bytes = self.saver.publish(upload, &ids)?;
        for mark in &positions[1..] {
            self.saver.store.put(&mark.to_string(), b"")?;
        }
        self.retry = None;
        self.saver.progress.warn(WarningKind::Base, None);
        self.sizes.insert(positions[0].clone(), bytes);
        self.base = Some(BaseBackup { positions, bytes, log_bytes: 0 });
        (self.needs_retention, self.next_check, self.is_head_stale) = (true, Instant::now(), true);
        if self.needs_base {
            self.earliest_ms = taken_ms;
        }
        // The log of a shard may have developed a gap after this backup started.
        self.needs_base = self.cursors.iter().any(|cursor| cursor.end.is_none());
        self.saver.progress.update(|stats| stats.snapshot = None);
        self.report_complete(self.log_complete_ms().unwrap_or(0).max(complete_ms));
        Ok(())
    }

    /// Every write acknowledged before this time has been fetched.
    fn log_complete_ms(&self) -> Option<u64> {
        self.cursors.iter().map(|cursor| cursor.complete_ms).min().flatten()
    }

    /// Reports a time as restorable, if `quorate restore --time` accepts it.
    fn report_complete(&mut self, complete_ms: u64) {
        if self.needs_base {
            return;
        }
        if complete_ms < self.earliest_ms {
            // The next entries reach past the base backup, so they are written at once.
            self.log_written = None;
            return;
        }
        self.earliest_ms = 0;
        self.saver.progress.warn(WarningKind::Chain, None);
        self.saver.progress.set_complete(complete_ms);
    }

    /// Records a failed base backup and schedules a retry. Log shipping continues meanwhile.
    fn record_failed_base(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        if !self.retries {
            return Err(error);
        }
        let warning = format!("a base backup has failed and will be retried: {error:#}");
        tracing::error!("{warning}");
        self.saver.progress.warn(WarningKind::Base, Some(warning));
        self.saver.progress.update(|stats| (stats.failures, stats.snapshot) = (stats.failures + 1, None));
        let pause = self.retry.map_or(RETRY_BACKOFF.0, |(_, pause)| (pause * 2).min(RETRY_BACKOFF.1));
        self.retry = Some((Instant::now(), pause));
        Ok(())
    }

    /// Fetches more entries of a shard. Returns true if the node has still more.
    async fn fetch(&mut self, source: &mut impl Source, shard: usize) -> anyhow::Result<bool> {
        let cursor = &self.cursors[shard];
        let Some(end) = &cursor.end else { return Ok(false) };
        let from = cursor.last.unwrap_or(Position::at(end, cursor.end_id));
        let caught_up_ms = source.caught_up_ms(shard);
        let entries = source.log(shard, from.index, from.term).await?;

        if entries.as_ref().is_none_or(|entries| !entries.is_empty()) {
            if self.has_left_chain(source).await? {
                return Ok(false);
            }
            // The log may come from other nodes, which can be reverted while this process runs. The next
            // attempt leaves the chain. Comparing the batch too would read the log twice.
            let by_digest = Position { id: PositionId { batch: None, ..from.id }, ..from };
            ensure!(
                compare(source, by_digest).await? != Relation::Foreign,
                "the history of shard {shard} has changed before entry {}",
                from.index + 1
            );
        }
        let Some(entries) = entries else {
            self.write_logs()?;
            self.skip_to_base(source, shard, from.index).await?;
            return Ok(true);
        };

        let cursor = &mut self.cursors[shard];
        match log_archive::verify_chunk(&entries)? {
            // The node may have more entries, but none with an earlier timestamp.
            Some(LastEntry { index, term, time_ms, batch }) => {
                let digest = source.position(shard, index).await?.digest();
                let id = PositionId { digest, batch: batch.or(from.id.batch) };
                cursor.entries.extend_from_slice(&entries);
                cursor.last = Some(Position { shard, index, term, id });
                cursor.complete_ms = time_ms.map(|ms| ms - 1).or(cursor.complete_ms);
            }
            None => cursor.complete_ms = Some(caught_up_ms),
        }
        Ok(entries.len() >= BACKLOG_BYTES)
    }

    /// Handles a node that has compacted away the entries after `last`. Shipping resumes at a later base
    /// backup, or at a new one.
    async fn skip_to_base(
        &mut self,
        source: &mut impl Source,
        shard: usize,
        last: u64,
    ) -> anyhow::Result<()> {
        let why = format!("the node has discarded the log of shard {shard} after entry {last}");
        if let Some(base) = &self.base {
            let recorded = positions::read(&self.saver.store, base.name())?.unwrap_or_default();
            if let Some(&at) = recorded.get(shard).filter(|at| at.index > last)
                && compare(source, at).await? == Relation::Own
            {
                tracing::warn!("{why}: shipping resumes at the newest base backup");
                self.cursors[shard] = ShardCursor::after(at.mark(&self.cluster), at.id);
                return Ok(());
            }
        }

        self.break_chain(&why);
        let at_upload = self.uploading.as_ref().and_then(|upload| {
            let end = upload.positions.as_ref()?.position(shard);
            (end.last > last).then(|| ShardCursor::after(end, upload.ids[shard]))
        });
        self.cursors[shard] = at_upload.unwrap_or_default();
        Ok(())
    }

    fn write_logs(&mut self) -> anyhow::Result<()> {
        for cursor in &mut self.cursors {
            let (Some(end), Some(last)) = (&mut cursor.end, cursor.last.take()) else { continue };
            let from = Position::at(end, std::mem::replace(&mut cursor.end_id, last.id));
            let (name, bytes) =
                self.saver.write_log(&self.cluster, from, last, &std::mem::take(&mut cursor.entries))?;
            self.base.iter_mut().for_each(|base| base.log_bytes += bytes);
            self.sizes.insert(name.clone(), bytes);
            *end = name;
            (self.log_written, self.is_head_stale) = (Some(Instant::now()), true);
        }
        let shipped = self.cursors.iter().map(|cursor| cursor.end.as_ref().map(|end| end.last)).collect();
        self.saver.progress.update(|stats| stats.shipped = shipped);
        if let Some(complete_ms) = self.log_complete_ms() {
            self.report_complete(complete_ms);
        }
        Ok(())
    }

    fn write_head(&mut self) -> anyhow::Result<()> {
        // While the chain is broken, keep the old head file, so that a successor detects the break too.
        if !self.needs_base && std::mem::take(&mut self.is_head_stale) {
            let logs = self
                .cursors
                .iter()
                .filter_map(|cursor| cursor.end.as_ref())
                .filter(|end| end.first.is_some());
            let newest: Vec<&Name> = self.base.iter().map(BaseBackup::name).chain(logs).collect();
            write_head(&self.saver.store, &newest, self.base.as_ref().map(|base| base.sizes(&self.sizes)))?;
            self.head_written = Some(Instant::now());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
