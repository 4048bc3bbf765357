//! What is to move, and why: a setting of the first shard, which changes only while that is held.
//!
//! As text its first line is `shards move ...`; each further one is `time-ms words`.

use std::{collections::BTreeMap, fmt, ops::Range};

use super::{Division, moves::Move};
use crate::state::slot::SLOTS;

/// The setting that holds it.
pub(crate) const PLAN_SETTING: &str = "shards.plan";

/// So many decisions are remembered.
const HISTORY_MAX: usize = 16;

/// By rough weights, nothing moves for less than one part in so many of a share.
const SLACK_PARTS: i64 = 50;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// For so many shards it was made. Those beyond give all that they have.
    pub shards: usize,
    /// In their order.
    pub moves: Vec<Move>,
    /// What was decided and why, with the milliseconds since 1970; the newest comes last.
    pub history: Vec<(u64, String)>,
}

impl Default for Plan {
    fn default() -> Self {
        Self { shards: 1, moves: Vec::new(), history: Vec::new() }
    }
}

impl Plan {
    /// The one that these settings have.
    #[must_use]
    pub fn of(directory: &BTreeMap<String, Vec<u8>>) -> Self {
        directory.get(PLAN_SETTING).and_then(|text| Self::parse(text)).unwrap_or_default()
    }

    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let mut lines = std::str::from_utf8(text).ok()?.lines();
        let mut words = lines.next()?.split(' ');
        let note = |line: &str| {
            line.split_once(' ').and_then(|(ms, what)| Some((ms.parse().ok()?, what.to_owned())))
        };
        Some(Self {
            shards: words.next()?.parse().ok()?,
            moves: words.map(Move::from_word).collect::<Option<_>>()?,
            history: lines.map(note).collect::<Option<_>>()?,
        })
    }

    /// Remembers a decision.
    pub fn note(&mut self, time_ms: u64, what: String) {
        self.history.push((time_ms, what));
        self.history.drain(..self.history.len().saturating_sub(HISTORY_MAX));
    }

    /// Forgets the first moves, if a division has them behind it.
    pub fn tick_off(&mut self, division: &Division) {
        let done = self.moves.iter().take_while(|of| division.under_way().is_none() && division.is_after(of));
        self.moves.drain(..done.count());
    }

    /// What a division comes to, and how many slots move on the way: one at least while anything is left to do.
    #[must_use]
    pub fn outcome(&self, division: &Division) -> (Division, usize) {
        let all = division.under_way().into_iter().chain(&self.moves);
        let (last, slots) = all
            .clone()
            .fold((division.clone(), 0), |(at, slots), of| (at.after(of), slots + at.slots_left(of)));
        (last, slots.max(all.count().min(1)))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.shards)?;
        self.moves.iter().try_for_each(|of| write!(f, " {}", of.word()))?;
        self.history.iter().try_for_each(|(ms, what)| write!(f, "\n{ms} {what}"))
    }
}

/// How much there is of something that shards should have equal shares of.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Weights {
    slots: Vec<u64>,
    /// By shard, what rules keep there.
    ruled: BTreeMap<usize, u64>,
    /// They come from samples.
    are_rough: bool,
}

impl Weights {
    /// Each slot has so much.
    #[must_use]
    pub fn each(weight: u64) -> Self {
        Self { slots: vec![weight; SLOTS.into()], ruled: BTreeMap::new(), are_rough: false }
    }

    /// Counts a key, by its slot and the shard that a rule gives it to.
    pub fn add(&mut self, slot: u16, ruled: Option<usize>, weight: u64) {
        self.are_rough = true;
        *match ruled {
            Some(shard) => self.ruled.entry(shard).or_default(),
            None => &mut self.slots[usize::from(slot % SLOTS)],
        } += weight;
    }

    /// Adds others, as if these were `sum` together.
    pub fn blend(&mut self, others: &Self, sum: u64) {
        let all = u128::from(others.total().max(1));
        let scaled = |weight: &u64| (u128::from(*weight) * u128::from(sum) / all) as u64;
        (0..).zip(&others.slots).for_each(|(slot, weight)| self.add(slot, None, scaled(weight)));
        others.ruled.iter().for_each(|(shard, weight)| self.add(0, Some(*shard), scaled(weight)));
    }

    /// All together.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.slots.iter().chain(self.ruled.values()).sum()
    }

    /// What each shard has.
    #[must_use]
    pub fn by_shard(&self, division: &Division) -> Vec<u64> {
        let mut sums: Vec<u64> =
            (0..division.count()).map(|shard| self.ruled.get(&shard).copied().unwrap_or(0)).collect();
        (0..).zip(&self.slots).for_each(|(slot, weight)| sums[division.owner(slot)] += weight);
        sums
    }
}

impl Division {
    /// The moves that give each of the first `shards` about its share, and leave nothing to the others. They follow what is under way.
    #[must_use]
    pub fn evening(&self, shards: usize, weights: &Weights) -> Vec<Move> {
        let this = self.under_way().map_or_else(|| self.clone(), |of| self.after(of));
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
            // Both come nearer to their shares, or it stays.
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
                Some(Move::Slots(slots, same)) if *same == to && slots.start == slot + 1 => {
                    slots.start = slot
                }
                _ => moves.push(Move::Slots(slot..slot + 1, to)),
            }
        }
        let is_worth = |slots: &Range<u16>| {
            let weight: u64 = weights.slots[slots.start.into()..slots.end.into()].iter().sum();
            weight as i64 > slack / 4 || slots.clone().any(|slot| this.owner(slot) >= shards)
        };
        moves.retain(|of| matches!(of, Move::Slots(slots, _) if is_worth(slots)));
        let homeless = this.rules.iter().filter(|(_, shard)| *shard >= shards);
        moves.extend(homeless.map(|(range, shard)| Move::Range(range.clone(), Some(shard % shards))));
        moves
    }
}
