//! The clock that timestamps log entries (R2, R66).
//!
//! It follows this host's wall clock, checked against the monotonic clock, as long as a majority of all
//! voters agrees. Otherwise it follows that majority. Every response on a control connection, including a
//! vote, carries the sender's wall clock. So a node cannot become leader without having seen a majority of
//! the clocks of the voters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::inject;
use quorate_log::ShardId;

use crate::types::{Member, NodeId};

/// Clock skew is tolerated up to this value or `clock-step-max`, whichever is larger.
const SKEW_TOLERANCE_MIN_MS: u64 = 1000;
/// An older sample of a peer's clock is ignored, because the clock may have been corrected. Members poll each
/// other twice a second.
const SAMPLE_TTL: Duration = Duration::from_secs(2);
/// Upper bound on any plausible clock reading.
const LATEST_MS: u64 = 1 << 53;
/// If a log's time is further ahead of the clock, a clock is or was wrong. Nothing waits for that long.
pub const LOG_AHEAD_MS_MAX: u64 = 5000;

/// The leader's clock: wall time that never goes backwards, unless a majority of the clocks shows that it was
/// wrong.
pub struct Clock {
    state: Mutex<State>,
    step_max_ms: u64,
}

struct State {
    /// A monotonic instant and the Unix milliseconds at that instant. Later times are extrapolated from it.
    base: (Instant, u64),
    /// The latest time returned to a caller.
    last: u64,
    /// The wall clock is too far off to be followed, and a warning was logged.
    is_diverged: bool,
    /// For each log: when this node last saw its time change, and that time.
    log_times: BTreeMap<ShardId, (Instant, u64)>,
    /// A log's time is too far ahead, and a warning was logged.
    is_log_ahead: bool,
    /// For each log: its voters. A joint configuration has two sets.
    voters: BTreeMap<ShardId, Vec<BTreeSet<NodeId>>>,
    /// This node.
    me: NodeId,
    /// For each other member: when its clock was last sampled, and the Unix milliseconds that it showed when
    /// this host booted.
    others: BTreeMap<NodeId, (Instant, i64)>,
}

/// Extrapolates an earlier clock reading to `now`.
fn extrapolate((since, time): (Instant, u64), now: Instant) -> u64 {
    time + ms(now - since)
}

fn ms(time: Duration) -> u64 {
    time.as_millis() as u64
}

fn since_boot_ms(now: Instant) -> i64 {
    (now.as_nanos() / 1_000_000).cast_signed()
}

impl State {
    fn others(&self, now: Instant) -> impl Iterator<Item = (NodeId, i64)> {
        let is_known = move |heard: Instant| now - heard < SAMPLE_TTL;
        self.others
            .iter()
            .filter(move |(_, (heard, _))| is_known(*heard))
            .map(|(id, (_, there))| (*id, *there))
    }

    /// Returns the wall clock if it is close to the extrapolated time, otherwise the extrapolated time.
    fn now_ms(&mut self, now: Instant, wall: u64, step_max_ms: u64) -> u64 {
        let paced = extrapolate(self.base, now);
        // Hysteresis: a clock right at the limit would otherwise flap.
        let near = if self.is_diverged { step_max_ms / 2 } else { step_max_ms };
        let time = if wall.abs_diff(paced) <= near {
            (self.base, self.is_diverged) = ((now, wall), false);
            wall
        } else {
            if !std::mem::replace(&mut self.is_diverged, true) {
                tracing::warn!(
                    wall,
                    paced,
                    "the wall clock was stepped; key expiry continues by the clock from before the step"
                );
            }
            paced
        };
        self.last = self.last.max(time);
        self.last
    }

    /// The latest time of any log, and when this node first saw it.
    fn latest_log_time(&self) -> Option<(Instant, u64)> {
        self.log_times.values().copied().max_by_key(|(_, time_ms)| *time_ms)
    }

    fn log_ahead_ms(&self, now: Instant) -> u64 {
        let log_ms = self.latest_log_time().map_or(0, |(_, time_ms)| time_ms);
        log_ms.saturating_sub(extrapolate(self.base, now))
    }

    /// The latest time that a majority of all `voters` has reached, and the earliest that a majority has not
    /// passed. `None` unless a majority has responded. `own` is this node's wall clock, in the unit of
    /// `others`.
    fn majority_range(&self, voters: &BTreeSet<NodeId>, now: Instant, own: i64) -> Option<(i64, i64)> {
        if voters.len() == 1 {
            return self.range_with_sole_voter(voters, now, own);
        }

        let heard = self.others(now).chain([(self.me, own)]);
        let mut clocks = Vec::from_iter(heard.filter(|(id, _)| voters.contains(id)).map(|(_, clock)| clock));
        clocks.sort_unstable();

        let majority = voters.len() / 2 + 1;
        let spare = clocks.len().checked_sub(majority)?;
        Some((clocks[spare], clocks[majority - 1]))
    }

