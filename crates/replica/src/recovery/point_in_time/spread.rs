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
use super::{READ_BYTES, RecoveryTarget, Remark, open_log_read_only, reach, refused};
use crate::backup::Base;
use crate::backup::position::BatchId;
use crate::identity::timeline::Transition;
use crate::identity::{Identity, IdentityFile};
use crate::recovery::data_directory::{shard_count, snapshot_dir, snapshots_of};
use crate::recovery::unfinished;
use crate::recovery::unsafe_recovery::ShardCut;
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
    /// Whether another directory is of a later timeline, which has continued without this node.
    pub is_left_behind: bool,
    log: Log,
}

/// The copies of each shard in some data directories, the most recent one first.
pub struct StoredCopies(pub Vec<Vec<StoredCopy>>);

/// The result of [`StoredCopies::merge`].
pub struct MergedCopies {
    /// The state of the new cluster.
    pub state: Keyspace,
    /// How much of each shard is kept.
    pub cuts: Vec<ShardCut>,
    /// The shards that end before the target, although their copies continue.
    pub cut_short: BTreeSet<usize>,
    /// Why acknowledged writes from before the target may be missing.
    pub omissions: Vec<String>,
    /// The transactions that may be applied in part.
    pub partial: BTreeSet<TxnId>,
    /// The shards without a copy, each with its slot ranges as text.
    pub lost: Vec<(usize, String)>,
}

/// What the copies are merged for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    NewCluster,
    /// Only the keys are read, so the shards need not agree on their slots.
    Keys,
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
fn open_logs<'a>(env: &Env, dirs: &'a [PathBuf]) -> io::Result<Vec<(&'a PathBuf, IdentityFile, Log)>> {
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
        logs.push((dir, identity, open_log_read_only(env, dir)?));
    }
    Ok(logs)
}

