//! Protects the write-behind queue of an origin, the HTTP source of a cache.
//!
//! The node sends each job of that queue to the origin as a PUT or a DELETE. Permission to change the queue
//! is therefore permission to write every key of the origin.

use quorate_data::error::CommandError;
use quorate_data::glob;
use quorate_data::types::queue::Job;
use quorate_data::value::Value;

use crate::command::invoke::context::WriteCtx;
use crate::command::patterns::cache_leases::is_lease_command;
use crate::command::routing::{resolve_any, unwrap_once};
use crate::command::server::connection::parse_db;
use crate::command::{Change, Command, Flags, Nested};
use crate::state::catalog::users::{Access, KeyPattern, NODE_USER, Selector};
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::{Capture, CaptureTarget, ORIGIN_BACKLOG_FULL};

type Outcome = Result<(), CommandError>;

/// Only this database has origins.
const ORIGIN_DB: usize = 0;

const WRITES: Access = Access { reads: false, writes: true };

const QUEUE_DENIED: CommandError = CommandError::fixed(
    "NOPERM changing the queue of an origin needs the permission to write all keys of that origin",
);
const INDIRECT_DENIED: CommandError = CommandError::fixed(
    "NOPERM below cluster version 7, a user that can write the queue of an origin but not all its keys \
     cannot run scripts or add jobs with CALL",
);
const RETRY_REFUSED: CommandError = CommandError::fixed(
    "ERR the retry could send an older value after a newer one: write the key again, or run QUORATE UPGRADE",
);
const SWAP_REFUSED: CommandError =
    CommandError::fixed("ERR SWAPDB cannot exchange database 0 while its writes are sent to an origin");

impl WriteCtx<'_> {
    /// Checks a write command against the origins, from cluster version 7 on. It runs before the handler of
    /// every write.
    #[cold]
    pub(crate) fn check_origins(&mut self) -> Outcome {
        let db = self.db();
        let keyspace = &mut *self.keyspace;
        if !keyspace.level().bounds_captures || keyspace.origin_captures().next().is_none() {
            return Ok(());
        }
        // In a script, the previous command may have been a cache fill.
        keyspace.events.cdc.is_fill = false;
        let Some(command) = resolve_any(self.args).filter(|_| keyspace.caller != NODE_USER) else {
            return Ok(());
        };
        keyspace.check_origin_queues(keyspace.caller, command, self.args)?;
        // A script or a transaction may have stored another type where the job for this write belongs.
        let is_blocked = |capture: &Capture| {
            let queue = keyspace.live(capture.db, keyspace.settings.rules.hash(&capture.key), &capture.key);
            queue.is_some_and(|record| !matches!(record.value, Value::Queue(_)))
                && !is_lease_command(command, self.args)
                && written_keys(command, self.args).any(|key| capture.matches(db, key))
        };
        if keyspace.origin_captures().any(is_blocked) { Err(ORIGIN_BACKLOG_FULL) } else { Ok(()) }
    }
}

impl Keyspace {
    /// Checks a client's command against the origins before it enters the log. Below cluster version 7, apply
    /// does not check it.
    ///
    /// # Errors
    /// If the command could make the node write keys at an origin that the user may not write.
    pub fn check_origins_before_log(&self, user: u64, args: &[&[u8]]) -> Outcome {
        if self.level().bounds_captures {
            return Ok(());
        }
        let args = unwrap_once(args);
        let Some(command) = resolve_any(args) else { return Ok(()) };
        self.check_origin_queues(user, command, args)?;
        // The commands of scripts and jobs are not known before apply.
        let runs_commands = command.writing_script().is_some()
            || matches!(command.nested, Nested::Job | Nested::Saga)
                && args.iter().skip(3).any(|word| word.eq_ignore_ascii_case(b"CALL"));
        let could_forge = |capture: &Capture| {
            self.selectors(user).any(|selector| selector.may_use_key(&capture.key, WRITES))
                && !self.may_write_prefix(user, &capture.pattern)
        };
        if runs_commands && self.origin_captures().any(could_forge) { Err(INDIRECT_DENIED) } else { Ok(()) }
    }

