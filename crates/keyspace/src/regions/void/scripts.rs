//! The scripts in the lost-writes file of a removed region.

use crate::lost_writes::checks::is_unchanged;
use crate::lost_writes::modules::execute;
use crate::lost_writes::{SCRIPT_ARGS_MAX, SCRIPT_BYTES_MAX};
use crate::state::regions::note::Executed;

/// A script whose first argument is the expiry time that its key had before the void writes, or 0. It sets
/// `is_new` if the key is missing, and `has_expired` if that time has passed too. A write leaves such a key
/// missing, because the end of the file restores it as a whole.
macro_rules! on_key {
    ($($body:expr),+) => {
        concat!(
            "local now, is_new = redis.call('TIME'), redis.call('EXISTS', KEYS[1]) == 0 ",
            "local function is_past(ms) return ms ~= '0' and now[1] * 1000 + now[2] / 1000 >= tonumber(ms) \
             end ",
            "local has_expired = is_new and is_past(ARGV[1]) ",
            "local function conflict(text) return redis.error_reply('CONFLICT ' .. KEYS[1] .. text) end ",
            $($body),+
        )
        .as_bytes()
    };
}

/// A script that changes a part of its key. The second argument is an expiry time or 0, which only a new key
/// gets (R167). The third is 1 if the key's TTL is inherited. Otherwise, once that time has passed, a key
/// with a TTL is a newer one.
macro_rules! on_part {
    ($($body:expr),+) => {
        on_key!(
            "if has_expired then return end local failure if ARGV[3] == '0' and is_past(ARGV[2]) and \
             redis.call('PTTL', KEYS[1]) > 0 then return conflict(' is newer') end ",
            $($body),+,
            " if is_new and ARGV[2] ~= '0' then redis.call('PEXPIREAT', KEYS[1], ARGV[2]) end return failure"
        )
    };
}

/// The same for a member. The next arguments are the member, its expiry time and an earlier one, or 0. It
/// sets `ms` to the member's expiry time in the target, 0 without one, or nil if the member is missing.
macro_rules! on_member {
    ($body:literal) => {
        on_part!(
            "local function on_member(name, ...) local letter, args = ({hash = 'H', set = 'S', zset = \
             'Z'})[redis.call('TYPE', KEYS[1]).ok], {...} for _, word in ipairs({letter == 'H' and 'FIELDS' \
             or 'MEMBERS', 1, ARGV[4]}) do args[#args + 1] = word end return letter and redis.call(letter .. \
             name, KEYS[1], unpack(args))[1] or -2 end local function expire(...) if ARGV[5] == '0' then \
             on_member('PERSIST') else on_member('PEXPIREAT', ARGV[5], ...) end end local ms, has_ended = \
             on_member('PEXPIRETIME'), is_past(ARGV[5]) or is_past(ARGV[2]) ms = ms > -2 and math.max(ms, 0) \
             or nil ",
            $body
        )
    };
}

/// The further arguments are a command without its key.
pub(crate) const WRITE: &[u8] = on_part!("redis.call(ARGV[4], KEYS[1], unpack(ARGV, 5))");
/// The same for a JSON document or a filter. The command follows the number of the words of its checks, and
/// those words.
pub(crate) const WRITE_CHECKED: &[u8] = on_part!(
    is_unchanged!(),
    execute!(),
    "if is_new and is_past(ARGV[2]) then return end \
     if not is_unchanged(5, 4 + ARGV[4]) then return conflict(' has newer contents') end \
     failure = execute(unpack(ARGV, 5 + ARGV[4]))"
);
/// The further arguments are an index, the new element and the old one. That must be at the index, or occur
/// once.
pub(super) const REPLACE_ELEMENT: &[u8] = on_key!(
    "if has_expired then return end local found = redis.call('LINDEX', KEYS[1], ARGV[2]) == ARGV[4] and \
     {ARGV[2]} or redis.call('LPOS', KEYS[1], ARGV[4], 'COUNT', 2) if #found ~= 1 then return \
     redis.error_reply('CONFLICT the element of an LSET has moved or is gone') end redis.call('LSET', \
     KEYS[1], found[1], ARGV[3])"
);
/// The further arguments are those of XADD. An entry whose ID is taken gets a new one.
pub(crate) const ADD_ENTRY: &[u8] = on_part!(
    "if type(redis.pcall('XADD', KEYS[1], unpack(ARGV, 4))) == 'table' then redis.call('XADD', KEYS[1], '*', \
     unpack(ARGV, 5)) end"
);
/// The further arguments are a time, an expiry time or 0, and a command without its key. From that time on
/// the command removes the key, so it runs only if the key has that expiry time. Another one may be that of a
/// newer lock.
pub(super) const REMOVE: &[u8] = on_key!(
    "if not is_new and is_past(ARGV[2]) and math.max(redis.call('PEXPIRETIME', KEYS[1]), 0) ~= \
     tonumber(ARGV[3]) then return conflict(' would be removed, but may be newer') end redis.call(ARGV[4], \
     KEYS[1], unpack(ARGV, 5))"
);
/// The further arguments are the new expiry time, the one that it has replaced, and 1 if the write had a
/// condition. It does not shorten a TTL that the target has changed, nor extend that of a newer lock. The
/// first argument is 0 unless the file cannot restore the key. The fifth is the expiry time for a key that
/// still has the replaced one.
pub(super) const EXPIRE: &[u8] = on_key!(
    "if has_expired and not is_past(ARGV[2]) then return conflict(' has expired') end local is_unchanged = \
     math.max(redis.call('PEXPIRETIME', KEYS[1]), 0) == tonumber(ARGV[3]) if ARGV[is_unchanged and 5 or 2] \
     == '0' then redis.call('PERSIST', KEYS[1]) elseif is_unchanged then redis.call('PEXPIREAT', KEYS[1], \
     ARGV[5]) elseif ARGV[4] == '0' or redis.call('TYPE', KEYS[1]).ok ~= 'string' then \
     redis.call('PEXPIREAT', KEYS[1], ARGV[2], 'GT') end"
);
/// The further arguments are an expiry time or 0, and a DUMP payload.
pub(crate) const RESTORE_IF_EXPIRED: &[u8] =
    on_key!("if has_expired then redis.call('RESTORE', KEYS[1], ARGV[2], ARGV[3], 'ABSTTL') end");
