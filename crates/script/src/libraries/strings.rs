//! `string.find`, `match`, `gmatch` and `gsub`.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Function, Lua, MultiValue, Table, Value};

use super::output::Output;
use super::pattern::{Capture, Failure, Matcher};
use super::{PARSE_CALL_STEPS, number_arg, string_arg, type_name};
use crate::args::function;
use crate::budget::SharedState;
use crate::errors::error_here;

/// The maximum length of a `gsub` result.
const RESULT_BYTES_MAX: usize = 512 << 20;

/// Creates a table of the functions by name.
pub(super) fn table(lua: &Lua, shared: &Rc<SharedState>, memory: usize) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let state = shared.clone();
    table.set("find", function(lua, move |lua, args: MultiValue| find(lua, &args, true, &state))?)?;
    let state = shared.clone();
    table.set("match", function(lua, move |lua, args: MultiValue| find(lua, &args, false, &state))?)?;
    let state = shared.clone();
    let gmatch = if shared.level.keeps_iterators_in_lua {
        gmatch_in_lua(lua, state)?
    } else {
        function(lua, move |lua, args: MultiValue| gmatch_in_rust(lua, &args, &state))?
    };
    table.set("gfind", gmatch.clone())?;
    table.set("gmatch", gmatch)?;
    let state = shared.clone();
    table.set("gsub", function(lua, move |lua, args: MultiValue| gsub(lua, args, &state, memory))?)?;
    Ok(table)
}

/// Runs a matcher with the remaining budget, and charges the steps that it used.
fn matching<'a, R>(
    lua: &Lua,
    shared: &SharedState,
    subject: &'a [u8],
    pattern: &'a [u8],
    run: impl FnOnce(&mut Matcher<'a>) -> Result<R, Failure>,
) -> mlua::Result<R> {
    let steps = shared.remaining();
    let mut matcher = Matcher::new(subject, pattern, steps, shared.level);
    let result = run(&mut matcher);
    shared.charge(steps - matcher.steps_left())?;
    match result {
        Ok(result) => Ok(result),
        Err(Failure::Malformed(text)) => Err(error_here(lua, text)),
        Err(Failure::TooLong) => Err(shared.charge(u64::MAX / 2).expect_err("the budget is exhausted")),
    }
}

fn value_of(lua: &Lua, subject: &[u8], capture: &Capture) -> mlua::Result<Value> {
    Ok(match capture {
        Capture::Bytes(range) => Value::String(lua.create_string(&subject[range.clone()])?),
        Capture::Position(at) => Value::Number((at + 1) as f64),
    })
}

/// Converts a Lua position (1-based, or negative from the end) to an offset.
fn start_of(position: f64, len: usize) -> usize {
    let start = if position < 0.0 { position + len as f64 } else { position - 1.0 };
    start.max(0.0).min(len as f64) as usize
}

fn find(lua: &Lua, args: &MultiValue, positions: bool, shared: &SharedState) -> mlua::Result<MultiValue> {
    let name = if positions { "find" } else { "match" };
    let subject = string_arg(lua, args.front(), 1, name)?;
    let pattern = string_arg(lua, args.get(1), 2, name)?;
    let (subject, pattern) = (subject.as_bytes(), pattern.as_bytes());
    let start = match args.get(2) {
        None | Some(Value::Nil) => 0,
        value => start_of(number_arg(lua, value, 3, name)?, subject.len()),
    };
    let plain = args.get(3).is_some_and(|value| !matches!(value, Value::Nil | Value::Boolean(false)));
    if positions && (plain || is_plain(&pattern, shared)?) {
        let found = find_plain(&subject[start..], &pattern, shared)?.map(|at| start + at);
        return Ok(match found {
            Some(at) => MultiValue::from_iter([
                Value::Number((at + 1) as f64),
                Value::Number((at + pattern.len()) as f64),
            ]),
            None => MultiValue::from_iter([Value::Nil]),
        });
    }
    let (anchored, pattern) = unanchored(&pattern);
    let found = matching(lua, shared, &subject, pattern, |matcher| {
        for s in start..=subject.len() {
            if let Some(end) = matcher.match_at(s)? {
                let whole = if positions && !matcher.has_captures() {
                    Vec::new()
                } else {
                    matcher.captures(s..end)?
                };
                return Ok(Some((s, end, whole)));
            }
            if anchored {
                break;
            }
        }
        Ok(None)
    })?;
    let Some((s, end, captures)) = found else { return Ok(MultiValue::from_iter([Value::Nil])) };
    let mut values = Vec::new();
    if positions {
        values.extend([Value::Number((s + 1) as f64), Value::Number(end as f64)]);
    }
    for capture in &captures {
        values.push(value_of(lua, &subject, capture)?);
    }
    Ok(MultiValue::from_vec(values))
}

