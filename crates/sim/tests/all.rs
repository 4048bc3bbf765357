//! All tests of this crate in one binary. One binary per file would take minutes to build.

mod cluster;
mod cross_shard;
mod disk;
mod high_latency;
mod injected;
mod memory;
mod migrate;
mod network;
mod recovering_voters;
mod regressions;
mod secret;
mod settings;
mod shards;
mod simulation;
mod time_and_processes;

// A simulation spends a tenth of its time in the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
