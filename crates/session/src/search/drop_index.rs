//! FT.DROPINDEX DD: lists the documents at a cut, deletes them by name as the user, and then drops the index.
//!
//! Each delete watches its key, so a key that has changed since the cut is left for the next pass: it may no
//! longer be a document. The index exists until the end, so an interrupted command can be repeated. Only
//! documents of the first cut are deleted.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::clock;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::command::{drops_documents, resolve};
use quorate_keyspace::{CallContext, CommandError, Keyspace, Meter};
use quorate_replica::{DELETE_DOCUMENT, Transaction};
use quorate_search::Definition;
use quorate_search::Record;
use quorate_txn::two_phase_commit::error_of;

use super::query::{Query, start_at_cut};
use super::scheduler::{Pending, submit};
use super::{Encoded, Invocation, forwarding};
use crate::node::call::Call;

/// The most deletes in flight, and the size of their keys.
const BATCH_KEYS: usize = 512;
const BATCH_BYTES: usize = 256 << 10;
/// A key that is written during each of this many passes stays, like one that is written after the last.
const PASSES: usize = 3;
/// The limit that includes the passes which a slot migration or a lock has disturbed.
const PASSES_MAX: usize = 20;
/// With separate logs, the pause after the first delete. A recovery to the point before it includes that
/// millisecond of the other logs.
const FIRST_DELETE_PAUSE: Duration = Duration::from_millis(5);

// These two are not `TRYAGAIN`: client libraries would repeat the command, which would delete the new keys.
const INDEX_CHANGED: CommandError =
    CommandError::fixed("ERR the index has changed while its documents were being deleted");
const SWAPPED: CommandError = CommandError::fixed(
    "ERR SWAPDB has replaced the documents while they were being deleted, so the index was not dropped",
);
const KEYS_MOVE: CommandError =
    CommandError::fixed("TRYAGAIN some documents are locked or migrating, so the index was not dropped");
const NOT_PRIMARY: CommandError =
    CommandError::fixed("CROSSREGION FT.DROPINDEX DD runs only in the primary region");
const FOREIGN_KEYS: CommandError = CommandError::fixed(
    "CROSSREGION the primary region does not write all documents of the index: delete them by name, and drop \
     it without DD",
);

type Documents = Vec<Rc<Record>>;

/// One pass over the documents.
struct Pass {
    call: Rc<Invocation>,
    definition: Arc<Definition>,
    /// The version of each log at the cut.
    versions: Vec<u64>,
    skipped: BTreeSet<Vec<u8>>,
    /// A key may have been skipped although no client has changed it.
    is_disturbed: bool,
    /// The documents that all passes have deleted.
    deleted: Rc<Cell<u64>>,
}

/// `FT.DROPINDEX index DD`
pub(crate) async fn execute(call: &Rc<Invocation>) -> Result<Encoded, CommandError> {
    if !drops_documents(&call.args())? {
        return Err(CommandError::SYNTAX);
    }
    forwarding::execute_anywhere(call, execute_here).await
}

/// Drops an index with the documents that this node's copy of it lists.
pub(super) async fn execute_here(call: &Rc<Invocation>) -> Result<Encoded, CommandError> {
    let deleted = Rc::default();
    run_passes(call, &deleted).await.map_err(|error| match deleted.get() {
        0 => error,
        // Any other code would promise that the command had no effect.
        count => CommandError::new(format!(
            "UNKNOWN FT.DROPINDEX DD has deleted at least {count} documents before one of its steps failed: \
             {}",
            error.text().replace("the command was not applied", "the step was refused")
        )),
    })
}

async fn run_passes(call: &Rc<Invocation>, deleted: &Rc<Cell<u64>>) -> Result<Encoded, CommandError> {
    let (node, connection) = (&call.node, &call.connection);
    let (mut passes, mut previous) = (0, None::<Pass>);
    for _ in 0..PASSES_MAX {
        let slot_map = node.shards.slot_map();
        let (mut pass, documents) = start_at_cut(call, Pass::start).await?;
        pass.deleted = deleted.clone();
        previous.as_ref().map_or(Ok(()), Pass::check_same_index)?;
        pass.delete_all(documents.result().await?, previous.map(|previous| previous.skipped)).await?;
        passes += usize::from(!pass.is_disturbed && node.shards.is_newest(&slot_map));
        if pass.skipped.is_empty() || passes == PASSES {
            pass.until_writable().await?;
            let line = [&call.args[0][..], &pass.definition.name];
            let dropped =
                Call::write_everywhere_by(node, connection.auth.user.get(), connection.db.get(), &line);
            connection.position.written.set(dropped.answer().await?.index);
            return Encoded::ok(node);
        }
        previous = Some(pass);
    }
    Err(KEYS_MOVE)
}

impl Pass {
    fn start(call: &Rc<Invocation>) -> Result<(Self, Pending<Documents>), CommandError> {
        let query = Query::of(call);
        let definition = query.definition()?;
        let documents = submit(call, query.index()?.keys(), Duration::ZERO, |_, documents| Ok(documents));
        let versions =
            call.node.shards.all().iter().map(|log| log.with_keyspace(Keyspace::version)).collect();
        let (skipped, deleted) = Default::default();
        Ok((
            Self { call: call.clone(), definition, versions, skipped, is_disturbed: false, deleted },
            documents,
        ))
    }

