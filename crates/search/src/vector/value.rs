//! A vector in the element type of its field. Its length is right and its elements are finite.

use half::{bf16, f16};

use quorate_data::error::CommandError;
use quorate_data::index_definition::{ElementType, VectorOptions};

use super::metric::{self, View};
use crate::Result;

const OUT_OF_RANGE: CommandError =
    CommandError::fixed("ERR a vector element is not a finite number in the range of the field's type");

/// The vector of a document or a query.
#[derive(Clone, Debug, PartialEq)]
pub struct Vector {
    bytes: Box<[u8]>,
    squared_norm: f64,
}

impl Vector {
    /// Reads little-endian elements.
    ///
    /// # Errors
    /// If the size is wrong, or an element is infinite or NaN.
    pub fn from_blob(options: &VectorOptions, blob: &[u8]) -> Result<Self> {
        let (size, expected) = (blob.len(), options.dimensions * options.element.bytes());
        if size != expected {
            return Err(CommandError::new(format!(
                "Error parsing vector similarity query: query vector blob size ({size}) does not match \
                 index's expected size ({expected})."
            )));
        }
        Self::new(options.element, blob.into())
    }

    /// Rounds numbers to the element type.
    ///
    /// # Errors
    /// If their count is wrong, or one is outside the range of the type.
    pub fn from_numbers(options: &VectorOptions, numbers: impl Iterator<Item = f64>) -> Result<Self> {
        let expected = options.dimensions * options.element.bytes();
        let mut bytes = Vec::with_capacity(expected);
        for number in numbers.take(options.dimensions + 1) {
            match options.element {
                ElementType::Float64 => bytes.extend(number.to_le_bytes()),
                ElementType::Float32 => bytes.extend((number as f32).to_le_bytes()),
                // The constant variants round alike on every CPU.
                ElementType::Float16 => bytes.extend(f16::from_f64_const(number).to_le_bytes()),
                ElementType::BFloat16 => bytes.extend(bf16::from_f64_const(number).to_le_bytes()),
                ElementType::Int8 if (-128.0..=127.0).contains(&number) => {
                    bytes.push(number.round() as i8 as u8)
                }
                ElementType::Uint8 if (0.0..=255.0).contains(&number) => bytes.push(number.round() as u8),
                ElementType::Int8 | ElementType::Uint8 => return Err(OUT_OF_RANGE),
            }
        }
        if bytes.len() != expected {
            return Err(CommandError::new(format!(
                "ERR the vector must have {} elements",
                options.dimensions
            )));
        }
        Self::new(options.element, bytes.into())
    }

    fn new(element: ElementType, bytes: Box<[u8]>) -> Result<Self> {
        let squared_norm = metric::dot(element, &bytes, &bytes);
        let is_finite = match element {
            ElementType::Float64 => bytes.as_chunks().0.iter().all(|&x| f64::from_le_bytes(x).is_finite()),
            ElementType::Float16 => bytes.as_chunks().0.iter().all(|&x| f16::from_le_bytes(x).is_finite()),
            _ => squared_norm.is_finite(),
        };
        if is_finite { Ok(Self { bytes, squared_norm }) } else { Err(OUT_OF_RANGE) }
    }

    pub(crate) fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn view(&self) -> View<'_> {
        View { bytes: &self.bytes, squared_norm: self.squared_norm }
    }
}
