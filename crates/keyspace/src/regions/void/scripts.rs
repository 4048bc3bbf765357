//! The scripts in the lost-writes file of a removed region.

use crate::lost_writes::{SCRIPT_ARGS_MAX, SCRIPT_BYTES_MAX};
use crate::state::regions::note::Executed;

/// A script whose first argument is the expiry time that its key had before the void writes, or 0. It sets `is_new` if the key is missing,
/// and `has_expired` if that time has passed too. A write leaves such a key missing, because the end of the file restores it as a whole.
macro_rules! on_key {
    ($body:literal) => {
        concat!(
            "local now, is_new = redis.call('TIME'), redis.call('EXISTS', KEYS[1]) == 0 ",
            "local has_expired = is_new and ARGV[1] ~= '0' and now[1] * 1000 + now[2] / 1000 >= tonumber(ARGV[1]) ",
            $body
        )
        .as_bytes()
    };
}

/// The further arguments are an expiry time or 0, which only a new key gets (R167), and a command without its key.
pub(super) const WRITE: &[u8] = on_key!(
    "if has_expired then return end redis.call(ARGV[3], KEYS[1], unpack(ARGV, 4)) \
     if is_new and ARGV[2] ~= '0' then redis.call('PEXPIREAT', KEYS[1], ARGV[2]) end"
);
/// The further arguments are an index, the new element and the old one. That must be at the index, or occur once.
pub(super) const REPLACE_ELEMENT: &[u8] = on_key!(
    "if has_expired then return end \
     local found = redis.call('LINDEX', KEYS[1], ARGV[2]) == ARGV[4] and {ARGV[2]} or redis.call('LPOS', KEYS[1], ARGV[4], 'COUNT', 2) \
     if #found ~= 1 then return redis.error_reply('CONFLICT the element of an LSET has moved or is gone') end \
     redis.call('LSET', KEYS[1], found[1], ARGV[3])"
);
/// The further arguments are those of XADD. An entry whose ID is taken gets a new one.
pub(super) const ADD_ENTRY: &[u8] = on_key!(
    "if not has_expired and type(redis.pcall('XADD', KEYS[1], unpack(ARGV, 2))) == 'table' then \
     redis.call('XADD', KEYS[1], '*', unpack(ARGV, 3)) end"
);
/// The further arguments are an expiry time or 0, and a DUMP payload.
pub(super) const RESTORE_IF_EXPIRED: &[u8] =
    on_key!("if has_expired then redis.call('RESTORE', KEYS[1], ARGV[2], ARGV[3], 'ABSTTL') end");
/// The arguments are a member and its expiry time, or 0.
pub(super) const EXPIRE_MEMBER: &[u8] =
    b"local letter = ({hash = 'H', set = 'S', zset = 'Z'})[redis.call('TYPE', KEYS[1]).ok] \
    local word = letter == 'H' and 'FIELDS' or 'MEMBERS' \
    if letter and ARGV[2] == '0' then redis.call(letter .. 'PERSIST', KEYS[1], word, 1, ARGV[1]) \
    elseif letter then redis.call(letter .. 'PEXPIREAT', KEYS[1], ARGV[2], word, 1, ARGV[1]) end";

/// The end of a script whose start defines `scripts`. The arguments are those of ONCERESTORE, and commands. Each command follows its
/// database and the number of its words. A command that starts with a number calls that script with its key and its arguments.
const UNLESS_RETRIED: &str = "if redis.call('ONCERESTORE', unpack(ARGV, 1, 4)) == 0 then return end \
    local at, failure = 5 while ARGV[at] do local last, script = at + 1 + ARGV[at + 1], scripts[tonumber(ARGV[at + 2]) or 0] \
    redis.call('SELECT', ARGV[at]) \
    if script then failure = script({ARGV[at + 3]}, {unpack(ARGV, at + 4, last)}) or failure \
    else redis.call(unpack(ARGV, at + 2, last)) end at = last + 1 end return failure";
const SCRIPTS: [&[u8]; 5] = [WRITE, REPLACE_ELEMENT, ADD_ENTRY, RESTORE_IF_EXPIRED, EXPIRE_MEMBER];

pub(super) type Line = Vec<Vec<u8>>;
/// Commands with their databases.
pub(super) type Write = Vec<(usize, Line)>;

/// The script that executes the commands of a request, unless the target has executed that request.
pub(super) fn unless_retried(token: u64, request: &Executed, write: &Write) -> Line {
    let functions =
        SCRIPTS.map(|source| format!("function(KEYS, ARGV) {} end", String::from_utf8_lossy(source)));
    let source = format!("local scripts = {{{}}} {UNLESS_RETRIED}", functions.join(", "));
    let head = [
        "EVAL".into(),
        source,
        "0".into(),
        token.to_string(),
        request.n.to_string(),
        format!("{:x}", request.user),
        format!("{:x}", request.hash),
    ];
    let mut all = Line::from(head.map(String::into_bytes));
    let calls = SCRIPTS.map(|source| script(source, b"", []));
    for (db, line) in write {
        let words = match calls.iter().position(|call| line.starts_with(&call[..2])) {
            Some(at) => [&[(at + 1).to_string().into_bytes()], &line[3..]].concat(),
            None => line.clone(),
        };
        all.extend([*db, words.len()].map(|number| number.to_string().into_bytes()).into_iter().chain(words));
    }
    all
}

pub(super) fn script<'a>(source: &'a [u8], key: &'a [u8], args: impl IntoIterator<Item = &'a [u8]>) -> Line {
    [b"EVAL", source, b"1", key].into_iter().chain(args).map(<[u8]>::to_vec).collect()
}

pub(super) fn fits_script(line: &Line) -> bool {
    line.len() < SCRIPT_ARGS_MAX && line.iter().map(Vec::len).sum::<usize>() < SCRIPT_BYTES_MAX
}
