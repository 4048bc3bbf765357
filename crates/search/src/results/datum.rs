//! The values that an aggregation computes with. Sorting, grouping, reducers and comparisons all use their
//! one order.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::rc::Rc;

use quorate_data::error::CommandError;
use quorate_data::number::format_g;

use crate::Result;
use crate::arguments::parse_number;
use crate::text::lowercase;

/// The longest string. It bounds the time of one function call.
const TEXT_BYTES_MAX: usize = 4 << 20;
const TOO_LONG: CommandError =
    CommandError::fixed("ERR an aggregation cannot compute with a string of more than 4 MiB");
/// The overhead of a shared allocation.
const ALLOCATION_BYTES: usize = 24;

/// A value. The variants are in sort order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Datum {
    Number(Number),
    Text(Rc<[u8]>),
    /// A value of a field that ignores case. No property has both these and `Text`.
    Caseless(Rc<Caseless>),
    List(Rc<List>),
    Null,
}

/// A double with a total order. There is one zero, and one NaN, whose sign would otherwise depend on the CPU.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Number(f64);

/// A string that is compared in lower case, and keeps its spelling for functions and the reply.
#[derive(Debug)]
pub(crate) struct Caseless {
    /// The spelling, and then the lower case unless that is the same.
    bytes: Box<[u8]>,
    spelled_len: usize,
}

/// Numbers and strings in one allocation, so that freeing a long list is quick.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct List {
    len: usize,
    /// For each element a length and that many bytes, or `NUMBER` and a double.
    bytes: Vec<u8>,
}

const NUMBER: u32 = u32::MAX;

impl Datum {
    pub(crate) fn text(text: &[u8]) -> Result<Self> {
        check_text_length(text.len()).map(|()| Self::Text(text.into()))
    }

    /// The value of a field that ignores case.
    pub(crate) fn caseless(text: &[u8]) -> Result<Self> {
        check_text_length(text.len())?;
        let lower = lowercase(text);
        let bytes = if *lower == *text { text.into() } else { [text, &lower].concat().into() };
        Ok(Self::Caseless(Rc::new(Caseless { bytes, spelled_len: text.len() })))
    }

    /// The same value, with a string that is compared by its bytes.
    pub(crate) fn with_case(&self) -> Self {
        match self {
            Self::Caseless(text) => Self::Text(text.spelled().into()),
            _ => self.clone(),
        }
    }

