//! Deterministic simulation: a whole cluster on one thread, reproducible from a seed (R22).
//!
//! A [`World`] controls time and contains nodes. Each node is a simulated machine with an address, a disk and
//! clocks. It runs production code on its own tokio runtime, whose clock only the world advances. That code
//! does all I/O through a [`quorate_env::Env`], so the seed alone decides when bytes arrive and what a power
//! loss leaves on disk.
//!
//! ```
//! use std::time::Duration;
//! use quorate_sim::{Options, World};
//!
//! let mut world = World::new(7, Options::default());
//! let node = world.add_node("n1", "10.0.0.1".parse().unwrap());
//! let main = world.start(node, |_env| async { quorate_env::sleep(Duration::from_secs(3600)).await });
//! world.run_for(Duration::from_secs(3601));
//! assert!(main.is_finished());
//! ```
//!
//! - `world`, `node`, `clock`, `timeline`, `state`, `options`: the [`World`], with scheduling, crashes,
//!   pauses and clock faults.
//! - `network`, `stream`: simulated TCP, with partitions and slow or lossy links ([`NetworkFaults`]).
//! - `disk`, `files`: simulated disks, with durability, I/O errors, full disks, bit rot and images of data
//!   directories ([`DiskFaults`]).
//! - `cluster`, `cores`, `memory`: Quorate nodes in a world, run as the server runs them ([`SimCluster`]).
//! - `host`: one node with its own command line, for simulations in which nodes come and go ([`SimHost`]).
//! - `client`, `subscriber`, `redirected`: a RESP client ([`SimClient`]), a caching Pub/Sub client
//!   ([`Subscriber`]), and a caching client with redirected invalidations ([`RedirectingClient`]).
//! - [`history`], [`checkers`]: checkers for client histories, and one checker per guarantee.
//!
//! A run is reproducible as long as the code in a node uses only its `Env`. tokio makes two random choices of
//! its own: the branch that an unbiased `select!` polls first, and the order in which `watch` wakes tasks.
//! These follow the seed only in builds with `--cfg tokio_unstable`.

pub mod checkers;
mod client;
mod clock;
mod cluster;
mod cores;
mod disk;
mod files;
pub mod history;
mod host;
pub mod hot_counters;
mod memory;
mod network;
mod node;
mod options;
mod redirected;
mod state;
mod stream;
pub(crate) mod subscriber;
mod timeline;
mod world;

pub use client::{Incoming, SimClient};
pub use cluster::{Settings, SimCluster};
pub use disk::DiskFaults;
pub use files::{DirImage, OpKind};
pub use host::{CommandLine, SimHost};
pub use network::NetworkFaults;
pub use node::{NodeId, Task, current_node};
pub use options::{DiskProfile, Link, Options};
pub use redirected::{RedirectOptions, RedirectingClient};
pub use stream::ClientStream;
pub use subscriber::{
    CHANGES, Caching, KEYEVENT_PATTERN, KEYSPACE_PATTERN, Published, Record, Subscriber, SubscriberOptions,
    Subscription, Wipe, key_changes,
};
pub use world::World;
