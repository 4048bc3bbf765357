//! Decides when the shipping node hands the backups over, because it saves nothing or no base backup.
//!
//! Each handover gets a higher number than the known ones, and the candidate with the lowest number ships. So
//! a broken host gets no turn while its successor works, and the nodes take turns if none of them can save.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::address::redacted;
use quorate_env::Instant;
use quorate_env::calendar::utc;
use quorate_replica::{NodeId, ShipperReport};

use super::Settings;
use crate::progress::{BackupStats, WarningKind};

/// A node hands over after this long without progress.
const PATIENCE: Duration = Duration::from_secs(60);
/// The first listing of a large location, and a step of a base backup, may take this many times as long.
const SLOW_STEP_FACTOR: u32 = 5;
/// A node that still ships the log hands over when its base backups fail or hang for this long. That is the
/// timeout for taking a snapshot.
const BASE_PATIENCE: Duration = Duration::from_hours(1);
/// Each handover doubles the node's patience, up to this many times. Otherwise no node would ever finish a
/// step that is merely slow.
const DOUBLINGS_MAX: u32 = 4;
/// The patience returns to normal this long after the last handover.
const DOUBLINGS_LIFETIME: Duration = Duration::from_hours(24);

/// This node's turn at shipping to one location.
#[derive(Default)]
pub(super) struct Turn {
    settings: Settings,
    /// When the shipper last made progress, or when the turn began.
    progress_at: Option<Instant>,
    handover: Option<Handover>,
    /// Set from a handover until any node has saved.
    pub(super) warning: Option<String>,
}

/// The last handover of this node.
#[derive(Clone, Copy)]
struct Handover {
    number: u64,
    at: Instant,
    doublings: u32,
}

/// Whether another node should try the base backups.
fn is_base_stuck(stats: &BackupStats) -> bool {
    // A successor begins with a listing. If that fails for all nodes, a handover would stop the log too.
    if stats.warnings.contains_key(&WarningKind::Check) {
        return false;
    }

    // A running attempt is judged by its own progress.
    let stuck_for = stats.base_stall().or_else(|| stats.base_failing_since.map(|since| since.elapsed()));
    stuck_for.is_some_and(|duration| duration >= BASE_PATIENCE)
}

impl Turn {
    /// Hands over if that is due, and returns what this node announces. `may_hand_over` means that this node
    /// ships, and that another one could.
    pub(super) fn advance(
        &mut self,
        settings: &Settings,
        may_hand_over: bool,
        stats: &BackupStats,
        reports: &BTreeMap<NodeId, ShipperReport>,
    ) -> ShipperReport {
        if self.settings.to != settings.to {
            *self = Self::default();
        }
        // Other settings restart the shipper.
        if self.settings != *settings {
            self.settings = settings.clone();
            self.progress_at = None;
        }
        if reports.values().any(|report| report.is_saving) {
            self.warning = None;
        }

        let number = reports.values().map(|report| report.handover).max().unwrap_or(0).saturating_add(1);
        if !may_hand_over {
            self.progress_at = None;
        } else if self.is_stuck(stats) {
            self.hand_over(number, stats);
        } else if is_base_stuck(stats) {
            tracing::warn!("base backups have failed or hung for an hour: handing the backups over");
            self.handover = Some(Handover { number, at: Instant::now(), doublings: self.doublings() });
            self.progress_at = None;
        }

        // This must be false well before a handover, or a late report would clear the new warning.
        let is_saving = stats.saved_at.is_some_and(|at| at.elapsed() < PATIENCE / 2);
        ShipperReport { handover: self.handover.map_or(0, |last| last.number), is_saving }
    }

    fn is_stuck(&mut self, stats: &BackupStats) -> bool {
        let known = self.progress_at.unwrap_or_else(Instant::now);
        let progress_at = stats.saved_at.map_or(known, |at| at.max(known));
        self.progress_at = Some(progress_at);

        // An upload counts only while it runs, so that base backups which keep failing are no progress.
        let uploaded_at = stats.uploaded_at.filter(|_| stats.snapshot.is_some());
        let factor = if stats.saved_at.is_none() || uploaded_at.is_some() { SLOW_STEP_FACTOR } else { 1 };
        let patience = if stats.is_blocked { PATIENCE } else { PATIENCE * (factor << self.doublings()) };
        progress_at.elapsed() >= patience && uploaded_at.is_none_or(|at| at.elapsed() >= patience)
    }

