//! The message with which two nodes compare their histories. It is sent at every cluster version, to binaries
//! that support version 9.

use std::io;
use std::time::Duration;

use quorate_env::timeout;
use serde::{Deserialize, Serialize};

use super::messages::{Request, Response};
use super::{Class, Denied, Dialer};
use crate::identity::contradiction::{Cause, RunHistory};
use crate::identity::position::Position;
use crate::identity::{Identity, RunId};
use crate::types::NodeId;

/// Binaries that support this cluster version send and read a [`HistoryReport`].
pub(crate) const SINCE_LEVEL: u16 = 9;
/// It covers the handshake with a distant region.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether this node and a peer that supports cluster versions up to `peer_level` exchange reports.
pub(crate) fn exchanges_reports(identity: &Identity, peer_level: u16) -> bool {
    identity.max_level().min(peer_level) >= SINCE_LEVEL
}

/// What decides between two nodes with different histories.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QuorumState {
    /// The node has just completed a linearizable read.
    pub(crate) is_serving: bool,
    /// Its membership has one voter, which needs no other node to serve.
    pub(crate) has_one_voter: bool,
    /// The index of that membership.
    pub(crate) membership_index: u64,
}

/// What the sender of a report knows of the receiver.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct KnownMember {
    pub(crate) incarnation: u64,
    pub(crate) runs: Vec<RunId>,
    /// A run that has less than the member has acknowledged.
    pub(crate) short_run: Option<RunId>,
}

/// A node's history in one log.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct HistoryReport {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    /// See [`Identity::bus_cluster`]. Only the histories of one timeline must agree.
    pub(crate) bus_cluster: u64,
    pub(crate) runs: RunHistory,
    /// A [summary](crate::identity::position) of its committed entries, or of the whole log of a leader or a
    /// candidate.
    pub(crate) positions: Vec<Position>,
    pub(crate) quorum: QuorumState,
    /// `None` if the receiver is not one of its members.
    pub(crate) receiver: Option<KnownMember>,
    /// The bus addresses of its members.
    pub(crate) addresses: Vec<String>,
    /// Why it cannot continue, if so.
    pub(crate) stopped: Option<Cause>,
    /// The last entry from which requests were [discarded](crate::discard), or 0.
    pub(crate) discard_barrier: u64,
}

impl HistoryReport {
    /// The part of a report that needs no open log.
    pub(crate) fn of(identity: &Identity) -> Self {
        Self {
            node: identity.node_id(),
            incarnation: identity.incarnation(),
            bus_cluster: identity.bus_cluster(),
            runs: identity.run_history(),
            addresses: identity.member_addresses(),
            stopped: identity.contradiction().map(|contradiction| contradiction.cause),
            ..Self::default()
        }
    }
}

impl Dialer {
    /// Exchanges reports on log 0 with the node at `addr`, even if either node refuses the other as a member.
    /// That node may prove only a [retired secret](super::retired_secrets).
    pub(crate) async fn exchange_reports(
        &self,
        addr: &str,
        own: impl FnOnce() -> HistoryReport,
    ) -> io::Result<HistoryReport> {
        let exchange = async {
            let connection = match self.dial(0, addr, Class::Join).await {
                Err(error) if Denied::is_wrong_secret(&error) => self.dial_with_retired_secret(addr).await?,
                dialed => dialed?,
            };
            if !exchanges_reports(&self.identity, connection.max_level) {
                return Err(io::ErrorKind::Unsupported.into());
            }
            match connection.call_once(&Request::History(Box::new(own()))).await? {
                Response::History(other) => Ok(*other),
                _ => Err(io::ErrorKind::InvalidData.into()),
            }
        };
        timeout(EXCHANGE_TIMEOUT, exchange).await.map_err(|_| io::ErrorKind::TimedOut)?
    }
}
