//! A node announces its timeline to the members that it misses, and to the addresses of former members. Each
//! answers with its own, so one connection in either direction is enough to fence the node with the earlier
//! timeline (R160, R194).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::inject;
use quorate_replica::{Announcement, Contact, Identity, Lineage, NodeReport, RaftView, Timeline, Transition};
use tokio::task::JoinSet;

use super::{Fenced, INTERVAL, REQUEST_TIMEOUT, RETIRED_SECRET};
use crate::membership::{Cluster, Inner};
use crate::regions::names;

/// How often a node asks during a takeover.
const TAKEOVER_INTERVAL: Duration = Duration::from_millis(50);
/// A former member's address that refuses the handshake may belong to another cluster by now, so it is tried
/// only this often.
const REFUSED_INTERVAL: Duration = Duration::from_secs(60);
/// The status warns of such an address for this long. Nothing else would end the warning about another
/// cluster.
const REFUSED_WARNING_TIME: Duration = Duration::from_secs(86_400);
/// Once a node has run on one timeline for this long, it calls all former members at that interval too. It
/// never stops, because only a wall clock could tell the age of a fork.
const SETTLED_TIME: Duration = Duration::from_secs(30 * 86_400);
/// A node stores no further address of a former member once it has this many.
const FORMER_ADDRESSES_MAX: usize = 128;
/// A node remembers this many callers that its log does not list.
const UNLISTED_MAX: usize = 64;

/// What a node needs to know of itself in order to choose a [`Transition`].
pub(super) struct OwnLog {
    pub(super) is_empty: bool,
    pub(super) has_several: bool,
}

/// Chooses the transition to another node's timeline, if that is a later one.
pub(super) fn choose(
    identity: &Identity,
    log: &OwnLog,
    other: &Announcement,
    is_member_address: bool,
) -> Option<Transition> {
    let transition = identity.transition_to(other.cluster, &other.timeline, is_member_address)?;

    // A node that has just joined is no member of any fork, and has nothing to drop.
    if log.is_empty && other.cluster == identity.cluster() {
        return Some(Transition::Rewind);
    }

    match transition {
        Transition::Continue => Some(Transition::Continue),
        // The ancestry of a timeline covers only log 0.
        Transition::Rewind if log.has_several => Some(Transition::Stop),
        Transition::Rewind => Some(Transition::Rewind),
        Transition::Stop => {
            inject!(RecoveryFencesNobody => return None);
            Some(Transition::Stop)
        }
    }
}

/// Lets a node that has joined a recovered or restored cluster learn which clusters that one has replaced.
pub(super) fn learn_lineage(identity: &Identity, other: &Announcement) -> io::Result<()> {
    let is_same_cluster = other.cluster == identity.cluster();
    identity.update_timeline(|own| {
        if is_same_cluster && own.term == other.timeline.term && own.lineage == Lineage::default() {
            own.lineage = other.timeline.lineage.inherited();
            own.ancestry = other.timeline.ancestry.clone();
        }
    })
}

/// Durably makes the transition [`Transition::Stop`].
pub(super) fn stop_for_good(identity: &Identity, later: &Announcement) -> io::Result<()> {
    tracing::error!("the node at {} is on a later timeline, of which this node is not a member", later.bus);
    identity.update_timeline(|own| {
        own.is_fenced = true;
        own.superseded_by = Some(later.timeline.ancestry.clone());
    })
}

/// Acts on the answer from a current member's address that has proven only a retired secret. It can fence
/// this node, but neither changes its log nor moves it to a timeline.
pub(super) fn yield_to_retired(identity: &Identity, other: &Announcement) -> io::Result<()> {
    let own = identity.timeline();
    match identity.transition_to(other.cluster, &other.timeline, true) {
        Some(Transition::Stop) if own.superseded_by.is_none() => stop_for_good(identity, other),
        Some(Transition::Continue | Transition::Rewind) if !own.is_detached() => {
            tracing::error!(
                "the node at {} is on a later timeline, and {RETIRED_SECRET}: give it the current one",
                other.bus
            );
            identity.update_timeline(|own| own.is_fenced = true)
        }
        _ => Ok(()),
    }
}

