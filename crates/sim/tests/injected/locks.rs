//! Scenarios for locks and retries: a stale fencing token changes nothing, and a retried command takes effect
//! once.

use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{Settings, SimClient};

use super::lab::{Lab, SECOND};

/// One client on a follower and one on the leader. Each sends one command at a time.
struct Pair {
    lab: Lab,
    clients: [SimClient; 2],
}

impl Pair {
    fn new(seed: u64) -> Self {
        let mut lab = Lab::new(seed, 3, Settings::default());
        let [leader, follower, _] = lab.roles()[..] else { unreachable!("three nodes") };
        let clients = [lab.c.connect(follower), lab.c.connect(leader)];
        Self { lab, clients }
    }

    fn ask(&mut self, at: usize, line: &str) -> Value {
        self.ask_words(at, &line.split(' ').collect::<Vec<_>>())
    }

    fn ask_words(&mut self, at: usize, words: &[&str]) -> Value {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        self.lab.c.call(&mut self.clients[at], &words, 5 * SECOND).expect("a majority is there")
    }
}

/// A client takes a lock and stalls until it has expired. Another client takes the lock and writes. Then the
/// first client resumes.
fn late_holder(seed: u64) -> Vec<Violation> {
    let mut pair = Pair::new(seed);
    let lost = pair.ask(0, "LOCK job 500").as_int().expect("it is free");
    pair.lab.run_for(SECOND);
    let held = pair.ask(1, "LOCK job 60000").as_int().expect("its time is over");
    pair.ask(1, "SET result second");
    for line in ["MULTI", "SET result first", &format!("EXTEND job {lost} 0"), "EXEC"] {
        pair.ask(0, line);
    }
    let mut found = Vec::new();
    let mut check = |is_right: bool, what: String| {
        if !is_right {
            found.push(Violation { promise: Promise::Linearizable, what });
        }
    };
    check(held > lost, format!("token {held} was given after {lost}"));
    let result = pair.ask(1, "GET result");
    check(result.as_str() == Some("second"), format!("a client that lost the lock has written {result:?}"));
    found
}

/// A client does not get the answer to an INCR, and sends it again through another node.
fn lost_answer(seed: u64) -> Vec<Violation> {
    let mut pair = Pair::new(seed);
    let mut ask = |at: usize, line: &str| pair.ask(at, line);
    let session = ask(0, "ONCE").as_int().expect("a session");
    let answers = [0, 1].map(|at| ask(at, &format!("ONCE {session} 1 INCR hits")).as_int());
    for at in [0, 1] {
        for line in ["MULTI", &format!("ONCE {session} 2"), "INCR hits", "EXEC"] {
            ask(at, line);
        }
    }
    let hits = ask(0, "GET hits").as_str().map(str::to_owned);
    if (answers, hits.as_deref()) == ([Some(1), Some(1)], Some("2")) {
        return Vec::new();
    }
    let what = format!("two INCR that were sent twice were answered {answers:?}, and count {hits:?}");
    vec![Violation { promise: Promise::ExactlyOnce, what }]
}

/// A client has a cache miss and queries the origin. Before it fills the key, a writer updates the origin and
/// deletes the key.
fn old_answer(seed: u64) -> Vec<Violation> {
    let mut pair = Pair::new(seed);
    let mut ask = |at: usize, line: &str| pair.ask(at, line);
    let lease = ask(0, "GETLEASE page 60000");
    let token = lease.as_array().and_then(|fields| fields[1].as_int()).expect("nobody else fills it");
    ask(1, "DEL page");
    ask(0, &format!("SET page first IFTOKEN {token}"));
    let cached = ask(1, "GET page").as_str().map(str::to_owned);
    let what = format!("the cache has {cached:?}, which was replaced before the key was deleted");
    cached.map(|_| Violation { promise: Promise::Linearizable, what }).into_iter().collect()
}

