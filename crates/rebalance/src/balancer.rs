//! Measures the size and load of the shards, and plans slot migrations automatically when they are
//! unbalanced.

use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::HOT_KEY_WINDOW_SECONDS;
use quorate_env::{Instant, clock};
use quorate_keyspace::{CommandError, RebalancePlan, SlotMap, Weights};
use quorate_txn::Gateway;

use crate::slot_map::Layout;

/// How often the balance is checked, unless `balance-after` is shorter.
const CHECK_INTERVAL: Duration = Duration::from_secs(HOT_KEY_WINDOW_SECONDS);
/// The number of keys sampled to estimate how the bytes of a shard are distributed.
const SAMPLES: usize = 4096;
/// Keys counted per slice. With the pause between slices, 1 million keys take 5 seconds.
const COUNTED_KEYS: usize = 1000;
const BETWEEN_SLICES: Duration = Duration::from_millis(5);
const BETWEEN_COUNTS: Duration = Duration::from_secs(1);
/// Below this many commands per second, or this many bytes, an imbalance is ignored.
const LOAD_MIN: u64 = 1000;
const BYTES_MIN: u64 = 256 << 20;
/// A shard is overloaded at this percentage of its fair share.
const OVERLOAD_PERCENT: u64 = 130;
/// A plan is worthwhile if it reduces the heaviest shard's weight to at most this percentage.
const WORTHWHILE_PERCENT: u64 = 90;
/// The total weight of each measure. Each slot weighs 1 in addition, so that empty slots move with their
/// neighbours.
const TOTAL_WEIGHT: u64 = 1 << 24;

/// The quantity that rebalancing equalizes across shards.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Measure {
    /// The number of slots.
    Slots,
    /// The size of the data.
    Bytes,
    /// Commands per second, summed over all nodes.
    Load,
}

impl Measure {
    /// All measures.
    pub const ALL: [Self; 3] = [Self::Slots, Self::Bytes, Self::Load];

    /// The name in `QUORATE REBALANCE BY`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Slots => "slots",
            Self::Bytes => "bytes",
            Self::Load => "load",
        }
    }

    /// Measures the distribution of this quantity. Load is counted over [`HOT_KEY_WINDOW_SECONDS`].
    pub(crate) async fn sample(self, node: &Gateway) -> Weights {
        let (slot_map, mut weights) =
            (node.shards.visible_slot_map(), Weights::uniform((self == Self::Slots).into()));
        match self {
            Self::Slots => {}
            Self::Bytes => {
                for shard in node.shards.all() {
                    if let Ok(more) = shard.weigh(slot_map.to_string(), SAMPLES, weights.clone()).await {
                        weights = more;
                    }
                    tokio::task::yield_now().await;
                }
            }
            Self::Load => {
                for sample in node.cluster.key_samples().await {
                    weights.add(sample.slot, slot_map.rule_shard(&sample.key), sample.commands.into());
                }
            }
        }
        weights
    }

    /// The weights on which a rebalancing plan is based.
    pub async fn weights(self, node: &Gateway) -> Weights {
        let taken = self.sample(node).await;
        if self == Self::Slots { taken } else { blend([&taken]) }
    }
}

fn blend<'a>(measured: impl IntoIterator<Item = &'a Weights>) -> Weights {
    let mut weights = Weights::uniform(1);
    measured.into_iter().for_each(|more| weights.add_scaled(more, TOTAL_WEIGHT));
    weights
}

/// The weight and the number of the heaviest shard.
fn heaviest(weights: &Weights, slot_map: &SlotMap) -> (u64, usize) {
    weights.by_shard(slot_map).into_iter().zip(0..).max().expect("there is at least one shard")
}

/// Background task: repeatedly counts the bytes of the hosted shards, if the cluster has several.
pub(crate) async fn run_byte_counter(node: Rc<Gateway>) {
    loop {
        let (began, has_table) = (Instant::now(), node.shards.table().is_some());
        for number in (0..node.shards.all().len()).filter(|_| node.shards.is_multi_shard() || has_table) {
            while node.shards.opened()[number].with_keyspace(|k| k.count_bytes_slice(COUNTED_KEYS)) {
                clock::sleep(BETWEEN_SLICES).await;
            }
            tokio::task::yield_now().await;
        }
        // Within one log the bytes are only reported, so they are worth less CPU time.
        clock::sleep(BETWEEN_COUNTS.max(began.elapsed() * if has_table { 20 } else { 3 })).await;
    }
}

/// The automatic balancer. It runs on the leader of shard 0 while no migration is in progress.
#[derive(Default)]
pub(crate) struct Balancer {
    checked_at: Option<Instant>,
    uneven_since: Option<Instant>,
}

impl Balancer {
    /// Plans migrations once every check for `balance-after` has found them worthwhile.
    pub(crate) async fn check(&mut self, node: &Rc<Gateway>) {
        let delay = node.config.balance_after();
        if delay.is_zero() || node.config.shards() == 1 {
            *self = Self::default();
            return;
        }
        if self.checked_at.get_or_insert_with(Instant::now).elapsed() < CHECK_INTERVAL.min(delay) {
            return;
        }
        self.checked_at = None;
        let Some((wanted, why)) = proposal(node).await else {
            self.uneven_since = None;
            return;
        };
        if self.uneven_since.get_or_insert_with(Instant::now).elapsed() >= delay {
            let decide = move |layout: &mut Layout| {
                if layout.plan.history != wanted.history {
                    return Err(CommandError::fixed("ERR the plan has changed concurrently"));
                }
                layout.plan = wanted;
                Ok(format!("{} slots move by themselves: {why}", layout.slots_left()))
            };
            let _retried_later = Layout::amend(node, decide).await;
        }
    }
}

/// A worthwhile rebalancing plan and the reason for it, if there is one.
async fn proposal(node: &Gateway) -> Option<(RebalancePlan, String)> {
    let mut measured = Vec::new();
    for (measure, least) in [(Measure::Load, LOAD_MIN * HOT_KEY_WINDOW_SECONDS), (Measure::Bytes, BYTES_MIN)]
    {
        // Every replica of a log stores the bytes of all its shards.
        if measure == Measure::Bytes && node.shards.table().is_some() && node.config.groups() < 2 {
            continue;
        }
        measured
            .extend(Some((measure, measure.sample(node).await)).filter(|(_, taken)| taken.total() >= least));
    }
    let (Layout { slot_map, mut plan }, weights) =
        (Layout::of(node), blend(measured.iter().map(|(_, taken)| taken)));
    let (most, shard) = heaviest(&weights, &slot_map);
    if measured.is_empty()
        || !plan.moves.is_empty()
        || most * plan.shards as u64 * 100 < weights.total() * OVERLOAD_PERCENT
    {
        return None;
    }
    plan.moves = slot_map.balancing_moves(plan.shards, &weights);
    let share = |(measure, taken): &(Measure, Weights)| {
        format!("{} % of the {}", taken.by_shard(&slot_map)[shard] * 100 / taken.total(), measure.name())
    };
    let why = format!("shard {shard} has {}", measured.iter().map(share).collect::<Vec<_>>().join(" and "));
    (heaviest(&weights, &plan.outcome(&slot_map).0).0 * 100 <= most * WORTHWHILE_PERCENT)
        .then_some((plan, why))
}
