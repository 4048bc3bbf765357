//! The positions file of a base backup, `TIME.CLUSTER.LAST-TERM.positions`. It identifies the history of that
//! backup for a node that cannot decrypt it. Each shard has a line `INDEX TERM IDENTITY`.

use quorate_replica::backup::log_archive::Name;
use quorate_replica::backup::position::PositionId;

use crate::chain::start_of;
use crate::store::Store;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// A position in the log of a shard.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Position {
    pub(crate) shard: usize,
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) id: PositionId,
}

impl Position {
    /// The end of a file.
    pub(crate) fn at(name: &Name, id: PositionId) -> Self {
        Self { shard: name.shard, index: name.last, term: name.term, id }
    }

    /// This position as the name of a mark, without a time.
    pub(crate) fn mark(self, cluster: &str) -> Name {
        Name { last: self.index, term: self.term, ..start_of(self.shard, cluster) }
    }

    fn parse(shard: usize, line: &str) -> Option<Self> {
        let [index, term, id] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        Some(Self { shard, index: index.parse().ok()?, term: term.parse().ok()?, id: PositionId::parse(id)? })
    }
}

pub(crate) fn file_name(store: &Store, base: &Name) -> String {
    let Name { time, cluster, last, term, .. } = base;
    store.hidden_name(&format!("{time}.{cluster}.{last}-{term}.positions"))
}

/// Writes the file for a base backup. `names` are the backup and its marks, and `ids` their identities.
pub(crate) fn write(store: &Store, names: &[Name], ids: &[PositionId]) -> anyhow::Result<()> {
    assert_eq!(names.len(), ids.len(), "each shard has an identity");
    let lines =
        Vec::from_iter(names.iter().zip(ids).map(|(at, id)| format!("{} {} {id}\n", at.last, at.term)));
    store.put(&file_name(store, &names[0]), lines.concat().as_bytes())
}

/// The position of each shard in a base backup. `None` if the file is missing or damaged.
pub(crate) fn read(store: &Store, base: &Name) -> anyhow::Result<Option<Vec<Position>>> {
    let contents = store.get(&file_name(store, base), FILE_BYTES_MAX)?.unwrap_or_default();
    let text = String::from_utf8_lossy(&contents);
    if !text.ends_with('\n') {
        return Ok(None);
    }
    Ok(text.lines().enumerate().map(|(shard, line)| Position::parse(shard, line)).collect())
}
