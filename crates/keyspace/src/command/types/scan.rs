//! Cursors and options for SCAN, HSCAN, SSCAN and ZSCAN.
//!
//! Elements are scanned in hash order, and a cursor is a position in that order. A scan therefore continues
//! on any replica, after restarts and snapshots, and despite concurrent changes. It returns every element
//! that exists from its start to its end (R11).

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

/// From cluster version 9 on, a position is the top 30 bits of a hash. Applications keep cursors in 32-bit
/// integers, and Lua prints only 14 digits.
const SHORT_SHIFT: u32 = 34;
/// Before, a position was the top 52 bits.
const LONG_SHIFT: u32 = 12;
/// The highest short cursor. A long one is this small only within the first 2^-22 of a scan.
const SHORT_CURSOR_MAX: u64 = 1 << (u64::BITS - SHORT_SHIFT);

/// How a cluster version turns hashes into cursors. A cursor is 0 at the start and the end of a scan, and
/// otherwise a position plus one.
#[derive(Clone, Copy, Debug)]
pub struct CursorFormat {
    /// The bits of a hash that a position omits.
    shift: u32,
}

impl CursorFormat {
    /// The format of the cursors that this cluster version returns.
    #[must_use]
    pub fn of(level: &Behaviour) -> Self {
        Self { shift: if level.has_short_cursors { SHORT_SHIFT } else { LONG_SHIFT } }
    }

    /// The cursor of the position that contains a hash.
    #[must_use]
    pub fn cursor_at(self, hash: u64) -> u64 {
        (hash >> self.shift) + 1
    }

    /// The hash at which a cursor continues; `None` if it is beyond all hashes. A scan that began with long
    /// cursors can continue.
    #[must_use]
    pub fn first_hash(self, cursor: u64) -> Option<u64> {
        let shift = if cursor > SHORT_CURSOR_MAX { LONG_SHIFT } else { self.shift };
        cursor.saturating_sub(1).checked_mul(1 << shift)
    }
}

/// The position at which a scan continues. As in Redis, it is validated before the key is looked up, and the
/// options after.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    number: u64,
    format: CursorFormat,
}

impl Cursor {
    /// Parses a cursor as Redis does, with the rules of C's `strtoul`: an empty string is 0, and a sign is
    /// allowed, so -1 is the largest number. No element has that position, so such a scan is empty and
    /// complete.
    pub(crate) fn parse(text: &[u8], level: &Behaviour) -> Result<Self, CommandError> {
        const INVALID: CommandError = CommandError::fixed("ERR invalid cursor");
        let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
        let (negative, digits) = match text {
            [] => (false, &b"0"[..]),
            [b'-', digits @ ..] => (true, digits),
            [b'+', digits @ ..] => (false, digits),
            digits => (false, digits),
        };
        if !digits.iter().all(u8::is_ascii_digit) {
            return Err(INVALID);
        }
        let digits = std::str::from_utf8(digits).map_err(|_| INVALID)?;
        let number: u64 = digits.parse().map_err(|_| INVALID)?;
        let number = if negative { number.wrapping_neg() } else { number };
        Ok(Self { number, format: CursorFormat::of(level) })
    }
}

