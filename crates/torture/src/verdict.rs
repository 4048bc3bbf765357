//! Checks the history and the final state against the promises, with `quorate-checkers`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_checkers::{
    Action, Append, Audit, CounterOp, ExpiringRead, ExpiringWrite, ListRead, Op, OpOutcome, PipelineStep,
    Promise, Queue, QueueAction, QueueOp, SessionStep, Transfer, Violation, check_bank, check_counter,
    check_expiry, check_list, check_pipeline, check_queue, check_register, check_session, check_unique,
};

use crate::history::{Answer, Call, Event};
use crate::keys::{ACCOUNTS, INITIAL};
use crate::workloads::{self, Operation};

/// The tolerated clock difference between processes on one machine, over the lifetime of a key.
const DRIFT: Duration = Duration::from_millis(50);

/// The final state of all keys, read through one node.
#[derive(Debug, Default)]
pub(crate) struct FinalState {
    /// When it was read, counted from the start of the clients.
    pub(crate) at: Duration,
    pub(crate) unique_writes: BTreeSet<u64>,
    pub(crate) registers: BTreeMap<u64, Option<u64>>,
    pub(crate) counters: BTreeMap<u64, u64>,
    pub(crate) lists: BTreeMap<u64, Vec<u64>>,
    pub(crate) queues: BTreeMap<u64, Vec<u64>>,
    pub(crate) journal: Vec<u64>,
    pub(crate) balances: Vec<i64>,
    /// The final reads of the workloads, with their results.
    pub(crate) workloads: Vec<(Operation, Answer)>,
}

/// The violations in a history, and statistics about what was checked.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) violations: Vec<Violation>,
    /// The acknowledged unique writes. `lost` counts those that are missing.
    pub(crate) acknowledged: u64,
    pub(crate) lost: u64,
    /// The refused unique writes. The next field counts those that took effect anyway.
    pub(crate) refused: u64,
    pub(crate) refused_but_applied: u64,
    /// The unique writes with an unknown outcome. The next field counts those that took effect.
    pub(crate) unknown: u64,
    pub(crate) unknown_and_applied: u64,
    /// The number of keys that were checked for linearizability.
    pub(crate) keys: usize,
    /// The number of READONLY connections.
    pub(crate) sessions: usize,
    /// The number of values read, during the run and at the end.
    pub(crate) values: u64,
}

/// Groups the operations by key, and checks each group.
pub(crate) fn check_history(events: &[Event], final_state: &FinalState) -> Findings {
    let mut findings = Findings::default();
    notes(events, final_state, &mut findings);
    registers(events, final_state, &mut findings);
    counters(events, final_state, &mut findings);
    lists(events, final_state, &mut findings);
    queues(events, final_state, &mut findings);
    bank(events, final_state, &mut findings);
    expiry(events, &mut findings);
    pipelines(events, &mut findings);
    sessions(events, &mut findings);
    values(events, final_state, &mut findings);
    findings.violations.extend(workloads::check(events, &final_state.workloads, final_state.at));
    findings
}

impl Findings {
    fn not_linearizable(&mut self, what: &str, why: &str) {
        self.violations.push(Violation::new(Promise::Linearizable, format!("{what}: {why}")));
    }
}

fn notes(events: &[Event], final_state: &FinalState, findings: &mut Findings) {
    for event in events {
        let Call::Note(number) = event.call else { continue };
        let (outcome, there) = (event.answer.outcome(), final_state.unique_writes.contains(&number));
        let (count, bad, counts_as_bad) = match outcome {
            OpOutcome::Acknowledged => (&mut findings.acknowledged, &mut findings.lost, !there),
            OpOutcome::Refused => (&mut findings.refused, &mut findings.refused_but_applied, there),
            OpOutcome::Unknown => (&mut findings.unknown, &mut findings.unknown_and_applied, there),
        };
        *count += 1;
        *bad += u64::from(counts_as_bad);
        let what = format!(
            "the write of note:{number} by client {} to node {} at {:.3} s",
            event.client,
            event.node,
            event.called().as_secs_f64()
        );
        findings.violations.extend(check_unique(what, outcome, there));
    }
}

