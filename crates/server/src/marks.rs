//! Says which entry of the log a process ended at.
//!
//! Every replica carries out every entry, at each start anew until a snapshot covers it. So an entry that ends one process ends all,
//! each time, and whoever has to go on needs its number. A panic tells it at once. Other ends, such as that for want of memory, say
//! nothing; therefore a node that catches up after its start keeps in a file where it is, and the next start reads that.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "a note of the process about itself, which is no data: it needs no env"
)]

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use quorate_replica::EntryId;

use crate::panics::PAGE;

/// The file in the data folder. It is there while a node catches up.
const FILE: &str = "carrying-out";
/// The file that says when the process last answered a client.
const SERVED: &str = "answered";

thread_local! {
    /// The entry that this thread carries out.
    static ENTRY: Cell<Option<EntryId>> = const { Cell::new(None) };
}

/// Whether it is written down, too. Every entry asks.
static CATCHES_UP: AtomicBool = AtomicBool::new(false);
static NOTES: Mutex<Option<File>> = Mutex::new(None);

/// Watches this process, and says what the last one left behind.
pub(crate) fn begin(dir: &Path) {
    let path = dir.join(FILE);
    let left = fs::read_to_string(&path).ok().and_then(|text| parse(&text));
    if let Some(entry) = left.map(name) {
        tracing::warn!(
            "the last start of this node ended at {entry}, before it had caught up. If that repeats, see {PAGE}"
        );
    }
    // A node without it starts as well.
    let notes = File::options().write(true).create(true).truncate(false).open(&path);
    *NOTES.lock().unwrap_or_else(PoisonError::into_inner) = notes.ok();
    CATCHES_UP.store(true, Ordering::Relaxed);
}

/// The entry that this thread is applying, in words.
pub(crate) fn current() -> Option<String> {
    ENTRY.get().map(name)
}

/// What the file says: an index, and the shard unless it is the first.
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

/// Whether entries are noted in the file.
pub(crate) fn writes_down() -> bool {
    CATCHES_UP.load(Ordering::Relaxed)
}

/// Until when the last process on this folder answered, in milliseconds since 1970, and where this one notes it.
pub(crate) fn served(dir: &Path) -> (Option<u64>, impl Fn(u64) + use<>) {
    let path = dir.join(SERVED);
    let last = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
    // Without it an outage seems longer.
    (last, move |ms| drop(fs::write(&path, format!("{ms}\n"))))
}

/// Another entry, or none, is being carried out.
pub(crate) fn note(entry: Option<EntryId>) {
    ENTRY.set(entry);
    if writes_down()
        && let Some(EntryId { shard, index }) = entry
        && let Some(notes) = &*NOTES.lock().unwrap_or_else(PoisonError::into_inner)
    {
        let shard = if shard == 0 { String::new() } else { shard.to_string() };
        // Of one length, so that nothing of the last one stays.
        let _ = notes.write_all_at(format!("{index:020} {shard:10}\n").as_bytes(), 0);
    }
}

/// The node has caught up, or stops: nothing more is written down.
pub(crate) fn end(dir: &Path) {
    CATCHES_UP.store(false, Ordering::Relaxed);
    if NOTES.lock().unwrap_or_else(PoisonError::into_inner).take().is_some() {
        let _ = fs::remove_file(dir.join(FILE));
    }
}
