//! The log archive: files with the log entries after a base backup, which make point-in-time recovery
//! possible. An implementation of [`ArchiveStore`] decides where the files are stored, and decompresses and
//! decrypts them.
//!
//! A file starts with [`MAGIC`]. Each entry follows as its length, its CRC-32C, and then index, term, kind
//! and payload as in the log. Payloads have their own formats.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use bytes::{Buf, Bytes};
use quorate_env::Env;
use quorate_env::calendar::stamp_ms;
use quorate_inject::inject;
use quorate_keyspace::SHARDS_MAX;
use quorate_keyspace::batch::BatchReader;
use quorate_log::Entry;

use super::Base;
use super::position::{BatchId, PositionId};
use crate::backup;
use crate::codec::EntryKind;
pub(crate) use crate::codec::archived_entry::append_entry;
use crate::codec::archived_entry::{FRAME_BYTES, HEAD_BYTES};
use crate::codec::unsupported_version::other_version;

/// The first bytes of an archived log file. The last byte is the format version.
pub const MAGIC: &[u8; 8] = b"QUORLOG\x01";

/// Decodes the entries that follow the magic. The error describes the damage.
pub(crate) fn entries(mut bytes: Bytes) -> Result<VecDeque<Entry>, &'static str> {
    let mut found = VecDeque::new();
    while !bytes.is_empty() {
        if bytes.len() < FRAME_BYTES {
            return Err("it ends too early");
        }
        let len = bytes.get_u32_le() as usize;
        let crc = bytes.get_u32_le();
        if len < HEAD_BYTES || bytes.len() < len {
            return Err("it ends too early");
        }

        let mut data = bytes.split_to(len);
        if crc32c::crc32c(&data) != crc {
            return Err("an entry has a wrong checksum");
        }

        let index = data.get_u64_le();
        let term = data.get_u64_le();
        let kind = data.get_u8();
        found.push_back(Entry { index, term, kind, payload: data });
    }
    Ok(found)
}

/// The entries of `chunk` up to the index `last`.
pub(crate) fn cut_after(chunk: Bytes, last: u64) -> io::Result<Vec<u8>> {
    let mut kept = Vec::new();
    for entry in entries(chunk).map_err(io::Error::other)?.iter().take_while(|entry| entry.index <= last) {
        append_entry(&mut kept, entry);
    }
    Ok(kept)
}

/// The last entry in a chunk of log that a node has sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastEntry {
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// The latest timestamp in the chunk, by the leader's clock. Every write acknowledged before that time is
    /// included. `None` if no entry has a timestamp.
    pub time_ms: Option<u64>,
    /// The last batch in the chunk.
    pub batch: Option<BatchId>,
}

/// Verifies a chunk of log that a node has sent. Returns its last entry, or `None` if the chunk is empty.
///
/// # Errors
/// If the chunk is damaged.
pub fn verify_chunk(bytes: &[u8]) -> io::Result<Option<LastEntry>> {
    let entries = entries(Bytes::copy_from_slice(bytes)).map_err(io::Error::other)?;

    let time = |entry: &Entry| {
        let is_batch = entry.kind == EntryKind::Batch as u8;
        BatchReader::new(&entry.payload).ok().filter(|_| is_batch).map(|(head, _)| head.time_ms)
    };

    let time_ms = entries.iter().rev().find_map(time);
    let batch = entries.iter().rev().find_map(BatchId::of);
    Ok(entries.back().map(|entry| LastEntry { index: entry.index, term: entry.term, time_ms, batch }))
}

/// The last batch of a chunk at or before `index`.
///
/// # Errors
/// If the chunk is damaged.
pub fn last_batch(bytes: &[u8], index: u64) -> io::Result<Option<BatchId>> {
    let entries = entries(Bytes::copy_from_slice(bytes)).map_err(io::Error::other)?;
    Ok(entries.iter().rev().filter(|entry| entry.index <= index).find_map(BatchId::of))
}

/// How a file is stored. Compression is applied before encryption.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Packing {
    /// Compressed with zstd.
    pub zstd: bool,
    /// Encrypted with age.
    pub age: bool,
}

