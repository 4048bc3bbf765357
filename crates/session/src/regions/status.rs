//! The state of the regions for `QUORATE REGION STATUS`, INFO, the metrics and the node's warnings.

use std::time::Duration;

use quorate_cluster::LOST_CHANGESETS_ADVICE;
use quorate_env::Instant;
use quorate_keyspace::regions::{LinkState, Reason, RegionId, RegionReport, Regions};

use crate::node::Node;

/// A region is unreachable after this long without a changeset.
pub(super) const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// Changesets may be lost if no node has provided any for this long.
const GAP_STALLED_AFTER: Duration = Duration::from_secs(20);
/// A greater difference between two regions' clocks is a warning.
const CLOCK_OFFSET_MAX_MS: u64 = 1000;

/// A conflict that is deleted within about this time causes a warning, which lasts for the second one.
const TURNOVER: (Duration, Duration) = (Duration::from_secs(600), Duration::from_secs(3600));

/// Notices conflicts that are deleted soon after they were listed.
#[derive(Default)]
pub(super) struct Turnover {
    /// The start of the current interval, and the number of conflicts then.
    start: Option<(Instant, u64)>,
    overflowed: Option<Instant>,
}

impl Turnover {
    /// Takes the IDs of the newest conflict, and of the last one that was deleted.
    fn is_too_fast(&mut self, count: u64, dropped: u64) -> bool {
        if self.start.take_if(|(_, before)| *before < dropped).is_some() {
            self.overflowed = Some(Instant::now());
        }
        self.start.take_if(|(at, _)| at.elapsed() > TURNOVER.0);
        self.start.get_or_insert((Instant::now(), count));
        self.overflowed.is_some_and(|at| at.elapsed() < TURNOVER.1)
    }
}

/// One active-active region, as this node sees it.
#[derive(Clone, Debug)]
pub struct ActiveRegion {
    /// Its name.
    pub name: String,
    /// `primary`, `writer` or `removed`.
    pub role: &'static str,
    /// `self`, `connected`, `relayed`, `joining`, `merging`, `unreachable`, `diverged` or `newer`.
    pub state: &'static str,
    /// All its writes older than this are applied here.
    pub lag_ms: u64,
    /// This region's writes that it has not confirmed.
    pub backlog_bytes: u64,
    /// How far its clock is ahead of this region's.
    pub clock_offset_ms: i64,
    /// How many of its writes have lost.
    pub conflicts: u64,
    /// It has a lower cluster version, so it applies no writes of this region.
    pub is_older: bool,
}

/// The state of an active-active region.
#[derive(Clone, Debug, Default)]
pub struct ActiveRegions {
    /// All regions of the group. Empty if the cluster is in none.
    pub regions: Vec<ActiveRegion>,
    /// The number of conflicts so far, by reason.
    pub conflicts: Vec<(&'static str, u64)>,
    /// The keys that have a history, and the memory of the histories.
    pub unsettled: (usize, usize),
    /// The size of the changesets that this node retains.
    pub retained_bytes: u64,
}

impl Node {
    /// The state of this cluster as an active-active region.
    #[must_use]
    pub fn active_regions(&self) -> ActiveRegions {
        let now_ms = self.now_ms();
        let describe = |regions: &Regions| ActiveRegions {
            regions: regions
                .reports()
                .into_iter()
                .map(|report| self.describe_region(regions.me(), report, now_ms))
                .collect(),
            conflicts: Reason::ALL.map(|reason| (reason.name(), regions.conflict_count(reason))).into(),
            unsettled: (regions.unsettled_keys(), regions.retained_bytes()),
            retained_bytes: self.changesets.bytes(),
        };
        self.with_regions(describe).unwrap_or_default()
    }

    /// The role and the state of another region, unless this region has forgotten it.
    pub(super) fn other_region(&self, id: RegionId) -> Option<ActiveRegion> {
        let now_ms = self.now_ms();
        let describe = |regions: &Regions| {
            let report = regions.reports().into_iter().find(|report| report.id == id)?;
            Some(self.describe_region(regions.me(), report, now_ms))
        };
        self.with_regions(describe).flatten()
    }

