//! `cjson`: JSON, with the limits and the error messages of Lua CJSON.
//!
//! `settings` has the settings functions, `level6` their variants below cluster version 7, and `numbers` the
//! number parser.

mod level6;
mod numbers;
mod settings;

use std::rc::Rc;

use mlua::{Function, LightUserData, Lua, MultiValue, Table, Value};
use quorate_data::number::format_g;

use self::{
    numbers::NoNumber,
    settings::{DEPTH_MAX, InvalidNumbers, Settings, Store},
};
use super::{string_arg, type_name};
use crate::{
    args::{function, function_of_any},
    budget::SharedState,
    convert::{integer_keys, ordered_len},
    errors::error_here,
};

/// A table is encoded as an array if this field of its metatable is true.
const ARRAY_MARK: &str = "__is_cjson_array";

/// The steps charged for `cjson.new()`.
const NEW_STEPS: u64 = 1000;

/// The state that all `cjson` tables of an interpreter share.
struct Library {
    shared: Rc<SharedState>,
    /// The memory limit of the interpreter, in bytes. A longer text cannot become a Lua string.
    text_bytes_max: usize,
    /// Lua's `guard`, which makes a table read-only. Set from cluster version 7 on.
    guard: Option<Function>,
}

/// Creates the `cjson` table for an interpreter with a limit of `memory` bytes. Its settings return to the
/// defaults for each run.
pub(super) fn table(lua: &Lua, shared: &Rc<SharedState>, memory: usize) -> mlua::Result<Table> {
    let guard = shared.level.follows_redis_8_8.then(|| lua.globals().get("guard")).transpose()?;
    instance(lua, &Rc::new(Library { shared: shared.clone(), text_bytes_max: memory, guard }))
}

/// A `cjson` table with settings of its own.
fn instance(lua: &Lua, library: &Rc<Library>) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    table.set("_NAME", "cjson")?;
    table.set("_VERSION", "2.1.0")?;
    table.set("null", Value::NULL)?;
    let store = Store::new(&library.shared);
    let (common, own) = (library.clone(), store.clone());
    table.set(
        "encode",
        function_of_any(lua, move |lua, args: MultiValue| encode(lua, &args, own.get(), &common))?,
    )?;
    let (common, own) = (library.clone(), store.clone());
    table
        .set("decode", function(lua, move |lua, args: MultiValue| decode(lua, &args, own.get(), &common))?)?;
    if !library.shared.level.follows_redis_8_8 {
        level6::add_functions(lua, &table, &store)?;
        return Ok(table);
    }
    settings::add_functions(lua, &table, &store)?;
    let library = library.clone();
    let new = lua.create_function(move |lua, ()| {
        library.shared.charge(NEW_STEPS)?;
        instance(lua, &library)
    })?;
    table.set("new", new)?;
    Ok(table)
}

fn encode(lua: &Lua, args: &MultiValue, settings: Settings, library: &Library) -> mlua::Result<mlua::String> {
    let (Some(value), 1) = (args.front(), args.len()) else {
        return Err(error_here(lua, "bad argument #1 to 'encode' (expected 1 argument)"));
    };
    let (shared, kept_max) = (&*library.shared, library.text_bytes_max);
    let mut encoder = Encoder { lua, settings, shared, out: Vec::new(), kept_max, dropped: 0 };
    if let Err(error) = encoder.put(value, 0) {
        shared.charge_actual(encoder.steps())?;
        return Err(error);
    }
    shared.charge(encoder.steps())?;
    lua.create_string(&encoder.out)
}

struct Encoder<'a> {
    lua: &'a Lua,
    settings: Settings,
    shared: &'a SharedState,
    out: Vec<u8>,
    /// A text of this length does not fit the interpreter. Further bytes are only counted, in `dropped`.
    kept_max: usize,
    dropped: usize,
}

