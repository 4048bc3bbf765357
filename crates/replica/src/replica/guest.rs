//! A node is a *guest* of a shard that it does not hold. It sends its batches to the leader as any node does, reads among them. What apply
//! would tell its clients, the replicas record, and the leader sends. So a batch is carried out once, and a failover is a pause.
//!
//! | module | holds |
//! |---|---|
//! | this one | how a node becomes a guest, and a holder again |
//! | [`visit`] | the guest's end of the connection to the leader |
//! | [`hosting`] | the other end, and what replicas keep for guests |
//! | [`tape`] | what apply tells, recorded and replayed |
//! | [`questions`], [`errands`] | what is asked of a shard beside its log, wherever it is held |
//! | [`messages`] | what the connection carries |

mod errands;
mod hosting;
mod messages;
mod questions;
mod tape;
mod visit;

use std::collections::BTreeMap;
use std::io;
use std::rc::Weak;

use bytes::Bytes;
use quorate_keyspace::{DatabaseStats, Keyspace, NoHost, Origin, WaiterId};
use quorate_planted::{Bug, is_planted};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, spawn_local};

use super::{Inner, Replica};
use crate::consensus::View;
use crate::copies::Holding;
use crate::machine::{Committed, CommittedPayload};
use crate::outbox::Target;

pub(super) use hosting::Hosting;
pub use messages::Figures;
pub(super) use tape::Relay;

/// While there is one, the keyspace that sessions see is hollow: it is as far as the leader has told.
pub(super) struct Guest {
    /// The state of this node's own log: hollow, until it is given a copy and catches up.
    own: Keyspace,
    visiting: AbortHandle,
    /// To the leader.
    line: Option<mpsc::Sender<Bytes>>,
    /// Who waits for its answers, by their numbers.
    asked: BTreeMap<u64, oneshot::Sender<Bytes>>,
    questions: u64,
    /// The snapshots that backups fetch there.
    pins: Vec<Weak<u64>>,
    figures: Figures,
    /// See [`ToGuest::ExpiringMembers`](messages::ToGuest::ExpiringMembers).
    expiring_members: BTreeMap<usize, usize>,
    /// Whether the leader was asked to tell of all keys that change.
    tracks: bool,
    /// How far the leader had told at the last sweep, and whether the own log has come so far since.
    lately: (u64, bool),
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.visiting.abort();
    }
}

impl Replica {
    /// Whether this node is without the data of this shard. Then [`Self::with_keyspace`] shows its settings and how far it is, and no keys.
    #[must_use]
    pub fn is_guest(&self) -> bool {
        self.shared.inner.borrow().guest.is_some()
    }

    /// What the shard has; for a guest as of a moment ago.
    #[must_use]
    pub fn figures(&self) -> Figures {
        let inner = self.shared.inner.borrow();
        inner.guest.as_ref().map_or_else(|| Figures::of(&inner.keyspace), |guest| guest.figures.clone())
    }

    /// The same of one database.
    #[must_use]
    pub fn stats_of(&self, db: usize) -> DatabaseStats {
        let inner = self.shared.inner.borrow();
        match &inner.guest {
            Some(guest) => guest.figures.databases.get(&db).copied().unwrap_or_default(),
            None => inner.keyspace.stats(db),
        }
    }

    /// The number of keys of a database that have a member with a TTL. Below level 7, a node without a copy of the shard reports 0.
    #[must_use]
    pub fn keys_with_expiring_members(&self, db: usize) -> usize {
        let inner = self.shared.inner.borrow();
        match &inner.guest {
            Some(guest) => guest.expiring_members.get(&db).copied().unwrap_or(0),
            None => inner.keyspace.keys_with_expiring_members(db),
        }
    }

