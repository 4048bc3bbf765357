//! Pipelines over several logs that take no exclusive locks. Each log gets its own commands, and the replies
//! are put back in order.
//!
//! If order matters only within each slot, all logs get their commands at once. Otherwise the logs prepare
//! them under shared locks, or the pipeline is split into *runs* of consecutive commands for one log. Each
//! run starts when the one before it is acknowledged (R130), and a failed run ends the pipeline (R131).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::{BatchBuilder, HEADER_LEN};
use quorate_keyspace::{REFUSABLE_BYTES, Reply, ReplyKind, ReplyMemory, Reservation};
use quorate_replica::{Args, Client, CommandBuffer, Failure, ReplyFormat, TraceParent};
use quorate_txn::{PipelinePart, execute_pipeline};
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::reads::submit_read;
use crate::connection::Connection;
use crate::connection::replies::is_cluster_failure;
use crate::node::Node;

/// The log and the kind of a single-shard command.
#[derive(Clone, Copy)]
pub(super) struct Route {
    pub(super) shard: usize,
    pub(super) is_write: bool,
}

/// The reply buffer that all sub-batches of a pipeline share.
struct Replies {
    connection: Rc<Connection>,
    bytes: RefCell<Vec<u8>>,
    /// The range of each command's reply in `bytes`.
    ranges: RefCell<Vec<Range<usize>>>,
    /// The offset of the reply that is being written.
    begin: Cell<usize>,
    /// The number of submitted commands without a reply.
    missing: Cell<usize>,
    /// Notified when the last of them has arrived, and the applied index at that time.
    complete: (Notify, Cell<u64>),
}

/// The sub-batch for one shard.
struct SubBatch {
    replies: Rc<Replies>,
    /// The pipeline positions of the commands that have no reply yet.
    numbers: RefCell<VecDeque<usize>>,
}

/// The commands of a pipeline, each with its route.
pub(super) struct SplitPipeline {
    node: Rc<Node>,
    lines: CommandBuffer,
    routes: Vec<Route>,
    replies: Rc<Replies>,
}

/// The runs of consecutive commands for one log.
pub(super) fn runs(routes: &[Route]) -> impl Iterator<Item = &[Route]> {
    routes.chunk_by(|a, b| a.shard == b.shard)
}

impl SplitPipeline {
    pub(super) fn new(
        node: &Rc<Node>,
        connection: &Rc<Connection>,
        lines: CommandBuffer,
        routes: Vec<Route>,
    ) -> Self {
        let replies = Rc::new(Replies {
            connection: connection.clone(),
            bytes: RefCell::new(Vec::with_capacity(routes.len() * 32)),
            ranges: RefCell::new(vec![0..0; routes.len()]),
            begin: Cell::new(0),
            missing: Cell::new(0),
            complete: Default::default(),
        });
        Self { node: node.clone(), lines, routes, replies }
    }

    /// The positions of the commands of each log.
    fn by_log(&self) -> BTreeMap<usize, Vec<usize>> {
        let mut by_log = BTreeMap::<_, Vec<_>>::new();
        self.routes
            .iter()
            .enumerate()
            .for_each(|(number, route)| by_log.entry(route.shard).or_default().push(number));
        by_log
    }

    /// Sends each log all its commands at once, and replies to `client`.
    pub(super) fn submit_by_slot(self, client: Rc<dyn Client>) {
        let lines = Vec::from_iter(self.lines.iter());
        self.by_log().into_values().for_each(|numbers| self.submit(&lines, numbers));
        drop(lines);
        spawn_local(async move {
            self.replies.complete.0.notified().await;
            self.deliver(client, self.routes.len()).await;
        });
    }

    /// Executes the pipeline under shared locks or, if they are refused, run by run. Replies to `client`.
    pub(super) fn submit_with_shared_locks(self, client: Rc<dyn Client>) {
        let (lines, user) = (Vec::from_iter(self.lines.iter()), self.replies.connection.user());
        let part = |(log, numbers): (usize, Vec<usize>)| {
            let mut commands = BatchBuilder::with_buffer(Vec::with_capacity(self.lines.bytes() + HEADER_LEN));
            numbers
                .iter()
                .map(|n| &lines[*n])
                .for_each(|(db, args)| _ = commands.command_by(user, *db, args));
            PipelinePart { log, commands, count: numbers.len(), client: self.sub_batch(numbers) }
        };
        let parts = self.by_log().into_iter().map(part).collect();
        drop(lines);
        spawn_local(async move {
            if execute_pipeline(&self.node.gateway, parts).await {
                return self.deliver(client, self.routes.len()).await;
            }
            self.replies.missing.set(0);
            self.submit_in_order(client);
        });
    }

