//! Replays everything that a backup location holds, from the oldest base backup on, and finds the intervals
//! that cannot be restored.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::{fmt, io};

use quorate_env::calendar::{stamp_ms, utc};
use quorate_keyspace::{Keyspace, NoHost};

use super::archived_log::OtherHistory;
use super::shards::ClusterReplay;
use super::{RecoveryTarget, Remark};
use crate::backup::log_archive::{Archive, Name};

/// An interval that cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    /// The start of the interval, in Unix milliseconds.
    pub from_ms: u64,
    /// The end of the interval, or `None` if nothing later can be restored.
    pub to_ms: Option<u64>,
    /// What is missing or unreadable.
    pub why: String,
    /// The files before and after it belong to different histories.
    pub is_fork: bool,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let to = self.to_ms.map_or_else(|| "the end".to_owned(), utc);
        write!(f, "cannot be restored: from {} to {to}: {}", utc(self.from_ms), self.why)
    }
}

/// Calls `replay` for the oldest readable base backup, and again for the first one after each gap. Returns
/// the last state and the gaps.
///
/// # Errors
/// If no base backup is readable.
pub(super) fn replay_all(
    archive: &Rc<Archive>,
    mut replay: impl FnMut(&Name, &mut ClusterReplay) -> io::Result<()>,
) -> io::Result<(ClusterReplay, Vec<Gap>)> {
    let backups = archive.backups(|_| true);
    let mut progress = Progress::default();
    for name in backups.iter().rev() {
        let Some(mut shards) = progress.start_at(archive, name) else { continue };
        progress.close_gap(archive, name, &shards);

        let outcome = replay(name, &mut shards).and_then(|()| shards.check_new_shards());
        progress.reached = shards.states().map(Keyspace::index).collect();
        if let Err(error) = outcome {
            progress.open_gap(&error, shards.time_ms(), &backups);
        }
        progress.last = Some(shards);
    }

    let Progress { gaps, open, last, .. } = progress;
    match last {
        Some(shards) => Ok((shards, gaps.into_iter().chain(open).collect())),
        None => Err(io::Error::new(io::ErrorKind::InvalidData, open.map(|gap| gap.why).unwrap_or_default())),
    }
}

/// How far the replays of a backup location have come.
#[derive(Default)]
struct Progress {
    /// The gaps whose end is known.
    gaps: Vec<Gap>,
    /// The gap that ends at the next usable base backup, if there is one.
    open: Option<Gap>,
    /// The latest replay.
    last: Option<ClusterReplay>,
    /// The index that this replay has reached in each shard. Empty after a fork, where indexes repeat.
    reached: Vec<u64>,
    /// The base backup that has contradicted the log before it.
    contradicting: Option<Name>,
}

impl Progress {
    /// Starts a replay with a base backup, unless an earlier replay has passed it. An unreadable one opens a
    /// gap.
    fn start_at(&mut self, archive: &Rc<Archive>, name: &Name) -> Option<ClusterReplay> {
        let precedes_fork = Some(name) < self.contradicting.as_ref();
        if archive.is_within(name, &self.reached) || precedes_fork {
            return None;
        }

        let bases = match archive.bases(name) {
            Ok(bases) => bases,
            Err(error) => {
                let replayed_ms = self.last.as_ref().map(ClusterReplay::time_ms);
                let from_ms = replayed_ms.or(stamp_ms(&name.time)).unwrap_or(0);
                self.open.get_or_insert(Gap { from_ms, to_ms: None, why: error.to_string(), is_fork: false });
                return None;
            }
        };

        // The file names cannot always prove this, but the contents can.
        let is_passed = bases
            .iter()
            .enumerate()
            .all(|(shard, base)| self.reached.get(shard) >= Some(&base.keyspace.index()));
        (!is_passed).then(|| ClusterReplay::from_bases(bases, Some(archive)))
    }

    /// Ends the open gap at the base backup with which `shards` starts. If the previous replay has ended
    /// without an error, the gap is the log that is missing between the two.
    fn close_gap(&mut self, archive: &Archive, name: &Name, shards: &ClusterReplay) {
        let unsaved = self.last.take().filter(|_| archive.has_log()).map(|before| Gap {
            from_ms: before.states().map(Keyspace::time_ms).min().unwrap_or(0),
            to_ms: None,
            why: format!("the log before {name} is missing"),
            is_fork: false,
        });

        if let Some(gap) = self.open.take().or(unsaved) {
            let to_ms = Some(shards.time_ms()).max(stamp_ms(&name.time));
            self.gaps.push(Gap { to_ms, ..gap });
        }
    }

    /// Opens a gap for the error that has ended a replay at the time `from_ms`. `backups` is sorted newest
    /// first.
    fn open_gap(&mut self, error: &io::Error, mut from_ms: u64, backups: &[Name]) {
        let fork = OtherHistory::of(error);
        if let Some(base) = fork.and_then(|fork| fork.base.as_ref()) {
            // The histories were joined somewhere after the previous base backup. The replay starts again
            // with this one.
            let previous = backups.iter().find(|other| *other < base);
            from_ms = previous.and_then(|previous| stamp_ms(&previous.time)).unwrap_or(0);
            self.contradicting = Some(base.clone());
            self.reached.clear();
        }
        self.open = Some(Gap { from_ms, to_ms: None, why: error.to_string(), is_fork: fork.is_some() });
    }
}

