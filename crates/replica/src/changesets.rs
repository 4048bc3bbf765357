//! The changesets that an active-active region retains for other regions and for a rebuild (R192).
//!
//! They are a result of apply, equal on all replicas, but no part of a snapshot. The newest stay in memory,
//! and are usually dropped there once all regions have them. A segment is written as one file when it is
//! full, and before a snapshot lets the log be purged. After a restart, the replay of the log produces the
//! later ones again. A node that lacks some fetches them from another node.
//!
//! A file is named `GROUP-REGION-FIRST-LAST`, in hexadecimal. It has the length (4 bytes) and the bytes of
//! each changeset, which end with their own checksum.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use quorate_env::{Disk, Instant, Op, Queue};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::Keyspace;
use quorate_keyspace::level::NEWEST;
use quorate_keyspace::regions::{Changeset, RegionId};
use tokio::sync::Notify;

use crate::durable::{durable, write_atomically};

/// The directory within the data directory.
const DIRECTORY: &str = "changesets";
/// A segment is written at this size. Reading one pauses the node.
const SEGMENT_BYTES: u64 = 1 << 20;
/// A damaged file is read again at most this often.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

/// Files are removed in steps this far apart. On a file system that discards freed blocks, a burst delays the
/// fsync of the log.
const REMOVAL_INTERVAL_MS: u64 = 250;
/// A step removes one file, and this fraction of the others.
const REMOVAL_DIVISOR: usize = 128;

/// A region, and the number of the first changeset of a segment.
type Start = (RegionId, u64);

/// Consecutive changesets of one region.
#[derive(Default)]
struct Segment {
    last: u64,
    bytes: u64,
    /// Empty once the file is durable.
    in_memory: VecDeque<Changeset>,
    /// The result of writing the file, once that has finished. `None` while the segment may grow.
    written: Option<Arc<Mutex<Option<io::Result<()>>>>>,
    /// The last read of the file has failed. The file may be the only copy, so it stays until another
    /// arrives.
    is_unreadable: bool,
    /// When that read has found the file damaged.
    damaged_at: Option<Instant>,
    /// The consecutive changesets of that other copy so far. Its source may lack the later ones.
    fetched: Vec<Changeset>,
}

impl Segment {
    /// Frees the memory if the file is durable. Returns the error if writing it has failed.
    fn check_written(&mut self) -> Option<io::Error> {
        let result = self.written.as_ref()?.lock().expect("not poisoned").take()?;
        match result {
            Ok(()) => self.in_memory = VecDeque::new(),
            Err(_) => self.written = None,
        }
        result.err()
    }
}

#[derive(Default)]
struct State {
    /// The group that the segments belong to. `None` while the cluster is no region.
    group: Option<u64>,
    segments: BTreeMap<Start, Segment>,
    /// The size of the segments of each region.
    bytes: BTreeMap<RegionId, u64>,
    /// The highest cluster version among the changesets of each region since the node has started.
    levels: BTreeMap<RegionId, u16>,
    has_directory: bool,
    /// The last failure of a write that [`Changesets::flushed`] has not reported. A repetition of the write
    /// does not clear it, because that may still be in the queue.
    failure: Option<io::Error>,
    /// The last file that was read for each region.
    cache: BTreeMap<RegionId, VecDeque<Changeset>>,
    /// The files of dropped segments, and the log time of their last removal.
    obsolete: (Vec<PathBuf>, u64),
}

impl State {
    fn bytes_of(&mut self, region: RegionId) -> &mut u64 {
        self.bytes.entry(region).or_default()
    }

    fn segment_with(&self, region: RegionId, number: u64) -> Option<(Start, &Segment)> {
        let (start, segment) = self.segments.range((region, 0)..=(region, number)).next_back()?;
        (segment.last >= number).then_some((*start, segment))
    }
}

/// The retained changesets of one node. Clones share them.
#[derive(Clone)]
pub struct Changesets {
    disk: Arc<dyn Disk>,
    dir: Rc<Path>,
    state: Rc<RefCell<State>>,
    added: Rc<Notify>,
}

