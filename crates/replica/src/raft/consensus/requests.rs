//! Requests to other nodes: read index, status, joining and administration.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_bus::secret::Secret;
use quorate_env::Env;
use quorate_env::net::BoxFuture;
use quorate_inject::{Bug, is_injected};

use super::Consensus;
use crate::disk_space::{self, DiskSpace};
use crate::identity::Identity;
use crate::timing::SharedTiming;
use crate::transport::messages::{Admin, JoinRequest, Probe, ReadIndex, Request, Response};
use crate::transport::regions::{RegionRequest, RegionResponse};
use crate::transport::{Dialer, Keyring};
use crate::types::{Member, NodeId};

/// Timeout of a read index request. The leader may have to contact a majority first.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a status probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The outcome of a join or admin request to the leader.
#[derive(Debug, Clone)]
pub enum Outcome {
    /// The node is now a member.
    Joined {
        /// The node ID.
        id: NodeId,
        /// The cluster ID.
        cluster: u64,
    },
    /// Success, with a message for the operator.
    Done(String),
    /// This node is not the leader. Names the leader if it is known.
    NotLeader(Option<(NodeId, Member)>),
    /// The request failed, but may succeed later. The text gives the cause and the remedy.
    Failed(String),
    /// The request can never succeed as it is. The text says what to change.
    Refused(String),
}

impl Outcome {
    pub(crate) fn into_response(self) -> Response {
        match self {
            Self::Joined { id, cluster } => Response::Joined { id, cluster },
            Self::Done(text) => Response::Done(text),
            Self::NotLeader(leader) => Response::NotLeader(leader),
            Self::Failed(why) => Response::Failed(why),
            Self::Refused(why) => Response::Refused(why),
        }
    }

    fn from_response(response: Response) -> Self {
        match response {
            Response::Joined { id, cluster } => Self::Joined { id, cluster },
            Response::Done(text) => Self::Done(text),
            Response::NotLeader(leader) => Self::NotLeader(leader),
            Response::Failed(why) => Self::Failed(why),
            Response::Refused(why) => Self::Refused(why),
            other => Self::Failed(format!("unexpected response: {other:?}")),
        }
    }
}

/// Handles the requests that concern the cluster as a whole. `quorate_cluster` implements it.
pub trait ClusterHandler: Send + Sync {
    /// Handles a node's request to join. `newest` is the highest cluster version that it supports.
    fn join(&self, id: NodeId, member: Member, pace: SharedTiming, newest: u16) -> BoxFuture<'_, Outcome>;
    /// Handles an operator's request.
    fn admin(&self, request: Admin) -> BoxFuture<'_, Outcome>;
    /// Handles a request about regions.
    fn region(&self, request: RegionRequest) -> BoxFuture<'_, RegionResponse>;
    /// Whether this node is willing to take over the leadership of a shard other than shard 0.
    fn would_lead(&self) -> bool;
    /// Whether an fsync of this node's log is so late that the disk may hang.
    fn is_disk_suspect(&self) -> bool;
    /// Samples of the keys that this node's clients used recently.
    fn hot_key_samples(&self) -> Vec<crate::transport::messages::HotKeySample>;
    /// Answers a query from the console of another node.
    fn monitor(&self, query: &str) -> Option<String>;
}

impl Consensus {
    /// Returns the read index for a linearizable read that starts now (R4). The leader uses its leader lease;
    /// other nodes send one request to the leader. Returns `None` if no leader is known or it does not
    /// respond in time.
    pub(crate) async fn read_index(&self, leader: Option<NodeId>) -> Option<ReadIndex> {
        let is_leader = leader == Some(self.identity.node_id());
        let bug = if is_leader { Bug::ReadAfterLease } else { Bug::FollowerReadWithoutIndex };
        if is_injected(bug) {
            return Some(ReadIndex { index: 0, now_ms: self.clock.now_ms() });
        }

        let leader = leader?;
        if is_leader {
            let index = self.leadership.read_index().await.ok()?;
            return Some(ReadIndex { index, now_ms: self.clock.now_ms() });
        }

        // Only a leader with another history has a lower commit index than this node had before the request.
        let committed = self.history.committed();
        match self.call(leader, Request::ReadIndex, self.request_timeout(leader, READ_INDEX_TIMEOUT)).await {
            Ok(Response::ReadIndex(read)) if read.index >= committed => Some(read),
            _ => None,
        }
    }

    /// The timeout for a request to a member: `least`, or several round trips if that is longer.
    pub(crate) fn request_timeout(&self, id: NodeId, least: Duration) -> Duration {
        self.peers.round_trip(id).timeout(least)
    }

    /// Sends a request to another member. The connections run on the Raft runtime, whichever thread calls
    /// this.
    pub(crate) async fn call(&self, to: NodeId, request: Request, limit: Duration) -> io::Result<Response> {
        self.peers.call(to, request, limit).await
    }

    /// Requests the status of a member.
    pub async fn probe(&self, id: NodeId) -> io::Result<Probe> {
        if id == self.identity.node_id() {
            return Ok(self.probe.lock().expect("not poisoned").clone());
        }
        match self.call(id, Request::Probe, self.request_timeout(id, PROBE_TIMEOUT)).await? {
            Response::Probe(probe) => Ok(probe),
            other => Err(io::Error::other(format!("unexpected response: {other:?}"))),
        }
    }

    /// Requests the free space of another member. Returns `None` if it does not report any.
    pub async fn disk_space_of(&self, id: NodeId) -> Option<DiskSpace> {
        // An older binary closes the connection after a request that it does not know (R86).
        let request = match self.identity.max_level_of(id) {
            ..disk_space::SINCE_LEVEL => return None,
            disk_space::SEGMENT_SINCE_LEVEL.. => Request::DiskSpaceAndSegment,
            _ => Request::DiskSpace,
        };

        match self.call(id, request, self.request_timeout(id, PROBE_TIMEOUT)).await {
            Ok(Response::DiskSpaceAndSegment(space, segment)) => {
                space.map(|space| DiskSpace { segment: Some(segment), ..space })
            }
            Ok(Response::DiskSpace(space)) => space,
            _ => None,
        }
    }

    /// Makes another member fsync its log, regardless of `appendfsync`. Returns the last durable index.
    pub async fn sync_on(&self, id: NodeId, limit: Duration) -> io::Result<u64> {
        match self.call(id, Request::Sync, limit).await? {
            Response::Synced(index) => Ok(index),
            other => Err(io::Error::other(format!("unexpected response: {other:?}"))),
        }
    }

    /// Forwards an operator's request to the leader.
    pub async fn admin_on(&self, leader: NodeId, request: Admin) -> Outcome {
        match self.call(leader, Request::Admin(request), Duration::from_secs(30)).await {
            Ok(response) => Outcome::from_response(response),
            Err(e) => Outcome::Failed(format!("the leader (node {leader}) does not answer: {e}; try again")),
        }
    }

    /// Asks the node at the address `bus` to add this node to its cluster. Used before the node has an ID.
    pub async fn ask_to_join(
        env: &Env,
        identity: &Arc<Identity>,
        secret: &Secret,
        bus: &str,
        id: NodeId,
        member: Member,
        pace: SharedTiming,
    ) -> io::Result<Outcome> {
        let dialer =
            Dialer { env: env.clone(), identity: identity.clone(), keyring: Keyring::new(secret.clone()) };
        // The receiver takes `newest` from the handshake.
        let request = Request::Join(JoinRequest { id, member, pace, newest: 0 });
        crate::transport::join_rpc(&dialer, bus, &request).await.map(Outcome::from_response)
    }
}
