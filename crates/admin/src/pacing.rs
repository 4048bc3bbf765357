//! Spreads the work of HTTP requests over iterations of the event loop, which also runs Raft (R20).
//!
//! Each step of a request is short, but those of all connections in a row could delay a heartbeat.

use tokio::sync::Mutex;

static TURN: Mutex<()> = Mutex::const_new(());

/// Returns to one caller per iteration of the event loop.
pub(crate) async fn take_turn() {
    let _turn = TURN.lock().await;
    tokio::task::yield_now().await;
}
