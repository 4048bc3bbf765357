//! Golden test of the bytes that release 9da9938 writes to disk and sends to other nodes. `9da9938.txt` has
//! one line per value. That release generated the file, and it never changes. Later versions may only append
//! bytes to a value, which old nodes ignore.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use bytes::Bytes;
use futures_util::FutureExt;
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::StableEncoding;
use crate::codec::{decode, encode};
use crate::identity::credentials::{Credentials, Refusal};
use crate::timing::SharedTiming;
use crate::transport::frame::{MessageWriter, first_message};
use crate::transport::handshake::{Challenge, Proof, Welcome};
use crate::transport::messages::{
    Admin, JoinRequest, LogDoubts, LogStatus, Probe, ReadIndex, Request, Response, SnapshotHeader,
};
use crate::transport::{Class, Hello, MAGIC, decode_append, encode_append};
use crate::types::{
    Batch, Entry, LeaderId, LogId, Member, Membership, Role, SnapshotMeta, StoredMembership, TypeConfig,
    Vote, log_id,
};

const RELEASED: &str = include_str!("9da9938.txt");

/// The values compared so far.
#[derive(Default)]
struct Golden {
    names: BTreeSet<String>,
    wrong: Vec<String>,
}

impl Golden {
    /// Checks both the encoding of `value` and the decoding of the released bytes.
    fn check<T: Serialize + DeserializeOwned + Debug>(&mut self, name: &str, value: &T) {
        let read = |bytes: &[u8]| decode::<T>(bytes).map(|value| format!("{value:?}")).unwrap_or_default();
        self.check_bytes(name, &encode(value), |bytes| read(bytes) == format!("{value:?}"));
    }

    /// Like `check`, for a type with a stable encoding.
    fn check_formed<T: StableEncoding + Debug>(&mut self, name: &str, value: &T) {
        let read =
            |bytes: &[u8]| super::decode::<T>(bytes).map(|value| format!("{value:?}")).unwrap_or_default();
        self.check_bytes(name, &super::encode(value), |bytes| read(bytes) == format!("{value:?}"));
    }

    fn check_bytes(&mut self, name: &str, written: &[u8], is_read: impl Fn(&[u8]) -> bool) {
        assert!(self.names.insert(name.to_owned()), "{name} twice");
        let line = RELEASED.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let released = line.map(bytes_of).unwrap_or_default();
        if line.is_none() || !written.starts_with(&released) || !is_read(&released) {
            self.wrong.push(format!("{name} {}", hex::encode(written)));
        }
    }
}

fn bytes_of(hex: &str) -> Vec<u8> {
    let digits = hex.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).expect("text"));
    digits.map(|pair| u8::from_str_radix(pair, 16).expect("two digits")).collect()
}

fn vote(committed: bool) -> Vote {
    Vote { leader_id: LeaderId { term: 300, voted_for: 2 }, committed }
}

fn member(id: u64) -> Member {
    Member {
        addr: format!("10.0.0.{id}:6379"),
        bus: format!("10.0.0.{id}:16379"),
        http: format!("10.0.0.{id}:9379"),
        incarnation: u64::MAX - id,
        zone: "rack 7".to_owned(),
        role: if id == 3 { Role::Reader } else { Role::Data },
        region: String::new(),
    }
}

/// A joint configuration and a learner.
fn membership() -> Membership {
    let nodes: BTreeMap<u64, _> = [1, 2, 3, 200].map(|id| (id, member(id).into())).into();
    Membership::new(vec![[1, 2].into(), [1, 2, 200].into()], nodes).expect("all voters are members")
}

fn last() -> Option<LogId> {
    Some(log_id(300, 1 << 40))
}

fn entries() -> Vec<Entry> {
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Batch::new(Bytes::from_static(b"commands"))),
        EntryPayload::Membership(membership()),
    ];
    let entry = |(index, payload)| Entry { log_id: log_id(300, index), payload };
    (7..).zip(payloads).map(entry).collect()
}

