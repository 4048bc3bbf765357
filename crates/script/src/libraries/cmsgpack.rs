//! `cmsgpack`: MessagePack (the specification at github.com/msgpack).

use std::rc::Rc;

use mlua::{Lua, MultiValue, Table, Value};

use super::output::Output;
use super::{PARSE_CALL_STEPS, PARSED_VALUE_STEPS, number_arg, string_arg};
use crate::args::{function, function_of_any};
use crate::budget::SharedState;
use crate::convert::{integer_keys, ordered_len};
use crate::errors::error_here;
use crate::fast_path;

/// Deeper tables are packed as nil.
const PACK_DEPTH_MAX: usize = 16;

/// The maximum nesting depth when unpacking.
const UNPACK_DEPTH_MAX: usize = 1000;

/// The maximum number of values that one call returns.
const VALUES_MAX: usize = 4000;

/// The steps for each unpacked value.
pub(crate) const VALUE_STEPS: u64 = 2;

const BAD_FORMAT: &str = "Bad data format in input.";

/// The table `cmsgpack`.
pub(super) fn table(lua: &Lua, shared: &Rc<SharedState>, memory: usize) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    table.set("_NAME", "cmsgpack")?;
    table.set("_VERSION", "lua-cmsgpack 0.4.0")?;
    let state = shared.clone();
    table
        .set("pack", function_of_any(lua, move |lua, args: MultiValue| pack(lua, &args, &state, memory))?)?;
    let state = shared.clone();
    let general = function(lua, move |lua, args: MultiValue| {
        let (data, _) = data_and_offset(lua, &args, None, "unpack")?;
        drop(args);
        unpack(lua, &data.as_bytes(), usize::MAX, Charge::WholeInput, &state).map(|(values, _)| values)
    })?;
    table
        .set("unpack", if shared.mirrors_dedicated() { fast_path::unpack(lua, general)? } else { general })?;
    let state = shared.clone();
    table.set(
        "unpack_one",
        function(lua, move |lua, args: MultiValue| {
            let (data, offset) = data_and_offset(lua, &args, Some(1), "unpack_one")?;
            drop(args);
            unpack_some(lua, &data.as_bytes(), offset, 1, &state)
        })?,
    )?;
    let state = shared.clone();
    table.set(
        "unpack_limit",
        function(lua, move |lua, args: MultiValue| {
            let limit = number_arg(lua, args.get(1), 2, "unpack_limit")?;
            let (data, offset) = data_and_offset(lua, &args, Some(2), "unpack_limit")?;
            drop(args);
            unpack_some(lua, &data.as_bytes(), offset, limit.max(0.0) as usize, &state)
        })?,
    )?;
    Ok(table)
}

fn data_and_offset(
    lua: &Lua,
    args: &MultiValue,
    offset_at: Option<usize>,
    name: &str,
) -> mlua::Result<(mlua::String, usize)> {
    let data = string_arg(lua, args.front(), 1, name)?;
    let offset = match offset_at.and_then(|i| args.get(i)) {
        None | Some(Value::Nil) => 0.0,
        value => number_arg(lua, value, offset_at.unwrap_or(0) + 1, name)?,
    };
    if offset < 0.0 || offset > data.as_bytes().len() as f64 {
        let text = format!("Start offset {offset} greater than input length {}.", data.as_bytes().len());
        return Err(error_here(lua, &text));
    }
    Ok((data, offset as usize))
}

fn pack(lua: &Lua, args: &MultiValue, shared: &SharedState, memory: usize) -> mlua::Result<mlua::String> {
    if args.is_empty() {
        return Err(error_here(lua, "bad argument #0 to 'pack' (MessagePack pack needs input.)"));
    }
    let mut out = Output::new(memory);
    out.fill(shared, |out| args.iter().try_for_each(|value| put(lua, out, value, 0, shared)))?;
    shared.charge(out.len() as u64 / 4)?;
    out.to_lua(lua)
}

fn put(lua: &Lua, out: &mut Output, value: &Value, depth: usize, shared: &SharedState) -> mlua::Result<()> {
    match value {
        Value::Boolean(false) => out.push(0xc2),
        Value::Boolean(true) => out.push(0xc3),
        Value::Integer(n) => put_int(out, *n),
        Value::Number(x) => put_number(out, *x),
        Value::String(string) => put_string(out, &string.as_bytes()),
        Value::Table(table) if depth < PACK_DEPTH_MAX => {
            shared.charge(10)?;
            match sequence_len(table, shared)? {
                Some(len) => put_sequence(lua, out, table, len, depth, shared)?,
                None => put_map(lua, out, table, depth, shared)?,
            }
        }
        _ => out.push(0xc0),
    }
    // The final charge would fail too.
    if out.len() as u64 / 4 > shared.remaining() {
        shared.charge(out.len() as u64 / 4)?;
    }
    Ok(())
}

