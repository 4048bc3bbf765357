//! QUORATE SLOTS, REBALANCE, HOTSLOTS and HOTKEYS: the slot map, the rebalancing plan, and the hottest slots
//! and keys.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use quorate_cluster::HOT_KEY_WINDOW_SECONDS;
use quorate_env::calendar;
use quorate_keyspace::{CommandError, Reply, SlotMigration};
use quorate_rebalance::{Layout, Measure};

use super::count;
use super::table::Task;
use crate::connection::describe::text;
use crate::node::Node;

/// The maximum number of planned migrations.
const MOVES_MAX: usize = 1024;
/// The default number of slots or keys listed.
const HOT_DEFAULT: u64 = 10;

const SLOTS_USAGE: CommandError = CommandError::fixed(
    "ERR usage: QUORATE SLOTS [OF key | MOVE first[-last] TO shard | MOVE prefix:from..to TO shard|HASH]",
);
const LOGS_ARE_CHANGING: CommandError = CommandError::fixed(
    "ERR the logs are being merged or split: to go back, set shard-logs or shard-placement to its earlier \
     value",
);
const GROUPS_ARE_CHANGING: CommandError = CommandError::fixed(
    "ERR a move between groups cannot be cancelled: to go back, use QUORATE SLOTS MOVE, or set the parameter \
     that you have changed to its earlier value",
);
const REBALANCE_USAGE: CommandError = CommandError::fixed(
    "ERR usage: QUORATE REBALANCE [PLAN] [BY SLOTS|BYTES|LOAD] | STATUS | CANCEL | CLOSE-LOGS",
);

/// A function that writes the reply, or an error.
type Outcome = Result<Box<dyn Fn(&mut Reply<'_>)>, CommandError>;

/// The subcommands of QUORATE that this module executes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Subject {
    Slots,
    Rebalance,
    HotKeys,
    HotSlots,
}

pub(super) async fn execute(Task { command, node, connection, args }: Task, subject: Subject) {
    let words: Vec<String> = args[2..].iter().map(|arg| text(arg).to_ascii_lowercase()).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let outcome = match (subject, &words[..]) {
        (Subject::Slots, []) => list(&node).await,
        (Subject::Slots, ["of", _]) => shard_of(&node, &args[3]).await,
        (Subject::Slots, ["move", _, "to", to]) => plan_migration(&node, &args[3], to).await,
        (Subject::Slots, _) => Err(SLOTS_USAGE),
        (Subject::Rebalance, ["status"]) => status(&node).await,
        (Subject::Rebalance, ["cancel"]) if moves_between_logs(&node) => {
            Err(if node.config.groups() > 0 { GROUPS_ARE_CHANGING } else { LOGS_ARE_CHANGING })
        }
        (Subject::Rebalance, ["cancel"]) => amend(&node, cancel).await,
        (Subject::Rebalance, ["close-logs"]) => close_logs(&node).await,
        (Subject::Rebalance, ["plan", by @ ..]) => rebalance(&node, by, true).await,
        (Subject::Rebalance, by) => rebalance(&node, by, false).await,
        (_, [] | [_]) => hot(&node, args.get(2), subject == Subject::HotKeys).await,
        _ => Err(CommandError::wrong_arity(command.name)),
    };
    connection.reply(&mut |reply| match &outcome {
        Ok(write) => write(reply),
        Err(error) => reply.error(error),
    });
}

/// Whether logs are being merged or split, or keys move between groups. The table has the outcome already,
/// so there is no plan to cancel.
fn moves_between_logs(node: &Node) -> bool {
    node.shards.table().is_some() && !Layout::of_logs(&node.gateway).plan.moves.is_empty()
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
    let slot_map = Layout::current(&node.gateway).await?.slot_map;
    // Only migration between logs pins keys.
    let logs = Layout::of_logs(&node.gateway).slot_map;
    let slots = slot_map
        .ranges()
        .map(|(slots, shard)| ("slots", format!("{}-{}", slots.start, slots.end - 1).into(), shard));
    let rules = slot_map.rules().iter().map(|(range, shard)| ("range", range.to_string().into(), *shard));
    let rows: Vec<_> =
        slots.chain(rules).chain(logs.pins().map(|(key, shard)| ("pinned", key.to_vec(), shard))).collect();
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
    let shard = Layout::current(&node.gateway).await?.slot_map.shard_of(key);
    Ok(Box::new(move |reply| reply.count(shard)))
}

