//! The disk and wire encoding of openraft's types in format version 5, the first released one.
//!
//! openraft may change its types, and so their bytes, in any release, but stored data must stay readable for
//! ever. So values are converted to the types in this file before they are encoded, and back after they are
//! decoded. openraft is built without serde, so none of its types can end up in a message or a file by
//! accident. `golden.rs` pins the bytes.

#[cfg(test)]
mod golden;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::types::{self, LeaderId, Member, NodeId, TypeConfig, log_id, term_of};

/// A type with a stable encoded form. For a struct field, use `#[serde(with = "crate::codec::v5")]`.
pub(crate) trait StableEncoding: Sized {
    type Form: Serialize + DeserializeOwned;

    fn to_form(&self) -> Self::Form;

    /// Fails for a form that no version ever writes.
    fn from_form(form: Self::Form) -> Result<Self, &'static str>;
}

/// Encodes a value in its stable form.
pub(crate) fn encode<T: StableEncoding>(value: &T) -> Bytes {
    super::encode(&value.to_form())
}

/// Decodes the output of [`encode`]. The input is untrusted.
pub(crate) fn decode<T: StableEncoding>(bytes: &[u8]) -> io::Result<T> {
    let form = super::decode(bytes)?;
    T::from_form(form).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

pub(crate) fn serialize<T: StableEncoding, S: Serializer>(
    value: &T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    value.to_form().serialize(serializer)
}

pub(crate) fn deserialize<'de, T: StableEncoding, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    T::from_form(Deserialize::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// Implements the trait for types that are their own form.
macro_rules! plain {
    ($($type:ty),*) => {$(
        impl StableEncoding for $type {
            type Form = Self;

            fn to_form(&self) -> Self {
                self.clone()
            }

            fn from_form(form: Self) -> Result<Self, &'static str> {
                Ok(form)
            }
        }
    )*};
}

plain!((), String);

impl<T: StableEncoding> StableEncoding for Option<T> {
    type Form = Option<T::Form>;

    fn to_form(&self) -> Self::Form {
        self.as_ref().map(T::to_form)
    }

    fn from_form(form: Self::Form) -> Result<Self, &'static str> {
        form.map(T::from_form).transpose()
    }
}

impl<T: StableEncoding, E: StableEncoding> StableEncoding for Result<T, E> {
    type Form = Result<T::Form, E::Form>;

    fn to_form(&self) -> Self::Form {
        self.as_ref().map(T::to_form).map_err(E::to_form)
    }

