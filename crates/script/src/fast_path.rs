//! Fast paths of the shared interpreter for `redis.call`, `cmsgpack.unpack` and the start of a run. They work
//! on Lua's stack directly.
//!
//! `mlua` allocates a reference for each string and table, and protects each allocation with a Lua call. That
//! costs more than most commands. A fast path handles only the common case, and hands any other to the
//! general function, which raises all errors. It builds each table by the same operations and charges the
//! same steps, so a script cannot tell which of them has run (R13). The fast paths exist from cluster version
//! 9 on.
//!
//! A Lua error is a `longjmp`, which must not leave a Rust frame that has destructors. The code here causes
//! none: it lifts the memory limit before it allocates, the collector is stopped, and it calls neither
//! metamethods nor the instruction hook.

#![allow(unsafe_code, reason = "it uses Lua's C API")]

mod entry;

use std::any::Any;
use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use mlua::{Function, Lua, Table, ffi, lua_CFunction, lua_State};
use quorate_data::number::parse_i64;
use quorate_inject::{Bug, is_injected};
use smallvec::SmallVec;

use super::budget::SharedState;
use super::calls::{Running, with_running};
use super::libraries::cmsgpack::{self, Token, Tokens};
use super::redis::{number_text, steps_of_call, steps_of_reply};

pub(super) use self::entry::MainThread;

/// The most arguments of a command.
const WORDS_MAX: c_int = 256;
/// The largest reply or MessagePack value, in bytes.
const INPUT_BYTES_MAX: usize = 1 << 20;
/// The deepest nesting of tables. Each level takes two of the 20 stack slots that Lua guarantees to a C
/// function.
const DEPTH_MAX: usize = 8;

// See crates/script/lua/lguard.h.
unsafe extern "C" {
    fn lua_isshallow(state: *mut lua_State) -> c_int;
    fn lua_forgetoverflow(state: *mut lua_State);
    fn lua_metweak(state: *mut lua_State) -> c_int;
    fn lua_hashashpart(table: *const c_void) -> c_int;
    fn lua_hadaddresses(table: *const c_void) -> c_int;
    fn lua_whyunordered(table: *const c_void) -> *const c_char;
    fn lua_sethashkey(key: *const u64);
    fn lua_getcount(state: *mut lua_State) -> c_int;
    fn lua_setcount(state: *mut lua_State, count: c_int);
    fn lua_guardorder(state: *mut lua_State);
    fn lua_guardnumbers(state: *mut lua_State);
    fn lua_guardhashes(state: *mut lua_State);
    fn lua_guardwork(state: *mut lua_State);
    fn lua_tableslots(table: *const c_void) -> usize;
}

/// Completed once the key of Lua's secret hashes can no longer change.
static HASH_KEY: Once = Once::new();

/// A command that a fast path has executed, and that the general function must complete.
#[derive(Debug)]
pub(super) enum Unfinished {
    /// Its reply is the last recorded one.
    Reply,
    Panic(Box<dyn Any + Send>),
}

/// Whether a table certainly has no keys but positive integers.
#[must_use]
pub fn is_array(table: &Table) -> bool {
    // SAFETY: the pointer is that of a table, which `table` keeps alive.
    unsafe { lua_hashashpart(table.to_pointer()) == 0 }
}

/// Whether a table has or has had a key that is hashed by its address. Such a key displaces the others. A
/// table with too many colliding keys hashes its strings that way.
pub(super) fn has_had_address_keys(table: &Table) -> bool {
    // SAFETY: the pointer is that of a table, which `table` keeps alive.
    unsafe { lua_hadaddresses(table.to_pointer()) != 0 }
}

/// The error for a traversal of a table whose order differs between nodes.
pub(super) fn why_unordered(table: &Table) -> String {
    // SAFETY: `table` keeps the table alive, and the C function returns a string literal.
    unsafe { CStr::from_ptr(lua_whyunordered(table.to_pointer())) }.to_string_lossy().into_owned()
}

/// The slots that a traversal of a table passes, including the empty ones. Their number differs between nodes
/// if the table has had a key that is hashed by its address.
#[must_use]
pub fn table_slots(table: &Table) -> usize {
    // SAFETY: the pointer is that of a table, which `table` keeps alive.
    unsafe { lua_tableslots(table.to_pointer()) }
}

/// Makes `table.foreach` refuse a table whose order depends on addresses.
pub(super) fn guard_table_order(lua: &Lua) -> mlua::Result<()> {
    // SAFETY: the C function only sets a field of the global state.
    unsafe { lua.exec_raw((), |state| lua_guardorder(state)) }
}

