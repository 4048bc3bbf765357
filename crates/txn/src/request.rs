//! A cross-shard request: its commands, their execution in the workspace, and the delivery of their replies.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, timeout};
use quorate_inject::inject;
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::batch::{BatchBuilder, Header, elements};
use quorate_keyspace::command::resolve;
use quorate_keyspace::{
    AllKeys, COPIED_KEY_BYTES, CommandError, Element, Host, Keyspace, REFUSABLE_BYTES, Reply, RunResult,
    Workspace,
};
use quorate_replica::{Client, Failure, LocalStep, Replica, report_script_line};
use tokio::sync::Notify;

use crate::gateway::Gateway;
use crate::remote_read::{RemoteReads, answers_calls};
use crate::two_phase_commit::TxnError;

/// Commands or a transaction, encoded as elements of a log entry, and the client that waits for them.
pub(crate) struct Request {
    pub(crate) node: Rc<Gateway>,
    pub(crate) client: Rc<dyn Client>,
    payload: Vec<u8>,
    locals: RefCell<Vec<LocalStep>>,
    /// From this instant the request has one `write-timeout` for all steps before its commit.
    since: Cell<Instant>,
    /// See [`Self::copy_bytes_max`].
    copy_bytes_max: OnceCell<u64>,
    /// The request is a job that has exceeded a limit. Its next attempt only records this failure.
    pub(crate) job_failure: OnceCell<CommandError>,
}

/// Key names. A lock covers its name in all databases.
pub(crate) type Keys = BTreeSet<Rc<[u8]>>;

/// The input of one execution in the workspace.
pub(crate) struct RunInput {
    pub(crate) keys: Keys,
    pub(crate) all: Option<AllKeys>,
    /// The shard whose settings, users and scripts apply.
    pub(crate) base: usize,
    pub(crate) time_ms: u64,
    /// The same in all runs of an attempt, so that they make the same calls to other nodes.
    pub(crate) seed: u64,
    pub(crate) remote_reads: RemoteReads,
}

/// Replies that are buffered until the transaction commits.
#[derive(Default)]
pub(crate) struct Replies {
    bytes: Vec<u8>,
    /// The end offset of each reply.
    ends: Vec<usize>,
}

impl Replies {
    /// Whether copying them takes too long for the event loop (R20).
    fn is_large(&self) -> bool {
        self.bytes.len() > REFUSABLE_BYTES
    }
}

impl Request {
    pub(crate) fn new(
        node: Rc<Gateway>,
        client: Rc<dyn Client>,
        payload: Vec<u8>,
        locals: Vec<LocalStep>,
    ) -> Rc<Self> {
        Rc::new(Self {
            node,
            client,
            payload,
            locals: RefCell::new(locals),
            since: Cell::new(Instant::now()),
            copy_bytes_max: OnceCell::new(),
            job_failure: OnceCell::new(),
        })
    }

    /// Sets the start of the timeout, after the request has waited in a shard or has been blocked on a key.
    pub(crate) fn start_timeout_at(&self, since: Instant) {
        self.since.set(since);
    }

    /// The rest of the timeout.
    pub(crate) fn time_left(&self) -> Duration {
        self.node.config.write_timeout().saturating_sub(self.since.get().elapsed())
    }

    /// Runs a step that waits for shards and changes no data, within the timeout.
    ///
    /// The step gets a grace period of 20 % of `write-timeout`, by default enough for a failover. The time
    /// may have been spent in scripts or in the lock queue, and a step that is making progress should not be
    /// cut short.
    pub(crate) async fn with_timeout<T>(&self, step: impl Future<Output = T>) -> Result<T, CommandError> {
        inject!(TimeoutForEachStep => return Ok(step.await));

        let mut step = pin!(step);
        if let Ok(done) = timeout(self.time_left(), &mut step).await {
            return Ok(done);
        }
        timeout(self.node.config.write_timeout() / 5, step).await.map_err(|_| Failure::NoQuorum.error())
    }

