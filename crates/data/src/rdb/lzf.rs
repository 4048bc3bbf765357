//! LZF decompression. Redis compresses long strings into literal runs and back references.

/// Decompresses data that must expand to exactly `len` bytes. The length is verified before anything is
/// allocated.
pub(super) fn decompress(packed: &[u8], len: usize) -> Option<Vec<u8>> {
    if decompressed_len(packed)? != len {
        return None;
    }
    let mut out = Vec::with_capacity(len);
    let mut rest = packed;
    while let Some(control) = take_byte(&mut rest) {
        if control < 32 {
            let (literal, behind) = rest.split_at_checked(usize::from(control) + 1)?;
            out.extend_from_slice(literal);
            rest = behind;
        } else {
            let mut count = usize::from(control >> 5);
            if count == 7 {
                count += usize::from(take_byte(&mut rest)?);
            }
            let back = (usize::from(control & 0x1f) << 8 | usize::from(take_byte(&mut rest)?)) + 1;
            let begin = out.len().checked_sub(back)?;
            // The source range may overlap the bytes being written.
            for i in 0..count + 2 {
                out.push(out[begin + i]);
            }
        }
    }
    Some(out)
}

/// Computes the decompressed length.
pub(super) fn decompressed_len(packed: &[u8]) -> Option<usize> {
    let (mut len, mut rest) = (0_usize, packed);
    while let Some(control) = take_byte(&mut rest) {
        let count = if control < 32 {
            rest = rest.get(usize::from(control) + 1..)?;
            usize::from(control) + 1
        } else {
            let more = if control >> 5 == 7 { take_byte(&mut rest)? } else { 0 };
            take_byte(&mut rest)?;
            usize::from(control >> 5) + usize::from(more) + 2
        };
        len = len.checked_add(count)?;
    }
    Some(len)
}

fn take_byte(bytes: &mut &[u8]) -> Option<u8> {
    let (&byte, rest) = bytes.split_first()?;
    *bytes = rest;
    Some(byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_may_overlap_what_they_write() {
        assert_eq!(decompress(b"\x00a\xe0\x00\x00", 10), Some(b"aaaaaaaaaa".to_vec()));
        assert_eq!(decompress(b"\x02abc\x20\x02", 6), Some(b"abcabc".to_vec()));
        assert_eq!(decompress(b"", 0), Some(Vec::new()));
    }

    #[test]
    fn what_leads_outside_is_refused() {
        for (packed, len) in [
            (&b"\x00a\xe0\x00\x00"[..], 9),
            (b"\x00a\xe0\x00\x00", 11),
            (b"\x00a\xe0\x00\x01", 10),
            (b"\x05abc", 6),
            (b"\xe0", 9),
            (b"\x20", 3),
            (b"\x00a", usize::MAX),
        ] {
            assert_eq!(decompress(packed, len), None, "{}", packed.escape_ascii());
        }
    }
}
