//! Commands whose effects are checked only by digests: writes in iteration order, random picks, and results
//! of large operations. Each uses keys that nothing else reads, and must have the same effect on every
//! replica (R11).

use super::commands::{Line, transaction};

/// Writes members in the order in which the script gets them.
const IN_ORDER: &str = "for _, m in ipairs(redis.call('SMEMBERS', KEYS[1])) do redis.call('RPUSH', KEYS[2], \
     m) end redis.call('LTRIM', KEYS[2], -40, -1)";
/// The same of a table of the script's own.
const OF_A_TABLE: &str = "local t = {} for i = 1, 30 do t['k' .. (i * ARGV[1]) % 97] = i end \
    for k, v in pairs(t) do redis.call('RPUSH', KEYS[1], k .. v) end redis.call('LTRIM', KEYS[1], -40, -1)";
/// What libraries of the script make of a hash.
const ENCODED: &str = "local t = {} local all = redis.call('HGETALL', KEYS[1]) for i = 1, #all, 2 do \
     t[all[i]] = all[i + 1] end redis.call('SET', KEYS[2], cjson.encode(t) .. \
     redis.sha1hex(cmsgpack.pack(all)) .. struct.pack('>I4', #all))";
/// What a script shows of its own classes, of errors, and of what is sorted by them.
const CLASSES: &str = "local Item = {} Item.__index = Item Item.__lt = function(a, b) return a.size < b.size \
     end Item.__tostring = function(item) return 'item ' .. item.name end local all = {} for _, name in \
     ipairs(redis.call('HVALS', KEYS[1])) do all[#all + 1] = setmetatable({name = name, size = #name * 7 % \
     5}, Item) end table.sort(all, function(a, b) if a.size == b.size then return a.name < b.name end return \
     a < b end) local _, missing = pcall(function() return all[1].missing.field end) local _, wrong = \
     pcall(redis.call, 'HGET', KEYS[1]) local _, own = pcall(error, setmetatable({}, Item)) \
     redis.call('RPUSH', KEYS[2], tostring(all[1]), tostring(missing), tostring(wrong), \
     tostring(getmetatable(own)), tostring(Item), tostring(next)) redis.call('LTRIM', KEYS[2], -40, -1)";
/// Random numbers and times of a script.
const CHANCE: &str = "redis.call('RPUSH', KEYS[1], math.random(1000), redis.call('TIME')[1], \
    tostring(redis.call('SRANDMEMBER', KEYS[2]))) redis.call('LTRIM', KEYS[1], -40, -1)";

/// Jobs that come and go. Clusters of before there were any refuse that, and nothing happens.
const QUEUE: &str = "local q, n = KEYS[1], ARGV[1] redis.pcall('QADD', q, n, 'ID', 'j' .. n % 20, 'GROUP', n \
     % 3, 'DELAY', n % 7 * 20, 'WITHIN', 300) redis.pcall('QADD', q, 'RPUSH e:out ' .. n, 'CALL', 'ID', 'c' \
     .. n % 5, 'EVERY', 100) redis.pcall('QSAGA', q, 's' .. n, 'STEP', 'LPUSH e:out ' .. n, 'CALL', 'UNDO', \
     'RPOP e:out', 'CALL', 'STEP', 'x', 'WITHIN', 200) local taken = redis.pcall('QPOP', q, 30 + n % 50, \
     'COUNT', 3) if type(taken) == 'table' and taken[1] then redis.pcall(n % 3 == 0 and 'RELEASE' or 'QACK', \
     q, taken[1][1]) end redis.call('LTRIM', KEYS[2], -40, -1)";

/// Documents and filters. A cluster below version 8 refuses them, and nothing happens.
const MODULES: &str = "local doc, n = KEYS[1], ARGV[1] redis.pcall('JSON.MERGE', doc, '$', \
     cjson.encode({['m' .. n % 50] = {n / 7, string.rep('x', n)}})) redis.pcall('JSON.NUMINCRBY', doc, \
     '$..[0]', 0.1) redis.pcall('JSON.DEL', doc, '$.m' .. n % 49) redis.pcall('BF.INSERT', KEYS[2], \
     'CAPACITY', 4, 'ITEMS', n) redis.pcall('CF.INSERTNX', KEYS[3], 'CAPACITY', 16, 'ITEMS', n, n % 9) \
     redis.pcall('CF.DEL', KEYS[3], n % 7) return {redis.call('DUMP', doc), redis.call('DUMP', KEYS[2]), \
     redis.call('DUMP', KEYS[3])}";

