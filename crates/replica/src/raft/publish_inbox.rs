//! Receives the messages that clients of other nodes have published.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::io::AsyncRead;
use tokio::sync::{Semaphore, mpsc};

use super::state_machine::Event;
use crate::transport::frame::MessageReader;
use crate::transport::publish::{InboxPermit, MESSAGE_OVERHEAD, Publication};
use crate::transport::subscribers::{Change, ClusterSubscribers};
use crate::types::NodeId;

/// The limit on bytes of received messages that await delivery. Above it, the connections are not read.
pub(crate) const INBOX_BYTES_MAX: usize = 16 << 20;

/// Receives Pub/Sub messages and subscriber counts from other nodes.
#[derive(Clone)]
pub(crate) struct Inbox {
    events: mpsc::UnboundedSender<Event>,
    capacity: Arc<Semaphore>,
    subscriber_counts: ClusterSubscribers,
    /// The number of connections so far.
    connections: Arc<AtomicU64>,
    /// The newest connection on which each node has published. Messages left in an older connection are
    /// dropped, because they would arrive out of order.
    newest: Arc<Mutex<BTreeMap<NodeId, u64>>>,
}

impl Inbox {
    pub(crate) fn new(events: mpsc::UnboundedSender<Event>, subscriber_counts: ClusterSubscribers) -> Self {
        Self {
            events,
            capacity: Arc::new(Semaphore::new(INBOX_BYTES_MAX)),
            subscriber_counts,
            connections: Arc::default(),
            newest: Arc::default(),
        }
    }

    /// Receives until the connection closes or a newer one from the same node supersedes it. `check` runs
    /// before each message and may reject the sender.
    pub(crate) async fn receive<R: AsyncRead + Unpin + Send>(
        &self,
        from: NodeId,
        mut reader: MessageReader<R>,
        check: impl Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        let number = self.connections.fetch_add(1, Ordering::Relaxed);
        let mut receiver = None;
        while let Some(message) = reader.next().await? {
            check()?;
            if let Some(change) = Change::decode(&message)? {
                receiver.get_or_insert_with(|| self.subscriber_counts.receive_from(from)).note(change);
                continue;
            }

            // A message that is larger than the inbox takes all of it. Otherwise it would wait for ever.
            let publication = Publication::decode(&message)?;
            let size = (message.len() + MESSAGE_OVERHEAD).min(INBOX_BYTES_MAX);
            let permit = self.capacity.clone().acquire_many_owned(size as u32).await.expect("never closed");
            let held = InboxPermit { _permit: permit };

            // The lock covers the send, so that no newer connection can publish in between.
            let mut newest = self.newest.lock().expect("not poisoned");
            let last = newest.entry(from).or_default();
            let is_superseded = number < *last;
            if is_superseded || self.events.send(Event::Published(publication, held)).is_err() {
                return Ok(());
            }
            *last = number;
        }
        Ok(())
    }
}
