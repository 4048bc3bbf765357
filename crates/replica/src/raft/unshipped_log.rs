//! Keeps the log that backups have not shipped yet within reach, wherever the replicas of a shard move.
//!
//! - The shipping node announces how far the log is shipped, so that every replica retains the rest.
//! - A replica that has started from a snapshot lacks the entries before it, and fetches them from another
//!   member.
//! - The last replica that has these entries stays until they are shipped. It needs no vote for that.
//! - A node that cannot ship announces that, so that another one takes over.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_env::Instant;
use quorate_inject::inject;
use quorate_log::{Log, ShardId};

use super::consensus::Consensus;
use super::log_storage::read_records;
use super::rpc_server::RpcServer;
use crate::codec::archived_entry::append_entry;
use crate::durable::durable;
use crate::snapshot::READ_BYTES;
use crate::transport::messages::{PositionReport, Request, Response, ShipperReport};
use crate::transport::repair::{GoodCopy, RepairRequest};
use crate::types::NodeId;

/// The first cluster version whose binaries know these requests.
const SINCE_LEVEL: u16 = 9;
/// A member that is silent for this long counts as lacking the entries. That may break the chain, so the
/// limit is generous.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A [`ShipperReport`] that is not repeated expires after this time.
const REPORT_LIFETIME: Duration = Duration::from_secs(10);

/// What a node knows of the shipping of one shard.
#[derive(Default)]
pub(crate) struct Shipping {
    /// The last entry that is in the backup location.
    shipped: Mutex<Option<u64>>,
    /// Whether `backup-to` is set, or the node cannot tell yet.
    is_enabled: AtomicBool,
    /// In shard 0: the last report of each node, and when it arrived.
    reports: Mutex<BTreeMap<NodeId, (Instant, ShipperReport)>>,
}

impl Shipping {
    fn set_shipped(&self, index: Option<u64>) {
        *self.shipped.lock().expect("not poisoned") = index;
    }

    /// What a replica has of the log at `index`, without its entries and digests.
    fn report(&self, log: &Log, shard: ShardId, index: u64) -> PositionReport {
        let purged = log.state(shard).purged.map_or(0, |(purged, _)| purged);
        PositionReport {
            continues: term_at(log, shard, index).is_some(),
            shipped: *self.shipped.lock().expect("not poisoned"),
            retained_after: self.is_enabled.load(Ordering::Relaxed).then_some(purged),
            ..PositionReport::default()
        }
    }

    pub(super) fn note_report(&self, id: NodeId, report: ShipperReport) {
        self.reports.lock().expect("not poisoned").insert(id, (Instant::now(), report));
    }
}

/// The term of an entry that is in the log or directly before it. Index 0 precedes the first entry.
fn term_at(log: &Log, shard: ShardId, index: u64) -> Option<u64> {
    let is_complete = || log.state(shard).purged.is_none_or(|(purged, _)| purged == 0);
    if index == 0 { is_complete().then_some(0) } else { log.term_of(shard, index) }
}

impl Consensus {
    /// Whether all members take part in the mechanisms of this module.
    #[must_use]
    pub fn shares_unshipped_log(&self) -> bool {
        self.supported_level() >= SINCE_LEVEL
    }

    /// The last entry of this shard that is in the backup location, as far as this node has heard.
    #[must_use]
    pub fn shipped(&self) -> Option<u64> {
        *self.shipping.shipped.lock().expect("not poisoned")
    }

    /// Sets what [`Self::shipped`] returns.
    pub fn set_shipped(&self, index: Option<u64>) {
        self.shipping.set_shipped(index);
    }

    /// What was last passed to [`Self::set_backups_enabled`].
    #[must_use]
    pub fn are_backups_enabled(&self) -> bool {
        self.shipping.is_enabled.load(Ordering::Relaxed)
    }

    /// Notes whether `backup-to` is set. Without it, no entry counts as shipped.
    pub fn set_backups_enabled(&self, is_enabled: bool) {
        self.shipping.is_enabled.store(is_enabled, Ordering::Relaxed);
        if !is_enabled {
            self.set_shipped(None);
        }
    }

