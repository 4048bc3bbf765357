//! Short scripted scenarios for queues, caches, retries and topics, with the expected reply to each command.

use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::lab::{Lab, MS, SECOND};
use super::subscribers::short_of_memory;

/// An answer in words: what is in it, one after the other; of an error, what kind it is.
fn words(answer: &Value) -> String {
    match answer {
        Value::Int(number) => number.to_string(),
        Value::Null | Value::NullArray => "nil".to_owned(),
        Value::Array(values) => values.iter().map(words).collect::<Vec<_>>().join(" "),
        other => {
            other.as_error().or(other.as_str()).unwrap_or("?").split(' ').next().unwrap_or("").to_owned()
        }
    }
}

/// Runs a scenario, sending each line through a different node:
/// - `QPOP q 500 -> A`: the reply contains a token, which later lines call `A`;
/// - `GET k => v w`: the reply contains these words;
/// - `wait 500`: waits 500 ms; `failover`: transfers leadership.
fn run_story(seed: u64, story: &str) -> Vec<Violation> {
    run_story_with(seed, Settings::default(), story)
}

fn run_story_with(seed: u64, settings: Settings, story: &str) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, settings);
    let roles = lab.roles();
    let mut clients: Vec<_> = roles.iter().map(|n| lab.c.connect(*n)).collect();
    let mut names: Vec<(&str, String)> = Vec::new();
    for line in story.lines().map(str::trim).filter(|line| !line.is_empty()) {
        if let Some(ms) = line.strip_prefix("wait ") {
            lab.run_for(ms.parse::<u32>().expect("milliseconds") * MS);
            continue;
        }
        if line == "failover" {
            lab.hand_over(roles[1]);
            continue;
        }
        let (command, expected) = line.split_once(" => ").unwrap_or((line, ""));
        let (command, name) = command.split_once(" -> ").unwrap_or((command, ""));
        let token_of =
            |word: &str| names.iter().rev().find(|(name, _)| *name == word).map(|(_, token)| &**token);
        let args: Vec<&[u8]> =
            command.split(' ').map(|word| token_of(word).unwrap_or(word).as_bytes()).collect();
        clients.rotate_left(1);
        let answer = words(&lab.c.call(&mut clients[0], &args, 5 * SECOND).expect("a majority is there"));
        let token = answer.split(' ').find(|word| word.parse::<u64>().is_ok_and(|n| n > 1_000_000));
        let is_right = match name {
            "" => expected.is_empty() || format!(" {answer} ").contains(&format!(" {expected} ")),
            _ => token.is_some(),
        };
        if !is_right {
            return vec![Violation {
                promise: Promise::Claims,
                what: format!("{line}, but it was {answer}"),
            }];
        }
        names.extend(token.filter(|_| !name.is_empty()).map(|token| (name, token.to_owned())));
    }
    lab.c.violations().to_vec()
}

/// A worker has had a job for longer than it may, and another one takes it (R62).
const LATE_WORKER: &str = "
    QADD mail hello
    QPOP mail 300 -> LATE
    wait 500
    QPOP mail 60000 -> NEXT
    QACK mail LATE => NOCLAIM
    QACK mail NEXT => 1";

/// A lock is gone, with all other keys, and is taken again (R64).
const FLUSHED_LOCK: &str = "
    LOCK job 60000 -> FIRST
    FLUSHALL
    LOCK job 60000 -> SECOND
    EXTEND job FIRST 0 => NOCLAIM
    EXTEND job SECOND 0 => 1";

/// Memory is short while a client holds a lock (R68).
const OLD_LOCK: &str = "
    LOCK job 60000 -> HELD
    wait 4000
    EXTEND job HELD 0 => 1";

/// A client copies a lock (R69).
const COPIED_LOCK: &str = "
    LOCK job 60000 -> HELD
    COPY job copy
    EXTEND copy HELD 0 => NOCLAIM";

/// A key expires while it is filled anew (R60), and the leader changes while it is filled (R61).
const FILLED_KEY: &str = "
    SET page old PX 300
    GETLEASE page 60000 STALE 1000 -> FILLS
    wait 500
    GETLEASE page 60000 => nil nil
    failover
    GETLEASE page 60000 => nil nil
    SET page new IFTOKEN FILLS => OK";

/// A job ends each of its workers (R70).
const POISON: &str = "
    QSET mail TRIES 2
    QADD mail poison
    QPOP mail 100 => poison
    wait 200
    QPOP mail 100 => poison
    wait 200
    QPOP mail 100 => nil
    QINFO mail => dead 1";

/// A job is added again while it runs: data may have changed since it has read them (R71).
const SAME_NAME: &str = "
    QADD mail first ID sync
    QPOP mail 60000 -> RUNS
    QADD mail second ID sync => sync
    QPOP mail 60000 => nil
    QACK mail RUNS => 1
    QPOP mail 60000 => second";

