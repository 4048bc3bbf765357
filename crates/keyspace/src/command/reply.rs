//! Where a command writes its answer.

mod neutral;

use std::cell::Cell;

use quorate_data::{error::CommandError, level::Behaviour};
use quorate_resp::{Protocol, Writer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::{
    Command,
    meter::{Meter, Metered, Place},
};

/// What the elements of a reply may have, in bytes. What comes beyond it takes neither memory nor time.
const BYTES_MAX: usize = 1 << 30;

/// What an element counts beside its bytes.
const ELEMENT_BYTES: usize = 4;

/// The reply of one command: bytes for the client that waits for it, and a hash for the running digest (R10).
///
/// A replica that is not the origin of a command discards the bytes and keeps the hash. The hash covers the elements
/// as the command meant them, so it is the same under RESP2 and RESP3, and whether the bytes are wanted or not.
/// Commands therefore must not look at the protocol.
pub struct Reply<'a> {
    out: Option<Out<'a>>,
    hash: Option<u64>,
    /// How much the elements may still have; `None`: as much as they like.
    room: Option<usize>,
    /// See [`Behaviour::hashes_kinds_of_errors`].
    hashes_kinds_of_errors: bool,
    meter: Option<&'a dyn Meter>,
    /// See [`Reply::refuse`].
    refused: Cell<bool>,
    /// See [`Reply::draft`].
    is_cut: bool,
    /// See [`Reply::neutral`].
    is_neutral: bool,
}

struct Out<'a> {
    buf: &'a mut Vec<u8>,
    protocol: Protocol,
    /// Nothing is written behind this length of `buf`.
    end: usize,
}

/// A place in a reply to which it can be rolled back.
#[derive(Clone, Copy, Debug)]
pub struct Mark {
    len: usize,
    hash: Option<u64>,
    room: Option<usize>,
}

/// Where the reply of a command begins that is noted.
#[derive(Clone, Copy, Debug, Default)]
pub struct Begun {
    at: u64,
    from: usize,
}

/// Where an aggregate begins whose number of elements is told later.
#[derive(Debug)]
#[must_use]
pub struct Open {
    at: usize,
}

/// What kind of element entered the hash, so that `:1` and `$1 1` differ.
#[derive(Clone, Copy)]
#[repr(u64)]
enum Element {
    Simple = 1,
    Error,
    Int,
    Bulk,
    Null,
    NullArray,
    Array,
    Map,
    Set,
    Push,
    Double,
    Boolean,
    Verbatim,
    BigNumber,
    Pairs,
    Pair,
    DoubleText,
    Closed,
    Named,
    Example,
    Written,
}

impl<'a> Reply<'a> {
    /// A reply appended to `buf`.
    #[must_use]
    pub fn new(buf: &'a mut Vec<u8>, protocol: Protocol) -> Self {
        Self { out: Some(Out { buf, protocol, end: usize::MAX }), ..Reply::discard() }
    }

    /// The same, where the commands that it replies to are noted.
    #[must_use]
    pub fn metered(self, meter: Option<&'a dyn Meter>) -> Self {
        Self { meter, ..self }
    }

