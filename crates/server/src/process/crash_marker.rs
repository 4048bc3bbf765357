//! Identifies the log entry that a process was applying when it crashed.
//!
//! Every replica applies every entry, and replays it at each start until a snapshot covers it. An entry that crashes one process therefore
//! crashes all of them, at every start, and the operator needs its index. A panic logs the index at once. Other crashes, such as an OOM
//! kill, log nothing. So a node writes its position to a marker file while it catches up after a start, and the next start reads that file.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "diagnostic files of the process, not data: they need no env"
)]

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError, mpsc};
use std::thread;

use quorate_replica::EntryId;

use super::panics::RUNBOOK;

/// The marker file in the data directory. It exists while the node catches up.
const FILE: &str = "carrying-out";
/// The file with the time at which the process last served a client.
const SERVED: &str = "answered";

thread_local! {
    /// The entry that this thread is applying.
    static ENTRY: Cell<Option<EntryId>> = const { Cell::new(None) };
}

/// Whether entries are also written to the marker file. It is read for every entry.
static IS_RECORDING: AtomicBool = AtomicBool::new(false);
static MARKER: Mutex<Option<File>> = Mutex::new(None);

/// Logs the marker that the previous process left behind, if any, and starts recording entries.
pub(crate) fn begin(dir: &Path) {
    let path = dir.join(FILE);
    let left = fs::read_to_string(&path).ok().and_then(|text| parse(&text));
    if let Some(entry) = left.map(name) {
        tracing::warn!(
            "the previous run of this node ended at {entry}, before it had caught up. If this repeats, see {RUNBOOK}"
        );
    }
    // The node also starts if the file cannot be opened.
    let marker = File::options().write(true).create(true).truncate(false).open(&path);
    *MARKER.lock().unwrap_or_else(PoisonError::into_inner) = marker.ok();
    IS_RECORDING.store(true, Ordering::Relaxed);
}

/// Describes the entry that this thread is applying.
pub(crate) fn current() -> Option<String> {
    ENTRY.get().map(name)
}

/// Parses the marker file: an index, followed by the shard unless it is shard 0.
fn parse(text: &str) -> Option<EntryId> {
    let mut words = text.split_whitespace();
    let index = words.next()?.parse().ok().filter(|index| *index > 0)?;
    Some(EntryId { index, shard: words.next().map_or(Ok(0), str::parse).ok()? })
}

fn name(EntryId { shard, index }: EntryId) -> String {
    match shard {
        0 => format!("entry {index} of the log"),
        _ => format!("entry {index} of the log of shard {shard}"),
    }
}

/// Whether entries are being written to the marker file.
fn is_recording() -> bool {
    IS_RECORDING.load(Ordering::Relaxed)
}

/// Returns the time at which the previous process last served (Unix milliseconds), and a function that records it for this one.
pub(crate) fn last_served(dir: &Path) -> (Option<u64>, impl Fn(u64) + use<>) {
    let path = dir.join(SERVED);
    let last = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
    // A busy disk blocks the write for longer than an election timeout (R20). A failed or skipped one only makes the next outage look longer.
    let (times, received) = mpsc::sync_channel::<u64>(1);
    let write = move || received.into_iter().for_each(|ms| drop(fs::write(&path, format!("{ms}\n"))));
    drop(thread::Builder::new().name("last-served".to_owned()).spawn(write));
    (last, move |ms| _ = times.try_send(ms))
}

/// Records the entry that this thread starts to apply, or `None` when it has finished.
pub(crate) fn record(entry: Option<EntryId>) {
    ENTRY.set(entry);
    if is_recording()
        && let Some(EntryId { shard, index }) = entry
        && let Some(marker) = &*MARKER.lock().unwrap_or_else(PoisonError::into_inner)
    {
        let shard = if shard == 0 { String::new() } else { shard.to_string() };
        // The fixed width overwrites the previous record completely.
        let _ = marker.write_all_at(format!("{index:020} {shard:10}\n").as_bytes(), 0);
    }
}

/// Stops recording and removes the marker file. Called when the node has caught up or stops.
pub(crate) fn end(dir: &Path) {
    IS_RECORDING.store(false, Ordering::Relaxed);
    if MARKER.lock().unwrap_or_else(PoisonError::into_inner).take().is_some() {
        let _ = fs::remove_file(dir.join(FILE));
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    #[test]
    fn a_blocked_write_of_the_time_does_not_block_the_caller() {
        let dir = tempfile::tempdir().unwrap();
        let (path, (_, keep)) = (dir.path().join(SERVED), last_served(dir.path()));
        // Opening a FIFO blocks until it has a reader.
        mkfifoat(CWD, &path, Mode::RWXU).unwrap();
        (1..10).for_each(keep);
        assert!(fs::read_to_string(&path).unwrap().starts_with("1\n"));
    }
}
