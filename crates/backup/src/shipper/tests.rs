use std::cell::Cell;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use quorate_env::calendar::stamp;
use quorate_env::wall_ms;
use quorate_keyspace::Keyspace;
use quorate_replica::backup::position::OwnPosition;
use tempfile::TempDir;

use super::*;
use crate::expiry::Policy;
use crate::listing::{Listing, write_head};
use crate::positions;
use crate::restore::create_cluster;
use crate::source::{Snapshot, SnapshotInfo};
use crate::store::Store;

const CLUSTER: &str = "0123456789abcdef";

/// A node that applies a last write after it was asked for a snapshot.
#[derive(Clone)]
struct SlowNode {
    snapshot: Vec<u8>,
    last_write_ms: Arc<AtomicU64>,
    /// If set, there is a second log, which cannot be read. The value is whether it is silent.
    failing_log: Option<bool>,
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
        Ok(1 + usize::from(self.failing_log.is_some()))
    }

    fn is_silent(&self, shard: usize) -> bool {
        shard == 1 && self.failing_log == Some(true)
    }

    fn snapshot(&self) -> Self::Snapshot {
        self.clone()
    }

    fn caught_up_ms(&mut self, _shard: usize) -> u64 {
        wall_ms() - 500
    }

    async fn log(&mut self, shard: usize, _index: u64, _term: u64) -> anyhow::Result<Option<Vec<u8>>> {
        ensure!(shard == 0, "no leader answers");
        Ok(Some(Vec::new()))
    }
}

/// A node, and a saver to an empty directory.
fn setup(policy: Policy) -> (SlowNode, Saver, TempDir) {
    let [data, location] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    create_cluster(&quorate_env::real::env().unwrap(), Keyspace::new(1), data.path(), None).unwrap();
    let mut files = fs::read_dir(data.path().join("snapshots")).unwrap().map(|file| file.unwrap().path());
    let snapshot = files.find(|path| path.extension().is_some_and(|end| end == "snap")).unwrap();
    let snapshot = fs::read(snapshot).unwrap();
    let node = SlowNode { snapshot, last_write_ms: Arc::default(), failing_log: None };
    let store = Store::open(location.path().to_str().unwrap(), Default::default()).unwrap();
    let saver = Saver {
        store,
        recipients: Default::default(),
        policy,
        rate: 100,
        progress: Default::default(),
        clock: Default::default(),
    };
    (node, saver, location)
}

#[test]
fn a_new_chain_reports_no_time_before_its_base_backup() {
    let (mut node, saver, _location) = setup(Policy::All);
    let first = Cell::new(None);
    let is_unreported = || {
        first.set(saver.progress.stats().complete_ms);
        first.get().is_none()
    };
    block_on(follow(&saver, &mut node, &is_unreported, false)).unwrap();
    assert!(first.get() >= Some(node.last_write_ms.load(Ordering::SeqCst)));
}

#[test]
fn a_silent_log_stops_the_restorable_time_but_not_the_other_logs() {
    for is_silent in [true, false] {
        let (mut node, saver, _location) = setup(Policy::All);
        node.failing_log = Some(is_silent);
        let is_cancelled = AtomicBool::new(false);
        let mut shipper = Shipper::new(&saver, Runtime::Simulated, &is_cancelled, CLUSTER.to_owned(), true);

        // The first round creates the cursors.
        block_on(shipper.fetch_all(&mut node)).unwrap();
        assert_eq!(block_on(shipper.fetch_all(&mut node)).is_ok(), is_silent);
        assert!(shipper.cursors[0].complete_ms.is_some());
        assert_eq!(shipper.log_complete_ms(), None);
    }
}

/// Adds a base backup at a later entry, as another process would. The node's own digest is 1.
fn add_base(store: &Store, digest: u64) -> Name {
    let name = Name { last: 5, term: 1, time: stamp(wall_ms()), cluster: CLUSTER.into(), ..Name::default() };
    let id = PositionId { digest: Some(digest), batch: None };
    positions::write(store, std::slice::from_ref(&name), &[id]).unwrap();
    store.put(&name.to_string(), b"contents").unwrap();
    name
}

/// The last entry of each base backup in the location.
fn bases(store: &Store) -> Vec<u64> {
    let listing = Listing::from_files(&store.files().unwrap(), None);
    listing.files.keys().filter(|name| name.is_backup()).map(|name| name.last).collect()
}

/// Whether the shipper has tried to leave the chain, which `SlowNode` refuses.
fn has_left(outcome: anyhow::Result<()>) -> bool {
    outcome.is_err_and(|error| error.to_string() == "this node has one history")
}

#[test]
fn only_a_base_backup_of_the_same_history_makes_the_own_one_expire() {
    for (digest, expected) in [(1, &[5][..]), (2, &[1, 5])] {
        let (mut node, saver, _location) = setup(Policy::Count(1));
        let is_added = Cell::new(false);
        let keep_running = || {
            if saver.progress.stats().backups > 0 && !is_added.replace(true) {
                add_base(&saver.store, digest);
            }
            !is_added.get() || bases(&saver.store).contains(&1)
        };

        let outcome = block_on(follow(&saver, &mut node, &keep_running, false));
        assert_eq!(bases(&saver.store), expected);
        assert_eq!(has_left(outcome), digest == 2);
    }
}

#[test]
fn nothing_is_added_to_a_chain_whose_head_file_has_another_history() {
    for (digest, expected) in [(1, &[1, 5][..]), (2, &[5])] {
        let (mut node, saver, _location) = setup(Policy::All);
        let is_added = Cell::new(false);
        let keep_running = || {
            if !is_added.replace(true) {
                write_head(&saver.store, &[&add_base(&saver.store, digest)], None, None).unwrap();
            }
            saver.progress.stats().backups == 0
        };

        let outcome = block_on(follow(&saver, &mut node, &keep_running, false));
        assert_eq!(bases(&saver.store), expected);
        assert_eq!(has_left(outcome), digest == 2);
    }
}