impl Inner {
    /// Acts on a caller's announcement, and returns this node's report.
    pub(crate) async fn handle_announcement(&self, other: &Announcement) -> NodeReport {
        self.remember_if_unlisted(other);
        self.remember_members_of(other, &other.timeline.peers);
        self.observe(other).await;
        self.own_report().await
    }

    /// Remembers a caller of this cluster that the local log does not list. It may have a more recent log, so
    /// a survey must ask it (R197).
    fn remember_if_unlisted(&self, other: &Announcement) {
        let is_same_cluster = other.cluster == self.consensus().identity().cluster();
        if !is_same_cluster || other.bus.is_empty() || self.is_member_address(&other.bus) {
            return;
        }

        let mut unlisted = self.timelines.unlisted.lock().expect("not poisoned");
        unlisted.retain(|bus| *bus != other.bus);
        unlisted.push_front(other.bus.clone());
        unlisted.truncate(UNLISTED_MAX);
    }

    /// This node's report on log 0. Its term is the highest of all logs, because a fork must exceed each.
    pub(super) async fn own_report(&self) -> NodeReport {
        let mut report = self.consensus().node_report().await;
        report.term = self.shards.open().iter().map(|log| log.view().term).fold(report.term, u64::max);
        report.announcement.bus.clone_from(&self.timelines.bus);
        report
    }

    /// Exchanges timelines with the node at `bus`, and acts on its answer.
    pub(super) async fn announce_to(&self, bus: &str, limit: Duration) -> Contact {
        let contact = self.consensus().timeline_client().contact(&self.timelines.bus, bus, limit).await;
        match &contact {
            Contact::Answered(report) => {
                let members = Vec::from_iter(report.members.values().map(|member| member.bus.clone()));
                self.remember_members_of(&report.announcement, &members);
                self.observe(&report.announcement).await;
            }
            Contact::Retired(report) if self.is_member_address(bus) => {
                self.observe_retired(&report.announcement).await;
            }
            Contact::Retired(_) | Contact::Refused(_) | Contact::Silent => {}
        }
        contact
    }

    /// Fences this node if a member that has a retired secret is on a later timeline.
    async fn observe_retired(&self, other: &Announcement) {
        let _one = self.timelines.transition.lock().await;
        let identity = self.consensus().identity();

        let stored = yield_to_retired(identity, other);
        if let Err(error) = &stored {
            tracing::error!(%error, "cannot store the timeline of this node");
        }
        if stored.is_err() || identity.timeline().is_fenced {
            self.timelines.fenced.notify_one();
        }
    }

    /// Records whether a former member may serve beside this cluster, because neither can fence the other.
    /// Current members have their own warning.
    fn record_refusal(&self, bus: &str, contact: &Contact) {
        let identity = self.consensus().identity();
        let why = match contact {
            Contact::Refused(why) => Some(why.clone()),
            Contact::Retired(report) => identity
                .transition_to(report.announcement.cluster, report.timeline(), false)
                .map(|_| format!("it is on a later timeline, and {RETIRED_SECRET}")),
            Contact::Answered(_) | Contact::Silent => None,
        };
        let is_former = || {
            identity.timeline().lineage.addresses.iter().any(|it| it == bus) && !self.is_member_address(bus)
        };
        let why = why.filter(|_| is_former());

        let mut refusals = self.timelines.refusals.lock().expect("not poisoned");
        let since = refusals.remove(bus).map_or_else(Instant::now, |(since, _)| since);
        refusals.extend(why.map(|why| (bus.to_owned(), (since, why))));
    }

    /// If the other node is on an earlier timeline, calls its members from now on. Those that have joined it
    /// since the fork know no node of this timeline, and would keep serving after the other node is fenced.
    fn remember_members_of(&self, other: &Announcement, members: &[String]) {
        let stored = self.consensus().identity().update_timeline(|own| {
            if own.is_final() && !own.lineage.is_separate_database() && other.timeline.rank() < own.rank() {
                let known = &mut own.lineage.addresses;
                let new = Vec::from_iter(members.iter().filter(|bus| !known.contains(bus)).cloned());
                let room = FORMER_ADDRESSES_MAX.saturating_sub(known.len());
                known.extend(new.into_iter().take(room));
            }
        });
        if let Err(error) = stored {
            tracing::error!(%error, "cannot store the timeline of this node");
        }
    }

