//! Read-through, write-through and write-behind caching of HTTP origins, configured with the parameter
//! `origin`.
//!
//! The node acts as a client of its own cluster, like an application that fills a cache. A cache lease
//! ensures that only one node fetches a missing key, and that a stale response cannot overwrite a write. A
//! write adds a job to its origin's queue in the same log entry, and the leader sends the jobs to the origin.
//!
//! - `capture`: keeps the writes being queued, and logs those that are discarded.
//! - `read_through`: fetches missing keys.
//! - `write_behind`: sends the queued writes.
//! - `write_through`: delays the reply to a write until the origin has accepted it.

mod capture;
pub(crate) mod read_through;
pub(crate) mod write_behind;
pub(crate) mod write_through;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;

use quorate_cluster::config::{Origin, WritePolicy};
use quorate_env::BoxFuture;
use quorate_keyspace::command::{self, Command, Flags, Handler, Nested, Props};
use quorate_keyspace::{CommandError, keys_of};
use quorate_replica::Replica;
use tokio::sync::{Notify, Semaphore};

use crate::connection::Connection;
use crate::node::Node;
use read_through::Fetch;

pub(crate) use write_behind::send_writes;

/// The maximum number of concurrent fetches per node. Further keys wait.
const FETCHES_MAX: usize = 256;
/// A larger value gets a longer timeout.
pub const LARGE_BYTES: usize = 1 << 20;
/// Only this database has origins.
const DB: usize = 0;

/// The node's HTTP client. The server binary implements it, and a simulation may substitute its own.
pub trait OriginTransport {
    /// Sends a request to an origin. `name` is the key without the origin's prefix. The duration and the
    /// response size are bounded.
    ///
    /// # Errors
    /// Why there is no response, as a message for clients.
    fn send(
        &self,
        origin: &Origin,
        name: &[u8],
        request: OriginRequest,
    ) -> BoxFuture<'static, Result<OriginResponse, String>>;

    /// Checks that a key with this `name` has a URL at the origin.
    ///
    /// # Errors
    /// Why no request for the key can ever be sent.
    fn check_name(&self, origin: &Origin, name: &[u8]) -> Result<(), String>;
}

/// A request to an origin. The origin may refuse a fencing token that is lower than one it has seen for the
/// key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OriginRequest {
    /// Fetch the value.
    Get,
    /// Store this value, with this fencing token.
    Put(Vec<u8>, u64),
    /// Delete the value, with this fencing token.
    Delete(u64),
}

/// The response of an origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OriginResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The body, if the request succeeded.
    pub body: Vec<u8>,
}

/// The origins of a node.
pub(crate) struct Origins {
    all: Vec<Origin>,
    transport: Rc<dyn OriginTransport>,
    /// The fetches in progress on this node, by key.
    fetches: RefCell<BTreeMap<Vec<u8>, Rc<Fetch>>>,
    permits: Semaphore,
    /// Notified when an entry has been applied.
    pub(crate) applied: Notify,
}

/// How a command involves an origin.
enum CacheMode {
    /// A missing key may have to be fetched.
    ReadThrough,
    /// The origin must accept the write.
    WriteThrough,
}

impl Origins {
    /// `None` if no origin is configured.
    pub(crate) fn new(all: Vec<Origin>, transport: Option<Rc<dyn OriginTransport>>) -> Option<Rc<Self>> {
        let transport = transport.filter(|_| !all.is_empty())?;
        let (fetches, permits) = (RefCell::default(), Semaphore::new(FETCHES_MAX));
        Some(Rc::new(Self { all, transport, fetches, permits, applied: Notify::new() }))
    }

    /// The origin of a key. A key that is only the prefix has none, because its URL would be that of the
    /// whole collection.
    fn of(&self, key: &[u8]) -> Option<&Origin> {
        let has = |origin: &&Origin| {
            key.strip_prefix(origin.prefix.as_bytes()).is_some_and(|name| !name.is_empty())
        };
        self.all.iter().find(has)
    }