    fn from_form(form: Self::Form) -> Result<Self, &'static str> {
        Ok(match form {
            Ok(value) => Ok(T::from_form(value)?),
            Err(error) => Err(E::from_form(error)?),
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Vote {
    term: u64,
    /// Always `Some`.
    voted_for: Option<NodeId>,
    committed: bool,
}

impl StableEncoding for types::Vote {
    type Form = Vote;

    fn to_form(&self) -> Vote {
        let LeaderId { term, voted_for } = self.leader_id;
        Vote { term, voted_for: Some(voted_for), committed: self.committed }
    }

    fn from_form(form: Vote) -> Result<Self, &'static str> {
        let voted_for = form.voted_for.ok_or("a vote without a candidate")?;
        Ok(Self { leader_id: LeaderId { term: form.term, voted_for }, committed: form.committed })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct LogId {
    term: u64,
    index: u64,
}

impl StableEncoding for types::LogId {
    type Form = LogId;

    fn to_form(&self) -> LogId {
        LogId { term: term_of(self), index: self.index }
    }

    fn from_form(form: LogId) -> Result<Self, &'static str> {
        Ok(log_id(form.term, form.index))
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Membership {
    /// Two sets during a joint configuration.
    voters: Vec<BTreeSet<NodeId>>,
    members: BTreeMap<NodeId, Member>,
}

impl StableEncoding for types::Membership {
    type Form = Membership;

    fn to_form(&self) -> Membership {
        Membership { voters: self.voter_sets().clone(), members: types::members_of(self) }
    }

    fn from_form(form: Membership) -> Result<Self, &'static str> {
        Self::new(form.voters, types::shared_members(form.members))
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct StoredMembership {
    log_id: Option<LogId>,
    membership: Membership,
}

impl StableEncoding for types::StoredMembership {
    type Form = StoredMembership;

    fn to_form(&self) -> StoredMembership {
        StoredMembership { log_id: self.log_id().to_form(), membership: self.membership().to_form() }
    }

    fn from_form(form: StoredMembership) -> Result<Self, &'static str> {
        Ok(Self::new(StableEncoding::from_form(form.log_id)?, StableEncoding::from_form(form.membership)?))
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotMeta {
    last_log_id: Option<LogId>,
    last_membership: StoredMembership,
    /// Always empty.
    snapshot_id: String,
}

impl StableEncoding for types::SnapshotMeta {
    type Form = SnapshotMeta;

    fn to_form(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_log_id.to_form(),
            last_membership: self.last_membership.to_form(),
            snapshot_id: String::new(),
        }
    }

    fn from_form(form: SnapshotMeta) -> Result<Self, &'static str> {
        Ok(Self {
            last_log_id: StableEncoding::from_form(form.last_log_id)?,
            last_membership: StableEncoding::from_form(form.last_membership)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Payload {
    Blank,
    Batch(Bytes),
    Membership(Membership),
}

/// An entry inside a heartbeat. Heartbeats currently carry none. Entries have other encodings in the log and
/// in replication: see `codec/mod.rs` and `transport/append.rs`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Entry {
    log_id: LogId,
    payload: Payload,
}

impl StableEncoding for types::Entry {
    type Form = Entry;

    fn to_form(&self) -> Entry {
        let payload = match &self.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(batch) => Payload::Batch(batch.bytes.clone()),
            EntryPayload::Membership(membership) => Payload::Membership(membership.to_form()),
        };
        Entry { log_id: self.log_id.to_form(), payload }
    }

    fn from_form(form: Entry) -> Result<Self, &'static str> {
        let payload = match form.payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Batch(bytes) => EntryPayload::Normal(types::Batch::new(bytes)),
            Payload::Membership(membership) => {
                EntryPayload::Membership(StableEncoding::from_form(membership)?)
            }
        };
        Ok(Self { log_id: StableEncoding::from_form(form.log_id)?, payload })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Append {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    leader_commit: Option<LogId>,
}

impl StableEncoding for AppendEntriesRequest<TypeConfig> {
    type Form = Append;

    fn to_form(&self) -> Append {
        Append {
            vote: self.vote.to_form(),
            prev_log_id: self.prev_log_id.to_form(),
            entries: self.entries.iter().map(StableEncoding::to_form).collect(),
            leader_commit: self.leader_commit.to_form(),
        }
    }

    fn from_form(form: Append) -> Result<Self, &'static str> {
        Ok(Self {
            vote: StableEncoding::from_form(form.vote)?,
            prev_log_id: StableEncoding::from_form(form.prev_log_id)?,
            entries: form.entries.into_iter().map(StableEncoding::from_form).collect::<Result<_, _>>()?,
            leader_commit: StableEncoding::from_form(form.leader_commit)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum AppendError {
    Conflict(LogId),
    HigherVote(Vote),
}

/// The form has no room for the hint of a conflict. Without one, the leader finds the end of the common log
/// by binary search.
impl StableEncoding for openraft::raft::AppendError<TypeConfig> {
    type Form = AppendError;

    fn to_form(&self) -> AppendError {
        match self {
            Self::Conflict { log_id, hint: _ } => AppendError::Conflict(log_id.to_form()),
            Self::HigherVote(vote) => AppendError::HigherVote(vote.to_form()),
        }
    }

    fn from_form(form: AppendError) -> Result<Self, &'static str> {
        Ok(match form {
            AppendError::Conflict(id) => {
                Self::Conflict { log_id: StableEncoding::from_form(id)?, hint: None }
            }
            AppendError::HigherVote(vote) => Self::HigherVote(StableEncoding::from_form(vote)?),
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct VoteRequestForm {
    vote: Vote,
    last_log_id: Option<LogId>,
    leadership_transfer: bool,
}

impl StableEncoding for VoteRequest<TypeConfig> {
    type Form = VoteRequestForm;

    fn to_form(&self) -> VoteRequestForm {
        VoteRequestForm {
            vote: self.vote.to_form(),
            last_log_id: self.last_log_id.to_form(),
            leadership_transfer: self.leadership_transfer_from.is_some(),
        }
    }

    fn from_form(form: VoteRequestForm) -> Result<Self, &'static str> {
        let mut request =
            Self::new(StableEncoding::from_form(form.vote)?, StableEncoding::from_form(form.last_log_id)?);
        // The form does not name the leader that has authorized the transfer. No node has the ID 0: the voter
        // fills in its own leader.
        let unknown_leader = types::Vote::new_committed(request.vote.leader_id.term.saturating_sub(1), 0);
        request.leadership_transfer_from = form.leadership_transfer.then_some(unknown_leader);
        Ok(request)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct VoteResponseForm {
    vote: Vote,
    vote_granted: bool,
    last_log_id: Option<LogId>,
}

impl StableEncoding for VoteResponse<TypeConfig> {
    type Form = VoteResponseForm;

    fn to_form(&self) -> VoteResponseForm {
        VoteResponseForm {
            vote: self.vote.to_form(),
            vote_granted: self.vote_granted,
            last_log_id: self.last_log_id.to_form(),
        }
    }

    fn from_form(form: VoteResponseForm) -> Result<Self, &'static str> {
        let (vote, last): (types::Vote, _) =
            (StableEncoding::from_form(form.vote)?, StableEncoding::from_form(form.last_log_id)?);
        Ok(Self::new(vote, last, form.vote_granted))
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Transfer {
    from_leader: Vote,
    to_node_id: NodeId,
    last_log_id: Option<LogId>,
}

impl StableEncoding for TransferLeaderRequest<TypeConfig> {
    type Form = Transfer;

    fn to_form(&self) -> Transfer {
        Transfer {
            from_leader: self.from_leader().to_form(),
            to_node_id: *self.to_node_id(),
            last_log_id: self.last_log_id().map(StableEncoding::to_form),
        }
    }

    fn from_form(form: Transfer) -> Result<Self, &'static str> {
        let (from, last) =
            (StableEncoding::from_form(form.from_leader)?, StableEncoding::from_form(form.last_log_id)?);
        Ok(Self::new(from, form.to_node_id, last))
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum TransferError {
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

impl StableEncoding for TransferLeaderError<TypeConfig> {
    type Form = TransferError;

    fn to_form(&self) -> TransferError {
        match self {
            Self::VoteChanged { expected, actual } => {
                TransferError::VoteChanged { expected: expected.to_form(), actual: actual.to_form() }
            }
            Self::LogNotFlushed { expected, actual } => {
                TransferError::LogNotFlushed { expected: expected.to_form(), actual: actual.to_form() }
            }
        }
    }

    fn from_form(form: TransferError) -> Result<Self, &'static str> {
        Ok(match form {
            TransferError::VoteChanged { expected, actual } => Self::VoteChanged {
                expected: StableEncoding::from_form(expected)?,
                actual: StableEncoding::from_form(actual)?,
            },
            TransferError::LogNotFlushed { expected, actual } => Self::LogNotFlushed {
                expected: StableEncoding::from_form(expected)?,
                actual: StableEncoding::from_form(actual)?,
            },
        })
    }
}
