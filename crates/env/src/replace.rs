//! Replaces a small file whose contents the caller also keeps in memory, such as `identity` (R7).
//!
//! After an I/O error at or after the rename, the next start may find either contents. The caller cannot
//! follow such a file in memory, so a node never continues in that state.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::{Disk, Op};

/// Replaces the file `path` atomically and durably, through the file `temporary` beside it. Blocks.
///
/// In a running node, an error means that the file is unchanged. If that is uncertain, the replacement is
/// repeated once, and if that fails too, [`Disk::stop_node`] is called.
pub fn replace_file(disk: &dyn Disk, path: &Path, temporary: &Path, contents: &Bytes) -> io::Result<()> {
    let temporary: Arc<Path> = temporary.into();
    let write = || {
        disk.run(vec![
            Op::Create { path: temporary.to_path_buf(), len: 0 },
            Op::Write { path: temporary.clone(), offset: 0, bufs: vec![contents.clone()] },
            Op::Sync { path: temporary.clone() },
            Op::Close { path: temporary.clone() },
        ])
    };
    let rename = || disk.run(vec![Op::Rename { from: temporary.to_path_buf(), to: path.to_path_buf() }]);
    let dir = path.parent().expect("a file is in a directory");
    let sync_dir = || disk.run(vec![Op::SyncDir { path: dir.to_path_buf() }]);

    write()?;
    let replaced = match rename() {
        Err(error) if is_refusal(&error) => return Err(error),
        renamed => renamed.and_then(|()| sync_dir()),
    };
    let Err(error) = replaced else { return Ok(()) };

    // A second fsync alone would prove nothing. A second rename gives it a change to write. The first attempt
    // stays uncertain, however the second one fails.
    if write().and_then(|()| rename()).and_then(|()| sync_dir()).is_ok() {
        return Ok(());
    }

    let text = format!(
        "{error}. The file {} may have changed, and the change may take effect at the next start",
        path.display()
    );
    let error = io::Error::new(error.kind(), text);
    disk.stop_node(&error);
    Err(error)
}

/// Whether a rename that has failed with this error has certainly changed nothing.
fn is_refusal(error: &io::Error) -> bool {
    use io::ErrorKind::{PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem | PermissionDenied)
}
