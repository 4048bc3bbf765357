//! Regression tests for bugs that simulation runs have found.

use std::time::Duration;

use quorate_sim::{Link, Settings, SimCluster};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The disk became full within a snapshot: the file got its name all the same, too short as it was, and the
/// node could not be started again.
#[test]
fn a_snapshot_that_does_not_fit_on_the_disk_is_none() {
    let mut stopped = 0;
    for room in [0, 100_000, 200_000, 300_000, 450_000] {
        let settings = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "0");
        // Else the node would not come so far.
        let settings = settings.with("disk-free-min", "1");
        let mut c = SimCluster::with(room, 3, settings);
        let leader = c.leader().unwrap();
        let (poor, mut client) = (leader % 3 + 1, c.connect(leader));
        let machine = c.machine(poor);
        let disk = c.world().disk(machine);
        for i in 0..60 {
            if i == 10 {
                disk.set_capacity(Some(disk.used() + room));
            }
            let (key, value) = (format!("key{}", i % 12), vec![b'x'; 30_000]);
            let reply = c.call(&mut client, &[b"SET", key.as_bytes(), &value], SECOND).unwrap();
            assert_eq!(reply.as_str(), Some("OK"));
        }
        c.run_for(SECOND);
        if let Some(ended) = c.exit(poor) {
            assert!(ended.is_err());
            stopped += 1;
        }
        disk.set_capacity(None);
        c.restart(poor);
        let healed = c.wait_until_equal_digests(10 * SECOND);
        assert!(healed, "room for {room} bytes: {:?}{}", c.exit(poor), c.describe());
    }
    assert!(stopped > 1, "the disk was full in {stopped} cases only");
}

/// A follower lost power while receiving a snapshot, and restarted at once. The leader kept sending on the
/// dead connection until TCP timed out after 30 s. Found by seed 4634.
#[test]
fn a_snapshot_on_its_way_to_a_node_that_loses_power_is_sent_again() {
    let settings = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "0");
    let mut c = SimCluster::with(7, 3, settings);
    let leader = c.leader().unwrap();
    let (behind, mut client) = (leader % 3 + 1, c.connect(leader));
    c.crash(behind);
    for i in 0..60 {
        let (key, value) = (format!("key{}", i % 12), vec![b'x'; 30_000]);
        let reply = c.call(&mut client, &[b"SET", key.as_bytes(), &value], SECOND).unwrap();
        assert_eq!(reply.as_str(), Some("OK"));
    }
    c.run_for(SECOND);
    let (from, to) = (c.machine(leader), c.machine(behind));
    let slow = Link { latency: 40 * MS..=40 * MS, ..Link::default() };
    for pause in 2..12 {
        c.world().network().set_link(from, to, Some(slow.clone()));
        c.start(behind);
        c.run_for(pause * 20 * MS);
        // The paused node does not read what arrives.
        c.world().pause(to);
        c.run_for(SECOND / 2);
        c.power_loss(behind);
        c.world().network().set_link(from, to, None);
        c.start(behind);
        assert!(c.wait_until_equal_digests(3 * SECOND), "{pause}{}", c.describe());
        c.crash(behind);
        for i in 0..60 {
            let (key, value) = (format!("key{}", i % 12), vec![b'y'; 30_000]);
            let reply = c.call(&mut client, &[b"SET", key.as_bytes(), &value], SECOND).unwrap();
            assert_eq!(reply.as_str(), Some("OK"));
        }
        c.run_for(SECOND);
    }
}

/// A leader died between the two steps of a change of the voters: its successor never made the second one,
/// and refused every other change because one was under way.
#[test]
fn a_change_of_the_voters_that_its_leader_does_not_live_to_end_is_ended() {
    let mut joint = 0;
    for seed in 0..20 {
        let mut c = SimCluster::new(seed, 3);
        let leader = c.leader().unwrap();
        let removed = leader % 3 + 1;
        let mut client = c.connect(leader);
        c.run_until(|_| client.is_connected(), SECOND);
        client.send(&[b"QUORATE", b"NODE", b"REMOVE", removed.to_string().as_bytes()]);
        // The entry of the first step is on its way to the others.
        if !c.run_until(|c| c.view(leader).is_some_and(|v| v.joint), SECOND) {
            continue;
        }
        let pause = c.world().rng().u32(..3) * MS / 4;
        c.run_for(pause);
        c.crash(leader);
        joint += u32::from(c.numbers().any(|n| c.view(n).is_some_and(|v| v.joint)));
        c.start(leader);
        let whole = |c: &SimCluster| {
            c.leader()
                .and_then(|n| c.view(n))
                .is_some_and(|v| !v.joint && v.quorum_ms.is_some_and(|ms| ms < 500))
        };
        assert!(c.run_until(whole, 10 * SECOND), "seed {seed}{}", c.describe());
        // And the next change is possible.
        let through = c.numbers().find(|n| *n != removed).unwrap();
        let serves = |c: &SimCluster| c.numbers().all(|n| c.view(n).is_some_and(|v| v.leader.is_some()));
        assert!(c.run_until(serves, 10 * SECOND), "seed {seed}{}", c.describe());
        let mut client = c.connect(through);
        let id = removed.to_string();
        let reply =
            c.call(&mut client, &[b"QUORATE", b"NODE", b"REMOVE", id.as_bytes()], 10 * SECOND).unwrap();
        let gone = reply.as_error().is_none_or(|error| error.contains("is not a member"));
        assert!(gone, "seed {seed}: {reply:?}{}", c.describe());
    }
    assert!(joint > 0, "no leader was lost in the middle of a change");
}

