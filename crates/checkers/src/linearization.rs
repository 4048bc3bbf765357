//! The search for a linearization: an order of operations that explains every reply.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

/// An operation with its invocation and completion times.
pub(crate) trait Timed: Debug {
    /// When the operation was invoked.
    fn begin(&self) -> Duration;
    /// When the reply arrived. `None` if the outcome is unknown: the operation may take effect at any later
    /// time, or never.
    fn end(&self) -> Option<Duration>;
}

/// Searches for a linearization of `ops`, which must be sorted by invocation time. This is the algorithm of
/// Wing and Gong (1993), with Lowe's memoization of configurations (2017). `step` returns the state after an
/// operation, or `None` if its reply contradicts the state. The error shows how far the search got.
pub(crate) fn linearize<O: Timed, S: Clone + Ord + Debug>(
    ops: &[O],
    initial: S,
    step: impl Fn(&S, &O) -> Option<S>,
) -> Result<(), String> {
    Search { ops, step, seen: BTreeSet::new() }.run(initial)
}

/// A configuration of the search. The operations before `base` and those in `beyond` are linearized, and
/// result in `state`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Configuration<S> {
    base: usize,
    beyond: BTreeSet<usize>,
    state: S,
}

struct Search<'a, O, S, F> {
    ops: &'a [O],
    step: F,
    seen: BTreeSet<Configuration<S>>,
}

impl<O: Timed, S: Clone + Ord + Debug, F: Fn(&S, &O) -> Option<S>> Search<'_, O, S, F> {
    fn run(&mut self, initial: S) -> Result<(), String> {
        let mut stack = vec![Configuration { base: 0, beyond: BTreeSet::new(), state: initial }];
        let mut furthest = stack[0].clone();
        while let Some(at) = stack.pop() {
            let candidates = self.candidates(&at);
            if candidates.iter().all(|i| self.ops[*i].end().is_none()) && self.is_complete(&at) {
                return Ok(());
            }
            if (at.base, at.beyond.len()) > (furthest.base, furthest.beyond.len()) {
                furthest = at.clone();
            }
            for progress in self.next(&at, &candidates) {
                if self.seen.insert(progress.clone()) {
                    stack.push(progress);
                }
            }
        }
        Err(self.describe(&furthest))
    }

    /// Returns the successors of a configuration.
    fn next(&self, at: &Configuration<S>, candidates: &[usize]) -> Vec<Configuration<S>> {
        let mut next = Vec::new();
        for i in candidates {
            let Some(state) = (self.step)(&at.state, &self.ops[*i]) else { continue };
            if state != at.state {
                next.push(Self::after(at, *i, state));
            } else if self.ops[*i].end().is_some() {
                // A valid operation that leaves the state unchanged can always be linearized now, so no other
                // branch is needed.
                return vec![Self::after(at, *i, state)];
            }
        }
        next
    }

    /// Returns the operations that may be linearized next: no remaining operation completed before they were
    /// invoked.
    fn candidates(&self, at: &Configuration<S>) -> Vec<usize> {
        let mut candidates: Vec<usize> = Vec::new();
        let mut first_end = Duration::MAX;
        for i in (at.base..self.ops.len()).filter(|i| !at.beyond.contains(i)) {
            if self.ops[i].begin() > first_end {
                break;
            }
            first_end = first_end.min(self.ops[i].end().unwrap_or(Duration::MAX));
            candidates.push(i);
        }
        let ops = self.ops;
        candidates.retain(|i| ops[*i].begin() <= first_end);
        candidates
    }

    fn is_complete(&self, at: &Configuration<S>) -> bool {
        (at.base..self.ops.len()).all(|i| at.beyond.contains(&i) || self.ops[i].end().is_none())
    }

    fn after(at: &Configuration<S>, i: usize, state: S) -> Configuration<S> {
        let mut next = Configuration { base: at.base, beyond: at.beyond.clone(), state };
        next.beyond.insert(i);
        while next.beyond.remove(&next.base) {
            next.base += 1;
        }
        next
    }

    fn describe(&self, furthest: &Configuration<S>) -> String {
        let missing = (furthest.base..self.ops.len()).filter(|i| !furthest.beyond.contains(i));
        let lines: Vec<_> = missing.take(12).map(|i| format!("\n    {:?}", self.ops[i])).collect();
        let ops = &self.ops[furthest.base.saturating_sub(6)..furthest.base];
        let before: Vec<_> = ops.iter().map(|op| format!("\n    {op:?}")).collect();
        format!(
            "no linearization exists; the last linearized operations:{}\n  the state is then {:?}, and the \
             next operations are:{}",
            before.concat(),
            furthest.state,
            lines.concat()
        )
    }
}
