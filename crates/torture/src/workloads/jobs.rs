//! Job queues. Clients add jobs, claim them, and complete them, often after the visibility timeout.
//!
//! - An acknowledged job is completed or still queued at the end. A refused one never appears.
//! - A job is neither delivered nor queued after its acknowledged completion.
//! - At most one completion of a job succeeds, and only with the token of its last claim.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use quorate_checkers::{OpOutcome, Promise, Violation, check_unique};
use quorate_resp::Value;
use serde::Serialize;

use super::{Request, Step, error_code, number, words};
use crate::history::Answer;

const QUEUES: u64 = 2;
/// The visibility timeouts, in milliseconds. A client holds a claim for about as long.
const VISIBILITY_MS: Range<u64> = 20..1000;

/// An operation. A job has a unique number, which determines its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[allow(clippy::enum_variant_names, reason = "the names appear in history.jsonl, among those of other calls")]
pub(crate) enum Call {
    AddJob {
        job: u64,
    },
    ClaimJob {
        queue: u64,
        visibility_ms: u64,
    },
    CompleteJob {
        job: u64,
        token: u64,
    },
    /// Whether the job is in its queue, in any state.
    FindJob {
        job: u64,
    },
}

/// The completions that a client still has to send, oldest first.
#[derive(Default)]
pub(super) struct Claims(VecDeque<Call>);

impl Claims {
    pub(super) fn observe(&mut self, call: Call, answer: &Answer) {
        if let (Call::ClaimJob { .. }, &Answer::Claim { job, token }) = (call, answer) {
            self.0.push_back(Call::CompleteJob { job, token });
        }
    }
}

pub(super) fn next(rng: &mut fastrand::Rng, claims: &mut Claims, unique: u64) -> Call {
    if rng.u8(..3) > 0
        && let Some(completion) = claims.0.pop_front()
    {
        return completion;
    }
    match rng.u8(..5) {
        0..2 => Call::AddJob { job: unique },
        _ => Call::ClaimJob { queue: rng.u64(..QUEUES), visibility_ms: rng.u64(VISIBILITY_MS) },
    }
}

impl Request for Call {
    fn command(&self) -> Vec<String> {
        words(&match *self {
            Self::AddJob { job } => format!("QADD jobs:{} {job} ID job:{job}", job % QUEUES),
            Self::ClaimJob { queue, visibility_ms } => format!("QPOP jobs:{queue} {visibility_ms}"),
            Self::CompleteJob { job, token } => format!("QACK jobs:{} {token}", job % QUEUES),
            Self::FindJob { job } => format!("QINFO jobs:{} ID job:{job}", job % QUEUES),
        })
    }

    fn answer(&self, reply: &Value) -> Option<Answer> {
        match self {
            Self::AddJob { job } => (reply.as_str()? == format!("job:{job}")).then_some(Answer::Done),
            Self::ClaimJob { .. } | Self::FindJob { .. } if reply.is_null() => Some(Answer::Value(None)),
            Self::ClaimJob { .. } => {
                let [claim] = reply.as_array()? else { return None };
                let [token, _id, payload, ..] = claim.as_array()? else { return None };
                Some(Answer::Claim { job: number(payload)?, token: number(token)? })
            }
            Self::CompleteJob { .. } if error_code(reply) == Some("NOCLAIM") => Some(Answer::Aborted),
            Self::CompleteJob { .. } => (reply.as_int()? == 1).then_some(Answer::Done),
            Self::FindJob { job } => reply.as_array().map(|_| Answer::Value(Some(*job))),
        }
    }

    fn writes(&self) -> bool {
        !matches!(self, Self::FindJob { .. })
    }

    fn kind(&self) -> &'static str {
        match self {
            Self::AddJob { .. } => "added jobs (QADD)",
            Self::ClaimJob { .. } => "claims of jobs (QPOP)",
            Self::CompleteJob { .. } => "completions of jobs (QACK)",
            Self::FindJob { .. } => "reads of jobs (QINFO)",
        }
    }

    fn is_progress(&self, answer: &Answer) -> bool {
        matches!((self, answer), (Self::CompleteJob { .. }, Answer::Done))
    }
}

pub(super) fn final_reads(steps: &[Step<Call>]) -> impl Iterator<Item = Call> {
    steps.iter().filter_map(|step| match step.call {
        Call::AddJob { job } => Some(Call::FindJob { job }),
        _ => None,
    })
}

/// What the clients have seen of one job.
#[derive(Default)]
struct Job {
    added: Option<OpOutcome>,
    /// The token of each claim, and when the claim was requested.
    claims: Vec<(u64, Duration)>,
    /// The token of each acknowledged completion, and when its reply arrived.
    completions: Vec<(u64, Duration)>,
    /// Whether a completion has an unknown outcome.
    may_be_completed: bool,
    /// Whether the final state has it.
    is_queued: bool,
}

