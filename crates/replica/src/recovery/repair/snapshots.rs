//! Replaces a damaged or missing snapshot.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use quorate_env::{Env, Op};
use quorate_inject::{Bug, is_injected};
use quorate_log::{IndexTerm, Log, ShardId};

use super::history::Checked;
use super::peers::Client;
use super::{Repair, quarantine};
use crate::durable::durable;
use crate::raft::history::summary::LogSummary;
use crate::recovery::data_directory::{snapshot_dir, snapshot_files, snapshots_of};
use crate::snapshot::divergence_mark::DivergenceMark;
use crate::snapshot::load::load_as;
use crate::snapshot::{DIVERGED_FILE, Reader, SnapshotFile, SnapshotStore};
use crate::transport::repair::{Download, RepairRequest};
use crate::types::{SnapshotMeta, term_of};

/// The shards that have a log or snapshots in a data directory, except closed ones.
pub(super) fn shards(env: &Env, dir: &Path, log: &Log) -> io::Result<BTreeSet<ShardId>> {
    let numbers = env.disk.list(&dir.join("shards"))?.into_iter().filter_map(|name| name.parse().ok());
    let with_files = numbers.chain([0]).map(ShardId).filter(|shard| shard.is_in(log.generation()));
    Ok(with_files.chain(log.shards()).collect())
}

/// Why a snapshot file cannot be used, if it is damaged. A file of another version is an error.
fn damage_in(env: &Env, file: &SnapshotFile) -> io::Result<Option<io::Error>> {
    let read = || {
        let mut reader = Reader::open(env, file, "")?;
        while reader.next_chunk()?.is_some() {}
        io::Result::Ok(())
    };
    match read() {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Err(error),
        read => Ok(read.err()),
    }
}

/// The damage in a shard's snapshots before entry `end` that a node cannot repair from an older snapshot and
/// its own log. Blocks.
pub(in crate::recovery) fn damage_that_needs_a_peer(
    env: &Env,
    dir: &Path,
    log: &Log,
    shard: ShardId,
    end: u64,
) -> io::Result<Option<io::Error>> {
    let mut needed = log.state(shard).purged.map(|(index, _)| index);
    let mut damage = None;
    for (last, file) in snapshot_files(env, dir, shard)?.iter().rev().filter(|(last, _)| last.0 < end) {
        let Some(error) = damage_in(env, file)? else {
            return Ok(damage.filter(|_| needed > Some(last.0)));
        };
        if log.term_of(shard, last.0) != Some(last.1) {
            needed = needed.max(Some(last.0));
        }
        damage.get_or_insert(error);
    }
    Ok(damage.filter(|_| needed.is_some()))
}

/// Makes a shard's log continue from a snapshot that ends at `last`. Entries that contradict the snapshot
/// were never committed.
async fn align_log(log: &Log, shard: ShardId, last: IndexTerm) -> io::Result<()> {
    let is_purged = log.state(shard).purged.is_some_and(|(purged, _)| purged > last.0);
    if is_purged || log.term_of(shard, last.0) == Some(last.1) {
        return Ok(());
    }
    durable(|done| log.reset(shard, last, done)).await?;
    durable(|done| log.sync(done)).await
}