/// A file name in a backup location: `TIME.CLUSTER.LAST-TERM.quorate` for a base backup,
/// `TIME.CLUSTER.FIRST-LAST-TERM.log` for archived log. The suffixes `.zst` and `.age` mark compression and
/// encryption.
///
/// In these names the indexes refer to shard 0. Every other shard has
/// `TIME.CLUSTER.shardN.FIRST-LAST-TERM.log` files. For each base backup whose log is archived it also has an
/// empty `TIME.CLUSTER.shardN.LAST-TERM.mark`, which records the shard's position in that backup. Marks exist
/// because the backup job may be unable to read backups.
///
/// In the name of a log file, `_FOLLOWS_ENDS` comes after the time. Releases up to 0.2.0 take these
/// identities for part of the time, so they can still restore and continue the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The shard that the indexes refer to.
    pub shard: usize,
    /// Index of the last entry in the file.
    pub last: u64,
    /// Term of the last entry.
    pub term: u64,
    /// Index of the first entry. `None` for a base backup or a mark.
    pub first: Option<u64>,
    /// When the file was written: `2026-12-18-10-15-30`.
    pub time: String,
    /// The cluster ID.
    pub cluster: String,
    /// Compression and encryption.
    pub packing: Packing,
    /// For a log file: the position before its first entry.
    pub follows: PositionId,
    /// For a log file: the position of its last entry.
    pub ends: PositionId,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, time, cluster, last, term, packing, .. } = self;
        f.write_str(time)?;
        if self.follows.is_known() || self.ends.is_known() {
            write!(f, "_{}_{}", self.follows, self.ends)?;
        }
        write!(f, ".{cluster}.")?;
        if *shard > 0 {
            write!(f, "shard{shard}.")?;
        }
        match self.first {
            None if *shard > 0 => write!(f, "{last}-{term}.mark")?,
            None => write!(f, "{last}-{term}.quorate")?,
            Some(first) => write!(f, "{first}-{last}-{term}.log")?,
        }
        f.write_str(if packing.zstd { ".zst" } else { "" })?;
        f.write_str(if packing.age { ".age" } else { "" })
    }
}

impl Name {
    /// Whether the file is a base backup.
    #[must_use]
    pub fn is_backup(&self) -> bool {
        self.shard == 0 && self.first.is_none()
    }

    /// Parses a file name. Returns `None` for unrelated files.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let (name, age) = strip_optional(name, ".age");
        let (name, zstd) = strip_optional(name, ".zst");

        let (time, cluster, shard, entries, kind) = match name.split('.').collect::<Vec<_>>()[..] {
            [time, cluster, entries, kind] => (time, cluster, 0, entries, kind),
            [time, cluster, shard, entries, kind] => {
                let shard =
                    shard.strip_prefix("shard")?.parse().ok().filter(|n| (1..SHARDS_MAX).contains(n))?;
                (time, cluster, shard, entries, kind)
            }
            _ => return None,
        };

        let numbers: Vec<u64> = entries.split('-').map(|n| n.parse().ok()).collect::<Option<_>>()?;
        let (first, last, term) = match (kind, &numbers[..]) {
            ("quorate", [last, term]) if shard == 0 => (None, *last, *term),
            ("mark", [last, term]) if shard > 0 => (None, *last, *term),
            ("log", [first, last, term]) => (Some(*first), *last, *term),
            _ => return None,
        };

        let packing = Packing { zstd, age };
        let (time, [follows, ends]) = split_identities(time).unwrap_or((time, Default::default()));
        Some(Self {
            shard,
            last,
            term,
            first,
            time: time.to_owned(),
            cluster: cluster.to_owned(),
            packing,
            follows,
            ends,
        })
    }
}

/// A name without a suffix, and whether it had that suffix.
fn strip_optional<'a>(name: &'a str, suffix: &str) -> (&'a str, bool) {
    name.strip_suffix(suffix).map_or((name, false), |inner| (inner, true))
}

/// Splits `TIME_FOLLOWS_ENDS`.
fn split_identities(text: &str) -> Option<(&str, [PositionId; 2])> {
    let [time, follows, ends] = text.split('_').collect::<Vec<_>>()[..] else { return None };
    let ids = [PositionId::parse(follows)?, PositionId::parse(ends)?];
    ids.iter().any(PositionId::is_known).then_some((time, ids))
}

/// Finds the file whose name gives a shard's position in `backup`: the backup itself for shard 0, otherwise a
/// mark among the sorted `names`. A backup without archived log has no marks; then an earlier mark is
/// returned.
pub fn position_in<'a>(
    backup: &'a Name,
    shard: usize,
    mut names: impl DoubleEndedIterator<Item = &'a Name>,
) -> Option<&'a Name> {
    match shard {
        0 => Some(backup),
        _ => names.rfind(|name| name.shard == shard && name.first.is_none() && name.time <= backup.time),
    }
}

