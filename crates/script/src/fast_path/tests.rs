//! A dedicated interpreter has no fast paths, so it is their reference.

mod collisions;

use mlua::Value;
use quorate_data::level::{NEWEST, OLDEST, behaviour};
use quorate_data::random::Random;
use quorate_inject::{Bug, inject};

use crate::calls::Replies;
use crate::vm::{RunOptions, Vm, Work};
use crate::{Code, Interpreter, Invocation, ScriptValue, Sha, SharedState};

/// Describes values with the order in which `pairs` visits their tables, also after they have grown.
const DESCRIBE: &str = "local function describe(value)
    if type(value) ~= 'table' then return type(value) .. ' ' .. tostring(value) end
    value.more, value[#value + 2] = 1, 2
    local parts = {}
    for key, element in pairs(value) do parts[#parts + 1] = describe(key) .. '=' .. describe(element) end
    return '{' .. table.concat(parts, ',') .. '}'
end ";

/// The result or the error of a script, its steps, and the commands that it has called.
type Outcome = (Vec<u8>, u64, Vec<Vec<Vec<u8>>>);

/// Both kinds of interpreter.
struct Pair([Vm; 2]);

impl Pair {
    fn new(level: u16) -> Self {
        Self([Vm::shared(behaviour(level)), Vm::dedicated(64 << 20, behaviour(level))])
    }

    /// Runs a script whose commands all get the reply `input`, which is also `ARGV[1]`.
    fn outcomes(&mut self, source: &str, input: &[u8], steps: u64) -> [Outcome; 2] {
        self.0.each_mut().map(|vm| {
            let code =
                vm.compile(format!("{DESCRIBE}{source}").as_bytes(), "user_script").expect("it compiles");
            let (mut commands, mut text) = (Vec::new(), Vec::new());
            let mut call = |words: &[&[u8]], _: &SharedState, out: &mut Vec<u8>| {
                commands.push(words.iter().map(|word| word.to_vec()).collect());
                out.extend(input);
            };
            let (work, run) =
                (Work::Script { keys: &[], args: &[input] }, RunOptions { seed: 0, steps, memory: 64 << 20 });
            let is_done = vm.run(&code, work, run, &mut Replies::default(), &mut call, &mut |result| {
                text = match result {
                    Ok((ScriptValue::Text(text), _)) => text.to_vec(),
                    Ok((ScriptValue::Lua(Value::String(string)), _)) => string.as_bytes().to_vec(),
                    Ok((ScriptValue::Lua(value), _)) => format!(
                        "{} {:?}",
                        value.is_table(),
                        value.as_f64().or(value.as_i64().map(|n| n as f64))
                    )
                    .into_bytes(),
                    other => format!("{other:?}").into_bytes(),
                };
                Ok(())
            });
            assert!(is_done);
            (text, vm.steps(), commands)
        })
    }

    fn assert_same(&mut self, source: &str, input: &[u8], steps: u64) -> String {
        let [fast, general] = self.outcomes(source, input, steps);
        assert!(fast == general, "{source}, {steps} steps, {}:\n{fast:?}\n{general:?}", input.escape_ascii());
        String::from_utf8_lossy(&fast.0).into_owned()
    }
}

fn put_reply(out: &mut Vec<u8>, random: &mut Random, depth: u64) {
    const LEAVES: [&[u8]; 13] = [
        b":0\r\n",
        b":-9223372036854775808\r\n",
        b":9007199254740993\r\n",
        b"$-1\r\n",
        b"*-1\r\n",
        b"_\r\n",
        b"$0\r\n\r\n",
        b"$20\r\n\xff\r\n\0with a line end.\r\n",
        b"+OK\r\n",
        b"+\xc3\xa4\r\n",
        b"-ERR no\r\n",
        b",1.5\r\n",
        b"%1\r\n:1\r\n#t\r\n",
    ];
    if depth == 0 || random.below(4) == 0 {
        // The last ones end the fast path.
        let choices = if random.below(8) == 0 { LEAVES.len() } else { 9 };
        return out.extend(LEAVES[random.below(choices as u64) as usize]);
    }
    let len = if depth > 2 { 1 } else { random.below(6) };
    out.extend(format!("*{len}\r\n").bytes());
    (0..len).for_each(|_| put_reply(out, random, depth - 1));
}

fn put_packed(out: &mut Vec<u8>, random: &mut Random, depth: u64) {
    const NAN: &[u8] = b"\xca\x7f\xc0\0\0";
    let number = [random.below(9) as u8];
    let name = [0xa1, b'a' + random.below(9) as u8];
    let leaves: [&[u8]; 10] = [
        &number,
        &number,
        &name,
        &name,
        &b"\xc2"[..],
        b"\xd1\xff\x01",
        b"\xc4\x01\xff",
        b"\xc0",
        NAN,
        b"\xc1",
    ];
    if depth == 0 || random.below(4) == 0 {
        let choices = if random.below(8) == 0 { leaves.len() } else { 7 };
        return out.extend(leaves[random.below(choices as u64) as usize]);
    }
    let (len, is_map) = (if depth > 2 { 1 } else { random.below(8) as u8 }, random.below(2) == 0);
    out.push(if is_map { 0x80 } else { 0x90 } | len);
    for _ in 0..len {
        if is_map {
            put_packed(out, random, 0);
        }
        put_packed(out, random, depth - 1);
    }
}

fn compare_replies(level: u16) {
    let (mut pair, mut random) = (Pair::new(level), Random::new(1));
    for round in 0..150 {
        let mut reply = Vec::new();
        put_reply(&mut reply, &mut random, round % 12);
        for source in [
            "return describe(redis.call('command', 1, 2.5, -0, 2^63, ARGV[1]))",
            "redis.setresp(3) return describe{redis.pcall('command')}",
            "return describe(coroutine.wrap(function() return redis.pcall('command') end)())",
        ] {
            pair.assert_same(source, &reply, 1_000_000);
        }
    }
}

#[test]
fn replies_become_the_same_tables_for_the_same_steps() {
    [OLDEST, NEWEST].into_iter().for_each(compare_replies);
}

#[test]
#[should_panic(expected = "steps")]
fn the_comparison_detects_a_missing_charge() {
    let _bug = inject(Some(Bug::FastCallUncharged));
    compare_replies(NEWEST);
}

#[test]
fn unpacked_values_become_the_same_tables_for_the_same_steps() {
    for level in [OLDEST, NEWEST] {
        let (mut pair, mut random, mut tables) = (Pair::new(level), Random::new(2), 0);
        for round in 0..300 {
            let mut packed = Vec::new();
            (0..=u64::from(round % 7 == 0)).for_each(|_| put_packed(&mut packed, &mut random, round % 12));
            packed.truncate(packed.len() - usize::from(round % 13 == 0));
            let text = pair.assert_same("return describe{cmsgpack.unpack(ARGV[1])}", &packed, 1_000_000);
            tables += usize::from(text.starts_with("{number 1={"));
        }
        assert!(tables > 100, "{tables}");
    }
}

#[test]
fn the_budget_ends_at_the_same_command() {
    let mut pair = Pair::new(NEWEST);
    let reply = [b"$64\r\n", &[b'x'; 64][..], b"\r\n"].concat();
    for steps in 990..1030 {
        let text = pair.assert_same("while true do redis.call('command') end", &reply, steps);
        assert!(text.contains("script-steps-max"), "{text}");
    }
    for steps in 0..20 {
        pair.assert_same("return describe(cmsgpack.unpack(ARGV[1]))", b"\x93\x01\x02\x03", steps);
    }
}

#[test]
fn each_result_and_error_of_a_run_is_the_same() {
    let results = [
        "nil",
        "true",
        "7",
        "-2.5",
        "ARGV[1]",
        "ARGV[1]:rep(5000)",
        "{}",
        "type",
        "1, 2",
        "nil .. 1",
        "error(7)",
        "error{}",
    ];
    for level in [OLDEST, NEWEST] {
        let mut pair = Pair::new(level);
        for (result, steps) in results.into_iter().flat_map(|result| [(result, 0), (result, 1_000_000)]) {
            // With one of these loops, the hook ends the run after the script has returned.
            for turns in 940..1000 {
                pair.assert_same(&format!("for _ = 1, {turns} do end return {result}"), b"\xff", steps);
            }
        }
    }
}

/// Runs a script as a node does, with the smallest memory limit. The shared interpreter already holds
/// `held_bytes`.
fn result_on_node(source: &str, args: &[&[u8]], reply: &[u8], held_bytes: usize) -> String {
    fn code(text: &str) -> Code<'_> {
        Code { sha: Sha::of(text.as_bytes()), text: text.as_bytes(), is_library: false }
    }
    let (mut interpreter, mut text) = (Interpreter::new(behaviour(NEWEST)), String::new());
    let run = RunOptions { seed: 0, steps: 100_000_000, memory: 64 << 20 };
    for part in 0..held_bytes >> 20 {
        interpreter
            .compile(&code(&format!("return '{part}{}'", "x".repeat(1 << 20))), run.memory)
            .expect("it compiles");
    }
    let mut call = |_: &[&[u8]], _: &SharedState, out: &mut Vec<u8>| out.extend(reply);
    let invocation = Invocation { function: None, keys: &[b"key"], args };
    let ran = interpreter.run(&code(source), &invocation, run, &mut call, None, &mut |result| {
        text = match result {
            Ok((ScriptValue::Text(text), _)) => text.escape_ascii().to_string(),
            Ok((ScriptValue::Lua(value), _)) => value.to_string()?,
            Err(error) => error.text,
        };
        Ok(())
    });
    ran.expect("it compiles");
    text
}

/// With 25 MB held, each of these scripts outgrows the shared interpreter.
fn compare_fresh_and_full_interpreters() {
    const COUNT: usize = 900_000;
    let packed = [&[0xdd][..], &(COUNT as u32).to_be_bytes(), &vec![0xa0; COUNT]].concat();
    let reply = format!("*{COUNT}\r\n{}", "$1\r\na\r\n".repeat(COUNT)).into_bytes();
    let cases: [(&str, Vec<&[u8]>); 3] = [
        ("return #redis.call('command')", vec![]),
        ("return #cmsgpack.unpack(ARGV[1])", vec![&packed]),
        ("local copy = {} for i = 1, 200000 do copy[i] = i end return #ARGV", vec![b"a"; COUNT / 2]),
    ];
    for (source, args) in cases {
        let [fresh, full] = [0, 25 << 20].map(|held_bytes| result_on_node(source, &args, &reply, held_bytes));
        assert_eq!(fresh, full, "{source} ends differently");
    }
}

#[test]
fn a_run_ends_the_same_way_whatever_the_shared_interpreter_holds() {
    compare_fresh_and_full_interpreters();
}

#[test]
#[ignore = "extended"]
#[should_panic(expected = "ends differently")]
fn the_comparison_detects_a_run_that_gets_further_in_the_shared_interpreter() {
    let _bug = inject(Some(Bug::SharedInterpreterGetsFurther));
    compare_fresh_and_full_interpreters();
}

#[test]
fn a_weak_table_does_not_show_the_kind_of_interpreter() {
    let source = "local weak = setmetatable({}, {__mode = 'v'})
        do local a, b, c = 1, 2, 3; local dead = {}; weak[1] = dead end
        cmsgpack.unpack('\\1')
        local i = 0 while i < 1e6 do i = i + 1 end
        local large = string.rep('x', 8 * 2^20)
        return weak[1] and 'kept' or 'collected'";
    assert_eq!(result_on_node(source, &[], b"", 0), result_on_node(source, &[], b"", 25 << 20));
}

#[test]
fn an_error_names_the_same_line_of_the_prelude() {
    let source = "local text = '' for level = 1, 8 do text = text .. select(2, xpcall(function() error('x', level) end, tostring)) end
        local large = string.rep('x', 8 * 2^20) return text";
    let [fresh, full] = [0, 25 << 20].map(|held_bytes| result_on_node(source, &[], b"", held_bytes));
    assert!(fresh == full && fresh.contains("prelude:"), "{fresh}, {full}");
}

#[test]
fn unpacking_fails_at_the_same_depth_of_calls() {
    let source = "local deepest = 0
        local function nest(depth)
            if pcall(cmsgpack.unpack, ARGV[1]) then deepest = depth end
            pcall(nest, depth + 1)
        end
        nest(1) return tostring(deepest)";
    assert!(Pair::new(NEWEST).assert_same(source, b"\x91\xa1a", 10_000_000).starts_with("19"));
}

#[test]
fn a_stack_overflow_does_not_change_the_depth_of_later_runs() {
    let source = "local depth = 0 local function nest() depth = depth + 1 return 1 + nest() end pcall(nest) \
                  return tostring(depth)";
    let mut pair = Pair::new(NEWEST);
    let depths = [(); 3].map(|()| pair.assert_same(source, b"", 10_000_000));
    assert!(depths[0].starts_with("163") && depths.iter().all(|depth| *depth == depths[0]), "{depths:?}");
}

#[test]
fn a_panic_of_a_command_has_the_same_effect_and_the_command_runs_once() {
    let [fast, general] = Pair::new(NEWEST).0.map(|mut vm| {
        let code = vm.compile(b"return redis.call('command')", "user_script").expect("it compiles");
        let (work, run) =
            (Work::Script { keys: &[], args: &[] }, RunOptions { seed: 0, steps: 10_000, memory: 64 << 20 });
        let (mut calls, mut result) = (0, String::new());
        let mut call = |_: &[&[u8]], _: &SharedState, _: &mut Vec<u8>| {
            calls += 1;
            std::panic::resume_unwind(Box::new("a bug"));
        };
        let run = || {
            vm.run(&code, work, run, &mut Replies::default(), &mut call, &mut |returned| {
                result = format!("{returned:?}");
                Ok(())
            })
        };
        let has_panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).is_err();
        (calls, has_panicked, result)
    });
    assert_eq!((fast.0, &fast), (1, &general));
}

/// A collection would read all of it for each table that has this metatable.
#[test]
fn only_the_start_of_a_weak_mode_is_read() {
    let source = "local t = setmetatable({{}}, {__mode = ('x'):rep(64) .. 'v'})
        for i = 1, 2100000 do end return t[1] and 'kept' or 'collected'";
    let result = result_on_node(source, &[], b"", 0);
    assert!(result.contains("kept"), "{result}");
}
