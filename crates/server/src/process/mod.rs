//! Process-wide services.
//!
//! - `allocator`: mimalloc with the accounting for `used_memory`.
//! - `crash_marker`: records which request was being applied at a crash.
//! - `large_blocks`: frees very large blocks in the background.
//! - `limits`, `resources`: the limit on open files, and the available memory and CPUs.
//! - `logging`, `panics`, `signals`: log output, the panic hook and signal handling.
//! - `log_limit`, `log_targets`: the rate limit for warnings, and the check of the names in `log-levels`.
//! - `systemd`: readiness notification.

pub(crate) mod allocator;
pub(crate) mod crash_marker;
pub(crate) mod large_blocks;
pub(crate) mod limits;
pub(crate) mod log_limit;
mod log_targets;
pub(crate) mod logging;
pub(crate) mod panics;
pub(crate) mod resources;
pub(crate) mod signals;
pub(crate) mod systemd;
