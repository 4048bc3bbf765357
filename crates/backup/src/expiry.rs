//! Selects the files that expire: by age, by count, or because a directory is short of space.
//!
//! The *first* base backup is the one at which the retained log begins. Older base backups that stay are
//! *daily backups*, without a log.

mod removal;

use std::collections::{BTreeMap, BTreeSet};

use quorate_env::calendar::stamp;
use quorate_inject::inject;
use quorate_replica::backup::log_archive::Name;

use crate::chain::is_log;
use crate::listing::Listing;

/// The log expires in this many steps for each window, so that a restore rarely loses a file that it is about
/// to read.
const STEPS_PER_WINDOW: u64 = 24;
/// Neither age nor a lack of space removes these newest base backups. If the newest is damaged, a restore
/// uses the other and the log.
const BASES_MIN: usize = 2;

/// Which backups are retained.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Policy {
    #[default]
    All,
    /// This many base backups, with their log.
    Count(usize),
    /// Every moment of the last `window_ms`, and a base backup for each of `days` earlier days. At least as
    /// many base backups keep their log. With `--keep`, that holds even if space is short.
    Age { window_ms: u64, days: usize, is_from_keep: bool },
}

impl Policy {
    /// The policy of `quorate backup --keep`. With `--follow`, the number counts days, because a busy cluster
    /// starts a base backup every few seconds.
    pub(crate) fn of_command(keep: Option<usize>, follows: bool) -> Self {
        const DAY_MS: u64 = 86_400_000;
        // A longer window would reach beyond the years that file names can have.
        const DAYS_MAX: usize = 36_500;
        match keep {
            None => Self::All,
            Some(days) if follows => {
                Self::Age { window_ms: days.min(DAYS_MAX) as u64 * DAY_MS, days, is_from_keep: true }
            }
            Some(count) => Self::Count(count),
        }
    }
}

/// What retention removes from a location.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Expiry {
    /// Base backups, marks and log files.
    pub(crate) files: Vec<Name>,
    /// The base backup at which the log then begins.
    pub(crate) first: Option<Name>,
    /// The log expires sooner than the policy says, to free space.
    pub(crate) is_early: bool,
}

impl Expiry {
    /// `missing_bytes` is the space that the location needs. Only [`Policy::Age`] shortens its window for
    /// that.
    pub(crate) fn of(listing: &Listing, policy: Policy, now_ms: u64, missing_bytes: u64) -> Self {
        // Backups are sorted by log position, so a clock that steps back cannot reorder them.
        let bases: Vec<&Name> = listing.files.keys().filter(|name| name.is_backup()).collect();
        match policy {
            Policy::All => Self::default(),
            Policy::Count(keep) => match bases.len().checked_sub(keep) {
                Some(first) => Self::before(listing, bases[first], &BTreeSet::new()),
                None => Self::default(),
            },
            Policy::Age { .. } if bases.is_empty() => Self::default(),
            Policy::Age { window_ms, days, is_from_keep } => {
                let daily = daily_backups(&bases, days);
                let at = |first: usize| Self::before(listing, bases[first], &daily);
                let due = first_in_window(listing, &bases, now_ms, window_ms, days.max(BASES_MIN));

                let count_min = if is_from_keep { days.max(BASES_MIN) } else { BASES_MIN };
                // A later first backup frees more space, so a binary search finds the earliest that suffices.
                let sooner = Vec::from_iter(due..bases.len().saturating_sub(count_min));
                let first = due + sooner.partition_point(|first| at(*first).bytes(listing) < missing_bytes);
                debug_assert!(missing_bytes > 0 || first == due, "only a lack of space shortens the window");
                Self { is_early: first > due, ..at(first) }
            }
        }
    }

    /// The files before the base backup `first` that it does not need, except the `daily` ones.
    fn before(listing: &Listing, first: &Name, daily: &BTreeSet<&Name>) -> Self {
        let bounds = positions_at(listing, first);
        let is_obsolete = |name: &Name| match bounds.get(&name.shard) {
            // A log file that reaches past the bound has entries that a restore from `first` replays.
            Some(bound) if is_log(name) => name.last <= bound.last,
            Some(bound) => name < *bound,
            None => false,
        };

        let expired = listing.files.keys().filter(|name| is_obsolete(name) && !daily.contains(name));
        let files = Vec::from_iter(expired.cloned());
        debug_assert!(
            !files.iter().any(|name| name.is_backup() && name >= first),
            "the first base backup and all later ones stay"
        );
        Self { files, first: Some(first.clone()), is_early: false }
    }

    /// The space that the removal frees.
    fn bytes(&self, listing: &Listing) -> u64 {
        self.files.iter().map(|name| listing.files[name]).sum()
    }
}

/// For each shard, the position after which a restore from `base` needs the log: the backup itself for
/// shard 0, and else the newest mark that is not later than the backup.
fn positions_at<'a>(listing: &'a Listing, base: &'a Name) -> BTreeMap<usize, &'a Name> {
    let mut positions = BTreeMap::<usize, &Name>::new();
    for mark in listing.files.keys().filter(|name| !is_log(name) && name.time <= base.time) {
        // If two nodes wrote a mark in the same second, the lower position counts.
        if positions.get(&mark.shard).is_none_or(|known| known.time < mark.time) {
            positions.insert(mark.shard, mark);
        }
    }
    positions.insert(0, base);
    positions
}

/// The position in `bases` of the newest one from which the whole window can be restored, and which leaves at
/// least `count_min`.
fn first_in_window(
    listing: &Listing,
    bases: &[&Name],
    now_ms: u64,
    window_ms: u64,
    count_min: usize,
) -> usize {
    let step_ms = (window_ms / STEPS_PER_WINDOW).max(1);
    // A name has its time rounded down, so it must be earlier than this.
    let start = stamp(now_ms.saturating_sub(window_ms) / step_ms * step_ms);
    // A name from the far future was written with a wrong clock, and must not stop expiry.
    let far_future = stamp(now_ms + window_ms);
    let old = bases.iter().enumerate().take_while(|(_, base)| base.time < start || base.time > far_future);

    // An empty file is truncated, so the window cannot begin with it.
    let usable = old.filter(|(_, base)| base.time < start && listing.files[**base] > 0);
    let mut by_age = 0;
    if let Some((newest, _)) = usable.last() {
        by_age = newest;
        inject!(BackupsExpireEarly => by_age += 1);
    }
    by_age = by_age.min(bases.len().saturating_sub(count_min));

    // A longer window does not bring back the log that has expired.
    let expired = listing.log_starts.iter().map(|start| bases.partition_point(|base| *base < start));
    expired.fold(by_age, usize::max).min(bases.len() - 1)
}

/// The first base backup of the newest day, and of each of the `days` days before it that have one.
///
/// Days without backups do not count, so neither a pause nor a clock that jumps ahead removes these.
fn daily_backups<'a>(bases: &[&'a Name], days: usize) -> BTreeSet<&'a Name> {
    const DAY_LEN: usize = "2026-12-18".len();
    let of_each_day = bases.chunk_by(|a, b| a.time.get(..DAY_LEN) == b.time.get(..DAY_LEN));
    let count = if days == 0 { 0 } else { days + 1 };
    of_each_day.rev().take(count).map(|day| day[0]).collect()
}

#[cfg(test)]
mod tests;
