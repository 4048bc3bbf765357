//! Options of the write-ahead log.

/// The fsync policy (`appendfsync`), which determines when an append is complete (R8).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// An append completes after its fsync.
    Always,
    /// An append completes once it is written to the operating system. The owner calls
    /// [`Log::sync_written`](crate::Log::sync_written) every second. Votes are always fsynced (R7).
    EverySecond,
}

/// Options for [`Log::open`](crate::Log::open).
#[derive(Debug, Clone)]
pub struct Options {
    /// The preallocated size of a segment. A larger entry gets a segment of its own.
    pub segment_bytes: u64,
    /// The size of the cache of recent entries. Unwritten entries stay cached even beyond this.
    pub cache_bytes: usize,
    /// The initial fsync policy. See [`Log::set_durability`](crate::Log::set_durability).
    pub durability: Durability,
}

impl Default for Options {
    fn default() -> Options {
        Options { segment_bytes: 64 << 20, cache_bytes: 16 << 20, durability: Durability::Always }
    }
}
