//! Forks of the history, and emergency commands at nodes whose view of the cluster is stale (R194, R195,
//! R197).

use quorate_inject::Bug;
use quorate_resp::{Decoder, Limits, Value};
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{Settings, SimCluster};

use super::lab::{MS, SECOND};
use crate::simulation::regions::{EAST, TwoRegions, WEST};

/// Sends commands on one connection, and returns the last reply.
fn call(c: &mut SimCluster, node: usize, lines: &[&str]) -> Option<Value> {
    let mut client = c.connect(node);
    let mut reply = None;
    for line in lines {
        reply = c.call(&mut client, &Vec::from_iter(line.split(' ').map(str::as_bytes)), 30 * SECOND).ok();
    }
    reply
}

fn refusal(c: &mut SimCluster, node: usize, line: &str) -> String {
    let reply = call(c, node, &[line]);
    reply.as_ref().and_then(Value::as_error).unwrap_or_else(|| panic!("{line}: {reply:?}")).to_owned()
}

fn start(c: &mut SimCluster, nodes: impl IntoIterator<Item = usize>) {
    for n in nodes {
        c.start(n);
        c.run_for(2 * SECOND);
    }
}

fn cut(c: &mut SimCluster, a: &[usize], b: &[usize]) {
    let [a, b] = [a, b].map(|nodes| Vec::from_iter(nodes.iter().map(|n| c.machine(*n))));
    c.world().network().partition(&a, &b);
}

/// The standby region grows while its first node is away. That node then takes over alone.
fn standby_grows_without_its_first_node(seed: u64) -> Vec<Violation> {
    let mut c = SimCluster::down(seed, 6, Settings { learners: 3, has_standby: true, ..Settings::default() });
    start(&mut c, 1..=4);
    c.crash(4);
    start(&mut c, [5, 6]);
    let is_confirmed =
        call(&mut c, 1, &["SET order paid", "QUORATE REGION WAIT 1 1000"]) == Some(Value::Int(1));
    [1, 2, 3, 5, 6].into_iter().for_each(|n| c.crash(n));
    start(&mut c, [4]);
    call(&mut c, 4, &["QUORATE REGION TAKEOVER east"]);
    c.run_for(SECOND);
    let is_lost = is_confirmed && call(&mut c, 4, &["EXISTS order"]) == Some(Value::Int(0));
    violated_if(is_lost, Promise::HonestRpo, "a confirmed write is lost")
}

fn violated_if(is_violated: bool, promise: Promise, what: &str) -> Vec<Violation> {
    Vec::from_iter(is_violated.then(|| Violation { promise, what: what.to_owned() }))
}

fn token(c: &mut SimCluster, node: usize) -> Option<i64> {
    call(c, node, &["LOCK report 1"])?.as_int()
}

/// West takes over and fails. East returns, and takes over without knowing of that.
fn each_region_takes_over_alone(seed: u64) -> Vec<Violation> {
    let mut c = SimCluster::down(seed, 6, Settings { learners: 3, has_standby: true, ..Settings::default() });
    start(&mut c, [1, 4]);
    c.crash(1);
    call(&mut c, 4, &["QUORATE REGION TAKEOVER east"]);
    let first = token(&mut c, 4).expect("west serves");
    c.crash(4);
    start(&mut c, [1]);
    call(&mut c, 1, &["QUORATE REGION TAKEOVER west"]);
    let second = token(&mut c, 1).expect("east serves");
    violated_if(second <= first, Promise::TokensGrow, "the later takeover has lower tokens")
}

/// The nodes that a recovery has given up return, with a majority of their own.
fn lost_nodes_return(seed: u64) -> Vec<Violation> {
    let mut c = SimCluster::with(seed, 3, Settings::default());
    [1, 2].into_iter().for_each(|n| c.crash(n));
    c.run_for(2 * SECOND);
    call(&mut c, 3, &["QUORATE RECOVER ACCEPT-LOSS 1 2"]);
    cut(&mut c, &[1, 2], &[3]);
    start(&mut c, [1, 2]);
    c.world().network().heal();
    c.run_for(5 * SECOND);
    token(&mut c, 3).expect("the recovered node serves");
    violated_if(token(&mut c, 1).is_some(), Promise::OneWriter, "a lost node grants a lock")
}