    pub(crate) fn elements(&self) -> impl Iterator<Item = Element<'_>> {
        elements(&self.payload)
    }

    /// The element of the request, if it has exactly one.
    pub(crate) fn only_element(&self) -> Option<Element<'_>> {
        let mut elements = self.elements();
        let first = elements.next()?;
        elements.next().is_none().then_some(first)
    }

    /// Whether the request executes the command of a job that a shard has deferred.
    pub(crate) fn runs_job(&self) -> bool {
        self.job_failure.get().is_none()
            && matches!(self.only_element(), Some(Element::Command { args, .. }) if args[0] == b"\0call")
    }

    /// The memory for listings, and for copies of keys that the request does not name. It is measured once,
    /// because they lower the free memory themselves.
    pub(crate) fn copy_bytes_max(&self) -> u64 {
        let measure = || self.node.shards.opened()[0].with_keyspace(Keyspace::host_allowance);
        *self.copy_bytes_max.get_or_init(measure)
    }

    /// Whether a copy of all keys may fit, by the sizes of the shards. The workspace checks the exact charge.
    pub(crate) fn may_copy_all_keys(&self) -> bool {
        self.all_keys_bytes_min() <= self.copy_bytes_max()
    }

    /// Whether a copy of all keys fits even if its clones share no memory.
    pub(crate) fn has_room_for_all_keys(&self) -> bool {
        let cloned = self.node.shards.sum(|shard| 2 * shard.shard_size().bytes);
        self.all_keys_bytes_min() + cloned <= self.copy_bytes_max()
    }

    fn all_keys_bytes_min(&self) -> u64 {
        let of_shard = |shard: &Replica| {
            let size = shard.shard_size();
            // The keys of another node arrive as a snapshot, from which a keyspace is built.
            let fetched = if shard.is_non_hosting() { 2 * size.bytes } else { 0 };
            size.keys * COPIED_KEY_BYTES + fetched
        };
        self.node.shards.sum(of_shard)
    }

    /// The keys that the request names or watches.
    pub(crate) fn keys(&self) -> Keys {
        let mut keys = Vec::new();
        for element in self.elements() {
            keys.extend(element.keys().chain(element.watched()).map(Rc::from));
        }
        keys.into_iter().collect()
    }

    /// Runs `f` on the executor, where long work does not delay Raft heartbeats (R20).
    pub(crate) async fn on_executor<T: 'static>(self: &Rc<Self>, f: impl FnOnce(&Self) -> T + 'static) -> T {
        let this = self.clone();
        self.node.replica.with_keyspace_on_executor(move |_| f(&this)).await
    }

    /// Executes the request in the node's workspace, on the current contents of the shards. Returns its
    /// replies and its writes, and changes no shard.
    pub(crate) fn run(&self, input: &mut RunInput) -> (Replies, RunResult) {
        let node = &self.node;
        let mut workspace = node.txn_state.workspace.borrow_mut();

        let listeners = self.subscriber_counts();
        let elements = self.elements_to_run(&listeners);
        let internal = usize::from(!listeners.is_empty());
        let mut collector = ReplyCollector { request: self, internal, replies: Replies::default() };

        workspace.begin(node.shards.slot_map(), &elements);
        self.report_expired_keys(input);
        // The workspace borrows the large keys for this run, and records in them what it lacks.
        workspace.swap_remote_keys(&mut input.remote_reads.large);
        let touched = self.load_keys(&mut workspace, input);

        let header = self.header(input, &touched);
        node.restart_timer();
        let mut ran =
            input.remote_reads.with(node, input.base, |base| workspace.run(base, &header, &mut collector));
        self.add_script_steps(&mut workspace, input, &elements, touched, &mut ran);
        self.report_run(&mut workspace, &ran);

        workspace.swap_remote_keys(&mut input.remote_reads.large);
        workspace.clear();
        (collector.replies, ran)
    }

    /// Runs the request only to find the keys that `input` lacks. All shards must be hosted.
    pub(crate) fn discover_keys(&self, input: &mut RunInput) -> Vec<Vec<u8>> {
        let node = &self.node;
        let mut workspace = node.txn_state.workspace.borrow_mut();
        let listeners = self.subscriber_counts();
        let elements = self.elements_to_run(&listeners);

        workspace.begin(node.shards.slot_map(), &elements);
        // There are no large keys, but the workspace needs the listings.
        workspace.swap_remote_keys(&mut input.remote_reads.large);
        let touched = self.load_keys(&mut workspace, input);

        let header = self.header(input, &touched);
        let found = Replica::with_keyspaces(node.shards.all(), |logs| workspace.discover(logs, &header));

        workspace.swap_remote_keys(&mut input.remote_reads.large);
        workspace.clear();
        found
    }

    /// The elements of every run. The seed of an element depends on its position.
    fn elements_to_run<'a>(&'a self, listeners: &'a [[Vec<u8>; 3]]) -> Vec<Element<'a>> {
        // PUBLISH replies with the number of subscribers, which an internal command gives the workspace.
        let set_listeners = (!listeners.is_empty()).then(|| {
            let words = listeners.iter().flatten().map(Vec::as_slice);
            let args = std::iter::once(&b"\0listeners"[..]).chain(words).collect();
            Element::Command { user: NODE_USER, follows: false, db: 0, args }
        });
        set_listeners.into_iter().chain(self.elements()).collect()
    }

    /// Loads the keys of `input` into the workspace. Returns the shards of the named keys, and the base.
    fn load_keys(&self, workspace: &mut Workspace, input: &RunInput) -> BTreeSet<usize> {
        let node = &self.node;
        let shards = node.shards.all();
        match self.job_failure.get() {
            Some(error) => workspace.fail_job(error.clone()),
            None => workspace.limit_copies(input.remote_reads.room(self)),
        }

        let mut touched = BTreeSet::from([input.base]);
        for key in &input.keys {
            let shard = node.shards.of(key);
            touched.insert(shard);
            input.remote_reads.with(node, shard, |k| workspace.load(k, key));
        }

        if input.all.is_some() {
            workspace.mark_all_locked();
        }
        if shards.iter().all(answers_calls) {
            workspace.offer_listings();
        }
        if input.all == Some(AllKeys::Loaded) {
            for shard in 0..shards.len() {
                input.remote_reads.with(node, shard, |k| workspace.load_all(shard, k));
            }
        }
        touched
    }

    /// The header that a leader would give the request. No participant may refuse committed writes, so the
    /// run must know whether any of the `touched` shards is short of memory (R28).
    fn header(&self, input: &RunInput, touched: &BTreeSet<usize>) -> Header {
        let shards = self.node.shards.all();
        let hosted_base = if shards[input.base].is_non_hosting() { 0 } else { input.base };
        Header {
            time_ms: input.time_ms,
            seed: input.seed,
            memory_short: touched.iter().any(|shard| shards[*shard].memory_is_short()),
            memory: shards[0].memory_stamp(),
            few_replicas: shards[hosted_base].with_keyspace(Keyspace::lacks_replicas),
            ..Header::default()
        }
    }

    /// Adds the writes that give the `touched` shards the scripts of the request that they lack.
    fn add_script_steps(
        &self,
        workspace: &mut Workspace,
        input: &RunInput,
        elements: &[Element<'_>],
        touched: BTreeSet<usize>,
        ran: &mut RunResult,
    ) {
        let shards = self.node.shards.all();
        // A shard that this node does not host seems to lack every script. It gets one only if it could have
        // run it alone.
        let shards_of_keys: BTreeSet<_> = input.keys.iter().map(|key| self.node.shards.of(key)).collect();
        let is_one_shard = shards_of_keys.len() == 1;
        let gets_scripts =
            |shard: &usize| *shard != input.base && (is_one_shard || !shards[*shard].is_non_hosting());

        for shard in touched.into_iter().filter(gets_scripts) {
            let steps = shards[shard].with_keyspace(|k| workspace.scripts_for(elements, k));
            if !steps.is_empty() {
                ran.steps.entry(shard).or_default().extend(steps);
            }
        }
    }

    /// Passes on the log lines of scripts. Jobs and key accesses are reported only for a complete run,
    /// because any other is repeated.
    fn report_run(&self, workspace: &mut Workspace, ran: &RunResult) {
        workspace.take_script_lines().iter().for_each(report_script_line);
        if ran.is_complete()
            && let Some(host) = self.node.host()
        {
            host.report_jobs(workspace.take_reports());
        }

        let accessed = workspace.take_accessed();
        if ran.is_complete() && self.client.touches() {
            self.record_accesses(accessed);
        }
    }

    /// Tells the shards which of their keys the workspace has read, so that eviction spares those.
    fn record_accesses(&self, keys: BTreeSet<(usize, Vec<u8>)>) {
        let mut by_shard = BTreeMap::<usize, Vec<_>>::new();
        for (db, key) in keys {
            by_shard.entry(self.node.shards.of(&key)).or_default().push((db, key));
        }
        for (shard, keys) in by_shard {
            self.node.shards.opened()[shard].record_accesses(keys);
        }
    }

    /// Calls `run` on the executor until the request needs nothing more of its large values in other
    /// `shards`.
    pub(crate) async fn run_to_end(
        self: &Rc<Self>,
        mut input: RunInput,
        shards: BTreeSet<usize>,
        run: fn(&Self, &mut RunInput) -> (Replies, RunResult),
    ) -> Result<(Replies, RunResult, RunInput), TxnError> {
        loop {
            let shards = shards.clone();
            let once = move |request: &Self| {
                input.remote_reads.check(&request.node, shards)?;
                let (replies, ran) = run(request, &mut input);
                Ok((replies, ran, input))
            };
            let (replies, ran, used_input) = self.on_executor(once).await?;
            if !ran.needs_remote {
                return Ok((replies, ran, used_input));
            }
            input = used_input;

            // Pushes that were held back behind a discarded reply must precede the next reply (R42).
            self.client.postpone();
            input.remote_reads.complete_run(self).await?;
        }
    }

    /// Sends the invalidations of expired keys. A shard deletes such a key only after the lock is released,
    /// which is after the reply.
    fn report_expired_keys(&self, input: &RunInput) {
        let Some(host) = self.node.host().filter(|host| host.tracks_keys()) else { return };
        for key in &input.keys {
            let has_expired =
                |k: &Keyspace| (0..k.databases()).any(|db| k.has_expired_data(db, key, input.time_ms));
            let reads = &input.remote_reads;
            if reads.large.has_expired_data(key)
                || reads.with(&self.node, self.node.shards.of(key), has_expired)
            {
                host.report_expiry(self.client.id(), key);
            }
        }
    }

    /// Whether the request may publish to a subscriber, or a PUBLISH is queued behind it.
    pub(crate) fn has_messages(&self) -> bool {
        self.client.has_queued_messages() || !self.subscriber_counts().is_empty()
    }

    /// The subscriber counts of the channels that the request may publish to.
    fn subscriber_counts(&self) -> Vec<[Vec<u8>; 3]> {
        let node = &self.node;
        let Some(host) = node.host().filter(|host| host.has_subscribers()) else { return Vec::new() };
        let may_publish = |args: &&[&[u8]]| {
            resolve(args).is_ok_and(|command| node.replica.with_keyspace(|k| k.may_publish(command, args)))
        };

        let elements: Vec<_> = self.elements().collect();
        let mut lines = elements.iter().flat_map(Element::lines).filter(may_publish).peekable();
        match lines.peek() {
            Some(_) => host.subscribers(&mut lines.flat_map(|args| args[1..].iter().copied())),
            None => Vec::new(),
        }
    }

    /// The database of a blocked command, and the request that retries it as `line`.
    pub(crate) fn blocked_request(&self, line: &[Vec<u8>]) -> (usize, Rc<Self>) {
        let Some(Element::Command { user, db, .. }) = self.elements().next() else {
            unreachable!("transactions do not block")
        };
        let mut batch = BatchBuilder::new();
        batch.command_by(user, db, &line.iter().map(Vec::as_slice).collect::<Vec<_>>());
        (db, Self::new(self.node.clone(), self.client.clone(), batch.finish_alone(), Vec::new()))
    }

    /// Executes the commands one after the other, each in the shard of its first key.
    pub(crate) async fn execute_individually(self: &Rc<Self>) {
        for element in self.elements() {
            let Element::Command { db, args, .. } = &element else {
                unreachable!("a transaction is never batched with other commands")
            };
            let shard = element.keys().next().map_or(0, |key| self.node.shards.of(key));
            let step = Rc::new(SingleReply {
                client: self.client.clone(),
                reply: RefCell::default(),
                done: Notify::new(),
            });

            // The next command may go to another shard, so it waits for this reply (R40).
            self.node.shards.opened()[shard].write(&(step.clone() as Rc<dyn Client>), *db, args);
            step.done.notified().await;
            self.on_executor(move |request| request.reply(&mut |reply| reply.raw(&step.reply.borrow())))
                .await;
        }
    }

    /// Sends the client its next reply.
    pub(crate) fn reply(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.client.write_reply(self.node.replica.with_keyspace(Keyspace::index), run);
    }

    /// Sends the client all buffered replies.
    pub(crate) fn deliver(&self, replies: &Replies) {
        let mut from = 0;
        for end in &replies.ends {
            self.reply(&mut |reply| reply.raw(&replies.bytes[from..*end]));
            from = *end;
        }
    }

    /// Sends the client all buffered replies, on the executor if they are large.
    pub(crate) async fn deliver_any_size(self: &Rc<Self>, replies: Replies) {
        if replies.is_large() {
            self.on_executor(move |request| request.deliver(&replies)).await;
        } else {
            self.deliver(&replies);
        }
    }

    /// Replies to every command with `error`.
    pub(crate) fn fail(&self, error: &CommandError) {
        for _ in self.elements() {
            self.reply(&mut |reply| reply.error(error));
        }
    }
}

