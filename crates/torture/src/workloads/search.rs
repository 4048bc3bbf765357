//! Search. Clients overwrite and delete the hashes of a small batch, and search that batch.
//!
//! Each result is exactly the set of matching documents at one instant between the request and the reply. It
//! therefore has every acknowledged write that was not overwritten, and no overwritten or refused one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use quorate_checkers::{
    Document, Documents, Filter, GroupWrite, OpOutcome, Promise, SearchRead, Violation, check_searches,
};
use quorate_client::Client;
use quorate_resp::Value;
use serde::Serialize;

use super::{Request, Step, error_code, number, words};
use crate::history::Answer;

/// How long the clients use one batch. The checker's time is quadratic in the writes of a batch.
const BATCH_SECONDS: u64 = 4;
/// The number of documents in a batch. A search returns up to 10 by default.
const SLOTS: usize = 5;
const COLORS: u64 = 2;
const SIZES: u64 = 10;

/// An operation on the keys `doc:BATCH:SLOT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Call {
    /// HSET of all fields. The version is unique, and determines the color and the size.
    PutDocument {
        batch: u64,
        slot: usize,
        version: u64,
    },
    DeleteDocument {
        batch: u64,
        slot: usize,
    },
    Search {
        batch: u64,
        query: Query,
    },
}

/// The condition of a search, in addition to its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Query {
    All,
    Color(u64),
    SizeAtMost(u64),
}

fn color(version: u64) -> u64 {
    version % COLORS
}

fn size(version: u64) -> u64 {
    version / COLORS % SIZES
}

fn document(version: u64) -> Document {
    Document { version, color: Some(color(version)), size: size(version) }
}

/// Creates the index, unless an earlier attempt has done so.
pub(super) fn create_index(client: &mut Client) -> io::Result<()> {
    match client.expect(&words("FT.CREATE docs PREFIX 1 doc: SCHEMA batch TAG color TAG size NUMERIC")) {
        Err(error) if !error.to_string().contains("already exists") => Err(error),
        _ => Ok(()),
    }
}

pub(super) fn next(rng: &mut fastrand::Rng, at: Duration, unique: u64) -> Call {
    let batch = at.as_secs() / BATCH_SECONDS;
    let slot = rng.usize(..SLOTS);
    match rng.u8(..10) {
        0..4 => Call::PutDocument { batch, slot, version: unique },
        4 => Call::DeleteDocument { batch, slot },
        5 => Call::Search { batch, query: Query::All },
        6..8 => Call::Search { batch, query: Query::Color(rng.u64(..COLORS)) },
        _ => Call::Search { batch, query: Query::SizeAtMost(rng.u64(..SIZES)) },
    }
}

impl Request for Call {
    fn command(&self) -> Vec<String> {
        match *self {
            Self::PutDocument { batch, slot, version } => words(&format!(
                "HSET doc:{batch}:{slot} batch b{batch} version {version} color c{} size {}",
                color(version),
                size(version)
            )),
            Self::DeleteDocument { batch, slot } => words(&format!("DEL doc:{batch}:{slot}")),
            Self::Search { batch, query } => {
                let condition = match query {
                    Query::All => String::new(),
                    Query::Color(color) => format!(" @color:{{c{color}}}"),
                    Query::SizeAtMost(size) => format!(" @size:[0 {size}]"),
                };
                let query = format!("@batch:{{b{batch}}}{condition}");
                // Without a timeout, because SIGSTOP can interrupt a query for seconds.
                ["FT.SEARCH", "docs", &query, "RETURN", "1", "version", "TIMEOUT", "0"]
                    .map(str::to_owned)
                    .into()
            }
        }
    }

    fn answer(&self, reply: &Value) -> Option<Answer> {
        match self {
            Self::PutDocument { .. } | Self::DeleteDocument { .. } => reply.as_int().map(|_| Answer::Done),
            Self::Search { .. } if error_code(reply) == Some("TRYAGAIN") => {
                Some(Answer::Refused("TRYAGAIN".into()))
            }
            // A lost index has no results, so that the checker reports its documents as missing.
            Self::Search { .. } if reply.as_error().is_some_and(|text| text.starts_with("No such index")) => {
                Some(Answer::Documents(BTreeMap::new()))
            }
            Self::Search { batch, .. } => results(reply, *batch).map(Answer::Documents),
        }
    }

    fn writes(&self) -> bool {
        !matches!(self, Self::Search { .. })
    }

    fn kind(&self) -> &'static str {
        if self.writes() { "writes of indexed hashes" } else { "searches" }
    }

    fn is_progress(&self, answer: &Answer) -> bool {
        matches!(answer, Answer::Documents(versions) if !versions.is_empty())
    }
}

