//! The grammar of paths.
//!
//! ```text
//! path     = "$" segment* | "." | [name | "*"] segment*
//! segment  = ("." | "..") (name | "*") | ["." | ".."] "[" selector ("," selector)* "]"
//! selector = string | "*" | integer | [integer] ":" [integer] [":" [integer]] | "?" any
//! any      = all ("||" all)*
//! all      = test ("&&" test)*
//! test     = "!" test | "(" any ")" | operand [("==" | "!=" | "<" | "<=" | ">" | ">=" | "=~") operand]
//! operand  = ("$" | "@") segment* | string | number | "true" | "false" | "null"
//! ```

use std::borrow::Cow;

use smallvec::SmallVec;

use super::super::{Document, Kind, Result};
use super::{Comparison, Dialect, Filter, Operand, Path, Pattern, Segment, Selector, Start, Steps, escapes};
use crate::error::CommandError;

/// The most selectors and operands of a path.
const TERMS_MAX: usize = 65_536;
/// The steps that each of them counts for.
const TERM_STEPS: usize = 8;
/// The limits of recursion, in parsing and in evaluation.
const SEGMENTS_MAX: usize = 256;
const NESTED_TESTS_MAX: usize = 64;
const NESTED_FILTERS_MAX: usize = 4;

impl<'a> Path<'a> {
    /// Parses a path in the newest dialect, with a budget of its own.
    pub fn parse(text: &'a [u8]) -> Result<Self> {
        Self::parse_within(text, Dialect::Rfc9535, &mut Steps::default())
    }

    /// Parses a path of a search index. A definition from cluster version 8 may have an escape that RFC 9535
    /// lacks, and keeps its meaning.
    pub fn parse_indexed(text: &'a [u8], steps: &mut Steps) -> Result<Self> {
        Self::parse_within(text, Dialect::Rfc9535, steps)
            .or_else(|_| Self::parse_within(text, Dialect::Version8, steps))
    }

    /// Parses one of the paths of a command.
    pub fn parse_within(text: &'a [u8], dialect: Dialect, steps: &mut Steps) -> Result<Self> {
        let is_legacy = !matches!(text, [b'$'] | [b'$', b'.' | b'[' | b' ', ..]);
        let mut parser =
            Parser { text, dialect, at: usize::from(!is_legacy), terms: 0, tests: 0, filters: 0, steps };
        if let Err(error) = str::from_utf8(text) {
            parser.at = error.valid_up_to();
            return parser.fail("it is not UTF-8");
        }
        let segments = match text {
            b"$" | b"." => return Ok(Self { segments: Vec::new(), is_legacy }),
            _ => parser.segments(is_legacy && !matches!(text, [b'.' | b'[', ..]))?,
        };
        if parser.peek().is_some() { parser.expected("'.' or '['") } else { Ok(Self { segments, is_legacy }) }
    }
}

struct Parser<'a, 's> {
    text: &'a [u8],
    dialect: Dialect,
    at: usize,
    terms: usize,
    /// The current nesting.
    tests: usize,
    filters: usize,
    steps: &'s mut Steps,
}

