//! Forwards batches from a gateway node to the leader, in order.

use std::io;

use bytes::Bytes;
use quorate_keyspace::batch;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::state_machine::Event;
use crate::transport::Class;
use crate::transport::client::{Connection, Peers, RECONNECT_DELAY};
use crate::types::NodeId;

/// Sends batches to one leader, in order, over a single connection.
///
/// The leader sends no acknowledgements, because the gateway node sees its batches in the log. It only
/// reports rejections.
pub(crate) struct Forwarder {
    tx: mpsc::UnboundedSender<Bytes>,
    task: AbortHandle,
}

impl Forwarder {
    /// Starts the forwarder. `on_event` is called when the connection opens or breaks, and for each batch
    /// that the leader rejects.
    pub(crate) fn start(
        peers: Peers,
        target: NodeId,
        on_event: impl Fn(Event) + Send + Sync + 'static,
    ) -> Self {
        let (tx, rx) = mpsc::unbounded_channel();
        let task = tokio::spawn(run_forwarder(peers, target, rx, on_event)).abort_handle();
        Self { tx, task }
    }

    /// Queues a batch. Call it only while the connection is open. The caller limits the number of batches in
    /// flight.
    pub(crate) fn send(&self, batch: Bytes) {
        let _ = self.tx.send(batch);
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Keeps a connection to the leader open, until the task is aborted.
async fn run_forwarder(
    peers: Peers,
    to: NodeId,
    mut batches: mpsc::UnboundedReceiver<Bytes>,
    on_event: impl Fn(Event) + Send + Sync + 'static,
) {
    loop {
        match peers.dial(to, Class::Forward).await {
            Ok(connection) => {
                on_event(Event::Forwarding { open: true });
                let error = forward_over(connection, &mut batches, &on_event).await;
                on_event(Event::Forwarding { open: false });
                tracing::debug!(peer = to, %error, "forward connection ended");
            }
            Err(error) => tracing::debug!(peer = to, %error, "cannot reach the leader"),
        }

        quorate_env::sleep(RECONNECT_DELAY).await;
        // These batches would overtake any that the connection has lost. The gateway node resends them all.
        while batches.try_recv().is_ok() {}
    }
}

/// Sends batches and reports refusals until the connection ends. Returns why it did.
async fn forward_over(
    connection: Connection,
    batches: &mut mpsc::UnboundedReceiver<Bytes>,
    on_event: &(impl Fn(Event) + Send),
) -> io::Error {
    let Connection { mut reader, mut writer, .. } = connection;
    loop {
        tokio::select! {
            biased;
            message = reader.next() => match message {
                Ok(Some(header)) => match batch::parse_header(&header) {
                    Ok(header) => on_event(Event::Refused(header)),
                    Err(_) => return io::ErrorKind::InvalidData.into(),
                },
                Ok(None) => return io::ErrorKind::UnexpectedEof.into(),
                Err(e) => return e,
            },
            batch = batches.recv() => {
                let mut next = batch;
                if next.is_none() {
                    return io::ErrorKind::Interrupted.into();
                }

                // Write all queued batches together.
                while let Some(batch) = next {
                    writer.push_shared(vec![batch]);
                    next = batches.try_recv().ok();
                }
                if let Err(e) = writer.flush().await {
                    return e;
                }
            }
        }
    }
}
