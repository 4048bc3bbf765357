//! Applies entries, and answers the clients of this node that wait for them.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::batch::{self, BatchError, Header};
use quorate_keyspace::{Element, Host, Keyspace, Outcome, Random, Reply, WaiterId};
use quorate_planted::{Bug, is_planted};

use super::guest::Relay;
use crate::aside::{Again, Run, Strayed, payload_of};
use crate::machine::{Committed, CommittedPayload};
use crate::other_version::other_version;
use crate::outbox::{Batch, Item, Outbox};
use crate::trace::{Passage, TraceParent};
use crate::waiting::Waiting;
use crate::{Client, line, script_log, starts};

use super::answers::answer_read;
use super::crew::Loan;
use super::{EntryId, Inner, Lap, Options};

/// What an entry says that ends its process, if that bug is planted.
const FATAL: &[u8] = b"no node outlives this";

/// The header of the batch in an entry. One that is damaged says nothing: apply judges it, alike on every replica.
///
/// # Errors
/// If its commands mean what this node does not know: it stops before them, and goes on there with another version.
pub(super) fn header_of(index: u64, bytes: &[u8], newest: u16) -> io::Result<Header> {
    let (format, level) = match batch::parse_header(bytes) {
        Ok(header) if header.semantics <= newest => return Ok(header),
        Ok(header) => (batch::FORMAT, header.semantics),
        Err(BatchError::Unsupported { format, semantics }) => (format, semantics),
        Err(BatchError::Damaged) => return Ok(Header::default()),
    };
    let needed = if format == batch::FORMAT { format!("level {level}") } else { format!("format {format}") };
    Err(other_version(format!(
        "entry {index} of the log needs {needed}, this version knows levels up to {newest}"
    )))
}

/// Tells whoever follows the users that they have changed.
pub(super) fn follow_users(options: &Options, keyspace: &Keyspace, seen: &mut Option<u64>) {
    let users = Some(keyspace.users_changes());
    if users != *seen {
        *seen = users;
        (options.on_users)(keyspace.users());
    }
}

/// What apply finds at the origin of a batch: the clients that wait, in order.
///
/// It may be told afterwards what another core has applied ([`super::crew`]). Then the keyspace that it is shown is an empty one.
pub(super) struct Origin<'a> {
    outbox: &'a mut Outbox,
    waiting: &'a mut Waiting,
    header: Header,
    /// There from the first command on, if this node is the origin and the clients still wait.
    batch: Option<Batch>,
    reads_done: usize,
    index: u64,
    pause_ms: u64,
    writes: u64,
    reads: u64,
    pub(super) on_lap: &'a dyn Fn(Lap),
    /// The clients of the commands so far, by place; empty unless somebody wants to know.
    pub(super) authors: Vec<u64>,
    pub(super) names_authors: bool,
    /// Traces of the clients, if somebody follows them.
    traces: Option<Vec<TraceParent>>,
    /// What did not run of this node's clients.
    pub(super) aside: Vec<Run>,
    /// Where each client stands in it: what it has sent behind that stands aside, too.
    places: BTreeMap<u64, usize>,
    pub(super) releases: u64,
}

impl<'a> Origin<'a> {
    pub(super) fn new(
        outbox: &'a mut Outbox,
        waiting: &'a mut Waiting,
        header: Header,
        index: u64,
        on_lap: &'a dyn Fn(Lap),
    ) -> Self {
        Self {
            outbox,
            waiting,
            header,
            batch: None,
            reads_done: 0,
            index,
            pause_ms: 0,
            writes: 0,
            reads: 0,
            on_lap,
            authors: Vec::new(),
            names_authors: false,
            traces: None,
            aside: Vec::new(),
            places: BTreeMap::new(),
            releases: 0,
        }
    }

    /// The command at hand did not run.
    fn set_aside(&mut self, element: &Element<'_>, strays: bool) {
        let Some(batch) = &mut self.batch else { return };
        let item = batch.items.front_mut();
        let Some(Item::Write(client, locals)) = item.map(|item| std::mem::replace(item, Item::Waits)) else {
            return;
        };
        let since = batch.waits_since(client.id(), element.follows());
        client.postpone();
        let is_new =
            !self.aside.last().is_some_and(|run| element.follows() && Rc::ptr_eq(&run.client, &client));
        if is_new {
            if client.id() != 0 {
                self.places.insert(client.id(), self.aside.len());
            }
            let mut run = Run::new(client, self.releases, strays);
            run.since = since;
            self.aside.push(run);
        }
        let run = self.aside.last_mut().expect("just made");
        run.items.push(Again::Write(payload_of(element), locals));
    }

