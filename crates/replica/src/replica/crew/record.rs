//! Records what apply tells its host, on a core where there are no clients.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::acl::Denial;
use quorate_keyspace::batch::{BatchBuilder, only_element};
use quorate_keyspace::command::Command;
use quorate_keyspace::{Applied, Element, Host, Keyspace, Meter, Metered, Place, Reply, WaiterId};

use crate::{Manner, line};

/// A longer reply is handed over in its own buffer, not copied to the tape.
const COPIED_BYTES_MAX: usize = 64 << 10;

/// How all are answered whom an entry may answer.
#[derive(Default)]
pub(super) struct Manners {
    /// By the number of the command; none if the entry is of another node.
    pub(super) commands: Vec<Manner>,
    pub(super) waiters: BTreeMap<WaiterId, Manner>,
    /// Whether any client caches what it reads.
    pub(super) tracks_reads: bool,
}

/// A piece of a recording.
#[derive(Default)]
pub(super) struct Tape {
    pub(super) events: VecDeque<Event>,
    /// The command lines and replies of the events, in their order.
    pub(super) bytes: Vec<u8>,
    /// What events hold beside that.
    held_bytes: usize,
}

/// Where tapes go, and at what size.
pub(super) struct Sink {
    pub(super) send: Box<dyn Fn(Tape) + Send>,
    pub(super) tape_bytes: usize,
}

type HostCall = Box<dyn FnOnce(&mut dyn Host) + Send>;
type MeterCall = Box<dyn FnOnce(&dyn Meter) + Send>;

/// What apply has told. Frequent things take no allocation.
pub(super) enum Event {
    /// [`Host::before`], and what it needs of the keyspace.
    Before { n: usize, releases: u64 },
    /// [`Host::reply`]; what follows up to [`Event::Written`] is within it.
    Reply(usize),
    /// [`Host::answer_waiter`], likewise.
    Waiter(WaiterId),
    /// Any other call of the host.
    Host(HostCall),
    /// [`Meter::called`], with a line.
    Called(&'static Command),
    /// [`Meter::reads`], with a line.
    Reads(&'static Command, u64),
    /// [`Meter::end`], with a line, and behind it the error.
    Ended { command: &'static Command, place: Place, took_ns: u64, sleep_ms: u64, error_len: Option<usize> },
    /// Any other call of the meter.
    Meter(MeterCall),
    /// The end of a reply.
    Written { text: Text, is_answer: bool },
    /// The last one.
    Applied(Box<Back>),
}

/// The bytes of a reply.
pub(super) enum Text {
    /// So many on the tape.
    Copied(usize),
    Own(Vec<u8>),
    /// See [`Reply::is_over`].
    Over,
}

/// What comes back in the end.
pub(super) struct Back {
    pub(super) keyspace: Keyspace,
    pub(super) applied: Applied,
    /// How long it took until the first command, and altogether.
    pub(super) reclaimed: Duration,
    pub(super) took: Duration,
}

/// See the module.
pub(super) struct Recorder {
    manners: Manners,
    sink: Sink,
    tape: RefCell<Tape>,
    /// For the reply at hand.
    buffer: Vec<u8>,
    is_monitored: bool,
    /// When the entry began; later by as much as was waited for the replay, which is no command's time.
    begun: Cell<Instant>,
    /// When the last command ended, since then.
    last_ns: Cell<u64>,
    reclaimed: Duration,
}

impl Recorder {
    pub(super) fn new(manners: Manners, sink: Sink) -> Self {
        Self {
            manners,
            sink,
            tape: RefCell::default(),
            buffer: Vec::new(),
            is_monitored: false,
            begun: Cell::new(Instant::now()),
            last_ns: Cell::new(0),
            reclaimed: Duration::ZERO,
        }
    }

    pub(super) fn finish(self, keyspace: Keyspace, applied: Applied) {
        let back = Back { keyspace, applied, reclaimed: self.reclaimed, took: self.begun.get().elapsed() };
        let mut tape = self.tape.into_inner();
        tape.events.push_back(Event::Applied(Box::new(back)));
        (self.sink.send)(tape);
    }

    fn lap_ns(&self) -> u64 {
        self.last_ns.set(self.begun.get().elapsed().as_nanos() as u64);
        self.last_ns.get()
    }

    /// Adds an event whose bytes are on the tape, and which holds `held_bytes` itself.
    fn put(&self, event: Event, held_bytes: usize) {
        let mut tape = self.tape.borrow_mut();
        tape.events.push_back(event);
        tape.held_bytes += size_of::<Event>() + held_bytes;
        if tape.held_bytes + tape.bytes.len() >= self.sink.tape_bytes {
            let since = Instant::now();
            (self.sink.send)(std::mem::take(&mut tape));
            self.begun.set(self.begun.get() + since.elapsed());
        }
    }

    fn put_line(&self, db: usize, args: &[&[u8]]) {
        line::put(&mut self.tape.borrow_mut().bytes, db, args);
    }

    /// Has the host on the first thread called at this place.
    fn tell(&self, call: impl FnOnce(&mut dyn Host) + Send + 'static) {
        self.put(Event::Host(Box::new(call)), 0);
    }

    fn write(&mut self, manner: Manner, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        let mut buffer = std::mem::take(&mut self.buffer);
        self.is_monitored = manner.is_monitored;
        let mut reply = Reply::new(&mut buffer, manner.protocol).metered(Some(self));
        let is_answer = run(&mut reply);
        let (text, held_bytes) = match (reply.is_over(), buffer.len()) {
            (true, _) => (Text::Over, 0),
            (false, len @ ..=COPIED_BYTES_MAX) => {
                self.tape.get_mut().bytes.append(&mut buffer);
                self.buffer = buffer;
                (Text::Copied(len), 0)
            }
            (false, len) => (Text::Own(buffer), len),
        };
        self.put(Event::Written { text, is_answer }, held_bytes);
    }
}

/// A payload with a copy of `element`, which follows another one if that does.
fn copy_of(element: &Element<'_>) -> Vec<u8> {
    let mut batch = BatchBuilder::new();
    let at = batch.len();
    batch.element(element);
    if element.follows() {
        batch.follow(at);
    }
    batch.finish_alone()
}

#[deny(clippy::missing_trait_methods, reason = "what is not recorded never reaches the first thread")]
impl Host for Recorder {
    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        if n == 0 {
            self.reclaimed = Duration::from_nanos(self.lap_ns());
        }
        // Beyond that there is no client, and the host has nothing to do.
        if n <= self.manners.commands.len() {
            self.put(Event::Before { n, releases: keyspace.releases() }, 0);
        }
    }

    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let Some(&manner) = self.manners.commands.get(n) else { return run(&mut Reply::discard()) };
        self.put(Event::Reply(n), 0);
        self.write(manner, &mut |reply| {
            run(reply);
            true
        });
    }

    fn local(&mut self, n: usize, number: u64) {
        self.tell(move |host| host.local(n, number));
    }

    fn waits(&mut self, n: usize, waiter: WaiterId, timeout_ms: u64) {
        self.manners.waiters.extend(self.manners.commands.get(n).map(|manner| (waiter, *manner)));
        self.tell(move |host| host.waits(n, waiter, timeout_ms));
    }

    fn answer_waiter(&mut self, waiter: WaiterId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        self.put(Event::Waiter(waiter), 0);
        match self.manners.waiters.get(&waiter) {
            Some(&manner) => self.write(manner, run),
            None => {
                self.put(Event::Written { text: Text::Copied(0), is_answer: run(&mut Reply::discard()) }, 0)
            }
        }
    }

    fn called(&mut self, waiter: WaiterId) {
        self.tell(move |host| host.called(waiter));
    }

    fn stopped(&mut self, n: usize, element: &Element<'_>) {
        let payload = copy_of(element);
        self.tell(move |host| host.stopped(n, &only_element(&payload)));
    }

    fn strayed(&mut self, n: usize, element: &Element<'_>) {
        let payload = copy_of(element);
        self.tell(move |host| host.strayed(n, &only_element(&payload)));
    }

    fn debug_sleep(&mut self, ms: u64) {
        self.tell(move |host| host.debug_sleep(ms));
    }
}

#[deny(clippy::missing_trait_methods, reason = "what is not recorded never reaches the first thread")]
impl Meter for Recorder {
    fn begin(&self) -> u64 {
        self.last_ns.get()
    }

