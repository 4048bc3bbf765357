//! Repeats the net change of a stream. An entry may get a new ID at the target, which later commands could
//! not name.

use quorate_data::types::stream::{Group, Stream, StreamId};
use quorate_data::value::Value;

use super::fits_script;
use crate::command::Change;
use crate::psync::streams::{group_difference, removed};
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;

/// The start of scripts on streams: the last ID of the stream, and that of a group.
pub(super) const PRELUDE: &[u8] = b"local function field(row, name) for i = 1, #row, 2 do if row[i] == name \
     then return row[i + 1] end end end local function last() return field(redis.pcall('XINFO', 'STREAM', \
     KEYS[1]), 'last-generated-id') end local function position(name) for _, row in \
     ipairs(redis.pcall('XINFO', 'GROUPS', KEYS[1])) do if field(row, 'name') == name then return field(row, \
     'last-delivered-id') end end end ";
/// Adds an entry with its ID, or with a new one after later entries. The groups that had consumed it skip it
/// if they are at the end. The arguments are the key's expiry time, the number of these groups, their names,
/// and the entry.
const ADD: &[u8] = b"local before, at = last(), ARGV[2] + 3 if type(redis.pcall('XADD', KEYS[1], \
     unpack(ARGV, at))) == 'table' then redis.call('XADD', KEYS[1], '*', unpack(ARGV, at + 1)) for i = 3, at \
     - 1 do if position(ARGV[i]) == before then redis.call('XGROUP', 'SETID', KEYS[1], ARGV[i], '$') end end \
     end if not before and ARGV[1] ~= '0' then redis.call('PEXPIREAT', KEYS[1], ARGV[1]) end";
/// Moves a group that has not moved at the target. The arguments are its name, its old position, the stream's
/// last ID, the position for a stream with other entries, the new position, and the number of entries read.
const MOVE: &[u8] = b"if position(ARGV[1]) ~= ARGV[2] then return end if last() == ARGV[3] then \
     redis.call('XGROUP', 'SETID', KEYS[1], ARGV[1], ARGV[5], 'ENTRIESREAD', ARGV[6]) else \
     redis.call('XGROUP', 'SETID', KEYS[1], ARGV[1], ARGV[4]) end";
/// Makes an entry pending. A group that has left the position in the first argument may have acknowledged it,
/// and only updates it.
const CLAIM: &[u8] = b"if position(ARGV[2]) == ARGV[1] then ARGV[#ARGV + 1] = 'FORCE' end \
     redis.pcall('XCLAIM', KEYS[1], unpack(ARGV, 2))";
/// Sets the last ID and the number of added entries, which are the first two arguments. It lowers neither,
/// unless the stream has the values in the next two, and so has got no newer entries.
const SET_ID: &[u8] = b"local id, count = last(), field(redis.pcall('XINFO', 'STREAM', KEYS[1]), \
     'entries-added') local function padded(text) return (text:gsub('%d+', function(part) return \
     ('0'):rep(20 - #part) .. part end)) end if id == ARGV[3] and count == tonumber(ARGV[4]) then count = 0 \
     elseif not id or padded(id) > padded(ARGV[1]) then return end redis.pcall('XSETID', KEYS[1], ARGV[1], \
     'ENTRIESADDED', count > tonumber(ARGV[2]) and count or ARGV[2])";
/// Creates a group, unless the target has it.
pub(super) const CREATE: &[u8] =
    b"redis.pcall('XGROUP', 'CREATE', KEYS[1], ARGV[1], ARGV[2], 'ENTRIESREAD', ARGV[3])";

