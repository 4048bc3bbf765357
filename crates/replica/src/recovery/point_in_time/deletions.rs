//! Finds mass deletions in the log. A cross-shard transaction counts as one command, located at its commit
//! record.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use quorate_keyspace::batch::{BatchReader, Element, Step};
use quorate_keyspace::number::parse_i64;
use quorate_keyspace::regions::{self, Regions};
use quorate_keyspace::{Host, Keyspace, TxnId, TxnRecord, take_step};
use quorate_log::Entry;

use super::shards::ClusterReplay;
use super::{Gap, RecoveryPoint};
use crate::DELETE_DOCUMENT;

/// A command is reported if it removes at least this many keys, and at least 10 % of all keys.
const KEYS_MIN: usize = 10;
/// How many bytes of a command are shown.
const SHOWN_BYTES: usize = 60;
/// An `FT.DROPINDEX DD` that has deleted nothing for this long was interrupted.
const DROP_IDLE_MS: u64 = 60_000;

/// A command that removed many keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MassDeletion {
    /// The recovery point just before the command.
    pub point: RecoveryPoint,
    /// The log's time at the command, in Unix milliseconds.
    pub time_ms: u64,
    /// The ACL user that sent it.
    pub user: String,
    /// The start of the command line.
    pub command: String,
    /// Number of keys before it.
    pub before: usize,
    /// Number of keys after it.
    pub after: usize,
}

impl MassDeletion {
    /// Counts one part of the command, which has changed the number of keys from `before` to `after`.
    fn add_part(&mut self, [before, after]: [usize; 2]) {
        // Entries of different logs have no order within a millisecond, so an earlier write may have been
        // replayed after the first part.
        let missed = before.saturating_sub(self.after + after);
        self.before += missed;
        self.after = self.after + missed + after - before;
    }
}

/// The result of searching a data directory or a backup location for mass deletions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeletionReport {
    /// The first index of shard 0 that can be recovered to.
    pub from: u64,
    /// The last index of shard 0.
    pub to: u64,
    /// The mass deletions, oldest first.
    pub deletions: Vec<MassDeletion>,
    /// The intervals that could not be searched.
    pub gaps: Vec<Gap>,
}

/// Counts the keys before each command, and after the last.
#[derive(Default)]
struct KeyCounter {
    counts: Vec<usize>,
}

impl Host for KeyCounter {
    fn before(&mut self, _: usize, keyspace: &Keyspace) {
        self.counts.push(keyspace.keys());
    }
}

fn is_mass_deletion(before: usize, after: usize) -> bool {
    let gone = before.saturating_sub(after);
    gone >= KEYS_MIN && gone * 10 >= before
}

impl DeletionReport {
    /// Replays all logs. Deletions found before an error are kept.
    pub(super) fn search(&mut self, shards: &mut ClusterReplay) -> io::Result<()> {
        if self.from == 0 {
            self.from = shards.replays[0].keyspace.index() + 1;
        }

        let mut found = DeletionFinder::default();
        let outcome = found.replay(shards);

        // An error ends the replay, but what is still open at that point is counted too.
        shards.resolve_locks(|tid, shard, counts| found.note_participant(tid, shard, counts));
        found.end_merge();
        found.end_drops(|_| true);

        self.deletions.append(&mut found.deletions);
        self.deletions.sort_by_key(|deletion| deletion.time_ms);
        self.to = shards.replays[0].keyspace.index();
        outcome
    }
}

#[derive(Default)]
struct DeletionFinder {
    deletions: Vec<MassDeletion>,
    /// Committed transactions, with the participants whose writes have not been counted yet.
    open: BTreeMap<TxnId, OpenTransaction>,
    /// The merge of active-active regions that is being installed. All its slices count as one command.
    merge: Option<MassDeletion>,
    /// By user and database.
    drops: BTreeMap<(u64, usize), IndexDrop>,
}

/// A committed transaction that not all participants have applied yet.
struct OpenTransaction {
    deletion: MassDeletion,
    /// The participants whose writes have not been counted yet.
    left: BTreeSet<u64>,
}

/// A command that the replay has applied.
struct Applied<'a> {
    /// The state of its shard after the whole entry.
    keyspace: &'a Keyspace,
    point: RecoveryPoint,
    /// The number of keys in all shards before it.
    before: usize,
    /// The number of keys in all shards after it.
    after: usize,
}

impl Applied<'_> {
    /// The report of this command, with its user and its command line.
    fn deletion(&self, (user, what): (Option<u64>, String)) -> MassDeletion {
        MassDeletion {
            point: self.point,
            time_ms: self.keyspace.time_ms(),
            user: user_name(self.keyspace, user),
            command: shortened(what),
            before: self.before,
            after: self.after,
        }
    }
}

