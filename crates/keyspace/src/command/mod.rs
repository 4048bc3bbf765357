//! Commands: their definitions, their handlers, and their execution.
//!
//! Each command is one [`Command`] record in the [`table`]. The arity check, the key positions, the replies of `COMMAND` and the ACL
//! categories are all derived from it.
//!
//! | subject | modules |
//! |---|---|
//! | definitions | [`table`], `lookup`, [`introspect`] (COMMAND), [`compatibility`] |
//! | execution | `execute`, `context`, `reply`, `meter`, `panic_isolation`, `client_pause`, `view_keys` |
//! | parallel execution | `speculation`, `recorded_reply` |
//! | access control | [`admission`], `permissions`, `acl`, `origins` |
//! | data types | `strings`, `bitmaps`, `hyperloglog`, `lists`, `sets`, `hashes`, `sorted_sets`, `geo`, `streams`, `member_ttl` |
//! | shared by several types | `blocking`, `scan`, `random_members` |
//! | keys and server | `keys`, `databases`, `flush_slots`, `object`, `sort`, `dump`, `migrate`, `connection`, `pubsub`, `debug` |
//! | scripts | `scripting`, `functions`, `shebang`, `script_results`, `node_queries` |
//! | Quorate's extensions | `locks` (with fencing tokens), `job_queues` (with dead-letter jobs and sagas), `cache_leases`, `idempotent_retries` (ONCE) |
//! | shards | `routing`, `two_phase_commit`, `participant`, `rewrite`, `slot_migration` |
//! | other internal commands | `internal` |

pub mod admission;
pub mod compatibility;
pub mod introspect;
pub mod table;

pub(crate) mod context;
pub(crate) mod execute;
pub(crate) mod meter;
pub(crate) mod reply;

mod acl;
pub(crate) mod bitmaps;
pub(crate) mod blocking;
pub(crate) mod cache_leases;
pub(crate) mod client_pause;
mod connection;
pub(crate) mod databases;
mod debug;
pub(crate) mod dump;
mod flush_slots;
mod functions;
mod geo;
mod hashes;
mod hyperloglog;
pub(crate) mod idempotent_retries;
mod internal;
pub(crate) mod job_queues;
mod key_history;
mod keys;
mod lists;
mod locks;
mod lookup;
pub(crate) mod member_ttl;
mod migrate;
pub(crate) mod node_queries;
mod object;
mod origins;
pub(crate) mod panic_isolation;
pub(crate) mod participant;
pub(crate) mod permissions;
mod pubsub;
pub(crate) mod random_members;
pub(crate) mod recorded_reply;
mod rewrite;
pub(crate) mod routing;
mod scan;
pub(crate) mod script_results;
mod scripting;
mod sets;
pub(crate) mod shared_locks;
mod shebang;
pub(crate) mod slot_migration;
mod sort;
mod sorted_sets;
pub(crate) mod speculation;
mod streams;
mod strings;
pub(crate) mod two_phase_commit;
pub(crate) mod view_keys;

use bitflags::bitflags;
use quorate_data::error::CommandError;
use quorate_data::level::{Behaviour, NEWEST, behaviour};

use crate::command::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;

pub(crate) use self::introspect::flags_by_arguments;
pub use self::lookup::{
    Internal, lookup, lookup_internal, lookup_session_only, named, resolve, unknown_command,
    unknown_subcommand,
};
pub(crate) use self::lookup::{resolve_at, resolve_logged, resolve_read, subcommand};
pub(crate) use blocking::streams::{claim_of, group_of};
pub(crate) use cache_leases::is_lease_command;
pub(crate) use job_queues::qpop_group;

/// The handler of a read-only command.
pub type ReadFn = fn(&ReadCtx<'_>, &mut Reply<'_>) -> Result<(), CommandError>;

/// The handler of a write command.
pub type WriteFn = fn(&mut WriteCtx<'_>, &mut Reply<'_>) -> Result<(), CommandError>;

/// A predicate on the arguments of a command.
pub type ArgsPredicate = fn(&[&[u8]]) -> bool;