    fn describe_region(&self, me: u32, report: RegionReport, now_ms: u64) -> ActiveRegion {
        let (is_me, clock_offset_ms) = (report.id == me, report.link.clock_offset_ms);
        let is_installing = self.with_regions(Regions::is_installing) == Some(true);
        let lag_ms = now_ms.saturating_add_signed(clock_offset_ms).saturating_sub(report.closed_ms);
        // Only exchanges report on the links.
        let link = if self.with_regions(Regions::is_removed) == Some(true) {
            LinkState::Down
        } else {
            report.link.state
        };
        let state = match link {
            _ if is_me => "self",
            LinkState::Diverged => "diverged",
            LinkState::NewerVersion => "newer",
            _ if !report.has_started && !report.is_detached => "joining",
            // A new region has no report on its links yet.
            LinkState::Down if u128::from(lag_ms) > UNREACHABLE_AFTER.as_millis() => "unreachable",
            _ if report.is_detached || is_installing => "merging",
            LinkState::Relayed => "relayed",
            LinkState::Direct | LinkState::Down => "connected",
        };
        ActiveRegion {
            name: report.name,
            role: report.role,
            state,
            lag_ms: if is_me { 0 } else { lag_ms },
            backlog_bytes: self.changesets.bytes_after(me, report.confirmed),
            clock_offset_ms,
            conflicts: report.conflicts,
            is_older: matches!(state, "connected" | "relayed")
                && self
                    .changesets
                    .level_of(report.id)
                    .is_some_and(|level| Some(level) < self.changesets.level_of(me)),
        }
    }
}

/// What an operator must know about the regions, if anything. If this node lacks changesets that it should
/// retain, `gap_stalled_for` is the time since it has got any.
pub(super) fn warning(node: &Node, gap_stalled_for: Option<Duration>) -> Option<String> {
    let ActiveRegions { regions, .. } = node.active_regions();
    let is_out = |state: &Regions| !state.is_joining() && node.check_member().is_err();
    if node.with_regions(is_out) == Some(true) {
        return Some(
            match node.with_regions(Regions::has_forked) {
                Some(true) => {
                    "this region was recovered or rolled back, or is a copy, and is no member of its \
                           group: remove it there with QUORATE REGION TAKEOVER and JOIN it again, or make it \
                           a plain cluster with LEAVE"
                }
                _ => {
                    "this region was removed from its group: see its lost-writes file or QUORATE REGION \
                  CONFLICTS, then JOIN or LEAVE"
                }
            }
            .to_owned(),
        );
    }
    let reports = node.with_regions(Regions::reports).unwrap_or_default();
    let cause = |name: &str| {
        let error = reports
            .iter()
            .find(|report| report.name == name)
            .and_then(|it| node.regions.errors.borrow().get(&it.id).cloned());
        error.filter(|_| node.replica.leads()).map(|error| format!(" ({error})")).unwrap_or_default()
    };
    let of_region = |region: &ActiveRegion| {
        let (name, seconds) =
            (&region.name, region.clock_offset_ms.unsigned_abs().div_ceil(100) as f64 / 10.0);
        Some(match region.state {
            "unreachable" => format!(
                "region {name} is unreachable: its writes of the last {} s are missing here{}",
                region.lag_ms / 1000,
                cause(name)
            ),
            "diverged" => format!(
                "region {name} has diverged from this one{}: remove it with QUORATE REGION TAKEOVER, and \
                 join it again",
                cause(name)
            ),
            "newer" => format!("region {name} runs a higher cluster version: upgrade this region"),
            _ if region.is_older => format!(
                "region {name} runs a lower cluster version, and applies no writes of this one: upgrade it"
            ),
            _ if region.clock_offset_ms.unsigned_abs() > CLOCK_OFFSET_MAX_MS => {
                let side = if region.clock_offset_ms > 0 { "ahead of" } else { "behind" };
                format!(
                    "the clock of region {name} is {seconds} s {side} this region's: writes of the region \
                     that is ahead arrive that much later"
                )
            }
            _ => return None,
        })
    };
    let mut warnings = Vec::from_iter(regions.iter().filter_map(of_region));
    if regions.len() > 1
        && let Err(error) = super::link::secret(node)
    {
        warnings.push(error.to_string());
    }
    let has_joined = |name: &str| regions.iter().any(|it| it.name == name && it.role != "removed");
    for (name, is_mutual) in node.regions.rivals.borrow().iter().filter(|(name, _)| !has_joined(name)) {
        warnings.push(match is_mutual {
            true => format!(
                "region {name} and this one have taken over from each other, and both accept \
                             writes: stop the clients of one of them"
            ),
            false => format!(
                "region {name} was removed, but still accepts writes: stop its clients, and \
                 send it QUORATE REGION JOIN"
            ),
        });
    }
    if node.with_regions(|it| {
        node.regions.turnover.borrow_mut().is_too_fast(it.conflict_total(), node.conflict_archive.trimmed())
    }) == Some(true)
    {
        warnings.push(
            "conflicts were deleted within minutes, perhaps unread: raise region-conflicts-disk-max"
                .to_owned(),
        );
    }
    warnings.extend(
        reports
            .iter()
            .filter(|it| Some(it.id) != node.with_regions(Regions::me) && node.falls_back(&it.addresses))
            .map(|it| format!("region {} offers TLS, but this node calls it without: set tls-port", it.name)),
    );
    if !regions.is_empty()
        && node.access.users().allows_anonymous()
        && crate::settings::initial::asks_for_password(&node.config)
    {
        warnings.push(
            "this node was given a password, but the group has none: set requirepass in the primary region"
                .to_owned(),
        );
    }
    let percent = node.backlog_bytes().saturating_mul(100) / node.config.region_backlog_max();
    warnings.extend(
        (percent >= 80)
            .then(|| format!("the changesets for other regions take {percent} % of region-backlog-max")),
    );
    let percent = node.checkpoint_percent();
    warnings.extend(
        (percent >= 80)
            .then(|| format!("the old values for a merge take {percent} % of region-checkpoint-max")),
    );
    warnings.extend(gap_stalled_for.map(|time| match time > GAP_STALLED_AFTER {
        true => format!(
            "this node lacks changesets, and no node provides them, so other regions may get no further \
             writes. {LOST_CHANGESETS_ADVICE}"
        ),
        false => "this node lacks changesets, and fetches them from other nodes".to_owned(),
    }));
    (!warnings.is_empty()).then(|| warnings.join("; "))
}
