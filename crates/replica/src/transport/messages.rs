//! Requests and responses between nodes.

use std::collections::{BTreeMap, BTreeSet};

use openraft::raft::{
    AppendEntriesRequest, AppendResult, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use quorate_keyspace::slot;
use serde::{Deserialize, Serialize};

use super::history::HistoryReport;
use super::regions::{RegionRequest, RegionResponse};
use crate::discard::agreement::Answer;
use crate::disk_space::DiskSpace;
use crate::identity::credentials::{Refusal, ShardPrefix};
use crate::timing::SharedTiming;
use crate::types::{LogId, Member, NodeId, SnapshotMeta, TypeConfig, Vote};

/// The status of a node's copy of a shard.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct CopyStatus {
    /// The applied index of its local state.
    pub applied: u64,
    /// The local state has no data.
    pub is_metadata_only: bool,
    /// Other nodes serve its clients for this shard.
    pub is_non_hosting: bool,
    /// It has a snapshot that is not loaded yet, so the other fields are about to change.
    pub is_loading: bool,
    /// It accepts only snapshots after this index.
    pub(crate) committed: u64,
}

/// Sampled keys are truncated to this length.
pub(crate) const KEY_BYTES_MAX: usize = 256;

/// A hot-key sample: the key of a randomly picked command.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HotKeySample {
    /// The key, possibly truncated.
    pub key: Vec<u8>,
    /// The key's hash slot.
    pub slot: u16,
    /// The number of commands that the sample represents.
    pub commands: u32,
}

impl HotKeySample {
    /// Creates a sample that represents `commands` commands.
    #[must_use]
    pub fn new(key: &[u8], commands: u32) -> Self {
        Self { key: key[..key.len().min(KEY_BYTES_MAX)].to_vec(), slot: slot(key), commands }
    }

    /// Whether the key is certainly not truncated.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.key.len() < KEY_BYTES_MAX
    }
}

/// The log status that a node reports to a recovering voter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogStatus {
    /// Its run: the start count and the nonce of this start.
    pub(crate) run: (u64, u64),
    /// Why the node is recovering. Empty if its log is trusted.
    pub(crate) doubts: LogDoubts,
    /// Whether it is the leader.
    pub(crate) leads: bool,
    /// The greatest term that it has seen.
    pub(crate) term: u64,
    /// The last entry of its log.
    #[serde(with = "crate::codec::v5")]
    pub(crate) last: Option<LogId>,
    /// The voters of the last membership in its log; two sets for a joint configuration.
    pub(crate) voters: Vec<BTreeSet<NodeId>>,
    /// All members of that membership.
    pub(crate) members: BTreeSet<NodeId>,
}

