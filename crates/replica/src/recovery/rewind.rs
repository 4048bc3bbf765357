//! Rewinds the data directory of a fenced node to the last entry that it shares with a later timeline (R160).
//!
//! The writes after that entry are lost. They are saved first, as commands for `redis-cli --pipe`. Every step can be repeated after a crash.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_env::{Env, Op};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::{BatchReader, Step};
use quorate_keyspace::command::resolve;
use quorate_keyspace::{BlockedId, Element, Host, Keyspace};
use quorate_log::{Entry, Log, Options};
use quorate_resp::encode_command;

use super::data_directory::snapshots_of;
use super::point_in_time::{RecoveryPoint, Replay, check_rollback, roll_back};
use super::unsafe_recovery::{SEGMENT_BYTES, SHARD, close_trusted};
use crate::codec::EntryKind;
use crate::identity::Identity;
use crate::identity::timeline::Timeline;
use crate::raft::regions::{common_index, terms_of};
use crate::snapshot::READ_BYTES;

/// The names of the files with lost writes begin with this.
const FILE_PREFIX: &str = "lost-writes-";

/// The files with lost writes in a data directory.
#[must_use]
pub fn lost_write_files(env: &Env, dir: &Path) -> Vec<PathBuf> {
    let names = env.disk.list(dir).unwrap_or_default().into_iter();
    names
        .filter(|name| name.starts_with(FILE_PREFIX) && name.ends_with(".resp"))
        .map(|name| dir.join(name))
        .collect()
}

/// Moves a stopped node to a later timeline. Blocks.
pub async fn rewind(env: &Env, identity: &Identity, later: &Timeline) -> io::Result<()> {
    let dir = identity.dir();
    identity.update_timeline(|own| own.is_fenced = true)?;
    if identity.is_initialized() {
        let open = || {
            let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
            Log::open(env.disk.clone(), &dir.join("log"), options).map_err(io::Error::other)
        };
        let (log, recovery) = open()?;
        let terms = terms_of(&log);
        let common = common_index(&terms, &later.ancestry);
        // Without a common term, the log either begins after the timeline's start or ends before all that the timeline remembers.
        let is_later = terms.first() > later.ancestry.first();
        if let Some(kept) = common.or(is_later.then_some(0)).filter(|_| !identity.is_witness()) {
            save_lost_writes(env, dir, &log, kept, later.number())?;
        }
        let point = common.map(|common| RecoveryPoint { shard: 0, entry: common + 1, command: 1 });
        let is_intact = recovery.corruption().is_none();
        match point.filter(|point| is_intact && check_rollback(env, dir, &log, *point).is_ok()) {
            Some(point) => {
                roll_back(env, dir, &log, point).await?;
                tracing::warn!(
                    index = point.entry - 1,
                    "rewound the log to follow the region that has taken over"
                );
                close_trusted(&log).await?;
            }
            None => {
                tracing::warn!(
                    "the log cannot be rewound: this node copies all data from the region that has taken over"
                );
                let snapshots = snapshots_of(env, dir, &log, SHARD)?;
                // The log is deleted, so a failure to close it does not matter.
                let _ = close_trusted(&log).await;
                let files =
                    env.disk.list(&dir.join("log"))?.into_iter().map(|name| dir.join("log").join(name));
                env.disk.run(
                    files
                        .flat_map(|path| [Op::Close { path: path.clone().into() }, Op::Remove { path }])
                        .collect(),
                )?;
                snapshots.remove_from(0)?;
                close_trusted(&open()?.0).await?;
            }
        }
    }
    identity.update_timeline(|own| own.follow(later))
}

/// Writes the commands after the entry `kept` to a file, unless there are none or an earlier attempt has done it.
fn save_lost_writes(env: &Env, dir: &Path, log: &Log, kept: u64, timeline: u64) -> io::Result<()> {
    let state = log.state(SHARD);
    let [purged, last] = [state.purged, state.last].map(|entry| entry.map_or(0, |(index, _)| index));
    let [whole, part] =
        ["", "-incomplete"].map(|suffix| dir.join(format!("{FILE_PREFIX}{timeline}{suffix}.resp")));
    if last <= kept
        || env.disk.len(&whole)?.or(env.disk.len(&part)?).is_some()
        || is_injected(Bug::LostWritesNotSaved)
    {
        return Ok(());
    }
    let mut file = CommandFile::create(env, if kept < purged { part.clone() } else { whole })?;
    let (mut next, mut replay) =
        (kept.max(purged) + 1, unless_damaged(Replay::of_log_until(env, dir, log, kept))?.flatten());
    while next <= last {
        let Some(entries) = unless_damaged(
            log.read(SHARD, next..last + 1, READ_BYTES).or_else(|_| log.read(SHARD, next..next + 1, 1)),
        )?
        else {
            (next, replay, file.path) = (next + 1, None, part.clone());
            continue;
        };
        for entry in entries {
            next = entry.index + 1;
            let mut effects = Effects::default();
            if let Some(state) = &mut replay
                && unless_damaged(state.next(&mut effects))?.is_none()
            {
                replay = None;
            }
            // Without a state to replay, every command is saved, whether or not it had an effect.
            file.add(&entry, |n| replay.is_none() || effects.has_changed(n));
        }
        file.flush()?;
    }
    file.finish()
}