/// Whether a pattern has no special characters. The search for such a pattern pays for its length.
fn is_plain(pattern: &[u8], shared: &SharedState) -> mlua::Result<bool> {
    let Some(read) = pattern.iter().position(|byte| b"^$*+?.([%-".contains(byte)) else { return Ok(true) };
    shared.charge_actual(read as u64 / 2).map(|()| false)
}

/// The offset of `wanted` in `text`. The search takes linear time, so it can be charged afterwards.
fn find_plain(text: &[u8], wanted: &[u8], shared: &SharedState) -> mlua::Result<Option<usize>> {
    if !shared.level.charges_actual_lua_work {
        shared.charge(text.len() as u64 / 4)?;
        return Ok(memchr::memmem::find(text, wanted));
    }

    let found = memchr::memmem::find(text, wanted);
    // A search for several bytes may have to compare them at every other position.
    let bytes_per_step = if wanted.len() == 1 { 64 } else { 4 };
    let skipped = found.unwrap_or(text.len());
    shared.charge(PARSE_CALL_STEPS + wanted.len() as u64 / 2 + skipped as u64 / bytes_per_step)?;
    Ok(found)
}

fn unanchored(pattern: &[u8]) -> (bool, &[u8]) {
    match pattern.strip_prefix(b"^") {
        Some(rest) => (true, rest),
        None => (false, pattern),
    }
}

/// Creates `gmatch` from `gmatch.lua`.
fn gmatch_in_lua(lua: &Lua, shared: Rc<SharedState>) -> mlua::Result<Function> {
    let check_arguments = function(lua, |lua, args: MultiValue| gmatch_arguments(lua, &args))?;
    let step = move |lua: &Lua, (subject, pattern, start): (mlua::String, mlua::String, usize)| {
        let start = Cell::new(start);
        let captures = next_match(lua, &shared, &subject, &pattern, &start)?;
        Ok((start.get() as f64, captures))
    };
    // Errors name the script's line, because they skip the frames of the prelude.
    let chunk = lua.load(include_str!("gmatch.lua")).set_name("=prelude");
    chunk.call((check_arguments, lua.create_function(step)?))
}

/// `gmatch` below cluster version 9.
fn gmatch_in_rust(lua: &Lua, args: &MultiValue, shared: &Rc<SharedState>) -> mlua::Result<Value> {
    let (subject, pattern) = gmatch_arguments(lua, args)?;
    let (shared, start) = (shared.clone(), Cell::new(0));
    let step = lua.create_function(move |lua, ()| next_match(lua, &shared, &subject, &pattern, &start))?;
    Ok(Value::Function(step))
}

/// The subject and the pattern.
fn gmatch_arguments(lua: &Lua, args: &MultiValue) -> mlua::Result<(mlua::String, mlua::String)> {
    Ok((string_arg(lua, args.front(), 1, "gmatch")?, string_arg(lua, args.get(1), 2, "gmatch")?))
}

/// One step of `gmatch`. Advances `start`, and returns the captures or nil.
fn next_match(
    lua: &Lua,
    shared: &SharedState,
    subject: &mlua::String,
    pattern: &mlua::String,
    start: &Cell<usize>,
) -> mlua::Result<MultiValue> {
    let (subject, pattern) = (subject.as_bytes(), pattern.as_bytes());
    let found = matching(lua, shared, &subject, &pattern, |matcher| {
        for s in start.get()..=subject.len() {
            if let Some(end) = matcher.match_at(s)? {
                return Ok(Some((s, end, matcher.captures(s..end)?)));
            }
        }
        Ok(None)
    })?;
    let Some((s, end, captures)) = found else {
        start.set(subject.len() + 1);
        return Ok(MultiValue::from_iter([Value::Nil]));
    };

    start.set(if end == s { end + 1 } else { end });
    captures.iter().map(|capture| value_of(lua, &subject, capture)).collect()
}

