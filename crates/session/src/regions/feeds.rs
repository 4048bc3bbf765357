//! Fetches changesets. The leader keeps an inbox filled for each region and merge state. Every node fetches
//! the changesets that its store lacks, because it may become the leader or be asked for them (R192).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock, timeout};
use quorate_keyspace::Keyspace;
use quorate_keyspace::regions::{
    self, Changeset, ChangesetError, Inboxes, LinkState, RegionId, Regions, Target,
};
use quorate_resp::Value;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};

use super::identity::{ANY_REGION, DIVERGED, NO_MEMBER};
use super::link::{LINK_TIMEOUT, Link};
use super::{CHECK_INTERVAL, status};
use crate::node::Node;

/// An inbox takes no more changesets beyond this size.
const INBOX_BYTES_MAX: usize = 4 << 20;
/// A third region is asked when nothing has arrived directly for this long. An idle region closes a changeset
/// every second.
const RELAY_AFTER: Duration = Duration::from_millis(1500);
/// A region counts as silent after this long without a changeset.
const SILENT_AFTER: Duration = Duration::from_secs(5);
const GAP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A merge state and a region.
type Place = (Target, RegionId);

/// Asks a list of nodes for changesets, and stays with a node while it has some.
#[derive(Default)]
struct Source {
    link: Option<Link>,
    turn: usize,
}

/// The result of a request for changesets.
enum Pulled {
    /// There are some, and the clock of the node is this far ahead.
    Changesets(Vec<Changeset>, i64),
    /// They need a higher cluster version.
    Newer,
    /// The other regions have removed this one after this changeset.
    Removed(u64),
}

impl Source {
    /// Asks nodes of the region `wanted` for the changesets of `region`.
    ///
    /// `from` gives the first number once the link is open. Connecting takes several round trips, in which
    /// another source can deliver that changeset, and its region then drops it.
    async fn pull(
        &mut self,
        node: &Node,
        (addresses, wanted): (&[String], RegionId),
        region: RegionId,
        from: impl FnOnce() -> u64,
    ) -> io::Result<Pulled> {
        let pulled = self.try_pull(node, (addresses, wanted), region, from).await;
        if !matches!(pulled, Ok(Pulled::Changesets(..))) {
            (self.link, self.turn) = (None, self.turn + 1);
            clock::sleep(CHECK_INTERVAL).await;
        }
        pulled
    }

    async fn try_pull(
        &mut self,
        node: &Node,
        (addresses, wanted): (&[String], RegionId),
        region: RegionId,
        from: impl FnOnce() -> u64,
    ) -> io::Result<Pulled> {
        self.link.take_if(|link| !link.is_usable(node));
        let link = match &mut self.link {
            Some(link) => link,
            none => {
                let at = self.turn % addresses.len().max(1);
                none.insert(
                    Link::connect_to_region(node, addresses.get(at..=at).unwrap_or_default(), wanted)
                        .await?
                        .0,
                )
            }
        };
        let from = from();
        let ((group, me), asked) = (node.with_regions(Regions::identity).unwrap_or_default(), Instant::now());
        let numbers = [group, me.into(), region.into(), from].map(|number| number.to_string());
        link.send_request(&[&["PULL".to_owned()], &numbers[..]].concat());
        // The changesets may confirm writes of another cluster that is taken for this region.
        if !link.is_released {
            link.ask_membership(node, wanted);
        }
        let (reply, elapsed, now_ms) =
            (link.receive_result(LINK_TIMEOUT).await?, asked.elapsed(), node.now_ms());
        if !link.is_released {
            link.membership(node).await?;
        }
        let (clock_ms, held_ms, encoded) = match reply.as_array() {
            Some([Value::Int(last)]) => return Ok(Pulled::Removed(last.unsigned_abs())),
            Some([Value::Int(clock_ms), Value::Int(held_ms), encoded @ ..]) if !encoded.is_empty() => {
                (clock_ms, held_ms, encoded)
            }
            _ => return Err(io::Error::other("the node has no further changeset")),
        };
        let offset_ms = clock_ms + (elapsed.as_millis() as i64 - held_ms) / 2 - now_ms as i64;
        let (level, mut changesets) = (node.replica.with_keyspace(|k| k.level().level), Vec::new());
        for (number, bytes) in (from..).zip(encoded) {
            match Changeset::decode(bytes.as_bytes().unwrap_or_default(), level) {
                Ok(changeset) if (changeset.region(), changeset.number()) == (region, number) => {
                    changesets.push(changeset)
                }
                Err(ChangesetError::Newer(_)) if changesets.is_empty() => return Ok(Pulled::Newer),
                Err(ChangesetError::Newer(_)) => break,
                _ => return Err(io::Error::other(ChangesetError::Damaged)),
            }
        }
        Ok(Pulled::Changesets(changesets, offset_ms))
    }
}