    /// `own` is the state of this node's log from now on, and its clients are served by others.
    pub(super) fn be_guest(&self, own: Keyspace) {
        let mut inner = self.shared.inner.borrow_mut();
        if let Some(guest) = &mut inner.guest {
            guest.own = own;
            return self.tell_holding(&inner);
        }
        tracing::info!("other nodes hold this shard");
        let figures = Figures::of(&inner.keyspace);
        inner.keyspace.hollow_out();
        inner.digests = Default::default();
        inner.hosting.end_visits();
        let visiting =
            spawn_local(tracing::Instrument::instrument(self.clone().visit(), self.consensus().span()))
                .abort_handle();
        let (line, asked, questions, pins, tracks) = Default::default();
        inner.guest = Some(Box::new(Guest {
            own,
            visiting,
            line,
            asked,
            questions,
            pins,
            figures,
            expiring_members: BTreeMap::new(),
            tracks,
            lately: (u64::MAX, false),
        }));
        inner.begin_anew();
        self.consensus().copies.hear(Some(View {
            leader: None,
            is_leader: false,
            ..self.consensus().view()
        }));
        self.tell_holding(&inner);
        drop(inner);
        self.set_target(Target::default());
    }

    /// Applies an entry of a guest's own log, which its clients have heard of. It comes back once that log has caught up.
    pub(super) fn apply_as_guest(&self, entry: Committed) -> io::Result<Option<Committed>> {
        self.settle_if_caught_up()?;
        let mut inner = self.shared.inner.borrow_mut();
        let Inner { guest: Some(guest), membership, growth, identity, .. } = &mut *inner else {
            return Ok(Some(entry));
        };
        match entry.payload {
            CommittedPayload::Batch(bytes) if !guest.own.is_hollow() => {
                super::apply::header_of(entry.index, &bytes, identity.newest())?;
                growth.add(entry.index, bytes.len() as u64);
                guest.own.apply(entry.index, entry.term, &bytes, &mut NoHost);
                guest.own.take_displaced();
                guest.own.take_script_lines();
            }
            payload => {
                if let CommittedPayload::Membership(new) = payload {
                    *membership = new;
                }
                guest.own.apply_blank(entry.index, entry.term);
            }
        }
        guest.lately.1 = !guest.own.is_hollow() && entry.index >= guest.lately.0;
        drop(inner);
        self.settle_if_caught_up().map(|()| None)
    }

    /// The own state takes over when it has all that clients have seen.
    fn settle_if_caught_up(&self) -> io::Result<()> {
        let mut inner = self.shared.inner.borrow_mut();
        let seen = if is_planted(Bug::CopyServesEarly) { 0 } else { inner.keyspace.index() };
        let Some(mut guest) =
            inner.guest.take_if(|guest| !guest.own.is_hollow() && guest.own.index() >= seen)
        else {
            return Ok(());
        };
        tracing::info!(shard = inner.shard, "this node holds the shard");
        self.consensus().copies.hear(None);
        self.take_state(&mut inner, std::mem::replace(&mut guest.own, Keyspace::new(1)))?;
        let target = inner.elected;
        drop(inner);
        self.set_target(target);
        Ok(())
    }

    /// Lets the leader know what this node has.
    pub(super) fn tell_holding(&self, inner: &Inner) {
        let own = inner.guest.as_ref().map_or(&inner.keyspace, |guest| &guest.own);
        let holding = Holding {
            applied: own.index(),
            is_hollow: own.is_hollow(),
            is_guest: inner.guest.is_some(),
            ..Holding::default()
        };
        self.consensus().copies.hold(holding);
    }
}

impl Inner {
    /// Entries were passed over. Behind them this is the last batch of this node, and these commands wait: of the rest the replies are lost (R14).
    pub(super) fn reconcile(&mut self, last: Option<Origin>, waiters: &[WaiterId]) {
        last.into_iter().for_each(|last| self.give_up_replies(last));
        self.waiting.compare(waiters, self.keyspace.index());
    }

    fn give_up_replies(&mut self, upto: Origin) {
        for (batch, failure) in self.outbox.covered_by_snapshot(upto.start, upto.epoch, upto.seq) {
            self.fail_batch(batch, failure);
        }
    }

    /// Another keyspace counts its changes anew, and what was held may be free.
    pub(super) fn begin_anew(&mut self) {
        for run in self.aside.take_all() {
            self.outbox.again(run);
        }
        (self.directory_seen, self.told_seen) = (None, None);
    }

    /// Whether the leader has told a guest that it is short of memory.
    pub(super) fn host_is_short(&self) -> bool {
        self.guest.as_ref().is_some_and(|guest| guest.figures.memory_is_short)
    }
}
