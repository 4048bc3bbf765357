//! More shards for a cluster that runs. Whoever leads the first shard compares `shards` with how many there are, has the missing ones born,
//! and moves slots until each has its share. Each step is a transaction that holds the first shard and those that change, so there is
//! nothing to repair if that node dies, and no harm if two believe that they lead: the next one looks at the division and goes on.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{Division, FOUNDERS_PREFIX, Keyspace, Move, SLOTS};

use super::held::{AGAIN, Held, Steps, Stop, Wanted, error_of};
use crate::node::Node;

/// How often it is looked whether there is something to do,
const LOOK: Duration = Duration::from_millis(200);
/// and how soon what could not be done is tried again.
const PAUSE: Duration = Duration::from_millis(5);
/// So many bytes move at once, about: clients of three shards wait meanwhile.
const PIECE_BYTES: usize = 1 << 20;
/// A slot with more stays where it is, and another one goes in its place.
const SLOT_BYTES_MAX: usize = 16 << 20;
/// The keys of a shard are gone through once for so many that move, about,
const INVENTORY_KEYS: usize = 1 << 20;
/// so many at a time.
const SLICE_KEYS: usize = 2000;

/// Sees to it for as long as the node runs.
pub(super) async fn grow(node: Rc<Node>) {
    let (mut stay, mut done) = (BTreeSet::new(), node.shards.division());
    let mut is_done = done.slots_to_move(0) == 0;
    loop {
        let (division, wanted) = (node.shards.division(), node.config.shards());
        is_done &= division.epoch() == done.epoch() && wanted <= division.count();
        if is_done || !node.leads() || !node.replica.with_keyspace(|k| k.level().knows_shards) {
            clock::sleep(LOOK).await;
            continue;
        }
        let outcome = if division.count() < wanted {
            bear(&node, &division, wanted).await
        } else if let Some(next) = division.next_move(&stay) {
            let from = &node.shards.opened()[next.from];
            let outcome = move_slots(&node, next, &mut stay).await;
            from.with_keyspace(|k| k.take_inventory(None));
            outcome
        } else {
            match division.slots_to_move(wanted) {
                0 => tracing::info!(shards = division.count(), "each shard has its share of the slots"),
                slots => tracing::warn!(slots, "shards stay uneven: these slots are too large to be moved"),
            }
            (is_done, done, stay) = (true, division, BTreeSet::new());
            continue;
        };
        if let Err(why) = outcome {
            tracing::debug!("growing waits: {why:?}");
            clock::sleep(if let Stop::Again(_) = why { PAUSE } else { LOOK }).await;
        }
    }
}

/// Has the next shard born.
async fn bear(node: &Rc<Node>, division: &Division, wanted: usize) -> Result<(), Stop> {
    let last = format!("{FOUNDERS_PREFIX}{}", wanted - 1);
    if !node.replica.with_keyspace(|k| k.directory().contains_key(&last)) {
        let line = [&b"\0divide"[..], &wanted.to_string().into_bytes(), &node.cluster.founders()];
        let answer = node.replica.write_internal(&line).await;
        if answer.starts_with(b"-") {
            return Err(Stop::Failed(error_of(&answer)));
        }
        tracing::info!(from = division.count(), to = wanted, "the cluster gets more shards");
    }
    let (number, next) = (division.count(), division.grown());
    node.shards
        .opened()
        .get(number)
        .filter(|new| new.with_keyspace(|k| k.level().knows_shards))
        .ok_or(AGAIN)?;
    let steps = move |node: &Node| {
        let birth = node.replica.with_keyspace(|k| k.steps_of_birth(&next));
        Some((Steps::from([(0, next.step()), (number, birth)]), ()))
    };
    change(node, division, [0, number], steps).await
}

/// Moves slots piece by piece, the last ones first, and leaves clients as much time as it takes from them.
async fn move_slots(node: &Rc<Node>, mut rest: Move, stay: &mut BTreeSet<u16>) -> Result<(), Stop> {
    let (from, mut division) = (&node.shards.opened()[rest.from], Division::clone(&node.shards.division()));
    let owned = (0..SLOTS).filter(|slot| division.owner(*slot) == rest.from).count();
    let most = (owned * INVENTORY_KEYS / (from.with_keyspace(Keyspace::keys) + 1)).clamp(1, rest.slots.len());
    rest.slots.start = rest.slots.end - most as u16;
    from.with_keyspace(|k| k.take_inventory(Some(rest.slots.clone())));
    while from.with_keyspace(|k| k.inventory_slice(SLICE_KEYS)) {
        tokio::task::yield_now().await;
    }
    while !rest.slots.is_empty() && node.leads() {
        let (began, left, before) = (Instant::now(), rest.clone(), division.clone());
        let steps = move |node: &Node| next_piece(node, &left, &before);
        let piece = change(node, &division, [0, rest.from, rest.to], steps).await?;
        rest.slots.end = piece.slots.start;
        if piece.slots.is_empty() {
            rest.slots.end -= 1;
            stay.insert(rest.slots.end);
            tracing::info!(slot = rest.slots.end, "too large to be moved: another slot goes in its place");
        } else {
            division = division.moved(&piece);
        }
        clock::sleep(began.elapsed().min(LOOK)).await;
    }
    Ok(())
}

/// The steps that move some of these slots, and which: none, if the last one is too large.
fn next_piece(node: &Node, of: &Move, division: &Division) -> Option<(Steps, Move)> {
    let [from, to] = [of.from, of.to].map(|shard| &node.shards.opened()[shard]);
    let piece =
        Move { slots: from.with_keyspace(|k| k.last_slots(&of.slots, PIECE_BYTES, SLOT_BYTES_MAX))?, ..*of };
    let mut steps = Steps::new();
    if !piece.slots.is_empty() {
        let next = division.moved(&piece);
        let [here, there] =
            from.with_keyspace(|from| to.with_keyspace(|to| from.steps_of_move(to, &piece, &next)))?;
        steps.extend([(0, next.step()), (of.from, here), (of.to, there)]);
    }
    Some((steps, piece))
}

/// Holds whole shards, and has steps carried out in them if the division is still this one.
async fn change<T: 'static, const N: usize>(
    node: &Rc<Node>,
    division: &Division,
    shards: [usize; N],
    steps: impl FnOnce(&Node) -> Option<(Steps, T)> + 'static,
) -> Result<T, Stop> {
    // Nobody is held up for a shard that does not answer.
    super::reading::barrier(node, shards).await.map_err(Stop::Failed)?;
    let wanted = BTreeMap::from(shards.map(|shard| (shard, Wanted { is_whole: true, ..Wanted::default() })));
    let (began, age_ms) = (Instant::now(), node.now_ms());
    let mut held = loop {
        let mut held = Held::new(node, age_ms);
        let outcome = held.hold(&wanted).await;
        if outcome.is_ok() {
            break held;
        }
        held.end(&outcome);
        match outcome {
            Err(Stop::Again(_)) if began.elapsed() < node.config.write_timeout() => {}
            outcome => outcome?,
        }
    };
    let outcome = async {
        let (at, is_due) = (node.clone(), node.shards.is_newest(division));
        let (steps, result) = node.replica.look(move |_| is_due.then(|| steps(&at))?).await.ok_or(AGAIN)?;
        if !steps.is_empty() {
            let _ended = held.decide(held.time_ms(), steps).await?.await;
        }
        Ok(result)
    }
    .await;
    held.end(&Ok(()));
    outcome
}
