//! QUORATE SLOTS, REBALANCE, HOTSLOTS and HOTKEYS: where keys are, where they are to go, and which are used most.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use quorate_cluster::HEAT_SECONDS;
use quorate_keyspace::{CommandError, Move, Reply};
use quorate_replica::calendar;

use super::table::Task;
use super::{count, text};
use crate::across::{Layout, Measure};
use crate::node::Node;

/// So many moves may wait.
const MOVES_MAX: usize = 1024;
/// So many slots or keys are listed unless a count is given.
const HOT_DEFAULT: u64 = 10;

const SLOTS_USAGE: CommandError = CommandError::fixed(
    "ERR usage: QUORATE SLOTS [OF key | MOVE first[-last] TO shard | MOVE prefix:from..to TO shard|HASH]",
);
const REBALANCE_USAGE: CommandError =
    CommandError::fixed("ERR usage: QUORATE REBALANCE [PLAN] [BY SLOTS|BYTES|LOAD] | STATUS | CANCEL");

/// What writes the answer.
type Outcome = Result<Box<dyn Fn(&mut Reply<'_>)>, CommandError>;

pub(super) async fn answer(Task { command, node, connection, args }: Task) {
    let words: Vec<String> = args[2..].iter().map(|arg| text(arg).to_ascii_lowercase()).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let outcome = match (command.name, &words[..]) {
        ("quorate|slots", []) => list(&node).await,
        ("quorate|slots", ["of", _]) => shard_of(&node, &args[3]).await,
        ("quorate|slots", ["move", _, "to", to]) => order(&node, &args[3], to).await,
        ("quorate|slots", _) => Err(SLOTS_USAGE),
        ("quorate|rebalance", ["status"]) => status(&node).await,
        ("quorate|rebalance", ["cancel"]) => amend(&node, cancel).await,
        ("quorate|rebalance", ["plan", by @ ..]) => rebalance(&node, by, true).await,
        ("quorate|rebalance", by) => rebalance(&node, by, false).await,
        (name, [] | [_]) => hot(&node, args.get(2), name == "quorate|hotkeys").await,
        (name, _) => Err(CommandError::wrong_arity(name)),
    };
    connection.reply(&mut |reply| match &outcome {
        Ok(write) => write(reply),
        Err(error) => reply.error(error),
    });
}

fn refusal(why: impl std::fmt::Display) -> CommandError {
    CommandError::new(format!("ERR {why}"))
}

fn put_number(reply: &mut Reply<'_>, field: &str, number: usize) {
    reply.bulk(field.as_bytes());
    reply.count(number);
}

fn put_lines(reply: &mut Reply<'_>, field: &str, lines: &[impl ToString]) {
    reply.bulk(field.as_bytes());
    reply.array(lines.len());
    lines.iter().for_each(|line| reply.bulk(line.to_string().as_bytes()));
}

async fn list(node: &Node) -> Outcome {
    let division = Layout::current(node).await?.division;
    let slots = division
        .ranges()
        .map(|(slots, shard)| ("slots", format!("{}-{}", slots.start, slots.end - 1).into(), shard));
    let rules = division.rules().iter().map(|(range, shard)| ("range", range.to_string().into(), *shard));
    let rows: Vec<_> = slots
        .chain(rules)
        .chain(division.pins().map(|(key, shard)| ("pinned", key.to_vec(), shard)))
        .collect();
    Ok(Box::new(move |reply| {
        reply.array(rows.len());
        for (kind, keys, shard) in &rows {
            reply.map(2);
            reply.bulk(kind.as_bytes());
            reply.bulk(keys);
            put_number(reply, "shard", *shard);
        }
    }))
}

async fn shard_of(node: &Node, key: &[u8]) -> Outcome {
    let shard = Layout::current(node).await?.division.shard_of(key);
    Ok(Box::new(move |reply| reply.count(shard)))
}

/// Changes the plan, and answers with what was decided.
async fn amend(
    node: &Rc<Node>,
    decide: impl FnOnce(&mut Layout) -> Result<String, CommandError> + 'static,
) -> Outcome {
    if Layout::current(node).await?.division.count() == 1 && node.config.shards() == 1 {
        return Err(refusal("there is one shard: QUORATE SHARDS count makes more"));
    }
    let not_yet = || {
        CommandError::fixed("TRYAGAIN the number of shards has just changed, and there is no plan for it yet")
    };
    if !node.shards.are_several() {
        return Err(not_yet());
    }
    let config = node.config.clone();
    let decide = move |layout: &mut Layout| {
        if layout.plan.shards == config.shards() { decide(layout) } else { Err(not_yet()) }
    };
    let what = Layout::amend(node, decide).await?;
    Ok(Box::new(move |reply| reply.simple(&what)))
}

async fn order(node: &Rc<Node>, keys: &[u8], to: &str) -> Outcome {
    let keys = std::str::from_utf8(keys).map_err(|_| refusal("a range of keys is text in UTF-8"))?;
    let of = Move::parse(keys, to).map_err(refusal)?;
    amend(node, move |Layout { division, plan }| {
        if of.to().is_some_and(|to| to >= plan.shards) {
            return Err(refusal(format!("no such shard: they have the numbers 0 to {}", plan.shards - 1)));
        }
        if plan.moves.len() >= MOVES_MAX {
            return Err(refusal(format!(
                "{MOVES_MAX} moves wait already: QUORATE REBALANCE STATUS lists them"
            )));
        }
        plan.outcome(division).0.check(&of).map_err(refusal)?;
        plan.moves.push(of.clone());
        Ok(format!("{of} is planned: QUORATE SLOTS MOVE has asked for it"))
    })
    .await
}

fn cancel(layout: &mut Layout) -> Result<String, CommandError> {
    let count = std::mem::take(&mut layout.plan.moves).len();
    let rest = layout.division.under_way().map(|of| format!("; {of} is under way, and goes on to its end"));
    Ok(format!(
        "{count} moves are cancelled{}. QUORATE REBALANCE plans equal shares again",
        rest.unwrap_or_default()
    ))
}

/// The number of shards is asked for that was asked for before. If its moves were cancelled before just these shards had slots, they are
/// planned again.
pub(super) async fn plan_again(node: &Rc<Node>) -> Result<(), CommandError> {
    fn is_left_halfway(Layout { division, plan }: &Layout) -> bool {
        let slots = plan.outcome(division).0.slots();
        plan.moves.is_empty()
            && slots.iter().enumerate().any(|(shard, slots)| slots.is_empty() == (shard < plan.shards))
    }
    let layout = Layout::current(node).await?;
    if layout.plan.shards == node.config.shards() && is_left_halfway(&layout) {
        rebalance(node, &[], false).await.map(drop)?;
    }
    Ok(())
}

async fn rebalance(node: &Rc<Node>, by: &[&str], only_plans: bool) -> Outcome {
    let measure = match by {
        [] => Measure::Slots,
        ["by", name] => {
            Measure::ALL.into_iter().find(|measure| measure.name() == *name).ok_or(REBALANCE_USAGE)?
        }
        _ => return Err(REBALANCE_USAGE),
    };
    let weights = measure.weights(node).await;
    if only_plans {
        let mut layout = Layout::current(node).await?;
        layout.plan.moves = layout.division.evening(node.config.shards(), &weights);
        return Ok(Box::new(move |reply| {
            reply.map(2);
            put_number(reply, "slots", layout.slots_left());
            put_lines(reply, "moves", &layout.plan.moves);
        }));
    }
    amend(node, move |layout| {
        if !layout.plan.moves.is_empty() {
            return Err(refusal("slots are moving: wait for that, or QUORATE REBALANCE CANCEL"));
        }
        layout.plan.moves = layout.division.evening(layout.plan.shards, &weights);
        Ok(format!(
            "{} slots move: QUORATE REBALANCE has asked for equal {}",
            layout.slots_left(),
            measure.name()
        ))
    })
    .await
}

async fn status(node: &Node) -> Outcome {
    let mut layout = Layout::current(node).await?;
    layout.plan_for(node.config.shards());
    let left = node.slots_to_move();
    let (moved, seconds) = node.shards.progress(left);
    let history: Vec<_> =
        layout.plan.history.iter().map(|(ms, what)| format!("{} {what}", calendar::utc(*ms))).collect();
    Ok(Box::new(move |reply| {
        reply.map(5);
        put_number(reply, "slots-moved", moved);
        put_number(reply, "slots-to-move", left);
        reply.bulk(b"seconds-left");
        match seconds {
            Some(seconds) => reply.count(seconds),
            None => reply.null(),
        }
        put_lines(reply, "moves", &layout.plan.moves);
        put_lines(reply, "history", &history);
    }))
}

/// The slots or the keys that are used most.
async fn hot(node: &Node, most: Option<&Vec<u8>>, by_key: bool) -> Outcome {
    let most = most.map_or(Ok(HOT_DEFAULT), |most| count(most))?;
    let (samples, division, mut sums) = (node.cluster.heat().await, node.shards.division(), BTreeMap::new());
    for sample in samples {
        let shard =
            if sample.is_whole() { division.shard_of(&sample.key) } else { division.owner(sample.slot) };
        *sums.entry((sample.slot, shard, by_key.then_some(sample.key))).or_insert(0) +=
            u64::from(sample.commands);
    }
    let (all, mut rows) = (sums.values().sum::<u64>().max(1), Vec::from_iter(sums));
    rows.sort_by_key(|(_, commands)| Reverse(*commands));
    rows.truncate(most as usize);
    Ok(Box::new(move |reply| {
        reply.array(rows.len());
        for ((slot, shard, key), commands) in &rows {
            reply.map(4 + key.iter().len());
            if let Some(key) = key {
                reply.bulk(b"key");
                reply.bulk(key);
            }
            put_number(reply, "slot", (*slot).into());
            put_number(reply, "shard", *shard);
            put_number(reply, "ops-per-second", commands.div_ceil(HEAT_SECONDS) as usize);
            put_number(reply, "percent", (commands * 100 / all) as usize);
        }
    }))
}
