//! What a client sends at once while there are several shards. It is gathered, and travels as one if its keys are in more than one of
//! them: what it sends first takes effect first, without a round trip for each change of shard (R40).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::{Command, Handler};
use quorate_keyspace::{Division, Keyspace, Reply, Spread};
use quorate_planted::{Bug, is_planted};
use quorate_replica::{Client, Lines};

use super::{State, shares};
use crate::across;
use crate::connection::{Connection, Lane, ReplyMode};
use crate::node::Node;

/// So many commands, or bytes of them, travel at once at most.
const BURST_MAX: usize = 512;
const BURST_BYTES_MAX: usize = 1 << 20;

/// An answer of the session itself.
pub(super) type Answer = Box<dyn FnMut(&Keyspace, &mut Reply<'_>)>;

enum Item {
    Command,
    Answer(Answer),
}

/// See the module.
#[derive(Default)]
pub(super) struct Burst {
    items: Vec<Item>,
    lines: Lines,
    place: Spread,
    /// The shard of each command that needs only one, by the division at this epoch.
    shards: Vec<usize>,
    epoch: u64,
    writes: bool,
    /// More has arrived behind the command at hand.
    goes_on: Cell<bool>,
}

impl State {
    /// Says whether more has arrived behind the command that comes next.
    pub(crate) fn goes_on(&self, more: bool) {
        self.burst.borrow().goes_on.set(more);
    }

    pub(super) fn more_has_arrived(&self) -> bool {
        self.burst.borrow().goes_on.get()
    }

    /// Whether the next command is to wait until what was gathered is on its way.
    pub(crate) fn has_enough(&self) -> bool {
        let burst = self.burst.borrow();
        burst.items.len() >= BURST_MAX || burst.lines.bytes() >= BURST_BYTES_MAX
    }

    /// How many commands are gathered.
    pub(crate) fn gathered(&self) -> usize {
        self.burst.borrow().items.len()
    }

    /// Gathers a command, if it belongs to what is sent at once.
    pub(super) fn gathers(&self, command: &'static Command, args: &[&[u8]], spread: Spread) -> bool {
        let c = &self.connection;
        let mut burst = self.burst.borrow_mut();
        if burst.items.is_empty() && !burst.goes_on.get() || c.reply_mode.get() != ReplyMode::On {
            return false;
        }
        // Who keeps copies is told of changes between its replies.
        if command.may_wait(args)
            || command.keys.is_empty() && !command.is_write()
            // It stands alone in the logs, so that it can be found and undone.
            || matches!(command.name, "flushall" | "flushdb")
            || self.may_publish(command, args)
            || c.tracked.borrow().is_some()
        {
            return false;
        }
        if burst.items.is_empty() {
            burst.epoch = self.node.shards.division().epoch();
        }
        if let Spread::One(shard) = spread {
            burst.shards.push(shard);
        }
        burst.place = burst.place.and(spread);
        burst.writes |= matches!(command.handler, Handler::Write(_));
        burst.lines.put(c.db.get(), args);
        burst.items.push(Item::Command);
        c.pending.set(c.pending.get() + 1);
        true
    }

    /// Gathers an answer that has its place behind what was gathered.
    pub(super) fn gather_answer(&self, answer: Answer) {
        self.burst.borrow_mut().items.push(Item::Answer(answer));
        self.connection.pending.set(self.connection.pending.get() + 1);
    }

    /// Whether what was gathered may follow what else is under way; otherwise that has to be answered first.
    pub(crate) fn may_follow(&self) -> bool {
        let (c, burst) = (&self.connection, self.burst.borrow());
        if c.pending.get() == burst.items.len() {
            return true;
        }
        let lane = if burst.writes { Lane::Writes } else { c.lane.get() };
        burst.place == Spread::One(c.shard.get())
            && lane == c.lane.get()
            && (lane == Lane::Reads || self.replica().continues(c.id))
    }

    /// Hands on what was gathered. Whether nothing else may be dispatched before it is answered.
    pub(crate) fn hand_on_gathered(&self) -> bool {
        let c = &self.connection;
        let goes_on = self.burst.borrow().goes_on.get();
        let burst = self.burst.replace(Burst { goes_on: Cell::new(goes_on), ..Burst::default() });
        c.pending.set(c.pending.get() - burst.items.len());
        match burst.place {
            Spread::Several => {
                self.hand_on_together(burst);
                true
            }
            Spread::One(shard) => {
                self.node.shards.opened()[shard].together(|| self.hand_on_singly(burst, shard));
                false
            }
            Spread::Anywhere => false,
        }
    }

    /// All of it is in one shard.
    fn hand_on_singly(&self, burst: Burst, shard: usize) {
        let Burst { items, mut lines, writes, .. } = burst;
        let c = &self.connection;
        let is_first = c.pending.get() == 0;
        let lane = match writes {
            true => Lane::Writes,
            false if is_first => self.lane_of_reads(shard),
            false => c.lane.get(),
        };
        for item in items {
            let is_entered = self.enter(lane, shard);
            debug_assert!(is_entered, "what is under way was looked at");
            match item {
                Item::Answer(answer) => self.answer_in(lane, answer),
                Item::Command => {
                    let (db, args) = lines.take();
                    match lane {
                        Lane::Writes if is_planted(Bug::ReadPassesHold) && args[0] == b"GET" => {
                            self.replica().read_behind_writes(&self.client, db, &args)
                        }
                        Lane::Writes => self.replica().write(&self.client, db, &args),
                        Lane::Reads => self.replica().read(&self.client, db, &args),
                    }
                }
            }
        }
    }

    /// It is in several. It takes effect at one moment, unless its client needs order only within each slot.
    fn hand_on_together(&self, burst: Burst) {
        let Burst { items, lines, writes, shards, epoch, .. } = burst;
        let (node, c) = (&self.node, &self.connection);
        items.iter().for_each(|_| c.begin_alone());
        // While a slot is on its way, its commands would take two ways.
        let is_steady = |division: &Division| division.epoch() == epoch && !division.splits_slots();
        let may_part = (c.redirects.get() || node.config.orders_by_slot())
            && shards.len() == items.iter().filter(|item| matches!(item, Item::Command)).count()
            && is_steady(&node.shards.division());
        let client =
            Rc::new(Singly { node: node.clone(), connection: c.clone(), items: RefCell::new(items.into()) });
        if may_part {
            return shares::hand_on(node, c, client, &lines, &shards, writes);
        }
        let mut batch = BatchBuilder::new();
        lines.iter().for_each(|(db, args)| _ = batch.command_by(c.user(), db, &args));
        across::commands(node.clone(), client, batch, !writes);
    }
}

/// Gives a connection the answers of its session between those of the shards.
struct Singly {
    node: Rc<Node>,
    connection: Rc<Connection>,
    /// What is not answered yet.
    items: RefCell<VecDeque<Item>>,
}

impl Client for Singly {
    fn id(&self) -> u64 {
        self.connection.id
    }

    fn user(&self) -> u64 {
        self.connection.user.get()
    }

    fn touches(&self) -> bool {
        self.connection.touches()
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.connection.write(run);
    }

    fn make_room(&self, bytes: usize) -> bool {
        self.connection.make_room(bytes)
    }

    fn accept(&self) -> Option<usize> {
        self.connection.accept()
    }

    fn draft(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.connection.draft(out, run);
    }

    fn done(&self, index: u64) {
        self.connection.done(index);
        let mut items = self.items.borrow_mut();
        items.pop_front();
        while let Some(Item::Answer(mut answer)) = items.pop_front_if(|item| matches!(item, Item::Answer(_)))
        {
            self.node.replica.with_keyspace(|k| self.connection.answer(index, &mut |reply| answer(k, reply)));
        }
    }

    fn postpone(&self) {
        self.connection.postpone();
    }
}
