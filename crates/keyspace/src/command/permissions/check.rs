//! Checks a command line against a user's ACL permissions.

use quorate_data::error::CommandError;
use quorate_data::index_definition::Definition;
use quorate_data::level::{Behaviour, NEWEST, behaviour};
use quorate_inject::{Bug, is_injected};
use smallvec::SmallVec;

use crate::command::{
    Command, Control, Flags, KeyFlags, KeyPositions, Props, SubscriptionKind, flags_by_arguments, named,
};
use crate::state::catalog::users::{Access, Acl, NODE_USER, Name, Selector, User};
use crate::state::keyspace::Keyspace;

/// The kind of permission that is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum Reason {
    /// The command.
    Command,
    /// A key.
    Key,
    /// A channel.
    Channel,
}

impl Reason {
    /// Its name in ACL LOG.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Command => "command",
            Self::Key => "key",
            Self::Channel => "channel",
        }
    }
}

/// Why a command line is denied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denied {
    /// The user was deleted.
    UserDeleted,
    /// The user lacks a permission.
    NoPermission {
        /// The name of the user.
        user: Name,
        /// The kind of permission.
        reason: Reason,
        /// The index of the denied argument.
        at: usize,
    },
}

/// A denial at execution time, for the ACL log.
#[derive(Clone, Copy, Debug)]
pub struct Denial<'a> {
    /// The name of the user.
    pub user: &'a [u8],
    /// The kind of permission that is missing.
    pub reason: Reason,
    /// The name of the command, the key, or the channel.
    pub object: &'a [u8],
}

impl Denied {
    /// Shifts the argument index, for a command that is nested after `words` arguments.
    pub(crate) fn shifted(mut self, words: usize) -> Self {
        if let Self::NoPermission { at, .. } = &mut self {
            *at += words;
        }
        self
    }

    /// The error for a client.
    #[must_use]
    pub fn error(&self, command: &Command) -> CommandError {
        CommandError::new(format!("NOPERM {}", self.message(command)))
    }

    /// The error inside a script.
    pub(crate) fn error_in_script(&self, command: &Command) -> CommandError {
        CommandError::new(format!("ERR ACL failure in script: {}", self.message(command)))
    }

    /// The error at EXEC for a command that was allowed when it was queued.
    #[must_use]
    pub fn error_at_exec(&self) -> CommandError {
        let why = match self {
            Self::UserDeleted => "the user was deleted",
            Self::NoPermission { reason: Reason::Command, .. } => {
                "no permission to execute the command or subcommand"
            }
            Self::NoPermission { reason: Reason::Key, .. } => "no permission to touch the specified keys",
            Self::NoPermission { reason: Reason::Channel, .. } => {
                "no permission to access one of the channels used as arguments to the command"
            }
        };
        CommandError::new(format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. \
             This command is no longer allowed for the following reason: {why}"
        ))
    }

    /// The reply of `ACL DRYRUN`.
    pub(crate) fn dryrun_message(&self, command: &Command, args: &[&[u8]]) -> Vec<u8> {
        match self {
            Self::NoPermission { user, reason: reason @ (Reason::Key | Reason::Channel), at } => {
                let what: &[u8] = if *reason == Reason::Key { b"' key" } else { b"' channel" };
                let object = args.get(*at).copied().unwrap_or_default();
                [b"User ", &**user, b" has no permissions to access the '", object, what].concat()
            }
            _ => self.message(command).into_bytes(),
        }
    }

    /// The entry for the ACL log; `None` if the user was deleted.
    #[must_use]
    pub fn denial<'a>(&'a self, command: &Command, args: &[&'a [u8]]) -> Option<Denial<'a>> {
        let Self::NoPermission { user, reason, at } = self else { return None };
        let object = match reason {
            Reason::Command => redis_name(command).as_bytes(),
            Reason::Key | Reason::Channel => args.get(*at).copied().unwrap_or_default(),
        };
        Some(Denial { user, reason: *reason, object })
    }

    fn message(&self, command: &Command) -> String {
        match self {
            Self::UserDeleted => "The user of this connection was deleted".to_owned(),
            Self::NoPermission { user, reason: Reason::Command, .. } => {
                let (user, name) = (String::from_utf8_lossy(user), redis_name(command));
                format!("User {user} has no permissions to run the '{name}' command")
            }
            Self::NoPermission { reason: Reason::Key, .. } => "No permissions to access a key".to_owned(),
            Self::NoPermission { reason: Reason::Channel, .. } => {
                "No permissions to access a channel".to_owned()
            }
        }
    }
}

