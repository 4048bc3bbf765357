//! Replays everything that a backup location holds, from the oldest base backup on, and finds the intervals
//! that cannot be restored.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::{fmt, io};

use quorate_env::calendar::{stamp_ms, utc};
use quorate_keyspace::{Keyspace, NoHost};

use super::archived_log::OtherHistory;
use super::shards::ClusterReplay;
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
    let (mut gaps, mut open, mut last) = (Vec::new(), None::<Gap>, None::<ClusterReplay>);
    let mut reached = Vec::new();
    let mut contradicting = None::<Name>;
    let backups = archive.backups(|_| true);
    for name in backups.iter().rev() {
        if archive.is_within(name, &reached) || Some(name) < contradicting.as_ref() {
            continue;
        }
        let mut shards = match archive.bases(name) {
            Ok(bases)
                if bases
                    .iter()
                    .enumerate()
                    .all(|(n, base)| reached.get(n) >= Some(&base.keyspace.index())) =>
            {
                continue;
            }
            Ok(bases) => ClusterReplay::from_bases(bases, Some(archive)),
            Err(error) => {
                let from_ms = last.as_ref().map(ClusterReplay::time_ms).or(stamp_ms(&name.time)).unwrap_or(0);
                open.get_or_insert(Gap { from_ms, to_ms: None, why: error.to_string(), is_fork: false });
                continue;
            }
        };
        let unsaved = last.take().filter(|_| archive.has_log()).map(|before| Gap {
            from_ms: before.states().map(Keyspace::time_ms).min().unwrap_or(0),
            to_ms: None,
            why: format!("the log before {name} is missing"),
            is_fork: false,
        });
        gaps.extend(
            open.take()
                .or(unsaved)
                .map(|gap| Gap { to_ms: Some(shards.time_ms()).max(stamp_ms(&name.time)), ..gap }),
        );
        let outcome = replay(name, &mut shards).and_then(|()| shards.check_new_shards());
        reached = shards.states().map(Keyspace::index).collect();
        if let Err(error) = outcome {
            let fork = OtherHistory::of(&error);
            let mut from_ms = shards.time_ms();
            if let Some(base) = fork.and_then(|fork| fork.base.as_ref()) {
                // The histories were joined somewhere after the previous base backup. The replay starts again
                // with this one.
                let previous = backups.iter().find(|other| *other < base);
                from_ms = previous.and_then(|previous| stamp_ms(&previous.time)).unwrap_or(0);
                contradicting = Some(base.clone());
                reached.clear();
            }
            open = Some(Gap { from_ms, to_ms: None, why: error.to_string(), is_fork: fork.is_some() });
        }
        last = Some(shards);
    }
    match last {
        Some(shards) => Ok((shards, gaps.into_iter().chain(open).collect())),
        None => Err(io::Error::new(io::ErrorKind::InvalidData, open.map(|gap| gap.why).unwrap_or_default())),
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
}

/// Replays the whole log, and compares the digest with that of each base backup on the way. Blocks, and
/// changes nothing.
///
/// # Errors
/// If no base backup is readable.
pub fn verify(archive: Archive) -> io::Result<Verified> {
    let (archive, mut faults) = (Rc::new(archive), Vec::new());
    let unreadable = archive.daily_backups().iter().filter_map(|name| archive.bases(name).err());
    let unreadable = Vec::from_iter(unreadable.map(|error| error.to_string()));
    let daily = archive.daily_backups().len() - unreadable.len();
    faults.extend(unreadable);

    let names = archive.backups(|_| true);
    // `due` maps a shard and an index to the base backups that end there, with their digests. `left` counts
    // each backup's shards that have not been compared yet.
    let (mut due, mut left) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
    for name in &names[..names.len() - 1] {
        let Ok(bases) = archive.bases(name).inspect_err(|error| faults.push(error.to_string())) else {
            continue;
        };
        for (shard, base) in bases.iter().enumerate() {
            let index = if shard == 0 { name.last } else { base.keyspace.index() };
            due.entry((shard, index)).or_default().push((name, base.keyspace.digest()));
        }
        left.insert(name, bases.len());
    }
    let (shards, gaps) = replay_all(&archive, |first, shards| {
        loop {
            for (shard, state) in shards.states().enumerate() {
                let (index, digest) = (state.index(), state.digest());
                for (name, there) in due.remove(&(shard, index)).unwrap_or_default() {
                    if there != digest {
                        let why = format!(
                            "{name} holds another state than the log before it leads to: at entry {index} of \
                             shard {shard} the digest is {digest:016x}, there {there:016x}"
                        );
                        if name > first {
                            return Err(io::Error::other(OtherHistory { why, base: Some(name.clone()) }));
                        }
                        faults.push(why);
                    } else if name != first {
                        left.entry(name).and_modify(|left| *left -= 1);
                    }
                }
            }
            let Some(shard) = shards.next_shard(|_, _| true)? else { return Ok(()) };
            shards.replays[shard].next(&mut NoHost)?;
        }
    })?;
    faults.retain(|fault| gaps.iter().all(|gap| gap.why != *fault));
    let compared = left.values().filter(|left| **left == 0).count();
    let is_unconfirmed = archive.has_unidentified_log_after(&names[0]);
    Ok(Verified {
        state: shards.merge()?,
        compared,
        daily,
        gaps,
        faults,
        has_log: archive.has_log(),
        is_unconfirmed,
    })
}
