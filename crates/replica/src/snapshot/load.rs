//! Loads a snapshot file into a keyspace.

use std::io;

use quorate_keyspace::level::NEWEST;
use quorate_keyspace::{Keyspace, Restore, RestoreError};

use super::{Reader, SnapshotFile};
use crate::codec::unsupported_version::other_version;

/// Loads a snapshot that must contain data. Blocks; not for a node that is serving.
pub(crate) fn load(reader: Reader) -> io::Result<Keyspace> {
    load_as(reader, Some(false))
}

/// Loads a snapshot. `is_metadata_only` is the required kind, or `None` for either.
pub(crate) fn load_as(reader: Reader, is_metadata_only: Option<bool>) -> io::Result<Keyspace> {
    load_reporting(reader, is_metadata_only, |_| {})
}

/// Loads a snapshot of the kind `is_metadata_only`, or of either kind, and calls `report` with the bytes that
/// are loaded so far.
pub(crate) fn load_reporting(
    mut reader: Reader,
    is_metadata_only: Option<bool>,
    mut report: impl FnMut(u64),
) -> io::Result<Keyspace> {
    let file = reader.file().clone();
    let mut restore = Restore::new();
    let mut loaded = 0;

    while let Some(chunk) = reader.next_chunk()? {
        restore.push(&chunk).map_err(|e| load_error(&file, e))?;
        loaded += chunk.len() as u64;
        report(loaded);
    }

    finish(restore, &file, is_metadata_only)
}

/// Builds the keyspace after the last chunk, and checks that it is of the required kind, if there is one.
pub(crate) fn finish(
    restore: Restore,
    file: &SnapshotFile,
    is_metadata_only: Option<bool>,
) -> io::Result<Keyspace> {
    let keyspace = restore.finish().map_err(|e| load_error(file, e))?;

    if let Some(is_metadata_only) = is_metadata_only
        && keyspace.is_metadata_only() != is_metadata_only
    {
        let what = if is_metadata_only {
            "does not belong to a witness"
        } else {
            "belongs to a witness, or to a node that does not host this shard, and has no data"
        };
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("snapshot {} {what}", file.path.display()),
        ));
    }
    Ok(keyspace)
}

/// The error for a snapshot whose checksums are valid but whose contents cannot be decoded.
pub(crate) fn load_error(file: &SnapshotFile, error: RestoreError) -> io::Error {
    let path = file.path.display();
    match error {
        RestoreError::Unsupported { format, semantics } => other_version(format!(
            "snapshot {path} has format {format} at cluster version {semantics}, but this release supports \
             cluster versions up to {NEWEST}"
        )),
        RestoreError::Damaged | RestoreError::Incomplete => {
            io::Error::new(io::ErrorKind::InvalidData, format!("{path}: {error}"))
        }
    }
}
