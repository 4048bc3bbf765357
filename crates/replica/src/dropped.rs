//! Keeps the log and the snapshots of a node before acknowledged entries are dropped from them (R196).
//!
//! The copy is the directory `dropped-N` in the data directory, which `quorate restore` reads. Only the
//! operator deletes it.
//!
//! | file | meaning |
//! |---|---|
//! | `origin` | names the operation, so that a repetition after a crash finds its copy. Written first |
//! | `identity` | the copy is complete. Written last |
//! | `moving` | the files are being moved here, and the node has no log of its own yet |

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_env::{Env, Op};
use quorate_inject::{Bug, is_injected};
use tokio::sync::oneshot;

use crate::durable::read_if_present;
use crate::identity::Identity;
use crate::snapshot::READ_BYTES;

const DIR_PREFIX: &str = "dropped-";
const FILE_PREFIX: &str = "lost-writes-";
const ORIGIN: &str = "origin";
const MOVING: &str = "moving";

/// The files with lost writes in a data directory.
#[must_use]
pub fn lost_write_files(env: &Env, dir: &Path) -> Vec<PathBuf> {
    let names = env.disk.list(dir).unwrap_or_default().into_iter();
    names
        .filter(|name| name.starts_with(FILE_PREFIX) && name.ends_with(".resp"))
        .map(|name| dir.join(name))
        .collect()
}

/// The complete copies in a data directory, oldest first, for messages. A copy that cannot be examined is
/// listed too.
#[must_use]
pub fn copies(env: &Env, dir: &Path) -> Vec<PathBuf> {
    let all = numbers(env, dir).unwrap_or_default().into_iter().map(|number| path_of(dir, number));
    all.filter(|copy| !matches!(env.disk.len(&Identity::path(copy)), Ok(None))).collect()
}

/// The numbers of all copies in a data directory, in ascending order.
fn numbers(env: &Env, dir: &Path) -> io::Result<BTreeSet<u64>> {
    Ok(env.disk.list(dir)?.iter().filter_map(|name| name.strip_prefix(DIR_PREFIX)?.parse().ok()).collect())
}

fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{DIR_PREFIX}{number}"))
}

/// The name for another copy in a data directory that has these names.
#[must_use]
pub fn next_name(names: &[String]) -> String {
    format!("{DIR_PREFIX}{}", next_number(names))
}

/// Whether a directory with these files only reserves the number of a lost-writes file.
#[must_use]
pub fn is_reserved(name: &str, files: &[String]) -> bool {
    name.starts_with(DIR_PREFIX) && files == [ORIGIN]
}

pub(crate) fn lost_writes_name(number: u64, is_complete: bool) -> String {
    format!("{FILE_PREFIX}{number}{}.resp", if is_complete { "" } else { "-incomplete" })
}

pub(crate) fn next_number(names: &[String]) -> u64 {
    let number = |name: &String| {
        let rest = name.strip_prefix(DIR_PREFIX).or(name.strip_prefix(FILE_PREFIX))?;
        rest.split(['-', '.']).next()?.parse::<u64>().ok()?.checked_add(1)
    };
    names.iter().filter_map(number).max().unwrap_or(1)
}

/// Half of the free space.
pub(crate) async fn room_for_copy(env: &Env, dir: &Path) -> u64 {
    let (tx, space) = oneshot::channel();
    env.disk.space(dir, Box::new(|space| _ = tx.send(space)));
    space.await.ok().flatten().map_or(u64::MAX, |space| space.free / 2)
}

/// The copy of one operation. It may not exist yet. All methods block.
pub(crate) struct DroppedData<'a> {
    env: &'a Env,
    dir: &'a Path,
    number: u64,
    origin: Bytes,
}

impl<'a> DroppedData<'a> {
    fn open(env: &'a Env, dir: &'a Path, number: u64) -> io::Result<Self> {
        let path = path_of(dir, number).join(ORIGIN);
        let origin = read_if_present(&*env.disk, &path, 4096, "delete the file")?.unwrap_or_default();
        Ok(Self { env, dir, number, origin })
    }

