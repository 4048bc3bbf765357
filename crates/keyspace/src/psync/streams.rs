//! Translates the change of a stream into Redis commands. IDs, trimming and deliveries depend on time and on
//! the stream's internal layout, so stream commands are never forwarded verbatim.

use std::collections::BTreeSet;

use quorate_data::types::stream::{Group, Stream, StreamId};
use quorate_inject::{Bug, is_injected};

use super::member_ttl::AT_ONCE;
use super::translate::KeyWriter;

/// Writes the commands that turn `old` into `new`. Returns false if no commands can do it.
///
/// Up to the last ID of `old`, `new` must have only entries of `old`. That holds after any one command.
/// `args` are those of the command, and narrow the search for deleted entries.
pub(super) fn difference(key_writer: &mut KeyWriter<'_>, args: &[&[u8]], old: &Stream, new: &Stream) -> bool {
    let mut added = 0;
    let mut last_id = old.last_id();
    for entry in old.last_id().next().into_iter().flat_map(|first| new.entries(first, StreamId::MAX)) {
        let (id, texts) = (entry.id.to_string(), entry.pairs().flat_map(<[_; 2]>::from).collect::<Vec<_>>());
        let words = [id.as_bytes()].into_iter().chain(texts.iter().map(|text| &**text));
        key_writer.line("XADD", &words.collect::<Vec<_>>());
        (added, last_id) = (added + 1, entry.id);
    }
    // Entries may have come and gone. Redis lowers the read counter of a group to the number of added ones.
    let has_unsent_entries = new.entries_added() > old.entries_added().saturating_add(added as u64);
    if has_unsent_entries && new.last_id() >= last_id && new.group_count() > 0 {
        let [last, count] = [new.last_id().to_string(), new.entries_added().to_string()];
        key_writer.line("XSETID", &[last.as_bytes(), b"ENTRIESADDED", count.as_bytes()]);
    }

    for group in old.groups().filter(|group| new.group(group.name()).is_none()) {
        key_writer.line("XGROUP DESTROY", &[group.name()]);
    }
    let has = |id| old.contains(id) || new.contains(id);
    for group in new.groups() {
        let before = old.group(group.name());
        let is_shared = before.is_some_and(|before| std::ptr::eq(before, group));
        if !is_shared && !group_difference(key_writer, before, group, &has, &force_claim) {
            return false;
        }
    }

    let Some(gone) = (old.len() + added).checked_sub(new.len()) else { return false };
    let has_deleted = gone > 0 && removed(key_writer, args, old, new, gone);
    // XDEL raises the replica's highest deleted ID, which a trim does not. XSETID can lower it to 0-1, but
    // not to 0-0.
    let lowest = StreamId::new(0, has_deleted.into());
    let counts = (new.last_id(), new.entries_added(), new.max_deleted_id().max(lowest));
    if has_deleted
        || counts != (last_id, old.entries_added().wrapping_add(added as u64), old.max_deleted_id())
    {
        let [last, count, deleted] = [counts.0.to_string(), counts.1.to_string(), counts.2.to_string()];
        let words = [&last, "ENTRIESADDED", &count, "MAXDELETEDID", &deleted];
        key_writer.line("XSETID", &words.map(str::as_bytes));
    }
    true
}

fn named_ids(args: &[&[u8]]) -> BTreeSet<StreamId> {
    args.iter().filter_map(|arg| StreamId::parse(arg, 0)).collect()
}

