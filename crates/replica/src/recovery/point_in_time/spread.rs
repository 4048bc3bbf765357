//! Recovery from the data directories of a spread cluster. Each shard comes from the directory with its most
//! recent copy.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use quorate_env::Env;
use quorate_keyspace::{Keyspace, TxnId};
use quorate_log::{Log, ShardId};

use super::replay::{Replay, Source};
use super::shards::{ClusterReplay, Outlining};
use super::{READ_BYTES, RecoveryTarget, open_log_read_only, reach, refused};
use crate::backup::Base;
use crate::backup::position::BatchId;
use crate::identity::Identity;
use crate::recovery::data_directory::{shard_count, snapshots_of};
use crate::recovery::unfinished;
use crate::snapshot::load::load_as;

/// A larger snapshot has data.
const METADATA_BYTES_MAX: u64 = 1 << 20;
/// How far back two logs are searched for a batch with the same index and term.
const COMPARED_ENTRIES_MAX: usize = 100_000;

/// A copy of a shard in a data directory.
#[derive(Clone)]
pub struct StoredCopy {
    /// The data directory.
    pub dir: PathBuf,
    /// The term and the index of its last entry.
    pub last: (u64, u64),
    log: Log,
}

/// The copies of each shard in some data directories, the most recent one first.
pub struct StoredCopies(pub Vec<Vec<StoredCopy>>);

/// The result of [`StoredCopies::merge`].
pub struct MergedCopies {
    /// The state of the new cluster.
    pub state: Keyspace,
    /// The last index that is kept of each shard.
    pub kept: Vec<u64>,
    /// The transactions that may be applied in part.
    pub partial: BTreeSet<TxnId>,
    /// The shards without a copy, each with its slot ranges as text.
    pub lost: Vec<(usize, String)>,
}

/// The term and the index of a shard's last entry, if the directory has the shard's data.
fn last_entry(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<Option<(u64, u64)>> {
    let snapshots = snapshots_of(env, dir, log, shard)?;
    let state = log.state(shard);
    let mut last = state.last.map(|(index, term)| (term, index));

    if let Some((meta, file)) = snapshots.newest()? {
        // A node that does not host the shard has a snapshot without data.
        if file.bytes <= METADATA_BYTES_MAX && load_as(snapshots.reader(&file)?, None)?.is_metadata_only() {
            return Ok(None);
        }
        last = last.max(meta.last_log_id.map(|id| (crate::types::term_of(&id), id.index)));
    }
    Ok(last.filter(|(_, index)| *index > 0))
}

/// Whether two copies have different batches with the same index and term, which only a volume restore
/// causes.
fn have_other_histories(shard: ShardId, one: &StoredCopy, other: &StoredCopy) -> io::Result<bool> {
    let batch = |copy: &StoredCopy, index: u64| match copy.log.read(shard, index..index + 1, READ_BYTES) {
        Ok(entries) => Ok(entries.first().and_then(BatchId::of)),
        // A log knows the term of its last purged entry, but no longer has that entry.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", copy.dir.display()))),
    };
    let (_, one_last) = one.last;
    let (_, other_last) = other.last;

    // The newest batch with the same term in both decides.
    for index in (1..=one_last.min(other_last)).rev().take(COMPARED_ENTRIES_MAX) {
        let terms = one.log.term_of(shard, index).zip(other.log.term_of(shard, index));
        let Some((one_term, other_term)) = terms else { break };
        if one_term == other_term
            && let Some((one_batch, other_batch)) = batch(one, index)?.zip(batch(other, index)?)
        {
            return Ok(one_batch != other_batch);
        }
    }
    Ok(false)
}

/// Refuses copies of two histories. Their shards would combine to a state that has never existed.
fn check_one_history(shard: ShardId, copies: &[StoredCopy]) -> io::Result<()> {
    for (n, one) in copies.iter().enumerate() {
        for other in &copies[..n] {
            if have_other_histories(shard, one, other)? {
                return refused(format!(
                    "{} and {} have different histories of shard {}: give only directories from before a \
                     volume restore, or only later ones",
                    other.dir.display(),
                    one.dir.display(),
                    shard.number()
                ));
            }
        }
    }
    Ok(())
}

/// Opens the log of each directory that is not a witness's. Fails unless all belong to one cluster.
fn open_logs<'a>(env: &Env, dirs: &'a [PathBuf]) -> io::Result<Vec<(&'a PathBuf, Log)>> {
    let mut cluster = None;
    let mut logs = Vec::new();
    for dir in dirs {
        let Some(identity) = Identity::stored_in(env, dir)?.filter(|identity| !identity.witness) else {
            continue;
        };
        unfinished::check_none(env, dir)?;
        if *cluster.get_or_insert(identity.cluster) != identity.cluster {
            return refused(format!(
                "{} belongs to another cluster than the directories before it",
                dir.display()
            ));
        }
        logs.push((dir, open_log_read_only(env, dir)?));
    }
    Ok(logs)
}

