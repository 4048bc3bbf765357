//! The replicated state beside the keys takes about the memory that is counted for it, and respects
//! `maxmemory` (R215).

use crate::allocator::{exclusive, used};
use crate::{MB, Node, line};

/// One way to enlarge the bookkeeping.
struct Case {
    /// Runs first, and is not measured.
    setup: Vec<String>,
    /// Each runs once for each of `count` numbers, which are those of the next ONCE sessions.
    lines: Vec<String>,
    count: usize,
}

fn case(setup: &[&str], lines: &[&str], count: usize) -> Case {
    let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
    Case { setup: owned(setup), lines: owned(lines), count }
}

/// `count` words, with `@` replaced by their position.
fn words(text: &str, count: usize) -> String {
    Vec::from_iter((0..count).map(|n| text.replace('@', &n.to_string()))).join(" ")
}

/// Each takes between 2 and 12 MB without a limit.
fn cases() -> Vec<Case> {
    let jobs = Vec::from_iter((0..200).map(|n| format!("QADD q x ID job:{n}")));
    let jobs = Vec::from_iter(jobs.iter().map(String::as_str));
    let functions = words("redis.register_function('f#_@',function()~end)", 25).replace(' ', "~");

    vec![
        case(&[], &["ONCE"], 12_000),
        case(&[], &["ONCE", "ONCE # 1 INCR n"], 10_000),
        case(&["ONCE"; 200], &Vec::from_iter(full_windows().iter().map(String::as_str)), 200),
        case(&["SET v %5000"], &["ONCE", "ONCE # 1 GET v"], 600),
        case(&[], &["GETLEASE k# 100000"], 15_000),
        case(&[], &["GETLEASE %900 100000"], 1500),
        case(&[], &[&format!("BLPOP {} 0", words("k#:@", 500))], 30),
        case(&[], &["BLPOP %20000 0"], 80),
        case(&jobs, &[&format!("QWAIT q 0 {}", words("job:@", 200))], 150),
        case(&[], &["SCRIPT LOAD return~#--%20000"], 150),
        case(&[], &["EVAL return~#--%20000 0"], 150),
        case(&[], &[&format!("FUNCTION LOAD ^!lua~name=lib#\n{functions}")], 300),
        case(&[], &["ACL SETUSER u# on +get &a* &b"], 5000),
        case(&[], &["ACL SETUSER %20000"], 150),
        case(&[], &[&format!("ACL SETUSER u# {}", words("()", 500))], 40),
        case(&[], &[&format!("ACL SETUSER u# {}", words("&@", 1000))], 100),
    ]
}

fn full_windows() -> Vec<String> {
    Vec::from_iter((1..=260).map(|n| format!("ONCE # {n} INCR n")))
}

/// The allocated and the counted bytes that a case adds.
fn measure(case: &Case, maxmemory: usize) -> (usize, usize) {
    let mut node = Node::new();
    node.run(&[&format!("\0directory.set config.maxmemory {maxmemory}"), "SET n 0", "EVAL return~0 0"]);

    // The tokens of sessions are consecutive only while the time stands still.
    let start = node.open_session() + 1;
    let end = start + case.count;
    node.apply(&Vec::from_iter(case.setup.iter().map(|text| line(text, 0))));
    let (allocated, counted) = (used(), node.keyspace.bookkeeping_bytes());

    for first in (start..end).step_by(500) {
        for text in &case.lines {
            node.apply(&Vec::from_iter((first..end.min(first + 500)).map(|n| line(text, n))));
        }
    }
    (used() - allocated, node.keyspace.bookkeeping_bytes() - counted)
}

fn describe(case: &Case, bytes: (usize, usize)) -> String {
    format!("{:.50}: {bytes:?} allocated and counted", case.lines.last().unwrap())
}

#[test]
fn each_kind_is_counted_at_its_real_size() {
    let _alone = exclusive();
    let is_wrong = |case: &Case| {
        let (allocated, counted) = measure(case, 0);
        let is_close = allocated.abs_diff(counted) < allocated / 4;
        (!is_close || allocated < 2 * MB).then(|| describe(case, (allocated, counted)))
    };
    assert_eq!(Vec::from_iter(cases().iter().filter_map(is_wrong)), [""; 0]);
}

/// The cases that take much more than a quarter of `maxmemory`.
fn unbounded(cases: &[Case]) -> Vec<String> {
    let _alone = exclusive();
    let is_unbounded = |case: &Case| {
        let bytes = measure(case, 4 * MB);
        (bytes.0 > 3 * MB / 2).then(|| describe(case, bytes))
    };
    cases.iter().filter_map(is_unbounded).collect()
}

#[test]
fn each_kind_stays_within_its_share_of_maxmemory() {
    assert_eq!(unbounded(&cases()), [""; 0]);
}

/// The memory that counts towards a `maxmemory` of 4 MB, after each database has had a key.
fn counted_after_using_all_databases() -> usize {
    let _alone = exclusive();
    let before = used();
    let mut node = Node::new();
    node.run(&[&format!("\0directory.set config.maxmemory {}", 4 * MB)]);
    for db in 1..16 {
        node.run(&["SET k v", &format!("MOVE k {db}")]);
    }
    node.run(&["FLUSHALL"]);
    node.free_garbage();
    used() - before - node.keyspace.retained().total()
}

#[test]
fn most_of_maxmemory_is_left_for_the_keys() {
    assert!(counted_after_using_all_databases() < MB + MB / 4);
}

#[cfg(feature = "injected")]
#[test]
fn bookkeeping_that_takes_the_memory_of_the_keys_is_caught() {
    use quorate_inject::Bug;

    assert!(!crate::with_bug(Some(Bug::BookkeepingUnbounded), || unbounded(&cases()[..1])).is_empty());
    assert!(crate::with_bug(Some(Bug::BookkeepingEvictsAllKeys), counted_after_using_all_databases) > 4 * MB);
}