    /// See [`Reply::metered`].
    #[must_use]
    pub fn meter(&self) -> Option<&'a dyn Meter> {
        self.meter
    }

    /// A reply that nobody waits for.
    #[must_use]
    pub fn discard() -> Reply<'static> {
        Reply {
            out: None,
            hash: None,
            room: Some(BYTES_MAX),
            hashes_kinds_of_errors: false,
            meter: None,
            refused: Cell::default(),
            is_cut: false,
            is_neutral: false,
        }
    }

    /// Bounded or not, as the level says.
    pub(crate) fn bounded(self, level: &Behaviour) -> Self {
        Self { room: self.room.filter(|_| level.bounds_replies), ..self }
    }

    /// Whether there was more than a reply may have: what is written is not whole.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.room == Some(0)
    }

    /// It stands for a reply that was written elsewhere, and [is over](Reply::is_over).
    pub fn set_over(&mut self) {
        self.room = Some(0);
    }

    /// Only the beginning is written, about as many bytes as told. So it is known how large a reply will be before there is room for it.
    pub fn draft(&mut self, bytes: usize) {
        if let Some(out) = &mut self.out {
            out.end = out.buf.len().saturating_add(bytes);
        }
    }

    /// Whether there was more than the draft has.
    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }

    /// About how many bytes the elements have that were not taken back.
    #[must_use]
    pub fn size(&self) -> usize {
        BYTES_MAX - self.room.unwrap_or(BYTES_MAX)
    }

    /// Whether anybody gets it.
    pub(crate) fn is_wanted(&self) -> bool {
        self.out.is_some()
    }

    /// Hashes what follows, beginning with `hash`.
    pub(crate) fn start_hash(&mut self, hash: u64, level: &Behaviour) {
        self.hashes_kinds_of_errors = level.hashes_kinds_of_errors;
        self.room = level.bounds_replies.then_some(BYTES_MAX);
        self.hash = Some(hash);
    }

    /// What follows is written in another version of the protocol: HELLO answers in the new one.
    pub fn set_protocol(&mut self, protocol: Protocol) {
        if let Some(out) = &mut self.out {
            out.protocol = protocol;
        }
    }

    /// An answer that is encoded already. It does not enter the hash: only for what the session answers itself.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.write(|w| w.raw(bytes));
    }

    /// The hash of the elements since [`Reply::start_hash`].
    pub(crate) fn hash(&self) -> u64 {
        self.hash.unwrap_or_default()
    }

    /// The present end of the reply.
    #[must_use]
    pub fn mark(&self) -> Mark {
        Mark { len: self.out.as_ref().map_or(0, |out| out.buf.len()), hash: self.hash, room: self.room }
    }

    /// Notes that a command begins, whose reply follows.
    #[must_use]
    pub fn begin(&self) -> Begun {
        let at = self.meter.map_or(0, Meter::begin);
        Begun { at, from: self.out.as_ref().map_or(0, |out| out.buf.len()) }
    }

    /// Notes that it has ended.
    pub fn end(&self, begun: Begun, command: &'static Command, args: &[&[u8]], place: Place, sleep_ms: u64) {
        let (Some(meter), Some(out)) = (self.meter, &self.out) else { return };
        if self.is_cut && !self.is_over() {
            // It will be carried out again.
            return;
        }
        let error = out.buf.get(begun.from..).and_then(|written| written.strip_prefix(b"-"));
        let error = error.map(|text| text.trim_ascii_end());
        if let (true, Some(error)) = (self.refused.take(), error) {
            return meter.rejected(Some(command), place, &String::from_utf8_lossy(error));
        }
        meter.end(&Metered { begun: begun.at, command, args, place, error, sleep_ms });
    }

    /// The error for a command that is refused before it is carried out. A script may call one that does not exist.
    pub(crate) fn reject(&mut self, command: Option<&'static Command>, place: Place, error: &CommandError) {
        self.error(error);
        if let Some(meter) = self.meter {
            meter.rejected(command, place, error.text());
        }
    }

    /// The error of a handler that finds out that its command is not to be carried out at all: as such it counts when it ends.
    pub(crate) fn refuse(&mut self, error: &CommandError) {
        self.error(error);
        self.refused.set(true);
    }

    /// Takes back everything written since `mark`.
    pub fn rollback(&mut self, mark: Mark) {
        if let Some(out) = &mut self.out {
            out.buf.truncate(mark.len);
        }
        self.hash = mark.hash;
        self.room = mark.room;
        self.is_cut = false;
    }

    /// A simple string: one line.
    pub fn simple(&mut self, line: &str) {
        self.take_in(Element::Simple, line.as_bytes());
        self.write(|w| w.simple(line));
    }

    /// `+OK`
    pub fn ok(&mut self) {
        self.simple("OK");
    }

    /// An error.
    pub fn error(&mut self, error: &CommandError) {
        let kind = error.text().split(' ').next().filter(|_| self.hashes_kinds_of_errors);
        self.take_in(Element::Error, kind.unwrap_or(error.text()).as_bytes());
        self.write(|w| w.error(error.text()));
    }

    /// An integer.
    pub fn int(&mut self, n: i64) {
        self.take_in_number(Element::Int, n as u64);
        self.write(|w| w.int(n));
    }

    /// A length or a count as an integer.
    pub fn count(&mut self, n: usize) {
        self.int(i64::try_from(n).unwrap_or(i64::MAX));
    }

    /// A bulk string.
    pub fn bulk(&mut self, bytes: &[u8]) {
        self.take_in(Element::Bulk, bytes);
        self.write(|w| w.bulk(bytes));
    }

    /// Null where a string was asked for (`$-1` in RESP2).
    pub fn null(&mut self) {
        self.take_in_number(Element::Null, 0);
        self.write(|w| w.null());
    }

    /// Null where an array was asked for (`*-1` in RESP2).
    pub fn null_array(&mut self) {
        self.take_in_number(Element::NullArray, 0);
        self.write_or(neutral::NULL_ARRAY, 0, |w| w.null_array());
    }

    /// The head of an array of `n` elements, which follow.
    pub fn array(&mut self, n: usize) {
        self.take_in_number(Element::Array, n as u64);
        self.expect(n);
        self.write(|w| w.array(n));
    }

    /// The head of a map of `n` pairs, which follow: 2`n` elements.
    pub fn map(&mut self, n: usize) {
        self.take_in_number(Element::Map, n as u64);
        self.expect(n);
        self.write(|w| w.map(n));
    }

    /// The head of a set of `n` elements, which follow.
    pub fn set(&mut self, n: usize) {
        self.take_in_number(Element::Set, n as u64);
        self.write(|w| w.set(n));
    }

    /// The head of `n` pairs, each of which begins with [`Reply::pair`]: in RESP3 an array of arrays, in RESP2 an array of
    /// 2`n` elements.
    pub fn pairs(&mut self, n: usize) {
        self.take_in_number(Element::Pairs, n as u64);
        self.expect(n);
        self.write_or(neutral::PAIRS, n, |w| {
            w.array(if w.protocol() == Protocol::Resp2 { 2 * n } else { n })
        });
    }

    /// The beginning of one of [`Reply::pairs`]; its two elements follow.
    pub fn pair(&mut self) {
        self.take_in_number(Element::Pair, 0);
        self.write_or(neutral::PAIR, 0, |w| {
            if w.protocol() == Protocol::Resp3 {
                w.array(2);
            }
        });
    }

    /// The beginning of an array, or of named things, whose number is told when all are there.
    pub fn open(&mut self) -> Open {
        Open { at: self.out.as_ref().map_or(0, |out| out.buf.len()) }
    }

    /// Makes an array of the `n` elements that were written since [`Reply::open`].
    pub fn close_array(&mut self, open: Open, n: usize) {
        self.take_in_number(Element::Closed, n as u64);
        self.insert_head(open, |w| w.array(n));
    }

    /// Makes a map of the `n` things that were written since [`Reply::open`], each behind a [`Reply::name`]; in RESP2 an
    /// array of arrays of two.
    pub fn close_named(&mut self, open: Open, n: usize) {
        self.take_in_number(Element::Closed, n as u64);
        let is_neutral = self.is_neutral;
        self.insert_head(open, |w| match w.protocol() {
            _ if is_neutral => neutral::put(w, neutral::NAMED, n),
            Protocol::Resp2 => w.array(n),
            Protocol::Resp3 => w.map(n),
        });
    }

    /// The name of a thing, which follows: see [`Reply::close_named`].
    pub fn name(&mut self, name: &[u8]) {
        self.take_in(Element::Named, name);
        self.begin_name();
        self.write(|w| w.bulk(name));
    }

    fn begin_name(&mut self) {
        self.write_or(neutral::NAME, 0, |w| {
            if w.protocol() == Protocol::Resp2 {
                w.array(2);
            }
        });
    }

    fn insert_head(&mut self, open: Open, write: impl FnOnce(&mut Writer<'_>)) {
        if let Some(out) = &mut self.out {
            let end = out.buf.len();
            write(&mut Writer::new(out.buf, out.protocol));
            let head_len = out.buf.len() - end;
            out.buf[open.at..].rotate_right(head_len);
        }
    }

    /// The head of an out-of-band message of `n` elements, which follow.
    pub fn push(&mut self, n: usize) {
        self.take_in_number(Element::Push, n as u64);
        self.write(|w| w.push(n));
    }

    /// What a script has written, as a hash: it belongs to the running digest, and nobody gets it.
    pub(crate) fn written(&mut self, hash: u64) {
        self.take_in_number(Element::Written, hash);
    }

    /// Some text behind an attribute, which RESP2 does not have.
    pub(crate) fn example_attribute(&mut self) {
        self.take_in(Element::Example, b"attribute");
        self.write_or(neutral::ATTRIBUTE, 0, |w| {
            if w.protocol() == Protocol::Resp3 {
                w.attribute(1);
                w.bulk(b"key-popularity");
                w.array(2);
                w.bulk(b"key:123");
                w.int(90);
            }
            w.bulk(b"Some real reply following the attribute");
        });
    }

    /// Some text behind an out-of-band message; an error in RESP2, which has none.
    pub(crate) fn example_push(&mut self) {
        self.take_in(Element::Example, b"push");
        self.write_or(neutral::PUSH, 0, |w| match w.protocol() {
            Protocol::Resp2 => w.error("ERR RESP2 is not supported by this command"),
            Protocol::Resp3 => {
                w.push(2);
                w.bulk(b"server-cpu-usage");
                w.int(42);
                w.bulk(b"Some real reply following the push reply");
            }
        });
    }

    /// A floating point number.
    pub fn double(&mut self, x: f64) {
        self.take_in_number(Element::Double, x.to_bits());
        self.write(|w| w.double(x));
    }

    /// A floating point number with a text of its own, where Redis writes more digits than are needed.
    pub fn double_text(&mut self, text: &str) {
        self.take_in(Element::DoubleText, text.as_bytes());
        self.write(|w| match w.protocol() {
            Protocol::Resp2 => w.bulk(text.as_bytes()),
            Protocol::Resp3 => w.raw(format!(",{text}\r\n").as_bytes()),
        });
    }

    /// True or false (`:1`, `:0` in RESP2).
    pub fn boolean(&mut self, yes: bool) {
        self.take_in_number(Element::Boolean, u64::from(yes));
        self.write(|w| w.boolean(yes));
    }

    /// An integer of any size, in decimal (a string in RESP2).
    pub fn big_number(&mut self, decimal: &str) {
        self.take_in(Element::BigNumber, decimal.as_bytes());
        self.write(|w| w.big_number(decimal));
    }

    /// Text with a format of three letters, such as `txt`.
    pub fn verbatim(&mut self, format: [u8; 3], text: &[u8]) {
        self.take_in(Element::Verbatim, text);
        self.write(|w| w.verbatim(format, text));
    }

    fn write(&mut self, write: impl FnOnce(&mut Writer<'_>)) {
        if !self.is_over()
            && let Some(out) = &mut self.out
        {
            if out.buf.len() > out.end {
                self.is_cut = true;
                return;
            }
            write(&mut Writer::new(out.buf, out.protocol));
        }
    }

    /// So many elements follow. If that is too much whatever they are, it is so from now on.
    fn expect(&mut self, n: usize) {
        self.room = self.room.map(|room| if n.saturating_mul(ELEMENT_BYTES) > room { 0 } else { room });
    }

    fn take_in(&mut self, element: Element, bytes: &[u8]) {
        if let Some(room) = &mut self.room {
            *room = room.saturating_sub(bytes.len() + ELEMENT_BYTES);
        }
        if !self.is_over()
            && let Some(hash) = &mut self.hash
        {
            *hash = xxh3_64_with_seed(bytes, hash.wrapping_add(element as u64));
        }
    }

    fn take_in_number(&mut self, element: Element, n: u64) {
        self.take_in(element, &n.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draft_tells_how_large_the_whole_is() {
        let mut out = b"before".to_vec();
        let mut reply = Reply::new(&mut out, Protocol::Resp3);
        let begin = reply.mark();
        reply.draft(100);
        reply.array(50);
        (0..50).for_each(|_| reply.bulk(&[b'x'; 60]));
        assert!(reply.is_cut() && !reply.is_over());
        assert!((3000..3500).contains(&reply.size()), "{}", reply.size());
        reply.rollback(begin);
        assert!(!reply.is_cut());
        assert_eq!(out, b"before");

        // What fits is there already.
        let mut reply = Reply::new(&mut out, Protocol::Resp3);
        reply.draft(100);
        reply.bulk(&[b'x'; 200]);
        assert!(!reply.is_cut());
        assert_eq!(out.len(), 6 + 200 + 8);
    }

    #[test]
    fn too_many_elements_are_too_much_before_the_first() {
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, Protocol::Resp2);
        reply.array(BYTES_MAX / ELEMENT_BYTES);
        assert!(reply.is_over());
    }

    #[test]
    fn texts_of_errors_may_be_bettered_from_level_6_on() {
        let hash = |level, text: &str| {
            let mut reply = Reply::discard();
            reply.start_hash(1, quorate_data::level::behaviour(level));
            reply.error(&CommandError::new(text.to_owned()));
            reply.hash()
        };
        assert_ne!(hash(5, "ERR no such key"), hash(5, "ERR there is no such key"));
        assert_eq!(hash(6, "ERR no such key"), hash(6, "ERR there is no such key"));
        assert_ne!(hash(6, "ERR no such key"), hash(6, "WRONGTYPE no such key"));
    }
}
