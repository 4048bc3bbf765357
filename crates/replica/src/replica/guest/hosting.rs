//! What a replica does for guests. Each keeps their last replies, because it may lead next; the leader tells them what happens (R42, R43).

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Budget, Charge, Instant, Part};
use quorate_keyspace::{Interest, Keyspace, News, WaiterId};
use quorate_planted::{Bug, is_planted};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use super::errands::Errands;
use super::messages::{Figures, ToGuest, ToHost};
use super::tape::Recording;
use crate::bus::Pipe;
use crate::consensus::View;
use crate::outbox::IN_FLIGHT_MAX;
use crate::replica::{Inner, Replica};
use crate::storage::{decode, encode};
use crate::types::{NodeId, Role, StoredMembership};

/// So much is kept for a guest, for so long. What it misses beyond that is UNKNOWN.
const KEPT_BYTES_MAX: usize = 16 << 20;
const KEPT_TIME: Duration = Duration::from_secs(30);
/// A guest hears this often at most of entries that are nothing to it.
const PROGRESS: Duration = Duration::from_millis(2);
/// One that leaves more messages unread is sent away when there is no memory for them.
const UNREAD: usize = 16;
/// Guests get new [`Figures`] with every so-many-th pulse.
const PULSES_PER_COUNT: u64 = 5;

/// See the module.
pub(in crate::replica) struct Hosting {
    /// There may be guests, or have been.
    pub(in crate::replica) is_on: bool,
    kept: BTreeMap<NodeId, Kept>,
    visits: BTreeMap<NodeId, Visit>,
    memory: Budget,
    pulses: u64,
    figures: Figures,
}

struct Kept {
    /// With its entry, and whether that was a batch of the guest.
    messages: VecDeque<(u64, bool, Bytes)>,
    batches: usize,
    bytes: usize,
    charge: Charge,
    since: Instant,
}

struct Visit {
    start: u64,
    line: mpsc::Sender<Bytes>,
    errands: Rc<Errands>,
    unsent: Vec<u8>,
    tracks: bool,
    /// How far it was last told that the shard is, and when.
    told: (u64, Instant),
}

/// A message that counts in the budget until it is written.
struct Charged {
    bytes: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Visit {
    fn tell(&mut self, message: &ToGuest) {
        self.unsent.extend_from_slice(&encode(message));
    }
}

impl Hosting {
    pub(in crate::replica) fn new(memory: Budget) -> Self {
        let (is_on, kept, visits, pulses, figures) = Default::default();
        Self { is_on, kept, visits, memory, pulses, figures }
    }

    /// Whether a node may be a guest by the time it would apply the next entry. A learner may be about to go, or just have come.
    pub(in crate::replica) fn records_for(&self, id: NodeId, me: NodeId, members: &StoredMembership) -> bool {
        let members = members.membership();
        let stays = || {
            members.voter_ids().any(|voter| voter == id)
                || members.get_node(&id).is_some_and(|member| member.role != Role::Data)
        };
        self.is_on && id != 0 && id != me && (self.visits.contains_key(&id) || !stays())
    }

    fn keep(&mut self, guest: NodeId, index: u64, is_batch: bool, message: &ToGuest) {
        let message = encode(message);
        match self.visits.get_mut(&guest) {
            Some(visit) => visit.unsent.extend_from_slice(&message),
            None if is_planted(Bug::OnlyLeaderKeepsReplies) => return,
            None => {}
        }
        let since = Instant::now();
        let kept = self.kept.entry(guest).or_insert_with(|| Kept {
            messages: VecDeque::new(),
            batches: 0,
            bytes: 0,
            charge: self.memory.charge(Part::Replies),
            since,
        });
        (kept.since, kept.batches, kept.bytes) =
            (since, kept.batches + usize::from(is_batch), kept.bytes + message.len());
        kept.messages.push_back((index, is_batch, message));
        // It has sent this batch after it had heard of all but the last few.
        while (kept.batches > IN_FLIGHT_MAX || kept.bytes > KEPT_BYTES_MAX)
            && let Some((_, was_batch, message)) = kept.messages.pop_front()
        {
            (kept.batches, kept.bytes) = (kept.batches - usize::from(was_batch), kept.bytes - message.len());
        }
        kept.charge.set(kept.bytes);
    }

