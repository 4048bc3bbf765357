//! Rewinds the data directory of a fenced node to the last entry that it shares with a later timeline (R160).
//!
//! The writes after that entry are lost. They are saved first, as commands for `quorate replay` and as a
//! [copy](crate::dropped) of the files (R196). Every step can be repeated after a crash.
//!
//! `lost_writes` finds the effects of the lost entries, `sequences` the batches that apply has skipped, and
//! `command_file` writes the commands.

pub(super) mod command_file;
pub(super) mod lost_writes;
mod sequences;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use quorate_bus::secret::Secret;
use quorate_env::Env;
use quorate_log::{Damage, Log, Options, Patch, Recovery};

use super::data_directory::shard_count;
use super::point_in_time::{RecoveryPoint, check_start_after_rollback, roll_back};
use super::unsafe_recovery::{SEGMENT_BYTES, close_trusted};
use crate::dropped::DroppedData;
use crate::durable::durable;
use crate::identity::Identity;
use crate::identity::timeline::{Ancestry, Timeline};
use crate::raft::regions::{common_index, terms_of};
use crate::transport::{Dialer, Keyring};
use lost_writes::History;

/// Moves a stopped node to a later timeline. Blocks.
pub async fn rewind(env: &Env, identity: &Arc<Identity>, later: &Timeline) -> io::Result<()> {
    // From here on the node is on neither timeline, so no crash lets it run Raft on a half-rewound log.
    identity.update_timeline(|own| own.is_fenced = true)?;

    if let Some(copy) = DroppedData::being_moved(env, identity.dir())? {
        // An earlier attempt was interrupted while it moved the files away.
        start_empty(env, identity.dir(), &copy).await?;
    } else if identity.is_initialized() {
        drop_lost_entries(env, identity, later).await?;
    }

    identity.update_timeline(|own| own.follow(later))
}

/// Only writes the lost-writes file, for a stopped node that is no member of the later timeline. Blocks.
pub async fn list_lost_writes(env: &Env, identity: &Arc<Identity>, later: &Timeline) -> io::Result<()> {
    let (log, recovery) = repair_log(env, identity, later).await?;
    save_lost_writes(env, identity, later, &log, &recovery).map(drop)
}

/// How a data directory differs from a later timeline.
struct Divergence<'a> {
    /// The last entry that both have, if it is known.
    common: Option<u64>,
    /// Whether writes of clients may follow it.
    drops_writes: bool,
    copy: DroppedData<'a>,
}

/// Finds where the log leaves the later timeline, and writes the lost-writes file. Returns `None` if the node
/// has no data.
fn save_lost_writes<'a>(
    env: &'a Env,
    identity: &'a Identity,
    later: &Timeline,
    log: &Log,
    recovery: &Recovery,
) -> io::Result<Option<Divergence<'a>>> {
    let dir = identity.dir();
    let history = History::read(env, dir, log, recovery, identity.is_witness())?;
    let terms = all_terms(log, &history);
    let common = common_index(&terms, &later.ancestry);
    if terms.is_empty() && recovery.corruption().is_none() {
        return Ok(None);
    }

    let origin = format!(
        "node {} left the timeline of term {} for that of term {}",
        identity.node_id(),
        identity.timeline().term,
        later.term
    );
    let copy = DroppedData::of(env, dir, origin, later.number())?;

    // Without a common term, the log either begins after the timeline's start or ends before all that the
    // timeline remembers.
    let begins_after_ancestry = terms.first() > later.ancestry.first();
    let drops_writes = match common.or(begins_after_ancestry.then_some(0)) {
        Some(kept) => history.save_after(kept, &copy)?,
        None => true,
    };
    Ok(Some(Divergence { common, drops_writes, copy }))
}

/// Each term with its last index. Unlike the log alone, this includes the snapshots and the entries behind
/// damage.
fn all_terms(log: &Log, history: &History<'_>) -> Ancestry {
    let mut ends = BTreeMap::from_iter(terms_of(log));
    for (index, term) in history.positions() {
        ends.entry(term).and_modify(|end| *end = index.max(*end)).or_insert(index);
    }
    Vec::from_iter(ends)
}

