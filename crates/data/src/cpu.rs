//! Compiles a loop a second time for the vector instructions that most, but not all, x86-64 CPUs have.

#![allow(unsafe_code, reason = "calling a function with target features needs a check at run time")]

/// Runs `work`, with AVX2 if the CPU has it. Only code that is inlined gains, so mark the closure
/// `#[inline(always)]`. The result of integer arithmetic is the same either way.
#[inline]
pub fn with_wide_vectors<T>(work: impl FnOnce() -> T) -> T {
    #[cfg(target_arch = "x86_64")]
    {
        #[target_feature(enable = "avx2,popcnt")]
        fn wide<T>(work: impl FnOnce() -> T) -> T {
            work()
        }
        if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("popcnt") {
            // SAFETY: the CPU has both features.
            return unsafe { wide(work) };
        }
    }
    work()
}