    /// An entry was applied.
    pub(in crate::replica) fn applied(
        &mut self,
        state: &Keyspace,
        recordings: BTreeMap<NodeId, Recording>,
        news: &[News],
    ) {
        let mut origin = None;
        for (guest, recording) in recordings {
            let is_batch = !recording.is_passed_over();
            origin = is_batch.then_some(guest).or(origin);
            self.keep(guest, state.index(), is_batch, &ToGuest::Entry(state.position(), recording));
        }
        for (guest, visit) in self.visits.iter_mut().filter(|_| !is_planted(Bug::GuestHearsNothing)) {
            let wanted = news
                .iter()
                .filter(|item| visit.tracks || matches!(item, News::Message { .. } | News::Event { .. }));
            let items: Vec<_> = wanted.cloned().map(Into::into).collect();
            if !items.is_empty() {
                visit.tell(&ToGuest::News(items, origin == Some(*guest)));
            }
        }
    }

    pub(in crate::replica) fn displaced(&mut self, waiter: WaiterId, index: u64, payload: Vec<u8>) {
        self.keep(waiter.node, index, false, &ToGuest::Displaced(waiter, payload.into()));
    }

    pub(in crate::replica) fn call(&mut self, waiter: WaiterId) {
        self.visits.get_mut(&waiter.node).into_iter().for_each(|visit| visit.tell(&ToGuest::Called(waiter)));
    }

    /// The guests that are here, with their starts.
    pub(in crate::replica) fn origins(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.visits.iter().map(|(id, visit)| (*id, visit.start))
    }

    /// Settings or users have changed.
    pub(in crate::replica) fn follow(&mut self, state: &Keyspace) {
        self.is_on |= state.may_have_guests();
        self.visits.values_mut().for_each(|visit| visit.tell(&outline(state)));
    }

    /// What guests want to hear of.
    pub(in crate::replica) fn interest(&self) -> Interest {
        Interest { messages: !self.visits.is_empty(), keys: self.visits.values().any(|visit| visit.tracks) }
    }

    /// They come again, here or elsewhere.
    pub(in crate::replica) fn end_visits(&mut self) {
        self.visits.clear();
    }

    /// When [`Self::send`] has something to do.
    pub(in crate::replica) fn due(&self, index: u64) -> Option<Instant> {
        self.visits.values().filter(|visit| visit.told.0 != index).map(|visit| visit.told.1 + PROGRESS).min()
    }

    /// Sends what has gathered.
    pub(in crate::replica) fn send(&mut self, state: &Keyspace) {
        self.visits.retain(|_, visit| {
            if visit.unsent.is_empty() && (visit.told.0 == state.index() || visit.told.1.elapsed() < PROGRESS)
            {
                return true;
            }
            visit.told = (state.index(), Instant::now());
            visit.tell(&ToGuest::At(state.position()));
            let (bytes, mut charge) = (std::mem::take(&mut visit.unsent), self.memory.charge(Part::Replies));
            (charge.try_set(bytes.len()) || visit.line.max_capacity() - visit.line.capacity() < UNREAD)
                && visit.line.try_send(Bytes::from_owner(Charged { bytes, _charge: charge })).is_ok()
        });
    }

