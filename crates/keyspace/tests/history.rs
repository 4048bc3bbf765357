//! The history. The checker compares every reply as of a past moment with that of a copy of the keyspace,
//! taken at that moment.

use quorate_keyspace::{Keyspace, ReadView, Reply};
use quorate_resp::Protocol;

use crate::families::lines::Lines;
use crate::read_views::{UNLIMITED, apply_next, check, read, tick};
use crate::replica::{Replica, START_MS, describe, restore};

const HOUR_MS: u64 = 3_600_000;

fn with_history(bytes_max: usize) -> Replica {
    let mut replica = Replica::new(1);
    replica.keyspace.set_history(HOUR_MS, bytes_max, replica.time_ms);
    replica
}

/// Returns the current moment, and lets the log time pass it.
fn moment(replica: &mut Replica) -> u64 {
    tick(replica);
    replica.time_ms - 1
}

fn at(replica: &Replica, time_ms: u64, line: &str) -> String {
    read(replica, &ReadView::of_history(time_ms), 0, line)
}

fn changes(replica: &Replica, key: &str) -> String {
    let mut out = Vec::new();
    let mut reply = Reply::new(&mut out, Protocol::Resp2);
    Keyspace::reply_history(&[&replica.keyspace], 0, key.as_bytes(), 100, &mut reply).unwrap();
    describe(&out).replace('"', "")
}

/// Drops all changes up to a time.
fn trim(replica: &mut Replica, until_ms: u64) {
    replica.keyspace.set_history(HOUR_MS, UNLIMITED, until_ms + HOUR_MS + 1000);
    while replica.keyspace.free_garbage(1000) {}
}

#[test]
fn every_moment_reads_as_it_was() {
    read_past_moments(&[0]);
}

#[test]
#[ignore = "extended"]
fn every_moment_reads_as_it_was_with_more_seeds() {
    read_past_moments(&[1, 2]);
}

fn read_past_moments(seeds: &[u64]) {
    for &seed in seeds {
        let (mut replica, mut plain, mut lines) =
            (with_history(UNLIMITED), Replica::new(1), Lines::new(seed));
        let mut moments = Vec::new();
        for step in 0..2400 {
            apply_next(&mut lines, [&mut replica, &mut plain]);
            if step % 200 == 100 {
                moments.push((moment(&mut replica), restore(&plain.snapshot())));
                tick(&mut plain);
            }
        }
        for (time_ms, copy) in &moments {
            check(&replica.keyspace, &ReadView::of_history(*time_ms), copy, &mut lines);
        }
        let views = Vec::from_iter(
            moments.iter().map(|(time_ms, _)| replica.keyspace.open_view(Some(*time_ms)).unwrap()),
        );
        for until_ms in [moments[6].0, replica.time_ms] {
            (0..200).for_each(|_| apply_next(&mut lines, [&mut replica, &mut plain]));
            trim(&mut replica, until_ms);
            views
                .iter()
                .zip(&moments)
                .for_each(|(view, (_, copy))| check(&replica.keyspace, view, copy, &mut lines));
        }
        assert!(moments.iter().any(|(_, copy)| copy.keys() > 10));
        assert_eq!(replica.keyspace.digest(), plain.keyspace.digest(), "the history does not affect apply");
    }
}

#[test]
pub(crate) fn a_snapshot_of_the_past_outlives_the_history() {
    let mut replica = with_history(UNLIMITED);
    replica.run(0, "MSET k old gone old");
    let then = moment(&mut replica);
    replica.run(0, "MSET k new added new");
    replica.run(0, "DEL gone");
    let view = replica.keyspace.open_view(Some(then)).unwrap();
    trim(&mut replica, then + 1);
    assert_eq!(replica.keyspace.history_usage().1, 0);
    assert!(at(&replica, then, "GET k").contains("TOOOLD"));
    assert_eq!(
        ["GET k", "GET gone", "DBSIZE"].map(|line| read(&replica, &view, 0, line)),
        ["\"old\"", "\"old\"", "2"]
    );
}

#[test]
pub(crate) fn the_memory_limit_drops_the_oldest_moments() {
    let mut replica = with_history(50_000);
    let mut moments = Vec::new();
    for n in 0..100 {
        replica.run(0, &format!("SET k {}", "v".repeat(1000 + n)));
        moments.push(moment(&mut replica));
        assert!(replica.keyspace.history_usage().1 <= 50_000);
    }
    let is_kept = |(n, time_ms): (usize, &u64)| match at(&replica, *time_ms, "STRLEN k") {
        reply if reply.contains("TOOOLD") => false,
        reply => {
            assert_eq!(reply, (1000 + n).to_string());
            true
        }
    };
    let kept = Vec::from_iter(moments.iter().enumerate().map(is_kept));
    assert!(kept.is_sorted() && !kept[50] && kept[80], "{kept:?}");
}