fn registers(events: &[Event], final_state: &FinalState, findings: &mut Findings) {
    let mut ops: BTreeMap<u64, Vec<Op>> = BTreeMap::new();
    let mut refused: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for event in events {
        let (register, action) = match (&event.call, &event.answer) {
            (Call::Write { register, value }, answer) if answer.outcome() == OpOutcome::Refused => {
                refused.entry(*register).or_default().insert(*value);
                continue;
            }
            (Call::Write { register, value }, _) => (*register, Action::Write(*value)),
            (Call::Read { register }, Answer::Value(value)) => (*register, Action::Read(*value)),
            (Call::Read { register }, Answer::Torn(values)) => {
                let why = format!(
                    "client {} saw half of an MSET at {:.3?}: {values:?}",
                    event.client,
                    event.answered()
                );
                findings.not_linearizable(&format!("register:{register}"), &why);
                continue;
            }
            _ => continue,
        };
        ops.entry(register).or_default().push(Op { begin: event.called(), end: event.known_end(), action });
    }
    for (register, value) in &final_state.registers {
        let last = Op { begin: final_state.at, end: Some(final_state.at), action: Action::Read(*value) };
        ops.entry(*register).or_default().push(last);
    }
    for (register, ops) in &ops {
        findings.keys += 1;
        let name = format!("register:{register}");
        let refused_value = ops.iter().find_map(|op| match op.action {
            Action::Read(Some(value)) => refused.get(register)?.contains(&value).then_some(value),
            _ => None,
        });
        match (refused_value, check_register(ops)) {
            (Some(value), _) => findings.violations.push(Violation::new(
                Promise::HonestErrors,
                format!("{name}: a read returned {value}, although its write was reported as not applied"),
            )),
            (None, Err(why)) => findings.not_linearizable(&name, &why),
            (None, Ok(())) => {}
        }
    }
}

fn counters(events: &[Event], final_state: &FinalState, findings: &mut Findings) {
    let mut counts: BTreeMap<u64, Vec<CounterOp>> = BTreeMap::new();
    let mut outcomes: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for event in events {
        let (counter, increments) = match event.call {
            Call::Increment { counter, .. } => (counter, true),
            Call::Count { counter, follower: false } => (counter, false),
            _ => continue,
        };
        let (acknowledged, unknown) = outcomes.entry(counter).or_default();
        match &event.answer {
            Answer::Number(value) => {
                *acknowledged += u64::from(increments);
                let (begin, end) = (event.called(), event.answered());
                counts.entry(counter).or_default().push(CounterOp { begin, end, increments, value: *value });
            }
            answer if increments && answer.outcome() == OpOutcome::Unknown => *unknown += 1,
            _ => {}
        }
    }
    for (counter, value) in &final_state.counters {
        let name = format!("counter:{counter}");
        let (acknowledged, unknown) = outcomes.get(counter).copied().unwrap_or_default();
        if *value < acknowledged {
            findings.violations.push(Violation::new(
                Promise::NoLostAck,
                format!("{name} is {value} in the end, after {acknowledged} acknowledged increments"),
            ));
        } else if *value > acknowledged + unknown {
            findings.violations.push(Violation::new(
                Promise::HonestErrors,
                format!(
                    "{name} is {value} in the end, after {acknowledged} acknowledged increments and \
                     {unknown} of unknown outcome: one took effect twice, or although it was refused"
                ),
            ));
        }
        let last = CounterOp { begin: final_state.at, end: final_state.at, increments: false, value: *value };
        counts.entry(*counter).or_default().push(last);
    }
    for (counter, counts) in &counts {
        findings.keys += 1;
        if let Err(why) = check_counter(counts) {
            findings.not_linearizable(&format!("counter:{counter}"), &why);
        }
    }
}

