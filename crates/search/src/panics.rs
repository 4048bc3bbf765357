//! Catches the panics that concern one word, one document or one query. None of them has changed an index, so
//! the index stays in use.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::task::Poll;

use quorate_inject::{Bug, is_injected};

thread_local! {
    static IS_EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Whether a panic on this thread is a known defect of a library, and has no consequence. A panic hook must
/// neither report it nor abort.
#[must_use]
pub fn is_panic_expected() -> bool {
    IS_EXPECTED.get()
}

/// Calls a library that is known to panic at some inputs. Returns `None` if it does.
pub(crate) fn catch_expected<T>(call: impl FnOnce() -> T) -> Option<T> {
    IS_EXPECTED.set(true);
    let result = catch_unwind(AssertUnwindSafe(call));
    IS_EXPECTED.set(false);

    result.ok()
}

/// Runs work that only reads an index or a document. Returns `None` if it panics. Builds with debug
/// assertions pass the panic on, so that tests fail.
pub(crate) fn catch<F: Future>(mut work: Pin<&mut F>) -> impl Future<Output = Option<F::Output>> {
    poll_fn(move |cx| match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(cx))) {
        Ok(poll) => poll.map(Some),
        Err(_) if is_injected(Bug::IndexPanics) => Poll::Ready(None),
        Err(panic) if cfg!(debug_assertions) => resume_unwind(panic),
        Err(_) => Poll::Ready(None),
    })
}
