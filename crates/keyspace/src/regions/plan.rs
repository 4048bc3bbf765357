//! Chooses the changesets for the next exchange. The leader does this outside of apply, on the changesets
//! that it has fetched.

use std::collections::{BTreeMap, VecDeque};

use super::exchange::{Admission, Exchange};
use crate::state::regions::changeset::{Changeset, Vector, number_in, raise};
use crate::state::regions::progress::{Presence, Progress};
use crate::state::regions::table::RegionId;
use crate::state::regions::{Phase, Regions, Target};

/// An exchange carries about this many bytes of changesets for each state. That bounds the pause of clients.
const BYTES_MAX: usize = 256 << 10;
/// The memory of an effect in a history, as a multiple of its size in a changeset.
const EXPANSION: u64 = 4;

/// The fetched changesets of one region for one state.
#[derive(Debug, Default)]
pub struct Inbox {
    /// They have consecutive numbers, from the one that the state needs next.
    pub changesets: VecDeque<Changeset>,
    /// No source has had a changeset of this region for several seconds.
    pub is_silent: bool,
}

/// The inboxes of all states and regions.
pub type Inboxes = BTreeMap<(Target, RegionId), Inbox>;

/// The contents of the next exchange.
#[derive(Debug, Default)]
pub struct Plan {
    /// The instructions.
    pub exchange: Exchange,
    /// The changesets.
    pub changesets: Vec<Changeset>,
    /// There is more to exchange than the time.
    pub has_work: bool,
    /// More changesets are ready than the exchange carries.
    pub is_behind: bool,
    /// A rebuild folds its last effects or is being installed, so the exchange is due at once.
    pub is_installing: bool,
}

/// A merge state as it will be after the changesets that are chosen so far.
struct Forecast<'a> {
    target: Target,
    inboxes: &'a Inboxes,
    progress: Progress,
    bytes: usize,
    bytes_max: usize,
    /// The part of them that are effects.
    effect_bytes: usize,
}

impl<'a> Forecast<'a> {
    /// The changeset that the state needs next from a region, if it is fetched.
    fn next_of(&self, region: RegionId) -> Option<&'a Changeset> {
        let changesets = &self.inboxes.get(&(self.target, region))?.changesets;
        let skipped =
            (self.progress.peers.get(&region)?.received.0 + 1).checked_sub(changesets.front()?.number())?;
        changesets.get(skipped as usize).filter(|changeset| self.progress.is_next(&changeset.header))
    }

    fn candidates(&self) -> impl Iterator<Item = &'a Changeset> {
        self.progress.peers.keys().filter_map(|region| self.next_of(*region))
    }

    /// Chooses changesets until the exchange is full. The region that lags most goes first, so that the fold
    /// point advances.
    fn fill(&mut self, plan: &mut Plan, admission: &Admission<'_>, may_go: impl Fn(&Self, RegionId) -> bool) {
        loop {
            let ready = self
                .candidates()
                .filter(|next| admission.admits(&self.progress, &next.header) && may_go(self, next.region()));
            let Some(next) = ready.min_by_key(|next| self.progress.peers[&next.region()].last.closed_ms)
            else {
                return;
            };
            if self.bytes >= self.bytes_max {
                return plan.is_behind = true;
            }
            self.bytes += next.bytes().len();
            self.effect_bytes += if next.is_empty() { 0 } else { next.body().len() };
            self.progress.receive(next);
            plan.changesets.push(next.clone());
        }
    }

    /// Whether a detached region has a changeset that a rebuild would take.
    fn hears_detached(&self, admission: &Admission<'_>) -> bool {
        self.candidates().any(|next| {
            self.progress.is(next.region(), Presence::Detached)
                && admission.is_due(&next.header, &self.progress.table)
        })
    }
}

impl Regions {
    /// The number of the changeset that each state needs next from each region.
    #[must_use]
    pub fn wanted(&self) -> BTreeMap<(Target, RegionId), u64> {
        let states = [(Target::Live, &self.live)]
            .into_iter()
            .chain(self.rebuild.as_ref().map(|rebuild| (Target::Rebuild, rebuild)));
        let peers = states.flat_map(|(target, state)| {
            state.progress.peers.iter().map(move |(region, peer)| ((target, *region), peer))
        });
        let is_active = matches!(self.core.phase, Phase::Active);
        let open = peers.filter(|(place, peer)| {
            is_active && peer.presence != Presence::Gone && *place != (Target::Live, self.core.me)
        });
        open.map(|(place, peer)| (place, peer.received.0 + 1)).collect()
    }

    /// Whether a changeset has the next number of its region, but follows another changeset than the one that
    /// was applied.
    #[must_use]
    pub fn contradicts(&self, changeset: &Changeset) -> bool {
        let (progress, header) = (&self.live.progress, &changeset.header);
        progress.peers.get(&header.region).is_some_and(|peer| peer.received.0 + 1 == header.number)
            && !progress.is_next(header)
    }

