//! The connections that carry entries: a leader's appends, and the batches that a gateway node forwards.
//!
//! Every write passes through these loops.

use std::fmt::Display;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::StreamExt;
use openraft::EntryPayload;
use openraft::async_runtime::MpscSender;
use openraft::raft::AppendResult;
use quorate_keyspace::batch::HEADER_LEN;
use quorate_log::{Log, ShardId};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::{Caller, RpcServer, holds};
use crate::runtime::{self, lazy_poll::LazyPoll};
use crate::transport::frame::{MessageReader, MessageWriter};
use crate::transport::{decode_append, encode_append_reply};
use crate::types::{Entry, TypeConfig};

/// The maximum number of append requests that wait for openraft.
const APPENDS_MAX: usize = 64;
/// Enough for all batches in flight. If a refusal is dropped, the gateway node only loses the certainty that
/// the batch was not applied.
const REFUSALS_MAX: usize = 64;

impl RpcServer {
    /// Checks a leader's append requests, passes them to openraft, and returns the responses in order.
    pub(super) async fn log<R, W>(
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
        // The vote of the previous request. A sender is checked once for each vote.
        let mut sender = None;
        // The last entry that this log is known to share with the leader's.
        let mut shared = None;

        let mut reader = LazyPoll::new(reader);
        let (requests, input) = runtime::mpsc::channel(APPENDS_MAX);
        let mut responses = LazyPoll::new(Box::pin(self.raft.stream_append(input)));
        loop {
            let message = tokio::select! {
                biased;
                mut response = responses.next() => {
                    // Write all available responses together.
                    let flow = loop {
                        let flow = push_response(&mut writer, response);
                        if flow.is_break() {
                            break flow;
                        }
                        match poll_now(&mut responses).await {
                            Poll::Ready(next) => response = next,
                            Poll::Pending => break ControlFlow::Continue(()),
                        }
                    };
                    writer.flush().await?;
                    match flow {
                        ControlFlow::Break(outcome) => return outcome,
                        ControlFlow::Continue(()) => continue,
                    }
                }
                // Stop reading while the replica is behind or the disk is full. TCP carries the back-pressure
                // to the leader.
                (is_open, message) = async {
                    self.disk_space.wait_for_space().await;
                    (requests.has_room().await, reader.next_message().await)
                } => {
                    if !is_open {
                        return Ok(());
                    }
                    let Some(message) = message? else { return Ok(()) };
                    message
                }
            };

            let message_bytes = message.len() as u64;
            let mut request = decode_append(message)?;
            for entry in &mut request.entries {
                if let EntryPayload::Normal(batch) = &mut entry.payload {
                    batch.compute_checksum().await;
                }
            }

            let missing = missing_entries(&self.log, self.shard, &request.entries, message_bytes);
            self.disk_space.take_for_entries(missing.count, missing.bytes).await?;

            // Raft trusts an index and a term to identify an entry. After a rollback of data directories they
            // do not, so openraft must not see a request of another history (R5).
            self.check_run(from)?;
            self.history.check_append(leader.as_ref(), &request)?;
            if sender.replace(request.vote) != Some(request.vote) {
                self.check_replicating_sender(request.vote, leader.as_ref()).await?;
            }
            self.check_streamed_truncation(&request).await?;
            self.check_missing_entries(&request, missing.count as usize, leader.as_ref());
            shared = self.limit_streamed_commit(&mut request, shared);

            // If Raft has stopped, its responses end too.
            _ = requests.send(request).await;
        }
    }

    /// Proposes the batches that a gateway node forwards. Rejections are reported back, and the gateway node
    /// retries here or at the next leader (R15).
    pub(super) async fn forward<R, W>(
        self: Arc<Self>,
        from: Caller,
        mut reader: MessageReader<R>,
        mut writer: MessageWriter<W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send,
        W: AsyncWrite + Unpin + Send,
    {
        let (refused, mut refusals) = mpsc::channel::<Bytes>(REFUSALS_MAX);
        loop {
            tokio::select! {
                biased;
                header = refusals.recv() => {
                    writer.push(&[&header.expect("this function holds a sender")]);
                    writer.flush().await?;
                }
                message = reader.next_message() => {
                    let Some(batch) = message? else { return Ok(()) };
                    self.check_run(from)?;
                    // The gateway node replies from its own apply, so it needs the commit index at once.
                    self.peers.note_waiting(from.id);

                    // The header identifies the batch to the gateway node.
                    let refused = refused.clone();
                    let header = Bytes::copy_from_slice(&batch.bytes[..batch.bytes.len().min(HEADER_LEN)]);
                    let on_refused = move || {
                        let _ = refused.try_send(header);
                    };
                    self.proposer.forward(batch, on_refused).await;
                }
            }
        }
    }
}

/// Buffers an item of openraft's response stream. Breaks with the outcome of the connection if the stream has
/// ended, after which it must not be polled again.
fn push_response<W: AsyncWrite + Unpin>(
    writer: &mut MessageWriter<W>,
    item: Option<Result<AppendResult<TypeConfig>, impl Display>>,
) -> ControlFlow<io::Result<()>> {
    match item {
        Some(Ok(response)) => {
            writer.push(&[&encode_append_reply(&response)]);
            // openraft ends the stream after it has refused a request.
            if response.is_err() { ControlFlow::Break(Ok(())) } else { ControlFlow::Continue(()) }
        }
        Some(Err(fatal)) => ControlFlow::Break(Err(io::Error::other(fatal.to_string()))),
        None => ControlFlow::Break(Ok(())),
    }
}

/// The entries at the end of a request that the log lacks.
struct MissingEntries {
    count: u64,
    bytes: u64,
}

/// Measures what a request adds to the log. A new leader also sends entries that a follower has.
fn missing_entries(log: &Log, shard: ShardId, entries: &[Entry], message_bytes: u64) -> MissingEntries {
    let mut missing = MissingEntries { count: entries.len() as u64, bytes: message_bytes };
    for entry in entries.iter().take_while(|entry| holds(log, shard, entry.log_id)) {
        missing.count -= 1;
        if let EntryPayload::Normal(batch) = &entry.payload {
            missing.bytes = missing.bytes.saturating_sub(batch.bytes.len() as u64);
        }
    }
    missing
}

/// Polls for the next item once, without waiting.
async fn poll_now<S: futures_util::Stream + Unpin>(stream: &mut S) -> Poll<Option<S::Item>> {
    futures_util::future::poll_fn(|cx| Poll::Ready(stream.poll_next_unpin(cx))).await
}
