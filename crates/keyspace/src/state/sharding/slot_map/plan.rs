//! The rebalancing plan: the pending slot migrations and the reasons for them. It is a replicated setting of
//! shard 0, and changes only while that shard is locked.
//!
//! In the text format, the first line is `shards move ...`, and each further line is `time-ms words`.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use super::SlotMap;
use super::moves::SlotMigration;
use crate::state::sharding::slot::SLOTS;

/// The replicated setting that holds the plan.
pub(crate) const PLAN_SETTING: &str = "shards.plan";

/// The number of decisions kept in the history.
const HISTORY_MAX: usize = 16;

/// With sampled weights, an imbalance below 2 % of a shard's share is tolerated.
const SLACK_PARTS: i64 = 50;

/// The pending slot migrations, and the recent decisions that led to them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RebalancePlan {
    /// The target number of shards. Higher shards are drained.
    pub shards: usize,
    /// The migrations, in execution order.
    pub moves: Vec<SlotMigration>,
    /// Decisions and their reasons, each with its time in milliseconds since 1970, oldest first.
    pub history: Vec<(u64, String)>,
}

impl Default for RebalancePlan {
    fn default() -> Self {
        Self { shards: 1, moves: Vec::new(), history: Vec::new() }
    }
}

impl RebalancePlan {
    /// The plan in these replicated settings.
    #[must_use]
    pub fn of(metadata: &BTreeMap<String, Vec<u8>>) -> Self {
        metadata.get(PLAN_SETTING).and_then(|text| Self::parse(text)).unwrap_or_default()
    }

    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let mut lines = std::str::from_utf8(text).ok()?.lines();
        let mut words = lines.next()?.split(' ');
        let note = |line: &str| {
            line.split_once(' ').and_then(|(ms, what)| Some((ms.parse().ok()?, what.to_owned())))
        };
        Some(Self {
            shards: words.next()?.parse().ok()?,
            moves: words.map(SlotMigration::decode).collect::<Option<_>>()?,
            history: lines.map(note).collect::<Option<_>>()?,
        })
    }

    /// Appends a decision to the history.
    pub fn record(&mut self, time_ms: u64, what: String) {
        self.history.push((time_ms, what));
        self.history.drain(..self.history.len().saturating_sub(HISTORY_MAX));
    }

    /// Removes the leading migrations that are complete in this slot map.
    pub fn remove_completed(&mut self, slot_map: &SlotMap) {
        let done =
            self.moves.iter().take_while(|of| slot_map.in_progress().is_none() && slot_map.is_complete(of));
        self.moves.drain(..done.count());
    }

    /// The slot map after the whole plan, and the number of slots left to migrate. That number is at least 1
    /// while any work remains.
    #[must_use]
    pub fn outcome(&self, slot_map: &SlotMap) -> (SlotMap, usize) {
        let all = slot_map.in_progress().into_iter().chain(&self.moves);
        let (last, slots) = all
            .clone()
            .fold((slot_map.clone(), 0), |(at, slots), of| (at.after(of), slots + at.slots_left(of)));
        (last, slots.max(all.count().min(1)))
    }
}

impl fmt::Display for RebalancePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.shards)?;
        self.moves.iter().try_for_each(|of| write!(f, " {}", of.encode()))?;
        self.history.iter().try_for_each(|(ms, what)| write!(f, "\n{ms} {what}"))
    }
}

/// A load measure for each slot, which rebalancing distributes evenly among the shards.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Weights {
    slots: Vec<u64>,
    /// The weight that range rules assign to each shard.
    ruled: BTreeMap<usize, u64>,
    /// The weights are estimated from samples.
    are_rough: bool,
}

impl Weights {
    /// Gives every slot the same weight.
    #[must_use]
    pub fn uniform(weight: u64) -> Self {
        Self { slots: vec![weight; SLOTS.into()], ruled: BTreeMap::new(), are_rough: false }
    }