/// `None` for damaged data. The repair that follows the rewind replaces it.
fn unless_damaged<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => {
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// Finds the commands of an entry that have changed something.
#[derive(Default)]
struct Effects {
    /// The keyspace version before each command, and after the last.
    versions: Vec<u64>,
    blocked: Vec<usize>,
}

impl Effects {
    fn has_changed(&self, n: usize) -> bool {
        self.versions.get(n..n + 2).is_some_and(|around| around[0] != around[1]) && !self.blocked.contains(&n)
    }
}

impl Host for Effects {
    fn before(&mut self, _: usize, keyspace: &Keyspace) {
        self.versions.push(keyspace.version());
    }

    fn blocked(&mut self, n: usize, _: BlockedId, _: u64) {
        self.blocked.push(n);
    }
}

/// A file of commands. It gets its name when it is complete.
struct CommandFile<'a> {
    env: &'a Env,
    path: PathBuf,
    temporary: Arc<Path>,
    buffer: Vec<u8>,
    offset: u64,
    db: Option<usize>,
    writes: usize,
}

impl<'a> CommandFile<'a> {
    fn create(env: &'a Env, path: PathBuf) -> io::Result<Self> {
        let temporary: Arc<Path> = path.with_extension("new").into();
        env.disk.run(vec![Op::Create { path: temporary.to_path_buf(), len: 0 }])?;
        Ok(Self { env, path, temporary, buffer: Vec::new(), offset: 0, db: None, writes: 0 })
    }

    /// Adds the selected commands and transactions of an entry, except the internal ones.
    fn add(&mut self, entry: &Entry, is_selected: impl Fn(usize) -> bool) {
        let batch = BatchReader::new(&entry.payload).ok().filter(|_| entry.kind == EntryKind::Batch as u8);
        let Some((_, mut reader)) = batch else { return };
        for n in 0.. {
            let Ok(Some(element)) = reader.next_element() else { return };
            let mut lines: Vec<(usize, &[&[u8]])> = Vec::new();
            match &element {
                Element::Command { db, args, .. } => lines.push((*db, args)),
                Element::Transaction { steps, .. } => {
                    lines.extend(steps.iter().filter_map(|step| match step {
                        Step::Command { db, args } => Some((*db, &args[..])),
                        Step::Local(_) => None,
                    }))
                }
            }
            lines.retain(|(_, args)| args[0].first() != Some(&0));
            if is_selected(n) && !lines.is_empty() {
                // A command does not block inside a transaction.
                let may_block = resolve(lines[0].1).is_ok_and(|command| command.may_block(lines[0].1));
                self.add_lines(&lines, may_block || matches!(element, Element::Transaction { .. }));
            }
        }
    }

    fn add_lines(&mut self, lines: &[(usize, &[&[u8]])], is_transaction: bool) {
        self.writes += 1;
        self.select(lines[0].0);
        if is_transaction {
            encode_command(&mut self.buffer, &["MULTI"]);
        }
        for (db, args) in lines {
            self.select(*db);
            encode_command(&mut self.buffer, args);
        }
        if is_transaction {
            encode_command(&mut self.buffer, &["EXEC"]);
        }
    }

    fn select(&mut self, db: usize) {
        if self.db.replace(db) != Some(db) {
            encode_command(&mut self.buffer, &["SELECT", &db.to_string()]);
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        let (bytes, offset) = (std::mem::take(&mut self.buffer), self.offset);
        self.offset += bytes.len() as u64;
        if bytes.is_empty() {
            return Ok(());
        }
        self.env.disk.run(vec![Op::Write { path: self.temporary.clone(), offset, bufs: vec![bytes.into()] }])
    }

    fn finish(self) -> io::Result<()> {
        let Self { env, path, temporary, writes, .. } = self;
        if writes == 0 {
            return env.disk.run(vec![
                Op::Close { path: temporary.clone() },
                Op::Remove { path: temporary.to_path_buf() },
            ]);
        }
        tracing::warn!(writes, "saving the writes that the takeover has lost in {}", path.display());
        let dir = path.parent().expect("the file is in the data directory").to_path_buf();
        env.disk.run(vec![
            Op::Sync { path: temporary.clone() },
            Op::Close { path: temporary.clone() },
            Op::Rename { from: temporary.to_path_buf(), to: path },
            Op::SyncDir { path: dir },
        ])
    }
}
