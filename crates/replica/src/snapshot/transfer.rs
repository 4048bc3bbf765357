//! The receiving end of a snapshot transfer. The partial file outlives its connection, so that the next
//! attempt sends only the rest.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use super::{SnapshotFile, SnapshotStore, Verifier, Writer};
use crate::types::SnapshotMeta;

/// How long a partial file waits for the next attempt.
const RESUME_TIMEOUT: Duration = Duration::from_secs(600);

/// The ID of the latest transfer of a shard, and what has been received.
pub(super) type PartialSlot = Arc<Mutex<(u64, Option<Partial>)>>;

pub(super) struct Partial {
    meta: SnapshotMeta,
    bytes: u64,
    file: Writer,
    verifier: Verifier,
    /// The length and the CRC-32C of the bytes so far.
    received: (u64, u32),
}

/// One attempt of a transfer. A later attempt takes the partial file over, and this one then fails.
pub(crate) struct Transfer {
    store: SnapshotStore,
    id: u64,
}

impl SnapshotStore {
    fn empty_partial(&self, meta: &SnapshotMeta, bytes: u64) -> Partial {
        let (file, verifier) = self.receive(meta);
        Partial { meta: meta.clone(), bytes, file, verifier, received: (0, 0) }
    }

    /// Starts to receive a file of `bytes` bytes, or continues an interrupted transfer of such a file.
    pub(crate) fn begin_transfer(&self, meta: &SnapshotMeta, bytes: u64) -> Transfer {
        let (id, mut slot) =
            (self.unique.fetch_add(1, Ordering::Relaxed), self.partial.lock().expect("not poisoned"));
        let earlier = slot.1.take().filter(|partial| (&partial.meta, partial.bytes) == (meta, bytes));
        *slot = (id, Some(earlier.unwrap_or_else(|| self.empty_partial(meta, bytes))));
        Transfer { store: self.clone(), id }
    }
}

impl Transfer {
    /// After an error the partial file is not put back, and so is removed.
    fn take(&self) -> io::Result<Partial> {
        let mut slot = self.store.partial.lock().expect("not poisoned");
        let is_own = slot.0 == self.id;
        slot.1.take_if(|_| is_own).ok_or_else(|| io::Error::other("another snapshot transfer has started"))
    }

    fn put_back(&self, partial: Partial) {
        let mut slot = self.store.partial.lock().expect("not poisoned");
        if slot.0 == self.id {
            slot.1 = Some(partial);
        }
    }

    /// The length and the CRC-32C of the bytes received so far.
    pub(crate) fn received(&self) -> (u64, u32) {
        let slot = self.store.partial.lock().expect("not poisoned");
        slot.1.as_ref().filter(|_| slot.0 == self.id).map_or((0, 0), |partial| partial.received)
    }

    /// Sets where the sender starts: after the bytes received so far, or at 0.
    pub(crate) fn continue_at(&self, offset: u64) -> io::Result<()> {
        let partial = self.take()?;
        match offset {
            _ if offset == partial.received.0 => self.put_back(partial),
            0 => self.put_back(self.store.empty_partial(&partial.meta, partial.bytes)),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
        Ok(())
    }

    pub(crate) async fn write(&self, chunk: Bytes) -> io::Result<()> {
        let mut partial = self.take()?;
        let (length, crc) = partial.received;
        partial.received = (length + chunk.len() as u64, crc32c::crc32c_append(crc, &chunk));
        if partial.received.0 > partial.bytes {
            return Err(io::ErrorKind::InvalidData.into());
        }
        partial.verifier.check(&chunk)?;
        partial.file.write(chunk).await?;
        self.put_back(partial);
        Ok(())
    }

    pub(crate) async fn finish(self) -> io::Result<SnapshotFile> {
        let Partial { file, verifier, .. } = self.take()?;
        verifier.finish()?;
        file.finish().await
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let (slot, id) = (Arc::downgrade(&self.store.partial), self.id);
        if self.store.partial.lock().expect("not poisoned").1.is_some()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                quorate_env::sleep(RESUME_TIMEOUT).await;
                let Some(slot) = slot.upgrade() else { return };
                let mut slot = slot.lock().expect("not poisoned");
                if slot.0 == id {
                    slot.1 = None;
                }
            });
        }
    }
}
