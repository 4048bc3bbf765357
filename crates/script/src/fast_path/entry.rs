//! The fast path for starting a run, and for taking its result.

use std::ffi::{c_int, c_void};
use std::ptr::NonNull;

use mlua::{Error, Function, Lua, RegistryKey, Value, ffi, lua_State};

use super::{Pushed, Stack};
use crate::budget::SharedState;
use crate::errors::Returned;
use crate::vm::MemoryLimit;

/// The longest string that is returned as a copy.
const TEXT_BYTES_MAX: usize = 4096;

// See crates/script/lua/lguard.h.
unsafe extern "C" {
    fn lua_pushclosure(state: *mut lua_State, closure: *const c_void);
}

/// The main thread of an interpreter. It must not be used while that runs, or after it is dropped.
#[derive(Debug)]
pub(crate) struct MainThread {
    state: *mut lua_State,
    /// Passes a value from the stack to `mlua`. It holds `false` otherwise.
    transfer: RegistryKey,
    /// The string of the last [`Returned::Text`].
    pub(crate) text: Vec<u8>,
}

impl MainThread {
    /// The interpreter must not be running.
    pub(crate) fn of(lua: &Lua, shared: &SharedState) -> mlua::Result<Self> {
        let mut state = std::ptr::null_mut();
        // SAFETY: the closure leaves the stack alone.
        unsafe { lua.exec_raw::<()>((), |own| state = own)? };
        shared.main_thread.set(NonNull::new(state));
        Ok(Self { state, transfer: lua.create_registry_value(false)?, text: Vec::new() })
    }

    /// Restarts the count of the instruction hook. Returns false if there is no hook.
    pub(crate) fn restart_hook(&self) -> bool {
        // SAFETY: it sets the hook that the thread has.
        unsafe {
            let (hook, mask) = (ffi::lua_gethook(self.state), ffi::lua_gethookmask(self.state));
            ffi::lua_sethook(self.state, hook, mask, ffi::lua_gethookcount(self.state));
            hook.is_some()
        }
    }

    /// Calls an entry point of the prelude with `code` and a few keys and arguments. The limit is lifted
    /// before and after the call.
    pub(crate) fn call(
        &mut self,
        (lua, limit): (&Lua, MemoryLimit),
        [entry_point, code]: [&Function; 2],
        [keys, args]: [&[&[u8]]; 2],
    ) -> mlua::Result<Returned> {
        let (state, count) = (self.state, (2 + keys.len() + args.len()) as c_int);
        // SAFETY: the stack has room for the values, and `Function` keeps each closure alive.
        let stack = unsafe {
            if ffi::lua_checkstack(state, count + 1) == 0 {
                return Err(Error::StackError);
            }
            let stack = Stack::of(state);
            lua_pushclosure(state, entry_point.to_pointer());
            lua_pushclosure(state, code.to_pointer());
            stack
        };
        stack.push(Pushed::Number(keys.len() as f64));
        keys.iter().chain(args).for_each(|word| stack.push(Pushed::String(word)));

        limit.set(lua).expect("the allocator supports memory limits");
        // SAFETY: the function and its arguments are on the stack, and the call catches each error.
        let status = unsafe { ffi::lua_pcall(state, count, 2, 0) };
        limit.lift(lua).expect("the allocator supports memory limits");

        if status != ffi::LUA_OK {
            return Err(match self.take_value(lua, &stack)? {
                Value::Error(error) => *error,
                other if status == ffi::LUA_ERRMEM => Error::MemoryError(other.to_string()?),
                other => Error::RuntimeError(other.to_string()?),
            });
        }
        // SAFETY: the call has left two results.
        let has_succeeded = unsafe { ffi::lua_toboolean(state, -2) != 0 };
        let returned = match (stack.number(-1), stack.string(-1)) {
            (Some(number), _) => Returned::Value(has_succeeded, Value::Number(number)),
            (_, Some(text)) if has_succeeded && text.len() <= TEXT_BYTES_MAX => {
                self.text.clear();
                self.text.extend_from_slice(text);
                Returned::Text
            }
            _ => return Ok(Returned::Value(has_succeeded, self.take_value(lua, &stack)?)),
        };
        stack.restore();
        Ok(returned)
    }

    /// Converts the top of the stack, and restores the stack. The value of a panic resumes it.
    fn take_value(&self, lua: &Lua, stack: &Stack) -> mlua::Result<Value> {
        // SAFETY: the stack has a value, and the slot of the registry exists, so nothing is allocated.
        let store =
            || unsafe { ffi::lua_rawseti(self.state, ffi::LUA_REGISTRYINDEX, self.transfer.id().into()) };
        // A nil would free the slot.
        // SAFETY: reading the type of a value has no precondition.
        if unsafe { ffi::lua_type(self.state, -1) } == ffi::LUA_TNIL {
            stack.restore();
            return Ok(Value::Nil);
        }
        store();
        stack.restore();
        let value = lua.registry_value(&self.transfer);
        stack.push(Pushed::Boolean(false));
        store();
        value
    }
}
