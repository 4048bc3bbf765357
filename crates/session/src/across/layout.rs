//! The division of the keys and the plan for it. Both stand in the first shard, and change by a transaction that holds that one and those
//! which get or give keys. So there is nothing to repair if a node dies, and no harm if two of them try at once (R24, R46).

use std::collections::BTreeMap;
use std::rc::Rc;

use quorate_env::Instant;
use quorate_keyspace::{CommandError, Division, Plan, Weights};

use super::excerpts::Excerpts;
use super::held::{Held, Steps, Stop, Wanted};
use super::reading::barrier;
use crate::node::Node;

/// See the module.
#[derive(Clone)]
pub(crate) struct Layout {
    pub(crate) division: Division,
    pub(crate) plan: Plan,
}

impl Layout {
    /// As far as a node has applied the first shard.
    pub(crate) fn of(node: &Node) -> Self {
        let undivided = || Division::clone(&node.shards.division());
        node.replica.with_keyspace(|k| Self {
            division: k.division().cloned().unwrap_or_else(undivided),
            plan: Plan::of(k.directory()),
        })
    }

    /// No older than this call.
    pub(crate) async fn current(node: &Node) -> Result<Self, CommandError> {
        barrier(node, [0]).await?;
        Ok(Self::of(node))
    }

    /// Plans equal shares of the slots for so many shards, in place of a plan for another number. Whether it was one.
    pub(crate) fn plan_for(&mut self, shards: usize) -> bool {
        let is_new = std::mem::replace(&mut self.plan.shards, shards) != shards;
        if is_new {
            self.plan.moves = self.division.evening(shards, &Weights::each(1));
        }
        is_new
    }

    /// How many slots have yet to move.
    pub(crate) fn slots_left(&self) -> usize {
        self.plan.outcome(&self.division).1
    }

    /// Changes the plan. `decide` says what it has done and why, which is remembered.
    pub(crate) async fn amend(
        node: &Rc<Node>,
        decide: impl FnOnce(&mut Self) -> Result<String, CommandError> + 'static,
    ) -> Result<String, CommandError> {
        let amend = |node: &Node, layout: &mut Self, _: &mut Steps, _: &Excerpts| {
            let what = decide(layout).map_err(Stop::Failed)?;
            layout.plan.note(node.now_ms(), what.clone());
            Ok(what)
        };
        match Self::change(node, [0], amend).await {
            Ok(what) => {
                tracing::info!("{what}");
                Ok(what)
            }
            Err(Stop::Failed(error)) => Err(error),
            Err(Stop::Again(failure)) => Err(failure.error()),
            Err(Stop::Broken) => unreachable!("nothing is watched"),
        }
    }

    /// Holds whole shards, the first one among them, and brings into force what `change` makes of the layout, with its steps. A third
    /// shard is one that gets keys.
    pub(super) async fn change<T: 'static, const N: usize>(
        node: &Rc<Node>,
        shards: [usize; N],
        change: impl FnOnce(&Node, &mut Self, &mut Steps, &Excerpts) -> Result<T, Stop> + 'static,
    ) -> Result<T, Stop> {
        let (mut held, at) = (hold(node, shards).await?, node.clone());
        let work = move |excerpts: Excerpts| {
            let (before, mut steps) = (Self::of(&at), Steps::new());
            let mut layout = before.clone();
            let result = change(&at, &mut layout, &mut steps, &excerpts)?;
            if layout.division.epoch() != before.division.epoch() {
                steps.entry(0).or_insert_with(|| layout.division.step());
            }
            layout.plan.tick_off(&layout.division);
            if layout.plan != before.plan {
                steps.entry(0).or_default().extend(layout.plan.step());
            }
            Ok((steps, result))
        };
        let outcome = async {
            let excerpts = Excerpts::for_move(node, shards.get(2).copied()).await?;
            let (steps, result) = node.replica.look(|_| work(excerpts)).await?;
            if !steps.is_empty() {
                let _ended = held.decide(held.time_ms(), steps).await?.await;
            }
            Ok(result)
        }
        .await;
        held.end(&Ok(()));
        outcome
    }
}

async fn hold<const N: usize>(node: &Rc<Node>, shards: [usize; N]) -> Result<Held, Stop> {
    // Nobody is held up for a shard that does not answer.
    barrier(node, shards).await.map_err(Stop::Failed)?;
    let wanted = BTreeMap::from(shards.map(|shard| (shard, Wanted { is_whole: true, ..Wanted::default() })));
    let (began, age_ms) = (Instant::now(), node.now_ms());
    loop {
        let mut held = Held::new(node, age_ms);
        let outcome = held.hold(&wanted).await;
        if outcome.is_ok() {
            return Ok(held);
        }
        held.end(&outcome);
        match outcome {
            Err(Stop::Again(_)) if began.elapsed() < node.config.write_timeout() => {}
            outcome => outcome?,
        }
    }
}
