//! `GROUPBY`. Groups leave in the order of their values.

use std::collections::btree_map::{BTreeMap, Entry};

use quorate_data::error::CommandError;
use smallvec::SmallVec;

use super::TREE_UNITS;
use super::reducer::{Accumulator, Reducer};
use crate::results::columns::Source;
use crate::results::datum::Datum;
use crate::results::reader::{Reader, Row};
use crate::{ROWS_MAX, Result};

type Key = SmallVec<Datum, 1>;

pub(super) struct Group {
    properties: Vec<Source>,
    reducers: Vec<Reducer>,
    groups: BTreeMap<Key, Vec<Accumulator>>,
}

impl Group {
    pub(super) fn new(properties: Vec<Source>, reducers: Vec<Reducer>) -> Self {
        Self { properties, reducers, groups: BTreeMap::new() }
    }

    pub(super) async fn push(&mut self, row: &Row, reader: &Reader<'_>) -> Result {
        let (mut key, mut bytes) = (Key::with_capacity(self.properties.len()), 0);
        for source in &self.properties {
            let value = reader.get(row, *source).await?;
            bytes += value.bytes();
            reader.memory.check(bytes)?;
            key.push(value);
        }
        if key.iter().any(|value| matches!(value, Datum::List(_))) {
            return self.add_to_combinations(&key, row, reader).await;
        }
        self.add(key, row, reader).await
    }

    /// A row with lists belongs to one group for each combination of their elements.
    async fn add_to_combinations(&mut self, values: &[Datum], row: &Row, reader: &Reader<'_>) -> Result {
        let lengths =
            values.iter().map(|value| if let Datum::List(list) = value { list.len().max(1) } else { 1 });
        let combinations = lengths.fold(1, usize::saturating_mul);
        if combinations > ROWS_MAX {
            return Err(CommandError::new(format!(
                "ERR GROUPBY would put one row into more than {ROWS_MAX} groups"
            )));
        }
        let mut remaining = Vec::from_iter(values.iter().map(Datum::elements));
        let mut key = Key::from_iter(remaining.iter_mut().map(|elements| elements.next().into()));
        for _ in 0..combinations {
            self.add(key.clone(), row, reader).await?;
            for ((part, elements), value) in key.iter_mut().zip(&mut remaining).zip(values) {
                if let Some(next) = elements.next() {
                    *part = next;
                    break;
                }
                *elements = value.elements();
                *part = elements.next().into();
            }
        }
        Ok(())
    }

    async fn add(&mut self, key: Key, row: &Row, reader: &Reader<'_>) -> Result {
        let bytes = self.group_bytes(&key);
        reader.budget.spend(TREE_UNITS + bytes / 16).await;
        let accumulators = match self.groups.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                reader.memory.reserve(bytes)?;
                entry.insert(self.reducers.iter().map(Reducer::accumulator).collect())
            }
        };
        for (reducer, accumulator) in self.reducers.iter_mut().zip(accumulators) {
            reducer.add(accumulator, row, reader).await?;
        }
        Ok(())
    }

    pub(super) async fn pop(&mut self, reader: &Reader<'_>) -> Option<Row> {
        // The group stays in the tree until it is empty, so that a cancellation frees it in steps.
        let mut entry = self.groups.first_entry()?;
        let mut computed = entry.key().to_vec();
        for (reducer, accumulator) in self.reducers.iter().zip(entry.get_mut()) {
            computed.push(reducer.finish(accumulator, reader).await);
        }
        let (key, _) = entry.remove_entry();
        let bytes = self.group_bytes(&key);
        reader.memory.release(bytes);
        reader.budget.spend(bytes / 16).await;
        Some(Row { hit: None, computed })
    }

    fn group_bytes(&self, key: &Key) -> usize {
        let fixed = size_of::<(Key, Vec<Accumulator>)>() + self.reducers.len() * size_of::<Accumulator>();
        fixed + key.iter().map(Datum::bytes).sum::<usize>()
    }

    /// Each item frees a small part, and is the cost of that.
    pub(super) fn into_garbage(self) -> impl Iterator<Item = usize> {
        self.groups.into_iter().flat_map(|(key, accumulators)| {
            accumulators.into_iter().flat_map(Accumulator::into_garbage).chain([TREE_UNITS * key.len()])
        })
    }
}
