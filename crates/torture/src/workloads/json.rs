//! JSON documents. Clients write different paths of one document concurrently.
//!
//! - Each member `$.fields.rN` is a linearizable register.
//! - The array `$.log` is an append-only list: no acknowledged append is lost, doubled or moved, and no
//!   refused one is present.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_checkers::{
    Action, Append, ListRead, Op, OpOutcome, Promise, Violation, check_list, check_register,
};
use quorate_resp::Value;
use serde::Serialize;

use super::{Request, Step, number, words};
use crate::history::Answer;

/// How long the clients use one document.
const DOCUMENT_SECONDS: u64 = 5;
/// The number of registers in a document.
const FIELDS: u64 = 3;
/// The number of other members of `$.fields` in every second document. A node divides an object of this size,
/// and indexes its members.
const PADDING: u64 = 400;

/// An operation on the key `json:DOCUMENT`. Each written value is unique.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Call {
    /// Creates the document, unless it exists.
    CreateJson {
        document: u64,
    },
    SetField {
        document: u64,
        field: u64,
        value: u64,
    },
    GetField {
        document: u64,
        field: u64,
    },
    AppendToArray {
        document: u64,
        value: u64,
    },
    GetArray {
        document: u64,
    },
}

/// The number of the newest document whose creation was acknowledged. The numbers start at 1.
#[derive(Debug, Default)]
pub(super) struct Documents(AtomicU64);

impl Documents {
    pub(super) fn observe(&self, call: Call, answer: &Answer) {
        if let (Call::CreateJson { document }, Answer::Done) = (call, answer) {
            self.0.fetch_max(document, Ordering::Relaxed);
        }
    }
}

pub(super) fn next(rng: &mut fastrand::Rng, documents: &Documents, at: Duration, unique: u64) -> Call {
    let document = documents.0.load(Ordering::Relaxed);
    let due = at.as_secs() / DOCUMENT_SECONDS + 1;
    if document < due {
        return Call::CreateJson { document: due };
    }

    let field = rng.u64(..FIELDS);
    match rng.u8(..10) {
        0..3 => Call::SetField { document, field, value: unique },
        3..6 => Call::GetField { document, field },
        6..9 => Call::AppendToArray { document, value: unique },
        _ => Call::GetArray { document },
    }
}

