//! Random writes from the command table, on large and small values, with views, a history, capture, flushes
//! and four cores.
//!
//! A first run finds the live data and the working memory: it has no holders, and frees all garbage after
//! each command.

use quorate_inject::Bug;
use quorate_keyspace::command::{Categories, Flags, table};
use quorate_keyspace::{LAZY_FREE_BYTES_MAX, RUN_BYTES_MAX};

use crate::allocator::{exclusive, peak_of, used};
use crate::lines::{Line, Lines};
use crate::{Cores, HOUR_MS, MB, Node, line, with_bug};

const ENTRIES: usize = 80;
const HISTORY_BYTES_MAX: usize = 3 * MB;
/// The stated constant: the entry, the writes that are not counted yet, and the interpreters of the workers.
const CONSTANT_BYTES: usize = 8 * MB;
/// What may be missing from the counts between entries: spare capacity that differs between the runs, and
/// garbage of the interpreter.
const UNCOUNTED_BYTES_MAX: usize = 2 * MB;

/// The command, its repeated part, and how often that occurs. Each builds a value of about a megabyte.
const LARGE: [(&str, &str, usize); 10] = [
    ("RPUSH list:#", "%700", 1500),
    ("ZADD zset:#", "# m#", 8000),
    ("ZADD zset:#", "# %300", 2000),
    ("SADD set:#", "%200", 3000),
    ("HSET hash:#", "m# %200", 3000),
    ("XADD stream:# *", "f %100000", 8),
    ("SET string:#", "%900000", 1),
    ("JSON.MSET json:0 $ {}", r#"json:0 $.m# [#,"%700"]"#, 1500),
    ("BF.INSERT bloom:# CAPACITY 700000 ITEMS", "#", 500),
    ("CF.INSERT cuckoo:# CAPACITY 1000000 ITEMS", "#", 2000),
];
/// Short commands that retire or copy much.
const BURSTS: [&str; 6] = [
    "SORT list:0 BY nosort STORE list:3",
    "ZUNIONSTORE zset:3 1 zset:0",
    "SUNIONSTORE set:3 set:0 set:1",
    "BITOP NOT string:3 string:0",
    "HSET hash:0 m#0 %200",
    "EVAL for~i=1,40~do~redis.call('set',KEYS[1],ARGV[1])~end 1 script:# %20000",
];

fn large(kind: usize, key: usize) -> Line {
    let (command, part, count) = LARGE[kind];
    line(command, key).into_iter().chain((0..count).flat_map(|n| line(part, n))).collect()
}

fn workload(seed: u64) -> Vec<Vec<Line>> {
    let mut lines = Lines::new(seed);
    let all = table::all().flat_map(|command| std::iter::once(command).chain(command.subcommands));
    let writes = Vec::from_iter(all.filter(|command| {
        command.is_write()
            && !command.flags.contains(Flags::INTERNAL)
            && !command.categories.contains(Categories::ADMIN)
            && !["flush", "debug", "oncerestore"].iter().any(|name| command.name.starts_with(name))
    }));
    let entry = |n: usize| match (n % 40, lines.below(10)) {
        (kind @ 0..7, _) => (kind..LARGE.len()).step_by(7).map(|kind| large(kind, 0)).collect(),
        (7, _) => (0..60).map(|n| line(BURSTS[5], n)).collect(),
        // This retires more than all limits together, whatever the random entries are.
        (8, _) => (0..100).map(|n| line(BURSTS[0], n)).collect(),
        (25, _) => vec![line("XCFGSET changes CAPTURE *:1 VALUES MAXLEN 20", 0)],
        (39, _) => vec![line("FLUSHALL", 0)],
        (_, 0..2) => vec![large(lines.below(LARGE.len()), lines.below(4))],
        (9, _) | (_, 2) => {
            let burst = BURSTS[lines.below(BURSTS.len())];
            (0..60).map(|n| line(burst, n)).collect()
        }
        _ => (0..=lines.below(40))
            .map(|_| {
                let command = writes[lines.below(writes.len())];
                if lines.below(3) == 0 { lines.next() } else { lines.of_table(command) }
            })
            .collect(),
    };
    (0..ENTRIES).map(entry).collect()
}

/// For each entry: the peak of the live data with one command's working memory, and the live data afterwards.
fn live_data(entries: &[Vec<Line>]) -> Vec<(usize, usize)> {
    let (base, mut node, ping) = (used(), Node::new(), line("PING", 0));
    let measure = |entry: &Vec<Line>| {
        node.time_ms += 10;
        let peak = peak_of(|| {
            for (n, line) in entry.iter().enumerate() {
                // The random choices of a command depend on its position.
                node.apply(std::iter::repeat_n(&ping, n).chain([line]));
                node.free_garbage();
            }
        });
        (peak - base, used() - base)
    };
    entries.iter().map(measure).collect()
}

fn check(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let _alone = exclusive();
    let (entries, mut dice) = (workload(seed), Lines::new(seed));
    let expected = live_data(&entries);
    let (base, mut node, mut views, mut live_peak) = (used(), Node::new(), Vec::new(), 0);
    for (n, (entry, (entry_peak, live))) in entries.iter().zip(expected).enumerate() {
        // A history excludes parallel execution.
        let has_history = (n as u64 / 40 + seed).is_multiple_of(2);
        node.cores = (!has_history).then_some(Cores(bug));
        node.set_history(if has_history { HOUR_MS } else { 0 }, HISTORY_BYTES_MAX);
        match dice.below(8) {
            0 | 1 => views.push(node.open_view()),
            2 => views.extend(node.keyspace.open_view(Some(node.time_ms - 15))),
            3 if !views.is_empty() => drop(views.remove(dice.below(views.len()))),
            4 => node.free_garbage(),
            _ => {}
        }
        // Flushed keys count as live until new data replaces them (R184).
        let before = node.keyspace.retained();
        live_peak =
            entry_peak.max(if before.history + before.views > HISTORY_BYTES_MAX { live_peak } else { 0 });
        node.time_ms += 10;
        let peak = peak_of(|| with_bug(bug, || node.apply(entry))) - base;
        assert!(n != 25 || node.keyspace.capture_targets(b"set:1").count() > 0, "capture is on");
        let limits = HISTORY_BYTES_MAX + LAZY_FREE_BYTES_MAX + if has_history { 0 } else { RUN_BYTES_MAX };
        while node.keyspace.has_uncounted_garbage() {
            node.keyspace.free_garbage(100);
        }
        let (retained, used) = (node.keyspace.retained(), used() - base);
        if peak > live_peak + limits + CONSTANT_BYTES || used > live + retained.total() + UNCOUNTED_BYTES_MAX
        {
            return Err(format!(
                "seed {seed}, entry {n}: peak {peak} for {live_peak}; then {used} for {live} and {retained:?}"
            ));
        }
    }
    assert!(node.keyspace.speculation_peak_bytes() > 0, "seed {seed} ran nothing in parallel");
    Ok(())
}

/// `QUORATE_SEEDS=N` runs more seeds.
#[test]
fn the_peak_stays_within_the_live_data_and_the_limits() {
    check_seeds(1);
}

#[test]
#[ignore = "extended"]
fn the_peak_stays_within_the_limits_with_more_seeds() {
    check_seeds(2);
}

fn check_seeds(default_seeds: u64) {
    let seeds = std::env::var("QUORATE_SEEDS").map_or(default_seeds, |seeds| seeds.parse().unwrap());
    assert_eq!(Vec::from_iter((0..seeds).filter_map(|seed| check(seed, None).err())), [""; 0]);
}

#[cfg(feature = "injected")]
#[test]
#[ignore = "extended"]
fn random_writes_find_missing_limits_and_counts() {
    for bug in [Bug::LazyFreeUnbounded, Bug::CopiedNodesUncounted] {
        assert!((0..2).any(|seed| check(seed, Some(bug)).is_err()), "{bug:?}");
    }
}
