//! Commands that wait for keys of several shards. No shard knows of them: their node looks at its own replicas when entries were applied,
//! and has them try again. Of those that would take an element from a key, one tries at a time, in the order in which they came.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{Release, Waits, WaitsFor};
use quorate_replica::Client;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use crate::node::Node;

/// Between two looks at all keys, for each of them: looking takes a fiftieth of the time at most.
const REST_PER_KEY: Duration = Duration::from_micros(10);
/// Who may be served by time alone tries so often.
const RETRY: Duration = Duration::from_millis(250);

/// A database, a key, and what it has to hold.
type Place = (usize, Vec<u8>, WaitsFor);

/// What [`may_serve`](quorate_keyspace::Keyspace::may_serve) has said.
type Mark = Option<u64>;

/// Who waits at a place, by the order in which they came, and how it was when each found nothing.
type Line = BTreeMap<u64, (Rc<Bell>, Mark)>;

/// See the module.
#[derive(Default)]
pub(super) struct Sleepers {
    lines: RefCell<BTreeMap<Place, Line>>,
    /// What was last heard of places in shards that this node does not hold.
    told: RefCell<BTreeMap<Place, Mark>>,
    /// Those shards that are being asked, and whether they were asked since the last entry.
    asked: RefCell<BTreeSet<usize>>,
    is_asked: Cell<bool>,
    next: Cell<u64>,
    stirred: Notify,
}

#[derive(Default)]
struct Bell {
    /// It has rung, and the try is not over.
    is_awake: Cell<bool>,
    rings: Notify,
}

impl Sleepers {
    /// Something may have changed.
    pub(super) fn stir(&self) {
        if !self.lines.borrow().is_empty() {
            self.is_asked.set(false);
            self.stirred.notify_one();
        }
    }
}

/// Whether who waits there takes an element: then only the first of the line tries.
fn takes(place: &Place) -> bool {
    matches!(place.2, WaitsFor::List | WaitsFor::SortedSet)
}

fn mark(node: &Node, place @ (db, key, kind): &Place) -> Mark {
    match node.shards.with_key(key) {
        shard if shard.is_guest() => *node.across.sleepers.told.borrow().get(place)?,
        shard => shard.with_keyspace(|k| k.may_serve(*db, key, *kind)),
    }
}

/// Asks the shards that this node does not hold. None waits for another one.
fn ask_others(node: &Rc<Node>) {
    let (sleepers, mut places) = (&node.across.sleepers, BTreeMap::<usize, Vec<Place>>::new());
    let lines = sleepers.lines.borrow();
    sleepers.told.borrow_mut().retain(|place, _| lines.contains_key(place));
    for place in lines.keys().filter(|(_, key, _)| node.shards.with_key(key).is_guest()) {
        places.entry(node.shards.of(&place.1)).or_default().push(place.clone());
    }
    for (shard, places) in places.into_iter().filter(|(shard, _)| sleepers.asked.borrow_mut().insert(*shard))
    {
        let node = node.clone();
        spawn_local(async move {
            let sleepers = &node.across.sleepers;
            let replica = &node.shards.opened()[shard];
            let index = replica.with_keyspace(|k| k.index());
            let marks = replica.may_serve(places.clone()).await.unwrap_or_default();
            sleepers.told.borrow_mut().extend(places.into_iter().zip(marks));
            sleepers.asked.borrow_mut().remove(&shard);
            if index != replica.with_keyspace(|k| k.index()) {
                sleepers.stir();
            }
            sleepers.stirred.notify_one();
        });
    }
}

/// Wakes those whose keys are worth a try, for as long as the node runs.
pub(super) async fn wake(node: Rc<Node>) {
    let sleepers = &node.across.sleepers;
    loop {
        sleepers.stirred.notified().await;
        if !sleepers.is_asked.replace(true) {
            ask_others(&node);
        }
        let mut looks = 0;
        for (place, line) in &*sleepers.lines.borrow() {
            let (now, takes) = (mark(&node, place), takes(place));
            for (bell, before) in line.values().take(if takes { 1 } else { usize::MAX }) {
                looks += 1;
                if now.is_some() && (takes || now != *before) && !bell.is_awake.replace(true) {
                    bell.rings.notify_one();
                }
            }
        }
        clock::sleep(REST_PER_KEY * looks).await;
    }
}

/// A command that waits. It keeps its place in the lines until it is dropped.
pub(super) struct Sleeper {
    node: Rc<Node>,
    client: Rc<dyn Client>,
    number: u64,
    bell: Rc<Bell>,
    places: Vec<Place>,
    until: Option<Instant>,
    /// Time alone may serve it.
    is_restless: bool,
}

impl Sleeper {
    pub(super) fn new(node: Rc<Node>, client: Rc<dyn Client>, db: usize, waits: &Waits) -> Self {
        let next = &node.across.sleepers.next;
        let claims = waits.line.iter().any(|word| word.eq_ignore_ascii_case(b"claim"));
        client.awaits(true);
        Self {
            number: next.replace(next.get() + 1),
            bell: Rc::default(),
            places: waits.keys.iter().map(|key| (db, key.clone(), waits.kind)).collect(),
            until: client.deadline(waits.timeout_ms),
            is_restless: claims || matches!(waits.kind, WaitsFor::Lock | WaitsFor::Fill | WaitsFor::Job),
            node,
            client,
        }
    }

    /// It has found nothing, and its keys are still held, or unchanged: nothing that comes later is missed (R38).
    pub(super) fn lie_down(&self) {
        let sleepers = &self.node.across.sleepers;
        for place in &self.places {
            if takes(place) {
                sleepers.told.borrow_mut().remove(place);
            }
            let entry = (self.bell.clone(), mark(&self.node, place));
            sleepers.lines.borrow_mut().entry(place.clone()).or_default().insert(self.number, entry);
        }
        self.bell.is_awake.set(false);
        sleepers.stir();
    }

    /// Waits until another try is due. Otherwise, why there is none.
    pub(super) async fn sleep(&self) -> Option<Release> {
        let retry = self.is_restless.then(|| Instant::now() + RETRY);
        let alarm = self.until.into_iter().chain(retry).min();
        tokio::select! {
            biased;
            release = self.client.gives_up() => return Some(release),
            () = clock::sleep_until(alarm.unwrap_or_else(Instant::now)), if alarm.is_some() => {}
            () = self.bell.rings.notified() => {}
        }
        self.is_over().then_some(Release::Timeout)
    }

    /// Whether those behind it are not woken before its try is over.
    pub(super) fn takes(&self) -> bool {
        self.places.iter().any(takes)
    }

    /// Waits a while, because its keys are held. `Some`: it is not to go on.
    pub(super) async fn doze(&self) -> Option<Release> {
        quorate_env::timeout(RETRY, self.client.gives_up()).await.ok()
    }

    /// Whether its time is up.
    pub(super) fn is_over(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() >= until)
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        self.client.awaits(false);
        let sleepers = &self.node.across.sleepers;
        for place in &self.places {
            let mut lines = sleepers.lines.borrow_mut();
            if lines.get_mut(place).is_some_and(|line| line.remove(&self.number).is_some() && line.is_empty())
            {
                lines.remove(place);
            }
        }
        sleepers.stir();
    }
}