impl Request for Call {
    fn command(&self) -> Vec<String> {
        words(&match *self {
            Self::CreateJson { document } => {
                let members = document % 2 * PADDING;
                let padding = Vec::from_iter((0..members).map(|n| format!(r#""p{n}":0"#))).join(",");
                format!(r#"JSON.SET json:{document} $ {{"log":[],"fields":{{{padding}}}}} NX"#)
            }
            Self::SetField { document, field, value } => {
                format!("JSON.SET json:{document} $.fields.r{field} {value}")
            }
            Self::GetField { document, field } => format!("JSON.GET json:{document} $.fields.r{field}"),
            Self::AppendToArray { document, value } => {
                format!("JSON.ARRAPPEND json:{document} $.log {value}")
            }
            Self::GetArray { document } => format!("JSON.GET json:{document} $.log[*]"),
        })
    }

    fn answer(&self, reply: &Value) -> Option<Answer> {
        match self {
            Self::CreateJson { .. } if reply.is_null() => Some(Answer::Done),
            Self::CreateJson { .. } | Self::SetField { .. } => {
                (reply.as_str()? == "OK").then_some(Answer::Done)
            }
            Self::GetField { .. } => match path_matches(reply)?[..] {
                [] => Some(Answer::Value(None)),
                [value] => Some(Answer::Value(Some(value))),
                _ => None,
            },
            Self::AppendToArray { .. } => number(reply.as_array()?.first()?).map(Answer::Number),
            Self::GetArray { .. } => path_matches(reply).map(Answer::Values),
        }
    }

    fn writes(&self) -> bool {
        !matches!(self, Self::GetField { .. } | Self::GetArray { .. })
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::CreateJson { .. } | Self::SetField { .. } => "JSON writes",
            Self::AppendToArray { .. } => "JSON appends",
            Self::GetField { .. } | Self::GetArray { .. } => "JSON reads",
        }
    }

    fn is_progress(&self, answer: &Answer) -> bool {
        match answer {
            Answer::Value(value) => value.is_some(),
            Answer::Values(values) => !values.is_empty(),
            _ => false,
        }
    }
}

/// Parses the reply to `JSON.GET`. In a missing document, no path matches.
fn path_matches(reply: &Value) -> Option<Vec<u64>> {
    if reply.is_null() { Some(Vec::new()) } else { serde_json::from_str(reply.as_str()?).ok() }
}

pub(super) fn final_reads(steps: &[Step<Call>]) -> impl Iterator<Item = Call> {
    let documents = BTreeSet::from_iter(steps.iter().filter_map(|step| match step.call {
        Call::SetField { document, .. } | Call::AppendToArray { document, .. } => Some(document),
        _ => None,
    }));
    documents.into_iter().flat_map(|document| {
        (0..FIELDS).map(move |field| Call::GetField { document, field }).chain([Call::GetArray { document }])
    })
}

pub(super) fn check(steps: &[Step<Call>]) -> Vec<Violation> {
    [check_fields(steps), check_arrays(steps)].concat()
}

fn check_fields(steps: &[Step<Call>]) -> Vec<Violation> {
    let mut registers: BTreeMap<(u64, u64), Vec<Op>> = BTreeMap::new();
    for step in steps.iter().filter(|step| step.outcome() != OpOutcome::Refused) {
        let (register, action) = match (step.call, &step.answer) {
            (Call::SetField { document, field, value }, _) => ((document, field), Action::Write(value)),
            (Call::GetField { document, field }, Answer::Value(value)) => {
                ((document, field), Action::Read(*value))
            }
            _ => continue,
        };
        registers.entry(register).or_default().push(Op { begin: step.begin, end: step.known_end(), action });
    }

    let violation = |((document, field), ops): (&(u64, u64), &Vec<Op>)| {
        let why = check_register(ops).err()?;
        Some(Violation::new(Promise::Linearizable, format!("document {document}, field {field}: {why}")))
    };
    registers.iter().filter_map(violation).collect()
}

/// The history of the array of one document.
#[derive(Default)]
struct Array {
    appends: Vec<Append>,
    reads: Vec<ListRead>,
    last: Vec<u64>,
}

fn check_arrays(steps: &[Step<Call>]) -> Vec<Violation> {
    let mut arrays: BTreeMap<u64, Array> = BTreeMap::new();
    for step in steps {
        let Step { begin, end, .. } = *step;
        match (step.call, &step.answer) {
            (Call::AppendToArray { document, value }, answer) => {
                let length = if let Answer::Number(length) = answer { *length } else { 0 };
                let append = Append { begin, end, value, outcome: step.outcome(), length };
                arrays.entry(document).or_default().appends.push(append);
            }
            (Call::GetArray { document }, Answer::Values(values)) if step.is_final => {
                arrays.entry(document).or_default().last = values.clone();
            }
            (Call::GetArray { document }, Answer::Values(values)) => {
                arrays.entry(document).or_default().reads.push(ListRead {
                    begin,
                    end,
                    values: values.clone(),
                });
            }
            _ => {}
        }
    }

    let mut violations = Vec::new();
    for (document, Array { appends, reads, last }) in &arrays {
        for Violation { promise, what } in check_list(last, appends, reads) {
            violations.push(Violation::new(promise, format!("document {document}, array: {what}")));
        }
        let appended = BTreeSet::from_iter(appends.iter().map(|append| append.value));
        if let Some(value) = last.iter().find(|value| !appended.contains(value)) {
            let what = format!("document {document}, array: {value} was never appended");
            violations.push(Violation::new(Promise::NoSilentCorruption, what));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use Promise::{HonestErrors, Linearizable, NoLostAck, NoSilentCorruption};

    use super::super::testing::{last, promises, refused, step, unknown};
    use super::*;

    #[test]
    fn a_field_is_a_linearizable_register() {
        let read_after = |second: Answer, value| {
            let set = |at, value, answer| step(at, Call::SetField { document: 1, field: 0, value }, answer);
            let get = step(20, Call::GetField { document: 1, field: 0 }, Answer::Value(value));
            promises(check(&[set(0, 1, Answer::Done), set(10, 2, second), get]))
        };
        assert_eq!(read_after(Answer::Done, Some(2)), []);
        assert_eq!(read_after(unknown(), Some(1)), []);
        assert_eq!(read_after(unknown(), Some(2)), []);
        assert_eq!(read_after(Answer::Done, Some(1)), [Linearizable]);
        assert_eq!(read_after(refused(), Some(2)), [Linearizable]);
        assert_eq!(read_after(refused(), None), [Linearizable]);
    }

    #[test]
    fn an_append_takes_effect_once() {
        let array = Call::GetArray { document: 1 };
        let append = |answer| step(0, Call::AppendToArray { document: 1, value: 5 }, answer);
        let end = |values: &[u64]| last(array, Answer::Values(values.to_vec()));
        assert_eq!(promises(check(&[append(Answer::Number(1)), end(&[5])])), []);
        assert_eq!(promises(check(&[append(Answer::Number(1)), end(&[])])), [NoLostAck]);
        assert_eq!(promises(check(&[append(unknown()), end(&[5, 5])])), [Linearizable]);
        assert_eq!(promises(check(&[append(refused()), end(&[5])])), [HonestErrors]);
        assert_eq!(promises(check(&[append(unknown()), end(&[6])])), [NoSilentCorruption]);
        let stale = step(10, array, Answer::Values(Vec::new()));
        assert_eq!(promises(check(&[append(Answer::Number(1)), stale, end(&[5])])), [Linearizable]);
    }
}