/// A request on a control connection. Each is sent with an ID that its response repeats.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    Vote(#[serde(with = "crate::codec::v5")] VoteRequest<TypeConfig>),
    PreVote(#[serde(with = "crate::codec::v5")] VoteRequest<TypeConfig>),
    Heartbeat(#[serde(with = "crate::codec::v5")] AppendEntriesRequest<TypeConfig>),
    Transfer(#[serde(with = "crate::codec::v5")] TransferLeaderRequest<TypeConfig>),
    ReadIndex,
    Join(JoinRequest),
    Admin(Admin),
    /// Requests the node's status, for status pages.
    Probe,
    /// Requests the node's log status; see [`crate::raft::recovering_voter`].
    LogStatus,
    /// Makes the node fsync its log.
    Sync,
    /// Requests the node's free disk space. Since cluster version 6.
    DiskSpace,
    /// Asks whether the node would lead a shard other than shard 0.
    WouldLead,
    /// A prefix: the request that follows is for this shard.
    ForShard(ShardPrefix),
    /// Requests hot-key samples. Since cluster version 6.
    HotKeys,
    /// A witness requests the settings and users, which it has as of this index.
    Metadata(u64),
    /// Requests the status of the node's copy of a shard.
    CopyStatus,
    /// Requests the running digest after this entry. Since cluster version 7.
    DigestAt(u64),
    /// Forces new voters. Since cluster version 7.
    Force(ForcedVoters),
    /// Since cluster version 7.
    Region(RegionRequest),
    /// A query of the console. Since cluster version 7.
    Monitor(String),
    /// Requests the digest of the contents for a comparison. Only for binaries that support cluster
    /// version 8.
    ContentsAt(LogPoint),
    /// Only for binaries that support cluster version 8.
    SnapshotPhase,
    /// Since cluster version 8.
    Cursor(CursorRequest),
    /// Reports the caller's history, and requests that of the node. Only for binaries that support cluster
    /// version 9.
    History(Box<HistoryReport>),
    /// Replaces `Vote` and `PreVote` between binaries that support cluster version 9.
    Campaign {
        #[serde(with = "crate::codec::v5")]
        request: VoteRequest<TypeConfig>,
        is_pre_vote: bool,
        history: Box<HistoryReport>,
    },
    /// The last entry that log compaction has removed. Only for binaries that support cluster version 9.
    LastPurged,
    /// Asks how far the node is with this entry, for a discard. Only for binaries that support cluster
    /// version 9.
    EntryState(u64),
    /// Only for binaries that support cluster version 9.
    Search(SearchRequest),
    /// Like `DiskSpace`, with the segment size. Only for binaries that support cluster version 9.
    DiskSpaceAndSegment,
    /// What the node has at a committed index, for backups. From cluster version 9 on.
    Position(u64),
    /// The last entry of each shard that is in the backup location. From cluster version 9 on.
    Shipped(Vec<Option<u64>>),
    /// Asks whether the node could vote in an election. Only for binaries that support cluster version 9.
    VoteReadiness,
    /// Whether the caller should ship backups, and whether it does. From cluster version 9 on.
    Shipper(NodeId, ShipperReport),
}

/// What a node announces of its shipper, after any node has handed the backups over.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShipperReport {
    /// The number of the node's last handover, which exceeds all that it knew then. 0 if there is none.
    pub handover: u64,
    /// Whether it has recently reported a restorable time.
    pub is_saving: bool,
}

impl Request {
    /// The request for a vote or a pre-vote, without a history.
    pub(crate) fn for_vote(request: VoteRequest<TypeConfig>, is_pre_vote: bool) -> Self {
        if is_pre_vote { Self::PreVote(request) } else { Self::Vote(request) }
    }
}

/// A step of a search that the caller cannot execute, because it lacks a log or is building the index.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum SearchRequest {
    /// Sends a part of a large payload ahead. The response is `Running`, with the ID of the upload.
    Upload {
        /// The upload that this part continues.
        id: Option<u64>,
        /// The part.
        bytes: Vec<u8>,
    },
    /// Starts the search, and continues like a `Fetch` of the first chunk.
    Execute(ForwardedSearch),
    /// Returns a chunk of the reply, or waits a moment for it. A search that nobody asks for is ended.
    Fetch {
        /// The ID of the reply.
        id: u64,
        /// The start of the chunk.
        offset: usize,
    },
}

/// A request of a client that needs a search index.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ForwardedSearch {
    /// What the payload is.
    pub kind: SearchKind,
    /// The database.
    pub db: usize,
    /// The number of the ACL user.
    pub user: u64,
    /// The protocol of the client.
    pub is_resp3: bool,
    /// Whether the receiver waits for the build of its index, instead of responding `Building`.
    pub may_wait: bool,
    /// The upload that has the start of the payload.
    pub uploaded: Option<u64>,
    /// The rest of the payload, which has one element.
    pub payload: Vec<u8>,
}

/// The kinds of [`ForwardedSearch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SearchKind {
    /// A command that reads an index.
    Query,
    /// A read-only transaction or script.
    Compound,
    /// `FT.DROPINDEX DD`
    Drop,
}

/// The response to a [`SearchRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum SearchResponse {
    /// The node cannot search, or no longer has the search.
    Unavailable,
    /// The search would have to wait, and has not begun.
    Building,
    /// The search has failed without an effect, with an error that another node might not give.
    Refused(String),
    /// The search with this ID has no reply yet.
    Running(u64),
    /// The error reply of the search.
    Error(String),
    /// A part of the reply.
    Chunk {
        /// The ID of the reply.
        id: u64,
        /// The part.
        bytes: Vec<u8>,
        /// The size of the reply.
        total: usize,
    },
}

