//! The file formats of backups: base backups, and the log archive that point-in-time recovery replays on top
//! of them.
//!
//! - `bundle`: the base backup of a cluster with several shards.
//! - [`log_archive`]: archived log files, and the file names in a backup location.
//! - [`position`]: the identity of a position in an archived log.
//!
//! The base backup of a single shard is a snapshot file, byte for byte, so every later version can read it. A
//! bundle contains one such file per shard. A running node produces backups with [`crate::Backup`], and
//! [`crate::recovery`] restores them.
//!
//! # Why a restored cluster reuses no node ID
//!
//! The state records the last batch of each node and the last start of each member. A new node 1 would find
//! its first batches already applied, and would take its data directory for an older copy. So the restored
//! node gets an ID that the old cluster never used. The cluster ID, the secret and the membership are new
//! too, so the new node and the old members reject each other.

pub(crate) mod bundle;
pub mod log_archive;
pub mod position;

use std::collections::VecDeque;
use std::io;
use std::path::Path;

use quorate_env::Env;
use quorate_keyspace::Keyspace;
use quorate_log::Entry;

use crate::snapshot::load::load;
use crate::snapshot::{MAGIC, Reader, SnapshotFile};

pub use self::bundle::BackupVerifier;

/// Limit on the total size of the log entries that follow the snapshots in a backup.
pub const TAIL_BYTES_MAX: usize = 256 << 20;
/// Advice for the operator when a backup is damaged.
const DAMAGE_ADVICE: &str = "Take another copy of it, or an older backup";

/// One shard's part of a base backup.
pub(crate) struct Base {
    pub(crate) keyspace: Keyspace,
    /// No snapshot of another shard depends on entries after this index.
    pub(crate) horizon: u64,
    /// The log entries that follow the snapshot.
    pub(crate) tail: VecDeque<Entry>,
}

impl Base {
    /// A state that no other shard depends on, without entries.
    pub(crate) fn of(keyspace: Keyspace) -> Self {
        Self { keyspace, horizon: 0, tail: VecDeque::new() }
    }
}

/// Fails with a helpful message if the file is compressed or is not a backup.
fn check_file_type(path: &Path, begin: &[u8]) -> io::Result<()> {
    let kinds: [(&[u8], &str, &str); 3] = [
        (&[0x1f, 0x8b], "gzip", "gunzip -k"),
        (&[0x28, 0xb5, 0x2f, 0xfd], "zstd", "zstd -d"),
        (&[0xfd, b'7', b'z', b'X'], "xz", "xz -dk"),
    ];

    let file = path.display();
    let why = match kinds.iter().find(|(magic, ..)| begin.starts_with(magic)) {
        Some((_, kind, tool)) => format!("{file} is compressed with {kind}. Unpack it first: {tool} {file}"),
        None if !begin.starts_with(&MAGIC[..MAGIC.len() - 1]) => format!("{file} is not a Quorate backup"),
        None => return Ok(()),
    };
    Err(io::Error::new(io::ErrorKind::InvalidInput, why))
}

/// The file of a base backup.
enum BaseFile {
    /// The backup of a single shard.
    Snapshot(SnapshotFile),
    Bundle(SnapshotFile),
}

/// Finds out which kind of base backup a file is.
fn open_base(env: &Env, path: &Path) -> io::Result<BaseFile> {
    let bytes = env.disk.len(path)?.ok_or(io::ErrorKind::NotFound)?;
    let begin = env.disk.read(path, 0, MAGIC.len())?;
    let file = SnapshotFile { path: path.into(), bytes };

    if bundle::has_magic(&begin) {
        return Ok(BaseFile::Bundle(file));
    }
    check_file_type(path, &begin)?;
    Ok(BaseFile::Snapshot(file))
}

/// The number of shards in a base backup. Blocks.
pub(crate) fn count_bases(env: &Env, path: &Path) -> io::Result<usize> {
    match open_base(env, path)? {
        BaseFile::Bundle(file) => Ok(bundle::read_header(env, &file)?.len()),
        BaseFile::Snapshot(_) => Ok(1),
    }
}

/// Loads one shard of a base backup. Blocks.
///
/// # Errors
/// If the backup is damaged or was written by a newer version.
pub(crate) fn load_base(env: &Env, path: &Path, shard: usize) -> io::Result<Base> {
    match open_base(env, path)? {
        BaseFile::Bundle(file) => bundle::read(env, &file, shard),
        BaseFile::Snapshot(file) => Ok(Base::of(load(Reader::open(env, &file, DAMAGE_ADVICE)?)?)),
    }
}
