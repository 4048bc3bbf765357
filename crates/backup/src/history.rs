//! Decides whether the files in a location are the history of the cluster that is about to add to them.
//!
//! After a volume restore, the cluster ID, the terms and the indexes repeat. So each file records a
//! [`PositionId`] outside of its encrypted contents: a log file in its name, and a base backup in its
//! [positions file](crate::positions).

use std::collections::BTreeMap;

use quorate_inject::inject;
use quorate_replica::backup::log_archive::{self, Name};
use quorate_replica::backup::position::{OwnPosition, PositionId};

use crate::chain::{BaseBackup, is_log};
use crate::compression::unpack;
use crate::listing::Listing;
use crate::positions::{self, Position};
use crate::source::Source;
use crate::store::Store;

/// How a position in the location relates to the history of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relation {
    /// It is part of that history.
    Own,
    /// It is not.
    Foreign,
    /// The node has discarded the evidence, or the files record none.
    Unknown,
    /// The node can tell once it has caught up.
    Pending,
}

/// What the node knows of one of its own positions.
pub(crate) async fn identify(source: &mut impl Source, at: &Name) -> anyhow::Result<PositionId> {
    if at.last == 0 {
        return Ok(PositionId::START);
    }

    let digest = source.position(at.shard, at.last).await?.digest();
    // The entry before a batch has the same term, because each term begins with a blank entry.
    let entries = source.log(at.shard, at.last - 1, at.term).await?.unwrap_or_default();
    Ok(PositionId { digest, batch: log_archive::last_batch(&entries, at.last)? })
}

/// The log with which a position is compared.
#[derive(Clone, Copy)]
enum Evidence {
    OwnLog,
    /// For a node that has not reached the position, as in a log without a majority.
    OtherReplicas,
}

impl Evidence {
    async fn entries_after(
        self,
        source: &mut impl Source,
        shard: usize,
        index: u64,
        term: u64,
    ) -> anyhow::Result<Option<Vec<u8>>> {
        match self {
            Self::OwnLog => source.log(shard, index, term).await,
            Self::OtherReplicas => Ok(source.committed_log(shard, index, term).await),
        }
    }
}

/// Compares a position with the node's log.
pub(crate) async fn compare(source: &mut impl Source, at: Position) -> anyhow::Result<Relation> {
    inject!(BackupTrustsIndex => return Ok(Relation::Own));
    // Every history begins with the empty log.
    if at.index == 0 {
        return Ok(Relation::Own);
    }

    let digest = match source.position(at.shard, at.index).await? {
        OwnPosition::Lagging => {
            return Ok(compare_log(source, at, Evidence::OtherReplicas).await?.unwrap_or(Relation::Pending));
        }
        OwnPosition::BeyondEnd => return Ok(Relation::Foreign),
        OwnPosition::Applied { term: Some(term), .. } if term != at.term => return Ok(Relation::Foreign),
        OwnPosition::Applied { digest, .. } => digest,
    };

    let by_digest = match at.id.matches(&PositionId { digest, batch: None }) {
        Some(true) => return Ok(Relation::Own),
        Some(false) => Relation::Foreign,
        None => Relation::Unknown,
    };

    // Unless the digest has confirmed the position, the log decides, as long as the node has the batch.
    Ok(compare_log(source, at, Evidence::OwnLog).await?.unwrap_or(by_digest))
}

/// Checks that a log has the batch of the position, and no later one up to it. `None` if the position records
/// no batch, or the log lacks these entries.
async fn compare_log(
    source: &mut impl Source,
    at: Position,
    evidence: Evidence,
) -> anyhow::Result<Option<Relation>> {
    let Some(batch) = at.id.batch else { return Ok(None) };
    let mut chunk =
        evidence.entries_after(source, at.shard, batch.index.saturating_sub(1), batch.term).await?;
    // The last batch that the log has up to the position.
    let mut own = None;
    while let Some(entries) = chunk {
        let Some(last) = log_archive::verify_chunk(&entries)? else { return Ok(Some(Relation::Pending)) };
        own = log_archive::last_batch(&entries, at.index)?.or(own);
        if own != Some(batch) {
            return Ok(Some(Relation::Foreign));
        }
        if last.index >= at.index {
            return Ok(Some(Relation::Own));
        }
        chunk = evidence.entries_after(source, at.shard, last.index, last.term).await?;
    }
    Ok(None)
}

