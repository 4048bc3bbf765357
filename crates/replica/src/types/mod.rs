//! The types that openraft is instantiated with. There is only one instantiation, so no code above this
//! module is generic.
//!
//! `membership` has the voters and the members of a shard, and `responder` reports the outcome of a proposal.

mod membership;
pub(crate) mod responder;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::impls::leader_id_std;
use serde::{Deserialize, Serialize};

use crate::runtime::Runtime;

pub(crate) use membership::{Membership, MembershipChange};

/// Identifies a member. 0 is never used.
pub type NodeId = u64;
/// Term and candidate.
pub(crate) type LeaderId = leader_id_std::LeaderId<u64, NodeId>;
/// The term of an elected leader.
type CommittedLeaderId = <LeaderId as openraft::vote::RaftLeaderId>::Committed;
/// A vote: a leader id, and whether a majority granted it.
pub(crate) type Vote = openraft::impls::Vote<LeaderId>;
/// Term and index of an entry.
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
/// An entry as openraft sees it.
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
/// A membership and the entry that set it.
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
/// A snapshot's last entry and membership.
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
/// The payload of a log entry.
pub(crate) type Payload = EntryPayload<Batch, Membership>;

/// The cluster version that added witnesses.
pub const WITNESS_LEVEL: u16 = 6;

/// The role of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Role {
    /// Stores the data, and may become a voter.
    #[default]
    Data,
    /// Replicates the log and serves reads, but never votes.
    Reader,
    /// Votes and stores the log, but has no data.
    Witness,
}

/// A cluster member, as recorded in the replicated membership.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "StoredMember", into = "StoredMember")]
pub struct Member {
    /// The address for clients, `host:port`.
    pub addr: String,
    /// The cluster bus address, `host:port`.
    pub bus: String,
    /// The HTTP endpoint, `host:port`.
    pub http: String,
    /// The random ID of its data directory (R5).
    pub incarnation: u64,
    /// Its failure domain; empty if not given.
    pub zone: String,
    /// Its role.
    pub role: Role,
    /// Its region; empty if not given. Since cluster version 7.
    pub region: String,
}

/// The encoding of a member, which is frozen. A region follows the zone, after a NUL character.
#[derive(Serialize, Deserialize)]
struct StoredMember {
    addr: String,
    bus: String,
    http: String,
    incarnation: u64,
    zone: String,
    role: Role,
}

impl From<Member> for StoredMember {
    fn from(Member { addr, bus, http, incarnation, zone, role, region }: Member) -> Self {
        let zone = if region.is_empty() { zone } else { format!("{zone}\0{region}") };
        Self { addr, bus, http, incarnation, zone, role }
    }
}

impl From<StoredMember> for Member {
    fn from(StoredMember { addr, bus, http, incarnation, zone, role }: StoredMember) -> Self {
        let (zone, region) =
            zone.rsplit_once('\0').filter(|(_, region)| !region.is_empty()).unwrap_or((&zone, ""));
        Self { addr, bus, http, incarnation, zone: zone.to_owned(), role, region: region.to_owned() }
    }
}

/// The commands of one log entry, encoded by `quorate_keyspace::batch`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Batch {
    pub(crate) bytes: Bytes,
    /// The CRC-32C of `bytes`, if it was computed before the log needs it.
    pub(crate) checksum: Option<u32>,
}

impl Batch {
    pub(crate) fn new(bytes: Bytes) -> Self {
        Self { bytes, checksum: None }
    }

    /// Computes the checksum of a large batch in steps. The log would compute it in openraft's task, and
    /// delay heartbeats (R20).
    pub(crate) async fn compute_checksum(&mut self) {
        const STEP_BYTES: usize = 4 << 20;
        if self.bytes.len() > STEP_BYTES {
            let mut checksum = 0;
            for part in self.bytes.chunks(STEP_BYTES) {
                checksum = crc32c::crc32c_append(checksum, part);
                tokio::task::yield_now().await;
            }
            self.checksum = Some(checksum);
        }
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} bytes", self.bytes.len())
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Quorate's type configuration for openraft.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl openraft::RaftTypeConfig for TypeConfig {
    type D = Batch;
    type R = ();
    type NodeId = NodeId;
    // On a follower, openraft clones the leader several times for each message.
    type Node = Arc<Member>;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = MembershipChange;
    type Payload = Payload;
    type Entry = openraft::Entry<CommittedLeaderId, Payload>;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = responder::Responder<T>
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// Members in the form that a [`Membership`] has.
pub(crate) fn shared_members(members: BTreeMap<NodeId, Member>) -> BTreeMap<NodeId, Arc<Member>> {
    members.into_iter().map(|(id, member)| (id, Arc::new(member))).collect()
}

/// Copies of all members.
pub(crate) fn members_of(membership: &Membership) -> BTreeMap<NodeId, Member> {
    membership.nodes().map(|(id, member)| (*id, Member::clone(member))).collect()
}

/// The log id of an index in a term.
pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

/// The term of a log id.
pub(crate) fn term_of(id: &LogId) -> u64 {
    id.committed_leader_id().term
}
