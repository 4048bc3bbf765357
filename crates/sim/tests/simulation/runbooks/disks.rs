//! Finds the writes in the files of a host, and damages those files.

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use quorate_env::Op;
use quorate_sim::DiskFaults;

use super::super::DATA;
use super::Operator;
use super::clients::{KEY_PREFIX, parse_id};
use super::history::WriteId;
use super::hosts::name;

/// The prefix of the directories in which a rewind keeps the files that it drops.
const DROPPED: &str = "data/dropped-";

/// The paths and contents of all files below a directory.
fn files(disk: &DiskFaults, dir: &str) -> Vec<(String, Bytes)> {
    let below = |path: String| match disk.read(&path) {
        Ok(bytes) => vec![(path, bytes)],
        Err(_) => files(disk, &path),
    };
    disk.list(dir).iter().flat_map(|name| below(format!("{dir}/{name}"))).collect()
}

/// The offset and the ID of each write in a file. Logs, snapshots and lost-writes files all store keys
/// verbatim.
fn writes_in(bytes: &[u8]) -> impl Iterator<Item = (usize, WriteId)> {
    memchr::memmem::find_iter(bytes, KEY_PREFIX)
        .filter_map(|at| Some((at, parse_id(&bytes[at + KEY_PREFIX.len()..])?)))
}

fn is_lost_writes_file(path: &str) -> bool {
    path.contains("/lost-writes-") && path.ends_with(".resp")
}

impl Operator {
    pub(super) fn disk(&self, n: usize) -> DiskFaults {
        self.world.disk(self.hosts[n].sim.machine())
    }

    /// Returns the writes on a disk, and records those that its lost-writes files list.
    pub(super) fn read_disk(&mut self, n: usize) -> BTreeSet<WriteId> {
        let mut stored = BTreeSet::new();
        let files = files(&self.disk(n), DATA);
        // Writes that were compacted cannot be listed. The name of the list says so, and the rewind keeps the
        // snapshot.
        let is_incomplete = files.iter().any(|(path, _)| path.ends_with("-incomplete.resp"));
        for (path, bytes) in files {
            let is_kept_snapshot = is_incomplete && path.starts_with(DROPPED) && path.ends_with(".snap");
            let set = if is_lost_writes_file(&path) || is_kept_snapshot {
                &mut self.history.listed
            } else {
                &mut stored
            };
            set.extend(writes_in(&bytes).map(|(_, id)| id));
        }
        stored
    }

    /// Whether a rewind has set files of a host aside. It may have emptied the log.
    pub(super) fn has_dropped_data(&self, n: usize) -> bool {
        files(&self.disk(n), DATA).iter().any(|(path, _)| path.starts_with(DROPPED))
    }

    /// Whether the log or a snapshot of a host has a write. What a rewind has set aside does not count.
    pub(super) fn has_data(&self, n: usize) -> bool {
        let mut files = ["data/log", "data/snapshots"].into_iter().flat_map(|dir| files(&self.disk(n), dir));
        files.any(|(_, bytes)| writes_in(&bytes).next().is_some())
    }

    /// Records the writes that a host has. If it stays a member, it must list those that are lost.
    pub(super) fn scan_disk(&mut self, n: usize) {
        let stored = &self.read_disk(n) - &self.hosts[n].pending_in_copy;
        self.hosts[n].has_stored.extend(stored.difference(self.faults.damaged_writes.entry(n).or_default()));
    }

    /// Records that the writes which are on a disk now may be lost with it.
    pub(super) fn give_up_disk(&mut self, n: usize) {
        let stored = self.read_disk(n);
        self.history.given_up.extend(stored);
        self.hosts[n].has_stored.clear();
        self.hosts[n].pending_in_copy.clear();
    }

