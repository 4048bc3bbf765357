//! The cardinality estimator.
//!
//! It uses only basic arithmetic and square roots, which round identically on every machine (R12), in the
//! same order as Redis.

use super::{REGISTERS, RUN_BITS};

/// The number of registers with each value.
pub(super) struct Histogram([u32; 64]);

impl Default for Histogram {
    fn default() -> Self {
        Self([0; 64])
    }
}

impl Histogram {
    /// Counts all registers. They have few different values, so one vectorized pass for each value is faster
    /// than one pass for all.
    #[inline(always)]
    pub(super) fn of(registers: &[u8; REGISTERS]) -> Self {
        const COLUMNS: usize = 128;
        const BLOCK: usize = 8 * COLUMNS;
        let mut histogram = Self::default();
        for block in registers.as_chunks::<BLOCK>().0 {
            let (mut least, mut most) = (u8::MAX, 0);
            for value in block {
                (least, most) = (least.min(*value), most.max(*value));
            }
            for value in least..=most {
                // Counting in bytes first keeps the vectors full.
                let mut by_column = [0_u8; COLUMNS];
                for (column, matches) in by_column.iter_mut().enumerate() {
                    for row in block.as_chunks::<COLUMNS>().0 {
                        *matches += u8::from(row[column] == value);
                    }
                }
                let mut count = 0;
                for matches in by_column {
                    count += u32::from(matches);
                }
                histogram.add(value, count as usize);
            }
        }
        histogram
    }

    /// Counts `len` registers with the same value.
    pub(super) fn add(&mut self, value: u8, len: usize) {
        self.0[usize::from(value % 64)] += len as u32;
    }

    /// Estimates the cardinality. See Ertl, "New cardinality estimation algorithms for HyperLogLog sketches",
    /// section 4.
    pub(super) fn estimate(&self) -> u64 {
        /// 1 / (2 ln 2).
        const ALPHA: f64 = 0.721_347_520_444_481_7;
        const M: f64 = REGISTERS as f64;
        let of = |value: u32| f64::from(self.0[value as usize]);
        let mut z = M * tau((M - of(RUN_BITS + 1)) / M);
        for value in (1..=RUN_BITS).rev() {
            z = (z + of(value)) * 0.5;
        }
        z += M * sigma(of(0) / M);
        round(ALPHA * M * M / z)
    }
}

/// Rounds to the nearest integer, with ties rounded up.
fn round(x: f64) -> u64 {
    let whole = x as u64;
    whole.saturating_add(u64::from(x - whole as f64 >= 0.5))
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut z) = (1.0, x);
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if z == before {
            return z;
        }
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut z) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x) * (1.0 - x) * y;
        if z == before {
            return z / 3.0;
        }
    }
}