/// When changesets of a region have last arrived.
#[derive(Clone, Copy)]
struct Arrivals {
    direct: Option<Instant>,
    /// From any source. At first, the time at which the fetching began.
    any: Instant,
    is_relayed: bool,
    is_newer: bool,
    has_diverged: bool,
    /// The region has shown another history, or has ended its membership, and none of its changesets has
    /// arrived since. Exchanges replicate this, so it outlasts that region and this leader.
    was_contradicted: bool,
    clock_offset_ms: i64,
}

fn is_stored_as_diverged(node: &Node, region: RegionId) -> bool {
    let reports = node.with_regions(Regions::reports).unwrap_or_default();
    reports.iter().any(|report| report.id == region && report.link.state == LinkState::Diverged)
}

/// The leader's inboxes, and the state of the tasks that fill them.
#[derive(Default)]
pub(super) struct Feeds {
    pub(super) inboxes: RefCell<Inboxes>,
    /// The number that follows each inbox.
    next: RefCell<BTreeMap<Place, u64>>,
    arrivals: RefCell<BTreeMap<Place, Arrivals>>,
    /// Notified when an inbox has grown, and when it has shrunk.
    pub(super) grown: Notify,
    shrunk: Notify,
    /// Set when another region reports that this one was removed: its last valid changeset.
    pub(super) removed_after: Cell<Option<u64>>,
}

/// The tasks of the feeds. Dropping this ends them.
#[derive(Default)]
pub(super) struct Tasks {
    set: JoinSet<()>,
    by_place: BTreeMap<Place, AbortHandle>,
}

impl Feeds {
    /// Drops the changesets that are applied, and starts and ends tasks so that each wanted place has one.
    pub(super) fn follow(self: &Rc<Self>, node: &Rc<Node>, wanted: &BTreeMap<Place, u64>, tasks: &mut Tasks) {
        let (mut inboxes, mut next, mut arrivals) =
            (self.inboxes.borrow_mut(), self.next.borrow_mut(), self.arrivals.borrow_mut());
        for (place, task) in tasks.by_place.extract_if(.., |place, _| !wanted.contains_key(place)) {
            task.abort();
            inboxes.remove(&place);
            next.remove(&place);
            arrivals.remove(&place);
        }
        while tasks.set.try_join_next().is_some() {}
        for (&place, &first) in wanted {
            let inbox = inboxes.entry(place).or_default();
            while inbox.changesets.pop_front_if(|changeset| changeset.number() < first).is_some() {}
            if inbox.changesets.front().is_none_or(|changeset| changeset.number() != first) {
                inbox.changesets.clear();
            }
            next.insert(place, first + inbox.changesets.len() as u64);
            let new = || Arrivals {
                direct: None,
                any: Instant::now(),
                is_relayed: false,
                is_newer: false,
                has_diverged: false,
                was_contradicted: is_stored_as_diverged(node, place.1),
                clock_offset_ms: 0,
            };
            inbox.is_silent = arrivals.entry(place).or_insert_with(new).any.elapsed() > SILENT_AFTER
                && inbox.changesets.is_empty();
            tasks
                .by_place
                .entry(place)
                .or_insert_with(|| tasks.set.spawn_local(self.clone().feed(node.clone(), place)));
        }
        self.shrunk.notify_waiters();
    }

