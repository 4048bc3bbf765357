//! Repeats the net change of a stream. An entry may get a new ID at the target, which later commands could
//! not name.

use quorate_data::types::stream::{Group, Stream, StreamId};
use quorate_data::value::Value;

use super::fits_script;
use super::scripts::{ADD_TO_STREAM, CLAIM_ENTRY, CREATE_GROUP, MOVE_GROUP, SET_LAST_ID};
use crate::psync::streams::{group_difference, removed};
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;

impl Keyspace {
    /// Writes the commands that turn `old`, if the key existed, into `new`.
    pub(super) fn put_stream(&self, out: &mut KeyWriter<'_>, old: Option<&Value>, new: &Value) {
        let Ok(stream) = new.as_stream() else { return };
        // No XADD would create it.
        if old.is_none() && stream.is_empty() {
            self.put_if_missing(out, new, 0, 0);
        }
        let empty = Stream::new();
        let old = old.and_then(|old| old.as_stream().ok()).unwrap_or(&empty);
        let new = stream;

        let added = put_entries(out, old, new);
        if new.last_id() != old.last_id() || new.entries_added() != old.entries_added() {
            put_last_id(out, old, new, added);
        }

        for group in old.groups().filter(|group| new.group(group.name()).is_none()) {
            out.line("XGROUP DESTROY", &[group.name()]);
        }
        for group in new.groups() {
            put_group(out, old, new, group);
        }

        // Removals come last, because XCLAIM needs the entries that it makes pending.
        let gone = (old.len() + added).saturating_sub(new.len());
        if gone > 0 {
            removed(out, &[], old, new, gone);
        }
    }
}

/// Writes the changes of one group of `new`: its creation, its pending entries, and its position.
fn put_group(out: &mut KeyWriter<'_>, old: &Stream, new: &Stream, group: &Group) {
    let to = group.last_id();
    let read = group.entries_read();
    let to_text = to.to_string();
    let read_text = read.unwrap_or(-1).to_string();

    let mut before = match old.group(group.name()) {
        Some(before) => before.clone(),
        None => {
            out.script(CREATE_GROUP, &[group.name(), to_text.as_bytes(), read_text.as_bytes()]);
            Group::new(group.name(), to, read)
        }
    };
    let from = before.last_id().to_string();
    let has_moved = before.last_id() != to || before.entries_read() != read;

    // The difference must not move the group, because the target may have moved it too.
    before.set_last_id(to, read);
    let claim = |out: &mut KeyWriter<'_>, words: &[&[u8]], was_pending: bool| {
        let position = if was_pending { "" } else { &from };
        out.script(CLAIM_ENTRY, &[&[position.as_bytes()], words, &[b"JUSTID"]].concat());
    };
    let has_entry = |id| old.contains(id) || new.contains(id);
    group_difference(out, Some(&before), group, &has_entry, &claim);

    // The move follows the claims, which check the old position.
    if has_moved {
        let last = new.last_id().to_string();
        let shared = to.min(old.last_id()).to_string();
        let mut args = vec![group.name()];
        args.extend([&from, &last, &shared, &to_text, &read_text].map(String::as_bytes));
        out.script(MOVE_GROUP, &args);
    }
}

/// Writes the last ID and the number of added entries. It follows the `added` new entries.
fn put_last_id(out: &mut KeyWriter<'_>, old: &Stream, new: &Stream, added: usize) {
    let last_added =
        old.last_id().next().and_then(|first| new.entries(first, StreamId::MAX).map(|entry| entry.id).max());
    let args = [
        new.last_id().to_string(),
        new.entries_added().to_string(),
        last_added.unwrap_or(old.last_id()).to_string(),
        old.entries_added().saturating_add(added as u64).to_string(),
    ];
    out.script(SET_LAST_ID, &args.each_ref().map(String::as_bytes));
}

/// Adds the new entries, and returns their number.
fn put_entries(out: &mut KeyWriter<'_>, old: &Stream, new: &Stream) -> usize {
    let Some(first) = old.last_id().next() else { return 0 };
    let expiry = out.journal.deferred().expiry_ms.to_string();
    let at = (out.db, out.key.into());

    let mut added = 0;
    for entry in new.entries(first, StreamId::MAX) {
        // If the entry gets a new ID, these groups must not receive it a second time.
        let has_consumed = |group: &&Group| group.last_id() >= entry.id && group.pending(entry.id).is_none();
        let groups: Vec<&[u8]> = new.groups().filter(has_consumed).map(|group| group.name()).collect();
        let group_count = groups.len().to_string();

        let id = entry.id.to_string();
        let texts = entry.pairs().flat_map(<[_; 2]>::from).collect::<Vec<_>>();
        let words: Vec<&[u8]> = [id.as_bytes()].into_iter().chain(texts.iter().map(|text| &**text)).collect();

        // If the write that has added the entry is skipped or withheld, so is the entry.
        let deferred = out.journal.deferred();
        let addition = deferred.added_entries.get(&at).and_then(|ids| ids.get(&entry.id)).copied();
        let condition = deferred.unless_skipped(&addition);
        out.journal.observe_needs(addition);

        out.guarded(condition, |out| {
            if fits_script(&words) {
                let head = [expiry.as_bytes(), group_count.as_bytes()];
                out.script(ADD_TO_STREAM, &[&head[..], &groups, &words].concat());
            } else {
                out.line("XADD", &words);
            }
        });
        added += 1;
    }
    added
}
