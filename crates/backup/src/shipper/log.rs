//! Fetches the entries of each shard from the node, and writes them to log files.

use std::time::Duration;

use anyhow::ensure;
use quorate_env::Instant;
use quorate_env::calendar::stamp;
use quorate_replica::backup::log_archive::{self, LastEntry, Name};
use quorate_replica::backup::position::PositionId;

use super::{ShardCursor, Shipper};
use crate::chain::{BaseBackup, is_log};
use crate::history::{Relation, compare};
use crate::listing::{set_back_name, write_head};
use crate::positions::{self, Position};
use crate::progress::WarningKind;
use crate::source::Source;

/// A reply of this size indicates that the node has more entries to send.
const BACKLOG_BYTES: usize = 512 << 10;
/// A smaller step back of the clock is not recorded, because two shippers may differ by that much.
const SET_BACK_MS_MIN: u64 = 2000;
/// How often a silent log is tried. Each attempt delays the other logs by its timeouts.
const SILENT_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Checks that the shipped position `from` is still in the node's history.
///
/// The log may come from other nodes, which can be reverted while this process runs. After this error, the
/// next attempt leaves the chain.
async fn check_history(source: &mut impl Source, from: Position) -> anyhow::Result<()> {
    // Comparing the batch too would read the log twice.
    let by_digest = Position { id: PositionId { batch: None, ..from.id }, ..from };
    ensure!(
        compare(source, by_digest).await? != Relation::Foreign,
        "the history of shard {} has changed before entry {}",
        from.shard,
        from.index + 1
    );
    Ok(())
}