    /// Adds the weight of a key to its slot, or to the shard of its range rule.
    pub fn add(&mut self, slot: u16, ruled: Option<usize>, weight: u64) {
        self.are_rough = true;
        *match ruled {
            Some(shard) => self.ruled.entry(shard).or_default(),
            None => &mut self.slots[usize::from(slot % SLOTS)],
        } += weight;
    }

    /// Adds `others`, scaled to a total of `sum`.
    pub fn add_scaled(&mut self, others: &Self, sum: u64) {
        let all = u128::from(others.total().max(1));
        let scaled = |weight: &u64| (u128::from(*weight) * u128::from(sum) / all) as u64;
        (0..).zip(&others.slots).for_each(|(slot, weight)| self.add(slot, None, scaled(weight)));
        others.ruled.iter().for_each(|(shard, weight)| self.add(0, Some(*shard), scaled(weight)));
    }

    /// The weight of a slot, without the keys that range rules assign.
    #[must_use]
    pub fn of_slot(&self, slot: u16) -> u64 {
        self.slots[usize::from(slot)]
    }

    /// The sum of all weights.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.slots.iter().chain(self.ruled.values()).sum()
    }

    /// The weight of each shard.
    #[must_use]
    pub fn by_shard(&self, slot_map: &SlotMap) -> Vec<u64> {
        let mut sums: Vec<u64> =
            (0..slot_map.count()).map(|shard| self.ruled.get(&shard).copied().unwrap_or(0)).collect();
        (0..).zip(&self.slots).for_each(|(slot, weight)| sums[slot_map.owner(slot)] += weight);
        sums
    }
}

impl SlotMap {
    /// The migrations that balance the first `shards` shards and drain all others. They start after the
    /// migration in progress.
    #[must_use]
    pub fn balancing_moves(&self, shards: usize, weights: &Weights) -> Vec<SlotMigration> {
        let this = self.in_progress().map_or_else(|| self.clone(), |of| self.after(of));
        let (total, count) = (weights.total() as i64, shards as i64);
        let mut surplus: Vec<i64> = weights.by_shard(&this).into_iter().map(|sum| sum as i64).collect();
        surplus.resize(surplus.len().max(shards), 0);
        (0..count)
            .zip(&mut surplus)
            .for_each(|(shard, more)| *more -= total / count + i64::from(shard < total % count));
        let slack = if weights.are_rough { total / count / SLACK_PARTS } else { 0 };
        let mut moves = Vec::new();
        for slot in (0..SLOTS).rev() {
            let (from, weight) = (this.owner(slot), weights.slots[usize::from(slot)] as i64);
            let must_go = from >= shards;
            // A slot moves only if both shards get closer to their shares.
            if !must_go && surplus[from] <= slack.max(weight / 2) {
                continue;
            }
            let lightest = || (0..shards).min_by_key(|shard| surplus[*shard]).filter(|_| must_go);
            let Some(to) =
                surplus[..shards].iter().rposition(|more| -more > slack.max(weight / 2)).or_else(lightest)
            else {
                continue;
            };
            surplus[from] -= weight;
            surplus[to] += weight;
            match moves.last_mut() {
                Some(SlotMigration::Slots(slots, same)) if *same == to && slots.start == slot + 1 => {
                    slots.start = slot
                }
                _ => moves.push(SlotMigration::Slots(slot..slot + 1, to)),
            }
        }
        let is_worth = |slots: &Range<u16>| {
            let weight: u64 = weights.slots[slots.start.into()..slots.end.into()].iter().sum();
            weight as i64 > slack / 4 || slots.clone().any(|slot| this.owner(slot) >= shards)
        };
        moves.retain(|of| matches!(of, SlotMigration::Slots(slots, _) if is_worth(slots)));
        let homeless = this.rules.iter().filter(|(_, shard)| *shard >= shards);
        moves
            .extend(homeless.map(|(range, shard)| SlotMigration::Range(range.clone(), Some(shard % shards))));
        moves
    }
}
