//! A repair drops entries because other nodes have them. That holds only if those nodes have the same history (R5).

use std::io;

use futures_util::future::try_join_all;
use quorate_log::{IndexTerm, Log, ShardId, stored_commits};

use super::peers::Client;
use crate::codec::decode;
use crate::identity::contradiction::{Cause, Contradiction};
use crate::identity::position::{Position, first_term_conflict};
use crate::raft::history::summary::LogSummary;
use crate::raft::history::uncompared::Uncompared;
use crate::recovery::data_directory::snapshot_dir;
use crate::transport::Dialer;
use crate::transport::repair::RepairRequest;

/// The result of a check that has found no contradiction.
#[derive(Default)]
pub(super) struct Checked {
    /// The peers that have not responded, on which the repair must not rely.
    silent: Vec<String>,
    /// Set if no peer could confirm this node's history.
    pub(super) uncompared: Option<Uncompared>,
    /// The longest summary of a peer.
    pub(super) summary: Vec<Position>,
}

impl Client {
    /// [Checks](Self::check_history) each shard of a damaged log. Returns the silent peers.
    pub(super) async fn check_all_histories(&self, log: &Log) -> io::Result<Vec<String>> {
        let marks = stored_commits(&*self.dialer.env.disk, &self.dialer.identity.dir().join("log"))?;
        try_join_all(marks.into_iter().map(|(shard, mark)| self.check_history(log, shard, Some(mark))))
            .await
            .map(|all| all.into_iter().flat_map(|checked| checked.silent).collect())
    }

    /// Checks the peer that has sent a snapshot. If it has no summary, the other peers stand in for it. `None` if it does not respond.
    pub(super) async fn check_sender(
        &self,
        peer: &str,
        log: &Log,
        shard: ShardId,
    ) -> io::Result<Option<Checked>> {
        let checked = self.only(peer).check_history(log, shard, None).await?;
        match (checked.silent.is_empty(), checked.summary.is_empty()) {
            (false, _) => Ok(None),
            (true, false) => Ok(Some(checked)),
            (true, true) => self.check_history(log, shard, None).await.map(Some),
        }
    }

    /// Stores a contradiction, and fails, if a peer has replaced a committed entry of this log.
    ///
    /// `behind_damage` is a committed entry that the readable part of the log may lack.
    async fn check_history(
        &self,
        log: &Log,
        shard: ShardId,
        behind_damage: Option<IndexTerm>,
    ) -> io::Result<Checked> {
        let Dialer { env, identity, .. } = &self.dialer;
        let dir = snapshot_dir(identity.dir(), shard);
        let own = LogSummary::open(log.clone(), shard, env.disk.clone(), dir, identity.cluster());
        let forced_term = identity.proposal_floor();
        let mark = behind_damage.filter(|(_, term)| *term >= forced_term).map(|(index, term)| Position {
            index,
            term,
            checksum: None,
        });

        let mut checked =
            Checked { uncompared: Uncompared::find(&own, identity, 0, &[]), ..Checked::default() };
        for peer in &self.addrs {
            let Ok(mut other) = self.summary_of(peer, shard).await else {
                checked.silent.push(peer.clone());
                continue;
            };
            checked.uncompared = checked.uncompared.and(Uncompared::find(&own, identity, 0, &other));
            if other.len() > checked.summary.len() {
                checked.summary.clone_from(&other);
            }

            let in_log = own.first_conflict(&other, forced_term);
            other.retain(|position| position.term >= forced_term);
            if let Some(index) = in_log.or(first_term_conflict(mark.as_slice(), &other)) {
                let cause = Cause::OtherHistory { shard: shard.0, index };
                let addresses = vec![peer.clone()];
                return Err(identity.store_contradiction(Contradiction { cause, common: None, addresses }));
            }
        }
        Ok(checked)
    }

    /// It is empty if the peer runs an earlier release, or is being repaired too.
    async fn summary_of(&self, peer: &str, shard: ShardId) -> io::Result<Vec<Position>> {
        match self.dialer.request_repair(peer, RepairRequest::History { shard: shard.0 }).await? {
            Some(download) => decode(&download.into_bytes().await?),
            None => Ok(Vec::new()),
        }
    }
}
