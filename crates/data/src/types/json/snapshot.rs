//! A document in a snapshot: its binary encoding, in fields of a fixed size.

use super::encoding::{self, Encoder, HEADER_BYTES};
use super::{DOCUMENT_BYTES_MAX, Document, Kind};
use crate::collection::{Builder, Collection, Fields};
use crate::value::Value;

const FIELD_BYTES: usize = 4096;

impl Collection for Document {
    fn layout(&self) -> u8 {
        0
    }

    fn field_count(&self) -> usize {
        self.byte_len().div_ceil(FIELD_BYTES)
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        let len = self.byte_len();
        let starts = (start..self.field_count()).map(|field| field * FIELD_BYTES);
        Box::new(starts.map(move |at| self.root().encoded_range(at..len.min(at + FIELD_BYTES))))
    }
}

impl Document {
    /// Rebuilds a document from its fields.
    pub fn builder() -> Box<dyn Builder> {
        Box::new(DocumentBuilder(Vec::new()))
    }
}

struct DocumentBuilder(Vec<u8>);

impl Builder for DocumentBuilder {
    fn push(&mut self, field: &[u8]) -> bool {
        let is_valid = (1..=FIELD_BYTES).contains(&field.len())
            && self.0.len().is_multiple_of(FIELD_BYTES)
            && self.0.len() < DOCUMENT_BYTES_MAX;
        if is_valid {
            self.0.extend_from_slice(field);
        }
        is_valid
    }

    /// The bytes are valid if encoding their value gives them again.
    fn finish(self: Box<Self>, layout: u8) -> Option<Value> {
        let mut encoder = Encoder::with_capacity(self.0.len());
        copy_value(&mut &self.0[..], &mut encoder, false)?;
        (layout == 0 && encoder.bytes == self.0).then(|| Value::Json(Document::from_encoded(&self.0)))
    }
}

fn copy_value(bytes: &mut &[u8], out: &mut Encoder, is_name: bool) -> Option<()> {
    let value = encoding::take(bytes)?;
    let kind = encoding::decode(value);
    out.put_checked(kind, is_name)?;
    if matches!(kind, Kind::Array | Kind::Object) {
        let mut body = &value[HEADER_BYTES..];
        while !body.is_empty() {
            if kind == Kind::Object {
                copy_value(&mut body, out, true)?;
            }
            copy_value(&mut body, out, false)?;
        }
        out.close();
    }
    Some(())
}
