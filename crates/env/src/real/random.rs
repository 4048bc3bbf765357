//! The kernel's random numbers.

use std::cell::RefCell;

use crate::random::Random;

/// This many seeds share a system call.
const SEEDS_PER_CALL: usize = 32;

/// The kernel's CSPRNG, suitable for secrets. Each number costs a system call (about 1 µs), which is fine for
/// identities and jitter.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealRandom;

impl Random for RealRandom {
    fn next_u64(&self) -> u64 {
        // getrandom(2) does not fail after boot, and a node without randomness must not continue.
        getrandom::u64().expect("getrandom should succeed")
    }

    fn next_seed(&self) -> u64 {
        thread_local! {
            static SEEDS: RefCell<Vec<[u8; 8]>> = const { RefCell::new(Vec::new()) };
        }
        SEEDS.with_borrow_mut(|seeds| {
            if seeds.is_empty() {
                seeds.resize(SEEDS_PER_CALL, [0; 8]);
                getrandom::fill(seeds.as_flattened_mut()).expect("getrandom should succeed");
            }
            u64::from_ne_bytes(seeds.pop().expect("just filled"))
        })
    }
}
