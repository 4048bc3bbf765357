use std::fs;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use quorate_env::wall_ms;
use quorate_keyspace::Keyspace;
use quorate_replica::backup::position::OwnPosition;

use super::*;
use crate::restore::create_cluster;
use crate::source::{Snapshot, SnapshotInfo};
use crate::store::Store;

const CLUSTER: &str = "0123456789abcdef";

/// A node that applies a last write after it was asked for a snapshot.
#[derive(Clone)]
struct SlowNode {
    snapshot: Vec<u8>,
    last_write_ms: Arc<AtomicU64>,
}

impl Snapshot for SlowNode {
    async fn begin(&mut self) -> anyhow::Result<SnapshotInfo> {
        thread::sleep(Duration::from_millis(20));
        self.last_write_ms.store(wall_ms(), Ordering::SeqCst);
        Ok(SnapshotInfo { cluster: CLUSTER.to_owned(), last: (1, 1), bytes: self.snapshot.len() as u64 })
    }

    async fn read(&mut self, offset: u64) -> anyhow::Result<Vec<u8>> {
        Ok(self.snapshot[offset as usize..].to_vec())
    }
}

impl Source for SlowNode {
    type Snapshot = Self;

    async fn leave_chain(&mut self, _chain: &str) -> anyhow::Result<()> {
        anyhow::bail!("this node has one history")
    }

    async fn position(&mut self, _shard: usize, _index: u64) -> anyhow::Result<OwnPosition> {
        Ok(OwnPosition::Applied { term: Some(1), digest: Some(1) })
    }

    async fn cluster(&mut self) -> anyhow::Result<String> {
        Ok(CLUSTER.to_owned())
    }

    async fn shards(&mut self) -> anyhow::Result<usize> {
        Ok(1)
    }

    fn snapshot(&self) -> Self::Snapshot {
        self.clone()
    }

    fn caught_up_ms(&mut self, _shard: usize) -> u64 {
        wall_ms() - 500
    }

    async fn log(&mut self, _shard: usize, _index: u64, _term: u64) -> anyhow::Result<Option<Vec<u8>>> {
        Ok(Some(Vec::new()))
    }
}

#[test]
fn a_new_chain_reports_no_time_before_its_base_backup() {
    let [data, location] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    create_cluster(&quorate_env::real::env().unwrap(), Keyspace::new(1), data.path(), None).unwrap();
    let mut files = fs::read_dir(data.path().join("snapshots")).unwrap().map(|file| file.unwrap().path());
    let snapshot = files.find(|path| path.extension().is_some_and(|end| end == "snap")).unwrap();
    let mut node = SlowNode { snapshot: fs::read(snapshot).unwrap(), last_write_ms: Arc::default() };
    let store = Store::open(location.path().to_str().unwrap(), Default::default()).unwrap();
    let saver = Saver {
        store,
        recipients: Default::default(),
        policy: crate::expiry::Policy::All,
        rate: 100,
        progress: Default::default(),
        clock: Default::default(),
    };
    let first = std::cell::Cell::new(None);
    let is_unreported = || {
        first.set(saver.progress.stats().complete_ms);
        first.get().is_none()
    };
    block_on(follow(&saver, &mut node, &is_unreported, false)).unwrap();
    assert!(first.get() >= Some(node.last_write_ms.load(Ordering::SeqCst)));
}
