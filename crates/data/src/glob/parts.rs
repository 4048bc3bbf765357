//! The non-backtracking matcher. It splits the pattern at each `*` and finds the leftmost match of each part
//! in turn.
//!
//! A literal part uses substring search. A part with `?` or classes uses the Shift-And algorithm, with one
//! state bit per byte of the part and 64 bits per step.

use memchr::memmem::Finder;

use super::{Item, TooComplex, for_each_class_item};

/// A pattern, split at each `*`.
pub(super) struct Parts {
    /// The required prefix.
    first: Vec<Unit>,
    /// The parts that must occur in this order.
    middle: Vec<Part>,
    /// The required suffix. `None` if the pattern has no `*`.
    last: Option<Vec<Unit>>,
}

/// The stretch of a pattern between two `*`.
struct Part {
    /// The number of leading and of trailing `?`.
    before: usize,
    after: usize,
    core: Core,
}

/// A part without its leading and trailing `?`.
enum Core {
    Nothing,
    Text(Finder<'static>),
    ShiftAnd(ShiftAnd),
}

/// A pattern element that matches one byte.
#[derive(Clone)]
enum Unit {
    Any,
    Byte(u8),
    /// A character class, as a bitmap of 256 bits.
    Set(Box<[u64; 4]>),
}

impl Unit {
    fn fits(&self, byte: u8) -> bool {
        match self {
            Self::Any => true,
            Self::Byte(literal) => *literal == byte,
            Self::Set(bits) => bits[usize::from(byte >> 6)] >> (byte & 63) & 1 == 1,
        }
    }
}

impl Parts {
    pub(super) fn new(pattern: &[u8], ignore_case: bool) -> Self {
        let mut parts = split(pattern, ignore_case).into_iter();
        let first = parts.next().unwrap_or_default();
        let last = parts.next_back();
        let middle = parts.filter(|part| !part.is_empty()).map(|part| Part::new(&part)).collect();
        Self { first, middle, last }
    }