fn lists(events: &[Event], final_state: &FinalState, findings: &mut Findings) {
    let mut appends: BTreeMap<u64, (Vec<Append>, Vec<ListRead>)> = BTreeMap::new();
    for event in events {
        let (begin, end) = (event.called(), event.answered());
        match (&event.call, &event.answer) {
            (Call::Append { list, value }, answer) => {
                let length = if let Answer::Number(length) = answer { *length } else { 0 };
                let append = Append { begin, end, value: *value, outcome: answer.outcome(), length };
                appends.entry(*list).or_default().0.push(append);
            }
            (Call::List { list }, Answer::Values(values)) => {
                appends.entry(*list).or_default().1.push(ListRead { begin, end, values: values.clone() });
            }
            _ => {}
        }
    }
    for (list, (appends, reads)) in &appends {
        findings.keys += 1;
        let last = final_state.lists.get(list).map_or(&[][..], Vec::as_slice);
        for mut violation in check_list(last, appends, reads) {
            violation.what = format!("list:{list}: {}", violation.what);
            findings.violations.push(violation);
        }
    }
}

fn queues(events: &[Event], final_state: &FinalState, findings: &mut Findings) {
    let mut queues: BTreeMap<u64, Queue> = BTreeMap::new();
    for event in events {
        let (queue, action) = match event.call {
            Call::Push { queue, value } => (queue, QueueAction::Push(vec![value])),
            Call::Pop { queue } => (queue, QueueAction::Pop(1)),
            _ => continue,
        };
        let returned = match (&action, &event.answer) {
            (QueueAction::Pop(_), Answer::Value(Some(value))) => vec![*value],
            _ => Vec::new(),
        };
        let (begin, end, outcome) = (event.called(), event.answered(), event.answer.outcome());
        queues.entry(queue).or_default().ops.push(QueueOp { begin, end, outcome, action, returned });
    }
    for (number, queue) in queues {
        findings.keys += 1;
        let left = final_state.queues.get(&number).cloned().unwrap_or_default();
        let queue = Queue { left, in_order: true, single_key: true, ..queue };
        for mut violation in check_queue(&queue) {
            violation.what = format!("queue:{number}: {}", violation.what);
            findings.violations.push(violation);
        }
    }
}

fn bank(events: &[Event], final_state: &FinalState, findings: &mut Findings) {
    let (mut transfers, mut audits) = (Vec::new(), Vec::new());
    for event in events {
        let (begin, end) = (event.called(), event.answered());
        match (&event.call, &event.answer) {
            (
                &(Call::Transfer { number, from, to, amount, .. }
                | Call::Payment { number, from, to, amount }),
                answer,
            ) => {
                let place = if let Answer::Number(place) = answer { *place } else { 0 };
                let seen = if let Call::Transfer { seen, .. } = event.call { Some(seen) } else { None };
                let outcome = answer.outcome();
                transfers.push(Transfer {
                    number,
                    begin,
                    end,
                    from,
                    to,
                    amount,
                    seen,
                    outcome,
                    position: place,
                });
            }
            (Call::Total, Answer::Sum(sum)) if *sum != INITIAL * ACCOUNTS as i64 => {
                let why = format!("client {} saw a total of {sum} at {end:.3?}", event.client);
                findings.not_linearizable("accounts", &why);
            }
            (Call::Audit, Answer::Balances { balances, place }) => {
                audits.push(Audit { begin, end, balances: balances.clone(), position: *place });
            }
            _ => {}
        }
    }
    let (balances, place) = (final_state.balances.clone(), final_state.journal.len() as u64);
    audits.push(Audit { begin: final_state.at, end: final_state.at, balances, position: place });
    findings.keys += ACCOUNTS;
    findings.violations.extend(check_bank(&[INITIAL; ACCOUNTS], &final_state.journal, &transfers, &audits));
}

fn expiry(events: &[Event], findings: &mut Findings) {
    let mut writes: BTreeMap<u64, ExpiringWrite> = BTreeMap::new();
    let mut sights: BTreeMap<u64, Vec<ExpiringRead>> = BTreeMap::new();
    for event in events {
        let (begin, end) = (event.called(), event.answered());
        match (&event.call, &event.answer) {
            (Call::Mortal { key, ttl_ms }, answer) => {
                let ttl = Duration::from_millis(*ttl_ms);
                writes.insert(*key, ExpiringWrite { begin, end, ttl, outcome: answer.outcome() });
            }
            (Call::Sight { key }, Answer::Number(found)) => {
                sights.entry(*key).or_default().push(ExpiringRead { begin, end, found: *found > 0 });
            }
            _ => {}
        }
    }
    for (key, write) in writes {
        let Some(sights) = sights.get(&key) else { continue };
        findings.keys += 1;
        if let Err(why) = check_expiry(write, sights, DRIFT) {
            findings.not_linearizable(&format!("mortal:{key}"), &why);
        }
    }
}

