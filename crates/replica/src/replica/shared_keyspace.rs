//! Shares the keyspace with the I/O threads, which execute reads on it.
//!
//! The main thread reads the keyspace without any lock. To change it, the main thread takes the write side of
//! a fair lock, which withdraws the reference that the other threads use. So no read sees part of an entry
//! (R122), and neither readers nor apply can starve. Both sides wait asynchronously, so a slow read never
//! blocks Raft (R20).

use std::ops::Deref;
use std::sync::Arc;

use quorate_keyspace::Keyspace;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};

use super::Replica;

/// The reference for other threads. It is `None` while the keyspace is locked, and if they may not use it at
/// all.
type Published = Option<Arc<Keyspace>>;

/// A replica's keyspace, as the main thread holds it.
pub(crate) struct SharedKeyspace {
    own: Arc<Keyspace>,
    published: Arc<RwLock<Published>>,
}

impl SharedKeyspace {
    pub(super) fn new(keyspace: Keyspace) -> Self {
        Self { own: Arc::new(keyspace), published: Arc::default() }
    }

    /// The keyspace, for a change. Shard 0's keyspace needs a [`KeyspaceLock`] for this as long as it is the
    /// only shard.
    pub(crate) fn exclusive(&mut self) -> &mut Keyspace {
        Arc::get_mut(&mut self.own).expect("a shared keyspace is changed only under its lock")
    }
}

impl Deref for SharedKeyspace {
    type Target = Keyspace;

    fn deref(&self) -> &Keyspace {
        &self.own
    }
}

/// Gives another thread access to a replica's keyspace.
#[derive(Clone)]
pub struct KeyspaceReader(Arc<RwLock<Published>>);

impl KeyspaceReader {
    /// Calls `f` with the state after some applied entry, which is at least as recent as any state that this
    /// node has had before the call. Returns `None` if only the main thread can execute reads.
    pub async fn read<R>(&self, f: impl FnOnce(&Keyspace) -> R) -> Option<R> {
        self.0.read().await.as_deref().map(f)
    }
}

/// Keeps other threads from reading the keyspace until it is dropped.
pub struct KeyspaceLock {
    replica: Replica,
    published: OwnedRwLockWriteGuard<Published>,
}

impl Drop for KeyspaceLock {
    fn drop(&mut self) {
        let inner = self.replica.shared.inner.borrow();
        let keyspace = &inner.keyspace;
        // With several logs, a read may have to wait for a transaction's lock, or be rerouted.
        let is_only_log = inner.shard == 0 && keyspace.slot_map().is_none() && !keyspace.has_txn_locks();
        *self.published = (is_only_log && !inner.is_witness).then(|| keyspace.own.clone());
    }
}

impl Replica {
    /// Returns the handle with which an I/O thread executes reads.
    #[must_use]
    pub fn keyspace_reader(&self) -> KeyspaceReader {
        KeyspaceReader(self.shared.inner.borrow().keyspace.published.clone())
    }

    /// Waits for the reads in progress on other threads, and for the release of an earlier lock.
    pub async fn lock_keyspace(&self) -> KeyspaceLock {
        let KeyspaceReader(lock) = self.keyspace_reader();
        // Unlike the asynchronous call, this never yields if the lock is free.
        let mut published = match lock.clone().try_write_owned() {
            Ok(published) => published,
            Err(_) => lock.write_owned().await,
        };
        *published = None;
        KeyspaceLock { replica: self.clone(), published }
    }
}