impl StoredCopies {
    /// Inspects the locked data directories of stopped nodes. Those of witnesses are skipped. Blocks, and
    /// changes nothing.
    pub fn find(env: &Env, dirs: &[PathBuf]) -> io::Result<Self> {
        let logs = open_logs(env, dirs)?;

        // A node that has missed a close has copies of logs that no longer exist.
        let generation = logs.iter().map(|(_, _, log)| log.generation()).max().unwrap_or(0);
        let mut shards = Vec::<Vec<StoredCopy>>::new();
        for (dir, identity, log) in &logs {
            let is_left_behind = logs.iter().any(|(_, other, _)| {
                let transition = identity.transition_to(other.cluster, &other.timeline, false);
                matches!(transition, Some(Transition::Stop | Transition::Rewind))
            });
            let count = if log.generation() == generation { shard_count(log) } else { 1 };
            shards.resize_with(shards.len().max(count as usize), Vec::new);
            for shard in 0..count {
                let copy = |last| StoredCopy { dir: (*dir).clone(), last, is_left_behind, log: log.clone() };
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

    /// Whether some shard has no copy.
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        self.0.iter().any(Vec::is_empty)
    }

    /// Whether the node of `dir`, the only directory of these copies, does not host some shard.
    pub fn has_unhosted_shard(&self, env: &Env, dir: &Path) -> io::Result<bool> {
        // A shard that is being created has no copy either, but it has no snapshot.
        let missing = Vec::from_iter((1..self.0.len()).filter(|shard| self.0[*shard].is_empty()));
        if missing.is_empty() {
            return Ok(false);
        }

        let log = match self.0.iter().flatten().next() {
            Some(copy) => copy.log.clone(),
            None => open_log_read_only(env, dir)?,
        };
        for shard in missing {
            if !env.disk.list(&snapshot_dir(dir, log.shard_id(shard as u32)))?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Refuses directories from both sides of a recovery. The later copy of a shard would hide the writes
    /// that the recovery has lost, even if it is empty.
    fn check_one_timeline(&self) -> io::Result<()> {
        let Some(copy) = self.0.iter().flatten().find(|copy| copy.is_left_behind) else { return Ok(()) };
        refused(format!(
            "a recovery or a takeover has continued without the node of {}, and another directory is from \
             after that. To read the writes that were lost, give only directories of nodes that were left \
             behind to `quorate restore --into ADDRESS --match PATTERN --partial`. For the later state, \
             give only the others",
            copy.dir.display()
        ))
    }

    /// Starts the replays. Fails unless every shard has a copy.
    pub(super) fn replay(&self, env: &Env, outlining: Outlining<'_>) -> io::Result<ClusterReplay> {
        self.check_one_timeline()?;
        match self.0.iter().position(Vec::is_empty) {
            Some(shard @ 1..) => refused(format!(
                "no directory has a copy of shard {shard}: add the directory of a node that hosted it. If \
                 all of them are lost, `quorate recover --accept-loss --yes --into NEW` continues without \
                 its keys. `quorate restore --into ADDRESS --match PATTERN --partial` restores the keys of \
                 the other shards"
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

    fn cuts_of(&self, shards: &ClusterReplay) -> Vec<ShardCut> {
        let lasts = self.0.iter().map(|copies| copies.first().map_or((0, 0), |copy| copy.last));
        let cut =
            |(last, state): (_, &Keyspace)| ShardCut { last, kept: state.index(), time_ms: state.time_ms() };
        lasts.zip(shards.states()).map(cut).collect()
    }

    /// Merges all shards at `moment`. A shard without a copy contributes no keys (R200).
    pub fn merge(&self, env: &Env, moment: RecoveryTarget) -> io::Result<MergedCopies> {
        self.check_one_timeline()?;
        let shards = reach(self.replay_survivors(env, None)?, moment)?;
        self.merge_replays(shards, moment, Purpose::NewCluster)
    }

    /// The keys at `moment` of the shards that have a copy. `note` is told what the result lacks.
    pub fn surviving_keys(
        &self,
        env: &Env,
        moment: RecoveryTarget,
        note: &mut dyn FnMut(Remark),
    ) -> io::Result<Keyspace> {
        self.check_one_timeline()?;
        let mut shards = reach(self.replay_survivors(env, None)?, moment)?;
        shards.remarks.drain(..).for_each(&mut *note);

        let MergedCopies { state, partial, lost, .. } = self.merge_replays(shards, moment, Purpose::Keys)?;
        for (shard, slots) in lost {
            note(Remark::Omission(format!(
                "no directory has a copy of shard {shard}, so its keys are not restored (slots {slots})"
            )));
        }
        if !partial.is_empty() {
            note(Remark::Omission(format!("{} cross-shard transactions may be half done", partial.len())));
        }
        Ok(state)
    }

    fn merge_replays(
        &self,
        mut shards: ClusterReplay,
        moment: RecoveryTarget,
        purpose: Purpose,
    ) -> io::Result<MergedCopies> {
        let cuts = self.cuts_of(&shards);
        let mut cut_short = std::mem::take(&mut shards.omitted);
        if moment == RecoveryTarget::Newest {
            cut_short.extend((0..cuts.len()).filter(|shard| cuts[*shard].drops_entries()));
        }
        let omissions = shards.remarks.iter().filter(|remark| matches!(remark, Remark::Omission(_)));
        let omissions = omissions.map(ToString::to_string).collect();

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
        if purpose == Purpose::Keys {
            in_doubt.extend(0..self.0.len());
        }
        for shard in in_doubt {
            shards.replays[shard].keyspace.adopt_slot_map(&slot_map);
        }

        let mut lost = Vec::new();
        for shard in shards.lost.iter().map(|shard| *shard as usize) {
            shards.replays[shard].keyspace = shards.replays[0].keyspace.empty_shard(shard, &slot_map);
            lost.push((shard, slot_map.slots_text(shard)));
        }
        Ok(MergedCopies { state: shards.merge()?, cuts, cut_short, omissions, partial, lost })
    }
}
