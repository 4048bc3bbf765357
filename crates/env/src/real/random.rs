//! The kernel's random numbers.

use crate::random::Random;

/// The kernel's CSPRNG, suitable for secrets. Each number costs a system call (about 1 µs), which is fine for seeds, identities and jitter.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealRandom;

impl Random for RealRandom {
    fn next_u64(&self) -> u64 {
        // getrandom(2) does not fail after boot, and a node without randomness must not continue.
        getrandom::u64().expect("getrandom should succeed")
    }
}