impl<'a> Parser<'a, '_> {
    fn fail<T>(&self, cause: &str) -> Result<T> {
        Err(CommandError::new(format!("ERR invalid JSON path at position {}: {cause}", self.at + 1)))
    }

    fn expected<T>(&mut self, what: &str) -> Result<T> {
        match self.peek() {
            Some(b'(' | b'+' | b'-' | b'*' | b'/' | b'%') => {
                self.fail("functions and arithmetic are not supported")
            }
            _ => self.fail(&format!("expected {what}")),
        }
    }

    fn take_while(&mut self, is_part: impl Fn(u8) -> bool) -> &'a [u8] {
        let start = self.at;
        self.at += self.text[start..].iter().take_while(|byte| is_part(**byte)).count();
        &self.text[start..self.at]
    }

    /// Skips whitespace, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        self.take_while(|byte| byte.is_ascii_whitespace());
        self.text.get(self.at).copied()
    }

    fn accept(&mut self, token: &str) -> bool {
        let is_next = self.peek().is_some() && self.text[self.at..].starts_with(token.as_bytes());
        self.at += if is_next { token.len() } else { 0 };
        is_next
    }

    fn require(&mut self, token: &str) -> Result {
        if self.accept(token) { Ok(()) } else { self.expected(&format!("'{token}'")) }
    }

    fn count_term(&mut self) -> Result {
        self.terms += 1;
        if self.terms > TERMS_MAX {
            self.fail("it has more than 65536 selectors and operands")
        } else {
            self.steps.charge(TERM_STEPS)
        }
    }

    /// `omits_dot`: the first segment is a name without a dot.
    fn segments(&mut self, mut omits_dot: bool) -> Result<Vec<Segment<'a>>> {
        let mut segments = Vec::new();
        loop {
            let is_recursive = self.accept("..");
            let has_dot = std::mem::take(&mut omits_dot) || is_recursive || self.accept(".");
            let selectors = if self.accept("[") {
                let mut selectors = smallvec::SmallVec::new();
                while selectors.is_empty() || self.accept(",") {
                    selectors.push(self.selector()?);
                }
                self.require("]")?;
                selectors
            } else if has_dot {
                SmallVec::from([self.bare_name()?])
            } else {
                return Ok(segments);
            };
            if segments.len() == SEGMENTS_MAX {
                return self.fail("it has more than 256 segments");
            }
            segments.push(Segment { is_recursive, selectors });
        }
    }

    fn bare_name(&mut self) -> Result<Selector<'a>> {
        self.count_term()?;
        match self.take_while(|byte| {
            byte.is_ascii_alphanumeric() || !byte.is_ascii() || b"-_:/+#%$^~`@".contains(&byte)
        }) {
            [] if self.accept("*") => Ok(Selector::Wildcard),
            [] => self.expected("a name or '*'"),
            name => Ok(Selector::Name(name.into())),
        }
    }

    fn selector(&mut self) -> Result<Selector<'a>> {
        self.count_term()?;
        if let Some(name) = self.string(self.dialect)? {
            return Ok(Selector::Name(name));
        } else if self.accept("*") {
            return Ok(Selector::Wildcard);
        } else if self.accept("?") {
            if self.filters == NESTED_FILTERS_MAX {
                return self.fail("it has more than 4 filters within each other");
            }
            self.filters += 1;
            let filter = self.any()?;
            self.filters -= 1;
            let tests_scalar = self.dialect == Dialect::Version8;
            return Ok(Selector::Filter { filter: Box::new(filter), tests_scalar });
        }
        let start = self.integer()?;
        if !self.accept(":") {
            return start.map_or_else(
                || self.expected("a quoted name, an index, a slice, '*' or '?'"),
                |index| Ok(Selector::Index(index)),
            );
        }
        let (start, end) = (start.unwrap_or(0), self.integer()?.unwrap_or(i64::MAX));
        match if self.accept(":") { self.integer()?.unwrap_or(1) } else { 1 } {
            ..=0 => self.fail("the step of a slice must be positive"),
            step => Ok(Selector::Slice { start, end, step: step.min(u32::MAX.into()) as usize }),
        }
    }

    /// An integer beyond 64 bits is out of range of any array, so it saturates.
    fn integer(&mut self) -> Result<Option<i64>> {
        let sign = if self.accept("-") { -1 } else { 1 };
        let append = |n: i64, digit: &u8| n.saturating_mul(10).saturating_add((digit - b'0').into());
        match self.take_while(|byte| byte.is_ascii_digit()) {
            [] if sign < 0 => self.expected("a digit"),
            [] => Ok(None),
            digits => Ok(Some(sign * digits.iter().fold(0, append))),
        }
    }

    /// Reads a quoted string, if one comes next, with the escapes of `dialect`.
    fn string(&mut self, dialect: Dialect) -> Result<Option<Cow<'a, [u8]>>> {
        let Some(quote @ (b'"' | b'\'')) = self.peek() else { return Ok(None) };
        self.at += 1;
        let mut string = Cow::from(self.take_while(|byte| byte != quote && byte != b'\\'));
        loop {
            let (byte, len) = match self.text[self.at..] {
                [] => return self.fail("a string has no closing quote"),
                [b'\\', byte @ (b'\\' | b'"' | b'\''), ..] => (byte, 2),
                [b'\\', _, ..] if dialect == Dialect::Rfc9535 => {
                    let Some((character, len)) = escapes::decode(&self.text[self.at..]) else {
                        return self.fail("a string has an invalid escape");
                    };
                    self.at += len;
                    string.to_mut().extend(character.encode_utf8(&mut [0; 4]).as_bytes());
                    continue;
                }
                [byte, ..] => (byte, 1),
            };
            self.at += len;
            if (byte, len) == (quote, 1) {
                return Ok(Some(string));
            }
            string.to_mut().push(byte);
        }
    }

    fn any(&mut self) -> Result<Filter<'a>> {
        self.joined("||", Filter::Any, |this| this.joined("&&", Filter::All, Self::test))
    }

    fn joined(
        &mut self,
        operator: &str,
        join: fn(Vec<Filter<'a>>) -> Filter<'a>,
        part: fn(&mut Self) -> Result<Filter<'a>>,
    ) -> Result<Filter<'a>> {
        let mut parts = vec![part(self)?];
        while self.accept(operator) {
            parts.push(part(self)?);
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { join(parts) })
    }

    fn test(&mut self) -> Result<Filter<'a>> {
        if self.tests == NESTED_TESTS_MAX {
            return self.fail("it has more than 64 expressions within each other");
        }
        self.tests += 1;
        let filter = if self.accept("!") {
            self.count_term()?;
            Filter::Not(Box::new(self.test()?))
        } else if self.accept("(") {
            self.any().and_then(|filter| self.require(")").map(|()| filter))?
        } else {
            self.comparison()?
        };
        self.tests -= 1;
        Ok(filter)
    }

    fn comparison(&mut self) -> Result<Filter<'a>> {
        let left = self.operand(self.dialect)?;
        let Some(operator) =
            ["==", "!=", "<=", ">=", "<", ">", "=~"].into_iter().find(|token| self.accept(token))
        else {
            return if matches!(left.start, Start::Literal(_)) {
                self.expected("a comparison")
            } else {
                Ok(Filter::Exists(left))
            };
        };
        // A regular expression decodes its own escapes. It has more of them, and `\b` is a word boundary
        // there.
        let right = self.operand(if operator == "=~" { Dialect::Version8 } else { self.dialect })?;
        Ok(match operator {
            "==" => Filter::Compare(left, Comparison::Equal, right),
            "!=" => Filter::Not(Box::new(Filter::Compare(left, Comparison::Equal, right))),
            "<" => Filter::Compare(left, Comparison::Less, right),
            "<=" => Filter::Compare(left, Comparison::LessOrEqual, right),
            ">" => Filter::Compare(right, Comparison::Less, left),
            ">=" => Filter::Compare(right, Comparison::LessOrEqual, left),
            _ if let Start::Literal(literal) = &right.start
                && let Kind::String(text) = literal.root().kind() =>
            {
                match Pattern::compile(text, self.steps)? {
                    Some(pattern) => Filter::Matches(left, pattern),
                    None => return self.fail("the regular expression is invalid, unsupported or too large"),
                }
            }
            _ => Filter::Compare(left, Comparison::Matches, right),
        })
    }

    /// `dialect` applies to a string literal.
    fn operand(&mut self, dialect: Dialect) -> Result<Operand<'a>> {
        self.count_term()?;
        for (token, start) in [("$", Start::Root), ("@", Start::Current)] {
            if self.accept(token) {
                return Ok(Operand { start, segments: self.segments(false)? });
            }
        }
        let literal = match self.string(dialect)? {
            Some(text) => Document::of(Kind::String(&text)),
            None => {
                let word = self.take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
                Document::parse(&word.to_ascii_lowercase())
                    .or_else(|_| self.expected("'@', '$', a string, a number, true, false or null"))?
            }
        };
        Ok(Operand { start: Start::Literal(literal), segments: Vec::new() })
    }
}
