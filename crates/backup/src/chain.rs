//! The backup chain: the newest base backup and every log entry after it.

use std::collections::BTreeMap;

use quorate_env::calendar::{stamp, stamp_ms};
use quorate_replica::backup::log_archive::{Name, position_in};

use crate::listing::{Listing, Sizes};

/// A new base backup is due when the newest one reaches this age.
const BASE_AGE_MAX_MS: u64 = 24 * 3600 * 1000;
/// A new base backup is also due when the log after the newest one has reached this size and twice the size
/// of the largest base backup. Replaying such a log would take longer than restoring from a new one. The
/// largest counts, so that a mass deletion does not make base backups more frequent, which would expire the
/// earlier ones sooner under `backup-keep`.
const LOG_BYTES_MIN: u64 = 64 << 20;

/// Whether this is a log file. Any other name is that of a base backup or of a mark.
pub(crate) fn is_log(name: &Name) -> bool {
    name.first.is_some()
}

/// A base backup, usually the newest one.
#[derive(Debug, Clone)]
pub(crate) struct BaseBackup {
    /// The name of the backup, followed by the mark file of each other shard. A mark records the log position
    /// of that shard in the backup.
    pub(crate) positions: Vec<Name>,
    pub(crate) bytes: u64,
    /// The total size of the log files after the backup.
    pub(crate) log_bytes: u64,
}

impl BaseBackup {
    /// The base backup with the highest log position.
    pub(crate) fn newest(listing: &Listing) -> Option<Self> {
        Some(Self::named(listing.files.keys().rfind(|name| name.is_backup())?, listing))
    }

    /// A base backup of the listing.
    pub(crate) fn named(name: &Name, listing: &Listing) -> Self {
        let bytes = listing.files[name];
        let marks = || listing.files.keys().filter(|name| !is_log(name));
        let shards = marks().next_back().map_or(1, |mark| mark.shard + 1);
        let position = |shard| {
            position_in(name, shard, marks()).cloned().unwrap_or_else(|| start_of(shard, &name.cluster))
        };

        let mut base = Self { positions: (0..shards).map(position).collect(), bytes, log_bytes: 0 };
        base.log_bytes = base.sizes(&listing.files).log_bytes;
        base
    }

    pub(crate) fn name(&self) -> &Name {
        &self.positions[0]
    }

    /// The position after which the log of a shard continues.
    pub(crate) fn position(&self, shard: usize) -> Name {
        self.positions.get(shard).cloned().unwrap_or_else(|| start_of(shard, &self.name().cluster))
    }

    /// The log files after this backup, ordered by shard and last entry.
    pub(crate) fn log<'a>(
        &'a self,
        files: &'a BTreeMap<Name, u64>,
    ) -> impl Iterator<Item = (&'a Name, &'a u64)> {
        let last_in_base = |shard: usize| self.positions.get(shard).map_or(0, |position| position.last);
        files.iter().filter(move |(name, _)| is_log(name) && name.last > last_in_base(name.shard))
    }

    /// The sizes that the head file records for this backup.
    pub(crate) fn sizes(&self, files: &BTreeMap<Name, u64>) -> Sizes {
        Sizes {
            base: self.name().clone(),
            bytes: self.bytes,
            log_bytes: self.log(files).map(|(_, bytes)| bytes).sum(),
        }
    }

    /// Whether this backup or the log after it is smaller than the head file records.
    pub(crate) fn has_shrunk(&self, listing: &Listing) -> bool {
        let is_larger = |sizes: &Sizes| sizes.bytes > self.bytes || sizes.log_bytes > self.log_bytes;
        listing.sizes.iter().any(|sizes| sizes.base == *self.name() && is_larger(sizes))
    }

    /// Whether a new base backup is due. `largest_bytes` is the size of the largest base backup in the
    /// location.
    pub(crate) fn is_outdated(&self, now_ms: u64, largest_bytes: u64) -> bool {
        let is_old = self.name().time <= stamp(now_ms.saturating_sub(BASE_AGE_MAX_MS));
        is_old || self.log_bytes >= LOG_BYTES_MIN.max(self.bytes.max(largest_bytes) * 2)
    }

    /// Whether a wrong clock has dated this backup, so that it would never become old.
    pub(crate) fn is_misdated(&self, now_ms: u64) -> bool {
        self.name().time > stamp(now_ms + BASE_AGE_MAX_MS)
    }

    /// Describes the first gap in the log after this backup, if there is one. `written` has the last entry
    /// that was shipped for each shard.
    pub(crate) fn find_gap(&self, listing: &Listing, written: &[u64]) -> Option<String> {
        // For each shard: the last entry that is known to have existed, and the last one that a restore
        // reaches.
        let mut ends: BTreeMap<usize, u64> = written.iter().copied().enumerate().collect();
        let mut reached: BTreeMap<usize, u64> =
            self.positions.iter().map(|name| (name.shard, name.last)).collect();

        for (name, bytes) in self.log(&listing.files) {
            let end = ends.entry(name.shard).or_default();
            *end = name.last.max(*end);

            // Files may overlap, because two nodes can ship for a moment. An empty file is truncated.
            let reached = reached.entry(name.shard).or_default();
            if *bytes > 0 && name.first <= Some(*reached + 1) {
                *reached = name.last;
            }
        }

        for (shard, end) in ends {
            let reached = reached.get(&shard).copied().unwrap_or(0);
            if reached < end {
                return Some(format!(
                    "the log of shard {shard} is missing or truncated after entry {reached}"
                ));
            }
        }
        None
    }

    /// Whether this backup and the log after it are encrypted for the keys with this fingerprint. `None`
    /// stands for no encryption.
    pub(crate) fn is_encrypted_for(&self, listing: &Listing, fingerprint: Option<&str>) -> bool {
        let mut files = self.log(&listing.files).map(|(name, _)| name).chain([self.name()]);
        if !files.all(|name| name.packing.age == fingerprint.is_some()) {
            return false;
        }
        let Some(fingerprint) = fingerprint else { return true };

        // A later marker for other keys means that some of the log may be encrypted for those.
        let mut markers = listing.keys.iter().filter(|marker| marker.base >= *self.name());
        let has_own_marker = markers.clone().any(|marker| marker.base == *self.name());
        has_own_marker && markers.all(|marker| marker.fingerprint == fingerprint)
    }
}