/// A running `FT.DROPINDEX DD`. All its deletes count as one command.
struct IndexDrop {
    deletion: MassDeletion,
    /// The indexes that cover its first key. It ends when one of them is dropped.
    indexes: Vec<Vec<u8>>,
    /// The log time of its latest delete.
    last_ms: u64,
    /// When the index was dropped. Deletes of that millisecond in other logs may be replayed later.
    dropped_ms: Option<u64>,
}

impl IndexDrop {
    /// Starts with the delete of `key`, which is not counted yet.
    fn begin(applied: &Applied<'_>, user: u64, db: usize, key: &[u8]) -> Self {
        let all = applied.keyspace.search_indexes();
        let covering = all.iter().filter(|(of, index)| *of == db && index.covers(key));
        let indexes = Vec::from_iter(covering.map(|(_, index)| index.name.clone()));

        // The log does not name the index, so it is known only if no other one covers the key.
        let name = if let [only] = &indexes[..] { &only[..] } else { b"..." };
        let first = applied.deletion((Some(user), text(&[b"FT.DROPINDEX", name, b"DD"])));
        Self {
            deletion: MassDeletion { after: applied.before, ..first },
            indexes,
            last_ms: 0,
            dropped_ms: None,
        }
    }
}

impl DeletionFinder {
    fn replay(&mut self, shards: &mut ClusterReplay) -> io::Result<()> {
        let mut keys: Vec<usize> = shards.states().map(Keyspace::keys).collect();
        while let Some(shard) = shards.next_shard(|_, _| true)? {
            let replay = &mut shards.replays[shard];
            let mut counter = KeyCounter::default();
            let Some(entry) = replay.next(&mut counter)? else { break };

            // The counter sees one shard, but a report gives the keys of all.
            let mut counts = counter.counts;
            let elsewhere = keys.iter().sum::<usize>() - keys[shard];
            keys[shard] = counts.last().copied().unwrap_or(keys[shard]);
            for count in &mut counts {
                *count += elsewhere;
            }
            self.note(&replay.keyspace, shard, &entry, &counts);
        }
        Ok(())
    }

    /// Examines an entry. `counts` has the number of keys before each command and after the last.
    fn note(&mut self, keyspace: &Keyspace, shard: usize, entry: &Entry, counts: &[usize]) {
        let Ok((_, mut reader)) = BatchReader::new(&entry.payload) else { return };
        self.end_drops(|drop| keyspace.time_ms() > drop.dropped_ms.unwrap_or(drop.last_ms + DROP_IDLE_MS));

        let is_installing = keyspace.regions().is_some_and(Regions::is_installing);
        let elements = std::iter::from_fn(|| reader.next_element().ok().flatten());
        for ((command, &[before, after]), element) in (1..).zip(counts.array_windows()).zip(elements) {
            let point = RecoveryPoint { shard, entry: entry.index, command };
            let applied = Applied { keyspace, point, before, after };

            self.note_document(&applied, &element);
            match TxnRecord::of(&element) {
                Some((tid, record)) => self.note_txn_record(&applied, tid, record),
                None if is_of_region(&element) && (is_installing || self.merge.is_some()) => {
                    self.merge.get_or_insert_with(|| applied.deletion(describe(&element))).after = after;
                }
                None if is_mass_deletion(before, after) => {
                    self.deletions.push(applied.deletion(describe(&element)))
                }
                None => {}
            }
        }

        if !is_installing {
            self.end_merge();
        }
        if shard == 0 {
            self.note_dropped_indexes(keyspace);
        }
    }

    /// Counts a command towards its `FT.DROPINDEX DD`, if it is a delete of that command.
    fn note_document(&mut self, applied: &Applied<'_>, element: &Element<'_>) {
        let Some((user, db, key)) = deleted_document(element) else { return };

        let drop = self.drops.entry((user, db)).or_insert_with(|| IndexDrop::begin(applied, user, db, key));
        drop.deletion.add_part([applied.before, applied.after]);
        drop.last_ms = applied.keyspace.time_ms();
    }

    /// Opens a cross-shard transaction at its commit record, or counts the writes of a participant.
    fn note_txn_record(&mut self, applied: &Applied<'_>, tid: TxnId, record: TxnRecord<'_>) {
        let shard = applied.point.shard;
        let is_committed = || applied.keyspace.commit_record(tid).is_some();

        match record {
            TxnRecord::Commit(_, steps, mut parts) if is_committed() => {
                parts.retain(|(_, steps)| !steps.is_empty());
                parts.insert(0, (shard as u64, steps));
                let deletion = applied.deletion(describe_steps(parts.iter().map(|(_, steps)| *steps)));
                let left = parts.iter().map(|(shard, _)| *shard).collect();
                self.open.entry(tid).or_insert(OpenTransaction { deletion, left });
                // The deletion already has the counts of this shard.
                self.note_participant(tid, shard, [0, 0]);
            }
            TxnRecord::Order(_, logs) if is_committed() => {
                let deletion = applied.deletion((None, "pipelined commands".to_owned()));
                self.open.insert(tid, OpenTransaction { deletion, left: logs.into_iter().collect() });
                self.note_participant(tid, shard, [0, 0]);
            }
            TxnRecord::ParticipantCommit(..) => {
                self.note_participant(tid, shard, [applied.before, applied.after])
            }
            _ => {}
        }
    }