    /// Plans an exchange at `now_ms`. The caller completes [`Plan::exchange`]. From cluster version 8 on, a
    /// rebuild gets about `rebuild_bytes`, and twice what the live state gets.
    #[must_use]
    pub fn plan(&self, inboxes: &Inboxes, now_ms: u64, rebuild_bytes: usize) -> Plan {
        let (mut plan, me, mut required) = (Plan::default(), self.core.me, self.core.required.clone());
        let mut live = Forecast {
            target: Target::Live,
            inboxes,
            progress: self.live.progress.clone(),
            bytes: 0,
            bytes_max: BYTES_MAX,
            effect_bytes: 0,
        };
        self.announce_required(&live, &mut required, &mut plan);
        let admission = Admission { me, now_ms, live: None, required: &required };
        live.fill(&mut plan, &admission, |_, _| true);
        plan.exchange.live_count = plan.changesets.len();
        let admission = Admission { live: Some(&self.live.progress), ..admission };
        match &self.rebuild {
            None => plan.exchange.starts_rebuild = live.hears_detached(&admission),
            Some(rebuild) => {
                let mut forecast = Forecast {
                    target: Target::Rebuild,
                    inboxes,
                    progress: rebuild.progress.clone(),
                    bytes: 0,
                    bytes_max: if self.follows_merge_rules {
                        (rebuild_bytes + 2 * live.bytes).min(BYTES_MAX)
                    } else {
                        BYTES_MAX
                    },
                    effect_bytes: 0,
                };
                // The rebuild has folded past that region, so it starts again (R190).
                plan.exchange.starts_rebuild = forecast.hears_detached(&admission);
                let holds_back = |forecast: &Forecast<'_>| {
                    let is_full = rebuild.keys.unfolded_bytes() + EXPANSION * forecast.effect_bytes as u64
                        > self.core.history_bytes_max;
                    forecast.progress.laggards().first().copied().filter(|_| is_full)
                };
                self.announce_required(&forecast, &mut required.clone(), &mut plan);
                forecast.fill(&mut plan, &admission, |forecast, region| {
                    holds_back(forecast).is_none_or(|laggard| laggard == region)
                });
                // A removed region that still sends changesets, which are void, is as good as silent.
                let is_void = |next: &Changeset| {
                    next.header.closed_ms < now_ms
                        && !admission.is_due(&next.header, &forecast.progress.table)
                };
                let is_silent = |region| {
                    inboxes.get(&(Target::Rebuild, region)).is_some_and(|inbox| inbox.is_silent)
                        || forecast.next_of(region).is_some_and(is_void)
                };
                // Apply skips a region before it takes the changesets.
                let has_chosen = |region| {
                    plan.changesets[plan.exchange.live_count..].iter().any(|chosen| chosen.region() == region)
                };
                let waits = |region: &RegionId| !is_silent(*region) && live.next_of(*region).is_some();
                plan.exchange.rebuild_skips = holds_back(&forecast).filter(|laggard| {
                    is_silent(*laggard) && !has_chosen(*laggard) && live.progress.peers.keys().any(waits)
                });
            }
        }
        plan.is_installing = self.installing.is_some() || self.has_rebuild_caught_up();
        plan.has_work = plan.exchange.starts_rebuild
            || plan.changesets.iter().any(|changeset| !changeset.is_empty())
            || !self.core.open.is_empty()
            || self.core.has_config_changed
            || self.live.keys.len() > 0
            || self.rebuild.is_some()
            || self.live.progress.peers[&me].last.table != self.live.progress.table.id
            || !self.live.progress.is_settled(me);
        plan
    }

    /// Offers the changesets of members that depend on changesets of a removed region. Apply learns from them
    /// that those are valid.
    fn announce_required(&self, forecast: &Forecast<'_>, required: &mut Vector, plan: &mut Plan) {
        let is_member = |region: RegionId| self.live.progress.table.member(region).is_some();
        for next in forecast.candidates().filter(|next| is_member(next.region())) {
            let is_unseen = |(region, number): (&RegionId, &u64)| {
                !is_member(*region)
                    && *number > number_in(required, *region).max(self.live.progress.number_of(*region))
            };
            if next.header.seen.iter().any(is_unseen) {
                next.header.seen.iter().for_each(|(region, number)| raise(required, *region, *number));
                plan.changesets.push(next.clone());
            }
        }
    }

    /// For each region, the changesets that this node must keep: those after the first number, up to the
    /// second. A member may still ask for them, or a rebuild.
    #[must_use]
    pub fn retained(&self) -> BTreeMap<RegionId, (u64, u64)> {
        let progress = &self.live.progress;
        let others = || progress.table.members.iter().filter(|member| member.id != self.core.me);
        let range = |(region, last): (&RegionId, &u64)| {
            let seen = others()
                .filter(|member| member.id != *region)
                .filter_map(|member| progress.peers.get(&member.id));
            let checkpoint = self.checkpoint.iter().map(|checkpoint| checkpoint.progress.number_of(*region));
            let floor = seen
                .map(|peer| number_in(&peer.last.seen, *region))
                .chain(checkpoint)
                .fold(progress.number_of(*region), u64::min);
            (*region, (floor.max(number_in(&self.core.copied, *region)), *last))
        };
        self.core.stored.iter().map(range).collect()
    }
}