/// West takes over automatically. East returns, reaches only the arbiter, and is told to remove west.
fn deposed_region_removes_the_other(seed: u64) -> Vec<Violation> {
    let settings = Settings { learners: 3, has_standby: true, ..Settings::default() };
    let c = &mut SimCluster::down(seed, 6, settings.with("region-arbiter", "n200:6379"));
    c.start_arbiter();
    start(c, [1, 4]);
    c.run_for(3 * SECOND);
    cut(c, &[1], &[4]);
    c.crash(1);
    c.run_for(15 * SECOND);
    start(c, [1]);
    c.run_for(5 * SECOND);
    call(c, 1, &["QUORATE REGION REMOVE west"]);
    c.run_for(2 * SECOND);
    token(c, 4).expect("west serves");
    violated_if(token(c, 1).is_some(), Promise::OneWriter, "both regions grant a lock")
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::TakeoverTrustsLocalMembers, standby_grows_without_its_first_node, 1),
    (Bug::TakeoverTrustsLocalRole, each_region_takes_over_alone, 1),
    (Bug::RecoveryFencesNobody, lost_nodes_return, 1),
    (Bug::RemovalIgnoresTimeline, deposed_region_removes_the_other, 1),
];

#[test]
fn a_recovery_is_refused_while_a_reachable_node_has_a_leader() {
    let mut c = SimCluster::with(0, 5, Settings::default().with("replication-factor", "5"));
    let leader = c.leader().expect("there is a leader");
    let others = Vec::from_iter(c.numbers().filter(|n| *n != leader));
    let hidden = [leader, others[2], others[3]];
    cut(&mut c, &others[..1], &hidden);
    c.run_for(SECOND);
    let ids = hidden.map(|n| c.member_id(n).expect("it is a member").to_string()).join(" ");
    let why = refusal(&mut c, others[0], &format!("QUORATE RECOVER ACCEPT-LOSS {ids}"));
    assert!(why.contains("nothing was changed") && why.contains("has a leader"), "{why}");
}

#[test]
fn a_recovery_is_refused_at_a_node_that_lacks_members() {
    let mut c = SimCluster::down(0, 4, Settings { learners: 1, ..Settings::default() });
    start(&mut c, 1..=3);
    c.crash(3);
    start(&mut c, [4]);
    call(&mut c, 4, &["SET order paid"]);
    [1, 2].into_iter().for_each(|n| c.crash(n));
    start(&mut c, [3]);
    let why = refusal(&mut c, 3, "QUORATE RECOVER ACCEPT-LOSS 1 2");
    assert!(why.contains("lacks the latest membership"), "{why}");
    let reply = call(&mut c, 4, &["QUORATE RECOVER ACCEPT-LOSS 1 2"]);
    c.run_for(SECOND);
    assert_eq!(call(&mut c, 3, &["EXISTS order"]), Some(Value::Int(1)), "{reply:?}");
}

#[test]
fn a_refused_recovery_fences_no_node() {
    let mut c = SimCluster::with(0, 3, Settings { witnesses: 1, ..Settings::default() });
    call(&mut c, 1, &["SET order paid"]);
    [1, 2].into_iter().for_each(|n| c.crash(n));
    let why = refusal(&mut c, 3, "QUORATE RECOVER ACCEPT-LOSS 1 2");
    assert!(why.contains("nothing was changed: no reachable node has a copy"), "{why}");
    start(&mut c, [1, 2]);
    assert_eq!(call(&mut c, 2, &["EXISTS order"]), Some(Value::Int(1)));
}

#[test]
fn a_recovery_must_name_a_silent_region() {
    let mut c = SimCluster::down(0, 6, Settings { learners: 3, has_standby: true, ..Settings::default() });
    start(&mut c, 1..=4);
    cut(&mut c, &[1, 2, 3], &[4]);
    c.crash(3);
    call(&mut c, 4, &["QUORATE REGION TAKEOVER east", "SET order paid"]);
    let why = refusal(&mut c, 1, "QUORATE RECOVER ACCEPT-LOSS 3");
    assert!(why.contains("nothing was changed") && why.contains("may have taken over"), "{why}");
    c.world().network().heal();
    c.run_for(5 * SECOND);
    assert_eq!(call(&mut c, 4, &["EXISTS order"]), Some(Value::Int(1)));
}

