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
//! | `target` | stops all logs at the recovery target, and reports what the result lacks |
//! | `timestamps` | looks ahead for timestamps that go back, as after a corrected clock |
//! | `dependencies` | decides which entry of a transaction waits for which |
//! | `merge` | resolves the remaining transactions, and merges the shards |
//! | `outline` | finds the same point with one log in memory at a time |
//! | `spread` | picks each shard from the data directories of a spread cluster |
//! | `deletions` | finds mass deletions |
//! | `verify` | verifies a backup location and finds its gaps |

mod archived_log;
pub mod deletions;
mod dependencies;
pub(super) mod merge;
mod outline;
mod replay;
pub(crate) mod shards;
mod spread;
mod target;
#[cfg(test)]
mod tests;
mod timestamps;
pub(crate) mod verify;

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fmt, io};

use quorate_env::calendar::{stamp, utc};
use quorate_env::{Completion, Env};
use quorate_keyspace::Keyspace;
use quorate_keyspace::batch::BatchReader;
use quorate_log::{Entry, Log, Options, ShardId};

use super::data_directory::{shard_count, snapshots_of};
use super::unfinished;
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
/// The difference between the clocks of two hosts that is no evidence of anything.
const CLOCK_SKEW_MS: u64 = 1000;
/// While all logs answer, the complete time of an archive lags less than this behind its last entries.
const SHIPPING_SKEW_MS_MAX: u64 = 5000;

/// What the operator must know of a recovered state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remark {
    /// How the state was found, or what could not be checked.
    Note(String),
    /// A log was not replayed up to the target, so acknowledged writes may be missing.
    Omission(String),
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Note(text) | Self::Omission(text)) = self;
        f.write_str(text)
    }
}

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
    let (log, _) = Log::open_read_only(env.disk.clone(), &dir.join("log"), Options::default())
        .map_err(io::Error::other)?;
    Ok(log)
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
            let log = open_log_read_only(env, &dir)?;
            past.search(&mut ClusterReplay::of_dir(env, &dir, &log, None)?)?;
        }
        RecoverySource::Nodes(copies) => past.search(&mut copies.replay(env, None)?)?,
        RecoverySource::Backups(archive) => {
            let (_, gaps) = verify::replay_all(&Rc::new(archive), |_, shards| past.search(shards))?;
            past.gaps = gaps;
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
    note: &mut dyn FnMut(Remark),
) -> io::Result<Keyspace> {
    let mut shards = replay_source(env, from, moment, None)?;
    shards.remarks.drain(..).for_each(note);
    let state = shards.merge()?;
    check_not_joining(&state)?;
    Ok(state)
}

/// Rebuilds the state at `moment` with one log in memory at a time, and passes remarks for the operator to
/// `note`. `take_keys` removes the keys of each log.
pub fn state_by_log(
    env: &Env,
    from: RecoverySource,
    moment: RecoveryTarget,
    note: &mut dyn FnMut(Remark),
    new_file: NewScratchFile<'_>,
    take_keys: &mut dyn FnMut(&mut Keyspace) -> io::Result<()>,
) -> io::Result<Keyspace> {
    let mut shards = replay_source(env, from, moment, Some((moment, new_file)))?;
    shards.remarks.drain(..).for_each(note);

    // The check comes first, because `take_keys` may drop the region state.
    shards.merge_with(moment, &mut |log| {
        check_not_joining(log)?;
        take_keys(log)
    })
}

/// Refuses the partial copy of a joining region. The log is archived during a JOIN too.
fn check_not_joining(state: &Keyspace) -> io::Result<()> {
    if state.check_not_joining().is_ok() {
        return Ok(());
    }
    refused(
        "this state has only a part of the keys, because QUORATE REGION JOIN had not finished: use a state \
         from before or after the JOIN, or one of another region"
            .to_owned(),
    )
}