    /// The state of the link to each other region.
    pub(super) fn links(&self, regions: &Regions) -> BTreeMap<RegionId, regions::Link> {
        let (inboxes, all) = (self.inboxes.borrow(), self.arrivals.borrow());
        let link = |(&(target, region), live): (&Place, &Arrivals)| {
            // The inbox of the live state stays full during a rebuild.
            let arrivals = all.get(&(Target::Rebuild, region)).unwrap_or(live);
            let inbox = inboxes.get(&(target, region)).filter(|_| target == Target::Live)?;
            let state = match inbox.changesets.front() {
                Some(next) if regions.contradicts(next) => LinkState::Diverged,
                _ if arrivals.has_diverged => LinkState::Diverged,
                // At cluster version 7, this state also decides which writes are void.
                _ if arrivals.was_contradicted && regions.records_pauses() => LinkState::Diverged,
                None if arrivals.is_newer => LinkState::NewerVersion,
                _ if arrivals.is_newer => LinkState::Direct,
                _ if arrivals.any.elapsed() > status::UNREACHABLE_AFTER => LinkState::Down,
                _ if arrivals.is_relayed => LinkState::Relayed,
                _ => LinkState::Direct,
            };
            Some((region, regions::Link { state, clock_offset_ms: arrivals.clock_offset_ms }))
        };
        all.iter().filter_map(link).collect()
    }

    /// Waits until an inbox has room, and returns the number that it needs.
    async fn next_wanted(&self, place: Place) -> u64 {
        loop {
            let bytes = self
                .inboxes
                .borrow()
                .get(&place)
                .map(|inbox| inbox.changesets.iter().map(|c| c.bytes().len()).sum::<usize>());
            let next = self.next.borrow().get(&place).copied();
            match next.filter(|_| bytes < Some(INBOX_BYTES_MAX)) {
                Some(next) => return next,
                None => self.shrunk.notified().await,
            }
            // A full inbox is no sign of a broken link.
            self.note(place, |arrivals| {
                (arrivals.any, arrivals.direct) = (Instant::now(), arrivals.direct.map(|_| Instant::now()))
            });
        }
    }

    fn note(&self, place: Place, change: impl FnOnce(&mut Arrivals)) {
        self.arrivals.borrow_mut().entry(place).and_modify(change);
    }

    /// Appends the changesets that continue an inbox. Returns whether there were any.
    fn add(&self, place: Place, changesets: Vec<Changeset>) -> bool {
        let (mut inboxes, mut next) = (self.inboxes.borrow_mut(), self.next.borrow_mut());
        let Some((inbox, next)) = inboxes.get_mut(&place).zip(next.get_mut(&place)) else { return false };
        let before = *next;
        for changeset in changesets {
            if changeset.number() == *next {
                inbox.changesets.push_back(changeset);
                *next += 1;
            }
        }
        self.note(place, |arrivals| (arrivals.any, arrivals.is_newer) = (Instant::now(), false));
        self.grown.notify_one();
        *next > before
    }

    /// Handles the result of a request. `is_direct`: it has gone to the region that wrote the changesets.
    fn take(&self, place: Place, pulled: io::Result<Pulled>, is_direct: bool) {
        if is_direct {
            let error = pulled.as_ref().err().map(ToString::to_string).unwrap_or_default();
            self.note(place, |arrivals| {
                arrivals.has_diverged = error.ends_with(DIVERGED);
                arrivals.was_contradicted |= arrivals.has_diverged || error.ends_with(NO_MEMBER.text());
            });
        }
        if pulled.is_ok() {
            self.note(place, |arrivals| arrivals.was_contradicted = false);
        }
        match pulled {
            Ok(Pulled::Changesets(changesets, offset_ms)) => {
                let is_new = self.add(place, changesets);
                self.note(place, |arrivals| match is_direct {
                    true => {
                        (arrivals.direct, arrivals.is_relayed, arrivals.clock_offset_ms) =
                            (Some(Instant::now()), false, offset_ms)
                    }
                    false => arrivals.is_relayed |= is_new,
                });
            }
            Ok(Pulled::Newer) => self.note(place, |arrivals| arrivals.is_newer = true),
            Ok(Pulled::Removed(last)) => self.removed_after.set(Some(last)),
            Err(error) => {
                tracing::debug!(region = place.1, %error, "no changesets were fetched");
                self.note(place, |arrivals| arrivals.is_newer &= !is_direct);
            }
        }
    }