#[test]
fn a_lost_removal_of_one_standby_node_prevents_no_takeover() {
    let mut regions = TwoRegions::new(0, true, 5 * MS, Settings::default());
    regions.c.run_for(3 * SECOND);
    regions.cut(&EAST.1, &WEST.1);
    let first = WEST.1.into_iter().filter_map(|n| regions.c.member_id(n)).min().expect("they are members");
    regions.insist(1, &["QUORATE", "NODE", "REMOVE", &first.to_string()]);
    EAST.1.into_iter().for_each(|n| regions.c.crash(n));
    regions.c.run_for(15 * SECOND);
    // No second takeover has made a node restart.
    assert!(WEST.1.into_iter().all(|n| token(&mut regions.c, n).is_some()), "{}", regions.c.describe());
}

/// Three requests are lost at cluster version 7. The client retries one before the replay and one after it.
/// `between` runs before the replay, with the session. Returns the errors of the replay, and how often a
/// request was applied.
fn replay_at_version_7(
    is_interrupted: bool,
    between: impl FnOnce(&mut SimCluster, i64),
) -> (Vec<String>, i64) {
    let settings = Settings { learners: 3, has_standby: true, newest: Some(7), ..Settings::default() };
    let c = &mut SimCluster::down(0, 6, settings);
    start(c, [1, 4]);
    let session = call(c, 1, &["ONCE"]).and_then(|reply| reply.as_int()).expect("a session");
    let order = |c: &mut SimCluster, node, n| {
        let once = format!("ONCE {session} {n}");
        call(c, node, &["MULTI", &once, "INCR orders", "QADD mail hello", "XADD events * f v", "EXEC"])
    };
    c.run_for(SECOND);
    c.crash(4);
    (1..=3).for_each(|n| drop(order(c, 1, n)));
    call(c, 1, &["QPOP mail 1"]);
    c.crash(1);
    start(c, [4]);
    call(c, 4, &["QUORATE REGION TAKEOVER east"]);
    order(c, 4, 2);
    between(c, session);
    start(c, [1]);
    c.run_for(10 * SECOND);
    let (machine, mut file, mut client) = (c.machine(1), Decoder::new(Limits::default()), c.connect(4));
    let bytes = c.world().disk(machine).read("data/lost-writes-1.resp").expect("east has rewound");
    if is_interrupted {
        let mut start = Decoder::new(Limits::default());
        start.feed(&bytes);
        while call(c, 4, &["INCRBY orders 0"]) != Some(Value::Int(3)) {
            let line = start.next().expect("RESP").expect("another request");
            c.call(&mut client, &Vec::from_iter(line.iter()), SECOND).expect("a reply");
        }
    }
    file.feed(&bytes);
    let mut errors = Vec::new();
    while let Some(line) = file.next().expect("RESP") {
        let reply = c.call(&mut client, &Vec::from_iter(line.iter()), SECOND).expect("a reply");
        let replies = reply.as_array().unwrap_or(std::slice::from_ref(&reply));
        errors.extend(replies.iter().filter_map(Value::as_error).map(str::to_owned));
    }
    assert_eq!(c.level(), 7);
    assert!(order(c, 4, 3).expect("a reply").as_error().is_some());
    let count = call(c, 4, &["INCRBY orders 0"]).and_then(|reply| reply.as_int()).expect("a counter");
    assert_eq!(call(c, 4, &["XLEN events"]), Some(Value::Int(count)));
    let jobs = call(c, 4, &["QPOP mail 1000 COUNT 9"]).expect("a reply");
    assert_eq!(jobs.as_array().map(<[_]>::len), Some(count as usize));
    (errors, count)
}

fn leave_the_window(c: &mut SimCluster, session: i64) {
    call(c, 4, &[&format!("ONCE {session} 1000 SET other 1")]);
}

