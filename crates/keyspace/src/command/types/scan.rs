//! Cursors and options for SCAN, HSCAN, SSCAN and ZSCAN.
//!
//! Elements are scanned in hash order, and a cursor is a position in that order. A scan therefore continues on any replica, after restarts
//! and snapshots, and despite concurrent changes. It returns every element that exists from its start to its end (R11).

use std::cell::Cell;

use quorate_data::{
    error::CommandError,
    glob::{Glob, TooComplex},
    level::Behaviour,
    number::parse_i64,
};

use crate::command::estimates::{LOOKUP_STEPS, glob_steps};
use crate::{command::reply::Reply, state::keyspace::Keyspace};

/// The default number of elements that one call examines.
const COUNT_DEFAULT: usize = 10;

/// A cursor is the top 52 bits of the hash, plus one, so that clients that store cursors as doubles lose nothing.
const CURSOR_SHIFT: u32 = 12;

/// The position at which a scan continues. As in Redis, it is validated before the key is looked up, and the options after.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor(
    /// 0, or the position plus one.
    u64,
);

impl Cursor {
    /// Parses a cursor as Redis does, with the rules of C's `strtoul`: an empty string is 0, and a sign is allowed, so -1 is the largest
    /// number. No element has that position, so such a scan is empty and complete.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, CommandError> {
        const INVALID: CommandError = CommandError::fixed("ERR invalid cursor");
        let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
        let (negative, digits) = match text {
            [] => return Ok(Self(0)),
            [b'-', digits @ ..] => (true, digits),
            [b'+', digits @ ..] => (false, digits),
            digits => (false, digits),
        };
        if !digits.iter().all(u8::is_ascii_digit) {
            return Err(INVALID);
        }
        let digits = std::str::from_utf8(digits).map_err(|_| INVALID)?;
        let number: u64 = digits.parse().map_err(|_| INVALID)?;
        Ok(Self(if negative { number.wrapping_neg() } else { number }))
    }

    /// The hash at which to continue; `None` if the cursor is beyond all hashes.
    fn first_hash(self) -> Option<u64> {
        self.0.saturating_sub(1).checked_mul(1 << CURSOR_SHIFT)
    }
}

impl Keyspace {
    /// The SCAN cursor at a key. All shards of a cluster order keys the same way.
    #[must_use]
    pub fn cursor_of(&self, key: &[u8]) -> u64 {
        (self.hash(key) >> CURSOR_SHIFT) + 1
    }
}

/// The COUNT and MATCH options.
pub(crate) struct ScanOptions<'a> {
    count: usize,
    pattern: Option<Glob<'a>>,
    /// Matching an element exceeded the glob work limit.
    is_too_hard: Cell<bool>,
    /// The elements that the page has looked at.
    visited: Cell<u64>,
}