    fn is_member_address(&self, bus: &str) -> bool {
        self.consensus().view().members.values().any(|member| member.bus == bus)
    }

    /// Follows the other node's timeline if it is a later one, or fences this node.
    async fn observe(&self, other: &Announcement) {
        let _one = self.timelines.transition.lock().await;
        let identity = self.consensus().identity();

        if let Err(error) = self.follow(other).await {
            // This node must not serve beside the other one, whatever its disk does.
            tracing::error!(%error, "cannot store the timeline of this node");
            let is_member_address = self.is_member_address(&other.bus);
            if identity.transition_to(other.cluster, &other.timeline, is_member_address).is_some() {
                self.timelines.fenced.notify_one();
            }
        }

        if identity.timeline().is_fenced {
            self.timelines.fenced.notify_one();
        }
    }

    /// Makes the transition to the other node's timeline, if that is a later one. The caller holds the lock
    /// `transition`, and stops the node if it is fenced afterwards.
    async fn follow(&self, other: &Announcement) -> io::Result<()> {
        debug_assert!(self.timelines.transition.try_lock().is_err(), "transitions happen one at a time");
        let consensus = self.consensus();
        let identity = consensus.identity();
        let own = identity.timeline();
        let later = &other.timeline;

        // The promised takeover may still start, and relies on this node's log as it was reported.
        let breaks_promise = other.cluster == identity.cluster() && later.term < own.promised;
        if own.is_fenced || (breaks_promise && !self.regions.has_promise_expired()) {
            return Ok(());
        }

        let log = OwnLog {
            is_empty: consensus.view().members.is_empty(),
            has_several: consensus.log().shards().len() > 1,
        };
        match choose(identity, &log, other, self.is_member_address(&other.bus)) {
            None => return learn_lineage(identity, other),
            Some(Transition::Stop) => return stop_for_good(identity, other),
            Some(Transition::Continue) => identity.update_timeline(|own| own.continue_on(later))?,
            Some(Transition::Rewind) => {
                // A running node cannot drop entries. If it has to, it is fenced and rewinds at its next
                // start.
                let has_followed = consensus.follow_timeline(later).await?;
                if !has_followed {
                    return remember_peers_of(identity, &own, other);
                }
            }
        }

        tracing::warn!(timeline = later.number(), "following a later timeline");
        self.timelines.changed.notify_one();
        Ok(())
    }
}

/// Stores the addresses of a later timeline beside those of `own`. After its restart this node must find that
/// timeline, whose nodes its own log may not list.
fn remember_peers_of(identity: &Identity, own: &Timeline, later: &Announcement) -> io::Result<()> {
    let peers = own.peers.iter().chain(&later.timeline.peers).chain([&later.bus]);
    let distinct = BTreeSet::from_iter(peers.filter(|bus| !bus.is_empty()).cloned());
    identity.update_timeline(|own| own.peers = Vec::from_iter(distinct))
}

impl Cluster {
    /// Returns when this node is fenced.
    pub async fn fenced(&self) -> Fenced {
        self.inner.timelines.fenced.notified().await;
        Fenced
    }

    /// The addresses of former members at which a node runs that this one cannot fence, each with the reason.
    #[must_use]
    pub fn unfenced_addresses(&self) -> Vec<(String, String)> {
        let mut refusals = self.inner.timelines.refusals.lock().expect("not poisoned").clone();
        refusals.retain(|bus, (since, _)| {
            since.elapsed() < REFUSED_WARNING_TIME && !self.inner.is_member_address(bus)
        });
        refusals.into_iter().map(|(bus, (_, why))| (bus, why)).collect()
    }

