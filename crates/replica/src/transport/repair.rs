//! Repair requests: a starting node asks a peer for a good copy of what it has found damaged.
//!
//! Each request has its own connection. The response is an optional length, followed by that many bytes in
//! several messages. Any caller with the cluster's secret is served, because neither side may have started
//! Raft.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_env::{Env, Stream, timeout};
use quorate_log::{Patch, Remedy};
use serde::{Deserialize, Serialize};

use super::frame::{FRAME_BYTES_MAX, read_small};
use super::handshake::{self, AuthenticatedCaller};
use super::history::exchanges_reports;
use super::identify::send;
use super::{Class, Denied, Dialer, HANDSHAKE_BYTES_MAX};
use crate::codec::{decode, encode};
use crate::identity::Identity;
use crate::identity::credentials::HelloExtension;
use crate::snapshot::SnapshotFile;

/// The cluster version that added repair requests.
const SINCE_LEVEL: u16 = 7;
/// Timeout of connecting, and of the handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of each later message. The peer may have to search its log first.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// What a damaged node asks for.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum RepairRequest {
    /// The payload of a log entry.
    Entry { shard: u32, index: u64, term: u64 },
    /// A snapshot file that covers at least this index. For a witness it is metadata-only.
    Snapshot { shard: u32, index: u64, is_for_witness: bool },
    /// One byte for each shard: 1 if the responding node has every committed entry, whatever the caller's log
    /// contains.
    MayDiscard,
    /// The summary of the committed entries. Only for binaries that support cluster version 9.
    History { shard: u32 },
    /// Committed entries after this one, in the format of the log archive, for a backup. From cluster version
    /// 9 on.
    LogAfter { shard: u32, index: u64, term: u64 },
}

/// The contents of a response.
pub(crate) enum GoodCopy {
    Bytes(Bytes),
    File(SnapshotFile),
}

/// A response that is being received.
pub(crate) struct Download {
    stream: Stream,
    left: u64,
}

impl Download {
    /// The next bytes, or `None` at the end.
    pub(crate) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if self.left == 0 {
            return Ok(None);
        }
        let bytes = receive(&mut self.stream, FRAME_BYTES_MAX).await?;
        self.left = self.left.checked_sub(bytes.len() as u64).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Some(bytes.into()))
    }

    /// All remaining bytes.
    pub(crate) async fn into_bytes(mut self) -> io::Result<Bytes> {
        let mut all = Vec::new();
        while let Some(bytes) = self.next().await? {
            all.extend_from_slice(&bytes);
        }
        Ok(all.into())
    }
}

async fn receive(stream: &mut Stream, limit: usize) -> io::Result<Vec<u8>> {
    timeout(MESSAGE_TIMEOUT, read_small(stream, limit)).await.map_err(|_| io::ErrorKind::TimedOut)?
}

impl Dialer {
    /// The patch for a damaged record. For an entry, all of `addrs` are asked once.
    pub(crate) async fn find_patch(&self, addrs: &[String], remedy: Remedy) -> Option<Patch> {
        let damaged = match remedy {
            Remedy::Correct(patch) => return Some(patch),
            Remedy::Fetch(damaged) => damaged,
        };
        let request =
            RepairRequest::Entry { shard: damaged.shard.0, index: damaged.entry.0, term: damaged.entry.1 };
        let mut responses =
            FuturesUnordered::from_iter(addrs.iter().map(|addr| self.request_repair(addr, request)));
        while let Some(response) = responses.next().await {
            let Ok(Some(mut download)) = response else { continue };
            let mut payload = Vec::new();
            while let Ok(Some(bytes)) = download.next().await {
                payload.extend_from_slice(&bytes);
            }
            if let Some(patch) = damaged.patch(payload.into()) {
                return Some(patch);
            }
        }
        None
    }

    /// Sends a request to the node at `addr`. Returns `None` if that node does not have what is asked for.
    pub(crate) async fn request_repair(
        &self,
        addr: &str,
        request: RepairRequest,
    ) -> io::Result<Option<Download>> {
        let mut hello = self.hello(0, Class::Control);
        hello.cluster = self.identity.repair_cluster();
        let flags = HelloExtension::IDENTIFY | HelloExtension::REPAIR;
        hello.extension = Some(HelloExtension { flags, ..self.identity.hello_extension() });
        let connect = async {
            let mut stream = self.env.net.connect_node(addr, hello.class.liveness()).await?;
            let (secrets, credentials) = (self.keyring.bound_to(&stream), || self.identity.credentials());
            let peer = handshake::call(&mut stream, &secrets, &hello, credentials).await?;
            io::Result::Ok((peer.map_err(|refusal| Denied::proven(refusal.why))?, stream))
        };
        let (peer, mut stream) =
            timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| io::ErrorKind::TimedOut)??;
        let is_known = |level| match request {
            RepairRequest::History { .. } => exchanges_reports(&self.identity, level),
            _ => level >= SINCE_LEVEL,
        };
        if !peer.extension.is_some_and(|extension| is_known(extension.newest)) {
            return Ok(None);
        }
        send(&mut stream, &encode(&request)).await?;
        let length: Option<u64> = decode(&receive(&mut stream, HANDSHAKE_BYTES_MAX).await?)?;
        Ok(length.map(|left| Download { stream, left }))
    }
}

/// Completes the handshake with a caller that wants a repair, and reads its request.
pub(crate) async fn read_request(
    caller: &AuthenticatedCaller,
    stream: &mut Stream,
    identity: &Identity,
) -> io::Result<RepairRequest> {
    caller.respond(stream, Ok(identity.credentials())).await?;
    let request = decode(&receive(stream, HANDSHAKE_BYTES_MAX).await?)?;
    // The caller verifies an entry against its own checksum, so it may be on another timeline (R198).
    if matches!(request, RepairRequest::Entry { .. }) || caller.hello.cluster == identity.repair_cluster() {
        return Ok(request);
    }
    Err(io::Error::new(io::ErrorKind::PermissionDenied, "the caller belongs to another cluster or timeline"))
}

/// Sends the response to a request.
pub(crate) async fn respond(env: &Env, stream: &mut Stream, copy: Option<GoodCopy>) -> io::Result<()> {
    let length = copy.as_ref().map(|copy| match copy {
        GoodCopy::Bytes(bytes) => bytes.len() as u64,
        GoodCopy::File(file) => file.bytes,
    });
    send(stream, &encode(&length)).await?;
    let (Some(copy), Some(length)) = (copy, length) else { return Ok(()) };
    for offset in (0..length).step_by(FRAME_BYTES_MAX) {
        let chunk = match &copy {
            GoodCopy::Bytes(bytes) => {
                bytes.slice(offset as usize..bytes.len().min(offset as usize + FRAME_BYTES_MAX))
            }
            GoodCopy::File(file) => env.disk.read(&file.path, offset, FRAME_BYTES_MAX)?,
        };
        timeout(MESSAGE_TIMEOUT, send(stream, &chunk)).await.map_err(|_| io::ErrorKind::TimedOut)??;
        tokio::task::yield_now().await;
    }
    Ok(())
}
