//! Numbers in scripts, where C leaves the result to the CPU or undefined. The expected values are those of
//! x86-64.

use quorate_data::level::{NEWEST, OLDEST};

use crate::replica::Replica;

/// Defines `bits`, and operands that the compiler cannot fold.
const PRELUDE: &str = "local zero, inf, tenth = 0, math.huge, 0.1
    local function bits(x) return string.format('%08x%08x', struct.unpack('>I4I4', struct.pack('>d', x))) end
    local function from(high, low) return (struct.unpack('>d', struct.pack('>I4I4', high, low))) end
    local quiet, signaling = from(0x7ff80000, 1), from(0xfff00000, 2) ";

const INVALID: &str = "fff8000000000000";

const CASES: &[(&str, &str)] = &[
    ("zero / zero", "-nan"),
    ("-(zero / zero)", "nan"),
    ("bits(inf - inf)", INVALID),
    ("bits(inf * zero)", INVALID),
    ("bits('0' / zero)", INVALID),
    ("bits(1 % zero)", INVALID),
    ("bits((zero - 2) ^ 0.5)", INVALID),
    ("bits((zero - 1) ^ 0.5)", INVALID),
    ("bits(math.pow(-1, 0.5))", INVALID),
    ("bits(math.fmod(1, 0))", INVALID),
    ("bits(math.sqrt(-1))", INVALID),
    ("bits(math.log(-1))", INVALID),
    ("bits(math.log10(-1))", INVALID),
    ("bits(math.acos(2))", INVALID),
    ("bits(math.asin(2))", INVALID),
    ("bits(math.sin(inf))", INVALID),
    ("bits(quiet - signaling)", "7ff8000000000001"),
    ("bits(1 / signaling)", "fff8000000000002"),
    ("bits(math.atan2(1, signaling))", "fff8000000000002"),
    // A fused multiply-add gives -5.5511151231258e-17.
    ("1 % tenth", "0"),
    ("1 % 0.1", "0"),
    ("string.format('%d %d', 2 ^ 63, quiet)", "-9223372036854775808 -9223372036854775808"),
    ("string.format('%x %x %x', -1, 2 ^ 63, 2 ^ 64)", "ffffffffffffffff 8000000000000000 0"),
    ("#string.format('%c', 2 ^ 31)", "0"),
    ("#string.sub('abc', 1, inf)", "0"),
    ("math.ldexp(1, inf)", "1"),
    ("select(2, pcall(math.fmod)):match('#%d')", "#2"),
    ("select(2, pcall(math.ldexp)):match('#%d')", "#2"),
];

fn eval(replica: &mut Replica, expression: &str) -> String {
    let code = format!("{PRELUDE}return tostring({expression})");
    replica.run_args(0, &[b"EVAL", code.as_bytes(), b"0"]).replace('"', "")
}

fn check_cases(level: u16) {
    let mut replica = Replica::at_level(level, 1);
    for (expression, expected) in CASES {
        assert_eq!(eval(&mut replica, expression), *expected, "{expression} at version {level}");
    }
}

#[test]
fn every_cpu_gives_the_results_of_x86_64() {
    check_cases(NEWEST);
}

/// Version 8 leaves the results to the CPU.
#[cfg(target_arch = "x86_64")]
#[test]
fn x86_64_has_had_these_results_before() {
    check_cases(8);
}

#[test]
fn unpack_refuses_a_range_whose_length_overflows() {
    for level in OLDEST..=NEWEST {
        let mut replica = Replica::at_level(level, 1);
        for range in ["0, 2 ^ 31 - 1", "-2 ^ 31, 2 ^ 31 - 1", "-2 ^ 31, 0"] {
            let reply = eval(&mut replica, &format!("unpack({{}}, {range})"));
            assert!(reply.contains("too many results to unpack"), "{range} at version {level}: {reply}");
        }
    }
}