impl Changesets {
    /// Creates the store of a replica that starts from this state.
    pub(crate) fn open(disk: Arc<dyn Disk>, data_dir: &Path, keyspace: &Keyspace) -> Self {
        let store =
            Self { disk, dir: data_dir.join(DIRECTORY).into(), state: Rc::default(), added: Rc::default() };
        store.follow_group(keyspace);
        store
    }

    fn path(&self, group: u64, (region, first): Start, last: u64) -> PathBuf {
        self.dir.join(format!("{group:016x}-{region:x}-{first:x}-{last:x}"))
    }

    fn remove_files(&self, paths: impl IntoIterator<Item = PathBuf>) {
        let ops = Vec::from_iter(paths.into_iter().map(|path| Op::Remove { path }));
        if !ops.is_empty() {
            self.disk.submit(Queue::Snapshot, ops, Box::new(|_| ()));
        }
    }

    /// If the keyspace is in another group than the segments, keeps only the files that its state accounts
    /// for. Later ones may come from entries that a power failure has taken out of the log.
    fn follow_group(&self, keyspace: &Keyspace) {
        let regions = keyspace.regions().filter(|regions| !regions.is_joining());
        let (group, mut state) = (regions.map(|regions| regions.group()), self.state.borrow_mut());
        if state.group == group {
            return;
        }
        let (retained, mut stale) =
            (regions.map(|regions| regions.retained()).unwrap_or_default(), Vec::new());
        stale.extend(state.group.iter().flat_map(|old| {
            state.segments.iter().map(|(start, segment)| self.path(*old, *start, segment.last))
        }));
        *state = State { group, ..State::default() };
        for name in self.file_names() {
            let (numbers, path) = (
                Vec::from_iter(name.split('-').map(|hex| u64::from_str_radix(hex, 16).ok())),
                self.dir.join(&name),
            );
            match numbers[..] {
                [of, Some(region), Some(first), Some(last)]
                    if of == group
                        && retained.get(&(region as RegionId)).is_some_and(|(_, stored)| last <= *stored) =>
                {
                    // The size only counts towards the backlog.
                    let bytes = self.disk.len(&path).ok().flatten().unwrap_or(SEGMENT_BYTES);
                    let written = Some(Arc::default());
                    state.segments.insert(
                        (region as RegionId, first),
                        Segment { last, bytes, written, ..Segment::default() },
                    );
                    *state.bytes_of(region as RegionId) += bytes;
                }
                _ => stale.push(path),
            }
        }
        self.remove_files(stale);
        self.added.notify_waiters();
    }

    fn file_names(&self) -> Vec<String> {
        self.disk.list(&self.dir).or_else(|_| self.disk.list(&self.dir)).unwrap_or_else(|error| {
            tracing::error!(%error, "the retained changesets cannot be listed: repair the disk, and restart");
            Vec::new()
        })
    }

    /// Called after each entry, and after a snapshot was installed.
    #[inline]
    pub(crate) fn follow(&self, keyspace: &mut Keyspace) {
        if keyspace.regions().is_some() || self.state.borrow().group.is_some() {
            self.take_from(keyspace);
        }
    }

    fn take_from(&self, keyspace: &mut Keyspace) {
        self.follow_group(keyspace);
        if keyspace.regions().is_some_and(|regions| regions.is_joining()) {
            self.added.notify_waiters();
        }
        let changesets = keyspace.take_changesets();
        let Some(regions) = keyspace.regions().filter(|_| !changesets.is_empty()) else { return };
        self.insert(changesets);
        for (region, (floor, _)) in regions.retained() {
            self.drop_up_to(region, floor);
        }
        let (files, removed_ms) = &mut self.state.borrow_mut().obsolete;
        if !files.is_empty() && keyspace.time_ms() >= *removed_ms + REMOVAL_INTERVAL_MS {
            *removed_ms = keyspace.time_ms();
            self.remove_files(files.split_off(files.len() - 1 - files.len() / REMOVAL_DIVISOR));
        }
    }