fn pipelines(events: &[Event], findings: &mut Findings) {
    for event in events {
        let (Call::Pipeline { key }, Answer::Each(answers)) = (&event.call, &event.answer) else { continue };
        let mut steps = Vec::new();
        for (at, answer) in (0..).zip(answers) {
            match answer {
                Answer::Value(value) => steps.push(PipelineStep::Read(*value)),
                answer if at % 2 == 0 => steps.push(PipelineStep::Write(key * 2 + at / 2, answer.outcome())),
                // A read that failed.
                _ => {}
            }
        }
        if let Err(why) = check_pipeline(&steps) {
            findings.not_linearizable(&format!("pipeline:{key}"), &why);
        }
    }
}

/// Checks that some client attempted to write every value that was read, whatever the outcome of that write.
fn values(events: &[Event], final_state: &FinalState, findings: &mut Findings) {
    let mut written = BTreeSet::new();
    for event in events {
        match event.call {
            Call::Write { register, value } => written.extend([(ValueKey::Register(register), value)]),
            Call::Append { list, value } => written.extend([(ValueKey::List(list), value)]),
            Call::Transfer { number, .. } | Call::Payment { number, .. } => {
                written.extend([(ValueKey::Journal, number)])
            }
            Call::Pipeline { key } => {
                written.extend([0, 1].map(|at| (ValueKey::Pipeline(key), key * 2 + at)))
            }
            _ => {}
        }
    }
    let mut see = |place: ValueKey, values: &[u64], by: &dyn Fn() -> String| {
        findings.values += values.len() as u64;
        for value in values.iter().filter(|value| !written.contains(&(place, **value))) {
            let what = format!("{place:?} returned {value}, which was never written there, to {}", by());
            findings.violations.push(Violation::new(Promise::NoSilentCorruption, what));
        }
    };
    for event in events {
        let by = || {
            format!("client {} at node {}, {:.3} s", event.client, event.node, event.answered().as_secs_f64())
        };
        match (&event.call, &event.answer) {
            (Call::Read { register }, Answer::Value(Some(value))) => {
                see(ValueKey::Register(*register), &[*value], &by);
            }
            (Call::List { list }, Answer::Values(values)) => see(ValueKey::List(*list), values, &by),
            (Call::Pipeline { key }, Answer::Each(answers)) => {
                for answer in answers {
                    if let Answer::Value(Some(value)) = answer {
                        see(ValueKey::Pipeline(*key), &[*value], &by);
                    }
                }
            }
            _ => {}
        }
    }
    let by = || "the final read".to_owned();
    for (register, value) in &final_state.registers {
        see(ValueKey::Register(*register), value.as_slice(), &by);
    }
    for (list, values) in &final_state.lists {
        see(ValueKey::List(*list), values, &by);
    }
    see(ValueKey::Journal, &final_state.journal, &by);
}

/// The key that a value is stored in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ValueKey {
    Register(u64),
    List(u64),
    Pipeline(u64),
    Journal,
}