/// What executes a command.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// A function that reads the state.
    Read(ReadFn),
    /// A function that changes the state. It runs only from a log entry.
    Write(WriteFn),
    /// A read that runs from a log entry if its arguments [ask to block](Command::may_block).
    ReadOrBlock {
        /// The non-blocking handler.
        read: ReadFn,
        /// The blocking handler.
        wait: WriteFn,
    },
    /// The session replies at once. In a transaction, this function replies in the command's position.
    Connection(ReadFn),
    /// The session executes it outside of the log. In a transaction or a script, this function runs from the log entry (R18).
    SessionOrWrite(WriteFn),
    /// Only the session.
    Session,
    /// One of its subcommands.
    Container,
}

/// The definition of a command.
#[derive(Debug)]
pub struct Command {
    /// The lower-case name. A subcommand includes its container: `config|get`.
    pub name: &'static str,
    /// The first [cluster version](quorate_data::level) at which apply knows the command.
    pub level: u16,
    /// The number of arguments, including the name(s). A negative number is a minimum.
    pub arity: i32,
    /// The command flags.
    pub flags: Flags,
    /// Whether the arguments ask to block. If `None`, a command with the `BLOCKING` flag always may.
    pub blocks: Option<ArgsPredicate>,
    /// The key specifications.
    pub keys: &'static [KeySpec],
    /// The ACL categories, except those implied by `flags`.
    pub categories: Categories,
    /// The Redis version that introduced it.
    pub since: &'static str,
    /// The time complexity.
    pub complexity: &'static str,
    /// A one-line description, for `COMMAND DOCS`.
    pub summary: &'static str,
    /// The documentation group.
    pub group: Group,
    /// Hints for clients, mainly cluster clients.
    pub tips: &'static [&'static str],
    /// The arguments, for `COMMAND DOCS`.
    pub arguments: &'static [Argument],
    /// The subcommands of a container.
    pub subcommands: &'static [Command],
    /// Whether a script may call it.
    pub script: ScriptPolicy,
    /// What executes it.
    pub handler: Handler,
}

impl Command {
    /// Whether the command may block with these arguments.
    #[must_use]
    pub fn may_block(&self, args: &[&[u8]]) -> bool {
        self.flags.contains(Flags::BLOCKING) && self.blocks.is_none_or(|waits| waits(args))
    }

    /// The name without the container's.
    #[must_use]
    pub fn short_name(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(_, name)| name)
    }

    /// The subcommands that COMMAND lists. Redis treats those of DEBUG as plain arguments.
    #[must_use]
    pub fn listed_subcommands(&self) -> &'static [Command] {
        if self.name == "debug" { &[] } else { self.subcommands }
    }

    /// Whether this number of arguments, including the names, matches the arity.
    #[must_use]
    pub fn accepts_arg_count(&self, args: usize) -> bool {
        let wanted = self.arity.unsigned_abs() as usize;
        if self.arity < 0 { args >= wanted } else { args == wanted }
    }

    /// All ACL categories, including those implied by the flags.
    #[must_use]
    pub fn all_categories(&self) -> Categories {
        let mut all = self.categories;
        all.set(Categories::WRITE, all.contains(Categories::WRITE) || self.flags.contains(Flags::WRITE));
        let reads = self.flags.contains(Flags::READONLY) && !all.contains(Categories::SCRIPTING);
        all.set(Categories::READ, all.contains(Categories::READ) || reads);
        let admin = self.flags.contains(Flags::ADMIN);
        all.set(Categories::ADMIN, all.contains(Categories::ADMIN) || admin);
        all.set(Categories::DANGEROUS, all.contains(Categories::DANGEROUS) || admin);
        all.set(Categories::PUBSUB, all.contains(Categories::PUBSUB) || self.flags.contains(Flags::PUBSUB));
        all.set(
            Categories::BLOCKING,
            all.contains(Categories::BLOCKING) || self.flags.contains(Flags::BLOCKING),
        );
        let fast = self.flags.contains(Flags::FAST);
        all.set(Categories::FAST, fast);
        all.set(Categories::SLOW, !fast);
        all
    }

    /// Whether it changes the state, and therefore goes through the log.
    #[must_use]
    pub fn is_write(&self) -> bool {
        matches!(self.handler, Handler::Write(_))
    }

    /// The indexes of the keys in `args`, which includes the name and has the right arity.
    ///
    /// # Errors
    /// If a `numkeys` argument is not a number or exceeds the remaining arguments.
    pub fn key_positions(&self, args: &[&[u8]]) -> Result<KeyPositions, CommandError> {
        let mut positions = KeyPositions::new();
        for spec in self.keys {
            spec.positions(args, behaviour(NEWEST), &mut positions)?;
        }
        Ok(positions)
    }

    /// The hash slot of the first key; `None` if there is no key.
    #[must_use]
    pub fn slot(&self, args: &[&[u8]]) -> Option<u16> {
        let positions = self.key_positions(args).ok()?;
        positions.first().map(|&i| crate::state::slot::slot(args[i]))
    }
}

