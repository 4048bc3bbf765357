//! [`Command`]: the record that describes a command. A feature asks the record, never the name.

pub(crate) mod cost;
mod docs;
mod effects;
pub(super) mod family;
mod flags;
mod keys;
mod props;
pub(super) mod variable_flags;

use quorate_data::error::CommandError;
use quorate_data::level::{Behaviour, NEWEST, behaviour};
use quorate_data::types::json::is_simple_path;
use quorate_inject::{Bug, is_injected};

pub(crate) use self::cost::{Cost, CostKind};
pub use self::effects::Merge;
pub(crate) use self::effects::*;
pub use self::{docs::*, flags::*, keys::*, props::*};
use super::invoke::context::{ReadCtx, WriteCtx};
use super::reply::Reply;

/// Below its own cluster version, a command of up to this one cannot run but is partly visible: it has an
/// arity and keys. Released binaries behave that way.
pub const ALWAYS_KNOWN_LEVEL: u16 = 7;

/// The handler of a read-only command.
pub type ReadFn = fn(&ReadCtx<'_>, &mut Reply<'_>) -> Result<(), CommandError>;

/// The handler of a write command.
pub type WriteFn = fn(&mut WriteCtx<'_>, &mut Reply<'_>) -> Result<(), CommandError>;

/// A predicate on the arguments of a command.
pub type ArgsPredicate = fn(&[&[u8]]) -> bool;

/// A check of the arguments of a command.
pub type ArgsCheck = fn(&[&[u8]]) -> Result<(), CommandError>;

/// Derives key flags from the arguments. `None` stands for the declared flags.
pub type KeyFlagsFn = fn(&[&[u8]], &Behaviour) -> Option<KeyFlags>;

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
    /// The session executes it outside of the log. In a transaction or a script, this function runs from the
    /// log entry (R18).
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
    /// The description before [`Behaviour::has_module_types`], if it differs.
    pub old_summary: Option<&'static str>,
    /// The documentation group.
    pub group: Group,
    /// Hints for clients, mainly cluster clients.
    pub tips: &'static [&'static str],
    /// The arguments, for `COMMAND DOCS`.
    pub arguments: &'static [Argument],
    /// The subcommands of a container.
    pub subcommands: &'static [Command],
    /// How it differs from Redis 7.2, for the generated reference.
    pub note: &'static str,
    /// It does only what its note describes.
    pub is_partial: bool,
    /// Its properties.
    pub props: Props,
    /// Its secret arguments.
    pub secrets: Secrets,
    /// Set if it lists or counts the keys of a database.
    pub scans: Option<KeyScan>,
    /// Set if a session executes it with a search index.
    pub search: Option<SearchCommand>,
    /// The flags of its first key specification before [`Behaviour::follows_redis_8_8`], if they differ.
    pub old_key_flags: Option<KeyFlags>,
    /// Set if the arguments decide the key flags.
    pub key_flags_by: Option<KeyFlagsFn>,
    /// Limits that admission checks, so that a violation aborts a transaction. It skips
    /// [plain](super::admission::is_plain) commands.
    pub limits: Option<ArgsCheck>,
    /// For a command of the session: the handler for scripts, which returns only replicated data (R13).
    pub in_scripts: Option<ReadFn>,
    /// The commands that it contains.
    pub nested: Nested,
    /// Its meaning for the state of a connection.
    pub control: Control,
    /// For an audited command: whether the arguments only ask for a report. Monitoring tools repeat those, so
    /// the audit log omits them.
    pub only_reports: Option<ArgsPredicate>,
    /// How its changes of keys are translated.
    pub(crate) effects: Effects,
    /// How it is charged for its work and its memory.
    pub(crate) cost: Cost,
    /// What executes it.
    pub handler: Handler,
}

impl Command {
    /// Whether it has any of these properties.
    #[inline]
    #[must_use]
    pub fn has(&self, props: Props) -> bool {
        self.props.intersects(props)
    }

    /// Whether its name means anything at a cluster version. Otherwise older members lack it, so apply must
    /// not use its record at all.
    #[inline]
    #[must_use]
    pub fn is_known_at(&self, level: &Behaviour) -> bool {
        self.level <= ALWAYS_KNOWN_LEVEL || self.level <= level.level || is_injected(Bug::LaterCommandVisible)
    }

    /// Whether a standalone server refuses the command.
    #[must_use]
    pub fn needs_cluster(&self) -> bool {
        self.name.starts_with("cluster|") || self.name == "asking"
    }

    /// Whether it has a JSONPath that may visit a whole document. Any argument of a read, after its keys, is
    /// taken for a path.
    #[must_use]
    pub fn searches_document(&self, args: &[&[u8]]) -> bool {
        if self.group != Group::Json {
            return false;
        }
        let keys = self.key_positions(args).unwrap_or_default();
        match self.is_write() {
            true => keys.iter().filter_map(|at| args.get(at + 1)).any(|path| !is_simple_path(path)),
            false => keys.last().is_some_and(|at| args[at + 1..].iter().any(|path| !is_simple_path(path))),
        }
    }

    /// Whether it deletes all keys of a database.
    #[must_use]
    pub fn is_flush(&self) -> bool {
        matches!(self.effects.change, Change::FlushDb | Change::FlushAll)
    }

    /// Whether it runs a script or a function.
    #[must_use]
    pub fn is_script(&self) -> bool {
        matches!(self.nested, Nested::Script(_))
    }

    /// The source of its script, unless that can only read.
    #[must_use]
    pub fn writing_script(&self) -> Option<ScriptSource> {
        match self.nested {
            Nested::Script(source) if !self.flags.contains(Flags::READONLY) => Some(source),
            _ => None,
        }
    }

    /// Whether the command may block with these arguments.
    #[must_use]
    pub fn may_block(&self, args: &[&[u8]]) -> bool {
        self.flags.contains(Flags::BLOCKING) && self.blocks.is_none_or(|waits| waits(args))
    }

    /// Whether it pops or moves an element of a list or a sorted set, and blocks while there is none.
    #[must_use]
    pub fn is_blocking_pop(&self) -> bool {
        self.flags.contains(Flags::BLOCKING)
            && self.categories.intersects(Categories::LIST | Categories::SORTEDSET)
    }

    /// The name without the container's.
    #[must_use]
    pub fn short_name(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(_, name)| name)
    }

    /// The subcommands that COMMAND lists. Redis treats those of DEBUG as plain arguments.
    #[must_use]
    pub fn listed_subcommands(&self) -> &'static [Command] {
        if self.has(Props::DEBUG) { &[] } else { self.subcommands }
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

    /// The handler that answers it without a change or a wait.
    #[inline]
    pub(crate) fn read_handler(&self) -> Option<ReadFn> {
        match self.handler {
            Handler::Read(read) | Handler::Connection(read) | Handler::ReadOrBlock { read, .. } => Some(read),
            Handler::Write(_) | Handler::SessionOrWrite(_) | Handler::Session | Handler::Container => None,
        }
    }

    /// Whether it changes the state, and therefore goes through the log.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self.handler {
            Handler::Write(_) => true,
            Handler::SessionOrWrite(_) => self.flags.contains(Flags::WRITE),
            _ => false,
        }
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
        positions.first().map(|&i| crate::state::sharding::slot::slot(args[i]))
    }
}