impl Encoder<'_> {
    /// The steps to charge for the output so far.
    fn steps(&self) -> u64 {
        (self.out.len() + self.dropped) as u64 / 4
    }

    /// Bounds memory and time: a small table can describe a text of any length.
    fn check_length(&mut self) -> mlua::Result<()> {
        if self.out.len() > self.kept_max {
            self.dropped += self.out.len() - self.kept_max;
            self.out.truncate(self.kept_max);
            if self.steps() > self.shared.remaining() {
                self.shared.charge(self.steps())?;
            }
        }
        Ok(())
    }

    fn fail(&self, what: &Value, why: &str) -> mlua::Error {
        error_here(self.lua, &format!("Cannot serialise {}: {why}", type_name(what)))
    }

    fn put(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        match value {
            Value::Nil => self.out.extend_from_slice(b"null"),
            Value::LightUserData(LightUserData(pointer)) if pointer.is_null() => {
                self.out.extend_from_slice(b"null");
            }
            Value::Boolean(yes) => self.out.extend_from_slice(if *yes { b"true" } else { b"false" }),
            Value::Integer(n) => self.number(*n as f64)?,
            Value::Number(x) => self.number(*x)?,
            Value::String(string) => self.string(&string.as_bytes()),
            Value::Table(table) => self.table(table, depth + 1)?,
            other => return Err(self.fail(other, "type not supported")),
        }
        self.check_length()
    }

    fn number(&mut self, x: f64) -> mlua::Result<()> {
        let text = match self.settings.encode_invalid {
            InvalidNumbers::Refused if !x.is_finite() => {
                return Err(self.fail(&Value::Number(x), "must not be NaN or Inf"));
            }
            InvalidNumbers::Null if !x.is_finite() => "null".to_owned(),
            _ => format_g(x, self.settings.precision),
        };
        self.out.extend_from_slice(text.as_bytes());
        Ok(())
    }

    fn string(&mut self, bytes: &[u8]) {
        self.out.push(b'"');
        for &byte in bytes {
            match byte {
                b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                8 => self.out.extend_from_slice(b"\\b"),
                9 => self.out.extend_from_slice(b"\\t"),
                10 => self.out.extend_from_slice(b"\\n"),
                12 => self.out.extend_from_slice(b"\\f"),
                13 => self.out.extend_from_slice(b"\\r"),
                0..=31 | 127 => self.out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
                _ => self.out.push(byte),
            }
        }
        self.out.push(b'"');
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        if depth > self.settings.encode_depth.min(DEPTH_MAX) {
            let text = format!("Cannot serialise, excessive nesting ({depth})");
            return Err(error_here(self.lua, &text));
        }
        self.shared.charge(10)?;
        match self.array_len(table)? {
            Some(len) => {
                self.out.push(b'[');
                for i in 1..=len {
                    if i > 1 {
                        self.out.push(b',');
                    }
                    self.put(&table.raw_get::<Value>(i)?, depth)?;
                }
                self.out.push(b']');
                Ok(())
            }
            None => self.object(table, depth),
        }
    }

    /// The length of the table if it encodes as an array. An empty table encodes as an object unless it has
    /// the array mark.
    fn array_len(&self, table: &Table) -> mlua::Result<Option<usize>> {
        if self.shared.level.follows_redis_8_8
            && let Some(metatable) = table.metatable()
            && metatable.raw_get::<bool>(ARRAY_MARK)?
        {
            return Ok(Some(table.raw_len()));
        }
        let Some((last, count)) =
            integer_keys(table, self.shared)?.filter(|(last, _)| *last <= f64::from(i32::MAX))
        else {
            return Ok(None);
        };
        let max = last as usize;
        let (ratio, safe) = (self.settings.sparse_ratio, self.settings.sparse_safe);
        // Below cluster version 7, a script can set any ratio.
        if ratio > 0 && max > count.wrapping_mul(ratio) && max > safe {
            if !self.settings.convert_sparse {
                let table = Value::Table(table.clone());
                return Err(self.fail(&table, "excessively sparse array"));
            }
            return Ok(None);
        }
        Ok((count > 0).then_some(max))
    }

    fn object(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        let len = ordered_len(table, self.shared.level)?;
        self.shared.charge(len as u64)?;
        self.out.push(b'{');
        let mut is_first = true;
        table.for_each(|key: Value, value: Value| {
            if !std::mem::take(&mut is_first) {
                self.out.push(b',');
            }
            match &key {
                Value::String(name) => self.string(&name.as_bytes()),
                Value::Integer(_) | Value::Number(_) => {
                    self.out.push(b'"');
                    self.put(&key, depth)?;
                    self.out.push(b'"');
                }
                other => return Err(self.fail(other, "table key must be a number or string")),
            }
            self.out.push(b':');
            self.put(&value, depth)
        })?;
        self.out.push(b'}');
        Ok(())
    }
}

