//! Protocol-neutral replies, for a client of another node whose protocol is not known here. The encoding is RESP3, with a marker line
//! wherever RESP3 does not determine the RESP2 form.

use quorate_resp::{Protocol, Writer, parse_integer};

use super::Reply;

pub(super) const NULL_ARRAY: u8 = b'A';
pub(super) const PAIRS: u8 = b'P';
pub(super) const PAIR: u8 = b'p';
pub(super) const NAMED: u8 = b'N';
pub(super) const NAME: u8 = b'n';
pub(super) const ATTRIBUTE: u8 = b'a';
pub(super) const PUSH: u8 = b'u';

#[cold]
pub(super) fn put(writer: &mut Writer<'_>, kind: u8, n: usize) {
    for part in [&[kind], itoa::Buffer::new().format(n).as_bytes(), b"\r\n"] {
        writer.raw(part);
    }
}

impl<'a> Reply<'a> {
    /// A reply appended to `buf`, to be [replayed](Self::replay) in either protocol.
    #[must_use]
    pub fn neutral(buf: &'a mut Vec<u8>) -> Self {
        Self { is_neutral: true, ..Self::new(buf, Protocol::Resp3) }
    }

    /// Writes a marker line of this kind if the reply is neutral, and otherwise calls `write`.
    #[inline]
    pub(super) fn write_or(&mut self, kind: u8, n: usize, write: impl FnOnce(&mut Writer<'_>)) {
        if self.is_neutral { self.write(|w| put(w, kind, n)) } else { self.write(write) }
    }

    /// Replays the bytes of a [neutral](Self::neutral) reply in this reply's protocol.
    pub fn replay(&mut self, mut bytes: &[u8]) {
        while let Some(end) = memchr::memchr(b'\n', bytes).filter(|end| *end >= 2) {
            let (kind, text) = (bytes[0], &bytes[1..end - 1]);
            let n = parse_integer(text).unwrap_or(0).unsigned_abs() as usize;
            let length = end + 1 + if matches!(kind, b'$' | b'=') { n + 2 } else { 0 };
            let Some((element, rest)) = bytes.split_at_checked(length) else { return };
            match kind {
                b'_' => self.null(),
                b'%' => self.map(n),
                b'~' => self.set(n),
                b'>' => self.push(n),
                b',' => self.double_text(&String::from_utf8_lossy(text)),
                b'(' => self.big_number(&String::from_utf8_lossy(text)),
                b'#' => self.boolean(text == b"t"),
                b'=' => {
                    if let [a, b, c, _, text @ .., _, _] = &element[end + 1..] {
                        self.verbatim([*a, *b, *c], text);
                    }
                }
                b'$' if self.is_preview => self.bulk(&element[end + 1..length - 2]),
                NULL_ARRAY => self.null_array(),
                PAIRS => self.pairs(n),
                PAIR => self.pair(),
                NAMED => {
                    let open = self.open();
                    self.close_named(open, n);
                }
                NAME => self.begin_name(),
                ATTRIBUTE => self.example_attribute(),
                PUSH => self.example_push(),
                _ => self.raw(element),
            }
            bytes = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CommandError;

    fn everything(reply: &mut Reply<'_>) {
        let named = reply.open();
        reply.name(b"a\r\n_\r\n");
        reply.pairs(1);
        reply.pair();
        reply.null();
        reply.null_array();
        reply.close_named(named, 1);
        reply.map(2);
        reply.set(3);
        reply.push(4);
        reply.array(5);
        reply.int(i64::MIN);
        reply.bulk(b"");
        reply.simple("");
        reply.error(&CommandError::SYNTAX);
        reply.double(f64::NEG_INFINITY);
        reply.double_text("1.50");
        reply.boolean(true);
        reply.big_number("123");
        reply.verbatim(*b"txt", b"x\ny");
        reply.example_attribute();
        reply.example_push();
    }

    #[test]
    fn a_replayed_reply_equals_a_direct_one() {
        for protocol in [Protocol::Resp2, Protocol::Resp3] {
            let [mut neutral, mut played, mut written] = Default::default();
            everything(&mut Reply::neutral(&mut neutral));
            everything(&mut Reply::new(&mut written, protocol));
            Reply::new(&mut played, protocol).replay(&neutral);
            assert_eq!(played, written);
        }
    }
}
