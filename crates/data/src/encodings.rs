//! The replicated settings that select the encoding of a value, such as `hash-max-listpack-entries`.

use siphasher::sip::SipHasher13;

use crate::number::parse_i64;
use crate::types::list::ListpackLimit;

/// The low bits of a hash, which are always zero. Hash tables store the position of a record in them.
pub const SLOT_MASK: u64 = 0xffff;

/// The encoding thresholds and the hash key. OBJECT ENCODING exposes their effect, so they change only
/// through the log (R12).
#[derive(Clone, Copy, Debug)]
pub struct EncodingRules {
    /// The cluster-wide secret key of [`Self::hash`].
    hash_key: [u8; 16],
    /// `hash-max-listpack-entries`: the maximum number of fields in a listpack hash.
    pub hash_entries_max: usize,
    /// `hash-max-listpack-value`: the maximum length of a field or value in a listpack hash, in bytes.
    pub hash_value_max: usize,
    /// `set-max-intset-entries`: the maximum number of members in an intset.
    pub set_ints_max: usize,
    /// `set-max-listpack-entries`: the maximum number of members in a listpack set.
    pub set_entries_max: usize,
    /// `set-max-listpack-value`: the maximum length of a member of a listpack set, in bytes.
    pub set_value_max: usize,
    /// `zset-max-listpack-entries`: the maximum number of members in a listpack sorted set.
    pub zset_entries_max: usize,
    /// `zset-max-listpack-value`: the maximum length of a member of a listpack sorted set, in bytes.
    pub zset_value_max: usize,
    /// `list-max-listpack-size`.
    pub list_limit: ListpackLimit,
    /// `stream-node-max-bytes`: the maximum size of a stream node. 0 means no limit.
    pub stream_node_bytes_max: usize,
    /// `stream-node-max-entries`: the maximum number of entries in a stream node. 0 means no limit.
    pub stream_node_entries_max: usize,
    /// `hll-sparse-max-bytes`: the maximum size of a sparse HyperLogLog, in bytes.
    pub hll_sparse_bytes_max: usize,
    /// RESTORE does not verify the checksum of a payload.
    pub skips_checksums: bool,
    /// The values to decode were encoded with another hash key, so their elements are in another order.
    pub rehashes: bool,
    /// The most bytes that RESTORE may unpack from a payload, in addition to its fixed limits.
    pub unpacked_bytes_max: usize,
}

impl EncodingRules {
    /// The settings with their default values, which are the documented defaults of Redis 7.2.
    pub const DEFAULTS: [(&'static str, i64); 11] = [
        ("hash-max-listpack-entries", 512),
        ("hash-max-listpack-value", 64),
        ("set-max-intset-entries", 512),
        ("set-max-listpack-entries", 128),
        ("set-max-listpack-value", 64),
        ("zset-max-listpack-entries", 128),
        ("zset-max-listpack-value", 64),
        ("list-max-listpack-size", -2),
        ("stream-node-max-bytes", 4096),
        ("stream-node-max-entries", 100),
        ("hll-sparse-max-bytes", 3000),
    ];

    /// Builds the rules of a cluster with the secret `hash_key`. `set` returns the value of a setting, if it
    /// has been set.
    #[must_use]
    pub fn new<'a>(hash_key: [u8; 16], set: impl Fn(&str) -> Option<&'a [u8]>) -> Self {
        let number = |name: &str| {
            let default = || Self::DEFAULTS.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
            set(name).and_then(parse_i64).or_else(default).expect("every setting has a default")
        };
        let size = |name: &str| usize::try_from(number(name)).unwrap_or(0);
        Self {
            hash_key,
            hash_entries_max: size("hash-max-listpack-entries"),
            hash_value_max: size("hash-max-listpack-value"),
            set_ints_max: size("set-max-intset-entries"),
            set_entries_max: size("set-max-listpack-entries"),
            set_value_max: size("set-max-listpack-value"),
            zset_entries_max: size("zset-max-listpack-entries"),
            zset_value_max: size("zset-max-listpack-value"),
            list_limit: ListpackLimit::new(number("list-max-listpack-size")),
            stream_node_bytes_max: size("stream-node-max-bytes"),
            stream_node_entries_max: size("stream-node-max-entries"),
            hll_sparse_bytes_max: size("hll-sparse-max-bytes"),
            rehashes: false,
            skips_checksums: false,
            unpacked_bytes_max: usize::MAX,
        }
    }

    /// Hashes a key or a member. The hash is keyed, so clients cannot craft collisions. Its low bits,
    /// [`SLOT_MASK`], are zero.
    #[inline]
    #[must_use]
    pub fn hash(&self, bytes: &[u8]) -> u64 {
        SipHasher13::new_with_key(&self.hash_key).hash(bytes) & !SLOT_MASK
    }
}

impl Default for EncodingRules {
    fn default() -> Self {
        Self::new([0; 16], |_| None)
    }
}
