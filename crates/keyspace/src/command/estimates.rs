//! Upper bounds of the work and the memory of commands that read or build whole values. Each is named in the
//! record of its commands.
//!
//! An estimate that needs the options of its command is next to the handler.

use std::ops::Range;

use quorate_data::glob::Glob;
use quorate_data::number::parse_i64;
use quorate_data::size::{HASHED_MEMBER_BYTES, SORTED_MEMBER_BYTES, Size};
use quorate_data::types::string::STRING_BYTES_MAX;
use quorate_data::value::Value;

use super::cost::{Inputs, total_len};
use super::types::bitmaps::field::written_bits;
use super::{BeginSearch, Command, FindKeys, Flags, Group, KeySpec, Props, group_of};
use crate::state::keyspace::Keyspace;
use crate::state::requests::budget::Charge;
pub(crate) use crate::state::requests::budget::{BYTES_PER_STEP, SORT_STEPS};

/// The work of looking up one member or key.
pub(crate) const LOOKUP_STEPS: u64 = 4;
/// The work of adding one member to a new set.
pub(crate) const INSERT_STEPS: u64 = 12;

/// The most memory that one step of a JSON path takes.
pub(crate) const PATH_STEP_BYTES: u64 = 32;
/// The memory of a member in a vector, with the spare capacity and the buffer of a sort.
pub(crate) const VECTOR_MEMBER_BYTES: u64 = 96;

/// The work of visiting a value, with `steps` for each element.
pub(crate) fn visit(size: Size, steps: u64) -> u64 {
    size.elements.saturating_mul(steps).saturating_add(size.bytes / BYTES_PER_STEP)
}

/// The work of all matches of a pattern so far.
pub(crate) fn glob_steps(glob: &Glob<'_>) -> u64 {
    glob.spent() as u64 / 2
}

fn total(sizes: &[Size]) -> Size {
    sizes.iter().fold(Size::default(), |sum, size| Size {
        elements: sum.elements + size.elements,
        bytes: sum.bytes + size.bytes,
        memory: sum.memory + size.memory,
    })
}

/// A new value is stored by a write, and temporary for a read.
fn building(inputs: &Inputs<'_>, steps: u64, bytes: u64) -> Charge {
    match inputs.command.is_write() {
        true => Charge { steps, stored: bytes, temporary: 0 },
        false => Charge { steps, stored: 0, temporary: bytes },
    }
}

/// A set of up to these members, after `steps` to find them.
fn new_set(inputs: &Inputs<'_>, members: Size, steps: u64) -> Charge {
    let bytes = members.bytes + members.elements * HASHED_MEMBER_BYTES;
    building(inputs, steps.saturating_add(visit(members, INSERT_STEPS)), bytes)
}

/// A stored sorted set or a sorted reply of up to these members, after `steps` to find them.
pub(crate) fn new_sorted_set(is_stored: bool, members: Size, steps: u64) -> Charge {
    Charge {
        steps: steps.saturating_add(visit(members, SORT_STEPS)),
        stored: if is_stored { members.bytes + members.elements * SORTED_MEMBER_BYTES } else { 0 },
        temporary: members.elements * VECTOR_MEMBER_BYTES,
    }
}

/// The work of looking up these members in each source. A small source may have no index.
fn lookups(members: Size, sources: &[Size]) -> u64 {
    const COMPACT_ELEMENTS_MAX: u64 = 128;
    let search_steps =
        |source: &Size| if source.elements <= COMPACT_ELEMENTS_MAX { source.elements / 4 } else { 0 };
    let steps = sources.iter().map(|source| visit(members, 2 * LOOKUP_STEPS + search_steps(source)));
    steps.fold(0, u64::saturating_add)
}

/// The smallest source, and the work of looking up its members in all sources.
fn intersection(sources: &[Size]) -> (Size, u64) {
    let smallest = sources.iter().copied().min_by_key(|size| size.elements).unwrap_or_default();
    (smallest, lookups(smallest, sources))
}

