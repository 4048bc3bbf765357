//! The leader's side of a snapshot transfer.

use std::io;

use bytes::Bytes;
use quorate_keyspace::level::behaviour;

use crate::codec::{decode, encode, v5};
use crate::raft::history::History;
use crate::snapshot::{SnapshotFile, SnapshotStore, Verifier, metadata_only};
use crate::transport::messages::SnapshotHeader;
use crate::transport::{Class, Connection, Peers};
use crate::types::{NodeId, SnapshotMeta, Vote};

/// The contents of a snapshot transfer.
pub(crate) enum SnapshotContents {
    File(SnapshotFile),
    MetadataOnly,
}

/// Sends a snapshot as the leader with `vote`. Returns the receiver's vote, which differs if that has refused
/// the snapshot.
pub(crate) async fn send_snapshot(
    peers: &Peers,
    history: &History,
    store: &SnapshotStore,
    to: NodeId,
    vote: Vote,
    meta: SnapshotMeta,
    contents: SnapshotContents,
) -> io::Result<Vote> {
    if matches!(contents, SnapshotContents::File(_)) && peers.identity().is_witness() {
        return Err(io::Error::other("a witness has no data to send"));
    }

    let connection = history.dial_as_leader(peers, to, Class::Snapshot).await?;
    let _sending = store.send();
    let _pin = match &contents {
        SnapshotContents::File(file) => Some(store.pin(file)),
        SnapshotContents::MetadataOnly => None,
    };

    // A peer that loses power leaves the connection open, and the snapshot timeout is long. So abort when the
    // peer restarts.
    let restarted = peers.identity().superseded(to, connection.run);
    tokio::select! {
        sent = transfer_snapshot(peers, store, to, connection, vote, meta, contents) => sent,
        () = restarted => Err(io::Error::new(io::ErrorKind::ConnectionReset, "the peer was restarted")),
    }
}

async fn transfer_snapshot(
    peers: &Peers,
    store: &SnapshotStore,
    to: NodeId,
    mut connection: Connection,
    vote: Vote,
    meta: SnapshotMeta,
    contents: SnapshotContents,
) -> io::Result<Vote> {
    let identity = peers.identity();
    let last_index = meta.last_log_id.map(|last| last.index);
    let mut reader = ChunkReader::new(peers, store, &contents, &meta);
    let bytes = reader.total_bytes();
    let shard = identity.shard_prefix().map(|prefix| prefix.shard);
    tracing::info!(peer = to, bytes, shard, "sending a snapshot");

    // A byte after the header offers to resume an interrupted transfer.
    let can_resume = behaviour(identity.max_level_of(to).min(identity.max_level())).scales_out;
    let trailer: &[u8] = if can_resume { &[1] } else { &[] };
    connection.writer.push(&[&encode(&SnapshotHeader { vote, meta, bytes }), trailer]);

    if can_resume {
        connection.writer.flush().await?;
        let (received_bytes, checksum): (u64, u32) =
            decode(&connection.reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?)?;
        reader.skip_if_equal(received_bytes, checksum).await?;
        if reader.offset > 0 {
            tracing::info!(peer = to, offset = reader.offset, shard, "resuming a snapshot transfer");
        }
        connection.writer.push(&[&encode(&reader.offset)]);
        connection.writer.flush().await?;
    }

    while reader.offset < bytes {
        let chunk = reader.next_chunk()?;
        connection.writer.push(&[&chunk]);
        connection.writer.flush().await?;
        tokio::task::yield_now().await;
    }

    let response = connection.reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    let their_vote = v5::decode::<Result<Vote, String>>(&response)?.map_err(io::Error::other)?;
    // An installed snapshot acknowledges its entries, so the follower must not return with less.
    if their_vote == vote
        && let Some(last_index) = last_index
    {
        let term = vote.leader_id().term;
        identity.record_acknowledged(term, to, connection.run, last_index).map_err(io::Error::other)?;
    }
    Ok(their_vote)
}

/// Reads a snapshot in order, and verifies each chunk, so that damage does not spread to another node.
struct ChunkReader<'a> {
    peers: &'a Peers,
    store: &'a SnapshotStore,
    contents: &'a SnapshotContents,
    /// The only chunk of a snapshot without data.
    metadata_only: Bytes,
    /// The start of the next chunk.
    offset: u64,
    verifier: Verifier,
}

impl<'a> ChunkReader<'a> {
    fn new(
        peers: &'a Peers,
        store: &'a SnapshotStore,
        contents: &'a SnapshotContents,
        meta: &SnapshotMeta,
    ) -> Self {
        let metadata_only = metadata_only(meta);
        Self { peers, store, contents, metadata_only, offset: 0, verifier: Verifier::default() }
    }

    fn total_bytes(&self) -> u64 {
        match self.contents {
            SnapshotContents::File(file) => file.bytes,
            SnapshotContents::MetadataOnly => self.metadata_only.len() as u64,
        }
    }

    /// Skips the first `bytes` bytes if they have this checksum. Otherwise the receiver has the start of
    /// another file, and the transfer starts from the beginning.
    async fn skip_if_equal(&mut self, bytes: u64, checksum: u32) -> io::Result<()> {
        debug_assert_eq!(self.offset, 0, "the checksum covers the file from its start");

        let mut own_checksum = 0;
        while self.offset < bytes.min(self.total_bytes()) {
            let chunk = self.next_chunk()?;
            own_checksum = crc32c::crc32c_append(own_checksum, &chunk);
            tokio::task::yield_now().await;
        }

        if self.offset != bytes || own_checksum != checksum {
            self.offset = 0;
            self.verifier = Verifier::default();
        }
        Ok(())
    }

    fn next_chunk(&mut self) -> io::Result<Bytes> {
        let chunk = match self.contents {
            SnapshotContents::File(file) => self.read_file(file)?,
            SnapshotContents::MetadataOnly => self.metadata_only.clone(),
        };
        if chunk.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        self.verifier.check(&chunk).inspect_err(|_| self.peers.identity().integrity().suspect())?;
        self.offset += chunk.len() as u64;
        Ok(chunk)
    }

    /// Reads at the offset. A failure suggests damage only if the node still expects to have this file.
    fn read_file(&self, file: &SnapshotFile) -> io::Result<Bytes> {
        let read = self.store.read_raw(file, self.offset);
        let has_failed = !read.as_ref().is_ok_and(|chunk| !chunk.is_empty());
        if has_failed && self.store.expected_file().is_some_and(|(newest, _)| newest.path == file.path) {
            self.peers.identity().integrity().suspect();
        }
        read
    }
}
