//! A generator of multi-key commands, and of commands with state outside of keys.

use super::lines::{Line, Lines};

/// `:a` to `:c` stand for three of five names, `any` for a type, `n` for a small number.
const LINES: &str = "
    MSET string:a n string:b n string:a n|MSETNX string:a n string:b n|DEL string:a list:b set:c|UNLINK zset:a zset:b hash:c
    RENAME any:a any:b|RENAMENX any:a any:b|RENAME lock:a lock:b|RENAME queue:a queue:b
    COPY any:a any:b|COPY any:a any:b REPLACE|COPY any:a any:b DB 1 REPLACE|MOVE any:a 1
    LMOVE list:a list:b LEFT LEFT|LMOVE list:a list:b RIGHT LEFT|RPOPLPUSH list:a list:b
    BLMOVE list:a list:b LEFT RIGHT 0|BRPOPLPUSH list:a list:b 0|BLPOP list:a list:b list:c 0|BRPOP list:a list:b 1
    LMPOP 3 list:a list:b list:c LEFT COUNT 2|BLMPOP 1 2 list:a list:b RIGHT
    ZMPOP 2 zset:a zset:b MIN COUNT 2|BZMPOP 1 2 zset:a zset:b MAX|BZPOPMIN zset:a zset:b 0|BZPOPMAX zset:a zset:b 0
    SMOVE set:a set:b n|SMOVE set:a set:b n|SUNIONSTORE set:a set:b set:c|SINTERSTORE set:a set:b set:c
    SDIFFSTORE set:a set:b set:c|SINTERCARD 2 set:a set:b|ZUNIONSTORE zset:a 2 zset:b set:c
    ZINTERSTORE zset:a 2 zset:b zset:c|ZDIFFSTORE zset:a 2 zset:b zset:c|ZRANGESTORE zset:a zset:b 0 n
    BITOP XOR string:a string:b string:c|BITOP AND string:a none:b none:c|PFMERGE hll:a hll:b hll:c|PFCOUNT hll:a hll:b
    GEOSEARCHSTORE geo:a geo:b FROMLONLAT 0 0 BYRADIUS 9000 km|GEORADIUS geo:a 10 10 9000 km STORE geo:b
    SORT set:a ALPHA GET string:* STORE list:b|SORT list:a BY none:* GET # GET hash:*->n LIMIT 0 3 ALPHA|LCS string:a string:b
    XREADGROUP GROUP g1 c1 COUNT 1 STREAMS stream:a stream:b > >|XREAD STREAMS stream:a stream:b 0 0
    XREADGROUP GROUP g1 c2 COUNT 2 CLAIM 1 STREAMS stream:a stream:b > >|XGROUP CREATE stream:a g1 0 MKSTREAM
    XADD stream:a * f n|XADD stream:b * f n|GETLEASE string:a 50|GETLEASE string:a 5000 STALE 9000|SET string:a n PX 300
    LOCK lock:a 100|LOCK lock:a 100|QADD queue:a n|QADD queue:a n ID n|QPOP queue:a 30 COUNT 2|QSET queue:a TRIES 3
    QADD calls:1 SET_{calls:1}x_n CALL|QADD calls:2 RPUSH_{calls:2}y_n CALL DELAY 50
    PUBLISH news n|KEYS *|DBSIZE|RANDOMKEY|SCAN 0 COUNT 3|KEYS s*|SCAN 536870912 TYPE set|EVAL return_redis.call('info','keyspace') 0
    EXISTS string:a string:b set:c|MGET string:a string:b|TOUCH any:a any:b|PEXPIRE any:a 90
    ACL SETUSER someone on +@all ~*|ACL DELUSER someone|SCRIPT FLUSH|SCRIPT LOAD return_n|EVAL return_n 0
    MSETEX 2 string:a n string:b n PX 300|MSETEX 2 string:a n string:b n XX KEEPTTL|HSETEX hash:a PX 400 FIELDS 1 n n
SADDEX set:a PX 900 MEMBERS 3 n 1 2|ZPEXPIRE zset:a 900 MEMBERS 3 n 1 2|ZMOVE zset:a zset:b MAX COUNT 2|BZMOVE zset:a zset:b MIN 0
ZMOVEMEMBER zset:a zset:b NX MEMBERS 2 n 1|XREADGROUP GROUP g1 c1 MAXCOUNT 2 STREAMS stream:a stream:b > >
JSON.MSET json:a $ [1] json:b $ [[2]]|JSON.MSET json:a $[0] n json:b $..* n json:a $[*] []|JSON.MGET json:a json:b string:c $
BF.ADD bloom:a n|CF.ADD cuckoo:a n|FT.CREATE n SCHEMA a TAG|FT.ALTER n SCHEMA ADD n TEXT|FT.ALIASUPDATE live n|FT.DROPINDEX n
PFADD hll:a n|SADD set:a n|SADD set:b n|RPUSH list:a n|RPUSH list:b n|ZADD zset:a n n|ZADD zset:b n n|SET string:a n";

/// Scripts that compute key names from values.
const SCRIPTS: [&str; 4] = [
    "local n = redis.call('GET', KEYS[1]) or 'x' redis.call('SET', 'string:' .. n, 'y' .. n) return \
     redis.call('INCR', 'count:' .. #n)",
    "for _, k in ipairs(redis.call('LRANGE', KEYS[2], 0, 3)) do redis.call('RPUSH', 'list:' .. k, k) \
     redis.pcall('INCR', 'list:' .. k) end redis.call('PUBLISH', 'news', KEYS[1]) return \
     redis.status_reply('done')",
    "redis.call('MSET', KEYS[1], 1, KEYS[2], 2) redis.call('SELECT', 1) redis.call('RENAME', KEYS[1], \
     KEYS[2]) return redis.error_reply('own')",
    "redis.call('SADD', 'set:' .. redis.call('DBSIZE'), KEYS[1]) return redis.call('SMEMBERS', 'set:3')",
];

const TYPES: [&str; 13] = [
    "string", "list", "set", "hash", "zset", "stream", "hll", "geo", "lock", "queue", "json", "bloom",
    "cuckoo",
];

pub(super) fn draw(lines: &mut Lines) -> Line {
    let (first, number, of_type) =
        (lines.below(5), lines.below(5).to_string(), TYPES[lines.below(TYPES.len())]);
    let key = |name: &str, at: usize| format!("{name}:{}", (first + at) % 5);
    if lines.below(8) == 0 {
        let line = ["EVAL", SCRIPTS[lines.below(4)], "2", &key("string", 0), &key("list", 1)];
        return line.iter().map(|word| word.as_bytes().to_vec()).collect();
    }
    let all: Vec<&str> = LINES.split(['|', '\n']).map(str::trim).filter(|line| !line.is_empty()).collect();
    let word = |word: &str| match word.split_once(':') {
        Some((name, at @ ("a" | "b" | "c"))) => {
            key(if name == "any" { of_type } else { name }, usize::from(at.as_bytes()[0] - b'a'))
        }
        _ if word == "n" => number.clone(),
        // A space within a word.
        _ => word.replace("_n", &format!("_{number}")).replace('_', " "),
    };
    all[lines.below(all.len())].split(' ').map(|text| word(text).into_bytes()).collect()
}
