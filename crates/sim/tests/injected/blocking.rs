//! Scenarios for blocking commands (R17).

use quorate_checkers::{OpOutcome, Queue, QueueAction, QueueOp, check_queue};
use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::lab::{Lab, MS, SECOND};

/// How many elements are pushed.
const ELEMENTS: u64 = 4;

/// A client of a follower waits for a list while the leader dies; then elements are pushed, one after the
/// other, and it takes one of them.
pub(crate) fn leader_of_a_blocked_client_dies(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, a, b] = lab.roles()[..] else { unreachable!("three nodes") };
    let mut ops = Vec::new();
    let mut waiter = lab.c.connect(a);
    lab.run_for(2 * MS);
    let begin = lab.c.now();
    waiter.send(&[b"BLPOP", b"queue", b"0"]);
    lab.run_for(50 * MS);
    lab.c.crash(leader);
    lab.run_until(|c| c.leader().is_some_and(|n| n == a || n == b), 2 * SECOND);
    lab.run_for(200 * MS);
    let pushing = lab.connect(b);
    for value in 1..=ELEMENTS {
        let begin = lab.c.now();
        let reply = lab.call_unrecorded(pushing, &[b"RPUSH", b"queue", value.to_string().as_bytes()]);
        let fate = fate(reply.as_ref());
        ops.push(QueueOp {
            begin,
            end: lab.c.now(),
            outcome: fate,
            action: QueueAction::Push(vec![value]),
            returned: Vec::new(),
        });
    }
    let reply = waiter.reply();
    let popped =
        reply.as_ref().and_then(Value::as_array).and_then(|parts| parts.get(1)).and_then(Value::as_str);
    let got = popped.map(|text| text.parse().expect("an element")).into_iter().collect();
    let (end, fate, act) = (lab.c.now(), fate(reply.as_ref()), QueueAction::Pop(1));
    ops.push(QueueOp { begin, end, outcome: fate, action: act, returned: got });
    lab.c.start(leader);
    judge(lab, pushing, ops)
}

/// What is left is taken into account, and each element has to have gone one way.
fn judge(mut lab: Lab, line: usize, ops: Vec<QueueOp>) -> Vec<Violation> {
    lab.run_for(SECOND);
    let rest = lab.call_unrecorded(line, &[b"LRANGE", b"queue", b"0", b"-1"]);
    let rest = rest.as_ref().and_then(Value::as_array).unwrap_or_default();
    let left =
        rest.iter().map(|value| value.as_str().and_then(|text| text.parse().ok()).expect("an element"));
    let queue = Queue { ops, left: left.collect(), moved: Vec::new(), in_order: true, single_key: true };
    let mut violations = lab.check_history(&[1, 2, 3]);
    violations.extend(check_queue(&queue).into_iter().map(|found| {
        let promise = match found.promise {
            quorate_checkers::Promise::NoLostAck => Promise::NoLostAck,
            quorate_checkers::Promise::HonestErrors => Promise::HonestErrors,
            quorate_checkers::Promise::NoSilentCorruption => Promise::NoSilentCorruption,
            _ => Promise::Linearizable,
        };
        Violation { promise, what: found.what }
    }));
    violations
}

/// Clients wait at the leader when it dies, see [`node_with_blocked_clients_dies`].
pub(crate) fn leader_with_blocked_clients_dies(seed: u64) -> Vec<Violation> {
    node_with_blocked_clients_dies(seed, 0)
}

/// Clients wait at a follower when it dies, see [`node_with_blocked_clients_dies`].
pub(crate) fn follower_with_blocked_clients_dies(seed: u64) -> Vec<Violation> {
    node_with_blocked_clients_dies(seed, 1)
}

/// Clients block on a list on a node that then dies; a later client blocks on another node. A pushed element
/// must soon reach the live client, and the rest must stay in the list (R57). The history omits the dead
/// clients, which were gone before the first push.
fn node_with_blocked_clients_dies(seed: u64, role: usize) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let mut nodes = lab.roles();
    let dies = nodes.remove(role);
    let [waits, pushes] = nodes[..] else { unreachable!("three nodes") };
    let mut clients: Vec<_> = [dies, dies, dies, waits].map(|node| lab.c.connect(node)).into();
    lab.run_for(5 * MS);
    let begin = lab.c.now();
    for client in &mut clients {
        client.send(&[b"BLPOP", b"queue", b"0"]);
        lab.run_for(20 * MS);
    }
    lab.c.crash(dies);
    let mut ops = Vec::new();
    let pushing = lab.connect(pushes);
    for value in 1..=ELEMENTS {
        let begin = lab.c.now();
        let reply = lab.call_unrecorded(pushing, &[b"RPUSH", b"queue", value.to_string().as_bytes()]);
        let (end, fate, act) = (lab.c.now(), fate(reply.as_ref()), QueueAction::Push(vec![value]));
        ops.push(QueueOp { begin, end, outcome: fate, action: act, returned: Vec::new() });
    }
    lab.run_for(SECOND);
    let Some(reply) = clients[3].reply() else {
        let what = format!("a client has waited for a second beside what was pushed: {ops:?}");
        return vec![Violation { promise: Promise::NoLostAck, what }];
    };
    let popped = reply.as_array().and_then(|parts| parts.get(1)).and_then(Value::as_str);
    let got = popped.map(|text| text.parse().expect("an element")).into_iter().collect();
    let (end, fate, act) = (lab.c.now(), fate(Some(&reply)), QueueAction::Pop(1));
    ops.push(QueueOp { begin, end, outcome: fate, action: act, returned: got });
    lab.c.start(dies);
    judge(lab, pushing, ops)
}

fn fate(reply: Option<&Value>) -> OpOutcome {
    match reply.map(Value::as_error) {
        Some(None) => OpOutcome::Acknowledged,
        Some(Some(error)) if error.starts_with("CLUSTERDOWN NOQUORUM ") => OpOutcome::Refused,
        _ => OpOutcome::Unknown,
    }
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::BlockedCommandResubmitted, leader_of_a_blocked_client_dies, 3),
    (Bug::ServedWithoutItsNode, leader_with_blocked_clients_dies, 2),
    (Bug::ServedWithoutItsNode, follower_with_blocked_clients_dies, 2),
];
