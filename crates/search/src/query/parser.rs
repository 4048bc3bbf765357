//! A recursive-descent parser for the operators of a query. From the weakest to the strongest, they are:
//!
//! - in dialect 1: `~`, `-`, intersection, `@field:`, `|`, attributes, and the intersection of plain words;
//! - from dialect 2 on: `|`, intersection, the prefixes `~`, `-` and `@field:`, and attributes.

use std::borrow::Cow;
use std::mem::replace;
use std::rc::Rc;

use quorate_data::error::CommandError;
use quorate_data::index_definition::FieldKind;

use super::limits::{self, Limit};
use super::scanner::{Scanner, unescape};
use super::{Condition, Query, QueryOptions};
use crate::arguments::shown;
use crate::{Result, Schema};

/// The height of a tree is checked after this many groups of a chain. A check after each would take quadratic
/// time.
const GROUPS_PER_CHECK: usize = 64;
/// The most levels of the tree that one level of nesting adds: an intersection, a union, a union within a
/// field, and a weight.
const HEIGHT_PER_LEVEL: usize = 4;

/// No document.
pub(super) const NOTHING: Condition = Condition::Or(Vec::new());

/// `None` consists of stop words only, and is left out of the expression around it.
pub(super) type Clause = Option<Condition>;

pub(super) struct Parser<'a> {
    pub(super) schema: &'a Schema,
    pub(super) options: &'a QueryOptions<'a>,
    pub(super) input: Scanner<'a>,
    /// The names and positions of all fields, sorted.
    pub(super) names: Vec<(&'a [u8], usize)>,
    /// The text fields that `INFIELDS` allows.
    pub(super) text_fields: Rc<[usize]>,
    /// The text fields in which words are searched at this point of the query.
    pub(super) scope: Rc<[usize]>,
    pub(super) distance_names: Vec<Vec<u8>>,
    depth: usize,
    /// A group that was just read, and is the first operand of the group around it.
    first_operand: Option<Clause>,
    /// Whether this point of the query is within a negation.
    pub(super) is_negated: bool,
    /// The negations so far.
    negations: usize,
    pub(super) bytes: Limit,
    pub(super) clauses: Limit,
    pub(super) values: Limit,
    pub(super) patterns: Limit,
}

impl<'a> Parser<'a> {
    pub(super) fn new(schema: &'a Schema, options: &'a QueryOptions<'a>, text: &'a [u8]) -> Result<Self> {
        let fields = schema.definition.fields.iter().enumerate();
        let mut names = Vec::from_iter(fields.clone().map(|(position, field)| (&field.name[..], position)));
        names.sort_unstable();
        let texts =
            fields.filter(|(_, field)| field.is_indexed && matches!(field.kind, FieldKind::Text { .. }));
        let scope: Rc<[usize]> = texts.map(|(position, _)| position).collect();
        let mut parser = Self {
            schema,
            options,
            input: Scanner::new(text),
            names,
            text_fields: Rc::clone(&scope),
            scope,
            distance_names: Vec::new(),
            depth: 0,
            first_operand: None,
            is_negated: false,
            negations: 0,
            bytes: limits::BYTES,
            clauses: limits::CLAUSES,
            values: limits::VALUES,
            patterns: limits::PATTERNS,
        };
        parser.bytes.add(text.len())?;
        parser.clauses.add(options.fields.len() + options.filters.len())?;
        if !options.fields.is_empty() {
            parser.check_text_fields(options.fields, false)?;
            parser.scope = parser.text_fields_named(options.fields);
            parser.text_fields = Rc::clone(&parser.scope);
        }
        Ok(parser)
    }

    pub(super) fn query(mut self) -> Result<Query> {
        let clause = if self.peek().is_some() { self.expression()? } else { None };
        let knn = self.input.accept("=>").then(|| self.knn()).transpose()?;
        if self.peek().is_some() {
            return Err(self.input.error("expected the end of the query"));
        }
        let mut condition = clause.unwrap_or(NOTHING);
        self.options.proximity.apply_everywhere(&mut condition)?;
        if !self.options.filters.is_empty() {
            let filters = self.options.filters.iter().map(|(name, region)| self.within(name, region, false));
            condition = Condition::And(filters.chain([Ok(condition)]).collect::<Result<_>>()?);
        }
        if let Some(keys) = self.options.keys {
            self.values.add(keys.len())?;
            self.bytes.add(keys.iter().map(|key| key.len()).sum())?;
        }
        let keys = self.options.keys.map(|keys| keys.iter().map(|key| key.to_vec()).collect());
        Ok(Query { condition, keys, knn, distance_names: self.distance_names })
    }

