//! A repair drops entries because other nodes have them. That holds only if those nodes have the same history
//! (R5).

use std::io;

use futures_util::future::try_join_all;
use quorate_log::{IndexTerm, Log, SalvagedEntry, ShardId, salvage_all, stored_commits};

use super::peers::Client;
use crate::codec::decode;
use crate::identity::contradiction::{Cause, Contradiction};
use crate::identity::position::{Position, covers, first_collision, first_term_conflict, sorted};
use crate::raft::history::summary::LogSummary;
use crate::raft::history::uncompared::Uncompared;
use crate::recovery::data_directory::snapshot_dir;
use crate::transport::Dialer;
use crate::transport::repair::RepairRequest;

/// The result of a check that has found no contradiction.
#[derive(Default)]
pub(super) struct Checked {
    /// The peers that have not responded, on which the repair must not rely.
    pub(super) silent: Vec<String>,
    /// Set if no peer could confirm this node's history.
    pub(super) uncompared: Option<Uncompared>,
    /// The longest summary of a peer.
    pub(super) summary: Vec<Position>,
}

/// What a damaged log shows of one shard, also behind the damage.
#[derive(Clone, Copy)]
struct Damaged<'a> {
    /// The last entry that the node knows to be committed.
    committed: IndexTerm,
    entries: &'a [SalvagedEntry],
}

impl Damaged<'_> {
    /// The position of this entry, if the log shows it.
    fn position(self, (index, term): IndexTerm) -> Option<Position> {
        let at = self.entries.binary_search_by_key(&index, |it| it.index).ok()?;
        let entry = &self.entries[at];
        // The damage may hide the truncation of an entry of another term.
        (entry.term == term).then_some(Position { index, term, checksum: Some(entry.crc) })
    }

    /// The last committed entry, and the earlier ones that a summary samples.
    fn to_compare_with(self, other: &[Position]) -> Vec<Position> {
        let (index, term) = self.committed;
        let last = self.position(self.committed).unwrap_or(Position { index, term, checksum: None });
        let sampled =
            other.iter().filter(|it| it.index < index).filter_map(|it| self.position((it.index, it.term)));
        sampled.chain([last]).collect()
    }

    /// The first index at which a summary contradicts the committed entries, from `forced_term` on.
    fn first_conflict(self, other: &[Position], forced_term: u64) -> Option<u64> {
        let mut salvaged = self.to_compare_with(other);
        salvaged.retain(|position| position.term >= forced_term);
        first_collision(&salvaged, other).or(first_term_conflict(&salvaged, other))
    }

    /// Whether a summary [covers] the committed entries. `readable` is the part before the damage.
    fn is_covered_by(self, other: &[Position], readable: &LogSummary) -> bool {
        let (end, _) = self.committed;
        let own = [readable.up_to(end.saturating_sub(1)), self.to_compare_with(other)].concat();
        covers(other, &sorted(own), end)
    }
}

impl Client {
    /// [Checks](Self::check_history) each shard of a damaged log. The result has no summary.
    pub(super) async fn check_all_histories(&self, log: &Log) -> io::Result<Checked> {
        let disk = &*self.dialer.env.disk;
        let dir = self.dialer.identity.dir().join("log");

        // An unreadable segment must not prevent its repair. The terms are still compared.
        let salvaged = salvage_all(disk, &dir).unwrap_or_default();
        let commits = stored_commits(disk, &dir)?.into_iter();
        let checks = commits.filter(|(shard, _)| shard.is_in(log.generation())).map(|(shard, committed)| {
            let entries = salvaged.get(&shard).map_or(&[][..], Vec::as_slice);
            self.check_history(log, shard, Some(Damaged { committed, entries }))
        });

        let mut all = Checked::default();
        for checked in try_join_all(checks).await? {
            all.silent.extend(checked.silent);
            // Peers of an earlier release have no summary.
            if all.uncompared.is_none() && !checked.summary.is_empty() {
                all.uncompared = checked.uncompared;
            }
        }
        Ok(all)
    }

    /// Checks the peer that has sent a snapshot. If it has no summary, the other peers stand in for it.
    /// `None` if it does not respond.
    pub(super) async fn check_sender(
        &self,
        peer: &str,
        log: &Log,
        shard: ShardId,
    ) -> io::Result<Option<Checked>> {
        let checked = self.only(peer).check_history(log, shard, None).await?;
        if !checked.silent.is_empty() {
            return Ok(None);
        }
        if !checked.summary.is_empty() {
            return Ok(Some(checked));
        }
        self.check_history(log, shard, None).await.map(Some)
    }

    /// Stores a contradiction, and fails, if a peer has replaced a committed entry of this log.
    async fn check_history(
        &self,
        log: &Log,
        shard: ShardId,
        damaged: Option<Damaged<'_>>,
    ) -> io::Result<Checked> {
        let Dialer { env, identity, .. } = &self.dialer;
        let dir = snapshot_dir(identity.dir(), shard);
        let own = LogSummary::open(log.clone(), shard, env.disk.clone(), dir, identity.cluster())?;
        let forced_term = identity.proposal_floor();
        let uncompared_by = |other: &[Position]| match damaged {
            Some(it) if it.is_covered_by(other, &own) => None,
            Some(it) => Uncompared::up_to(identity, shard, it.committed),
            None => Uncompared::find(&own, identity, 0, other),
        };

        let mut checked = Checked { uncompared: uncompared_by(&[]), ..Checked::default() };
        for peer in &self.addrs {
            let Ok(mut other) = self.summary_of(peer, shard).await else {
                checked.silent.push(peer.clone());
                continue;
            };

            // One peer that covers this node's history is enough to confirm it.
            checked.uncompared = checked.uncompared.and(uncompared_by(&other));
            if other.len() > checked.summary.len() {
                checked.summary.clone_from(&other);
            }

            let in_log = own.first_conflict(&other, forced_term);
            other.retain(|position| position.term >= forced_term);
            let behind_damage = damaged.and_then(|it| it.first_conflict(&other, forced_term));

            if let Some(index) = in_log.or(behind_damage) {
                let cause = Cause::OtherHistory { shard: shard.number(), index };
                let addresses = vec![peer.clone()];
                return Err(identity.store_contradiction(Contradiction { cause, common: None, addresses }));
            }
        }
        Ok(checked)
    }

    /// A peer's summary of a shard's log. It is empty if the peer runs an earlier release, or is being
    /// repaired too.
    async fn summary_of(&self, peer: &str, shard: ShardId) -> io::Result<Vec<Position>> {
        match self.dialer.request_repair(peer, RepairRequest::History { shard: shard.0 }).await? {
            Some(download) => decode(&download.into_bytes().await?),
            None => Ok(Vec::new()),
        }
    }
}
