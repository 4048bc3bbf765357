//! The commands that define search indexes and their aliases. Sessions execute the queries.

use std::ops::Range;
use std::sync::Arc;

use quorate_data::error::CommandError;
use quorate_data::index_definition::Definition;
use quorate_data::types::json::Dialect;
use quorate_inject::{Bug, is_injected};

use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::invoke::meter::{CallContext, Meter};
use crate::command::reply::Reply;
use crate::command::{introspect, resolve};
use crate::state::catalog::search_indexes::{Catalog, UNKNOWN_INDEX};
use crate::state::keyspace::Keyspace;

type Outcome = Result<(), CommandError>;

/// What a change costs a script or a job, whether it succeeds or not. It covers parsing the largest
/// definition.
const CHANGE_STEPS: usize = 2_000_000;

/// `FT.CREATE index [option ...] SCHEMA field ...`
pub(crate) fn create(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let dialect = Dialect::of(ctx.keyspace.level());
    change(ctx, reply, |request, catalog| {
        if catalog.resolve(request.db, request.args[1]).is_some() {
            return Err(CommandError::fixed("Index already exists"));
        }
        let definition = Definition::parse(&request.args[1..])?;
        definition.check_paths(dialect, 0)?;
        request.check_access(&definition)?;
        catalog.set(request.db, definition)
    })
}

/// `FT.ALTER index SCHEMA ADD field ...`
pub(crate) fn alter(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let dialect = Dialect::of(ctx.keyspace.level());
    change(ctx, reply, |request, catalog| {
        let old = request.index(1)?;
        let altered = old.altered(&request.args[2..])?;
        altered.check_paths(dialect, old.fields.len())?;
        catalog.set(request.db, altered)
    })
}

/// Whether an `FT.DROPINDEX` has the option `DD`. Without it, redis-py 4 and 5 send an empty argument.
///
/// # Errors
/// If it has another option.
pub fn drops_documents(args: &[&[u8]]) -> Result<bool, CommandError> {
    match args {
        [_, _] | [_, _, b""] => Ok(false),
        [_, _, option] if option.eq_ignore_ascii_case(b"dd") => Ok(true),
        _ => Err(CommandError::SYNTAX),
    }
}

/// `FT.DROPINDEX index`
pub(crate) fn drop_index(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if drops_documents(ctx.args)? {
        return Err(CommandError::fixed(
            "ERR FT.DROPINDEX with DD cannot run in a transaction, a script, a job or ONCE",
        ));
    }
    change(ctx, reply, |request, catalog| {
        let index = request.index(1)?;
        catalog.remove(|db, name| db == request.db && name == index.name);
        Ok(())
    })
}

/// `FT.ALIASADD alias index`
pub(crate) fn alias_add(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    change(ctx, reply, |request, catalog| {
        request.index(2)?;
        if request.aliased_index().is_some() {
            return Err(CommandError::fixed("Alias already exists"));
        }
        catalog.set_alias(request.db, request.args[1], request.args[2])
    })
}

/// `FT.ALIASUPDATE alias index`
pub(crate) fn alias_update(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    change(ctx, reply, |request, catalog| {
        request.index(2)?;
        request.aliased_index().map_or(Ok(()), |old| request.check_access(old))?;
        catalog.set_alias(request.db, request.args[1], request.args[2])
    })
}

/// `FT.ALIASDEL alias`
pub(crate) fn alias_delete(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    change(ctx, reply, |request, catalog| {
        request.check_access(request.aliased_index().ok_or(CommandError::fixed("Alias does not exist"))?)?;
        catalog.remove_alias(request.db, request.args[1]);
        Ok(())
    })
}

/// `FT._LIST`
pub(crate) fn list(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let indexes = || ctx.keyspace.search_indexes().iter().filter(|(db, _)| *db == ctx.db());
    reply.set(indexes().count());
    indexes().for_each(|(_, index)| reply.bulk(&index.name));
    Ok(())
}

/// `FT.CURSOR HELP`
pub(crate) fn cursor_help(_: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    introspect::help("ft.cursor", reply);
    Ok(())
}

