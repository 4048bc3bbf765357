//! Glob patterns, as used by KEYS, SCAN, PSUBSCRIBE and ACLs.
//!
//! `*` matches any bytes, `?` any one byte, and `[a-z]` and `[^a]` one byte inside or outside a class. `\`
//! escapes the next byte. Every element except `*` consumes exactly one byte, so the matcher backtracks only
//! to the last `*` and needs no recursion. Its worst case is O(pattern × text).
//!
//! To defeat pathological patterns (`*aaaa...b`), backtracking stops after a few steps per byte, and a second
//! matcher (`parts`) starts over. It runs in O(pattern + text), unless a long stretch between two `*` mixes
//! literals with `?` or classes (`*?a?a?a...`). That case costs pattern × text / 64 word operations. Steps
//! are counted, and the match fails with [`TooComplex`] before it causes a noticeable delay.

mod parts;

use std::cell::{Cell, OnceCell};

use self::parts::Parts;
use crate::error::CommandError;

/// The step allowance of one match: a fixed amount, plus an amount per byte of the text.
const STEPS_MIN: usize = 512;
const STEPS_PER_BYTE: usize = 4;
/// The allowance of one match also covers two passes over the pattern, up to this pattern length in bytes.
const SHORT_PATTERN: usize = 4096;
/// The additional step budget that all matches of one [`Glob`] share. It amounts to a few milliseconds.
const SHARED_BUDGET: usize = 4 << 20;
/// The cost in steps of compiling one byte of the pattern for the second matcher.
const COMPILE_STEPS_PER_BYTE: usize = 8;
/// The budget per pattern byte for compiling the pattern, and for the backtracking that precedes it.
const STEPS_PER_PATTERN_BYTE: usize = 2 * COMPILE_STEPS_PER_BYTE;
/// The longest pattern that is compiled. The compiled form takes about 50 bytes of memory per pattern byte.
const PARTS_BYTES_MAX: usize = 1 << 20;
/// The longest stretch between two `*` that mixes literals with `?` or classes and still works for a text of
/// any length. It takes one machine word per 64 bytes.
const MIXED_MAX: usize = 1024;

/// The match exceeded its step budget. Only pathological patterns do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooComplex;

impl From<TooComplex> for CommandError {
    fn from(TooComplex: TooComplex) -> Self {
        Self::fixed("ERR the pattern is too hard to match: it is very long, with many ? or [] between two *")
    }
}

/// Whether all of `text` matches `pattern`. [`TooComplex`] counts as no match. It cannot occur if the pattern
/// [`is_bounded`].
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    Glob::for_single_match(pattern, text).matches(text) == Ok(true)
}

/// Whether the pattern matches `prefix` and ends with a wildcard `*`. It then matches every text with that
/// prefix.
#[must_use]
pub fn covers_prefix(pattern: &[u8], prefix: &[u8]) -> bool {
    let mut last = pattern;
    while last.len() > 1 {
        last = &last[match_one(last, 0, false).1..];
    }
    last == b"*" && (pattern == b"*" || matches(pattern, prefix))
}

/// Whether this pattern stays within its step budget for a text of any length.
#[must_use]
pub fn is_bounded(pattern: &[u8]) -> bool {
    pattern.len() <= MIXED_MAX
        || pattern.len() <= PARTS_BYTES_MAX && parts::longest_mixed(pattern) <= MIXED_MAX
}

/// A pattern that is matched against many texts, with a shared step budget.
pub struct Glob<'a> {
    pattern: &'a [u8],
    ignore_case: bool,
    /// The remaining shared budget, in addition to the allowance of each match.
    budget: Cell<usize>,
    /// The steps of all matches so far.
    spent: Cell<usize>,
    /// The compiled pattern, built on first use.
    parts: OnceCell<Parts>,
}

impl<'a> Glob<'a> {
    /// Creates a case-sensitive pattern.
    #[must_use]
    pub fn new(pattern: &'a [u8]) -> Self {
        let budget = Cell::new(SHARED_BUDGET + STEPS_PER_PATTERN_BYTE * pattern.len());
        Self { pattern, ignore_case: false, budget, spent: Cell::new(0), parts: OnceCell::new() }
    }