/// The result of verifying a backup location.
pub struct Verified {
    /// The newest state that can be restored.
    pub state: Keyspace,
    /// How many base backups hold exactly the state that the log before them leads to.
    pub compared: usize,
    /// How many older base backups, whose log has expired, are readable.
    pub daily: usize,
    /// The intervals that cannot be restored, oldest first.
    pub gaps: Vec<Gap>,
    /// Base backups that are unreadable, or differ from the state that the log leads to.
    pub faults: Vec<String>,
    /// Whether the location holds any log. Otherwise only the moments of its base backups can be restored.
    pub has_log: bool,
    /// The state depends on log files that record no identity, and that no later base backup confirms.
    pub is_unconfirmed: bool,
    /// What the state lacks of the logs, apart from the gaps.
    pub remarks: Vec<Remark>,
}

/// The comparison of base backups with the states that the log leads to.
#[derive(Default)]
struct Comparison<'a> {
    /// By shard and index: the base backups that end there, each with its digest.
    due: BTreeMap<(usize, u64), Vec<(&'a Name, u64)>>,
    /// How many shards of each base backup have not been confirmed yet.
    left: BTreeMap<&'a Name, usize>,
    faults: Vec<String>,
}

impl<'a> Comparison<'a> {
    /// Reads a base backup, and notes the digests that the replay must reach.
    fn expect(&mut self, archive: &Archive, name: &'a Name) {
        let bases = match archive.bases(name) {
            Ok(bases) => bases,
            Err(error) => return self.faults.push(error.to_string()),
        };

        for (shard, base) in bases.iter().enumerate() {
            let index = if shard == 0 { name.last } else { base.keyspace.index() };
            self.due.entry((shard, index)).or_default().push((name, base.keyspace.digest()));
        }
        self.left.insert(name, bases.len());
    }

    /// Replays the logs after the base backup `first`, and compares the states before each entry.
    fn replay(&mut self, first: &Name, shards: &mut ClusterReplay) -> io::Result<()> {
        loop {
            for (shard, state) in shards.states().enumerate() {
                self.compare(first, shard, state)?;
            }

            let Some(shard) = shards.next_shard(|_, _| true)? else { return Ok(()) };
            shards.replays[shard].next(&mut NoHost)?;
        }
    }

    /// Compares a shard's state with the base backups that end at its index. Fails if one that is later than
    /// `first` differs, because it belongs to another history.
    fn compare(&mut self, first: &Name, shard: usize, state: &Keyspace) -> io::Result<()> {
        let index = state.index();
        let digest = state.digest();

        for (name, there) in self.due.remove(&(shard, index)).unwrap_or_default() {
            if there == digest {
                // The backup with which the replay has started confirms nothing.
                if name != first {
                    self.left.entry(name).and_modify(|left| *left -= 1);
                }
                continue;
            }

            let why = format!(
                "{name} holds another state than the log before it leads to: at entry {index} of \
                 shard {shard} the digest is {digest:016x}, there {there:016x}"
            );
            if name > first {
                return Err(io::Error::other(OtherHistory { why, base: Some(name.clone()) }));
            }
            self.faults.push(why);
        }
        Ok(())
    }
}

/// Replays the whole log, and compares the digest with that of each base backup on the way. Blocks, and
/// changes nothing.
///
/// # Errors
/// If no base backup is readable.
pub fn verify(archive: Archive) -> io::Result<Verified> {
    let archive = Rc::new(archive);
    let unreadable = archive.daily_backups().iter().filter_map(|name| archive.bases(name).err());
    let faults = Vec::from_iter(unreadable.map(|error| error.to_string()));
    let daily = archive.daily_backups().len() - faults.len();

    // No log precedes the oldest base backup, which is the last one of the list.
    let names = archive.backups(|_| true);
    let mut comparison = Comparison { faults, ..Comparison::default() };
    for name in &names[..names.len() - 1] {
        comparison.expect(&archive, name);
    }
    let (mut shards, gaps) = replay_all(&archive, |first, shards| comparison.replay(first, shards))?;
    if gaps.iter().all(|gap| gap.to_ms.is_some()) {
        shards.review(RecoveryTarget::Newest, u64::MAX)?;
        super::remark_on_ends(&archive, &names[0], &mut shards, RecoveryTarget::Newest)?;
    }

    // A fault that is reported as a gap is not reported twice.
    let Comparison { left, mut faults, .. } = comparison;
    faults.retain(|fault| gaps.iter().all(|gap| gap.why != *fault));
    let compared = left.values().filter(|left| **left == 0).count();
    let is_unconfirmed = archive.has_unidentified_log_after(&names[0]);
    Ok(Verified {
        remarks: std::mem::take(&mut shards.remarks),
        state: shards.merge()?,
        compared,
        daily,
        gaps,
        faults,
        has_log: archive.has_log(),
        is_unconfirmed,
    })
}
