//! The conflicts that have left the list of an active-active region (R207). One merge can produce more than
//! fit into memory.
//!
//! Like the changesets, they are a result of apply and no part of a snapshot. A segment is written when it is
//! full, and before a snapshot lets the log be purged. After a restart, the replay of the log produces the
//! later ones again. A node that installs a snapshot lacks those of the entries that it has skipped.
//! A segment stays in memory until its file is durable. If the write fails, so does the snapshot, and the
//! next one repeats it.
//!
//! A file is named `GROUP-FIRST-LAST`, with its IDs. It has the records of
//! [`Keyspace::take_evicted_conflicts`], and their CRC-32C.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_env::{Disk, Op, Queue};
use quorate_inject::inject;
use quorate_keyspace::Keyspace;
use tokio::sync::oneshot;

use crate::durable::{durable, write_atomically};

/// The directory within the data directory.
const DIRECTORY: &str = "conflicts";
/// A segment is written at this size.
const SEGMENT_BYTES: usize = 1 << 20;
/// One call of [`ConflictArchive::trim`] removes this many files at most, because a burst delays the fsync of
/// the log.
const REMOVALS_MAX: usize = 8;

/// Conflicts with consecutive IDs.
pub struct ArchivedConflicts {
    /// The ID of the first.
    pub first: u64,
    /// The ID of the last.
    pub last: u64,
    /// For [`Keyspace::archived_conflicts`].
    pub records: Bytes,
}

/// A segment whose file is not known to be durable.
struct Unsaved {
    contents: Bytes,
    /// The result of the last write that has finished. A repetition that is still in the queue leaves a
    /// failure in place.
    written: Arc<Mutex<Option<io::Result<()>>>>,
}

impl Unsaved {
    fn is_durable(&self) -> bool {
        matches!(*self.written.lock().expect("not poisoned"), Some(Ok(())))
    }

    fn failure(&self) -> Option<io::Error> {
        let written = self.written.lock().expect("not poisoned");
        let error = written.as_ref()?.as_ref().err()?;
        Some(io::Error::new(error.kind(), error.to_string()))
    }
}

#[derive(Default)]
struct State {
    /// The last ID and the size of each file, by its first ID.
    files: BTreeMap<u64, (u64, u64)>,
    /// Those of `files` that are still in memory.
    unsaved: BTreeMap<u64, Unsaved>,
    /// The first ID, the last ID and the records of the segment that is not written yet.
    open: Option<(u64, u64, Vec<u8>)>,
    /// The last ID that [`ConflictArchive::trim`] has removed.
    trimmed: u64,
    has_directory: bool,
}

impl State {
    /// Frees the memory of the segments that are durable or removed.
    fn release_memory(&mut self) {
        self.unsaved.retain(|first, segment| self.files.contains_key(first) && !segment.is_durable());
    }
}

/// The archive of one node. Clones share it.
#[derive(Clone)]
pub struct ConflictArchive {
    disk: Arc<dyn Disk>,
    dir: Rc<Path>,
    group: Rc<Cell<u64>>,
    /// `None` while the cluster is no region.
    state: Rc<RefCell<Option<State>>>,
}

impl ConflictArchive {
    /// Creates the archive of a replica that starts from this state.
    pub(crate) fn open(disk: Arc<dyn Disk>, data_dir: &Path, keyspace: &Keyspace) -> Self {
        let archive =
            Self { disk, dir: data_dir.join(DIRECTORY).into(), group: Rc::default(), state: Rc::default() };
        archive.follow_group(keyspace);
        archive
    }

    fn path(&self, first: u64, last: u64) -> PathBuf {
        self.dir.join(format!("{:016x}-{first}-{last}", self.group.get()))
    }

