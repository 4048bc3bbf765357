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

pub(super) type PartialSlot = Arc<Mutex<Slot>>;

/// The latest transfer of a shard.
#[derive(Default)]
pub(super) struct Slot {
    /// The ID of the attempt that owns the file.
    owner: u64,
    /// `None` while an attempt works on it, and after the transfer has ended.
    partial: Option<Partial>,
}

/// A file that has been received in part.
struct Partial {
    meta: SnapshotMeta,
    /// The size of the whole file.
    bytes: u64,
    file: Writer,
    verifier: Verifier,
    received_bytes: u64,
    /// The CRC-32C of the bytes received so far.
    received_crc: u32,
}

/// One attempt of a transfer. A later attempt takes the partial file over, and this one then fails.
pub(crate) struct Transfer {
    store: SnapshotStore,
    id: u64,
}

impl SnapshotStore {
    fn empty_partial(&self, meta: &SnapshotMeta, bytes: u64) -> Partial {
        let (file, verifier) = self.receive(meta);
        Partial { meta: meta.clone(), bytes, file, verifier, received_bytes: 0, received_crc: 0 }
    }

    /// Starts to receive a file of `bytes` bytes, or continues an interrupted transfer of such a file.
    pub(crate) fn begin_transfer(&self, meta: &SnapshotMeta, bytes: u64) -> Transfer {
        let id = self.unique.fetch_add(1, Ordering::Relaxed);
        let mut slot = self.partial.lock().expect("not poisoned");

        let earlier = slot.partial.take().filter(|partial| partial.meta == *meta && partial.bytes == bytes);
        let partial = earlier.unwrap_or_else(|| self.empty_partial(meta, bytes));
        *slot = Slot { owner: id, partial: Some(partial) };
        Transfer { store: self.clone(), id }
    }
}

impl Transfer {
    /// Takes the partial file, if this attempt still owns it. After an error the caller does not put it back,
    /// and so it is removed.
    fn take(&self) -> io::Result<Partial> {
        let mut slot = self.store.partial.lock().expect("not poisoned");
        let is_own = slot.owner == self.id;
        slot.partial
            .take_if(|_| is_own)
            .ok_or_else(|| io::Error::other("another snapshot transfer has started"))
    }

    /// Returns the partial file, or removes it if a later attempt has started meanwhile.
    fn put_back(&self, partial: Partial) {
        debug_assert!(partial.received_bytes <= partial.bytes, "a partial file is a prefix of the snapshot");
        let mut slot = self.store.partial.lock().expect("not poisoned");
        if slot.owner == self.id {
            slot.partial = Some(partial);
        }
    }

    /// The length and the CRC-32C of the bytes received so far.
    pub(crate) fn received(&self) -> (u64, u32) {
        let slot = self.store.partial.lock().expect("not poisoned");
        let own = slot.partial.as_ref().filter(|_| slot.owner == self.id);
        own.map_or((0, 0), |partial| (partial.received_bytes, partial.received_crc))
    }

    /// Sets where the sender starts: after the bytes received so far, or at 0.
    pub(crate) fn continue_at(&self, offset: u64) -> io::Result<()> {
        let partial = self.take()?;
        match offset {
            _ if offset == partial.received_bytes => self.put_back(partial),
            0 => self.put_back(self.store.empty_partial(&partial.meta, partial.bytes)),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
        Ok(())
    }

    /// Verifies and appends the next bytes.
    pub(crate) async fn write(&self, chunk: Bytes) -> io::Result<()> {
        let mut partial = self.take()?;
        partial.received_bytes += chunk.len() as u64;
        partial.received_crc = crc32c::crc32c_append(partial.received_crc, &chunk);
        if partial.received_bytes > partial.bytes {
            return Err(io::ErrorKind::InvalidData.into());
        }

        partial.verifier.check(&chunk)?;
        partial.file.write(chunk).await?;
        self.put_back(partial);
        Ok(())
    }

    /// Checks that the file is complete, and makes it durable.
    pub(crate) async fn finish(self) -> io::Result<SnapshotFile> {
        let Partial { file, verifier, .. } = self.take()?;
        verifier.finish()?;
        file.finish().await
    }
}

impl Drop for Transfer {
    /// Removes the partial file unless another attempt starts in time.
    fn drop(&mut self) {
        let slot = Arc::downgrade(&self.store.partial);
        let id = self.id;

        let has_partial = self.store.partial.lock().expect("not poisoned").partial.is_some();
        if has_partial && let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                quorate_env::sleep(RESUME_TIMEOUT).await;
                let Some(slot) = slot.upgrade() else { return };
                let mut slot = slot.lock().expect("not poisoned");
                if slot.owner == id {
                    slot.partial = None;
                }
            });
        }
    }
}
