//! Program order within a pipeline, on a key that only that connection uses (part of `linearizable`).

use std::collections::BTreeSet;

use crate::OpOutcome;

/// One command of a pipeline on a single key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// A write of a unique value.
    Write(u64, OpOutcome),
    /// A read, with `None` for a missing key. Failed reads are omitted.
    Read(Option<u64>),
}

/// Checks that each read returns the result of the writes sent before it. The key must not exist initially,
/// and no other client may write it.
pub fn check_pipeline(steps: &[Step]) -> Result<(), String> {
    // A write of unknown outcome may take effect now, later or never.
    let (mut present, mut floating) = (None, BTreeSet::new());
    for (at, step) in steps.iter().enumerate() {
        match *step {
            Step::Write(value, OpOutcome::Acknowledged) => present = Some(value),
            Step::Write(_, OpOutcome::Refused) => {}
            Step::Write(value, OpOutcome::Unknown) => {
                floating.insert(value);
            }
            Step::Read(value) if value == present => {}
            Step::Read(Some(value)) if floating.remove(&value) => present = Some(value),
            Step::Read(value) => {
                return Err(format!(
                    "command {at} of a pipeline read {value:?} instead of {present:?}: {steps:?}"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use Step::{Read, Write};

    #[test]
    fn reads_see_the_writes_before_them() {
        let (yes, no, unknown) = (OpOutcome::Acknowledged, OpOutcome::Refused, OpOutcome::Unknown);
        check_pipeline(&[Read(None), Write(1, yes), Read(Some(1)), Write(2, yes), Read(Some(2))]).unwrap();
        check_pipeline(&[Write(1, unknown), Read(None), Read(Some(1)), Write(2, no), Read(Some(1))]).unwrap();
        for wrong in [
            &[Write(1, yes), Read(None)][..],
            &[Write(1, yes), Write(2, yes), Read(Some(1))],
            &[Read(Some(1)), Write(1, yes)],
            &[Write(1, no), Read(Some(1))],
            &[Write(1, unknown), Read(Some(1)), Read(None)],
        ] {
            assert!(check_pipeline(wrong).is_err(), "{wrong:?}");
        }
    }
}
