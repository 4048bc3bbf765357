//! The cache files of HNSW graphs. A file is what `usearch` saves, then the default EF and the XXH3 of all
//! that, each a little-endian u64.
//!
//! A missing, old or damaged file only costs time. So files are not fsynced, and they make way when the disk
//! gets full.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "usearch needs real files")]

use std::fs::{self, DirBuilder, File};
use std::io;
use std::num::NonZero;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, thread};

use rustix::fs::Advice;
use xxhash_rust::xxh3::Xxh3;

use quorate_cluster::Cluster;
use quorate_env::{Disk, Op};
use quorate_inject::{Bug, is_injected};
use quorate_search::vector::GraphCache;

use crate::process::allocator;

/// The subdirectory of the data directory. The first save creates it.
const DIRECTORY: &str = "graphs";
/// A new file goes to the device in chunks with pauses, so that an fsync of the log does not wait for all of
/// it.
const CHUNK_BYTES: u64 = 1 << 20;
const CHUNK_PAUSE: Duration = Duration::from_millis(5);

pub(super) struct GraphFiles {
    dir: PathBuf,
    disk: Arc<dyn Disk>,
    cluster: Cluster,
}

impl fmt::Debug for GraphFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.dir.fmt(f)
    }
}

impl GraphFiles {
    pub(super) fn new(data_dir: &Path, disk: Arc<dyn Disk>, cluster: Cluster) -> Self {
        Self { dir: data_dir.join(DIRECTORY), disk, cluster }
    }

    fn path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id:016x}.hnsw"))
    }

    /// Removes the files of all other graphs, and temporary files.
    pub(super) fn retain(&self, keeps: impl Fn(u64) -> bool) {
        for name in self.disk.list(&self.dir).unwrap_or_default() {
            if let Some((id, extension)) = name.split_once('.')
                && u64::from_str_radix(id, 16).is_ok_and(|id| extension != "hnsw" || !keeps(id))
            {
                self.unlink(self.dir.join(name));
            }
        }
    }

    /// Removes all files if the free space is below twice `disk-free-min`.
    pub(super) fn yield_space(&self) {
        if self.cluster.consensus().disk_space().is_some_and(|space| space.free / 2 < space.least) {
            self.retain(|_| false);
        }
    }

    /// The disk frees a large file gradually.
    fn unlink(&self, path: PathBuf) {
        let _missing = self.disk.run(vec![Op::Remove { path }]);
    }

    /// Leaves three times `disk-free-min`, and room for a snapshot.
    fn check_space(&self, bytes: u64) -> io::Result<()> {
        let least = self.cluster.consensus().disk_space().map_or(0, |space| space.least);
        let space = rustix::fs::statvfs(&self.dir)?;
        let needed = least.saturating_mul(3).saturating_add(bytes + allocator::bytes_in_use());
        if space.f_bavail.saturating_mul(space.f_frsize) < needed {
            return Err(io::Error::other(format!("it needs {needed} bytes of free disk space")));
        }
        Ok(())
    }
}

impl GraphCache for GraphFiles {
    fn open(&self, id: u64) -> Option<(String, usize)> {
        let path = self.path(id);
        match verify(&File::open(&path).ok()?) {
            Ok(default_ef) => {
                tracing::info!("loading the HNSW graph in {}", path.display());
                Some((path.to_str()?.to_owned(), default_ef as usize))
            }
            Err(error) => {
                tracing::warn!(
                    "cannot load the HNSW graph in {}: {error}. No data is lost: the node rebuilds it",
                    path.display()
                );
                self.unlink(path);
                None
            }
        }
    }

    fn save(&self, id: u64, default_ef: usize, bytes: u64, write: &dyn Fn(&str) -> io::Result<()>) -> bool {
        let path = self.path(id);
        let [new, old] = ["new", "old"].map(|extension| path.with_extension(extension));
        let replace = || {
            self.disk.check_lock(&self.dir)?;
            if !self.dir.exists() {
                DirBuilder::new().mode(0o700).create(&self.dir)?;
            }
            self.check_space(bytes)?;
            // This sets the mode that other data files have.
            self.disk.run(vec![Op::Create { path: new.clone(), len: 0 }])?;
            write(new.to_str().ok_or(io::ErrorKind::InvalidFilename)?)?;
            self.disk.check_lock(&self.dir)?;
            append_trailer(&File::options().read(true).write(true).open(&new)?, bytes, default_ef as u64)?;
            // Each of the writes can take minutes.
            self.disk.check_lock(&self.dir)?;
            // Without a second name, the rename would free the old file at once.
            let _missing = fs::hard_link(&path, &old);
            fs::rename(&new, &path)
        };
        let result = replace().inspect_err(|error| {
            tracing::warn!(
                "cannot save the HNSW graph in {}: {error}. After a restart, the node rebuilds it",
                path.display()
            );
        });
        self.unlink(new);
        self.unlink(old);
        result.is_ok()
    }

    fn remove(&self, id: u64) {
        self.unlink(self.path(id));
    }
}

/// Hashes the first `bytes` of a file, and passes the offset of each chunk to `after_chunk`.
fn checksum(file: &File, bytes: u64, after_chunk: impl Fn(u64)) -> io::Result<u64> {
    let (mut hash, mut buffer) = (Xxh3::new(), vec![0; CHUNK_BYTES as usize]);
    for offset in (0..bytes).step_by(buffer.len()) {
        let chunk = &mut buffer[..CHUNK_BYTES.min(bytes - offset) as usize];
        file.read_exact_at(chunk, offset)?;
        hash.update(chunk);
        after_chunk(offset);
    }
    Ok(hash.digest())
}

fn append_trailer(file: &File, bytes: u64, default_ef: u64) -> io::Result<()> {
    // `usearch` ignores an error in its last write.
    if file.metadata()?.len() != bytes {
        return Err(io::Error::other("the file is incomplete"));
    }
    file.write_all_at(&default_ef.to_le_bytes(), bytes)?;
    let checksum = checksum(file, bytes + 8, |offset| {
        // This advice starts the writeback.
        let _hint = rustix::fs::fadvise(file, offset, NonZero::new(CHUNK_BYTES), Advice::DontNeed);
        thread::sleep(CHUNK_PAUSE);
    })?;
    file.write_all_at(&checksum.to_le_bytes(), bytes + 8)
}

/// Returns the default EF.
fn verify(file: &File) -> io::Result<u64> {
    let (bytes, mut trailer) = (file.metadata()?.len().saturating_sub(16), [[0; 8]; 2]);
    file.read_exact_at(trailer.as_flattened_mut(), bytes)?;
    let [default_ef, expected] = trailer.map(u64::from_le_bytes);
    if checksum(file, bytes + 8, |_| ())? != expected && !is_injected(Bug::GraphCacheSkipsChecksum) {
        return Err(io::Error::other("the checksum is wrong"));
    }
    Ok(default_ef)
}
