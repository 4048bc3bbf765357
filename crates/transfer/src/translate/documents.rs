//! Replays the JSON writes of an AOF, and records each key whose write is not known to have had the same
//! result on the source.

use std::collections::BTreeSet;

use quorate_resp::{Value, parse_integer};

use super::modules::Writer;
use super::paths::CommonPath;
use super::{Destination, Translator};
use crate::losses::{Loss, may_be_rounded_twice, numbers};

/// Up to here, every integer is a double.
const EXACT_INTEGER_MAX: u64 = 1 << 53;

const OTHER_PATH: &str = "the AOF changes it by a path that servers evaluate differently";
const BEFORE_START: &str = "the AOF changes it at an index before the start of an array";
const SEVERAL_PATHS: &str =
    "a JSON.MSET names it twice, and RedisJSON resolves all paths before the first change";
const ROUNDED: &str = "the AOF writes a double whose last digit RedisJSON may have rounded differently";
const ARITHMETIC: &str = "the AOF computes a number that servers round or format differently";
const CLEARED_SCALAR: &str = "JSON.CLEAR matches a string or a boolean, which Valkey JSON clears";
const NEGATIVE_TRIM: &str =
    "JSON.ARRTRIM has a negative index, which Valkey JSON does not count from the end";
const NULL_PATCH: &str = "JSON.MERGE has the patch null, which may delete the value";
const REPLACED_WITH_TTL: &str = "the AOF replaces it while it has a TTL, which Valkey JSON may remove";
const EMPTIED: &str = "JSON.DEL removes its last member or element, and Redis 8 then deletes the key";

/// A reason why the result on the source may have been another one.
type Doubt = Option<&'static str>;

/// The JSON writes, grouped by their checks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JsonWrite {
    Set,
    SetMany,
    Merge,
    Delete,
    Clear,
    Trim,
    Arithmetic,
    AppendText,
    Other,
}

/// A write of one key.
struct Write<'a> {
    kind: JsonWrite,
    writer: Writer,
    key: &'a [u8],
    path: &'a [u8],
    /// The arguments after the path.
    operands: &'a [&'a [u8]],
}

impl Translator<'_> {
    /// Sends a JSON write. In an AOF, checks it too.
    pub(super) fn write_json(
        &self,
        kind: JsonWrite,
        args: &[&[u8]],
        to: &mut impl Destination,
    ) -> anyhow::Result<()> {
        let Some(writer) = to.uncertain().map(|keys| keys.writer) else { return self.send(args, to) };
        let width = if kind == JsonWrite::SetMany { 3 } else { args.len() };
        let writes = Vec::from_iter(args[1..].chunks(width).map(|part| Write::new(kind, writer, part)));

        let mut seen = BTreeSet::new();
        for write in &writes {
            let doubt = if seen.insert(write.key) { write.doubt_before(to)? } else { Some(SEVERAL_PATHS) };
            write.record(doubt, to);
        }

        if kind == JsonWrite::Merge && args.len() == 4 && writes[0].creates_object(to)? {
            // RedisJSON then keeps the null members of the patch.
            self.send(&[b"JSON.SET", args[1], args[2], args[3]], to)?;
        } else {
            self.send(args, to)?;
        }

        let doubt = writes[0].doubt_after(to)?;
        writes[0].record(doubt, to);
        Ok(())
    }
}