    /// Announces this node's timeline to the nodes that may be on another one, and completes this node's part
    /// in a fork. Runs as long as the node.
    pub(crate) async fn follow_timelines(self) {
        let mut calls = JoinSet::new();
        // When each address may be called again. `None` while a call is in flight.
        let mut due = BTreeMap::<String, Option<Instant>>::new();
        let mut rank = 0;
        let mut rank_since = Instant::now();
        loop {
            let view = self.consensus().view();
            let recorded = self.record_progress(&view);
            let expired = self.expire_promise().await;
            if let Err(error) = recorded.and(expired) {
                tracing::error!(%error, "cannot store the timeline of this node");
            }

            let own = self.consensus().identity().timeline();
            if own.rank() != rank {
                rank = own.rank();
                rank_since = Instant::now();
            }
            let is_settled = rank_since.elapsed() > SETTLED_TIME && self.can_serve_reads();

            // Each address has at most one call in flight, and a silent one delays no other.
            while let Some(call) = calls.try_join_next() {
                due.extend(call);
            }
            due.retain(|_, due| due.is_none_or(|at| at > Instant::now()));
            for bus in self.addresses_to_call(&own, &view) {
                if let Entry::Vacant(entry) = due.entry(bus.clone()) {
                    calls.spawn(self.clone().call(bus, is_settled));
                    entry.insert(None);
                }
            }

            self.elect_on_timeline(&own).await;

            let pause = if own.is_detached() || !own.is_final() { TAKEOVER_INTERVAL } else { INTERVAL };
            let _early = clock::timeout(pause, self.inner.timelines.changed.notified()).await;
        }
    }

    /// Exchanges timelines with a node. Returns its address, and when it may be called again.
    async fn call(self, bus: String, is_settled: bool) -> (String, Option<Instant>) {
        let contact = self.inner.announce_to(&bus, REQUEST_TIMEOUT).await;
        self.inner.record_refusal(&bus, &contact);

        let is_refused = matches!(contact, Contact::Refused(_) | Contact::Retired(_));
        let is_expected = self.inner.is_member_address(&bus) || self.inner.timelines.hints.contains(&bus);
        let pause =
            if !is_expected && (is_refused || is_settled) { REFUSED_INTERVAL } else { Duration::ZERO };
        (bus, Some(Instant::now() + pause))
    }

    /// The addresses at which a node may be on another timeline.
    fn addresses_to_call(&self, own: &Timeline, view: &RaftView) -> BTreeSet<String> {
        let members = view.members.values().map(|member| member.bus.clone());
        let mut addresses = BTreeSet::from_iter(own.lineage.addresses.iter().cloned().chain(members));

        if self.can_serve_reads() && !own.is_detached() {
            let members = self.liveness().members;
            // A silent member may have moved to an address of `--join`, and have started a timeline there.
            if members.values().any(|member| !member.is_up()) {
                addresses.extend(self.inner.timelines.hints.iter().cloned());
            }

            // Only a node of this timeline passes the handshake of a probe.
            for up in members.values().filter(|member| member.is_up()) {
                addresses.remove(&up.member.bus);
            }
        } else {
            // This node may be the one that was left behind, so it calls every address that it knows.
            addresses.extend(own.peers.iter().chain(&self.inner.timelines.hints).cloned());
        }

        addresses.remove(&self.inner.timelines.bus);
        addresses
    }

    /// Stores the addresses of the members, and that the entry of a takeover is committed.
    fn record_progress(&self, view: &RaftView) -> io::Result<()> {
        let consensus = self.consensus();
        let me = self.node_id();
        let committed_term = consensus.log().term_of(consensus.shard(), view.committed).unwrap_or(0);

        consensus.identity().update_timeline(|own| {
            own.is_committed |= own.term > 0 && committed_term >= own.term;

            // A fenced node keeps the addresses of the later timeline, which its log may not list.
            if !view.members.is_empty() && !own.is_fenced {
                let is_needed = own.rank() > 0 || names(view).len() > 1;
                let others = view.members.iter().filter(|(id, _)| **id != me && is_needed);
                own.peers = others.map(|(_, member)| member.bus.clone()).collect();
            }
        })
    }
}