impl Keyspace {
    /// Writes the commands that turn `old`, if the key existed, into `new`.
    pub(super) fn put_stream(&self, out: &mut KeyWriter<'_>, old: Option<&Value>, new: &Value) {
        let (Ok(stream), empty) = (new.as_stream(), Stream::new()) else { return };
        if old.is_none() && stream.is_empty() {
            self.put_if_missing(out, new, 0, 0);
        }
        let (old, new) = (old.and_then(|old| old.as_stream().ok()).unwrap_or(&empty), stream);
        let added = put_entries(out, old, new);
        let last = new.last_id().to_string();
        if new.last_id() != old.last_id() || new.entries_added() != old.entries_added() {
            put_last_id(out, old, new, added);
        }
        for group in old.groups().filter(|group| new.group(group.name()).is_none()) {
            out.line("XGROUP DESTROY", &[group.name()]);
        }
        for group in new.groups() {
            let (to, read) = (group.last_id(), group.entries_read());
            let (own, count) = (to.to_string(), read.unwrap_or(-1).to_string());
            let mut before = old.group(group.name()).cloned().unwrap_or_else(|| {
                out.script(CREATE, &[group.name(), own.as_bytes(), count.as_bytes()]);
                Group::new(group.name(), to, read)
            });
            let (from, has_moved) =
                (before.last_id().to_string(), (before.last_id(), before.entries_read()) != (to, read));
            before.set_last_id(to, read);
            let claim = |out: &mut KeyWriter<'_>, words: &[&[u8]], was_pending: bool| {
                let position = if was_pending { "" } else { &from };
                out.script(
                    &[PRELUDE, CLAIM].concat(),
                    &[&[position.as_bytes()], words, &[b"JUSTID"]].concat(),
                );
            };
            let has_entry = |id| old.contains(id) || new.contains(id);
            group_difference(out, Change::Other, &[group.name()], Some(&before), group, &has_entry, &claim);
            if has_moved {
                let (shared, mut args) = (to.min(old.last_id()).to_string(), vec![group.name()]);
                args.extend([&from, &last, &shared, &own, &count].map(String::as_bytes));
                out.script(&[PRELUDE, MOVE].concat(), &args);
            }
        }
        let gone = (old.len() + added).saturating_sub(new.len());
        if gone > 0 {
            removed(out, &[], old, new, gone);
        }
    }
}

/// Follows the `added` new entries.
fn put_last_id(out: &mut KeyWriter<'_>, old: &Stream, new: &Stream, added: usize) {
    let last_added =
        old.last_id().next().and_then(|first| new.entries(first, StreamId::MAX).map(|entry| entry.id).max());
    let args = [
        new.last_id().to_string(),
        new.entries_added().to_string(),
        last_added.unwrap_or(old.last_id()).to_string(),
        old.entries_added().saturating_add(added as u64).to_string(),
    ];
    out.script(&[PRELUDE, SET_ID].concat(), &args.each_ref().map(String::as_bytes));
}

/// Adds the new entries, and returns their number.
fn put_entries(out: &mut KeyWriter<'_>, old: &Stream, new: &Stream) -> usize {
    let (script, expiry, mut added) =
        ([PRELUDE, ADD].concat(), out.journal.deferred().expiry_ms.to_string(), 0);
    let at = (out.db, out.key.into());
    for entry in old.last_id().next().into_iter().flat_map(|first| new.entries(first, StreamId::MAX)) {
        let consumers =
            new.groups().filter(|group| group.last_id() >= entry.id && group.pending(entry.id).is_none());
        let groups: Vec<&[u8]> = consumers.map(|group| group.name()).collect();
        let (count, id) = (groups.len().to_string(), entry.id.to_string());
        let texts = entry.pairs().flat_map(<[_; 2]>::from).collect::<Vec<_>>();
        let words: Vec<&[u8]> = [id.as_bytes()].into_iter().chain(texts.iter().map(|text| &**text)).collect();
        let deferred = out.journal.deferred();
        let addition = deferred.added_entries.get(&at).and_then(|ids| ids.get(&entry.id)).copied();
        let condition = deferred.unless_skipped(&addition);
        out.journal.observe_needs(addition);
        out.guarded(condition, |out| match fits_script(&words) {
            true => out.script(
                &script,
                &[&[expiry.as_bytes(), count.as_bytes()][..], &groups[..], &words[..]].concat(),
            ),
            false => out.line("XADD", &words),
        });
        added += 1;
    }
    added
}