impl StoredCopies {
    /// Inspects the locked data directories of stopped nodes. Those of witnesses are skipped. Blocks, and
    /// changes nothing.
    pub fn find(env: &Env, dirs: &[PathBuf]) -> io::Result<Self> {
        let logs = open_logs(env, dirs)?;

        // A node that has missed a close has copies of logs that no longer exist.
        let generation = logs.iter().map(|(_, log)| log.generation()).max().unwrap_or(0);
        let mut shards = Vec::<Vec<StoredCopy>>::new();
        for (dir, log) in &logs {
            let count = if log.generation() == generation { shard_count(log) } else { 1 };
            shards.resize_with(shards.len().max(count as usize), Vec::new);
            for shard in 0..count {
                let copy = |last| StoredCopy { dir: (*dir).clone(), last, log: log.clone() };
                shards[shard as usize].extend(last_entry(env, dir, log, log.shard_id(shard))?.map(copy));
            }
        }

        for (shard, copies) in (0..).zip(&shards) {
            check_one_history(ShardId::new(generation, shard), copies)?;
        }
        for copies in &mut shards {
            copies.sort_by_key(|copy| std::cmp::Reverse(copy.last));
        }
        Ok(Self(shards))
    }

    /// Starts the replays. Fails unless every shard has a copy.
    pub(super) fn replay(&self, env: &Env, outlining: Outlining<'_>) -> io::Result<ClusterReplay> {
        match self.0.iter().position(Vec::is_empty) {
            Some(shard @ 1..) => refused(format!(
                "no directory has a copy of shard {shard}: add the directory of a node that hosted it. If \
                 all of them are lost, `quorate recover --accept-loss --yes --into NEW` continues without \
                 its keys"
            )),
            _ => self.replay_survivors(env, outlining),
        }
    }

    /// Starts the replays. A shard without a copy gets an empty one, and counts as lost.
    fn replay_survivors(&self, env: &Env, outlining: Outlining<'_>) -> io::Result<ClusterReplay> {
        if self.0.first().is_none_or(Vec::is_empty) {
            return refused("none of the directories has data of shard 0".to_owned());
        }

        let env = env.clone();
        let copies = self.0.clone();
        let generation = copies.iter().flatten().map(|copy| copy.log.generation()).max().unwrap_or(0);
        let open = move |shard: usize| match copies[shard].first() {
            Some(StoredCopy { dir, log, .. }) if shard == 0 => {
                Replay::of_log(&env, dir, log, ShardId(0))?.skip_to_generation(generation)
            }
            Some(StoredCopy { dir, log, .. }) => Replay::of_log(&env, dir, log, log.shard_id(shard as u32)),
            None => Ok(Replay::from_base(Base::of(Keyspace::new(1)), Source::Ended)),
        };

        let mut shards = ClusterReplay::open(self.0.len(), self.0.len(), Rc::new(open), outlining)?;
        shards.lost =
            (0..).zip(&self.0).filter(|(_, copies)| copies.is_empty()).map(|(shard, _)| shard).collect();
        Ok(shards)
    }

    /// Merges all shards at `moment`. A shard without a copy contributes no keys (R200).
    pub fn merge(&self, env: &Env, moment: RecoveryTarget) -> io::Result<MergedCopies> {
        let mut shards = reach(self.replay_survivors(env, None)?, moment)?;
        let kept = shards.states().map(Keyspace::index).collect();
        let mut partial: BTreeSet<_> =
            shards.partial_transactions().into_iter().map(|(tid, _)| tid).collect();

        // These transactions are aborted, although other participants may have committed them.
        let mut in_doubt = BTreeSet::new();
        for (shard, state) in shards.states().enumerate() {
            for (tid, _) in state.stale_locks(u64::MAX).iter().filter(|(_, of)| shards.lost.contains(of)) {
                partial.insert(*tid);
                in_doubt.insert(shard);
            }
        }

        shards.resolve_locks(|_, _, _| {});

        // An aborted transaction may have been a slot migration, so those shards adopt the newest slot map.
        let newest = shards.states().filter_map(Keyspace::slot_map).max_by_key(|slot_map| slot_map.epoch());
        let slot_map = newest.cloned().unwrap_or_default();
        for shard in in_doubt {
            shards.replays[shard].keyspace.adopt_slot_map(&slot_map);
        }

        let mut lost = Vec::new();
        for shard in shards.lost.iter().map(|shard| *shard as usize) {
            shards.replays[shard].keyspace = shards.replays[0].keyspace.empty_shard(shard, &slot_map);
            lost.push((shard, slot_map.slots_text(shard)));
        }
        Ok(MergedCopies { state: shards.merge()?, kept, partial, lost })
    }
}