/// A backup location: base backups and their archived log.
pub trait ArchiveStore {
    /// Lists all backup files.
    fn names(&self) -> io::Result<Vec<Name>>;
    /// Returns a local path with the decrypted and decompressed file. The path may become invalid when the
    /// next file is opened.
    fn open(&self, name: &Name) -> io::Result<PathBuf>;
    /// The name of the location, for messages.
    fn location(&self) -> String;
    /// The base backup before which retention has removed the log, if older ones are retained.
    fn log_start(&self) -> Option<Name> {
        None
    }
    /// Each of these records that the clock has gone back to `time`, after the log of `shard` had reached
    /// `last`.
    fn set_backs(&self) -> &[Name] {
        &[]
    }
    /// The time before which the files have every write of every shard, if that is recorded.
    fn complete_ms(&self) -> Option<u64> {
        None
    }
    /// When the newest file that the head file names was written.
    fn last_upload_ms(&self) -> Option<u64> {
        None
    }
    /// Whether there are log files that are newer than the head file, which is written after those of all
    /// shards.
    fn has_unfinished_upload(&self) -> bool {
        false
    }
}

/// The base backups of one cluster and their archived log.
pub struct Archive {
    env: Env,
    files: Box<dyn ArchiveStore>,
    /// Sorted by last index.
    backups: Vec<Name>,
    /// The older base backups, whose log has expired.
    daily: Vec<Name>,
    /// Log files and marks, sorted by shard and then by last index.
    logs: Vec<Name>,
    /// The caller selected one base backup.
    is_single_backup: bool,
}

impl Archive {
    /// Lists the location. With `one`, only that base backup and its log are used.
    ///
    /// # Errors
    /// If there is no base backup, or if the files belong to several clusters and `one` is not given.
    pub fn open(env: &Env, files: Box<dyn ArchiveStore>, one: Option<Name>) -> io::Result<Self> {
        let mut names = files.names()?;
        names.sort_unstable();
        let (mut backups, mut logs): (Vec<Name>, Vec<Name>) = names.into_iter().partition(Name::is_backup);

        let is_single_backup = one.is_some();
        if let Some(one) = one {
            logs.retain(|name| name.cluster == one.cluster);
            backups = vec![one];
        }

        // The backups before the start of the log are set apart, but one always remains for the log to
        // follow.
        let count_before = |start: Name| backups.partition_point(|name| *name < start);
        let expired = files.log_start().map(count_before).filter(|count| *count < backups.len());
        let daily = Vec::from_iter(backups.drain(..expired.unwrap_or(0)));

        let refused = |why: &str| {
            Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{} {why}", files.location())))
        };
        match backups.first() {
            None => refused("holds no backup"),
            Some(first) if backups.iter().chain(&logs).any(|name| name.cluster != first.cluster) => {
                refused("holds backups of several clusters")
            }
            Some(_) => Ok(Self { env: env.clone(), files, backups, daily, logs, is_single_backup }),
        }
    }

    /// The cluster ID in the names of its files.
    #[must_use]
    pub fn chain(&self) -> &str {
        &self.backups[0].cluster
    }

    /// Whether the caller selected one base backup.
    pub(crate) fn is_single_backup(&self) -> bool {
        self.is_single_backup
    }

    /// The base backups whose log has expired, oldest first. No other method returns them.
    pub(crate) fn daily_backups(&self) -> &[Name] {
        &self.daily
    }

    /// Tells the operator which backup with an expired log is closest to a state before the log. `precedes`
    /// tells whether a backup is older than that state.
    pub(crate) fn describe_daily_backup(&self, precedes: impl Fn(&Name) -> bool) -> Option<String> {
        let closest = self.daily.iter().rfind(|name| precedes(name)).or(self.daily.first())?;
        Some(format!(
            "The earlier log has expired. To restore the closest earlier state, or else the oldest, name its \
             file: {}/{closest}",
            self.files.location().trim_end_matches('/')
        ))
    }

    /// The number of shards that have files.
    pub(crate) fn shards(&self) -> usize {
        self.logs.last().map_or(1, |log| log.shard + 1)
    }

    /// The log files and marks of a shard, sorted by last index.
    fn logs_of(&self, shard: usize) -> &[Name] {
        let begin = |shard| self.logs.partition_point(|log| log.shard < shard);
        &self.logs[begin(shard)..begin(shard + 1)]
    }

    /// A shard's last index in a backup, as far as file names show it; otherwise a lower bound.
    pub(crate) fn last_in(&self, backup: &Name, shard: usize) -> u64 {
        position_in(backup, shard, self.logs_of(shard).iter()).map_or(0, |position| position.last)
    }

