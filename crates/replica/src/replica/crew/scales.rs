//! Which shards meet, and how long they wait for each other.
//!
//! Left to themselves two busy shards take turns: one applies while the entry of the other is at the disk. So the first one waits for the
//! second, for less than it can win, and ever more seldom if that is in vain.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_env::Instant;

/// An entry that takes so long is worth two wake-ups and the replay.
const HEAVY: Duration = Duration::from_micros(250);
/// A shard is heavy if so many of its last eight entries were. One or two may have waited for a processor.
const HEAVY_ENTRIES_MIN: u32 = 3;
/// The longest wait for another shard.
const PATIENCE_MAX: Duration = Duration::from_millis(10);
/// A heavy shard is expected for so long after its last entry, beside the time that entries take.
const EXPECTATION: Duration = Duration::from_millis(20);
/// After waits in vain, up to so many entries go without one.
const SKIPS_MAX: u32 = 64;
/// What every entry counts as in tests.
const PRETENDED: Duration = Duration::from_millis(2);

/// What is known of the entries of a shard.
struct Weight {
    /// A bit for each of the last ones: whether it was heavy.
    heavy: u8,
    /// What heavy ones have taken lately.
    time: Duration,
    last: Instant,
}

impl Weight {
    fn is_heavy(&self) -> bool {
        self.heavy.count_ones() >= HEAVY_ENTRIES_MIN
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct Scales {
    /// Every entry is heavy, and needs no company.
    pretends: bool,
    shards: BTreeMap<u32, Weight>,
    /// So many entries go without a wait from now on, and so many after the next wait in vain.
    skips: u32,
    next_skips: u32,
}

impl Scales {
    pub(super) fn new(pretends: bool) -> Self {
        Self { pretends, ..Self::default() }
    }

    /// False as long as only the first shard is known.
    pub(super) fn regards(&self, shard: u32) -> bool {
        shard > 0 || self.pretends || !self.shards.is_empty()
    }

    /// An entry of `shard` has taken so long.
    pub(super) fn weigh(&mut self, shard: u32, time: Duration) {
        let (time, last) = (if self.pretends { PRETENDED } else { time }, Instant::now());
        let weight = self.shards.entry(shard).or_insert(Weight { heavy: 0, time, last });
        if time >= HEAVY {
            weight.time = if weight.heavy == 0 { time } else { (weight.time * 3 + time) / 4 };
        }
        (weight.heavy, weight.last) = (weight.heavy << 1 | u8::from(time >= HEAVY), last);
    }

    /// How many shards `shard` should meet with, itself included, and how long it may wait for them, where there are so many other
    /// `cores`. `None`: it applies alone.
    pub(super) fn plan(&mut self, shard: u32, cores: usize) -> Option<(usize, Duration)> {
        if cores == 0 {
            return None;
        }
        let Some((others, gain)) = self.expected(shard) else {
            return self.pretends.then_some((1, Duration::ZERO));
        };
        let patience = if self.skips == 0 { PATIENCE_MAX.min(gain / 2) } else { Duration::ZERO };
        self.skips = self.skips.saturating_sub(1);
        Some((1 + others.min(cores), patience))
    }

    /// How many other heavy shards are at work, if there are any and this one is heavy, and the time that a meeting saves.
    fn expected(&self, shard: u32) -> Option<(usize, Duration)> {
        let own = self.shards.get(&shard).filter(|own| own.is_heavy())?;
        let now = Instant::now();
        let others = self.shards.iter().filter(|(number, other)| {
            **number != shard
                && other.is_heavy()
                && now - other.last < EXPECTATION + (own.time + other.time) * 2
        });
        let longest = others.clone().map(|(_, other)| other.time).max()?;
        Some((others.count(), longest.min(own.time)))
    }

    /// A wait is over.
    pub(super) fn waited(&mut self, has_company: bool) {
        (self.skips, self.next_skips) =
            if has_company { (0, 0) } else { (self.next_skips, SKIPS_MAX.min(self.next_skips * 2 + 1)) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// So long that a shard stays expected however slow the test is.
    const LONG: Duration = Duration::from_secs(3600);

    fn weigh(scales: &mut Scales, shard: u32, time: Duration, entries: u32) {
        (0..entries).for_each(|_| scales.weigh(shard, time));
    }

    #[test]
    fn only_heavy_shards_meet_and_only_with_cores_for_it() {
        let mut scales = Scales::new(false);
        assert!(!scales.regards(0));
        weigh(&mut scales, 1, LONG, 8);
        weigh(&mut scales, 0, LONG, HEAVY_ENTRIES_MIN - 1);
        assert_eq!([scales.plan(0, 1), scales.plan(1, 1)], [None, None]);
        weigh(&mut scales, 0, LONG, 1);
        assert_eq!([scales.plan(0, 7), scales.plan(0, 0)], [Some((2, PATIENCE_MAX)), None]);
        weigh(&mut scales, 1, HEAVY / 2, 6);
        assert_eq!([scales.plan(0, 1), scales.plan(1, 1)], [None, None]);
    }

    #[test]
    fn waits_in_vain_become_rare_until_somebody_comes() {
        let mut scales = Scales::new(false);
        (0..2).for_each(|shard| weigh(&mut scales, shard, LONG, 8));
        let mut waits = |has_company| {
            let one = |_: &u32| {
                let waits = scales.plan(0, 1) == Some((2, PATIENCE_MAX));
                waits.then(|| scales.waited(has_company)).is_some()
            };
            (0..1000).filter(one).count()
        };
        assert!(waits(false) < 25);
        assert!(waits(true) > 900);
    }
}
