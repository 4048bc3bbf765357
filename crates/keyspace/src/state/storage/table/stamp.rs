//! The version, the expiry time and the access bits of a record, packed into 16 bytes.
//!
//! The first two are replicated state. The access bits are local to a node (R12). Reads write them through a
//! shared reference, so the words are atomic. Concurrent reads store the same version and expiry time, so a
//! race can lose only access bits.
//!
//! ```text
//! version      56 bits | lower 8 access bits
//! expiry       0 | 47 bits, milliseconds | upper 16 access bits
//!              1 | 63 bits, milliseconds            from the year 6429 on: the upper access bits are lost
//! ```

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

/// The number of access bits; see [`crate::state::storage::access`].
pub(crate) const ACCESS_BITS: u32 = 24;

/// The highest version, enough for a million changes per second for 2,000 years.
pub(crate) const VERSION_MAX: u64 = u64::MAX >> LOW_BITS;

/// The access bits in the version word. `HIGH_BITS` more are in the expiry word.
const LOW_BITS: u32 = 8;
const HIGH_BITS: u32 = 16;
const LOW_MASK: u64 = (1 << LOW_BITS) - 1;
const HIGH_MASK: u64 = (1 << HIGH_BITS) - 1;
/// Flags an expiry time that leaves no room for access bits.
const FAR: u64 = 1 << 63;
/// The lowest such expiry time.
const FAR_MS: u64 = 1 << (63 - HIGH_BITS);

/// The packed version, expiry time and access bits of a record.
pub(crate) struct Stamp {
    version: AtomicU64,
    expiry: AtomicU64,
}

impl Stamp {
    /// A stamp without access bits. An expiry time of 0 means no TTL.
    pub(crate) fn new(version: u64, expire_at_ms: u64) -> Self {
        let stamp = Self { version: AtomicU64::new(0), expiry: AtomicU64::new(0) };
        stamp.put(version, expire_at_ms, 0);
        stamp
    }

    /// The keyspace version of the record's last change.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Relaxed) >> LOW_BITS
    }

    /// Replaces the version; returns the old one.
    #[inline]
    pub(crate) fn set_version(&mut self, version: u64) -> u64 {
        let old = self.version();
        self.put(version, self.expire_at_ms(), self.access_bits());
        old
    }

    /// The expiry time in milliseconds since 1970; 0 means no TTL.
    pub(crate) fn expire_at_ms(&self) -> u64 {
        let word = self.expiry.load(Relaxed);
        if word & FAR != 0 { word & !FAR } else { word >> HIGH_BITS }
    }

    /// Replaces the expiry time; returns the old one.
    #[inline]
    pub(crate) fn set_expire_at_ms(&mut self, expire_at_ms: u64) -> u64 {
        let old = self.expire_at_ms();
        self.put(self.version(), expire_at_ms, self.access_bits());
        old
    }

    /// The access bits. 0 if there was no access, or if they are not stored.
    #[inline]
    pub(crate) fn access_bits(&self) -> u32 {
        let word = self.expiry.load(Relaxed);
        if word & FAR != 0 {
            return 0;
        }
        let low = self.version.load(Relaxed) & LOW_MASK;
        ((word & HIGH_MASK) << LOW_BITS | low) as u32
    }

    /// Stores the access bits.
    pub(crate) fn set_access_bits(&self, access_bits: u32) {
        self.put(self.version(), self.expire_at_ms(), access_bits);
    }

    fn put(&self, version: u64, expire_at_ms: u64, access_bits: u32) {
        assert!(version <= VERSION_MAX, "version {version}");
        let access_bits = u64::from(access_bits) & ((1 << ACCESS_BITS) - 1);
        self.version.store(version << LOW_BITS | access_bits & LOW_MASK, Relaxed);
        let expiry = match expire_at_ms {
            // An expiry time always fits in an `i64`, so the top bit is free.
            far if far >= FAR_MS => far | FAR,
            near => near << HIGH_BITS | access_bits >> LOW_BITS,
        };
        self.expiry.store(expiry, Relaxed);
    }
}

impl Clone for Stamp {
    fn clone(&self) -> Self {
        Self {
            version: AtomicU64::new(self.version.load(Relaxed)),
            expiry: AtomicU64::new(self.expiry.load(Relaxed)),
        }
    }
}

impl fmt::Debug for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "version {}, until {}", self.version(), self.expire_at_ms())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn nothing_disturbs_the_rest(
            steps in proptest::collection::vec((0..3_u8, any::<u64>(), 0..64_u32), 1..40),
        ) {
            let mut stamp = Stamp::new(0, 0);
            let (mut version, mut expiry, mut access_bits) = (0, 0, 0);
            for (what, n, shift) in steps {
                let n = n >> shift;
                match what {
                    0 => {
                        let next = n & VERSION_MAX;
                        prop_assert_eq!(stamp.set_version(next), version);
                        version = next;
                    }
                    1 => {
                        let next = n & (u64::MAX >> 1);
                        prop_assert_eq!(stamp.set_expire_at_ms(next), expiry);
                        expiry = next;
                    }
                    _ => {
                        access_bits = n as u32 & 0xff_ffff;
                        stamp.set_access_bits(access_bits);
                    }
                }
                // An expiry time in the far future loses the access bits.
                if expiry >= FAR_MS {
                    access_bits = 0;
                }
                prop_assert_eq!((stamp.version(), stamp.expire_at_ms()), (version, expiry));
                if expiry < FAR_MS {
                    prop_assert_eq!(stamp.access_bits() >> LOW_BITS, access_bits >> LOW_BITS);
                }
                let copy = stamp.clone();
                prop_assert_eq!((copy.version(), copy.expire_at_ms()), (version, expiry));
                prop_assert_eq!(copy.access_bits(), stamp.access_bits());
            }
        }
    }

    #[test]
    fn access_bits_survive_any_realistic_expiry_time() {
        let mut stamp = Stamp::new(7, 4_102_444_800_000);
        stamp.set_access_bits(0xab_cdef);
        stamp.set_version(VERSION_MAX);
        stamp.set_expire_at_ms(FAR_MS - 1);
        assert_eq!(stamp.access_bits(), 0xab_cdef);
        stamp.set_expire_at_ms(FAR_MS);
        assert_eq!(stamp.access_bits(), 0);
        stamp.set_expire_at_ms(0);
        assert_eq!(stamp.version(), VERSION_MAX);
    }
}
