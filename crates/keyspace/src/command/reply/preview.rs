//! Previews: replies for the console, in which long strings are truncated before they are copied.
//!
//! In either protocol, a truncated string follows the attribute `length`, which has its full length.

use super::{Element, Reply};

impl Reply<'_> {
    /// The bytes that a preview has of each string.
    pub const PREVIEW_BYTES: usize = 16 << 10;

    /// Sets whether the reply is a preview.
    #[must_use]
    pub fn preview(self, is_preview: bool) -> Self {
        Self { is_preview, ..self }
    }

    /// Writes the start of a string that is longer than [`Self::PREVIEW_BYTES`].
    #[cold]
    pub(super) fn truncated_bulk(&mut self, bytes: &[u8]) {
        let start = &bytes[..Self::PREVIEW_BYTES];
        // The other replicas hash the whole string (R10).
        self.account(Element::Bulk, if self.hash.is_some() { bytes } else { start });
        self.write(|w| {
            w.raw(b"|1\r\n+length\r\n");
            w.int(bytes.len() as i64);
            w.bulk(start);
        });
    }
}

#[cfg(test)]
mod tests {
    use quorate_resp::Protocol;

    use super::*;

    #[test]
    fn a_preview_is_short_and_has_the_hash_of_the_whole_reply() {
        let [whole, preview] = [false, true].map(|is_preview| {
            let mut out = Vec::new();
            let mut reply = Reply::new(&mut out, Protocol::Resp2).preview(is_preview);
            reply.start_hash(1, quorate_data::level::behaviour(7));
            reply.bulk(&vec![b'x'; 100_000]);
            (reply.hash(), out)
        });
        assert_eq!(whole.0, preview.0);
        assert!(
            preview.1.starts_with(b"|1\r\n+length\r\n:100000\r\n$16384\r\nx") && preview.1.len() < 17_000
        );
    }
}
