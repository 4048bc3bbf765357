//! A repair drops entries because other nodes have them. That holds only if those nodes have the same history (R5).

use std::io;

use quorate_log::{IndexTerm, Log, ShardId};

use super::Repair;
use super::peers::Client;
use crate::codec::decode;
use crate::identity::contradiction::{Cause, Contradiction};
use crate::identity::position::{Position, first_term_conflict};
use crate::raft::history::summary::LogSummary;
use crate::recovery::data_directory::snapshot_dir;
use crate::transport::repair::{Download, RepairRequest};

impl Repair {
    /// Stores a contradiction, and fails, if one of the `peers` has replaced a committed entry of this log.
    ///
    /// `behind_damage` is a committed entry that the readable part of the log may lack.
    pub(super) async fn check_history(
        &self,
        peers: &Client,
        log: &Log,
        shard: ShardId,
        behind_damage: Option<IndexTerm>,
    ) -> io::Result<()> {
        let dir = snapshot_dir(self.identity.dir(), shard);
        let own = LogSummary::open(log.clone(), shard, self.env.disk.clone(), dir, self.identity.cluster());
        let forced_term = self.identity.proposal_floor();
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
        let Some((index, peer)) = peers.first(request, compare).await else { return Ok(()) };

        let cause = Cause::OtherHistory { shard: shard.0, index };
        Err(self.identity.store_contradiction(Contradiction { cause, common: None, addresses: vec![peer] }))
    }
}
