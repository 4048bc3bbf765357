//! Executes many simulation runs on all CPU cores: `make sim SEEDS=1000`, or, after `make simulator`,
//! `target/debug/examples/simulate SEEDS [FIRST]`.
//!
//! With N cores, each core's child process takes every Nth seed, and is replaced after 20 seeds. A run that
//! violates a guarantee prints its history to standard error, and the summary gives the command that replays
//! it. The exit code is 1 if any run failed. QUORATE_SIM_HISTORY prints the client history of every run.
//! QUORATE_SIM_SPREAD gives every run nodes that host only some shards. QUORATE_SIM_SHARED starts every run
//! with several shards in one log. QUORATE_SIM_REGIONS runs the simulation of a standby region instead, or
//! with the value `active` that of active-active regions. QUORATE_SIM_OPERATOR runs the operator who follows
//! the runbooks, with the value `groups` in a group of active-active regions. QUORATE_SIM_SEARCH adds
//! searches to every run that can have them.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this binary prints a report")]
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "processes and time of this runner, not of a node"
)]
#![allow(unreachable_pub, dead_code, reason = "shared with the tests")]

#[path = "../tests/simulation/mod.rs"]
mod simulation;

use std::io::{BufRead, BufReader, IsTerminal, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use simulation::Plan;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How often progress is printed.
const PROGRESS: Duration = Duration::from_secs(10);
/// Seeds per child process. Each run leaks a few megabytes.
const SEEDS_PER_PROCESS: u64 = 20;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize, default: u64| match args.get(at) {
        Some(text) => text.parse().unwrap_or_else(|_| panic!("{text} is not a number")),
        None => default,
    };
    if args.first().is_some_and(|word| word == "child") {
        run_seeds(number(1, 0), number(2, 0), number(3, 1));
        return ExitCode::SUCCESS;
    }
    let (seeds, first) = (number(0, 200), number(1, 0));
    run_all(first, first + seeds)
}

fn plan(seed: u64) -> Plan {
    let plan = Plan::drawn(seed);
    if std::env::var_os("QUORATE_SIM_SHARED").is_some() {
        return Plan { shards: plan.shards.max(2), shares_log: true, ..plan };
    }
    match std::env::var_os("QUORATE_SIM_SPREAD") {
        Some(_) => {
            Plan { nodes: plan.nodes.max(4), shards: plan.shards.max(2), witnesses: 0, spreads: true, ..plan }
        }
        None => plan,
    }
}

/// Runs a seed, and returns the simulated time and the number of acknowledged requests.
type Simulation = fn(u64) -> (Duration, usize);

/// The separate simulation that the environment selects, if any, and the command that runs it.
fn separate_simulation() -> Option<(&'static str, Simulation)> {
    match std::env::var_os("QUORATE_SIM_OPERATOR") {
        Some(kind) if kind == "groups" => {
            return Some(("make operator-groups", simulation::runbooks::groups::run));
        }
        Some(_) => return Some(("make operator", simulation::runbooks::run)),
        None => {}
    }
    Some(match std::env::var_os("QUORATE_SIM_REGIONS")? == "active" {
        true => ("QUORATE_SIM_REGIONS=active make sim", simulation::active_regions::run),
        false => ("QUORATE_SIM_REGIONS=1 make sim", simulation::regions::run),
    })
}

/// Runs every `step`-th seed in `first..end`, and prints one line for each.
fn run_seeds(first: u64, end: u64, step: u64) {
    for seed in (first..end).step_by(usize::try_from(step).expect("few cores")) {
        if let Some((_, run)) = separate_simulation() {
            match catch_unwind(|| run(seed)) {
                Ok((time, requests)) => {
                    println!("ok {seed} {} {requests} {requests} 0 0 0", time.as_millis())
                }
                Err(_) => println!("failed {seed}"),
            }
            continue;
        }
        let line = match catch_unwind(AssertUnwindSafe(|| simulation::run(plan(seed)))) {
            Ok(r) => {
                if std::env::var_os("QUORATE_SIM_HISTORY").is_some() {
                    eprint!("{}", r.history);
                }
                format!(
                    "ok {seed} {} {} {} {} {} {}",
                    r.simulated.as_millis(),
                    r.commands,
                    r.acknowledged,
                    r.not_applied,
                    r.unknown,
                    r.recovery.as_millis()
                )
            }
            Err(_) => format!("failed {seed}"),
        };
        println!("{line}");
    }
}

