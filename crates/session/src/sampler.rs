//! Picks about a hundred commands a second at random, whose keys stand for those of all others.

use std::cell::Cell;

use quorate_keyspace::keys_of;
use quorate_replica::Sample;

use crate::node::Node;

/// So many are picked in a second. When more come than in the last one, gaps double after so many.
const PER_SECOND: u32 = 100;
const GAP_MAX: u32 = 1 << 20;

/// See the module.
#[derive(Default)]
pub(crate) struct Sampler {
    /// So many commands are passed over between two, on average,
    gap: Cell<u32>,
    /// and before the next one.
    left: Cell<u32>,
    picked: Cell<u32>,
}

impl Node {
    /// A command is carried out, or queued.
    #[inline]
    pub(crate) fn sample(&self, args: &[&[u8]]) {
        match self.sampler.left.get() {
            0 => self.pick(args),
            left => self.sampler.left.set(left - 1),
        }
    }

    #[cold]
    fn pick(&self, args: &[&[u8]]) {
        let (Sampler { gap, left, picked }, random) = (&self.sampler, self.random());
        if let Some(key) = keys_of(args).nth((random >> 32) as usize % keys_of(args).count().max(1)) {
            self.cluster.note_heat(Sample::new(key, gap.get() + 1));
        }
        picked.set((picked.get() + 1) % PER_SECOND);
        if picked.get() == 0 {
            gap.set(GAP_MAX.min(gap.get() * 2 + 1));
        }
        left.set(random as u32 % (gap.get() * 2 + 1));
    }
}

impl Sampler {
    /// A second is over, with so many commands.
    pub(crate) fn follow(&self, commands: u64) {
        let gap = (commands / u64::from(PER_SECOND)).min(GAP_MAX.into()) as u32;
        self.gap.set(gap);
        self.left.set(self.left.get().min(gap * 2));
        self.picked.set(0);
    }
}