/// SINTER, SINTERSTORE
pub(crate) fn set_intersection(inputs: &Inputs<'_>) -> Charge {
    let (members, steps) = intersection(&inputs.sources());
    match inputs.command.is_write() {
        true => new_set(inputs, members, steps),
        false => Charge { steps, stored: 0, temporary: members.elements * HASHED_MEMBER_BYTES },
    }
}

/// SINTERCARD, ZINTERCARD
pub(crate) fn intersection_count(inputs: &Inputs<'_>) -> Charge {
    Charge::of_steps(intersection(&inputs.sources()).1)
}

/// The work that an intersection has really done. The first miss ends the `lookups` of a member, and a LIMIT
/// ends all. It has built a result of `kept` members, for `kept_steps` each.
pub(crate) fn intersection_work(
    sources: impl Iterator<Item = Size>,
    lookups: usize,
    kept: usize,
    kept_steps: u64,
) -> u64 {
    let sources = Vec::from_iter(sources);
    let smallest = sources.iter().copied().min_by_key(|size| size.elements).unwrap_or_default();
    let member = Size { elements: 1, bytes: smallest.bytes / smallest.elements.max(1), memory: 0 };
    let slowest = sources.iter().map(|source| self::lookups(member, &[*source])).max().unwrap_or(0);
    slowest * lookups as u64 + visit(member, kept_steps) * kept as u64
}

/// SUNION, SUNIONSTORE
pub(crate) fn set_union(inputs: &Inputs<'_>) -> Charge {
    new_set(inputs, total(&inputs.sources()), 0)
}

/// SDIFF, SDIFFSTORE. They look up the members of the first set or visit all sets, whichever is less work.
pub(crate) fn set_difference(inputs: &Inputs<'_>) -> Charge {
    let sources = inputs.sources();
    let first = sources.first().copied().unwrap_or_default();
    let looking_up = lookups(first, &sources);
    new_set(inputs, first, looking_up.min(visit(total(&sources), 2 * LOOKUP_STEPS)))
}

/// ZUNION, ZUNIONSTORE
pub(crate) fn sorted_union(inputs: &Inputs<'_>) -> Charge {
    let members = total(&inputs.sources());
    new_sorted_set(inputs.command.is_write(), members, visit(members, SORT_STEPS / 2))
}

/// ZINTER, ZINTERSTORE
pub(crate) fn sorted_intersection(inputs: &Inputs<'_>) -> Charge {
    let (members, steps) = intersection(&inputs.sources());
    new_sorted_set(inputs.command.is_write(), members, steps)
}

/// ZDIFF, ZDIFFSTORE
pub(crate) fn sorted_difference(inputs: &Inputs<'_>) -> Charge {
    let sources = inputs.sources();
    let first = sources.first().copied().unwrap_or_default();
    let steps = lookups(first, &sources);
    new_sorted_set(inputs.command.is_write(), first, steps)
}

/// The string of the first key is edited, and grows to at least `len` bytes.
fn string_edit(inputs: &Inputs<'_>, len: u64) -> Charge {
    // The handler refuses a longer string.
    if len > STRING_BYTES_MAX as u64 + 8 {
        return Charge::default();
    }
    let old_len = inputs.size(inputs.args[1]).bytes;
    let stored = len.saturating_sub(old_len);
    // An occasional edit copies the string, and each pays a share of that. The limit is half of the free
    // memory, so this refuses only a copy that would not fit.
    let copy_steps = (old_len / (8 * BYTES_PER_STEP)).min(256);
    Charge { steps: stored / BYTES_PER_STEP + copy_steps, stored, temporary: old_len / 2 }
}

fn unsigned(text: &[u8]) -> u64 {
    parse_i64(text).and_then(|number| u64::try_from(number).ok()).unwrap_or(0)
}

/// APPEND stores only its argument.
pub(crate) fn append(inputs: &Inputs<'_>) -> Charge {
    string_edit(inputs, 0)
}