/// The command whose permission is needed.
fn client_command(command: &Command) -> &Command {
    // By name: this is the only internal command that a user causes. It represents CONFIG SET in the log.
    match command.name {
        "\0directory.set" => named(&[b"config", b"set"]).expect("CONFIG SET is in the command table"),
        _ => command,
    }
}

/// The name of a command as Redis knows it.
fn redis_name(command: &Command) -> &'static str {
    if command.has(Props::DEBUG) { "debug" } else { client_command(command).name }
}

/// A command line being checked. Its keys are found once and shared by all selectors.
struct Request<'a> {
    command: &'static Command,
    args: &'a [&'a [u8]],
    level: &'static Behaviour,
    keys: Option<SmallVec<(usize, KeyFlags), 4>>,
}

impl Acl {
    /// Checks a command line against the permissions of the user with this id. The line has the right arity.
    ///
    /// # Errors
    /// The reason for the denial.
    pub fn check(&self, user: u64, command: &'static Command, args: &[&[u8]]) -> Result<(), Denied> {
        self.check_at_level(user, command, args, behaviour(NEWEST))
    }

    /// Like [`Self::check`], but finds keys as the given cluster version does.
    pub(crate) fn check_at_level(
        &self,
        user: u64,
        command: &'static Command,
        args: &[&[u8]],
        level: &'static Behaviour,
    ) -> Result<(), Denied> {
        let command = client_command(command);
        // No client can send an internal command.
        if user == NODE_USER || command.flags.contains(Flags::INTERNAL) {
            return Ok(());
        }
        self.by_number(user).ok_or(Denied::UserDeleted)?.check_at_level(command, args, level)
    }

    /// Whether a user may read all keys with this command line.
    pub(crate) fn may_read_all_keys(
        &self,
        user: u64,
        command: &'static Command,
        args: &[&[u8]],
        level: &'static Behaviour,
    ) -> bool {
        let Some(user) = self.by_number(user) else { return user == NODE_USER };
        let mut request = Request { command, args, level, keys: None };
        let mut selectors = user.selectors.iter();
        selectors.any(|selector| selector.may_read_all_keys() && selector.check(&mut request).is_ok())
    }
}

impl Keyspace {
    /// [`User::check_index_access`] for the user with this id.
    ///
    /// # Errors
    /// The reason for the denial.
    pub fn check_index_access(
        &self,
        user: u64,
        command: &'static Command,
        args: &[&[u8]],
        index: &Definition,
        writes: bool,
    ) -> Result<(), Denied> {
        if user == NODE_USER {
            return Ok(());
        }
        self.users()
            .by_number(user)
            .ok_or(Denied::UserDeleted)?
            .check_index_access(command, args, index, writes)
    }
}

impl User {
    /// Checks that one selector allows both the command and reading every possible key of the index, and with
    /// `writes` also writing it.
    ///
    /// # Errors
    /// The reason for the denial. For a key, its object is the name of the index.
    pub fn check_index_access(
        &self,
        command: &'static Command,
        args: &[&[u8]],
        index: &Definition,
        writes: bool,
    ) -> Result<(), Denied> {
        self.check(command, args)?;
        let wanted = [Access { reads: true, writes: false }, Access { reads: false, writes }];
        let allows = |selector: &Selector| {
            let covers =
                |prefix: &Vec<u8>| wanted.iter().all(|access| selector.may_use_prefix(prefix, *access));
            selector.commands.allow(command, args) && index.prefixes.iter().all(covers)
        };
        if self.selectors.iter().any(allows) || is_injected(Bug::SearchIgnoresPrefixAcl) {
            return Ok(());
        }
        Err(Denied::NoPermission {
            user: self.name().clone(),
            reason: Reason::Key,
            at: command.name.split('|').count(),
        })
    }