fn gsub(
    lua: &Lua,
    args: MultiValue,
    shared: &SharedState,
    memory: usize,
) -> mlua::Result<(mlua::String, f64)> {
    let subject = string_arg(lua, args.front(), 1, "gsub")?;
    let pattern = string_arg(lua, args.get(1), 2, "gsub")?;
    let (subject, pattern) = (subject.as_bytes(), pattern.as_bytes());
    let replacement = match args.get(2) {
        Some(value @ (Value::Table(_) | Value::Function(_))) => value.clone(),
        Some(value @ (Value::String(_) | Value::Integer(_) | Value::Number(_))) => {
            Value::String(string_arg(lua, Some(value), 3, "gsub")?)
        }
        _ => {
            return Err(error_here(lua, "bad argument #3 to 'gsub' (string/function/table expected)"));
        }
    };
    let max = match args.get(3) {
        None | Some(Value::Nil) => f64::INFINITY,
        value => number_arg(lua, value, 4, "gsub")?,
    };
    drop(args);
    let Some(_level) = shared.nest() else { return Err(error_here(lua, "C stack overflow")) };
    let (anchored, pattern) = unanchored(&pattern);

    let mut out = Output::new(memory);
    let mut count = 0.0;
    out.fill(shared, |out| {
        let mut s = 0;
        while count < max {
            let found = matching(lua, shared, &subject, pattern, |matcher| match matcher.match_at(s)? {
                Some(end) => Ok(Some((end, matcher.captures(s..end)?))),
                None => Ok(None),
            })?;
            match found {
                Some((end, captures)) => {
                    count += 1.0;
                    replace(lua, out, &subject, s..end, &captures, &replacement, shared)?;
                    if end > s {
                        s = end;
                    } else {
                        out.extend(subject.get(s..=s).unwrap_or_default());
                        s += 1;
                    }
                }
                None => {
                    out.extend(subject.get(s..=s).unwrap_or_default());
                    s += 1;
                }
            }
            if s > subject.len() || anchored {
                break;
            }
            if out.len() > RESULT_BYTES_MAX {
                return Err(error_here(lua, "resulting string too large"));
            }
        }
        out.extend(subject.get(s..).unwrap_or_default());
        Ok(())
    })?;
    shared.charge(out.len() as u64 / 8)?;
    Ok((out.to_lua(lua)?, count))
}

/// Appends the replacement for a match.
fn replace(
    lua: &Lua,
    out: &mut Output,
    subject: &[u8],
    whole: std::ops::Range<usize>,
    captures: &[Capture],
    replacement: &Value,
    shared: &SharedState,
) -> mlua::Result<()> {
    let value = match replacement {
        Value::String(text) => {
            // It is read for each match, even if it expands to nothing.
            let text = text.as_bytes();
            shared.charge_actual(text.len() as u64 / 8)?;
            return expand(lua, out, subject, whole, captures, &text);
        }
        Value::Table(table) => table.get::<Value>(value_of(lua, subject, &captures[0])?)?,
        Value::Function(function) => {
            let args: MultiValue = captures
                .iter()
                .map(|capture| value_of(lua, subject, capture))
                .collect::<mlua::Result<_>>()?;
            function.call::<Value>(args)?
        }
        _ => unreachable!("the type was checked by gsub"),
    };
    match value {
        Value::Nil | Value::Boolean(false) => out.extend(&subject[whole]),
        Value::String(_) | Value::Integer(_) | Value::Number(_) => {
            let text = lua.coerce_string(value)?.expect("a number converts to a string");
            out.extend(&*text.as_bytes());
        }
        other => {
            return Err(error_here(lua, &format!("invalid replacement value (a {})", type_name(&other))));
        }
    }
    Ok(())
}

/// Appends a replacement string, expanding `%1` to `%9` to the captures and `%0` to the whole match.
fn expand(
    lua: &Lua,
    out: &mut Output,
    subject: &[u8],
    whole: std::ops::Range<usize>,
    captures: &[Capture],
    text: &[u8],
) -> mlua::Result<()> {
    let mut bytes = text.iter();
    while let Some(&byte) = bytes.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        match bytes.next() {
            Some(b'0') => out.extend(&subject[whole.clone()]),
            Some(digit @ b'1'..=b'9') => {
                let capture = captures.get(usize::from(digit - b'1'));
                let capture = capture.ok_or_else(|| error_here(lua, "invalid capture index"))?;
                match capture {
                    Capture::Bytes(range) => out.extend(&subject[range.clone()]),
                    Capture::Position(at) => out.extend((at + 1).to_string().as_bytes()),
                }
            }
            Some(other) => out.push(*other),
            // As in Lua 5.1, which reads the NUL terminator of the string.
            None => out.push(0),
        }
    }
    Ok(())
}