impl<'a> Write<'a> {
    /// `part` starts with the key.
    fn new(kind: JsonWrite, writer: Writer, part: &'a [&'a [u8]]) -> Self {
        let (path, operands): (&[u8], _) = match &part[1..] {
            suffix @ [_] if kind == JsonWrite::AppendText => (b".", suffix),
            [path, operands @ ..] => (path, operands),
            none => (b".", none),
        };
        Self { kind, writer, key: part[0], path, operands }
    }

    fn record(&self, doubt: Doubt, to: &mut impl Destination) {
        if let Some((reason, keys)) = doubt.zip(to.uncertain()) {
            keys.add(self.key, reason);
        }
    }

    fn may_be_of_valkey(&self) -> bool {
        self.writer != Writer::Redis
    }

    fn creates_object(&self, to: &mut impl Destination) -> anyhow::Result<bool> {
        if !self.operands[0].trim_ascii_start().starts_with(b"{") {
            return Ok(false);
        }
        let found = to.query(&[b"JSON.TYPE", self.key, self.path])?;
        Ok(found.is_null() || found.as_array().is_some_and(<[Value]>::is_empty))
    }

    /// Checks the path and the arguments against the old document.
    fn doubt_before(&self, to: &mut impl Destination) -> anyhow::Result<Doubt> {
        let Some(path) = CommonPath::parse(self.path) else { return Ok(Some(OTHER_PATH)) };
        for (arrays, needed) in &path.needed_lengths {
            let lengths = to.query(&[b"JSON.ARRLEN", self.key, arrays])?;
            if matches(&lengths).iter().filter_map(Value::as_int).any(|len| len.unsigned_abs() < *needed) {
                return Ok(Some(BEFORE_START));
            }
        }

        let doubt = match self.kind {
            _ if path.has_pointer_syntax && self.may_be_of_valkey() => Some(OTHER_PATH),
            // RedisJSON 2.8 leaves some of the matches.
            JsonWrite::Delete if path.has_wildcard => Some(OTHER_PATH),
            // Valkey JSON also adds the last name to each match of the wildcard that lacks it.
            JsonWrite::Set | JsonWrite::SetMany | JsonWrite::Merge
                if path.has_inner_wildcard && self.may_be_of_valkey() =>
            {
                Some(OTHER_PATH)
            }
            JsonWrite::Set | JsonWrite::SetMany if path.is_root() && self.may_be_of_valkey() => {
                let has_ttl = to.query(&[b"PTTL", self.key])?.as_int().is_some_and(|ms| ms >= 0);
                has_ttl.then_some(REPLACED_WITH_TTL)
            }
            JsonWrite::Merge => (self.operands[0].trim_ascii() == b"null").then_some(NULL_PATCH),
            JsonWrite::Clear if self.may_be_of_valkey() => {
                let types = to.query(&[b"JSON.TYPE", self.key, &path.text])?;
                let has_scalar =
                    matches(&types).iter().any(|name| matches!(name.as_str(), Some("string" | "boolean")));
                has_scalar.then_some(CLEARED_SCALAR)
            }
            JsonWrite::Trim if self.may_be_of_valkey() => {
                let is_negative = |index: &&[u8]| parse_integer(index).is_none_or(|index| index < 0);
                self.operands.iter().any(is_negative).then_some(NEGATIVE_TRIM)
            }
            JsonWrite::Arithmetic => self.doubt_of_numbers(to)?,
            _ => None,
        };
        Ok(doubt.or_else(|| self.operands.iter().find_map(|text| self.doubt_of_text(text))))
    }

    /// Checks a JSON text that is stored. Valkey JSON keeps it as it is, and RedisJSON parses it.
    fn doubt_of_text(&self, text: &[u8]) -> Doubt {
        let loss = self.may_be_of_valkey().then(|| Loss::in_text(text)).flatten();
        loss.map(Loss::describe).or_else(|| numbers(text).any(may_be_rounded_twice).then_some(ROUNDED))
    }

    /// Checks the new document.
    fn doubt_after(&self, to: &mut impl Destination) -> anyhow::Result<Doubt> {
        match self.kind {
            JsonWrite::Arithmetic => self.doubt_of_numbers(to),
            JsonWrite::Delete => {
                let members = to.query(&[b"JSON.OBJLEN", self.key])?.as_int();
                let elements = to.query(&[b"JSON.ARRLEN", self.key])?.as_int();
                Ok((members.or(elements) == Some(0)).then_some(EMPTIED))
            }
            _ => Ok(None),
        }
    }

    /// Checks the numbers at the path. RedisJSON computes with signed integers and doubles, and Valkey JSON
    /// may compute with doubles only.
    fn doubt_of_numbers(&self, to: &mut impl Destination) -> anyhow::Result<Doubt> {
        let Some(path) = CommonPath::parse(self.path) else { return Ok(None) };
        let found = to.query(&[b"JSON.GET", self.key, &path.text])?;
        let is_common = |number: &str| match number.parse::<i64>() {
            Ok(integer) => !self.may_be_of_valkey() || integer.unsigned_abs() <= EXACT_INTEGER_MAX,
            Err(_) => !self.may_be_of_valkey() && number.parse::<u64>().is_err(),
        };

        let texts = self.operands.iter().copied().chain(found.as_bytes());
        Ok((!texts.flat_map(numbers).all(is_common)).then_some(ARITHMETIC))
    }
}

/// The results in a reply for a path with `$`.
fn matches(reply: &Value) -> &[Value] {
    reply.as_array().unwrap_or_default()
}