/// Makes Lua's arithmetic and integer conversions give the results of x86-64 on every CPU.
pub(super) fn guard_numbers(lua: &Lua) -> mlua::Result<()> {
    // SAFETY: the C function only sets a field of the global state.
    unsafe { lua.exec_raw((), |state| lua_guardnumbers(state)) }
}

/// Gives Lua the random key of the hashes that scripts must not be able to predict. No result depends on it.
/// It has no effect once an interpreter has used those hashes.
pub fn set_lua_hash_key(key: [u64; 4]) {
    // SAFETY: the C function copies four words. No interpreter reads them before `HASH_KEY` is completed.
    HASH_KEY.call_once(|| unsafe { lua_sethashkey(key.as_ptr()) });
}

/// Bounds the collisions in Lua's hash tables. Call it before the interpreter has any string of 32 bytes or
/// more.
pub(super) fn guard_hashes(lua: &Lua) -> mlua::Result<()> {
    HASH_KEY.call_once(|| {});
    // SAFETY: the C function only sets a field of the global state.
    unsafe { lua.exec_raw((), |state| lua_guardhashes(state)) }
}

/// Makes Lua's own functions and operators count the bytes that they really read or write.
pub(super) fn guard_work(lua: &Lua) -> mlua::Result<()> {
    // SAFETY: the C function only sets a field of the global state.
    unsafe { lua.exec_raw((), |state| lua_guardwork(state)) }
}

/// Whether the last garbage collection of the current run has met a weak table.
pub(super) fn has_met_weak_table(shared: &SharedState) -> bool {
    // SAFETY: the interpreter of a run is alive, and this only reads a field of its global state.
    shared.main_thread.get().is_some_and(|state| unsafe { lua_metweak(state.as_ptr()) != 0 })
}

/// Lets the next run nest its calls as deeply as in a new interpreter. After a stack overflow, Lua would
/// allow more (R13).
pub(super) fn forget_stack_overflow(lua: &Lua, shared: &SharedState) -> mlua::Result<()> {
    // SAFETY: no script is running, so the C function only shrinks an allocation, which cannot fail.
    unsafe {
        match shared.main_thread.get() {
            Some(state) => lua_forgetoverflow(state.as_ptr()),
            None => lua.exec_raw((), |state| lua_forgetoverflow(state))?,
        }
    }
    Ok(())
}

/// Puts the fast path in front of `redis.call` or `redis.pcall`.
pub(super) fn call(lua: &Lua, general: Function) -> mlua::Result<Function> {
    unsafe extern "C-unwind" fn entry(state: *mut lua_State) -> c_int {
        // SAFETY: Lua calls this as the closure that `in_front_of` has made.
        unsafe { try_or_fall_back(state, try_call) }
    }
    in_front_of(lua, general, entry)
}

/// Puts the fast path in front of `cmsgpack.unpack`.
pub(super) fn unpack(lua: &Lua, general: Function) -> mlua::Result<Function> {
    unsafe extern "C-unwind" fn entry(state: *mut lua_State) -> c_int {
        // SAFETY: Lua calls this as the closure that `in_front_of` has made.
        unsafe { try_or_fall_back(state, try_unpack) }
    }
    in_front_of(lua, general, entry)
}

/// A closure of `entry`. Its upvalues are the one upvalue of `general`, and then `general`. The C function of
/// `general` can therefore run in the frame of this closure, and error locations and nesting limits stay the
/// same.
fn in_front_of(lua: &Lua, general: Function, entry: lua_CFunction) -> mlua::Result<Function> {
    // SAFETY: `general` is on top of the stack, and `exec_raw` catches errors.
    let closure: Option<Function> = unsafe {
        lua.exec_raw(general, |state| {
            let is_c_closure = ffi::lua_iscfunction(state, -1) != 0;
            if is_c_closure
                && ffi::lua_getupvalue(state, -1, 2).is_null()
                && !ffi::lua_getupvalue(state, -1, 1).is_null()
            {
                ffi::lua_insert(state, -2);
                ffi::lua_pushcclosure(state, entry, 2);
            } else {
                ffi::lua_settop(state, 0);
            }
        })?
    };
    Ok(closure.expect("a function of mlua is a C closure with one upvalue"))
}