    /// Now and then: guests hear who holds the shard and what it has.
    pub(in crate::replica) fn pulse(&mut self, state: &Keyspace, view: &View, memory_is_short: bool) {
        self.kept.retain(|_, kept| kept.since.elapsed() < KEPT_TIME);
        if self.visits.is_empty() {
            self.pulses = 0;
            return;
        }
        if self.pulses.is_multiple_of(PULSES_PER_COUNT) {
            let databases =
                (0..state.databases()).map(|db| (db, state.stats(db))).filter(|(_, stats)| stats.keys > 0);
            self.figures = Figures { databases: databases.collect(), ..Figures::of(state) };
            // Nodes that know only level 6 cannot decode this message.
            if state.level().follows_redis_8_8 {
                let keys =
                    self.figures.databases.keys().map(|db| (*db, state.keys_with_expiring_members(*db)));
                let message = ToGuest::ExpiringMembers(keys.collect());
                self.visits.values_mut().for_each(|visit| visit.tell(&message));
            }
        }
        (self.pulses, self.figures.memory_is_short) = (self.pulses + 1, memory_is_short);
        for (guest, visit) in &mut self.visits {
            let has_leftovers = state.has_waiters_before(*guest, visit.start)
                || state.has_verdicts_before(*guest, visit.start);
            visit.tell(&ToGuest::Pulse { view: view.clone(), figures: self.figures.clone(), has_leftovers });
        }
    }
}

fn outline(state: &Keyspace) -> ToGuest {
    ToGuest::Outline(state.outline().into_snapshot((0, 0), state.level().level).into())
}

impl Replica {
    /// Serves a guest in one of its starts, for as long as this node leads.
    pub(in crate::replica) async fn host(self, guest: NodeId, start: u64, Pipe { tx: line, mut rx }: Pipe) {
        let Some(Ok(ToHost::From(index))) = rx.recv().await.map(|bytes| decode(&bytes)) else { return };
        let errands = Rc::<Errands>::default();
        let visit = Visit {
            start,
            line,
            errands: errands.clone(),
            unsent: Vec::new(),
            tracks: false,
            told: (index, Instant::now()),
        };
        self.welcome(guest, visit);
        while let Some(Ok(message)) = rx.recv().await.map(|bytes| decode(&bytes)) {
            self.consensus().copies.note_guest(guest);
            let (this, errands) = (self.clone(), errands.clone());
            match message {
                ToHost::From(_) => return,
                ToHost::Here { tracks, pins } => self.with_visit(guest, &errands, |visit| {
                    errands.keep_only(&pins);
                    if !std::mem::replace(&mut visit.tracks, tracks) && tracks {
                        visit.tell(&ToGuest::Tracks);
                    }
                }),
                ToHost::Question(number, question) => {
                    // It has its place among what entries tell.
                    let answer = move || {
                        let answer = this.with_keyspace(|state| question.answer(state));
                        this.with_visit(guest, &errands, |visit| {
                            visit.tell(&ToGuest::Answer(number, answer))
                        });
                    };
                    self.on_stage(answer).await;
                }
                ToHost::Errand(number, errand) => drop(spawn_local(async move {
                    let answer = errands.run(&this, errand).await;
                    this.with_visit(guest, &errands, |visit| visit.tell(&ToGuest::Answer(number, answer)));
                })),
            }
        }
    }

    /// Tells a guest what it has missed, if this node leads and has applied all that another leader can have told.
    fn welcome(&self, guest: NodeId, mut visit: Visit) {
        let view = self.consensus().view();
        let inner = &mut *self.shared.inner.borrow_mut();
        if !view.is_leader
            || inner.target.term != view.term
            || inner.applied_term != view.term
            || inner.keyspace.is_hollow()
        {
            return;
        }
        let Inner { hosting, keyspace, desk, .. } = inner;
        visit.tell(&outline(keyspace));
        let kept = hosting.kept.get(&guest).into_iter().flat_map(|kept| &kept.messages);
        kept.filter(|(index, ..)| *index > visit.told.0)
            .for_each(|(.., message)| visit.unsent.extend_from_slice(message));
        visit.tell(&ToGuest::Met(keyspace.origin(guest), keyspace.waiters_of(guest, visit.start)));
        hosting.is_on = true;
        hosting.visits.insert(guest, visit);
        hosting.pulse(keyspace, &view, hosting.figures.memory_is_short);
        desk.of_guests = hosting.interest();
        self.shared.kick.notify_one();
    }

    /// Calls `f` unless the visit with these errands is over.
    fn with_visit(&self, guest: NodeId, errands: &Rc<Errands>, f: impl FnOnce(&mut Visit)) {
        let Inner { hosting, desk, .. } = &mut *self.shared.inner.borrow_mut();
        if let Some(visit) =
            hosting.visits.get_mut(&guest).filter(|visit| Rc::ptr_eq(&visit.errands, errands))
        {
            f(visit);
            if !visit.unsent.is_empty() {
                self.shared.kick.notify_one();
            }
            desk.of_guests = hosting.interest();
        }
    }
}
