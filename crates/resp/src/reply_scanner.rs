//! Finds the ends of replies in a byte stream, for a relay that does not decode them.

use crate::ValueError;

/// An incremental scanner that buffers nothing. Attributes and pushes count as part of the reply that follows
/// them.
#[derive(Debug, Default)]
pub struct ReplyScanner {
    /// The elements of the current reply whose first line is not complete.
    missing: usize,
    /// The remaining bytes of the current string, with its line end.
    body: usize,
    /// The type of the current line.
    kind: Option<u8>,
    /// The length in that line so far. `None`: it is negative, as that of a null.
    length: Option<usize>,
}

impl ReplyScanner {
    /// Scans the next bytes of the stream. If a reply ends in them, returns how many belong to it. The rest
    /// must be passed again.
    ///
    /// # Errors
    /// If the stream is not RESP. The connection must be closed.
    pub fn scan(&mut self, bytes: &[u8]) -> Result<Option<usize>, ValueError> {
        let mut at = 0;
        while at < bytes.len() {
            if self.body > 0 {
                let taken = self.body.min(bytes.len() - at);
                (self.body, at) = (self.body - taken, at + taken);
            } else {
                at += self.scan_line(&bytes[at..])?;
            }
            if self.missing == 0 && self.body == 0 {
                return Ok(Some(at));
            }
        }
        Ok(None)
    }

    /// Scans up to the end of the current line, and returns the number of bytes used.
    fn scan_line(&mut self, bytes: &[u8]) -> Result<usize, ValueError> {
        let Some(kind) = self.kind else {
            (self.kind, self.length, self.missing) = (Some(bytes[0]), Some(0), self.missing.max(1));
            return Ok(1);
        };
        let end = memchr::memchr(b'\n', bytes);
        match kind {
            b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(' => {}
            b'$' | b'=' | b'!' | b'*' | b'~' | b'%' | b'|' | b'>' => {
                self.scan_length(&bytes[..end.unwrap_or(bytes.len())])?
            }
            _ => return Err(ValueError::UnknownType(kind)),
        }
        let Some(end) = end else { return Ok(bytes.len()) };
        let (body, elements) = match (kind, self.length) {
            (b'$' | b'=' | b'!', Some(n)) => (n + 2, 0),
            (b'*' | b'~', Some(n)) => (0, n),
            (b'%', Some(n)) => (0, 2 * n),
            (b'|', Some(n)) => (0, 2 * n + 1),
            (b'>', Some(n)) => (0, n + 1),
            _ => (0, 0),
        };
        (self.kind, self.body, self.missing) = (None, body, (self.missing - 1).saturating_add(elements));
        Ok(end + 1)
    }

    fn scan_length(&mut self, text: &[u8]) -> Result<(), ValueError> {
        for byte in text {
            match byte {
                b'0'..=b'9' if self.length < Some(u32::MAX as usize) => {
                    self.length = self.length.map(|n| 10 * n + usize::from(byte - b'0'));
                }
                b'-' => self.length = None,
                b'\r' => {}
                _ => return Err(ValueError::InvalidInteger),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_ends_with_its_last_byte_however_it_arrives() {
        let mut scanner = ReplyScanner::default();
        for reply in [
            "+OK\r\n",
            "$-1\r\n",
            "*-1\r\n",
            "*0\r\n",
            "$14\r\n\r\n+\n0123456789\r\n",
            "|1\r\n_\r\n_\r\n%1\r\n:1\r\n~1\r\n$0\r\n\r\n",
            ">1\r\n_\r\n#t\r\n",
        ] {
            for (first, rest) in (0..reply.len()).map(|at| reply.split_at(at)) {
                assert_eq!(scanner.scan(first.as_bytes()), Ok(None), "{first:?}");
                assert_eq!(scanner.scan(format!("{rest}+next\r\n").as_bytes()), Ok(Some(rest.len())));
            }
        }
    }

    #[test]
    fn other_protocols_and_absurd_lengths_are_refused() {
        for wrong in ["HTTP/1.1 400\r\n", "$x\r\n", "%99999999999999999999999\r\n"] {
            assert!(ReplyScanner::default().scan(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
