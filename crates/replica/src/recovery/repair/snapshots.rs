//! Replaces a damaged or missing snapshot.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use quorate_env::{Env, Op};
use quorate_inject::inject;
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
    // The index that a snapshot must cover, because the log cannot lead to it.
    let mut needed = log.state(shard).purged.map(|(index, _)| index);
    let mut damage = None;

    for &((index, term), ref file) in snapshot_files(env, dir, shard)?.iter().rev() {
        if index >= end {
            continue;
        }
        let Some(error) = damage_in(env, file)? else {
            return Ok(damage.filter(|_| needed > Some(index)));
        };
        if log.term_of(shard, index) != Some(term) {
            needed = needed.max(Some(index));
        }
        damage.get_or_insert(error);
    }
    Ok(damage.filter(|_| needed.is_some()))
}

/// Whether a log has this entry with this term, and so leads to a snapshot that ends with it.
fn has_entry(log: &Log, shard: ShardId, (index, term): IndexTerm) -> bool {
    log.term_of(shard, index) == Some(term)
}

/// Makes a shard's log continue from a snapshot that ends at `last`. Entries that contradict the snapshot
/// were never committed.
async fn align_log(log: &Log, shard: ShardId, last: IndexTerm) -> io::Result<()> {
    let (last_index, _) = last;
    let is_purged = log.state(shard).purged.is_some_and(|(purged, _)| purged > last_index);
    if is_purged || has_entry(log, shard, last) {
        return Ok(());
    }

    durable(|done| log.reset(shard, last, done)).await?;
    durable(|done| log.sync(done)).await
}

/// A snapshot that must not be loaded.
struct Unusable {
    file: SnapshotFile,
    /// The damage. Empty for a snapshot of a diverged replica.
    why: String,
}

/// The state of a shard's snapshots before a repair.
struct Findings {
    /// Newest first, but oldest first if the replica has diverged.
    unusable: Vec<Unusable>,
    /// The last entry of the newest snapshot that can be loaded.
    intact: Option<IndexTerm>,
    /// The index that a snapshot must cover, because the log cannot lead to it.
    needed: Option<u64>,
    /// The entry at which the replica has differed from the majority.
    diverged: Option<u64>,
    /// The peers that may have diverged too.
    excluded: Vec<String>,
}

impl Findings {
    /// Verifies the snapshots from the newest one back to the first that is intact. Blocks.
    fn of(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<Self> {
        let mut files = snapshot_files(env, dir, shard)?;
        let mut needed = log.state(shard).purged.map(|(index, _)| index);
        let mut unusable = Vec::new();

        // Checksums do not show which snapshots of a diverged replica are wrong, so all of them are replaced
        // (R146).
        let marker = snapshot_dir(dir, shard).join(DIVERGED_FILE);
        if let Some(DivergenceMark { index, excluded }) = DivergenceMark::read(&*env.disk, &marker)? {
            let newest = files.last().map(|((index, _), _)| *index);
            needed = needed.max(Some(index)).max(newest);
            unusable.extend(files.into_iter().map(|(_, file)| Unusable { file, why: String::new() }));
            return Ok(Self { unusable, intact: None, needed, diverged: Some(index), excluded });
        }

        let mut intact = None;
        while let Some((last, file)) = files.pop() {
            let Some(error) = damage_in(env, &file)? else {
                intact = Some(last);
                break;
            };
            // The node may have acknowledged this snapshot, and its log cannot rebuild it (R142).
            if !has_entry(log, shard, last) {
                let (index, _) = last;
                needed = needed.max(Some(index));
            }
            unusable.push(Unusable { file, why: error.to_string() });
        }
        Ok(Self { unusable, intact, needed, diverged: None, excluded: Vec::new() })
    }

    /// The index that a peer's snapshot must cover. `None` if the node's own files suffice.
    fn needed_from_peer(&self) -> Option<u64> {
        self.needed.filter(|needed| self.intact.is_none_or(|(index, _)| index < *needed))
    }

    /// Why the node needs a snapshot that covers `needed`, for the operator.
    fn describe(&self, dir: &Path, shard: ShardId, needed: u64) -> String {
        if let Some(index) = self.diverged {
            let shard = shard.number();
            return format!("the digest of shard {shard} at entry {index} differed from the majority's");
        }
        if let Some(newest) = self.unusable.first() {
            return newest.why.clone();
        }
        format!("{} has no snapshot that covers entry {needed}", snapshot_dir(dir, shard).display())
    }
}

/// A peer's snapshot that is verified, and still has its temporary name.
struct Fetched {
    meta: SnapshotMeta,
    file: SnapshotFile,
    peer: String,
    /// The result of comparing the histories.
    checked: Checked,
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
        let findings = Findings::of(&self.env, self.identity.dir(), log, shard)?;
        if let Some(needed) = findings.needed_from_peer() {
            return self.repair_from_peer(log, shard, findings, needed).await;
        }
        debug_assert!(findings.diverged.is_none(), "a diverged replica never keeps its own state");

