//! High latency between nodes, as with remote regions, a saturated link or a busy machine. A slow heartbeat
//! is late, not lost (R55).

use std::time::Duration;

use quorate_resp::Value;
use quorate_sim::{Link, SimCluster};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// Gives each pair of nodes its round trip.
fn set_round_trips(c: &mut SimCluster, round_trips: &[(usize, usize, u32)]) {
    for (a, b, ms) in round_trips {
        let (a, b) = (c.machine(*a), c.machine(*b));
        let latency = *ms * MS / 2;
        let link = Link { latency: latency..=latency + latency / 20, ..Link::default() };
        c.world().network().set_link(a, b, Some(link.clone()));
        c.world().network().set_link(b, a, Some(link));
    }
}

/// The latency of a write to node `n` after an idle period.
fn write_after(c: &mut SimCluster, n: usize, idle: Duration) -> Duration {
    c.run_for(idle);
    let mut client = c.connect(n);
    let begin = c.now();
    let reply = c.call(&mut client, &[b"SET", b"k", b"v"], 10 * SECOND);
    assert_eq!(reply.unwrap_or_else(|e| panic!("{e}{}", c.describe())), Value::Simple("OK".into()));
    c.now() - begin
}

fn term(c: &SimCluster) -> u64 {
    c.numbers().filter_map(|n| Some(c.view(n)?.term)).max().expect("one runs")
}

#[test]
fn idle_clusters_take_writes_at_any_distance() {
    for (seed, ms) in [(1, 46), (2, 150), (3, 600)] {
        let mut c = SimCluster::new(seed, 3);
        set_round_trips(&mut c, &[(1, 2, ms), (1, 3, ms), (2, 3, ms)]);
        c.run_for(3 * SECOND);
        let before = term(&c);
        for n in 1..=3 {
            let took = write_after(&mut c, n, SECOND);
            // To the leader, to a majority, and back.
            assert!(took < ms * MS * 9 / 4 + 20 * MS, "{ms} ms: node {n} took {took:?}");
        }
        assert_eq!(term(&c), before, "{ms} ms: late is not lost");
    }
}

/// A binary search of the followers' logs would take about 40 round trips.
#[test]
fn a_failover_takes_few_round_trips_also_with_a_long_log() {
    const ROUND_TRIP_MS: u32 = 100;
    let mut c = SimCluster::new(4, 3);
    let mut client = c.connect(1);
    for _ in 0..1000 {
        c.call(&mut client, &[b"INCR", b"n"], SECOND).expect("the cluster is healthy");
    }
    set_round_trips(&mut c, &[(1, 2, ROUND_TRIP_MS), (1, 3, ROUND_TRIP_MS), (2, 3, ROUND_TRIP_MS)]);
    c.run_for(8 * SECOND);

    let leader = c.leader().expect("there is a leader");
    c.crash(leader);
    assert!(c.run_until(|c| c.leader().is_some_and(|new| new != leader), 5 * SECOND), "{}", c.describe());
    let took = write_after(&mut c, leader % 3 + 1, Duration::ZERO);
    assert!(took < 10 * ROUND_TRIP_MS * MS, "{took:?}");
}

/// Two near each other, and one far away. The leader dies: one of those near each other, or the one far away.
#[test]
fn three_regions_bear_the_loss_of_one() {
    for lost in 2..=3 {
        let mut c = SimCluster::new(10 + lost as u64, 3);
        set_round_trips(&mut c, &[(1, 2, 10), (2, 3, 80), (1, 3, 150)]);
        c.run_for(2 * SECOND);
        let mut client = c.connect(1);
        let reply =
            c.call(&mut client, &[b"QUORATE", b"FAILOVER", b"TO", lost.to_string().as_bytes()], 5 * SECOND);
        assert!(c.run_until(|c| c.leader() == Some(lost), 5 * SECOND), "{reply:?}{}", c.describe());
        c.run_for(SECOND);
        c.crash(lost);
        let took = write_after(&mut c, lost % 3 + 1, Duration::ZERO);
        assert!(took < 5 * SECOND, "without node {lost}: {took:?}");
        c.run_for(SECOND);
        let before = term(&c);
        let took = write_after(&mut c, lost % 3 + 1, 2 * SECOND);
        assert!(took < 400 * MS, "without node {lost}: {took:?}");
        assert_eq!(term(&c), before);
    }
}
