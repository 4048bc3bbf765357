//! The arguments of `FT.SEARCH` and `FT.AGGREGATE` that affect the query.

use std::collections::BTreeMap;

use quorate_data::error::CommandError;

use super::attributes::Proximity;
use super::limits::{CLAUSES, NAME_BYTES, PARAMETERS};
use super::parser::Parser;
use super::ranges::Region;
use super::{Query, Scorer};
use crate::arguments::{Arguments, bad_arguments, shown, unsupported};
use crate::{Result, Schema};

/// Collects the options of a command, and then parses its query string.
#[derive(Clone, Debug)]
pub struct QueryOptions<'a> {
    /// `DIALECT`, from 1 to 4.
    pub dialect: u8,
    /// `SCORER`
    pub scorer: Scorer,
    /// `TIMEOUT`. 0 means none.
    pub timeout_ms: Option<u64>,
    params: BTreeMap<&'a [u8], &'a [u8]>,
    language: Option<&'a [u8]>,
    pub(super) is_verbatim: bool,
    pub(super) keeps_stop_words: bool,
    pub(super) proximity: Proximity,
    /// `INFIELDS`. Empty means all.
    pub(super) fields: &'a [&'a [u8]],
    pub(super) keys: Option<&'a [&'a [u8]]>,
    /// `FILTER` and `GEOFILTER`, with the names of their fields.
    pub(super) filters: Vec<(&'a [u8], Region)>,
}

impl Default for QueryOptions<'_> {
    fn default() -> Self {
        Self {
            dialect: 1,
            scorer: Scorer::default(),
            timeout_ms: None,
            params: BTreeMap::new(),
            language: None,
            is_verbatim: false,
            keeps_stop_words: false,
            proximity: Proximity::default(),
            fields: &[],
            keys: None,
            filters: Vec::new(),
        }
    }
}

impl<'a> QueryOptions<'a> {
    /// Reads the arguments of an option, whose keyword is in upper case. Returns false if it is not an option
    /// of the query.
    pub fn take(&mut self, keyword: &[u8], args: &mut Arguments<'a>) -> Result<bool> {
        let Ok(option) = str::from_utf8(keyword) else { return Ok(false) };
        match option {
            "DIALECT" => match args.integer(option)? {
                dialect @ 1..=4 => self.dialect = dialect as u8,
                _ => return Err(bad_arguments(option, "expected 1, 2, 3 or 4")),
            },
            "PARAMS" => self.add_params(args.list(option)?)?,
            "VERBATIM" => self.is_verbatim = true,
            "NOSTOPWORDS" => self.keeps_stop_words = true,
            "SLOP" => self.proximity.set_slop(args.value(option)?)?,
            "INORDER" => self.proximity.is_ordered = true,
            "INFIELDS" => self.fields = args.list(option)?,
            "INKEYS" => self.keys = Some(args.list(option)?),
            "LANGUAGE" => self.language = Some(args.value(option)?),
            "SCORER" => self.scorer = scorer(args.value(option)?)?,
            "TIMEOUT" => self.timeout_ms = Some(args.integer(option)? as u64),
            "FILTER" | "GEOFILTER" => {
                CLAUSES.check(self.filters.len() + 1)?;
                let mut next = || args.value(option);
                let field = next()?;
                let region = match option {
                    "FILTER" => Region::range(next()?, next()?),
                    _ => Region::circle(next()?, next()?, next()?, next()?),
                };
                self.filters.push((field, region.map_err(|problem| bad_arguments(option, problem))?));
            }
            "EXPANDER" | "EXPLAINSCORE" | "HIGHLIGHT" | "PAYLOAD" | "SUMMARIZE" => {
                return Err(unsupported(option));
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn add_params(&mut self, list: &[&'a [u8]]) -> Result<()> {
        let (pairs, []) = list.as_chunks() else {
            return Err(bad_arguments("PARAMS", "expected pairs of a name and a value"));
        };
        PARAMETERS.check(self.params.len() + pairs.len())?;
        for &[name, value] in pairs {
            NAME_BYTES.check(name.len())?;
            if self.params.insert(name, value).is_some() {
                return Err(CommandError::new(format!("Duplicate parameter `{}`", shown(name))));
            }
        }
        Ok(())
    }

    /// The value of a parameter. The name has no `$`.
    #[must_use]
    pub fn param(&self, name: &[u8]) -> Option<&'a [u8]> {
        self.params.get(name).copied()
    }

    /// Parses a query string.
    pub fn parse(&self, schema: &Schema, text: &[u8]) -> Result<Query> {
        let indexed = schema.definition.language.as_deref().unwrap_or("english");
        if let Some(other) =
            self.language.filter(|language| !language.eq_ignore_ascii_case(indexed.as_bytes()))
        {
            return Err(unsupported(&format!("LANGUAGE {} on an index in {indexed}", shown(other))));
        }
        Parser::new(schema, self, text)?.query()
    }
}

fn scorer(name: &[u8]) -> Result<Scorer> {
    match shown(name).to_ascii_uppercase().as_str() {
        "BM25" | "BM25STD" => Ok(Scorer::Bm25),
        "TFIDF" | "TFIDF.DOCNORM" => Ok(Scorer::TfIdf),
        "DOCSCORE" => Ok(Scorer::DocumentScore),
        other => Err(unsupported(&format!("SCORER {other}"))),
    }
}