    fn doublings(&self) -> u32 {
        self.handover.filter(|last| last.at.elapsed() < DOUBLINGS_LIFETIME).map_or(0, |last| last.doublings)
    }

    fn hand_over(&mut self, number: u64, stats: &BackupStats) {
        let doublings = DOUBLINGS_MAX.min(self.doublings() + 1);
        self.handover = Some(Handover { number, at: Instant::now(), doublings });
        self.progress_at = None;

        // The node is about to forget its statistics, so the warning has the restorable time.
        let since = stats.complete_ms.map(|ms| format!(" since {}", utc(ms))).unwrap_or_default();
        let warning = format!(
            "nothing has been saved to {}{since}: this node has handed the backups over",
            redacted(&self.settings.to)
        );
        tracing::warn!("{warning}");
        self.warning.get_or_insert(warning);
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{Simulated, install};

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_nanos(seconds * 1_000_000_000)
    }

    /// Advances the turn of a shipping node at this time, and returns the number of its last handover.
    fn advance(turn: &mut Turn, seconds: u64, stats: &BackupStats, other: ShipperReport) -> u64 {
        let _clock = install(Simulated { boot_ns: at(seconds).as_nanos(), wall_ms: 0 });
        turn.advance(&Settings::default(), true, stats, &BTreeMap::from([(2, other)])).handover
    }

    #[test]
    fn a_node_that_saves_nothing_hands_over_and_warns_until_another_one_saves() {
        let mut turn = Turn::default();
        let mut stats = BackupStats { saved_at: Some(at(100)), ..BackupStats::default() };
        let mut other = ShipperReport::default();
        assert_eq!([100, 159, 160].map(|now| advance(&mut turn, now, &stats, other)), [0, 0, 1]);

        // In its next turn, it waits for the first listing, and twice as long.
        other.handover = 3;
        stats.saved_at = None;
        assert_eq!([1000, 1599, 1600].map(|now| advance(&mut turn, now, &stats, other)), [1, 1, 4]);
        assert!(turn.warning.is_some());

        other.is_saving = true;
        assert_eq!(advance(&mut turn, 1601, &stats, other), 4);
        assert_eq!(turn.warning, None);

        // A node that cannot start a shipper does not wait for a slow step.
        other.handover = 5;
        stats.is_blocked = true;
        assert_eq!([1660, 1661].map(|now| advance(&mut turn, now, &stats, other)), [4, 6]);
    }

    #[test]
    fn a_node_that_ships_the_log_hands_over_if_its_base_backups_fail_or_hang() {
        let hands_over = |seconds, stats: &BackupStats| {
            let stats = BackupStats { saved_at: Some(at(seconds)), ..stats.clone() };
            advance(&mut Turn::default(), seconds, &stats, ShipperReport::default()) > 0
        };
        let mut stats = BackupStats { base_failing_since: Some(at(100)), ..BackupStats::default() };
        assert!(!hands_over(3699, &stats) && hands_over(3700, &stats));

        stats.snapshot = Some((1, 2));
        stats.uploaded_at = Some(at(3600));
        assert!(!hands_over(7199, &stats) && hands_over(7200, &stats));

        stats.warnings.insert(WarningKind::Check, String::new());
        assert!(!hands_over(7200, &stats), "no successor may be able to list the location");
    }

    #[test]
    fn a_base_backup_is_progress_until_it_fails() {
        let mut turn = Turn::default();
        let mut stats = BackupStats::default();
        let other = ShipperReport::default();
        for now in (200..10_000).step_by(200) {
            stats.snapshot = Some((now, 10_000));
            stats.uploaded_at = Some(at(now - 199));
            assert_eq!(advance(&mut turn, now, &stats, other), 0);
        }

        stats.snapshot = None;
        assert_eq!(advance(&mut turn, 9801, &stats, other), 1);
    }
}
