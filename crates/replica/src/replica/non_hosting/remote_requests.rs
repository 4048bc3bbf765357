//! Slow requests that the leader serves for a non-hosting node: snapshots and log entries for a backup, and
//! the full digest.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Instant, clock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::messages::ToHost;
use crate::codec::encode;
use crate::replica::Replica;
use crate::replica::backup::{PinnedSnapshot, Source};
use crate::replica::full_digest::FullDigest;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout of a request that does not scan all data. The next constant is for those that do.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
const LEADER_CHANGED: &str = "another node has taken over one of the shards meanwhile: try again";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum RemoteRequest {
    BeginSnapshot,
    /// Pin the snapshot that was started, once it is written.
    Pin,
    /// Read the snapshot with this index, from this offset.
    Read(u64, u64),
    /// Read the log after the entry with this index and term.
    Log(u64, u64),
    FullDigest,
}

/// The state of the remote requests of one subscription.
#[derive(Default)]
pub(super) struct RemoteRequests {
    /// The snapshot count before the requested snapshot.
    before: Cell<Option<u64>>,
    pins: RefCell<BTreeMap<u64, (Rc<PinnedSnapshot>, Instant)>>,
}

impl RemoteRequests {
    /// Unpins the snapshots that are not in `wanted`, except those too recent for the node to know.
    pub(super) fn keep_only(&self, wanted: &[u64]) {
        self.pins
            .borrow_mut()
            .retain(|index, (_, since)| wanted.contains(index) || since.elapsed() < REQUEST_TIMEOUT);
    }

    pub(super) async fn run(&self, shard: &Replica, request: RemoteRequest) -> Bytes {
        fn encode_outcome(outcome: io::Result<impl Serialize>) -> Bytes {
            encode(&outcome.map_err(|error| error.to_string()))
        }
        match request {
            RemoteRequest::BeginSnapshot => encode_outcome(self.begin(shard).await),
            RemoteRequest::Pin => encode_outcome(self.pin(shard).await),
            RemoteRequest::Read(index, offset) => {
                let pinned =
                    self.pins.borrow().get(&index).cloned().ok_or_else(|| io::Error::other(LEADER_CHANGED));
                encode_outcome(async { pinned?.0.read(offset).await }.await)
            }
            RemoteRequest::Log(index, term) => {
                encode_outcome(shard.log_after(index, term).await.map(|entries| entries.map(Bytes::from)))
            }
            RemoteRequest::FullDigest => encode_outcome(Ok(shard.full_digest().await)),
        }
    }

    async fn begin(&self, shard: &Replica) -> io::Result<()> {
        let (before, end) = (shard.stats().snapshots, Instant::now() + REQUEST_TIMEOUT);
        while !shard.is_snapshotting() && shard.stats().snapshots == before {
            if !shard.snapshot() || Instant::now() > end {
                return Err(io::Error::other(
                    "the leader of a shard cannot write a snapshot: see its log and its disk",
                ));
            }
            clock::sleep(POLL_INTERVAL).await;
        }
        self.before.set(Some(before));
        Ok(())
    }

    async fn pin(&self, shard: &Replica) -> io::Result<Option<((u64, u64), u64)>> {
        if shard.stats().snapshots == self.before.get().ok_or_else(|| io::Error::other(LEADER_CHANGED))? {
            return Ok(None);
        }
        let pinned = Rc::new(shard.backup().await?);
        self.pins.borrow_mut().insert(pinned.index(), (pinned.clone(), Instant::now()));
        Ok(Some((pinned.last, pinned.bytes)))
    }
}

impl Replica {
    async fn send_remote_request<T: DeserializeOwned>(
        &self,
        request: RemoteRequest,
        limit: Duration,
    ) -> io::Result<T> {
        match self
            .request_from_leader::<Result<T, String>>(limit, |number| ToHost::RemoteRequest(number, request))
            .await
        {
            Ok(Some(outcome)) => outcome.map_err(io::Error::other),
            Ok(None) => Err(io::Error::other(LEADER_CHANGED)),
            Err(_) => Err(io::Error::other(format!(
                "no leader of shard {} answers",
                self.consensus().shard().number()
            ))),
        }
    }

    /// On a non-hosting node: makes the leader start a snapshot.
    pub async fn begin_remote_snapshot(&self) -> io::Result<()> {
        self.send_remote_request(RemoteRequest::BeginSnapshot, REQUEST_TIMEOUT).await
    }

    /// On a non-hosting node: waits until the leader has written that snapshot, and pins it for a backup.
    pub async fn remote_backup(&self) -> io::Result<PinnedSnapshot> {
        loop {
            if let Some((last, bytes)) = self
                .send_remote_request::<Option<((u64, u64), u64)>>(RemoteRequest::Pin, REQUEST_TIMEOUT)
                .await?
            {
                let pin = Rc::new(last.0);
                self.shared
                    .inner
                    .borrow_mut()
                    .non_hosting
                    .iter_mut()
                    .for_each(|non_hosting| non_hosting.pins.push(Rc::downgrade(&pin)));
                return Ok(PinnedSnapshot { last, bytes, source: Source::Remote(self.clone(), pin) });
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn read_remote_snapshot(&self, index: u64, offset: u64) -> io::Result<Bytes> {
        self.send_remote_request(RemoteRequest::Read(index, offset), REQUEST_TIMEOUT).await
    }

    pub(crate) async fn remote_log_after(&self, index: u64, term: u64) -> io::Result<Option<Vec<u8>>> {
        Ok(self
            .send_remote_request::<Option<Bytes>>(RemoteRequest::Log(index, term), REQUEST_TIMEOUT)
            .await?
            .map(Vec::from))
    }

    pub(crate) async fn remote_full_digest(&self) -> Option<FullDigest> {
        self.send_remote_request(RemoteRequest::FullDigest, SCAN_TIMEOUT).await.ok()?
    }
}
