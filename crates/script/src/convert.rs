//! Conversion of replies to Lua values, and checks on the keys of Lua tables.

use mlua::{Error, Lua, Table, Value};
use quorate_data::level::Behaviour;
use quorate_data::number::parse_i64;
use quorate_resp::{Value as Resp, ValueDecoder, ValueError, ValueLimits};

use crate::budget::SharedState;
use crate::fast_path::{has_had_address_keys, table_slots, why_unordered};

/// Creates an error table, as `redis.pcall` and `redis.error_reply` return it.
pub(super) fn error_table(lua: &Lua, text: &str) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    table.raw_set("err", text)?;
    Ok(table)
}

/// Converts an encoded reply to a Lua value. The inner error is the text of an error reply.
pub(super) fn to_lua(lua: &Lua, reply: &[u8], shared: &SharedState) -> mlua::Result<Result<Value, String>> {
    let resp3 = shared.resp.get() == 3;
    if let Some(value) = short_to_lua(lua, reply)? {
        return Ok(Ok(value));
    }
    if matches!(reply, b"$-1\r\n" | b"*-1\r\n" | b"_\r\n") {
        return Ok(Ok(null(resp3)));
    }
    match decode(reply) {
        Ok(Some(Resp::Error(text))) => Ok(Err(text)),
        Ok(Some(reply)) => {
            shared.count_unprotected(operations_of(&reply));
            value_to_lua(lua, &reply, resp3).map(Ok)
        }
        // The reply is incomplete, exceeds a limit of the decoder, or is a placeholder.
        Ok(None) | Err(_) => Ok(Err("ERR the reply is too large for a script".to_owned())),
    }
}

