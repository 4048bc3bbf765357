//! Protocol-neutral replies, for a client of another node whose protocol is not known here. The encoding is
//! RESP3, with a marker line wherever RESP3 does not determine the RESP2 form.

use quorate_resp::{Protocol, Writer, parse_integer};

use super::{Element, Reply};

pub(super) const NULL_ARRAY: u8 = b'A';
pub(super) const PAIRS: u8 = b'P';
pub(super) const PAIR: u8 = b'p';
pub(super) const NAMED: u8 = b'N';
pub(super) const NAME: u8 = b'n';
pub(super) const ATTRIBUTE: u8 = b'a';
pub(super) const PUSH: u8 = b'u';
/// Each of these is followed by that many bytes of elements, which only one protocol has.
const IN_RESP2: u8 = b'2';
const IN_RESP3: u8 = b'3';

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

    /// Writes elements that differ between the protocols. Both functions run, because the hash covers both
    /// forms.
    pub(crate) fn by_protocol(
        &mut self,
        resp2: impl FnOnce(&mut Reply<'_>),
        resp3: impl FnOnce(&mut Reply<'_>),
    ) {
        let mut bytes = Vec::with_capacity(64);
        resp2(&mut Reply::neutral(&mut bytes));
        self.conditional(IN_RESP2, &bytes);
        bytes.clear();
        resp3(&mut Reply::neutral(&mut bytes));
        self.conditional(IN_RESP3, &bytes);
    }

    fn conditional(&mut self, kind: u8, elements: &[u8]) {
        self.account(Element::Conditional, elements);
        let protocol = if kind == IN_RESP2 { Protocol::Resp2 } else { Protocol::Resp3 };
        if self.is_neutral || self.is_too_large() {
            self.write(|w| {
                put(w, kind, elements.len());
                w.raw(elements);
            });
        } else if self.out.as_ref().is_some_and(|out| out.protocol == protocol) {
            let accounts = (self.hash.take(), self.bytes_left.take());
            self.replay(elements);
            (self.hash, self.bytes_left) = accounts;
        }
    }

    /// Replays the bytes of a [neutral](Self::neutral) reply in this reply's protocol.
    pub fn replay(&mut self, mut bytes: &[u8]) {
        while let Some(end) = memchr::memchr(b'\n', bytes).filter(|end| *end >= 2) {
            let (kind, text) = (bytes[0], &bytes[1..end - 1]);
            let n = parse_integer(text).unwrap_or(0).unsigned_abs() as usize;
            let length = match kind {
                b'$' | b'=' => end + n + 3,
                IN_RESP2 | IN_RESP3 => end + n + 1,
                _ => end + 1,
            };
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
                IN_RESP2 | IN_RESP3 => self.conditional(kind, &element[end + 1..]),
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
        reply.by_protocol(|resp2| resp2.null_array(), |resp3| resp3.double(0.5));
        reply.by_protocol(|_| {}, |resp3| resp3.array(1));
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