/// The earlier time is the one that the write has replaced.
pub(super) const EXPIRE_MEMBER: &[u8] = on_member!(
    "if not ms and not has_ended then return conflict(' lacks the member') end \
     if ms == tonumber(ARGV[6]) then expire() else expire('GT') end"
);
/// The earlier time is the one that the write has set. A command follows, as for [`WRITE`].
pub(super) const SET_MEMBER: &[u8] = on_member!(
    "if ms and is_past(ARGV[5]) and (ms > 0 or ARGV[6] ~= '0') then return conflict(' may have a newer \
     member') end redis.call(ARGV[7], KEYS[1], unpack(ARGV, 8)) expire()"
);
/// The same for an increment, which keeps a TTL. A member that had one has existed.
pub(super) const INCREMENT_MEMBER: &[u8] = on_member!(
    "if ms and ms > 0 and is_past(ARGV[5]) and ARGV[6] == '0' then return conflict(' has a newer member') \
     end if not ms and is_past(ARGV[6]) and not has_ended then failure = conflict(' lacked the member, which \
     has counted from 0') end redis.call(ARGV[7], KEYS[1], unpack(ARGV, 8)) if not ms then expire() end"
);

const SCRIPTS: [&[u8]; 10] = [
    WRITE,
    WRITE_CHECKED,
    REMOVE,
    EXPIRE,
    REPLACE_ELEMENT,
    ADD_ENTRY,
    RESTORE_IF_EXPIRED,
    EXPIRE_MEMBER,
    SET_MEMBER,
    INCREMENT_MEMBER,
];

pub(super) type Line = Vec<Vec<u8>>;
/// Commands with their databases.
pub(super) type Write = Vec<(usize, Line)>;

/// Joins the commands of a ONCE request, if they fit. They are skipped if the target has executed that
/// request.
pub(super) fn as_request(session: u64, Executed { n, user, hash, .. }: &Executed, write: Write) -> Write {
    let is_call = |line: &Line, source: &[u8]| line.starts_with(&script(source, b"", [])[..2]);
    let used = Vec::from_iter(
        SCRIPTS.into_iter().filter(|source| write.iter().any(|(_, line)| is_call(line, source))),
    );
    let functions = Vec::from_iter(
        used.iter().map(|source| format!("function(KEYS, ARGV) {} end", String::from_utf8_lossy(source))),
    );
    let source = format!("local functions = {{{}}}\n{}", functions.join(", "), include_str!("request.lua"));

    let head = [
        "EVAL".into(),
        source,
        "0".into(),
        session.to_string(),
        n.to_string(),
        format!("{user:x}"),
        format!("{hash:x}"),
    ];
    let mut all = Line::from(head.map(String::into_bytes));
    for (db, line) in &write {
        let words = match used.iter().position(|source| is_call(line, source)) {
            Some(at) => [&[(at + 1).to_string().into_bytes()], &line[3..]].concat(),
            None => line.clone(),
        };
        all.extend([*db, words.len()].map(|number| number.to_string().into_bytes()).into_iter().chain(words));
    }
    if !write.is_empty() && fits_script(&all) { vec![(write[0].0, all)] } else { write }
}

pub(super) fn script<'a>(source: &'a [u8], key: &'a [u8], args: impl IntoIterator<Item = &'a [u8]>) -> Line {
    [b"EVAL", source, b"1", key].into_iter().chain(args).map(<[u8]>::to_vec).collect()
}

pub(super) fn fits_script(line: &Line) -> bool {
    line.len() < SCRIPT_ARGS_MAX && line.iter().map(Vec::len).sum::<usize>() < SCRIPT_BYTES_MAX
}