fn sessions(events: &[Event], findings: &mut Findings) {
    let mut sessions: BTreeMap<(u64, u64), Vec<SessionStep>> = BTreeMap::new();
    for event in events {
        let (counter, increments) = match event.call {
            Call::Increment { counter, follower: true } => (counter, true),
            Call::Count { counter, follower: true } => (counter, false),
            _ => continue,
        };
        if let Answer::Number(value) = event.answer {
            let step = SessionStep { at: event.answered(), increments, value };
            sessions.entry((event.connection, counter)).or_default().push(step);
        }
    }
    findings.sessions = sessions.keys().map(|(connection, _)| connection).collect::<BTreeSet<_>>().len();
    for ((connection, counter), steps) in &sessions {
        if let Err(mut violation) = check_session(steps) {
            violation.what = format!("connection {connection}, counter:{counter}: {}", violation.what);
            findings.violations.push(violation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at: u64, call: Call, answer: Answer) -> Event {
        let (begin, end) = (at * 1_000_000, (at + 1) * 1_000_000);
        Event { client: 1, connection: 1, node: 1, begin, end, call, answer }
    }

    fn promises(events: &[Event], final_state: FinalState) -> Vec<Promise> {
        let final_state = FinalState { at: Duration::from_secs(100), ..final_state };
        check_history(events, &final_state)
            .violations
            .into_iter()
            .map(|violation| violation.promise)
            .collect()
    }

    fn refused() -> Answer {
        Answer::Refused("CLUSTERDOWN".into())
    }

    fn unknown() -> Answer {
        Answer::Unknown("UNKNOWN".into())
    }

    /// A valid history with most kinds of operations.
    fn sound() -> (Vec<Event>, FinalState) {
        let events = vec![
            event(0, Call::Note(1), Answer::Done),
            event(1, Call::Note(2), refused()),
            event(2, Call::Note(3), unknown()),
            event(3, Call::Write { register: 1, value: 10 }, Answer::Done),
            event(5, Call::Read { register: 1 }, Answer::Value(Some(10))),
            event(7, Call::Increment { counter: 1, follower: false }, Answer::Number(1)),
            event(9, Call::Increment { counter: 1, follower: true }, unknown()),
            event(11, Call::Count { counter: 1, follower: true }, Answer::Number(1)),
            event(13, Call::Count { counter: 1, follower: true }, Answer::Number(2)),
            event(15, Call::Append { list: 1, value: 7 }, Answer::Number(1)),
            event(17, Call::List { list: 1 }, Answer::Values(vec![7])),
            event(30, Call::Push { queue: 1, value: 8 }, Answer::Number(1)),
            event(32, Call::Pop { queue: 1 }, Answer::Value(Some(8))),
            event(34, Call::Pop { queue: 1 }, Answer::Value(None)),
            event(36, Call::Push { queue: 1, value: 9 }, Answer::Number(1)),
            event(
                19,
                Call::Transfer { number: 5, from: 0, to: 1, amount: 3, seen: (INITIAL, INITIAL) },
                Answer::Number(1),
            ),
            event(21, Call::Mortal { key: 1, ttl_ms: 500 }, Answer::Done),
            event(23, Call::Sight { key: 1 }, Answer::Number(1)),
            event(900, Call::Sight { key: 1 }, Answer::Number(0)),
            event(
                25,
                Call::Pipeline { key: 4 },
                Answer::Each(vec![
                    Answer::Done,
                    Answer::Value(Some(8)),
                    Answer::Done,
                    Answer::Value(Some(9)),
                ]),
            ),
        ];
        let mut balances = vec![INITIAL; ACCOUNTS];
        (balances[0], balances[1]) = (INITIAL - 3, INITIAL + 3);
        let audit = event(27, Call::Audit, Answer::Balances { balances: balances.clone(), place: 1 });
        let final_state = FinalState {
            at: Duration::ZERO,
            unique_writes: BTreeSet::from([1, 3]),
            registers: BTreeMap::from([(1, Some(10))]),
            counters: BTreeMap::from([(1, 2)]),
            lists: BTreeMap::from([(1, vec![7])]),
            queues: BTreeMap::from([(1, vec![9])]),
            journal: vec![5],
            balances,
            workloads: Vec::new(),
        };
        (events.into_iter().chain([audit]).collect(), final_state)
    }

    #[test]
    fn a_sound_history_has_no_violation() {
        let (events, final_state) = sound();
        let findings = check_history(&events, &FinalState { at: Duration::from_secs(100), ..final_state });
        assert_eq!(findings.violations, []);
        assert_eq!((findings.acknowledged, findings.refused, findings.unknown_and_applied), (1, 1, 1));
        assert_eq!(findings.sessions, 1);
    }

    /// Checks the valid history with one change to the final state.
    fn with_final_state(change: impl FnOnce(&mut FinalState)) -> Vec<Promise> {
        let (events, mut final_state) = sound();
        change(&mut final_state);
        promises(&events, final_state)
    }

    /// Checks the valid history with one more operation.
    fn with_event(more: Event) -> Vec<Promise> {
        let (mut events, final_state) = sound();
        events.push(more);
        promises(&events, final_state)
    }

    #[test]
    fn lost_writes_are_found() {
        use Promise::{HonestErrors, Linearizable, NoLostAck};
        assert_eq!(with_final_state(|r| r.unique_writes.clear()), [NoLostAck]);
        assert_eq!(with_final_state(|r| assert!(r.unique_writes.insert(2))), [HonestErrors]);
        assert_eq!(with_final_state(|r| assert!(r.registers.insert(1, None).is_some())), [Linearizable]);
        assert_eq!(
            with_final_state(|r| assert!(r.counters.insert(1, 0).is_some())),
            [NoLostAck, Linearizable]
        );
        assert_eq!(with_final_state(|r| assert!(r.counters.insert(1, 3).is_some())), [HonestErrors]);
        assert_eq!(with_final_state(|r| r.lists.clear()), [NoLostAck, Linearizable]);
        assert_eq!(with_final_state(|r| r.queues.clear()), [NoLostAck]);
        assert_eq!(with_final_state(|r| r.journal.clear())[..2], [NoLostAck, Linearizable]);
        assert_eq!(with_final_state(|r| r.balances[1] = INITIAL), [Linearizable], "half a transfer");
    }

    #[test]
    fn values_that_were_never_written_are_found() {
        let shows = |promises: Vec<Promise>| promises.contains(&Promise::NoSilentCorruption);
        assert!(shows(with_final_state(|r| r.journal.push(99))));
        assert!(shows(with_final_state(|r| r.lists.insert(1, vec![7, 8]).map(drop).unwrap())));
        assert!(shows(with_event(event(30, Call::Read { register: 1 }, Answer::Value(Some(11))))));
        assert!(shows(with_event(event(30, Call::List { list: 1 }, Answer::Values(vec![6])))));
        let other =
            Answer::Each(vec![Answer::Done, Answer::Value(Some(8)), Answer::Done, Answer::Value(Some(9))]);
        assert!(shows(with_event(event(30, Call::Pipeline { key: 9 }, other))));
        let read = event(30, Call::Read { register: 1 }, Answer::Value(Some(10)));
        assert!(!shows(with_event(read)));
    }

    #[test]
    fn answers_that_nothing_explains_are_found() {
        use Promise::{HonestErrors, Linearizable, SessionReads};
        let stale = event(30, Call::Read { register: 1 }, Answer::Value(None));
        assert_eq!(with_event(stale), [Linearizable]);
        let old = event(30, Call::Count { counter: 1, follower: true }, Answer::Number(1));
        assert_eq!(with_event(old), [SessionReads]);
        let alive = event(2000, Call::Sight { key: 1 }, Answer::Number(1));
        assert_eq!(with_event(alive), [Linearizable]);
        let disorder = Answer::Each(vec![Answer::Done, Answer::Value(None), Answer::Done, refused()]);
        assert_eq!(with_event(event(30, Call::Pipeline { key: 9 }, disorder)), [Linearizable]);
        let half = Answer::Balances { balances: vec![INITIAL; ACCOUNTS], place: 1 };
        assert_eq!(with_event(event(30, Call::Audit, half)), [Linearizable]);
        assert_eq!(with_event(event(30, Call::Total, Answer::Sum(7997))), [Linearizable]);
        let torn = Answer::Torn(vec![Answer::Value(None), Answer::Value(Some(10))]);
        assert_eq!(with_event(event(30, Call::Read { register: 3 }, torn)), [Linearizable]);
        let again = event(40, Call::Pop { queue: 1 }, Answer::Value(Some(8)));
        assert_eq!(with_event(again), [Linearizable]);
        let twice = event(30, Call::Append { list: 1, value: 9 }, Answer::Number(1));
        assert!(with_event(twice).contains(&Linearizable));
        let (mut events, mut final_state) = sound();
        events.push(event(30, Call::Write { register: 2, value: 77 }, refused()));
        assert!(final_state.registers.insert(2, Some(77)).is_none());
        assert_eq!(promises(&events, final_state), [HonestErrors]);
    }
}
