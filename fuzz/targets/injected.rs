//! Checks that coverage guidance works, with an injected bug that a guided fuzzer finds in seconds and random
//! input practically never.
//!
//! The script `run` fails unless this target crashes.

#![no_main]

/// Tests each byte in its own branch. Without coverage feedback, matching six bytes takes 2^48 attempts.
macro_rules! require_bytes {
    ($data:ident: $($at:literal is $byte:literal),*) => {
        $(
            if $data.get($at) != Some(&$byte) {
                return;
            }
            std::hint::black_box($at);
        )*
    };
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    require_bytes!(data: 0 is b'Q', 1 is b'u', 2 is b'o', 3 is b'r', 4 is b'a', 5 is b't');
    // No branch leads to this number. The fuzzer can find it only by tracing the comparison.
    let number = data.get(6..10).map(|bytes| u32::from_le_bytes(bytes.try_into().expect("four bytes")));
    assert!(number != Some(0xdead_beef), "the injected bug");
});