/// A worker claims a job and disappears. Another worker waits for a job.
fn dead_worker(seed: u64) -> Vec<Violation> {
    let mut pair = Pair::new(seed);
    let mut ask = |at: usize, line: &str| pair.ask(at, line);
    ask(0, "QADD mail hello");
    ask(0, "QPOP mail 500");
    let taken = ask(1, "QPOP mail 500 BLOCK 3000");
    if taken.as_array().is_some_and(|jobs| jobs.len() == 1) {
        return Vec::new();
    }
    let what = format!("the job of a worker that has died is gone: {taken:?}");
    vec![Violation { promise: Promise::NoLostAck, what }]
}

/// There is no leader for some seconds. A worker finishes its job meanwhile and reports that as soon as it
/// can; another worker waits for a job.
fn outage(seed: u64) -> Vec<Violation> {
    job_through_outage(seed, |lab, _| {
        (1..=3).for_each(|n| lab.isolate(n));
        lab.run_for(4 * SECOND);
        lab.heal();
    })
}

/// The same, but the leader keeps its term, because its followers stand still.
fn outage_in_one_term(seed: u64) -> Vec<Violation> {
    job_through_outage(seed, |lab, followers| {
        let (machines, term) = (followers.map(|n| lab.c.machine(n)), lab.c.view(1).map(|view| view.term));
        machines.iter().for_each(|machine| lab.c.world().pause(*machine));
        lab.run_for(4 * SECOND);
        machines.iter().for_each(|machine| lab.c.world().resume(*machine));
        lab.run_for(SECOND);
        assert_eq!(lab.c.view(1).map(|view| view.term), term);
    })
}

fn job_through_outage(seed: u64, outage: impl FnOnce(&mut Lab, [usize; 2])) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [_, first, second] = lab.roles()[..] else { unreachable!("three nodes") };
    let (mut worker, mut idle) = (lab.c.connect(first), lab.c.connect(second));
    lab.c.call(&mut worker, &[b"QADD", b"mail", b"hello"], 5 * SECOND).expect("a majority is there");
    let taken =
        lab.c.call(&mut worker, &[b"QPOP", b"mail", b"1000"], 5 * SECOND).expect("a majority is there");
    let job = taken.as_array().and_then(|jobs| jobs[0].as_array()).expect("a job");
    let token = job[0].as_int().expect("a token").to_string();
    outage(&mut lab, [first, second]);
    while !lab.has_leader() {
        lab.run_for(SECOND / 100);
    }
    idle.send(&[b"QPOP", b"mail", b"1000", b"BLOCK", b"0"]);
    lab.run_for(SECOND / 2);
    let done = lab.c.call(&mut worker, &[b"QACK", b"mail", token.as_bytes()], 5 * SECOND);
    if done.as_ref().is_ok_and(|done| done.as_int() == Some(1)) {
        return Vec::new();
    }
    let what = format!("a job that was done while nobody led is given to another worker: {done:?}");
    vec![Violation { promise: Promise::ExactlyOnce, what }]
}

/// A user schedules a command that it has no permission to run.
fn borrowed_permissions(seed: u64) -> Vec<Violation> {
    let mut pair = Pair::new(seed);
    pair.ask(1, "ACL SETUSER bob on nopass ~jobs +@all");
    pair.lab.run_for(SECOND / 10);
    assert_eq!(pair.ask(0, "AUTH bob x").as_error(), None);
    pair.ask_words(0, &["QADD", "jobs", "SET secret mine", "CALL", "DELAY", "200"]);
    pair.ask(1, "SET other x");
    pair.lab.run_for(SECOND);
    let secret = pair.ask(1, "GET secret");
    let what = format!("a user has written where it may not: {secret:?}");
    secret.as_str().map(|_| Violation { promise: Promise::Users, what }).into_iter().collect()
}

pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::LeaseOutlivesDelete, old_answer, 1),
    (Bug::JobNotRedelivered, dead_worker, 1),
    (Bug::OutageRedeliversJobs, outage, 1),
    (Bug::OutageRedeliversJobs, outage_in_one_term, 1),
    (Bug::JobRunsAsWrongUser, borrowed_permissions, 1),
    (Bug::FencingTokenUnchecked, late_holder, 1),
    (Bug::RetryCountsTwice, lost_answer, 1),
];
