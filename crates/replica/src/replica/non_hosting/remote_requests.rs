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
/// The timeout of a request that does not scan all data.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a request that scans all data.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
const LEADER_CHANGED: &str = "another node has taken over one of the shards meanwhile: try again";
const CANNOT_WRITE: &str = "the leader of a shard cannot write a snapshot: see its log and its disk";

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
    /// The snapshots that the node is downloading, by index.
    pins: RefCell<BTreeMap<u64, RemotePin>>,
}

struct RemotePin {
    snapshot: Rc<PinnedSnapshot>,
    since: Instant,
}

/// The index and term of a pinned snapshot's last entry, and its size.
type PinResponse = ((u64, u64), u64);

impl RemoteRequests {
    /// Unpins the snapshots that are not in `wanted`, except those too recent for the node to know.
    pub(super) fn keep_only(&self, wanted: &[u64]) {
        let mut pins = self.pins.borrow_mut();
        pins.retain(|index, pin| wanted.contains(index) || pin.since.elapsed() < REQUEST_TIMEOUT);
    }

    /// Serves a request on the leader, and returns the encoded result.
    pub(super) async fn run(&self, shard: &Replica, request: RemoteRequest) -> Bytes {
        fn encode_outcome(outcome: io::Result<impl Serialize>) -> Bytes {
            encode(&outcome.map_err(|error| error.to_string()))
        }

        match request {
            RemoteRequest::BeginSnapshot => encode_outcome(self.begin(shard).await),
            RemoteRequest::Pin => encode_outcome(self.pin(shard).await),
            RemoteRequest::Read(index, offset) => encode_outcome(self.read(index, offset).await),
            RemoteRequest::Log(index, term) => {
                encode_outcome(shard.log_after(index, term).await.map(|entries| entries.map(Bytes::from)))
            }
            RemoteRequest::FullDigest => encode_outcome(Ok(shard.full_digest().await)),
        }
    }

    /// Reads the next bytes of a pinned snapshot. The pins of an earlier subscription are unknown here.
    async fn read(&self, index: u64, offset: u64) -> io::Result<Bytes> {
        let pinned = self.pins.borrow().get(&index).map(|pin| pin.snapshot.clone());
        pinned.ok_or_else(|| io::Error::other(LEADER_CHANGED))?.read(offset).await
    }

    /// Requests a snapshot until one has started.
    async fn begin(&self, shard: &Replica) -> io::Result<()> {
        let before = shard.stats().snapshots;
        let end = Instant::now() + REQUEST_TIMEOUT;
        while !shard.is_snapshotting() && shard.stats().snapshots == before {
            if !shard.snapshot() || Instant::now() > end {
                return Err(io::Error::other(CANNOT_WRITE));
            }
            clock::sleep(POLL_INTERVAL).await;
        }

        self.before.set(Some(before));
        Ok(())
    }

    /// Pins the snapshot of [`Self::begin`]. Returns `None` while it is not written.
    async fn pin(&self, shard: &Replica) -> io::Result<Option<PinResponse>> {
        let before = self.before.get().ok_or_else(|| io::Error::other(LEADER_CHANGED))?;
        if shard.stats().snapshots == before {
            if shard.snapshots_in_progress() == 0 {
                return Err(io::Error::other(CANNOT_WRITE));
            }
            return Ok(None);
        }

        let pinned = Rc::new(shard.backup().await?);
        self.pins
            .borrow_mut()
            .insert(pinned.index(), RemotePin { snapshot: pinned.clone(), since: Instant::now() });
        Ok(Some((pinned.last, pinned.bytes)))
    }
}

impl Replica {
    async fn send_remote_request<T: DeserializeOwned>(
        &self,
        request: RemoteRequest,
        limit: Duration,
    ) -> io::Result<T> {
        let message = |number| ToHost::RemoteRequest(number, request);
        match self.request_from_leader::<Result<T, String>>(limit, message).await {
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
        let (last, bytes) = loop {
            let pinned: Option<PinResponse> =
                self.send_remote_request(RemoteRequest::Pin, REQUEST_TIMEOUT).await?;
            if let Some(pinned) = pinned {
                break pinned;
            }
            clock::sleep(POLL_INTERVAL).await;
        };

        // The keepalives name the snapshot, and so keep it pinned on the leader, as long as `pin` lives.
        let (index, _term) = last;
        let pin = Rc::new(index);
        if let Some(non_hosting) = &mut self.shared.inner.borrow_mut().non_hosting {
            non_hosting.pins.push(Rc::downgrade(&pin));
        }
        Ok(PinnedSnapshot { last, bytes, source: Source::Remote(self.clone(), pin) })
    }

    pub(crate) async fn read_remote_snapshot(&self, index: u64, offset: u64) -> io::Result<Bytes> {
        self.send_remote_request(RemoteRequest::Read(index, offset), REQUEST_TIMEOUT).await
    }

    pub(crate) async fn remote_log_after(&self, index: u64, term: u64) -> io::Result<Option<Vec<u8>>> {
        let request = RemoteRequest::Log(index, term);
        let entries: Option<Bytes> = self.send_remote_request(request, REQUEST_TIMEOUT).await?;
        Ok(entries.map(Vec::from))
    }

    pub(crate) async fn remote_full_digest(&self) -> Option<FullDigest> {
        self.send_remote_request(RemoteRequest::FullDigest, SCAN_TIMEOUT).await.ok()?
    }
}