    /// Adds the changesets that the store lacks.
    pub fn insert(&self, changesets: Vec<Changeset>) {
        let mut state = self.state.borrow_mut();
        let Some(group) = state.group else { return };
        let mut changesets = VecDeque::from(changesets);
        while let Some(changeset) = changesets.pop_front() {
            let (region, number, bytes) =
                (changeset.region(), changeset.number(), changeset.bytes().len() as u64);
            let level = state.levels.entry(region).or_default();
            *level = changeset.level().max(*level);
            if let Some((start, _)) = state.segment_with(region, number).filter(|(_, it)| it.is_unreadable) {
                let copy = self.collect_copy(&mut state, group, start, changeset);
                copy.into_iter().rev().for_each(|changeset| changesets.push_front(changeset));
                continue;
            }
            let start = match state.segments.range((region, 0)..=(region, number)).next_back() {
                Some((_, segment)) if segment.last >= number => continue,
                Some((start, segment)) if segment.last + 1 == number && segment.written.is_none() => *start,
                _ => (region, number),
            };
            *state.bytes_of(region) += bytes;
            let segment = state.segments.entry(start).or_default();
            (segment.last, segment.bytes) = (number, segment.bytes + bytes);
            segment.in_memory.push_back(changeset);
            // After a failed write, the next attempt comes with the next multiple of the size.
            if segment.bytes / SEGMENT_BYTES > (segment.bytes - bytes) / SEGMENT_BYTES {
                self.check_writes(&mut state);
                self.write(&mut state, group, start);
            }
        }
        self.added.notify_waiters();
    }

    /// Adds a changeset to the copy of an unreadable segment. Once the copy reaches the end of the segment,
    /// removes the segment and returns the copy.
    fn collect_copy(&self, state: &mut State, group: u64, start: Start, next: Changeset) -> Vec<Changeset> {
        let segment = state.segments.get_mut(&start).expect("the caller has found it");
        // A fetch skips only changesets that are no longer retained, so the earlier ones are obsolete too.
        if segment.fetched.last().is_some_and(|last| last.number() + 1 < next.number()) {
            segment.fetched.clear();
        }
        if segment.fetched.last().is_none_or(|last| last.number() + 1 == next.number()) {
            segment.fetched.push(next);
        }
        if segment.fetched.last().is_none_or(|last| last.number() < segment.last) {
            return Vec::new();
        }

        let copy = std::mem::take(&mut segment.fetched);
        self.remove_segment(state, group, start);
        copy
    }

    fn remove_segment(&self, state: &mut State, group: u64, start @ (region, _): Start) {
        let Some(segment) = state.segments.remove(&start) else { return };
        *state.bytes_of(region) -= segment.bytes;
        self.remove_files([self.path(group, start, segment.last)]);
    }

    fn drop_up_to(&self, region: RegionId, floor: u64) {
        let mut state = self.state.borrow_mut();
        while let Some(start) =
            state.segments.range((region, 0)..=(region, floor)).next().map(|(start, _)| *start)
        {
            let mut segment = state.segments.remove(&start).expect("it was just found");
            *state.bytes_of(region) -= segment.bytes;
            if segment.last <= floor {
                let file =
                    segment.written.and(state.group).map(|group| self.path(group, start, segment.last));
                state.obsolete.0.extend(file);
                state.cache.remove(&region);
                continue;
            }
            let count = if segment.written.is_some() { 0 } else { floor + 1 - start.1 };
            segment.bytes -=
                segment.in_memory.drain(..count as usize).map(|gone| gone.bytes().len() as u64).sum::<u64>();
            *state.bytes_of(region) += segment.bytes;
            state.segments.insert((region, start.1 + count), segment);
            return;
        }
    }

    fn write(&self, state: &mut State, group: u64, start: Start) {
        // A failure shows when the file is created.
        state.has_directory = state.has_directory || self.disk.create_dir(&self.dir).is_ok();
        let Some(segment) = state.segments.get_mut(&start).filter(|segment| segment.written.is_none()) else {
            return;
        };
        let mut bytes = BytesMut::with_capacity(segment.bytes as usize + 4 * segment.in_memory.len());
        for changeset in &segment.in_memory {
            bytes.put_u32_le(changeset.bytes().len() as u32);
            bytes.put_slice(changeset.bytes());
        }
        let ops = write_atomically(self.path(group, start, segment.last), bytes.freeze());
        let written = segment.written.insert(Arc::default()).clone();
        self.disk.submit(
            Queue::Snapshot,
            ops,
            Box::new(move |result| *written.lock().expect("not poisoned") = Some(result)),
        );
    }