    /// Waits for the end of CLIENT PAUSE, and fails if the drop would be refused now.
    async fn until_writable(&self) -> Result<(), CommandError> {
        let node = &self.call.node;
        while node.is_paused(|| true) {
            node.resumed().await;
        }
        if let Some(placement) = node.placement() {
            if !placement.is_primary() {
                return Err(NOT_PRIMARY);
            }
            placement.check_has_definitions()?;
        }
        self.check_same_index()?;
        node.refuses_writes().map_or(Ok(()), Err)
    }

    /// Fails if the index or its database was replaced since the cut, even by an equal one.
    fn check_same_index(&self) -> Result<(), CommandError> {
        if !Arc::ptr_eq(&Query::of(&self.call).definition()?, &self.definition) {
            return Err(INDEX_CHANGED);
        }
        let db = self.call.connection.db.get();
        let mut logs = self.call.node.shards.all().iter().zip(&self.versions);
        if logs.any(|(log, version)| log.with_keyspace(|k| k.was_swapped(db, *version))) {
            return Err(SWAPPED);
        }
        Ok(())
    }

    /// `only` has the keys that the previous pass has skipped.
    async fn delete_all(
        &mut self,
        mut documents: Documents,
        only: Option<BTreeSet<Vec<u8>>>,
    ) -> Result<(), CommandError> {
        let _held = self.call.node.process.search_memory.hold(documents.capacity() * size_of::<Rc<Record>>());
        self.until_writable().await?;
        for batch in documents.chunks(BATCH_KEYS) {
            batch.iter().try_for_each(|document| self.check_delete(document.key()))?;
            tokio::task::yield_now().await;
        }
        if only.is_none()
            && self.versions.len() > 1
            && let Some(first) = documents.pop()
        {
            self.delete(&[first.key().to_vec()]).await?;
            clock::sleep(FIRST_DELETE_PAUSE).await;
        }
        while !documents.is_empty() {
            let (mut keys, mut bytes) = (Vec::new(), 0);
            while keys.len() < BATCH_KEYS
                && bytes < BATCH_BYTES
                && let Some(document) = documents.pop()
            {
                bytes += document.key().len();
                keys.push(document.key().to_vec());
            }
            keys.retain(|key| only.as_ref().is_none_or(|only| only.contains(key)));
            if keys.is_empty() {
                tokio::task::yield_now().await;
                continue;
            }
            self.delete(&keys).await?;
            if is_injected(Bug::DropKeepsDocuments) {
                break;
            }
        }
        Ok(())
    }

    fn check_delete(&self, key: &[u8]) -> Result<(), CommandError> {
        let (node, connection, line) = (&self.call.node, &self.call.connection, [&b"UNLINK"[..], key]);
        let command = resolve(&line)?;
        if node.placement().is_some_and(|placement| !placement.runs_here(command, &line)) {
            return Err(FOREIGN_KEYS);
        }
        node.access.check(connection.auth.user.get(), command, &line).map_err(|denied| {
            denied.denial(command, &line).inspect(|denial| connection.denied(denial, CallContext::Client));
            denied.error(command)
        })
    }

    /// Deletes the keys that are unchanged since the cut.
    async fn delete(&mut self, keys: &[Vec<u8>]) -> Result<(), CommandError> {
        let (node, connection, db) = (&self.call.node, &self.call.connection, self.call.connection.db.get());
        let (tokens, mut deletes) = (quorate_txn::watch(&node.gateway, db, keys).await, Vec::new());
        self.until_writable().await?;
        for (key, token) in tokens {
            let (log, mut transaction) = (node.shards.with_key(&key), Transaction::default());
            let version = self.versions.get(node.shards.of(&key));
            let has_changed =
                version.is_none_or(|version| log.with_keyspace(|k| k.watch_broken(db, &key, *version, true)));
            self.is_disturbed |= token.version == 0;
            if has_changed && !is_injected(Bug::DropDeletesChangedKeys) {
                self.skipped.insert(key);
                continue;
            }
            transaction.command(db, &[DELETE_DOCUMENT, &key]);
            transaction.watch([((db, key.clone()), token)].into(), key.len());
            deletes.push((key, Call::transaction_by(log, connection.auth.user.get(), transaction)));
        }
        // The deletes after a failed one are in flight too.
        let mut outcome = Ok(());
        for (key, delete) in deletes {
            let result = delete.answer().await.and_then(|reply| {
                connection.position.written.set(reply.index);
                match reply.bytes.strip_prefix(b"*1\r\n") {
                    Some(error) if error.starts_with(b"-") => return Err(error_of(error)),
                    Some(_) => self.deleted.update(|count| count + 1),
                    None => _ = self.skipped.insert(key),
                }
                Ok(())
            });
            if outcome.is_ok() || result.as_ref().is_err_and(|error| error.text().starts_with("UNKNOWN")) {
                outcome = result;
            }
        }
        outcome
    }
}