    /// If the keyspace is in a new group, finds its files and removes the others. A region that joins again
    /// keeps its conflicts.
    fn follow_group(&self, keyspace: &Keyspace) {
        let Some(regions) = keyspace.regions().filter(|regions| !regions.is_joining()) else { return };
        if self.group.replace(regions.group()) == regions.group() && self.state.borrow().is_some() {
            return;
        }
        let mut state = State::default();
        // The files stay, and the next start finds them again.
        let warn =
            |error: &io::Error| tracing::warn!(%error, "this node's archive of conflicts is incomplete");
        for name in self.disk.list(&self.dir).inspect_err(warn).unwrap_or_default() {
            let (path, ids) =
                (self.dir.join(&name), Vec::from_iter(name.split('-').skip(1).flat_map(str::parse)));
            match (&ids[..], self.disk.len(&path)) {
                (&[first, last], Ok(Some(bytes))) if path == self.path(first, last) => {
                    _ = state.files.insert(first, (last, bytes))
                }
                (_, Err(error)) => warn(&error),
                _ => self.submit(vec![Op::Remove { path }]),
            }
        }
        self.state.replace(Some(state));
    }

    fn submit(&self, ops: Vec<Op>) {
        let warn = |error| tracing::warn!(%error, "this node's archive of conflicts is incomplete");
        self.disk.submit(Queue::Snapshot, ops, Box::new(move |result| result.unwrap_or_else(warn)));
    }

    fn remove(&self, files: impl IntoIterator<Item = (u64, (u64, u64))>) {
        for (first, (last, _)) in files {
            self.submit(vec![Op::Remove { path: self.path(first, last) }]);
        }
    }

    /// Called after each entry, and after a snapshot was installed.
    #[inline]
    pub(crate) fn follow(&self, keyspace: &mut Keyspace) {
        if keyspace.regions().is_some() {
            self.take_from(keyspace);
        } else if self.state.borrow().is_some() {
            self.remove(self.state.take().unwrap_or_default().files);
        }
    }

    fn take_from(&self, keyspace: &mut Keyspace) {
        self.follow_group(keyspace);
        let Some(state) = &mut *self.state.borrow_mut() else { return };
        keyspace.take_evicted_conflicts(|id, record| {
            if state
                .open
                .as_ref()
                .is_none_or(|(_, last, records)| last + 1 != id || records.len() >= SEGMENT_BYTES)
            {
                self.write(state);
                // They come from entries that are being replayed, or that a recovery has dropped.
                self.remove(state.files.split_off(&id));
                state.release_memory();
            }
            let (_, last, records) = state.open.get_or_insert((id, id, Vec::new()));
            *last = id;
            records.extend_from_slice(record);
        });
    }

    fn write(&self, state: &mut State) {
        let Some((first, last, mut records)) = state.open.take() else { return };
        records.extend(crc32c::crc32c(&records).to_le_bytes());
        state.files.insert(first, (last, records.len() as u64));
        state.unsaved.insert(first, Unsaved { contents: records.into(), written: Arc::default() });
        self.save(state, first);
    }

    /// Starts to write the file of an unsaved segment.
    fn save(&self, state: &mut State, first: u64) {
        // A failure shows when the file is created.
        state.has_directory = state.has_directory || self.disk.create_dir(&self.dir).is_ok();

        let (last, _) = state.files[&first];
        let segment = &state.unsaved[&first];
        let written = segment.written.clone();
        let record = move |result: io::Result<()>| {
            let warn = |error: &io::Error| tracing::warn!(%error, "conflicts could not be written");
            *written.lock().expect("not poisoned") = Some(result.inspect_err(warn));
        };
        let ops = write_atomically(self.path(first, last), segment.contents.clone());
        self.disk.submit(Queue::Snapshot, ops, Box::new(record));
    }

    /// Starts to write all conflicts, and repeats the writes that have failed. Call it when a snapshot
    /// begins.
    pub(crate) fn flush(&self) {
        inject!(ConflictsNotFlushed => return);
        let Some(state) = &mut *self.state.borrow_mut() else { return };
        state.release_memory();

        let failed = state.unsaved.iter().filter(|(_, segment)| segment.failure().is_some());
        let failed = Vec::from_iter(failed.map(|(first, _)| *first));
        // The directory may have been deleted.
        state.has_directory &= failed.is_empty();
        failed.into_iter().for_each(|first| self.save(state, first));
        self.write(state);
    }