pub(crate) fn setbit(inputs: &Inputs<'_>) -> Charge {
    string_edit(inputs, unsigned(inputs.args[2]) / 8 + 1)
}

pub(crate) fn setrange(inputs: &Inputs<'_>) -> Charge {
    let len = inputs.args[3].len() as u64;
    string_edit(inputs, if len == 0 { 0 } else { unsigned(inputs.args[2]) + len })
}

pub(crate) fn bitfield(inputs: &Inputs<'_>) -> Charge {
    let ends = written_bits(inputs.args).into_iter().map(|(offset, bits)| (offset + bits).div_ceil(8));
    ends.max().map_or_else(Charge::default, |len| string_edit(inputs, len))
}

/// BITOP. AND visits the whole result for each source, and ONE needs a second buffer.
pub(crate) fn bitop(inputs: &Inputs<'_>) -> Charge {
    let sources = inputs.sources();
    let len = sources.iter().map(|size| size.bytes).max().unwrap_or(0);
    let steps = (len / BYTES_PER_STEP).saturating_mul(sources.len() as u64 + 1);
    let temporary = if inputs.args[1].eq_ignore_ascii_case(b"one") { len } else { 0 };
    Charge { steps, stored: len, temporary }
}

/// LCS fills a table with one cell for each pair of bytes, and keeps one bit of each. The handler refuses a
/// larger table.
pub(crate) fn lcs(inputs: &Inputs<'_>) -> Charge {
    let a = inputs.size(inputs.args[1]).bytes;
    let b = inputs.size(inputs.args[2]).bytes;
    let cells = (a + 1) * (b + 1);
    if 4 * cells > STRING_BYTES_MAX as u64 {
        return Charge::default();
    }
    Charge { steps: cells / 4, stored: 0, temporary: cells / 8 + 4 * b + 24 * a.min(b) }
}

/// PFCOUNT, PFMERGE and PFDEBUG visit all registers of each key. The cache of PFCOUNT differs between nodes,
/// so it plays no part.
pub(crate) fn hyperloglogs(inputs: &Inputs<'_>) -> Charge {
    const REGISTERS_STEPS: u64 = 1500;
    const DENSE_BYTES: u64 = 12 << 10;
    let passes = match (inputs.args.len() as u64, inputs.command.is_write()) {
        (2, false) => 1,
        (count, _) => count + 1,
    };
    building(inputs, passes * REGISTERS_STEPS, DENSE_BYTES)
}

/// PFSELFTEST adds 20,000 elements to a sparse HyperLogLog and to a dense one.
pub(crate) fn hyperloglog_test(_: &Inputs<'_>) -> Charge {
    Charge::of_steps(500_000)
}

/// The sizes of the values of all keys, whatever their type.
fn all_values(inputs: &Inputs<'_>) -> Size {
    // The subcommands of DEBUG declare no keys.
    let first = 1 + usize::from(inputs.command.has(Props::DEBUG));
    let values = inputs.args[first..].iter().filter_map(|key| inputs.get(key));
    total(&Vec::from_iter(values.map(Value::size)))
}

/// The work of compressing or digesting a key with a value of this size.
pub(crate) fn encoding_steps(size: Size) -> u64 {
    (size.elements + 1) * 2 * SORT_STEPS + size.bytes / 2
}

/// DUMP and the DEBUG commands that encode a whole value. Their buffer doubles as it grows, and the reply
/// copies it.
pub(crate) fn encoding(inputs: &Inputs<'_>) -> Charge {
    let size = all_values(inputs);
    Charge {
        steps: encoding_steps(size),
        stored: 0,
        temporary: 3 * size.bytes + size.elements * HASHED_MEMBER_BYTES,
    }
}

/// DEBUG DIGEST hashes all keys. Their sizes are unknown, so the handler reports its work.
pub(crate) fn all_keys(inputs: &Inputs<'_>) -> Charge {
    let keys = inputs.keyspace.databases.iter().map(|database| database.table.len() as u64);
    Charge::of_steps(keys.sum::<u64>() * SORT_STEPS)
}

