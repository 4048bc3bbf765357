//! Scenarios for disks that fill up with the node's own files.

use quorate_env::Op;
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

/// Short commands build more data than the disk holds. The snapshot fails, leaves room for the log, and
/// succeeds on a larger disk.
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
    assert!(most > capacity - 4 * MB || !host.c.is_running(1), "no snapshot was tried");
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

/// Other files leave no room for a snapshot. The node removes its older snapshot and the log that the newer
/// one covers.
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

/// A node dies while an unfinished snapshot fills its disk. It starts again, although no log segment fits.
fn start_without_room(seed: u64) -> Vec<Violation> {
    let mut host = Host::new(seed, Settings::default());
    assert!((0..10).all(|key| host.write(key)));
    host.c.crash(1);
    let unneeded = ["data/snapshots/unfinished.tmp", "data/log/spare-1"];
    host.disk
        .apply(&unneeded.map(|path| Op::Create { path: path.into(), len: 4 * MB }))
        .expect("the disk has no limit yet");
    host.disk.set_capacity(Some(host.disk.used()));

    host.c.start_with(1, &[("segment-size", "64mb")]);
    host.c.run_for(5 * SECOND);
    host.client = host.c.connect(1);
    let is_serving = host.c.is_running(1) && host.succeeds(&[b"RENAME", b"9", b"10"]) && host.write(0);
    host.check(is_serving, "a node does not start on a full disk");
    let largest = host
        .disk
        .list("data/log")
        .iter()
        .map(|name| host.disk.read(format!("data/log/{name}")).map_or(0, |file| file.len()))
        .max();
    host.check(largest == Some(2 << 20), "the segments do not take a third of the space of both files");
    host.found
}

/// The client of a backup stops reading. Its snapshot and a newer one leave no room for the next.
fn hung_backup(seed: u64) -> Vec<Violation> {
    let mut host = Host::new(seed, Settings::default());
    host.disk.set_capacity(Some(24 * MB));
    assert!((0..70).all(|key| host.accepts_write(key)));
    let mut backup = host.c.connect(1);
    let begun = host.c.call(&mut backup, &[b"QUORATE", b"BACKUP", b"BEGIN"], 20 * SECOND);
    assert!(begun.is_ok_and(|reply| reply.as_error().is_none()));
    assert!(host.accepts_write(0) && host.succeeds(&[b"SAVE"]));

    host.c.run_for(20 * SECOND);
    assert!(!host.write(0), "the backup has lost its snapshot early, or the disk is not full");
    host.c.run_for(20 * SECOND);
    let has_resumed = host.accepts_write(0);
    host.check(has_resumed, "a backup that hangs stops the writes");
    if has_resumed {
        let read = host.c.call(&mut backup, &[b"QUORATE", b"BACKUP", b"READ", b"0"], 20 * SECOND);
        host.check(read.is_ok_and(|reply| reply.as_error().is_some()), "the backup gets no error");
    }
    host.found
}

/// Three nodes with segments of 1 MB.
fn three_nodes(seed: u64) -> (SimCluster, Vec<DiskFaults>) {
    let mut c = SimCluster::with(
        seed,
        3,
        Settings::default().with("segment-size", "1mb").with("disk-free-min", "4mb"),
    );
    let disks = Vec::from_iter(c.numbers().map(|n| {
        let machine = c.machine(n);
        c.world().disk(machine)
    }));
    (c, disks)
}

fn leave_free(disk: &DiskFaults, bytes: u64) {
    disk.set_capacity(Some(disk.used() + bytes));
}

