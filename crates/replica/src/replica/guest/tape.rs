//! What apply tells the origin of a command, recorded for one that is a guest, and replayed there.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use bytes::Bytes;
use quorate_env::Instant;
use quorate_keyspace::acl::{Denial, Reason};
use quorate_keyspace::batch::{HEADER_LEN, elements};
use quorate_keyspace::command::{self, Command};
use quorate_keyspace::{
    CommandError, Element, Events, Host, Keyspace, Meter, Metered, News, Place, Reply, WaiterId,
};
use serde::{Deserialize, Serialize};

use crate::types::NodeId;

/// Of the replies that one entry has for guests. Every replica makes and keeps them.
const REPLIES_BYTES_MAX: usize = 256 << 20;
const TOO_LARGE: CommandError = CommandError::fixed(
    "ERR replies of more than 256 MB at once are not sent to a node that does not hold their shard: ask for less, or at a node that \
     QUORATE SHARDS names. What the command has written stays",
);
/// Statistics show no more of a command than so many arguments, with so many bytes each.
const SHOWN: (usize, usize) = (64, 256);
/// Of what a script calls, so much is counted.
const NOTES_MAX: usize = 10_000;

/// What an entry has for one guest.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::replica) struct Recording {
    /// That of its batch; empty if the batch is another node's.
    pub(super) header: Bytes,
    calls: Vec<Call>,
}

/// Of a [`Host`].
#[derive(Serialize, Deserialize)]
enum Call {
    Before(usize),
    Reply(usize, Written),
    Local(usize, u64),
    Waits(usize, WaiterId, u64),
    /// `true`: it has strayed.
    Stopped(usize, bool),
    Waiter(WaiterId, Written),
    Called(WaiterId),
}

/// A [neutral](Reply::neutral) reply.
#[derive(Serialize, Deserialize)]
struct Written {
    bytes: Bytes,
    notes: Vec<Note>,
}

/// A call of a [`Meter`].
#[derive(Serialize, Deserialize)]
enum Note {
    Reads(Vec<Vec<u8>>, u64),
    Denied(Vec<u8>, Reason, Vec<u8>, Place),
    Rejected(String, Place, String),
    End { line: Vec<Vec<u8>>, place: Place, error: Option<Vec<u8>>, took_ns: u64 },
    Expired(Vec<u8>),
}

/// Records for guests, and leaves the rest to the host of this node.
pub(in crate::replica) struct Relay<'a> {
    own: &'a mut dyn Host,
    is_guest: &'a dyn Fn(NodeId) -> bool,
    /// The guest whose batch it is.
    origin: Option<NodeId>,
    room: usize,
    pub(in crate::replica) recordings: BTreeMap<NodeId, Recording>,
}

impl<'a> Relay<'a> {
    pub(in crate::replica) fn new(
        own: &'a mut dyn Host,
        is_guest: &'a dyn Fn(NodeId) -> bool,
        origin: NodeId,
        batch: &Bytes,
    ) -> Self {
        let origin = Some(origin).filter(|id| is_guest(*id));
        let begun = origin.map(|id| (id, Recording { header: batch.slice(..HEADER_LEN), calls: Vec::new() }));
        Self { own, is_guest, origin, room: REPLIES_BYTES_MAX, recordings: begun.into_iter().collect() }
    }

    fn put(&mut self, guest: NodeId, call: Call) {
        self.recordings.entry(guest).or_default().calls.push(call);
    }

