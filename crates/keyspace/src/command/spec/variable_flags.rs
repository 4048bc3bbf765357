//! The key flags of a command at a cluster version, and for given arguments. ACL checks and `COMMAND` both
//! use them.

use quorate_data::level::Behaviour;

use crate::command::{Command, KeyFlags};

const CONDITIONS: &[&str] = &["ifeq", "ifne", "ifdeq", "ifdne"];
const READS: KeyFlags = KeyFlags::RO.union(KeyFlags::ACCESS);
const UPDATES: KeyFlags = KeyFlags::RW.union(KeyFlags::UPDATE);
const READS_AND_UPDATES: KeyFlags = UPDATES.union(KeyFlags::ACCESS);

/// The flags of key specification `index` of a command. The table has those of the newest cluster version.
pub(crate) fn declared_flags(command: &Command, index: usize, level: &Behaviour) -> KeyFlags {
    command
        .old_key_flags
        .filter(|_| index == 0 && !level.follows_redis_8_8)
        .unwrap_or(command.keys[index].flags)
}

/// The key flags of a command whose arguments decide them; `None` for all other commands.
pub(crate) fn flags_by_arguments(command: &Command, args: &[&[u8]], level: &Behaviour) -> Option<KeyFlags> {
    command.key_flags_by?(args, level)
}

fn has(args: &[&[u8]], from: usize, words: &[&str]) -> bool {
    args.iter().skip(from).any(|arg| words.iter().any(|word| arg.eq_ignore_ascii_case(word.as_bytes())))
}

pub(crate) fn set(args: &[&[u8]], level: &Behaviour) -> Option<KeyFlags> {
    Some(match level.follows_redis_8_8 {
        _ if has(args, 3, &["get"]) => READS_AND_UPDATES,
        true if has(args, 3, CONDITIONS) => UPDATES,
        _ => KeyFlags::OW | KeyFlags::UPDATE,
    })
}

pub(crate) fn delex(args: &[&[u8]], level: &Behaviour) -> Option<KeyFlags> {
    let access = if has(args, 2, CONDITIONS) { KeyFlags::RW } else { KeyFlags::RM };
    level.follows_redis_8_8.then_some(access | KeyFlags::DELETE)
}

pub(crate) fn bitfield(args: &[&[u8]], level: &Behaviour) -> Option<KeyFlags> {
    let writes =
        if level.follows_redis_8_8 { !only_reads_fields(args) } else { has(args, 2, &["set", "incrby"]) };
    Some(if writes { READS_AND_UPDATES } else { READS })
}

/// Whether a BITFIELD consists of complete GET and OVERFLOW operations only.
fn only_reads_fields(args: &[&[u8]]) -> bool {
    let mut rest = args.get(2..).unwrap_or_default();
    loop {
        rest = match rest {
            [] => return true,
            [word, _, _, rest @ ..] if word.eq_ignore_ascii_case(b"get") => rest,
            [word, _, rest @ ..] if word.eq_ignore_ascii_case(b"overflow") => rest,
            _ => return false,
        };
    }
}
