//! Point-in-time recovery: rebuilds the state at a given time, or just before a given command, from a data
//! directory or from backups.
//!
//! After an accident, [`find_mass_deletions()`] lists the mass deletions. Each comes with a [`RecoveryPoint`]
//! to recover to.
//!
//! | module | purpose |
//! |---|---|
//! | `replay` | replays the log of one shard |
//! | `archived_log` | reads log files, and refuses those of another history |
//! | `shards` | replays all shards together, keeping cross-shard transactions atomic |
//! | `outline` | finds the same point with one log in memory at a time |
//! | `spread` | picks each shard from the data directories of a spread cluster |
//! | `deletions` | finds mass deletions |
//! | `verify` | verifies a backup location and finds its gaps |

mod archived_log;
pub mod deletions;
mod outline;
mod replay;
pub(crate) mod shards;
mod spread;
#[cfg(test)]
mod tests;
pub(crate) mod verify;

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fmt, io};

use quorate_env::calendar::{stamp, utc};
use quorate_env::{Completion, Env};
use quorate_keyspace::Keyspace;
use quorate_keyspace::batch::BatchReader;
use quorate_log::{Entry, Log, Options};

use super::data_directory::{shard_count, snapshots_of};
use crate::backup;
use crate::backup::log_archive::{Archive, Name};
use crate::codec::EntryKind;
use crate::durable::durable;
use shards::{ClusterReplay, Outlining, ReplayOutcome};

pub use deletions::{DeletionReport, MassDeletion};
pub use outline::{NewScratchFile, ScratchFile};
pub use replay::Replay;
pub use spread::{MergedCopies, StoredCopies, StoredCopy};
pub use verify::{Gap, Verified, verify};

/// How many bytes of log are read at once.
const READ_BYTES: usize = 1 << 20;

/// A recovery point: the position just before a command in a shard's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveryPoint {
    /// The shard.
    pub shard: usize,
    /// The log index.
    pub entry: u64,
    /// The command's position in the entry, from 1.
    pub command: usize,
}

impl fmt::Display for RecoveryPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.shard > 0 {
            write!(f, "{}/", self.shard)?;
        }
        write!(f, "{}:{}", self.entry, self.command)
    }
}

/// The target of a recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryTarget {
    /// The latest available state.
    Newest,
    /// Everything up to this time of the log, in Unix milliseconds.
    Time(u64),
    /// Everything before a command.
    Before(RecoveryPoint),
}

/// The source of a recovery.
pub enum RecoverySource {
    /// The data directory of a stopped node.
    Node(PathBuf),
    /// The data directories of several stopped nodes.
    Nodes(StoredCopies),
    /// Base backups and their archived log.
    Backups(Archive),
    /// A single base backup that has been renamed.
    File(PathBuf),
}

fn renamed_backup_error(path: &Path) -> io::Error {
    let text = format!(
        "{} contains a single point in time: it has been renamed, so its archived log cannot be found",
        path.display()
    );
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

fn refused<T>(why: String) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::InvalidInput, why))
}

/// Opens the log of a stopped node read-only.
pub(crate) fn open_log_read_only(env: &Env, dir: &Path) -> io::Result<Log> {
    Ok(Log::open_read_only(env.disk.clone(), &dir.join("log"), Options::default())
        .map_err(io::Error::other)?
        .0)
}

/// Why the log of a stopped node is known to be incomplete, if it is (R193). Blocks, and changes nothing.
pub fn log_damage(env: &Env, dir: &Path) -> io::Result<Option<String>> {
    let dir = dir.join("log");
    let (_, found) =
        Log::open_read_only(env.disk.clone(), &dir, Options::default()).map_err(io::Error::other)?;
    let what = match found.corruption() {
        Some(damage) => return Ok(Some(format!("the log is damaged, and is read only up to {damage}"))),
        None if found.fresh => "is missing",
        None if found.discarded => "was cut by a repair, and the node has not caught up since",
        None => return Ok(None),
    };
    Ok(Some(format!("the log in {} {what}", dir.display())))
}

