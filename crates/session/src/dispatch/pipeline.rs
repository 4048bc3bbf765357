//! Pipelining with several shards.
//!
//! Commands that arrive together are gathered into a batch. If their keys are in several shards, the batch is
//! [split](super::pipeline_split), or runs as one cross-shard transaction if some command needs that. Both
//! preserve program order (R40).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::{Command, Handler, resolve};
use quorate_keyspace::{Keyspace, Reply, ShardSet, SlotMap, may_share_locks};
use quorate_replica::{Client, CommandBuffer};
use tokio::task::spawn_local;

use super::State;
use super::pipeline_split::{Route, SplitPipeline, runs};
use super::reads::submit_read;
use crate::connection::{Connection, Lane, ReplyMode};
use crate::node::Node;

/// The most commands, and bytes, in one batch.
const BATCH_MAX: usize = 512;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The Raft rounds of a cross-shard transaction, until its keys are free again.
const TRANSACTION_ROUNDS: usize = 3;

/// Writes a reply of the session itself. It gets the keyspace and the applied index of one shard.
pub(super) type LocalReply = Box<dyn FnMut(&Keyspace, u64, &mut Reply<'_>)>;

enum Item {
    Command,
    Local(LocalReply),
}

/// The gathered commands, with the local replies between them.
#[derive(Default)]
pub(super) struct Pipeline {
    items: Vec<Item>,
    lines: CommandBuffer,
    shard_set: ShardSet,
    /// The route of each single-shard command, according to the slot map at `epoch`.
    routes: Vec<Route>,
    epoch: u64,
    writes: bool,
    /// Some command cannot be prepared under a shared lock.
    needs_isolation: bool,
    /// More input has arrived after the current command.
    has_more_input: Cell<bool>,
}

impl State {
    /// Records whether more input has arrived after the command about to be dispatched.
    pub(crate) fn set_more_input(&self, more: bool) {
        self.pipeline.borrow().has_more_input.set(more);
    }

    pub(super) fn more_has_arrived(&self) -> bool {
        self.pipeline.borrow().has_more_input.get()
    }

    /// Whether the batch is full, and must be submitted before the next command.
    pub(crate) fn is_batch_full(&self) -> bool {
        let pipeline = self.pipeline.borrow();
        pipeline.items.len() >= BATCH_MAX || pipeline.lines.bytes() >= BATCH_BYTES_MAX
    }

    /// The number of gathered commands.
    pub(crate) fn gathered(&self) -> usize {
        self.pipeline.borrow().items.len()
    }

    /// Adds a command to the batch if it is part of a pipeline and can be batched. Returns whether it did.
    pub(super) fn try_gather(&self, command: &'static Command, args: &[&[u8]], spread: ShardSet) -> bool {
        let c = &self.connection;
        let mut pipeline = self.pipeline.borrow_mut();
        if pipeline.items.is_empty() && !pipeline.has_more_input.get() || c.modes.reply.get() != ReplyMode::On
        {
            return false;
        }
        // Tracking clients are not batched, because their invalidations must arrive between their replies.
        if command.may_block(args)
            || command.keys.is_empty() && !command.is_write()
            // A flush gets its own log entries, so that point-in-time recovery can find and undo it.
            || command.is_flush()
            || self.may_publish(command, args)
            || c.tracked.borrow().is_some()
        {
            return false;
        }
        if pipeline.items.is_empty() {
            pipeline.epoch = self.node.shards.slot_map().epoch();
        }
        let is_write =
            matches!(command.handler, Handler::Write(_)) && !self.is_read_only_script(command, args);
        if let ShardSet::One(shard) = spread {
            let is_write = is_write || !matches!(command.handler, Handler::Read(_) | Handler::Write(_));
            pipeline.routes.push(Route { shard, is_write });
        }
        pipeline.shard_set = pipeline.shard_set.union(spread);
        pipeline.writes |= is_write;
        pipeline.needs_isolation |= !may_share_locks(command, args);
        pipeline.lines.put(c.db.get(), args);
        pipeline.items.push(Item::Command);
        c.in_flight.add(1);
        true
    }

    pub(super) fn has_gathered_writes(&self) -> bool {
        self.pipeline.borrow().writes
    }

    /// Adds a local reply, to be written after those of the commands gathered so far.
    pub(super) fn gather_reply(&self, answer: LocalReply) {
        self.pipeline.borrow_mut().items.push(Item::Local(answer));
        self.connection.in_flight.add(1);
    }

    /// Whether the batch can be submitted now. Otherwise the commands in flight must finish first.
    pub(crate) fn may_submit_gathered(&self) -> bool {
        let (c, pipeline) = (&self.connection, self.pipeline.borrow());
        if c.in_flight.len() == pipeline.items.len() {
            return true;
        }
        let lane = if pipeline.writes { Lane::Writes } else { c.in_flight.lane.get() };
        pipeline.shard_set == ShardSet::One(c.in_flight.shard.get())
            && lane == c.in_flight.lane.get()
            && (lane == Lane::Reads || self.replica().continues_pipeline(c.id))
    }

    /// Submits the batch. Returns whether it must finish before anything else is dispatched.
    pub(crate) fn submit_gathered(&self) -> bool {
        let c = &self.connection;
        let has_more_input = self.pipeline.borrow().has_more_input.get();
        let pipeline = self
            .pipeline
            .replace(Pipeline { has_more_input: Cell::new(has_more_input), ..Pipeline::default() });
        c.in_flight.remove(pipeline.items.len());
        match pipeline.shard_set {
            ShardSet::Several => {
                self.submit_cross_shard(pipeline);
                true
            }
            ShardSet::One(shard) => {
                self.node.shards.opened()[shard].in_one_entry(|| self.submit_to_shard(pipeline, shard));
                false
            }
            ShardSet::Anywhere => false,
        }
    }

    /// Submits a batch whose keys are all in one shard.
    fn submit_to_shard(&self, pipeline: Pipeline, shard: usize) {
        let Pipeline { items, mut lines, writes, .. } = pipeline;
        let c = &self.connection;
        let is_first = c.in_flight.is_empty();
        let lane = match writes {
            true => Lane::Writes,
            false if is_first => self.lane_of_reads(shard),
            false => c.in_flight.lane.get(),
        };
        for item in items {
            let is_entered = self.enter(lane, shard);
            debug_assert!(is_entered, "the commands in flight were checked");
            match item {
                Item::Local(answer) => self.reply_in_lane(lane, answer),
                Item::Command => {
                    let (db, args) = lines.take();
                    match lane {
                        Lane::Writes
                            if is_injected(Bug::PipelinedReadIgnoresLock)
                                && resolve(&args).is_ok_and(|command| !command.is_write()) =>
                        {
                            self.replica().read_behind_writes(&self.client, db, &args)
                        }
                        Lane::Writes => self.replica().write(&self.client, db, &args),
                        Lane::Reads => submit_read(self.replica(), &self.client, db, &args),
                    }
                }
            }
        }
    }

    /// Submits a batch that spans shards.
    fn submit_cross_shard(&self, pipeline: Pipeline) {
        let Pipeline { items, lines, writes, needs_isolation, routes, epoch, .. } = pipeline;
        let (node, c) = (&self.node, &self.connection);
        items.iter().for_each(|_| c.begin_exclusive());
        // While a slot migrates, its commands could take two routes and be reordered.
        let is_steady = |slot_map: &SlotMap| slot_map.epoch() == epoch && !slot_map.splits_slots();
        let is_routed = routes.len() == items.iter().filter(|item| matches!(item, Item::Command)).count();
        let is_by_slot =
            (c.modes.redirects.get() || node.config.orders_by_slot()) && is_steady(&node.shards.slot_map());
        let lacks_logs = routes.iter().any(|route| node.shards.opened()[route.shard].is_non_hosting());
        let client = Rc::new(Interleaver {
            node: node.clone(),
            connection: c.clone(),
            items: RefCell::new(items.into()),
            _in_flight: node.cross_shard_pipelines.clone(),
        });
        if is_routed && is_by_slot {
            return SplitPipeline::new(node, c, lines, routes).submit_by_slot(client);
        }
        // Reads of hosted shards take one round and no locks.
        if !is_routed || !writes && !lacks_logs {
            return quorate_txn::execute_batch(node.gateway.clone(), client, as_batch(c, &lines), !writes);
        }
        let pipeline = Routed { client, lines, routes, writes, needs_isolation };
        if writes || runs(&pipeline.routes).count() <= TRANSACTION_ROUNDS {
            return pipeline.submit();
        }
        let (gateway, batch) = (node.gateway.clone(), as_batch(c, &pipeline.lines));
        spawn_local(async move {
            if !quorate_txn::try_reads(gateway, pipeline.client.clone(), batch).await {
                pipeline.submit();
            }
        });
    }
}

fn as_batch(connection: &Connection, lines: &CommandBuffer) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    lines.iter().for_each(|(db, args)| _ = batch.command_by(connection.user(), db, &args));
    batch
}

