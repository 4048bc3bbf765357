//! Divides long work into steps (R20). Such work is an `async` function that waits for nothing but its
//! [`Budget`]. Each poll is one step.

use std::cell::Cell;
use std::cmp::Ordering;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

/// The units of one step. A unit is about 10 ns.
pub(crate) const STEP_UNITS: usize = 10_000;
/// The units of reading one field of a document that is not in the CPU's cache.
pub(crate) const DOCUMENT_UNITS: usize = 16;
/// This many items are sorted without a pause.
const RUN_ITEMS: usize = 8192;

/// Counts the work of the current step.
#[derive(Debug, Default)]
pub struct Budget(Cell<usize>);

impl Budget {
    /// Counts work, and ends the step if it has done enough.
    #[inline]
    pub fn spend(&self, units: usize) -> impl Future<Output = ()> {
        self.0.update(|spent| spent.saturating_add(units));
        poll_fn(|_| {
            if self.0.get() < STEP_UNITS {
                return Poll::Ready(());
            }
            self.0.set(0);
            Poll::Pending
        })
    }

    /// A stable sort in steps.
    pub(crate) async fn sort<T>(&self, mut items: Vec<T>, compare: &impl Fn(&T, &T) -> Ordering) -> Vec<T> {
        if items.len() <= RUN_ITEMS {
            items.sort_by(compare);
            self.spend(8 * items.len()).await;
            return items;
        }
        let (mut runs, mut rest) = (Vec::new(), items.into_iter());
        while rest.len() > 0 {
            let mut run = Vec::from_iter(rest.by_ref().take(RUN_ITEMS));
            run.sort_by(compare);
            runs.push(run);
            self.spend(STEP_UNITS).await;
        }
        drop(rest);
        while runs.len() > 1 {
            let mut pairs = std::mem::take(&mut runs).into_iter();
            while let Some(left) = pairs.next() {
                runs.push(self.merge(left, pairs.next().unwrap_or_default(), compare).await);
            }
        }
        runs.pop().unwrap_or_default()
    }

    async fn merge<T>(&self, left: Vec<T>, right: Vec<T>, compare: &impl Fn(&T, &T) -> Ordering) -> Vec<T> {
        let mut merged = Vec::with_capacity(left.len() + right.len());
        let (mut left, mut right) = (left.into_iter(), right.into_iter());
        loop {
            let next = match (left.as_slice().first(), right.as_slice().first()) {
                (Some(a), Some(b)) if compare(a, b).is_gt() => right.next(),
                _ => left.next().or_else(|| right.next()),
            };
            let Some(next) = next else { return merged };
            merged.push(next);
            self.spend(2).await;
        }
    }
}

/// Runs one step, and returns the result if it was the last.
pub fn step<F: Future + ?Sized>(work: Pin<&mut F>) -> Option<F::Output> {
    match work.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// Runs all steps.
pub fn finish<F: Future>(work: F) -> F::Output {
    let mut work = pin!(work);
    loop {
        if let Some(result) = step(work.as_mut()) {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sort_in_steps_is_stable() {
        let mut items = Vec::from_iter((0..2 * RUN_ITEMS + 5).map(|n| (n * 7919 % 101, n)));
        let sorted = finish(Budget::default().sort(items.clone(), &|a, b| a.0.cmp(&b.0)));
        items.sort_unstable();
        assert_eq!(sorted, items);
    }
}