/// A request for a search cursor of the receiver.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct CursorRequest {
    /// The ID of the cursor.
    pub id: u64,
    /// A digest of its user and its index.
    pub owner: [u8; 32],
    /// What to do.
    pub action: CursorAction,
}

/// An operation on a search cursor.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum CursorAction {
    /// Encodes the next page, and returns its first chunk.
    Read {
        /// The number of rows, unless it is the cursor's default.
        count: Option<usize>,
        /// A new limit for its idle time.
        idle_ms: Option<u64>,
        /// The protocol of the client.
        is_resp3: bool,
    },
    /// Returns the chunk of that page at this offset.
    Fetch(usize),
    /// Confirms that the whole page has arrived.
    Confirm,
    /// Deletes the cursor.
    Delete,
}

/// The response to a [`CursorRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum CursorResponse {
    /// This owner has no such cursor, or its last page is not confirmed.
    NotFound,
    /// There was no memory for the page, and the cursor is deleted.
    NoMemory,
    /// Success, without data.
    Done,
    /// A part of a page.
    Chunk {
        /// The part.
        bytes: Vec<u8>,
        /// The size of the page.
        total: usize,
    },
}

/// How far a replica is with its next snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SnapshotPhase {
    #[default]
    Idle,
    /// It is due, and waits for those of other voters.
    Waiting,
    Writing,
}

/// An applied entry. The running digest distinguishes it from an entry of another history with the same
/// index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogPoint {
    pub(crate) index: u64,
    pub(crate) running_digest: u64,
}

/// What a replica knows about its contents at a [`LogPoint`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ContentState {
    /// It has not applied the entry, has aborted the scan, or has lost the result.
    Unknown,
    Scanning,
    Digest(u128),
}

/// A membership that a node must append without a leader.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ForcedVoters {
    /// The term and the index with which its log must end.
    pub(crate) after: (u64, u64),
    /// The term of the new entries.
    pub(crate) term: u64,
    /// The highest index that any survivor has heard of.
    pub(crate) seen: u64,
    pub(crate) voters: BTreeMap<NodeId, Member>,
    /// The members to remove.
    pub(crate) lost: Vec<NodeId>,
}

/// A node's request to become a member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    /// The desired node ID, or 0 for the next free one.
    pub(crate) id: NodeId,
    pub(crate) member: Member,
    /// Must match the cluster's.
    pub(crate) pace: SharedTiming,
    /// The highest cluster version that the node supports, taken from its handshake.
    #[serde(skip)]
    pub(crate) newest: u16,
}

/// An operator's request, which any node forwards to the leader.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Admin {
    /// Promotes a learner to a voter.
    Promote(NodeId),
    /// Removes a member.
    Remove(NodeId),
    /// Transfers leadership to the given voter, or to the most up-to-date one.
    Transfer(Option<NodeId>),
    /// Updates the addresses of a member that has restarted with new ones.
    Readdress(NodeId, Member),
    /// Reports the cluster version and the next upgrade step, or raises the version. Since cluster version 6
    /// (R86).
    Upgrade {
        /// Raise the version immediately.
        now: bool,
    },
}

/// The status that a node reports about itself.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Probe {
    /// Whether it believes that it is the leader.
    pub leader: bool,
    /// Its current term.
    pub term: u64,
    /// Its applied index.
    pub applied: u64,
    /// Its last log index.
    pub last: u64,
    /// An index, and the running digest at that index (R10).
    pub digest: (u64, u64),
    /// On the leader: each other member's match index.
    pub matched: BTreeMap<NodeId, u64>,
    /// The timing that all members must share.
    pub pace: SharedTiming,
}