    /// Keeps one inbox filled: from this node's store, from the region itself, or else from the other
    /// regions.
    async fn feed(self: Rc<Self>, node: Rc<Node>, place: Place) {
        let (region, me) = (place.1, node.with_regions(Regions::me).unwrap_or_default());
        let is_stored = |number| {
            node.with_regions(|regions| {
                regions.retained().get(&region).is_some_and(|(_, last)| number <= *last)
            })
        };
        let current = |earlier| self.next.borrow().get(&place).copied().unwrap_or(earlier);
        let direct = async {
            let mut source = Source::default();
            loop {
                let next = self.next_wanted(place).await;
                let stored = node.changesets.read(region, next, INBOX_BYTES_MAX);
                if !stored.is_empty() {
                    self.add(place, stored);
                    self.note(place, |arrivals| arrivals.direct = Some(Instant::now()));
                    tokio::task::yield_now().await;
                } else if region == me || is_stored(next) == Some(true) {
                    // It is not closed yet, or `fill_gaps` fetches it.
                    let _ = timeout(CHECK_INTERVAL, node.changesets.added()).await;
                } else {
                    let addresses = node.addresses_of(|other| other == region);
                    let pulled = source.pull(&node, (&addresses, region), region, || current(next)).await;
                    match &pulled {
                        Ok(_) => node.regions.errors.borrow_mut().remove(&region),
                        Err(error) => node.regions.errors.borrow_mut().insert(region, error.to_string()),
                    };
                    self.take(place, pulled, true);
                }
            }
        };
        let relayed = async {
            let mut source = Source::default();
            clock::sleep(RELAY_AFTER).await;
            loop {
                let next = self.next_wanted(place).await;
                let direct = self.arrivals.borrow().get(&place).and_then(|arrivals| arrivals.direct);
                let is_needed = region != me && direct.is_none_or(|direct| direct.elapsed() > RELAY_AFTER);
                match is_needed
                    .then(|| node.addresses_of(|other| other != region && other != me))
                    .filter(|all| !all.is_empty())
                {
                    Some(addresses) => self.take(
                        place,
                        source.pull(&node, (&addresses, ANY_REGION), region, || current(next)).await,
                        false,
                    ),
                    None => {
                        source.link = None;
                        clock::sleep(2 * CHECK_INTERVAL).await;
                    }
                }
            }
        };
        tokio::join!(direct, relayed);
    }
}

/// Background task: fetches the changesets that this node should have and lacks, as after it was sent a
/// snapshot. It also keeps the node's warning about regions current.
pub(super) async fn fill_gaps(node: &Node) {
    let mut sources: BTreeMap<RegionId, Source> = BTreeMap::new();
    let mut advanced_at = Instant::now();
    loop {
        let (me, retained) =
            node.with_regions(|regions| (regions.me(), regions.retained())).unwrap_or_default();
        let missing = retained
            .iter()
            .map(|(region, (floor, last))| (*region, node.changesets.first_missing(*region, *floor), *last));
        let missing = Vec::from_iter(missing.filter(|(_, first, last)| first <= last));
        let index = node.replica.with_keyspace(Keyspace::index);
        node.cluster.set_changesets_complete(missing.is_empty().then_some(index));
        node.cluster.set_recovered_region(node.has_forked_timeline());
        let stalled_for = (!missing.is_empty()).then(|| advanced_at.elapsed());
        node.cluster.set_process_warning("active-active regions", status::warning(node, stalled_for));
        if missing.is_empty() {
            sources.clear();
            clock::sleep(GAP_CHECK_INTERVAL).await;
            advanced_at = Instant::now();
        }
        for (region, first, last) in missing {
            // This node's own file may be readable again, and no other node may have it.
            drop(node.changesets.read(region, first, 1));
            if node.changesets.first_missing(region, first - 1) > first {
                advanced_at = Instant::now();
                continue;
            }

            let addresses = [node.own_region_addresses(), node.addresses_of(|other| other != me)].concat();
            if let Ok(Pulled::Changesets(mut changesets, _)) = sources
                .entry(region)
                .or_default()
                .pull(node, (&addresses, ANY_REGION), region, || first)
                .await
            {
                changesets.retain(|changeset| changeset.number() <= last);
                node.changesets.insert(changesets);
                // Only a pull that fails pauses by itself.
                if node.changesets.first_missing(region, first - 1) == first {
                    clock::sleep(CHECK_INTERVAL).await;
                } else {
                    advanced_at = Instant::now();
                }
            }
        }
    }
}