/// The length of a table whose keys are 1, 2, 3 and so on.
fn sequence_len(table: &Table, shared: &SharedState) -> mlua::Result<Option<usize>> {
    Ok(integer_keys(table, shared)?.and_then(|(last, count)| (last == count as f64).then_some(count)))
}

fn put_sequence(
    lua: &Lua,
    out: &mut Output,
    table: &Table,
    len: usize,
    depth: usize,
    shared: &SharedState,
) -> mlua::Result<()> {
    put_head(out, len, 0x90, 15, [0xdc, 0xdd]);
    for i in 1..=len {
        put(lua, out, &table.raw_get::<Value>(i)?, depth + 1, shared)?;
    }
    Ok(())
}

fn put_map(
    lua: &Lua,
    out: &mut Output,
    table: &Table,
    depth: usize,
    shared: &SharedState,
) -> mlua::Result<()> {
    let len = ordered_len(table, shared.level)?;
    shared.charge(len as u64)?;
    put_head(out, len, 0x80, 15, [0xde, 0xdf]);
    table.for_each(|key: Value, value: Value| {
        put(lua, out, &key, depth + 1, shared)?;
        put(lua, out, &value, depth + 1, shared)
    })
}

/// Writes a type and a length. A short length is part of the first byte, and a longer one follows in 16 or 32
/// bits.
fn put_head(out: &mut Output, len: usize, short: u8, short_max: usize, long: [u8; 2]) {
    if len <= short_max {
        out.push(short | len as u8);
    } else if let Ok(len) = u16::try_from(len) {
        out.push(long[0]);
        out.extend(len.to_be_bytes());
    } else {
        out.push(long[1]);
        out.extend((len as u32).to_be_bytes());
    }
}

fn put_string(out: &mut Output, bytes: &[u8]) {
    match u8::try_from(bytes.len()) {
        Ok(len @ 32..) => out.extend([0xd9, len]),
        _ => put_head(out, bytes.len(), 0xa0, 31, [0xda, 0xdb]),
    }
    out.extend(bytes);
}

fn put_number(out: &mut Output, x: f64) {
    if x.trunc() == x && (-9.2e18..9.2e18).contains(&x) {
        return put_int(out, x as i64);
    }
    if f64::from(x as f32) == x {
        out.push(0xca);
        out.extend((x as f32).to_be_bytes());
    } else {
        out.push(0xcb);
        out.extend(x.to_be_bytes());
    }
}

fn put_int(out: &mut Output, n: i64) {
    match n {
        0..=0x7f => out.push(n as u8),
        -32..=-1 => out.push(n as u8),
        0x80..=0xff => out.extend([0xcc, n as u8]),
        0x100..=0xffff => {
            out.push(0xcd);
            out.extend((n as u16).to_be_bytes());
        }
        0x1_0000..=0xffff_ffff => {
            out.push(0xce);
            out.extend((n as u32).to_be_bytes());
        }
        0x1_0000_0000.. => {
            out.push(0xcf);
            out.extend(n.to_be_bytes());
        }
        -0x80..=-33 => out.extend([0xd0, n as u8]),
        -0x8000..=-0x81 => {
            out.push(0xd1);
            out.extend((n as i16).to_be_bytes());
        }
        -0x8000_0000..=-0x8001 => {
            out.push(0xd2);
            out.extend((n as i32).to_be_bytes());
        }
        _ => {
            out.push(0xd3);
            out.extend(n.to_be_bytes());
        }
    }
}

/// Unpacks at most `limit` values. They are preceded by the offset of the next value, or by -1 at the end of
/// the data.
fn unpack_some(
    lua: &Lua,
    data: &[u8],
    offset: usize,
    limit: usize,
    shared: &SharedState,
) -> mlua::Result<MultiValue> {
    let charge = if shared.level.charges_actual_lua_work { Charge::AsRead } else { Charge::WholeInput };
    let (mut values, unread) = unpack(lua, &data[offset..], limit, charge, shared)?;
    values.push_front(Value::Number(if unread == 0 { -1.0 } else { (data.len() - unread) as f64 }));
    Ok(values)
}

/// How a call pays for its input.
#[derive(Clone, Copy)]
enum Charge {
    /// For all of it, in advance.
    WholeInput,
    /// For each value that it reads.
    AsRead,
}

/// Unpacks at most `limit` values, and returns them with the number of bytes that remain.
fn unpack(
    lua: &Lua,
    data: &[u8],
    limit: usize,
    charge: Charge,
    shared: &SharedState,
) -> mlua::Result<(MultiValue, usize)> {
    shared.charge(match charge {
        Charge::WholeInput => steps_of_input(data),
        Charge::AsRead => PARSE_CALL_STEPS,
    })?;

    let mut reader = Reader { lua, tokens: Tokens(data), charge, shared };
    let mut values = Vec::new();
    while values.len() < limit && !reader.tokens.0.is_empty() {
        if values.len() == VALUES_MAX {
            return Err(error_here(lua, "stack overflow (in function mp_unpack_full)"));
        }
        values.push(reader.value(0)?);
    }
    Ok((MultiValue::from_vec(values), reader.tokens.0.len()))
}