    /// Executes what stands before the next write.
    fn run_until_write(&mut self, keyspace: &Keyspace) {
        let Some(batch) = &mut self.batch else { return };
        let place_of = |client: u64| match is_planted(Bug::AsideWithStranger) {
            false => self.places.get(&client).copied(),
            true => self.places.values().copied().max(),
        };
        while let Some(item) = batch.items.pop_front() {
            match item {
                Item::Write(..) | Item::Waits => return batch.items.push_front(item),
                Item::Local(client, f) if let Some(place) = place_of(client) => {
                    self.aside[place].items.push(Again::Local(f))
                }
                Item::Read(client) if let Some(place) = place_of(client.id()) => {
                    let lines = &batch.reads[self.reads_done..];
                    let (_, _, rest) = line::take(lines);
                    let line = &lines[..lines.len() - rest.len()];
                    self.reads_done += line.len();
                    self.aside[place].items.push(Again::Read(line.to_vec()));
                }
                Item::Local(_, f) => f(keyspace, self.index),
                Item::Read(client) => {
                    self.reads += 1;
                    let seed = Random::for_command(self.header.seed, u64::MAX, self.reads);
                    let lines = &batch.reads[self.reads_done..];
                    let rest = answer_read(keyspace, &*client, self.index, lines, keyspace.time_ms(), seed);
                    let (rest, _) = rest.expect("the time of the entry is the time of the read");
                    self.reads_done = batch.reads.len() - rest;
                }
            }
        }
    }

    /// The client of the command at hand.
    fn front(&mut self) -> Option<(&Rc<dyn Client>, &mut Vec<crate::Local>)> {
        match self.batch.as_mut()?.items.front_mut()? {
            Item::Write(client, locals) => Some((client, locals)),
            _ => None,
        }
    }

    /// Counts what was answered, and how long the writes took.
    pub(super) fn count(&self, stats: &mut super::Stats, took: &mut crate::Histogram) {
        if let Some(batch) = self.batch.as_ref().filter(|_| self.writes > 0) {
            took.count_many(batch.age().as_nanos() as u64, self.writes);
        }
        stats.writes += self.writes;
        stats.reads += self.reads;
    }

    fn finish(&mut self, _keyspace: &Keyspace) {
        let left = self.batch.as_ref().map_or(0, |b| b.items.len());
        assert_eq!(left, 0, "a batch has as many commands as clients that wait");
    }
}

impl Host for Origin<'_> {
    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        if n == 0 {
            (self.on_lap)(Lap::Reclaimed);
            self.batch = self.outbox.take_applied(&self.header);
        } else if let Some(batch) = &mut self.batch
            && let Some(item) = batch.items.pop_front()
        {
            self.writes += 1;
            if let Item::Write(client, _) = item {
                if let Some(traces) = &mut self.traces {
                    traces.extend(client.trace());
                }
                client.done(self.index);
            }
        }
        self.run_until_write(keyspace);
        self.releases = keyspace.releases();
        if self.names_authors {
            let author = self.front().map_or(0, |(client, _)| client.id());
            self.authors.push(author);
        }
    }

    fn waits(&mut self, _n: usize, waiter: WaiterId, timeout_ms: u64) {
        let item = self.batch.as_mut().and_then(|batch| batch.items.front_mut());
        let client = match item.map(|item| std::mem::replace(item, Item::Waits)) {
            Some(Item::Write(client, _)) => {
                client.postpone();
                Some(client)
            }
            _ => None,
        };
        // Without a client, it has got its answer already: UNKNOWN.
        if self.outbox.is_of_this_start(waiter) {
            self.waiting.begin(waiter, client, timeout_ms);
        }
    }

    fn stopped(&mut self, _n: usize, element: &Element<'_>) {
        self.set_aside(element, false);
    }

    fn strayed(&mut self, _n: usize, element: &Element<'_>) {
        self.set_aside(element, true);
    }

    fn answer_waiter(&mut self, waiter: WaiterId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        self.waiting.answer(waiter, self.index, run);
    }

    fn called(&mut self, waiter: WaiterId) {
        self.waiting.call(waiter);
    }

    fn reply(&mut self, _n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        match self.front() {
            Some((client, _)) => client.write(run),
            None => run(&mut Reply::discard()),
        }
    }

    fn local(&mut self, _n: usize, number: u64) {
        if let Some((client, locals)) = self.front()
            && let Some(local) = locals.get_mut(number as usize)
        {
            client.write(local);
        }
    }

    fn debug_sleep(&mut self, ms: u64) {
        self.pause_ms += ms;
    }
}

