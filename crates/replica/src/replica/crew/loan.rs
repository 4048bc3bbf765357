//! A keyspace on another core, for one entry.

use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::{Applied, Keyspace, batch};
use quorate_planted::{Bug, is_planted};

use crate::machine::{Committed, CommittedPayload};
use crate::news::Desk;
use crate::outbox::Item;
use crate::replica::apply::Origin;
use crate::replica::{EntryId, Inner, Lap};

use super::Lending;
use super::record::{Event, Manners, Recorder, Sink, Tape};
use super::replay::replay;

/// A larger entry is one large command, which is mostly copying: recording it would take as long.
const ENTRY_BYTES_MAX: usize = 2 << 20;
/// With more clients of this node that wait for keys of a shard, asking each for its manner takes more than is won.
const WAITERS_MAX: usize = 1024;
/// A tape is handed over at this size. One more may wait to be replayed; then the other core waits.
const TAPE_BYTES: usize = 4 << 20;
/// The same in tests, so that tapes end everywhere.
const SHORT_TAPE_BYTES: usize = 512;

/// What another core is given.
pub(super) struct Job {
    keyspace: Keyspace,
    id: EntryId,
    term: u64,
    bytes: Bytes,
    manners: Manners,
    sink: Sink,
}

impl Job {
    /// Applies the entry. The keyspace goes back behind all that it has told.
    pub(super) fn run(self, note: fn(Option<EntryId>)) {
        let Self { mut keyspace, id, term, bytes, manners, sink } = self;
        note(Some(id));
        let mut recorder = Recorder::new(manners, sink);
        let applied = keyspace.apply(id.index, term, &bytes, &mut recorder);
        note(None);
        recorder.finish(keyspace, applied);
    }

    /// No other core has taken it.
    pub(super) fn give_back(self) -> Keyspace {
        self.keyspace
    }
}

/// What the first thread keeps of a [`Job`].
pub(in crate::replica) struct Loan {
    tapes: mpsc::Receiver<Tape>,
    took: Duration,
}

impl Loan {
    /// Tells `host` what apply has told on the other core, as it comes, and puts the keyspace back.
    pub(in crate::replica) fn redeem(
        &mut self,
        keyspace: &mut Keyspace,
        host: &mut Origin<'_>,
        desk: &mut Desk,
    ) -> Applied {
        let mut early = Vec::new();
        if is_planted(Bug::InvalidationOvertakesReply) {
            early.extend(&self.tapes);
            if let Some(Event::Applied(back)) = early.last_mut().and_then(|tape| tape.events.back_mut()) {
                desk.after(&mut back.keyspace, &[]);
            }
        }
        let back = replay(&mut early.into_iter().chain(&self.tapes), host, keyspace);
        (host.on_lap)(Lap::Elsewhere { reclaimed: back.reclaimed, applied: back.took });
        (*keyspace, self.took) = (back.keyspace, back.took);
        back.applied
    }

    /// How long the entry took on the other core.
    pub(super) fn took(&self) -> Duration {
        self.took
    }
}

impl Inner {
    /// How all are answered whom `entry` may answer. `None`: it is bound to the first thread.
    pub(super) fn manners_of(&self, entry: &Committed) -> Option<Manners> {
        let CommittedPayload::Batch(bytes) = &entry.payload else { return None };
        let header = batch::parse_header(bytes).ok()?;
        if bytes.len() > ENTRY_BYTES_MAX || header.semantics > self.identity.newest() {
            return None;
        }
        let records = |id| self.hosting.records_for(id, self.identity.node_id(), &self.membership);
        if self.hosting.is_on
            && (records(header.origin_node)
                || self.keyspace.waiting_origins().iter().any(|(id, _)| records(*id)))
        {
            return None;
        }
        let mut manners = Manners::default();
        for item in self.outbox.to_be_applied(&header).into_iter().flat_map(|batch| &batch.items) {
            match item {
                Item::Write(client, locals) if locals.is_empty() => manners.commands.push(client.manner()?),
                // It needs a session and the state at once.
                _ => return None,
            }
        }
        for (n, (waiter, client)) in self.waiting.all().enumerate() {
            manners.waiters.insert(waiter, client.manner().filter(|_| n < WAITERS_MAX)?);
        }
        Some(manners)
    }

    /// Gives the keyspace away for `entry`, whose `manners` these are.
    pub(super) fn lend(&mut self, entry: &Committed, mut manners: Manners, lending: Lending) -> (Job, Loan) {
        let CommittedPayload::Batch(bytes) = &entry.payload else { unreachable!("it has manners") };
        manners.tracks_reads = self.desk.before(&mut self.keyspace);
        // A tape finds nobody only if the first thread has panicked.
        let (send, tapes): (Box<dyn Fn(Tape) + Send>, _) = if lending == Lending::Simulated {
            let (sender, tapes) = mpsc::channel();
            (Box::new(move |tape| drop(sender.send(tape))), tapes)
        } else {
            let (sender, tapes) = mpsc::sync_channel(1);
            (Box::new(move |tape| drop(sender.send(tape))), tapes)
        };
        let tape_bytes = if lending == Lending::WhenItPays { TAPE_BYTES } else { SHORT_TAPE_BYTES };
        let job = Job {
            keyspace: std::mem::replace(&mut self.keyspace, Keyspace::new(1)),
            id: EntryId { shard: self.shard, index: entry.index },
            term: entry.term,
            bytes: bytes.clone(),
            manners,
            sink: Sink { send, tape_bytes },
        };
        (job, Loan { tapes, took: Duration::ZERO })
    }
}