    pub(super) fn is_dialect_1(&self) -> bool {
        self.options.dialect == 1
    }

    /// The first byte of the next operand or operator.
    pub(super) fn peek(&mut self) -> Option<u8> {
        self.input.skip_separators(!self.is_dialect_1());
        self.input.peek()
    }

    fn expression(&mut self) -> Result<Clause> {
        if self.is_dialect_1() { self.intersection(b"") } else { self.union(b"") }
    }

    /// Ends before an alternative that starts with one of `ends`.
    fn union(&mut self, ends: &[u8]) -> Result<Clause> {
        let mut parts = Vec::new();
        loop {
            parts.extend(if self.is_dialect_1() { self.operand() } else { self.intersection(b"") }?);
            self.peek();
            let end = self.input;
            if !self.input.accept("|") || self.peek().is_some_and(|next| ends.contains(&next)) {
                self.input = end;
                return Ok(combine(parts, Condition::Or));
            }
        }
    }

    /// Ends before an operand that starts with one of `ends`.
    fn intersection(&mut self, ends: &[u8]) -> Result<Clause> {
        let mut parts = Vec::new();
        loop {
            parts.extend(if self.is_dialect_1() { self.union(b"") } else { self.operand() }?);
            if self.peek().is_none_or(|next| b")|=".contains(&next) || ends.contains(&next)) {
                return Ok(combine(parts, Condition::And));
            }
        }
    }

    fn operand(&mut self) -> Result<Clause> {
        if let Some(clause) = self.first_operand.take() {
            return Ok(clause);
        }
        self.clauses.add(1)?;
        self.peek();
        let clause = if self.input.number_len().is_none() && self.input.accept("-") {
            return self.negation();
        } else if self.input.accept("~") {
            // Even with only stop words it matches every document, so that a hybrid query keeps its nearest
            // vectors.
            return Ok(Some(Condition::Optional(Box::new(self.prefixed(b"~")?.unwrap_or(NOTHING)))));
        } else if self.input.accept("(") {
            self.nested(Self::groups)?
        } else if self.input.accept("@") {
            return self.field_clause();
        } else if self.input.accept_all(&["ismissing", "(", "@"]) {
            Some(self.missing()?)
        } else {
            self.text()?
        };
        self.peek();
        self.with_attributes(clause)
    }

    /// Reads what follows a `(`, up to its `)`. Libraries write a list as `(((a | b) | c) | d)`, so groups
    /// that start together are read in a loop, from the innermost on.
    fn groups(&mut self) -> Result<Clause> {
        let mut inner_groups = 0;
        while self.peek() == Some(b'(') {
            self.input.accept("(");
            self.clauses.add(1)?;
            inner_groups += 1;
        }

        let mut clause = self.expression()?;
        self.input.expect(")")?;
        for remaining in (0..inner_groups).rev() {
            self.peek();
            self.first_operand = Some(self.with_attributes(clause)?);
            clause = self.expression()?;
            self.input.expect(")")?;

            // The tree stays flat only while the operator stays the same.
            if remaining % GROUPS_PER_CHECK == 0 {
                let levels = clause.as_ref().map_or(0, height) / HEIGHT_PER_LEVEL;
                limits::DEPTH.check(self.depth + levels.saturating_sub(2))?;
            }
        }
        Ok(clause)
    }

    fn negation(&mut self) -> Result<Clause> {
        self.negations += 1;
        let outer = replace(&mut self.is_negated, true);
        let clause = self.prefixed(b"-~\"")?;
        self.is_negated = outer;
        Ok(clause.map(Box::new).map(Condition::Not))
    }

    /// Reads the operand of `-` or `~`. In dialect 1, it extends to the next of `ends`.
    fn prefixed(&mut self, ends: &[u8]) -> Result<Clause> {
        self.nested(|this| if this.is_dialect_1() { this.intersection(ends) } else { this.operand() })
    }

    fn nested(&mut self, parse: impl FnOnce(&mut Self) -> Result<Clause>) -> Result<Clause> {
        self.depth += 1;
        limits::DEPTH.check(self.depth)?;
        let clause = parse(self);
        self.depth -= 1;
        clause
    }

