//! Names the request that a process was applying when it crashed.
//!
//! Every replica applies every entry, and replays it at each start until a snapshot covers it. A request that
//! crashes one process therefore crashes all of them, at every start, and the operator needs its ID. A panic
//! logs it at once. Other crashes, such as an OOM kill, log nothing. So a node writes its
//! [progress](ApplyProgress) to a file, and the next start reads that file.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "diagnostic files of the process, not data: they need no env"
)]

use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use quorate_env::Disk;
use quorate_replica::{ApplyProgress, EntryId, RECORD_FILE, RUNBOOK, RecordFile, entry_name};

/// The file with the time at which the process last served a client.
const SERVED: &str = "answered";
/// How long a process that panics waits for its last record.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);

thread_local! {
    /// The entry that this thread is applying.
    static ENTRY: Cell<Option<EntryId>> = const { Cell::new(None) };
}

/// For the panic hook.
static PROGRESS: OnceLock<Arc<ApplyProgress>> = OnceLock::new();

#[derive(Debug)]
struct Marker {
    path: PathBuf,
    file: File,
}

impl RecordFile for Marker {
    fn write(&mut self, record: &str) {
        if self.file.write_all_at(record.as_bytes(), 0).is_err() {
            // The previous record may claim that the node has applied less than it has. No record claims
            // nothing.
            let _ = fs::remove_file(&self.path);
        }
    }

    fn sync(&mut self) {
        let _ = self.file.sync_data();
    }
}

/// Logs where the previous process has ended, and starts to record the progress of this one.
pub(crate) fn begin(dir: &Path, progress: &Arc<ApplyProgress>) {
    if let Some(place) = progress.end_of_previous_run() {
        tracing::warn!("the previous run of this node ended at {place}. If this repeats, see {RUNBOOK}");
    }
    let _first = PROGRESS.set(progress.clone());

    let path = dir.join(RECORD_FILE);
    match File::options().write(true).create(true).truncate(false).open(&path) {
        Ok(file) => progress.record_in(Box::new(Marker { path, file })),
        // The node also starts without the file, but an old record must not speak for this run.
        Err(_) => drop(fs::remove_file(&path)),
    }
}

/// Describes the entry and the request that this thread is applying.
pub(crate) fn current() -> Option<String> {
    let EntryId { shard, index } = ENTRY.get()?;
    let described = without_deadlock(ApplyProgress::describe).ok().flatten();
    Some(described.unwrap_or_else(|| entry_name(shard, index)))
}

/// Writes the last record of this process, which applies no entry after that.
pub(crate) fn end() {
    let _ = without_deadlock(ApplyProgress::record_end);
}

/// Calls `act` on another thread, because a thread that panics may hold the locks that it needs.
fn without_deadlock<T: Send + 'static>(act: fn(&ApplyProgress) -> T) -> io::Result<T> {
    let progress = PROGRESS.get().ok_or(io::ErrorKind::NotFound)?;
    let (done, result) = mpsc::channel();
    thread::Builder::new().spawn(move || done.send(act(progress)))?;
    result.recv_timeout(ABORT_TIMEOUT).map_err(io::Error::other)
}

/// Returns the time at which the previous process last served (Unix milliseconds), and a function that
/// records it for this one.
pub(crate) fn last_served(disk: Arc<dyn Disk>, dir: &Path) -> (Option<u64>, impl Fn(u64) + use<>) {
    let path = dir.join(SERVED);
    let last = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
    // A busy disk blocks the write for longer than an election timeout (R20). A failed or skipped one only
    // makes the next outage look longer.
    let (times, received) = mpsc::sync_channel::<u64>(1);
    let write = move || {
        for ms in received {
            let _ = disk.check_lock(&path).and_then(|()| fs::write(&path, format!("{ms}\n")));
        }
    };
    drop(thread::Builder::new().name("last-served".to_owned()).spawn(write));
    (last, move |ms| _ = times.try_send(ms))
}

/// Notes the entry that this thread starts to apply, or `None` when it has finished.
pub(crate) fn record(entry: Option<EntryId>) {
    ENTRY.set(entry);
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    #[test]
    fn a_blocked_write_of_the_time_does_not_block_the_caller() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(SERVED);
        let (_, keep) = last_served(quorate_env::real::env().unwrap().disk, dir.path());
        // Opening a FIFO blocks until it has a reader.
        mkfifoat(CWD, &path, Mode::RWXU).unwrap();
        (1..10).for_each(keep);
        assert!(fs::read_to_string(&path).unwrap().starts_with("1\n"));
    }
}