/// Writes the removal of `gone` entries: XTRIM for those at the front, XDEL for the others. Returns whether
/// there was an XDEL.
pub(crate) fn removed(
    key_writer: &mut KeyWriter<'_>,
    args: &[&[u8]],
    old: &Stream,
    new: &Stream,
    gone: usize,
) -> bool {
    if is_injected(Bug::ReplicaMissesTrim) {
        return false;
    }
    let front = ids_from(new, StreamId::MIN).next();
    let trimmed = ids_from(old, StreamId::MIN).take_while(|id| front.is_none_or(|front| *id < front)).count();
    let deleted = gone - trimmed;
    // The target of lost writes may have later entries, which a length would count.
    let first_kept =
        front.into_iter().chain(old.last_id().next()).min().filter(|_| key_writer.journal.deferred.is_some());
    if let Some(id) = first_kept.filter(|_| trimmed > 0) {
        key_writer.line("XTRIM", &[b"MINID", id.to_string().as_bytes()]);
    } else if trimmed > 0 {
        key_writer.line("XTRIM", &[b"MAXLEN", (new.len() + deleted).to_string().as_bytes()]);
    }
    let Some(front) = front.filter(|_| deleted > 0) else { return false };
    let mut ids = named_ids(args);
    ids.retain(|id| *id > front && old.contains(*id) && !new.contains(*id));
    if ids.len() != deleted {
        // An ACKED trim skips pending entries. This visits the entries that the trim has visited.
        let mut kept = ids_from(new, front).peekable();
        ids = ids_from(old, front).filter(|id| kept.next_if_eq(id).is_none()).take(deleted).collect();
    }
    for ids in ids.iter().map(StreamId::to_string).collect::<Vec<_>>().chunks(AT_ONCE) {
        key_writer.line("XDEL", &ids.iter().map(String::as_bytes).collect::<Vec<_>>());
    }
    true
}

fn ids_from(stream: &Stream, first: StreamId) -> impl Iterator<Item = StreamId> {
    stream.entries(first, StreamId::MAX).map(|entry| entry.id)
}

/// Writes XCLAIM with these arguments, for an entry that was pending before or not.
type Claim<'a> = &'a dyn Fn(&mut KeyWriter<'_>, &[&[u8]], bool);

fn force_claim(key_writer: &mut KeyWriter<'_>, words: &[&[u8]], _was_pending: bool) {
    key_writer.line("XCLAIM", &[words, &[b"FORCE", b"JUSTID"]].concat());
}

pub(crate) fn group_difference(
    key_writer: &mut KeyWriter<'_>,
    old: Option<&Group>,
    new: &Group,
    has_entry: &dyn Fn(StreamId) -> bool,
    claim: Claim<'_>,
) -> bool {
    let place = |group: &Group| (group.last_id(), group.entries_read());
    if old.map(place) != Some(place(new)) {
        let (last, read) = (new.last_id().to_string(), new.entries_read().unwrap_or(-1).to_string());
        let verb = if old.is_some() { "XGROUP SETID" } else { "XGROUP CREATE" };
        key_writer.line(verb, &[new.name(), last.as_bytes(), b"ENTRIESREAD", read.as_bytes()]);
    }
    let empty = Group::new(new.name(), StreamId::MIN, None);
    let old = old.unwrap_or(&empty);
    for id in new.changed_pending(old) {
        let Some(pending) = new.pending(id) else {
            key_writer.line("XACK", &[new.name(), id.to_string().as_bytes()]);
            continue;
        };
        let (is_in_stream, was_pending) = (has_entry(id), old.pending(id).is_some());
        let [id, time, count] =
            [id.to_string(), pending.delivered_ms.to_string(), pending.deliveries.to_string()];
        // XCLAIM would drop an ID whose entry is gone. Without XNACK, the replica leaves it with its previous
        // consumer.
        if !is_in_stream {
            if !was_pending && key_writer.journal.deferred.is_none() {
                return false;
            }
            if pending.owner.is_none() {
                let rest = ["FAIL", "IDS", "1", &id, "RETRYCOUNT", &count].map(str::as_bytes);
                key_writer.line_if_known("XNACK", &[&[new.name()], &rest[..]].concat());
            }
            continue;
        }
        let rest = ["0", &id, "TIME", &time, "RETRYCOUNT", &count].map(str::as_bytes);
        let owner = pending.owner.as_deref().unwrap_or_default();
        claim(key_writer, &[&[new.name(), owner], &rest[..]].concat(), was_pending);
    }
    for (verb, with, without) in [("XGROUP CREATECONSUMER", new, old), ("XGROUP DELCONSUMER", old, new)] {
        for consumer in with.consumers_not_in(without) {
            key_writer.line(verb, &[new.name(), consumer]);
        }
    }
    true
}