    /// How a command involves an origin, if at all. `is_enough` says whether a key can be served from this
    /// node's state.
    fn mode_of(
        &self,
        command: &Command,
        db: usize,
        args: &[&[u8]],
        is_enough: impl Fn(&[u8]) -> bool,
    ) -> Option<CacheMode> {
        let mut keys = args.iter().skip(1);
        let (command, args) = match args {
            [_, _, _, line @ ..] if command.nested == Nested::Once => (command::resolve(line).ok()?, line),
            _ => (command, args),
        };
        match command.handler {
            _ if db != DB && !command.has(Props::CROSSES_DATABASES) => None,
            Handler::Read(_) if command.has(Props::READS_THROUGH) => {
                keys.any(|key| self.of(key).is_some() && !is_enough(key)).then_some(CacheMode::ReadThrough)
            }
            // Writes by scripts have no reply of their own that could wait for the origin.
            Handler::Write(_) if !command.flags.contains(Flags::WRITE) => None,
            Handler::Write(_) if self.all.iter().any(|o| o.writes == WritePolicy::Through) => {
                let positions = command.key_positions(args).unwrap_or_default();
                let is_write_through =
                    |at: &usize| self.of(args[*at]).is_some_and(|o| o.writes == WritePolicy::Through);
                let is_claim = command.may_block(args) || command.has(Props::ISSUES_TOKEN);
                (positions.iter().any(is_write_through) && !is_claim).then_some(CacheMode::WriteThrough)
            }
            _ => None,
        }
    }

    /// The future that executes a command that involves an origin; `None` for other commands. It may be
    /// polled only when the connection has no command in flight. `reads_here`: the client accepts this node's
    /// state, even without a leader.
    pub(crate) fn intercept(
        &self,
        command: &Command,
        node: &Rc<Node>,
        connection: &Rc<Connection>,
        args: &[&[u8]],
        reads_here: bool,
    ) -> Option<Pin<Box<dyn Future<Output = ()>>>> {
        let is_there = |key: &[u8]| node.shards.with_key(key).with_keyspace(|k| k.exists_at(DB, key, 0));
        let mode = self.mode_of(command, connection.db.get(), args, |key| reads_here && is_there(key))?;
        let (node, connection) = (node.clone(), connection.clone());
        let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
        // The dispatcher resets CLIENT CACHING before the command begins.
        let tracked = connection.tracked.borrow().clone();
        let caching = tracked.as_ref().and_then(|tracked| tracked.caching.get());
        Some(Box::pin(async move {
            tracked.iter().for_each(|tracked| tracked.caching.set(caching));
            connection.begin_command();
            tracked.iter().for_each(|tracked| tracked.caching.set(None));

            let mut uncached = Vec::new();
            let answer = match mode {
                _ if node.shards.all().iter().any(lacks_queries) => Err(LACKS_SHARDS),
                CacheMode::ReadThrough => read_through::read(&node, &connection, &args, &mut uncached).await,
                CacheMode::WriteThrough => write_through::write(&node, &connection, &args).await,
            };
            connection.before_copying_reply(answer.as_ref().map_or(0, Vec::len)).await;
            connection.reply(&mut |reply| match &answer {
                Ok(answer) => reply.raw(answer),
                Err(error) => reply.error(error),
            });
            connection.in_flight.finish_command();

            // No change of the cache would tell the client that such a value is outdated.
            for key in &uncached {
                node.tracking.invalidate_expired(connection.id, key);
            }
        }))
    }
}

/// Checks a write as far as apply does not at this cluster version.
pub(crate) fn check_before_log(node: &Node, user: u64, args: &[&[u8]]) -> Result<(), CommandError> {
    node.replica.with_keyspace(|k| k.check_origins_before_log(user, args))?;
    if node.replica.with_keyspace(|k| k.level().protects_origins) {
        return Ok(());
    }
    let Some(key) = keys_of(args).next() else { return Ok(()) };
    node.shards.with_key(key).with_keyspace(|k| k.check_origin_retry(args))
}

/// Whether a shard is on other nodes that cannot be asked about jobs.
fn lacks_queries(shard: &Replica) -> bool {
    shard.is_non_hosting() && !shard.with_keyspace(|k| k.level().scales_out)
}

const LACKS_SHARDS: CommandError = CommandError::fixed(
    "ORIGINDOWN the command was not applied: until QUORATE UPGRADE, origins need a node that holds all \
     shards",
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

/// The key of the queue that holds an origin's unsent writes.
fn queue_of(origin: &Origin) -> Vec<u8> {
    format!("origin:{}", origin.prefix).into_bytes()
}
