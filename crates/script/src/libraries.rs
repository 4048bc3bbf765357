//! The Lua libraries for scripts: `cjson`, `cmsgpack`, `bit`, `struct` (module `structs`), and the pattern
//! functions of `string` (modules `strings` and `pattern`).
//!
//! Each library charges the script's budget in proportion to its work (R13).

mod bit;
mod cjson;
pub(super) mod cmsgpack;
mod output;
mod pattern;
mod strings;
mod structs;

use std::rc::Rc;

use mlua::{Lua, Table, Value};

use super::{budget::SharedState, errors::error_here};

/// The steps for one call of a function that parses a part of a string.
const PARSE_CALL_STEPS: u64 = 40;

/// The steps for each value that such a function builds, without its bytes.
const PARSED_VALUE_STEPS: u64 = 20;

/// Creates a table of the libraries by name, for an interpreter with a limit of `memory` bytes.
pub(super) fn tables(lua: &Lua, shared: &Rc<SharedState>, memory: usize) -> mlua::Result<Table> {
    let tables = lua.create_table()?;
    tables.set("bit", bit::table(lua, shared)?)?;
    tables.set("cjson", cjson::table(lua, shared, memory)?)?;
    tables.set("cmsgpack", cmsgpack::table(lua, shared, memory)?)?;
    tables.set("struct", structs::table(lua, shared, memory)?)?;
    Ok(tables)
}

/// The functions that replace Lua's own in `string`.
pub(super) fn string_functions(lua: &Lua, shared: &Rc<SharedState>, memory: usize) -> mlua::Result<Table> {
    strings::table(lua, shared, memory)
}

/// Converts argument `n` to a number. As everywhere in Lua, a numeric string is accepted.
fn number_arg(lua: &Lua, value: Option<&Value>, n: usize, function: &str) -> mlua::Result<f64> {
    let number = match value {
        Some(value) => lua.coerce_number(value.clone())?,
        None => None,
    };
    number.ok_or_else(|| bad_arg(lua, value, n, function, "number"))
}

/// Charges for reading an argument, if it is a string. Lua counts the conversion to a number only once the
/// call has returned, which is too late for a call with thousands of arguments.
fn charge_string_arg(value: Option<&Value>, shared: &SharedState) -> mlua::Result<()> {
    match value {
        Some(Value::String(text)) => shared.charge_actual(text.as_bytes().len() as u64 / 16),
        _ => Ok(()),
    }
}

/// Converts argument `n` to a string. A number is accepted too.
fn string_arg(lua: &Lua, value: Option<&Value>, n: usize, function: &str) -> mlua::Result<mlua::String> {
    let string = match value {
        Some(value) => lua.coerce_string(value.clone())?,
        None => None,
    };
    string.ok_or_else(|| bad_arg(lua, value, n, function, "string"))
}

fn bad_arg(lua: &Lua, value: Option<&Value>, n: usize, function: &str, wanted: &str) -> mlua::Error {
    let got = value.map_or("no value", type_name);
    error_here(lua, &format!("bad argument #{n} to '{function}' ({wanted} expected, got {got})"))
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::LightUserData(_) => "userdata",
        Value::Integer(_) => "number",
        value => value.type_name(),
    }
}
