//! Chooses the changesets for the next exchange. The leader does this outside of apply, on the changesets
//! that it has fetched.

use std::collections::{BTreeMap, VecDeque};

use super::exchange::Exchange;
use super::merge::Admission;
use crate::state::regions::changeset::{Changeset, Vector, number_in, raise};
use crate::state::regions::progress::{Presence, Progress};
use crate::state::regions::table::RegionId;
use crate::state::regions::{MergeState, Regions, Target};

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
    /// The part of `bytes` that are effects.
    effect_bytes: usize,
}

impl<'a> Forecast<'a> {
    fn new(target: Target, state: &MergeState, inboxes: &'a Inboxes, bytes_max: usize) -> Self {
        Self { target, inboxes, progress: state.progress.clone(), bytes: 0, bytes_max, effect_bytes: 0 }
    }

    /// The changeset that the state needs next from a region, if it is fetched.
    fn next_of(&self, region: RegionId) -> Option<&'a Changeset> {
        let changesets = &self.inboxes.get(&(self.target, region))?.changesets;
        let wanted = self.progress.peers.get(&region)?.received_number() + 1;
        let skipped = wanted.checked_sub(changesets.front()?.number())?;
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
                plan.is_behind = true;
                return;
            }

            self.bytes += next.bytes().len();
            self.effect_bytes += if next.is_empty() { 0 } else { next.body().len() };
            self.progress.receive(next);
            plan.changesets.push(next.clone());
        }
    }

    /// Whether a rebuild can expect no changeset of a region.
    fn is_silent(&self, region: RegionId, admission: &Admission<'_>) -> bool {
        // A removed region that still sends changesets, which are void, is as good as silent.
        let is_void = |next: &Changeset| {
            next.header.closed_ms < admission.now_ms && !admission.is_due(&next.header, &self.progress.table)
        };
        self.inboxes.get(&(self.target, region)).is_some_and(|inbox| inbox.is_silent)
            || self.next_of(region).is_some_and(is_void)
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
        let mut wanted = BTreeMap::new();
        if !self.exchanges() {
            return wanted;
        }

        let rebuild = self.rebuild.as_ref().map(|rebuild| (Target::Rebuild, rebuild));
        for (target, state) in [(Target::Live, &self.live)].into_iter().chain(rebuild) {
            for (&region, peer) in &state.progress.peers {
                // Only a rebuild needs this region's own changesets.
                let has_them = target == Target::Live && region == self.core.me;
                if peer.presence != Presence::Gone && !has_them {
                    wanted.insert((target, region), peer.received_number() + 1);
                }
            }
        }
        wanted
    }

    /// Whether a changeset has the next number of its region, but follows another changeset than the one that
    /// was applied.
    #[must_use]
    pub fn contradicts(&self, changeset: &Changeset) -> bool {
        let progress = &self.live.progress;
        let peer = progress.peers.get(&changeset.region());
        let has_next_number = peer.is_some_and(|peer| peer.received_number() + 1 == changeset.number());
        has_next_number && !progress.is_next(&changeset.header)
    }

    /// Plans an exchange at `now_ms`. The caller completes [`Plan::exchange`]. From cluster version 8 on, a
    /// rebuild gets about `rebuild_bytes`, and twice what the live state gets.
    #[must_use]
    pub fn plan(&self, inboxes: &Inboxes, now_ms: u64, rebuild_bytes: usize) -> Plan {
        let mut plan = Plan::default();
        let mut required = self.core.required.clone();

        let mut live = Forecast::new(Target::Live, &self.live, inboxes, BYTES_MAX);
        self.announce_required(&live, &mut required, &mut plan);
        let admission = Admission { me: self.core.me, now_ms, live: None, required: &required };
        live.fill(&mut plan, &admission, |_, _| true);
        plan.exchange.live_count = plan.changesets.len();

        let admission = Admission { live: Some(&self.live.progress), ..admission };
        match &self.rebuild {
            None => plan.exchange.starts_rebuild = live.hears_detached(&admission),
            Some(rebuild) => self.plan_rebuild(rebuild, &live, &admission, rebuild_bytes, &mut plan),
        }

        plan.is_installing = self.installing.is_some() || self.has_rebuild_caught_up();
        plan.has_work = plan.exchange.starts_rebuild
            || plan.changesets.iter().any(|changeset| !changeset.is_empty())
            || self.has_own_work();
        plan
    }

    /// Whether this region has something to send, to fold or to confirm, or waits for a confirmation.
    fn has_own_work(&self) -> bool {
        let me = self.core.me;
        let progress = &self.live.progress;

        !self.core.open.is_empty()
            || self.core.has_config_changed
            || self.live.keys.len() > 0
            || self.rebuild.is_some()
            || progress.peers[&me].last.table != progress.table.id
            || !progress.is_settled(me)
    }

    /// Chooses the changesets of a rebuild, and decides whether it starts again or goes on without a region.
    fn plan_rebuild(
        &self,
        rebuild: &MergeState,
        live: &Forecast<'_>,
        admission: &Admission<'_>,
        rebuild_bytes: usize,
        plan: &mut Plan,
    ) {
        // Cluster version 7 fills every exchange.
        let bytes_max = if self.follows_merge_rules {
            (rebuild_bytes + 2 * live.bytes).min(BYTES_MAX)
        } else {
            BYTES_MAX
        };
        let mut forecast = Forecast::new(Target::Rebuild, rebuild, live.inboxes, bytes_max);

        // The rebuild has folded past that region, so it starts again (R190).
        plan.exchange.starts_rebuild = forecast.hears_detached(admission);

        // A full rebuild takes only the changesets of the region that holds its fold point back. Any others
        // would add effects that it cannot fold.
        let awaited = |forecast: &Forecast<'_>| {
            let bytes = rebuild.keys.unfolded_bytes() + EXPANSION * forecast.effect_bytes as u64;
            let is_full = bytes > self.core.history_bytes_max;
            forecast.progress.laggards().first().copied().filter(|_| is_full)
        };
        self.announce_required(&forecast, &mut admission.required.clone(), plan);
        forecast.fill(plan, admission, |forecast, region| {
            awaited(forecast).is_none_or(|laggard| laggard == region)
        });

        // A silent region is skipped only for the sake of another one whose changesets wait. Apply skips a
        // region before it takes the changesets, so none of them may be chosen.
        let Some(laggard) = awaited(&forecast) else { return };
        let chosen = &plan.changesets[plan.exchange.live_count..];
        let waits =
            |region: &RegionId| !forecast.is_silent(*region, admission) && live.next_of(*region).is_some();
        if forecast.is_silent(laggard, admission)
            && chosen.iter().all(|changeset| changeset.region() != laggard)
            && live.progress.peers.keys().any(waits)
        {
            plan.exchange.rebuild_skips = Some(laggard);
        }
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
        let range = |(region, last): (&RegionId, &u64)| (*region, (self.last_unneeded(*region), *last));
        self.core.stored.iter().map(range).collect()
    }

    /// The last changeset of a region that nobody can ask this node for.
    fn last_unneeded(&self, region: RegionId) -> u64 {
        let progress = &self.live.progress;
        let mut last = progress.number_of(region);

        for member in &progress.table.members {
            if member.id != self.core.me
                && member.id != region
                && let Some(peer) = progress.peers.get(&member.id)
            {
                last = last.min(number_in(&peer.last.seen, region));
            }
        }
        if let Some(checkpoint) = &self.checkpoint {
            last = last.min(checkpoint.progress.number_of(region));
        }

        // This region never had the bytes of those in its first copy.
        last.max(number_in(&self.core.copied, region))
    }
}
