//! The commands between MULTI and EXEC, from their queueing to their encoding as one element of a batch.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use quorate_keyspace::Reply;
use quorate_keyspace::batch::{BatchBuilder, Watch};

use super::command_buffer::{COPY_STEP_BYTES, CommandBuffer, CopyPacer};

/// How `FT.DROPINDEX DD` spells UNLINK in the log. Point-in-time recovery recognizes its transactions by
/// that.
pub const DELETE_DOCUMENT: &[u8] = b"unLINK";

/// A command in a transaction that only the gateway node executes. It appends one reply.
pub type LocalStep = Box<dyn FnMut(&mut Reply<'_>)>;

/// Watched keys, by database and name.
pub type Watched = BTreeMap<(usize, Vec<u8>), WatchToken>;

/// The state of a key when it was watched (R16).
#[derive(Debug, Clone, Copy)]
pub struct WatchToken {
    /// The keyspace's write count at that time.
    pub version: u64,
    /// Whether the key existed.
    pub existed: bool,
}

/// The commands between MULTI and EXEC.
#[derive(Default)]
pub struct Transaction {
    commands: CommandBuffer,
    /// The steps in order: `None` for a replicated command, `Some` for a command that only the gateway node
    /// executes.
    steps: Vec<Option<LocalStep>>,
    watched: Watched,
    /// The total length of the watched keys.
    watched_bytes: usize,
}

/// The maximum encoding overhead of a watched key and of a step.
const WATCH_BYTES: usize = 32;
const STEP_BYTES: usize = 6;

impl Transaction {
    /// Adds a replicated command.
    pub fn command(&mut self, db: usize, args: &[&[u8]]) {
        self.commands.put(db, args);
        self.steps.push(None);
    }

    /// Adds a very large replicated command. It yields to other tasks while it copies the command (R20).
    pub async fn command_large(&mut self, db: usize, args: &[&[u8]]) {
        self.commands.put_large(db, args).await;
        self.steps.push(None);
    }

    /// Adds a command that only the gateway node executes.
    pub fn local(&mut self, local: LocalStep) {
        self.steps.push(Some(local));
    }

    /// Makes the transaction conditional on the watched keys being unchanged (R16). `bytes` is their total
    /// length.
    pub fn watch(&mut self, watched: Watched, bytes: usize) {
        self.watched = watched;
        self.watched_bytes = bytes;
    }

    /// The number of commands.
    #[must_use]
    pub fn len(&self) -> usize {
        self.steps.len()
    }

    /// Whether there are no commands.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// An upper bound on the encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let watches = self.watched_bytes + self.watched.len() * WATCH_BYTES;
        self.commands.bytes() + self.steps.len() * STEP_BYTES + watches
    }

    /// Encodes the transaction as its own payload. Also returns the commands that only the gateway node
    /// executes.
    pub async fn into_payload(self, user: u64) -> (Vec<u8>, Vec<LocalStep>) {
        let mut entry = BatchBuilder::new();
        let locals = self.put(&mut entry, user, CopyPacer::steps()).await;
        (entry.finish_alone(), locals)
    }

    /// Encodes a small transaction that has only replicated commands as its own payload, without yielding.
    #[must_use]
    pub fn into_small_payload(self, user: u64) -> Vec<u8> {
        let mut entry = BatchBuilder::with_room(self.bytes());
        self.put(&mut entry, user, CopyPacer::at_once()).now_or_never().expect("nothing waits");
        entry.finish_alone()
    }

    /// Encodes the transaction into a batch. Returns the commands that only the gateway node executes.
    pub(crate) async fn put(
        mut self,
        entry: &mut BatchBuilder,
        user: u64,
        mut pace: CopyPacer,
    ) -> Vec<LocalStep> {
        entry.open_transaction(user, self.watched.len());
        for ((db, key), token) in self.watched {
            entry.watch(&Watch { db, key: &key, as_of_version: token.version, existed: token.existed });
            pace.copied(key.len() + WATCH_BYTES).await;
        }

        entry.open_steps(self.steps.len());
        let mut locals = Vec::new();
        for step in self.steps {
            match step {
                None => {
                    let (db, args) = self.commands.take();
                    let bytes = args.iter().map(|arg| arg.len()).sum();
                    if bytes <= COPY_STEP_BYTES {
                        entry.step_command(db, &args);
                        pace.copied(bytes).await;
                    } else {
                        entry.open_step(db, args.len());
                        pace.put_args(entry, &args).await;
                    }
                }
                Some(local) => {
                    // The log carries only the number by which the gateway node finds the step.
                    entry.step_local(locals.len() as u64);
                    locals.push(local);
                }
            }
            pace.copied(STEP_BYTES).await;
        }
        locals
    }
}
