//! What an owner reports is what becomes free when the owner goes.

use crate::allocator::{exclusive, peak_of, used};
use crate::{HOUR_MS, MB, Node};

/// The commands that build a value in 3,000 steps, and the changes of it.
const CASES: &[(&[&str], &[&str])] = &[
    (
        &["ZADD k # m#"],
        &["ZINCRBY k 977 m#", "ZREM k m#", "ZUNIONSTORE k 1 k", "COPY k j;DEL k;RENAME j k", "DEL k"],
    ),
    (&["ZADD k # %100"], &["ZINCRBY k 977 %100", "ZPOPMIN k 20"]),
    (&["SADD k %40"], &["SPOP k 5", "SADD k %41"]),
    (&["HSET k f# %400"], &["HSET k f# %400", "HEXPIRE k 900 FIELDS 1 f#", "EXPIRE k 9#", "FLUSHALL"]),
    (&["HSET k %50 v", "HEXPIRE k 900 FIELDS 1 %50"], &["HDEL k %50", "DEL k"]),
    (
        &["RPUSH k %500"],
        &[
            "LSET k # %500",
            "LTRIM k 20 -1",
            "LMOVE k k LEFT RIGHT",
            "LREM k 0 %500",
            "RENAME k k#;RENAME k# k",
            "RENAME k j;LPOP j 20;RENAME j k",
        ],
    ),
    (
        &["XADD k 1-# f %300", "XGROUP CREATE k g 0", "XREADGROUP GROUP g c STREAMS k >"],
        &["XDEL k 1-#", "XACK k g 1-#", "XADD k MAXLEN 9 * f v", "DEL k"],
    ),
    (&["QADD k a", "QADD k %600"], &["QADD k b", "DEL k"]),
    (
        &[r#"JSON.MERGE k $ {"m#":[#,"%200"]}"#],
        &["JSON.NUMINCRBY k $.m#[0] 1", "JSON.DEL k $.m#", "JSON.CLEAR k", "DEL k"],
    ),
    (
        &["JSON.SET k $ [] NX", r#"JSON.ARRAPPEND k $ "%300""#],
        &["JSON.SET k $[#] 1", "JSON.ARRTRIM k $ 20 -1"],
    ),
    (&["BF.INSERT k CAPACITY 3000000 ITEMS #"], &["BF.ADD k m#", "DEL k"]),
    (&["CF.INSERT k CAPACITY 4000000 ITEMS #"], &["CF.ADD k m#", "CF.DEL k #"]),
    (&["APPEND k %200"], &["SETRANGE k # y", "EXPIRE k 9#", "EXPIRE k 9#;SET k v", "RENAME k j;RENAME j k"]),
    (&["SET k# %200"], &["SET k# %200", "DEL k#", "FLUSHALL"]),
    (&["HSET k# a %50 b %50"], &["HSET k# a c", "FLUSHALL"]),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Holder {
    History,
    Views,
    /// The views outlive the history.
    Both,
    Digest,
}

/// The reported bytes, and those that the allocator gets back.
fn measure(build: &[&str], change: &str, holder: Holder) -> (usize, usize) {
    let mut node = Node::new();
    build.iter().for_each(|text| node.repeat(text, 0..3000));
    node.set_history(if matches!(holder, Holder::History | Holder::Both) { HOUR_MS } else { 0 }, 1000 * MB);
    if holder == Holder::Digest {
        node.keyspace.content_digest_begin();
    }
    let (mut views, version) = (Vec::new(), node.keyspace.version());
    for round in 0..12 {
        if matches!(holder, Holder::Views | Holder::Both) && round % 3 == 0 {
            views.push(node.open_view());
        }
        change.split(';').for_each(|text| node.repeat(text, (0..5).map(|n| 47 * (5 * round + n))));
    }
    assert!(node.keyspace.version() > version, "{change} has changed nothing");
    if !views.is_empty() {
        views.remove(1);
        node.set_history(0, 1000 * MB);
    }
    node.free_garbage();
    let (reported, before) = (node.keyspace.retained().total(), used());
    views.clear();
    node.set_history(0, 1000 * MB);
    node.keyspace.content_digest_abort();
    node.free_garbage();
    assert_eq!(node.keyspace.retained().total(), 0);
    (reported, before - used())
}

/// The cases whose count is off by more than 3 % and the fixed memory of the holders.
fn miscounted(cases: &[(&[&str], &[&str])], holder: Holder) -> Vec<String> {
    let _alone = exclusive();
    let all = cases.iter().flat_map(|(build, changes)| changes.iter().map(move |change| (build, change)));
    let check = |(build, change): (&&[&str], &&str)| {
        let (reported, freed) = measure(build, change, holder);
        (reported.abs_diff(freed) > freed * 3 / 100 + (48 << 10))
            .then(|| format!("{}, {change}: {reported} reported, {freed} freed", build[0]))
    };
    all.filter_map(check).collect()
}

#[test]
fn the_history_reports_its_memory() {
    assert_eq!(miscounted(CASES, Holder::History), [""; 0]);
}

#[test]
fn views_report_shared_memory_once() {
    assert_eq!(miscounted(CASES, Holder::Views), [""; 0]);
}

#[test]
fn views_take_over_the_count_from_the_history() {
    assert_eq!(miscounted(CASES, Holder::Both), [""; 0]);
}

#[test]
fn a_scan_reports_its_memory() {
    assert_eq!(miscounted(CASES, Holder::Digest), [""; 0]);
}

#[test]
fn deleted_values_report_their_memory_and_are_freed_in_slices() {
    let _alone = exclusive();
    for (build, _) in CASES {
        let mut node = Node::new();
        build.iter().for_each(|text| node.repeat(text, 0..3000));
        node.run(&["DEL k", "FLUSHALL"]);
        let (reported, before) = (node.keyspace.retained().lazy_free, used());
        assert!(node.keyspace.free_garbage(10) || build[0].starts_with("APPEND"), "{build:?}");
        node.free_garbage();
        let freed = before - used();
        assert!(reported.abs_diff(freed) <= freed / 20, "{build:?}: {reported} reported, {freed} freed");
    }
}

#[test]
fn a_change_in_a_large_document_or_filter_retains_only_its_path() {
    let _alone = exclusive();
    for (build, change) in [
        (r#"JSON.MERGE k $ {"m#":[#,"%2000"]}"#, "JSON.NUMINCRBY k $.m#[0] 1"),
        ("BF.INSERT k CAPACITY 75000000 ITEMS #", "BF.ADD k m#"),
        ("CF.INSERT k CAPACITY 100000000 ITEMS #", "CF.ADD k m#"),
    ] {
        let mut node = Node::new();
        node.repeat(build, 0..5000);
        node.set_history(HOUR_MS, 1000 * MB);
        let before = used();
        let peak = peak_of(|| (0..50).for_each(|n| node.repeat(change, std::iter::once(97 * n)))) - before;
        let counted = node.keyspace.retained().history;
        assert!(
            counted > 0 && peak.max(counted) < 50 * (64 << 10),
            "{change}: {peak} used, {counted} counted"
        );
    }
}

#[cfg(feature = "injected")]
#[test]
fn uncounted_copies_are_caught() {
    let bug = quorate_inject::Bug::CopiedNodesUncounted;
    assert!(!crate::with_bug(Some(bug), || miscounted(&CASES[..1], Holder::History)).is_empty());
}
