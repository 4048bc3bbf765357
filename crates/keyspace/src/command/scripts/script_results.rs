//! Converts the Lua result of a script to a reply.

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_script::mlua::{self, Table, Value};
use quorate_script::{ScriptValue, is_array, ordered_len, table_slots};

use crate::command::reply::Reply;

/// Deepest nesting of a result.
const DEPTH_MAX: usize = 500;

/// The most slots that the maps and sets of a result may have beyond what their elements need. A table keeps
/// its slots when it is emptied, and a result can contain it any number of times.
const SPARE_SLOTS_MAX: usize = 1 << 26;

/// The most bytes that the errors within a result may have. Only the code of an error counts towards the size
/// of a reply, and a result can contain one error any number of times.
const ERROR_BYTES_MAX: usize = 64 << 20;

/// Writes the result of a script as a reply. With `resp3` (after `redis.setresp(3)`) a boolean stays a
/// boolean; otherwise it becomes 1 or null.
///
/// # Errors
/// If Lua runs out of memory, or the result exceeds a limit. Part of the reply may have been written.
pub(crate) fn to_reply(
    value: ScriptValue<'_>,
    resp3: bool,
    level: &Behaviour,
    reply: &mut Reply<'_>,
) -> mlua::Result<()> {
    match value {
        ScriptValue::Text(text) => reply.bulk(text),
        ScriptValue::Lua(value) => Writer {
            resp3,
            level,
            stops_at_limit: level.measures_contents,
            skips_markers_of_arrays: level.charges_commands,
            has_whole_doubles: level.converts_numbers_as_redis,
            spare_slots: 0,
            error_bytes: 0,
            reply,
        }
        .put(value, 0)?,
    }
    Ok(())
}

struct Writer<'a, 'b> {
    resp3: bool,
    level: &'a Behaviour,
    /// Tables can contain each other many times, so a small result can have any number of elements.
    stops_at_limit: bool,
    /// Looking for a marker allocates, and that can fail. The released cluster versions keep that failure.
    skips_markers_of_arrays: bool,
    /// `mlua` presents a whole number as an integer. The released cluster versions do not take that for a
    /// double.
    has_whole_doubles: bool,
    /// What counts towards [`SPARE_SLOTS_MAX`] so far.
    spare_slots: usize,
    /// What counts towards [`ERROR_BYTES_MAX`] so far.
    error_bytes: usize,
    reply: &'a mut Reply<'b>,
}

impl Writer<'_, '_> {
    fn put(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        if depth > DEPTH_MAX {
            self.reply.error(&CommandError::fixed("ERR reached lua stack limit"));
            return Ok(());
        }
        match value {
            Value::String(string) => self.reply.bulk(&string.as_bytes()),
            Value::Boolean(yes) if self.resp3 => self.reply.boolean(*yes),
            Value::Boolean(true) => self.reply.int(1),
            Value::Integer(n) => self.reply.int(*n),
            Value::Number(n) => self.reply.int(truncated(*n)),
            Value::Table(_) if self.stops_at_limit && self.reply.is_too_large() => self.reply.null(),
            Value::Table(table) => return self.put_table(table, depth),
            _ => self.reply.null(),
        }
        Ok(())
    }

    fn put_table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        if !(self.skips_markers_of_arrays && is_array(table)) && self.put_marked(table, depth)? {
            return Ok(());
        }
        // Count first instead of collecting: only a few Lua references may be alive at a time (see
        // `quorate-script`).
        let mut len = 0;
        while table.raw_get::<Option<bool>>(len + 1)?.is_some() {
            len += 1;
        }
        self.reply.array(len);
        (1..=len).try_for_each(|i| self.put(&table.raw_get::<Value>(i)?, depth + 1))
    }

    /// Writes a table whose type is marked by a field, such as `err` or `map`. Returns false if it has no
    /// such field.
    fn put_marked(&mut self, table: &Table, depth: usize) -> mlua::Result<bool> {
        if let Value::String(text) = table.raw_get::<Value>("err")? {
            self.error_bytes += text.as_bytes().len();
            if self.level.charges_actual_lua_work && self.error_bytes > ERROR_BYTES_MAX {
                return Err(mlua::Error::runtime("the errors in the result are too long"));
            }
            self.reply.error(&CommandError::new(text.to_string_lossy()));
            return Ok(true);
        }
        if let Value::String(text) = table.raw_get::<Value>("ok")? {
            self.reply.simple(&text.to_string_lossy().replace(['\r', '\n'], " "));
            return Ok(true);
        }
        let double = table.raw_get::<Value>("double")?;
        let whole = double.as_i64().filter(|_| self.has_whole_doubles);
        if let Some(x) = double.as_f64().or(whole.map(|n| n as f64)) {
            self.reply.double(x);
            return Ok(true);
        }
        if let Value::Table(map) = table.raw_get::<Value>("map")? {
            self.put_pairs(&map, true, depth)?;
            return Ok(true);
        }
        if let Value::Table(set) = table.raw_get::<Value>("set")? {
            self.put_pairs(&set, false, depth)?;
            return Ok(true);
        }
        if let Value::String(number) = table.raw_get::<Value>("big_number")? {
            self.reply.big_number(&number.to_string_lossy().replace(['\r', '\n'], " "));
            return Ok(true);
        }
        match table.raw_get::<Value>("verbatim_string")? {
            Value::Table(verbatim) => self.put_verbatim(&verbatim),
            _ => Ok(false),
        }
    }

    /// Writes a map, or its keys as a set.
    fn put_pairs(&mut self, table: &Table, is_map: bool, depth: usize) -> mlua::Result<()> {
        let len = ordered_len(table, self.level)?;
        self.spare_slots += table_slots(table).saturating_sub(4 * (len + 1));
        if self.level.charges_actual_lua_work && self.spare_slots > SPARE_SLOTS_MAX {
            return Err(mlua::Error::runtime("the result has too many tables that were emptied"));
        }

        if is_map {
            self.reply.map(len);
        } else {
            self.reply.set(len);
        }
        table.for_each(|name: Value, value: Value| {
            self.put(&name, depth + 1)?;
            if is_map { self.put(&value, depth + 1) } else { Ok(()) }
        })
    }

    fn put_verbatim(&mut self, verbatim: &Table) -> mlua::Result<bool> {
        let (format, text) = (verbatim.raw_get::<Value>("format")?, verbatim.raw_get::<Value>("string")?);
        let (Value::String(format), Value::String(text)) = (format, text) else { return Ok(false) };
        let Ok(format) = <[u8; 3]>::try_from(&format.as_bytes()[..]) else { return Ok(false) };
        self.reply.verbatim(format, &text.as_bytes());
        Ok(true)
    }
}

/// Converts as a C cast does on the platforms that Redis runs on.
fn truncated(n: f64) -> i64 {
    if (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&n) { n as i64 } else { i64::MIN }
}
