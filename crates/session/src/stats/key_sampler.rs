//! Hot-key sampling: picks about 100 commands per second at random, and records one key of each.

use std::cell::Cell;

use quorate_keyspace::keys_of;
use quorate_replica::{Args, HotKeySample};

use crate::node::Node;

/// The target number of samples per second. If traffic rises within a second, the gap doubles after each this
/// many samples.
const PER_SECOND: u32 = 100;
const GAP_MAX: u32 = 1 << 20;

/// Decides which commands are sampled.
#[derive(Default)]
pub(crate) struct Sampler {
    /// The average number of commands skipped between two samples.
    gap: Cell<u32>,
    /// The number of commands to skip before the next sample.
    left: Cell<u32>,
    picked: Cell<u32>,
}

impl Node {
    /// Called for every command that is executed or queued.
    #[inline]
    pub(crate) fn sample(&self, args: &[&[u8]]) {
        match self.sampler.left.get() {
            0 => self.pick(args),
            left => self.sampler.left.set(left - 1),
        }
    }

    /// Like [`Self::sample`] for each of `count` commands. It takes from `commands` only up to the last
    /// sample.
    pub(crate) fn sample_among<'a>(&self, mut count: usize, mut commands: impl Iterator<Item = Args<'a>>) {
        let left = &self.sampler.left;
        while count > left.get() as usize {
            count -= left.get() as usize + 1;
            let Some(args) = commands.nth(left.get() as usize) else { return };
            self.pick(&args);
        }
        left.set(left.get() - count as u32);
    }

    #[cold]
    fn pick(&self, args: &[&[u8]]) {
        let (Sampler { gap, left, picked }, random) = (&self.sampler, self.random());
        let keys = Args::from_iter(keys_of(args));
        if let Some(key) = keys.get((random >> 32) as usize % keys.len().max(1)) {
            self.cluster.record_key_sample(HotKeySample::new(key, gap.get() + 1));
        }
        picked.set((picked.get() + 1) % PER_SECOND);
        if picked.get() == 0 {
            gap.set(GAP_MAX.min(gap.get() * 2 + 1));
        }
        left.set(random as u32 % (gap.get() * 2 + 1));
    }
}

impl Sampler {
    /// Adapts the gap to the number of commands in the last second.
    pub(crate) fn adapt(&self, commands: u64) {
        let gap = (commands / u64::from(PER_SECOND)).min(GAP_MAX.into()) as u32;
        self.gap.set(gap);
        self.left.set(self.left.get().min(gap * 2));
        self.picked.set(0);
    }
}
