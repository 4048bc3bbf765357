//! Patterns that match a whole word or tag, in a time that is at most linear in its length.

use std::fmt;

use super::limits::PATTERN_BYTES;
use crate::Result;

/// Matches words or tags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pattern {
    /// `word`
    Exact(Vec<u8>),
    /// `word*`
    Prefix(Vec<u8>),
    /// `*word`
    Suffix(Vec<u8>),
    /// `*word*`
    Infix(Vec<u8>),
    /// `w'w?r*'`
    Wildcard(Box<Wildcard>),
    /// `%word%`, with the largest Levenshtein distance in characters.
    Fuzzy(Box<str>, u8),
}

impl Pattern {
    /// Whether the whole word matches.
    #[must_use]
    pub fn matches(&self, word: &[u8]) -> bool {
        match self {
            Self::Exact(text) => word == text,
            Self::Prefix(text) => word.starts_with(text),
            Self::Suffix(text) => word.ends_with(text),
            Self::Infix(text) => text.len() <= word.len() && memchr::memmem::find(word, text).is_some(),
            Self::Wildcard(wildcard) => wildcard.matches(word),
            Self::Fuzzy(text, edits) => {
                has_similar_length(text, word, *edits)
                    && strsim::levenshtein(text, &String::from_utf8_lossy(word)) <= usize::from(*edits)
            }
        }
    }

    /// All matching words start with this.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        match self {
            Self::Exact(text) | Self::Prefix(text) => text,
            Self::Wildcard(wildcard) => &wildcard.prefix,
            Self::Suffix(_) | Self::Infix(_) | Self::Fuzzy(..) => &[],
        }
    }

    /// The cost of [`Self::matches`], in the units of a budget.
    #[must_use]
    pub fn units(&self, word: &[u8]) -> usize {
        1 + match self {
            Self::Exact(text) | Self::Prefix(text) | Self::Suffix(text) => text.len().min(word.len()) / 128,
            Self::Infix(_) | Self::Wildcard(_) => word.len() / 4,
            Self::Fuzzy(text, edits) if has_similar_length(text, word, *edits) => {
                4 + text.len() * word.len() / 4
            }
            Self::Fuzzy(..) => 0,
        }
    }
}

/// An edit adds or removes at most one character, which has up to four bytes.
fn has_similar_length(text: &str, word: &[u8], edits: u8) -> bool {
    let (difference, edits) = (text.len().abs_diff(word.len()), usize::from(edits));
    difference <= edits || difference <= 4 * edits && !(text.is_ascii() && word.is_ascii())
}

/// A pattern with `*` and `?`, for the shift-and algorithm. Each mask is a set of states. State `n` follows
/// the first `n` literal bytes and question marks.
#[derive(Clone, PartialEq, Eq)]
pub struct Wildcard {
    source: Vec<u8>,
    prefix: Vec<u8>,
    before_byte: [u128; 256],
    before_question_mark: u128,
    at_star: u128,
    last: u128,
}

impl Wildcard {
    /// A backslash makes the next byte literal.
    pub(super) fn new(source: &[u8]) -> Result<Box<Self>> {
        PATTERN_BYTES.check(source.len())?;
        let mut this = Box::new(Self {
            source: source.to_vec(),
            prefix: Vec::new(),
            before_byte: [0; 256],
            before_question_mark: 0,
            at_star: 0,
            last: 1,
        });
        let mut bytes = source.iter().copied();
        while let Some(byte) = bytes.next() {
            match byte {
                b'*' => this.at_star |= this.last,
                b'?' => this.before_question_mark |= this.last,
                _ => {
                    let literal = if byte == b'\\' { bytes.next().unwrap_or(byte) } else { byte };
                    this.before_byte[usize::from(literal)] |= this.last;
                    if this.at_star | this.before_question_mark == 0 {
                        this.prefix.push(literal);
                    }
                }
            }
            this.last <<= u8::from(byte != b'*');
        }
        Ok(this)
    }

    fn matches(&self, word: &[u8]) -> bool {
        let states = word.iter().try_fold(1, |states, byte| {
            let (mut advancing, mut staying) = (self.before_byte[usize::from(*byte)], self.at_star);
            // A question mark takes the first byte of a UTF-8 character, and then its continuation bytes.
            match byte {
                0x80..0xc0 => staying |= self.before_question_mark << 1,
                _ => advancing |= self.before_question_mark,
            }
            let next: u128 = ((states & advancing) << 1) | (states & staying);
            (next != 0).then_some(next)
        });
        states.is_some_and(|states| states & self.last != 0)
    }
}

impl fmt::Debug for Wildcard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "w'{}'", self.source.escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backtrack(pattern: &[char], word: &[char]) -> bool {
        match (pattern, word) {
            (['*', rest @ ..], _) => (0..=word.len()).any(|skipped| backtrack(rest, &word[skipped..])),
            ([wanted, rest @ ..], [first, word @ ..]) => {
                (*wanted == '?' || wanted == first) && backtrack(rest, word)
            }
            _ => pattern.is_empty() && word.is_empty(),
        }
    }

    #[test]
    fn patterns_agree_with_their_definitions() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut draw = |letters: usize| {
            Vec::from_iter((0..random.usize(..6)).map(|_| ['a', 'é', '𝄞', '*', '?'][random.usize(..letters)]))
        };
        for edits in (1..=3).cycle().take(5000) {
            let (source, word) = (draw(5), draw(3));
            let expected = backtrack(&source, &word);
            let (source, word) = (String::from_iter(source), String::from_iter(word));
            let pattern = Pattern::Wildcard(Wildcard::new(source.as_bytes()).unwrap());
            assert_eq!(pattern.matches(word.as_bytes()), expected, "{source} {word}");
            assert!(!expected || word.as_bytes().starts_with(pattern.prefix()));
            let expected = strsim::levenshtein(&source, &word) <= usize::from(edits);
            assert_eq!(Pattern::Fuzzy(source.into(), edits).matches(word.as_bytes()), expected);
        }
        let longest = Wildcard::new(&[b'?'; 127]).unwrap();
        assert_eq!([126, 127, 128].map(|len| longest.matches(&vec![b'a'; len])), [false, true, false]);
    }
}
