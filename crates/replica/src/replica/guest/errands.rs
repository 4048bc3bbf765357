//! What takes the leader a while to do for a guest: snapshots and log for a backup, and the full digest.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Instant, clock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::messages::ToHost;
use crate::backup::{Pinned, Source};
use crate::full_digest::FullDigest;
use crate::replica::Replica;
use crate::storage::encode;

const LOOK: Duration = Duration::from_millis(5);
/// For what does not go through all data, and for what does.
const SHORT: Duration = Duration::from_secs(10);
const LONG: Duration = Duration::from_secs(600);
const CHANGED: &str = "another node has taken over one of the shards meanwhile: try again";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Errand {
    BeginSnapshot,
    /// Keeps the one that was begun, if it is written.
    Pin,
    /// Of the snapshot at an entry, from an offset.
    Read(u64, u64),
    /// Behind an entry with its term.
    Log(u64, u64),
    FullDigest,
}

/// Of one visit.
#[derive(Default)]
pub(super) struct Errands {
    /// How many snapshots there had been before the one that was begun.
    before: Cell<Option<u64>>,
    pins: RefCell<BTreeMap<u64, (Rc<Pinned>, Instant)>>,
}

impl Errands {
    /// Lets go of other snapshots, unless the guest cannot have heard of them yet.
    pub(super) fn keep_only(&self, wanted: &[u64]) {
        self.pins.borrow_mut().retain(|index, (_, since)| wanted.contains(index) || since.elapsed() < SHORT);
    }

    pub(super) async fn run(&self, shard: &Replica, errand: Errand) -> Bytes {
        fn told(outcome: io::Result<impl Serialize>) -> Bytes {
            encode(&outcome.map_err(|error| error.to_string()))
        }
        match errand {
            Errand::BeginSnapshot => told(self.begin(shard).await),
            Errand::Pin => told(self.pin(shard).await),
            Errand::Read(index, offset) => {
                let pinned = self.pins.borrow().get(&index).cloned().ok_or_else(|| io::Error::other(CHANGED));
                told(async { pinned?.0.read(offset).await }.await)
            }
            Errand::Log(index, term) => {
                told(shard.log_behind(index, term).await.map(|entries| entries.map(Bytes::from)))
            }
            Errand::FullDigest => told(Ok(shard.full_digest().await)),
        }
    }

    async fn begin(&self, shard: &Replica) -> io::Result<()> {
        let (before, end) = (shard.stats().snapshots, Instant::now() + SHORT);
        while !shard.is_snapshotting() && shard.stats().snapshots == before {
            if !shard.snapshot() || Instant::now() > end {
                return Err(io::Error::other(
                    "the leader of a shard cannot write a snapshot: see its log and its disk",
                ));
            }
            clock::sleep(LOOK).await;
        }
        self.before.set(Some(before));
        Ok(())
    }

    async fn pin(&self, shard: &Replica) -> io::Result<Option<((u64, u64), u64)>> {
        if shard.stats().snapshots == self.before.get().ok_or_else(|| io::Error::other(CHANGED))? {
            return Ok(None);
        }
        let pinned = Rc::new(shard.backup().await?);
        self.pins.borrow_mut().insert(pinned.index(), (pinned.clone(), Instant::now()));
        Ok(Some((pinned.last, pinned.bytes)))
    }
}

impl Replica {
    async fn send_on<T: DeserializeOwned>(&self, errand: Errand, limit: Duration) -> io::Result<T> {
        match self.ask_host::<Result<T, String>>(limit, |number| ToHost::Errand(number, errand)).await {
            Ok(Some(outcome)) => outcome.map_err(io::Error::other),
            Ok(None) => Err(io::Error::other(CHANGED)),
            Err(_) => {
                Err(io::Error::other(format!("no leader of shard {} answers", self.consensus().shard().0)))
            }
        }
    }

    /// A guest has the leader begin a snapshot.
    pub async fn begin_snapshot_there(&self) -> io::Result<()> {
        self.send_on(Errand::BeginSnapshot, SHORT).await
    }

    /// That one for a backup, when it is written.
    pub async fn backup_there(&self) -> io::Result<Pinned> {
        loop {
            if let Some((last, bytes)) = self.send_on::<Option<((u64, u64), u64)>>(Errand::Pin, SHORT).await?
            {
                let pin = Rc::new(last.0);
                self.shared
                    .inner
                    .borrow_mut()
                    .guest
                    .iter_mut()
                    .for_each(|guest| guest.pins.push(Rc::downgrade(&pin)));
                return Ok(Pinned { last, bytes, source: Source::There(self.clone(), pin) });
            }
            clock::sleep(LOOK).await;
        }
    }

    pub(crate) async fn read_there(&self, index: u64, offset: u64) -> io::Result<Bytes> {
        self.send_on(Errand::Read(index, offset), SHORT).await
    }

    pub(crate) async fn log_there(&self, index: u64, term: u64) -> io::Result<Option<Vec<u8>>> {
        Ok(self.send_on::<Option<Bytes>>(Errand::Log(index, term), SHORT).await?.map(Vec::from))
    }

    pub(crate) async fn full_digest_there(&self) -> Option<FullDigest> {
        self.send_on(Errand::FullDigest, LONG).await.ok()?
    }
}
