//! Parses words, phrases, tags and their patterns.

use std::borrow::Cow;
use std::rc::Rc;

use quorate_data::error::CommandError;
use quorate_data::index_definition::FieldKind;

use super::limits::{PATTERN_BYTES, PHRASE_WORDS};
use super::parser::{Clause, NOTHING, Parser, combine};
use super::scanner::unescape;
use super::{Condition, Pattern, Phrase, Term, Wildcard};
use crate::Result;
use crate::text::{lowercase, split};

const FUZZY_EDITS_MAX: u8 = 3;
const EMPTY_NOT_INDEXED: CommandError =
    CommandError::fixed("ERR Use `INDEXEMPTY` in field creation to search for an empty value");

impl<'a> Parser<'a> {
    /// Reads `*` or a condition on the text fields in scope.
    pub(super) fn text(&mut self) -> Result<Clause> {
        if self.input.peek() == Some(b'%') {
            return self.fuzzy().map(|pattern| Some(self.term(pattern, false)));
        }
        if let Some(pattern) = self.wildcard(false)? {
            return Ok(Some(self.term(pattern, false)));
        }
        let star_before = self.input.accept("*");
        let is_parameter = self.input.peek() == Some(b'$');
        let quoted = if self.is_dialect_1() && self.input.peek() == Some(b'\'') {
            None
        } else {
            self.input.quoted()?
        };
        let text = quoted.map_or_else(|| self.word_or_parameter(), Ok)?;
        if text.is_empty() && quoted.is_none() && !is_parameter {
            return if star_before {
                Ok(Some(Condition::All))
            } else {
                Err(self.input.error("expected a condition"))
            };
        }
        if star_before || self.input.peek() == Some(b'*') {
            self.affix(star_before, normalize(text, false)).map(|pattern| Some(self.term(pattern, false)))
        } else if text.is_empty() {
            self.empty_text().map(Some)
        } else if quoted.is_some() {
            self.phrase(text)
        } else if is_parameter {
            Ok(Some(self.term(Pattern::Exact(normalize(text, false)), !self.options.is_verbatim)))
        } else {
            self.words(text)
        }
    }

