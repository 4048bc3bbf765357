//! Starts base backups when they are due, publishes them, and retries those that fail.
//!
//! An upload runs in the background. It reports its log positions early, so that a shard whose log has a gap
//! resumes there without waiting for the end of the upload.

use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use quorate_env::Instant;
use quorate_replica::backup::log_archive::Name;
use quorate_replica::backup::position::PositionId;

use super::{ShardCursor, Shipper};
use crate::chain::BaseBackup;
use crate::history::identify;
use crate::progress::WarningKind;
use crate::runtime::Job;
use crate::saver::Upload;
use crate::source::Source;

/// The minimum and maximum delay after a failed base backup. The delay doubles, because each attempt costs a
/// snapshot.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

/// When a base backup has failed, and the delay before the next attempt.
#[derive(Clone, Copy)]
pub(super) struct Retry {
    failed_at: Instant,
    delay: Duration,
}

/// The delay after a failure. A refusal with LOADING, as during a JOIN, has cost no snapshot.
fn next_delay(last: Option<Duration>, error: &anyhow::Error) -> Duration {
    let is_loading = format!("{error:#}").contains("LOADING ");
    match last {
        Some(last) if !is_loading => (last * 2).min(RETRY_DELAY_MAX),
        _ => RETRY_DELAY_MIN,
    }
}

/// A base backup that is being uploaded.
pub(super) struct Uploading<'scope, 'env> {
    pub(super) job: Job<'scope, anyhow::Result<Upload<'env>>>,
    /// Delivers the position of each shard, once. It is closed when the upload ends.
    begun: Receiver<Vec<Name>>,
    /// These positions, after they have arrived.
    positions: Option<BaseBackup>,
    /// The identities of these positions.
    ids: Vec<PositionId>,
}

impl Uploading<'_, '_> {
    /// A cursor at this backup's position in a shard, if that is known and past the entry `index`.
    pub(super) fn cursor_past(&self, shard: usize, index: u64) -> Option<ShardCursor> {
        let end = self.positions.as_ref()?.position(shard);
        (end.last > index).then(|| ShardCursor::after(end, self.ids[shard]))
    }

    /// Records the positions of the backup. The shards that wait for a base backup continue from there.
    async fn adopt_positions(
        &mut self,
        source: &mut impl Source,
        positions: Vec<Name>,
        cursors: &mut [ShardCursor],
    ) -> anyhow::Result<()> {
        debug_assert!(self.ids.is_empty(), "an upload reports its positions once");
        for position in &positions {
            self.ids.push(identify(source, position).await?);
        }

        let base = self.positions.insert(BaseBackup { positions, bytes: 0, log_bytes: 0 });
        for (shard, cursor) in cursors.iter_mut().enumerate() {
            if cursor.end.is_none() {
                // A shard that was created after the snapshot is shipped from its first entry.
                let id = self.ids.get(shard).copied().unwrap_or(PositionId::START);
                *cursor = ShardCursor::after(base.position(shard), id);
            }
        }
        Ok(())
    }
}

impl Shipper<'_, '_> {
    /// Starts a base backup when one is due. Returns true when the upload has finished or failed.
    pub(super) async fn poll_upload(&mut self, source: &mut impl Source) -> anyhow::Result<bool> {
        self.saver.progress.watch_base();
        let Some(uploading) = &mut self.uploading else {
            if self.may_begin_upload() && self.is_base_due(source) {
                self.begin_upload(source)?;
            }
            return Ok(false);
        };

        // This is read before the channel, so the positions of a finished upload are never missed.
        let is_finished = uploading.job.is_finished();
        loop {
            let positions = match uploading.begun.try_recv() {
                Ok(positions) => positions,
                Err(TryRecvError::Empty) => return Ok(is_finished),
                Err(TryRecvError::Disconnected) => return Ok(true),
            };
            // The caller is about to notice the new ID.
            if positions[0].cluster != self.cluster {
                return Ok(false);
            }

            uploading.adopt_positions(source, positions, &mut self.cursors).await?;
            // The upload has written its key marker before it has read the positions.
            self.is_paused = false;
        }
    }

    fn may_begin_upload(&self) -> bool {
        let has_waited = |retry: Retry| retry.failed_at.elapsed() >= self.runtime.interval(retry.delay);
        // The listing of a running check would lack the new base backup.
        self.checking.is_none() && self.retry.is_none_or(has_waited)
    }

