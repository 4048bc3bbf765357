//! A guest finds the leader, and follows what that tells.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Instant, clock, timeout};
use quorate_keyspace::batch::parse_header;
use quorate_keyspace::{CommandError, Keyspace, News, Origin, Position};
use quorate_planted::{Bug, is_planted};
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::task::spawn_local;

use super::messages::{ToGuest, ToHost};
use super::tape::Recording;
use crate::aside::{Again, Run};
use crate::bus::Pipe;
use crate::consensus::View;
use crate::outbox::{Failure, Target};
use crate::replica::turn::SWEEP;
use crate::replica::{Inner, Lap, Replica, apply};
use crate::storage::{decode, decode_first, encode};
use crate::types::NodeId;

/// A leader that has said nothing for so long, or has not heard of a majority, may have a successor.
const SILENCE: Duration = Duration::from_millis(250);
/// Without one, the connection is made anew after this time.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How often something is tried again, first and at most.
const RETRY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(8));

impl Replica {
    /// Runs for as long as this node is a guest.
    pub(super) async fn visit(self) {
        let consensus = self.consensus();
        loop {
            if let Some(leader) = consensus.find_leader().await {
                let heard = Cell::new(Instant::now());
                tokio::select! {
                    biased;
                    ended = self.listen(leader, &heard) => tracing::debug!(leader, ?ended, "the visit is over"),
                    () = self.until_replaced(leader, &heard) => {}
                }
                let mut inner = self.shared.inner.borrow_mut();
                let Some(guest) = &mut inner.guest else { return };
                (guest.line, guest.asked, guest.tracks) = Default::default();
                consensus.copies.hear(Some(View { leader: None, ..consensus.view() }));
                drop(inner);
                self.set_target(Target::default());
            }
            consensus.pause(RETRY.1).await;
        }
    }

    async fn until_replaced(&self, leader: NodeId, heard: &Cell<Instant>) {
        let consensus = self.consensus();
        while heard.get().elapsed() < consensus.patience(leader, SILENCE_MAX) {
            clock::sleep_until(heard.get() + SILENCE).await;
            if heard.get().elapsed() >= SILENCE
                && consensus.find_leader().await.is_some_and(|now| now != leader)
            {
                return;
            }
            consensus.pause(RETRY.1).await;
        }
    }

    async fn listen(&self, leader: NodeId, heard: &Cell<Instant>) -> io::Result<()> {
        let Pipe { tx, mut rx } = self.consensus().visit(leader);
        let _has_room = tx.try_send(encode(&ToHost::From(self.with_keyspace(Keyspace::index))));
        if let Some(guest) = &mut self.shared.inner.borrow_mut().guest {
            guest.line = Some(tx.clone());
        }
        self.shared.inner.borrow_mut().greet_host();
        while let Some(message) = rx.recv().await {
            // The own log hears of everything a little later, and would never draw level.
            if self
                .shared
                .inner
                .borrow_mut()
                .guest
                .as_mut()
                .is_some_and(|guest| std::mem::take(&mut guest.lately.1))
            {
                clock::sleep(SWEEP).await;
            }
            let (this, line) = (self.clone(), tx.downgrade());
            // The visit may be over before its turn on the stage.
            let hear = move || if line.strong_count() > 1 { this.hear(&message) } else { Ok(false) };
            if self.on_stage(hear).await? {
                heard.set(Instant::now());
            }
        }
        Ok(())
    }

    /// Takes a message. Whether it says that the leader has its majority.
    fn hear(&self, mut message: &[u8]) -> io::Result<bool> {
        let (copies, mut authors, mut pulse) = (&self.consensus().copies, Vec::new(), None);
        let mut inner = self.shared.inner.borrow_mut();
        (inner.options.on_lap)(Lap::Begin(None));
        let before = inner.keyspace.index();
        while !message.is_empty()
            && let Some(guest) = &mut inner.guest
        {
            let told;
            (told, message) = decode_first(message)?;
            match told {
                ToGuest::Outline(snapshot) => {
                    inner.keyspace.take_outline(
                        Keyspace::from_snapshot(&snapshot).map_err(io::Error::other)?.outline(),
                    );
                    inner.follow_directory()?;
                }
                ToGuest::Entry(at, recording) => authors = self.replay(&mut inner, at, &recording),
                ToGuest::News(items, is_own) => {
                    let news: Vec<News> = items.into_iter().map(Into::into).collect();
                    (inner.options.audience.on_news)(&news, if is_own { &authors } else { &[] });
                }
                ToGuest::Displaced(waiter, payload) => inner.displace(waiter, payload.into()),
                ToGuest::Called(waiter) => inner.waiting.call(waiter),
                ToGuest::Met(..) if is_planted(Bug::GuestMissesNothing) => {}
                ToGuest::Met(last, waiters) => inner.reconcile(last, &waiters),
                ToGuest::ExpiringMembers(keys) => guest.expiring_members = keys,
                ToGuest::Tracks => inner.desk.gap(),
                ToGuest::At(at) => {
                    inner.keyspace.go_to(at);
                    inner.applied_term = at.term;
                    inner.desk.deliver(at.index);
                    copies.hear_of_commit(at.index);
                }
                ToGuest::Pulse { view, figures, has_leftovers } => {
                    guest.figures = figures;
                    if has_leftovers {
                        inner.outbox.tick();
                    }
                    let has_majority = view.voters.len() == 1
                        || view.quorum_ms.is_some_and(|ms| {
                            Duration::from_millis(ms)
                                < view.leader.map_or(SILENCE, |id| self.consensus().patience(id, SILENCE))
                        });
                    pulse = Some((Target { term: view.term, leader: view.leader }, has_majority));
                    copies.hear(Some(View { is_leader: false, ..view }));
                }
                ToGuest::Answer(number, answer) => {
                    drop(guest.asked.remove(&number).map(|asker| asker.send(answer)))
                }
            }
        }
        // Somebody has begun to keep copies, and the leader does not know yet.
        if inner
            .guest
            .as_ref()
            .is_some_and(|guest| guest.tracks != inner.options.audience.interest.get().keys)
        {
            inner.greet_host();
        }
        if inner.keyspace.index() != before {
            (inner.options.on_lap)(Lap::Applied);
        }
        drop(inner);
        self.shared.kick.notify_one();
        Ok(pulse
            .inspect(|(target, _)| self.set_target(*target))
            .is_some_and(|(_, has_majority)| has_majority))
    }