    /// Whether the pattern matches a non-empty text. Subtracts the steps taken from `steps`.
    pub(super) fn matches(&self, text: &[u8], steps: &mut usize) -> Result<bool, TooComplex> {
        let Self { first, middle, last } = self;
        let Some(last) = last else { return Ok(matches_prefix(first, text) && first.len() == text.len()) };
        if first.len() + last.len() > text.len() || !matches_prefix(first, text) {
            return Ok(false);
        }
        let (mut rest, end) = text[first.len()..].split_at(text.len() - first.len() - last.len());
        if !matches_prefix(last, end) {
            return Ok(false);
        }
        for part in middle {
            match part.find_end(rest, steps)? {
                Some(end) => rest = &rest[end..],
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

/// The length of the longest part that needs Shift-And.
pub(super) fn longest_mixed(pattern: &[u8]) -> usize {
    let parts = split(pattern, false);
    // The first and the last part are anchored and need no search.
    let middle = parts.get(1..parts.len() - 1).unwrap_or_default();
    let len = |part: &Vec<Unit>| {
        let (core, _, _) = core_of(part);
        if core.iter().all(|unit| matches!(unit, Unit::Byte(_))) { 0 } else { core.len() }
    };
    middle.iter().map(len).max().unwrap_or(0)
}

/// Strips the leading and trailing `?` from a part. Returns the rest and the two counts.
fn core_of(units: &[Unit]) -> (&[Unit], usize, usize) {
    let is_any = |unit: &&Unit| matches!(unit, Unit::Any);
    let before = units.iter().take_while(is_any).count();
    let after = units[before..].iter().rev().take_while(is_any).count();
    (&units[before..units.len() - after], before, after)
}

impl Part {
    fn new(units: &[Unit]) -> Self {
        let (core, before, after) = core_of(units);
        let text = core.iter().map(|unit| if let Unit::Byte(byte) = unit { Some(*byte) } else { None });
        let core = match text.collect::<Option<Vec<u8>>>() {
            Some(text) if text.is_empty() => Core::Nothing,
            Some(text) => Core::Text(Finder::new(&text).into_owned()),
            None => Core::ShiftAnd(ShiftAnd::new(core)),
        };
        Self { before, after, core }
    }

    /// Returns the end of the leftmost match of this part.
    fn find_end(&self, text: &[u8], steps: &mut usize) -> Result<Option<usize>, TooComplex> {
        let Some(rest) = text.get(self.before..) else { return Ok(None) };
        let end = match &self.core {
            Core::Nothing => Some(0),
            Core::Text(finder) => finder.find(rest).map(|at| at + finder.needle().len()),
            Core::ShiftAnd(mixed) => mixed.find_end(rest, steps)?,
        };
        Ok(end.map(|end| self.before + end + self.after).filter(|end| *end <= text.len()))
    }
}

/// A Shift-And searcher for a part that contains `?` or classes.
struct ShiftAnd {
    len: usize,
    words: usize,
    /// For each byte value, a mask of the units that match it.
    fits: Vec<u64>,
}

impl ShiftAnd {
    fn new(units: &[Unit]) -> Self {
        let words = units.len().div_ceil(64);
        let mut fits = vec![0_u64; 256 * words];
        for (n, unit) in units.iter().enumerate() {
            let mut set = |byte: u8| fits[usize::from(byte) * words + n / 64] |= 1 << (n % 64);
            match unit {
                Unit::Byte(byte) => set(*byte),
                _ => (0..=u8::MAX).filter(|byte| unit.fits(*byte)).for_each(set),
            }
        }
        Self { len: units.len(), words, fits }
    }

    fn find_end(&self, text: &[u8], steps: &mut usize) -> Result<Option<usize>, TooComplex> {
        let words = self.words;
        if self.len > text.len() {
            return Ok(None);
        }
        let last = 1 << ((self.len - 1) % 64);
        // Bit i is set if units 0 to i match the text that ends here.
        let mut state = vec![0_u64; words];
        for (at, byte) in text.iter().enumerate() {
            *steps = steps.checked_sub(words).ok_or_else(|| {
                *steps = 0;
                TooComplex
            })?;
            let fits = &self.fits[usize::from(*byte) * words..][..words];
            let mut carry = 1;
            for (state, fits) in state.iter_mut().zip(fits) {
                let next = *state >> 63;
                *state = (*state << 1 | carry) & fits;
                carry = next;
            }
            if state[words - 1] & last != 0 {
                return Ok(Some(at + 1));
            }
        }
        Ok(None)
    }
}

/// Splits the pattern at each `*`.
fn split(pattern: &[u8], ignore_case: bool) -> Vec<Vec<Unit>> {
    let literal = |byte: u8| match ignore_case && byte.is_ascii_alphabetic() {
        true => set_of(|bits| {
            add(bits, byte.to_ascii_lowercase());
            add(bits, byte.to_ascii_uppercase());
        }),
        false => Unit::Byte(byte),
    };
    let (mut parts, mut part, mut rest) = (Vec::new(), Vec::new(), pattern);
    while let [byte, after @ ..] = rest {
        rest = after;
        match (byte, after) {
            (b'*', _) => parts.push(std::mem::take(&mut part)),
            (b'?', _) => part.push(Unit::Any),
            (b'[', _) => {
                let (set, width) = parse_set(after, ignore_case);
                part.push(set);
                rest = &after[width..];
            }
            (b'\\', [escaped, after @ ..]) => {
                part.push(literal(*escaped));
                rest = after;
            }
            _ => part.push(literal(*byte)),
        }
    }
    parts.push(part);
    parts
}

fn add(bits: &mut [u64; 4], byte: u8) {
    bits[usize::from(byte >> 6)] |= 1 << (byte & 63);
}

fn set_of(fill: impl FnOnce(&mut [u64; 4])) -> Unit {
    let mut bits = Box::new([0; 4]);
    fill(&mut bits);
    Unit::Set(bits)
}

/// Parses the class after a `[`. Also returns its length.
fn parse_set(set: &[u8], ignore_case: bool) -> (Unit, usize) {
    let fold = |byte: u8| if ignore_case { byte.to_ascii_lowercase() } else { byte };
    let (mut named, mut escaped) = ([0; 4], [0; 4]);
    let (negated, width) = for_each_class_item(set, |item| match item {
        Item::Byte(byte) => add(&mut named, fold(byte)),
        Item::Escaped(byte) => add(&mut escaped, byte),
        Item::Range(low, high) => (fold(low)..=fold(high)).for_each(|byte| add(&mut named, byte)),
    });
    let named = Unit::Set(Box::new(named));
    let escaped = Unit::Set(Box::new(escaped));
    let all = set_of(|bits| {
        let holds = |byte: &u8| (named.fits(fold(*byte)) || escaped.fits(*byte)) != negated;
        (0..=u8::MAX).filter(holds).for_each(|byte| add(bits, byte));
    });
    (all, width)
}

/// Whether `part` matches a prefix of `text`.
fn matches_prefix(part: &[Unit], text: &[u8]) -> bool {
    part.len() <= text.len() && part.iter().zip(text).all(|(unit, byte)| unit.fits(*byte))
}
