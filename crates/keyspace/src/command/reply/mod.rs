//! [`Reply`]: the writer to which a command sends its reply.

mod limits;
mod neutral;
mod preview;
pub(crate) mod recorded_reply;
mod work;

use std::cell::Cell;

use quorate_data::{error::CommandError, level::Behaviour};
use quorate_resp::{Protocol, Writer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::Command;
use crate::command::invoke::meter::{CallContext, FinishedCommand, Meter};

pub use limits::{
    NO_MEMORY_FOR_REPLY, REFUSABLE_BYTES, REPLY_TOO_LARGE, ReplyKind, ReplyMemory, Reservation,
};

/// The maximum size of a reply's elements, in bytes. Anything beyond it is dropped, and costs neither memory
/// nor time.
const BYTES_MAX: usize = 1 << 30;

/// The overhead counted for each element.
const ELEMENT_BYTES: usize = 4;

/// The reply of one command: bytes for the waiting client, and a hash for the running digest (R10).
///
/// Replicas other than the gateway node discard the bytes and keep the hash. The hash covers the logical
/// elements, so it is the same under RESP2 and RESP3, and whether or not the bytes are kept. Commands
/// therefore must not depend on the protocol.
pub struct Reply<'a> {
    out: Option<Out<'a>>,
    hash: Option<u64>,
    /// The remaining size limit in bytes; `None` if unlimited.
    bytes_left: Option<usize>,
    /// See [`Behaviour::hashes_error_codes`].
    hashes_error_codes: bool,
    meter: Option<&'a dyn Meter>,
    /// See [`Reply::refuse`].
    refused: Cell<bool>,
    /// The encoded size of the elements that were measured and not written.
    omitted: usize,
    /// An element was dropped because the reply is too large.
    is_cut: bool,
    /// See [`Reply::draft`].
    is_draft: bool,
    /// See [`Reply::unhashed`].
    is_unhashed: bool,
    /// See [`Reply::require`].
    is_required: bool,
    /// See [`Reply::unmeasured`].
    is_unmeasured: bool,
    /// See [`Reply::neutral`].
    is_neutral: bool,
    /// See [`Reply::preview`].
    is_preview: bool,
    /// See [`Reply::set_work`].
    work: u32,
    /// See [`Reply::begin_work`].
    argument_steps: u64,
    /// See [`Reply::set_scanned`].
    scanned: u64,
}

struct Out<'a> {
    buf: &'a mut Vec<u8>,
    protocol: Protocol,
    /// Writing stops once `buf` is longer than this, unless `memory` grants more.
    end: usize,
    memory: Option<&'a dyn ReplyMemory>,
}

/// A position in a reply to which it can be rolled back.
#[derive(Clone, Copy, Debug)]
pub struct Mark {
    len: usize,
    hash: Option<u64>,
    bytes_left: Option<usize>,
    omitted: usize,
    is_cut: bool,
}

/// The start of a metered command: the meter's value, and the offset of the reply.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommandStart {
    at: u64,
    from: usize,
}

/// The start of an aggregate whose length is written later.
#[derive(Debug)]
#[must_use]
pub struct DeferredLength {
    at: usize,
}

/// The element type that is mixed into the hash, so that `:1` and `$1 1` differ.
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
    Conditional,
}

impl<'a> Reply<'a> {
    /// A reply appended to `buf`. For a client, use [`Reply::produce`].
    #[must_use]
    pub fn new(buf: &'a mut Vec<u8>, protocol: Protocol) -> Self {
        Self { out: Some(Out { buf, protocol, end: usize::MAX, memory: None }), ..Reply::discard() }
    }

    /// Attaches a meter that observes the commands which write to this reply.
    #[must_use]
    pub fn metered(self, meter: Option<&'a dyn Meter>) -> Self {
        Self { meter, ..self }
    }

