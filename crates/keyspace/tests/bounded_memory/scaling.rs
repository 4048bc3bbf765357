//! The work of a command does not grow with unrelated state, nor with the entry around it (R216). Allocations
//! stand for the work here. `bench/scaling.py` counts instructions, which also shows work that allocates
//! nothing.

use crate::Node;
use crate::allocator::{allocations_of, exclusive};

const SMALL: usize = 100;

/// Commands that build unrelated state, once for each number, and commands that must not cost more with it.
type Case = (&'static [&'static str], &'static [&'static str]);

const AWAITED_JOBS: Case = (&["QADD q x ID job#", "QWAIT q 0 job#"], &["QADD q x"]);
const GROUP_READERS: Case =
    (&["XGROUP CREATE s g $ MKSTREAM", "XREADGROUP GROUP g c# BLOCK 0 STREAMS s >"], &["XADD s * f v"]);

const STATES: &[Case] = &[
    AWAITED_JOBS,
    (&["QADD q x ID job#", "QWAIT q 0 job#"], &["QJOB CANCEL q job#"]),
    (&["QADD q x ID job#", "QWAIT q 0 job#"], &["QWAIT q 0 job#"]),
    GROUP_READERS,
    (&["BLPOP list 0"], &["RPUSH list x"]),
    (&["BLPOP list# 0"], &["RPUSH list# x"]),
    (&["QPOP q 1000 BLOCK 0"], &["QADD q x"]),
    (&["LOCK lock 100000 BLOCK 0"], &["DEL lock"]),
    (&["GETLEASE k# 100000"], &["SET k# v", "ACL SETUSER user# on"]),
    (&["QADD q# x DELAY 100000"], &["QADD q# x"]),
    (&["ONCE"], &["ONCE"]),
];

/// Commands that must not cost more in a longer entry. A lock makes each script run under an undo log.
const PIPELINES: &[&str] = &[
    "QADD q# x",
    "EVAL redis.call('qadd',KEYS[1],'x') 1 q#",
    "ONCE SESSION 1# EVAL return~redis.call('incr',KEYS[1]) 1 n",
    "BLPOP list# 0",
];

/// The allocations of 20 entries for each command, with this much unrelated state.
fn cost_with_state((setup, lines): Case, size: usize) -> usize {
    let mut node = Node::new();
    setup.iter().for_each(|text| node.repeat(text, 0..size));
    let mut run = |numbers: std::ops::Range<usize>| {
        for n in numbers {
            lines.iter().for_each(|text| node.repeat(text, n..=n));
        }
    };

    // The first change may do the work that the setup has left.
    run(0..1);
    allocations_of(|| run(1..21))
}

/// The cases that cost over 1.5 times as much with ten times the state. Trees get one more level.
fn growing(cases: &[Case]) -> Vec<String> {
    let _alone = exclusive();
    let grows = |case: &Case| {
        let [small, large] = [SMALL, 10 * SMALL].map(|size| cost_with_state(*case, size));
        (2 * large > 3 * small).then(|| format!("{case:?}: {small} and {large} allocations"))
    };
    cases.iter().filter_map(grows).collect()
}

#[test]
fn unrelated_state_adds_no_work() {
    assert_eq!(growing(STATES), [""; 0]);
}

/// The allocations of one entry, while a cross-shard transaction has locked another key.
fn cost_of_pipeline(text: &str, len: usize) -> usize {
    let mut node = Node::new();
    let text = &text.replace("SESSION", &node.open_session().to_string());
    node.run(&["EVAL return~0 0", "\0hold 24-bytes-of-a-txn-id-... 0 0 0 other"]);
    assert!(node.keyspace.has_txn_locks());

    let (version, blocked) = (node.keyspace.version(), node.keyspace.blocked_count());
    let allocations = allocations_of(|| node.repeat(text, 0..len));
    let effects = (node.keyspace.version() - version) as usize + node.keyspace.blocked_count() - blocked;
    assert!(effects >= len, "{text} has failed");
    allocations
}

#[test]
fn a_longer_entry_adds_no_work_to_each_command() {
    let _alone = exclusive();
    for text in PIPELINES {
        let [short, long] = [20, 200].map(|len| cost_of_pipeline(text, len));
        assert!(long < 12 * short, "{text}: {short} and {long} allocations");
    }
}

#[cfg(feature = "injected")]
#[test]
fn work_for_all_waiters_is_caught() {
    use quorate_inject::Bug;

    for (bug, case) in
        [(Bug::AllAwaitedJobsChecked, AWAITED_JOBS), (Bug::AllGroupReadersRetried, GROUP_READERS)]
    {
        assert!(!crate::with_bug(Some(bug), || growing(&[case])).is_empty(), "{bug:?}");
    }
}
