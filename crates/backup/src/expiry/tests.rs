use quorate_env::calendar::stamp_ms;

use super::*;
use crate::window::RestorableWindow;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const DEFAULT: Policy = Policy::Age { window_ms: DAY_MS, days: 14, is_from_keep: false };

/// Prefixes `1.c.` to names that have no time and cluster ID.
fn expired(files: &str, keep: usize) -> Vec<String> {
    let whole = |file: &str| if file.contains(".c.") { file.to_owned() } else { format!("1.c.{file}") };
    let files = Vec::from_iter(files.split_whitespace().map(|file| (whole(file), 1)));
    let expiry = Expiry::of(&Listing::from_files(&files, None), Policy::Count(keep), 0, 1000);
    expiry.files.iter().map(Name::to_string).collect()
}

#[test]
fn old_backups_expire_together_with_their_log() {
    let files = "5-1.quorate 6-9-1.log 10-1.quorate 6-10-1.log 11-20-1.log 20-1.quorate 21-30-1.log";
    assert_eq!(expired(files, 2), ["1.c.5-1.quorate", "1.c.6-9-1.log", "1.c.6-10-1.log"]);
    assert_eq!(expired(files, 4), [""; 0]);
    assert_eq!(expired("5-1.quorate 6-9-1.log 10-1.quorate", 2), [""; 0]);
}

#[test]
fn the_log_of_another_shard_expires_by_its_marks() {
    // Shard 0 is idle, and shard 2 was created after the second backup.
    let old = ["1.c.5-1.quorate", "1.c.shard1.3-1.mark", "1.c.shard1.4-7-1.log"];
    let kept = "2.c.5-1.quorate 3.c.5-1.quorate 2.c.shard1.8-1.mark 2.c.shard1.8-9-1.log 3.c.shard1.9-1.mark \
                2.c.shard2.1-4-1.log 3.c.shard2.4-1.mark";
    assert_eq!(expired(&format!("{} {kept}", old.join(" ")), 2), old);
}

/// A location to which a cluster adds files of one byte.
struct Location {
    listing: Listing,
    now_ms: u64,
    index: u64,
}

impl Location {
    fn new() -> Self {
        let now_ms = stamp_ms("2026-12-18-10-15-30").unwrap();
        Self { listing: Listing::default(), now_ms, index: 0 }
    }

    /// Adds a log file and a base backup after `interval_ms`, and removes what has expired.
    fn step(&mut self, interval_ms: u64, policy: Policy, missing_bytes: u64) -> Expiry {
        (self.now_ms, self.index) = (self.now_ms + interval_ms, self.index + 1);
        let base = Name { last: self.index, term: 1, time: stamp(self.now_ms), ..Name::default() };
        self.listing.files.extend([(Name { first: Some(self.index), ..base.clone() }, 1), (base, 1)]);

        let expiry = Expiry::of(&self.listing, policy, self.now_ms, missing_bytes);
        self.listing.files.retain(|name, _| !expiry.files.contains(name));
        self.listing.log_starts = Vec::from_iter(expiry.first.clone());
        expiry
    }

    fn window(&self) -> RestorableWindow {
        RestorableWindow::of(&self.listing).unwrap()
    }

    /// The number of days that have a base backup.
    fn days(&self) -> usize {
        let bases = self.listing.files.keys().filter(|name| name.is_backup());
        BTreeSet::from_iter(bases.map(|name| &name.time[..10])).len()
    }
}

/// Runs for 20 days, and returns whether the last day could always be restored.
fn covers_last_day(interval_ms: u64) -> bool {
    let (mut location, mut is_covered) = (Location::new(), true);
    let start_ms = location.now_ms + interval_ms + 1000;
    while location.now_ms < start_ms + 20 * DAY_MS {
        location.step(interval_ms, DEFAULT, 0);
        is_covered &= location.window().since_ms <= start_ms.max(location.now_ms - DAY_MS);
        let bases_max = ((DAY_MS + HOUR_MS) / interval_ms + 2).max(14);
        assert!(location.listing.files.len() as u64 <= 2 * bases_max + 15, "{interval_ms}");
    }
    assert_eq!(location.days(), 15);
    assert!(location.window().oldest_ms <= location.now_ms - 13 * DAY_MS);
    is_covered
}

#[test]
fn the_last_day_and_a_state_of_each_day_stay_at_any_rate_of_writes() {
    for interval_ms in [17 * 60_000, 5 * HOUR_MS, DAY_MS] {
        assert!(covers_last_day(interval_ms), "{interval_ms}");
    }
}

#[test]
fn a_wrong_clock_neither_removes_the_daily_backups_nor_stops_expiry() {
    let mut location = Location::new();
    (0..40).for_each(|_| drop(location.step(12 * HOUR_MS, DEFAULT, 0)));
    let right_ms = location.now_ms;
    location.step(1000 * DAY_MS, DEFAULT, 0);
    assert_eq!(location.days(), 15);

    location.now_ms = right_ms;
    (0..40).for_each(|_| drop(location.step(12 * HOUR_MS, DEFAULT, 0)));
    assert_eq!(location.days(), 15);
    assert_eq!(location.window().base_backups, 14);
}

#[test]
fn a_lack_of_space_shortens_the_window_and_keeps_the_daily_backups() {
    let mut location = Location::new();
    (0..100).for_each(|_| assert!(!location.step(HOUR_MS, DEFAULT, 0).is_early));
    let (days, bases) = (location.days(), location.window().base_backups);

    let expiry = location.step(1000, DEFAULT, 6);
    assert!(expiry.is_early && (6..=7).contains(&expiry.files.len()), "{expiry:?}");
    assert!(location.window().base_backups < bases);

    location.step(1000, DEFAULT, u64::MAX);
    assert_eq!((location.days(), location.window().base_backups), (days, BASES_MIN));
}

#[test]
fn without_days_only_the_window_stays() {
    let mut location = Location::new();
    let policy = Policy::Age { window_ms: 60_000, days: 0, is_from_keep: false };
    (0..100).for_each(|_| drop(location.step(10_000, policy, 0)));
    let window = location.window();
    assert_eq!(window.oldest_ms, window.since_ms);
    assert!((60_000..=75_000).contains(&(location.now_ms - window.since_ms)), "{window:?}");
}

#[test]
fn a_log_that_expires_early_is_caught() {
    let _bug = quorate_inject::inject(Some(quorate_inject::Bug::BackupsExpireEarly));
    assert!(!covers_last_day(17 * 60_000));
}

#[test]
fn a_lack_of_space_leaves_the_base_backups_of_keep() {
    let mut location = Location::new();
    (0..20).for_each(|_| drop(location.step(1000, Policy::of_command(Some(5), true), u64::MAX)));
    assert_eq!(location.window().base_backups, 5);
}

#[test]
fn keep_counts_days_with_follow() {
    let expires_within = |follows, hours| {
        let mut location = Location::new();
        let policy = Policy::of_command(Some(2), follows);
        (0..hours).any(|_| location.step(HOUR_MS, policy, 0).files.iter().any(Name::is_backup))
    };
    assert!(expires_within(false, 3));
    assert!(!expires_within(true, 48) && expires_within(true, 60));
}