pub(super) fn check(steps: &[Step<Call>]) -> Vec<Violation> {
    let mut jobs: BTreeMap<u64, Job> = BTreeMap::new();
    for step in steps {
        match (step.call, &step.answer) {
            (Call::AddJob { job }, _) => jobs.entry(job).or_default().added = Some(step.outcome()),
            (Call::ClaimJob { .. }, &Answer::Claim { job, token }) => {
                jobs.entry(job).or_default().claims.push((token, step.begin));
            }
            (Call::CompleteJob { job, token }, Answer::Done) => {
                jobs.entry(job).or_default().completions.push((token, step.end));
            }
            (Call::CompleteJob { job, .. }, Answer::Unknown(_)) => {
                jobs.entry(job).or_default().may_be_completed = true;
            }
            (Call::FindJob { job }, Answer::Value(Some(_))) => jobs.entry(job).or_default().is_queued = true,
            _ => {}
        }
    }
    jobs.iter().filter_map(|(number, job)| job.violation(*number)).collect()
}

impl Job {
    /// Returns the first rule that the history of the job violates.
    fn violation(&self, number: u64) -> Option<Violation> {
        let violation = |promise, why: &str| Some(Violation::new(promise, format!("job {number} {why}")));
        let Some(added) = self.added else {
            return violation(Promise::NoSilentCorruption, "was delivered, but never added");
        };
        if added == OpOutcome::Refused && !self.claims.is_empty() {
            return violation(Promise::HonestErrors, "was reported as not added, but was delivered");
        }

        let (token, completed) = match self.completions[..] {
            [] if self.may_be_completed => return None,
            [] => return check_unique(format!("the uncompleted job {number}"), added, self.is_queued),
            [completion] => completion,
            _ => return violation(Promise::Linearizable, "was completed more than once"),
        };
        if self.claims.iter().any(|(_, requested)| *requested > completed) {
            violation(
                Promise::Linearizable,
                &format!("was delivered after its completion at {completed:.3?}"),
            )
        } else if self.claims.iter().any(|(other, _)| *other > token) {
            violation(Promise::Linearizable, &format!("was completed with the outdated token {token}"))
        } else if self.is_queued {
            violation(Promise::NoLostAck, &format!("was completed at {completed:.3?}, but is still queued"))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use Promise::{HonestErrors, Linearizable, NoLostAck, NoSilentCorruption};

    use super::super::testing::{last, promises, refused, step, unknown};
    use super::*;

    fn add(answer: Answer) -> Step<Call> {
        step(0, Call::AddJob { job: 7 }, answer)
    }

    fn claim(at: u64, token: u64) -> Step<Call> {
        step(at, Call::ClaimJob { queue: 1, visibility_ms: 1 }, Answer::Claim { job: 7, token })
    }

    fn complete(at: u64, token: u64, answer: Answer) -> Step<Call> {
        step(at, Call::CompleteJob { job: 7, token }, answer)
    }

    fn queued() -> Step<Call> {
        last(Call::FindJob { job: 7 }, Answer::Value(Some(7)))
    }

    /// Checks an acknowledged job that is claimed with the token 1, and then has these steps.
    fn after_claim(steps: &[Step<Call>]) -> Vec<Promise> {
        promises(check(&[&[add(Answer::Done), claim(10, 1)], steps].concat()))
    }

    #[test]
    fn an_acknowledged_job_is_completed_or_queued() {
        assert_eq!(after_claim(&[queued()]), []);
        assert_eq!(after_claim(&[complete(20, 1, Answer::Done)]), []);
        assert_eq!(after_claim(&[complete(20, 1, unknown())]), []);
        assert_eq!(promises(check(&[add(unknown())])), []);
        assert_eq!(after_claim(&[]), [NoLostAck]);
        assert_eq!(after_claim(&[complete(20, 1, refused())]), [NoLostAck]);
    }

    #[test]
    fn a_job_that_was_not_added_never_appears() {
        assert_eq!(promises(check(&[add(refused())])), []);
        assert_eq!(promises(check(&[add(refused()), queued()])), [HonestErrors]);
        assert_eq!(promises(check(&[add(refused()), claim(10, 1)])), [HonestErrors]);
        assert_eq!(promises(check(&[claim(10, 1)])), [NoSilentCorruption]);
    }

    #[test]
    fn a_completed_job_is_gone() {
        assert_eq!(after_claim(&[complete(20, 1, Answer::Done), claim(30, 1)]), [Linearizable]);
        assert_eq!(after_claim(&[complete(20, 1, Answer::Done), queued()]), [NoLostAck]);
    }

    #[test]
    fn only_the_last_claim_completes_a_job() {
        let second = || complete(40, 2, Answer::Done);
        assert_eq!(after_claim(&[claim(20, 2), complete(30, 1, Answer::Aborted), second()]), []);
        assert_eq!(after_claim(&[claim(20, 2), complete(30, 1, Answer::Done)]), [Linearizable]);
        assert_eq!(after_claim(&[claim(20, 2), second(), second()]), [Linearizable]);
    }
}
