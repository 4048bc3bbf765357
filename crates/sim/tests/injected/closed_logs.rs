//! Closing the emptied logs, and splitting the cluster again.

use std::time::Duration;

use quorate_cluster::HasClosedLogs;
use quorate_inject::Bug;
use quorate_sim::checkers::{Operation, Promise, Violation};
use quorate_sim::{Settings, SimCluster};

use super::Scenario;
use super::cross_shard::{ask, key_in, lab, say};
use super::lab::{Lab, MS, SECOND};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::CloseIgnoresSlots, close_is_requested_during_the_merge, 1),
    (Bug::ReopenedLogKeepsItsId, node_is_down_across_close_and_split, 1),
];

const NODES: [usize; 3] = [1, 2, 3];
const CLOSE: &str = "QUORATE REBALANCE CLOSE-LOGS";
/// No step needs longer, whatever the faults.
const STEP_TIME: Duration = Duration::from_secs(40);

/// A cluster of three logs, with a client that writes to each of them between the steps of a scenario.
struct Run {
    lab: Lab,
    /// The state of a xorshift generator.
    random: u64,
    violations: Vec<Violation>,
}

impl Run {
    fn new(seed: u64, settings: Settings) -> Self {
        Self {
            lab: lab(seed, settings),
            random: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            violations: Vec::new(),
        }
    }

    fn below(&mut self, end: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % end
    }

    /// Lets time pass. A node that stops because of its closed logs starts again, as the server does.
    fn run_for(&mut self, time: Duration) {
        for _ in 0..time.as_millis().div_ceil(10) {
            self.lab.run_for(10 * MS);
            for node in NODES {
                match self.lab.c.exit(node) {
                    Some(Err(error)) if error.get_ref().is_some_and(|cause| cause.is::<HasClosedLogs>()) => {
                        self.lab.c.restart(node);
                    }
                    Some(result) => self.fail(format!("node {node} has exited with {result:?}")),
                    None => {}
                }
            }
        }
    }

    fn fail(&mut self, what: String) {
        self.violations.push(Violation { promise: Promise::Heals, what: what + &self.lab.c.describe() });
    }

    /// Repeats `step` until it succeeds. After a violation, the remaining steps are skipped.
    fn until(&mut self, what: &str, mut step: impl FnMut(&mut Lab) -> bool) {
        let end = self.lab.c.now() + STEP_TIME;
        while self.violations.is_empty() && !step(&mut self.lab) {
            self.run_for(50 * MS);
            if self.lab.c.now() > end {
                self.fail(format!("this never happens: {what}"));
            }
        }
    }

    /// Repeats a command at a node until it is accepted.
    fn order(&mut self, node: usize, command: &str) {
        self.until(command, |lab| {
            let line = lab.connect(node);
            ask(lab, line, command).is_some_and(|reply| reply.as_error().is_none())
        });
    }

    fn wait_for_logs(&mut self, nodes: &[usize], count: usize) {
        let has_them = |c: &SimCluster| {
            nodes.iter().all(|node| c.shards(*node).len() == count) && c.slots_to_move() == 0
        };
        self.until(&format!("the nodes {nodes:?} have {count} logs"), |lab| has_them(&lab.c));
    }

    /// Increments a counter and reads it, in the slots of each log. The history is checked at the end.
    fn write(&mut self, node: usize) {
        let line = self.lab.connect(node);
        for log in 0..3 {
            self.lab.send(line, Operation::Increment, &key_in(log, "n"));
            self.lab.send(line, Operation::Get, &key_in(log, "n"));
        }
        self.run_for(100 * MS);
    }

    fn restart(&mut self, node: usize) {
        self.lab.c.crash(node);
        self.run_for(100 * MS);
        self.lab.c.start(node);
        self.run_for(SECOND);
        self.until("a restarted node is ready", |lab| {
            lab.c.view(node).is_some() && lab.c.not_ready(node).is_none()
        });
    }

    /// Writes through a random node, and then injects a fault.
    fn write_and_fail(&mut self) {
        let writer = NODES[self.below(3) as usize];
        self.write(writer);
        self.inject_fault();
    }

