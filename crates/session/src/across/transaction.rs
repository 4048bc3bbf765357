//! The way of what a client has asked for over several shards: hold, run, verdict, answer; and again if others were in the way.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{All, Element, Ran, Release, Spread, Waits};
use quorate_planted::{Bug, is_planted};
use quorate_replica::Failure;

use super::excerpts::{Excerpts, TOO_LARGE};
use super::held::{AGAIN, Held, Stop, Wanted};
use super::reading::{self, Read};
use super::sleepers::Sleeper;
use super::work::{Given, Keys, Replies, Work};

/// After so many rounds in which it has looked up further keys,
const ROUNDS_MAX: usize = 8;
/// or with more keys than this, a transaction holds all shards.
const KEYS_MAX: usize = 1000;
/// How long whoever was refused something waits before it tries again, first and at most, about.
const PAUSE_US: (u64, u64) = (200, 5_000);

/// Carries it out and answers its client.
pub(super) async fn run(mut work: Rc<Work>) {
    let mut sleeper = None;
    loop {
        let waits = match if reading::may_wait(&work) { reading::run(&work).await } else { Read::Busy } {
            Read::Answered => None,
            Read::Waits(waits) => Some(waits),
            Read::Busy => persist(&work, sleeper.as_ref()).await,
        };
        let Some(waits) = waits else { return };
        let db;
        (db, work) = work.waiting_as(&waits.line);
        let sleeper =
            sleeper.get_or_insert_with(|| Sleeper::new(work.node.clone(), work.client.clone(), db, &waits));
        if is_planted(Bug::WakeUpLost) {
            clock::sleep(Duration::from_millis(20)).await;
        }
        sleeper.lie_down();
        work.client.postpone();
        if let Some(release) = sleeper.sleep().await {
            return end_wait(&work, release);
        }
        work.count_from(Instant::now());
    }
}

fn end_wait(work: &Work, release: Release) {
    work.answer(&mut |reply| match release.error() {
        Some(error) => reply.error(&error),
        None => reply.null_array(),
    });
}

/// Tries until it is answered, or has to wait for a key.
async fn persist(work: &Rc<Work>, sleeper: Option<&Sleeper>) -> Option<Waits> {
    let (node, mut keys, mut has_dozed) = (&work.node, work.keys(), false);
    let captures: Vec<_> = node
        .replica
        .with_keyspace(|k| keys.iter().flat_map(|key| k.captured_into(key)).map(Rc::from).collect());
    keys.extend(captures);
    let turn = node.across.turns.take(&keys, work.time_left() * 4 / 5).await;
    let (age_ms, mut pause_us) = (node.now_ms(), PAUSE_US.0);
    let mut needs = Needs { all: is_for_all(work).then_some(All::Held), keys, shards: BTreeSet::new() };
    loop {
        let mut held = Held::new(node, age_ms);
        let outcome = attempt(work, &mut held, &mut needs).await;
        held.end(&outcome);
        match outcome {
            Ok(waits) => return waits,
            Err(Stop::Broken) => work.answer(&mut |reply| reply.null_array()),
            Err(Stop::Failed(error)) if error == TOO_LARGE && work.elements().count() > 1 => {
                drop(turn);
                work.one_by_one().await;
            }
            Err(Stop::Failed(error)) => work.fail(&error),
            // It has found nothing once, which answers it when its time is up.
            Err(Stop::Again(_)) if sleeper.is_some_and(Sleeper::is_over) => {
                work.answer(&mut |reply| reply.null_array())
            }
            Err(Stop::Again(failure)) if has_dozed || work.time_left().is_zero() => {
                // Who has been waiting for a key goes on doing so, however many others are at work on it, unless that holds up its line.
                let Some(sleeper) = sleeper.filter(|sleeper| failure == Failure::Held && !sleeper.takes())
                else {
                    work.fail(&failure.error());
                    return None;
                };
                let Some(release) = sleeper.doze().await else {
                    work.count_from(Instant::now());
                    has_dozed = true;
                    continue;
                };
                end_wait(work, release);
            }
            Err(Stop::Again(_)) => {
                // Two that met would meet again otherwise.
                clock::sleep(Duration::from_micros(pause_us / 2 + node.random() % pause_us)).await;
                pause_us = (pause_us * 2).min(PAUSE_US.1);
                continue;
            }
        }
        return None;
    }
}

/// Whether it is known to change what concerns all shards. SCRIPT LOAD mostly brings what they have.
fn is_for_all(work: &Work) -> bool {
    let mut elements = work.elements();
    let (Some(element), None) = (elements.next(), elements.next()) else { return false };
    element.keys().next().is_none()
        && element.spread(&work.node.shards.division()) == Spread::Several
        && !element.lines().any(|args| args[0].eq_ignore_ascii_case(b"script"))
}

/// What a transaction is known to need. The next try asks for all of it at once.
struct Needs {
    keys: Keys,
    all: Option<All>,
    /// Shards that take part, with keys or without.
    shards: BTreeSet<usize>,
}