/// What is left to do behind an entry, and may look at other shards.
pub(super) struct Sequel {
    pause: Duration,
    aside: Vec<Run>,
}

impl Inner {
    /// Applies entries until one asks for a pause that has to be waited for.
    pub(super) fn apply_all(&mut self, entries: &mut VecDeque<Committed>) -> io::Result<Duration> {
        if is_planted(Bug::ReplyBeforeApply) {
            self.answer_ahead(entries);
        }
        while let Some(entry) = entries.pop_front() {
            let sequel = self.apply(entry, None)?;
            let left = self.conclude(sequel)?;
            if left > Duration::ZERO {
                return Ok(left);
            }
        }
        Ok(Duration::ZERO)
    }

    /// A planted bug: what this node's clients wait for is sent anew.
    pub(super) fn register_again(&mut self) {
        let (ids, client) = self.waiting.again();
        for (db, args) in ids.into_iter().filter_map(|id| self.keyspace.waiting_line(id)) {
            let _refused = self.outbox.write(client.clone(), db, &args);
        }
    }

    /// A planted bug: answers this node's clients in entries that wait to be applied.
    fn answer_ahead(&mut self, entries: &VecDeque<Committed>) {
        for entry in entries {
            let CommittedPayload::Batch(bytes) = &entry.payload else { continue };
            let header = batch::parse_header(bytes).unwrap_or_default();
            for item in self.outbox.take_applied(&header).into_iter().flat_map(|batch| batch.items) {
                match item {
                    Item::Write(client, _) | Item::Read(client) => {
                        client.answer(entry.index, &mut |reply| reply.ok())
                    }
                    Item::Local(_, f) => f(&self.keyspace, entry.index),
                    Item::Waits => unreachable!("nothing of it was applied"),
                }
            }
        }
    }

    /// Applies one entry and answers this node's clients in it. With a `loan` another core applies it. Nothing here may look at
    /// other shards, whose keyspaces may be lent, too.
    pub(super) fn apply(&mut self, entry: Committed, loan: Option<&mut Loan>) -> io::Result<Sequel> {
        self.stats.entries += 1;
        self.applied_term = entry.term;
        let bytes = match entry.payload {
            CommittedPayload::Batch(bytes) => bytes,
            CommittedPayload::Blank => return Ok(self.apply_blank(entry.index, entry.term)),
            CommittedPayload::Membership(membership) => {
                self.membership = membership;
                return Ok(self.apply_blank(entry.index, entry.term));
            }
        };
        self.growth.add(entry.index, bytes.len() as u64);
        let header = header_of(entry.index, &bytes, self.identity.newest())?;
        if self.is_witness {
            self.keyspace.pass((entry.index, entry.term), header.semantics, header.time_ms);
            self.desk.deliver(entry.index);
            return Ok(Sequel { pause: Duration::ZERO, aside: Vec::new() });
        }
        if header.time_ms < self.started_ms {
            self.time_before_start = self.time_before_start.max(header.time_ms);
        }
        let on_lap = self.options.on_lap.clone();
        on_lap(Lap::Begin(Some(EntryId { shard: self.shard, index: entry.index })));
        let mut host = Origin::new(&mut self.outbox, &mut self.waiting, header, entry.index, &*on_lap);
        let begun = self.options.tracer.as_ref().map(|_| Instant::now());
        host.traces = begun.map(|_| Vec::new());
        host.names_authors = self.desk.before(&mut self.keyspace);
        if is_planted(Bug::EntryEndsProcess) && bytes.windows(FATAL.len()).any(|words| words == FATAL) {
            panic!("{}", String::from_utf8_lossy(FATAL));
        }
        let mut recordings = None;
        let applied = match loan {
            None if self.hosting.is_on => {
                let is_guest = |id| self.hosting.records_for(id, self.identity.node_id(), &self.membership);
                let mut relay = Relay::new(&mut host, &is_guest, header.origin_node, &bytes);
                let applied = self.keyspace.apply(entry.index, entry.term, &bytes, &mut relay);
                recordings = Some(relay.recordings);
                applied
            }
            None => self.keyspace.apply(entry.index, entry.term, &bytes, &mut host),
            Some(loan) => loan.redeem(&mut self.keyspace, &mut host, &mut self.desk),
        };
        host.finish(&self.keyspace);
        // What the entry tells, and what has waited for it, is not for those who may not hear it behind the entry.
        if !is_planted(Bug::MessageBeforeRights) {
            follow_users(&self.options, &self.keyspace, &mut self.users_seen);
        }
        let news = self.desk.after(&mut self.keyspace, &host.authors);
        if self.hosting.is_on {
            self.hosting.applied(&self.keyspace, recordings.unwrap_or_default(), &news);
        }
        on_lap(Lap::Applied);
        self.keyspace.take_script_lines().iter().for_each(script_log::report);
        if let (Some(tracer), Some(begun), Some(clients)) = (&self.options.tracer, begun, host.traces.take())
            && tracer.wants(&header, &clients)
        {
            (tracer.tell)(Passage {
                shard: self.identity.shard().0,
                origin: (header.origin_node, header.origin_start, header.origin_epoch, header.origin_seq),
                entry: (entry.index, entry.term),
                came: host.batch.as_ref().map(Batch::times),
                applied: (begun, Instant::now()),
                clients,
            });
        }
        host.count(&mut self.stats, &mut self.took.0);
        let (pause, aside) = (Duration::from_millis(host.pause_ms), host.aside);
        match applied.outcome {
            Outcome::Applied | Outcome::Damaged => {}
            Outcome::WrongTerm | Outcome::OutOfSequence => self.outbox.passed_over(&header),
            Outcome::Unsupported => unreachable!("its header was read"),
        }
        Ok(Sequel { pause, aside })
    }

