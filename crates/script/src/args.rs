//! Argument handling for the Rust functions that Lua calls.
//!
//! `mlua` uses one reference slot for each argument, and panics when it runs out. Lua lets a script pass more
//! arguments than there are slots, so the count is checked before the arguments are converted.

use mlua::{Error, FromLua, Function, IntoLua, IntoLuaMulti, Lua, MultiValue, Value, Variadic};

use super::errors::TOO_MANY_ARGUMENTS;

/// The stack slots that must remain free. Lua's stack limit is 8,000 values, so a Rust function gets at most
/// 7,100 arguments.
const STACK_RESERVE: usize = 900;

/// A no-op function, called to test how much stack is left.
#[derive(Debug)]
struct StackProbe(Function);

/// Prepares an interpreter for [`function()`].
pub(super) fn prepare(lua: &Lua) -> mlua::Result<()> {
    let probe = lua.create_function(|_, ()| Ok(()))?;
    lua.set_app_data(StackProbe(probe));
    Ok(())
}

/// The first argument. It is converted before the others, so its conversion can check the argument count.
pub(super) struct First(pub(super) Value);

impl FromLua for First {
    fn from_lua(value: Value, lua: &Lua) -> mlua::Result<Self> {
        let probe = lua.app_data_ref::<StackProbe>().expect("every interpreter is prepared");
        match probe.0.call::<()>(Variadic::from(vec![Unconvertible; STACK_RESERVE])) {
            Err(Error::StackError) => Err(Error::RuntimeError(TOO_MANY_ARGUMENTS.to_owned())),
            _ => Ok(Self(value)),
        }
    }
}

/// A leading argument that may be absent.
pub(super) enum Arg {
    Given(Value),
    Missing,
}

impl Arg {
    pub(super) fn given(&self) -> Option<&Value> {
        if let Self::Given(value) = self { Some(value) } else { None }
    }
}

impl FromLua for Arg {
    fn from_lua(value: Value, _: &Lua) -> mlua::Result<Self> {
        Ok(Self::Given(value))
    }

    /// `mlua` calls this only for a missing argument, and passes nil.
    fn from_lua_arg(value: Value, _: usize, _: Option<&str>, _: &Lua) -> mlua::Result<Self> {
        Ok(if matches!(value, Value::Nil) { Self::Missing } else { Self::Given(value) })
    }
}

/// An argument that may be followed by many more. It checks the count like [`First`], unless it is missing.
pub(super) struct Next(pub(super) Arg);

impl FromLua for Next {
    fn from_lua(value: Value, lua: &Lua) -> mlua::Result<Self> {
        First::from_lua(value, lua).map(|First(value)| Self(Arg::Given(value)))
    }

    fn from_lua_arg(value: Value, _: usize, _: Option<&str>, lua: &Lua) -> mlua::Result<Self> {
        if matches!(value, Value::Nil) { Ok(Self(Arg::Missing)) } else { Self::from_lua(value, lua) }
    }
}

/// A value whose conversion always fails. Passing it makes `mlua` check for stack space without pushing
/// anything.
#[derive(Clone, Copy)]
struct Unconvertible;

impl IntoLua for Unconvertible {
    fn into_lua(self, _: &Lua) -> mlua::Result<Value> {
        Err(Error::CoroutineUnresumable)
    }
}

/// Joins the arguments. A single nil counts as no argument, because the two cases cannot be distinguished.
pub(super) fn all(First(first): First, rest: MultiValue) -> MultiValue {
    if first.is_nil() && rest.is_empty() { rest } else { all_with_nil(First(first), rest) }
}

fn all_with_nil(First(first): First, mut rest: MultiValue) -> MultiValue {
    rest.push_front(first);
    rest
}

/// Creates a variadic function that checks its argument count.
pub(super) fn function<F, R>(lua: &Lua, f: F) -> mlua::Result<Function>
where
    F: Fn(&Lua, MultiValue) -> mlua::Result<R> + 'static,
    R: IntoLuaMulti,
{
    lua.create_function(move |lua, (first, rest): (First, MultiValue)| f(lua, all(first, rest)))
}

/// Like [`function()`], but nil is an ordinary value. `f` always gets at least one argument.
pub(super) fn function_of_any<F, R>(lua: &Lua, f: F) -> mlua::Result<Function>
where
    F: Fn(&Lua, MultiValue) -> mlua::Result<R> + 'static,
    R: IntoLuaMulti,
{
    lua.create_function(move |lua, (first, rest): (First, MultiValue)| f(lua, all_with_nil(first, rest)))
}