impl Shipper<'_, '_> {
    /// Fetches more entries of a shard. Returns true if the node has still more.
    pub(super) async fn fetch(&mut self, source: &mut impl Source, shard: usize) -> anyhow::Result<bool> {
        debug_assert!(!self.is_paused, "no log is shipped before the key marker of the next base backup");
        let cursor = &self.cursors[shard];
        let Some(end) = &cursor.end else { return Ok(false) };
        let from = cursor.last.unwrap_or(Position::at(end, cursor.end_id));

        let retry_delay = self.runtime.interval(SILENT_RETRY_DELAY);
        if cursor.unanswered_at.is_some_and(|at| at.elapsed() < retry_delay) && source.is_silent(shard) {
            return Ok(false);
        }

        // This time is read first, so that an empty reply proves that no earlier write is missing.
        let caught_up_ms = source.caught_up_ms(shard);
        let entries = match source.log(shard, from.index, from.term).await {
            // The other logs are still shipped. The restorable time stays where this one ends.
            Err(error) if source.is_silent(shard) => {
                tracing::warn!("log {shard} is not backed up until it answers: {error:#}");
                self.cursors[shard].unanswered_at = Some(Instant::now());
                return Ok(false);
            }
            entries => entries?,
        };

        // Any other reply changes the chain, so it must be of the same history.
        let is_at_end = entries.as_ref().is_some_and(Vec::is_empty);
        if !is_at_end {
            if self.has_left_chain(source).await? {
                return Ok(false);
            }
            check_history(source, from).await?;
        }

        let Some(entries) = entries else {
            // The new cursor would drop the buffered entries.
            self.write_logs()?;
            self.skip_to_base(source, shard, from.index).await?;
            return Ok(true);
        };

        let cursor = &mut self.cursors[shard];
        match log_archive::verify_chunk(&entries)? {
            Some(LastEntry { index, term, time_ms, batch }) => {
                let digest = source.position(shard, index).await?.digest();
                let id = PositionId { digest, batch: batch.or(from.id.batch) };
                cursor.entries.extend_from_slice(&entries);
                cursor.last = Some(Position { shard, index, term, id });
                // The node may have more entries, but none with an earlier timestamp.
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
        debug_assert!(self.cursors[shard].entries.is_empty(), "a cursor is replaced only once it is written");
        let why = format!("the node has discarded the log of shard {shard} after entry {last}");

        // If the newest base backup is past the gap, the current state stays restorable.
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

        // Unless the running upload is past the gap, the shard waits for the position of the next one.
        self.break_chain(&why);
        let at_upload = self.uploading.as_ref().and_then(|upload| upload.cursor_past(shard, last));
        self.cursors[shard] = at_upload.unwrap_or_default();
        Ok(())
    }

    /// Writes the buffered entries of each shard to a log file, and then reports them as shipped.
    ///
    /// After an error the cursors are unusable. The next shipper resumes from the files in the location.
    pub(super) fn write_logs(&mut self) -> anyhow::Result<()> {
        self.record_set_backs()?;

        for cursor in &mut self.cursors {
            let last = cursor.last.take();
            let (Some(end), Some(last)) = (&mut cursor.end, last) else { continue };
            let from = Position::at(end, cursor.end_id);
            let entries = std::mem::take(&mut cursor.entries);
            cursor.end_id = last.id;
            let (name, bytes) = self.saver.write_log(&self.cluster, from, last, &entries)?;

            if let Some(base) = &mut self.base {
                base.log_bytes += bytes;
            }
            self.sizes.insert(name.clone(), bytes);
            *end = name;
            self.log_written = Some(Instant::now());
            self.upload_ms = Some(self.saver.clock.now_ms());
            self.is_head_stale = true;
            if !self.needs_base {
                self.saver.progress.update(|stats| stats.saved_at = Some(Instant::now()));
                self.saver.progress.warn(WarningKind::Failure, None);
            }
        }

        // The nodes purge their logs up to these positions, so they may cover only what is in the location.
        debug_assert!(self.cursors.iter().all(|it| it.entries.is_empty()), "all fetched entries are written");
        let shipped = self.cursors.iter().map(|cursor| cursor.end.as_ref().map(|end| end.last)).collect();
        self.saver.progress.update(|stats| stats.shipped = shipped);
        if let Some(complete_ms) = self.log_complete_ms() {
            self.report_complete(complete_ms);
        }
        self.note_shipped_time();
        Ok(())
    }

    /// Takes the complete time for the head file. The logs are fetched one by one, so that time may precede
    /// entries of the last upload. The head file is written once more when it has passed them.
    fn note_shipped_time(&mut self) {
        // A log that has never answered this shipper leaves the time of its predecessor.
        let shipped_ms =
            self.log_complete_ms().filter(|ms| *ms > 0 && self.cursors.len() > 1 && self.tracks_idle_logs);
        self.shipped_ms = shipped_ms.or(self.shipped_ms);
        self.is_head_stale |= self.upload_ms.take_if(|ms| shipped_ms >= Some(*ms)).is_some();
    }

    /// Writes a set-back marker for each shard whose last log file is dated after the present.
    fn record_set_backs(&mut self) -> anyhow::Result<()> {
        let now_ms = self.saver.clock.now_ms();
        let future = stamp(now_ms + SET_BACK_MS_MIN);

        for end in self.cursors.iter().filter_map(|cursor| cursor.end.as_ref()) {
            if is_log(end) && end.time > future && self.set_backs.insert((end.shard, end.last)) {
                let marker = Name { time: stamp(now_ms), ..end.clone() };
                self.saver.writable()?.put(&set_back_name(&marker), b"")?;
            }
        }
        Ok(())
    }

    /// Names the newest files in the head file, so that a reader notices their loss.
    pub(super) fn write_head(&mut self) -> anyhow::Result<()> {
        // While the chain is broken, keep the old head file, so that a successor detects the break too.
        if self.needs_base || !self.is_head_stale {
            return Ok(());
        }
        self.is_head_stale = false;

        let logs = self.cursors.iter().filter_map(|cursor| cursor.end.as_ref()).filter(|end| is_log(end));
        let newest: Vec<&Name> = self.base.iter().map(BaseBackup::name).chain(logs).collect();
        let sizes = self.base.as_ref().map(|base| base.sizes(&self.sizes));
        write_head(
            self.saver.writable()?,
            &newest,
            sizes,
            self.shipped_ms.filter(|_| self.tracks_idle_logs),
        )?;
        self.head_written = Some(Instant::now());
        Ok(())
    }
}
