//! Parses JSON text into the binary encoding. Scripts can read the errors, so their texts do not come from
//! the library.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::encoding::Encoder;
use super::{Document, Kind, Number, Result};
use crate::error::CommandError;

impl Document {
    /// Parses a JSON text. A repeated name has its first place and its last value.
    pub fn parse(text: &[u8]) -> Result<Self> {
        let mut encoder = Encoder::with_capacity(text.len() + 16);
        parse_into(&mut encoder, text)?;
        Ok(Self::from_encoded(&encoder.bytes))
    }

    /// The array of several JSON texts.
    pub fn parse_elements(texts: &[&[u8]]) -> Result<Self> {
        let mut encoder = Encoder::default();
        encoder.put(Kind::Array)?;
        texts.iter().try_for_each(|text| parse_into(&mut encoder, text))?;
        encoder.close();
        Ok(Self::from_encoded(&encoder.bytes))
    }
}

fn parse_into(encoder: &mut Encoder, text: &[u8]) -> Result {
    let invalid = |cause: &str| CommandError::new(format!("ERR invalid JSON: {cause}"));
    let text = str::from_utf8(text)
        .map_err(|error| invalid(&format!("the text is not UTF-8 at byte {}", error.valid_up_to() + 1)))?;
    let (mut parser, mut sink) = (serde_json::Deserializer::from_str(text), Sink { encoder, refusal: None });
    // The encoder limits the depth.
    parser.disable_recursion_limit();
    parser.deserialize_any(&mut sink).and_then(|()| parser.end()).map_err(|error| match sink.refusal {
        Some(refusal) => refusal,
        None if text.starts_with('\u{feff}') => invalid("the text starts with a byte order mark"),
        None if text.bytes().take(2).any(|byte| byte == 0) => {
            invalid("the text has NUL bytes, as UTF-16 does; send UTF-8")
        }
        None if error.is_eof() => invalid("the text ends before its value is complete"),
        None => invalid(&format!(
            "unexpected character or invalid value at line {} column {}",
            error.line(),
            error.column()
        )),
    })
}

struct Sink<'a> {
    encoder: &'a mut Encoder,
    /// The limit that has stopped the parser.
    refusal: Option<CommandError>,
}

type Parsed<E> = std::result::Result<(), E>;

impl Sink<'_> {
    #[inline]
    fn put<E: de::Error>(&mut self, value: Kind<'_>) -> Parsed<E> {
        self.encoder.put(value).map_err(|refusal| E::custom(self.refusal.insert(refusal)))
    }
}

impl<'de> DeserializeSeed<'de> for &mut Sink<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Parsed<D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Sink<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Parsed<E> {
        self.put(Kind::Null)
    }

    fn visit_bool<E: de::Error>(self, yes: bool) -> Parsed<E> {
        self.put(Kind::Boolean(yes))
    }

    fn visit_i64<E: de::Error>(self, n: i64) -> Parsed<E> {
        self.put(Kind::Number(Number::Signed(n)))
    }

    fn visit_u64<E: de::Error>(self, n: u64) -> Parsed<E> {
        self.put(Kind::Number(n.into()))
    }

    fn visit_f64<E: de::Error>(self, x: f64) -> Parsed<E> {
        self.put(Kind::Number(Number::Float(x)))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Parsed<E> {
        self.put(Kind::String(text.as_bytes()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Parsed<A::Error> {
        self.put(Kind::Array)?;
        while elements.next_element_seed(&mut *self)?.is_some() {}
        self.encoder.close();
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Parsed<A::Error> {
        self.put(Kind::Object)?;
        while members.next_key_seed(&mut *self)?.is_some() {
            members.next_value_seed(&mut *self)?;
        }
        self.encoder.close();
        Ok(())
    }
}