/// Captures the reply to one command of a pipeline that is executed command by command.
struct SingleReply {
    client: Rc<dyn Client>,
    reply: RefCell<Vec<u8>>,
    done: Notify,
}

impl Client for SingleReply {
    fn user(&self) -> u64 {
        self.client.user()
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.write_deferred(&mut self.reply.borrow_mut(), run);
    }

    fn write_deferred(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.client.write_deferred(out, run);
    }

    fn done(&self, _index: u64) {
        self.done.notify_one();
    }

    fn postpone(&self) {}
}

/// Collects the replies of an execution in the workspace.
struct ReplyCollector<'a> {
    request: &'a Request,
    /// The number of leading elements that are internal, and whose replies are discarded.
    internal: usize,
    replies: Replies,
}

impl Host for ReplyCollector<'_> {
    fn before(&mut self, n: usize, _: &Keyspace) {
        if n > self.internal {
            self.replies.ends.push(self.replies.bytes.len());
        }
    }

    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        if n < self.internal {
            run(&mut Reply::discard());
        } else {
            self.request.client.write_deferred(&mut self.replies.bytes, run);
        }
    }

    fn local(&mut self, _n: usize, number: u64) {
        if let Some(local) = self.request.locals.borrow_mut().get_mut(number as usize) {
            self.request.client.write_deferred(&mut self.replies.bytes, local);
        }
    }
}
