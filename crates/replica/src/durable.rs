//! Durable disk operations.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_env::{Disk, Op};
use tokio::sync::oneshot;

/// Reads the start of a small file. `None` only if the file does not exist. Any other error ends with
/// `remedy`, which tells the operator what to do if it persists. Blocks.
pub(crate) fn read_if_present(
    disk: &dyn Disk,
    path: &Path,
    bytes_max: usize,
    remedy: &str,
) -> io::Result<Option<Bytes>> {
    match disk.read(path, 0, bytes_max) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("{error}. If the error persists, {remedy}"))),
    }
}

/// Writes a whole file, under the rule of [`quorate_env::replace`]. A crash can leave a file with the
/// extension `tmp` instead. Blocks.
pub(crate) fn replace_file(disk: &dyn Disk, path: &Path, bytes: &Bytes) -> io::Result<()> {
    quorate_env::replace::replace_file(disk, path, &path.with_extension("tmp"), bytes)
}

/// The operations that write a whole file. A crash can leave a file with the extension `tmp` instead.
///
/// If they fail, the file may have either contents. Use [`replace_file`] unless both are safe.
pub(crate) fn write_atomically(name: PathBuf, bytes: Bytes) -> Vec<Op> {
    let path: Arc<Path> = name.with_extension("tmp").into();
    vec![
        Op::Create { path: path.to_path_buf(), len: 0 },
        Op::Write { path: path.clone(), offset: 0, bufs: vec![bytes] },
        Op::Sync { path: path.clone() },
        Op::Close { path: path.clone() },
        Op::Rename { from: path.to_path_buf(), to: name },
        Op::SyncDir { path: path.parent().expect("a file is in a directory").to_path_buf() },
    ]
}

/// Runs a log operation and waits until it is durable.
pub(crate) async fn durable(f: impl FnOnce(quorate_env::Completion)) -> io::Result<()> {
    let (tx, rx) = oneshot::channel();
    f(Box::new(move |result| {
        let _ = tx.send(result);
    }));
    rx.await.map_err(|_| io::Error::other("the log was closed"))?
}