/// Lists the mass deletions. Blocks, and changes nothing.
pub fn find_mass_deletions(env: &Env, from: RecoverySource) -> io::Result<DeletionReport> {
    let mut past = DeletionReport::default();
    match from {
        RecoverySource::Node(dir) => {
            past.search(&mut ClusterReplay::of_dir(env, &dir, &open_log_read_only(env, &dir)?, None)?)?
        }
        RecoverySource::Nodes(copies) => past.search(&mut copies.replay(env, None)?)?,
        RecoverySource::Backups(archive) => {
            past.gaps = verify::replay_all(&Rc::new(archive), |_, shards| past.search(shards))?.1
        }
        RecoverySource::File(path) => return Err(renamed_backup_error(&path)),
    }
    Ok(past)
}

/// Rebuilds the state at `moment`, with all shards merged. Blocks, and changes nothing.
pub fn state_at(env: &Env, from: RecoverySource, moment: RecoveryTarget) -> io::Result<Keyspace> {
    state_at_with_notes(env, from, moment, &mut |_| {})
}

/// Rebuilds the state at `moment`, and passes remarks for the operator to `note`.
pub fn state_at_with_notes(
    env: &Env,
    from: RecoverySource,
    moment: RecoveryTarget,
    note: &mut dyn FnMut(String),
) -> io::Result<Keyspace> {
    replay_source(env, from, moment, note, None)?.merge()
}

/// Like [`state_at_with_notes`], with one log in memory at a time. `take_keys` removes the keys of each log.
pub fn state_by_log(
    env: &Env,
    from: RecoverySource,
    moment: RecoveryTarget,
    note: &mut dyn FnMut(String),
    new_file: NewScratchFile<'_>,
    take_keys: &mut dyn FnMut(&mut Keyspace) -> io::Result<()>,
) -> io::Result<Keyspace> {
    replay_source(env, from, moment, note, Some((moment, new_file)))?.merge_with(moment, take_keys)
}

fn replay_source(
    env: &Env,
    from: RecoverySource,
    moment: RecoveryTarget,
    note: &mut dyn FnMut(String),
    outlining: Outlining<'_>,
) -> io::Result<ClusterReplay> {
    let whole = |shards: ClusterReplay, why: String| {
        if shards.partial_transactions().is_empty() { Ok(shards) } else { refused(why) }
    };
    match from {
        RecoverySource::Node(dir) => whole(
            replay_dir_with(env, &dir, &open_log_read_only(env, &dir)?, moment, outlining)?,
            format!(
                "this data directory may contain only part of a cross-shard transaction: use the directory \
                 of another node. `quorate recover --data-dir {}` names the transaction, and can continue \
                 with this directory anyway",
                dir.display()
            ),
        ),
        RecoverySource::Nodes(copies) => whole(
            reach(copies.replay(env, outlining)?, moment)?,
            "these directories may contain only part of a cross-shard transaction. `quorate recover` can \
             continue with them anyway"
                .to_owned(),
        ),
        RecoverySource::Backups(archive) => replay_archive(&Rc::new(archive), moment, note, outlining),
        RecoverySource::File(path) if moment == RecoveryTarget::Newest => {
            let (env, base_count) = (env.clone(), backup::count_bases(env, &path)?);
            reach(
                ClusterReplay::of_backup(
                    base_count,
                    move |shard| backup::load_base(&env, &path, shard),
                    None,
                    outlining,
                )?,
                moment,
            )
        }
        RecoverySource::File(path) => Err(renamed_backup_error(&path)),
    }
}

/// Replays up to `moment`, which must not precede the snapshots.
fn reach(mut shards: ClusterReplay, moment: RecoveryTarget) -> io::Result<ClusterReplay> {
    match shards.replay_to(moment)? {
        ReplayOutcome::Reached => Ok(shards),
        ReplayOutcome::TooLate(why) => refused(why),
    }
}

