//! The only source of randomness above this crate.

/// A source of random numbers. Not for secrets unless the implementation says so; the real one is a CSPRNG.
pub trait Random: Send + Sync {
    /// Uniform over all of `u64`.
    fn next_u64(&self) -> u64;

    /// The same for the seed of a log entry. It may have been drawn some time ago, so it is not for secrets
    /// or identities.
    fn next_seed(&self) -> u64 {
        self.next_u64()
    }
}