    /// Answers the clients of an entry. They come back, by their places in it.
    fn replay(&self, inner: &mut Inner, at: Position, recording: &Recording) -> Vec<u64> {
        let header = parse_header(&recording.header).unwrap_or_default();
        inner.keyspace.go_to(at);
        if recording.is_passed_over() {
            inner.outbox.passed_over(&header);
        } else {
            inner.give_up_replies(Origin {
                start: header.origin_start,
                epoch: header.origin_epoch,
                seq: header.origin_seq.saturating_sub(1),
            });
        }
        let batch = inner.outbox.to_be_applied(&header).and_then(|batch| batch.wire.clone());
        let mut host = apply::Origin::new(
            &mut inner.outbox,
            &mut inner.waiting,
            header,
            at.index,
            &*inner.options.on_lap,
        );
        host.names_authors = true;
        recording.replay(&mut host, batch.as_deref(), &inner.keyspace);
        host.count(&mut inner.stats, &mut inner.took.0);
        let apply::Origin { aside, authors, .. } = host;
        if recording.is_abridged() {
            inner.desk.gap();
        }
        for run in aside {
            if run.strays { inner.hand_on(run) } else { drop(spawn_local(self.clone().stand_aside(run))) }
        }
        authors
    }

    /// Sends again what has met a hold, when that is over.
    async fn stand_aside(self, run: Run) {
        let Some(Again::Write(payload, _)) = run.items.first() else { unreachable!("a write has met it") };
        let (payload, mut pause) = (Bytes::copy_from_slice(payload), RETRY.0);
        let is_free = async {
            while self.would_stop(payload.clone()).await.unwrap_or(true) {
                clock::sleep(pause).await;
                pause = (pause * 2).min(RETRY.1);
            }
        };
        match timeout(self.consensus().timing.write_timeout.saturating_sub(run.since.elapsed()), is_free)
            .await
        {
            Ok(()) => self.go_on(run),
            Err(_) => self.shared.inner.borrow_mut().fail_run(run),
        }
    }

    /// Asks whoever leads, until `limit`. `None`: this node holds the shard.
    pub(super) async fn ask_host<T: DeserializeOwned>(
        &self,
        limit: Duration,
        message: impl Fn(u64) -> ToHost,
    ) -> Result<Option<T>, CommandError> {
        let send = || {
            let mut inner = self.shared.inner.borrow_mut();
            let (guest, (asker, answer)) = (inner.guest.as_mut()?, oneshot::channel());
            guest.questions += 1;
            if guest
                .line
                .as_ref()
                .is_some_and(|line| line.try_send(encode(&message(guest.questions))).is_ok())
            {
                guest.asked.insert(guest.questions, asker);
            }
            Some(answer)
        };
        let asking = async {
            loop {
                if let Ok(Ok(answer)) = send()?.await.map(|bytes| decode(&bytes)) {
                    return Some(answer);
                }
                clock::sleep(RETRY.1).await;
            }
        };
        timeout(limit, asking).await.map_err(|_| Failure::NoQuorum.error())
    }
}

impl Inner {
    /// Tells the leader that this guest is there, and what it wants.
    pub(in crate::replica) fn greet_host(&mut self) {
        let Some(guest) = &mut self.guest else { return };
        guest.lately.0 = self.keyspace.index();
        guest.tracks = self.options.audience.interest.get().keys;
        guest.pins.retain(|pin| pin.strong_count() > 0);
        let pins = guest.pins.iter().filter_map(|pin| pin.upgrade().as_deref().copied()).collect();
        if let Some(line) = &guest.line {
            let _said_again_soon = line.try_send(encode(&ToHost::Here { tracks: guest.tracks, pins }));
        }
    }
}
