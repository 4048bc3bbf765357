//! Counts RESP2 replies without decoding them, so that the client takes little CPU time from the server.

/// The position in a stream of replies.
#[derive(Default)]
pub(crate) struct Replies {
    /// The start of a line whose end has not arrived.
    line: Vec<u8>,
    /// The remaining bytes of a bulk string.
    skip: usize,
    /// The remaining elements of the current reply.
    elements: usize,
}

impl Replies {
    /// Returns the number of replies that end in `bytes`. An error reply is an error.
    pub(crate) fn count(&mut self, mut bytes: &[u8]) -> Result<u64, String> {
        let mut ended = 0;
        while !bytes.is_empty() {
            if self.skip > 0 {
                let skipped = self.skip.min(bytes.len());
                (self.skip, bytes) = (self.skip - skipped, &bytes[skipped..]);
            } else {
                let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
                    self.line.extend_from_slice(bytes);
                    break;
                };
                let (line, rest) = bytes.split_at(end + 1);
                match self.line.is_empty() {
                    true => self.header(line)?,
                    false => {
                        let whole = [&std::mem::take(&mut self.line)[..], line].concat();
                        self.header(&whole)?;
                    }
                }
                bytes = rest;
            }
            ended += u64::from(self.skip == 0 && self.elements == 0);
        }
        Ok(ended)
    }

    fn header(&mut self, line: &[u8]) -> Result<(), String> {
        let length = || usize::try_from(quorate_resp::parse_integer(line[1..].trim_ascii_end())?).ok();
        self.elements = self.elements.saturating_sub(1);
        match line[0] {
            b'-' => return Err(String::from_utf8_lossy(line).into_owned()),
            b'$' => self.skip = length().map_or(0, |length| length + 2),
            b'*' => self.elements += length().unwrap_or(0),
            _ => {}
        }
        Ok(())
    }
}