/// Replays the shards of a stopped node up to `moment`.
pub(crate) fn replay_dir(
    env: &Env,
    dir: &Path,
    log: &Log,
    moment: RecoveryTarget,
) -> io::Result<ClusterReplay> {
    replay_dir_with(env, dir, log, moment, None)
}

fn replay_dir_with(
    env: &Env,
    dir: &Path,
    log: &Log,
    moment: RecoveryTarget,
    outlining: Outlining<'_>,
) -> io::Result<ClusterReplay> {
    if let RecoveryTarget::Before(point) = moment {
        check_rollback(env, dir, log, point)?;
    }
    reach(ClusterReplay::of_dir(env, dir, log, outlining)?, moment)
}

fn replay_archive(
    archive: &Rc<Archive>,
    moment: RecoveryTarget,
    note: &mut dyn FnMut(String),
    outlining: Outlining<'_>,
) -> io::Result<ClusterReplay> {
    let precedes = |name: &Name| match moment {
        RecoveryTarget::Newest => true,
        RecoveryTarget::Time(ms) => name.time <= stamp(ms),
        RecoveryTarget::Before(point) => archive.last_in(name, point.shard) < point.entry,
    };
    let backups = archive.backups(precedes);
    // The latest state of a selected base backup needs no log.
    let logs = (!archive.is_single_backup() || moment != RecoveryTarget::Newest).then_some(archive);
    let (mut why_not, mut unreadable) = (String::new(), None);
    for name in &backups {
        let (files, file) = (archive.clone(), name.clone());
        let load = move |shard| files.read_base(&file, |env, path| backup::load_base(env, path, shard));
        let base_count = archive.read_base(name, backup::count_bases);
        let mut shards = match base_count
            .and_then(|base_count| ClusterReplay::of_backup(base_count, load, logs.cloned(), outlining))
        {
            Ok(shards) => shards,
            // An older base backup plus the log may lead to the same state.
            Err(error) => {
                unreadable.get_or_insert((name, error));
                continue;
            }
        };
        let base_ms = shards.time_ms();
        let way = shards.replay_to(moment);
        if let Some((skipped, error)) = unreadable.take() {
            let reached: Vec<u64> = shards.states().map(Keyspace::index).collect();
            if !matches!(way, Ok(ReplayOutcome::Reached)) || !archive.is_within(skipped, &reached) {
                return Err(error);
            }
            note(format!("{error}. The older base backup {name} and the log are used instead"));
        }
        match way {
            Ok(ReplayOutcome::Reached) => {
                if matches!(moment, RecoveryTarget::Time(_)) && shards.next_shard(|_, _| true)?.is_none() {
                    note(format!(
                        "the log after {name} has no entry that is later than {}",
                        utc(shards.time_ms())
                    ));
                }
                return Ok(shards);
            }
            // Clocks differ, so a backup may be later than its name suggests.
            Ok(ReplayOutcome::TooLate(why)) => why_not = why,
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
            Err(error) => {
                let before = match shards.time_ms() {
                    ms if ms > base_ms => format!("--time '{}'", utc(ms - 1)),
                    _ => format!("the file {name} alone"),
                };
                return Err(io::Error::new(
                    error.kind(),
                    format!("{error}. The latest state before that is restored by {before}"),
                ));
            }
        }
    }
    if let Some(advice) = archive.describe_daily_backup(precedes) {
        why_not = format!("{why_not}. {advice}");
    }
    unreadable.map_or_else(|| refused(why_not), |(_, error)| Err(error))
}

