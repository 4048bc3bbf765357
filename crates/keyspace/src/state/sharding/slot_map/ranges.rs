//! Key ranges, which range rules assign to shards: `user:0..100`, `user:100..`, `city:a..m`.
//!
//! Like slots, ranges match the hash tag, so a `{tag}` keeps keys together here too. The end of a range is
//! exclusive.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

/// The longest prefix or bound.
const TEXT_BYTES_MAX: usize = 256;

/// The keys with one prefix whose remainder lies between two numbers or two names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRange {
    prefix: String,
    start: Bound,
    end: Bound,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Bound {
    /// Compared numerically with the digits after the prefix.
    Number(u64),
    /// Compared bytewise with everything after the prefix.
    Name(String),
    /// Greater than every key.
    Open,
}

impl Bound {
    /// Whether the text after the prefix is at or above this bound.
    fn is_reached_by(&self, rest: &[u8]) -> bool {
        match self {
            Self::Number(bound) => {
                let digits =
                    rest.iter().take_while(|byte| byte.is_ascii_digit()).map(|byte| u64::from(byte - b'0'));
                digits.reduce(|n, digit| n.saturating_mul(10).saturating_add(digit)) >= Some(*bound)
            }
            Self::Name(bound) => rest >= bound.as_bytes(),
            Self::Open => false,
        }
    }
}

impl KeyRange {
    /// Compares the range with the hash tag of a key. `Equal` means that it contains the key.
    pub(super) fn compare(&self, tag: &[u8]) -> Ordering {
        match tag.strip_prefix(self.prefix.as_bytes()) {
            None => self.prefix.as_bytes().cmp(tag),
            Some(rest) if !self.start.is_reached_by(rest) => Ordering::Greater,
            Some(rest) if self.end.is_reached_by(rest) => Ordering::Less,
            Some(_) => Ordering::Equal,
        }
    }

    /// Whether the two ranges order the same keys in incompatible ways.
    pub(super) fn clashes_with(&self, other: &Self) -> bool {
        if self.prefix == other.prefix {
            return matches!(self.start, Bound::Number(_)) != matches!(other.start, Bound::Number(_));
        }
        self.prefix.starts_with(&other.prefix) || other.prefix.starts_with(&self.prefix)
    }

    /// Its first hash tag, and the first one after it. For an open end, that is the bare prefix.
    pub(super) fn border_tags(&self) -> [Vec<u8>; 2] {
        [&self.start, &self.end].map(|bound| format!("{}{bound}", self.prefix).into_bytes())
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        self.prefix == other.prefix && self.start < other.end && other.start < self.end
    }
}

/// The shard of the rule that contains a hash tag.
pub(super) fn find(rules: &[(KeyRange, usize)], tag: &[u8]) -> Option<usize> {
    rules.binary_search_by(|(range, _)| range.compare(tag)).ok().map(|at| rules[at].1)
}

/// The minimal rules after assigning `range` to `to`, or to no rule.
pub(super) fn assign(
    rules: &[(KeyRange, usize)],
    range: &KeyRange,
    to: Option<usize>,
) -> Vec<(KeyRange, usize)> {
    let mut all = Vec::from_iter(to.map(|to| (range.clone(), to)));
    for (old, shard) in rules.iter().cloned() {
        if old.overlaps(range) {
            all.push((KeyRange { end: range.start.clone(), ..old.clone() }, shard));
            all.push((KeyRange { start: range.end.clone(), ..old }, shard));
        } else {
            all.push((old, shard));
        }
    }
    all.retain(|(range, _)| range.start < range.end);
    all.sort();
    all.dedup_by(|(next, of_next), (last, of_last)| {
        let is_adjacent = of_next == of_last && next.prefix == last.prefix && next.start == last.end;
        if is_adjacent {
            last.end = next.end.clone();
        }
        is_adjacent
    });
    all
}

impl FromStr for KeyRange {
    type Err = &'static str;

    /// The prefix ends at the last colon or, without a colon, before the number.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.contains(|c: char| c.is_whitespace() || c.is_control() || c == '{' || c == '}') {
            return Err("a range has no spaces and no braces: it goes by what stands within a {tag}");
        }
        let (head, end) = text.rsplit_once("..").ok_or("a range looks like user:0..100 or city:a..m")?;
        let before_number = || head.trim_end_matches(|c: char| c.is_ascii_digit()).len();
        let (prefix, start) = head.split_at(head.rfind(':').map_or_else(before_number, |colon| colon + 1));
        if prefix.is_empty() {
            return Err("a range of keys begins with a prefix, as in user:0..100; slots are written 0-99");
        }
        if [prefix, start, end].iter().any(|part| part.len() > TEXT_BYTES_MAX) {
            return Err("the prefix and the ends of a range have at most 256 bytes each");
        }
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let by_number = is_number(start) || is_number(end);
        let bound = |text: &str| match by_number {
            true if text.is_empty() => Ok(Bound::Number(0)),
            true => text
                .parse()
                .map(Bound::Number)
                .map_err(|_| "both ends are names, or both are numbers below 2^64"),
            false if prefix.ends_with(':') && !text.contains([':', '.']) => Ok(Bound::Name(text.to_owned())),
            false => Err("names stand behind a colon and have no colon or dot, as in city:a..m"),
        };
        let (start, end) = (bound(start)?, if end.is_empty() { Bound::Open } else { bound(end)? });
        (start < end)
            .then(|| Self { prefix: prefix.to_owned(), start, end })
            .ok_or("the range is empty: its end is not in it")
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Name(name) => name.fmt(f),
            Self::Open => Ok(()),
        }
    }
}

impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}..{}", self.prefix, self.start, self.end)
    }
}