/// Totals over all runs.
#[derive(Default)]
struct Totals {
    runs: u64,
    simulated_ms: u64,
    commands: u64,
    acknowledged: u64,
    not_applied: u64,
    unknown: u64,
    slowest_ms: u64,
    failed: Vec<u64>,
}

impl Totals {
    fn add(&mut self, line: &str) {
        let mut words = line.split(' ');
        let fine = words.next() == Some("ok");
        let numbers: Vec<u64> = words.map(|word| word.parse().expect("a number")).collect();
        self.runs += 1;
        if !fine {
            self.failed.push(numbers[0]);
            return;
        }
        self.simulated_ms += numbers[1];
        self.commands += numbers[2];
        self.acknowledged += numbers[3];
        self.not_applied += numbers[4];
        self.unknown += numbers[5];
        self.slowest_ms = self.slowest_ms.max(numbers[6]);
    }

    fn print(&self, seeds: u64, since: Instant) {
        println!(
            "{} of {seeds} seeds in {:.0} s: {:.2} simulated hours, {} commands ({} acknowledged, {} not \
             applied, {} unknown), slowest recovery {} ms, {} failed",
            self.runs,
            since.elapsed().as_secs_f64(),
            self.simulated_ms as f64 / 3_600_000.0,
            self.commands,
            self.acknowledged,
            self.not_applied,
            self.unknown,
            self.slowest_ms,
            self.failed.len()
        );
    }
}

fn run_all(first: u64, end: u64) -> ExitCode {
    let me = std::env::current_exe().expect("the path of this binary");
    let cores = thread::available_parallelism().map_or(1, usize::from) as u64;
    let (tx, rx) = mpsc::channel();
    let since = Instant::now();
    for core in 0..cores {
        let (me, tx, share) = (me.clone(), tx.clone(), cores * SEEDS_PER_PROCESS);
        thread::spawn(move || {
            for from in (first + core..end).step_by(usize::try_from(share).expect("few cores")) {
                let range = [from, end.min(from + share), cores].map(|n| n.to_string());
                let child = Command::new(&me).arg("child").args(range).stdout(Stdio::piped()).spawn();
                let mut child = child.expect("a process for each core");
                for line in BufReader::new(child.stdout.take().expect("piped")).lines().map_while(Result::ok)
                {
                    let _receiver_gone = tx.send(line);
                }
                let _code = child.wait();
            }
        });
    }
    drop(tx);
    let (mut sum, mut last_printed) = (Totals::default(), Instant::now());
    while let Ok(line) = rx.recv() {
        sum.add(&line);
        if last_printed.elapsed() > PROGRESS || !line.starts_with("ok") {
            last_printed = Instant::now();
            sum.print(end - first, since);
            if std::io::stdout().is_terminal() {
                let _unwritten = std::io::stdout().flush();
            }
        }
    }
    sum.print(end - first, since);
    let command = separate_simulation().map_or("make sim", |(command, _)| command);
    for seed in &sum.failed {
        println!(
            "seed {seed} failed; replay it with: {command} SEEDS=1 FIRST={seed} (set QUORATE_SIM_LOG=info \
             for the nodes' logs)"
        );
    }
    let lost = end - first - sum.runs;
    if lost > 0 {
        println!("{lost} seeds have no result: a child process died");
    }
    if sum.failed.is_empty() && lost == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
