//! Signal handling. The first SIGTERM or SIGINT starts a graceful shutdown, and the second exits at once.
//! While a node drains its connections (`shutdown-drain`), the second ends the drain and the third exits at
//! once. SIGHUP never stops a node.
//!
//! The immediate exit happens in the signal handler itself, so it works even if the process hangs.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_local::interrupt::{StopFlag, stop_flag};
use signal_hook::consts::SIGHUP;
use signal_hook::flag;
use tokio::signal::unix::{Signal, SignalKind, signal as listen};

use super::logging::LogFile;

/// The stop signals, SIGTERM and SIGINT.
pub(crate) struct Signals {
    term: Signal,
    interrupt: Signal,
    asked: StopFlag,
}

impl Signals {
    /// Installs the handlers, so call it early. Needs a tokio runtime with I/O enabled.
    pub(crate) fn listen() -> io::Result<Self> {
        let asked = stop_flag()?;
        Ok(Self {
            term: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            asked,
        })
    }

    /// Waits for the next signal and returns its name.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.term.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }

    /// The flag that a stop signal sets, for a thread without a runtime.
    pub(crate) fn flag(&self) -> StopFlag {
        self.asked.clone()
    }

    /// Sets whether the next signal exits the process at once. The first signal turns this on.
    pub(crate) fn set_exit_on_next(&self, at_once: bool) {
        self.asked.0.store(at_once, Ordering::Relaxed);
    }
}

/// Keeps SIGHUP from terminating the process. A closed terminal or log rotation must not stop a node.
pub(crate) fn ignore_sighup() -> io::Result<()> {
    flag::register(SIGHUP, Arc::default()).map(|_| ())
}

/// Reopens the log file at each SIGHUP. The configuration is not reloaded. Needs a tokio runtime with I/O
/// enabled.
pub(crate) fn reopen_log_on_sighup(
    file: Option<LogFile>,
) -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut hangup = listen(SignalKind::hangup())?;
    Ok(async move {
        while hangup.recv().await.is_some() {
            match file.as_ref().map(LogFile::reopen_if_moved) {
                None => tracing::info!("SIGHUP: there is no log file to reopen"),
                Some(Ok(())) => tracing::info!("SIGHUP: reopened the log file"),
                Some(Err(error)) => tracing::error!(%error, "SIGHUP: cannot reopen the log file"),
            }
        }
    })
}