/// The indexes of keys among the arguments.
pub type KeyPositions = smallvec::SmallVec<[usize; 4]>;

/// A key specification: where some keys of a command are, and how it accesses them.
#[derive(Clone, Copy, Debug)]
pub struct KeySpec {
    /// How the keys are accessed.
    pub flags: KeyFlags,
    /// How to find the first key.
    pub begin: BeginSearch,
    /// How to find the remaining keys.
    pub find: FindKeys,
}

/// How to find the first key (`begin_search` in `COMMAND INFO`).
#[derive(Clone, Copy, Debug)]
pub enum BeginSearch {
    /// At this index.
    Index(usize),
    /// By a function, which may find none. Reported to clients as `unknown`.
    Custom(Finder),
    /// By a function. Cluster versions without [`Behaviour::finds_keys_as_commands_do`] use the second one.
    CustomVersioned(Finder, Finder),
    /// By a function. Reported to clients as this index.
    CustomIndex(usize, Finder),
    /// By a function. Reported to clients as a keyword and the index at which to start searching for it; a negative index searches
    /// backwards from the end. Cluster versions without [`Behaviour::finds_keys_as_commands_do`] use the plain keyword search if the index
    /// is not negative.
    CustomKeyword(&'static str, i64, Finder),
}

/// Finds the index of the first key among the arguments.
pub type Finder = fn(&[&[u8]]) -> Option<usize>;

/// How to find the remaining keys (`find_keys` in `COMMAND INFO`).
#[derive(Clone, Copy, Debug)]
pub enum FindKeys {
    /// A range of arguments.
    Range {
        /// The offset of the last key from the first. If negative, it counts from the end of the arguments (-1: the last one).
        last: i32,
        /// The distance from one key to the next.
        step: usize,
    },
    /// An argument gives the number of keys. Offsets count from the index that [`BeginSearch`] found.
    KeyNum {
        /// The offset of the number.
        number: usize,
        /// The offset of the first key.
        first: usize,
        /// The distance from one key to the next.
        step: usize,
    },
    /// The first of several equal parts of the remaining arguments, such as the first half in XREAD.
    Part {
        /// The number of parts.
        parts: usize,
        /// The distance from one key to the next.
        step: usize,
    },
}

impl KeySpec {
    /// Appends the positions of the keys.
    pub(crate) fn positions(
        &self,
        args: &[&[u8]],
        level: &Behaviour,
        out: &mut KeyPositions,
    ) -> Result<(), CommandError> {
        const INVALID: CommandError = CommandError::fixed("ERR Invalid arguments specified for command");
        let is_exact = level.finds_keys_as_commands_do;
        let begin = match self.begin {
            BeginSearch::Index(i) => Some(i),
            BeginSearch::CustomKeyword(word, from @ 0.., _) if !is_exact => {
                let is_word = |arg: &&[u8]| arg.eq_ignore_ascii_case(word.as_bytes());
                let from = from as usize;
                args.iter().skip(from).position(is_word).map(|i| from + i + 1)
            }
            BeginSearch::CustomVersioned(_, before) if !is_exact => before(args),
            BeginSearch::Custom(find)
            | BeginSearch::CustomVersioned(find, _)
            | BeginSearch::CustomIndex(_, find)
            | BeginSearch::CustomKeyword(_, _, find) => find(args),
        };
        let Some(begin) = begin else { return Ok(()) };
        match self.find {
            FindKeys::Range { last, step } => {
                let end = match usize::try_from(last) {
                    Ok(last) => begin + last,
                    Err(_) => args.len().saturating_sub(last.unsigned_abs() as usize),
                };
                out.extend((begin..=end.min(args.len() - 1)).step_by(step));
            }
            FindKeys::Part { parts, step } => {
                let end = begin + args.len().saturating_sub(begin) / parts;
                out.extend((begin..end).step_by(step));
            }
            FindKeys::KeyNum { number, first, step } => {
                let count = args.get(begin + number).and_then(|arg| quorate_data::number::parse_i64(arg));
                let count = count.and_then(|n| usize::try_from(n).ok()).ok_or(INVALID)?;
                if count > args.len() || begin + first + count.saturating_sub(1) * step >= args.len() {
                    return Err(INVALID);
                }
                out.extend((0..count).map(|i| begin + first + i * step));
            }
        }
        Ok(())
    }
}

/// An argument, for `COMMAND DOCS`.
#[derive(Clone, Copy, Debug)]
pub struct Argument {
    /// Its name.
    pub name: &'static str,
    /// Its type, as `COMMAND DOCS` calls it.
    pub kind: &'static str,
    /// The keyword that precedes it or stands for it; empty if there is none.
    pub token: &'static str,
    /// Which key specification finds it, if it is a key.
    pub key_spec: Option<u8>,
    /// Whether it is optional, and whether it may repeat.
    pub flags: ArgumentFlags,
    /// The nested arguments of a `block` or a `oneof`.
    pub arguments: &'static [Argument],
}

/// A command group, as in `COMMAND DOCS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Bitmaps.
    Bitmap,
    /// Cluster management.
    Cluster,
    /// Connection management.
    Connection,
    /// Keys of any type.
    Generic,
    /// Geospatial indexes.
    Geo,
    /// Hashes.
    Hash,
    /// HyperLogLog.
    Hyperloglog,
    /// Lists.
    List,
    /// Pub/Sub.
    Pubsub,
    /// Scripts and functions.
    Scripting,
    /// Redis Sentinel.
    Sentinel,
    /// Server management.
    Server,
    /// Sets.
    Set,
    /// Sorted sets.
    SortedSet,
    /// Streams.
    Stream,
    /// Strings.
    String,
    /// Transactions.
    Transactions,
}

