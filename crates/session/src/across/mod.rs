//! One database on several shards: commands and transactions that need keys of more than one.
//!
//! A transaction over shards is driven from here, the node of its client. It has its keys *held* in their shards, runs on a
//! [`Bench`] with what they hold, and then asks one of the shards, its *home*, for the *verdict*: the entry that has it
//! happen. The other shards do their parts behind it. Whoever is refused a key lets go of all others and tries again, so nobody
//! waits while holding.
//!
//! | module | holds |
//! |---|---|
//! | [`held`] | what is said to shards: hold, verdict, parts |
//! | [`work`], [`transaction`] | what a client has asked for, and its way |
//! | [`turns`] | transactions of one node that want the same keys go one after the other |
//! | [`sleepers`] | commands that wait for keys of several shards |
//! | [`reading`] | reads, which hold nothing and write nothing if they find nobody at work |
//! | [`everywhere`] | what every shard answers for itself: DBSIZE, KEYS, SCAN, RANDOMKEY |
//! | [`placing`], [`excerpts`] | which nodes hold which shards; keys of those that this one lacks |
//! | [`moment`] | a look at all shards at one moment |
//! | [`tend`] | transactions whose node is gone, and commands of jobs |
//! | [`layout`], [`moving`], [`balance`] | which shard has which keys; new shards, and keys that move; moves that nobody has asked for |

mod balance;
mod everywhere;
mod excerpts;
mod held;
mod layout;
mod moment;
mod moving;
mod placing;
mod reading;
mod sleepers;
mod tend;
mod transaction;
mod turns;
mod work;

use std::cell::RefCell;
use std::rc::Rc;

use quorate_keyspace::batch::{BatchBuilder, only_element};
use quorate_keyspace::command::{Command, Handler};
use quorate_keyspace::{Bench, Spread, Usage};
use quorate_replica::{Client, Strayed, Transaction};
use tokio::task::spawn_local;

pub(crate) use balance::Measure;
pub(crate) use layout::Layout;
pub(crate) use moment::at_one_moment;
pub(crate) use reading::{barrier, watch};

use crate::connection::Connection;
use crate::node::Node;
use work::Work;

/// What the transactions of a node share.
#[derive(Default)]
pub(crate) struct Across {
    bench: RefCell<Bench>,
    turns: turns::Turns,
    sleepers: sleepers::Sleepers,
}

impl Across {
    /// An entry was applied, in whatever shard.
    pub(crate) fn applied(&self) {
        self.sleepers.stir();
    }

    /// What was counted of commands over several shards.
    pub(crate) fn usage(&self) -> Usage {
        self.bench.try_borrow().map(|bench| bench.usage()).unwrap_or_default()
    }
}

/// Begins what a node does by itself for as long as it runs.
pub(crate) fn begin(node: &Rc<Node>) {
    spawn_local(tend::tend(node.clone()));
    spawn_local(moving::keep_moving(node.clone()));
    spawn_local(balance::keep_counting(node.clone()));
    spawn_local(placing::keep_placing(node.clone()));
    spawn_local(sleepers::wake(node.clone()));
    let node = node.clone();
    spawn_local(async move { node.shards.count_while_full().await });
}

/// Carries out a command that touches several shards, and has [begun alone](Connection::begin_alone).
pub(crate) fn command(node: Rc<Node>, connection: Rc<Connection>, command: &'static Command, args: &[&[u8]]) {
    if everywhere::answers(command) {
        spawn_local(everywhere::answer(
            node,
            connection,
            command,
            args.iter().map(|arg| arg.to_vec()).collect(),
        ));
        return;
    }
    let is_read = matches!(command.handler, Handler::Read(_) | Handler::ReadOrWait { .. });
    let mut batch = BatchBuilder::new();
    batch.command_by(connection.user(), connection.db.get(), args);
    commands(node, connection, batch, is_read && !command.may_wait(args));
}

/// Carries out commands at one moment. Each has its own answer.
pub(crate) fn commands(node: Rc<Node>, client: Rc<dyn Client>, commands: BatchBuilder, are_reads: bool) {
    let work = Work::new(node, client, commands.finish_alone(), Vec::new());
    spawn_local(async move {
        if !are_reads || !matches!(reading::run(&work).await, reading::Read::Answered) {
            transaction::run(work).await;
        }
    });
}

/// Carries out a transaction that touches several shards, and has [begun alone](Connection::begin_alone).
pub(crate) async fn exec(node: Rc<Node>, connection: Rc<Connection>, transaction: Transaction) {
    let (payload, locals) = transaction.alone(connection.user()).await;
    transaction::run(Work::new(node, connection, payload, locals)).await;
}

/// Takes what a shard could not carry out to where it belongs, and then what was sent behind it.
pub(crate) async fn strayed(node: Rc<Node>, shard: usize, strayed: Strayed) {
    let spread = only_element(&strayed.payload).spread(&node.shards.division());
    match spread {
        Spread::One(other) if other != shard => node.shards.opened()[other].go_on(strayed.into_run()),
        _ => {
            let (since, Strayed { client, payload, locals, rest }) = (strayed.since(), strayed);
            let work = Work::new(node.clone(), client, payload, locals);
            work.count_from(since);
            transaction::run(work).await;
            node.shards.opened()[shard].go_on(rest.anew());
        }
    }
}