    fn is_base_due(&self, source: &impl Source) -> bool {
        if self.needs_base {
            return true;
        }
        let Some(base) = &self.base else { return false };
        let now_ms = self.saver.clock.now_ms();

        // Without a later entry, a new base backup would have the same contents.
        let is_outdated = base.log_bytes > 0 && base.is_outdated(now_ms, self.largest_base_bytes);
        // Without a later entry in shard 0, it would be misdated too.
        let shipped = self.cursors.first().and_then(|cursor| cursor.end.as_ref());
        let can_correct_date =
            base.is_misdated(now_ms) && shipped.is_some_and(|end| end.last > base.name().last);
        is_outdated || can_correct_date || source.base_requested_at() >= Some(base.name().last)
    }

    fn begin_upload(&mut self, source: &mut impl Source) -> anyhow::Result<()> {
        debug_assert!(self.uploading.is_none() && self.checking.is_none(), "one background job at a time");
        let saver = self.saver;
        let is_cancelled = self.is_cancelled;
        let mut snapshot = source.snapshot();
        let previous = self.highest_base.clone();
        let (sender, begun) = mpsc::channel();
        let shipper = thread::current();

        let upload = async move || {
            let report_positions = |positions: &[Name]| {
                let _ = sender.send(positions.to_vec());
                shipper.unpark();
            };
            let upload = saver.upload(&mut snapshot, previous.as_ref(), is_cancelled, report_positions).await;

            // The shipper may wake before this thread has ended. The closed channel tells it the result is
            // due.
            drop(sender);
            shipper.unpark();
            upload
        };

        let job = self.runtime.spawn("backup-base", upload)?;
        self.uploading = Some(Uploading { job, begun, positions: None, ids: Vec::new() });
        Ok(())
    }

    /// Publishes the uploaded base backup. The caller has written the log that leads up to it.
    pub(super) async fn publish(&mut self) -> anyhow::Result<()> {
        debug_assert!(
            self.cursors.iter().all(|it| it.entries.is_empty()),
            "the log precedes its base backup"
        );
        let Uploading { job, ids, .. } = self.uploading.take().context("no base backup is in progress")?;
        let upload = job.join().await?;
        ensure!(upload.positions[0].cluster == self.cluster, "the cluster ID has changed meanwhile");

        let positions = upload.positions.clone();
        let Upload { complete_ms, taken_ms, .. } = upload;
        let bytes = self.saver.publish(upload, &ids)?;
        // The backup is visible now, so even an abandoned shipper completes it.
        for mark in &positions[1..] {
            self.saver.store.put(&mark.to_string(), b"")?;
        }

        self.retry = None;
        self.saver.progress.update(|stats| stats.base_failing_since = None);
        self.saver.progress.warn(WarningKind::Base, None);
        self.sizes.insert(positions[0].clone(), bytes);
        self.highest_base = Some(positions[0].clone());
        self.base = Some(BaseBackup { positions, bytes, log_bytes: 0 });
        self.is_head_stale = true;

        // The next check removes the files that the new backup makes obsolete.
        self.needs_retention = true;
        self.next_check = Instant::now();

        if self.needs_base {
            self.earliest_ms = taken_ms;
        }
        // The log of a shard may have developed a gap after this backup started.
        self.needs_base = self.cursors.iter().any(|cursor| cursor.end.is_none());
        self.report_complete(self.log_complete_ms().unwrap_or(0).max(complete_ms));
        self.saver.progress.update(|stats| stats.snapshot = None);
        Ok(())
    }

    /// Records a failed base backup and schedules a retry. Log shipping continues meanwhile.
    pub(super) fn record_failed_base(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        if !self.retries {
            return Err(error);
        }

        let warning = format!("a base backup has failed and will be retried: {error:#}");
        tracing::error!("{warning}");
        // During a JOIN, or while a log has no majority, no other node could take a base backup either.
        let is_cluster_wide = warning.contains("LOADING ") || warning.contains("CLUSTERDOWN ");
        self.saver.progress.warn(WarningKind::Base, Some(warning));
        self.saver.progress.update(|stats| {
            let since = stats.base_failing_since.unwrap_or_else(Instant::now);
            stats.base_failing_since = (!is_cluster_wide).then_some(since);
            stats.failures += 1;
            stats.snapshot = None;
        });

        let delay = next_delay(self.retry.map(|last| last.delay), &error);
        self.retry = Some(Retry { failed_at: Instant::now(), delay });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn the_delay_doubles_unless_the_node_is_loading() {
        let after = |error: anyhow::Error| next_delay(Some(RETRY_DELAY_MIN), &error.context("no snapshot"));
        assert_eq!(after(anyhow!("the disk is full")), 2 * RETRY_DELAY_MIN);
        assert_eq!(after(anyhow!("LOADING this region is loading its first copy")), RETRY_DELAY_MIN);
    }
}