/// While writes are refused, a client at each node sends more deletions at once than the disks hold.
fn burst_of_deletions(seed: u64) -> Vec<Violation> {
    let (mut c, disks) = three_nodes(seed);
    disks.iter().for_each(|disk| leave_free(disk, MB + MB / 4));
    c.run_for(2 * SECOND);

    let mut clients = Vec::from_iter(c.numbers().map(|n| c.connect(n)));
    let mut deleted = 0;
    for _ in 0..40 {
        for client in &mut clients {
            (0..200).for_each(|_| client.send(&[b"UNLINK", &[b'k'; 5000]]));
        }
        c.run_for(100 * MS);
        for client in &mut clients {
            let replies = std::iter::from_fn(|| client.reply());
            deleted += replies.filter(|reply| reply.as_error().is_none()).count();
        }
    }

    let stopped = c.numbers().filter(|n| !c.is_running(*n));
    let found = Vec::from_iter(
        stopped.map(|n| Violation { promise: Promise::Heals, what: format!("node {n}: {:?}", c.exit(n)) }),
    );
    assert!(deleted > 0 || !found.is_empty(), "no deletion was accepted");
    found
}

/// A follower with a full disk has missed more than it can store, and another node fails.
fn backlog_without_room(seed: u64) -> Vec<Violation> {
    let (mut c, disks) = three_nodes(seed);
    let leader = c.leader().expect("a leader");
    let (full, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    leave_free(&disks[full - 1], MB / 2);
    c.run_for(2 * SECOND);
    let mut client = c.connect(leader);
    for _ in 0..100 {
        assert_eq!(
            c.call(&mut client, &[b"SET", b"key", &[b'x'; 30_000]], SECOND).expect("a reply").as_error(),
            None
        );
    }

    c.crash(third);
    c.run_for(10 * SECOND);
    if !c.is_running(full) {
        return vec![Violation { promise: Promise::Heals, what: format!("node {full}: {:?}", c.exit(full)) }];
    }
    c.start(third);
    disks[full - 1].set_capacity(None);
    assert!(c.wait_until_equal_digests(30 * SECOND));
    Vec::new()
}

/// A follower with a full disk leaves its backlog alone while the others form a majority, so that deletions
/// remain possible.
#[test]
fn a_backlog_does_not_take_the_room_for_deletions() {
    let settings = Settings::default().with("segment-size", "1mb").with("disk-free-min", "8mb");
    let mut c = SimCluster::with(0, 3, settings);
    let leader = c.leader().expect("a leader");
    let [full, third] = [leader % 3 + 1, (leader + 1) % 3 + 1].map(|n| {
        let machine = c.machine(n);
        c.world().disk(machine)
    });
    leave_free(&full, MB + MB / 2);
    c.run_for(2 * SECOND);
    let mut client = c.connect(leader);
    for _ in 0..100 {
        assert_eq!(
            c.call(&mut client, &[b"SET", b"key", &[b'x'; 30_000]], SECOND).expect("a reply").as_error(),
            None
        );
    }
    let before = full.used();

    for _ in 0..5 {
        leave_free(&third, 6 * MB);
        c.run_for(2 * SECOND);
    }
    assert!(c.call(&mut client, &[b"INCR", b"n"], SECOND).expect("a reply").as_error().is_some());
    assert!(full.used() < before + MB / 2);
}

/// The part of the reserve that only the log may use is 10 MB on this disk. Once writes are refused, a
/// snapshot may use it too.
#[test]
fn a_snapshot_frees_a_disk_with_a_large_reserve() {
    let mut host = Host::new(0, Settings::default());
    assert!((0..60).all(|key| host.write(key)) && host.succeeds(&[b"SAVE"]));
    host.disk
        .apply(&[Op::Create { path: "data/other".into(), len: 400 * MB }])
        .expect("the disk has no limit yet");
    host.c.run_for(SECOND);
    for _ in 0..3 {
        leave_free(&host.disk, 4 * MB);
        host.c.run_for(SECOND);
    }
    let before = host.disk.used();
    assert!(
        (10..60).all(|key| host.succeeds(&[b"DEL", key.to_string().as_bytes()])) && host.succeeds(&[b"SAVE"])
    );
    host.c.run_for(SECOND);
    assert!(host.disk.used() + 3 * MB < before);
}

/// A follower with a full disk has missed a few entries. It takes them when a majority needs it.
#[test]
fn a_full_follower_serves_reads_after_another_node_fails() {
    let (mut c, disks) = three_nodes(0);
    let leader = c.leader().expect("a leader");
    let (full, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    leave_free(&disks[full - 1], MB / 2);
    c.run_for(2 * SECOND);
    let mut client = c.connect(third);
    for _ in 0..40 {
        assert_eq!(c.call(&mut client, &[b"INCR", b"n"], SECOND).expect("a reply").as_error(), None);
    }
    [leader, third].iter().for_each(|n| leave_free(&disks[n - 1], 2 * MB));
    c.run_for(2 * SECOND);

    c.crash(leader);
    c.run_for(10 * SECOND);
    assert_eq!(c.call(&mut client, &[b"GET", b"n"], 20 * SECOND).expect("a reply").as_error(), None);
}

/// A new leader sends the last entry again. It is larger than the free space of a follower, which has it
/// already.
#[test]
fn a_full_follower_needs_no_room_for_entries_that_it_has() {
    let (mut c, disks) = three_nodes(0);
    let leader = c.leader().expect("a leader");
    let (full, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let mut client = c.connect(third);
    assert_eq!(
        c.call(&mut client, &[b"SET", b"key", &vec![b'x'; 400_000]], SECOND).expect("a reply").as_error(),
        None
    );
    leave_free(&disks[full - 1], MB / 2);
    c.run_for(2 * SECOND);

    c.crash(leader);
    c.run_for(10 * SECOND);
    let mut client = c.connect(full);
    assert_eq!(c.call(&mut client, &[b"STRLEN", b"key"], 20 * SECOND).expect("a reply").as_error(), None);
}

/// Another program fills the disk of one follower. The others drop the log that it lacks, and it catches up
/// when it has room.
#[test]
fn a_full_follower_does_not_fill_the_other_disks() {
    let (mut c, disks) = three_nodes(0);
    let leader = c.leader().expect("a leader");
    let full = leader % 3 + 1;
    for (n, disk) in (1..).zip(&disks) {
        disk.set_capacity(Some(if n == full { disk.used() + MB / 2 } else { 40 * MB }));
    }
    c.run_for(SECOND);

    let mut client = c.connect(leader);
    for written in 0..900 {
        c.run_for(50 * MS);
        let reply =
            c.call(&mut client, &[b"SET", b"key", &vec![b'x'; 100_000]], 20 * SECOND).expect("a reply");
        assert_eq!(reply.as_error(), None, "after {written} writes");
    }
    assert!(c.is_running(full), "{:?}", c.exit(full));

    disks[full - 1].set_capacity(None);
    assert!(c.wait_until_equal_digests(30 * SECOND));
}

/// A short command overwrites a value that is much larger in memory than in a snapshot. The estimate grows,
/// and a snapshot corrects it.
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

/// Clients only overwrite the keys of log 1. The entries of log 0 must not keep the log files.
#[test]
fn an_idle_log_does_not_fill_the_disk() {
    let mut host = Host::new(0, Settings::default().with("shard-logs", "separate").with("shards", "2"));
    assert!(host.c.run_until(|c| c.shards(1).len() == 2 && c.slots_to_move() == 0, 20 * SECOND));
    host.disk.set_capacity(Some(24 * MB));

    let is_in_log_1 = |key: &usize| quorate_keyspace::slot(key.to_string().as_bytes()) >= 8192;
    let keys = Vec::from_iter((0..).filter(is_in_log_1).take(70));
    for (n, key) in keys.iter().cycle().take(350).enumerate() {
        assert!(host.accepts_write(*key), "write {n} is refused with {} bytes on disk", host.disk.used());
    }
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
    (Bug::FullDiskPreventsStart, start_without_room, 1),
    (Bug::HungBackupFillsDisk, hung_backup, 1),
    (Bug::DeletionsFillDisks, burst_of_deletions, 1),
    (Bug::BacklogFillsDisk, backlog_without_room, 1),
];