    fn called(&self, db: usize, command: &'static Command, args: &[&[u8]]) {
        if self.is_monitored {
            self.put_line(db, args);
            self.put(Event::Called(command), 0);
        }
    }

    fn reads(&self, command: &'static Command, args: &[&[u8]], at: u64) {
        if self.manners.tracks_reads {
            self.put_line(0, args);
            self.put(Event::Reads(command, at), 0);
        }
    }

    fn expired(&self, key: &[u8]) {
        let key = key.to_vec();
        self.put(Event::Meter(Box::new(move |meter| meter.expired(&key))), 0);
    }

    fn denied(&self, denial: &Denial<'_>, place: Place) {
        let (user, reason, object) = (denial.user.to_vec(), denial.reason, denial.object.to_vec());
        let call =
            move |meter: &dyn Meter| meter.denied(&Denial { user: &user, reason, object: &object }, place);
        self.put(Event::Meter(Box::new(call)), denial.user.len() + denial.object.len());
    }

    fn rejected(&self, command: Option<&'static Command>, place: Place, error: &str) {
        let text = error.to_owned();
        self.put(Event::Meter(Box::new(move |meter| meter.rejected(command, place, &text))), error.len());
    }

    fn end(&self, metered: &Metered<'_>) {
        let Metered { begun, command, args, place, error, sleep_ms } = *metered;
        let took_ns = self.lap_ns().saturating_sub(begun);
        self.put_line(0, args);
        self.tape.borrow_mut().bytes.extend_from_slice(error.unwrap_or_default());
        self.put(Event::Ended { command, place, took_ns, sleep_ms, error_len: error.map(<[u8]>::len) }, 0);
    }
}
