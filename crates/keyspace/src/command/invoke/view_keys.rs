//! Loads the keys of a read view into a workspace just before each command needs them, so that a script or a
//! transaction runs only once.

use std::cell::{Cell, OnceCell};

use quorate_data::error::CommandError;
use scoped_tls_hkt::scoped_thread_local;

use super::context::ReadCtx;
use crate::command::admission::Route;
use crate::command::reply::Reply;
use crate::command::{Categories, Command, Flags, Handler, KeyFlags, Props, resolve_logged};
use crate::state::keyspace::Keyspace;
use crate::state::storage::table::Record;
use crate::state::versions::read_views::ViewDatabase;

/// The most keys that are loaded for a transaction or a script that depends on all keys.
const ALL_KEYS_MAX: usize = 100_000;

const TOO_MANY_KEYS: CommandError = CommandError::fixed(
    "ERR in a snapshot of more than 100000 keys, a transaction or script must name its keys: \
     send SCAN, KEYS, DBSIZE and RANDOMKEY on their own",
);

const TOO_MANY_KEYS_FOR_SEARCH: CommandError = CommandError::fixed(
    "ERR with more than 100000 keys, a transaction or script that searches must name its keys: \
     send SCAN, KEYS, DBSIZE and RANDOMKEY on their own",
);

/// The view that a workspace reads.
struct Source<'a> {
    /// The databases of all logs, each with its number.
    databases: &'a [(usize, ViewDatabase<'a>)],
    /// In a view of the present: log 0, which knows the keys that this region may read.
    present: Option<&'a Keyspace>,
    is_loaded: Cell<bool>,
    /// Why a key could not be loaded.
    error: OnceCell<CommandError>,
}

scoped_thread_local!(
    /// A view borrows other keyspaces, so the keyspace of a workspace cannot store it.
    static SOURCE: for<'a> &'a Source<'a>
);

/// Calls `run`, which executes reads in a workspace, with these databases as the source of their keys.
///
/// # Errors
/// If a key could not be loaded. The replies are then invalid.
pub(crate) fn with_view(
    databases: &[(usize, ViewDatabase<'_>)],
    present: Option<&Keyspace>,
    run: impl FnOnce(),
) -> Result<(), CommandError> {
    let source = Source { databases, present, is_loaded: Cell::new(false), error: OnceCell::new() };
    SOURCE.set(&source, run);
    source.error.into_inner().map_or(Ok(()), Err)
}

/// Whether a command may access keys that it does not name.
pub(crate) fn has_undeclared_keys(command: &Command) -> bool {
    let is_on_data = command.flags.intersects(Flags::READONLY | Flags::WRITE);
    command.categories.contains(Categories::SCRIPTING)
        || command.keys.iter().any(|spec| spec.flags.contains(KeyFlags::INCOMPLETE))
        || is_on_data && command.keys.is_empty()
        || command.has(Props::KEY_PATTERNS)
}

impl Keyspace {
    /// Whether this is a workspace whose run will be discarded. One with a source loads each key when it is
    /// needed, and runs once.
    pub(crate) fn is_guessing(&self) -> bool {
        self.access_set.as_ref().is_some_and(|set| !SOURCE.is_set() && set.is_guessing())
    }

    /// In a workspace that reads a view: loads the keys of a command that is about to run.
    #[inline]
    pub(crate) fn load_from_view(&mut self, db: usize, args: &[&[u8]], seed: u64) {
        if self.access_set.is_some() && SOURCE.is_set() {
            SOURCE.with(|source| {
                if let Err(error) = source.load(self, db, args, seed) {
                    source.error.get_or_init(|| error);
                }
            });
        }
    }

    /// Whether a key could not be loaded, so that the result will be discarded.
    pub(crate) fn has_view_failed(&self) -> bool {
        self.access_set.is_some() && SOURCE.is_set() && SOURCE.with(|source| source.error.get().is_some())
    }
}

impl Source<'_> {
    #[cold]
    fn load(&self, into: &mut Keyspace, db: usize, args: &[&[u8]], seed: u64) -> Result<(), CommandError> {
        let take_lookups =
            |into: &Keyspace| into.access_set.as_ref().map(|set| set.take_missing()).unwrap_or_default();
        take_lookups(into);
        let Ok(command) = resolve_logged(args, into.level()) else { return Ok(()) };
        self.present.map_or(Ok(()), |log| log.check_region(into.caller, Route::Script, command, args))?;
        // The commands of a script load their own keys.
        let is_script = command.categories.contains(Categories::SCRIPTING);
        if is_script || self.is_loaded.get() || self.error.get().is_some() || db >= into.databases() {
            return Ok(());
        }
        let positions = command.key_positions(args).unwrap_or_default();
        self.load_keys(into, db, positions.iter().map(|at| args[*at]))?;
        if !positions.is_empty() && !has_undeclared_keys(command) {
            return Ok(());
        }
        // A trial shows which keys the command looks up. SORT needs the most: one for BY, one for GET, and
        // one that finds nothing new.
        loop {
            if !matches!(command.handler, Handler::Connection(_)) {
                ReadCtx::new(into, db, args, into.time_ms(), seed).dry_run(command, &mut Reply::discard());
            }
            let (keys, needs_all) = take_lookups(into);
            if needs_all.is_some() {
                return self.load_all(into);
            }
            if !self.load_keys(into, db, keys.iter().map(|key| &**key))? {
                return Ok(());
            }
        }
    }

    /// Returns whether any key was new to the workspace.
    fn load_keys<'k>(
        &self,
        into: &mut Keyspace,
        db: usize,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Result<bool, CommandError> {
        let before = into.databases[db].table.len();
        for key in keys {
            let hash = into.settings.rules.hash(key);
            for (_, database) in self.databases.iter().filter(|(number, _)| *number == db) {
                insert(into, db, hash, database.get(hash, key)?);
            }
        }
        into.expire_members();
        Ok(into.databases[db].table.len() > before)
    }

    fn load_all(&self, into: &mut Keyspace) -> Result<(), CommandError> {
        let counts = self.databases.iter().map(|(_, database)| database.count_keys(ALL_KEYS_MAX + 1));
        if counts.sum::<usize>() > ALL_KEYS_MAX {
            return Err(if into.can_search() { TOO_MANY_KEYS_FOR_SEARCH } else { TOO_MANY_KEYS });
        }
        for (db, database) in self.databases.iter().copied() {
            for (hash, record) in database.iter_from(0).filter_map(|(hash, record)| Some((hash, record?))) {
                insert(into, db, hash, database.get(hash, record.key.as_bytes())?);
            }
        }
        into.expire_members();
        self.is_loaded.set(true);
        Ok(())
    }
}

/// Adds a record to the workspace, unless it has the key.
fn insert(into: &mut Keyspace, db: usize, hash: u64, record: Option<&Record>) {
    if let Some((database, record)) = into.databases.get_mut(db).zip(record)
        && database.table.get(hash, record.key.as_bytes()).is_none()
    {
        database.insert(hash, record.clone());
    }
}
