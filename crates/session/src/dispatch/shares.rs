//! What a client sends at once that needs order only within each slot: each shard gets its commands, all at the same time, and the replies
//! are put back into their order.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use quorate_env::{Charge, Part};
use quorate_keyspace::Reply;
use quorate_replica::{Client, Lines, Manner, TraceParent};
use tokio::task::spawn_local;

use crate::connection::{Connection, REFUSABLE_BYTES};
use crate::node::Node;

/// What all shares of a burst have in common.
struct Replies {
    connection: Rc<Connection>,
    /// Gets them in the end.
    client: Rc<dyn Client>,
    bytes: RefCell<Vec<u8>>,
    /// Where each is among them.
    places: RefCell<Vec<Range<usize>>>,
    /// Where the one begins that is being written.
    begin: Cell<usize>,
    missing: Cell<usize>,
    charge: RefCell<Charge>,
}

/// The commands for one shard.
struct Share {
    replies: Rc<Replies>,
    /// Of those that are not answered yet.
    numbers: RefCell<VecDeque<usize>>,
}

/// Hands on commands, of which each needs one shard: `shards` says which.
pub(super) fn hand_on(
    node: &Node,
    connection: &Rc<Connection>,
    client: Rc<dyn Client>,
    lines: &Lines,
    shards: &[usize],
    writes: bool,
) {
    let replies = Rc::new(Replies {
        connection: connection.clone(),
        client,
        bytes: RefCell::new(Vec::with_capacity(shards.len() * 32)),
        places: RefCell::new(vec![0..0; shards.len()]),
        begin: Cell::new(0),
        missing: Cell::new(shards.len()),
        charge: RefCell::new(node.replica.memory().charge(Part::Replies)),
    });
    let (mut all, mut numbers) = (Vec::with_capacity(shards.len()), Vec::from_iter(0..shards.len()));
    all.extend(lines.iter());
    numbers.sort_by_key(|n| shards[*n]);
    for numbers in numbers.chunk_by(|a, b| shards[*a] == shards[*b]) {
        let replica = &node.shards.opened()[shards[numbers[0]]];
        let share: Rc<dyn Client> =
            Rc::new(Share { replies: replies.clone(), numbers: RefCell::new(numbers.to_vec().into()) });
        replica.together(|| {
            for (db, args) in numbers.iter().map(|n| &all[*n]) {
                if writes || replica.is_guest() {
                    replica.write(&share, *db, args)
                } else {
                    replica.read(&share, *db, args)
                }
            }
        });
    }
}

impl Client for Share {
    fn id(&self) -> u64 {
        self.replies.connection.id
    }

    fn user(&self) -> u64 {
        self.replies.connection.user()
    }

    fn touches(&self) -> bool {
        self.replies.connection.touches()
    }

    fn manner(&self) -> Option<Manner> {
        self.replies.connection.manner()
    }

    fn trace(&self) -> Option<TraceParent> {
        self.replies.connection.trace()
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.draft(&mut self.replies.bytes.borrow_mut(), run);
    }

    fn draft(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.replies.connection.draft(out, run);
    }

    fn make_room(&self, bytes: usize) -> bool {
        self.replies.charge.borrow_mut().try_set(self.replies.begin.get() + bytes)
    }

    fn accept(&self) -> Option<usize> {
        let (mut bytes, begin) = (self.replies.bytes.borrow_mut(), self.replies.begin.get());
        let length = bytes.len() - begin;
        let has_room = length <= REFUSABLE_BYTES || self.make_room(length);
        if !has_room {
            *bytes = bytes[..begin].to_vec();
        }
        has_room.then_some(length)
    }

    fn done(&self, index: u64) {
        let (all, number) = (&self.replies, self.numbers.borrow_mut().pop_front().expect("it was handed on"));
        let end = all.bytes.borrow().len();
        all.places.borrow_mut()[number] = all.begin.replace(end)..end;
        if all.missing.replace(all.missing.get() - 1) == 1 {
            // Answers of the session look at the first shard, which may be applying this.
            let all = all.clone();
            spawn_local(async move {
                let bytes = all.bytes.take();
                for place in all.places.take() {
                    all.client.answer(index, &mut |reply| reply.raw(&bytes[place.clone()]));
                }
            });
        }
    }

    fn postpone(&self) {}
}