impl<'a> ScanOptions<'a> {
    /// Parses `[MATCH pattern] [COUNT count]`. `other` gets every other option with its value, and returns whether it is valid.
    pub(crate) fn parse(
        args: &[&'a [u8]],
        mut other: impl FnMut(&'a [u8], &'a [u8]) -> bool,
    ) -> Result<Self, CommandError> {
        let mut options = Self {
            count: COUNT_DEFAULT,
            pattern: None,
            is_too_hard: Cell::new(false),
            visited: Cell::new(0),
        };
        let (pairs, rest) = args.as_chunks::<2>();
        for [option, value] in pairs {
            if option.eq_ignore_ascii_case(b"count") {
                let count = parse_i64(value).ok_or(CommandError::NOT_AN_INTEGER)?;
                let count = usize::try_from(count).ok().filter(|&n| n > 0);
                options.count = count.ok_or(CommandError::SYNTAX)?;
            } else if option.eq_ignore_ascii_case(b"match") {
                options.pattern = (*value != b"*").then(|| Glob::new(value));
            } else if !other(option, value) {
                return Err(CommandError::SYNTAX);
            }
        }
        if rest.is_empty() { Ok(options) } else { Err(CommandError::SYNTAX) }
    }

    /// Parses the options of a member scan, which has only MATCH and COUNT.
    pub(crate) fn of_members(args: &[&'a [u8]]) -> Result<Self, CommandError> {
        Self::parse(args, |_, _| false)
    }

    /// Like `of_members`, with the flag `only_names` (NOVALUES or NOSCORES). Also returns true if the flag is absent.
    pub(crate) fn of_pairs(
        mut args: &[&'a [u8]],
        only_names: &[u8],
        level: &Behaviour,
    ) -> Result<(Self, bool), CommandError> {
        let (all, mut others) = (args.len(), Vec::new());
        while let Some(option) = args.split_off_first() {
            if !(level.follows_later_redis && option.eq_ignore_ascii_case(only_names)) {
                others.push(*option);
                others.extend(args.split_off_first());
            }
        }
        Ok((Self::of_members(&others)?, others.len() == all))
    }

    /// Whether the pattern matches.
    pub(crate) fn matches(&self, name: &[u8]) -> bool {
        let Some(pattern) = &self.pattern else { return true };
        !self.is_too_hard.get()
            && pattern.matches(name).unwrap_or_else(|TooComplex| {
                self.is_too_hard.set(true);
                false
            })
    }

    /// Returns the page, or an error if matching exceeded the work limit.
    fn finish<T>(&self, page: Page<T>, reply: &mut Reply<'_>) -> Result<Page<T>, CommandError> {
        reply.set_scanned(self.visited.get() * LOOKUP_STEPS + self.pattern.as_ref().map_or(0, glob_steps));
        if self.is_too_hard.get() { Err(TooComplex.into()) } else { Ok(page) }
    }

    /// Scans a small value in one call, regardless of the cursor and the count.
    pub(crate) fn single_page<T>(
        &self,
        all: impl Iterator<Item = T>,
        wanted: impl Fn(&T) -> bool,
        reply: &mut Reply<'_>,
    ) -> Result<Page<T>, CommandError> {
        let found = all.inspect(|_| self.visited.update(|count| count + 1)).filter(wanted).collect();
        self.finish(Page { found, next: Cursor(0) }, reply)
    }

    /// The next page. `from` iterates from a given hash on, in hash order.
    pub(crate) fn page<T, I: Iterator<Item = (u64, T)>>(
        &self,
        cursor: Cursor,
        from: impl FnOnce(u64) -> I,
        wanted: impl Fn(&T) -> bool,
        reply: &mut Reply<'_>,
    ) -> Result<Page<T>, CommandError> {
        let mut page = Page { found: Vec::new(), next: Cursor(0) };
        let mut position = None;
        for (looked_at, (hash, item)) in cursor.first_hash().map(from).into_iter().flatten().enumerate() {
            // Elements that share a position stay in one page, because a cursor cannot point between them.
            if looked_at >= self.count && position != Some(hash >> CURSOR_SHIFT) {
                page.next = Cursor((hash >> CURSOR_SHIFT) + 1);
                break;
            }
            self.visited.update(|count| count + 1);
            position = Some(hash >> CURSOR_SHIFT);
            if wanted(&item) {
                page.found.push(item);
            }
        }
        self.finish(page, reply)
    }
}

/// The result of one call: the elements, and the next cursor.
#[derive(Debug)]
pub(crate) struct Page<T> {
    found: Vec<T>,
    next: Cursor,
}

impl<T> Page<T> {
    /// Writes the cursor and an array with `width` entries per element, which `put` writes.
    pub(crate) fn reply(self, reply: &mut Reply<'_>, width: usize, mut put: impl FnMut(&mut Reply<'_>, T)) {
        reply.array(2);
        reply.bulk(itoa::Buffer::new().format(self.next.0).as_bytes());
        reply.array(self.found.len() * width);
        for item in self.found {
            put(reply, item);
        }
    }
}

/// Replies to a scan of a missing key.
pub(crate) fn reply_empty(reply: &mut Reply<'_>) {
    reply.array(2);
    reply.bulk(b"0");
    reply.array(0);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scans `hashes` to the end and returns all pages. `between` may change them after each page.
    fn scan(hashes: &mut Vec<u64>, count: &[u8], mut between: impl FnMut(&mut Vec<u64>)) -> Vec<Vec<u64>> {
        let options = ScanOptions::of_members(&[b"COUNT", count]).unwrap();
        let (mut cursor, mut pages) = (Cursor(0), Vec::new());
        loop {
            let from = |hash| hashes.iter().map(|&h| (h, h)).skip_while(move |(h, _)| *h < hash);
            let page = options.page(cursor, from, |_| true, &mut Reply::discard()).unwrap();
            pages.push(page.found);
            cursor = page.next;
            if cursor.0 == 0 {
                return pages;
            }
            between(hashes);
        }
    }

    #[test]
    fn every_element_comes_once() {
        let mut hashes: Vec<u64> = (0..25).map(|n| n << 40).collect();
        let pages = scan(&mut hashes, b"10", |_| ());
        assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [10, 10, 5]);
        assert_eq!(pages.concat(), hashes);
        assert_eq!(scan(&mut Vec::new(), b"10", |_| ()), [[0; 0]]);
    }

    #[test]
    fn what_shares_a_position_stays_together() {
        let mut hashes = vec![1 << 12, (1 << 12) + 1, (1 << 12) + 2, 2 << 12, u64::MAX - 1, u64::MAX];
        assert_eq!(
            scan(&mut hashes, b"1", |_| ()),
            [vec![1 << 12, (1 << 12) + 1, (1 << 12) + 2], vec![2 << 12], vec![u64::MAX - 1, u64::MAX]]
        );
    }

    #[test]
    fn what_is_there_throughout_is_found() {
        let mut hashes: Vec<u64> = (0..1000).map(|n| n << 30).collect();
        let mut n = 0;
        let pages = scan(&mut hashes, b"7", |hashes| {
            // Remove some odd elements and add a new one.
            n += 1;
            hashes.retain(|hash| (hash >> 30) % 2 == 0 || (hash >> 30) % 100 != n % 100);
            hashes.push((n << 33) | (1 << 14));
            hashes.sort_unstable();
        });
        let found = pages.concat();
        for hash in (0..1000).step_by(2).map(|n| n << 30) {
            assert_eq!(found.iter().filter(|found| **found == hash).count(), 1);
        }
    }

    #[test]
    fn cursors_are_read_as_c_reads_them() {
        let cursor = |text: &[u8]| Cursor::parse(text).map(|cursor| cursor.0).ok();
        assert_eq!(cursor(b"17"), Some(17));
        assert_eq!(cursor(b"+17"), Some(17));
        assert_eq!(cursor(b""), Some(0));
        assert_eq!(cursor(b"-1"), Some(u64::MAX));
        assert_eq!(cursor(b"18446744073709551615"), Some(u64::MAX));
        for text in [&b"x"[..], b"1x", b"18446744073709551616", b"1.5", b"-"] {
            assert_eq!(cursor(text), None, "{text:?}");
        }
        let options = ScanOptions::of_members(&[]).unwrap();
        let page = options
            .page(Cursor(u64::MAX), |_| [(0, 0)].into_iter(), |_| true, &mut Reply::discard())
            .unwrap();
        assert_eq!((page.found.len(), page.next.0), (0, 0));
    }
}
