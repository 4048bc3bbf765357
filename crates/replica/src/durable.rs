//! Durable disk operations.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_env::Op;
use tokio::sync::oneshot;

/// The operations that write a whole file. A crash can leave a file with the extension `tmp` instead.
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