/// Changes the plan, and replies with a description of the change.
async fn amend(
    node: &Rc<Node>,
    decide: impl FnOnce(&mut Layout) -> Result<String, CommandError> + Clone + 'static,
) -> Outcome {
    if Layout::current(&node.gateway).await?.slot_map.count() == 1 && node.config.shards() == 1 {
        return Err(refusal("there is one shard: QUORATE SHARDS count makes more"));
    }
    let not_yet = || {
        CommandError::fixed("TRYAGAIN the number of shards has just changed, and there is no plan for it yet")
    };
    if !node.shards.is_multi_shard() && node.shards.table().is_none() {
        return Err(not_yet());
    }
    let config = node.config.clone();
    let decide = move |layout: &mut Layout| {
        if layout.plan.shards == config.shards() { decide(layout) } else { Err(not_yet()) }
    };
    let what = Layout::amend(&node.gateway, decide).await?;
    Ok(Box::new(move |reply| reply.simple(&what)))
}

async fn plan_migration(node: &Rc<Node>, keys: &[u8], to: &str) -> Outcome {
    let keys = std::str::from_utf8(keys).map_err(|_| refusal("a range of keys is text in UTF-8"))?;
    let of = SlotMigration::parse(keys, to).map_err(refusal)?;
    amend(node, move |Layout { slot_map, plan }| {
        if of.to().is_some_and(|to| to >= plan.shards) {
            return Err(refusal(format!("no such shard: they have the numbers 0 to {}", plan.shards - 1)));
        }
        if plan.moves.len() >= MOVES_MAX {
            return Err(refusal(format!(
                "{MOVES_MAX} moves wait already: QUORATE REBALANCE STATUS lists them"
            )));
        }
        plan.outcome(slot_map).0.check(&of).map_err(refusal)?;
        plan.moves.push(of.clone());
        Ok(format!("{of} is planned: QUORATE SLOTS MOVE has asked for it"))
    })
    .await
}

fn cancel(layout: &mut Layout) -> Result<String, CommandError> {
    let count = std::mem::take(&mut layout.plan.moves).len();
    let rest = layout.slot_map.in_progress().map(|of| format!("; {of} is in progress and will complete"));
    Ok(format!(
        "{count} moves are cancelled{}. QUORATE REBALANCE plans equal shares again",
        rest.unwrap_or_default()
    ))
}

/// Handles a repeated request for the current shard count. Plans the migrations again if they were cancelled
/// before exactly the wanted shards owned slots.
pub(super) async fn plan_again(node: &Rc<Node>) -> Result<(), CommandError> {
    fn is_left_halfway(Layout { slot_map, plan }: &Layout) -> bool {
        let slots = plan.outcome(slot_map).0.slots();
        plan.moves.is_empty()
            && slots.iter().enumerate().any(|(shard, slots)| slots.is_empty() == (shard < plan.shards))
    }
    let layout = Layout::current(&node.gateway).await?;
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
    let weights = measure.weights(&node.gateway).await;
    if only_plans {
        let mut layout = Layout::current(&node.gateway).await?;
        layout.plan.moves = layout.slot_map.balancing_moves(node.config.shards(), &weights);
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
        layout.plan.moves = layout.slot_map.balancing_moves(layout.plan.shards, &weights);
        Ok(format!(
            "{} slots move: QUORATE REBALANCE has asked for equal {}",
            layout.slots_left(),
            measure.name()
        ))
    })
    .await
}

async fn close_logs(node: &Node) -> Outcome {
    let count = quorate_rebalance::close_logs(&node.gateway).await?;
    Ok(Box::new(move |reply| reply.count(count)))
}

async fn status(node: &Node) -> Outcome {
    let mut layout = Layout::current(&node.gateway).await?;
    layout.plan_for(node.config.shards());
    if node.shards.table().is_some() {
        layout.plan.moves = Layout::of_logs(&node.gateway).plan.moves;
    }
    let left = node.slots_to_move();
    let (moved, seconds) = node.shards.progress(node.config.shards(), left);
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

/// Lists the hottest slots or keys.
async fn hot(node: &Node, most: Option<&Vec<u8>>, by_key: bool) -> Outcome {
    let most = most.map_or(Ok(HOT_DEFAULT), |most| count(most))?;
    let (samples, slot_map, mut sums) =
        (node.cluster.key_samples().await, node.shards.visible_slot_map(), BTreeMap::new());
    for sample in samples {
        let shard =
            if sample.is_whole() { slot_map.shard_of(&sample.key) } else { slot_map.owner(sample.slot) };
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
            put_number(reply, "ops-per-second", commands.div_ceil(HOT_KEY_WINDOW_SECONDS) as usize);
            put_number(reply, "percent", (commands * 100 / all) as usize);
        }
    }))
}
