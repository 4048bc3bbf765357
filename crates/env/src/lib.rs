//! Time, randomness, network and disk behind small traits (R22).
//!
//! Crates above this one reach the outside world only through an [`Env`], so that the deterministic simulator
//! can replace all of it.
//!
//! - [`budget`]: the memory limit shared by all queues of a node ([`Budget`]).
//! - [`calendar`]: timestamps in messages and file names.
//! - [`clock`]: [`Instant`] (monotonic, and running while the host is suspended), the wall clock, [`sleep`]
//!   and [`timeout`]. The clocks are read through a thread-local source, because the Raft library needs a
//!   `now()` without a handle.
//! - [`disk`]: completion-based writes and fsyncs ([`Disk`]).
//! - [`io_threads`]: additional event loops for client connections ([`IoThreads`]).
//! - [`net`]: listeners, connections and byte streams ([`Network`]).
//! - [`random`]: the only source of randomness ([`Random`]).
//! - [`real`]: the implementations that use the operating system.
//! - [`replace`]: atomic replacement of a small file, and what happens if it fails.

pub mod budget;
pub mod calendar;
pub mod clock;
pub mod disk;
pub mod io_threads;
pub mod net;
pub mod random;
pub mod real;
pub mod replace;

use std::sync::Arc;

pub use budget::{Budget, Charge, MemoryUse};
pub use clock::{Elapsed, Instant, Sleep, Timeout, sleep, sleep_until, timeout, timeout_at, wall_ms};
pub use disk::{Completion, Disk, Op, Queue, Space};
pub use io_threads::{IoTask, IoThreads};
pub use net::{
    BoxFuture, ConnectOptions, Duplex, Keepalive, ListenOptions, Listener, LocalBoxFuture, NameLookup,
    Network, Stream, TlsPeer,
};
pub use random::Random;

/// One node's access to the outside world.
#[derive(Clone)]
pub struct Env {
    /// The disk that holds the node's data directory.
    pub disk: Arc<dyn Disk>,
    /// The network, for clients and peers.
    pub net: Arc<dyn Network>,
    /// Randomness for seeds, identities and jitter.
    pub random: Arc<dyn Random>,
    /// The memory budget of the node's queues.
    pub memory: Budget,
}
