//! The data of modules: an ID, and then elements that each start with a type tag.

use std::io::Read;

use anyhow::bail;
use quorate_data::rdb::module::is_supported;

use super::input::Input;
use crate::indexes;

/// The low bits of an ID are the version of the encoding. The others are nine characters.
const VERSION_BITS: u32 = 10;

#[derive(PartialEq, Eq)]
enum Element {
    End,
    Zero,
    Other,
}

fn type_name(id: u64) -> String {
    let letters: Vec<char> = ('A'..='Z').chain('a'..='z').chain('0'..='9').chain(['-', '_']).collect();
    (0..9).map(|n| letters[(id >> (58 - 6 * n)) as usize % 64]).collect()
}

/// Describes the values of a type that Quorate cannot load. It names the version if Quorate loads another
/// one.
fn describe(id: u64) -> String {
    let (name, version) = (type_name(id), id % (1 << VERSION_BITS));
    match (0..1 << VERSION_BITS).any(|other| is_supported(id - version + other)) {
        true => format!("values of the module {name} in encoding version {version}"),
        false => format!("values of the module {name}"),
    }
}

/// Describes the type of a module value, unless Quorate supports it.
pub(crate) fn unsupported_module(value: &[u8]) -> Option<String> {
    let [0x81, id @ ..] = *value.first_chunk::<9>()? else { return None };
    Some(u64::from_be_bytes(id)).filter(|id| !is_supported(*id)).map(describe)
}

impl<R: Read> Input<R> {
    /// Reads a module value into the buffer. If its type is unsupported, skips it and returns a description.
    pub(super) fn module_value(&mut self) -> anyhow::Result<Option<String>> {
        let id = self.length()?;
        if !is_supported(id) {
            return self.skip_tagged().map(|_| Some(describe(id)));
        }
        while self.element()? != Element::End {}
        Ok(None)
    }

    /// Skips the auxiliary data of a module, and describes it unless it is empty. An unused module, such as
    /// search without an index, saves nothing or counts of zero.
    pub(super) fn module_aux(&mut self) -> anyhow::Result<Option<String>> {
        let (id, _before_or_after_keys) = (self.length()?, self.element()?);
        Ok(self.skip_tagged()?.then(|| match &*type_name(id) {
            "ft_index0" => indexes::METADATA.to_owned(),
            name => format!("data of the module {name}"),
        }))
    }

    /// Skips module data, none of which stays in the buffer. Returns whether it has anything but zeros.
    pub(super) fn skip_tagged(&mut self) -> anyhow::Result<bool> {
        let mut has_data = false;
        loop {
            self.begin_item();
            match self.element()? {
                Element::End => return Ok(has_data),
                element => has_data |= element == Element::Other,
            }
        }
    }

    fn element(&mut self) -> anyhow::Result<Element> {
        match self.length()? {
            0 => return Ok(Element::End),
            1 | 2 => return Ok(if self.length()? == 0 { Element::Zero } else { Element::Other }),
            3 => _ = self.take(4)?,
            4 => _ = self.take(8)?,
            5 => _ = self.encoded_string()?,
            tag => bail!("it is damaged: invalid module opcode {tag}"),
        }
        Ok(Element::Other)
    }
}