/// Returns the one value that `attempt` has pushed, or else whatever the general function returns.
///
/// # Safety
/// The running function of `state` is a closure from [`in_front_of`].
#[inline(always)]
unsafe fn try_or_fall_back(
    state: *mut lua_State,
    attempt: impl FnOnce(&Stack, Running<'_>) -> Option<()>,
) -> c_int {
    // SAFETY: the caller guarantees the upvalues. If the general function raises an error, no value with a
    // destructor is alive here.
    unsafe {
        let stack = Stack::of(state);
        // Close to a nesting limit, the calls that `mlua` makes can fail.
        if lua_isshallow(state) != 0 && with_running(|running| attempt(&stack, running)).is_some() {
            return 1;
        }
        stack.restore();
        ffi::lua_tocfunction(state, ffi::lua_upvalueindex(2)).map_or(0, |general| general(state))
    }
}

/// Executes a command and pushes its reply.
#[inline]
fn try_call(stack: &Stack, running: Running<'_>) -> Option<()> {
    let Running { replies, call, lua, shared, limit } = running;
    if !(1..=WORDS_MAX).contains(&stack.arguments) {
        return None;
    }
    let mut numbers = Vec::new();
    let mut words = SmallVec::<&[u8], 16>::new();
    for index in 1..=stack.arguments {
        match stack.string(index) {
            Some(word) => words.push(word),
            None => {
                numbers.push((words.len(), number_text(stack.number(index)?, shared)));
                words.push(&[]);
            }
        }
    }
    numbers.iter().for_each(|(at, text)| words[*at] = text);

    let steps = steps_of_call(&words);
    if shared.collector.is_due_at(shared.spent().saturating_add(steps)) || !shared.try_charge(steps) {
        return None;
    }
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| _ = replies.next(&words, shared, call))) {
        shared.unfinished.replace(Some(Unfinished::Panic(panic)));
        return None;
    }

    let reply = replies.last();
    let is_integer = reply.starts_with(b":");
    let push = || stack.push_reply(&mut &*reply, shared.resp.get() == 3, 0);
    let is_pushed = reply.len() <= INPUT_BYTES_MAX
        && if is_integer {
            push().is_some()
        } else {
            limit.lifted(lua, || Ok(push())).is_ok_and(|pushed| pushed.is_some())
        };
    let steps = if is_injected(Bug::FastCallUncharged) { 0 } else { steps_of_reply(reply) };
    if !is_pushed || !shared.try_charge(steps) {
        shared.unfinished.replace(Some(Unfinished::Reply));
        return None;
    }
    shared.count_unprotected(stack.operations.get());
    if !is_integer && limit.is_exceeded(lua) {
        shared.outgrow();
    }
    Some(())
}

/// Pushes the value of a string that has exactly one.
#[inline]
fn try_unpack(stack: &Stack, Running { lua, shared, limit, .. }: Running<'_>) -> Option<()> {
    let data = stack.string(1).filter(|data| stack.arguments == 1 && data.len() <= INPUT_BYTES_MAX)?;
    let (mut tokens, mut values) = (Tokens(data), 0);
    stack.owing_only_on_success(|| {
        limit.lifted(lua, || Ok(stack.push_unpacked(&mut tokens, &mut values, 0))).ok()??;
        let steps = cmsgpack::steps_of_input(data) + values * cmsgpack::VALUE_STEPS;
        shared.count_unprotected(stack.operations.get());
        (tokens.0.is_empty() && !limit.is_exceeded(lua) && shared.try_charge(steps)).then_some(())
    })
}

/// The stack of a thread, with the number of values that were on it at first. Pushing a string or a table
/// requires that the memory limit is lifted.
struct Stack {
    state: *mut lua_State,
    arguments: c_int,
    /// The strings, tables and stores so far, which `mlua` would have protected.
    operations: Cell<usize>,
}

impl Stack {
    /// # Safety
    /// `state` is a thread of a live interpreter.
    #[inline]
    unsafe fn of(state: *mut lua_State) -> Self {
        // SAFETY: the caller guarantees the thread.
        Self { state, arguments: unsafe { ffi::lua_gettop(state) }, operations: Cell::new(0) }
    }

    /// Drops all that was pushed.
    fn restore(&self) {
        // SAFETY: the stack has had that height.
        unsafe { ffi::lua_settop(self.state, self.arguments) }
    }

    /// Forgets the steps that a failed `attempt` owes for colliding keys. The general function stores those
    /// keys again, and owes the same steps.
    #[inline]
    fn owing_only_on_success(&self, attempt: impl FnOnce() -> Option<()>) -> Option<()> {
        // SAFETY: it only reads a field of the thread.
        let count = unsafe { lua_getcount(self.state) };
        let result = attempt();
        if result.is_none() {
            // SAFETY: it only sets that field.
            unsafe { lua_setcount(self.state, count) }
        }
        result
    }

    /// A value, if it is a string. Its bytes are valid while it stays on the stack.
    #[inline]
    fn string(&self, index: c_int) -> Option<&[u8]> {
        let mut len = 0;
        // SAFETY: Lua gives a missing value no type, and never moves a string.
        unsafe {
            (ffi::lua_type(self.state, index) == ffi::LUA_TSTRING).then(|| {
                let start = ffi::lua_tolstring(self.state, index, &raw mut len);
                std::slice::from_raw_parts(start.cast(), len)
            })
        }
    }

