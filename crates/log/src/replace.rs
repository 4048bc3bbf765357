//! Atomic replacement of a small file.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quorate_env::Op;

/// The operations that replace the file `name` in `dir` atomically and durably.
pub(crate) fn replace_ops(dir: &Path, name: &str, contents: Bytes) -> Vec<Op> {
    let new: Arc<Path> = dir.join(name).with_extension("new").into();
    vec![
        Op::Create { path: new.to_path_buf(), len: 0 },
        Op::Write { path: new.clone(), offset: 0, bufs: vec![contents] },
        Op::Sync { path: new.clone() },
        // The queue keeps the file open under its new name.
        Op::Rename { from: new.to_path_buf(), to: dir.join(name) },
        Op::SyncDir { path: dir.to_path_buf() },
    ]
}