/// The end of a log file. If its name has no identity, the contents supply one, unless they are encrypted or
/// damaged.
fn end_of_log(store: &Store, name: &Name) -> Position {
    let read_last_batch = || {
        let mut contents = Vec::new();
        unpack(store.read(&name.to_string()).ok()?, name.packing, &[], &mut contents).ok()?;
        let entries = contents.strip_prefix(log_archive::MAGIC)?;
        log_archive::verify_chunk(entries).ok()?.filter(|last| last.index == name.last)?.batch
    };
    match name.ends.is_known() {
        true => Position::at(name, name.ends),
        false => Position::at(name, PositionId { digest: None, batch: read_last_batch() }),
    }
}

/// A position at which the files of a shard end.
#[derive(Debug, Clone, Copy)]
pub(crate) struct End {
    pub(crate) position: Position,
    pub(crate) relation: Relation,
}

/// The ends of a chain, by shard, compared with the history of the cluster.
#[derive(Debug, Default)]
pub(crate) struct ChainEnds {
    /// The last log file.
    pub(crate) logs: BTreeMap<usize, (Name, End)>,
    /// The newest base backup.
    pub(crate) base: BTreeMap<usize, End>,
    /// That backup and all log after it record their identities. Otherwise an earlier release may have joined
    /// two histories there.
    pub(crate) is_identified: bool,
}

impl ChainEnds {
    /// Compares the last log file of each shard, and the newest base backup, with the node's log.
    pub(crate) async fn compare(
        store: &Store,
        listing: &Listing,
        source: &mut impl Source,
    ) -> anyhow::Result<Self> {
        let mut ends = Self::default();
        let logs = listing.files.keys().filter(|name| is_log(name));
        // Later names replace earlier ones.
        let last_logs = BTreeMap::from_iter(logs.map(|name| (name.shard, name)));
        for (shard, name) in last_logs {
            let position = end_of_log(store, name);
            let relation = compare(source, position).await?;
            ends.logs.insert(shard, (name.clone(), End { position, relation }));
        }

        let Some(base) = BaseBackup::newest(listing) else { return Ok(ends) };
        let recorded = positions::read(store, base.name())?;
        ends.is_identified =
            recorded.is_some() && base.log(&listing.files).all(|(name, _)| name.follows.is_known());

        let unidentified = base.positions.iter().map(|name| Position::at(name, PositionId::default()));
        for position in recorded.unwrap_or_else(|| unidentified.collect()) {
            let is_later_and_own = |(_, end): &(Name, End)| {
                end.relation == Relation::Own && end.position.index >= position.index
            };
            let relation = match compare(source, position).await? {
                // The replicas of a log without a majority may have purged that entry long ago.
                Relation::Pending if ends.logs.get(&position.shard).is_some_and(is_later_and_own) => {
                    Relation::Unknown
                }
                relation => relation,
            };
            ends.base.insert(position.shard, End { position, relation });
        }
        Ok(ends)
    }

    /// Any end with this relation.
    pub(crate) fn find(&self, relation: Relation) -> Option<Position> {
        let mut all = self.logs.values().map(|(_, end)| end).chain(self.base.values());
        all.find(|end| end.relation == relation).map(|end| end.position)
    }
}

/// Tells the operator that the chain `old` has a position of another history.
pub(crate) fn describe_fork(old: &str, new: &str, at: Position) -> String {
    format!(
        "the backups with the cluster ID {old} have writes that this cluster lacks (entry {} of shard {}), \
         as after a volume restore. They are kept, and `quorate restore --cluster {old}` reads them. New \
         backups have the ID {new}",
        at.index, at.shard
    )
}
