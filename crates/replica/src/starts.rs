//! The record of how often each member was started, by which an older copy of a folder is told from the folder itself (R5).
//!
//! It stands in the directory of the first shard. A node that was started has its state only when it has loaded its snapshot, and a
//! leader has told it what is committed. It votes before both, so it reads the record from its disk first.

use std::collections::BTreeMap;
use std::io;

use quorate_keyspace::Restore;
use quorate_keyspace::batch::{BatchReader, Element};
use quorate_log::{Entry, Log, ShardId};

use crate::identity::Run;
use crate::snapshot::{READ_BYTES, SnapshotFile, SnapshotStore};
use crate::storage::Kind;
use crate::types::NodeId;

/// Names in the directory under which the starts of members stand.
pub(crate) const START_PREFIX: &str = "member.start.";
/// What writes them.
pub(crate) const RECORD: &[u8] = b"\0directory.set";

/// Name and value that record a run of a member.
pub(crate) fn encode(id: NodeId, (start, nonce): Run) -> [String; 2] {
    [format!("{START_PREFIX}{id}"), format!("{start} {nonce}")]
}

/// What they say, if they are such.
fn decode(name: &[u8], value: &[u8]) -> Option<(NodeId, Run)> {
    let id = str::from_utf8(name).ok()?.strip_prefix(START_PREFIX)?;
    let (start, nonce) = str::from_utf8(value).ok()?.split_once(' ')?;
    Some((id.parse().ok()?, (start.parse().ok()?, nonce.parse().ok()?)))
}

/// The runs that a directory records.
pub(crate) fn in_directory(directory: &BTreeMap<String, Vec<u8>>) -> impl Iterator<Item = (NodeId, Run)> {
    let records =
        directory.range(START_PREFIX.to_owned()..).take_while(|(name, _)| name.starts_with(START_PREFIX));
    records.filter_map(|(name, value)| decode(name.as_bytes(), value))
}

/// The last run of each member that a snapshot up to entry `covered`, and the log behind it, record. An entry need not be committed:
/// a leader has let that run in. Blocks.
///
/// # Errors
/// If either cannot be read: a node that knows less than its disk must not vote.
pub(crate) fn on_disk(
    snapshots: &SnapshotStore,
    snapshot: Option<&SnapshotFile>,
    log: &Log,
    covered: u64,
) -> io::Result<BTreeMap<NodeId, Run>> {
    let mut runs = snapshot.map_or_else(|| Ok(BTreeMap::new()), |file| in_snapshot(snapshots, file))?;
    let mut read = covered;
    loop {
        let entries = log.read(ShardId(0), read + 1..u64::MAX, READ_BYTES)?;
        let Some(last) = entries.last() else { return Ok(runs) };
        read = last.index;
        runs.extend(entries.iter().flat_map(in_entry));
    }
}

fn in_snapshot(snapshots: &SnapshotStore, file: &SnapshotFile) -> io::Result<BTreeMap<NodeId, Run>> {
    let (mut reader, mut head) = (snapshots.reader(file)?, Vec::new());
    while let Some(piece) = reader.piece()? {
        head.extend_from_slice(&piece);
        match Restore::directory(&head) {
            Ok(Some(directory)) => return Ok(in_directory(&directory).collect()),
            Ok(None) => {}
            // Its checksums hold, so it reads the same when it is loaded. That ends the node, and says which version it needs.
            Err(_) => break,
        }
    }
    Ok(BTreeMap::new())
}

fn in_entry(entry: &Entry) -> impl Iterator<Item = (NodeId, Run)> {
    let batch = BatchReader::new(&entry.payload).ok().filter(|_| entry.kind == Kind::Batch as u8);
    let mut reader = batch.map(|(_, reader)| reader);
    std::iter::from_fn(move || reader.as_mut()?.next_element().ok()?).filter_map(|element| match element {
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
    fn what_clients_write_is_no_record() {
        let [name, value] = encode(2, (5, 77)).map(String::into_bytes);
        let [other, later] = encode(3, (9, 1)).map(String::into_bytes);
        let mut batch = BatchBuilder::new();
        batch.command(0, &[b"SET", &other, &later]);
        batch.command(0, &[RECORD, b"config.requirepass", &later]);
        batch.command(0, &[RECORD, &name, &value]);
        let entry =
            Entry { index: 1, term: 1, kind: Kind::Batch as u8, payload: batch.finish_alone().into() };
        assert_eq!(in_entry(&entry).collect::<Vec<_>>(), [(2, (5, 77))]);
        assert_eq!(in_entry(&Entry { kind: Kind::Membership as u8, ..entry }).count(), 0);
    }
}