#[test]
fn a_replay_at_cluster_version_7_applies_each_request_once() {
    assert_eq!(replay_at_version_7(false, |_, _| {}), (vec![], 3));
    assert_eq!(replay_at_version_7(false, leave_the_window), (vec![], 3));
}

#[test]
fn a_repeated_replay_adds_the_jobs_and_entries_that_an_interrupted_one_has_not() {
    let (errors, count) = replay_at_version_7(true, |_, _| {});
    assert_eq!(count, 3);
    assert_eq!(errors.iter().filter(|error| error.contains("an earlier replay has applied it")).count(), 2);
}

#[test]
fn a_replay_at_cluster_version_7_reports_requests_whose_retries_are_unknown() {
    let (errors, _) = replay_at_version_7(false, |c, session| {
        leave_the_window(c, session);
        call(c, 4, &["SAVE"]);
        c.crash(4);
        start(c, [4]);
    });
    assert_eq!(errors.iter().filter(|error| error.starts_with("CONFLICT ONCE ")).count(), 3, "{errors:?}");
}

/// The error of a step does not undo a request, and an aborted transaction has not applied it.
#[test]
fn a_replay_at_cluster_version_7_records_exactly_the_requests_that_have_run() {
    for is_aborted in [false, true] {
        let settings = Settings { learners: 3, has_standby: true, newest: Some(7), ..Settings::default() };
        let c = &mut SimCluster::down(0, 6, settings);
        start(c, [1, 4]);
        let session = call(c, 1, &["ONCE"]).and_then(|reply| reply.as_int()).expect("a session");
        let request = ["MULTI", &format!("ONCE {session} 1"), "INCR paid", "LSET list 1 x", "EXEC"];
        call(c, 1, &["RPUSH list a b"]);
        c.run_for(SECOND);
        c.crash(4);
        call(c, 1, &request);
        c.crash(1);
        start(c, [4]);
        call(c, 4, &["QUORATE REGION TAKEOVER east"]);
        call(c, 4, &["LPOP list"]);
        start(c, [1]);
        c.run_for(10 * SECOND);
        let (machine, mut file, mut client) = (c.machine(1), Decoder::new(Limits::default()), c.connect(4));
        file.feed(&c.world().disk(machine).read("data/lost-writes-1.resp").expect("east has rewound"));
        let mut send = |line: &[&[u8]]| c.call(&mut client, line, SECOND).expect("a reply");
        if is_aborted {
            for line in [&[&b"WATCH"[..], b"watched"][..], &[b"INCR", b"watched"], &[b"MULTI"]] {
                send(line);
            }
        }
        let mut errors = Vec::new();
        while let Some(line) = file.next().expect("RESP") {
            errors.extend(send(&Vec::from_iter(line.iter())).as_error().map(str::to_owned));
        }
        if is_aborted {
            assert_eq!(send(&[b"EXEC"]), Value::NullArray);
        } else {
            assert!(errors.iter().any(|error| error.contains("index out of range")), "{errors:?}");
        }
        assert_eq!(call(c, 4, &request).expect("a reply").as_error().is_none(), is_aborted);
        assert_eq!(call(c, 4, &["INCRBY paid 0"]), Some(Value::Int(1)));
    }
}

#[test]
fn a_new_cluster_with_a_password_is_ready_when_it_first_replies() {
    let c = &mut SimCluster::down(0, 1, Settings::default().with("requirepass", "secret"));
    c.start(1);
    let first = (0..5000).find_map(|_| call(c, 1, &["AUTH secret", "SET k v"]));
    assert_eq!(first.as_ref().and_then(Value::as_str), Some("OK"), "{first:?}");
}

#[test]
fn only_an_administrator_records_requests_of_a_lost_timeline() {
    let c = &mut SimCluster::with(0, 1, Settings::default());
    call(c, 1, &["ACL SETUSER app on nopass ~* +@all -acl"]);
    let reply = call(c, 1, &["AUTH app any", "ONCERESTORE 1 1 0 0"]).expect("a reply");
    assert_eq!(reply.as_error(), Some("NOPERM ONCERESTORE needs the permission for ACL SETUSER"));
    assert_eq!(call(c, 1, &["ONCERESTORE 1 1 0 0"]), Some(Value::Int(1)));
}
