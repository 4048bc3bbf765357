//! Hash slots, as in Redis Cluster.

/// The number of hash slots.
pub const SLOTS: u16 = 16_384;

/// The slot of a key: CRC16/XMODEM of its hash tag. That is the text between the first `{` and the next `}`
/// if it is not empty, or else the whole key.
#[must_use]
pub fn slot(key: &[u8]) -> u16 {
    crc16(hash_tag(key)) % SLOTS
}

/// The shard of a key if the slots are [split evenly](crate::SlotMap::even) among `shards`.
#[must_use]
pub fn shard(key: &[u8], shards: usize) -> usize {
    usize::from(slot(key)) * shards / usize::from(SLOTS)
}

/// The part of a key that determines its slot.
pub(crate) fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|&b| b == b'{') else { return key };
    let rest = &key[open + 1..];
    match rest.iter().position(|&b| b == b'}') {
        None | Some(0) => key,
        Some(close) => &rest[..close],
    }
}

fn crc16(bytes: &[u8]) -> u16 {
    static XMODEM: crc::Crc<u16> = crc::Crc::<u16>::new(&crc::CRC_16_XMODEM);
    XMODEM.checksum(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_crc16_xmodem() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
    }

    #[test]
    fn a_hash_tag_decides_alone() {
        assert_eq!(slot(b"foo"), 12_182);
        assert_eq!(slot(b"{user1000}.following"), slot(b"{user1000}.followers"));
        assert_eq!(slot(b"foo{bar}{zap}"), slot(b"bar"));
        assert_eq!(slot(b"foo{{bar}}zap"), slot(b"{bar"));
        assert_ne!(slot(b"foo{}{bar}"), slot(b"bar"), "an empty hash tag is ignored");
        assert_eq!(slot(b""), 0);
    }
}
