//! Lists the location periodically, because its files can be deleted or truncated after they were written. A
//! check then removes the expired files, unless the listing has a file of another history.

use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::inject;
use quorate_replica::backup::log_archive::Name;

use super::Shipper;
use crate::chain::{BaseBackup, is_log};
use crate::listing::Listing;
use crate::positions::Position;
use crate::progress::WarningKind;
use crate::runtime::Job;
use crate::source::Source;
use crate::window::RestorableWindow;

/// The interval between checks grows with the number of files: a store lists 1,000 per request, and may
/// charge for each request.
const CHECK_TIME_PER_FILE: Duration = Duration::from_millis(10);
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(10);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(900);
/// A check that takes longer raises a warning, because no base backup starts meanwhile.
const CHECK_DURATION_MAX: Duration = Duration::from_secs(900);

/// A check that runs in the background.
pub(super) struct Checking<'scope> {
    job: Job<'scope, anyhow::Result<Listing>>,
    /// The last shipped entry of each shard when the check started. The listing may lack later files.
    written: Vec<u64>,
    began: Instant,
    /// The listing has been compared with the cluster's history, and the job removes the expired files.
    is_removing: bool,
}

impl<'scope> Shipper<'scope, '_> {
    /// Processes the result of a finished check of the location, and starts a new check when one is due.
    /// Returns a position of another history, if the check has found one.
    pub(super) async fn poll_check(&mut self, source: &mut impl Source) -> anyhow::Result<Option<Position>> {
        if let Some(finished) = self.checking.take_if(|checking| checking.job.is_finished())
            && let Some(foreign) = self.finish_check(source, finished).await?
        {
            return Ok(Some(foreign));
        }

        if self.checking.as_ref().is_some_and(|checking| checking.began.elapsed() > CHECK_DURATION_MAX) {
            let warning = "the backups cannot be checked: a check has not ended after 15 minutes, and \
                           delays the next base backup";
            self.saver.progress.warn(WarningKind::Check, Some(warning.to_owned()));
        }

        // A listing from during an upload would lack the new base backup.
        let is_busy = self.checking.is_some() || self.uploading.is_some();
        if !is_busy && !self.needs_base && Instant::now() >= self.next_check {
            self.begin_check()?;
        }
        Ok(None)
    }

    fn begin_check(&mut self) -> anyhow::Result<()> {
        let saver = self.saver;
        let cluster = self.cluster.clone();
        self.needs_retention = false;
        let check = async move || Listing::read(&saver.store, Some(&cluster));

        let written =
            self.cursors.iter().map(|cursor| cursor.end.as_ref().map_or(0, |end| end.last)).collect();
        let job = self.runtime.spawn("backup-check", check)?;
        self.checking = Some(Checking { job, written, began: Instant::now(), is_removing: false });
        Ok(())
    }

    /// Starts to remove the expired files of a listing. Files that were added since then stay.
    fn begin_removal(&self, mut listing: Listing) -> anyhow::Result<Job<'scope, anyhow::Result<Listing>>> {
        let saver = self.saver;
        let is_cancelled = self.is_cancelled;
        let remove = async move || {
            saver.apply_retention(&mut listing, is_cancelled);
            Ok(listing)
        };
        Ok(self.runtime.spawn("backup-check", remove)?)
    }

    /// Acts on the listing of a finished check. Returns a position of another history, if it has one.
    async fn finish_check(
        &mut self,
        source: &mut impl Source,
        Checking { job, written, began, is_removing }: Checking<'scope>,
    ) -> anyhow::Result<Option<Position>> {
        let listing = job.join().await;
        let warning = listing.as_ref().err().map(|error| format!("the backups cannot be checked: {error:#}"));
        self.saver.progress.warn(WarningKind::Check, warning);
        self.next_check = Instant::now() + CHECK_INTERVAL_MIN;

        let Ok(listing) = listing else { return Ok(None) };
        inject!(BackupChainUnchecked => return Ok(None));

        if !is_removing {
            // This comes first. A base backup of another history would make those of this one expire, and
            // `check_listing` records the files of other processes as known.
            if let Some(foreign) = self.find_foreign_file(source, listing.files.keys()).await? {
                return Ok(Some(foreign));
            }

            // An outdated policy could remove files that the current one keeps.
            if source.has_current_policy() {
                let job = self.begin_removal(listing)?;
                self.checking = Some(Checking { job, written, began, is_removing: true });
                return Ok(None);
            }
        }
        self.check_listing(listing, &written);
        Ok(None)
    }

    /// Checks a listing for the files that a restore needs, and requests a new base backup if the chain is
    /// broken. `written` has the last entry of each shard that the listing must reach.
    pub(super) fn check_listing(&mut self, mut listing: Listing, written: &[u64]) {
        self.schedule_check(&listing);
        self.set_backs.extend(listing.set_backs.iter().map(|marker| (marker.shard, marker.last)));

        self.highest_base = listing.highest_base().cloned();
        self.drop_truncated_files(&mut listing, written);

        let bases = listing.files.iter().filter(|(name, _)| name.is_backup());
        self.largest_base_bytes = bases.map(|(_, bytes)| *bytes).max().unwrap_or(0);

        // A shipper that has just started knows the newest base backup only from the head file.
        let known = std::mem::replace(&mut self.base, BaseBackup::newest(&listing));
        let expected =
            known.as_ref().map(BaseBackup::name).or(listing.missing.iter().find(|it| it.is_backup()));
        self.check_chain(&listing, expected, written);
        self.check_head(&listing.heads);

        let window = RestorableWindow::of(&listing).filter(|_| !self.needs_base);
        self.saver.progress.update(|stats| stats.window = window);
    }

    /// Has the head file written again if it ends before the log. An earlier shipper may have written it
    /// late, or not at all, and a restore would take that for an unfinished upload.
    fn check_head(&mut self, head: &[Name]) {
        let is_named = |end: &Name| head.iter().any(|name| name.shard == end.shard && name.last >= end.last);
        let mut ends = self.cursors.iter().filter_map(|cursor| cursor.end.as_ref());
        let is_behind = ends.any(|end| is_log(end) && !is_named(end));
        self.is_head_stale |= is_behind;
    }

    fn schedule_check(&mut self, listing: &Listing) {
        let interval = CHECK_TIME_PER_FILE * listing.files.len() as u32;
        let interval = self.runtime.interval(interval.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX));
        self.next_check = Instant::now() + if self.needs_retention { Duration::ZERO } else { interval };
    }

    /// Removes from the listing the files that have shrunk, and the empty base backups, so that they count as
    /// missing. Records the sizes for the next check.
    fn drop_truncated_files(&mut self, listing: &mut Listing, written: &[u64]) {
        let mut earlier_sizes = std::mem::replace(&mut self.sizes, listing.files.clone());
        listing.files.retain(|name, bytes| earlier_sizes.remove(name).is_none_or(|before| before <= *bytes));
        listing.files.retain(|name, bytes| *bytes > 0 || !name.is_backup());

        // Of the files that are not listed, those that were written during the check still exist.
        let is_recent = |name: &Name| written.get(name.shard).is_some_and(|end| name.last > *end);
        self.sizes.extend(earlier_sizes.into_iter().filter(|(name, _)| is_recent(name)));
    }

    /// Requests a new base backup unless the newest one is at least the `expected` one, has its whole log,
    /// and is encrypted as configured.
    fn check_chain(&mut self, listing: &Listing, expected: Option<&Name>, written: &[u64]) {
        if let Some(expected) = expected
            && self.base.as_ref().is_none_or(|base| base.name() < expected)
        {
            return self.break_chain(&format!("the base backup {expected} is missing or truncated"));
        }
        let Some(base) = &self.base else { return self.require_base() };

        let gap = base.find_gap(listing, written);
        let has_shrunk = base.has_shrunk(listing);
        let has_keys = base.is_encrypted_for(listing, self.saver.recipients.fingerprint());

        if let Some(gap) = gap {
            self.break_chain(&gap);
        } else if has_shrunk {
            self.break_chain("a file of the newest base backup or of its log is truncated or missing");
        }

        if !has_keys {
            tracing::info!("the newest base backup is not encrypted as configured: starting a new one");
            self.require_base();
            // A key marker must precede every file that is encrypted for its keys.
            self.is_paused = true;
        }
    }
}
