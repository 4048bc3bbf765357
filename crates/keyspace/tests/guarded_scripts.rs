//! From cluster version 6 on, scripts share no state, see no memory addresses, and are charged for all their
//! work (R13).

#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "a test that compares times")]

use std::time::{Duration, Instant};

use crate::replica::Replica;

/// The reply to a script with a budget of `steps` steps.
fn spend(r: &mut Replica, steps: u64, code: &str) -> String {
    let steps = steps.to_string();
    r.run_args(0, &[b"\0directory.set", b"config.script-steps-max", steps.as_bytes()]);
    eval(r, code)
}

fn eval(r: &mut Replica, code: &str) -> String {
    r.run_args(0, &[b"EVAL", code.as_bytes(), b"0"])
}

/// Whatever a script finds from its globals on, by walking tables and metatables, and can change.
const CHANGEABLE: &str = "
    local seen, open, found = { [KEYS] = true, [ARGV] = true }, { _G, string, redis, getmetatable(_G) }, 0
    while #open > 0 do
        local t = table.remove(open)
        if not seen[t] then
            seen[t] = true
            if pcall(rawset, t, 'leak', 1) or pcall(setmetatable, t, {}) or pcall(table.insert, t, 1) then found = found + 1 end
            local _, state = pairs(t)
            open[#open + 1] = state
            for _, v in pairs(t) do if type(v) == 'table' then open[#open + 1] = v end end
            if type(getmetatable(t)) == 'table' then open[#open + 1] = getmetatable(t) end
        end
    end
    return found";

#[test]
fn nothing_that_a_script_finds_can_be_changed() {
    let mut r = Replica::new(1);
    assert_eq!(eval(&mut r, CHANGEABLE), "0");
    assert_eq!(
        eval(&mut r, "return type(string.leak) .. type(redis.leak) .. type(rawget(_G, 'leak'))"),
        "\"nilnilnil\""
    );
    assert_ne!(eval(&mut Replica::at_level(5, 1), CHANGEABLE), "0");
    let names = "local n = {} for name in pairs(_G) do n[#n + 1] = name end table.sort(n) return \
                 table.concat(n, ' ')";
    let names = eval(&mut r, names);
    assert!(names.contains("pcall rawequal rawget rawset redis select"), "{names}");
    assert!(!names.contains("guard"), "{names}");
}

#[test]
fn no_address_shows_anywhere() {
    let mut r = Replica::new(1);
    for (code, expected) in [
        // A class whose `__tostring` is inherited: Lua looks for it in the metatable alone.
        (
            "local a = { __tostring = function() return 'a' end } a.__index = a return \
             tostring(setmetatable({}, setmetatable({}, a)))",
            "\"table\"",
        ),
        ("return tostring(setmetatable({}, { __metatable = { __tostring = tostring } }))", "\"table\""),
        ("return tostring(coroutine.create(function() end))", "\"thread\""),
        (
            "return select(2, pcall(function() return _G[{}] end))",
            "\"user_script:1: Script attempted to access nonexistent global variable \\'table\\'\"",
        ),
        ("return tostring(cjson.null)", "\"userdata: (nil)\""),
    ] {
        assert_eq!(eval(&mut r, code), expected, "{code}");
    }
    let raised = eval(&mut r, "error(function() end)");
    assert!(raised.starts_with("-ERR function script:"), "{raised}");
    // Nor does their order, also where `pairs` was asked of another table, or such keys were there once.
    for code in [
        "local follow, t = pairs({}), { [{}] = 1 } for k in follow, t do end",
        "local t, k = { a = 1 }, {} t[k] = 1 t[k] = nil for k in pairs(t) do end",
        "return next({ [type] = 1 })",
        "table.foreach({ [{}] = 1 }, function() end)",
        "return table.maxn({ [{}] = 1 })",
        "local t, k = { 1 }, {} t[k] = 1 t[k] = nil return cjson.encode(t)",
        "local t = { a = 1 } table.foreach(t, function() t[{}] = 1 end)",
        "local t, k = { a = 1 }, {} t[k] = 1 t[k] = nil return cjson.encode(t)",
        "local t, k = { a = 1 }, {} t[k] = 1 t[k] = nil return cmsgpack.pack(t)",
        "local t, k = { a = 1 }, {} t[k] = 1 t[k] = nil return { map = t }",
    ] {
        assert!(eval(&mut r, code).contains("is not the same on every node"), "{code}");
    }
    assert_eq!(eval(&mut r, "local t = { 1, 2, nil, 4 } t[{}] = 1 return #t"), "4");
}

#[test]
fn all_work_counts_in_proportion() {
    let mut r = Replica::new(1);
    let long = "local s = string.rep('x', 2 ^ 20) for i = 1, 200 do";
    for work in [
        "s:upper()",
        "s:lower()",
        "s:reverse()",
        "s:sub(2)",
        "local a = s .. i",
        "('%s'):format(s)",
        "local a = s < s",
        "tonumber(s)",
        "table.concat({ s, 'y' })",
    ] {
        let reply = spend(&mut r, 1_000_000, &format!("{long} {work} end"));
        assert!(reply.contains("more steps than a script may take"), "{work}: {reply}");
    }
    let many =
        "local t, f = {}, function(...) return ... end for i = 1, 7000 do t[i] = i end for i = 1, 10000 do";
    for work in [
        "unpack(t)",
        "local n = #{ unpack(t) }",
        "table.insert(t, 1, i)",
        "table.remove(t, 1) t[#t + 1] = i",
        "table.maxn(t)",
    ] {
        let reply = spend(&mut r, 1_000_000, &format!("{many} {work} end"));
        assert!(reply.contains("more steps than a script may take"), "{work}: {reply}");
    }
    // Each coroutine takes less than what is counted at a time.
    let code = "for i = 1, 2000 do coroutine.wrap(function() for i = 1, 900 do end end)() end";
    assert!(spend(&mut r, 1_000_000, code).contains("more steps than a script may take"));
}

/// Whether a script may repeat `work` so often within a million steps, at cluster versions 8 and 9. Its
/// strings have about 100 kB.
fn fits_at_8_and_9(times: usize, work: &str) -> [bool; 2] {
    let code = format!(
        "local s, blank = ('abcdefghi,'):rep(1e4), (' '):rep(1e5)
        local other, packed, f = 'z' .. s, cmsgpack.pack(s), loadstring('return [[' .. s .. ']]')
        for i = 1, {times} do {work} end
        return 1"
    );
    [8, 9].map(|level| {
        let reply = spend(&mut Replica::at_level(level, 1), 1_000_000, &code);
        assert!(reply == "1" || reply.contains("more steps than a script may take"), "{work}: {reply}");
        reply == "1"
    })
}

#[test]
fn reading_a_part_of_a_string_costs_only_that_part_from_cluster_version_9_on() {
    for (times, work) in [
        (2000, "assert(s:find(',', i, true) == math.ceil(i / 10) * 10)"),
        (2000, "assert(s:find('hi', i) < i + 10)"),
        (2000, "assert(s:find('', i) == i)"),
        (2000, "assert(select(3, struct.unpack('>I4xc3', s, i)) == i + 8)"),
        (2000, "assert(cmsgpack.unpack_one(s, i) == i + 1)"),
        (2000, "assert(cmsgpack.unpack_limit(s, 2, i) == i + 2)"),
        (2000, "assert(s < other and s <= other)"),
        (2000, "s = s .. ''"),
        (1, "assert(not other:sub(1, 2e4):find('^(.+)%1$'))"),
    ] {
        assert_eq!(fits_at_8_and_9(times, work), [false, true], "{work}");
    }
}

#[test]
fn a_script_can_have_any_number_of_iterators() {
    let code = "local iterators, count = {}, 0
        for i = 1, 20000 do iterators[i] = ('a b'):gmatch('%a') end
        for _, words in ipairs(iterators) do for word in words do count = count + 1 end end
        return count";
    assert_eq!(spend(&mut Replica::at_level(9, 1), 100_000_000, code), "40000");
}

#[test]
fn reading_all_of_a_string_costs_all_of_it() {
    for (times, work) in [
        (1000, "s:find('!', 1, true)"),
        (50, "s:find('ih', 1, true)"),
        (50, "s:find(s, 1, true)"),
        (100, "struct.unpack('c100000', s)"),
        (100, "pcall(struct.unpack, 's', s)"),
        (50, "cmsgpack.unpack_one(packed)"),
        (50, "cmsgpack.unpack_limit(s, 3000)"),
        (200, "local a = s <= s"),
        (200, "local a = '' .. s"),
        (1, "blank:sub(1, 2e4):find('^(.+)%1!')"),
    ] {
        assert_eq!(fits_at_8_and_9(times, work), [false, false], "{work}");
    }
}

#[test]
fn functions_that_were_free_are_charged_from_cluster_version_9_on() {
    for (times, work) in [
        (200, "redis.sha1hex(s)"),
        (100, "redis.error_reply(s)"),
        (100, "redis.status_reply(s)"),
        (10, "loadstring(blank)"),
        (50, "string.dump(f)"),
        (20, "struct.size(blank)"),
        (20, "struct.pack(blank)"),
        (2000, "s:byte(1, 7000)"),
        (200, "string.rep('x', '100000')"),
        (200, "tonumber(blank, 16)"),
        (50, "string.find('', s)"),
    ] {
        assert_eq!(fits_at_8_and_9(times, work), [true, false], "{work}");
    }
}

#[test]
fn a_call_that_fails_late_is_charged_from_cluster_version_9_on() {
    for (times, work) in [
        (200, "pcall(string.format, '%q%d', s)"),
        (200, "pcall(string.format, '%s%d', s)"),
        (100, "pcall(cjson.encode, { s, type })"),
        (100, "pcall(cmsgpack.pack, s, { [type] = 1 })"),
        (100, "pcall(struct.pack, 'sb', s, {})"),
        (100, "pcall(string.gsub, 'ab', '.', { a = s, b = {} })"),
        (200, "pcall(function() return {} .. s .. s end)"),
        (200, "pcall(error, s)"),
        (200, "pcall(error, { err = s })"),
        (200, "pcall(cjson.encode_keep_buffer, s)"),
    ] {
        assert_eq!(fits_at_8_and_9(times, work), [true, false], "{work}");
    }
}

#[test]
fn one_step_does_bounded_work_from_cluster_version_9_on() {
    for work in [
        // Patterns and replacements.
        "local set = '[' .. s .. ']' for _ = 1, 100 do string.find('x', set) end",
        "local set = '[' .. s for _ = 1, 200 do pcall(string.match, 'x', set) end",
        "s:sub(1, 200):find('[' .. s .. ']*')",
        "local late = s .. '.' for _ = 1, 50 do string.find('', late) end",
        "('a'):rep(100):gsub('(b*)a', ('%1'):rep(5e4))",
        // Conversions to numbers.
        "local one = blank .. 1 for _ = 1, 200 do local a = one + 0 end",
        "local one = blank .. 1 for _ = 1, 200 do for _ = one, 0 do end end",
        "local one = blank .. 1 for _ = 1, 200 do math.sin(one) end",
        "local one, t = blank .. 1, {} for i = 1, 200 do t[i] = one end math.max(unpack(t))",
        "local one, t = blank .. 1, {} for i = 1, 200 do t[i] = one end bit.bor(unpack(t))",
        "for _ = 1, 200 do string.rep('x', 1e5 - 2^32) end",
        // Tables.
        "local t = {} for i = 1, 5000 do t[i] = i end \
         for _ = 1, 100 do table.foreach(t, math.randomseed) end",
        "local t = { [type] = 1 } for i = 1, 1e4 do t[i] = 1 end for i = 0, 31 do t[2^i] = 1 end \
         for _ = 1, 500 do local n = #t end",
        "local f = loadstring('return { error(),' .. ('1,'):rep(2e4) .. '}') for _ = 1, 2000 do pcall(f) end",
        // Deep calls and long functions.
        "local function f(n) if n == 0 then return s:byte(1, 1000) end return select(1, f(n - 1)) end \
         for _ = 1, 200 do f(50) end",
        "local function f(n) if n > 0 then return 1 + f(n - 1) end \
         for _ = 1, 400 do pcall(error) end return 0 end f(5000)",
        "loadstring('local a = {} ' .. ('a.b = 1 '):rep(1e4) .. \
         'for _ = 1, 500 do pcall(cjson.decode) end')()",
    ] {
        assert_eq!(fits_at_8_and_9(1, work), [true, false], "{work}");
    }
}

#[test]
fn an_error_handler_ends_with_the_script() {
    for handler in ["while true do end", "while true do xpcall(f, f) end"] {
        let code = format!("local function f() {handler} end xpcall(f, f)");
        let reply = spend(&mut Replica::at_level(9, 1), 1_000_000, &code);
        assert!(reply.contains("more steps than a script may take"), "{handler}: {reply}");
    }
}

#[test]
fn a_result_of_emptied_tables_is_bounded_and_does_not_end_the_process() {
    let result = |level, copies| {
        let code = format!(
            "local t, r = {{}}, {{}} for i = 1, 2^16 do t[i] = 1 end for i = 1, 2^16 do t[i] = nil end
            for i = 1, {copies} do r[i] = {{ set = t }} end return r"
        );
        spend(&mut Replica::at_level(level, 1), 1_000_000, &code)
    };
    assert_eq!(result(8, 300), result(9, 300));
    assert!(!result(9, 300).starts_with('-'));
    assert!(result(9, 1100).contains("too many tables that were emptied"));
}

#[test]
fn the_errors_in_a_result_are_bounded() {
    let code = "local e, t = {err = 'ERR ' .. ('x'):rep(2^20)}, {} for i = 1, 65 do t[i] = e end return t";
    let reply = eval(&mut Replica::new(1), code);
    assert!(reply.starts_with("-ERR the errors in the result are too long"), "{reply:.100}");
}

#[test]
fn a_library_can_have_more_functions_than_rust_has_references() {
    let mut r = Replica::new(1);
    let code = b"#!lua name=lib
        for i = 1, 9000 do
            redis.register_function('f' .. i, function(_, args) return redis.call('ECHO', i + #args) end)
        end";
    assert_eq!(r.run_args(0, &[b"FUNCTION", b"LOAD", code]), "\"lib\"");
    assert_eq!(r.run(0, "FCALL f1 0"), "\"1\"");

    // So many arguments move the call to a dedicated interpreter.
    assert_eq!(r.run(0, &format!("FCALL f9000 0{}", " a".repeat(30_000))), "\"39000\"");
}

#[test]
fn a_long_chunk_name_is_ignored_from_cluster_version_9_on() {
    let code = "return select(2, pcall(loadstring('error(1)', '=' .. ('x'):rep(2000))))";
    let [eight, nine] = [8, 9].map(|level| eval(&mut Replica::at_level(level, 1), code));
    assert!(eight.starts_with("\"xxx") && nine.starts_with("\"(loadstring)"), "{eight}, {nine}");
}

#[test]
fn the_charge_for_a_collection_does_not_cause_the_next_from_cluster_version_9_on() {
    let code = "local kept, s = {}, ('x'):rep(2^20) for i = 1, 140 do kept[i] = s .. i end \
                for i = 1, 1e6 do end return #kept";
    let [eight, nine] = [8, 9].map(|level| spend(&mut Replica::at_level(level, 1), 100_000_000, code));
    assert!(eight.contains("more steps than a script may take"), "{eight}");
    assert_eq!(nine, "140");
}

#[test]
fn ordinary_queues_cost_little() {
    let mut r = Replica::new(1);
    for code in [
        "local jobs, n = {}, 0 for i = 1, 3000 do jobs['job' .. i] = i end while next(jobs) do \
         jobs[next(jobs)] = nil n = n + 1 end return n",
        "local jobs, n = {}, 0 for i = 1, 3000 do table.insert(jobs, i) end while #jobs > 0 do \
         table.remove(jobs) n = n + 1 end return n",
    ] {
        assert_eq!(spend(&mut r, 1_000_000, code), "3000", "{code}");
    }
}

/// The duration of one call in a library of `functions` functions.
fn call_in_library_of(level: u16, functions: usize) -> Duration {
    let mut r = Replica::at_level(level, 1);
    let mut code = "#!lua name=lib\n".to_owned();
    for n in 0..functions {
        code += &format!("do local function h() return {n} end redis.register_function('f{n}', h) end\n");
    }
    assert_eq!(r.run_args(0, &[b"FUNCTION", b"LOAD", code.as_bytes()]), "\"lib\"");
    let calls = |r: &mut Replica| {
        let begun = Instant::now();
        (0..50).for_each(|_| assert_eq!(r.run(0, "FCALL f0 0"), "0"));
        begun.elapsed()
    };
    (0..3).map(|_| calls(&mut r)).min().expect("three")
}

#[test]
fn a_call_costs_the_same_however_large_its_library_is() {
    let (one, many) = (call_in_library_of(6, 1), call_in_library_of(6, 1000));
    assert!(many < one * 20, "{one:?} alone, {many:?} among a thousand");
}

#[test]
fn functions_remember_nothing_of_other_calls() {
    let mut r = Replica::new(1);
    let code = "#!lua name=lib
local n, t, deep = 0, {}, { { 0 } }
local function up() n = n + 1 end
redis.register_function('number', function() up() return n end)
redis.register_function('table', function() t[#t + 1] = 1 return #t end)
redis.register_function('deep', function() deep[1][1] = deep[1][1] + 1 return deep[1][1] end)
redis.register_function('meta', function() local had = getmetatable(t) setmetatable(t, {}) return had and 2 or 1 end)
redis.register_function('fails', function() n = n + 1 t[1] = 1 error('no') end)
redis.register_function('reads', function() return n + #t end)";
    assert_eq!(r.run_args(0, &[b"FUNCTION", b"LOAD", code.as_bytes()]), "\"lib\"");
    for _ in 0..2 {
        for (function, expected) in
            [("number", "1"), ("table", "1"), ("deep", "1"), ("meta", "1"), ("reads", "0")]
        {
            assert_eq!(r.run(0, &format!("FCALL {function} 0")), expected, "{function}");
            assert!(r.run(0, "FCALL fails 0").starts_with("-ERR"));
        }
    }
}

#[test]
fn scripts_may_ask_what_each_node_answers_for_itself() {
    for (code, expected) in [
        ("return redis.call('INFO', 'server'):match('redis_version:[%d.]+')", "\"redis_version:7.4.0\""),
        ("return redis.call('info', 'keyspace')", "\"# Keyspace\\r\\ndb0:keys=1,expires=0,avg_ttl=0\\r\\n\""),
        ("return redis.call('PUBSUB', 'NUMSUB', 'a', 'b')", "[\"a\", 0, \"b\", 0]"),
        ("return redis.call('PUBSUB', 'CHANNELS')", "[]"),
        ("return redis.call('SLOWLOG', 'GET')", "[]"),
        ("return redis.call('MEMORY', 'STATS')", "[\"keys.count\", 1]"),
        ("return redis.call('LASTSAVE')", "1700000000"),
    ] {
        let answer = |level| {
            let mut r = Replica::at_level(level, 1);
            r.run(0, "SET k v");
            eval(&mut r, code)
        };
        assert_eq!(answer(6), expected, "{code}");
        assert!(answer(5).contains("not allowed from script"), "{code}");
    }
}

#[test]
fn numbers_stay_what_they_are() {
    for (number, five, six) in [
        ("2^62", "4611686018427387904", "4611686018427387904"),
        ("2^63", "9223372036854775807", "9.2233720368547758e+18"),
        ("9.25e18", "9223372036854775807", "9.25e+18"),
        ("-2^63", "-9223372036854775808", "-9223372036854775808"),
        ("-9.25e18", "-9223372036854775808", "-9.25e+18"),
        ("9.31e18", "9.3100000000000000e+18", "9.3100000000000000e+18"),
    ] {
        for (level, expected) in [(5, five), (6, six)] {
            let mut r = Replica::at_level(level, 1);
            let stored =
                eval(&mut r, &format!("redis.call('SET', 'k', {number}) return redis.call('GET', 'k')"));
            let (stored, expected): (f64, f64) =
                (stored.trim_matches('"').parse().unwrap(), expected.parse().unwrap());
            assert_eq!(stored.to_bits(), expected.to_bits(), "{number} at level {level}");
        }
    }
}

#[test]
fn a_number_is_passed_and_returned_as_in_redis_from_cluster_version_9_on() {
    for (code, eight, nine) in [
        ("return redis.call('ECHO', 19.99)", "\"19.989999999999998\"", "\"19.99\""),
        ("return redis.call('ECHO', 1/3)", "\"0.33333333333333331\"", "\"0.3333333333333333\""),
        ("return redis.call('ECHO', 1e-7)", "\"9.9999999999999995e-08\"", "\"1e-7\""),
        ("return redis.call('ECHO', 2^63)", "\"9.2233720368547758e+18\"", "\"9223372036854776000\""),
        ("return redis.call('ECHO', -1/0)", "\"-inf\"", "\"-inf\""),
        ("return {double = 2.5}", "\"2.5\"", "\"2.5\""),
        ("return {double = 1}", "[]", "\"1\""),
        (
            "redis.call('ZADD', 'z', 3, 'm') redis.setresp(3) return redis.call('ZSCORE', 'z', 'm')",
            "[]",
            "\"3\"",
        ),
    ] {
        for (level, expected) in [(8, eight), (9, nine)] {
            assert_eq!(eval(&mut Replica::at_level(level, 1), code), expected, "{code} at level {level}");
        }
    }
}

#[test]
fn a_result_of_a_hundred_gigabytes_fails_without_being_built() {
    let mut r = Replica::new(1);
    r.run_args(0, &[b"\0directory.set", b"config.script-memory-max", b"16777216"]);
    let pack = "local s, t = string.rep('x', 1000000), {} for i = 1, 100000 do t[i] = s end return \
                #cmsgpack.pack(t)";
    let gsub = "return #string.gsub(string.rep('x', 1000000), '^.*', string.rep('%0', 100000))";
    for code in [pack, gsub] {
        assert!(eval(&mut r, code).contains("more steps than a script may take"), "{code}");
        assert!(
            eval(&mut r, &code.replace("100000)", "100)").replace("100000 do", "100 do")).contains("memory")
        );
    }
    assert_eq!(eval(&mut r, &pack.replace("100000 do", "2 do")), "2000011");
}