fn append(entries: Vec<Entry>) -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest { vote: vote(true), prev_log_id: last(), entries, leader_commit: Some(log_id(2, 5)) }
}

fn snapshot_meta() -> SnapshotMeta {
    let last_membership = StoredMembership::new(Some(log_id(1, 2)), membership());
    SnapshotMeta { last_log_id: last(), last_membership }
}

fn handshake(golden: &mut Golden) {
    let hello = Hello {
        magic: MAGIC,
        version: 5,
        cluster: 7,
        from: 2,
        to: 3,
        class: Class::Log,
        nonce: [9; 32],
        extension: None,
    };
    golden.check("hello", &hello);
    for class in [Class::Control, Class::Forward, Class::Snapshot, Class::Join, Class::Messages] {
        golden.check(&format!("hello-{class:?}"), &Hello { class, ..hello.clone() });
    }
    let refusal = Refusal { why: "why".to_owned(), distrust: true };
    let credentials = Credentials { incarnation: u64::MAX, start: 2, nonce: 3, last: 4, term: 500 };
    golden.check("challenge", &Challenge::Nonce([9; 32]));
    golden.check("challenge-refused", &Challenge::Refused(refusal.clone()));
    golden.check("proof", &Proof { caller: credentials, tag: [7; 32] });
    golden.check("welcome", &Welcome::Proven { answer: Ok(credentials), tag: [7; 32] });
    golden.check("welcome-refused", &Welcome::Proven { answer: Err(refusal), tag: [7; 32] });
    golden.check("welcome-wrong-secret", &Welcome::WrongSecret);
}

fn requests(golden: &mut Golden) {
    let mut vote_request = VoteRequest::new(vote(false), last());
    golden.check("request-vote", &Request::Vote(vote_request.clone()));
    vote_request.leadership_transfer_from =
        Some(Vote::new_committed(vote_request.vote.leader_id.term - 1, 0));
    golden.check("request-vote-transfer", &Request::Vote(vote_request));
    golden.check("request-pre-vote", &Request::PreVote(VoteRequest::new(vote(false), None)));
    golden.check("request-heartbeat", &Request::Heartbeat(append(Vec::new())));
    golden.check("request-heartbeat-entries", &Request::Heartbeat(append(entries())));
    golden.check("request-transfer", &Request::Transfer(TransferLeaderRequest::new(vote(true), 3, last())));
    golden.check("request-read-index", &Request::ReadIndex);
    let pace = SharedTiming { heartbeat: 30, election_min: 120, election_max: 180, drift: 50_000 };
    golden.check("request-join", &Request::Join(JoinRequest { id: 4, member: member(4), pace, newest: 0 }));
    for (name, admin) in [
        ("promote", Admin::Promote(4)),
        ("remove", Admin::Remove(4)),
        ("transfer", Admin::Transfer(None)),
        ("transfer-to", Admin::Transfer(Some(300))),
        ("readdress", Admin::Readdress(3, member(3))),
    ] {
        golden.check(&format!("request-admin-{name}"), &Request::Admin(admin));
    }
    golden.check("request-probe", &Request::Probe);
    golden.check("request-standing", &Request::LogStatus);
    golden.check("request-sync", &Request::Sync);
}

