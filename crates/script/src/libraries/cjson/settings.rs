//! The settings of a `cjson` table, and the functions with which scripts change them.

use std::{cell::Cell, rc::Rc};

use mlua::{IntoLua, Lua, MultiValue, Table, Value};

use crate::{
    args::function,
    budget::SharedState,
    errors::error_here,
    libraries::{charge_string_arg, number_arg, string_arg},
};

/// The maximum nesting depth. A script can lower it. A higher setting has no effect, because deeper nesting
/// would overflow the stack.
pub(super) const DEPTH_MAX: usize = 1000;

/// The highest value of an integer setting.
pub(super) const SETTING_MAX: usize = i32::MAX as usize;

/// How NaN and the infinities are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InvalidNumbers {
    /// They raise an error.
    Refused,
    /// `nan`, `inf`, `-inf`.
    Written,
    /// `null`.
    Null,
}

/// The values of all settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) encode_depth: usize,
    pub(super) decode_depth: usize,
    pub(super) precision: usize,
    /// Sparse tables become objects instead of errors.
    pub(super) convert_sparse: bool,
    /// A table is sparse if its last key is above this multiple of its number of keys, and above
    /// `sparse_safe`.
    pub(super) sparse_ratio: usize,
    pub(super) sparse_safe: usize,
    pub(super) encode_invalid: InvalidNumbers,
    pub(super) decode_invalid: bool,
    /// Decoded arrays get a metatable, so that an empty one is encoded as an array again.
    pub(super) marks_arrays: bool,
    /// Scripts can set and read it. It has no effect.
    keeps_buffer: bool,
}

const DEFAULT: Settings = Settings {
    encode_depth: DEPTH_MAX,
    decode_depth: DEPTH_MAX,
    precision: 14,
    convert_sparse: false,
    sparse_ratio: 2,
    sparse_safe: 10,
    encode_invalid: InvalidNumbers::Refused,
    decode_invalid: true,
    marks_arrays: false,
    keeps_buffer: true,
};

/// The settings of one `cjson` table. A change lasts until the end of the run.
#[derive(Debug)]
pub(super) struct Store {
    shared: Rc<SharedState>,
    /// The changed settings, with the ID of the run that changed them.
    changed: Cell<Option<(u64, Settings)>>,
}

impl Store {
    pub(super) fn new(shared: &Rc<SharedState>) -> Rc<Self> {
        Rc::new(Self { shared: shared.clone(), changed: Cell::new(None) })
    }

    /// The settings of this run.
    pub(super) fn get(&self) -> Settings {
        self.changed
            .get()
            .filter(|(run, _)| *run == self.shared.run_id())
            .map_or(DEFAULT, |(_, settings)| settings)
    }

    /// Changes the settings. If `change` fails, the changes that it has already made are kept.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Settings) -> T) -> T {
        let mut settings = self.get();
        let result = change(&mut settings);
        self.changed.set(Some((self.shared.run_id(), settings)));
        result
    }
}

/// A call of a settings function. Each non-nil argument changes one setting, and the call returns the
/// resulting settings.
struct Call<'a> {
    lua: &'a Lua,
    name: &'static str,
    args: &'a MultiValue,
    results: MultiValue,
}

impl Call<'_> {
    /// The argument of the next setting, and its number.
    fn argument(&self) -> Option<(&Value, usize)> {
        let index = self.results.len();
        self.args.get(index).filter(|value| !value.is_nil()).map(|value| (value, index + 1))
    }

    fn bad_argument(&self, n: usize, why: &str) -> mlua::Error {
        error_here(self.lua, &format!("bad argument #{n} to '{}' ({why})", self.name))
    }

    fn result(&mut self, value: impl IntoLua) -> mlua::Result<()> {
        self.results.push_back(value.into_lua(self.lua)?);
        Ok(())
    }

    fn integer(&mut self, setting: &mut usize, min: usize, max: usize) -> mlua::Result<()> {
        if let Some((value, n)) = self.argument() {
            let number = number_arg(self.lua, Some(value), n, self.name)?.trunc();
            if !(min as f64..=max as f64).contains(&number) {
                // Redis always names argument 1 here, whichever argument is wrong.
                return Err(self.bad_argument(1, &format!("expected integer between {min} and {max}")));
            }
            *setting = number as usize;
        }
        self.result(*setting as f64)
    }

    /// The index of the argument among `options`, which begin with `off` and `on`. False and true stand for
    /// these two.
    fn option(&self, options: &[&str]) -> mlua::Result<Option<usize>> {
        let Some((value, n)) = self.argument() else { return Ok(None) };
        if let Value::Boolean(is_on) = value {
            return Ok(Some(usize::from(*is_on)));
        }
        let word = string_arg(self.lua, Some(value), n, self.name)?.to_string_lossy();
        let index = options.iter().position(|option| *option == word);
        index.map(Some).ok_or_else(|| self.bad_argument(n, &format!("invalid option '{word}'")))
    }

    fn switch(&mut self, setting: &mut bool) -> mlua::Result<()> {
        if let Some(index) = self.option(&["off", "on"])? {
            *setting = index == 1;
        }
        self.result(*setting)
    }

    fn invalid_numbers(&mut self, setting: &mut InvalidNumbers) -> mlua::Result<()> {
        if let Some(index) = self.option(&["off", "on", "null"])? {
            *setting = [InvalidNumbers::Refused, InvalidNumbers::Written, InvalidNumbers::Null][index];
        }
        match *setting {
            InvalidNumbers::Null => self.result("null"),
            other => self.result(other == InvalidNumbers::Written),
        }
    }
}

type Handler = fn(&mut Call<'_>, &mut Settings) -> mlua::Result<()>;

/// The name, the maximum number of arguments, and the handler of each settings function.
const FUNCTIONS: [(&str, usize, Handler); 8] = [
    ("encode_max_depth", 1, |call, settings| call.integer(&mut settings.encode_depth, 1, SETTING_MAX)),
    ("decode_max_depth", 1, |call, settings| call.integer(&mut settings.decode_depth, 1, SETTING_MAX)),
    ("encode_number_precision", 1, |call, settings| call.integer(&mut settings.precision, 1, 14)),
    ("encode_invalid_numbers", 1, |call, settings| call.invalid_numbers(&mut settings.encode_invalid)),
    ("decode_invalid_numbers", 1, |call, settings| call.switch(&mut settings.decode_invalid)),
    ("decode_array_with_array_mt", 1, |call, settings| call.switch(&mut settings.marks_arrays)),
    ("encode_keep_buffer", 1, |call, settings| call.switch(&mut settings.keeps_buffer)),
    ("encode_sparse_array", 3, |call, settings| {
        call.switch(&mut settings.convert_sparse)?;
        call.integer(&mut settings.sparse_ratio, 0, SETTING_MAX)?;
        call.integer(&mut settings.sparse_safe, 0, SETTING_MAX)
    }),
];

/// Adds the settings functions to a `cjson` table.
pub(super) fn add_functions(lua: &Lua, table: &Table, store: &Rc<Store>) -> mlua::Result<()> {
    for (name, args_max, handler) in FUNCTIONS {
        let store = store.clone();
        let function = function(lua, move |lua, args: MultiValue| {
            let mut call = Call { lua, name, args: &args, results: MultiValue::new() };
            if args.len() > args_max {
                return Err(call.bad_argument(args_max + 1, "found too many arguments"));
            }
            args.iter().try_for_each(|value| charge_string_arg(Some(value), &store.shared))?;
            store.update(|settings| handler(&mut call, settings))?;
            Ok(call.results)
        })?;
        table.set(name, function)?;
    }
    Ok(())
}
