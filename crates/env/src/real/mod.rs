//! The production environment, backed by the operating system (Linux).
//!
//! - `disk`: files, with one writer thread per queue.
//! - `direct`: appends to the log with direct I/O.
//! - `gradual_delete`: frees the space of large deleted files in steps.
//! - `locked_dirs`: keeps operations in the data directory that was locked.
//! - `subdirectories`: notices a disk that is mounted or detached within that directory.
//! - `net`: TCP.
//! - `local`: Unix sockets.
//! - `io_threads`: threads that serve client connections.
//! - `resolver`: name lookups.
//! - `random`: the random number generator.

mod direct;
mod disk;
pub(crate) mod gradual_delete;
mod io_threads;
mod local;
mod locked_dirs;
mod net;
mod random;
mod resolver;
mod subdirectories;

use std::io;
use std::sync::Arc;

use crate::{Budget, Env};

pub use disk::{BOOT_ID_FILE, RealDisk};
pub use io_threads::{RESTLESS, RealIoThreads};
pub use net::{RealNetwork, bound_socket, listen_on};
pub use random::RealRandom;

/// Returns the operating system's disk, network and randomness. Fails if the disk's writer threads cannot be
/// started.
pub fn env() -> io::Result<Env> {
    Ok(env_with(RealDisk::new()?))
}

/// Returns the operating system's network and randomness, with this disk.
#[must_use]
pub fn env_with(disk: RealDisk) -> Env {
    Env {
        disk: Arc::new(disk),
        net: Arc::new(RealNetwork),
        random: Arc::new(RealRandom),
        memory: Budget::default(),
    }
}
