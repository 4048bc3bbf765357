//! Injected faults that end the process in one request, as an unforeseen bug or the lack of memory would.

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::{BatchBuilder, elements};

/// An element that contains these bytes is fatal.
const FATAL_ELEMENT: &[u8] = b"no node outlives this";
/// So is a job or a blocked command with this argument, when it is served.
const FATAL_INDIRECT: &[u8] = b"fatal-when-served";
/// The last two bugs only show after a crash, and a process has one bug at a time.
const BUGS: [Bug; 4] = [
    Bug::EntryCrashesProcess,
    Bug::EntryAbortsProcess,
    Bug::DiscardIgnoresAppliedReplica,
    Bug::DiscardedRequestReplayed,
];

fn is_on() -> bool {
    BUGS.into_iter().any(is_injected)
}

fn is_fatal(bytes: &[u8]) -> bool {
    bytes.windows(FATAL_ELEMENT.len()).any(|words| words == FATAL_ELEMENT)
}

/// The position of the first fatal element of an entry.
pub(crate) fn fatal_element(payload: &[u8]) -> Option<usize> {
    if !is_on() || !is_fatal(payload) {
        return None;
    }
    elements(payload).position(|element| {
        let mut alone = BatchBuilder::new();
        alone.element(&element);
        is_fatal(&alone.finish_alone())
    })
}

pub(super) fn crash_if_fatal(indirect: &[&[u8]]) {
    if is_on() && indirect.contains(&FATAL_INDIRECT) {
        crash();
    }
}

pub(crate) fn crash() -> ! {
    if is_injected(Bug::EntryAbortsProcess) {
        std::process::abort();
    }
    panic!("an injected crash");
}