async fn attempt(work: &Rc<Work>, held: &mut Held, needs: &mut Needs) -> Result<Option<Waits>, Stop> {
    let node = &work.node;
    let (mut new, mut round) = (Vec::from_iter(needs.keys.iter().cloned()), 0);
    let (replies, ran, time_ms) = loop {
        if round >= ROUNDS_MAX || needs.keys.len() > KEYS_MAX {
            needs.all = needs.all.max(Some(All::Held));
        }
        // Keys of other nodes are found one round after the other.
        if round >= 2 * ROUNDS_MAX {
            needs.all = Some(All::Loaded);
        }
        // What the client was told since a draft that does not count comes before the next one (R42).
        work.client.postpone();
        work.in_time(hold(work, held, needs, &new, round == 0)).await.map_err(Stop::Failed)??;
        (round, new) = (round + 1, Vec::new());
        let (base, time_ms) = (*held.shards.first().expect("it holds something"), held.time_ms());
        let lacks = |element| node.shards.opened()[base].with_keyspace(|k| k.lacks_scripts(&element));
        if base != 0 && work.elements().any(lacks) {
            needs.shards.insert(0);
            continue;
        }
        let (excerpts, shards) =
            (Excerpts::of(work, &held.shards, &needs.keys, needs.all).await?, held.shards.clone());
        let mut given =
            Given { keys: std::mem::take(&mut needs.keys), all: needs.all, base, time_ms, excerpts };
        let (outcome, given) = work
            .on_stage(move |work| {
                (given.excerpts.check(&work.node, shards).map(|()| run_with(work, &mut given)), given)
            })
            .await;
        needs.keys = given.keys;
        let (replies, ran) = outcome?;
        needs.all = given.all.max(ran.needs_all);
        if ran.is_whole() && ran.steps.keys().all(|shard| held.shards.contains(shard)) {
            break (replies, ran, time_ms);
        }
        needs.shards.extend(ran.steps.keys());
        new.extend(ran.missing.into_iter().map(Rc::from));
        needs.keys.extend(new.iter().cloned());
    };
    if ran.steps.is_empty() || ran.waits.is_some() {
        // Nothing has changed while all of it was held: this was the moment.
        work.in_time(held.confirm()).await.map_err(Stop::Failed)??;
    } else {
        // The verdict has a timeout of its own: cut short, an outcome that is about to be known would be UNKNOWN.
        let parts = held.decide(time_ms, ran.steps).await?;
        if needs.all.is_some() {
            // What a node says by itself, such as INFO and AUTH, asks no shard whether it is held.
            let _late = work.in_time(parts).await;
        }
    }
    if ran.waits.is_none() {
        work.deliver(&replies);
    }
    Ok(ran.waits)
}

/// Has the shards hold what is needed; of the keys those that are new.
async fn hold(
    work: &Work,
    held: &mut Held,
    needs: &Needs,
    new: &[Rc<[u8]>],
    is_first: bool,
) -> Result<(), Stop> {
    let (division, element) = (work.node.shards.division(), work.elements().next());
    let mut wanted: BTreeMap<usize, Wanted<'_>> = BTreeMap::new();
    if let Some(Element::Transaction { watches, .. }) = element.as_ref().filter(|_| is_first) {
        watches
            .iter()
            .for_each(|watch| wanted.entry(division.shard_of(watch.key)).or_default().watches.push(watch));
    }
    match needs.all {
        Some(_) => (0..division.count()).for_each(|shard| wanted.entry(shard).or_default().is_whole = true),
        None => new.iter().for_each(|key| wanted.entry(division.shard_of(key)).or_default().keys.push(key)),
    }
    needs.shards.difference(&held.shards).for_each(|shard| _ = wanted.entry(*shard).or_default());
    if wanted.is_empty() && is_first {
        wanted.insert(0, Wanted::default());
    }
    while is_planted(Bug::WaitsWhileHolding) && matches!(held.hold(&wanted).await, Err(Stop::Again(_))) {}
    held.hold(&wanted).await?;
    // Shards are counted while the first one is held (R24).
    if needs.all.is_some() && !work.node.shards.is_newest(&division) { Err(AGAIN) } else { Ok(()) }
}

/// Runs it; while all is held, until it has found all that it looks for.
fn run_with(work: &Work, given: &mut Given) -> (Replies, Ran) {
    // Who follows one key to the next runs once for each: at some point it is cheaper to have all.
    let mut room = None;
    loop {
        let (replies, ran) = work.run(given);
        if given.all.is_none() || ran.is_whole() || !given.excerpts.is_empty() {
            return (replies, ran);
        }
        given.keys.extend(ran.missing.into_iter().map(Rc::from));
        let room = room
            .get_or_insert_with(|| work.node.shards.sum(|shard| shard.with_keyspace(|k| k.keys() as u64)));
        *room = room.saturating_sub(given.keys.len() as u64);
        given.all = given.all.max(ran.needs_all).max((*room == 0).then_some(All::Loaded));
    }
}
