//! Keys and strings that were made to collide. Each interpreter has other secret hashes, so a [`Pair`] also
//! shows that no result depends on them.

use std::collections::BTreeMap;
use std::ffi::c_int;

use mlua::{Lua, lua_State};

use super::*;
use crate::fast_path::guard_hashes;

unsafe extern "C" {
    fn lua_longestbucket(state: *mut lua_State) -> c_int;
}

const STEPS: u64 = 100_000_000;
const STRING_BYTES: usize = 12;

/// Splits `ARGV[1]` into the list `keys`.
const STRING_KEYS: &str = "local keys = {} for i = 1, #ARGV[1], 12 do
    keys[#keys + 1] = ARGV[1]:sub(i, i + 11) end ";

/// These share one chain in a table of 512 slots.
const NUMBER_KEYS: &str = "local keys = {} for i = 1, 500 do keys[i] = (2052 + i) * 511 end ";

/// Strings to which Lua's own hash gives one value. It reads them from the end.
fn colliding_strings(count: usize) -> Vec<Vec<u8>> {
    let step = |hash: u32, byte: u8| hash ^ (hash << 5).wrapping_add(hash >> 2).wrapping_add(byte.into());
    let (mut hash, mut strings) = (STRING_BYTES as u32, vec![Vec::new()]);
    for _ in 0..STRING_BYTES / 2 {
        let mut pairs_by_hash = BTreeMap::<u32, Vec<[u8; 2]>>::new();
        for pair in (0..=u16::MAX).map(u16::to_le_bytes) {
            pairs_by_hash.entry(step(step(hash, pair[1]), pair[0])).or_default().push(pair);
        }
        let (next, pairs) = pairs_by_hash.into_iter().max_by_key(|(_, pairs)| pairs.len()).unwrap();
        let longer = pairs.iter().flat_map(|pair| strings.iter().map(move |end| [&pair[..], end].concat()));
        (hash, strings) = (next, longer.take(count).collect());
    }
    assert_eq!(strings.len(), count);
    strings
}

/// The result and the steps of a script, which are the same in both kinds of interpreter.
fn run(pair: &mut Pair, source: &str, input: &[u8], steps: u64) -> (String, u64) {
    let [shared, dedicated] = pair.outcomes(source, input, steps);
    assert_eq!(shared, dedicated, "{source}");
    (String::from_utf8_lossy(&shared.0).into_owned(), shared.1)
}

#[test]
fn every_search_of_a_long_chain_counts_towards_the_step_limit() {
    let strings = colliding_strings(500).concat();
    let (mut old, mut new) = (Pair::new(8), Pair::new(9));
    for search in [
        "local _ = t[key]",
        "t[key] = 1",
        "rawget(t, key)",
        "rawset(t, key, 1)",
        "next(t, key)",
        "local _ = child[key]",
        "if type(key) == 'number' then unpack(t, key, key) else local _ = t[key] end",
    ] {
        for keys in [STRING_KEYS, NUMBER_KEYS] {
            let source = format!(
                "{keys} local t = {{}} for i, key in ipairs(keys) do t[key] = i end
                local child, key = setmetatable({{}}, {{__index = t}}), keys[250]
                for i = 1, 10000 do {search} end return 'done'"
            );
            assert_eq!(run(&mut old, &source, &strings, 500_000).0, "done", "{source}");
            let (error, _) = run(&mut new, &source, &strings, 500_000);
            assert!(error.contains("script-steps-max"), "{source}: {error}");
        }
    }
}

#[test]
fn a_table_with_an_overlong_chain_keeps_its_keys_but_has_no_order() {
    let mut pair = Pair::new(9);
    let fill = format!(
        "{STRING_KEYS} local t = {{}} for i, key in ipairs(keys) do t[key] = i end
        for i, key in ipairs(keys) do assert(t[key] == i) end "
    );
    let mut run =
        |count, end: &str| run(&mut pair, &format!("{fill}{end}"), &colliding_strings(count).concat(), STEPS);

    assert_eq!(run(1024, "for _ in pairs(t) do end return 'done'").0, "done");
    for traversal in ["for _ in pairs(t) do end", "table.foreach(t, type)", "cmsgpack.pack(t)"] {
        let (error, _) = run(1025, traversal);
        assert!(error.contains("more than 1024 keys collide"), "{traversal}: {error}");
    }

    let [(result, few), (_, many)] = [5000, 10_000].map(|count| run(count, "return 'done'"));
    assert!(result == "done" && many < 2 * few, "{result}: {few} and {many} steps");
}

/// A key takes the node of a removed one, in the middle of another chain. Both chains are then one.
#[test]
fn chains_that_have_merged_count_as_one() {
    let source = "local t = {} for i = 1, 260 do t[(2052 + i) * 511] = i end
        for i = 1, 260 do t[(2052 + i) * 511] = nil end
        for i = 1, 500 do t[2^20 + i] = i end
        for round = 1, 20 do for i = 1, 500 do assert(t[2^20 + i] == i) end end
        return 'done'";
    let [old, new] = [8, 9].map(|level| run(&mut Pair::new(level), source, b"", STEPS).1);
    assert!(new > old + 100_000, "{old} and {new} steps");
}

#[test]
fn a_table_as_a_key_ends_the_collisions_and_their_charge() {
    let source = format!(
        "{NUMBER_KEYS} local t, objects = {{}}, {{}}
        for i, key in ipairs(keys) do t[key] = i end
        for i = 1, 3000 do objects[i] = {{}} t[objects[i]] = i t[objects[i - 100] or 0] = nil end
        for round = 1, 100 do for i, key in ipairs(keys) do assert(t[key] == i) end end
        for i = 1, 3000 do assert(t[objects[i]] == (i > 2900 and i or nil)) end
        return 'done'"
    );
    let (result, steps) = run(&mut Pair::new(9), &source, b"", STEPS);
    assert!(result == "done" && steps < 1_000_000, "{result}: {steps} steps");
}

#[test]
fn the_size_of_a_table_does_not_depend_on_the_secret_hash() {
    let source = "local t = {[type] = 1} for i = 1, 20000 do t['k' .. i] = i t['k' .. i - 2000] = nil end";
    let mut used_bytes = Vec::new();
    // All stay alive, so that each has other addresses.
    let mut pairs = Vec::from_iter((0..4).map(|_| Pair::new(9)));
    for pair in &mut pairs {
        run(pair, source, b"", STEPS);
        used_bytes.push(pair.0[1].used_bytes());
    }
    assert_eq!(used_bytes, [used_bytes[0]; 4]);
}

#[test]
fn a_fast_path_that_gives_up_is_not_charged_for_collisions() {
    let mut map = b"\xde\x01\xf4".to_vec();
    for key in colliding_strings(500) {
        map.extend([&[0xa0 | STRING_BYTES as u8][..], &key, b"\x01"].concat());
    }
    // The fast path takes only a single value.
    for input in [map.clone(), [&map[..], b"\x01"].concat()] {
        let source = "cmsgpack.unpack(ARGV[1]) return 'done'";
        assert_eq!(run(&mut Pair::new(9), source, &input, STEPS).0, "done");
    }
}

#[test]
fn the_steps_of_collisions_do_not_depend_on_earlier_runs() {
    let strings = colliding_strings(3000).concat();
    let source = format!(
        "{STRING_KEYS} local t = {{}}
        for round = 1, 8 do for i = 1, 900 do t[keys[i]] = (i + round) % 3 > 0 or nil end end
        return 'done'"
    );
    let mut used = Pair::new(9);
    for earlier in [STRING_KEYS, "for i = 1, 50000 do local _ = {i .. ''} end", &source] {
        run(&mut used, earlier, &strings, STEPS);
    }
    let fresh = run(&mut Pair::new(9), &source, &strings, STEPS);
    assert!(fresh.1 > 400_000, "{fresh:?}");
    assert_eq!(run(&mut used, &source, &strings, STEPS), fresh);
}

#[test]
fn colliding_strings_do_not_share_a_bucket_of_the_string_table() {
    let longest_bucket = |is_guarded| {
        let lua = Lua::new();
        if is_guarded {
            guard_hashes(&lua).unwrap();
        }
        lua.gc_stop();
        for string in colliding_strings(3000) {
            lua.create_string(string).unwrap();
        }
        let mut longest = 0;
        // SAFETY: the C function only reads the global state.
        unsafe { lua.exec_raw::<()>((), |state| longest = lua_longestbucket(state)) }.unwrap();
        longest
    };
    assert!(longest_bucket(false) >= 3000);
    assert!(longest_bucket(true) < 30);
}

/// The order of marking decides which garbage survives a collection.
#[test]
fn automatic_collection_does_not_depend_on_the_order_within_a_table() {
    let source = "local t, keys, sum = {}, {}, 0
        for i = 1, 5000 do keys[i] = {} t[keys[i]] = {} end
        for i = 1, 100000 do
            t[keys[i % 5000 + 1]].field = {('x'):rep(i % 50) .. i}
            if i % 100 == 0 then sum = (sum * 31 + collectgarbage('count') * 1024) % 1000000007 end
        end
        return sum";
    // All stay alive, so that each has other addresses.
    let states = [(); 3].map(|()| Lua::new());
    let sums = states.each_ref().map(|lua| {
        guard_hashes(lua).unwrap();
        lua.load(source).eval::<u64>().unwrap()
    });
    assert_eq!(sums, [sums[0]; 3]);
}

/// The failed rehash has grown the array part over key 5, which the hash part still has.
#[test]
fn a_key_is_stored_once_after_a_memory_error_in_a_rehash() {
    let lua = Lua::new();
    guard_hashes(&lua).unwrap();
    lua.load("t = {1, 2, 3, 4} for i = 1, 4095 do t[i + 0.5] = true end t[5] = 'old'").exec().unwrap();
    lua.gc_collect().unwrap();

    lua.set_memory_limit(lua.used_memory() + 20_000).unwrap();
    assert!(lua.load("t[-1.5] = true").exec().is_err());
    lua.set_memory_limit(0).unwrap();

    let source = "t[5] = 'new' for i = 1, 4 do t[i] = nil end
        t[-1.5] = true
        local visited = 0
        for _ in pairs(t) do visited = visited + 1 if visited > 5000 then break end end
        return visited";
    assert_eq!(lua.load(source).eval::<u32>().unwrap(), 4097);
}
