//! Sends Pub/Sub messages to the other nodes, in order and at most once (R18). Publishing never waits for
//! another node: messages that a peer does not read in time are dropped and counted.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{BufMut, Bytes, BytesMut};
use quorate_inject::{Bug, is_injected};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::AbortHandle;

use super::client::Peers;
use super::peer_run::PeerRun;
use super::{Class, Connection};
use crate::types::NodeId;

/// The limit on bytes queued for one peer. An empty queue accepts one message of any size.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// The overhead charged per message, in addition to its bytes.
pub(crate) const MESSAGE_OVERHEAD: usize = 64;
/// The delay before reconnecting to an unreachable peer. If the peer is still unreachable, the queued
/// messages are dropped.
const RECONNECT_DELAY: std::time::Duration = std::time::Duration::from_millis(20);

/// A Pub/Sub message that a client has published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publication {
    /// For each shard, an index at or after the publisher's last write. A node delivers the message only
    /// after it has applied these (R41).
    pub after: Vec<u64>,
    /// Whether the channel is a shard channel (SPUBLISH).
    pub sharded: bool,
    /// The channel name.
    pub channel: Bytes,
    /// The payload.
    pub message: Bytes,
}

const HEAD_LEN: usize = 8 + 1 + 4;
/// A flag in the ninth byte. The value 2 there marks a subscriber count (`subscribers.rs`) instead of a
/// message.
const SHARDED: u8 = 1;
/// A flag in the ninth byte: the indexes of the other shards precede the channel name.
const HAS_OTHERS: u8 = 4;

impl Publication {
    fn encode(&self) -> Bytes {
        let (first, others) =
            self.after.split_first().map_or((0, &[][..]), |(first, others)| (*first, others));
        let (sharded, has_others) =
            (u8::from(self.sharded) * SHARDED, u8::from(!others.is_empty()) * HAS_OTHERS);
        let marks = if others.is_empty() { 0 } else { 1 + others.len() * 8 };
        let mut bytes = BytesMut::with_capacity(HEAD_LEN + marks + self.channel.len() + self.message.len());
        bytes.put_u64_le(first);
        bytes.put_u8(sharded | has_others);
        bytes.put_u32_le(u32::try_from(self.channel.len()).expect("arguments have at most 512 MB"));
        if !others.is_empty() {
            bytes.put_u8(u8::try_from(others.len()).expect("few shards"));
            others.iter().for_each(|index| bytes.put_u64_le(*index));
        }
        bytes.put_slice(&self.channel);
        bytes.put_slice(&self.message);
        bytes.freeze()
    }

    /// Decodes a message. Fails if the bytes are malformed.
    pub(crate) fn decode(bytes: &Bytes) -> io::Result<Self> {
        let invalid = || io::Error::from(io::ErrorKind::InvalidData);
        let head = bytes.first_chunk::<HEAD_LEN>().ok_or_else(invalid)?;
        let after = u64::from_le_bytes(*head.first_chunk().expect("eight bytes"));
        let channel_len = u32::from_le_bytes(*head.last_chunk().expect("four bytes")) as usize;
        let (mut body, mut after) = (bytes.slice(HEAD_LEN..), vec![after]);
        if head[8] & HAS_OTHERS != 0 {
            let len = 1 + usize::from(*body.first().ok_or_else(invalid)?) * 8;
            let (marks, []) = body.get(1..len).ok_or_else(invalid)?.as_chunks() else {
                return Err(invalid());
            };
            after.extend(marks.iter().map(|mark| u64::from_le_bytes(*mark)));
            body = body.slice(len..);
        }
        if head[8] & !(SHARDED | HAS_OTHERS) != 0 || channel_len > body.len() {
            return Err(invalid());
        }
        let (channel, message) = (body.slice(..channel_len), body.slice(channel_len..));
        Ok(Self { after, sharded: head[8] & SHARDED != 0, channel, message })
    }
}