/// Checks that the data directory can be rolled back to `point`, or already was by an interrupted attempt.
pub(crate) fn check_rollback(env: &Env, dir: &Path, log: &Log, point: RecoveryPoint) -> io::Result<()> {
    if point.shard >= shard_count(log) as usize {
        return refused(format!("this data directory has no shard {}", point.shard));
    }
    let shard = log.shard_id(point.shard as u32);
    // An earlier state would lack the keys of the closed logs.
    if point.shard == 0 && log.generation() > 0 {
        let earliest = Replay::of_log(env, dir, log, shard)?.keyspace().index() + 1;
        if point.entry < earliest {
            return refused(format!(
                "this data directory cannot be rolled back to before entry {}: its history begins at entry \
                 {earliest}. Use a backup",
                point.entry
            ));
        }
    }
    let state = log.state(shard);
    let (purged, last) =
        (state.purged.map_or(0, |(index, _)| index), state.last.map_or(0, |(index, _)| index));
    let bases = snapshots_of(env, dir, log, shard)?.all()?;
    let mut covered = bases.iter().filter_map(|(meta, _)| meta.last_log_id.map(|id| id.index));
    let reaches = purged == 0 || covered.any(|index| index >= purged && index < point.entry);
    if !reaches || point.entry <= purged || point.entry > last + 1 {
        return refused(format!(
            "this data directory cannot be rolled back to before entry {}: its log has the entries {} to \
             {last}, and an earlier snapshot is needed. The logs of other nodes may reach further back",
            point.entry,
            purged + 1
        ));
    }
    let entries = log.read(shard, point.entry..point.entry + 1, READ_BYTES)?;
    let batch = entries.first().filter(|entry| entry.kind == EntryKind::Batch as u8);
    if point.command == 1
        || batch.is_some_and(|entry| command_offset(&entry.payload, point.command).is_some())
    {
        return Ok(());
    }
    refused(format!("entry {} has no command {}", point.entry, point.command))
}

/// Like [`check_rollback`], for a node that is to start on the result. It needs a snapshot even if only entry
/// 0 is purged.
pub(crate) fn check_start_after_rollback(
    env: &Env,
    dir: &Path,
    log: &Log,
    point: RecoveryPoint,
) -> io::Result<()> {
    check_rollback(env, dir, log, point)?;

    let shard = log.shard_id(point.shard as u32);
    let snapshots = snapshots_of(env, dir, log, shard)?.all()?;
    let keeps_snapshot =
        snapshots.iter().any(|(meta, _)| meta.last_log_id.is_some_and(|id| id.index < point.entry));
    if log.state(shard).purged.is_none() || keeps_snapshot {
        return Ok(());
    }
    refused(format!(
        "this data directory has no snapshot from before entry {}. Use the data directory of another node, \
         or a backup",
        point.entry
    ))
}

/// The length of a batch up to the command at position `command`, counted from 1.
fn command_offset(payload: &[u8], command: usize) -> Option<usize> {
    let (_, mut reader) = BatchReader::new(payload).ok()?;
    for _ in 1..command {
        reader.next_element().ok()??;
    }
    Some(payload.len() - reader.rest_len())
}

/// Truncates the log before `point`, which must have been checked, and removes the snapshots that cover it.
pub(crate) async fn roll_back(env: &Env, dir: &Path, log: &Log, point: RecoveryPoint) -> io::Result<()> {
    let shard = log.shard_id(point.shard as u32);
    let snapshots = snapshots_of(env, dir, log, shard)?;
    let Some(entry) = log.read(shard, point.entry..point.entry + 1, READ_BYTES)?.pop() else {
        return Ok(());
    };
    let end = if point.command > 1 { command_offset(&entry.payload, point.command) } else { None };
    snapshots.remove_from(point.entry)?;
    durable(|done: Completion| log.truncate(shard, point.entry, done)).await?;
    if let Some(end) = end {
        // Keep the earlier commands of the same entry, which were acknowledged too.
        let entry = Entry { payload: entry.payload.slice(..end), ..entry };
        durable(|done: Completion| log.append(shard, vec![entry], done)).await?;
    }
    Ok(())
}