/// The steps for unpacking these bytes, in addition to those for the values.
pub(crate) fn steps_of_input(data: &[u8]) -> u64 {
    data.len() as u64 / 4
}

/// A value, or the start of a collection with its length.
#[derive(Clone, Copy)]
pub(crate) enum Token<'a> {
    Nil,
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    Sequence(usize),
    Map(usize),
}

impl Token<'_> {
    /// Whether a Lua table accepts it as a key.
    pub(crate) fn is_key(&self) -> bool {
        match self {
            Self::Nil => false,
            Self::Number(x) => !x.is_nan(),
            _ => true,
        }
    }
}

/// The input that is not read yet. An error is a message for the script.
pub(crate) struct Tokens<'a>(pub(crate) &'a [u8]);

impl<'a> Tokens<'a> {
    pub(crate) fn next(&mut self) -> Result<Token<'a>, &'static str> {
        let code = self.take(1)?[0];
        Ok(match code {
            0x00..=0x7f => Token::Number(f64::from(code)),
            0x80..=0x8f => Token::Map(usize::from(code & 0xf)),
            0x90..=0x9f => Token::Sequence(usize::from(code & 0xf)),
            0xa0..=0xbf => Token::String(self.take(usize::from(code & 0x1f))?),
            0xc0 => Token::Nil,
            0xc2 => Token::Boolean(false),
            0xc3 => Token::Boolean(true),
            0xca => Token::Number(f64::from(f32::from_bits(self.number(4)? as u32))),
            0xcb => Token::Number(f64::from_bits(self.number(8)?)),
            0xcc..=0xcf => Token::Number(self.number(1 << (code - 0xcc))? as f64),
            0xd0..=0xd3 => {
                let bytes = 1 << (code - 0xd0);
                let unused = 64 - 8 * bytes;
                Token::Number(((self.number(bytes)? << unused) as i64 >> unused) as f64)
            }
            0xc4 | 0xd9 => self.string(1)?,
            0xc5 | 0xda => self.string(2)?,
            0xc6 | 0xdb => self.string(4)?,
            0xdc => Token::Sequence(self.number(2)? as usize),
            0xdd => Token::Sequence(self.number(4)? as usize),
            0xde => Token::Map(self.number(2)? as usize),
            0xdf => Token::Map(self.number(4)? as usize),
            0xe0..=0xff => Token::Number(f64::from(code as i8)),
            _ => return Err(BAD_FORMAT),
        })
    }

    fn take(&mut self, len: usize) -> Result<&'a [u8], &'static str> {
        self.0.split_off(..len).ok_or("Missing bytes in input.")
    }

    /// Reads a big-endian unsigned integer of `bytes` bytes.
    fn number(&mut self, bytes: usize) -> Result<u64, &'static str> {
        Ok(self.take(bytes)?.iter().fold(0, |n, byte| n << 8 | u64::from(*byte)))
    }

    /// Reads a string whose length has `bytes` bytes.
    fn string(&mut self, bytes: usize) -> Result<Token<'a>, &'static str> {
        let len = self.number(bytes)? as usize;
        self.take(len).map(Token::String)
    }
}

struct Reader<'a> {
    lua: &'a Lua,
    tokens: Tokens<'a>,
    charge: Charge,
    shared: &'a SharedState,
}

impl Reader<'_> {
    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        if depth > UNPACK_DEPTH_MAX {
            return Err(error_here(self.lua, BAD_FORMAT));
        }
        self.shared.charge(VALUE_STEPS)?;

        let unread = self.tokens.0;
        let token = self.tokens.next().map_err(|text| error_here(self.lua, text))?;
        if let Charge::AsRead = self.charge {
            let read = &unread[..unread.len() - self.tokens.0.len()];
            self.shared.charge(PARSED_VALUE_STEPS + steps_of_input(read))?;
        }

        Ok(match token {
            Token::Nil => Value::Nil,
            Token::Boolean(yes) => Value::Boolean(yes),
            Token::Number(x) => Value::Number(x),
            Token::String(bytes) => Value::String(self.lua.create_string(bytes)?),
            Token::Sequence(len) => self.sequence(len, depth)?,
            Token::Map(len) => self.map(len, depth)?,
        })
    }

    fn sequence(&mut self, len: usize, depth: usize) -> mlua::Result<Value> {
        let table = self.lua.create_table()?;
        for i in 1..=len {
            table.raw_set(i, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn map(&mut self, len: usize, depth: usize) -> mlua::Result<Value> {
        let table = self.lua.create_table()?;
        for _ in 0..len {
            let (key, value) = (self.value(depth + 1)?, self.value(depth + 1)?);
            let is_nan = matches!(key, Value::Number(x) if x.is_nan());
            if key.is_nil() || is_nan {
                return Err(error_here(self.lua, BAD_FORMAT));
            }
            table.raw_set(key, value)?;
        }
        Ok(Value::Table(table))
    }
}