/// One job is urgent, the other one has waited for long (R72).
const URGENT_JOB: &str = "
    QADD mail old
    wait 2000
    QADD mail new PRIORITY 1
    QPOP mail 60000 => old";

/// No worker is available for several runs of a schedule (R73).
const MISSED_RUNS: &str = "
    QADD mail hello ID often EVERY 1000
    wait 3500
    QPOP mail 60000 -> RUNS
    QACK mail RUNS => 1
    QPOP mail 60000 => nil";

/// There are more dead-letter jobs than the queue keeps (R74).
const DEAD_JOBS: &str = "
    QSET mail KEEP 1
    QADD mail first
    QADD mail second
    QPOP mail 60000 -> FIRST
    RELEASE mail FIRST FATAL
    QPOP mail 60000 -> SECOND
    RELEASE mail SECOND FATAL
    QINFO mail => dead 1";

/// The cook misses the visibility timeout and may still be cooking (R75). Then the step is compensated (R76).
const SLOW_COOK: &str = "
    QSAGA food o7 STEP cook WITHIN 300 UNDO bin
    QPOP food 2000 -> COOKS
    wait 600
    QPOP food 60000 => nil
    wait 1800
    QPOP food 60000 => o7/1/undo bin";

/// The compensation of a step fails at first (R77).
const STUCK_UNDO: &str = "
    QSET food TRIES 1 BACKOFF 100
    QSAGA food o7 STEP cook UNDO bin
    QPOP food 60000 -> COOKS
    RELEASE food COOKS FATAL
    QPOP food 60000 -> BINS
    RELEASE food BINS
    wait 500
    QPOP food 60000 => o7/1/undo bin";

/// A subscriber says late that it has read the first one (R79).
const LATE_READER: &str = "
    XGROUP CREATE news w 0 MKSTREAM
    XADD news 1-0 n 1
    XADD news 2-0 n 2
    XGROUP ACK news w 0-0 2-0 => 1
    XGROUP ACK news w 0-0 1-0 => NOCLAIM
    XSUB news w => nil";

/// A stream is trimmed before a subscriber has read all of it (R80).
const SLOW_READER: &str = "
    XGROUP CREATE news w 0 MKSTREAM
    XADD news 1-0 n 1
    XGROUP ACK news w 0-0 1-0 => 1
    XADD news 2-0 n 2
    XADD news 3-0 n 3
    XTRIM news MAXLEN 1
    XSUB news w => LOST";

/// A client sends again what it sent long ago (R81).
const LATE_RETRY: &str = "
    ONCE -> SESSION
    ONCE SESSION 1 INCR hits => 1
    ONCE SESSION 400 INCR others => 1
    ONCE SESSION 1 INCR hits => FORGOTTEN
    GET hits => 1";

pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::LateAckCounts, |seed| run_story(seed, LATE_WORKER), 1),
    (Bug::FencingTokensReset, |seed| run_story(seed, FLUSHED_LOCK), 1),
    (Bug::DedupAgainstRunningJob, |seed| run_story(seed, SAME_NAME), 1),
    (Bug::NameRunsTwice, |seed| run_story(seed, SAME_NAME), 1),
    (Bug::ScheduleCatchesUp, |seed| run_story(seed, MISSED_RUNS), 1),
    (Bug::CompensationOvertakesStep, |seed| run_story(seed, SLOW_COOK), 1),
    (Bug::ClaimedStepNotCompensated, |seed| run_story(seed, SLOW_COOK), 1),
    (Bug::CompensationAbandoned, |seed| run_story(seed, STUCK_UNDO), 1),
    (Bug::ForgottenRunsAgain, |seed| run_story(seed, LATE_RETRY), 1),
    (Bug::ExpiryEndsLease, |seed| run_story(seed, FILLED_KEY), 1),
    (Bug::FailoverLosesCacheLeases, |seed| run_story(seed, FILLED_KEY), 1),
    (Bug::LocksAreEvicted, |seed| run_story_with(seed, short_of_memory(), OLD_LOCK), 1),
    (Bug::OnlyFailuresCount, |seed| run_story(seed, POISON), 1),
    (Bug::ClaimsAreCopied, |seed| run_story(seed, COPIED_LOCK), 1),
    (Bug::PriorityStarvesJobs, |seed| run_story(seed, URGENT_JOB), 1),
    (Bug::DeadJobsPileUp, |seed| run_story(seed, DEAD_JOBS), 1),
    (Bug::LateAckMovesBack, |seed| run_story(seed, LATE_READER), 1),
    (Bug::GapIsSilent, |seed| run_story(seed, SLOW_READER), 1),
];
