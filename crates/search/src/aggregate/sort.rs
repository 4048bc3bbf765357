//! `SORTBY`. The rows are in a tree, so each takes little time, and those beyond a limit are dropped at once.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::TREE_UNITS;
use super::expression::Scope;
use crate::Result;
use crate::arguments::{Arguments, bad_arguments};
use crate::query::Direction;
use crate::results::columns::{Source, property_name};
use crate::results::datum::Datum;
use crate::results::direction;
use crate::results::reader::{Reader, Row};

/// The properties to sort by.
#[derive(Default)]
pub(super) struct Criteria(pub(super) Vec<(Source, Direction)>);

/// The values of a row for some [`Criteria`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(SmallVec<Directed, 1>);

/// Null is always `Ascending`, which makes it last in both directions.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Directed {
    Descending(Reverse<Datum>),
    Ascending(Datum),
}

impl Criteria {
    /// Reads all remaining arguments.
    pub(super) fn parse(args: &mut Arguments<'_>, option: &str, scope: &mut dyn Scope) -> Result<Self> {
        let mut criteria = Vec::new();
        while let Some(name) = args.next() {
            criteria.push((scope.property(property_name(name))?, direction(args)));
        }
        if criteria.is_empty() {
            Err(bad_arguments(option, "a property is missing"))
        } else {
            Ok(Self(criteria))
        }
    }

    pub(super) async fn rank(&self, row: &Row, reader: &Reader<'_>) -> Result<Rank> {
        let (mut values, mut bytes) = (SmallVec::with_capacity(self.0.len()), 0);
        for (source, direction) in &self.0 {
            let value = reader.sort_key(row, *source).await?;
            bytes += value.bytes();
            reader.memory.check(bytes)?;
            values.push(match direction {
                Direction::Descending if !value.is_null() => Directed::Descending(Reverse(value)),
                _ => Directed::Ascending(value),
            });
        }
        Ok(Rank(values))
    }
}

impl Rank {
    pub(super) fn bytes(&self) -> usize {
        let values = self
            .0
            .iter()
            .map(|(Directed::Descending(Reverse(value)) | Directed::Ascending(value))| value.bytes());
        size_of::<Self>() + values.sum::<usize>()
    }
}

/// A stable sort.
pub(super) struct Sort {
    pub(super) criteria: Criteria,
    /// The most rows that later stages need.
    pub(super) limit: usize,
    rows: BTreeMap<(Rank, usize), Row>,
    received: usize,
}

impl Sort {
    pub(super) fn new(criteria: Criteria) -> Self {
        Self { criteria, limit: usize::MAX, rows: BTreeMap::new(), received: 0 }
    }

    pub(super) async fn push(&mut self, row: Row, reader: &Reader<'_>) -> Result {
        let rank = self.criteria.rank(&row, reader).await?;
        reader.memory.reserve(rank.bytes() + row.bytes())?;
        self.received += 1;
        self.rows.insert((rank, self.received), row);
        if self.rows.len() > self.limit
            && let Some(((rank, _), row)) = self.rows.pop_last()
        {
            reader.memory.release(rank.bytes() + row.bytes());
        }
        reader.budget.spend(TREE_UNITS).await;
        Ok(())
    }

    pub(super) async fn pop(&mut self, reader: &Reader<'_>) -> Option<Row> {
        let ((rank, _), row) = self.rows.pop_first()?;
        let bytes = rank.bytes() + row.bytes();
        reader.memory.release(bytes);
        reader.budget.spend(bytes / 16).await;
        Some(row)
    }

    /// Each item frees a row, and is the cost of that.
    pub(super) fn into_garbage(self) -> impl Iterator<Item = usize> {
        self.rows.into_iter().map(|((rank, _), row)| (rank.bytes() + row.bytes()) / 16)
    }
}
