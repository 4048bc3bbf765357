//! Origins: keys that come from HTTP sources when they are missing, and whose changes go there, as the parameter `origin` says.
//!
//! The node is a client of its own cluster here, as applications are that fill a cache themselves: leases see to it that one asks, and
//! that no old answer overtakes a write. A change leaves a job in the queue of its origin, in the entry that makes it; the leader's
//! node works the queue off.

mod reading;
mod sending;
mod through;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;

use quorate_cluster::config::{Origin, Writes};
use quorate_env::BoxFuture;
use quorate_keyspace::CommandError;
use quorate_keyspace::command::{self, Command, Flags, Handler};
use tokio::sync::{Notify, Semaphore};

use self::reading::Asked;
use crate::connection::Connection;
use crate::node::Node;

pub(crate) use self::sending::send_writes;

/// Keys that a node asks for at once; others wait for their turn.
const ASKED_AT_ONCE: usize = 256;
/// A larger value may take longer on its way.
pub const LARGE_BYTES: usize = 1 << 20;
/// Only this database has origins.
const DB: usize = 0;

/// Who speaks HTTP for the node. The server has one, a simulation may have another.
pub trait Courier {
    /// Goes to the source of an origin. `name` is what the key has behind the origin's prefix. It takes a bounded time, and answers are
    /// bounded.
    ///
    /// # Errors
    /// Why there is no answer, in words for clients.
    fn go(&self, origin: &Origin, name: &[u8], errand: Errand) -> BoxFuture<'static, Result<Answer, String>>;

    /// Checks that a key with this `name` has a URL at the origin.
    ///
    /// # Errors
    /// Why no request for the key can ever be sent.
    fn check_name(&self, origin: &Origin, name: &[u8]) -> Result<(), String>;
}

/// What a source is asked to do. It may refuse a lower token than one that it has seen for a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Errand {
    /// Tell a value.
    Get,
    /// Take this value, with this token.
    Put(Vec<u8>, u64),
    /// Forget it.
    Delete(u64),
}

/// What a source has said.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The status of HTTP.
    pub status: u16,
    /// What came with it, if it is a success.
    pub body: Vec<u8>,
}

/// The origins of a node.
pub(crate) struct Origins {
    all: Vec<Origin>,
    courier: Rc<dyn Courier>,
    /// Keys that this node asks for.
    asked: RefCell<BTreeMap<Vec<u8>, Rc<Asked>>>,
    turns: Semaphore,
    /// Told when an entry was applied.
    pub(crate) applied: Notify,
}

/// What an origin has to do with a command.
enum Part {
    /// It may be asked for a key.
    Source,
    /// It has to agree to a write.
    Judge,
}

impl Origins {
    /// `None` if there are none.
    pub(crate) fn new(all: Vec<Origin>, courier: Option<Rc<dyn Courier>>) -> Option<Rc<Self>> {
        let courier = courier.filter(|_| !all.is_empty())?;
        let (asked, turns) = (RefCell::default(), Semaphore::new(ASKED_AT_ONCE));
        Some(Rc::new(Self { all, courier, asked, turns, applied: Notify::new() }))
    }

    /// Where a key comes from. One that is nothing but the prefix comes from nowhere: its address would be that of all.
    fn of(&self, key: &[u8]) -> Option<&Origin> {
        let has = |origin: &&Origin| {
            key.strip_prefix(origin.prefix.as_bytes()).is_some_and(|name| !name.is_empty())
        };
        self.all.iter().find(has)
    }

    /// `is_enough`: whether a key is there for a client that takes what its node has.
    fn part_in(
        &self,
        command: &Command,
        db: usize,
        args: &[&[u8]],
        is_enough: impl Fn(&[u8]) -> bool,
    ) -> Option<Part> {
        let mut keys = args.iter().skip(1);
        let (command, args) = match args {
            [_, _, _, line @ ..] if command.name == "once" => (command::resolve(line).ok()?, line),
            _ => (command, args),
        };
        match command.handler {
            _ if db != DB => None,
            Handler::Read(_) if matches!(command.name, "get" | "mget") => {
                keys.any(|key| self.of(key).is_some() && !is_enough(key)).then_some(Part::Source)
            }
            // What scripts write has no answer that could wait.
            Handler::Write(_) if !command.flags.contains(Flags::WRITE) => None,
            Handler::Write(_) if self.all.iter().any(|o| o.writes == Writes::Through) => {
                let positions = command.key_positions(args).unwrap_or_default();
                let judges = |at: &usize| self.of(args[*at]).is_some_and(|o| o.writes == Writes::Through);
                let is_claim = command.may_wait(args) || matches!(command.name, "lock" | "getlease" | "qpop");
                (positions.iter().any(judges) && !is_claim).then_some(Part::Judge)
            }
            _ => None,
        }
    }

    /// What answers a command that an origin has to do with. Nothing of its connection may be under way. `reads_here`: its client takes
    /// what this node has, also while nobody leads.
    pub(crate) fn way_of(
        &self,
        command: &Command,
        node: &Rc<Node>,
        connection: &Rc<Connection>,
        args: &[&[u8]],
        reads_here: bool,
    ) -> Option<Pin<Box<dyn Future<Output = ()>>>> {
        let is_there = |key: &[u8]| node.shards.with_key(key).with_keyspace(|k| k.exists_at(DB, key, 0));
        let part = self.part_in(command, connection.db.get(), args, |key| reads_here && is_there(key))?;
        let (node, connection) = (node.clone(), connection.clone());
        let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
        Some(Box::pin(async move {
            connection.begin_command();
            let answer = match part {
                _ if node.shards.all().iter().any(|shard| shard.is_guest()) => Err(LACKS_SHARDS),
                Part::Source => reading::read(&node, &connection, &args).await,
                Part::Judge => through::write(&node, &connection, &args).await,
            };
            connection.reply(&mut |reply| match &answer {
                Ok(answer) => reply.raw(answer),
                Err(error) => reply.error(error),
            });
            connection.finish_command();
        }))
    }
}

const LACKS_SHARDS: CommandError = CommandError::fixed(
    "ORIGINDOWN the command was not applied: origins need a node that holds all shards, see shard-placement",
);

/// A write as the text of its job encodes it.
enum Change<'a> {
    /// `+` and the new value.
    Put(&'a [u8]),
    /// `-`.
    Delete,
}

impl<'a> Change<'a> {
    /// `None` for any other text. The queue is an ordinary key, so a client may have added the job.
    fn parse(text: &'a [u8]) -> Option<Self> {
        match text {
            [b'+', value @ ..] => Some(Self::Put(value)),
            b"-" => Some(Self::Delete),
            _ => None,
        }
    }
}

/// The queue of what a source has to hear of.
fn queue_of(origin: &Origin) -> Vec<u8> {
    format!("origin:{}", origin.prefix).into_bytes()
}