    /// Creates a pattern with the budget that a bounded pattern needs for `text` alone.
    fn for_single_match(pattern: &'a [u8], text: &[u8]) -> Self {
        let budget = STEPS_PER_PATTERN_BYTE * pattern.len() + MIXED_MAX / 64 * text.len();
        Self { budget: Cell::new(budget), ..Self::new(pattern) }
    }

    /// Creates a pattern that ignores ASCII case. As in Redis, an escaped byte within brackets stays
    /// case-sensitive.
    #[must_use]
    pub fn ignoring_case(pattern: &'a [u8]) -> Self {
        Self { ignore_case: true, ..Self::new(pattern) }
    }

    /// The steps of all matches so far, including one that was too complex.
    #[must_use]
    pub fn spent(&self) -> usize {
        self.spent.get()
    }

    /// Whether all of `text` matches.
    ///
    /// # Errors
    /// If this match and the earlier ones together exceed the step budget.
    pub fn matches(&self, text: &[u8]) -> Result<bool, TooComplex> {
        if text.is_empty() {
            // As in Redis, where KEYS and SCAN special-case a plain `*` before they call the matcher.
            return Ok(self.pattern.is_empty());
        }
        let allowed = STEPS_MIN + STEPS_PER_BYTE * text.len() + 2 * self.pattern.len().min(SHORT_PATTERN);
        // Once backtracking has been too slow for this pattern, abandon it sooner.
        let quick = if self.parts.get().is_some() { allowed / 2 } else { allowed };
        let (found, steps) = match_backtracking(quick, self.pattern, text, self.ignore_case);
        self.spent.update(|spent| spent + steps);
        self.spend(steps.saturating_sub(allowed))?;
        let Some(found) = found else { return self.matches_by_parts(text, allowed) };
        Ok(found)
    }

    fn matches_by_parts(&self, text: &[u8], allowed: usize) -> Result<bool, TooComplex> {
        if self.parts.get().is_none() {
            let can_be = self.pattern.len() <= PARTS_BYTES_MAX;
            self.spend(if can_be { COMPILE_STEPS_PER_BYTE * self.pattern.len() } else { usize::MAX })?;
            self.spent.update(|spent| spent + COMPILE_STEPS_PER_BYTE * self.pattern.len());
        }
        let parts = self.parts.get_or_init(|| Parts::new(self.pattern, self.ignore_case));
        let mut steps = allowed + self.budget.get();
        let found = parts.matches(text, &mut steps);
        self.spent.update(|spent| spent + allowed + self.budget.get() - steps);
        self.budget.set(steps.min(self.budget.get()));
        found
    }

    fn spend(&self, steps: usize) -> Result<(), TooComplex> {
        let left = self.budget.get().checked_sub(steps);
        self.budget.set(left.unwrap_or(0));
        left.map(drop).ok_or(TooComplex)
    }
}

/// The backtracking matcher. Returns the result, or `None` after more than `steps_max` steps, and the number
/// of steps taken. The limit is checked only on a mismatch, so the count can exceed it.
fn match_backtracking(
    steps_max: usize,
    pattern: &[u8],
    text: &[u8],
    ignore_case: bool,
) -> (Option<bool>, usize) {
    let (mut at_pattern, mut at_text, mut steps) = (0, 0, 0);
    // The pattern position after the last `*`, and the text position where that `*` currently ends.
    let mut last_star: Option<(usize, usize)> = None;
    while at_text < text.len() {
        if pattern.get(at_pattern) == Some(&b'*') {
            at_pattern += 1;
            if at_pattern == pattern.len() {
                return (Some(true), steps);
            }
            last_star = Some((at_pattern, at_text));
            continue;
        }
        let (is_match, width) = match_one(&pattern[at_pattern..], text[at_text], ignore_case);
        steps += 1 + width;
        if is_match {
            at_pattern += width;
            at_text += 1;
            continue;
        }
        let Some((after_star, star_end)) = last_star else {
            return (Some(false), steps);
        };
        if steps > steps_max {
            return (None, steps);
        }
        last_star = Some((after_star, star_end + 1));
        (at_pattern, at_text) = (after_star, star_end + 1);
    }
    (Some(pattern[at_pattern..].iter().all(|byte| *byte == b'*')), steps)
}