/// COPY serializes the value, and builds it again.
pub(crate) fn copy(inputs: &Inputs<'_>) -> Charge {
    let value = inputs.get(inputs.args[1]).filter(|value| !matches!(value, Value::Queue(_)));
    let size = value.map(Value::size).unwrap_or_default();
    // The builder of a document keeps all its parts until the end.
    let buffers = if matches!(value, Some(Value::Json(_))) { 3 } else { 1 };
    let temporary = buffers * size.memory;
    Charge { steps: size.elements * SORT_STEPS + size.bytes / 4, stored: size.memory, temporary }
}

/// XREADGROUP with CLAIM may index the pending entries by their delivery time. The handler charges the
/// entries that it delivers.
pub(crate) fn group_read(inputs: &Inputs<'_>) -> Charge {
    const INDEX_ENTRY_BYTES: u64 = 48;
    if !inputs.args.iter().any(|arg| arg.eq_ignore_ascii_case(b"claim")) {
        return Charge::default();
    }
    let positions = inputs.command.key_positions(inputs.args).unwrap_or_default();
    let streams = positions.iter().filter_map(|at| inputs.get(inputs.args[*at])?.as_stream().ok());
    let pending =
        streams.filter_map(|stream| Some(stream.group(group_of(inputs.args)?)?.pending_len() as u64));
    Charge { steps: 0, stored: 0, temporary: pending.sum::<u64>() * INDEX_ENTRY_BYTES }
}

/// KEYS collects the names before it replies.
pub(crate) fn key_names(inputs: &Inputs<'_>) -> Charge {
    let keys = inputs.keyspace.databases[inputs.db].table.len() as u64;
    Charge { steps: keys * LOOKUP_STEPS, stored: 0, temporary: keys * 16 }
}

/// The work of visiting the WATCH versions of one database.
const WATCH_VERSIONS_STEPS: u64 = 8000;
/// Their size. A change copies them if they are shared.
const WATCH_VERSIONS_BYTES: u64 = 512 << 10;

/// The work of a flush apart from freeing the keys, for which their commands have paid. It wakes all blocked
/// clients.
pub(crate) fn flush_steps(keyspace: &Keyspace, databases: Range<usize>) -> u64 {
    let of_database =
        |db: usize| if keyspace.databases[db].table.is_empty() { 0 } else { WATCH_VERSIONS_STEPS };
    databases.map(|db| SORT_STEPS + of_database(db)).sum::<u64>() + keyspace.blocked.len() as u64 * SORT_STEPS
}

/// SWAPDB merges the WATCH versions, wakes the blocked clients, and moves the captures and the timer of each
/// queue.
pub(crate) fn swap(inputs: &Inputs<'_>) -> Charge {
    /// The number of queues is not replicated state, so each key counts as one, up to this number.
    const QUEUES_MAX: u64 = 1 << 20;
    let keyspace = inputs.keyspace;
    let databases = inputs.args[1..].iter().filter_map(|db| keyspace.databases.get(unsigned(db) as usize));
    let keys: u64 = databases.map(|database| database.table.len() as u64).sum();
    let others = (keyspace.blocked.len() + 32 * keyspace.capture_count()) as u64;
    let steps = 4 * WATCH_VERSIONS_STEPS + (keys.min(QUEUES_MAX) + others) * SORT_STEPS;
    Charge { temporary: 2 * WATCH_VERSIONS_BYTES, ..Charge::of_steps(steps) }
}

/// DEBUG POPULATE
pub(crate) fn populate(inputs: &Inputs<'_>) -> Charge {
    const KEY_BYTES: u64 = 128;
    let count = unsigned(inputs.args[2]);
    let prefix_len = inputs.args.get(3).map_or(0, |prefix| prefix.len() as u64);
    let value_len = inputs.args.get(4).map_or(0, |len| unsigned(len));
    let stored = count.saturating_mul(value_len.saturating_add(KEY_BYTES + prefix_len));
    Charge { steps: count.saturating_mul(SORT_STEPS), stored, temporary: 0 }
}

