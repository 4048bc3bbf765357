//! Receives a snapshot from a leader, and installs it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Caller, RpcServer};
use crate::codec::{decode, decode_first, encode, v5};
use crate::snapshot::Snapshot;
use crate::transport::frame::{MessageReader, MessageWriter};
use crate::transport::history::HistoryReport;
use crate::transport::messages::SnapshotHeader;
use crate::types::{LogId, Vote};

/// The pause after a failed write. The leader sends the snapshot again as soon as the connection closes.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

impl RpcServer {
    /// Serves one snapshot transfer. The response is this node's vote after the installation.
    pub(super) async fn snapshot<R, W>(
        self: Arc<Self>,
        from: Caller,
        mut reader: MessageReader<R>,
        mut writer: MessageWriter<W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send,
        W: AsyncWrite + Unpin + Send,
    {
        let leader = self.read_history(from, &mut reader).await?;
        let Some(message) = reader.next().await? else { return Ok(()) };
        // Since cluster version 7, a byte after the header says that the sender can resume a transfer.
        let (header, trailer) = decode_first::<SnapshotHeader>(&message)?;
        let can_resume = !trailer.is_empty();

        // The snapshot must not erase committed entries that the leader's report cannot confirm (R5).
        self.disk_space.wait_for_space().await;
        if let Some((leader, last)) = leader.as_ref().zip(header.meta.last_log_id)
            && !self.host_state.status(&self.raft).is_metadata_only
        {
            self.history.keep_uncompared(&self.proposer, leader, header.vote, last).await?;
        }

        // The sender compares what this node has received with its file, and chooses the offset.
        let transfer = self.snapshots.begin_transfer(&header.meta, header.bytes);
        let mut start = 0;
        if can_resume {
            writer.push(&[&encode(&transfer.received())]);
            writer.flush().await?;
            start = decode(&reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?)?;
        }
        transfer.continue_at(start)?;

        while let (received_bytes, _checksum) = transfer.received()
            && received_bytes < header.bytes
        {
            let chunk = reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
            if let Err(error) = transfer.write(chunk).await {
                tracing::warn!("a snapshot cannot be received: {error}");
                drop(transfer);
                quorate_env::sleep(FAILURE_PAUSE).await;
                return Err(error);
            }
        }
        let snapshot = Snapshot { meta: header.meta, snapshot: transfer.finish().await? };

        let response = self.install_snapshot(from, leader.as_ref(), header.vote, snapshot).await?;
        writer.push(&[&v5::encode(&response)]);
        writer.flush().await
    }

    /// Checks a received snapshot of the leader with `vote`, and passes it to openraft. Returns the response
    /// for that leader.
    ///
    /// # Errors
    /// If the leader has another history or timeline, or is the second leader of its term.
    async fn install_snapshot(
        &self,
        from: Caller,
        leader: Option<&HistoryReport>,
        vote: Vote,
        snapshot: Snapshot,
    ) -> io::Result<Result<Vote, String>> {
        // This node may have left the sender's timeline during the transfer, or during the check.
        self.identity.timeline_guard(from.cluster).check()?;
        if let Some(last) = snapshot.meta.last_log_id {
            self.history.check_snapshot(leader.cloned(), vote, last).await?;
            self.identity.timeline_guard(from.cluster).check()?;
        }
        self.check_replicating_sender(vote, leader).await?;
        self.check_missing_snapshot(&snapshot.meta);

        self.commit_membership(vote, snapshot.meta.last_log_id).await;
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        Ok(installed.map(|response| response.vote).map_err(|error| error.to_string()))
    }

    /// Commits the membership before a snapshot is installed.
    ///
    /// If a snapshot conflicts with the log, openraft truncates the log to the commit index and asserts that
    /// this index covers the second-to-last membership. After a restart it may not, because the commit index
    /// is not persisted.
    async fn commit_membership(&self, vote: Vote, snapshot: Option<LogId>) {
        let now = self.raft.metrics().borrow_watched().clone();
        let membership = *now.committed_membership_config.log_id();
        let is_commit_behind = now.local_committed < membership;
        let is_in_snapshot = membership <= snapshot;
        let may_conflict = now.last_log_index >= snapshot.map(|id| id.index);

        if is_commit_behind && is_in_snapshot && may_conflict {
            let request = AppendEntriesRequest {
                vote,
                prev_log_id: membership,
                entries: Vec::new(),
                leader_commit: membership,
            };
            // Any failure here also fails the snapshot installation.
            let _ = self.raft.append_entries(request).await;
        }
    }
}