/// Removes what the later timeline lacks: by truncating log 0 if possible, otherwise by starting empty.
async fn drop_lost_entries(env: &Env, identity: &Arc<Identity>, later: &Timeline) -> io::Result<()> {
    let dir = identity.dir();
    let (log, recovery) = repair_log(env, identity, later).await?;
    let Some(Divergence { common, drops_writes, copy }) =
        save_lost_writes(env, identity, later, &log, &recovery)?
    else {
        return close_rewound(&open(env, dir)?).await;
    };

    // Only an intact log can be truncated, and only if the node can start on what remains.
    let point = common
        .filter(|_| recovery.corruption().is_none())
        .filter(|_| common == common_index(&terms_of(&log), &later.ancestry))
        .map(|common| RecoveryPoint { shard: 0, entry: common + 1, command: 1 });
    if let Some(point) = point
        && can_truncate_at(env, dir, &log, point)?
    {
        // Writes are never truncated without a copy (R196). If it does not fit, a node with one log moves the
        // files instead.
        let may_truncate = !drops_writes || copy.copy_files().await?;
        if may_truncate {
            return truncate(env, dir, point).await;
        }
    }

    // The node would forget what it has acknowledged in the other logs.
    if shard_count(&log) > 1 {
        return Err(io::Error::other(format!(
            "the logs in {} cannot be rewound to the later timeline. Keep the directory for `quorate \
             restore`, remove this node (QUORATE NODE REMOVE), and start it with --join on an empty \
             directory",
            dir.display()
        )));
    }
    start_empty(env, dir, &copy).await
}

/// Whether a node could start after a truncation. False if the check refuses it or finds damage. An I/O error
/// decides nothing, because it may pass.
fn can_truncate_at(env: &Env, dir: &Path, log: &Log, point: RecoveryPoint) -> io::Result<bool> {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    match check_start_after_rollback(env, dir, log, point) {
        Err(error) if matches!(error.kind(), InvalidInput | InvalidData | UnexpectedEof) => Ok(false),
        checked => checked.map(|()| true),
    }
}

/// Drops the entries and the snapshots of log 0 from `point` on.
async fn truncate(env: &Env, dir: &Path, point: RecoveryPoint) -> io::Result<()> {
    debug_assert!(point.shard == 0 && point.command == 1, "a rewind drops whole entries of log 0");
    let log = open(env, dir)?;
    roll_back(env, dir, &log, point).await?;

    tracing::warn!(index = point.entry - 1, "rewound the log to follow the later timeline");
    close_rewound(&log).await
}

/// Closes a log in which log 0 has acknowledged nothing on the later timeline. Any other log keeps its loss
/// suspicion.
async fn close_rewound(log: &Log) -> io::Result<()> {
    if shard_count(log) > 1 { durable(|done| log.close_clean(done)).await } else { close_trusted(log).await }
}

/// Repairs the entries that a node of any timeline can provide now (R198), and opens the log read-only.
async fn repair_log(env: &Env, identity: &Arc<Identity>, later: &Timeline) -> io::Result<(Log, Recovery)> {
    let peers = [&identity.timeline().peers[..], &later.peers].concat();
    loop {
        let (log, recovery) =
            Log::open_read_only(env.disk.clone(), &identity.dir().join("log"), Options::default())
                .map_err(io::Error::other)?;
        let Some(damage) = recovery.corruption() else { return Ok((log, recovery)) };
        let Some(patch) = find_patch(env, identity, &peers, damage).await? else {
            return Ok((log, recovery));
        };

        patch.apply_after_recovery(&*env.disk, &recovery)?;
        identity.integrity().repaired(damage, "the record was restored in place");
    }
}

/// The correction of a damaged record, if its checksum or one of the peers provides it.
async fn find_patch(
    env: &Env,
    identity: &Arc<Identity>,
    peers: &[String],
    damage: &Damage,
) -> io::Result<Option<Patch>> {
    let Some(remedy) = damage.remedy(&*env.disk)? else { return Ok(None) };
    let Some(secret) = Secret::stored_in(env, identity.dir())? else { return Ok(None) };

    let keyring = Keyring::open(env, identity, secret);
    let dialer = Dialer { env: env.clone(), identity: identity.clone(), keyring };
    Ok(dialer.find_patch(peers, remedy).await)
}

/// Moves the log and the snapshots into `copy`, and creates an empty log.
async fn start_empty(env: &Env, dir: &Path, copy: &DroppedData<'_>) -> io::Result<()> {
    tracing::warn!("the log cannot be rewound: this node copies all data from the later timeline");
    copy.move_files()?;
    close_trusted(&open(env, dir)?).await?;
    copy.end_move()
}

/// Opens the log for writing.
fn open(env: &Env, dir: &Path) -> io::Result<Log> {
    let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
    let (log, _) = Log::open(env.disk.clone(), &dir.join("log"), options).map_err(io::Error::other)?;
    Ok(log)
}