/// Parses the reply to `FT.SEARCH` into the version of each slot. Returns `None` if it has a key of another
/// batch, a key twice, or a wrong count.
fn results(reply: &Value, batch: u64) -> Option<BTreeMap<usize, u64>> {
    let (count, rows) = reply.as_array()?.split_first()?;
    let mut versions = BTreeMap::new();
    for [key, fields] in rows.as_chunks().0 {
        let slot = key.as_str()?.strip_prefix(&format!("doc:{batch}:"))?.parse().ok()?;
        let [_name, version] = fields.as_array()? else { return None };
        if slot >= SLOTS || versions.insert(slot, number(version)?).is_some() {
            return None;
        }
    }
    (number(count)? == versions.len() as u64).then_some(versions)
}

pub(super) fn final_reads(steps: &[Step<Call>]) -> impl Iterator<Item = Call> {
    let batches = BTreeSet::from_iter(steps.iter().filter_map(|step| match step.call {
        Call::PutDocument { batch, .. } => Some(batch),
        _ => None,
    }));
    batches.into_iter().map(|batch| Call::Search { batch, query: Query::All })
}

/// The history of one batch.
struct Batch {
    writes: Vec<GroupWrite>,
    reads: Vec<SearchRead>,
}

impl Default for Batch {
    /// Each slot is empty at the start.
    fn default() -> Self {
        let empty =
            |slot| GroupWrite { keys: slot..slot + 1, end: Some(Duration::ZERO), ..GroupWrite::default() };
        Self { writes: (0..SLOTS).map(empty).collect(), reads: Vec::new() }
    }
}

pub(super) fn check(steps: &[Step<Call>]) -> Vec<Violation> {
    let mut batches: BTreeMap<u64, Batch> = BTreeMap::new();
    for step in steps.iter().filter(|step| step.outcome() != OpOutcome::Refused) {
        let Step { begin, end, .. } = *step;
        let write = |slot: usize, version: Option<u64>| GroupWrite {
            keys: slot..slot + 1,
            begin,
            end: step.known_end(),
            documents: Documents::from_iter(version.map(|version| (slot, document(version)))),
            expiry: None,
        };
        match (step.call, &step.answer) {
            (Call::PutDocument { batch, slot, version }, _) => {
                batches.entry(batch).or_default().writes.push(write(slot, Some(version)));
            }
            (Call::DeleteDocument { batch, slot }, _) => {
                batches.entry(batch).or_default().writes.push(write(slot, None));
            }
            (Call::Search { batch, query }, Answer::Documents(versions)) => {
                let filter = match query {
                    Query::All => Filter::All,
                    Query::Color(color) => Filter::Color(color),
                    Query::SizeAtMost(size) => Filter::SizeAtMost(size),
                };
                let found = versions.iter().map(|(slot, version)| (*slot, document(*version))).collect();
                let read = SearchRead { node: 0, begin, end, follows: None, filter, found };
                batches.entry(batch).or_default().reads.push(read);
            }
            (Call::Search { .. }, _) => {}
        }
    }

    let violation = |(number, batch): (&u64, &Batch)| {
        let why = check_searches(&batch.writes, &batch.reads, None).err()?;
        // `violations.txt` has one line for each violation.
        let why = Vec::from_iter(why.lines().map(str::trim)).join(" ");
        Some(Violation::new(Promise::Linearizable, format!("batch {number}: {why}")))
    };
    batches.iter().filter_map(violation).collect()
}

#[cfg(test)]
mod tests {
    use super::super::testing::{refused, step, unknown};
    use super::*;

    /// Whether a search may return `found` after two writes of slot 0: version 2, and `second`.
    fn may_find(second: Call, answer: Answer, query: Query, found: Option<u64>) -> bool {
        let found = Answer::Documents(found.map(|version| (0, version)).into_iter().collect());
        let search = step(30, Call::Search { batch: 1, query }, found);
        check(&[step(10, put(2), Answer::Done), step(20, second, answer), search]).is_empty()
    }

    fn put(version: u64) -> Call {
        Call::PutDocument { batch: 1, slot: 0, version }
    }

    #[test]
    fn a_search_finds_each_acknowledged_match() {
        assert!(may_find(put(3), Answer::Done, Query::Color(1), Some(3)));
        assert!(may_find(put(3), unknown(), Query::Color(1), None));
        assert!(!may_find(put(3), Answer::Done, Query::Color(1), None));
        assert!(!may_find(put(3), unknown(), Query::All, None));
    }

    #[test]
    fn a_search_finds_nothing_that_cannot_match() {
        let delete = Call::DeleteDocument { batch: 1, slot: 0 };
        assert!(may_find(delete, unknown(), Query::All, Some(2)));
        assert!(!may_find(delete, Answer::Done, Query::All, Some(2)), "deleted");
        assert!(!may_find(put(3), Answer::Done, Query::Color(0), Some(2)), "overwritten");
        assert!(!may_find(put(3), refused(), Query::All, Some(3)), "refused");
        assert!(!may_find(put(9), Answer::Done, Query::SizeAtMost(3), Some(9)), "too large");
    }
}
