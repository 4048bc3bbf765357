//! Each limit holds in the middle of an entry, and of a script.

use quorate_inject::Bug;
use quorate_keyspace::batch::{BatchBuilder, SEMANTICS};
use quorate_keyspace::{LAZY_FREE_BYTES_MAX, RUN_BYTES_MAX, Reply};
use quorate_resp::Protocol;

use crate::allocator::{exclusive, peak_of, used};
use crate::{Cores, HOUR_MS, MB, Node, with_bug};

/// The working memory of the commands in these tests.
const WORKING_BYTES: usize = 12 * MB;
/// The last cluster version whose scripts have no undo log.
const WITHOUT_UNDO: u16 = 8;

fn script_loop(count: usize, calls: &str) -> String {
    format!("EVAL for~i=1,{count}~do~{calls}~end 1 k#")
}

/// By how much one entry with `count` such commands raises the memory at its peak.
fn growth(node: &mut Node, text: &str, count: usize) -> usize {
    let before = used();
    peak_of(|| node.repeat(text, 0..count)) - before
}

/// The growth for each way to retire 150 MB in one entry.
fn growth_by_garbage(level: u16, bug: Option<Bug>) -> [usize; 3] {
    let _alone = exclusive();
    let mut node = Node::at_level(level);
    node.repeat("RPUSH a %1000", 0..1500);
    let sort = script_loop(100, "redis.call('sort','a','by','nosort','store','d')");
    let flush = script_loop(100, "redis.call('setrange','s',1500000,'x')~redis.call('flushall')");
    [("SORT a BY nosort STORE d", 100), (&sort, 1), (&flush, 1)].map(|(text, count)| {
        node.free_garbage();
        with_bug(bug, || growth(&mut node, text, count))
    })
}

fn growth_by_speculation(bug: Option<Bug>) -> usize {
    let _alone = exclusive();
    let mut node = Node { cores: Some(Cores(bug)), ..Node::new() };
    let text = script_loop(1000, "redis.call('set',KEYS[1],ARGV[1])") + " %50000";
    node.repeat(&text, 0..1);
    let grown = growth(&mut node, &text, 4);
    assert!(node.keyspace.speculation_peak_bytes() >= RUN_BYTES_MAX && node.keyspace.stats(0).keys == 4);
    grown
}

#[test]
fn deleted_values_are_freed_within_an_entry() {
    for level in [WITHOUT_UNDO, SEMANTICS] {
        let grown = growth_by_garbage(level, None);
        assert!(grown.iter().all(|grown| *grown < LAZY_FREE_BYTES_MAX + WORKING_BYTES), "{level}: {grown:?}");
    }
}

#[test]
fn speculation_falls_back_to_serial_execution() {
    let grown = growth_by_speculation(None);
    assert!(grown < RUN_BYTES_MAX + WORKING_BYTES, "{grown}");
}

#[cfg(feature = "injected")]
#[test]
fn missing_limits_are_caught() {
    let grown = growth_by_garbage(WITHOUT_UNDO, Some(Bug::LazyFreeUnbounded));
    assert!(grown.iter().all(|grown| *grown > LAZY_FREE_BYTES_MAX + WORKING_BYTES), "{grown:?}");
    assert!(growth_by_speculation(Some(Bug::SpeculationUnbounded)) > RUN_BYTES_MAX + WORKING_BYTES);
}

#[test]
fn old_values_are_dropped_within_a_script() {
    let _alone = exclusive();
    let rewrite = "redis.call('setrange','s'..i,900000,'y')";
    for (keep_ms, flushes) in [(0, false), (0, true), (HOUR_MS, false), (HOUR_MS, true)] {
        let mut node = Node::new();
        node.repeat("SETRANGE s# 900000 x", 1..=100);
        node.set_history(keep_ms, 4 * MB);
        let _view = node.open_view();
        node.run(&[if flushes { "FLUSHALL" } else { "PING" }]);
        assert_eq!(node.keyspace.view_usage().0, 1);
        let grown = growth(&mut node, &script_loop(100, rewrite), 1);
        assert!(grown < 4 * MB + LAZY_FREE_BYTES_MAX + WORKING_BYTES, "{grown} with {keep_ms} ms, {flushes}");
        assert_eq!(node.keyspace.view_usage().0, 0);
    }
}

#[test]
fn old_values_are_dropped_after_a_swap_that_may_be_rolled_back() {
    let _alone = exclusive();
    for (last_call, keys_of_db_0) in [("", 0), ("redis.call('setbit','k',4e9,1)", 100)] {
        let mut node = Node::new();
        node.repeat("SETRANGE s# 900000 x", 1..=100);
        node.run(&[&format!("\0directory.set config.request-memory-max {}", 400 * MB)]);
        node.set_history(HOUR_MS, 4 * MB);
        node.run(&["SWAPDB 2 3"]);

        let edits = "for~i=1,100~do~redis.call('setrange','s'..i,900000,'y')~end";
        let script = format!("EVAL redis.call('swapdb',0,1)~redis.call('select',1)~{edits}~{last_call} 0");
        let grown = growth(&mut node, &script, 1);
        assert!(grown < 4 * MB + LAZY_FREE_BYTES_MAX + WORKING_BYTES, "{grown}");
        assert_eq!(node.keyspace.stats(0).keys, keys_of_db_0);
    }
}

