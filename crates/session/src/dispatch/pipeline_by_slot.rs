//! Pipelines that need ordering only within each slot. All shards get their commands concurrently, and the replies are put back in order.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use quorate_env::{Charge, MemoryUse};
use quorate_keyspace::Reply;
use quorate_replica::{Client, CommandBuffer, ReplyFormat, TraceParent};
use tokio::task::spawn_local;

use crate::connection::{Connection, REFUSABLE_BYTES};
use crate::node::Node;

/// The reply buffer that all sub-batches of a pipeline share.
struct Replies {
    connection: Rc<Connection>,
    /// Receives the replies once all have arrived.
    client: Rc<dyn Client>,
    bytes: RefCell<Vec<u8>>,
    /// The range of each command's reply in `bytes`.
    ranges: RefCell<Vec<Range<usize>>>,
    /// The offset of the reply that is being written.
    begin: Cell<usize>,
    missing: Cell<usize>,
    charge: RefCell<Charge>,
}

/// The sub-batch for one shard.
struct SubBatch {
    replies: Rc<Replies>,
    /// The pipeline positions of the commands that have no reply yet.
    numbers: RefCell<VecDeque<usize>>,
}

/// Submits single-shard commands. `shards` has the shard of each.
pub(super) fn submit(
    node: &Node,
    connection: &Rc<Connection>,
    client: Rc<dyn Client>,
    lines: &CommandBuffer,
    shards: &[usize],
    writes: bool,
) {
    let replies = Rc::new(Replies {
        connection: connection.clone(),
        client,
        bytes: RefCell::new(Vec::with_capacity(shards.len() * 32)),
        ranges: RefCell::new(vec![0..0; shards.len()]),
        begin: Cell::new(0),
        missing: Cell::new(shards.len()),
        charge: RefCell::new(node.replica.memory().charge(MemoryUse::Replies)),
    });
    let (mut all, mut numbers) = (Vec::with_capacity(shards.len()), Vec::from_iter(0..shards.len()));
    all.extend(lines.iter());
    numbers.sort_by_key(|n| shards[*n]);
    for numbers in numbers.chunk_by(|a, b| shards[*a] == shards[*b]) {
        let replica = &node.shards.opened()[shards[numbers[0]]];
        let sub_batch: Rc<dyn Client> =
            Rc::new(SubBatch { replies: replies.clone(), numbers: RefCell::new(numbers.to_vec().into()) });
        replica.in_one_entry(|| {
            for (db, args) in numbers.iter().map(|n| &all[*n]) {
                if writes || replica.is_non_hosting() {
                    replica.write(&sub_batch, *db, args)
                } else {
                    replica.read(&sub_batch, *db, args)
                }
            }
        });
    }
}

impl Client for SubBatch {
    fn id(&self) -> u64 {
        self.replies.connection.id
    }

    fn user(&self) -> u64 {
        self.replies.connection.user()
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

    fn reserve_reply(&self, bytes: usize) -> bool {
        self.replies.charge.borrow_mut().try_set(self.replies.begin.get() + bytes)
    }

    fn accept_reply(&self) -> Option<usize> {
        let (mut bytes, begin) = (self.replies.bytes.borrow_mut(), self.replies.begin.get());
        let length = bytes.len() - begin;
        let has_room = length <= REFUSABLE_BYTES || self.reserve_reply(length);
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
            // Deliver in a new task: local replies borrow shard 0, which may be applying this very command.
            let all = all.clone();
            spawn_local(async move {
                let bytes = all.bytes.take();
                for range in all.ranges.take() {
                    all.client.write_reply(index, &mut |reply| reply.raw(&bytes[range.clone()]));
                }
            });
        }
    }

    fn postpone(&self) {}
}