    /// Whether the file names prove that a backup contains no entry beyond `reached`, which has one index per
    /// shard.
    pub(crate) fn is_within(&self, backup: &Name, reached: &[u64]) -> bool {
        // Without marks of its own, the names give only a lower bound for the other shards.
        let is_marked = reached.len() == 1
            || self.logs.iter().any(|name| name.first.is_none() && name.time == backup.time);
        is_marked && (0..self.shards()).all(|shard| reached.get(shard) >= Some(&self.last_in(backup, shard)))
    }

    /// Whether the location has any archived log.
    pub(crate) fn has_log(&self) -> bool {
        self.logs.iter().any(|name| name.first.is_some())
    }

    /// Calls `read` with the path of a base backup.
    pub(crate) fn read_base<T>(
        &self,
        backup: &Name,
        read: impl FnOnce(&Env, &Path) -> io::Result<T>,
    ) -> io::Result<T> {
        read(&self.env, &self.files.open(backup)?)
            .map_err(|error| io::Error::new(error.kind(), format!("{backup}: {error}")))
    }

    /// Loads every shard of a base backup.
    pub(crate) fn bases(&self, backup: &Name) -> io::Result<Vec<Base>> {
        self.read_base(backup, |env, path| {
            (0..backup::count_bases(env, path)?).map(|shard| backup::load_base(env, path, shard)).collect()
        })
    }

    /// The base backups that match `may_be`, newest first. If none matches, returns the oldest one.
    pub(crate) fn backups(&self, may_be: impl Fn(&Name) -> bool) -> Vec<Name> {
        let mut found: Vec<Name> = self.backups.iter().rev().filter(|name| may_be(name)).cloned().collect();
        if found.is_empty() {
            found.push(self.backups[0].clone());
        }
        found
    }

    /// Whether a log file after a base backup does not record which position it follows.
    pub(crate) fn has_unidentified_log_after(&self, backup: &Name) -> bool {
        (0..self.shards()).any(|shard| {
            let last = self.last_in(backup, shard);
            self.logs_of(shard)
                .iter()
                .any(|log| log.first.is_some() && log.last > last && !log.follows.is_known())
        })
    }

    /// Whether the newest log files of some shards may be missing, because their upload has not finished.
    pub(crate) fn has_unfinished_upload(&self) -> bool {
        self.files.has_unfinished_upload()
    }

    /// [`ArchiveStore::complete_ms`], unless it may stem from a wrong clock.
    pub(crate) fn complete_ms(&self) -> Option<u64> {
        self.files.complete_ms().filter(|_| self.files.set_backs().is_empty())
    }

    /// [`ArchiveStore::last_upload_ms`].
    pub(crate) fn last_upload_ms(&self) -> Option<u64> {
        self.files.last_upload_ms()
    }

    /// Whether the files of a shard reach beyond an entry.
    pub(crate) fn continues_after(&self, shard: usize, index: u64) -> bool {
        self.logs_of(shard).last().is_some_and(|name| name.last > index)
    }

    /// The earliest time to which the clock is known to have gone back after an entry was shipped.
    pub(crate) fn set_back_after(&self, shard: usize, index: u64) -> Option<u64> {
        let later = self.files.set_backs().iter().filter(|it| it.shard == shard && it.last >= index);
        later.filter_map(|it| stamp_ms(&it.time)).min()
    }

    /// The log files that have an entry or later ones, sorted by last index.
    pub(crate) fn logs_from(&self, shard: usize, index: u64) -> impl Iterator<Item = &Name> {
        let logs = self.logs_of(shard);
        logs[logs.partition_point(|log| log.last < index)..].iter().filter(|log| log.first.is_some())
    }

    /// The log files that have an entry. There are several if two nodes have shipped it.
    pub(crate) fn logs_containing(&self, shard: usize, index: u64) -> impl Iterator<Item = &Name> {
        self.logs_from(shard, index).filter(move |log| log.first <= Some(index))
    }

    /// Called when no file has the entry `next`. Fails if that is a gap before later entries.
    pub(crate) fn check_log_ends(&self, shard: usize, next: u64) -> io::Result<()> {
        // Like a mark, a later base backup proves that more entries existed.
        let backups = self.backups.iter().filter(|_| shard == 0 && self.has_log());
        let firsts = self.logs_of(shard).iter().chain(backups).map(|log| log.first.unwrap_or(log.last + 1));
        let Some(later) = firsts.filter(|first| *first > next).min() else { return Ok(()) };

        let of = if shard > 0 { format!(" of shard {shard}") } else { String::new() };
        let why = format!("{} lacks the entries {next} to {}{of}", self.files.location(), later - 1);
        Err(io::Error::new(io::ErrorKind::InvalidData, why))
    }

