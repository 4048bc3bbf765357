//! The CPU's prefetch instruction. Unlike a load, it does not stall the instructions behind it.

#![allow(unsafe_code, reason = "the standard library has no safe, stable prefetch")]

/// Starts to load the cache line with this address. It has no other effect, so any address will do.
#[inline(always)]
pub fn prefetch<T>(address: *const T) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 CPU has SSE, and the instruction never faults.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: the instruction is a hint that never faults.
    unsafe {
        std::arch::asm!(
            "prfm pldl1keep, [{0}]", in(reg) address, options(nostack, readonly, preserves_flags)
        );
    }
    let _ = address;
}
