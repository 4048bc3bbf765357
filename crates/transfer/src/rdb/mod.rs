//! A streaming parser for the RDB files of Redis and Valkey. It reads one key at a time from a file or a
//! socket, and trusts no input.
//!
//! `input` reads the primitive encodings, `shapes` describes the layout of each value type, and `modules`
//! reads the data of modules.

mod input;
mod modules;
mod shapes;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read;

use anyhow::{Context, bail, ensure};
use quorate_data::listpack;
use quorate_data::rdb::file::{hash_of_zipmap, opcode, payload};
use quorate_data::value::Value;

use crate::fingerprint::decode;
use input::{EncodedString, Input};
pub(super) use modules::unsupported_module;
use shapes::Shape;

/// The types and opcodes that need special handling.
const STRING: u8 = 0;
const HASH: u8 = 4;
pub(super) const MODULE: u8 = 7;
const ZIPMAP: u8 = 9;
pub(super) const ARRAY: u8 = 28;
const TEMPLATE_HASH_LISTPACK: u8 = 30;
const TEMPLATE_HASH: u8 = 32;
const TEMPLATE: u8 = 242;
const KEY_META: u8 = 243;

/// The last RDB version that Redis and Valkey share, and its highest type number.
const SHARED: (u16, u8) = (11, 21);
const FIRST_VALKEY_VERSION: u16 = 80;
const TEMPLATES_BYTES_MAX: usize = 256 << 20;

/// A key in an RDB file.
pub(super) struct Key<'a> {
    pub(super) db: u64,
    pub(super) name: Cow<'a, [u8]>,
    /// The expiry time, or 0 for none.
    pub(super) expire_at_ms: u64,
    /// The offset of the key in the file.
    pub(super) offset: u64,
    kind: u8,
    version: u16,
    value: Cow<'a, [u8]>,
    /// The value, if it is an uncompressed string.
    pub(super) string: Option<Cow<'a, [u8]>>,
}

impl<'a> Key<'a> {
    /// Builds a key from a `DUMP` payload.
    pub(super) fn from_payload(
        db: u64,
        name: &'a [u8],
        expire_at_ms: u64,
        offset: u64,
        payload: &'a [u8],
    ) -> anyhow::Result<Self> {
        let [kind, value @ .., low, high, _, _, _, _, _, _, _, _] = payload else {
            bail!("a payload is too short")
        };
        let string = match (*kind == STRING).then(|| decode(payload)).flatten() {
            Some(Value::String(string)) => Some(string.bytes(&mut [0; _]).to_vec().into()),
            _ => None,
        };
        let version = u16::from_le_bytes([*low, *high]);
        Ok(Self {
            db,
            name: name.into(),
            expire_at_ms,
            offset,
            kind: *kind,
            version,
            value: value.into(),
            string,
        })
    }

    /// The size of the name and the serialized value, in bytes.
    pub(super) fn size(&self) -> u64 {
        (self.name.len() + self.value.len()) as u64
    }

    /// Whether the value is a string, in any encoding.
    pub(super) fn is_string(&self) -> bool {
        self.kind == STRING
    }

    /// Whether the value is a JSON document or a filter.
    pub(super) fn is_of_module(&self) -> bool {
        self.kind == MODULE
    }

    /// The type byte and the serialized value.
    pub(super) fn serialized(&self) -> (u8, &[u8]) {
        (self.kind, &self.value)
    }

    /// Returns the payload for `RESTORE`.
    pub(super) fn payload(&self) -> Vec<u8> {
        payload(self.kind, &self.value, if self.kind <= SHARED.1 { SHARED.0 } else { self.version })
    }
}

/// One item of an RDB file.
pub(super) enum Item<'a> {
    Key(Key<'a>),
    Function(Vec<u8>),
    /// An auxiliary field: its name and value.
    Aux(Vec<u8>, Vec<u8>),
    /// Data that Quorate does not support: a description, and the key if it has one.
    Unsupported(String, Option<Vec<u8>>),
}

/// The result of reading a complete RDB file.
pub(super) struct End {
    pub(super) len: u64,
    pub(super) checksum: u64,
    /// The bytes that were read beyond its end.
    pub(super) rest: Vec<u8>,
}

