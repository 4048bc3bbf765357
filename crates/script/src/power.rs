//! A deterministic `pow` for Lua's `^` operator (R12).
//!
//! The C library's `pow` can differ in the last digit between platforms, and even between CPUs. Lua cannot
//! override the operator, but it calls `pow` by name. This binary therefore defines that symbol itself.

/// Replaces C's `pow` for the whole binary, with the same result on every machine.
#[allow(
    unsafe_code,
    unreachable_pub,
    reason = "the symbol must replace the C library's function, which has the same signature and meaning"
)]
#[unsafe(no_mangle)]
pub extern "C" fn pow(base: f64, exponent: f64) -> f64 {
    libm::pow(base, exponent)
}