    /// Tells all other members the last shipped entry of each shard, without waiting. `self` is shard 0.
    pub fn announce_shipped(&self, shipped: &[Option<u64>]) {
        self.announce_to_members(&Request::Shipped(shipped.to_vec()));
    }

    /// Tells all members, including this one, the state of this node's shipper. `self` is shard 0.
    pub fn announce_shipper(&self, report: ShipperReport) {
        self.shipping.note_report(self.identity.node_id(), report);
        self.announce_to_members(&Request::Shipper(self.identity.node_id(), report));
    }

    /// What each node has recently passed to [`Self::announce_shipper`].
    #[must_use]
    pub fn shipper_reports(&self) -> BTreeMap<NodeId, ShipperReport> {
        let mut reports = self.shipping.reports.lock().expect("not poisoned");
        reports.retain(|_, (at, _)| at.elapsed() < REPORT_LIFETIME);
        reports.iter().map(|(id, (_, report))| (*id, *report)).collect()
    }

    fn announce_to_members(&self, request: &Request) {
        debug_assert!(self.identity.is_shard_zero(), "only shard 0 passes the positions on to the others");
        debug_assert!(self.shares_unshipped_log(), "an older member would close the connection");

        for id in self.other_members() {
            let this = self.clone();
            let request = request.clone();
            self.runtime.spawn(async move { drop(this.call(id, request, REQUEST_TIMEOUT).await) });
        }
    }

    fn other_members(&self) -> Vec<NodeId> {
        self.view().members.into_keys().filter(|id| *id != self.identity.node_id()).collect()
    }

    /// The other nodes that may have a replica. Without a leader, a non-hosting node may know only members
    /// that have long since been replaced.
    fn possible_members(&self) -> Vec<NodeId> {
        let is_non_hosting = self.host_state.leader_view().is_some();
        if is_non_hosting { self.peers.all() } else { self.other_members() }
    }

    /// The reports of these members on an index, as they arrive. This node may be among them.
    fn ask_about(
        &self,
        index: u64,
        members: Vec<NodeId>,
        limit: Duration,
    ) -> FuturesUnordered<impl Future<Output = Option<(NodeId, PositionReport)>>> {
        let ask = move |id| async move {
            if id == self.identity.node_id() {
                return Some((id, self.shipping.report(&self.log, self.shard(), index)));
            }
            match self.call(id, Request::Position(index), self.request_timeout(id, limit)).await {
                Ok(Response::Position(report)) => Some((id, report)),
                _ => None,
            }
        };
        members.into_iter().filter(|_| self.shares_unshipped_log()).map(ask).collect()
    }

    /// The running digest at a committed index, from another member.
    pub(crate) async fn digest_from_other_member(&self, index: u64) -> Option<u64> {
        let mut reports = self.ask_about(index, self.possible_members(), REQUEST_TIMEOUT);
        while let Some(report) = reports.next().await {
            // The entry identifies the position too, so a member that has it ends the wait for those that are
            // down.
            if let Some((_, report)) = report.filter(|(_, it)| it.digest.is_some() || it.has_entry) {
                return report.digest;
            }
        }
        None
    }

