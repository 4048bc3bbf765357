//! Runs every command of the table on states of several sizes, to compare its charge with its real cost.
//! `bench/charges` drives it.
//!
//! Each output line describes one call of [`measured`]: the variant, the scale, the charged steps, the
//! nanoseconds, and the command line.
//!
//! | mode | what is measured |
//! |---|---|
//! | `commands` | each line once |
//! | `pipelines` | entries that repeat a line 20 and 200 times |
//! | `loops` | a script that repeats a line until `script-steps-max` ends it, in RESP2 and in RESP3 |

#![allow(clippy::print_stdout, reason = "the measurements are the output")]

#[allow(dead_code, reason = "shared with the tests")]
#[path = "../tests/charges/cases.rs"]
mod cases;
#[allow(dead_code, reason = "shared with the tests")]
#[path = "../tests/families/lines.rs"]
mod lines;

use cases::{ALTERNATING, SCALES, Scale, State, abbreviated, commands, words};
use lines::Line;
use quorate_keyspace::command::{Command, Flags};

const RANDOM_LINES: usize = 1;
const PIPELINE_LENGTHS: [usize; 2] = [20, 200];
const LOOP_STEPS: u64 = 2_000_000;
const LOOP: &str = "local~call=redis.pcall~while~true~do~call(unpack(ARGV))~end";

/// Its first argument is the number of words of the first command.
const PAIR_LOOP: &str = "EVAL \
     local~call,n=redis.pcall,ARGV[1]+1~while~true~do~call(unpack(ARGV,2,n))~call(unpack(ARGV,n+1))~end 0";

/// Applies an entry. Callgrind finds this function by its name.
#[inline(never)]
fn measured(state: &mut State, payload: &[u8]) {
    state.apply(payload);
}

/// The CPU time of this thread.
#[allow(clippy::disallowed_methods, reason = "a benchmark needs a clock")]
fn cpu_nanoseconds() -> u64 {
    // The kernel updates the figure when it schedules.
    std::thread::yield_now();
    let figures =
        std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux reports the time of a thread");
    figures.split(' ').next().and_then(|text| text.parse().ok()).expect("the first figure is a number")
}

/// The entries that measure a line in a mode, each with its label.
fn entries(mode: &str, command: &Command, line: &Line) -> Vec<(String, Vec<Line>)> {
    match mode {
        "commands" => vec![(mode.to_owned(), vec![line.clone()])],
        "pipelines" => {
            PIPELINE_LENGTHS.map(|length| (format!("pipeline-{length}"), vec![line.clone(); length])).into()
        }
        "loops" if command.flags.contains(Flags::NOSCRIPT) => Vec::new(),
        "loops" => Vec::from([2, 3].map(|resp| {
            let script = words(&format!("EVAL redis.setresp({resp})~{LOOP} 0"));
            (format!("resp{resp}"), vec![[script, line.clone()].concat()])
        })),
        _ => panic!("commands|pipelines|loops [PART_OF_A_NAME]"),
    }
}

/// Measures an entry, and prints the result.
fn report(state: &mut State, lines: &[Line], [label, scale, name]: [&str; 3]) {
    let payload = state.payload(lines);
    let start = cpu_nanoseconds();
    measured(state, &payload);
    let ns = cpu_nanoseconds() - start;
    println!("{label}\t{scale}\t{}\t{ns}\t{name}", state.keyspace.entry_steps());
}

/// Measures a loop around each pair of commands whose text has the filter.
fn run_pairs(state: &mut State, filter: &str, scale: Scale) {
    for texts in ALTERNATING.iter().filter(|texts| texts.join(" ").to_lowercase().contains(filter)) {
        let [first, second] = texts.map(words);
        let line = [words(PAIR_LOOP), words(&first.len().to_string()), first, second].concat();
        report(state, &[line], ["loops", scale.name, &texts.join("; ")]);
        state.refill();
    }
}

fn run(mode: &str, filter: &str, scale: Scale) {
    let mut state = State::new(scale);
    if mode == "loops" {
        state.configure(format!("config.script-steps-max {LOOP_STEPS} debug.disable-deny-scripts 1"));
        run_pairs(&mut state, filter, scale);
    }
    let is_selected = |command: &&Command| match filter.strip_prefix('=') {
        Some(name) => command.name == name,
        None => command.name.contains(filter),
    };
    for command in commands().filter(is_selected) {
        let mut lines = state.lines_of(command, RANDOM_LINES);
        if command.name == "get" {
            lines.push(words("GET counter"));
        }
        for line in lines {
            for (label, lines) in entries(mode, command, &line) {
                report(&mut state, &lines, [&label, scale.name, &abbreviated(&line)]);
                if command.is_write() {
                    state.reset_after(&line);
                }
            }
        }
    }
}

fn main() {
    let mut arguments = std::env::args().skip(1);
    let mode = arguments.next().unwrap_or_default();
    let filter = arguments.next().unwrap_or_default();
    let scales = if mode == "pipelines" { &SCALES[..1] } else { &SCALES };
    scales.iter().for_each(|scale| run(&mode, &filter, *scale));
}