impl Keyspace {
    /// The place of a key in the order of SCAN. All shards of a cluster order keys the same way.
    #[must_use]
    pub fn scan_hash(&self, key: &[u8]) -> u64 {
        self.hash(key)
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
    /// Parses `[MATCH pattern] [COUNT count]`. `other` gets every other option with its value, and returns
    /// whether it is valid.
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

    /// Like `of_members`, with the flag `only_names` (NOVALUES or NOSCORES). Also returns true if the flag is
    /// absent.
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

    /// The number of elements that a page examines.
    pub(crate) fn count(&self) -> usize {
        self.count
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
        self.finish(Page { found, next: 0 }, reply)
    }

    /// The next page. `from` iterates from a given hash on, in hash order.
    pub(crate) fn page<T, I: Iterator<Item = (u64, T)>>(
        &self,
        cursor: Cursor,
        from: impl FnOnce(u64) -> I,
        wanted: impl Fn(&T) -> bool,
        reply: &mut Reply<'_>,
    ) -> Result<Page<T>, CommandError> {
        let mut page = Page { found: Vec::new(), next: 0 };
        let mut previous = None;
        let elements = cursor.format.first_hash(cursor.number).map(from).into_iter().flatten();
        for (looked_at, (hash, item)) in elements.enumerate() {
            let here = cursor.format.cursor_at(hash);
            // Elements that share a position stay in one page, because a cursor cannot point between them.
            if looked_at >= self.count && previous != Some(here) {
                page.next = here;
                break;
            }
            self.visited.update(|count| count + 1);
            previous = Some(here);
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
    next: u64,
}

impl<T> Page<T> {
    /// Writes the cursor and an array with `width` entries per element, which `put` writes.
    pub(crate) fn reply(self, reply: &mut Reply<'_>, width: usize, mut put: impl FnMut(&mut Reply<'_>, T)) {
        reply.array(2);
        reply.bulk(itoa::Buffer::new().format(self.next).as_bytes());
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
    use quorate_data::level::{NEWEST, behaviour};

    use super::*;

    const POSITION: u64 = 1 << SHORT_SHIFT;

    fn page(hashes: &[u64], level: u16, cursor: u64, count: &[u8]) -> Page<u64> {
        let options = ScanOptions::of_members(&[b"COUNT", count]).unwrap();
        let cursor = Cursor::parse(cursor.to_string().as_bytes(), behaviour(level)).unwrap();
        let from = |hash| hashes.iter().map(|&h| (h, h)).skip_while(move |(h, _)| *h < hash);
        options.page(cursor, from, |_| true, &mut Reply::discard()).unwrap()
    }

    /// Scans `hashes` to the end and returns all pages. `between` may change them after each page.
    fn scan(hashes: &mut Vec<u64>, count: &[u8], mut between: impl FnMut(&mut Vec<u64>)) -> Vec<Vec<u64>> {
        let (mut cursor, mut pages) = (0, Vec::new());
        loop {
            let page = page(hashes, NEWEST, cursor, count);
            pages.push(page.found);
            cursor = page.next;
            assert!(i32::try_from(cursor).is_ok());
            if cursor == 0 {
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
        let groups = [
            vec![POSITION, POSITION + 1, 2 * POSITION - 1],
            vec![2 * POSITION],
            vec![u64::MAX - 1, u64::MAX],
        ];
        assert_eq!(scan(&mut groups.concat(), b"1", |_| ()), groups);
    }

    #[test]
    fn what_is_there_throughout_is_found() {
        let mut hashes: Vec<u64> = (0..1000).map(|n| n << 33).collect();
        let mut n = 0;
        let pages = scan(&mut hashes, b"7", |hashes| {
            // Remove some odd elements and add a new one.
            n += 1;
            hashes.retain(|hash| (hash >> 33) % 2 == 0 || (hash >> 33) % 100 != n % 100);
            hashes.push((n << 36) | (1 << 14));
            hashes.sort_unstable();
        });
        let found = pages.concat();
        for hash in (0..1000).step_by(2).map(|n| n << 33) {
            assert_eq!(found.iter().filter(|found| **found == hash).count(), 1);
        }
    }

    #[test]
    fn a_scan_continues_when_the_cluster_version_is_raised() {
        // Neighbours share a short position, but not a long one.
        let hashes: Vec<u64> = (1..=15).flat_map(|n| [n << 58, (n << 58) + (1 << 20)]).collect();
        for pages_before in 1..10 {
            let (mut cursor, mut found) = (0, Vec::new());
            for level in std::iter::repeat_n(8, pages_before).chain(std::iter::repeat(9)) {
                let page = page(&hashes, level, cursor, b"3");
                found.extend(page.found);
                cursor = page.next;
                assert_eq!(cursor > SHORT_CURSOR_MAX, level == 8);
                if cursor == 0 {
                    break;
                }
            }
            assert_eq!(found, hashes);
        }
    }

    #[test]
    fn cursors_are_read_as_c_reads_them() {
        let cursor = |text: &[u8]| Cursor::parse(text, behaviour(NEWEST)).map(|cursor| cursor.number).ok();
        assert_eq!(cursor(b"17"), Some(17));
        assert_eq!(cursor(b"+17"), Some(17));
        assert_eq!(cursor(b""), Some(0));
        assert_eq!(cursor(b"-1"), Some(u64::MAX));
        assert_eq!(cursor(b"18446744073709551615"), Some(u64::MAX));
        for text in [&b"x"[..], b"1x", b"18446744073709551616", b"1.5", b"-"] {
            assert_eq!(cursor(text), None, "{text:?}");
        }
        let page = page(&[0, u64::MAX], NEWEST, u64::MAX, b"10");
        assert_eq!((page.found.len(), page.next), (0, 0));
    }
}
