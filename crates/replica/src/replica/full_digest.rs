//! Computes a digest of all contents on demand, in slices between event loop iterations (R10).

use tokio::sync::oneshot;

use super::{Inner, Replica};

/// The bytes hashed per iteration. That takes well under a millisecond.
const SLICE_BYTES: usize = 256 << 10;

/// A log index, and the digest of the contents at that index.
pub type FullDigest = (u64, u128);

/// The pending digest requests. A request that arrives during a scan waits for the next scan, so that its digest covers everything the
/// caller has seen.
#[derive(Default)]
pub(crate) struct Digests {
    /// The index of the digest that is being computed.
    running: Option<u64>,
    waiting: Vec<oneshot::Sender<FullDigest>>,
    next: Vec<oneshot::Sender<FullDigest>>,
}

impl Digests {
    /// Whether a digest is running or requested.
    pub(crate) fn is_busy(&self) -> bool {
        self.running.is_some() || !self.next.is_empty()
    }

    /// Restarts the running digest after the state was replaced.
    pub(crate) fn restart(&mut self) {
        self.running = None;
        self.next.append(&mut self.waiting);
    }
}

impl Replica {
    /// Computes a digest of all state that later entries can observe, at one index. It is the same on every replica at that index. Commands
    /// keep running meanwhile. Returns `None` if the node is stopping.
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
        let (Some(index), Some(digest)) =
            (self.digests.running, self.keyspace.exclusive().content_digest_slice(SLICE_BYTES))
        else {
            return;
        };
        self.digests.running = None;
        for waiter in self.digests.waiting.drain(..) {
            let _ = waiter.send((index, digest));
        }
    }
}
