//! Spreads the work of HTTP requests over iterations of the event loop, which also runs Raft (R20).
//!
//! Each step of a request is short, but those of all connections in a row could delay a heartbeat. Large JSON
//! is built on another thread.

use tokio::sync::Mutex;

static TURN: Mutex<()> = Mutex::const_new(());
static WORKER: Mutex<()> = Mutex::const_new(());

/// Returns to one caller per iteration of the event loop.
pub(crate) async fn take_turn() {
    let _turn = TURN.lock().await;
    tokio::task::yield_now().await;
}

/// Runs `work` on another thread. All requests together use one CPU.
pub(crate) async fn on_worker<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let worker = WORKER.lock().await;
    let done = tokio::task::spawn_blocking(move || {
        // The work continues if the caller disconnects.
        let _worker = worker;
        work()
    });
    match done.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops the caller.
        Err(Err(_)) => std::future::pending().await,
    }
}