    /// Checks a `QJOB RETRY` at the shard of its queue before it enters the log. From cluster version 9 on,
    /// apply skips the outdated jobs instead.
    ///
    /// # Errors
    /// If it could send an older value of a key to an origin after a newer one.
    pub fn check_origin_retry(&self, args: &[&[u8]]) -> Outcome {
        let args = unwrap_once(args);
        let [_, what, key, ids @ ..] = args else { return Ok(()) };
        let is_retry = what.eq_ignore_ascii_case(b"RETRY")
            && resolve_any(args).is_some_and(|command| command.effects.change == Change::ManageJobs);
        if !is_retry || self.level().protects_origins || !self.queues_for_origin(ORIGIN_DB, key) {
            return Ok(());
        }
        // Nothing here shows whether a newer write has followed.
        if !self.level().identifies_jobs || self.is_metadata_only() {
            return Err(RETRY_REFUSED);
        }

        let Some(queue) = self.queue(ORIGIN_DB, key) else { return Ok(()) };
        let is_outdated = |job: &Job| job.is_dead_letter() && queue.is_outdated(job);
        let has_outdated = match ids {
            [b"*"] => queue.jobs_from(0).any(is_outdated),
            _ => {
                let numbers = ids.iter().flat_map(|id| queue.find_to_manage(id, self.level()));
                numbers.filter_map(|number| queue.job(number)).any(is_outdated)
            }
        };
        if has_outdated { Err(RETRY_REFUSED) } else { Ok(()) }
    }

    fn check_origin_queues(&self, user: u64, command: &Command, args: &[&[u8]]) -> Outcome {
        if let (Change::SwapDb, [_, a, b]) = (command.effects.change, args)
            && let (Ok(a), Ok(b)) = (parse_db(a, self.databases()), parse_db(b, self.databases()))
            && (a == ORIGIN_DB) != (b == ORIGIN_DB)
            && self.origin_captures().next().is_some()
        {
            return Err(SWAP_REFUSED);
        }
        // In every database: MOVE could bring the queue from there.
        let is_denied = |capture: &Capture| {
            !self.may_write_prefix(user, &capture.pattern)
                && written_keys(command, args).any(|key| *key == *capture.key)
        };
        if self.origin_captures().any(is_denied) { Err(QUEUE_DENIED) } else { Ok(()) }
    }

    fn origin_captures(&self) -> impl Iterator<Item = &Capture> {
        self.events
            .cdc
            .captures
            .iter()
            .filter(|capture| capture.into == CaptureTarget::Queue && capture.db == ORIGIN_DB)
    }

    fn selectors(&self, user: u64) -> impl Iterator<Item = &Selector> {
        self.users().by_number(user).into_iter().flat_map(|user| &user.selectors)
    }

    /// Whether a user may write every key that begins with `prefix`.
    fn may_write_prefix(&self, user: u64, prefix: &[u8]) -> bool {
        // A pattern that matches the prefix and ends with a wildcard matches every longer name too.
        let covers = |KeyPattern { access, pattern }: &KeyPattern| {
            let is_open_ended =
                pattern.ends_with(b"*") && !pattern.ends_with(b"\\*") && !pattern.contains(&b'[');
            access.writes && is_open_ended && glob::matches(pattern, prefix)
        };
        self.selectors(user).any(|selector| selector.all_keys || selector.keys.iter().any(covers))
    }
}

/// The keys of a write command. A script has none: each of its commands is checked.
fn written_keys<'a>(command: &Command, args: &[&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
    let positions = command.key_positions(args).ok().filter(|_| command.flags.contains(Flags::WRITE));
    positions.unwrap_or_default().into_iter().map(|at| args[at])
}
