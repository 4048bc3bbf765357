//! Scenarios for disks that fill up with the node's own files.

use quorate_inject::Bug;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{DiskFaults, Settings, SimClient, SimCluster};

use super::lab::{MS, SECOND};

const MB: u64 = 1 << 20;

/// One node, its disk, a client, and the violations so far.
struct Host {
    c: SimCluster,
    disk: DiskFaults,
    client: SimClient,
    found: Vec<Violation>,
}

impl Host {
    fn new(seed: u64, settings: Settings) -> Self {
        let mut c = SimCluster::with(seed, 1, settings.with("segment-size", "1mb"));
        let machine = c.machine(1);
        let (disk, client) = (c.world().disk(machine), c.connect(1));
        Self { c, disk, client, found: Vec::new() }
    }

    fn check(&mut self, is_right: bool, what: &str) {
        if !is_right {
            let what = format!(
                "{what}. The disk holds {} bytes, and the exit is {:?}",
                self.disk.used(),
                self.c.exit(1)
            );
            self.found.push(Violation { promise: Promise::Heals, what });
        }
    }

    fn succeeds(&mut self, words: &[&[u8]]) -> bool {
        let reply = self.c.call(&mut self.client, words, 20 * SECOND);
        reply.is_ok_and(|reply| reply.as_error().is_none())
    }

    /// Writes a value of 100 kB, at a pace that the check of free space can follow.
    fn write(&mut self, key: usize) -> bool {
        self.c.run_for(50 * MS);
        self.succeeds(&[b"SET", key.to_string().as_bytes(), &vec![b'x'; 100_000]])
    }

    /// Whether a write succeeds within 10 seconds.
    fn accepts_write(&mut self, key: usize) -> bool {
        (0..200).any(|_| self.write(key))
    }
}

/// Short commands build more data than the disk holds. The snapshot fails, leaves room for the log, and succeeds on a larger disk.
fn snapshot_without_room(seed: u64) -> Vec<Violation> {
    let mut host = Host::new(seed, Settings::default().with("disk-free-min", "1mb"));
    let capacity = host.disk.used() + 6 * MB;
    host.disk.set_capacity(Some(capacity));
    for key in 0..100 {
        assert!(host.succeeds(&[b"SETRANGE", key.to_string().as_bytes(), b"100000", b"x"]));
    }
    host.c.run_for(SECOND);

    host.client.send(&[b"BGSAVE"]);
    let mut most = 0;
    for _ in 0..2000 {
        host.c.run_for(MS);
        most = most.max(host.disk.used());
    }
    assert!(most > capacity - 4 * MB, "no snapshot was tried");
    host.check(most <= capacity - MB, "a snapshot has left no room for a log segment");
    let _started = host.client.reply();
    let is_serving = host.c.is_running(1) && host.write(0);
    host.check(is_serving, "a failed snapshot has stopped the node");

    host.disk.set_capacity(None);
    host.c.run_for(SECOND);
    let is_saved = is_serving && host.succeeds(&[b"SAVE"]);
    host.check(is_saved, "no snapshot follows the failed one");
    host.found
}

/// The data grows until writes are refused. A snapshot still fits then.
fn growing_data(seed: u64) -> Vec<Violation> {
    let mut host = Host::new(seed, Settings::default());
    host.disk.set_capacity(Some(24 * MB));
    let keys = (0..300).take_while(|key| host.accepts_write(*key)).count();
    host.check((60..300).contains(&keys), &format!("{keys} keys of 100 kB were accepted"));
    let is_saved = host.succeeds(&[b"SAVE"]);
    host.check(is_saved, "writes were refused too late for a snapshot");

    let is_deleted = (0..keys / 2).all(|key| host.succeeds(&[b"DEL", key.to_string().as_bytes()]));
    let has_resumed = is_deleted && host.accepts_write(0);
    host.check(has_resumed, "deleting half of the keys does not free the disk");
    host.found
}

/// Other files leave no room for a snapshot. The node removes its older snapshot and the log that the newer one covers.
fn sudden_shortage(seed: u64) -> Vec<Violation> {
    let mut host = Host::new(seed, Settings::default());
    for _ in 0..3 {
        assert!((0..30).all(|key| host.write(key)) && host.succeeds(&[b"SAVE"]));
    }
    host.c.run_for(SECOND);
    host.disk.set_capacity(Some(host.disk.used() + MB / 2));
    host.c.run_for(SECOND);
    let has_resumed = host.accepts_write(0);
    host.check(has_resumed, "writes do not resume");
    host.found
}

/// A short command overwrites a value that is much larger in memory than in a snapshot. The estimate grows, and a snapshot corrects it.
#[test]
fn a_wrong_estimate_does_not_refuse_writes_for_good() {
    let mut host = Host::new(0, Settings::default());
    host.disk.set_capacity(Some(12 * MB));
    assert!(host.succeeds(&[b"EVAL", b"for i = 1, 20000 do redis.call('ZADD', 'z', i, i) end", b"0"]));
    for key in 0..8 {
        host.succeeds(&[b"ZUNIONSTORE", key.to_string().as_bytes(), b"1", b"z"]);
    }
    host.c.run_for(SECOND);
    assert!(host.accepts_write(0));
}

#[test]
fn writes_resume_after_a_passing_shortage() {
    let mut host = Host::new(0, Settings::default().with("disk-free-min", "20mb"));
    assert!(host.write(0));
    for (free, accepts) in [(19, false), (21, true)] {
        host.disk.set_capacity(Some(host.disk.used() + free * MB));
        host.c.run_for(SECOND);
        assert_eq!(host.accepts_write(0), accepts, "{free} MB free");
    }
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::FailedSnapshotStopsNode, snapshot_without_room, 1),
    (Bug::SnapshotFillsDisk, snapshot_without_room, 1),
    (Bug::NoRoomKeptForSnapshot, growing_data, 1),
    (Bug::OnlySnapshotFreesDisk, sudden_shortage, 1),
];