/// Sends messages to the other members. Each connection is opened by its first message.
#[derive(Clone)]
pub(crate) struct Publisher {
    peers: Peers,
    lanes: Arc<Mutex<BTreeMap<NodeId, PeerQueue>>>,
    dropped: Arc<AtomicU64>,
}

impl Publisher {
    pub(crate) fn new(peers: Peers) -> Self {
        Self { peers, lanes: Arc::default(), dropped: Arc::default() }
    }

    /// Sends a message to all other members.
    pub(crate) fn publish(&self, publication: &Publication) {
        let (me, bytes) = (self.peers.identity().node_id(), publication.encode());
        let mut lanes = self.lanes.lock().expect("not poisoned");
        let others: Vec<NodeId> = self.peers.ids().into_iter().filter(|id| *id != me).collect();
        lanes.retain(|id, _| others.contains(id));
        for id in others {
            let lane = lanes.entry(id).or_insert_with(|| PeerQueue::start(self.clone(), id));
            if !lane.send(bytes.clone()) {
                self.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// The number of dropped messages, counted once per member. Messages lost with a broken connection are
    /// not included.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

/// The queue and the sending task for one member.
struct PeerQueue {
    tx: mpsc::UnboundedSender<Bytes>,
    waiting: Arc<AtomicUsize>,
    task: AbortHandle,
}

impl PeerQueue {
    fn start(publisher: Publisher, to: NodeId) -> Self {
        let (tx, rx) = mpsc::unbounded_channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let queue = Queue { rx, waiting: waiting.clone(), dropped: publisher.dropped.clone(), last: None };
        let task = tokio::spawn(run(publisher.peers, to, queue)).abort_handle();
        Self { tx, waiting, task }
    }

    /// Queues a message. Returns false if the queue is full.
    fn send(&self, bytes: Bytes) -> bool {
        let size = bytes.len() + MESSAGE_OVERHEAD;
        let before = self.waiting.load(Ordering::Relaxed);
        if before > 0 && before + size > QUEUE_BYTES_MAX {
            return false;
        }
        self.waiting.fetch_add(size, Ordering::Relaxed);
        self.tx.send(bytes).is_ok()
    }
}

impl Drop for PeerQueue {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The receiving end of a member's queue.
struct Queue {
    rx: mpsc::UnboundedReceiver<Bytes>,
    waiting: Arc<AtomicUsize>,
    dropped: Arc<AtomicU64>,
    /// The last message written. Only for an injected bug.
    last: Option<Bytes>,
}

impl Queue {
    /// Releases the capacity of messages that were written or dropped.
    fn done(&self, bytes: usize) {
        self.waiting.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// An injected bug: resends a message that may have been lost with the previous connection.
    fn take_again(&mut self) -> Option<Bytes> {
        let again = self.last.take()?;
        self.waiting.fetch_add(again.len() + MESSAGE_OVERHEAD, Ordering::Relaxed);
        Some(again)
    }

    fn drop_all(&mut self, first: &Bytes) {
        let mut next = Some(first.clone());
        while let Some(bytes) = next {
            self.done(bytes.len() + MESSAGE_OVERHEAD);
            self.dropped.fetch_add(1, Ordering::Relaxed);
            next = self.rx.try_recv().ok();
        }
    }
}

async fn run(peers: Peers, to: NodeId, mut queue: Queue) {
    while let Some(first) = queue.rx.recv().await {
        match peers.dial(to, Class::Messages).await {
            Ok(connection) => {
                let first = queue.take_again().into_iter().chain([first]).collect();
                let error = send_over(connection, peers.run_of(to), first, &mut queue).await;
                tracing::debug!(peer = to, %error, "the connection for published messages ended");
            }
            Err(error) => {
                tracing::debug!(peer = to, %error, "cannot connect to a member: dropping published messages");
                queue.drop_all(&first);
            }
        }
        quorate_env::sleep(RECONNECT_DELAY).await;
    }
}

async fn send_over(c: Connection, peer_run: PeerRun, first: VecDeque<Bytes>, queue: &mut Queue) -> io::Error {
    let Connection { mut reader, mut writer, run, .. } = c;
    let mut replaced = std::pin::pin!(peer_run.replaced(run));
    let mut next = first;
    loop {
        let mut pushed = 0;
        while let Some(bytes) = next.pop_front().or_else(|| queue.rx.try_recv().ok()) {
            pushed += bytes.len() + MESSAGE_OVERHEAD;
            if is_injected(Bug::MessageSentAgain) {
                queue.last = Some(bytes.clone());
            }
            writer.push_shared(vec![bytes]);
        }
        let flushed = tokio::select! {
            biased;
            error = &mut replaced => Err(error),
            flushed = writer.flush() => flushed,
        };
        queue.done(pushed);
        if let Err(error) = flushed {
            return error;
        }
        tokio::select! {
            biased;
            error = &mut replaced => return error,
            message = queue.rx.recv() => match message {
                Some(bytes) => next.push_back(bytes),
                None => return io::ErrorKind::Interrupted.into(),
            },
            // The peer sends nothing, so this only detects a closed connection.
            end = reader.next() => return end.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// A message's capacity in the inbox, released when it is delivered.
pub(crate) struct InboxPermit {
    pub(crate) _permit: OwnedSemaphorePermit,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::publish_inbox::Inbox;
    use crate::raft::state_machine::Event;
    use crate::transport::frame::MessageReader;
    use crate::transport::frame::MessageWriter;
    use crate::transport::subscribers::{Change, ClusterSubscribers};

    fn publication() -> Publication {
        Publication {
            after: vec![77],
            sharded: true,
            channel: Bytes::from_static(b"news"),
            message: Bytes::from_static(b"hello\r\n"),
        }
    }

    #[test]
    fn a_message_arrives_as_it_was_sent() {
        for after in [vec![77], vec![77, 0, u64::MAX]] {
            let publication = Publication { after, sharded: false, ..publication() };
            assert!(matches!(Change::decode(&publication.encode()), Ok(None)));
            assert_eq!(Publication::decode(&publication.encode()).expect("its own bytes"), publication);
        }
    }

    #[tokio::test]
    async fn messages_of_a_superseded_connection_are_dropped() {
        let (events, mut heard) = mpsc::unbounded_channel();
        let inbox = Inbox::new(events, ClusterSubscribers::default());
        let connect = || {
            let (near, far) = tokio::io::duplex(1 << 10);
            let (inbox, reader) = (inbox.clone(), MessageReader::new(far, 1 << 10));
            let receiving = tokio::spawn(async move { inbox.receive(1, reader, || Ok(())).await });
            (MessageWriter::new(near), receiving)
        };
        let ((mut first, ended), (mut second, _still_open)) = (connect(), connect());
        tokio::task::yield_now().await;
        for later in [true, false, true] {
            let writer = if later { &mut second } else { &mut first };
            writer.push_shared(vec![publication().encode()]);
            writer.flush().await.expect("it is read");
            tokio::task::yield_now().await;
        }
        ended.await.expect("it does not panic").expect("it ends without an error");
        let mut count = 0;
        while let Ok(Event::Published(..)) = heard.try_recv() {
            count += 1;
        }
        assert_eq!(count, 2);
    }

    #[test]
    fn bytes_that_are_cut_or_changed_are_no_message_or_another() {
        let bytes = publication().encode();
        for len in 0..HEAD_LEN + 4 {
            assert!(Publication::decode(&bytes.slice(..len)).is_err(), "{len} bytes");
        }
        for (at, value) in [(8, 2), (9, 200), (12, 1)] {
            let mut changed = bytes.to_vec();
            changed[at] = value;
            assert!(Publication::decode(&changed.into()).is_err(), "byte {at}");
        }
    }
}