/// Calls `each` with every item of an RDB file. `len` is the length of the file, if known.
pub(super) fn read(
    source: impl Read,
    len: Option<u64>,
    mut each: impl FnMut(Item<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<End> {
    let mut input = Input::new(source, len);
    let version = version(&mut input).context("at offset 0")?;
    let mut reader =
        Reader { input, version, db: 0, expire_at_ms: 0, templates: BTreeMap::new(), templates_bytes: 0 };
    loop {
        reader.input.begin_item();
        let offset = reader.input.offset();
        let place = || format!("at offset {offset}");
        match reader.input.byte().with_context(place)? {
            opcode::END => return reader.end().with_context(place),
            kind => reader.item(kind, offset).with_context(place)?.map_or(Ok(()), &mut each)?,
        }
    }
}

fn version(input: &mut Input<impl Read>) -> anyhow::Result<u16> {
    let head: [u8; 9] = input.array()?;
    let number = |magic: &[u8]| str::from_utf8(head.strip_prefix(magic)?).ok()?.parse::<u16>().ok();
    match (number(b"REDIS"), number(b"VALKEY")) {
        (Some(version @ 1..FIRST_VALKEY_VERSION), _) | (_, Some(version @ FIRST_VALKEY_VERSION..)) => {
            Ok(version)
        }
        _ => bail!(
            "it is neither an RDB file nor an AOF, or Valkey has compressed the whole file: it begins with \
             \"{}\"",
            head.escape_ascii()
        ),
    }
}

struct Reader<R> {
    input: Input<R>,
    version: u16,
    db: u64,
    expire_at_ms: u64,
    /// Hash templates by ID: the number of shared field names, and their serialized list, which starts with
    /// that number.
    templates: BTreeMap<u64, (u64, Vec<u8>)>,
    templates_bytes: usize,
}

impl<R: Read> Reader<R> {
    fn is_valkey(&self) -> bool {
        self.version >= FIRST_VALKEY_VERSION
    }

    fn item(&mut self, kind: u8, offset: u64) -> anyhow::Result<Option<Item<'_>>> {
        let (is_valkey, input) = (self.is_valkey(), &mut self.input);
        match kind {
            opcode::SELECT => self.db = input.length()?,
            opcode::EXPIRETIME_MS => {
                self.expire_at_ms = i64::from_le_bytes(input.array()?).max(1).cast_unsigned()
            }
            opcode::EXPIRETIME => {
                self.expire_at_ms = (u64::from(u32::from_le_bytes(input.array()?)) * 1000).max(1)
            }
            opcode::FREQUENCY => input.skip(&[Shape::Bytes(1)])?,
            opcode::IDLE => input.skip(&[Shape::Lengths(1)])?,
            opcode::RESIZEDB => input.skip(&[Shape::Lengths(2)])?,
            opcode::SLOT_INFO => input.skip(&[Shape::Lengths(3)])?,
            opcode::AUX => return Ok(Some(Item::Aux(input.string()?, input.string()?))),
            opcode::FUNCTION => return Ok(Some(Item::Function(input.string()?))),
            opcode::MODULE_AUX => return Ok(input.module_aux()?.map(|what| Item::Unsupported(what, None))),
            KEY_META if is_valkey => {
                bail!(
                    "it was written during a slot migration to that server: save it again after the migration"
                )
            }
            KEY_META => {
                (0..input.length()?)
                    .try_for_each(|_| input.take(4).and_then(|_| input.skip_tagged().map(drop)))?;
                return Ok(Some(Item::Unsupported("module metadata of keys".to_owned(), None)));
            }
            TEMPLATE if !is_valkey => self.template()?,
            _ => return self.key(kind, offset),
        }
        Ok(None)
    }

    /// `None` for an empty collection, which old versions of Redis could save and later ones skip.
    fn key(&mut self, mut kind: u8, offset: u64) -> anyhow::Result<Option<Item<'_>>> {
        let (name, expire_at_ms) = (self.input.encoded_string()?, std::mem::take(&mut self.expire_at_ms));
        let (begin, mut string, mut made) = (self.input.at, None, None);
        match (kind, self.is_valkey()) {
            (STRING, _) => {
                string = Some(self.input.encoded_string()?)
                    .filter(|text| !matches!(text, EncodedString::Compressed(..)))
            }
            (MODULE, _) | (ARRAY, false) => {
                let name = self.input.bytes(&name)?.into_owned();
                let what = match kind {
                    MODULE => self.input.module_value()?,
                    _ => self.input.skip_array().map(|()| Some("arrays".to_owned()))?,
                };
                if let Some(what) = what {
                    return Ok(Some(Item::Unsupported(what, Some(name))));
                }
            }
            (ZIPMAP, _) => {
                (kind, made) =
                    (HASH, Some(hash_of_zipmap(&self.input.string()?).context("a hash is damaged")?));
            }
            // For both, the preceding type number is the same encoding with the field names inline.
            (TEMPLATE_HASH_LISTPACK | TEMPLATE_HASH, false) => {
                (made, kind) = (Some(self.with_template(kind)?), kind - 1)
            }
            (_, is_valkey) => match shapes::of(kind, is_valkey) {
                Some(shapes) if shapes::is_stream(kind) => made = self.stream(shapes)?,
                Some(shapes) => self.input.skip(shapes)?,
                None => bail!(
                    "it is damaged, or type {kind} of version {} is too new to be read or skipped",
                    self.version
                ),
            },
        }
        let input = &self.input;
        if shapes::is_empty(kind, input.get(begin..input.at)) {
            return Ok(None);
        }
        Ok(Some(Item::Key(Key {
            db: self.db,
            name: input.bytes(&name)?,
            expire_at_ms,
            offset,
            kind,
            version: self.version,
            value: made.map_or_else(|| input.get(begin..input.at).into(), Cow::Owned),
            string: string.map(|text| input.bytes(&text)).transpose()?,
        })))
    }

    /// Skips a stream. Old versions of Redis could save a wrong length, which Redis still loads. In that case
    /// this returns the value with the length corrected to the number of entries in its nodes.
    fn stream(&mut self, after_length: &[Shape]) -> anyhow::Result<Option<Vec<u8>>> {
        const LENGTH_OF_64_BITS: u8 = 0x81;
        let (input, mut entries) = (&mut self.input, 0_u64);
        let begin = input.at;
        for _ in 0..input.length()? {
            let (_first_id, node) = (input.encoded_string()?, input.encoded_string()?);
            let node = input.bytes(&node)?;
            let count = listpack::validate(&node).and_then(|_| listpack::elements(&node).next()?.int());
            entries = entries.wrapping_add(count.unwrap_or(0).cast_unsigned());
        }
        let (nodes, length, rest) = (begin..input.at, input.length()?, input.at);
        input.skip(after_length)?;
        Ok((length != entries).then(|| {
            [input.get(nodes), &[LENGTH_OF_64_BITS], &entries.to_be_bytes(), input.get(rest..input.at)]
                .concat()
        }))
    }

    fn template(&mut self) -> anyhow::Result<()> {
        let input = &mut self.input;
        let (id, begin, count) = (input.length()?, input.at, input.length()?);
        (0..count).try_for_each(|_| input.skip(&[Shape::Text]))?;
        self.templates_bytes += 64 + input.at - begin;
        ensure!(self.templates_bytes <= TEMPLATES_BYTES_MAX, "its hash templates take more than 256 MB");
        self.templates.insert(id, (count, input.get(begin..input.at).to_vec()));
        Ok(())
    }

    fn with_template(&mut self, kind: u8) -> anyhow::Result<Vec<u8>> {
        const NAMES_ONE_BY_ONE: u8 = 1;
        let input = &mut self.input;
        let (id, begin) = if kind == TEMPLATE_HASH {
            (Some(input.length()?), input.at)
        } else {
            let (begin, pack) = (input.at, input.string()?);
            let id = listpack::validate(&pack).and_then(|_| listpack::elements(&pack).next()?.int());
            (id.map(i64::cast_unsigned), begin)
        };
        let (count, names) =
            id.and_then(|id| self.templates.get(&id)).context("a hash lacks its template")?;
        if kind == TEMPLATE_HASH {
            (0..*count).try_for_each(|_| input.skip(&[Shape::Text]))?;
        }
        Ok([&[NAMES_ONE_BY_ONE], &names[..], input.get(begin..input.at)].concat())
    }

    fn end(&mut self) -> anyhow::Result<End> {
        let checksum = self.input.checksum();
        // With `rdbchecksum no`, the stored checksum is 0.
        let stored = if self.version >= 5 { u64::from_le_bytes(self.input.array()?) } else { 0 };
        ensure!(stored == 0 || stored == checksum, "it is damaged: the checksum does not match");
        Ok(End { len: self.input.offset(), checksum, rest: self.input.rest().to_vec() })
    }
}
