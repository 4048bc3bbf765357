//! Recovery from the data directories of a spread cluster. Each shard comes from the directory with its most recent copy.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use quorate_env::Env;
use quorate_keyspace::{Keyspace, TxnId};
use quorate_log::{Log, ShardId};

use super::replay::Replay;
use super::shards::{ClusterReplay, Outlining};
use super::{RecoveryTarget, open_log_read_only, reach, refused};
use crate::identity::Identity;
use crate::recovery::data_directory::{shard_count, snapshots_of};
use crate::snapshot::load::load_as;

/// A larger snapshot has data.
const METADATA_BYTES_MAX: u64 = 1 << 20;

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

/// The last entry of a shard, if the directory has the shard's data.
fn last_entry(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<Option<(u64, u64)>> {
    let (snapshots, state) = (snapshots_of(env, dir, log, shard)?, log.state(shard));
    let mut last = state.last.map(|(index, term)| (term, index));
    if let Some((meta, file)) = snapshots.newest()? {
        if file.bytes <= METADATA_BYTES_MAX && load_as(snapshots.reader(&file)?, None)?.is_metadata_only() {
            return Ok(None);
        }
        last = last.max(meta.last_log_id.map(|id| (crate::types::term_of(&id), id.index)));
    }
    Ok(last.filter(|(_, index)| *index > 0))
}

impl StoredCopies {
    /// Inspects the locked data directories of stopped nodes. Those of witnesses are skipped. Blocks, and changes nothing.
    pub fn find(env: &Env, dirs: &[PathBuf]) -> io::Result<Self> {
        let (mut shards, mut cluster) = (Vec::<Vec<StoredCopy>>::new(), None);
        for dir in dirs {
            let Some(identity) = Identity::stored_in(env, dir)?.filter(|identity| !identity.witness) else {
                continue;
            };
            if *cluster.get_or_insert(identity.cluster) != identity.cluster {
                return refused(format!(
                    "{} belongs to another cluster than the directories before it",
                    dir.display()
                ));
            }
            let log = open_log_read_only(env, dir)?;
            shards.resize_with(shards.len().max(shard_count(&log) as usize), Vec::new);
            for shard in 0..shard_count(&log) {
                let copy = |last| StoredCopy { dir: dir.clone(), last, log: log.clone() };
                shards[shard as usize].extend(last_entry(env, dir, &log, ShardId(shard))?.map(copy));
            }
        }
        shards.iter_mut().for_each(|copies| copies.sort_by_key(|copy| std::cmp::Reverse(copy.last)));
        Ok(Self(shards))
    }

    pub(super) fn replay(&self, env: &Env, outlining: Outlining<'_>) -> io::Result<ClusterReplay> {
        let (env, copies) = (env.clone(), self.0.clone());
        let open = move |shard: usize| match copies[shard].first() {
            Some(StoredCopy { dir, log, .. }) => Replay::of_log(&env, dir, log, ShardId(shard as u32)),
            None => refused(format!(
                "no directory has a copy of shard {shard}: add the directory of a node that hosted it"
            )),
        };
        if self.0.is_empty() {
            return refused("none of the directories has data".to_owned());
        }
        ClusterReplay::open(self.0.len(), self.0.len(), Rc::new(open), outlining)
    }

    /// Merges all shards at `moment`. Also returns the last index that is kept of each, and the transactions that may be applied in part.
    pub fn merge(&self, env: &Env, moment: RecoveryTarget) -> io::Result<(Keyspace, Vec<u64>, Vec<TxnId>)> {
        let shards = reach(self.replay(env, None)?, moment)?;
        let kept = shards.states().map(Keyspace::index).collect();
        let partial = shards.partial_transactions().into_iter().map(|(tid, _)| tid).collect();
        Ok((shards.merge()?, kept, partial))
    }
}