/// Decodes a reply in parts, so that the decoder never holds a second copy of it.
fn decode(reply: &[u8]) -> Result<Option<Resp>, ValueError> {
    const PART_BYTES: usize = 1 << 20;
    let mut decoder = ValueDecoder::new(ValueLimits::default());
    for part in reply.chunks(PART_BYTES) {
        decoder.feed(part);
        if let Some(value) = decoder.next()? {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

/// Converts a short integer reply.
pub(super) fn number(reply: &[u8]) -> Option<Value> {
    match reply {
        [b':', line @ .., b'\r', b'\n'] if line.len() < 15 => {
            parse_i64(line).map(|n| Value::Number(n as f64))
        }
        _ => None,
    }
}

/// Converts a bulk string or a status reply without a copy.
fn short_to_lua(lua: &Lua, reply: &[u8]) -> mlua::Result<Option<Value>> {
    let Some((kind, rest)) = reply.split_first() else { return Ok(None) };
    let Some(end) = memchr::memchr(b'\r', rest) else { return Ok(None) };
    let (line, rest) = rest.split_at(end);
    let body = rest.get(2..).unwrap_or_default();
    Ok(match kind {
        b'$' if !body.is_empty() => Some(Value::String(lua.create_string(&body[..body.len() - 2])?)),
        b'+' => match str::from_utf8(line) {
            Ok(text) => Some(Value::Table(lua.create_table_from([("ok", text)])?)),
            Err(_) => Some(wrapped(lua, "ok", Value::String(lua.create_string(line)?))?),
        },
        _ => None,
    })
}

fn wrapped(lua: &Lua, name: &str, value: Value) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(name, value)?;
    Ok(Value::Table(table))
}

/// The Lua value of a null reply.
fn null(resp3: bool) -> Value {
    if resp3 { Value::Nil } else { Value::Boolean(false) }
}

/// Converts a decoded reply to a Lua value. RESP2 needs only the first few cases.
fn value_to_lua(lua: &Lua, reply: &Resp, resp3: bool) -> mlua::Result<Value> {
    let to_lua = value_to_lua;
    let wrapped = |name: &str, value: Value| wrapped(lua, name, value);
    Ok(match reply {
        Resp::Int(n) => Value::Number(*n as f64),
        Resp::Bulk(bytes) => Value::String(lua.create_string(bytes)?),
        Resp::Null | Resp::NullArray => null(resp3),
        Resp::Simple(text) => wrapped("ok", Value::String(lua.create_string(text)?))?,
        Resp::Error(text) => wrapped("err", Value::String(lua.create_string(text)?))?,
        Resp::Array(items) | Resp::Push(items) => Value::Table(sequence(lua, items, resp3)?),
        Resp::Map(pairs) => {
            let map = lua.create_table()?;
            for (name, value) in pairs {
                map.raw_set(to_lua(lua, name, resp3)?, to_lua(lua, value, resp3)?)?;
            }
            wrapped("map", Value::Table(map))?
        }
        Resp::Set(items) => {
            let set = lua.create_table()?;
            for item in items {
                set.raw_set(to_lua(lua, item, resp3)?, true)?;
            }
            wrapped("set", Value::Table(set))?
        }
        Resp::Double(x) => wrapped("double", Value::Number(*x))?,
        Resp::Boolean(yes) => Value::Boolean(*yes),
        Resp::BigNumber(text) => wrapped("big_number", Value::String(lua.create_string(text)?))?,
        Resp::Verbatim { format, text } => {
            let table = lua.create_table()?;
            table.raw_set("format", lua.create_string(format)?)?;
            table.raw_set("string", lua.create_string(text)?)?;
            wrapped("verbatim_string", Value::Table(table))?
        }
        Resp::Attributed { value, .. } => to_lua(lua, value, resp3)?,
    })
}

/// At least the number of strings, tables and stores that [`value_to_lua`] makes.
fn operations_of(reply: &Resp) -> usize {
    /// The most for a value in a table with a marker, such as `ok` or `map`.
    const WRAPPED: usize = 10;
    let of_all = |items: &[Resp]| items.iter().map(|item| 1 + operations_of(item)).sum::<usize>();
    match reply {
        Resp::Int(_) | Resp::Null | Resp::NullArray | Resp::Boolean(_) => 0,
        Resp::Bulk(_) => 1,
        Resp::Array(items) | Resp::Push(items) => 1 + of_all(items),
        Resp::Set(items) => WRAPPED + of_all(items),
        Resp::Map(pairs) => {
            WRAPPED
                + pairs
                    .iter()
                    .map(|(name, value)| 1 + operations_of(name) + operations_of(value))
                    .sum::<usize>()
        }
        Resp::Attributed { value, .. } => operations_of(value),
        Resp::Simple(_) | Resp::Error(_) | Resp::Double(_) | Resp::BigNumber(_) | Resp::Verbatim { .. } => {
            WRAPPED
        }
    }
}

fn sequence(lua: &Lua, items: &[Resp], resp3: bool) -> mlua::Result<Table> {
    let table = lua.create_table_with_capacity(items.len(), 0)?;
    for (i, item) in items.iter().enumerate() {
        table.raw_set(i + 1, value_to_lua(lua, item, resp3)?)?;
    }
    Ok(table)
}

/// Counts the keys of a table, and checks that every node iterates over them in the same order.
///
/// # Errors
/// If a key is hashed by its address: a table, function, thread or userdata. From cluster version 9 on, also
/// if the table once had such a key, or too many keys that collide.
pub fn ordered_len(table: &Table, level: &Behaviour) -> mlua::Result<usize> {
    let unordered = || Error::RuntimeError(why_unordered(table));
    if level.checks_table_order && has_had_address_keys(table) {
        return Err(unordered());
    }

    let mut len = 0;
    // Converting the value to a bool avoids inspecting it.
    table.for_each(|key: Value, _: bool| {
        if matches!(key, Value::Table(_) | Value::Function(_) | Value::Thread(_) | Value::UserData(_)) {
            return Err(unordered());
        }
        len += 1;
        Ok(())
    })?;
    Ok(len)
}

/// The highest key and the number of keys of a table, if all keys are positive integers. Charges for the
/// traversal.
pub(super) fn integer_keys(table: &Table, shared: &SharedState) -> mlua::Result<Option<(f64, usize)>> {
    // The work would depend on addresses. `ordered_len` refuses such a table.
    if shared.level.checks_table_order && has_had_address_keys(table) {
        return Ok(None);
    }
    shared.charge_actual(table_slots(table) as u64 / 8)?;

    let (mut last, mut count, mut has_others) = (0.0_f64, 0, false);
    let looked = table.for_each(|key: Value, _: bool| {
        let number = match key {
            Value::Integer(n) => n as f64,
            Value::Number(x) => x,
            _ => 0.0,
        };
        match number >= 1.0 && number.fract() == 0.0 {
            true => (last, count) = (last.max(number), count + 1),
            false => {
                has_others = true;
                // This error only stops the iteration.
                return Err(Error::CoroutineUnresumable);
            }
        }
        Ok(())
    });
    if has_others { Ok(None) } else { looked.map(|()| Some((last, count))) }
}