    /// What follows [`Self::apply`]. What is left of the pause that the entry asks for.
    pub(super) fn conclude(&mut self, Sequel { pause, aside }: Sequel) -> io::Result<Duration> {
        if !aside.is_empty() || !self.aside.is_empty() {
            self.go_on_with(aside);
        }
        self.follow_directory()?;
        Ok(clock::stand_still(pause))
    }

    /// What did not run waits for a release, or is handed on. What has waited and may run now is sent again.
    fn go_on_with(&mut self, new: Vec<Run>) {
        for run in new {
            if run.strays { self.hand_on(run) } else { self.aside.put(run) }
        }
        for run in self.aside.take_released(&self.keyspace) {
            // Sent again, it would have another timeout.
            if run.since.elapsed() > self.write_timeout { self.fail_run(run) } else { self.outbox.again(run) }
        }
    }

    /// Hands on what has strayed.
    pub(super) fn hand_on(&self, mut run: Run) {
        let Again::Write(payload, locals) = run.items.remove(0) else { unreachable!("a write has strayed") };
        (self.options.on_strayed)(Strayed { client: run.client.clone(), payload, locals, rest: run });
    }

    /// Tells whoever follows the directory, or the users, that they have changed.
    /// Errors: this node's folder is a copy.
    pub(super) fn follow_directory(&mut self) -> io::Result<()> {
        follow_users(&self.options, &self.keyspace, &mut self.users_seen);
        let both = (self.keyspace.directory_changes(), self.keyspace.users_changes());
        if self.told_seen.replace(both) != Some(both) {
            if self.shard == 0 {
                self.told.follow(&self.keyspace)
            } else {
                self.hosting.follow(&self.keyspace)
            }
        }
        let now = Some(self.keyspace.directory_changes());
        if now != self.directory_seen {
            self.directory_seen = now;
            self.follow_division();
            (self.options.on_directory)(self.keyspace.directory());
            for (id, (start, nonce)) in starts::in_directory(self.keyspace.directory()) {
                self.identity.set_known_start(id, start, nonce).map_err(io::Error::other)?;
            }
        }
        Ok(())
    }

    fn apply_blank(&mut self, index: u64, term: u64) -> Sequel {
        self.growth.add(index, 0);
        // The entry that founds a cluster has index 0, which is also the index of a state before any entry.
        if index > 0 {
            self.keyspace.apply_blank(index, term);
            self.desk.deliver(index);
        }
        Sequel { pause: Duration::ZERO, aside: Vec::new() }
    }
}