    /// Injects a random fault that heals, or only lets time pass.
    fn inject_fault(&mut self) {
        let (node, pause) = (NODES[self.below(3) as usize], self.below(1500) as u32 * MS);
        match self.below(6) {
            0 => {
                self.lab.isolate(node);
                self.run_for(pause);
                self.lab.heal();
            }
            1 => {
                NODES.into_iter().for_each(|node| self.lab.c.power_loss(node));
                NODES.into_iter().for_each(|node| self.lab.c.start(node));
            }
            2 | 3 => {
                self.lab.c.power_loss(node);
                self.run_for(pause);
                self.lab.c.start(node);
            }
            4 => {
                let line = self.lab.connect(node);
                say(&mut self.lab, line, "BGSAVE");
            }
            _ => self.run_for(pause * 10),
        }
    }

    fn finish(mut self) -> Vec<Violation> {
        self.until("all nodes are ready", |lab| NODES.iter().all(|node| lab.c.view(*node).is_some()));
        if self.violations.is_empty() { self.lab.check_history(&NODES) } else { self.violations }
    }
}

/// The first close arrives before any key has moved.
fn close_is_requested_during_the_merge(seed: u64) -> Vec<Violation> {
    let mut run = Run::new(seed, Settings::default());
    run.write(1);

    let line = run.lab.connect(1);
    ask(&mut run.lab, line, "CONFIG SET shard-logs shared");
    let early = ask(&mut run.lab, line, CLOSE);
    if early.is_none_or(|reply| reply.as_error().is_none()) {
        run.run_for(5 * SECOND);
        return run.finish();
    }

    run.order(1, CLOSE);
    run.wait_for_logs(&NODES, 1);
    run.write(2);
    run.finish()
}

/// Node 3 returns with the logs from before the merge, when their numbers belong to new logs.
fn node_is_down_across_close_and_split(seed: u64) -> Vec<Violation> {
    let mut run = Run::new(seed, Settings::default());
    run.write(3);
    run.lab.c.crash(3);

    run.order(1, "CONFIG SET shard-logs shared");
    run.order(1, CLOSE);
    run.write(2);
    run.restart(1);
    run.restart(2);
    run.order(1, "CONFIG SET shard-logs separate");
    run.wait_for_logs(&[1, 2], 3);
    run.write(1);

    run.lab.c.start(3);
    run.wait_for_logs(&NODES, 3);
    run.lab.c.crash(1);
    run.run_for(3 * SECOND);
    run.write(3);
    run.lab.c.start(1);
    run.finish()
}

/// Merges, closes and splits twice, with a fault at a random moment of each step.
fn close_and_split_under_faults(seed: u64) -> Vec<Violation> {
    let mut run = Run::new(seed, Settings::default());
    for _ in 0..2 {
        run.order(1, "CONFIG SET shard-logs shared");
        run.write_and_fail();
        run.until("the logs are merged", |lab| lab.c.slots_to_move() == 0);

        let (operator, head_start) = (run.lab.connect(2), run.below(8) as u32 * MS);
        say(&mut run.lab, operator, CLOSE);
        run.lab.run_for(head_start);
        run.inject_fault();
        run.order(2, CLOSE);
        run.write_and_fail();
        run.wait_for_logs(&NODES, 1);

        NODES.into_iter().for_each(|node| run.restart(node));
        run.order(3, "CONFIG SET shard-logs separate");
        run.write_and_fail();
        run.wait_for_logs(&NODES, 3);
        run.write_and_fail();
    }
    run.finish()
}

fn check_seeds(seeds: std::ops::Range<u64>) {
    super::log_if_asked();
    for seed in seeds {
        let violations = super::run(close_and_split_under_faults, None, seed);
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    }
}

#[test]
fn logs_close_and_split_under_faults() {
    check_seeds(0..1);
}

#[test]
#[ignore = "extended"]
fn logs_close_and_split_under_faults_with_more_seeds() {
    check_seeds(1..25);
}