    fn word_or_parameter(&mut self) -> Result<&'a [u8]> {
        Ok(self.parameter()?.unwrap_or_else(|| self.input.word()))
    }

    fn term(&self, pattern: Pattern, is_stemmed: bool) -> Condition {
        Condition::Term(Term { fields: Rc::clone(&self.scope), pattern, is_stemmed })
    }

    /// `None` for a stop word.
    fn exact_term(&self, text: &[u8], is_stemmed: bool) -> Option<Term> {
        (self.options.keeps_stop_words || !self.schema.is_stop_word(text)).then(|| Term {
            fields: Rc::clone(&self.scope),
            pattern: Pattern::Exact(text.to_vec()),
            is_stemmed,
        })
    }

    /// In dialect 1, the plain words after this one belong to the same operand.
    fn words(&mut self, mut word: &'a [u8]) -> Result<Clause> {
        let mut terms = Vec::new();
        loop {
            terms.extend(
                self.exact_term(&normalize(word, false), !self.options.is_verbatim).map(Condition::Term),
            );
            self.peek();
            let mut ahead = self.input;
            word = if self.is_dialect_1() { ahead.word() } else { &[] };
            if word.is_empty() || ahead.peek() == Some(b'*') {
                return Ok(combine(terms, Condition::And));
            }
            self.clauses.add(1)?;
            self.input = ahead;
        }
    }

    /// Reads a stop word that is the whole condition on a field. It matches the values that consist of it.
    /// Leaving it out would widen the query, and LangGraph's store would delete the records of other
    /// namespaces.
    pub(super) fn lone_stop_word(&mut self) -> Clause {
        let mut ahead = self.input;
        let is_grouped = ahead.accept("(");
        let word = normalize(ahead.skip_blanks().word(), false);
        // Dialect 1 skips single quotes, which Redis OM for Node.js writes.
        if self.is_dialect_1() {
            ahead.accept("'");
        }
        let is_closed = is_grouped && ahead.accept_all(&[")"]);
        let is_alone = match ahead.skip_blanks().peek() {
            next if is_grouped => is_closed && !(self.is_dialect_1() && next == Some(b'|')),
            next => matches!(next, None | Some(b'@' | b')')),
        };
        (is_alone && !word.is_empty() && self.schema.is_stop_word(&word)).then(|| {
            self.input = ahead;
            self.term(Pattern::Exact(word), false)
        })
    }

    fn phrase(&mut self, text: &[u8]) -> Result<Clause> {
        let mut terms = Vec::new();
        for word in split(text) {
            self.clauses.add(1)?;
            if word.len() == text.len() {
                return Ok(Some(self.term(Pattern::Exact(word.into_owned()), false)));
            }
            terms.extend(self.exact_term(&word, false));
        }
        PHRASE_WORDS.check(terms.len())?;
        if terms.len() < 2 {
            // Libraries test for equality with a phrase. Leaving out one without words would match other
            // values.
            return Ok(Some(terms.pop().map_or(NOTHING, Condition::Term)));
        }
        let parts = terms.into_iter().map(|term| vec![term]).collect();
        Ok(Some(Condition::Phrase(Phrase { parts, slop: 0, is_ordered: true, spans_values: false })))
    }

    fn empty_text(&self) -> Result<Condition> {
        if !self.scope.is_empty()
            && !self.scope.iter().any(|field| self.schema.definition.fields[*field].indexes_empty)
        {
            return Err(EMPTY_NOT_INDEXED);
        }
        Ok(self.term(Pattern::Exact(Vec::new()), false))
    }

    fn fuzzy(&mut self) -> Result<Pattern> {
        self.patterns.add(1)?;
        let mut edits = 0;
        while edits < FUZZY_EDITS_MAX && self.input.accept("%") {
            edits += 1;
        }
        self.input.skip_blanks();
        let word = normalize(self.word_or_parameter()?, false);
        if word.is_empty() {
            return Err(self.input.error("expected a word"));
        }
        PATTERN_BYTES.check(word.len())?;
        (0..edits).try_for_each(|_| self.input.expect("%"))?;
        Ok(Pattern::Fuzzy(String::from_utf8_lossy(&word).into(), edits))
    }

    /// Reads `w'…'` if it is next.
    fn wildcard(&mut self, keeps_case: bool) -> Result<Option<Pattern>> {
        if self.is_dialect_1() || !self.input.accept("w'") {
            return Ok(None);
        }
        self.patterns.add(1)?;
        let source = self.parameter()?.unwrap_or_else(|| self.input.until(|byte| byte == b'\''));
        self.input.expect("'")?;
        let source = if keeps_case { Cow::Borrowed(source) } else { lowercase(source) };
        Ok(Some(Pattern::Wildcard(Wildcard::new(&source)?)))
    }

    /// Reads the `*` after a text, if there is one.
    fn affix(&mut self, star_before: bool, text: Vec<u8>) -> Result<Pattern> {
        let pattern = match (star_before, self.input.accept("*")) {
            (false, false) => return Ok(Pattern::Exact(text)),
            (false, true) => Pattern::Prefix,
            (true, false) => Pattern::Suffix,
            (true, true) => Pattern::Infix,
        };
        if text.is_empty() {
            return Err(self.input.error("expected a word beside `*`"));
        }
        self.patterns.add(1)?;
        Ok(pattern(text))
    }

    /// Reads what follows `@name:{`.
    pub(super) fn tags(&mut self, name: &[u8]) -> Result<Condition> {
        let field = self.field_of_type(name, "TAG", self.is_negated)?;
        let keeps_case = field
            .is_some_and(|(_, field)| matches!(field.kind, FieldKind::Tag { is_case_sensitive: true, .. }));
        let mut patterns = vec![self.tag(keeps_case)?];
        while self.input.skip_blanks().accept("|") {
            patterns.push(self.tag(keeps_case)?);
        }
        self.input.expect("}")?;
        let Some((position, field)) = field else { return Ok(NOTHING) };
        if !field.indexes_empty && patterns.contains(&Pattern::Exact(Vec::new())) {
            return Err(EMPTY_NOT_INDEXED);
        }
        Ok(Condition::Tag(position, patterns))
    }

    fn tag(&mut self, keeps_case: bool) -> Result<Pattern> {
        self.values.add(1)?;
        self.input.skip_blanks();
        if let Some(pattern) = self.wildcard(keeps_case)? {
            return Ok(pattern);
        }
        let star_before = self.input.accept("*");
        let text = if let Some(text) = self.input.quoted()? { Cow::Borrowed(text) } else { self.bare_tag()? };
        self.affix(star_before, normalize(&text, keeps_case))
    }

    /// The blanks between two words of a tag count as one space.
    fn bare_tag(&mut self) -> Result<Cow<'a, [u8]>> {
        let mut text = Cow::Borrowed(match self.parameter()? {
            Some(value) if self.input.peek().is_some_and(|next| next.is_ascii_whitespace()) => value,
            Some(value) => return Ok(value.into()),
            None => self.tag_word()?.ok_or_else(|| self.input.error("expected a tag"))?,
        });
        while let Some(word) = self.tag_word()? {
            text.to_mut().push(b' ');
            text.to_mut().extend_from_slice(word);
        }
        Ok(text)
    }

    /// Reads a word of a tag. `$name` is a parameter only if the command has it, so that `{under $5}` needs
    /// no escape.
    fn tag_word(&mut self) -> Result<Option<&'a [u8]>> {
        let ends_word = |byte: u8| byte.is_ascii_whitespace() || matches!(byte, b'{' | b'}' | b'|' | b'*');
        let word = self.input.skip_blanks().until(ends_word);
        if let [b'$', name @ ..] = word
            && !self.is_dialect_1()
            && let Some(value) = self.options.param(name)
        {
            self.bytes.add(value.len())?;
            return Ok(Some(value));
        }
        Ok((!word.is_empty()).then_some(word))
    }
}

fn normalize(text: &[u8], keeps_case: bool) -> Vec<u8> {
    let text = unescape(text);
    if !keeps_case && let Cow::Owned(lower) = lowercase(&text) {
        return lower;
    }
    text.into_owned()
}