    /// Kills a node, and gives its host an empty disk.
    pub(super) fn lose_disk(&mut self, n: usize) {
        self.kill(n);
        self.give_up_disk(n);
        self.disk(n).clear(DATA).expect("no process uses the data directory");
        self.note(format!("{} loses its disk", name(n)));
        let host = &mut self.hosts[n];
        (host.member, host.known, host.is_damaged) = Default::default();
        (host.may_be_removed, self.has_same_members) = (true, false);
    }

    /// Reviews the lost-writes files of a host, and deletes them.
    pub(super) fn delete_lost_writes(&mut self, n: usize) {
        self.scan_disk(n);
        for (path, _) in files(&self.disk(n), DATA).into_iter().filter(|(path, _)| is_lost_writes_file(path))
        {
            self.disk(n).apply(&[Op::Remove { path: path.into() }]).expect("the file exists");
        }
    }

    /// Damages one file of a host. Does nothing unless that host is a minority of its region, and all other
    /// disks are intact.
    pub(super) fn damage(&mut self, n: usize) {
        let host = &self.hosts[n];
        let is_minority = self.has_same_members && !host.is_retired && self.region(host.region).len() >= 3;
        if !is_minority || self.hosts.iter().any(|host| host.is_damaged && !host.is_retired) {
            return;
        }
        let mut candidates = files(&self.disk(n), DATA);
        candidates.retain(|(path, bytes)| {
            !is_lost_writes_file(path) && !path.starts_with(DROPPED) && !bytes.is_empty()
        });
        let segments = candidates.iter().filter(|(path, _)| path.starts_with("data/log/"));
        let newest = segments.max_by_key(|(_, bytes)| writes_in(bytes).map(|(_, id)| id).max());
        let preferred = match self.rng.u8(..4) {
            0 | 1 => newest,
            2 => candidates.iter().rfind(|(path, _)| path.ends_with(".snap")),
            _ => None,
        };
        let Some((path, bytes)) = preferred.or_else(|| self.rng.choice(&candidates)) else { return };
        // A segment ends in preallocated zeros. Its last writes are the most likely to have no other copy.
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let recent = Vec::from_iter(writes_in(bytes)).into_iter().nth_back(self.rng.usize(..3));
        let mut at = recent.filter(|_| self.rng.bool()).map_or_else(|| self.rng.usize(..=used), |(at, _)| at);
        let file = Path::new(path);
        let write = |at: usize, bytes: Vec<u8>| Op::Write {
            path: file.into(),
            offset: at as u64,
            bufs: vec![bytes.into()],
        };
        let (kind, op) = match self.rng.u8(..7) {
            0 => ("deleted", Op::Remove { path: file.into() }),
            1 => ("emptied", Op::SetLen { path: file.into(), len: 0 }),
            2 => ("truncated", Op::SetLen { path: file.into(), len: at as u64 }),
            3 => ("zeroed", write(0, vec![0; used + 1])),
            4 => {
                // After a power loss, zeros from exactly the start of a recent group commit are undetectable.
                at = recent.map_or(at, |(at, _)| at);
                ("zeroed at its end", write(at, vec![0; used + 1 - at]))
            }
            5 => ("overwritten", write(at, (at..=used).take(64).map(|_| self.rng.u8(..)).collect())),
            _ => ("changed in one bit", write(at, vec![bytes[at] ^ (1 << self.rng.u8(..8))])),
        };
        let sync = match op {
            Op::Remove { .. } => Op::SyncDir { path: file.parent().expect("it is in a directory").into() },
            _ => Op::Sync { path: file.into() },
        };
        self.disk(n).apply(&[op, sync]).expect("the file exists");
        self.note(format!("{path} of {} is {kind} (offset {at} of {used})", name(n)));
        for (_, id) in writes_in(bytes) {
            self.history.given_up.insert(id);
            self.faults.damaged_writes.entry(n).or_default().insert(id);
            self.hosts[n].has_stored.remove(&id);
        }
        (self.hosts[n].is_damaged, self.hosts[n].error) = (true, None);
        self.has_lost_data = true;
    }
}