    /// Executes one run after the other, and replies to `client`.
    pub(super) fn submit_in_order(self, client: Rc<dyn Client>) {
        spawn_local(async move {
            let (lines, mut done) = (Vec::from_iter(self.lines.iter()), 0);
            for run in runs(&self.routes) {
                let numbers = done..done + run.len();
                done = numbers.end;
                self.submit(&lines, numbers.clone().collect());
                if done < lines.len() && is_injected(Bug::PipelineRunsOverlap) {
                    continue;
                }
                self.replies.complete.0.notified().await;
                if self.has_failed(numbers) && !is_injected(Bug::PipelineOutlivesFailure) {
                    break;
                }
            }
            self.deliver(client, done).await;
        });
    }

    /// A client that collects the replies to the commands at these positions.
    fn sub_batch(&self, numbers: Vec<usize>) -> Rc<dyn Client> {
        self.replies.missing.set(self.replies.missing.get() + numbers.len());
        Rc::new(SubBatch { replies: self.replies.clone(), numbers: RefCell::new(numbers.into()) })
    }

    /// Submits the commands at these positions, which are all for one log.
    fn submit(&self, lines: &[(usize, Args<'_>)], numbers: Vec<usize>) {
        let replica = &self.node.shards.opened()[self.routes[numbers[0]].shard];
        let writes = numbers.iter().any(|n| self.routes[*n].is_write) || replica.reads_through_log();
        let sub_batch = self.sub_batch(numbers.clone());
        replica.in_one_entry(|| {
            for (db, args) in numbers.iter().map(|n| &lines[*n]) {
                if writes {
                    replica.write(&sub_batch, *db, args)
                } else {
                    submit_read(replica, &sub_batch, *db, args)
                }
            }
        });
    }

    /// Whether the cluster has failed to execute one of these commands, or cannot tell.
    fn has_failed(&self, numbers: Range<usize>) -> bool {
        let (bytes, ranges) = (self.replies.bytes.borrow(), self.replies.ranges.borrow());
        ranges[numbers].iter().any(|range| is_cluster_failure(&bytes[range.clone()]))
    }

    /// Passes on the replies to the first `done` commands, and fails the others.
    async fn deliver(&self, client: Rc<dyn Client>, done: usize) {
        let (bytes, index) = (self.replies.bytes.take(), self.replies.complete.1.get());
        let (ranges, is_large) = (self.replies.ranges.take(), bytes.len() > REFUSABLE_BYTES);
        let copy = move || {
            for (number, range) in ranges.into_iter().enumerate() {
                client.write_reply(index, &mut |reply| match number < done {
                    true => reply.raw(&bytes[range.clone()]),
                    false => reply.error(&Failure::NoQuorum.error()),
                });
            }
        };
        if is_large { self.node.replica.with_keyspace_on_executor(|_| copy()).await } else { copy() }
    }
}

impl Client for SubBatch {
    fn id(&self) -> u64 {
        self.replies.connection.id
    }

    fn user(&self) -> u64 {
        self.replies.connection.user()
    }

    fn has_queued_messages(&self) -> bool {
        self.replies.connection.has_queued_messages()
    }

    fn touches(&self) -> bool {
        self.replies.connection.touches()
    }

    fn reply_format(&self) -> Option<ReplyFormat> {
        self.replies.connection.reply_format()
    }

    fn trace(&self) -> Option<TraceParent> {
        self.replies.connection.trace()
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.write_deferred(&mut self.replies.bytes.borrow_mut(), run);
    }

    fn write_deferred(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.replies.connection.write_deferred(out, run);
    }

    fn accept_reply(&self) -> Option<usize> {
        let (mut bytes, begin) = (self.replies.bytes.borrow_mut(), self.replies.begin.get());
        let length = bytes.len() - begin;
        let has_room = length <= REFUSABLE_BYTES
            || self.replies.connection.reserve(bytes.len(), ReplyKind::Read) == Reservation::Granted;
        if !has_room {
            *bytes = bytes[..begin].to_vec();
        }
        has_room.then_some(length)
    }

    fn done(&self, index: u64) {
        let (all, number) = (
            &self.replies,
            self.numbers.borrow_mut().pop_front().expect("each reply belongs to a submitted command"),
        );
        let end = all.bytes.borrow().len();
        all.ranges.borrow_mut()[number] = all.begin.replace(end)..end;
        if all.missing.replace(all.missing.get() - 1) == 1 {
            all.complete.1.set(index);
            all.complete.0.notify_one();
        }
    }

    fn discard_reply(&self) {
        self.replies.bytes.borrow_mut().truncate(self.replies.begin.get());
    }

    fn postpone(&self) {}
}