/// What `draw` chooses.
pub(crate) fn lines(draw: u64) -> Vec<Line> {
    let n = draw / 32 % 400;
    let (name, other) = (&format!("m{n}")[..], &format!("m{}", n * 7 % 400)[..]);
    let number = &n.to_string()[..];
    match draw % 32 {
        1 | 3 | 5 if n % 2 == 1 => one(&["EVAL", MODULES, "3", "e:json", "e:bloom", "e:cuckoo", number]),
        0 | 1 => one(&["SADD", "e:set", name, other, number]),
        2 | 3 => one(&["HSET", "e:hash", name, other, other, number]),
        4 | 5 => one(&["ZADD", "e:zset", number, name, "7", other]),
        6 | 7 if n % 4 == 1 => one(&["EVAL", QUEUE, "2", "e:queue", "e:out", number]),
        6 => many("SADD", "e:set", n, 1),
        7 => many("HSET", "e:hash", n, 2),
        8 => one(&["EVAL", IN_ORDER, "2", "e:set", "e:out"]),
        9 if n.is_multiple_of(2) => one(&["EVAL", CLASSES, "2", "e:hash", "e:out"]),
        9 => one(&["EVAL", OF_A_TABLE, "1", "e:out", number]),
        10 => one(&["EVAL", ENCODED, "2", "e:hash", "e:text"]),
        11 => one(&["EVAL", CHANCE, "2", "e:out", "e:set"]),
        12 => one(&["SPOP", "e:set", "3"]),
        13 => transaction(&[
            &["SRANDMEMBER", "e:set", "3"],
            &["HRANDFIELD", "e:hash", "-3", "WITHVALUES"],
            &["ZRANDMEMBER", "e:zset", "2"],
            &["RANDOMKEY"],
        ]),
        14 => transaction(&[
            &["SSCAN", "e:set", number, "COUNT", "7"],
            &["HSCAN", "e:hash", "0", "COUNT", "5"],
            &["ZSCAN", "e:zset", "0"],
            &["SCAN", number, "COUNT", "5"],
        ]),
        15 => one(&["ZUNIONSTORE", "e:zset2", "2", "e:zset", "e:set", "WEIGHTS", "2", "3"]),
        16 => one(&["SUNIONSTORE", "e:set2", "e:set", "e:set3"]),
        17 => one(&["SDIFFSTORE", "e:set3", "e:set", "e:set2"]),
        18 => one(&["SORT", "e:set", "ALPHA", "LIMIT", "0", "20", "STORE", "e:sorted"]),
        19 => one(&["GEOADD", "e:geo", &format!("{}.5", n % 170), &format!("{}.25", n % 80), name]),
        20 => one(&["GEOSEARCHSTORE", "e:near", "e:geo", "FROMLONLAT", "15", "37", "BYRADIUS", "4000", "km"]),
        21 => one(&["SETBIT", "e:bits", number, &(n % 2).to_string()]),
        22 => one(&["BITOP", "XOR", "e:bits2", "e:bits", "e:text"]),
        23 => one(&["PFADD", "e:hll", name, other]),
        24 => one(&["PFMERGE", "e:hll2", "e:hll", "e:hll3"]),
        25 => one(&["XADD", "e:stream", "MAXLEN", "~", "30", "*", name, other]),
        26 => one(&["PEXPIRE", ["e:set", "e:hash", "e:zset", "e:out", "e:stream"][n as usize % 5], "300"]),
        27 => one(&["COPY", "e:hash", "e:hash2", "REPLACE"]),
        28 => one(&["LINSERT", "e:out", "BEFORE", name, other]),
        29 => transaction(&[&["DUMP", "e:set"], &["DUMP", "e:zset"], &["OBJECT", "ENCODING", "e:hash"]]),
        30 => one(&["ZRANGESTORE", "e:zset3", "e:zset", "(5", "300", "BYSCORE", "LIMIT", "2", "50"]),
        _ => one(&["DEL", ["e:set", "e:hash", "e:zset", "e:bits", "e:sorted"][n as usize % 5]]),
    }
}

fn one(words: &[&str]) -> Vec<Line> {
    vec![words.iter().map(|word| word.as_bytes().to_vec()).collect()]
}

/// Adds enough elements at once that the collection leaves its compact encoding.
fn many(command: &str, key: &str, n: u64, words: u64) -> Vec<Line> {
    let texts: Vec<String> = (0..140 * words).map(|i| format!("m{}", (n + i) % 400)).collect();
    let line: Vec<&str> = [command, key].into_iter().chain(texts.iter().map(String::as_str)).collect();
    one(&line)
}