    /// The copy that an earlier attempt of this operation has begun, or a new one with at least this number.
    pub(crate) fn of(env: &'a Env, dir: &'a Path, origin: String, number: u64) -> io::Result<Self> {
        let mut names = env.disk.list(dir)?;
        // A crash may have left a directory before it got its origin.
        let is_unused = |name: &String| {
            env.disk.list(&dir.join(name)).is_ok_and(|files| files.iter().all(|file| file.ends_with(".new")))
        };
        names.retain(|name| !(name.starts_with(DIR_PREFIX) && is_unused(name)));
        let (origin, number) = (Bytes::from(origin + "\n"), number.max(next_number(&names)));
        for earlier in numbers(env, dir)? {
            let begun = Self::open(env, dir, earlier)?;
            if begun.origin == origin {
                return Ok(begun);
            }
        }
        Ok(Self { env, dir, number, origin })
    }

    /// The copy whose [`Self::move_files`] was not followed by [`Self::end_move`].
    pub(crate) fn being_moved(env: &'a Env, dir: &'a Path) -> io::Result<Option<Self>> {
        for number in numbers(env, dir)? {
            // A marker that is overlooked would stay, and make a later rewind delete the log.
            if env.disk.len(&path_of(dir, number).join(MOVING))?.is_some() {
                return Self::open(env, dir, number).map(Some);
            }
        }
        Ok(None)
    }

    pub(crate) fn path(&self) -> PathBuf {
        path_of(self.dir, self.number)
    }

    pub(crate) fn lost_writes_path(&self, is_complete: bool) -> PathBuf {
        self.dir.join(lost_writes_name(self.number, is_complete))
    }

    /// Whether an earlier attempt has written the lost-writes file.
    pub(crate) fn has_lost_writes(&self) -> io::Result<bool> {
        let len = |is_complete| self.env.disk.len(&self.lost_writes_path(is_complete));
        Ok(len(true)?.or(len(false)?).is_some())
    }

    fn is_complete(&self) -> io::Result<bool> {
        Ok(self.env.disk.len(&Identity::path(&self.path()))?.is_some())
    }

    /// Creates the directory, which reserves its number.
    pub(crate) fn create(&self) -> io::Result<()> {
        self.env.disk.create_dir(&self.path())?;
        self.write(self.path().join(ORIGIN), self.origin.clone())
    }

    /// Copies the files. Returns false if they would take more than half of the free space.
    pub(crate) async fn copy_files(&self) -> io::Result<bool> {
        self.remove_unfinished()?;
        self.copy_up_to(room_for_copy(self.env, self.dir).await)
    }

    fn remove_unfinished(&self) -> io::Result<()> {
        if self.is_complete()? {
            return Ok(());
        }
        for (dir, _) in self.files()? {
            let dir = self.path().join(dir);
            let names = self.env.disk.list(&dir)?.into_iter();
            self.env.disk.run(names.map(|name| Op::Remove { path: dir.join(name) }).collect())?;
        }
        Ok(())
    }

    /// Copies the files, unless they exceed a size. It does not yield, so that Raft cannot change them
    /// meanwhile.
    pub(crate) fn copy_up_to(&self, bytes_max: u64) -> io::Result<bool> {
        let (disk, to) = (&self.env.disk, self.path());
        if is_injected(Bug::RewindKeepsNoCopy) {
            return Ok(true);
        }
        if self.is_complete()? {
            return disk.run(vec![Op::SyncDir { path: to }]).map(|()| true);
        }

        self.remove_unfinished()?;
        let mut bytes = 0;
        for (dir, names) in self.files()? {
            for name in names.iter().filter(|name| is_data(name)) {
                bytes += disk.len(&self.dir.join(&dir).join(name))?.unwrap_or(0);
            }
        }
        if bytes > bytes_max {
            return Ok(false);
        }

        self.create()?;
        for (dir, mut names) in self.files()? {
            names.retain(|name| is_data(name));
            let (from, to) = (self.dir.join(&dir), to.join(&dir));
            disk.create_dir(&to)?;
            names.iter().try_for_each(|name| self.copy_file(&from.join(name), to.join(name).into()))?;
            disk.run(vec![Op::SyncDir { path: to }])?;
        }
        self.complete().map(|()| true)
    }