    /// The meter that [`Reply::metered`] attached.
    #[must_use]
    pub fn meter(&self) -> Option<&'a dyn Meter> {
        self.meter
    }

    /// A reply whose bytes are discarded.
    #[must_use]
    pub fn discard() -> Reply<'static> {
        Reply {
            out: None,
            hash: None,
            bytes_left: Some(BYTES_MAX),
            hashes_error_codes: false,
            meter: None,
            refused: Cell::default(),
            omitted: 0,
            is_cut: false,
            is_draft: false,
            is_unhashed: false,
            is_required: false,
            is_unmeasured: false,
            is_neutral: false,
            is_preview: false,
            work: 0,
            argument_steps: 0,
            scanned: 0,
        }
    }

    /// Removes the size limit at cluster versions that have none.
    #[inline]
    pub(crate) fn bounded(self, level: &Behaviour) -> Self {
        Self { bytes_left: self.bytes_left.filter(|_| level.bounds_replies), ..self }
    }

    /// Whether the reply exceeded the size limit. The written bytes are then incomplete.
    #[must_use]
    pub fn is_too_large(&self) -> bool {
        self.bytes_left == Some(0)
    }

    /// Marks the reply as [too large](Reply::is_too_large), on behalf of one that was written elsewhere.
    pub fn set_too_large(&mut self) {
        self.bytes_left = Some(0);
        self.is_cut = true;
    }

    /// Writes an error in place of a reply that was too large and has been rolled back.
    pub(crate) fn replace_too_large(&mut self, error: &CommandError) {
        self.bytes_left = Some(BYTES_MAX);
        self.error(error);
    }

    /// The approximate size of the elements in bytes, excluding those that were rolled back.
    #[must_use]
    pub fn size(&self) -> usize {
        BYTES_MAX - self.bytes_left.unwrap_or(BYTES_MAX)
    }

    /// Whether the bytes are kept for a client.
    pub(crate) fn has_client(&self) -> bool {
        self.out.is_some()
    }

    /// Starts hashing the following elements, with `hash` as the seed.
    #[inline]
    pub(crate) fn start_hash(&mut self, hash: u64, level: &Behaviour) {
        self.hashes_error_codes = level.hashes_error_codes;
        self.bytes_left = level.bounds_replies.then_some(BYTES_MAX);
        self.hash = (!self.is_unhashed).then_some(hash);
    }

    /// Saves the time of hashing a reply that is part of no digest, such as one in a read view.
    pub fn unhashed(&mut self) -> &mut Self {
        self.is_unhashed = true;
        self
    }

    /// The protocol in which [raw](Self::raw) bytes must be encoded.
    pub(crate) fn raw_protocol(&self) -> Protocol {
        self.out.as_ref().map_or(Protocol::Resp2, |out| out.protocol)
    }

    /// Switches the protocol for the following elements. HELLO replies in the new protocol.
    pub fn set_protocol(&mut self, protocol: Protocol) {
        if let Some(out) = &mut self.out {
            out.protocol = protocol;
        }
    }

    /// Writes encoded bytes. They are not hashed, so use this only for replies that the session generates
    /// itself.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.write_sized(bytes.len(), || 0, |w| w.raw(bytes));
    }

    /// The hash of the elements since [`Reply::start_hash`].
    pub(crate) fn hash(&self) -> u64 {
        self.hash.unwrap_or_default()
    }

    /// The current end of the reply.
    #[inline]
    #[must_use]
    pub fn mark(&self) -> Mark {
        Mark {
            len: self.out.as_ref().map_or(0, |out| out.buf.len()),
            hash: self.hash,
            bytes_left: self.bytes_left,
            omitted: self.omitted,
            is_cut: self.is_cut,
        }
    }

    /// Tells the meter that a command starts, whose reply follows.
    #[must_use]
    pub fn begin(&self) -> CommandStart {
        let at = self.meter.map_or(0, Meter::begin);
        CommandStart { at, from: self.out.as_ref().map_or(0, |out| out.buf.len()) }
    }

    /// Tells the meter that the command has finished.
    pub fn end(
        &self,
        begun: CommandStart,
        command: &'static Command,
        args: &[&[u8]],
        context: CallContext,
        sleep_ms: u64,
    ) {
        let (Some(meter), Some(out)) = (self.meter, &self.out) else { return };
        if self.must_repeat() {
            return;
        }
        let error = out.buf.get(begun.from..).and_then(|written| written.strip_prefix(b"-"));
        let error = error.map(|text| text.trim_ascii_end());
        if let (true, Some(error)) = (self.refused.take(), error) {
            return meter.rejected(Some(command), context, &String::from_utf8_lossy(error));
        }
        let reply_bytes = out.buf.len().saturating_sub(begun.from);
        meter.end(&FinishedCommand { begun: begun.at, command, args, context, error, reply_bytes, sleep_ms });
    }

    /// Writes the error of a command that is rejected before it runs. `command` is `None` if a script called
    /// an unknown one.
    pub(crate) fn reject(
        &mut self,
        command: Option<&'static Command>,
        context: CallContext,
        error: &CommandError,
    ) {
        self.error(error);
        if let Some(meter) = self.meter {
            meter.rejected(command, context, error.text());
        }
    }

    /// Writes the error of a handler that finds that its command must not run at all. The meter counts it as
    /// rejected, not failed.
    pub(crate) fn refuse(&mut self, error: &CommandError) {
        self.error(error);
        self.refused.set(true);
    }

    /// Discards everything written since `mark`.
    pub fn rollback(&mut self, mark: Mark) {
        if let Some(out) = &mut self.out {
            out.buf.truncate(mark.len);
        }
        self.hash = mark.hash;
        self.bytes_left = mark.bytes_left;
        (self.omitted, self.is_cut) = (mark.omitted, mark.is_cut);
    }

    /// A simple string: one line.
    pub fn simple(&mut self, line: &str) {
        self.account(Element::Simple, line.as_bytes());
        self.write(|w| w.simple(line));
    }

    /// `+OK`
    pub fn ok(&mut self) {
        self.account(Element::Simple, b"OK");
        self.write(|w| w.ok());
    }

    /// An error.
    pub fn error(&mut self, error: &CommandError) {
        let kind = error.text().split(' ').next().filter(|_| self.hashes_error_codes);
        self.account(Element::Error, kind.unwrap_or(error.text()).as_bytes());
        self.write(|w| w.error(error.text()));
    }

    /// An integer.
    pub fn int(&mut self, n: i64) {
        self.account_number(Element::Int, n as u64);
        self.write(|w| w.int(n));
    }

    /// A length or a count as an integer.
    pub fn count(&mut self, n: usize) {
        self.int(i64::try_from(n).unwrap_or(i64::MAX));
    }

    /// A bulk string.
    pub fn bulk(&mut self, bytes: &[u8]) {
        if self.is_preview && bytes.len() > Self::PREVIEW_BYTES {
            return self.truncated_bulk(bytes);
        }
        self.account(Element::Bulk, bytes);
        let framing = || "$\r\n\r\n".len() + itoa::Buffer::new().format(bytes.len()).len();
        self.write_sized(bytes.len(), framing, |w| w.bulk(bytes));
    }

    /// A null in place of a string (`$-1` in RESP2).
    pub fn null(&mut self) {
        self.account_number(Element::Null, 0);
        self.write(|w| w.null());
    }

    /// A null in place of an array (`*-1` in RESP2).
    pub fn null_array(&mut self) {
        self.account_number(Element::NullArray, 0);
        self.write_or(neutral::NULL_ARRAY, 0, |w| w.null_array());
    }

    /// The header of an array of `n` elements, which follow.
    pub fn array(&mut self, n: usize) {
        self.account_number(Element::Array, n as u64);
        self.expect_elements(n);
        self.write(|w| w.array(n));
    }

    /// The header of a map of `n` pairs, which follow as 2`n` elements.
    pub fn map(&mut self, n: usize) {
        self.account_number(Element::Map, n as u64);
        self.expect_elements(n);
        self.write(|w| w.map(n));
    }

    /// The header of a set of `n` elements, which follow.
    pub fn set(&mut self, n: usize) {
        self.account_number(Element::Set, n as u64);
        self.write(|w| w.set(n));
    }

    /// The header of `n` pairs, each of which starts with [`Reply::pair`]: an array of arrays in RESP3, a
    /// flat array of 2`n` elements in RESP2.
    pub fn pairs(&mut self, n: usize) {
        self.account_number(Element::Pairs, n as u64);
        self.expect_elements(n);
        self.write_or(neutral::PAIRS, n, |w| {
            w.array(if w.protocol() == Protocol::Resp2 { 2 * n } else { n })
        });
    }

    /// Starts one of the [`Reply::pairs`]. Its two elements follow.
    pub fn pair(&mut self) {
        self.account_number(Element::Pair, 0);
        self.write_or(neutral::PAIR, 0, |w| {
            if w.protocol() == Protocol::Resp3 {
                w.array(2);
            }
        });
    }

    /// Starts an array or a map whose length is not known yet.
    pub fn open(&mut self) -> DeferredLength {
        DeferredLength { at: self.out.as_ref().map_or(0, |out| out.buf.len()) }
    }

    /// Makes an array of the `n` elements that were written since [`Reply::open`].
    pub fn close_array(&mut self, open: DeferredLength, n: usize) {
        self.account_number(Element::Closed, n as u64);
        self.insert_header(open, |w| w.array(n));
    }

    /// Makes a map of the `n` values that were written since [`Reply::open`], each after a [`Reply::name`].
    /// In RESP2 it is an array of two-element arrays.
    pub fn close_named(&mut self, open: DeferredLength, n: usize) {
        self.account_number(Element::Closed, n as u64);
        let is_neutral = self.is_neutral;
        self.insert_header(open, |w| match w.protocol() {
            _ if is_neutral => neutral::put(w, neutral::NAMED, n),
            Protocol::Resp2 => w.array(n),
            Protocol::Resp3 => w.map(n),
        });
    }

    /// The map key of the value that follows: see [`Reply::close_named`].
    pub fn name(&mut self, name: &[u8]) {
        self.account(Element::Named, name);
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

    fn insert_header(&mut self, open: DeferredLength, write: impl FnOnce(&mut Writer<'_>)) {
        if let Some(out) = &mut self.out {
            let end = out.buf.len();
            write(&mut Writer::new(out.buf, out.protocol));
            let head_len = out.buf.len() - end;
            out.buf[open.at..].rotate_right(head_len);
        }
    }

    /// The header of a push message of `n` elements, which follow.
    pub fn push(&mut self, n: usize) {
        self.account_number(Element::Push, n as u64);
        self.write(|w| w.push(n));
    }

    /// Mixes the hash of a script's writes into the running digest. The client does not see it.
    pub(crate) fn hash_writes(&mut self, hash: u64) {
        self.account_number(Element::Written, hash);
    }

    /// The reply of `DEBUG PROTOCOL attrib`: a string after an attribute, which RESP2 omits.
    pub(crate) fn example_attribute(&mut self) {
        self.account(Element::Example, b"attribute");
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

    /// The reply of `DEBUG PROTOCOL push`: a string after a push message, or an error in RESP2.
    pub(crate) fn example_push(&mut self) {
        self.account(Element::Example, b"push");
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
        self.account_number(Element::Double, x.to_bits());
        self.write(|w| w.double(x));
    }

    /// A preformatted floating point number, for replies in which Redis writes more digits than needed.
    pub fn double_text(&mut self, text: &str) {
        self.account(Element::DoubleText, text.as_bytes());
        self.write(|w| match w.protocol() {
            Protocol::Resp2 => w.bulk(text.as_bytes()),
            Protocol::Resp3 => w.raw(format!(",{text}\r\n").as_bytes()),
        });
    }

    /// True or false (`:1`, `:0` in RESP2).
    pub fn boolean(&mut self, yes: bool) {
        self.account_number(Element::Boolean, u64::from(yes));
        self.write(|w| w.boolean(yes));
    }

    /// An integer of any size, in decimal (a string in RESP2).
    pub fn big_number(&mut self, decimal: &str) {
        self.account(Element::BigNumber, decimal.as_bytes());
        self.write(|w| w.big_number(decimal));
    }

    /// Text with a format of three letters, such as `txt`.
    pub fn verbatim(&mut self, format: [u8; 3], text: &[u8]) {
        self.account(Element::Verbatim, text);
        self.write(|w| w.verbatim(format, text));
    }

    fn write(&mut self, write: impl FnOnce(&mut Writer<'_>)) {
        if self.is_too_large() {
            self.is_cut = true;
        } else if let Some(out) = &mut self.out {
            let at = out.buf.len();
            write(&mut Writer::new(out.buf, out.protocol));
            if at > out.end {
                self.grow_or_omit_from(at);
            }
        }
    }

    /// Like [`Self::write`], for an element of `bytes` plus `framing` bytes. It is not copied unless it fits.
    fn write_sized(
        &mut self,
        bytes: usize,
        framing: impl FnOnce() -> usize,
        write: impl FnOnce(&mut Writer<'_>),
    ) {
        if self.is_too_large() {
            self.is_cut = true;
        } else if let Some(out) = &mut self.out {
            if out.buf.len() + bytes <= out.end || self.omitted == 0 && out.grow(bytes) {
                write(&mut Writer::new(out.buf, out.protocol));
            } else {
                self.omitted += bytes + framing();
            }
        }
    }

    /// Announces `n` elements. If even empty ones would exceed the size limit, the reply is too large at
    /// once.
    fn expect_elements(&mut self, n: usize) {
        self.bytes_left = self
            .bytes_left
            .map(|bytes_left| if n.saturating_mul(ELEMENT_BYTES) > bytes_left { 0 } else { bytes_left });
    }

    fn account(&mut self, element: Element, bytes: &[u8]) {
        if let Some(bytes_left) = &mut self.bytes_left {
            *bytes_left = bytes_left.saturating_sub(bytes.len() + ELEMENT_BYTES);
        }
        if !self.is_too_large()
            && let Some(hash) = &mut self.hash
        {
            *hash = xxh3_64_with_seed(bytes, hash.wrapping_add(element as u64));
        }
    }

    fn account_number(&mut self, element: Element, n: u64) {
        self.account(element, &n.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draft_measures_the_whole_reply() {
        let mut out = b"before".to_vec();
        let mut reply = Reply::new(&mut out, Protocol::Resp3);
        let begin = reply.mark();
        reply.draft(100);
        reply.array(50);
        (0..50).for_each(|_| reply.bulk(&[b'x'; 60]));
        assert!(reply.is_truncated() && !reply.is_too_large());
        assert!((3000..3500).contains(&reply.size()), "{}", reply.size());
        reply.rollback(begin);
        assert!(!reply.is_truncated());
        assert_eq!(out, b"before");

        // A string that ends beyond the draft is not copied.
        let mut reply = Reply::new(&mut out, Protocol::Resp3);
        reply.draft(100);
        reply.bulk(&[b'x'; 200]);
        assert_eq!((reply.is_truncated(), reply.encoded_len()), (true, 6 + 200 + 8));
        assert_eq!(out.len(), 6);
    }

    #[test]
    fn an_oversized_array_is_rejected_at_its_header() {
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, Protocol::Resp2);
        reply.array(BYTES_MAX / ELEMENT_BYTES);
        assert!(reply.is_too_large());
    }

    #[test]
    fn only_the_error_code_is_hashed_from_level_6_on() {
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
