//! The log entries that a lost-writes file covers. Two logs that have an entry with the same term and index
//! have the same entry, so spans show which files and clusters share writes (R196). Not replicated state.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The first and the last index in each term.
///
/// For void writes, the checksum of the file's first changeset stands for the term, and the number of a
/// changeset for the index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span(BTreeMap<u64, (u64, u64)>);

impl Span {
    /// The span of one entry.
    #[must_use]
    pub fn of_entry(term: u64, index: u64) -> Self {
        Self([(term, (index, index))].into())
    }

    /// Reads the text that [`fmt::Display`] writes. `None` if it is not valid.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let parse_range = |range: &str| {
            let (term, indexes) = range.split_once(':')?;
            let (first, last) = indexes.split_once('-')?;
            Some((term.parse().ok()?, (first.parse().ok()?, last.parse().ok()?)))
        };
        text.split_whitespace().map(parse_range).collect::<Option<_>>().map(Self)
    }

    /// The entries of a log that has these terms, each with its last index.
    #[must_use]
    pub fn of_log(terms: &[(u64, u64)]) -> Self {
        Self(terms.iter().map(|&(term, last)| (term, (0, last))).collect())
    }

    /// Whether it has no entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The term and the index of its last entry.
    #[must_use]
    pub fn last(&self) -> Option<(u64, u64)> {
        self.0.last_key_value().map(|(term, (_, last))| (*term, *last))
    }

    /// Adds the entries of another span, and those of the same term between the two.
    pub fn extend(&mut self, other: &Self) {
        for (term, &(first, last)) in &other.0 {
            let range = self.0.entry(*term).or_insert((first, last));
            *range = (range.0.min(first), range.1.max(last));
        }
    }

    /// Whether it has all entries of another span.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        other.0.iter().all(|(term, (first, last))| {
            self.0.get(term).is_some_and(|(own_first, own_last)| own_first <= first && last <= own_last)
        })
    }

    /// Whether it shares an entry with another span.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        other.0.iter().any(|(term, (first, last))| {
            self.0.get(term).is_some_and(|(own_first, own_last)| own_first <= last && first <= own_last)
        })
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges = self.0.iter().map(|(term, (first, last))| format!("{term}:{first}-{last}"));
        f.write_str(&Vec::from_iter(ranges).join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_term_does_not_contain_the_entries_of_another_branch() {
        let span = |text| Span::parse(text).unwrap();
        let recovered = span("1:5-6 9:7-20");
        assert_eq!(recovered.to_string(), "1:5-6 9:7-20");

        for (other, is_contained, overlaps) in
            [("1:5-6 9:7-8", true, true), ("1:5-7", false, true), ("1:7-8 2:9-9", false, false)]
        {
            assert_eq!(recovered.contains(&span(other)), is_contained, "{other}");
            assert_eq!(recovered.overlaps(&span(other)), overlaps, "{other}");
        }
    }
}