/// A response on a control connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Response {
    Vote(#[serde(with = "crate::codec::v5")] VoteResponse<TypeConfig>),
    Append(#[serde(with = "crate::codec::v5")] AppendResult<TypeConfig>),
    Transfer(#[serde(with = "crate::codec::v5")] TransferLeaderResponse<TypeConfig>),
    ReadIndex(ReadIndex),
    Joined {
        id: NodeId,
        cluster: u64,
    },
    Done(String),
    Probe(Probe),
    LogStatus(LogStatus),
    /// The log is durable up to this index.
    Synced(u64),
    /// This node is not the leader. Names the leader if it is known.
    NotLeader(Option<(NodeId, Member)>),
    /// The request failed. The text gives the cause and the remedy.
    Failed(String),
    /// The request can never succeed as it is.
    Refused(String),
    /// The free disk space, or `None` if it is unknown.
    DiskSpace(Option<DiskSpace>),
    /// The node's round-trip time to a majority in milliseconds, or `None` if it would not lead.
    WouldLead(Option<u64>),
    /// A prefix: the response that follows is from this shard.
    ForShard(ShardPrefix),
    /// The shard rejects the caller.
    ShardRefused(Refusal),
    HotKeys(Vec<HotKeySample>),
    /// The index that the response is valid for and, if settings or users have changed, a metadata-only
    /// snapshot.
    Metadata(u64, Option<Vec<u8>>),
    CopyStatus(CopyStatus),
    /// A running digest, unless the node does not have it.
    Digest(Option<u64>),
    Region(RegionResponse),
    Monitor(Option<String>),
    Contents {
        state: ContentState,
        /// The node is about to restart for the repair of one of its shards.
        is_restarting: bool,
        /// The state is an unconfirmed copy of another replica's.
        is_copy: bool,
    },
    SnapshotPhase(SnapshotPhase),
    Cursor(CursorResponse),
    History(Box<HistoryReport>),
    /// A term and an index.
    LastPurged((u64, u64)),
    EntryState(Answer),
    Search(SearchResponse),
    DiskSpaceAndSegment(Option<DiskSpace>, u64),
    Position(PositionReport),
    VoteReadiness(VoteReadiness),
}

/// Whether a voter could vote now. One that would not lead, such as a drained one, usually can.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoteReadiness {
    /// It could vote.
    Ready,
    /// Its log may lack entries.
    Recovering,
    /// An fsync of its log is late, and a vote needs one.
    DiskHangs,
}

/// What a replica has at a committed index.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct PositionReport {
    /// It has purged no later entry.
    pub(crate) continues: bool,
    /// It has the entry itself.
    pub(crate) has_entry: bool,
    /// The running digest.
    pub(crate) digest: Option<u64>,
    /// The last entry that is in the backup location, as far as the replica has heard.
    pub(crate) shipped: Option<u64>,
    /// The last entry that it has purged, if `backup-to` is set.
    pub(crate) retained_after: Option<u64>,
}

/// The leader's response to a read index request.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ReadIndex {
    /// The index that must be applied before the read executes.
    pub(crate) index: u64,
    /// The leader's time in Unix milliseconds, which decides key expiry (R2).
    pub(crate) now_ms: u64,
}

/// The first message of a snapshot transfer. The file follows in chunks, and then the receiver responds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    #[serde(with = "crate::codec::v5")]
    pub(crate) vote: Vote,
    #[serde(with = "crate::codec::v5")]
    pub(crate) meta: SnapshotMeta,
    pub(crate) bytes: u64,
}

/// Why a log may lack entries that it acknowledged; see `quorate_log::Recovery`. A log without any doubt is
/// *trusted*.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogDoubts {
    /// The last group commit before an operating system crash is incomplete or damaged.
    pub torn: bool,
    /// The operating system crashed under `everysec`: about the last second of writes may be gone (R8).
    pub unsynced: bool,
    /// The last vote cannot be read.
    pub vote: bool,
    /// Damaged entries were discarded.
    pub discarded: bool,
    /// Another member reports that the data directory is an older copy or lacks acknowledged entries (R5).
    pub distrusted: bool,
}

impl LogDoubts {
    /// The doubts that follow from a log's recovery. Corruption of durable entries is not among them, because
    /// a node does not start until that is repaired.
    #[must_use]
    pub fn of(recovery: &quorate_log::Recovery) -> Self {
        Self {
            torn: recovery.torn_by_crash,
            unsynced: recovery.unsynced_lost,
            vote: recovery.vote_lost,
            discarded: recovery.discarded,
            distrusted: false,
        }
    }

    /// Whether the log certainly has every entry that it ever acknowledged.
    #[must_use]
    pub fn is_trusted(&self) -> bool {
        *self == Self::default()
    }
}