/// A batch over several shards whose commands each need one of them.
struct Routed {
    client: Rc<Interleaver>,
    lines: CommandBuffer,
    routes: Vec<Route>,
    writes: bool,
    needs_isolation: bool,
}

impl Routed {
    /// Submits it under shared locks, run by run, or as a transaction. Transactions on the same keys run one
    /// after the other.
    fn submit(self) {
        let Self { client, lines, routes, writes, needs_isolation } = self;
        let (node, c) = (&client.node.clone(), &client.connection.clone());
        let (rounds, in_flight) = (runs(&routes).count(), Rc::strong_count(&node.cross_shard_pipelines) - 1);
        if rounds > TRANSACTION_ROUNDS
            && !needs_isolation
            && lines.bytes() <= 2 * BATCH_BYTES_MAX
            && node.replica.with_keyspace(Keyspace::grants_shared_locks)
        {
            return SplitPipeline::new(node, c, lines, routes).submit_with_shared_locks(client);
        }
        if rounds <= TRANSACTION_ROUNDS * in_flight {
            return SplitPipeline::new(node, c, lines, routes).submit_in_order(client);
        }
        quorate_txn::execute_batch(node.gateway.clone(), client, as_batch(c, &lines), !writes);
    }
}

/// Interleaves the session's local replies with the replies of the shards.
struct Interleaver {
    node: Rc<Node>,
    connection: Rc<Connection>,
    /// The items that have no reply yet.
    items: RefCell<VecDeque<Item>>,
    _in_flight: Rc<()>,
}

impl Client for Interleaver {
    fn id(&self) -> u64 {
        self.connection.id
    }

    fn user(&self) -> u64 {
        self.connection.auth.user.get()
    }

    fn has_queued_messages(&self) -> bool {
        self.connection.has_queued_messages()
    }

    fn touches(&self) -> bool {
        self.connection.touches()
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.connection.write(run);
    }

    fn accept_reply(&self) -> Option<usize> {
        self.connection.accept_reply()
    }

    fn write_deferred(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.connection.write_deferred(out, run);
    }

    fn done(&self, index: u64) {
        self.connection.done(index);
        let mut items = self.items.borrow_mut();
        items.pop_front();
        while let Some(Item::Local(mut answer)) = items.pop_front_if(|item| matches!(item, Item::Local(_))) {
            self.node.replica.with_keyspace(|k| {
                self.connection.write_reply(index, &mut |reply| answer(k, k.index(), reply))
            });
        }
    }

    fn postpone(&self) {
        self.connection.postpone();
    }
}
