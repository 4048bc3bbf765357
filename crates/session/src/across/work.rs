//! What is to be carried out: elements as the log would carry them, and who waits for them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, timeout};
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::batch::{BatchBuilder, Header, elements};
use quorate_keyspace::command::resolve;
use quorate_keyspace::{All, CommandError, Element, Host, Keyspace, Ran, Reply};
use quorate_planted::{Bug, is_planted};
use quorate_replica::{Client, Failure, Local, report_script_line};
use tokio::sync::Notify;

use super::excerpts::Excerpts;
use crate::node::Node;

/// See the module.
pub(super) struct Work {
    pub(super) node: Rc<Node>,
    pub(super) client: Rc<dyn Client>,
    payload: Vec<u8>,
    locals: RefCell<Vec<Local>>,
    /// From here on it has one `write-timeout` for all that comes before its verdict.
    since: Cell<Instant>,
}

/// Keys by name: they are held in all databases.
pub(super) type Keys = BTreeSet<Rc<[u8]>>;

/// What a run on the bench begins with.
pub(super) struct Given {
    pub(super) keys: Keys,
    pub(super) all: Option<All>,
    /// The shard whose settings, users and scripts count.
    pub(super) base: usize,
    pub(super) time_ms: u64,
    pub(super) excerpts: Excerpts,
}

/// Replies that are not certain yet.
#[derive(Default)]
pub(super) struct Replies {
    bytes: Vec<u8>,
    /// Where each ends.
    ends: Vec<usize>,
}

impl Work {
    pub(super) fn new(
        node: Rc<Node>,
        client: Rc<dyn Client>,
        payload: Vec<u8>,
        locals: Vec<Local>,
    ) -> Rc<Self> {
        Rc::new(Self {
            node,
            client,
            payload,
            locals: RefCell::new(locals),
            since: Cell::new(Instant::now()),
        })
    }

    /// Its time has begun then: it has waited elsewhere, or a wait for a key is over.
    pub(super) fn count_from(&self, since: Instant) {
        self.since.set(since);
    }

    /// How long it may still wait.
    pub(super) fn time_left(&self) -> Duration {
        self.node.config.write_timeout().saturating_sub(self.since.get().elapsed())
    }

    /// Waits for shards, in a step that changes nothing. When the time is up they get a fifth more, by default enough for a failover:
    /// it may have been spent on scripts or in a line, and what is going well is not cut short.
    pub(super) async fn in_time<T>(&self, step: impl Future<Output = T>) -> Result<T, CommandError> {
        if is_planted(Bug::TimeoutForEachStep) {
            return Ok(step.await);
        }
        let mut step = pin!(step);
        if let Ok(done) = timeout(self.time_left(), &mut step).await {
            return Ok(done);
        }
        timeout(self.node.config.write_timeout() / 5, step).await.map_err(|_| Failure::NoQuorum.error())
    }