fn decode(lua: &Lua, args: &MultiValue, settings: Settings, library: &Library) -> mlua::Result<Value> {
    if args.len() != 1 {
        return Err(error_here(lua, "bad argument #1 to 'decode' (expected 1 argument)"));
    }
    let text = string_arg(lua, args.front(), 1, "decode")?;
    let (text, shared) = (text.as_bytes(), &*library.shared);
    shared.charge(text.len() as u64 / 2)?;
    let mut decoder = Decoder { lua, settings, shared, guard: library.guard.as_ref(), text: &text, at: 0 };
    let value = decoder.value(0)?;
    decoder.skip_blanks();
    if decoder.at < text.len() {
        return Err(decoder.unexpected("the end"));
    }
    Ok(value)
}

struct Decoder<'a> {
    lua: &'a Lua,
    settings: Settings,
    shared: &'a SharedState,
    guard: Option<&'a Function>,
    text: &'a [u8],
    at: usize,
}

impl Decoder<'_> {
    fn skip_blanks(&mut self) {
        while self.text.get(self.at).is_some_and(|byte| b" \t\n\r".contains(byte)) {
            self.at += 1;
        }
    }

    fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    /// The error for an unexpected token at the current position.
    fn unexpected(&self, wanted: &str) -> mlua::Error {
        let rest = &self.text[self.at.min(self.text.len())..];
        let found = match rest.first() {
            None => "T_END",
            Some(b'{') => "T_OBJ_BEGIN",
            Some(b'}') => "T_OBJ_END",
            Some(b'[') => "T_ARR_BEGIN",
            Some(b']') => "T_ARR_END",
            Some(b',') => "T_COMMA",
            Some(b':') => "T_COLON",
            Some(b'"') => "T_STRING",
            Some(b'0'..=b'9' | b'-') => "T_NUMBER",
            Some(_) if rest.starts_with(b"true") || rest.starts_with(b"false") => "T_BOOLEAN",
            Some(_) if rest.starts_with(b"null") => "T_NULL",
            Some(_) => "invalid token",
        };
        error_here(self.lua, &format!("Expected {wanted} but found {found} at character {}", self.at + 1))
    }

    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        self.skip_blanks();
        let rest = &self.text[self.at..];
        for (word, value) in
            [(&b"true"[..], Value::Boolean(true)), (b"false", Value::Boolean(false)), (b"null", Value::NULL)]
        {
            if rest.starts_with(word) {
                self.at += word.len();
                return Ok(value);
            }
        }
        match self.peek() {
            Some(b'"') => self.string().and_then(|bytes| self.lua.create_string(&bytes)).map(Value::String),
            Some(b'{') => self.object(depth + 1),
            Some(b'[') => self.array(depth + 1),
            Some(b'0'..=b'9' | b'-' | b'+' | b'i' | b'I' | b'n' | b'N') => self.number(),
            _ => Err(self.unexpected("value")),
        }
    }

    fn enter(&mut self, depth: usize) -> mlua::Result<()> {
        self.at += 1;
        self.shared.charge(10)?;
        if depth > self.settings.decode_depth.min(DEPTH_MAX) {
            let text = format!("Found too many nested data structures ({depth}) at character {}", self.at);
            return Err(error_here(self.lua, &text));
        }
        Ok(())
    }

    fn array(&mut self, depth: usize) -> mlua::Result<Value> {
        self.enter(depth)?;
        let table = self.lua.create_table()?;
        if let Some(guard) = self.guard.filter(|_| self.settings.marks_arrays) {
            self.shared.charge(20)?;
            let metatable = self.lua.create_table_from([(ARRAY_MARK, true)])?;
            guard.call::<()>(("lock", &metatable))?;
            table.set_metatable(Some(metatable))?;
        }
        self.skip_blanks();
        if self.peek() == Some(b']') {
            self.at += 1;
            return Ok(Value::Table(table));
        }
        for i in 1.. {
            table.raw_set(i, self.value(depth)?)?;
            self.skip_blanks();
            match self.peek() {
                Some(b',') => self.at += 1,
                Some(b']') => break,
                _ => return Err(self.unexpected("comma or array end")),
            }
        }
        self.at += 1;
        Ok(Value::Table(table))
    }

    fn object(&mut self, depth: usize) -> mlua::Result<Value> {
        self.enter(depth)?;
        let table = self.lua.create_table()?;
        self.skip_blanks();
        if self.peek() == Some(b'}') {
            self.at += 1;
            return Ok(Value::Table(table));
        }
        loop {
            self.skip_blanks();
            if self.peek() != Some(b'"') {
                return Err(self.unexpected("object key string"));
            }
            let key = self.string()?;
            self.skip_blanks();
            if self.peek() != Some(b':') {
                return Err(self.unexpected("colon"));
            }
            self.at += 1;
            table.raw_set(self.lua.create_string(&key)?, self.value(depth)?)?;
            self.skip_blanks();
            match self.peek() {
                Some(b',') => self.at += 1,
                Some(b'}') => break,
                _ => return Err(self.unexpected("comma or object end")),
            }
        }
        self.at += 1;
        Ok(Value::Table(table))
    }

    fn number(&mut self) -> mlua::Result<Value> {
        if !self.shared.level.follows_redis_8_8 {
            return self.number_at_level_6();
        }
        match numbers::read(&self.text[self.at..], self.settings.decode_invalid) {
            Ok((number, len)) => {
                self.at += len;
                Ok(Value::Number(number))
            }
            Err(NoNumber::Malformed) => Err(self.bad_string("invalid number")),
            Err(NoNumber::OtherToken) => Err(self.bad_string("invalid token")),
        }
    }

    fn number_at_level_6(&mut self) -> mlua::Result<Value> {
        let rest = &self.text[self.at..];
        let len =
            rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count();
        let word = String::from_utf8_lossy(&rest[..len]).to_ascii_lowercase();
        let hexadecimal = word.trim_start_matches(['-', '+']).strip_prefix("0x");
        let number = match hexadecimal {
            Some(digits) => u64::from_str_radix(digits, 16)
                .ok()
                .map(|n| if word.starts_with('-') { -(n as f64) } else { n as f64 }),
            None => word.parse::<f64>().ok(),
        };
        let is_number = number.is_some() || word.starts_with(|c: char| c == '-' || c.is_ascii_digit());
        match number {
            Some(x) if x.is_finite() || self.settings.decode_invalid => {
                self.at += len;
                Ok(Value::Number(x))
            }
            _ => Err(error_here(
                self.lua,
                &format!(
                    "Expected value but found invalid {} at character {}",
                    if is_number { "number" } else { "token" },
                    self.at + 1
                ),
            )),
        }
    }

    fn string(&mut self) -> mlua::Result<Vec<u8>> {
        self.at += 1;
        let mut out = Vec::new();
        loop {
            let Some(byte) = self.peek() else { return Err(self.bad_string("unexpected end of string")) };
            self.at += 1;
            match byte {
                b'"' => return Ok(out),
                b'\\' => self.escape(&mut out)?,
                byte => out.push(byte),
            }
        }
    }

    fn bad_string(&self, what: &str) -> mlua::Error {
        error_here(self.lua, &format!("Expected value but found {what} at character {}", self.at + 1))
    }

    fn escape(&mut self, out: &mut Vec<u8>) -> mlua::Result<()> {
        let byte = self.peek();
        self.at += 1;
        out.push(match byte {
            Some(b'b') => 8,
            Some(b't') => 9,
            Some(b'n') => 10,
            Some(b'f') => 12,
            Some(b'r') => 13,
            Some(byte @ (b'"' | b'\\' | b'/')) => byte,
            Some(b'u') => {
                let c = self.unicode()?;
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                return Ok(());
            }
            _ => {
                self.at -= 2;
                return Err(self.bad_string("invalid escape code"));
            }
        });
        Ok(())
    }

    /// Parses what follows `\u`: four hexadecimal digits, or a surrogate pair.
    fn unicode(&mut self) -> mlua::Result<char> {
        let high = self.hex4()?;
        let code = match high {
            0xd800..=0xdbff if self.text[self.at..].starts_with(b"\\u") => {
                self.at += 2;
                let low = self.hex4()?;
                if !(0xdc00..=0xdfff).contains(&low) {
                    return Err(self.bad_string("invalid unicode escape code"));
                }
                0x1_0000 + ((high - 0xd800) << 10) + (low - 0xdc00)
            }
            code => code,
        };
        char::from_u32(code).ok_or_else(|| {
            self.at -= 6;
            self.bad_string("invalid unicode escape code")
        })
    }

    fn hex4(&mut self) -> mlua::Result<u32> {
        let digits = self.text.get(self.at..self.at + 4).and_then(|digits| std::str::from_utf8(digits).ok());
        let code = digits.filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let code = code.and_then(|digits| u32::from_str_radix(digits, 16).ok());
        let code = code.ok_or_else(|| self.bad_string("invalid unicode escape code"))?;
        self.at += 4;
        Ok(code)
    }
}
