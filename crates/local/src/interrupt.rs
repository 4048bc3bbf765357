//! SIGINT and SIGTERM for subcommands that run a local cluster.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;

/// The exit code after a second signal. Shells report a death by SIGINT in the same way.
pub(crate) const EXIT_AT_ONCE: i32 = 130;

/// Set by the first SIGINT or SIGTERM. Subcommands poll it.
#[derive(Debug, Clone)]
pub struct StopFlag(pub Arc<AtomicBool>);

impl StopFlag {
    /// Whether a stop was requested.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The error of an operation that a signal has interrupted.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("stopped by a signal")]
pub struct Interrupted;

/// Installs the handlers. The first signal sets the returned flag, and the second exits the process at once.
pub fn stop_flag() -> io::Result<StopFlag> {
    let asked = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGINT] {
        // The order matters: the first signal must find the flag clear before it sets it.
        flag::register_conditional_shutdown(signal, EXIT_AT_ONCE, Arc::clone(&asked))?;
        flag::register(signal, Arc::clone(&asked))?;
    }
    Ok(StopFlag(asked))
}