    /// Notes which running `FT.DROPINDEX DD` commands have lost one of their indexes in this state of shard
    /// 0.
    fn note_dropped_indexes(&mut self, keyspace: &Keyspace) {
        for ((_, db), drop) in &mut self.drops {
            if drop.indexes.iter().any(|name| keyspace.search_indexes().resolve(*db, name).is_none()) {
                drop.dropped_ms.get_or_insert(keyspace.time_ms());
            }
        }
    }

    fn end_drops(&mut self, has_ended: impl Fn(&IndexDrop) -> bool) {
        let ended = self.drops.extract_if(.., |_, drop| has_ended(drop)).map(|(_, drop)| drop.deletion);
        self.deletions.extend(ended.filter(|drop| is_mass_deletion(drop.before, drop.after)));
    }

    fn end_merge(&mut self) {
        self.deletions.extend(self.merge.take().filter(|merge| is_mass_deletion(merge.before, merge.after)));
    }

    /// Counts the writes of a participant, and ends the transaction if it is the last one.
    fn note_participant(&mut self, tid: TxnId, shard: usize, [before, after]: [usize; 2]) {
        let Some(mut open) = self.open.remove(&tid) else { return };
        open.deletion.add_part([before, after]);
        open.left.remove(&(shard as u64));

        if !open.left.is_empty() {
            self.open.insert(tid, open);
        } else if is_mass_deletion(open.deletion.before, open.deletion.after) {
            self.deletions.push(open.deletion);
        }
    }
}

/// The user, the database and the key of a delete by `FT.DROPINDEX DD`.
fn deleted_document<'a>(element: &Element<'a>) -> Option<(u64, usize, &'a [u8])> {
    let Element::Transaction { user, steps, .. } = element else { return None };
    let [Step::Command { db, args }] = &steps[..] else { return None };
    let [DELETE_DOCUMENT, key] = args[..] else { return None };
    Some((*user, *db, key))
}

fn is_of_region(element: &Element<'_>) -> bool {
    matches!(element, Element::Command { args, .. } if args.first() == Some(&regions::COMMAND))
}

/// The user and the start of the command line.
fn describe(element: &Element<'_>) -> (Option<u64>, String) {
    match element {
        _ if is_of_region(element) => (None, "the writes of another region".to_owned()),
        Element::Command { user, args, .. } => (Some(*user), text(args)),
        Element::Transaction { user, steps, .. } => {
            let step = |step: &Step<'_>| match step {
                Step::Command { args, .. } => Some(text(&args[..1.min(args.len())])),
                Step::Local(_) => None,
            };
            (Some(*user), format!("MULTI {}", steps.iter().filter_map(step).collect::<Vec<_>>().join(" ")))
        }
    }
}

/// The user and the start of the command line of a cross-shard transaction. The log has the writes of each
/// participant, not the command that the client sent.
fn describe_steps<'a>(parts: impl Iterator<Item = &'a [u8]>) -> (Option<u64>, String) {
    let mut user = None;
    let mut first = None;
    let mut names = Vec::new();
    for step in parts.flat_map(|mut steps| std::iter::from_fn(move || take_step(&mut steps).ok().flatten())) {
        match step.args[..] {
            [b"\0by", number] => user = parse_i64(number).and_then(|number| u64::try_from(number).ok()),
            [b"\0grace", _] => {}
            [name, ..] if !names.contains(&name) => {
                names.push(name);
                first.get_or_insert_with(|| text(&step.args));
            }
            _ => {}
        }
    }

    (user, first.filter(|_| names.len() == 1).unwrap_or_else(|| format!("MULTI {}", text(&names))))
}

fn user_name(keyspace: &Keyspace, number: Option<u64>) -> String {
    let Some(number) = number else { return "unknown".to_owned() };
    let user = keyspace.users().by_number(number);
    user.map_or("a deleted user".into(), |user| String::from_utf8_lossy(user.name()).into_owned())
}

fn text(args: &[&[u8]]) -> String {
    let words = args.iter().map(|arg| arg[..arg.len().min(SHOWN_BYTES)].escape_ascii().to_string());
    words.take(SHOWN_BYTES).collect::<Vec<_>>().join(" ")
}

fn shortened(text: String) -> String {
    match text.char_indices().nth(SHOWN_BYTES) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_were_replayed_late_count_as_deleted() {
        let point = RecoveryPoint { shard: 0, entry: 1, command: 1 };
        let (user, command) = Default::default();
        let mut deletion = MassDeletion { point, time_ms: 0, user, command, before: 22, after: 22 };
        deletion.add_part([22, 10]);
        // Another log has added 8 keys in the same millisecond.
        deletion.add_part([18, 0]);
        assert_eq!((deletion.before, deletion.after), (30, 0));
    }
}