fn responses(golden: &mut Golden) {
    let granted = VoteResponse::<TypeConfig>::new(vote(false), last(), true);
    golden.check("response-vote", &Response::Vote(granted));
    golden.check("response-append", &Response::Append(Ok(last())));
    golden.check("response-append-none", &Response::Append(Ok(None)));
    let transfers = [
        ("", Ok(())),
        ("-vote", Err(TransferLeaderError::VoteChanged { expected: vote(true), actual: vote(false) })),
        ("-log", Err(TransferLeaderError::LogNotFlushed { expected: last(), actual: None })),
    ];
    for (name, transfer) in transfers {
        golden.check(&format!("response-transfer{name}"), &Response::Transfer(transfer));
    }
    golden.check("response-read-index", &Response::ReadIndex(ReadIndex { index: 300, now_ms: 1 << 50 }));
    golden.check("response-joined", &Response::Joined { id: 300, cluster: u64::MAX });
    golden.check("response-done", &Response::Done("done".to_owned()));
    let probe = Probe {
        leader: true,
        term: 300,
        applied: 4,
        last: 5,
        digest: (4, u64::MAX),
        matched: [(1, 5), (2, 1 << 40)].into(),
        pace: SharedTiming::default(),
    };
    golden.check("response-probe", &Response::Probe(probe));
    let status = LogStatus {
        run: (3, u64::MAX),
        doubts: LogDoubts { torn: true, unsynced: false, vote: true, discarded: false, distrusted: true },
        leads: false,
        term: 300,
        last: last(),
        voters: vec![[1, 2].into(), [1, 200].into()],
        members: [1, 2, 200].into(),
    };
    golden.check("response-standing", &Response::LogStatus(status));
    golden.check("response-synced", &Response::Synced(300));
    golden.check("response-not-leader", &Response::NotLeader(Some((2, member(2)))));
    golden.check("response-not-leader-unknown", &Response::NotLeader(None));
    golden.check("response-failed", &Response::Failed("why".to_owned()));
    golden.check("response-refused", &Response::Refused("why".to_owned()));
}

fn log_and_snapshots(golden: &mut Golden) {
    golden.check_formed("vote", &vote(false));
    golden.check_formed("vote-committed", &vote(true));
    golden.check_formed("membership", &membership());
    golden.check_formed("membership-empty", &Membership::default());
    golden.check_formed("snapshot-meta", &snapshot_meta());
    golden.check_formed("snapshot-meta-empty", &SnapshotMeta::default());
    let header = SnapshotHeader { vote: vote(true), meta: snapshot_meta(), bytes: 1 << 40 };
    golden.check("snapshot-header", &header);
    golden.check_formed("snapshot-answer", &Ok::<_, String>(vote(true)));
    golden.check_formed("snapshot-answer-failed", &Err::<Vote, _>("why".to_owned()));
}

fn stream(golden: &mut Golden) {
    let replies: [(&str, AppendResult<TypeConfig>); 4] = [
        ("", Ok(last())),
        ("-none", Ok(None)),
        ("-conflict", Err(AppendError::Conflict { log_id: log_id(300, 7), hint: None })),
        ("-higher-vote", Err(AppendError::HigherVote(vote(false)))),
    ];
    for (name, reply) in replies {
        golden.check_formed(&format!("append-reply{name}"), &reply);
    }
}

/// A complete request on the wire. It is small enough for one frame.
fn append_request(golden: &mut Golden) {
    let request = append(entries());
    let mut wire = Vec::new();
    let mut writer = MessageWriter::new(&mut wire);
    encode_append(&mut writer, &request);
    writer.flush().now_or_never().expect("writing to memory does not block").expect("nor fail");
    drop(writer);
    golden.check_bytes("append-request", &wire, |released| {
        let message = first_message(released, released.len()).expect("whole").unwrap_or_default();
        let read = decode_append(Bytes::copy_from_slice(message));
        read.is_ok_and(|read| format!("{read:?}") == format!("{request:?}"))
    });
}

#[test]
fn what_the_released_version_writes_is_written_and_read() {
    let mut golden = Golden::default();
    for part in [handshake, requests, responses, log_and_snapshots, stream, append_request] {
        part(&mut golden);
    }
    assert!(
        golden.wrong.is_empty(),
        "the bytes differ from those of the released version:\n{}",
        golden.wrong.join("\n")
    );
    assert_eq!(RELEASED.lines().count(), golden.names.len(), "every line is checked");
}