/// `\0indexes catalog`: installs the catalog of log 0 in a new log, or in one that has lost entries.
pub(crate) fn install(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    ctx.keyspace.install_search_indexes(ctx.args[1]).map_err(|_| CommandError::SYNTAX)?;
    reply.ok();
    Ok(())
}

/// A command that changes the catalog.
struct Request<'a> {
    keyspace: &'a Keyspace,
    db: usize,
    args: &'a [&'a [u8]],
    meter: Option<&'a dyn Meter>,
}

impl Request<'_> {
    /// The index that an argument names, if the user may read its keys.
    fn index(&self, at: usize) -> Result<&Definition, CommandError> {
        let index = self.keyspace.search_indexes().resolve(self.db, self.args[at]).ok_or(UNKNOWN_INDEX)?;
        self.check_access(index)?;
        Ok(index)
    }

    /// The index of which the first argument is an alias.
    fn aliased_index(&self) -> Option<&Arc<Definition>> {
        self.keyspace
            .search_indexes()
            .resolve(self.db, self.args[1])
            .filter(|index| index.name != self.args[1])
    }

    fn check_access(&self, index: &Definition) -> Outcome {
        let (keyspace, command) = (self.keyspace, resolve(self.args)?);
        keyspace.check_index_access(keyspace.caller, command, self.args, index, false).map_err(|denied| {
            if let Some((meter, denial)) = self.meter.zip(denied.denial(command, self.args)) {
                let context =
                    if keyspace.scripts.running { CallContext::Script } else { CallContext::Client };
                meter.denied(&denial, context);
            }
            denied.error(command)
        })
    }
}

/// Edits a copy of the catalog, and installs it if the edit succeeds.
fn change(
    ctx: &mut WriteCtx<'_>,
    reply: &mut Reply<'_>,
    edit: impl FnOnce(&Request<'_>, &mut Catalog) -> Outcome,
) -> Outcome {
    reply.set_work(CHANGE_STEPS);
    let (db, args, mut catalog) = (ctx.db(), ctx.args, Catalog::clone(ctx.keyspace.search_indexes()));
    edit(&Request { keyspace: ctx.keyspace, db, args, meter: reply.meter() }, &mut catalog)?;
    // When lost writes are replayed, an alias may belong to another index.
    let takes_index =
        [&b"FT.ALTER"[..], b"FT.DROPINDEX"].iter().any(|name| args[0].eq_ignore_ascii_case(name));
    let index = ctx.keyspace.search_indexes().resolve(db, args[1]).filter(|_| takes_index).cloned();
    let name = index.as_ref().map_or(args[1], |index| &index.name);
    ctx.keyspace.set_search_indexes(catalog);
    ctx.keyspace.record_lost_definition(db, &[&[args[0], name], &args[2..]].concat());
    reply.ok();
    Ok(())
}

impl Keyspace {
    /// Drops the indexes of flushed databases. Among active-active regions, only the primary region changes
    /// definitions.
    pub(crate) fn flush_search_indexes(&mut self, databases: Range<usize>, has_slots: bool) {
        let old = self.search_indexes().clone();
        let mut dropped = old.iter().filter(|(db, _)| databases.contains(db)).peekable();
        if dropped.peek().is_none() || !self.owns_users() || is_injected(Bug::FlushKeepsIndexes) {
            return;
        }
        // The lost-writes file has a whole flush as the command, and a flush of slots as deletions.
        if has_slots {
            dropped.for_each(|(db, index)| self.record_lost_definition(db, &[b"FT.DROPINDEX", &index.name]));
        }
        let mut catalog = Catalog::clone(&old);
        catalog.remove(|db, _| databases.contains(&db));
        self.set_search_indexes(catalog);
    }

    /// Adds a command to the lost-writes file, once for all logs. Redis replicas do not get it.
    fn record_lost_definition(&mut self, db: usize, args: &[&[u8]]) {
        if self.shard() == 0
            && let Some(journal) = self.journal()
            && journal.deferred.as_ref().is_some_and(|deferred| !deferred.in_inherited_job)
        {
            journal.line(db, args);
        }
    }
}