/// Whether the first element of the pattern, which is not `*`, matches `byte`. Also returns the length of the
/// element.
fn match_one(pattern: &[u8], byte: u8, ignore_case: bool) -> (bool, usize) {
    let fold = |byte: u8| if ignore_case { byte.to_ascii_lowercase() } else { byte };
    match pattern {
        [] => (false, 0),
        [b'?', ..] => (true, 1),
        [b'[', set @ ..] => {
            let (is_match, width) = match_set(set, byte, ignore_case);
            (is_match, width + 1)
        }
        [b'\\', literal, ..] => (fold(*literal) == fold(byte), 2),
        [literal, ..] => (fold(*literal) == fold(byte), 1),
    }
}

/// Whether the class after a `[` contains `byte`. Also returns the length of the class, including the `]`. An
/// unclosed class extends to the end of the pattern.
fn match_set(set: &[u8], byte: u8, ignore_case: bool) -> (bool, usize) {
    let fold = |byte: u8| if ignore_case { byte.to_ascii_lowercase() } else { byte };
    let mut found = false;
    let (negated, width) = for_each_class_item(set, |item| {
        found |= match item {
            Item::Escaped(literal) => literal == byte,
            Item::Byte(literal) => fold(literal) == fold(byte),
            Item::Range(low, high) => (fold(low)..=fold(high)).contains(&fold(byte)),
        };
    });
    (found != negated, width)
}

/// An item of a character class.
enum Item {
    Byte(u8),
    Escaped(u8),
    Range(u8, u8),
}