/// The growth when a script rewrites 60 documents of 1 MB, whose sizes stay the same.
fn growth_by_wide_paths(bug: Option<Bug>) -> usize {
    let _alone = exclusive();
    let mut node = Node::at_level(WITHOUT_UNDO);
    add_documents(&mut node);
    node.set_history(HOUR_MS, MB);
    with_bug(bug, || growth(&mut node, &script_loop(60, REWRITE_DOCUMENT), 1))
}

const REWRITE_DOCUMENT: &str = "redis.call('json.set','d'..i,'$[*][0]',2)";

fn add_documents(node: &mut Node) {
    node.repeat(&format!("JSON.SET d# $ [{}0]", "0,".repeat(2500)), 1..=60);
    node.repeat(r#"JSON.SET d# $[*] [1,"%400"]"#, 1..=60);
}

#[test]
fn an_undo_log_stays_within_the_limit_if_short_commands_edit_whole_values() {
    let _alone = exclusive();
    let mut node = Node::new();
    add_documents(&mut node);
    let fill = "redis.call('rpush','l#',math.fmod(i,4)==0~and~'x'~or~('y'):rep(200))";
    node.repeat(&script_loop(5000, fill), 1..=60);
    node.repeat(&script_loop(10_000, "redis.call('zadd','z#',i,('m'):rep(50)..i)"), 1..=60);
    node.run(&[&format!("\0directory.set config.request-memory-max {}", 8 * MB)]);

    let digest = |node: &mut Node| {
        let (mut batch, mut reply) = (BatchBuilder::new(), Vec::new());
        batch.command(0, &[b"DEBUG", b"DIGEST"]);
        node.apply_for(batch, &mut Reply::new(&mut reply, Protocol::Resp2));
        String::from_utf8(reply).unwrap()
    };
    let before = digest(&mut node);
    assert!(!before.starts_with('-'), "{before}");
    for edit in
        [REWRITE_DOCUMENT, "redis.call('lrem','l'..i,0,'x')", "redis.call('zremrangebyrank','z'..i,0,2000)"]
    {
        node.free_garbage();
        let grown = growth(&mut node, &script_loop(60, edit), 1);
        assert!(grown < 8 * MB + WORKING_BYTES, "{edit}: {grown}");
        assert_eq!(digest(&mut node), before, "{edit}");
    }
}

#[test]
fn old_documents_are_dropped_within_a_script() {
    let (grown, limit) = (growth_by_wide_paths(None), MB + LAZY_FREE_BYTES_MAX + WORKING_BYTES);
    assert!(grown < limit, "{grown}");
    #[cfg(feature = "injected")]
    assert!(growth_by_wide_paths(Some(Bug::WidePathWeighsLittle)) > limit);
}

#[test]
fn one_large_key_replaces_many_flushed_ones() {
    let _alone = exclusive();
    let mut node = Node::new();
    node.repeat("SET k# %5000", 0..2000);
    node.set_history(0, 4 * MB);
    let _view = node.open_view();
    node.run(&["FLUSHALL"]);
    (0..20).for_each(|_| node.run(&["SET s %1000000"]));
    assert_eq!(node.keyspace.view_usage().0, 1, "overwriting a key adds no data");
    node.run(&["SETRANGE s 8000000 x"]);
    assert_eq!(node.keyspace.view_usage().0, 0);
}

#[test]
fn a_small_write_does_not_free_a_huge_value_at_once() {
    let _alone = exclusive();
    let mut node = Node::new();
    node.repeat("RPUSH a %1000", 0..40_000);
    node.run(&["DEL a", "SET k v", "DEL k"]);
    assert!(node.keyspace.retained().lazy_free > 2 * LAZY_FREE_BYTES_MAX);
}

#[test]
fn short_commands_do_not_store_many_times_maxmemory_in_one_entry() {
    let _alone = exclusive();
    for text in [
        "SUNIONSTORE d# a#0",
        "SETRANGE d# 2000000 x",
        "COPY a d#",
        "BF.RESERVE d# 0.01 1450000",
        "CF.INSERT d# CAPACITY 2000000 ITEMS a",
        r#"JSON.SET d# $ [0,0,0,0,0,0,0,0,0,0];JSON.SET d# $[*] "%200000""#,
        "SUNIONSTORE t# a#0;RENAME t# d#",
        "EVAL redis.call('setrange','d#',2e6,1) 0",
        "EVAL redis.call('rpush',KEYS[1],unpack(redis.call('smembers',KEYS[2]))) 2 d# a#0",
        "EVAL redis.call('setbit',KEYS[1],16000000,1) 1 d#",
    ] {
        let [serial, parallel] = [None, Some(Cores(None))].map(|cores| {
            let mut node = Node { cores, ..Node::new() };
            node.repeat("SADD a %100000", 0..20);
            node.repeat("COPY a a#0", 0..100);
            node.run(&["\0directory.set config.maxmemory 70000000"]);
            node.apply(&Vec::from_iter(
                (0..100).flat_map(|n| text.split(';').map(move |text| crate::line(text, n))),
            ));
            (node.keyspace.stats(0).keys - 101, node.keyspace.digest())
        });
        // The size of a cuckoo filter is a power of two.
        let value_bytes: u64 = if text.starts_with("CF.") { 2 << 20 } else { 2_000_000 };
        let fitting = 70_000_000_u64.div_ceil(value_bytes);
        assert!(
            serial == parallel && (fitting..=fitting + 3).contains(&(serial.0 as u64)),
            "{text}: {serial:?}, {parallel:?}"
        );
    }
}

#[test]
#[ignore = "extended"]
fn a_packed_structure_stays_within_the_memory_of_its_script() {
    let _alone = exclusive();
    let mut node = Node::new();
    node.run(&["\0directory.set config.script-memory-max 67108864"]);
    let fill = "local~s,t=('x'):rep(1e6),{}~for~i=1,500~do~t[i]=s~end";
    let grown = growth(&mut node, &format!("EVAL {fill}~pcall(struct.pack,('s'):rep(500),unpack(t)) 0"), 1);
    assert!((64 * MB..256 * MB).contains(&grown), "{grown}");
}

/// A restart would allocate each copy, so `maxmemory` must see them before that.
#[test]
fn the_copy_of_a_large_value_takes_its_own_memory() {
    let _alone = exclusive();
    let mut node = Node::new();
    node.run(&["SETRANGE a 40000000 x"]);
    let before = used();
    node.run(&["COPY a b"]);
    assert!(used() > before + 39_000_000);
}

#[test]
fn temporary_values_do_not_add_up_to_maxmemory() {
    let _alone = exclusive();
    let mut node = Node::new();
    node.run(&["\0directory.set config.maxmemory 70000000"]);
    let temporary = (0..100)
        .flat_map(|n| ["SETRANGE d# 2000000 x", "DEL d#", "SET done# 1"].map(|text| crate::line(text, n)));
    node.apply(&Vec::from_iter(temporary));
    assert_eq!(node.keyspace.stats(0).keys, 100);
}

#[test]
fn a_digest_makes_no_write_copy_a_long_string() {
    let _alone = exclusive();
    for hashed in [0, MB, 9 * MB] {
        let mut node = Node::new();
        node.run(&["SETRANGE s0 8000000 x", "SETRANGE s1 8000000 y", "SET s2 short"]);
        let expected = node.keyspace.content_digest();
        node.keyspace.content_digest_begin();
        assert_eq!(node.keyspace.content_digest_slice(hashed), None);
        node.run(&["SET s2 %100000", "APPEND s2 x"]);
        assert!(growth(&mut node, "SETBIT s# 60000000 1", 2) < MB);
        assert_eq!(node.keyspace.content_digest_slice(usize::MAX), Some(expected));
    }
}

#[test]
fn an_atomic_transaction_does_not_copy_a_long_string() {
    let _alone = exclusive();
    for keep_ms in [0, HOUR_MS] {
        let mut node = Node::new();
        node.set_history(keep_ms, 64 * MB);
        node.run(&["SETRANGE s 8000000 x", "APPEND s x"]);
        for edit in
            ["SETBIT s 9 1", "SETRANGE s 7 x", "APPEND s x", "BITFIELD s SET u8 0 1 SET u8 #7000000 1"]
        {
            for lines in [["ATOMIC", edit, "EXPIRE s 99"], ["ATOMIC", "PERSIST s", "APPEND s y"]] {
                let mut batch = BatchBuilder::new();
                batch.begin_transaction(&[], lines.len());
                for line in lines {
                    batch.step_command(0, &Vec::from_iter(line.split(' ').map(str::as_bytes)));
                }
                node.time_ms += 1;
                let (before, version) = (used(), node.keyspace.version());
                assert!(peak_of(|| node.apply_batch(batch)) < before + MB, "{lines:?}, {keep_ms}");
                assert!(node.keyspace.version() > version);
            }
        }
    }
}

#[test]
fn many_small_flushes_are_counted() {
    let _alone = exclusive();
    for keep_ms in [0, HOUR_MS] {
        let mut node = Node::new();
        node.set_history(keep_ms, MB);
        let grown =
            growth(&mut node, &script_loop(10_000, "redis.call('set','a',1)~redis.call('flushdb')"), 1);
        assert!(grown < WORKING_BYTES, "{grown} with {keep_ms} ms");
    }
}
