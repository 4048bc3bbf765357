//! What shards have of data and of load, and moves that even it out when nobody has asked.

use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::HEAT_SECONDS;
use quorate_env::{Instant, clock};
use quorate_keyspace::{CommandError, Division, Plan, Weights};

use super::layout::Layout;
use crate::node::Node;

/// How often it is looked whether shards are uneven, unless `balance-after` is shorter.
const LOOK: Duration = Duration::from_secs(HEAT_SECONDS);
/// The bytes of a shard are judged by so many keys.
const SAMPLES: usize = 4096;
/// So many keys are counted at a time, with such pauses: a million in five seconds.
const COUNTED_KEYS: usize = 1000;
const BETWEEN_SLICES: Duration = Duration::from_millis(5);
const BETWEEN_COUNTS: Duration = Duration::from_secs(1);
/// With fewer commands a second, or fewer bytes, it does not matter where they are.
const LOAD_MIN: u64 = 1000;
const BYTES_MIN: u64 = 256 << 20;
/// A shard has too much with so many percent of its share,
const TOO_MUCH_PERCENT: u64 = 130;
/// and slots move if the heaviest one is left with at most so many percent of that.
const WORTH_PERCENT: u64 = 90;
/// What each measure weighs as a whole. Each slot weighs 1 beside it, so that empty ones go with their neighbours.
const WHOLE: u64 = 1 << 24;

/// What shards should have equal shares of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Measure {
    Slots,
    Bytes,
    /// Commands a second, at all nodes.
    Load,
}

impl Measure {
    pub(crate) const ALL: [Self; 3] = [Self::Slots, Self::Bytes, Self::Load];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Slots => "slots",
            Self::Bytes => "bytes",
            Self::Load => "load",
        }
    }

    /// How much there is of it, and where. Load is counted over [`HEAT_SECONDS`].
    async fn take(self, node: &Node) -> Weights {
        let (division, mut weights) = (node.shards.division(), Weights::each((self == Self::Slots).into()));
        match self {
            Self::Slots => {}
            Self::Bytes => {
                for shard in node.shards.all() {
                    if let Ok(more) = shard.weigh(division.to_string(), SAMPLES, weights.clone()).await {
                        weights = more;
                    }
                    tokio::task::yield_now().await;
                }
            }
            Self::Load => {
                for sample in node.cluster.heat().await {
                    weights.add(sample.slot, division.ruled(&sample.key), sample.commands.into());
                }
            }
        }
        weights
    }

    /// What a plan goes by.
    pub(crate) async fn weights(self, node: &Node) -> Weights {
        let taken = self.take(node).await;
        if self == Self::Slots { taken } else { blend([&taken]) }
    }
}

fn blend<'a>(measured: impl IntoIterator<Item = &'a Weights>) -> Weights {
    let mut weights = Weights::each(1);
    measured.into_iter().for_each(|more| weights.blend(more, WHOLE));
    weights
}

/// What the heaviest shard has, and its number.
fn heaviest(weights: &Weights, division: &Division) -> (u64, usize) {
    weights.by_shard(division).into_iter().zip(0..).max().expect("there is a shard")
}

/// Counts the bytes of the shards that this node holds, again and again, if there are several.
pub(super) async fn keep_counting(node: Rc<Node>) {
    loop {
        let began = Instant::now();
        for number in (0..node.shards.all().len()).filter(|_| node.shards.are_several()) {
            while node.shards.opened()[number].with_keyspace(|k| k.count_bytes_slice(COUNTED_KEYS)) {
                clock::sleep(BETWEEN_SLICES).await;
            }
            tokio::task::yield_now().await;
        }
        clock::sleep(BETWEEN_COUNTS.max(began.elapsed() * 3)).await;
    }
}

/// Looks at the shards while nothing moves.
#[derive(Default)]
pub(super) struct Balancer {
    looked: Option<Instant>,
    uneven_since: Option<Instant>,
}

impl Balancer {
    /// Plans moves if they have been worth it at each look for `balance-after`.
    pub(super) async fn look(&mut self, node: &Rc<Node>) {
        let patience = node.config.balance_after();
        if patience.is_zero() || node.config.shards() == 1 {
            *self = Self::default();
            return;
        }
        if self.looked.get_or_insert_with(Instant::now).elapsed() < LOOK.min(patience) {
            return;
        }
        self.looked = None;
        let Some((wanted, why)) = proposal(node).await else {
            self.uneven_since = None;
            return;
        };
        if self.uneven_since.get_or_insert_with(Instant::now).elapsed() >= patience {
            let decide = move |layout: &mut Layout| {
                if layout.plan.history != wanted.history {
                    return Err(CommandError::fixed("ERR somebody else has decided"));
                }
                layout.plan = wanted;
                Ok(format!("{} slots move by themselves: {why}", layout.slots_left()))
            };
            let _looked_at_again = Layout::amend(node, decide).await;
        }
    }
}

/// A plan that is worth it, and why.
async fn proposal(node: &Node) -> Option<(Plan, String)> {
    let mut measured = Vec::new();
    for (measure, least) in [(Measure::Load, LOAD_MIN * HEAT_SECONDS), (Measure::Bytes, BYTES_MIN)] {
        measured
            .extend(Some((measure, measure.take(node).await)).filter(|(_, taken)| taken.total() >= least));
    }
    let (Layout { division, mut plan }, weights) =
        (Layout::of(node), blend(measured.iter().map(|(_, taken)| taken)));
    let (most, shard) = heaviest(&weights, &division);
    if measured.is_empty()
        || !plan.moves.is_empty()
        || most * plan.shards as u64 * 100 < weights.total() * TOO_MUCH_PERCENT
    {
        return None;
    }
    plan.moves = division.evening(plan.shards, &weights);
    let share = |(measure, taken): &(Measure, Weights)| {
        format!("{} % of the {}", taken.by_shard(&division)[shard] * 100 / taken.total(), measure.name())
    };
    let why = format!("shard {shard} has {}", measured.iter().map(share).collect::<Vec<_>>().join(" and "));
    (heaviest(&weights, &plan.outcome(&division).0).0 * 100 <= most * WORTH_PERCENT).then_some((plan, why))
}
