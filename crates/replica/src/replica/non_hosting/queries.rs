//! Queries of a shard's state that work on any node. They see a state at least as new as this node has seen.

use bytes::Bytes;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::first_element;
use quorate_keyspace::{
    BlockedOn, CommandError, JobStatus, KeyVersion, Keyspace, LargeValue, Listing, ListingQuery, ReadOutcome,
    RemoteAnswers, RemoteCalls, RemoteRead, Reply, SlotMap, TxnId, Weights, WriteLoss,
};
use quorate_resp::Protocol;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::messages::ToHost;
use crate::codec::{decode, encode};
use crate::replica::Replica;
use crate::write::failure::Failure;

/// Defines each query as a method of [`Replica`], which a non-hosting node forwards to the leader. The order
/// is part of the wire format, so add new queries at the end.
macro_rules! queries {
    ($(
        $(#[$doc:meta])*
        $variant:ident: fn $name:ident($state:ident $(, $arg:ident: $kind:ty)*) -> $answer:ty $body:block
    )*) => {
        #[derive(Serialize, Deserialize)]
        pub(super) enum Query {
            $($variant($($kind),*),)*
        }

        $(fn $name($state: &Keyspace $(, $arg: $kind)*) -> $answer $body)*

        impl Query {
            pub(super) fn answer(self, state: &Keyspace) -> Bytes {
                match self {
                    $(Self::$variant($($arg),*) => encode(&$name(state $(, $arg)*)),)*
                }
            }
        }

        impl Replica {$(
            $(#[$doc])*
            pub async fn $name(&self $(, $arg: $kind)*) -> Result<$answer, CommandError> {
                let query = |number| ToHost::Query(number, Query::$variant($(Clone::clone(&$arg)),*));
                let limit = self.consensus().timing.write_timeout;
                if self.is_non_hosting() && let Some(answer) = self.request_from_leader(limit, query).await? {
                    return Ok(answer);
                }
                Ok(self.with_keyspace(|state| $name(state $(, $arg)*)))
            }
        )*}
    };
}

queries! {
    /// Whether the only element of a payload would hit a lock. An unreadable one counts as stopped, so its
    /// sender times out.
    WouldStop: fn would_stop(state, payload: Bytes) -> bool {
        first_element(&payload).ok().is_none_or(|element| state.would_conflict(&element))
    }

    /// Whether any of these transactions has a lock.
    IsHeldBy: fn is_held_by(state, tids: Vec<TxnId>) -> bool {
        tids.into_iter().any(|tid| state.is_locked_by(tid))
    }

    /// The transactions that have locked any of these keys or, with `None`, any key.
    Holders: fn holders(state, keys: Option<Vec<Vec<u8>>>) -> Vec<TxnId> {
        match keys {
            Some(keys) => keys.iter().flat_map(|key| state.lock_holders(key)).collect(),
            None => state.stale_locks(u64::MAX).into_iter().map(|(tid, _)| tid).collect(),
        }
    }

    /// On a transaction's coordinator shard: its commit time, and the writes of a participant that has not
    /// confirmed them.
    PartOf: fn part_of(state, tid: TxnId, shard: u64) -> Option<(u64, Vec<u8>)> {
        let (time_ms, parts) = state.commit_record(tid)?;
        parts.into_iter().find(|(number, _)| *number == shard).map(|(_, steps)| (time_ms, steps.to_vec()))
    }

    /// The WATCH token of each key.
    Tokens: fn watch_tokens(state, db: usize, keys: Vec<Vec<u8>>, now_ms: u64) -> Vec<(u64, bool)> {
        keys.iter().map(|key| state.watch_token(db, key, now_ms)).collect()
    }

    /// For each key, whether it may be able to serve a blocked command.
    MayServe: fn may_serve(state, places: Vec<(usize, Vec<u8>, BlockedOn)>) -> Vec<Option<u64>> {
        places.iter().map(|(db, key, kind)| state.may_serve(*db, key, *kind)).collect()
    }

    /// Performs a remote read for a cross-shard transaction.
    RemoteRead: fn remote_read(state, wanted: RemoteRead) -> Option<Bytes> {
        state.remote_read(&wanted).map(Bytes::from)
    }

    /// Executes a read on the keys that this shard owns. Returns the slot map and the reply in RESP2, or
    /// `None` if the read needs a later entry.
    ReadOwn: fn read_own(
        state, user: u64, db: usize, args: Vec<Vec<u8>>, now_ms: u64, seed: u64
    ) -> Option<(String, Bytes)> {
        let args: Vec<_> = args.iter().map(Vec::as_slice).collect();
        let mut bytes = Vec::new();
        let reply = &mut Reply::new(&mut bytes, Protocol::Resp2);
        let outcome = state.read_as_user(user, db, &args, now_ms, seed, reply);
        reply.finish(0);

        (outcome == ReadOutcome::Done).then_some((state.slot_map()?.to_string(), bytes.into()))
    }

    /// Adds this shard's sampled slot weights to `weights`.
    Weigh: fn weigh(state, slot_map: String, samples: usize, weights: Weights) -> Weights {
        let mut weights = weights;
        state.weigh(&SlotMap::parse(slot_map.as_bytes()).unwrap_or_default(), samples, &mut weights);
        weights
    }

    /// The number and the payload of the last unfinished job with this name. This and the following queries
    /// need cluster version 7.
    LastJob: fn last_job(state, db: usize, queue: Vec<u8>, name: Vec<u8>) -> Option<(u64, Vec<u8>)> {
        state.last_job(db, &queue, &name).map(|(number, text)| (number, text.to_vec()))
    }

    /// The status of a job.
    JobStatus: fn job_status(state, db: usize, queue: Vec<u8>, number: u64) -> JobStatus {
        state.job_status(db, &queue, number)
    }

    /// The transactions that have a lock, each with its coordinator shard.
    Locks: fn locks(state) -> Vec<(TxnId, u64)> {
        state.stale_locks(u64::MAX)
    }

    /// A remote read that leaves out the values above a size, and lists their keys. It needs cluster
    /// version 9.
    ReadSmall: fn read_small(
        state, wanted: RemoteRead, value_bytes_max: usize, time_ms: u64
    ) -> Option<SmallValues> {
        let (snapshot, large) = state.remote_read_of_small(wanted, value_bytes_max, time_ms)?;
        Some((snapshot.into(), large))
    }

    /// The key names for a KEYS, SCAN or DBSIZE in a transaction. It needs cluster version 9.
    ListKeys: fn list_keys(state, query: ListingQuery, bytes_max: usize) -> Option<Listing> {
        state.list_keys(&query, bytes_max)
    }

    /// The applied index, and whether the shard has the result of a ONCE request. It needs cluster version 9.
    BeforeWrite: fn before_write(state, request: Option<(u64, u64)>) -> (u64, bool) {
        (state.index(), request.is_some_and(|(session, n)| state.has_once_result(session, n)))
    }

    /// What may have kept a write from its origin, from the entry `since` on. It needs cluster version 9.
    OriginLoss: fn origin_loss(
        state, db: usize, queue: Vec<u8>, key: Vec<u8>, number: Option<u64>, since: u64
    ) -> Option<WriteLoss> {
        state.origin_loss(db, &queue, &key, number, since)
    }
}

/// A snapshot with the small values of some keys, and the keys with larger ones.
type SmallValues = (Bytes, Vec<LargeValue>);

/// A query that the leader answers behind a read index, since cluster version 9.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum CurrentQuery {
    /// The remote read, the size of the largest value to include, and the keys whose versions are wanted.
    Read(RemoteRead, usize, Vec<(usize, Vec<u8>)>),
    /// The versions that the node has read, and the time of its read.
    AreUnchanged(Vec<KeyVersion>, u64),
}

impl CurrentQuery {
    fn answer(self, state: &Keyspace) -> Bytes {
        match self {
            Self::Read(wanted, value_bytes_max, keys) => {
                let values = read_small(state, wanted, value_bytes_max, state.time_ms());
                encode(&(values, state.key_versions(keys)))
            }
            Self::AreUnchanged(versions, now_ms) => {
                encode(&versions.iter().all(|seen| state.is_entirely_unchanged(seen, now_ms)))
            }
        }
    }
}

impl Replica {
    /// Waits for a read index, and then performs [`Self::read_small`]. Also returns the versions of `keys`.
    pub async fn read_current(
        &self,
        wanted: RemoteRead,
        value_bytes_max: usize,
        keys: Vec<(usize, Vec<u8>)>,
    ) -> Result<(Option<SmallValues>, Vec<KeyVersion>), CommandError> {
        self.query_current(CurrentQuery::Read(wanted, value_bytes_max, keys)).await
    }

    /// Whether keys are unlocked and unchanged behind a read index, and none expires by `now_ms`.
    pub async fn are_current(&self, versions: Vec<KeyVersion>, now_ms: u64) -> Result<bool, CommandError> {
        self.query_current(CurrentQuery::AreUnchanged(versions, now_ms)).await
    }

    /// Runs a query behind a read index: on the leader if this node is non-hosting, and otherwise here.
    async fn query_current<T: DeserializeOwned>(&self, query: CurrentQuery) -> Result<T, CommandError> {
        let message = |number| ToHost::CurrentQuery(number, query.clone());
        if self.is_non_hosting()
            && let Some(answer) =
                self.request_from_leader(self.consensus().timing.write_timeout, message).await?
        {
            return Ok(answer);
        }

        let answer = self.serve_current_query(query).await.and_then(|answer| decode(&answer).ok());
        answer.ok_or_else(|| Failure::NoQuorum.error())
    }

    /// Returns `None` without a quorum, and if this node has stopped hosting the shard.
    pub(super) async fn serve_current_query(&self, query: CurrentQuery) -> Option<Bytes> {
        if !is_injected(Bug::RemoteCheckSkipsReadIndex) {
            self.until_read_index().await?;
        }
        self.with_keyspace_on_executor(|state| (!state.is_metadata_only()).then(|| query.answer(state))).await
    }

    /// Counts reads of a cross-shard request for LRU and LFU. A non-hosting node tells the leader, and does
    /// not repeat a lost message.
    pub fn record_accesses(&self, keys: Vec<(usize, Vec<u8>)>) {
        let inner = self.shared.inner.borrow();
        let Some(non_hosting) = &inner.non_hosting else { return inner.keyspace.record_accesses(&keys) };

        if let Some(sender) = &non_hosting.sender
            && inner.keyspace.level().answers_remote_calls
        {
            _ = sender.try_send(encode(&ToHost::Accessed(keys)));
        }
    }

    /// Has the leader answer the calls of a transaction on its remote keys. It needs cluster version 9.
    pub async fn answer_calls(&self, calls: RemoteCalls) -> Result<RemoteAnswers, CommandError> {
        let message = |number| ToHost::Calls(number, calls.clone());
        if let Some(answers) =
            self.request_from_leader(self.consensus().timing.write_timeout, message).await?
        {
            return Ok(answers);
        }
        self.serve_calls(calls).await.ok_or_else(|| Failure::NoQuorum.error())
    }

    /// Returns `None` if this node has stopped hosting the shard.
    pub(super) async fn serve_calls(&self, calls: RemoteCalls) -> Option<RemoteAnswers> {
        let memory = self.memory_stamp();
        let answer = move |state: &Keyspace| {
            (!state.is_metadata_only()).then(|| state.answer_remote_calls(&calls, memory))
        };
        self.with_keyspace_on_executor(answer).await
    }
}
