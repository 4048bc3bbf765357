//! Libraries of functions: one after the other, and the footer of every payload.

use std::borrow::Cow;

use super::{Refused, Version, check_footer, put_footer, reader::Reader, save};
use crate::{level::Behaviour, rules::Rules};

/// Stands before the source of a library.
const FUNCTION: u8 = 245;

/// Sources as a payload.
pub fn dump_functions<'a>(sources: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for source in sources {
        out.push(FUNCTION);
        save::put_blob(&mut out, source);
    }
    put_footer(&mut out, Version::default());
    out
}

/// The sources in a payload.
pub fn restore_functions<'a>(
    payload: &'a [u8],
    rules: &Rules,
    level: &Behaviour,
) -> Result<Vec<Cow<'a, [u8]>>, Refused> {
    let (body, _) = check_footer(payload, rules.skips_checksums, level).ok_or(Refused::Footer)?;
    let mut reader = Reader::new(body, level.limits_unpacking);
    take_sources(&mut reader).ok_or_else(|| Refused::by(&reader))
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
