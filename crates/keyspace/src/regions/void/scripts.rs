//! The Lua scripts in the lost-writes file of a removed region. Each file in `lua` describes its arguments.
//!
//! Released files contain these scripts, and a replay recognizes them by their bytes. So only the comments
//! and the layout of a Lua file may change, which [`quorate_script::embed`] removes.

use quorate_script::embed_lua;

use crate::lost_writes::{SCRIPT_ARGS_MAX, SCRIPT_BYTES_MAX};
use crate::state::regions::note::Executed;

/// Changes a part of a key.
pub(crate) const WRITE: &[u8] =
    embed_lua!(OneLine, "lua/on_key.lua", "lua/part_begin.lua", "lua/write.lua", "lua/part_end.lua");
/// Changes a JSON document or a filter, if it passes its checks.
pub(crate) const WRITE_CHECKED: &[u8] = embed_lua!(
    OneLine,
    "lua/on_key.lua",
    "lua/part_begin.lua",
    "../../lost_writes/lua/checks.lua",
    "../../lost_writes/lua/execute.lua",
    "lua/write_checked.lua",
    "lua/part_end.lua"
);
/// Repeats LSET on the same element.
pub(super) const REPLACE_ELEMENT: &[u8] = embed_lua!(OneLine, "lua/on_key.lua", "lua/replace_element.lua");
/// Adds a stream entry.
pub(crate) const ADD_ENTRY: &[u8] =
    embed_lua!(OneLine, "lua/on_key.lua", "lua/part_begin.lua", "lua/add_entry.lua", "lua/part_end.lua");
/// Deletes a key or writes an expired value, unless the key may be newer.
pub(super) const REMOVE: &[u8] = embed_lua!(OneLine, "lua/on_key.lua", "lua/remove.lua");
/// Changes the TTL of a key.
pub(super) const EXPIRE: &[u8] = embed_lua!(OneLine, "lua/on_key.lua", "lua/expire.lua");
/// Restores a key that has expired.
pub(crate) const RESTORE_IF_EXPIRED: &[u8] =
    embed_lua!(OneLine, "lua/on_key.lua", "lua/restore_if_expired.lua");
/// Changes the TTL of a member.
pub(super) const EXPIRE_MEMBER: &[u8] = embed_lua!(
    OneLine,
    "lua/on_key.lua",
    "lua/part_begin.lua",
    "lua/on_member.lua",
    "lua/expire_member.lua",
    "lua/part_end.lua"
);
/// Writes a member with a TTL.
pub(super) const SET_MEMBER: &[u8] = embed_lua!(
    OneLine,
    "lua/on_key.lua",
    "lua/part_begin.lua",
    "lua/on_member.lua",
    "lua/set_member.lua",
    "lua/part_end.lua"
);
/// Increments a member with a TTL.
pub(super) const INCREMENT_MEMBER: &[u8] = embed_lua!(
    OneLine,
    "lua/on_key.lua",
    "lua/part_begin.lua",
    "lua/on_member.lua",
    "lua/increment_member.lua",
    "lua/part_end.lua"
);

/// Ends the script of a ONCE request. The file is sent as it is, so even its comments must stay.
const RUN_REQUEST: &str = include_str!("lua/request.lua");

/// The scripts that the script of a request can contain.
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

/// The words of a command.
pub(super) type Line = Vec<Vec<u8>>;
/// Commands with their databases.
pub(super) type Write = Vec<(usize, Line)>;

/// Joins the commands of a ONCE request into one script, which the target skips if it has executed that
/// request. Commands that do not fit a script stay as they are.
pub(super) fn as_request(session: u64, Executed { n, user, hash, .. }: &Executed, write: Write) -> Write {
    // Scripts cannot call scripts, so those of the commands become functions.
    let is_call = |line: &Line, source: &[u8]| line.starts_with(&script(source, b"", [])[..2]);
    let is_used = |source: &&[u8]| write.iter().any(|(_, line)| is_call(line, source));
    let used = Vec::from_iter(SCRIPTS.into_iter().filter(is_used));

    let head = [
        "EVAL".into(),
        request_source(&used),
        "0".into(),
        session.to_string(),
        n.to_string(),
        format!("{user:x}"),
        format!("{hash:x}"),
    ];
    let mut joined = Line::from(head.map(String::into_bytes));
    for (db, line) in &write {
        let words = match used.iter().position(|source| is_call(line, source)) {
            // The number of the function replaces `EVAL source 1`.
            Some(at) => [&[(at + 1).to_string().into_bytes()], &line[3..]].concat(),
            None => line.clone(),
        };
        joined.push(db.to_string().into_bytes());
        joined.push(words.len().to_string().into_bytes());
        joined.extend(words);
    }

    match write.first() {
        Some((db, _)) if fits_script(&joined) => vec![(*db, joined)],
        _ => write,
    }
}

/// The script of a request whose commands call these scripts.
fn request_source(scripts: &[&[u8]]) -> String {
    let as_function =
        |source: &&[u8]| format!("function(KEYS, ARGV) {} end", String::from_utf8_lossy(source));
    let functions = Vec::from_iter(scripts.iter().map(as_function));
    format!("local functions = {{{}}}\n{RUN_REQUEST}", functions.join(", "))
}

/// The call of a script with one key.
pub(super) fn script<'a>(source: &'a [u8], key: &'a [u8], args: impl IntoIterator<Item = &'a [u8]>) -> Line {
    [b"EVAL", source, b"1", key].into_iter().chain(args).map(<[u8]>::to_vec).collect()
}

pub(super) fn fits_script(line: &Line) -> bool {
    line.len() < SCRIPT_ARGS_MAX && line.iter().map(Vec::len).sum::<usize>() < SCRIPT_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lost_writes::scripts::tests::{assert_compiles, assert_pinned};

    #[test]
    fn scripts_keep_their_released_bytes() {
        assert_pinned(&[
            (WRITE, "7fa8fd7228722ded"),
            (WRITE_CHECKED, "33c96c6517e3d9d4"),
            (REPLACE_ELEMENT, "f8d73be804c36ba9"),
            (ADD_ENTRY, "91b203822b2c8e36"),
            (REMOVE, "e7594bae991a80a0"),
            (EXPIRE, "3254d451635b324c"),
            (RESTORE_IF_EXPIRED, "4c4c64f086880ce8"),
            (EXPIRE_MEMBER, "a19b9d0673165a81"),
            (SET_MEMBER, "f9276fe67ef4a1e8"),
            (INCREMENT_MEMBER, "a73e88ef84c4d791"),
            (RUN_REQUEST.as_bytes(), "24c918ca7ac56509"),
        ]);
    }

    #[test]
    fn scripts_compile() {
        SCRIPTS.into_iter().for_each(assert_compiles);
        assert_compiles(request_source(&SCRIPTS).as_bytes());
    }
}