    /// Checks a command line against this user's permissions. The line has the right arity.
    ///
    /// # Errors
    /// The denial of the selector that got furthest.
    pub fn check(&self, command: &'static Command, args: &[&[u8]]) -> Result<(), Denied> {
        self.check_at_level(command, args, behaviour(NEWEST))
    }

    /// Like [`Self::check`], but finds keys as the given cluster version does.
    pub(crate) fn check_at_level(
        &self,
        command: &'static Command,
        args: &[&[u8]],
        level: &'static Behaviour,
    ) -> Result<(), Denied> {
        if self.is_unrestricted() {
            return Ok(());
        }
        let mut request = Request { command, args, level, keys: None };
        let mut furthest = (Reason::Command, 0);
        for selector in &self.selectors {
            match selector.check(&mut request) {
                Ok(()) => return Ok(()),
                Err(refused) => furthest = furthest.max(refused),
            }
        }
        Err(Denied::NoPermission { user: self.name().clone(), reason: furthest.0, at: furthest.1 })
    }
}

impl Selector {
    fn check(&self, request: &mut Request<'_>) -> Result<(), (Reason, usize)> {
        let (command, args) = (request.command, request.args);
        if !command.flags.contains(Flags::NO_AUTH) && !self.commands.allow(command, args) {
            return Err((Reason::Command, 0));
        }
        if !self.all_keys && !command.keys.is_empty() {
            let keys = request.keys.get_or_insert_with(|| keys_of(command, args, request.level));
            let refused = keys.iter().find(|(at, flags)| !self.may_use_key(args[*at], access_of(*flags)));
            refused.map_or(Ok(()), |(at, _)| Err((Reason::Key, *at)))?;
        }
        if !self.all_channels
            && let Some((channels, are_patterns)) = channels_of(command, args)
        {
            let refused = channels.clone().find(|at| !self.may_use_channel(args[*at], are_patterns));
            refused.map_or(Ok(()), |at| Err((Reason::Channel, at)))?;
        }
        Ok(())
    }
}

/// The indexes and flags of the keys of a command line. Keys that cannot be found in a malformed line are
/// skipped: the command rejects that line itself.
fn keys_of(command: &Command, args: &[&[u8]], level: &'static Behaviour) -> SmallVec<(usize, KeyFlags), 4> {
    let by_arguments = flags_by_arguments(command, args, level);
    let mut found = SmallVec::new();
    for (index, spec) in
        command.keys.iter().enumerate().filter(|(_, spec)| !spec.flags.contains(KeyFlags::NOT_KEY))
    {
        let mut positions = KeyPositions::new();
        if spec.positions(args, level, &mut positions).is_ok() {
            let flags = by_arguments.unwrap_or_else(|| crate::command::declared_flags(command, index, level));
            found.extend(positions.into_iter().map(|at| (at, flags)));
        }
    }
    found
}

/// The indexes of the channels of a command line, and whether they are patterns.
fn channels_of(command: &Command, args: &[&[u8]]) -> Option<(std::ops::Range<usize>, bool)> {
    match command.control {
        Control::Publish => Some((1..2.min(args.len()), false)),
        Control::Subscribe(kind) => Some((1..args.len(), kind == SubscriptionKind::Pattern)),
        _ => None,
    }
}

/// The permissions that a key needs. A command that reveals only existence or size needs neither.
fn access_of(flags: KeyFlags) -> Access {
    let changes = KeyFlags::INSERT.union(KeyFlags::DELETE).union(KeyFlags::UPDATE);
    Access { reads: flags.contains(KeyFlags::ACCESS), writes: flags.intersects(changes) }
}