    /// Reads a log file. Returns its entries before the index `next`, and the others.
    ///
    /// # Errors
    /// If the file is damaged.
    pub(crate) fn read_log(&self, name: &Name, next: u64) -> io::Result<(VecDeque<Entry>, VecDeque<Entry>)> {
        let path = self.files.open(name)?;
        let len = self.env.disk.len(&path)?.unwrap_or(0) as usize;
        let mut bytes = self.env.disk.read(&path, 0, len)?;
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
        let damaged = |why: &str| {
            invalid(format!("{name} in {} is damaged: {why}. Take another copy of it", self.files.location()))
        };

        let (magic, format) = MAGIC.split_at(MAGIC.len() - 1);
        if !bytes.starts_with(magic) || bytes.len() < MAGIC.len() {
            return Err(damaged("it does not start like an archived log file"));
        }
        if bytes[magic.len()] != format[0] {
            return Err(other_version(format!(
                "{name} has format {}, this version reads {}",
                bytes[magic.len()],
                format[0]
            )));
        }
        bytes.advance(MAGIC.len());

        let (earlier, entries): (VecDeque<_>, VecDeque<_>) =
            entries(bytes).map_err(damaged)?.into_iter().partition(|entry| entry.index < next);
        if entries.is_empty() {
            inject!(LogFileEndUnchecked => return Ok((earlier, entries)));
        }
        // A file that is cut between two entries has valid checksums.
        if entries.front().is_none_or(|entry| entry.index != next) {
            return Err(damaged("it lacks entries that it names"));
        }
        Ok((earlier, entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_read_as_they_were_and_damage_is_seen() {
        let entry =
            |index, payload: &'static [u8]| Entry { index, term: 3, kind: 1, payload: payload.into() };
        let (one, two) = (entry(7, b""), entry(8, b"payload"));
        let mut file = Vec::new();
        append_entry(&mut file, &one);
        append_entry(&mut file, &two);
        let end = verify_chunk(&file).expect("whole").map(|end| (end.index, end.term));
        assert_eq!(end, Some((8, 3)));
        for (last, bytes) in [(6, 0), (7, 25), (8, file.len())] {
            assert_eq!(cut_after(file.clone().into(), last).expect("whole"), file[..bytes]);
        }
        assert_eq!(entries(file.clone().into()).expect("whole"), [one, two]);
        for at in 0..file.len() {
            let mut wrong = file.clone();
            wrong[at] ^= 1;
            assert!(entries(wrong.into()).is_err(), "byte {at}");
            // A file may end at an entry boundary.
            assert_eq!(entries(file[..at].to_vec().into()).is_err(), ![0, 25].contains(&at), "cut at {at}");
        }
    }

    #[test]
    fn names_tell_what_is_in_a_file() {
        let mut name = Name {
            shard: 0,
            last: 48_211,
            term: 3,
            first: None,
            time: "2026-12-18-10-15-30".into(),
            cluster: "dd96".into(),
            ..Name::default()
        };
        assert_eq!(name.to_string(), "2026-12-18-10-15-30.dd96.48211-3.quorate");
        assert_eq!(Name::parse(&name.to_string()), Some(name.clone()));
        name.first = Some(40_000);
        assert_eq!(name.to_string(), "2026-12-18-10-15-30.dd96.40000-48211-3.log");
        assert_eq!(Name::parse(&name.to_string()), Some(name.clone()));
        name.packing = Packing { zstd: true, age: true };
        assert_eq!(name.to_string(), "2026-12-18-10-15-30.dd96.40000-48211-3.log.zst.age");
        assert_eq!(Name::parse(&name.to_string()), Some(name));
        for text in [
            "t.dd96.shard3.4-8-1.log.zst",
            "t.dd96.shard3.8-1.mark",
            "t_0000000000000007_-8-1-00000000000000ab.dd96.shard3.4-8-1.log",
            "t__.dd96.shard3.4-8-1.log",
            "t_7_x.dd96.shard3.4-8-1.log",
        ] {
            let name = Name::parse(text).expect("a name");
            assert_eq!((name.shard, name.last, name.is_backup(), &*name.to_string()), (3, 8, false, text));
        }
        for other in
            ["", "notes.txt", "a.b.c-1.quorate", "a.b.1-2.log", "a.b.1-2.quorate.gz", ".unfinished-x"]
        {
            assert_eq!(Name::parse(other), None, "{other}");
        }
    }
}
