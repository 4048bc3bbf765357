//! The payload of FUNCTION DUMP: a sequence of libraries, followed by the usual footer.

use std::borrow::Cow;

use super::reader::Reader;
use super::{PayloadError, Version, check_footer, put_footer, save};
use crate::encodings::EncodingRules;
use crate::level::Behaviour;

/// The opcode before the source code of each library.
const FUNCTION: u8 = 245;

/// Serializes the source code of function libraries.
pub fn dump_functions<'a>(sources: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for source in sources {
        out.push(FUNCTION);
        save::put_blob(&mut out, source);
    }
    put_footer(&mut out, Version::default());
    out
}

/// Returns the source code of each library in a payload.
pub fn restore_functions<'a>(
    payload: &'a [u8],
    rules: &EncodingRules,
    level: &Behaviour,
) -> Result<Vec<Cow<'a, [u8]>>, PayloadError> {
    let (body, _) = check_footer(payload, rules.skips_checksums, level).ok_or(PayloadError::Footer)?;
    let mut reader = Reader::new(body, level.limits_decompression);
    take_sources(&mut reader).ok_or_else(|| PayloadError::from_reader(&reader))
}

fn take_sources<'a>(reader: &mut Reader<'a>) -> Option<Vec<Cow<'a, [u8]>>> {
    let mut sources = Vec::new();
    while !reader.is_empty() {
        if reader.byte()? != FUNCTION {
            return None;
        }
        sources.push(reader.container()?);
    }
    Some(sources)
}
