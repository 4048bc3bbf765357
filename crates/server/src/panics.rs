//! What a panic does to the process. One that a command [contains](quorate_keyspace::contain) is logged and counted. Any other aborts
//! the process: no task may go on beside state that another one has left half changed.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::marks;

#[cfg(panic = "abort")]
compile_error!("a panic in a command is caught, which needs panic = \"unwind\"");

/// A client may repeat the command. After so many panics, only one in [`THEN_ONE_IN`] is logged.
const ALL_UP_TO: u64 = 100;
const THEN_ONE_IN: u64 = 1000;
/// What an operator should read.
pub(crate) const PAGE: &str = "docs/operate/entry.md";

static CONTAINED: AtomicU64 = AtomicU64::new(0);

/// Installs the panic hook.
pub(crate) fn install() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if quorate_keyspace::is_contained() {
            let count = CONTAINED.fetch_add(1, Relaxed) + 1;
            if count <= ALL_UP_TO || count.is_multiple_of(THEN_ONE_IN) {
                let place = marks::current().map(|entry| format!(" in {entry}")).unwrap_or_default();
                let text = panic.to_string();
                tracing::error!(count, "a command was stopped{place}: {}. See {PAGE}", text.escape_debug());
            }
            return;
        }
        report(panic);
        if let Some(entry) = marks::current() {
            tracing::error!(
                "this node ends while it carries out {entry}: {panic}. If that repeats, see {PAGE}"
            );
        }
        std::process::abort();
    }));
}

/// How many panics were contained since the process started.
pub(crate) fn contained() -> u64 {
    CONTAINED.load(Relaxed)
}
