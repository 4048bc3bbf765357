//! Unique writes, whose effect can be identified in the final state (`no-lost-ack`, `honest-errors`).

use std::fmt;

use crate::{OpOutcome, Promise, Violation};

/// Compares the outcome of a write with its presence in the final state. Returns `None` if they are
/// consistent.
pub fn check_unique(write: impl fmt::Display, outcome: OpOutcome, is_there: bool) -> Option<Violation> {
    match (outcome, is_there) {
        (OpOutcome::Acknowledged, false) => Some(Violation::new(
            Promise::NoLostAck,
            format!("{write} was acknowledged, but is missing from the final state"),
        )),
        (OpOutcome::Refused, true) => Some(Violation::new(
            Promise::HonestErrors,
            format!("{write} was reported as not applied, but took effect"),
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outcome_must_match_the_final_state() {
        let promise = |outcome, there| check_unique("w", outcome, there).map(|violation| violation.promise);
        assert_eq!(promise(OpOutcome::Acknowledged, true), None);
        assert_eq!(promise(OpOutcome::Acknowledged, false), Some(Promise::NoLostAck));
        assert_eq!(promise(OpOutcome::Refused, true), Some(Promise::HonestErrors));
        assert_eq!(promise(OpOutcome::Refused, false), None);
        assert_eq!((promise(OpOutcome::Unknown, true), promise(OpOutcome::Unknown, false)), (None, None));
    }
}