    /// Waits until the conflicts of the last [`Self::flush`] are durable.
    pub(crate) async fn flushed(&self) -> io::Result<()> {
        if self.state.borrow().as_ref().is_none_or(|state| state.unsaved.is_empty()) {
            return Ok(());
        }
        durable(|done| self.disk.submit(Queue::Snapshot, Vec::new(), done)).await?;

        let Some(state) = &mut *self.state.borrow_mut() else { return Ok(()) };
        state.release_memory();
        state.unsaved.values().find_map(Unsaved::failure).map_or(Ok(()), Err)
    }

    /// Removes some of the oldest conflicts if all take more than `bytes_max`.
    pub fn trim(&self, bytes_max: u64) {
        let Some(state) = &mut *self.state.borrow_mut() else { return };
        let mut total: u64 = state.files.values().map(|(_, bytes)| bytes).sum();
        for _ in 0..REMOVALS_MAX {
            let Some(oldest) = state.files.first_entry().filter(|_| total > bytes_max) else { break };
            (state.trimmed, total) = (oldest.get().0, total - oldest.get().1);
            self.remove([oldest.remove_entry()]);
        }
        if let Some((_, last, _)) = state.open.take_if(|_| bytes_max == 0) {
            state.trimmed = last;
        }
        state.release_memory();
    }

    /// The last ID that [`Self::trim`] has removed since the node has started.
    #[must_use]
    pub fn trimmed(&self) -> u64 {
        self.state.borrow().as_ref().map_or(0, |state| state.trimmed)
    }

    /// The ID of the first segment that starts after `id`.
    #[must_use]
    pub fn next_after(&self, id: u64) -> Option<u64> {
        let state = self.state.borrow();
        let State { files, open, .. } = state.as_ref()?;
        let later = files.range(id..).map(|(first, _)| first).chain(open.iter().map(|(first, ..)| first));
        later.copied().find(|first| *first > id)
    }

    /// The segment that has an ID. `None` if this node lacks it, or its file is damaged.
    pub async fn read(&self, id: u64) -> Option<ArchivedConflicts> {
        let (first, (last, bytes), in_memory) = match self.state.borrow().as_ref()? {
            State { open: Some((first, last, records)), .. } if (*first..=*last).contains(&id) => {
                return Some(ArchivedConflicts {
                    first: *first,
                    last: *last,
                    records: records.clone().into(),
                });
            }
            State { files, unsaved, .. } => {
                let (first, file) = files.range(..=id).next_back().filter(|(_, (last, _))| id <= *last)?;
                (*first, *file, unsaved.get(first).map(|segment| segment.contents.clone()))
            }
        };
        let path = self.path(first, last);
        let warn = |error: &io::Error| tracing::warn!(%error, "{} cannot be read", path.display());
        let records = match in_memory {
            Some(contents) => contents.slice(..contents.len() - size_of::<u32>()),
            None => self.read_file(&path, bytes).await.inspect_err(warn).ok()?,
        };
        Some(ArchivedConflicts {
            first,
            last: self.next_after(id).map_or(last, |next| last.min(next - 1)),
            records,
        })
    }

    async fn read_file(&self, path: &Path, len: u64) -> io::Result<Bytes> {
        let (sender, receiver) = oneshot::channel();
        self.disk.read_uncached(path, 0, len as usize, Box::new(|bytes| _ = sender.send(bytes)));
        let bytes = receiver.await.map_err(io::Error::other)??;
        match bytes.split_last_chunk() {
            Some((records, checksum)) if crc32c::crc32c(records).to_le_bytes() == *checksum => {
                Ok(bytes.slice_ref(records))
            }
            _ => Err(io::Error::other("its checksum is wrong")),
        }
    }
}