    /// The order for the operators of expressions. Values of one type are equal exactly if they sort and
    /// group as equal. An operand of another type is converted first. `None` if the values are neither equal
    /// nor ordered.
    pub(crate) fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Text(_), Self::Text(_)) | (Self::Caseless(_), Self::Caseless(_)) => Some(self.cmp(other)),
            (Self::Caseless(a), Self::Text(b)) => Some(a.lower().cmp(&lowercase(b))),
            (Self::Text(_), Self::Caseless(_)) => other.compare(self).map(Ordering::reverse),
            // Null, lists and NaN equal themselves, but have no order.
            _ if self == other => Some(Ordering::Equal),
            _ => self.to_number()?.partial_cmp(&other.to_number()?),
        }
    }

    /// A number, or a string that is one.
    pub(crate) fn to_number(&self) -> Option<f64> {
        match self {
            Self::Number(number) => Some(number.0),
            Self::Text(text) => parse_number(text),
            Self::Caseless(text) => parse_number(text.spelled()),
            Self::List(_) | Self::Null => None,
        }
    }

    /// A string, or a number as Redis prints it.
    pub(crate) fn to_text(&self) -> Option<Cow<'_, [u8]>> {
        match self {
            Self::Number(Number(number)) => {
                Some(integer_text(*number).unwrap_or_else(|| format_g(*number, 12)).into_bytes().into())
            }
            Self::Text(text) => Some(Cow::Borrowed(text)),
            Self::Caseless(text) => Some(Cow::Borrowed(text.spelled())),
            Self::List(_) | Self::Null => None,
        }
    }

    pub(crate) fn is_true(&self) -> bool {
        match self {
            Self::Number(number) => number.0 != 0.0,
            Self::Text(text) => !text.is_empty(),
            Self::Caseless(text) => !text.spelled().is_empty(),
            Self::List(list) => list.len > 0,
            Self::Null => false,
        }
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// The elements of a list, none for null, or else the value itself.
    pub(crate) fn elements(&self) -> impl Iterator<Item = Self> {
        let (mut single, mut rest) = match self {
            Self::List(list) => (None, &list.bytes[..]),
            Self::Null => (None, &[][..]),
            _ => (Some(self.clone()), &[][..]),
        };
        std::iter::from_fn(move || {
            let Some(length) = rest.split_off(..4) else { return single.take() };
            Some(match u32::from_le_bytes(length.try_into().ok()?) {
                NUMBER => f64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?).into(),
                length => Self::Text(rest.split_off(..length as usize)?.into()),
            })
        })
    }

    /// Its memory, as if nothing were shared.
    pub(crate) fn bytes(&self) -> usize {
        let allocated = match self {
            Self::Text(text) => ALLOCATION_BYTES + text.len(),
            Self::Caseless(text) => ALLOCATION_BYTES + size_of::<Caseless>() + text.bytes.len(),
            Self::List(list) => ALLOCATION_BYTES + size_of::<List>() + list.bytes.len(),
            Self::Number(_) | Self::Null => 0,
        };
        size_of::<Self>() + allocated
    }

    /// The cost of copying it, or of comparing it a few times.
    pub(crate) fn units(&self) -> usize {
        self.bytes() / 8
    }
}

impl From<f64> for Datum {
    fn from(number: f64) -> Self {
        Self::Number(Number(if number.is_nan() { f64::NAN.abs() } else { number + 0.0 }))
    }
}

impl From<bool> for Datum {
    fn from(is_true: bool) -> Self {
        f64::from(is_true).into()
    }
}

impl From<List> for Datum {
    fn from(list: List) -> Self {
        Self::List(Rc::new(list))
    }
}

impl<T: Into<Self>> From<Option<T>> for Datum {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, T::into)
    }
}

impl List {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Appends one of the [elements](Datum::elements) of a value.
    pub(crate) fn push(&mut self, element: &Datum) {
        match element {
            Datum::Number(number) => self.append(NUMBER, &number.0.to_le_bytes()),
            Datum::Text(text) => self.push_text(text),
            Datum::Caseless(text) => self.push_text(text.spelled()),
            Datum::List(_) | Datum::Null => unreachable!("an element is a number or a string"),
        }
    }

    pub(crate) fn push_text(&mut self, text: &[u8]) {
        self.append(text.len() as u32, text);
    }

    fn append(&mut self, length: u32, bytes: &[u8]) {
        self.len += 1;
        self.bytes.extend(length.to_le_bytes());
        self.bytes.extend_from_slice(bytes);
    }
}

impl Caseless {
    fn spelled(&self) -> &[u8] {
        &self.bytes[..self.spelled_len]
    }

    fn lower(&self) -> &[u8] {
        if self.bytes.len() > self.spelled_len { &self.bytes[self.spelled_len..] } else { &self.bytes }
    }
}

impl Ord for Caseless {
    fn cmp(&self, other: &Self) -> Ordering {
        self.lower().cmp(other.lower())
    }
}

impl PartialOrd for Caseless {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Caseless {
    fn eq(&self, other: &Self) -> bool {
        self.lower() == other.lower()
    }
}

impl Eq for Caseless {}

impl Ord for Number {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Number {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Number {}

pub(crate) fn check_text_length(bytes: usize) -> Result {
    if bytes > TEXT_BYTES_MAX { Err(TOO_LONG) } else { Ok(()) }
}

/// All digits of a number that is a 64-bit integer.
pub(super) fn integer_text(number: f64) -> Option<String> {
    (number.fract() == 0.0 && number.abs() < i64::MAX as f64).then(|| (number as i64).to_string())
}
