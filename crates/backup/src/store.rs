//! File operations on a backup location.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use tempfile::NamedTempFile;

use crate::bucket::{Bucket, BucketFile};
use crate::memory_store::MemoryStore;
use crate::s3::Credentials;

/// The name prefix of a file that is still being written.
const UNFINISHED_PREFIX: &str = ".unfinished-";
/// An unfinished file counts as abandoned when it has not changed for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// A backup location: a directory or an S3 bucket.
pub(crate) enum Store {
    Directory(PathBuf),
    Bucket(Bucket),
    Memory(MemoryStore),
}

/// Checks the syntax of a backup location.
///
/// # Errors
/// No node could ever write to it. The message contains no credentials.
pub fn check_location(location: &str) -> anyhow::Result<()> {
    ensure!(
        crate::bucket::parse(location)?.is_some() || !location.contains("://"),
        "a backup location is a directory or s3://BUCKET/PREFIX. For a store other than Amazon S3, set \
         AWS_ENDPOINT_URL"
    );
    Ok(())
}

impl Store {
    /// Opens `s3://BUCKET/PREFIX` or a directory.
    pub(crate) fn open(location: &str, credentials: Credentials) -> anyhow::Result<Self> {
        check_location(location)?;
        Ok(Bucket::open(location, credentials)?
            .map_or_else(|| Self::Directory(location.into()), Self::Bucket))
    }

    /// The names and sizes of all files.
    pub(crate) fn files(&self) -> anyhow::Result<Vec<(String, u64)>> {
        match self {
            Self::Bucket(bucket) => bucket.list(),
            Self::Directory(dir) => list_dir(dir),
            Self::Memory(memory) => {
                memory.check_available()?;
                Ok(memory.files().iter().map(|(file, bytes)| (file.clone(), bytes.len() as u64)).collect())
            }
        }
        .with_context(|| format!("cannot list {}", self.display_path("")))
    }

    /// Starts a new file. `bytes` is its approximate maximum size.
    pub(crate) fn create(&self, file: &str, bytes: u64) -> anyhow::Result<NewFile<'_>> {
        Ok(match self {
            Self::Bucket(bucket) => NewFile::Bucket(bucket.create(file, bytes)),
            Self::Memory(memory) => NewFile::Memory { memory, name: file.to_owned(), contents: Vec::new() },
            Self::Directory(dir) => {
                let unfinished = tempfile::Builder::new().prefix(UNFINISHED_PREFIX).tempfile_in(dir);
                let unfinished = unfinished.with_context(|| format!("cannot write to {}", dir.display()))?;
                NewFile::Directory { dir, name: file.to_owned(), file: unfinished }
            }
        })
    }

    /// Writes a small file.
    pub(crate) fn put(&self, file: &str, content: &[u8]) -> anyhow::Result<()> {
        let mut new = self.create(file, 0)?;
        let written = new.write_all(content).and_then(|()| new.finish());
        written.map(drop).with_context(|| format!("cannot write {}", self.display_path(file)))
    }

    /// Opens a file for reading. For a bucket, a missing file is reported at the first read.
    pub(crate) fn read(&self, file: &str) -> io::Result<Box<dyn Read>> {
        Ok(match self {
            Self::Bucket(bucket) => Box::new(bucket.read(file)),
            Self::Memory(memory) => {
                Box::new(io::Cursor::new(memory.files().get(file).cloned().ok_or(io::ErrorKind::NotFound)?))
            }
            Self::Directory(dir) => Box::new(File::open(dir.join(file))?),
        })
    }

    /// Reads up to `most` bytes from the start of a file. `None` if the file does not exist.
    pub(crate) fn get(&self, file: &str, most: u64) -> anyhow::Result<Option<Vec<u8>>> {
        let mut content = Vec::new();
        match self.read(file).and_then(|reader| reader.take(most).read_to_end(&mut content)) {
            Ok(_) => Ok(Some(content)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", self.display_path(file))),
        }
    }

    /// Removes a file, if it exists.
    pub(crate) fn remove(&self, file: &str) -> anyhow::Result<()> {
        let removed = match self {
            Self::Bucket(bucket) => bucket.remove(file),
            Self::Memory(memory) => {
                memory.files().remove(file).map(drop).ok_or(io::ErrorKind::NotFound.into())
            }
            Self::Directory(dir) => fs::remove_file(dir.join(file)),
        };
        match removed {
            // Another process has removed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot remove {}", self.display_path(file))),
        }
    }

    /// The free and the total bytes of a directory's file system.
    pub(crate) fn space(&self) -> Option<(u64, u64)> {
        let Self::Directory(dir) = self else { return None };
        let disk = rustix::fs::statvfs(dir).ok().filter(|disk| disk.f_blocks > 0)?;
        Some((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
    }

    /// The name of a metadata file. In a directory it is hidden, so that the newest visible file is a backup.
    pub(crate) fn hidden_name(&self, file: &str) -> String {
        if let Self::Directory(_) = self { format!(".{file}") } else { file.to_owned() }
    }

    /// The full path or URL of a file, for messages.
    pub(crate) fn display_path(&self, file: &str) -> String {
        match self {
            Self::Bucket(bucket) => format!("{}{file}", bucket.location),
            Self::Memory(_) => format!("memory/{file}"),
            Self::Directory(dir) => dir.join(file).display().to_string(),
        }
    }

    /// Removes the unfinished files that killed processes have left behind.
    pub(crate) fn remove_abandoned(&self) -> anyhow::Result<()> {
        let Self::Directory(dir) = self else { return Ok(()) };
        for (file, _) in self.files()?.iter().filter(|(file, _)| file.starts_with(UNFINISHED_PREFIX)) {
            let modified = fs::metadata(dir.join(file)).and_then(|about| about.modified());
            if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)) {
                // A location that forbids deletion is still usable.
                let _ = self.remove(file);
            }
        }
        Ok(())
    }
}

fn list_dir(dir: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // The name of a backup is valid UTF-8.
        let Ok(file) = entry.file_name().into_string() else { continue };
        match entry.metadata() {
            Ok(about) => found.push((file, about.len())),
            // Another process has removed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io::Error::new(error.kind(), format!("{file}: {error}"))),
        }
    }
    Ok(found)
}

/// A file that is being written. It becomes visible only after [`Self::finish`].
pub(crate) enum NewFile<'a> {
    Directory { dir: &'a Path, name: String, file: NamedTempFile },
    Bucket(BucketFile<'a>),
    Memory { memory: &'a MemoryStore, name: String, contents: Vec<u8> },
}

impl NewFile<'_> {
    /// Makes the file durable under its final name, and returns its size.
    pub(crate) fn finish(self) -> io::Result<u64> {
        match self {
            Self::Bucket(file) => file.finish(),
            Self::Memory { memory, name, contents } => {
                memory.check_available()?;
                let bytes = contents.len() as u64;
                memory.files().insert(name, contents.into());
                Ok(bytes)
            }
            Self::Directory { dir, name, file } => {
                // The contents are durable before the rename, so a crash leaves no partial file under the
                // name.
                file.as_file().sync_all()?;
                let bytes = file.as_file().metadata()?.len();

                // The name is durable before the caller reports the file as saved.
                file.persist(dir.join(name))?;
                File::open(dir)?.sync_all()?;
                Ok(bytes)
            }
        }
    }
}

impl Write for NewFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Directory { file, .. } => file.write(bytes),
            Self::Bucket(file) => file.write(bytes),
            Self::Memory { contents, .. } => contents.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