    /// A value, if it is a number.
    fn number(&self, index: c_int) -> Option<f64> {
        // SAFETY: reading a value has no precondition.
        unsafe {
            (ffi::lua_type(self.state, index) == ffi::LUA_TNUMBER)
                .then(|| ffi::lua_tonumber(self.state, index))
        }
    }

    /// Pushes a value that contains no others, or an empty table.
    #[inline(always)]
    fn push(&self, value: Pushed<'_>) {
        self.operations
            .update(|count| count + usize::from(matches!(value, Pushed::String(_) | Pushed::Table { .. })));
        // SAFETY: the callers leave a free slot, and without a memory limit no allocation raises an error.
        unsafe {
            match value {
                Pushed::Nil => ffi::lua_pushnil(self.state),
                Pushed::Boolean(yes) => ffi::lua_pushboolean(self.state, yes.into()),
                Pushed::Number(x) => ffi::lua_pushnumber(self.state, x),
                Pushed::String(bytes) => {
                    _ = ffi::lua_pushlstring(self.state, bytes.as_ptr().cast(), bytes.len())
                }
                Pushed::Table { elements, fields } => ffi::lua_createtable(self.state, elements, fields),
            }
        }
    }

    /// Pops a value and its key, and stores them in the new table below. The key is neither nil nor NaN.
    fn set(&self) {
        self.operations.update(|count| count + 1);
        // SAFETY: a new table is not read-only, and no valid key raises an error.
        unsafe { ffi::lua_rawset(self.state, -3) }
    }

    /// Pushes the reply at the start of `rest`, and skips it. `None` for an error and for the types that only
    /// RESP3 has.
    fn push_reply(&self, rest: &mut &[u8], resp3: bool, depth: usize) -> Option<()> {
        let end = rest.iter().position(|byte| *byte == b'\r')?;
        let (kind, line) = rest[..end].split_first()?;
        *rest = rest.get(end + 2..)?;
        match (kind, line) {
            (b':', _) => self.push(Pushed::Number(parse_i64(line)? as f64)),
            (b'$' | b'*', b"-1") | (b'_', b"") => {
                self.push(if resp3 { Pushed::Nil } else { Pushed::Boolean(false) })
            }
            (b'$', _) => {
                let (text, after) = rest.split_at_checked(parse_i64(line)?.try_into().ok()?)?;
                *rest = after.get(2..)?;
                self.push(Pushed::String(text));
            }
            (b'+', _) if line.is_ascii() => {
                self.push(Pushed::Table { elements: 0, fields: 1 });
                self.push(Pushed::String(b"ok"));
                self.push(Pushed::String(line));
                self.set();
            }
            (b'*', _) if depth < DEPTH_MAX => {
                let elements = parse_i64(line).filter(|len| (0..=rest.len() as i64).contains(len))? as c_int;
                self.push(Pushed::Table { elements, fields: 0 });
                for index in 1..=elements {
                    self.push(Pushed::Number(index.into()));
                    self.push_reply(rest, resp3, depth + 1)?;
                    self.set();
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// Pushes the next MessagePack value, and returns its first token. `values` counts it and all that it
    /// contains.
    fn push_unpacked<'a>(
        &self,
        tokens: &mut Tokens<'a>,
        values: &mut u64,
        depth: usize,
    ) -> Option<Token<'a>> {
        const EMPTY: Pushed<'_> = Pushed::Table { elements: 0, fields: 0 };
        let token = tokens.next().ok()?;
        *values += 1;
        match token {
            Token::Nil => self.push(Pushed::Nil),
            Token::Boolean(yes) => self.push(Pushed::Boolean(yes)),
            Token::Number(x) => self.push(Pushed::Number(x)),
            Token::String(bytes) => self.push(Pushed::String(bytes)),
            Token::Sequence(_) | Token::Map(_) if depth >= DEPTH_MAX => return None,
            Token::Sequence(len) => {
                self.push(EMPTY);
                for index in 1..=len {
                    self.push(Pushed::Number(index as f64));
                    self.push_unpacked(tokens, values, depth + 1)?;
                    self.set();
                }
            }
            Token::Map(len) => {
                self.push(EMPTY);
                for _ in 0..len {
                    self.push_unpacked(tokens, values, depth + 1).filter(Token::is_key)?;
                    self.push_unpacked(tokens, values, depth + 1)?;
                    self.set();
                }
            }
        }
        Some(token)
    }
}

/// What [`Stack::push`] can push.
#[derive(Clone, Copy)]
enum Pushed<'a> {
    Nil,
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    /// The sizes to allocate. They affect the order of iteration.
    Table {
        elements: c_int,
        fields: c_int,
    },
}

#[cfg(test)]
mod tests;