    /// Frees the memory of the segments that are written, and records the last failure.
    fn check_writes(&self, state: &mut State) {
        let errors = state
            .segments
            .values_mut()
            .filter(|segment| !segment.in_memory.is_empty())
            .filter_map(Segment::check_written);
        let last = errors.inspect(|error| tracing::warn!(%error, "changesets could not be written")).last();
        state.failure = last.or(state.failure.take());
    }

    /// Starts to write all changesets. Call it when a snapshot begins.
    pub(crate) fn flush(&self) {
        let mut state = self.state.borrow_mut();
        let Some(group) = state.group.filter(|_| !is_injected(Bug::ChangesetsNotFlushed)) else { return };
        self.check_writes(&mut state);
        for start in Vec::from_iter(
            state.segments.iter().filter(|(_, segment)| segment.written.is_none()).map(|(start, _)| *start),
        ) {
            self.write(&mut state, group, start);
        }
    }

    /// Waits until the changesets of the last [`Self::flush`] are durable.
    pub(crate) async fn flushed(&self) -> io::Result<()> {
        let is_writing = |segment: &Segment| segment.written.is_some() && !segment.in_memory.is_empty();
        if self.state.borrow().has_directory || self.state.borrow().segments.values().any(is_writing) {
            durable(|done| {
                self.disk.submit(Queue::Snapshot, vec![Op::SyncDir { path: self.dir.to_path_buf() }], done)
            })
            .await?;
        }

        let mut state = self.state.borrow_mut();
        self.check_writes(&mut state);
        state.failure.take().map_or(Ok(()), Err)
    }

    /// Changesets of a region from a number on: about `bytes_max` or fewer. Empty if this node lacks that
    /// number, or cannot read it now. May read a file of about a megabyte.
    #[must_use]
    pub fn read(&self, region: RegionId, from: u64, bytes_max: usize) -> Vec<Changeset> {
        let state = &mut *self.state.borrow_mut();
        let Some(((start, segment), group)) = state.segment_with(region, from).zip(state.group) else {
            return Vec::new();
        };
        let is_cached =
            state.cache.get(&region).and_then(VecDeque::front).is_some_and(|first| first.number() == start.1);
        if segment.in_memory.is_empty() && !is_cached && !self.load(state, group, start) {
            return Vec::new();
        }

        let segment = &state.segments[&start];
        let (all, mut bytes) =
            (if segment.in_memory.is_empty() { &state.cache[&region] } else { &segment.in_memory }, 0);
        let fits = |changeset: &&Changeset| {
            let had_room = bytes < bytes_max;
            bytes += changeset.bytes().len();
            had_room
        };
        all.range((from - start.1) as usize..).take_while(fits).cloned().collect()
    }

    /// Reads the file of a segment into the cache. After a failure the segment counts as missing, so that it
    /// is fetched from another node. The file stays: an operator may be copying it back.
    fn load(&self, state: &mut State, group: u64, start @ (region, _): Start) -> bool {
        let segment = state.segments.get_mut(&start).expect("the caller has found it");
        if segment.damaged_at.is_some_and(|at| at.elapsed() < REREAD_INTERVAL) {
            return false;
        }

        let path = self.path(group, start, segment.last);
        let read = self.read_file(&path, start, segment.last);
        let was_unreadable = std::mem::replace(&mut segment.is_unreadable, read.is_err());

        let error = match read {
            Ok(changesets) => {
                segment.fetched = Vec::new();
                state.cache.insert(region, changesets);
                return true;
            }
            Err(error) => error,
        };
        if !was_unreadable {
            let path = path.display();
            tracing::warn!(%error, "{path} cannot be read: fetching its changesets from another node");
        }
        segment.damaged_at = (error.kind() == io::ErrorKind::InvalidData).then(Instant::now);
        false
    }