/// Whether a command may search a compact encoding.
#[inline(always)]
pub(crate) fn may_search_compact(command: &Command) -> bool {
    matches!(command.group, Group::Hash | Group::Set | Group::SortedSet | Group::Geo)
}

/// The further work of looking up each argument in a hash, a set or a sorted set whose compact encoding has
/// no index. The parameters allow such an encoding for any number of members, so one command could otherwise
/// take quadratic time.
#[inline(never)]
pub(crate) fn compact_search_steps(inputs: &Inputs<'_>) -> u64 {
    /// One step compares two members. A command may look up each member twice.
    const MEMBERS_PER_STEP: u64 = 2;
    /// Less work is not worth a lookup of the key.
    const STEPS_MIN: u64 = 600;
    /// Filling an encoding up to this many members is not charged. That includes the default limits.
    const ADDED_MEMBERS_FREE: usize = 512;
    let rules = &inputs.keyspace.settings.rules;
    let members_max = match inputs.command.group {
        Group::Hash => rules.hash_entries_max,
        Group::Set => rules.set_entries_max,
        Group::SortedSet | Group::Geo => rules.zset_entries_max,
        _ => return 0,
    };
    let lookups = inputs.args.len().saturating_sub(2) as u64;
    if lookups * members_max as u64 / MEMBERS_PER_STEP < STEPS_MIN
        || !inputs.keyspace.level().charges_commands
    {
        return 0;
    }
    // Only a declared key has the same value in a speculative execution.
    if !matches!(
        inputs.command.keys.first(),
        Some(KeySpec { begin: BeginSearch::Index(1), find: FindKeys::Range { .. }, .. })
    ) {
        return 0;
    }

    let members = match inputs.get(inputs.args[1]) {
        Some(value) if value.encoding() != "listpack" => return 0,
        value => value.map_or(0, |value| value.member_count() as u64),
    };
    // A write also searches the members that it has added, on average half of them. Most members take two
    // words.
    let adds_many = members_max > ADDED_MEMBERS_FREE && inputs.command.flags.contains(Flags::DENYOOM);
    let added = if adds_many { (lookups / 2).min(members_max as u64) } else { 0 };
    (2 * lookups * members + added * added / 2) / MEMBERS_PER_STEP
}

/// The work of parsing and adding these numbers with extended precision. Only a long number or a large
/// exponent needs big integers.
pub(crate) fn float_steps(texts: &[&[u8]]) -> u64 {
    const BIG_INTEGER_STEPS: u64 = 20_000;
    let has_large_exponent = |text: &[u8]| {
        let exponent = text.iter().rposition(|byte| b"eEpP".contains(byte)).map_or(&[][..], |at| &text[at..]);
        exponent.iter().filter(|byte| byte.is_ascii_digit()).count() > 2
    };
    let is_large = |text: &&[u8]| text.len() > 100 || has_large_exponent(text);
    if texts.iter().any(is_large) { BIG_INTEGER_STEPS } else { 0 }
}

/// COMMAND and its subcommands that describe the named commands, or visit all of them.
pub(crate) fn command_table(inputs: &Inputs<'_>) -> Charge {
    const RECORD_STEPS: u64 = 500;
    const RECORDS: u64 = 600;
    let named = inputs.args.len().saturating_sub(2) as u64;
    Charge::of_steps(RECORD_STEPS * if named == 0 { RECORDS } else { named })
}

/// COMMAND LIST and ACL CAT test each command and subcommand.
pub(crate) fn command_names(inputs: &Inputs<'_>) -> Charge {
    const RECORDS_STEPS: u64 = 30_000;
    Charge::of_steps(RECORDS_STEPS + RECORDS_STEPS * total_len(inputs.args) / 100)
}
