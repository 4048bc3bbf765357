//! The settings functions of `cjson` below cluster version 7. Their behavior must not change, because
//! replicas that run different releases must agree.

use std::rc::Rc;

use mlua::{Lua, MultiValue, Table, Value};

use super::settings::{InvalidNumbers, SETTING_MAX, Settings, Store};
use crate::{args::function, errors::error_here, libraries::number_arg};

/// Adds the settings functions to the `cjson` table.
pub(super) fn add_functions(lua: &Lua, table: &Table, store: &Rc<Store>) -> mlua::Result<()> {
    let number = |name: &'static str, of: fn(&mut Settings) -> &mut usize, min: usize, max: usize| {
        let store = store.clone();
        let function = function(lua, move |lua, args: MultiValue| {
            if !matches!(args.front(), None | Some(Value::Nil)) {
                let x = number_arg(lua, args.front(), 1, name)?;
                if !(min as f64..=max as f64).contains(&x) {
                    let text =
                        format!("bad argument #1 to '{name}' (expected integer between {min} and {max})");
                    return Err(error_here(lua, &text));
                }
                store.update(|settings| *of(settings) = x as usize);
            }
            Ok(*of(&mut store.get()) as f64)
        })?;
        table.set(name, function)
    };
    number("encode_max_depth", |s| &mut s.encode_depth, 1, SETTING_MAX)?;
    number("decode_max_depth", |s| &mut s.decode_depth, 1, SETTING_MAX)?;
    number("encode_number_precision", |s| &mut s.precision, 1, 14)?;
    let flag = |name: &'static str, get: fn(&Settings) -> bool, set: fn(&mut Settings, bool)| {
        let store = store.clone();
        let function = function(lua, move |_, args: MultiValue| {
            match args.front() {
                Some(Value::Boolean(yes)) => store.update(|settings| set(settings, *yes)),
                Some(Value::String(word)) => {
                    store.update(|settings| set(settings, &*word.as_bytes() == b"on"))
                }
                _ => {}
            }
            Ok(get(&store.get()))
        })?;
        table.set(name, function)
    };
    flag(
        "encode_invalid_numbers",
        |s| s.encode_invalid == InvalidNumbers::Written,
        |s, yes| s.encode_invalid = if yes { InvalidNumbers::Written } else { InvalidNumbers::Refused },
    )?;
    flag("decode_invalid_numbers", |s| s.decode_invalid, |s, yes| s.decode_invalid = yes)?;
    table.set("encode_keep_buffer", function(lua, |_, _: MultiValue| Ok(true))?)?;
    let store = store.clone();
    table.set(
        "encode_sparse_array",
        lua.create_function(move |_, (convert, ratio, safe): (Option<bool>, Option<f64>, Option<f64>)| {
            Ok(store.update(|s| {
                s.convert_sparse = convert.unwrap_or(s.convert_sparse);
                s.sparse_ratio = ratio.map_or(s.sparse_ratio, |ratio| ratio.max(0.0) as usize);
                s.sparse_safe = safe.map_or(s.sparse_safe, |safe| safe.max(0.0) as usize);
                (s.convert_sparse, s.sparse_ratio as f64, s.sparse_safe as f64)
            }))
        })?,
    )
}
