//! The expressions of `APPLY` and `FILTER`. They are stored in postfix order, so only parsing is recursive.
//!
//! ```text
//! expression = operand (operator operand)*
//! operand    = ("!" | "-" | "+") operand | "(" expression ")" | "@" name | "$" name
//!            | string | number | "NULL" | name "(" [expression ("," expression)*] ")"
//! ```

use std::rc::Rc;

use quorate_data::error::CommandError;
use smallvec::SmallVec;

use super::functions::{self, Function, NEGATE, NOT, OPERATORS};
use super::matched_terms;
use crate::Result;
use crate::arguments::{parse_number, shown};
use crate::query::Term;
use crate::results::columns::Source;
use crate::results::datum::Datum;
use crate::results::reader::{Reader, Row};

const DEPTH_MAX: usize = 128;
const TOO_DEEP: CommandError = CommandError::fixed("ERR an expression may be nested at most 128 levels deep");

/// Gives names their meaning.
pub(super) trait Scope {
    fn property(&mut self, name: &[u8]) -> Result<Source>;
    fn parameter(&mut self, name: &[u8]) -> Result<Datum>;
    fn terms(&mut self) -> Rc<[Term]>;
}

pub(super) struct Expression(Vec<Operation>);

enum Operation {
    Constant(Datum),
    Read(Source),
    /// Replaces this many values with the result.
    Call(Function, usize),
    /// Replaces its limit with the result.
    MatchedTerms(Rc<[Term]>),
}

impl Expression {
    pub(super) fn parse(text: &[u8], scope: &mut dyn Scope) -> Result<Self> {
        let mut parser = Parser { text, rest: text, scope, operations: Vec::new() };
        parser.expression(0, 0)?;
        if parser.rest.is_empty() { Ok(Self(parser.operations)) } else { Err(parser.syntax_error()) }
    }

    pub(super) async fn evaluate(&self, row: &Row, reader: &Reader<'_>) -> Result<Datum> {
        let (mut stack, mut bytes) = (SmallVec::<Datum, 4>::new(), 0);
        for operation in &self.0 {
            let value = match operation {
                Operation::Constant(value) => value.clone(),
                Operation::Read(source) => reader.get(row, *source).await?,
                Operation::MatchedTerms(terms) => {
                    let limit = stack.pop().expect("the parser adds a limit");
                    bytes -= limit.bytes();
                    matched_terms::find(terms, &limit, row, reader).await?
                }
                Operation::Call(function, count) => {
                    let first = stack.len() - count;
                    let result = function.call(&stack[first..])?;
                    bytes -= stack.drain(first..).map(|argument| argument.bytes()).sum::<usize>();
                    result
                }
            };
            bytes += value.bytes();
            reader.memory.check(bytes)?;
            reader.budget.spend(2 * value.units()).await;
            stack.push(value);
        }
        Ok(stack.pop().expect("an expression has a value"))
    }
}

struct Parser<'a> {
    text: &'a [u8],
    rest: &'a [u8],
    scope: &'a mut dyn Scope,
    operations: Vec<Operation>,
}

impl Parser<'_> {
    /// Stops at an operator whose precedence is below `lowest`.
    fn expression(&mut self, lowest: u8, depth: usize) -> Result {
        self.operand(depth)?;
        while let Some((symbol, precedence, function)) =
            OPERATORS.iter().find(|(symbol, precedence, _)| *precedence >= lowest && self.accept(symbol))
        {
            self.expression(precedence + u8::from(*symbol != "^"), depth + 1)?;
            self.operations.push(Operation::Call(*function, 2));
        }
        Ok(())
    }

    fn operand(&mut self, depth: usize) -> Result {
        if depth > DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        let operation =
            match ["(", "+", "-", "!", "@", "$", "'", "\""].into_iter().find(|start| self.accept(start)) {
                Some("(") => return self.expression(0, depth + 1).and_then(|()| self.expect(")")),
                Some("+") => return self.operand(depth + 1),
                Some("-") => self.operand(depth + 1).map(|()| Operation::Call(NEGATE, 1))?,
                Some("!") => self.operand(depth + 1).map(|()| Operation::Call(NOT, 1))?,
                Some("@") => Operation::Read(self.name().and_then(|name| self.scope.property(&name))?),
                Some("$") => Operation::Constant(self.name().and_then(|name| self.scope.parameter(&name))?),
                Some(quote) => {
                    let text = self.unescape_while(|byte| quote.as_bytes() != [byte]);
                    self.expect(quote)?;
                    Operation::Constant(Datum::text(&text)?)
                }
                None if matches!(self.rest, [b'0'..=b'9' | b'.', ..]) => {
                    Operation::Constant(self.number()?.into())
                }
                None => match &self.name()?.to_ascii_lowercase()[..] {
                    name if self.accept("(") => self.call(name, depth + 1)?,
                    b"null" => Operation::Constant(Datum::Null),
                    b"inf" => Operation::Constant(f64::INFINITY.into()),
                    name => return Err(CommandError::new(format!("ERR Unknown symbol '{}'", shown(name)))),
                },
            };
        self.operations.push(operation);
        Ok(())
    }

    fn call(&mut self, name: &[u8], depth: usize) -> Result<Operation> {
        let mut count = 0;
        while !self.accept(")") {
            if count > 0 {
                self.expect(",")?;
            }
            self.expression(0, depth)?;
            count += 1;
        }
        if name == b"matched_terms" && count <= 1 {
            self.operations.extend((count == 0).then_some(Operation::Constant(Datum::Null)));
            return Ok(Operation::MatchedTerms(self.scope.terms()));
        }
        Ok(Operation::Call(functions::find(name, count)?, count))
    }

    fn number(&mut self) -> Result<f64> {
        let continues =
            |pair: &&[u8]| matches!(pair, [_, b'0'..=b'9' | b'.' | b'e' | b'E'] | [b'e' | b'E', b'+' | b'-']);
        let (text, rest) = self.rest.split_at(1 + self.rest.windows(2).take_while(continues).count());
        let number = parse_number(text).ok_or_else(|| self.syntax_error())?;
        self.rest = rest;
        Ok(number)
    }

    fn name(&mut self) -> Result<Vec<u8>> {
        let name = self.unescape_while(|byte| {
            byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'$' | 0x80..)
        });
        if name.is_empty() { Err(self.syntax_error()) } else { Ok(name) }
    }

    fn unescape_while(&mut self, is_part: impl Fn(u8) -> bool) -> Vec<u8> {
        let mut text = Vec::new();
        loop {
            let (byte, rest) = match self.rest {
                [b'\\', byte, rest @ ..] if byte.is_ascii_punctuation() || *byte == b' ' => (byte, rest),
                [byte, rest @ ..] if is_part(*byte) => (byte, rest),
                _ => return text,
            };
            text.push(*byte);
            self.rest = rest;
        }
    }

    /// Skips blanks, and then the symbol if it is next.
    fn accept(&mut self, symbol: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest.strip_prefix(symbol.as_bytes()).map(|rest| self.rest = rest).is_some()
    }

    fn expect(&mut self, symbol: &str) -> Result {
        if self.accept(symbol) { Ok(()) } else { Err(self.syntax_error()) }
    }

    fn syntax_error(&self) -> CommandError {
        let offset = self.text.len() - self.rest.len();
        CommandError::new(format!("ERR Syntax error at offset {offset} near '{}'", shown(self.rest)))
    }
}
