//! Deterministic replacements for functions of Lua's `math` library.
//!
//! Functions whose results vary between platforms are implemented in software (R12). `math.random` is seeded
//! from the command, so it is the same on every replica. A script can also set its own seed.

use std::rc::Rc;

use mlua::{Lua, Table, Value};

use super::{budget::SharedState, errors::CallError};

/// The 48-bit linear congruential generator of POSIX's `drand48` family, which Redis uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Drand48(u64);

const MASK: u64 = (1 << 48) - 1;
/// The modulus that Redis applies to a result of `lrand48`: 2^31 - 1.
const RANGE: f64 = 2_147_483_647.0;

impl Default for Drand48 {
    fn default() -> Self {
        Self::new(0)
    }
}

impl Drand48 {
    /// Creates a generator from the low 48 bits of `seed`.
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed & MASK)
    }

    /// Seeds the generator like `srand48`.
    fn seeded(seed: u32) -> Self {
        Self(u64::from(seed) << 16 | 0x330e)
    }

    /// The next 31 bits, like `lrand48`.
    fn next(&mut self) -> u32 {
        self.0 = self.0.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & MASK;
        (self.0 >> 17) as u32
    }

    /// The next number in `[0, 1)`.
    fn next_unit(&mut self) -> f64 {
        f64::from(self.next() % 2_147_483_647) / RANGE
    }
}

/// The NaN that x86-64 makes of operands that are numbers. On ARM it is positive.
const INVALID: f64 = f64::from_bits(0xfff8 << 48);
const QUIET_BIT: u64 = 1 << 51;

/// The `result` of a function of one argument, with the NaN of x86-64. The function itself decides what
/// becomes of an argument that is a NaN.
fn portable_unary(result: f64, x: f64) -> f64 {
    if result.is_nan() && !x.is_nan() { INVALID } else { result }
}

/// The `result` of a function of two arguments, with the NaN of x86-64. `lua_nan` in `lguard.c` has the same
/// rule.
fn portable_binary(result: f64, x: f64, y: f64) -> f64 {
    if !result.is_nan() {
        return result;
    }
    let first_nan = [x, y].into_iter().find(|operand| operand.is_nan()).unwrap_or(INVALID);
    f64::from_bits(first_nan.to_bits() | QUIET_BIT)
}

/// The functions that replace Lua's own in `math`.
pub(super) fn functions(lua: &Lua, shared: &Rc<SharedState>) -> mlua::Result<Table> {
    type One = fn(f64) -> f64;
    type Two = fn(f64, f64) -> f64;
    let is_portable = shared.level.has_portable_numbers;
    let table = lua.create_table()?;
    let ones: [(&str, One); 13] = [
        ("acos", libm::acos),
        ("asin", libm::asin),
        ("atan", libm::atan),
        ("cos", libm::cos),
        ("cosh", libm::cosh),
        ("exp", libm::exp),
        ("log", libm::log),
        ("log10", libm::log10),
        ("sin", libm::sin),
        ("sinh", libm::sinh),
        ("sqrt", libm::sqrt),
        ("tan", libm::tan),
        ("tanh", libm::tanh),
    ];
    for (name, function) in ones {
        let call = move |_: &Lua, x: f64| {
            let result = function(x);
            Ok(if is_portable { portable_unary(result, x) } else { result })
        };
        table.set(name, lua.create_function(call)?)?;
    }

    let twos: [(&str, Two); 2] = [("atan2", libm::atan2), ("pow", |x, y| super::power::pow(x, y))];
    for (name, function) in twos {
        let call = move |_: &Lua, (x, y): (f64, f64)| {
            let result = function(x, y);
            Ok(if is_portable { portable_binary(result, x, y) } else { result })
        };
        table.set(name, lua.create_function(call)?)?;
    }

    let state = shared.clone();
    table.set(
        "random",
        lua.create_function(move |_, (low, high, more): (Option<f64>, Option<f64>, Value)| {
            let unit = state.random.borrow_mut().next_unit();
            let (low, high) = match (low, high) {
                (None, _) => return Ok(unit),
                (Some(high), None) => (1.0, high),
                (Some(low), Some(high)) => (low, high),
            };
            if !more.is_nil() {
                return Err(CallError::raise("ERR wrong number of arguments".to_owned()));
            }
            let (low, high) = (low.trunc(), high.trunc());
            if low > high || !(high - low).is_finite() {
                return Err(CallError::raise("ERR bad argument to 'random' (interval is empty)".to_owned()));
            }
            Ok((unit * (high - low + 1.0)).floor() + low)
        })?,
    )?;
    let state = shared.clone();
    table.set(
        "randomseed",
        lua.create_function(move |_, seed: f64| {
            *state.random.borrow_mut() = Drand48::seeded(seed as i64 as u32);
            Ok(())
        })?,
    )?;
    Ok(table)
}