    /// Committed entries after the one with this index and term, in the format of the log archive. `None` if
    /// no other member has them.
    pub async fn log_from_other_member(&self, index: u64, term: u64) -> io::Result<Option<Vec<u8>>> {
        inject!(BackupReadsOneReplica => return Ok(None));

        let mut reports = self.ask_about(index, self.possible_members(), SEARCH_TIMEOUT);
        let mut outcome = Ok(None);
        while let Some(report) = reports.next().await {
            let Some((id, _)) = report.filter(|(_, report)| report.continues) else { continue };
            match self.download_log(id, index, term).await {
                Ok(Some(entries)) => return Ok(Some(entries)),
                Ok(None) => {}
                // The entries exist, so the shipper must try again instead of skipping them.
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    async fn download_log(&self, id: NodeId, index: u64, term: u64) -> io::Result<Option<Vec<u8>>> {
        let Ok(bus) = self.peers.addr_of(id) else { return Ok(None) };
        let request = RepairRequest::LogAfter { shard: self.shard().0, index, term };
        let dialer = self.peers.dialer.clone();
        // The connection must not depend on the event loop of the caller.
        let download = self.runtime.spawn(async move {
            let Some(download) = dialer.request_repair(&bus, request).await? else { return Ok(None) };
            download.into_bytes().await.map(|entries| Some(Vec::from(entries)))
        });
        download.await.map_err(io::Error::other)?
    }

    /// A witness purges its log regardless of backups, and does not notice when `backup-to` is cleared.
    fn members_with_data(&self) -> Vec<NodeId> {
        let view = self.view();
        view.members.keys().copied().filter(|id| !view.is_witness(*id)).collect()
    }

    /// The entry after which backups may need the log of a learner. This node may have missed announcements,
    /// so it asks the members. If all have restarted while the location fails, none knows, and all of that
    /// log counts.
    async fn needed_after(&self, learner: NodeId) -> Option<u64> {
        let reports = self.ask_about(0, self.members_with_data(), REQUEST_TIMEOUT).collect::<Vec<_>>().await;
        let reports = BTreeMap::from_iter(reports.into_iter().flatten());
        let shipped = reports.values().filter_map(|report| report.shipped).max();
        shipped.or_else(|| reports.get(&learner)?.retained_after)
    }

    /// Whether the leader must keep this learner, because no other member retains the unshipped log. A
    /// learner that does not answer may only be restarting, and stays too.
    pub async fn is_needed_for_backups(&self, learner: NodeId) -> bool {
        inject!(MoveDropsUnshippedLog => return false);
        inject!(NewLeaderIgnoresBackups => if self.shipped().is_none() { return false });

        let Some(index) = self.needed_after(learner).await else {
            return self.shares_unshipped_log() && self.are_backups_enabled();
        };

        let mut reports = self.ask_about(index, self.members_with_data(), REQUEST_TIMEOUT);
        while let Some(report) = reports.next().await {
            let is_needless = |(id, report): (NodeId, PositionReport)| match id == learner {
                true => report.retained_after > Some(index),
                false => report.continues,
            };
            if report.is_some_and(is_needless) {
                return false;
            }
        }
        true
    }
}

impl RpcServer {
    /// Takes the announcement of the shipping node. `self` is the server of shard 0.
    pub(super) fn note_shipped(&self, shipped: &[Option<u64>]) {
        self.shipping.set_shipped(shipped.first().copied().flatten());
        for (number, index) in (0..).zip(shipped).skip(1) {
            if let Some(server) = self.shards.get(self.log.shard_id(number)) {
                server.shipping.set_shipped(*index);
            }
        }
    }

    /// The last entry that this replica may give to a backup, which must never get one that is not committed.
    fn last_shippable(&self) -> u64 {
        if self.trust.is_trusted() { self.log.committed(self.shard) } else { 0 }
    }

    /// What this replica has of the log at `index`, for the node that ships it.
    pub(super) fn report_position(&self, index: u64) -> PositionReport {
        if self.last_shippable() < index {
            return PositionReport::default();
        }
        PositionReport {
            has_entry: self.log.term_and_checksum(self.shard, index).is_some(),
            digest: self.digests.at(index),
            ..self.shipping.report(&self.log, self.shard, index)
        }
    }

    /// The committed entries after the one with this index and term, in the format of the log archive.
    pub(super) async fn log_after(&self, index: u64, term: u64) -> io::Result<Option<GoodCopy>> {
        let last = self.last_shippable();
        if last <= index || term_at(&self.log, self.shard, index) != Some(term) {
            return Ok(None);
        }
        // A restore would execute a discarded request.
        if index < self.history.discards.barrier() {
            return Ok(None);
        }

        // Never archive an entry that a power failure could lose.
        durable(|done| self.log.sync(done)).await?;
        let entries = match read_records(&self.log, self.shard, index + 1..last + 1, READ_BYTES).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };

        let mut out = Vec::new();
        for entry in &entries {
            append_entry(&mut out, entry);
        }
        Ok((!out.is_empty()).then(|| GoodCopy::Bytes(out.into())))
    }
}
