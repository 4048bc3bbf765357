//! Searches (`linearizable`): each returns what a plain evaluation over all documents gives at one instant
//! between request and reply.
//!
//! The documents are divided into groups, and a write replaces a whole group atomically. Each result for a
//! group is therefore explained by one write, during the interval in which that write may be the latest. The
//! intervals of all groups must have an instant in common.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// The fields of an indexed document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Document {
    /// Identifies the write.
    pub version: u64,
    /// A tag, unless that field has expired.
    pub color: Option<u64>,
    /// A number.
    pub size: u64,
}

/// Documents by the number of their key.
pub type Documents = BTreeMap<usize, Document>;

/// A query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Filter {
    /// All documents.
    All,
    /// Those with this color.
    Color(u64),
    /// Those with another color, or none.
    NotColor(u64),
    /// Those up to this size.
    SizeAtMost(u64),
}

impl Filter {
    /// The plain evaluation: the matching documents, in the order of their keys.
    pub fn select(self, documents: &Documents) -> impl Iterator<Item = (&usize, &Document)> {
        documents.iter().filter(move |(_, document)| match self {
            Self::All => true,
            Self::Color(color) => document.color == Some(color),
            Self::NotColor(color) => document.color != Some(color),
            Self::SizeAtMost(size) => document.size <= size,
        })
    }
}

/// A write of one group that was not refused.
#[derive(Debug, Clone, Default)]
pub struct GroupWrite {
    /// The numbers of the group's keys.
    pub keys: Range<usize>,
    /// When the operation was invoked.
    pub begin: Duration,
    /// When it was acknowledged. `None` if its outcome is unknown.
    pub end: Option<Duration>,
    /// The group afterwards. Its other keys are deleted.
    pub documents: Documents,
    /// A TTL that it sets, and the group after that time.
    pub expiry: Option<(Duration, Documents)>,
}

/// A search that has succeeded.
#[derive(Debug, Clone)]
pub struct SearchRead {
    /// The node that has answered.
    pub node: usize,
    /// When the operation was invoked.
    pub begin: Duration,
    /// When the reply arrived.
    pub end: Duration,
    /// The position of an acknowledged write that was before it in its pipeline.
    pub follows: Option<usize>,
    /// Its query.
    pub filter: Filter,
    /// All of its results.
    pub found: Documents,
}

/// Checks searches against the writes, which include an empty one for each group at time 0. `drift` is the
/// tolerated clock difference. Without it, a TTL may end at any time.
pub fn check_searches(
    writes: &[GroupWrite],
    reads: &[SearchRead],
    drift: Option<Duration>,
) -> Result<(), String> {
    let applied = Vec::from_iter(writes.iter().map(|write| applied_by(write, reads)));
    let replaces = |new: usize, old: usize| {
        writes[new].keys == writes[old].keys && applied[old].is_some_and(|at| at < writes[new].begin)
    };
    let replaced = Vec::from_iter((0..writes.len()).map(|old| {
        let newer = (0..writes.len()).filter(|new| replaces(*new, old));
        newer.filter_map(|new| applied[new]).min().unwrap_or(Duration::MAX)
    }));
    for read in reads {
        let is_possible = |n: &usize| {
            writes[*n].begin <= read.end
                && replaced[*n] >= read.begin
                && !read.follows.is_some_and(|own| replaces(own, *n))
        };
        let mut groups = BTreeMap::from_iter(writes.iter().map(|write| (write.keys.start, Vec::new())));
        for n in (0..writes.len()).filter(is_possible).filter(|n| explains(&writes[*n], read, drift)) {
            groups
                .entry(writes[n].keys.start)
                .or_default()
                .push(writes[n].begin.max(read.begin)..=replaced[n]);
        }
        let is_common = |at| groups.values().all(|group| group.iter().any(|interval| interval.contains(at)));
        if !groups.values().flatten().any(|interval| is_common(interval.start())) {
            let lines = Vec::from_iter(
                (0..writes.len()).filter(is_possible).map(|n| format!("\n    {:?}", writes[n])),
            );
            return Err(format!(
                "no instant explains {read:?}\n  the instants for each group: {groups:?}\n  the writes that \
                 it may see:{}",
                lines.concat()
            ));
        }
    }
    Ok(())
}

/// The earliest time at which a write is known to have taken effect: it was acknowledged, or a search has
/// returned it.
fn applied_by(write: &GroupWrite, reads: &[SearchRead]) -> Option<Duration> {
    let shows = |read: &&SearchRead| {
        write.documents.iter().any(|(key, document)| read.found.get(key) == Some(document))
    };
    reads.iter().filter(shows).map(|read| read.end).chain(write.end).min()
}

/// Whether the results within the group of a write are those of the state after it.
fn explains(write: &GroupWrite, read: &SearchRead, drift: Option<Duration>) -> bool {
    let is_found = |documents| read.filter.select(documents).eq(read.found.range(write.keys.clone()));
    let Some((ttl, rest)) = &write.expiry else { return is_found(&write.documents) };
    let may_live = drift.zip(write.end).is_none_or(|(drift, end)| read.begin <= end + *ttl + drift);
    let may_have_expired = drift.is_none_or(|drift| read.end + drift >= write.begin + *ttl);
    may_live && is_found(&write.documents) || may_have_expired && is_found(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    type Versions = [(usize, u32)];

    fn documents(versions: impl Iterator<Item = (usize, u32)>) -> Documents {
        versions
            .map(|(key, version)| (key, Document { version: version.into(), color: None, size: 0 }))
            .collect()
    }

    /// Checks searches, each with its times and the versions of its results. A write takes 5 ms, and its
    /// version is its start.
    fn is_valid(reads: &[(Range<u32>, &Versions)]) -> bool {
        let write = |keys: Range<usize>, at: u32| GroupWrite {
            documents: documents(keys.clone().map(|key| (key, at))),
            keys,
            begin: at * MS,
            end: Some((at + 5) * MS),
            expiry: (at == 20).then(|| (50 * MS, Documents::new())),
        };
        let writes = [write(0..2, 0), write(2..3, 0), write(0..2, 10), write(2..3, 20)];
        let reads = Vec::from_iter(reads.iter().map(|(time, found)| SearchRead {
            node: 1,
            begin: time.start * MS,
            end: time.end * MS,
            follows: None,
            filter: Filter::All,
            found: documents(found.iter().copied()),
        }));
        check_searches(&writes, &reads, Some(MS)).is_ok()
    }

    #[test]
    fn a_search_shows_one_instant_between_request_and_reply() {
        let (old, new) = (&[(0, 0), (1, 0), (2, 0)], &[(0, 10), (1, 10), (2, 0)]);
        assert!(is_valid(&[(11..30, old), (11..30, new), (80..81, &new[..2])]));
        assert!(!is_valid(&[(16..30, old)]), "stale");
        assert!(!is_valid(&[(11..12, new), (13..14, old)]), "older than an earlier search");
        assert!(!is_valid(&[(11..30, &[(0, 10), (1, 0), (2, 0)])]), "a part of a transaction");
        assert!(!is_valid(&[(6..30, &[(0, 0), (1, 0), (2, 20)])]), "two instants");
        assert!(!is_valid(&[(30..31, &new[..2])]), "expired early");
        assert!(!is_valid(&[(80..81, &[(0, 10), (1, 10), (2, 20)])]), "expired late");
    }
}