    fn record(&mut self, run: &mut dyn FnMut(&mut Reply<'_>)) -> Written {
        let (mut bytes, notes) = (Vec::new(), Notes(RefCell::default(), Instant::now()));
        let mut reply = Reply::neutral(&mut bytes).metered(Some(&notes));
        // Small ones always have room: transactions go by them.
        let room = self.room.max(1 << 10);
        reply.draft(room);
        run(&mut reply);
        if reply.is_over() || bytes.len() > room {
            bytes = Vec::new();
            Reply::neutral(&mut bytes).error(&TOO_LARGE);
        }
        self.room = room - bytes.len();
        Written { bytes: bytes.into(), notes: notes.0.take() }
    }
}

#[deny(clippy::missing_trait_methods, reason = "what is not recorded never reaches the guest")]
impl Host for Relay<'_> {
    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        self.own.before(n, keyspace);
        self.origin.into_iter().for_each(|guest| self.put(guest, Call::Before(n)));
    }

    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let Some(guest) = self.origin else { return self.own.reply(n, run) };
        let written = self.record(run);
        self.put(guest, Call::Reply(n, written));
    }

    fn local(&mut self, n: usize, number: u64) {
        let Some(guest) = self.origin else { return self.own.local(n, number) };
        self.put(guest, Call::Local(n, number));
    }

    fn waits(&mut self, n: usize, waiter: WaiterId, timeout_ms: u64) {
        let Some(guest) = self.origin else { return self.own.waits(n, waiter, timeout_ms) };
        self.put(guest, Call::Waits(n, waiter, timeout_ms));
    }

    fn stopped(&mut self, n: usize, element: &Element<'_>) {
        let Some(guest) = self.origin else { return self.own.stopped(n, element) };
        self.put(guest, Call::Stopped(n, false));
    }

    fn strayed(&mut self, n: usize, element: &Element<'_>) {
        let Some(guest) = self.origin else { return self.own.strayed(n, element) };
        self.put(guest, Call::Stopped(n, true));
    }

    fn answer_waiter(&mut self, waiter: WaiterId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        if !(self.is_guest)(waiter.node) {
            return self.own.answer_waiter(waiter, run);
        }
        let mut is_answer = false;
        let written = self.record(&mut |reply| is_answer = run(reply));
        if is_answer {
            self.put(waiter.node, Call::Waiter(waiter, written));
        }
    }

    fn called(&mut self, waiter: WaiterId) {
        if (self.is_guest)(waiter.node) {
            self.put(waiter.node, Call::Called(waiter))
        } else {
            self.own.called(waiter)
        }
    }

    fn debug_sleep(&mut self, ms: u64) {
        self.own.debug_sleep(ms);
    }
}

struct Notes(RefCell<Vec<Note>>, Instant);

impl Notes {
    fn put(&self, place: Place, note: impl FnOnce() -> Note) {
        let mut notes = self.0.borrow_mut();
        if place != Place::Script || notes.len() < NOTES_MAX {
            notes.push(note());
        }
    }
}

impl Meter for Notes {
    fn begin(&self) -> u64 {
        self.1.elapsed().as_nanos() as u64
    }

    fn reads(&self, _: &'static Command, args: &[&[u8]], at: u64) {
        self.put(Place::Script, || Note::Reads(args.iter().map(|arg| arg.to_vec()).collect(), at));
    }

    fn expired(&self, key: &[u8]) {
        self.put(Place::Script, || Note::Expired(key.to_vec()));
    }

    fn denied(&self, denial: &Denial<'_>, place: Place) {
        self.put(place, || Note::Denied(denial.user.to_vec(), denial.reason, denial.object.to_vec(), place));
    }

    fn rejected(&self, command: Option<&'static Command>, place: Place, error: &str) {
        self.put(place, || {
            Note::Rejected(command.map_or("", |command| command.name).to_owned(), place, error.to_owned())
        });
    }

    fn end(&self, &Metered { begun, args, place, error, .. }: &Metered<'_>) {
        let line = args.iter().take(SHOWN.0).map(|arg| arg[..arg.len().min(SHOWN.1)].to_vec());
        let took_ns = self.begin().saturating_sub(begun);
        self.put(place, || Note::End {
            line: line.collect(),
            place,
            error: error.map(<[u8]>::to_vec),
            took_ns,
        });
    }
}

impl Recording {
    /// Whether apply has passed over the guest's batch.
    pub(super) fn is_passed_over(&self) -> bool {
        !self.calls.iter().any(|call| matches!(call, Call::Before(_)))
    }