#[test]
pub(crate) fn a_job_that_was_rolled_back_has_changed_nothing() {
    let mut replica = with_history(UNLIMITED);
    replica.run(0, "SET k old");
    let before = changes(&replica, "k");
    replica.run_args(
        0,
        &[b"QSAGA", b"q", b"s", b"STEP", b"EVAL \"redis.call('SET', 'k', 'new') error('no')\" 0", b"CALL"],
    );
    tick(&mut replica);
    assert_eq!(replica.run(0, "GET k"), "\"old\"");
    assert_eq!(changes(&replica, "k"), before);
}

#[test]
fn the_changes_of_a_key_have_their_time_and_cause() {
    let mut replica = with_history(UNLIMITED);
    for line in [
        "SET k v PX 1",
        "PING",
        "PING",
        "GET k",
        "MSET k v other secret",
        "EVAL return(redis.call('APPEND','k','w')) 0",
        "FLUSHDB",
    ] {
        replica.run(0, line);
        replica.time_ms += 1;
    }
    let text = changes(&replica, "k");
    let newest_first = [
        "FLUSHDB",
        "APPEND",
        "MSET",
        "4 more arguments",
        &(START_MS + 1).to_string(),
        &(START_MS + 1).to_string(),
        "expired",
        &START_MS.to_string(),
        "PX",
    ];
    let places = newest_first.map(|word| text.find(word));
    assert!(places[0].is_some() && places.is_sorted() && !text.contains("secret"), "{text}");
}

#[test]
fn a_large_string_that_changes_in_place_is_not_kept() {
    let mut replica = with_history(UNLIMITED);
    replica.run(0, "SETRANGE k 2000000 a");
    let early = moment(&mut replica);
    replica.run(0, "APPEND k b");
    let late = moment(&mut replica);
    replica.run(0, "DEL k");
    assert!(at(&replica, early, "STRLEN k").contains("TOOOLD"));
    assert_eq!(at(&replica, late, "STRLEN k"), "2000002");
}

#[test]
fn a_new_ttl_keeps_the_past_of_a_large_string_until_it_changes_in_place() {
    let mut replica = with_history(UNLIMITED);
    replica.run(0, "SETRANGE k 2000000 a");
    let then = moment(&mut replica);
    (0..3).for_each(|_| _ = replica.run(0, "EXPIRE k 100"));
    assert_eq!(at(&replica, then, "STRLEN k"), "2000001");
    replica.run(0, "APPEND k b");
    assert!(at(&replica, then, "STRLEN k").contains("TOOOLD"));
    assert!(replica.keyspace.history_usage().1 < 10_000);
}

#[test]
fn an_open_snapshot_keeps_a_large_string() {
    let mut replica = with_history(UNLIMITED);
    replica.run(0, "SETRANGE k 2000000 a");
    let then = moment(&mut replica);
    let view = replica.keyspace.open_view(Some(then)).unwrap();
    replica.run(0, "APPEND k b");
    trim(&mut replica, then + 1);
    assert_eq!(read(&replica, &view, 0, "STRLEN k"), "2000001");
}

#[test]
fn large_elements_that_are_replaced_or_removed_count_towards_the_limit() {
    let large = "v".repeat(200_000);
    for line in [format!("HSET h f {large}"), "LPOP l".to_owned()] {
        let mut replica = with_history(UNLIMITED);
        replica.run(0, &format!("HSET h f {large}"));
        (0..30).for_each(|_| drop(replica.run(0, &format!("RPUSH l {large}"))));
        let before = replica.keyspace.history_usage().1;
        (0..20).for_each(|n| drop(replica.run(0, &line.replacen('v', &n.to_string(), 1))));
        let charged = replica.keyspace.history_usage().1 - before;
        assert!((20 * large.len()..30 * large.len()).contains(&charged), "{charged} for {}", &line[..4]);
    }
}

#[test]
fn every_moment_of_a_hot_key_is_found_across_flushes_and_databases() {
    let (mut replica, mut random, mut moments) = (with_history(UNLIMITED), Lines::new(1), Vec::new());
    for _ in 0..3000 {
        match random.below(300) {
            0 => replica.run(0, "FLUSHDB"),
            1..4 => replica.run(1, "INCR hot"),
            _ => replica.run(0, "INCR hot"),
        };
        moments.push((replica.run(0, "GET hot"), moment(&mut replica)));
    }
    for (from, until_ms) in [(0, 0), (1234, moments[1234].1)] {
        trim(&mut replica, until_ms);
        moments[from..]
            .iter()
            .for_each(|(value, time_ms)| assert_eq!(at(&replica, *time_ms, "GET hot"), *value));
    }
}