    /// Moves the files here, which needs no space. If the copy is already complete, they are deleted.
    pub(crate) fn move_files(&self) -> io::Result<()> {
        let (disk, is_needed) =
            (&self.env.disk, !self.is_complete()? && !is_injected(Bug::RewindKeepsNoCopy));
        self.create()?;
        self.write(self.path().join(MOVING), self.origin.clone())?;
        for (dir, names) in self.files()?.into_iter().filter(|(_, names)| !names.is_empty()) {
            let (from, to) = (self.dir.join(&dir), self.path().join(&dir));
            disk.create_dir(&to)?;
            let take = |name: &String| match is_needed && is_data(name) {
                true => Op::Rename { from: from.join(name), to: to.join(name) },
                false => Op::Remove { path: from.join(name) },
            };
            let syncs = names.iter().map(|name| Op::Sync { path: from.join(name).into() });
            let ops = syncs.chain(names.iter().map(take));
            disk.run(ops.chain([&to, &from].map(|dir| Op::SyncDir { path: dir.clone() })).collect())?;
        }
        if is_needed { self.complete() } else { Ok(()) }
    }

    /// Records that the node has a log of its own again.
    pub(crate) fn end_move(&self) -> io::Result<()> {
        self.env
            .disk
            .run(vec![Op::Remove { path: self.path().join(MOVING) }, Op::SyncDir { path: self.path() }])
    }

    /// The directories of the log and the snapshots, relative to the data directory, each with its files.
    fn files(&self) -> io::Result<Vec<(PathBuf, Vec<String>)>> {
        let shards = self.env.disk.list(&self.dir.join("shards"))?.into_iter();
        let others = shards.map(|shard| Path::new("shards").join(shard).join("snapshots"));
        let dirs = ["log", "snapshots"].map(PathBuf::from).into_iter().chain(others);
        dirs.map(|dir| self.env.disk.list(&self.dir.join(&dir)).map(|names| (dir, names))).collect()
    }

    fn complete(&self) -> io::Result<()> {
        self.write(
            Identity::path(&self.path()),
            self.env.disk.read(&Identity::path(self.dir), 0, READ_BYTES)?,
        )?;
        tracing::warn!("kept the log and the snapshots in {}", self.path().display());
        Ok(())
    }

    /// The unused part of a segment becomes a hole.
    fn copy_file(&self, from: &Path, path: Arc<Path>) -> io::Result<()> {
        let (disk, mut offset) = (&self.env.disk, 0);
        disk.run(vec![Op::Create { path: path.to_path_buf(), len: 0 }])?;
        loop {
            let bytes = disk.read(from, offset, READ_BYTES)?;
            let len = bytes.len() as u64;
            if len == 0 {
                return disk.run(vec![Op::SetLen { path: path.clone(), len: offset }, Op::Sync { path }]);
            }
            if bytes.iter().any(|byte| *byte != 0) {
                disk.run(vec![Op::Write { path: path.clone(), offset, bufs: vec![bytes] }])?;
            }
            offset += len;
        }
    }

    fn write(&self, to: PathBuf, bytes: Bytes) -> io::Result<()> {
        let path: Arc<Path> = to.with_extension("new").into();
        self.env.disk.run(vec![
            Op::Create { path: path.to_path_buf(), len: 0 },
            Op::Write { path: path.clone(), offset: 0, bufs: vec![bytes] },
            Op::Sync { path: path.clone() },
            Op::Rename { from: path.to_path_buf(), to },
            Op::SyncDir { path: self.path() },
        ])
    }
}

/// Spare segments and unfinished snapshots have no data that a restore reads.
fn is_data(name: &str) -> bool {
    !name.starts_with("spare-") && !name.ends_with(".tmp")
}
