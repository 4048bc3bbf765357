//! A repair drops entries because other nodes have them. That holds only if those nodes have the same history (R5).

use std::io;

use futures_util::future::try_join_all;
use quorate_log::{IndexTerm, Log, ShardId, stored_commits};

use super::peers::Client;
use crate::codec::decode;
use crate::identity::contradiction::{Cause, Contradiction};
use crate::identity::position::{Position, first_term_conflict};
use crate::raft::history::summary::LogSummary;
use crate::recovery::data_directory::snapshot_dir;
use crate::transport::Dialer;
use crate::transport::repair::{Download, RepairRequest};

impl Client {
    /// Checks each shard of a damaged log.
    pub(super) async fn check_all_histories(&self, log: &Log) -> io::Result<()> {
        let marks = stored_commits(&*self.dialer.env.disk, &self.dialer.identity.dir().join("log"))?;
        try_join_all(marks.into_iter().map(|(shard, mark)| self.check_history(log, shard, Some(mark))))
            .await
            .map(drop)
    }

    /// Stores a contradiction, and fails, if a peer has replaced a committed entry of this log.
    ///
    /// `behind_damage` is a committed entry that the readable part of the log may lack.
    pub(super) async fn check_history(
        &self,
        log: &Log,
        shard: ShardId,
        behind_damage: Option<IndexTerm>,
    ) -> io::Result<()> {
        let Dialer { env, identity, .. } = &self.dialer;
        let dir = snapshot_dir(identity.dir(), shard);
        let own = LogSummary::open(log.clone(), shard, env.disk.clone(), dir, identity.cluster());
        let forced_term = identity.proposal_floor();
        let mark = behind_damage.filter(|(_, term)| *term >= forced_term).map(|(index, term)| Position {
            index,
            term,
            checksum: None,
        });

        let compare = async |download: Download| {
            let mut other: Vec<Position> = decode(&download.into_bytes().await?)?;
            let in_log = own.first_conflict(&other, forced_term);
            other.retain(|position| position.term >= forced_term);
            Ok(in_log.or(first_term_conflict(mark.as_slice(), &other)))
        };
        let request = RepairRequest::History { shard: shard.0 };
        let Some((index, peer)) = self.first(request, compare).await else { return Ok(()) };

        let cause = Cause::OtherHistory { shard: shard.0, index };
        Err(identity.store_contradiction(Contradiction { cause, common: None, addresses: vec![peer] }))
    }
}