        // The cut may have ended the log before the snapshot.
        if was_cut && let Some(last) = findings.intact {
            align_log(log, shard, last).await?;
        }
        for Unusable { file, why } in &findings.unusable {
            self.move_to_quarantine(&file.path)?;
            self.identity.integrity().repaired(why, "the log still has the entries that it covers");
        }
        Ok(())
    }

    /// Replaces the unusable snapshots by one of a peer that covers `needed`. A node without peers changes
    /// nothing.
    async fn repair_from_peer(
        &mut self,
        log: &Log,
        shard: ShardId,
        findings: Findings,
        needed: u64,
    ) -> io::Result<()> {
        let why = findings.describe(self.identity.dir(), shard, needed);
        let store = snapshots_of(&self.env, self.identity.dir(), log, shard)?;
        let fetched = self.fetch_snapshot(&store, log, shard, needed, &findings.excluded, &why).await?;
        let Some(Fetched { meta, file, peer, checked }) = fetched else { return Ok(()) };

        // In this order, a crash leaves the log demanding a snapshot that is at least as recent.
        if let Some(last) = meta.last_log_id.map(|last| (last.index, term_of(&last))) {
            self.replace_history(log, shard, last, checked)
                .await
                .inspect_err(|_| store.remove(&file.path))?;
            align_log(log, shard, last).await?;
        }
        self.quarantine_replaced(shard, &findings)?;
        store.publish(&meta, file).await?;

        // The mark goes last, so that a crash before this point repeats the repair.
        if findings.diverged.is_some() {
            let dir = snapshot_dir(self.identity.dir(), shard);
            self.env
                .disk
                .run(vec![Op::Remove { path: dir.join(DIVERGED_FILE) }, Op::SyncDir { path: dir }])?;
            self.identity.integrity().note_replaced(shard);
        }
        self.identity.integrity().repaired(why, format_args!("a snapshot was copied from {peer}"));
        Ok(())
    }

    /// Waits for a snapshot that covers `index`, from a peer whose history does not contradict this node's.
    /// Returns `None` if no peer is known.
    async fn fetch_snapshot(
        &mut self,
        store: &SnapshotStore,
        log: &Log,
        shard: ShardId,
        mut index: u64,
        excluded: &[String],
        why: &str,
    ) -> io::Result<Option<Fetched>> {
        inject!(RepairTakesOldSnapshot => index = 0);
        let is_for_witness = self.identity.is_witness();
        let request = RepairRequest::Snapshot { shard: shard.0, index, is_for_witness };
        let receive = async |download| receive(store, download, index, is_for_witness).await;

        let attempt = async |peers: &Client| {
            let ((meta, file), peer) = peers.first_except(excluded, request, &receive).await?;
            match peers.check_sender(&peer, log, shard).await {
                Ok(Some(checked)) => Some(Ok(Fetched { meta, file, peer, checked })),
                // If the peer has not responded, the next attempt starts again. An error ends the repair.
                unconfirmed => {
                    store.remove(&file.path);
                    unconfirmed.err().map(Err)
                }
            }
        };
        self.peers.wait_for(&why, attempt).await?.transpose()
    }

    /// Moves the snapshots that a peer's replaces into the quarantine. The newest one of a diverged replica
    /// is the evidence of the divergence, and is kept apart.
    fn quarantine_replaced(&self, shard: ShardId, findings: &Findings) -> io::Result<()> {
        let move_all =
            |all: &[Unusable]| all.iter().try_for_each(|it| self.move_to_quarantine(&it.file.path));

        match (findings.diverged, findings.unusable.split_last()) {
            (Some(index), Some((newest, older))) => {
                move_all(older)?;
                quarantine::keep_diverged(
                    &*self.env.disk,
                    self.identity.dir(),
                    &newest.file.path,
                    shard,
                    index,
                )
            }
            _ => move_all(&findings.unusable),
        }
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
        if has_entry(log, shard, last) {
            return Ok(());
        }
        if let Some(uncompared) = checked.uncompared {
            uncompared.keep_before_repair(env, identity).await?;
        }

        let dir = snapshot_dir(identity.dir(), shard);
        let summary = LogSummary::open(log.clone(), shard, env.disk.clone(), dir, identity.cluster())?;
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
    let covers_index = meta.last_log_id.is_some_and(|last| last.index >= index);
    if covers_index && load_as(reader, Some(is_metadata_only)).is_ok() {
        return Ok(Some((meta, file)));
    }

    store.remove(&file.path);
    Ok(None)
}