    /// A sole voter follows its own clock, and no other node has a say. A node without any vote treats its
    /// wall clock and the voter's like those of two voters, so it stays with the log's time if one is wrong.
    fn range_with_sole_voter(&self, voters: &BTreeSet<NodeId>, now: Instant, own: i64) -> Option<(i64, i64)> {
        if self.voters.values().flatten().any(|set| set.contains(&self.me)) {
            return None;
        }
        let (_, voter) = self.others(now).find(|(id, _)| voters.contains(id))?;
        Some((voter.min(own), voter.max(own)))
    }

    /// Switches to the time of the majority if this clock is far from it.
    fn follow_majority(&mut self, now: Instant, wall: u64, apart_min_ms: u64) {
        inject!(SkewedLeaderClock => return);

        // All logs share this clock, and transactions carry the time of one log to the others. So a jump
        // needs a majority in each log that has one.
        let booted = since_boot_ms(now);
        let voter_sets = self.voters.values().flatten();
        let ranges =
            voter_sets.filter_map(|voters| self.majority_range(voters, now, wall.cast_signed() - booted));
        let Some((low, high)) = ranges.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))) else { return };

        // The bounds differ if voters are silent or disagree. If the log's time lies between them, it
        // continues without a jump or a standstill. If it is behind both, as after a long outage, it advances
        // only to the earlier one.
        let at_boot = |clock| extrapolate(clock, now).cast_signed() - booted;
        let own = at_boot(self.base);
        let right = self.latest_log_time().map_or(low, |log| at_boot(log).clamp(low, high));
        if own.abs_diff(right) <= apart_min_ms {
            return;
        }
        tracing::warn!(
            ahead_ms = own - right,
            "this node's clock is far from the clocks of most voters; using their time instead"
        );
        let time = u64::try_from(right + booted).unwrap_or(0);
        (self.base, self.last, self.is_diverged) = ((now, time), time, true);
    }
}

