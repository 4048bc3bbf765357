//! An index beside the keys that it follows.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use quorate_data::encodings::EncodingRules;
use quorate_data::types::hash::Hash;
use quorate_data::value::Value;
use quorate_search::arguments::Arguments;
use quorate_search::query::{Query, QueryOptions};
use quorate_search::{Definition, Graphs, Hits, Index, Record, Result, Search, Selection, Step, reference};

pub(crate) struct Database {
    pub(crate) index: Index,
    pub(crate) records: BTreeMap<String, Rc<Record>>,
}

impl Database {
    /// Takes the arguments of `FT.CREATE`.
    pub(crate) fn new(definition: &str) -> Self {
        Self::with_graphs(definition, &Graphs::default())
    }

    pub(crate) fn with_graphs(definition: &str, graphs: &Graphs) -> Self {
        let parsed =
            Definition::parse(&words(definition)).unwrap_or_else(|error| panic!("{definition}: {error}"));
        Self {
            index: Index::new(0, Arc::new(parsed), EncodingRules::default(), graphs),
            records: BTreeMap::new(),
        }
    }

    pub(crate) fn set(&mut self, key: &str, value: Option<Value>) {
        let (schema, bytes) = (self.index.schema(), key.as_bytes());
        if schema.definition.covers(bytes) {
            self.index.update(schema.rules.hash(bytes), bytes, value.as_ref());
        }
        match value {
            Some(value) => self.records.insert(key.to_owned(), Rc::new(Record::new(bytes, value))),
            None => self.records.remove(key),
        };
    }

    /// The parameter `$v` is the vector (1, 0).
    pub(crate) fn parse(&self, text: &str, options: &str) -> Result<Query> {
        let vector = blob(&[1.0, 0.0]);
        let args = [words("PARAMS 2 v"), vec![&vector], words(options)].concat();
        let (mut args, mut options) = (Arguments::new(&args), QueryOptions::default());
        while let Some(keyword) = args.keyword() {
            assert!(options.take(&keyword, &mut args)?, "{}", keyword.escape_ascii());
        }
        options.parse(self.index.schema(), text.as_bytes())
    }

    pub(crate) fn expected(&self, selection: &Selection) -> Rows {
        Rows::new(&reference::select(
            self.index.schema(),
            &Vec::from_iter(self.records.values().cloned()),
            selection,
        ))
    }
}

/// Hits in a form that can be compared.
#[derive(Debug, PartialEq)]
pub(crate) struct Rows {
    pub(crate) total: usize,
    pub(crate) keys: Vec<String>,
    pub(crate) scores: Vec<f64>,
    pub(crate) distances: Vec<Vec<Option<f64>>>,
    contents: Vec<String>,
}

impl Rows {
    pub(crate) fn new(Hits { total, hits }: &Hits) -> Self {
        let text = |value: &Value| match value {
            Value::Hash(hash) => Vec::from_iter(hash.iter().flat_map(<[_; 2]>::from)).join(&b' '),
            _ => value.as_json().unwrap().to_text(),
        };
        Self {
            total: *total,
            keys: hits.iter().map(|hit| String::from_utf8_lossy(hit.record.key()).into()).collect(),
            scores: hits.iter().map(|hit| hit.score).collect(),
            distances: hits.iter().map(|hit| hit.distances.to_vec()).collect(),
            contents: hits
                .iter()
                .map(|hit| String::from_utf8_lossy(&text(&hit.record.value)).into())
                .collect(),
        }
    }
}

/// Runs a query on an index without pending updates. Returns its hits, and how often it has paused.
pub(crate) fn steps(mut search: Search<Hits>) -> (Hits, usize) {
    let mut pauses = 0;
    loop {
        match search.step() {
            Step::Done(hits) => return (hits.unwrap(), pauses),
            _ => pauses += 1,
        }
    }
}

fn words(text: &str) -> Vec<&[u8]> {
    text.split_ascii_whitespace().map(str::as_bytes).collect()
}

pub(crate) fn blob(elements: &[f32]) -> Vec<u8> {
    elements.iter().flat_map(|element| element.to_le_bytes()).collect()
}

pub(crate) fn hash<'a>(fields: impl IntoIterator<Item = (&'a str, Vec<u8>)>) -> Value {
    let (mut hash, rules) = (Hash::new(), EncodingRules::default());
    for (name, value) in fields {
        hash.set(&rules, name.as_bytes(), &value);
    }
    Value::Hash(hash)
}