impl Repair {
    /// Ensures that a shard's newest snapshot is intact and that the log continues from it. `was_cut`: a
    /// repair has shortened the log.
    pub(super) async fn repair_snapshots(
        &mut self,
        log: &Log,
        shard: ShardId,
        was_cut: bool,
    ) -> io::Result<()> {
        let (env, dir) = (self.env.clone(), self.identity.dir().to_path_buf());
        let mut files = snapshot_files(&env, &dir, shard)?;
        // The index that a snapshot must cover, because the log cannot lead to it.
        let mut needed = log.state(shard).purged.map(|(index, _)| index);
        let (mut damaged, marker) = (Vec::new(), snapshot_dir(&dir, shard).join(DIVERGED_FILE));
        let mark = DivergenceMark::read(&*env.disk, &marker);
        let (diverged, excluded) = mark.map_or((None, Vec::new()), |mark| (Some(mark.index), mark.excluded));
        if diverged.is_some() {
            needed = needed.max(diverged).max(files.last().map(|(last, _)| last.0));
            damaged.extend(files.drain(..).map(|(_, file)| (file, String::new())));
        }
        while let Some((last, file)) = files.last().cloned()
            && let Some(error) = damage_in(&env, &file)?
        {
            if log.term_of(shard, last.0) != Some(last.1) {
                needed = needed.max(Some(last.0));
            }
            damaged.push((file, error.to_string()));
            files.pop();
        }
        let intact = files.last().map(|(last, _)| *last);
        let Some(needed) = needed.filter(|needed| intact.is_none_or(|(index, _)| index < *needed)) else {
            if let Some(last) = intact.filter(|_| was_cut) {
                align_log(log, shard, last).await?;
            }
            return damaged.iter().try_for_each(|(file, why)| {
                self.move_to_quarantine(&file.path)?;
                self.identity.integrity().repaired(why, "the log still has the entries that it covers");
                Ok(())
            });
        };
        let missing =
            || format!("{} has no snapshot that covers entry {needed}", snapshot_dir(&dir, shard).display());
        let why = match diverged {
            Some(index) => {
                format!(
                    "the digest of shard {} at entry {index} differed from the majority's",
                    shard.number()
                )
            }
            None => damaged.first().map_or_else(missing, |(_, why)| why.clone()),
        };
        let (store, is_for_witness) = (snapshots_of(&env, &dir, log, shard)?, self.identity.is_witness());
        let index = if is_injected(Bug::RepairTakesOldSnapshot) { 0 } else { needed };
        let request = RepairRequest::Snapshot { shard: shard.0, index, is_for_witness };
        let receive = async |download| receive(&store, download, index, is_for_witness).await;
        let attempt = async |peers: &Client| {
            let ((meta, file), peer) = peers.first_except(&excluded, request, &receive).await?;
            match peers.check_sender(&peer, log, shard).await {
                Ok(Some(checked)) => Some(Ok((meta, file, peer, checked))),
                unconfirmed => {
                    store.remove(&file.path);
                    unconfirmed.err().map(Err)
                }
            }
        };
        let Some((meta, file, peer, checked)) = self.peers.wait_for(&why, attempt).await?.transpose()? else {
            return Ok(());
        };
        // In this order, a crash leaves the log demanding a snapshot that is at least as recent.
        if let Some(last) = meta.last_log_id.map(|last| (last.index, term_of(&last))) {
            self.replace_history(log, shard, last, checked)
                .await
                .inspect_err(|_| store.remove(&file.path))?;
            align_log(log, shard, last).await?;
        }
        let replaced = diverged.and_then(|index| Some((index, damaged.pop()?.0)));
        damaged.iter().try_for_each(|(file, _)| self.move_to_quarantine(&file.path))?;
        if let Some((index, file)) = replaced {
            quarantine::keep_diverged(&*env.disk, &dir, &file.path, shard, index)?;
        }
        store.publish(&meta, file).await?;
        if diverged.is_some() {
            env.disk
                .run(vec![Op::Remove { path: marker }, Op::SyncDir { path: snapshot_dir(&dir, shard) }])?;
            self.identity.integrity().note_replaced(shard);
        }
        self.identity.integrity().repaired(why, format_args!("a snapshot was copied from {peer}"));
        Ok(())
    }

    /// If a snapshot up to `last` replaces the log: keeps entries that no peer has confirmed, and takes the
    /// peer's summary.
    async fn replace_history(
        &self,
        log: &Log,
        shard: ShardId,
        last: IndexTerm,
        checked: Checked,
    ) -> io::Result<()> {
        let Self { env, identity, .. } = self;
        if log.term_of(shard, last.0) == Some(last.1) {
            return Ok(());
        }
        if let Some(uncompared) = checked.uncompared {
            uncompared.keep_before_repair(env, identity).await?;
        }

        let dir = snapshot_dir(identity.dir(), shard);
        let summary = LogSummary::open(log.clone(), shard, env.disk.clone(), dir, identity.cluster());
        summary.expect_snapshot(last, checked.summary).await;
        Ok(())
    }

    fn move_to_quarantine(&self, file: &Path) -> io::Result<()> {
        quarantine::move_snapshot(&*self.env.disk, self.identity.dir(), file)
    }
}

/// Stores a peer's snapshot under a temporary name, and accepts it if it can be loaded and covers `index`.
async fn receive(
    store: &SnapshotStore,
    mut download: Download,
    index: u64,
    is_metadata_only: bool,
) -> io::Result<Option<(SnapshotMeta, SnapshotFile)>> {
    let (mut writer, mut verifier) =
        store.receive(&SnapshotMeta { last_log_id: None, last_membership: Default::default() });
    while let Some(bytes) = download.next().await? {
        verifier.check(&bytes)?;
        writer.write(bytes).await?;
    }
    verifier.finish()?;
    let file = writer.finish().await?;
    let reader = store.reader(&file)?;
    let meta = reader.meta.clone();
    if meta.last_log_id.is_some_and(|last| last.index >= index)
        && load_as(reader, Some(is_metadata_only)).is_ok()
    {
        return Ok(Some((meta, file)));
    }
    store.remove(&file.path);
    Ok(None)
}