/// A node repeats a removal that a change of the leader has interrupted. The new leader refused it because of
/// its own first step.
#[test]
fn a_repeated_removal_completes_its_interrupted_change_of_the_voters() {
    let mut repeated = 0;
    for seed in 0..12 {
        let mut c = SimCluster::new(seed, 3);
        let leader = c.leader().unwrap();
        let (removed, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let id = removed.to_string();
        let line: [&[u8]; 4] = [b"QUORATE", b"NODE", b"REMOVE", id.as_bytes()];
        let (mut first, mut second) = (c.connect(leader), c.connect(third));
        c.run_until(|_| first.is_connected() && second.is_connected(), SECOND);
        first.send(&line);
        c.run_until(|c| c.view(leader).is_some_and(|v| v.joint), SECOND);
        c.run_for(seed as u32 % 3 * MS / 4);
        c.crash(leader);
        c.start(leader);
        if c.run_until(|c| c.numbers().any(|n| c.view(n).is_some_and(|v| v.joint && v.is_leader)), 5 * SECOND)
        {
            repeated += 1;
            assert_eq!(c.call(&mut second, &line, 10 * SECOND).unwrap().as_error(), None, "seed {seed}");
        }
    }
    assert!(repeated > 0, "no leader has inherited the change");
}

/// Freshly started nodes of the released version do not know the other nodes' start counts yet, and admit an
/// older copy of a data directory. The copy finds the record of its later start in the log. If it kept
/// running, every write of its clients would be skipped as belonging to an earlier run.
#[test]
fn an_older_copy_that_was_let_in_stops_when_it_finds_out() {
    let _as_released = quorate_inject::inject(Some(quorate_inject::Bug::StartsKnownOnceApplied));
    let mut found_out = 0;
    for seed in 0..6 {
        let mut c = SimCluster::new(seed, 3);
        let n = c.leader().unwrap() % 3 + 1;
        let machine = c.machine(n);
        c.crash(n);
        let image = c.world().disk(machine).image("data");
        c.start(n);
        c.run_for(SECOND);
        c.numbers().for_each(|n| c.crash(n));
        c.world().disk(machine).restore("data", &image).expect("no process uses the data directory");
        c.numbers().for_each(|n| c.start(n));
        c.run_for(5 * SECOND);
        if let Some(ended) = c.exit(n) {
            let why = ended.expect_err("it does not end without a reason").to_string();
            assert!(why.contains("is an older copy"), "seed {seed}: {why}");
            found_out += 1;
            continue;
        }
        let digests = c.digests();
        let at = |n: usize| digests.iter().find(|d| d.0 == n).map(|d| d.1);
        let leader = c.leader().expect("two nodes are whole");
        assert!(at(n) < at(leader), "seed {seed}: an older copy follows{}", c.describe());
    }
    assert!(found_out > 0, "no older copy was let in");
}

/// A voter returned with an older copy of its data directory. The only node that it could elect was lagging
/// and did not know of its later start either, so the two elected a leader that lacked acknowledged writes.
/// The third node was up and had rejected the copy. The copy must ask before it votes, and obey a rejection.
/// Found by seed 3081.
#[test]
fn an_older_copy_that_any_node_knows_of_elects_no_leader() {
    for seed in 0..6 {
        let mut c = SimCluster::new(seed, 3);
        let leader = c.leader().unwrap();
        let (copied, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let machine = c.machine(copied);
        let image = c.world().disk(machine).image("data");
        let (one, other) = ([c.machine(leader), machine], [c.machine(behind)]);
        c.world().network().partition(&one, &other);
        // A later start gives the copy away; without one, that it lacks what it acknowledged.
        if seed % 2 == 0 {
            c.restart(copied);
            c.run_for(SECOND);
        }
        let mut client = c.connect(leader);
        for i in 0..20 {
            let reply = c.call(&mut client, &[b"SET", format!("key{i}").as_bytes(), b"1"], SECOND).unwrap();
            assert_eq!(reply.as_str(), Some("OK"), "seed {seed}, write {i}");
        }
        c.crash(copied);
        c.world().disk(machine).restore("data", &image).expect("no process uses the data directory");
        let network = c.world().network();
        network.unblock(machine, other[0]);
        network.unblock(other[0], machine);
        c.start(copied);
        for _ in 0..50 {
            c.run_for(SECOND / 10);
            let elected = [copied, behind].into_iter().find(|n| c.view(*n).is_some_and(|v| v.is_leader));
            assert_eq!(elected, None, "seed {seed}{}", c.describe());
        }
        c.world().network().heal();
        c.run_for(3 * SECOND);
        let mut client = c.connect(behind);
        for i in 0..20 {
            let reply = c.call(&mut client, &[b"GET", format!("key{i}").as_bytes()], SECOND).unwrap();
            assert_eq!(reply.as_str(), Some("1"), "seed {seed}, read {i}{}", c.describe());
        }
    }
}

/// A clone of a follower's data directory was started elsewhere, and the leader credited the acknowledgements
/// of one process to the other. Found by seed 923.
#[test]
fn a_dir_that_runs_twice_is_counted_once() {
    for seed in 0..6 {
        let mut c = SimCluster::new(seed, 3);
        let leader = c.leader().unwrap();
        let copied = leader % 3 + 1;
        let mut client = c.connect(leader);
        for i in 0..60 {
            if i == 20 {
                c.start_clone(copied);
            }
            if i == 40 {
                c.crash_clone();
            }
            let reply = c.call(&mut client, &[b"SET", format!("key{i}").as_bytes(), b"1"], SECOND).unwrap();
            assert_eq!(reply.as_str(), Some("OK"), "seed {seed}, write {i}");
            let pause = c.world().rng().u32(..40) * MS;
            c.run_for(pause);
        }
        c.run_for(SECOND);
        let digests = c.digests();
        let of = |n: usize| digests.iter().find(|d| d.0 == n).map(|d| (d.1, d.2));
        let others: Vec<_> = c.numbers().filter(|n| *n != copied).map(of).collect();
        assert!(others[0].is_some() && others[0] == others[1], "seed {seed}: {digests:?}");
    }
}

/// Stalls a follower `stalls` times, each with `probes` requests of the other follower outstanding. Then
/// pauses the leader, and returns how long a write takes.
fn failover_after_stalls(seed: u64, stalls: u32, probes: u32) -> Duration {
    let mut c = SimCluster::new(seed, 3);
    c.run_for(SECOND + seed as u32 * 100 * MS);
    let leader = c.leader().unwrap();
    let (stalled, successor) = (c.machine(leader % 3 + 1), (leader + 1) % 3 + 1);
    let (leader, mut writer, mut operators) = (c.machine(leader), c.connect(successor), Vec::new());
    let mut probe_members = |c: &mut SimCluster| {
        let mut client = c.connect(successor);
        c.run_until(|_| client.is_connected(), SECOND);
        client.send(&[b"QUORATE", b"NODE", b"LIST"]);
        operators.push(client);
    };
    for _ in 0..stalls {
        c.world().pause(stalled);
        (0..probes).for_each(|_| probe_members(&mut c));
        c.run_for(400 * MS);
        c.world().resume(stalled);
        c.run_for(350 * MS);
    }
    // Only the successor gets this entry, so only it can be elected.
    c.world().network().block(leader, stalled);
    assert_eq!(c.call(&mut writer, &[b"SET", b"k", b"1"], SECOND).unwrap().as_str(), Some("OK"));
    c.world().pause(leader);
    let began = c.now();
    // When this probe of the leader is overdue, the estimate for the other follower determines the timeouts.
    probe_members(&mut c);
    assert_eq!(c.call(&mut writer, &[b"SET", b"k", b"2"], 10 * SECOND).unwrap().as_str(), Some("OK"));
    c.now() - began
}

/// A node that resumed answered all outstanding requests late. Its peer took the delay for the round-trip
/// time, and prolonged its election timeout when the leader failed.
#[test]
fn stalls_of_a_node_do_not_prolong_the_next_failover() {
    let took = [(1, 3), (4, 1)]
        .map(|(stalls, probes)| [0, 1, 2, 3, 4].map(|seed| failover_after_stalls(seed, stalls, probes)));
    assert!(took.as_flattened().iter().all(|time| *time < 500 * MS), "{took:?}");
}
