//! The panic hook. A panic that a command [contains](quorate_keyspace::contain) is logged and counted. Any
//! other panic aborts the process, because no task may continue with state that another has left half
//! updated.

use std::sync::atomic::Ordering::Relaxed;

use quorate_admin::metrics::COMMAND_PANICS;
use quorate_replica::RUNBOOK;

use super::crash_marker;

#[cfg(panic = "abort")]
compile_error!("a panic in a command is caught, which needs panic = \"unwind\"");

/// A client may repeat the command. After this many panics, only one in [`LOG_ONE_IN`] is logged.
const LOG_ALL_UP_TO: u64 = 100;
const LOG_ONE_IN: u64 = 1000;
/// A panic on the thread with this name only makes vector searches exact.
pub(crate) const GRAPH_THREAD: &str = "hnsw";

/// Installs the panic hook.
pub(crate) fn install() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if quorate_search::is_panic_expected() {
            return;
        }
        if quorate_keyspace::is_contained() {
            let count = COMMAND_PANICS.fetch_add(1, Relaxed) + 1;
            if count <= LOG_ALL_UP_TO || count.is_multiple_of(LOG_ONE_IN) {
                let place = crash_marker::current().map(|entry| format!(" in {entry}")).unwrap_or_default();
                let text = panic.to_string();
                tracing::error!(
                    count,
                    "a command was stopped{place}: {}. See {RUNBOOK}",
                    text.escape_debug()
                );
            }
            return;
        }
        if std::thread::current().name() == Some(GRAPH_THREAD) {
            return tracing::error!("the graph thread has {}", panic.to_string().escape_debug());
        }
        report(panic);
        if let Some(entry) = crash_marker::current() {
            tracing::error!(
                "this node is aborting after a panic while applying {entry}: {panic}. If this repeats, see \
                 {RUNBOOK}"
            );
        }
        crash_marker::end();
        std::process::abort();
    }));
}
