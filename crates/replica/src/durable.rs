//! Waits for a disk operation.

use std::io;

use tokio::sync::oneshot;

/// Runs a log operation and waits until it is durable.
pub(crate) async fn durable(f: impl FnOnce(quorate_env::Completion)) -> io::Result<()> {
    let (tx, rx) = oneshot::channel();
    f(Box::new(move |result| {
        let _ = tx.send(result);
    }));
    rx.await.map_err(|_| io::Error::other("the log was closed"))?
}