/// The position before the first entry. A shard that was created after a base backup is restored from its log
/// alone.
pub(crate) fn start_of(shard: usize, cluster: &str) -> Name {
    Name { shard, cluster: cluster.to_owned(), ..Name::default() }
}

/// The time in the name of a new base backup at the index `last`. `previous` is the highest name so far.
///
/// Names at the same index are ordered by time. A new backup must be the newest even if the clock has gone
/// back. Otherwise restores would ignore it, and the reason for it would remain.
pub(crate) fn time_of_new_base(last: u64, now_ms: u64, previous: Option<&Name>) -> String {
    let previous_ms = previous.filter(|name| name.last == last).and_then(|name| stamp_ms(&name.time));
    stamp(previous_ms.filter(|ms| *ms > now_ms).map_or(now_ms, |ms| ms + 1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Prefixes `1.c.` to names that have no time and cluster ID.
    fn listing(files: &str) -> Listing {
        let whole = |file: &str| if file.contains(".c.") { file.to_owned() } else { format!("1.c.{file}") };
        Listing::from_files(&files.split_whitespace().map(|file| (whole(file), 1)).collect::<Vec<_>>(), None)
    }

    fn gap(files: &str, written: &[u64]) -> Option<String> {
        let listing = listing(files);
        BaseBackup::newest(&listing).unwrap().find_gap(&listing, written)
    }

    #[test]
    fn a_chain_needs_every_entry_after_the_newest_base() {
        assert_eq!(gap("5-1.quorate", &[5]), None);
        assert_eq!(gap("5-1.quorate 4-9-1.log 8-12-1.log 6-10-1.log 13-13-1.log", &[13]), None);
        assert_eq!(
            gap("1-1.quorate 2-3-1.log 5-1.quorate 6-9-1.log", &[9]),
            None,
            "an older gap does not count"
        );
        assert!(gap("5-1.quorate 6-9-1.log 11-12-1.log", &[]).unwrap().contains("after entry 9"));
        assert!(
            gap("5-1.quorate 6-9-1.log", &[12]).unwrap().contains("after entry 9"),
            "the newest file is gone"
        );
        assert_eq!(gap("5-1.quorate shard1.3-1.mark shard1.4-7-1.log shard2.1-4-1.log", &[5, 7, 4]), None);
        assert!(gap("5-1.quorate shard1.4-7-1.log", &[]).unwrap().contains("shard 1"));
    }

    #[test]
    fn a_chain_has_the_current_keys_only_if_all_of_it_has() {
        let has = |files: &str, fingerprint| {
            let listing = listing(files);
            BaseBackup::newest(&listing).unwrap().is_encrypted_for(&listing, fingerprint)
        };
        let sealed = "5-1.quorate.zst.age 5-1.aa.keys 6-9-1.log.zst.age 2-1.bb.keys";
        assert!(has(sealed, Some("aa")) && !has(sealed, Some("bb")) && !has(sealed, None));
        assert!(!has(&format!("{sealed} 8-1.bb.keys"), Some("aa")), "a base for other keys was begun");
        assert!(!has(&format!("{sealed} 10-11-1.log.zst"), Some("aa")));
        assert!(!has("5-1.quorate.zst.age", Some("aa")), "its keys are unknown");
        assert!(has("5-1.quorate.zst", None) && !has("5-1.quorate.zst", Some("aa")));
    }

    #[test]
    fn a_new_base_is_the_newest_after_the_clock_has_gone_back() {
        let previous = Name::parse("2026-12-21-10-15-30.c.5-1.quorate");
        let time = |last, now| time_of_new_base(last, stamp_ms(now).unwrap(), previous.as_ref());
        assert_eq!(time(5, "2026-12-18-10-15-30"), "2026-12-21-10-15-31");
        assert_eq!(time(6, "2026-12-18-10-15-30"), "2026-12-18-10-15-30");
        assert_eq!(time(5, "2026-12-22-10-15-30"), "2026-12-22-10-15-30");
    }

    #[test]
    fn a_base_is_due_each_day_or_when_the_log_has_outgrown_it() {
        let time = "2026-12-18-10-15-30";
        let is_due = |log_bytes, later, largest_bytes| {
            let files =
                [(format!("{time}.c.5-1.quorate"), 40 << 20), (format!("{time}.c.6-9-1.log"), log_bytes)];
            BaseBackup::newest(&Listing::from_files(&files, None))
                .unwrap()
                .is_outdated(stamp_ms(time).unwrap() + later, largest_bytes)
        };
        assert!(!is_due(79 << 20, BASE_AGE_MAX_MS - 1000, 0));
        let files = [(format!("{time}.c.5-1.quorate"), 1)];
        let misdated = BaseBackup::newest(&Listing::from_files(&files, None)).unwrap();
        assert!(misdated.is_misdated(stamp_ms(time).unwrap() - 2 * BASE_AGE_MAX_MS));
        assert!(is_due(80 << 20, 0, 0) && is_due(0, BASE_AGE_MAX_MS, 0));
        assert!(!is_due(199 << 20, 0, 100 << 20) && is_due(200 << 20, 0, 100 << 20), "after a mass deletion");
    }
}
