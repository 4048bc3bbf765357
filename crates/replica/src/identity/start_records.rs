//! The replicated record of each member's start count, which exposes an older copy of a data directory (R5).
//!
//! The record is part of the replicated settings of shard 0. A restarted node has that state only after it
//! has loaded its snapshot and learned the commit index from a leader. It votes before then, so it first
//! reads the record directly from disk.

use std::collections::BTreeMap;
use std::io;

use quorate_keyspace::batch::{BatchReader, Element};
use quorate_keyspace::{Restore, START_PREFIX};
use quorate_log::{Entry, Log, ShardId};

use super::RunId;
use crate::codec::EntryKind;
use crate::snapshot::{READ_BYTES, SnapshotFile, SnapshotStore};
use crate::types::NodeId;

/// The internal command that writes a record.
pub(crate) const RECORD: &[u8] = b"\0directory.set";

/// The name and value that record a member's run.
pub(crate) fn encode(id: NodeId, (start, nonce): RunId) -> [String; 2] {
    [format!("{START_PREFIX}{id}"), format!("{start} {nonce}")]
}

/// Parses a setting. Returns `None` if it is not a start record.
fn decode(name: &[u8], value: &[u8]) -> Option<(NodeId, RunId)> {
    let id = str::from_utf8(name).ok()?.strip_prefix(START_PREFIX)?;
    let (start, nonce) = str::from_utf8(value).ok()?.split_once(' ')?;
    Some((id.parse().ok()?, (start.parse().ok()?, nonce.parse().ok()?)))
}

/// The runs recorded in the replicated settings.
pub(crate) fn in_metadata(directory: &BTreeMap<String, Vec<u8>>) -> impl Iterator<Item = (NodeId, RunId)> {
    let records =
        directory.range(START_PREFIX.to_owned()..).take_while(|(name, _)| name.starts_with(START_PREFIX));
    records.filter_map(|(name, value)| decode(name.as_bytes(), value))
}

/// Reads each member's latest run from a snapshot up to index `covered` and the log after it. Uncommitted
/// entries count too, because a leader has admitted that run. Blocks.
///
/// # Errors
/// If the snapshot or the log cannot be read. A node that knows less than its disk must not vote.
pub(crate) fn on_disk(
    snapshots: &SnapshotStore,
    snapshot: Option<&SnapshotFile>,
    log: &Log,
    covered: u64,
) -> io::Result<BTreeMap<NodeId, RunId>> {
    let mut runs = snapshot.map_or_else(|| Ok(BTreeMap::new()), |file| in_snapshot(snapshots, file))?;

    let mut read = covered;
    loop {
        let entries = log.read(ShardId(0), read + 1..u64::MAX, READ_BYTES)?;
        let Some(last) = entries.last() else { return Ok(runs) };
        read = last.index;

        for (id, run) in entries.iter().flat_map(in_entry) {
            // An older copy that leads may have recorded a lower start count afterwards.
            let (start, _) = run;
            if runs.get(&id).is_none_or(|(known, _)| *known <= start) {
                runs.insert(id, run);
            }
        }
    }
}

/// The runs recorded in a snapshot. It reads only as many chunks as the settings need.
fn in_snapshot(snapshots: &SnapshotStore, file: &SnapshotFile) -> io::Result<BTreeMap<NodeId, RunId>> {
    let mut reader = snapshots.reader(file)?;
    let mut head = Vec::new();
    while let Some(chunk) = reader.next_chunk()? {
        head.extend_from_slice(&chunk);
        match Restore::metadata(&head) {
            Ok(Some(directory)) => return Ok(in_metadata(&directory).collect()),
            Ok(None) => {}
            // The checksums are valid, so loading the snapshot will fail in the same way. The node then exits
            // and names the version that it needs.
            Err(_) => break,
        }
    }
    Ok(BTreeMap::new())
}

/// The runs that the commands of an entry record.
fn in_entry(entry: &Entry) -> impl Iterator<Item = (NodeId, RunId)> {
    let batch = BatchReader::new(&entry.payload).ok().filter(|_| entry.kind == EntryKind::Batch as u8);
    let mut reader = batch.map(|(_, reader)| reader);
    let elements = std::iter::from_fn(move || reader.as_mut()?.next_element().ok()?);

    elements.filter_map(|element| match element {
        Element::Command { args, .. } => match args[..] {
            [RECORD, name, value] => decode(name, value),
            _ => None,
        },
        Element::Transaction { .. } => None,
    })
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::batch::BatchBuilder;

    use super::*;

    #[test]
    fn client_writes_are_not_start_records() {
        let [name, value] = encode(2, (5, 77)).map(String::into_bytes);
        let [other, later] = encode(3, (9, 1)).map(String::into_bytes);
        let mut batch = BatchBuilder::new();
        batch.command(0, &[b"SET", &other, &later]);
        batch.command(0, &[RECORD, b"config.requirepass", &later]);
        batch.command(0, &[RECORD, &name, &value]);
        let entry =
            Entry { index: 1, term: 1, kind: EntryKind::Batch as u8, payload: batch.finish_alone().into() };
        assert_eq!(in_entry(&entry).collect::<Vec<_>>(), [(2, (5, 77))]);
        assert_eq!(in_entry(&Entry { kind: EntryKind::Membership as u8, ..entry }).count(), 0);
    }
}
