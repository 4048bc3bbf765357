//! The key flags of a command at a cluster version, and for given arguments. ACL checks and `COMMAND` both use them.

use quorate_data::level::Behaviour;

use crate::command::{Command, KeyFlags};

const READS: KeyFlags = KeyFlags::RO.union(KeyFlags::ACCESS);
const UPDATES: KeyFlags = KeyFlags::RW.union(KeyFlags::UPDATE);
const READS_AND_UPDATES: KeyFlags = UPDATES.union(KeyFlags::ACCESS);

/// The flags of key specification `index` of a command. The table has those of the newest cluster version.
pub(crate) fn declared_flags(command: &Command, index: usize, level: &Behaviour) -> KeyFlags {
    let newest = command.keys[index].flags;
    if level.follows_redis_8_8 {
        return newest;
    }
    match (command.name, index) {
        ("getlease", 0) => KeyFlags::RW.union(KeyFlags::ACCESS),
        ("sinterstore", 0) => UPDATES,
        ("smismember", 0) => KeyFlags::RO,
        ("xackdel", 0) => KeyFlags::RW.union(KeyFlags::DELETE),
        _ => newest,
    }
}

/// The key flags of a command whose arguments decide them; `None` for all other commands.
pub(crate) fn flags_by_arguments(command: &Command, args: &[&[u8]], level: &Behaviour) -> Option<KeyFlags> {
    const CONDITIONS: &[&str] = &["ifeq", "ifne", "ifdeq", "ifdne"];
    let has = |from: usize, words: &[&str]| {
        let is_one = |arg: &&[u8]| words.iter().any(|word| arg.eq_ignore_ascii_case(word.as_bytes()));
        args.iter().skip(from).any(is_one)
    };
    Some(match (command.name, level.follows_redis_8_8) {
        ("set", _) if has(3, &["get"]) => READS_AND_UPDATES,
        ("set", true) if has(3, CONDITIONS) => UPDATES,
        ("set", _) => KeyFlags::OW.union(KeyFlags::UPDATE),
        ("delex", true) if has(2, CONDITIONS) => KeyFlags::RW.union(KeyFlags::DELETE),
        ("delex", true) => KeyFlags::RM.union(KeyFlags::DELETE),
        ("bitfield", true) if !only_reads_fields(args) => READS_AND_UPDATES,
        ("bitfield", false) if has(2, &["set", "incrby"]) => READS_AND_UPDATES,
        ("bitfield", _) => READS,
        _ => return None,
    })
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
