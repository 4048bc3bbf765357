//! Computes a digest of all contents in slices between event loop iterations (R10).
//!
//! A keyspace has one such scan, which clients and the background comparison share. The event loop drives it
//! while a client waits. Otherwise `comparison` paces it.

use std::rc::Rc;

use tokio::sync::{Notify, oneshot};

use super::{Inner, Replica};
use crate::transport::messages::{ContentState, LogPoint};

/// The bytes hashed per iteration. That takes well under a millisecond.
const SLICE_BYTES: usize = 256 << 10;
/// The old values that the scan of a comparison may always retain.
const BACKLOG_BYTES_MAX: u64 = 64 << 20;
/// It may also retain this fraction of the node's memory.
const BACKLOG_SHARE_DIVISOR: u64 = 16;
/// A replay skips the comparisons that began longer before the start. A long log has thousands.
const REPLAY_AGE_MS_MAX: u64 = 600_000;

/// A log index, and the digest of the contents at that index.
pub type FullDigest = (u64, u128);

/// The pending digest requests. A request that arrives during a scan waits for the next scan, so that its
/// digest covers everything the caller has seen.
#[derive(Default)]
pub(crate) struct Digests {
    /// The index of the digest that is being computed.
    running: Option<u64>,
    /// The clients that get the digest that is being computed.
    waiting: Vec<oneshot::Sender<FullDigest>>,
    /// The clients that get the one after it.
    next: Vec<oneshot::Sender<FullDigest>>,
    /// Set if the digest that is being computed belongs to a comparison.
    pub(super) compared: Option<LogPoint>,
    /// The newest comparison, until its task takes it.
    pub(super) begun: Option<LogPoint>,
    pub(super) on_begun: Rc<Notify>,
}

impl Digests {
    /// Whether a client waits for a digest.
    pub(crate) fn is_busy(&self) -> bool {
        !self.waiting.is_empty() || !self.next.is_empty()
    }

    /// Fails the requests of all clients.
    pub(super) fn drop_requests(&mut self) {
        self.waiting.clear();
        self.next.clear();
    }

    /// Restarts the running digest for the clients that wait for it.
    fn restart(&mut self) {
        self.running = None;
        self.next.append(&mut self.waiting);
    }
}

impl Replica {
    /// Computes a digest of all state that later entries can observe, at one index. It is the same on every
    /// replica at that index. Commands keep running meanwhile. Returns `None` if the node is stopping.
    pub async fn full_digest(&self) -> Option<FullDigest> {
        if self.is_non_hosting() {
            return self.remote_full_digest().await;
        }

        let (tx, rx) = oneshot::channel();
        self.with_digests(|digests| digests.next.push(tx));
        rx.await.ok()
    }
}

impl Inner {
    /// Continues the running digest, or starts a requested one.
    pub(crate) fn digest_slice(&mut self) {
        if !self.digests.is_busy() {
            return;
        }

        if self.digests.running.is_none() {
            self.digests.waiting = std::mem::take(&mut self.digests.next);
            self.digests.running = Some(self.keyspace.index());
            self.keyspace.exclusive().content_digest_begin();
        }
        self.hash_contents(SLICE_BYTES);
    }

    /// Hashes about `bytes` more for the digest that is being computed.
    pub(super) fn hash_contents(&mut self, bytes: usize) {
        let Some(digest) = self.keyspace.exclusive().content_digest_slice(bytes) else { return };
        let Some(index) = self.digests.running.take() else { return };

        for waiter in self.digests.waiting.drain(..) {
            let _ = waiter.send((index, digest));
        }
        if let Some(point) = self.digests.compared.take() {
            self.digest_history.set_contents(point, ContentState::Digest(digest));
        }
    }

    /// Called after each entry. Starts the scan if the entry asks for a comparison, and aborts one that
    /// retains too much memory.
    pub(super) fn update_compared_scan(&mut self) {
        if self.keyspace.is_comparison_due() && self.keyspace.time_ms() + REPLAY_AGE_MS_MAX >= self.started_ms
        {
            self.begin_compared_scan();
        } else if self.digests.compared.is_some()
            && let Some(bytes) = self.keyspace.content_digest_backlog()
            && bytes as u64 > BACKLOG_BYTES_MAX
            && bytes as u64 > (self.options.memory)().used / BACKLOG_SHARE_DIVISOR
        {
            self.abort_scan();
        }
    }

    /// Starts to hash the state as of the entry just applied. A running scan gives way, and its clients get
    /// the new digest.
    fn begin_compared_scan(&mut self) {
        self.abort_scan();
        let point = LogPoint { index: self.keyspace.index(), running_digest: self.keyspace.digest() };
        self.keyspace.exclusive().content_digest_begin();
        self.digest_history.set_contents(point, ContentState::Scanning);

        let digests = &mut self.digests;
        digests.waiting = std::mem::take(&mut digests.next);
        digests.running = Some(point.index);
        digests.compared = Some(point);
        digests.begun = Some(point);
        digests.on_begun.notify_one();
    }

    /// Called when the state was replaced. Earlier digests say nothing about the new one.
    pub(super) fn forget_full_digests(&mut self) {
        if self.digests.running.is_some() {
            self.abort_scan();
        }
        self.digest_history.forget_contents();
    }

    fn abort_scan(&mut self) {
        self.keyspace.exclusive().content_digest_abort();
        self.digests.restart();
        if let Some(point) = self.digests.compared.take() {
            self.digest_history.set_contents(point, ContentState::Unknown);
        }
    }
}
