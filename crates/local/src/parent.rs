//! Ensures that a node never outlives the `quorate dev` or `quorate demo` that started it, however that
//! process ends.

use std::process::Command;

use anyhow::{Context, bail};
use rustix::process::{Signal, getppid, set_parent_process_death_signal};

/// Passes the parent's PID to the child. It is not an argument, so a node that is restarted by hand from its
/// command line is not bound.
const VARIABLE: &str = "QUORATE_PARENT_PID";

/// Makes the process that `command` starts exit with this one. The spawning thread must live as long as the
/// process, because the kernel watches that thread.
pub(crate) fn bind(command: &mut Command) {
    command.env(VARIABLE, std::process::id().to_string());
}

/// In the child: asks the kernel for SIGKILL when the parent exits. A node loses no data that way.
pub fn exit_with_parent() -> anyhow::Result<()> {
    let Ok(parent) = std::env::var(VARIABLE) else { return Ok(()) };
    set_parent_process_death_signal(Some(Signal::KILL)).context("cannot set the parent-death signal")?;
    // The parent may have exited before the signal was set.
    let present = getppid().map(|pid| pid.as_raw_pid().to_string());
    if present.as_deref() != Some(&parent) {
        bail!("process {parent}, which started this node ({VARIABLE}), has exited");
    }
    Ok(())
}