    /// Whether more may have been read than it tells of.
    pub(super) fn is_abridged(&self) -> bool {
        self.calls
            .iter()
            .any(|call| matches!(call, Call::Reply(_, written) if written.notes.len() >= NOTES_MAX))
    }

    /// `batch`: as the guest has sent it, if its clients still wait.
    pub(super) fn replay(&self, host: &mut dyn Host, batch: Option<&[u8]>, hollow: &Keyspace) {
        let mut sent = batch.into_iter().flat_map(elements).enumerate();
        for call in &self.calls {
            match *call {
                Call::Before(n) => host.before(n, hollow),
                Call::Reply(n, ref written) => host.reply(n, &mut |reply| written.play(reply)),
                Call::Local(n, number) => host.local(n, number),
                Call::Waits(n, waiter, timeout_ms) => host.waits(n, waiter, timeout_ms),
                Call::Stopped(n, strays) => match sent.find(|(number, _)| *number == n) {
                    Some((_, element)) if strays => host.strayed(n, &element),
                    Some((_, element)) => host.stopped(n, &element),
                    None => {}
                },
                Call::Waiter(waiter, ref written) => host.answer_waiter(waiter, &mut |reply| {
                    written.play(reply);
                    true
                }),
                Call::Called(waiter) => host.called(waiter),
            }
        }
    }
}

impl Written {
    fn play(&self, reply: &mut Reply<'_>) {
        reply.play(&self.bytes);
        let Some(meter) = reply.meter() else { return };
        let with_line = |line: &[Vec<u8>], f: &dyn Fn(&'static Command, &[&[u8]])| {
            let args: crate::Args<'_> = line.iter().map(Vec::as_slice).collect();
            command::named(&args).into_iter().for_each(|command| f(command, &args));
        };
        for note in &self.notes {
            match note {
                Note::Reads(line, at) => with_line(line, &|command, args| meter.reads(command, args, *at)),
                Note::Expired(key) => meter.expired(key),
                Note::Denied(user, reason, object, place) => {
                    meter.denied(&Denial { user, reason: *reason, object }, *place)
                }
                Note::Rejected(name, place, error) => {
                    meter.rejected(
                        command::named(&name.split('|').map(str::as_bytes).collect::<Vec<_>>()),
                        *place,
                        error,
                    );
                }
                Note::End { line, place, error, took_ns } => with_line(line, &|command, args| {
                    let begun = meter.begin().saturating_sub(*took_ns);
                    meter.end(&Metered {
                        begun,
                        command,
                        args,
                        place: *place,
                        error: error.as_deref(),
                        sleep_ms: 0,
                    });
                }),
            }
        }
    }
}

/// One of the [`News`].
#[derive(Serialize, Deserialize)]
pub(super) enum Item {
    Message(Box<[u8]>, Box<[u8]>, bool),
    Event(usize, String, Box<[u8]>, u32),
    Changed(usize, Box<[u8]>, Option<usize>, u64),
    AnyChanged,
}

impl From<News> for Item {
    fn from(news: News) -> Self {
        match news {
            News::Message { channel, message, sharded } => Self::Message(channel, message, sharded),
            News::Event { db, event, key, on } => Self::Event(db, event.to_owned(), key, on.bits()),
            News::Changed { db, key, by, at } => Self::Changed(db, key, by, at),
            News::AnyChanged => Self::AnyChanged,
        }
    }
}

impl From<Item> for News {
    fn from(item: Item) -> Self {
        match item {
            Item::Message(channel, message, sharded) => Self::Message { channel, message, sharded },
            Item::Event(db, event, key, on) => {
                Self::Event { db, event: lasting(event), key, on: Events::from_bits_truncate(on) }
            }
            Item::Changed(db, key, by, at) => Self::Changed { db, key, by, at },
            Item::AnyChanged => Self::AnyChanged,
        }
    }
}

/// The name of an event. There are as many as the program has.
fn lasting(name: String) -> &'static str {
    static NAMES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let mut names = NAMES.lock().expect("not poisoned");
    let name = names.get(&*name).copied().unwrap_or_else(|| name.leak());
    names.insert(name);
    name
}