/// Calls `run` for each item of the class after a `[`. Returns whether the class is negated, and its length.
#[inline]
fn for_each_class_item(set: &[u8], mut run: impl FnMut(Item)) -> (bool, usize) {
    let negated = set.first() == Some(&b'^');
    let mut at = usize::from(negated);
    loop {
        match &set[at..] {
            [] => break,
            [b'\\', literal, ..] => {
                run(Item::Escaped(*literal));
                at += 2;
            }
            [b']', ..] => {
                at += 1;
                break;
            }
            [start, b'-', end, ..] => {
                run(Item::Range(*start.min(end), *start.max(end)));
                at += 3;
            }
            [literal, ..] => {
                run(Item::Byte(*literal));
                at += 1;
            }
        }
    }
    (negated, at)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check(pattern: &str, text: &str) -> bool {
        matches(pattern.as_bytes(), text.as_bytes())
    }

    #[test]
    fn every_part_of_a_pattern() {
        let matching = [
            ("*", "anything"),
            ("h?llo", "hello"),
            ("h*llo", "hllo"),
            ("h*llo", "heeeello"),
            ("h[ae]llo", "hallo"),
            ("h[^e]llo", "hallo"),
            ("h[a-b]llo", "hbllo"),
            ("h[b-a]llo", "hallo"),
            (r"h\*llo", "h*llo"),
            (r"[\]]", "]"),
            ("a**b*", "ab"),
            ("", ""),
            ("*a*b*c", "xxaxbxc"),
            ("[a", "a"),
            ("[^", "x"),
            ("[^]", "x"),
            (r"a\", r"a\"),
            (r"[\", r"\"),
            ("[a-]", "]"),
            ("*[0-9]", "key:7"),
            (r"*\?", "why?"),
        ];
        for (pattern, text) in matching {
            assert!(check(pattern, text), "{pattern} {text}");
        }
        let failing = [
            ("", "a"),
            ("a", ""),
            ("*", ""),
            ("h?llo", "hllo"),
            ("h[ae]llo", "hillo"),
            ("h[^e]llo", "hello"),
            ("H*", "hello"),
            ("[]", "]"),
            ("[", "["),
            ("*a", "ab"),
            (r"\*", "x"),
            ("a*b*c", "aXbXd"),
        ];
        for (pattern, text) in failing {
            assert!(!check(pattern, text), "{pattern} {text}");
        }
    }

    #[test]
    fn case_is_ignored_on_request() {
        let fits = |pattern, text| Glob::ignoring_case(pattern).matches(text).unwrap();
        assert!(fits(b"MAX*", b"maxmemory"));
        assert!(fits(b"[A-C]x", b"bX"));
        assert!(!fits(br"[\A]", b"a"));
        assert!(fits(br"\A", b"a"));
    }

    #[test]
    fn pathological_patterns_use_the_second_matcher() {
        let text = b"a".repeat(20_000);
        for (pattern, fits) in [
            (b"a*".repeat(500), true),
            ([b"a*".repeat(500), b"b".to_vec()].concat(), false),
            ([b"*".to_vec(), b"a".repeat(5000), b"b".to_vec()].concat(), false),
            ([b"*".to_vec(), b"a".repeat(9000), b"b*".to_vec()].concat(), false),
            ([b"*".to_vec(), b"?a".repeat(5000), b"*".to_vec()].concat(), true),
            (
                [b"*".to_vec(), b"?".repeat(5000), b"a*".to_vec(), b"?".repeat(14_999), b"*".to_vec()]
                    .concat(),
                true,
            ),
            (
                [b"*".to_vec(), b"?".repeat(5000), b"a*".to_vec(), b"?".repeat(15_000), b"*".to_vec()]
                    .concat(),
                false,
            ),
            ([b"*".to_vec(), b"?a".repeat(1000), b"b*".to_vec()].concat(), false),
            ([b"*[".to_vec(), b"xyz".repeat(5000), b"]b*".to_vec()].concat(), false),
            ([b"*[^".to_vec(), b"xyz".repeat(5000), b"]".to_vec()].concat(), true),
        ] {
            assert_eq!(Glob::new(&pattern).matches(&text), Ok(fits), "{}", pattern.escape_ascii());
        }
        let product = [b"*".to_vec(), b"a".repeat(5000), b"b".to_vec()].concat();
        let steps_max = STEPS_MIN + STEPS_PER_BYTE * text.len();
        assert_eq!(
            match_backtracking(steps_max, &product, &text, false).0,
            None,
            "backtracking stops at its step limit"
        );
    }

    #[test]
    fn a_pattern_over_its_budget_fails() {
        let hard = [b"*".to_vec(), b"a?".repeat(5_000), b"ab*".to_vec()].concat();
        let text = b"a".repeat(60_000);
        assert_eq!(Glob::new(&hard).matches(&text), Err(TooComplex));
        assert!(!is_bounded(&hard) && !matches(&hard, &text), "exceeding the budget counts as no match");
        // Each match fits the budget, but all of them together do not.
        let glob = Glob::new(&hard);
        let results: Vec<_> = (0..40).map(|_| glob.matches(&text[..10_100])).collect();
        assert_eq!(results[0], Ok(false));
        assert_eq!(results[39], Err(TooComplex));
        // A match that succeeds or fails quickly needs no shared budget, so it works after the budget is
        // spent.
        for glob in [glob, Glob::new(&hard)] {
            assert_eq!(glob.matches(b"xyz"), Ok(false));
            assert_eq!(glob.matches(&[&b"a".repeat(10_001)[..], b"b"].concat()), Ok(true));
        }
        let long = [b"*".to_vec(), b"a".repeat(2 << 20), b"b".to_vec()].concat();
        assert_eq!(Glob::new(&long).matches(&b"a".repeat(3 << 20)), Err(TooComplex));
        assert_eq!(Glob::new(&long).matches(&b"a".repeat(60)), Ok(false));
        assert_eq!(
            Glob::new(&long[1..]).matches(&long[1..]),
            Ok(true),
            "a simple pattern may have any length"
        );
        // Many texts, none of which matches a long class.
        let set = [&b"["[..], &b"b".repeat(40_000), b"]x"].concat();
        let glob = Glob::new(&set);
        assert!((0..1000).any(|_| glob.matches(b"a") == Err(TooComplex)));
    }

    #[test]
    fn a_bounded_pattern_stays_within_its_budget() {
        let text = b"a".repeat(300_000);
        for middle in [b"a?".repeat(MIXED_MAX / 2 - 1), b"a?".repeat(20), b"[ac]".repeat(MIXED_MAX - 1)] {
            let pattern = [b"*".to_vec(), middle, b"b*".to_vec()].concat();
            assert!(is_bounded(&pattern), "{}", pattern.len());
            assert_eq!(Glob::new(&pattern).matches(&text), Ok(false));
            assert_eq!(
                Glob::for_single_match(&pattern, &text).matches(&text),
                Ok(false),
                "as `matches()` does"
            );
        }
        assert!(is_bounded(&b"a".repeat(1 << 20)) && is_bounded(b"*") && is_bounded(b""));
        assert!(is_bounded(&[&b"*"[..], &b"?".repeat(100_000), b"*"].concat()));
        assert!(!is_bounded(&[&b"*"[..], &b"a[bc]".repeat(MIXED_MAX), b"*"].concat()));
    }

    #[test]
    fn both_matchers_agree() {
        // Enumerates all patterns and texts of up to 3 bytes.
        let (parts, letters) = (b"ab*?[]^-\\A", b"abA-]");
        let words = |alphabet: &[u8], length: u32| -> Vec<Vec<u8>> {
            let digits = |n: usize| (0..length).map(move |i| n / alphabet.len().pow(i) % alphabet.len());
            (0..alphabet.len().pow(length)).map(|n| digits(n).map(|d| alphabet[d]).collect()).collect()
        };
        let texts: Vec<_> = (1..=3).flat_map(|length| words(letters, length)).collect();
        let mut fits = 0;
        for pattern in (0..=3).flat_map(|length| words(parts, length)) {
            for text in &texts {
                for ignore_case in [false, true] {
                    let simple = match_backtracking(usize::MAX, &pattern, text, ignore_case).0;
                    let other =
                        Parts::new(&pattern, ignore_case).matches(text, &mut usize::MAX.clone()).unwrap();
                    let show = (pattern.escape_ascii(), text.escape_ascii());
                    assert_eq!(simple, Some(other), "{} {} {ignore_case}", show.0, show.1);
                    fits += usize::from(other);
                }
            }
        }
        assert!(fits > 10_000, "{fits}");
    }

    #[test]
    fn both_matchers_agree_on_long_patterns() {
        let text: Vec<u8> = (0..3000_u32).map(|n| b'a' + (n * n / 7 % 3) as u8).collect();
        for length in [1, 63, 64, 65, 128, 300, 2999, 3000, 3001] {
            for from in [0, 1, 17, 1000] {
                let mut middle = text[from..(from + length).min(text.len())].to_vec();
                middle.iter_mut().step_by(5).for_each(|byte| *byte = b'?');
                for (before, after) in [("*", "*"), ("", "*"), ("*", ""), ("a*", "*b"), ("*c*", "*a*")] {
                    let pattern = [before.as_bytes(), &middle, after.as_bytes()].concat();
                    let simple = match_backtracking(usize::MAX, &pattern, &text, false).0;
                    let other = Parts::new(&pattern, false).matches(&text, &mut usize::MAX.clone());
                    assert_eq!(simple, Some(other.unwrap()), "{before} {length} {from} {after}");
                }
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]

        #[test]
        fn both_matchers_agree_on_patterns_with_many_parts(
            pattern in prop::collection::vec(
                prop::sample::select(vec!["a", "b", "A", "?", "*", "*", "[ab]", "[^a]", "[", "\\b"]), 0..14
            ),
            text in prop::collection::vec(prop::sample::select(vec![b'a', b'b', b'c', b'[']), 1..20),
            ignore_case: bool,
        ) {
            let pattern = pattern.concat().into_bytes();
            let simple = match_backtracking(usize::MAX, &pattern, &text, ignore_case).0;
            let other = Parts::new(&pattern, ignore_case).matches(&text, &mut usize::MAX.clone()).unwrap();
            prop_assert_eq!(simple, Some(other), "{} {}", pattern.escape_ascii(), text.escape_ascii());
        }
    }
}