/// Replays the shards of a source up to `moment`. Fails if the result may have only part of a transaction.
fn replay_source(
    env: &Env,
    from: RecoverySource,
    moment: RecoveryTarget,
    outlining: Outlining<'_>,
) -> io::Result<ClusterReplay> {
    let whole = |shards: ClusterReplay, why: String| {
        if shards.partial_transactions().is_empty() { Ok(shards) } else { refused(why) }
    };
    if let RecoverySource::Node(dir) = &from {
        unfinished::check_none(env, dir)?;
    }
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
        RecoverySource::Backups(archive) => replay_archive(&Rc::new(archive), moment, outlining),
        RecoverySource::File(path) if moment == RecoveryTarget::Newest => {
            let base_count = backup::count_bases(env, &path)?;
            let env = env.clone();
            let load = move |shard| backup::load_base(&env, &path, shard);
            reach(ClusterReplay::of_backup(base_count, load, None, outlining)?, moment)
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

/// Replays from the newest base backup that precedes `moment` and can be read.
fn replay_archive(
    archive: &Rc<Archive>,
    moment: RecoveryTarget,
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

    let mut why_not = String::new();
    let mut unreadable = None;
    for name in &backups {
        let mut shards = match open_backup(archive, name, logs, outlining) {
            Ok(shards) => shards,
            // An older base backup plus the log may lead to the same state.
            Err(error) => {
                unreadable.get_or_insert((name, error));
                continue;
            }
        };
        let base_ms = shards.time_ms();
        let outcome = shards.replay_to(moment);

        // The older backup must reach all that the unreadable one has. Otherwise writes would be lost
        // silently.
        if let Some((skipped, error)) = unreadable.take() {
            let reached: Vec<u64> = shards.states().map(Keyspace::index).collect();
            let is_reached = matches!(outcome, Ok(ReplayOutcome::Reached));
            if !is_reached || !archive.is_within(skipped, &reached) {
                return Err(error);
            }
            let text = format!("{error}. The older base backup {name} and the log are used instead");
            shards.remarks.push(Remark::Note(text));
        }

        match outcome {
            Ok(ReplayOutcome::Reached) => {
                if logs.is_some() {
                    remark_on_ends(archive, name, &mut shards, moment)?;
                }
                return Ok(shards);
            }
            // Clocks differ, so a backup may be later than its name suggests.
            Ok(ReplayOutcome::TooLate(why)) => why_not = why,
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
            Err(error) => return Err(with_alternative(&error, name, base_ms, shards.time_ms())),
        }
    }

    if let Some(advice) = archive.describe_daily_backup(precedes) {
        why_not = format!("{why_not}. {advice}");
    }
    match unreadable {
        Some((_, error)) => Err(error),
        None => refused(why_not),
    }
}

/// Reports the archived logs that may lack entries before the target, after a replay from the backup `name`.
/// An idle log has no later entries either. Only the complete time of the archive tells the two apart.
fn remark_on_ends(
    archive: &Archive,
    name: &Name,
    shards: &mut ClusterReplay,
    target: RecoveryTarget,
) -> io::Result<()> {
    let mut ended = shards.ended_shards()?;
    let has_several = shards.replays.len() > 1;
    let is_time = matches!(target, RecoveryTarget::Time(_));

    if let Some(complete_ms) = archive.complete_ms().filter(|_| !ended.is_empty()) {
        if matches!(target, RecoveryTarget::Time(ms) if ms < complete_ms) {
            ended.retain(|shard| archive.continues_after(*shard, shards.replays[*shard].keyspace.index()));
        } else if has_passed(archive, shards, ended.len(), target, complete_ms + SHIPPING_SKEW_MS_MAX) {
            shards.remarks.push(Remark::Omission(format!(
                "the logs of some shards were shipped only up to {}, as when one has no majority",
                utc(complete_ms)
            )));
        }
    }

    for shard in ended.iter().filter(|_| is_time) {
        let log = if has_several { format!("of shard {shard}") } else { format!("after {name}") };
        let last = utc(shards.replays[*shard].keyspace.time_ms());
        shards.remarks.push(Remark::Note(format!("the log {log} has no entry that is later than {last}")));
    }

    if has_several && !ended.is_empty() && archive.has_unfinished_upload() {
        let text = "the newest log files are from an upload that has not finished, so the logs of some \
                    shards may end earlier than the others"
            .to_owned();
        let is_newest = target == RecoveryTarget::Newest;
        shards.remarks.push(if is_newest { Remark::Note(text) } else { Remark::Omission(text) });
    }
    Ok(())
}

/// Whether the replay has gone beyond a time in some log, of which `ended` have no further entries.
fn has_passed(
    archive: &Archive,
    shards: &ClusterReplay,
    ended: usize,
    target: RecoveryTarget,
    ms: u64,
) -> bool {
    let reached_ms = match target {
        RecoveryTarget::Time(target_ms) if ended < shards.readable_shards().len() => target_ms,
        _ => shards.time_ms(),
    };
    // The time of a log stays ahead after a wrong clock. The entries of an unfinished upload are ahead too.
    reached_ms > ms && archive.last_upload_ms() > Some(ms)
}

/// Starts a replay with a base backup of `archive`. It continues with the log of `logs`, if that is given.
fn open_backup(
    archive: &Rc<Archive>,
    name: &Name,
    logs: Option<&Rc<Archive>>,
    outlining: Outlining<'_>,
) -> io::Result<ClusterReplay> {
    let base_count = archive.read_base(name, backup::count_bases)?;

    let files = archive.clone();
    let file = name.clone();
    let load = move |shard| files.read_base(&file, |env, path| backup::load_base(env, path, shard));
    ClusterReplay::of_backup(base_count, load, logs.cloned(), outlining)
}

/// Adds to the error of a replay from the backup `name` how to restore the latest state before the error.
fn with_alternative(error: &io::Error, name: &Name, base_ms: u64, reached_ms: u64) -> io::Error {
    let before = if reached_ms > base_ms {
        format!("--time '{}'", utc(reached_ms - 1))
    } else {
        format!("the file {name} alone")
    };
    io::Error::new(error.kind(), format!("{error}. The latest state before that is restored by {before}"))
}

/// Checks that the data directory can be rolled back to `point`, or already was by an interrupted attempt.
pub(crate) fn check_rollback(env: &Env, dir: &Path, log: &Log, point: RecoveryPoint) -> io::Result<()> {
    if point.shard >= shard_count(log) as usize {
        return refused(format!("this data directory has no shard {}", point.shard));
    }
    let shard = log.shard_id(point.shard as u32);

    if point.shard == 0 && log.generation() > 0 {
        check_after_close(env, dir, log, shard, point.entry)?;
    }
    check_log_reaches(env, dir, log, shard, point.entry)?;
    check_command_exists(log, shard, point)
}

/// Refuses an entry from before log 0 has closed the other logs. Such a state would lack their keys.
fn check_after_close(env: &Env, dir: &Path, log: &Log, shard: ShardId, entry: u64) -> io::Result<()> {
    let earliest = Replay::of_log(env, dir, log, shard)?.keyspace().index() + 1;
    if entry >= earliest {
        return Ok(());
    }
    refused(format!(
        "this data directory cannot be rolled back to before entry {entry}: its history begins at entry \
         {earliest}. Use a backup"
    ))
}

/// Checks that a snapshot, or the empty state, and the log lead to the state just before an entry.
fn check_log_reaches(env: &Env, dir: &Path, log: &Log, shard: ShardId, entry: u64) -> io::Result<()> {
    let state = log.state(shard);
    let purged = state.purged.map_or(0, |(index, _)| index);
    let last = state.last.map_or(0, |(index, _)| index);

    let bases = snapshots_of(env, dir, log, shard)?.all()?;
    let mut covered = bases.iter().filter_map(|(meta, _)| meta.last_log_id.map(|id| id.index));
    let has_base = purged == 0 || covered.any(|index| index >= purged && index < entry);
    let is_in_log = entry > purged && entry <= last + 1;
    if has_base && is_in_log {
        return Ok(());
    }
    refused(format!(
        "this data directory cannot be rolled back to before entry {entry}: its log has the entries {} to \
         {last}, and an earlier snapshot is needed. The logs of other nodes may reach further back",
        purged + 1
    ))
}

/// Checks that the entry of `point` has its command. Command 1 is the start of any entry.
fn check_command_exists(log: &Log, shard: ShardId, point: RecoveryPoint) -> io::Result<()> {
    let entries = log.read(shard, point.entry..point.entry + 1, READ_BYTES)?;
    let batch = entries.first().filter(|entry| entry.kind == EntryKind::Batch as u8);
    if point.command == 1
        || batch.is_some_and(|entry| command_offset(&entry.payload, point.command).is_some())
    {
        return Ok(());
    }
    refused(format!("entry {} has no command {}", point.entry, point.command))
}

/// Checks that the data directory can be rolled back to `point`, and that a node can start on the result. A
/// start needs a snapshot even if only entry 0 is purged.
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
    let entry = log.read(shard, point.entry..point.entry + 1, READ_BYTES)?.pop();

    // The snapshots go first, because one beyond the end of the log would bring the dropped entries back. A
    // snapshot from the leader may lie there even if the log has nothing to drop.
    snapshots_of(env, dir, log, shard)?.remove_from(point.entry)?;
    let Some(entry) = entry else { return Ok(()) };

    durable(|done: Completion| log.truncate(shard, point.entry, done)).await?;
    if point.command > 1 {
        append_before(log, entry, point).await?;
    }
    Ok(())
}

/// Completes a [`roll_back`] that was interrupted after it had removed the entry of `point`. The data
/// directory `original` has that entry.
pub(crate) async fn finish_roll_back(
    env: &Env,
    original: &Path,
    log: &Log,
    point: RecoveryPoint,
) -> io::Result<()> {
    let shard = log.shard_id(point.shard as u32);
    let entries = open_log_read_only(env, original)?.read(shard, point.entry..point.entry + 1, READ_BYTES)?;
    let Some(entry) = entries.into_iter().next() else {
        return refused(format!("{} lacks entry {}: put that copy back", original.display(), point.entry));
    };
    append_before(log, entry, point).await
}

/// Appends the commands of an entry that precede `point`. They were acknowledged too.
async fn append_before(log: &Log, entry: Entry, point: RecoveryPoint) -> io::Result<()> {
    let Some(end) = command_offset(&entry.payload, point.command) else {
        return refused(format!("entry {} has no command {}", point.entry, point.command));
    };
    let entry = Entry { payload: entry.payload.slice(..end), ..entry };
    durable(|done: Completion| log.append(log.shard_id(point.shard as u32), vec![entry], done)).await
}