    fn read_file(&self, path: &Path, (region, first): Start, last: u64) -> io::Result<VecDeque<Changeset>> {
        let len = self.disk.len(path)?.ok_or(io::ErrorKind::NotFound)?;
        let bytes = self.disk.read(path, 0, len as usize)?;
        let mut rest = &bytes[..];
        let mut next = |number| {
            let (len, after) = rest.split_first_chunk()?;
            let record;
            (record, rest) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
            Changeset::decode(record, NEWEST)
                .ok()
                .filter(|changeset| (changeset.region(), changeset.number()) == (region, number))
        };
        (first..=last)
            .map(|number| {
                next(number).ok_or_else(|| {
                    io::Error::new(io::ErrorKind::InvalidData, format!("changeset {number} is damaged"))
                })
            })
            .collect()
    }

    /// The first number after `floor` that the store lacks.
    #[must_use]
    pub fn first_missing(&self, region: RegionId, floor: u64) -> u64 {
        let state = self.state.borrow();
        let segments = state.segments.range((region, 0)..=(region, u64::MAX));
        let available = segments.filter_map(|((_, first), segment)| match segment.is_unreadable {
            true => Some((segment.fetched.first()?.number(), segment.fetched.last()?.number())),
            false => Some((*first, segment.last)),
        });
        available.fold(floor + 1, |next, (first, last)| if first <= next { next.max(last + 1) } else { next })
    }

    /// Resolves when changesets are next added, or the cluster enters or leaves a group.
    pub async fn added(&self) {
        self.added.notified().await;
    }

    /// The size of all retained changesets.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.state.borrow().bytes.values().sum()
    }

    /// The size of the retained changesets of one region.
    #[must_use]
    pub fn bytes_of(&self, region: RegionId) -> u64 {
        self.state.borrow().bytes.get(&region).copied().unwrap_or(0)
    }

    /// The cluster version of a region, if a changeset of it was applied since the node has started.
    #[must_use]
    pub fn level_of(&self, region: RegionId) -> Option<u16> {
        self.state.borrow().levels.get(&region).copied()
    }

    /// The disk and the data directory.
    pub(crate) fn data_dir(&self) -> (&dyn Disk, &Path) {
        (&*self.disk, self.dir.parent().expect("it is in the data directory"))
    }

    /// The approximate size of a region's changesets after a number.
    #[must_use]
    pub fn bytes_after(&self, region: RegionId, number: u64) -> u64 {
        let share = |(start, segment): (&Start, &Segment)| {
            segment.bytes * segment.last.saturating_sub(number.max(start.1 - 1))
                / (segment.last + 1 - start.1)
        };
        self.state.borrow().segments.range((region, 0)..=(region, u64::MAX)).map(share).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use quorate_env::real::RealDisk;

    use super::*;

    /// Empty changesets of region 1. The fields of the header after the number are zero.
    fn changesets(numbers: RangeInclusive<u8>) -> Vec<Changeset> {
        let encode = |number| {
            let header = [1, number, 0, 0, 0, 0, 0, 0, 0, 0];
            let mut bytes = [&NEWEST.to_le_bytes()[..], &[header.len() as u8], &header].concat();
            bytes.extend(xxhash_rust::xxh3::xxh3_64(&bytes).to_le_bytes());
            Changeset::decode(&bytes, NEWEST).unwrap()
        };
        numbers.map(encode).collect()
    }

    #[test]
    fn the_copy_of_an_unreadable_segment_continues_after_the_floor_has_passed_it() {
        let dir = tempfile::tempdir().unwrap();
        let store = Changesets::open(Arc::new(RealDisk::new().unwrap()), dir.path(), &Keyspace::new(1));
        let unreadable =
            Segment { last: 20, written: Some(Arc::default()), is_unreadable: true, ..Segment::default() };
        store.state.borrow_mut().group = Some(1);
        store.state.borrow_mut().segments.insert((1, 1), unreadable);

        store.insert(changesets(5..=7));
        assert_eq!([4, 9].map(|floor| store.first_missing(1, floor)), [8, 10]);
        store.insert(changesets(10..=12));
        assert_eq!(store.first_missing(1, 9), 13);
        store.insert(changesets(11..=20));
        assert_eq!(
            Vec::from_iter(store.read(1, 10, usize::MAX).iter().map(Changeset::number)),
            Vec::from_iter(10..=20)
        );
    }
}