    pub(super) fn elements(&self) -> impl Iterator<Item = Element<'_>> {
        elements(&self.payload)
    }

    /// The keys that it names or watches.
    pub(super) fn keys(&self) -> Keys {
        let mut keys = Vec::new();
        self.elements()
            .for_each(|element| keys.extend(element.keys().chain(element.watched()).map(Rc::from)));
        keys.into_iter().collect()
    }

    /// Has `f` carried out where it may take long (R20).
    pub(super) async fn on_stage<T: 'static>(self: &Rc<Self>, f: impl FnOnce(&Self) -> T + 'static) -> T {
        let this = self.clone();
        self.node.replica.look(move |_| f(&this)).await
    }

    /// Runs it on the node's bench, with what the shards hold now. Its replies, and what it would do.
    pub(super) fn run(&self, given: &Given) -> (Replies, Ran) {
        let (node, shards) = (&self.node, self.node.shards.all());
        let mut bench = node.across.bench.borrow_mut();
        let listeners = self.listeners();
        let first = (!listeners.is_empty()).then(|| {
            let words = listeners.iter().flatten().map(Vec::as_slice);
            let args = std::iter::once(&b"\0listeners"[..]).chain(words).collect();
            Element::Command { user: NODE_USER, follows: false, db: 0, args }
        });
        let mut draft = Draft { work: self, first: first.iter().len(), replies: Replies::default() };
        let elements: Vec<_> = first.into_iter().chain(self.elements()).collect();
        bench.begin(node.shards.division(), &elements);
        let mut touched = BTreeSet::from([given.base]);
        let is_tracked = node.channels.interest().get().keys;
        for key in &given.keys {
            let shard = node.shards.of(key);
            touched.insert(shard);
            given.excerpts.with(node, shard, |k| {
                bench.load(k, key);
                // The shard removes it only when it has let go, behind the reply.
                if is_tracked && (0..k.databases()).any(|db| k.is_overdue(db, key, given.time_ms)) {
                    node.tracking.tell_of_expiry(self.client.id(), key);
                }
            });
        }
        if given.all.is_some() {
            bench.hold_all();
        }
        for number in (0..shards.len()).filter(|_| given.all == Some(All::Loaded)) {
            given.excerpts.with(node, number, |k| bench.load_all(number, k));
        }
        let header = Header {
            time_ms: given.time_ms,
            seed: node.random(),
            memory_short: touched.iter().any(|shard| shards[*shard].memory_is_short()),
            few_replicas: shards[if shards[given.base].is_guest() { 0 } else { given.base }]
                .with_keyspace(Keyspace::lacks_replicas),
            ..Header::default()
        };
        node.stats.restart();
        let mut ran = given.excerpts.with(node, given.base, |base| bench.run(base, &header, &mut draft));
        for shard in touched.into_iter().filter(|shard| *shard != given.base) {
            let steps = shards[shard].with_keyspace(|k| bench.scripts_for(&elements, k));
            if !steps.is_empty() {
                ran.steps.entry(shard).or_default().extend(steps);
            }
        }
        bench.take_script_lines().iter().for_each(report_script_line);
        if ran.is_whole() {
            crate::reports::report(node, bench.take_reports(), true);
        }
        bench.clear();
        (draft.replies, ran)
    }

    /// How many listen to the channels that it may publish on.
    fn listeners(&self) -> Vec<[Vec<u8>; 3]> {
        let node = &self.node;
        if !node.channels.are_there() {
            return Vec::new();
        }
        let may_publish = |args: &&[&[u8]]| {
            resolve(args).is_ok_and(|command| node.replica.with_keyspace(|k| k.may_publish(command, args)))
        };
        let elements: Vec<_> = self.elements().collect();
        let mut lines = elements.iter().flat_map(Element::lines).filter(may_publish).peekable();
        match lines.peek() {
            Some(_) => node.channels.for_log(lines.flat_map(|args| args[1..].iter().copied())),
            None => Vec::new(),
        }
    }

    /// The database of a command that waits, and what that is from now on.
    pub(super) fn waiting_as(&self, line: &[Vec<u8>]) -> (usize, Rc<Self>) {
        let Some(Element::Command { user, db, .. }) = self.elements().next() else {
            unreachable!("transactions do not wait")
        };
        let mut batch = BatchBuilder::new();
        batch.command_by(user, db, &line.iter().map(Vec::as_slice).collect::<Vec<_>>());
        (db, Self::new(self.node.clone(), self.client.clone(), batch.finish_alone(), Vec::new()))
    }

    /// Has its commands carried out one after the other, each where its keys are.
    pub(super) async fn one_by_one(&self) {
        for element in self.elements() {
            let Element::Command { db, args, .. } = &element else {
                unreachable!("a transaction stands alone")
            };
            let shard = element.keys().next().map_or(0, |key| self.node.shards.of(key));
            let step =
                Rc::new(Step { client: self.client.clone(), reply: RefCell::default(), done: Notify::new() });
            self.node.shards.opened()[shard].write(&(step.clone() as Rc<dyn Client>), *db, args);
            step.done.notified().await;
            self.answer(&mut |reply| reply.raw(&step.reply.borrow()));
        }
    }

    /// Gives the client its next reply.
    pub(super) fn answer(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.client.answer(self.node.replica.with_keyspace(Keyspace::index), run);
    }

    /// Gives it all of them.
    pub(super) fn deliver(&self, replies: &Replies) {
        let mut from = 0;
        for end in &replies.ends {
            self.answer(&mut |reply| reply.raw(&replies.bytes[from..*end]));
            from = *end;
        }
    }

    /// Gives it an error for each.
    pub(super) fn fail(&self, error: &CommandError) {
        self.elements().for_each(|_| self.answer(&mut |reply| reply.error(error)));
    }
}

/// Keeps the reply to one command of several.
struct Step {
    client: Rc<dyn Client>,
    reply: RefCell<Vec<u8>>,
    done: Notify,
}

impl Client for Step {
    fn user(&self) -> u64 {
        self.client.user()
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.draft(&mut self.reply.borrow_mut(), run);
    }

    fn draft(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.client.draft(out, run);
    }

    fn done(&self, _index: u64) {
        self.done.notify_one();
    }

    fn postpone(&self) {}
}

/// Keeps replies until they are certain.
struct Draft<'a> {
    work: &'a Work,
    /// So many elements are not the client's.
    first: usize,
    replies: Replies,
}

impl Host for Draft<'_> {
    fn before(&mut self, n: usize, _: &Keyspace) {
        if n > self.first {
            self.replies.ends.push(self.replies.bytes.len());
        }
    }

    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        match n < self.first {
            true => run(&mut Reply::discard()),
            false => self.work.client.draft(&mut self.replies.bytes, run),
        }
    }

    fn local(&mut self, _n: usize, number: u64) {
        if let Some(local) = self.work.locals.borrow_mut().get_mut(number as usize) {
            self.work.client.draft(&mut self.replies.bytes, local);
        }
    }
}