    /// Reads what follows an `@`.
    fn field_clause(&mut self) -> Result<Clause> {
        let mut names = vec![self.input.name()?];
        if let Some(condition) = self.value_condition(&names[0])? {
            return self.with_attributes(Some(condition));
        }
        while self.input.accept_all(&["|"]) {
            self.clauses.add(1)?;
            self.input.skip_blanks().accept("@");
            names.push(self.input.name()?);
        }
        self.input.expect(":")?;
        // No field follows directly, so every recursion passes through `nested`.
        if self.peek() == Some(b'@') {
            return Err(self.input.error("expected a word"));
        }
        let inner = self.text_fields_named(&names);
        let (outer, negations) = (replace(&mut self.scope, inner), self.negations);
        let clause = match self.lone_stop_word() {
            Some(word) => self.with_attributes(Some(word)),
            None if self.is_dialect_1() => self.union(b"@"),
            None => self.operand(),
        }?;
        self.scope = outer;
        // `@field:*` tests no value, so the type does not matter.
        let is_known = |name: &Cow<'_, [u8]>| self.any_field(name).is_some();
        if !matches!(clause, Some(Condition::All)) || !names.iter().all(is_known) {
            self.check_text_fields(&names, self.is_negated || self.negations > negations)?;
        }
        Ok(clause)
    }

    /// Reads the condition after the name of a field, unless it is one on text.
    fn value_condition(&mut self, name: &[u8]) -> Result<Option<Condition>> {
        if self.input.skip_blanks().accept_all(&[":", "{"]) {
            self.tags(name).map(Some)
        } else if self.input.accept_all(&[":", "[", "VECTOR_RANGE"]) {
            self.vector_range(name).map(Some)
        } else if self.input.accept_all(&[":", "["]) {
            self.region(name).map(Some)
        } else {
            self.comparison(name)
        }
    }

    fn missing(&mut self) -> Result<Condition> {
        let name = self.input.name()?;
        self.input.expect(")")?;
        match self.field(&name) {
            Some((position, field)) if field.indexes_missing => Ok(Condition::Missing(position)),
            _ => Err(CommandError::new(format!(
                "ERR 'ismissing' requires field '{}' to be defined with 'INDEXMISSING'",
                shown(&name)
            ))),
        }
    }

    /// Reads `$name` if it is next, and returns its value. Each use counts towards the size of the query.
    pub(super) fn parameter(&mut self) -> Result<Option<&'a [u8]>> {
        if !self.input.accept("$") {
            return Ok(None);
        }
        if self.is_dialect_1() {
            return Err(self.input.error("parameters need DIALECT 2"));
        }
        let name = self.input.name()?;
        let unknown = || CommandError::new(format!("No such parameter `{}`", shown(&name)));
        let value = self.options.param(&name).ok_or_else(unknown)?;
        self.bytes.add(value.len())?;
        Ok(Some(value))
    }

    /// Reads a number, a keyword or a parameter, in brackets, in attributes or after a comparison.
    pub(super) fn argument(&mut self) -> Result<Cow<'a, [u8]>> {
        self.input.skip_blanks();
        if let Some(value) = self.parameter()? {
            return Ok(Cow::Borrowed(value));
        }
        match self.input.until(|byte| byte.is_ascii_whitespace() || b"()[]{}|,;=@$".contains(&byte)) {
            [] => Err(self.input.error("expected a value")),
            text => Ok(unescape(text)),
        }
    }
}

/// The number of operators above the deepest leaf.
fn height(condition: &Condition) -> usize {
    match condition {
        Condition::And(parts) | Condition::Or(parts) => 1 + parts.iter().map(height).max().unwrap_or(0),
        Condition::Not(inner) | Condition::Optional(inner) | Condition::Weighted(_, inner) => {
            1 + height(inner)
        }
        _ => 0,
    }
}

/// Joins operands. If the first has the same operator, it gets the others.
pub(super) fn combine(mut parts: Vec<Condition>, operator: fn(Vec<Condition>) -> Condition) -> Clause {
    if parts.len() < 2 {
        return parts.pop();
    }
    let first = parts.remove(0);
    let mut operands = match (first, operator(Vec::new())) {
        (Condition::And(inner), Condition::And(_)) | (Condition::Or(inner), Condition::Or(_)) => inner,
        (first, _) => vec![first],
    };
    operands.append(&mut parts);
    Some(operator(operands))
}