impl Group {
    /// The name in `COMMAND DOCS`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Bitmap => "bitmap",
            Self::Cluster => "cluster",
            Self::Connection => "connection",
            Self::Generic => "generic",
            Self::Geo => "geo",
            Self::Hash => "hash",
            Self::Hyperloglog => "hyperloglog",
            Self::List => "list",
            Self::Pubsub => "pubsub",
            Self::Scripting => "scripting",
            Self::Sentinel => "sentinel",
            Self::Server => "server",
            Self::Set => "set",
            Self::SortedSet => "sorted-set",
            Self::Stream => "stream",
            Self::String => "string",
            Self::Transactions => "transactions",
        }
    }
}

/// Whether a script may call a command (R13).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptPolicy {
    /// Yes: its result depends only on the replicated state.
    Allowed,
    /// No.
    Refused,
}

bitflags! {
    /// Command flags, named as in `COMMAND INFO`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Flags: u32 {
        /// Changes data.
        const WRITE = 1;
        /// Reads data.
        const READONLY = 1 << 1;
        /// Rejected when out of memory.
        const DENYOOM = 1 << 2;
        /// For administrators.
        const ADMIN = 1 << 3;
        /// A Pub/Sub command.
        const PUBSUB = 1 << 4;
        /// Not allowed in scripts.
        const NOSCRIPT = 1 << 5;
        /// May block.
        const BLOCKING = 1 << 6;
        /// Allowed while loading.
        const LOADING = 1 << 7;
        /// Allowed on a stale replica.
        const STALE = 1 << 8;
        /// Not shown by MONITOR.
        const SKIP_MONITOR = 1 << 9;
        /// Not in the slow log.
        const SKIP_SLOWLOG = 1 << 10;
        /// Redirected with ASK only after ASKING.
        const ASKING = 1 << 11;
        /// Constant or logarithmic time.
        const FAST = 1 << 12;
        /// Allowed before authentication.
        const NO_AUTH = 1 << 13;
        /// Counts as a write, although it may write no key.
        const MAY_REPLICATE = 1 << 14;
        /// Not allowed during asynchronous loading.
        const NO_ASYNC_LOADING = 1 << 15;
        /// Not allowed in a transaction.
        const NO_MULTI = 1 << 16;
        /// The keys' positions depend on the arguments.
        const MOVABLEKEYS = 1 << 17;
        /// Allowed while a script blocks the server.
        const ALLOW_BUSY = 1 << 18;
        /// It may have no keys at all.
        const NO_MANDATORY_KEYS = 1 << 19;
        /// Not for clients: only written by Quorate itself.
        const INTERNAL = 1 << 31;
    }

    /// ACL categories.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Categories: u32 {
        /// `@keyspace`
        const KEYSPACE = 1;
        /// `@read`
        const READ = 1 << 1;
        /// `@write`
        const WRITE = 1 << 2;
        /// `@set`
        const SET = 1 << 3;
        /// `@sortedset`
        const SORTEDSET = 1 << 4;
        /// `@list`
        const LIST = 1 << 5;
        /// `@hash`
        const HASH = 1 << 6;
        /// `@string`
        const STRING = 1 << 7;
        /// `@bitmap`
        const BITMAP = 1 << 8;
        /// `@hyperloglog`
        const HYPERLOGLOG = 1 << 9;
        /// `@geo`
        const GEO = 1 << 10;
        /// `@stream`
        const STREAM = 1 << 11;
        /// `@pubsub`
        const PUBSUB = 1 << 12;
        /// `@admin`
        const ADMIN = 1 << 13;
        /// `@fast`
        const FAST = 1 << 14;
        /// `@slow`
        const SLOW = 1 << 15;
        /// `@blocking`
        const BLOCKING = 1 << 16;
        /// `@dangerous`
        const DANGEROUS = 1 << 17;
        /// `@connection`
        const CONNECTION = 1 << 18;
        /// `@transaction`
        const TRANSACTION = 1 << 19;
        /// `@scripting`
        const SCRIPTING = 1 << 20;
        /// `@lock`
        const LOCK = 1 << 21;
        /// `@queue`
        const QUEUE = 1 << 22;
    }

    /// How a command accesses a key, named as in `COMMAND INFO`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct KeyFlags: u32 {
        /// Reads it only.
        const RO = 1;
        /// Reads and writes it.
        const RW = 1 << 1;
        /// Overwrites it.
        const OW = 1 << 2;
        /// Removes it.
        const RM = 1 << 3;
        /// Its contents may be returned.
        const ACCESS = 1 << 4;
        /// Changes its contents, depending on them.
        const UPDATE = 1 << 5;
        /// Adds to it.
        const INSERT = 1 << 6;
        /// Removes data from it.
        const DELETE = 1 << 7;
        /// Not a key, but routed like one.
        const NOT_KEY = 1 << 8;
        /// Not all keys are found.
        const INCOMPLETE = 1 << 9;
        /// The flags depend on the arguments.
        const VARIABLE_FLAGS = 1 << 10;
    }

    /// Whether an argument is optional or may repeat, named as in `COMMAND DOCS`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ArgumentFlags: u8 {
        /// It is optional.
        const OPTIONAL = 1;
        /// It may repeat.
        const MULTIPLE = 1 << 1;
        /// Its token repeats with it.
        const MULTIPLE_TOKEN = 1 << 2;
    }
}
