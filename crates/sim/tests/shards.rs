//! One database over several shards.

use std::time::Duration;

use quorate_resp::Value;
use quorate_sim::{Settings, SimCluster};

use crate::simulation::log_if_asked;

const SECOND: Duration = Duration::from_secs(1);

/// A cluster of three nodes with `shards` shards.
fn cluster(seed: u64, shards: usize) -> SimCluster {
    let config =
        vec![("shard-logs".to_owned(), "separate".to_owned()), ("shards".to_owned(), shards.to_string())];
    SimCluster::with(seed, 3, Settings { config, ..Settings::default() })
}

/// A reply in short.
fn show(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(", ")),
        Value::Int(n) => n.to_string(),
        value if value.is_null() => "null".to_owned(),
        value => match value.as_error() {
            Some(error) => format!("-{error}"),
            None => value.as_str().unwrap_or_default().to_owned(),
        },
    }
}

#[test]
fn each_node_serves_the_keys_of_all_shards() {
    log_if_asked();
    let mut c = cluster(1, 4);
    let mut clients: Vec<_> = c.numbers().map(|n| c.connect(n)).collect();
    for n in 0..30 {
        let (key, value) = (format!("key{n}"), n.to_string());
        let reply = c.call(&mut clients[n % 3], &[b"SET", key.as_bytes(), value.as_bytes()], SECOND);
        assert_eq!(reply.unwrap(), Value::Simple("OK".into()), "{key}");
        let read = c.call(&mut clients[(n + 1) % 3], &[b"GET", key.as_bytes()], SECOND);
        assert_eq!(read.unwrap(), Value::Bulk(value.into_bytes()), "{key}");
    }
}

#[test]
fn commands_and_transactions_touch_keys_of_any_shards() {
    log_if_asked();
    let mut c = cluster(2, 4);
    let mut client = c.connect(2);
    let mut call = |line: &str| {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let reply = c.call(&mut client, &args, 5 * SECOND).unwrap_or_else(|e| panic!("{line}: {e}"));
        show(&reply)
    };
    for (line, expected) in [
        ("MSET a 1 b 2 c 3 d 4 e 5", "OK"),
        ("MGET a b c d e f", "[1, 2, 3, 4, 5, null]"),
        ("DEL a b x", "2"),
        ("EXISTS a b c d", "2"),
        ("DBSIZE", "3"),
        ("RENAME c c2", "OK"),
        ("GET c2", "3"),
        ("RPUSH l1 x y z", "3"),
        ("LMOVE l1 l2 LEFT RIGHT", "x"),
        ("LRANGE l2 0 -1", "[x]"),
        ("SADD s1 1 2 3", "3"),
        ("SADD s2 2 3 4", "3"),
        ("SUNIONSTORE s3 s1 s2", "4"),
        ("SINTER s1 s2", "[2, 3]"),
        (
            "EVAL \
             redis.call('set','q1','v');redis.call('set','q2','w');return{redis.call('get','q1'),redis.call('get','d')} \
             0",
            "[v, 4]",
        ),
        ("GET q2", "w"),
        ("BLPOP l9 l1 1", "[l1, y]"),
        ("MULTI", "OK"),
        ("INCR d", "QUEUED"),
        ("INCR e", "QUEUED"),
        ("GET s", "QUEUED"),
        ("EXEC", "[5, 6, null]"),
        ("FLUSHALL", "OK"),
        ("DBSIZE", "0"),
    ] {
        assert_eq!(call(line), expected, "{line}");
    }
}

/// How many shards each node leads.
fn led(c: &SimCluster) -> Vec<usize> {
    c.numbers().map(|n| c.shards(n).iter().filter(|(view, _)| view.is_leader).count()).collect()
}

#[test]
fn leaders_are_spread_stay_while_idle_fail_over_and_return() {
    log_if_asked();
    let mut c = cluster(3, 6);
    assert!(c.run_until(|c| led(c) == [2, 2, 2], 10 * SECOND), "{:?}", led(&c));
    let terms = |c: &SimCluster| c.shards(1).iter().map(|(view, _)| view.term).collect::<Vec<_>>();
    c.run_for(SECOND / 10);
    let before = terms(&c);
    c.run_for(2 * SECOND);
    assert_eq!(terms(&c), before);

    let all_are_led = |c: &SimCluster| led(c).iter().sum::<usize>() == 6;
    c.crash(1);
    assert!(c.run_until(all_are_led, SECOND), "{:?}", led(&c));
    c.start(1);
    let (mut client, end) = (c.connect(2), c.now() + 5 * SECOND);
    for n in 0.. {
        let reply = c.call(&mut client, &[b"INCR", format!("key{n}").as_bytes()], SECOND / 4);
        assert_eq!(reply.unwrap(), Value::Int(1));
        if c.run_until(|c| led(c) == [2, 2, 2], SECOND / 200) {
            break;
        }
        assert!(c.now() < end, "{:?}", led(&c));
    }

    // Faster than an election could be.
    c.stop(3);
    assert!(c.run_until(|c| all_are_led(c) && led(c)[2] == 0, SECOND / 5), "{:?}", led(&c));
}

#[test]
fn shards_bootstrap_without_the_first_node_which_does_not_disrupt_them_later() {
    log_if_asked();
    let mut c = cluster(4, 1);
    c.crash(1);
    let mut client = c.connect(2);
    let reply = c.call(&mut client, &[b"CONFIG", b"SET", b"shards", b"3"], 5 * SECOND);
    assert_eq!(show(&reply.unwrap()), "OK");
    assert!(c.run_until(|c| led(c).iter().sum::<usize>() == 3, 5 * SECOND), "{:?}", led(&c));
    let terms = |c: &SimCluster| c.shards(2).iter().map(|(view, _)| view.term).sum::<u64>();
    c.run_for(SECOND / 2);
    let before = terms(&c);
    c.start(1);
    assert!(c.run_until(|c| led(c) == [1, 1, 1], 5 * SECOND), "{:?}", led(&c));
    assert!(c.wait_until_equal_digests(5 * SECOND), "{}", c.describe());
    assert_eq!(terms(&c), before + 1, "one shard was handed over");
    assert!(c.shards(1).iter().all(|(view, _)| view.voters == [1, 2, 3]));
}