impl Clock {
    pub(crate) fn new(step_max: Duration) -> Self {
        let state = State {
            base: (Instant::now(), clock::wall_ms()),
            last: 0,
            is_diverged: false,
            log_times: BTreeMap::new(),
            is_log_ahead: false,
            voters: BTreeMap::new(),
            me: 0,
            others: BTreeMap::new(),
        };
        Self { state: Mutex::new(state), step_max_ms: ms(step_max) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn skew_tolerance_ms(&self) -> u64 {
        self.step_max_ms.max(SKEW_TOLERANCE_MIN_MS)
    }

    /// Unix time in milliseconds. It never decreases while a majority of the clocks agree.
    pub fn now_ms(&self) -> u64 {
        let (now, wall) = (Instant::now(), clock::wall_ms());
        self.state().now_ms(now, wall, self.step_max_ms)
    }

    /// Records that another member's clock showed `shown_ms` at some point during the last `round_trip`.
    pub(crate) fn record_peer_clock(&self, from: NodeId, shown_ms: u64, round_trip: Duration) {
        let (now, wall) = (Instant::now(), clock::wall_ms());
        let (mut state, shown_ms) = (self.state(), shown_ms.min(LATEST_MS));
        // Within the uncertainty of the round trip, assume that the clocks agree.
        let there = extrapolate(state.base, now).clamp(shown_ms, shown_ms.saturating_add(ms(round_trip)));
        state.others.insert(from, (now, there.cast_signed().saturating_sub(since_boot_ms(now))));
        state.follow_majority(now, wall, self.skew_tolerance_ms());
    }

    /// Records the time of a log after its last applied entry.
    pub(crate) fn record_log_time(&self, log: ShardId, time_ms: u64) {
        let now = Instant::now();
        let mut state = self.state();
        let known = state.log_times.entry(log).or_insert((now, time_ms));
        if known.1 != time_ms {
            *known = (now, time_ms);
        }

        let ahead_ms = state.log_ahead_ms(now);
        let is_ahead = ahead_ms > LOG_AHEAD_MS_MAX;
        match (std::mem::replace(&mut state.is_log_ahead, is_ahead), is_ahead) {
            (false, true) => tracing::warn!(
                ahead_ms,
                "the log's time is ahead of the clock, and stands still: see the runbook \"Wrong clock\""
            ),
            (true, false) => tracing::info!("the clock has caught up with the log's time"),
            _ => {}
        }
    }

    /// Sets the voters of a log. Only their clocks count. `me` is this node.
    pub(crate) fn set_voters(&self, log: ShardId, me: NodeId, voter_sets: Vec<BTreeSet<NodeId>>) {
        let mut state = self.state();
        state.me = me;
        state.voters.insert(log, voter_sets);
    }

    /// How many milliseconds the latest time of any log is ahead of this clock, or 0.
    #[must_use]
    pub fn log_ahead_ms(&self) -> u64 {
        self.state().log_ahead_ms(Instant::now())
    }

    /// Drops the samples of nodes that are no longer members.
    pub(crate) fn retain(&self, members: &BTreeMap<NodeId, Member>) {
        self.state().others.retain(|id, _| members.contains_key(id));
    }

    /// How many milliseconds this host's wall clock is ahead of this clock.
    #[must_use]
    pub fn ahead_ms(&self) -> i64 {
        let (now, wall) = (Instant::now(), clock::wall_ms());
        wall.cast_signed() - extrapolate(self.state().base, now).cast_signed()
    }

    /// The members whose wall clocks are skewed, and how many milliseconds each is ahead. `me` is this node.
    #[must_use]
    pub fn skewed_members(&self, me: NodeId) -> BTreeMap<NodeId, i64> {
        let (own, now, state) = (self.ahead_ms(), Instant::now(), self.state());
        let here = extrapolate(state.base, now).cast_signed() - since_boot_ms(now);
        let others = state.others(now).map(|(id, there)| (id, there - here));
        others
            .chain([(me, own)])
            .filter(|(_, ahead)| ahead.unsigned_abs() > self.skew_tolerance_ms())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{Simulated, install};

    use super::*;

    const DAY: i64 = 86_400_000;
    const LOG: ShardId = ShardId(0);

    /// Runs `act` on a host whose wall clock is `ahead` milliseconds ahead of the true time.
    fn at<T>(true_ms: u64, ahead: i64, act: impl FnOnce() -> T) -> T {
        let wall_ms = (1_000 * DAY).cast_unsigned() + true_ms;
        let _clock = install(Simulated {
            boot_ns: (5_000 + true_ms) * 1_000_000,
            wall_ms: wall_ms.saturating_add_signed(ahead),
        });
        act()
    }

    /// The error of the log's time after the other members have reported their clocks.
    fn off(clock: &Clock, true_ms: u64, ahead: i64, others: &[(NodeId, i64)]) -> i64 {
        let truth = 1_000 * DAY + true_ms.cast_signed();
        at(true_ms, ahead, || {
            for (id, ahead) in others {
                clock.record_peer_clock(*id, (truth + ahead).cast_unsigned(), Duration::ZERO);
            }
            clock.now_ms().cast_signed() - truth
        })
    }

    /// The clock of node 1, in a log with these voters.
    fn clock_among(voters: &[NodeId], ahead: i64) -> Clock {
        let clock = at(0, ahead, || Clock::new(Duration::from_secs(1)));
        clock.set_voters(LOG, 1, vec![voters.iter().copied().collect()]);
        clock
    }

    fn clock(ahead: i64) -> Clock {
        clock_among(&[1, 2, 3], ahead)
    }

    #[test]
    fn silent_voters_count_against_a_jump() {
        let clock = clock_among(&[1, 2, 3, 4, 5], 0);
        assert_eq!(off(&clock, 10, 0, &[(2, DAY), (3, DAY)]), 0);
        assert_eq!(off(&clock, 20, 0, &[(4, DAY)]), DAY, "three of five agree");
    }

    #[test]
    fn the_clocks_of_learners_do_not_count() {
        for wrong in [DAY, -DAY] {
            assert_eq!(off(&clock(0), 10, 0, &[(4, wrong), (5, wrong), (6, wrong), (2, 0)]), 0);
        }
        let sole_voter = clock_among(&[1], 0);
        assert_eq!(off(&sole_voter, 10, DAY, &[(2, DAY), (3, DAY)]), 0, "it ignores a step");
    }

    #[test]
    fn no_other_clock_moves_that_of_a_sole_voter() {
        // Before the replay, the log's time is 0 or that of a snapshot.
        for log_ms in [0, 999 * DAY, 1_000 * DAY] {
            for wrong in [DAY, -DAY] {
                let clock = clock_among(&[1], 0);
                clock.set_voters(ShardId(1), 1, vec![BTreeSet::from([2])]);
                at(10, 0, || clock.record_log_time(LOG, log_ms.cast_unsigned()));
                assert_eq!(off(&clock, 10, 0, &[(2, wrong)]), 0);
                assert_eq!(off(&clock, 20, 0, &[(3, wrong)]), 0);
                assert_eq!(at(20, 0, || clock.skewed_members(1)), BTreeMap::from([(2, wrong), (3, wrong)]));
            }
        }
    }

    #[test]
    fn the_learner_of_a_sole_voter_stays_with_the_logs_time() {
        for (own, voter) in [(0, DAY), (0, -DAY), (DAY, 0), (-DAY, 0)] {
            let clock = clock_among(&[2], own);
            at(10, own, || clock.record_log_time(LOG, 0));
            off(&clock, 10, own, &[(2, voter)]);
            at(20, own, || clock.record_log_time(LOG, (1_000 * DAY + 20).cast_unsigned()));
            assert_eq!(off(&clock, 20, own, &[(2, voter), (3, DAY), (4, DAY)]), 0, "{own} {voter}");
        }
    }

    #[test]
    fn a_bare_majority_corrects_a_clock_that_was_behind() {
        let clock = clock(-DAY);
        at(10, -DAY, || clock.record_log_time(LOG, (999 * DAY + 10).cast_unsigned()));
        assert_eq!(off(&clock, 20, 0, &[(2, -DAY)]), -DAY, "only one clock is corrected");
        assert_eq!(off(&clock, 30, 0, &[(2, 0)]), 0);
    }

    #[test]
    fn a_jump_needs_a_majority_in_each_log_that_has_one() {
        let clock = clock_among(&[2, 3, 4], DAY);
        clock.set_voters(ShardId(1), 1, vec![BTreeSet::from([1, 5, 6])]);
        assert_eq!(off(&clock, 10, DAY, &[(5, 0)]), 0, "log 0 has no majority");
        assert_eq!(off(&clock, 20, DAY, &[(2, 0), (3, 0), (5, DAY)]), 0, "log 0 disagrees");
    }

    #[test]
    fn a_log_that_is_ahead_is_reported() {
        let clock = clock(0);
        at(10, 0, || {
            clock.record_log_time(LOG, (1_000 * DAY).cast_unsigned());
            assert_eq!(clock.log_ahead_ms(), 0);
            clock.record_log_time(ShardId(1), (1_001 * DAY + 10).cast_unsigned());
            assert_eq!(clock.log_ahead_ms().cast_signed(), DAY);
        });
        assert_eq!(off(&clock, 20, 0, &[(2, 0), (3, 0)]), 0, "the clock does not follow the log");
    }

    #[test]
    fn a_clock_that_is_far_from_most_does_not_count() {
        for wrong in [DAY, -DAY] {
            let clock = clock(wrong);
            assert_eq!(off(&clock, 10, wrong, &[]), wrong, "no other clock is known");
            assert_eq!(off(&clock, 20, wrong, &[(2, 0), (3, 0)]), 0);
            assert_eq!(at(20, wrong, || clock.skewed_members(1)), BTreeMap::from([(1, wrong)]));
            // The wall clock is corrected, and followed again.
            assert_eq!(off(&clock, 500, 0, &[]), 0);
            assert_eq!(off(&clock, 600, 40, &[]), 40);
            assert!(at(600, 40, || clock.skewed_members(1)).is_empty());
        }
    }

    #[test]
    fn clocks_that_are_right_are_left_alone() {
        let clock = clock(0);
        assert_eq!(off(&clock, 30, 0, &[(2, 900), (3, 900)]), 0, "within the tolerance");
        assert_eq!(off(&clock, 40, 0, &[(3, -DAY)]), 0);
        assert_eq!(at(40, 0, || clock.skewed_members(1)), BTreeMap::from([(3, -DAY)]));
        assert_eq!(off(&clock, 50, 3_600_000, &[]), 0, "a step of this clock alone");
    }

    #[test]
    fn between_two_clocks_the_logs_time_goes_on() {
        for (own, other) in [(0, DAY), (0, -DAY), (DAY, 0), (-DAY, 0)] {
            let clock = clock(own);
            at(10, own, || clock.record_log_time(LOG, (1_000 * DAY - 3_000).cast_unsigned()));
            let expected = if own.min(other) < 0 { -3_010 } else { 0 };
            assert_eq!(off(&clock, 20, own, &[(2, other)]), expected, "{own} {other}");
            assert_eq!(off(&clock, 30, own, &[(3, 0)]), 0, "a third clock decides");
        }
    }

    #[test]
    fn a_stale_clock_sample_expires() {
        let clock = clock(0);
        at(10, 0, || clock.record_log_time(LOG, (1_000 * DAY).cast_unsigned()));
        assert_eq!(off(&clock, 10, 0, &[(2, 0), (3, DAY)]), 0);
        assert!(off(&clock, 2_100, 0, &[(2, DAY)]).abs() <= 10, "the third one may be right again");
    }

    #[test]
    fn a_late_response_does_not_move_the_clock() {
        let clock = clock(0);
        at(7_200_000, 0, || {
            let shown = quorate_env::wall_ms() - 7_000_000;
            [2, 3].into_iter().for_each(|id| clock.record_peer_clock(id, shown, Duration::from_secs(7_100)));
        });
        assert_eq!(off(&clock, 7_200_001, 0, &[]), 0);
    }
}
