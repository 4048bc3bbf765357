//! A parsed query, and what it means. Fields are positions in the schema. Parameters are replaced, stop words
//! are removed, and text is in lower case unless its field is case-sensitive.

use std::ops::Bound;
use std::rc::Rc;

use smallvec::SmallVec;

use super::pattern::Pattern;
use crate::geo::Circle;
use crate::record::Record;
use crate::vector::Vector;

/// A condition on one document. A field with several values matches if one of them does.
#[derive(Clone, Debug)]
pub enum Condition {
    /// Every document.
    All,
    /// All of these. There is at least one.
    And(Vec<Self>),
    /// Any of these. Without any, no document matches.
    Or(Vec<Self>),
    /// The other documents. It adds nothing to the score.
    Not(Box<Self>),
    /// Every document. Those that match get a higher score.
    Optional(Box<Self>),
    /// Multiplies the score.
    Weighted(f64, Box<Self>),
    /// A word.
    Term(Term),
    /// Words near each other.
    Phrase(Phrase),
    /// A tag of this field matches one of the patterns.
    Tag(usize, Vec<Pattern>),
    /// A number of this field is in the range. No bound is NaN.
    Range(usize, (Bound<f64>, Bound<f64>)),
    /// A point of this field is in the circle.
    Geo(usize, Circle),
    /// This field has no value. It has `INDEXMISSING`.
    Missing(usize),
    /// The distance of a vector is at most this radius.
    VectorRange(Distance, f64),
}

/// Matches the words of some text fields.
#[derive(Clone, Debug)]
pub struct Term {
    /// Indexed text fields, in ascending order.
    pub fields: Rc<[usize]>,
    /// The words.
    pub pattern: Pattern,
    /// An exact pattern also matches the words with the same stem, except in `NOSTEM` fields.
    pub is_stemmed: bool,
}

impl Term {
    /// Whether a word that matches is not the one in the query, but only has its stem or a similar spelling.
    #[must_use]
    pub fn is_variant(&self, word: &[u8]) -> bool {
        match &self.pattern {
            Pattern::Exact(asked) => asked != word,
            Pattern::Fuzzy(asked, _) => asked.as_bytes() != word,
            _ => false,
        }
    }
}

/// Matches if a text has a word for each part, and the first and the last of them are at most
/// `parts.len() - 1 + slop` positions apart. Stop words have no position. Its score is that of all its terms.
#[derive(Clone, Debug)]
pub struct Phrase {
    /// The alternatives for each word. There are at least two parts.
    pub parts: Vec<Vec<Term>>,
    /// The most other words in between.
    pub slop: usize,
    /// The positions must increase. Otherwise two parts may match the same word.
    pub is_ordered: bool,
    /// The text is all values of all indexed text fields, in the order of the schema. Otherwise it is any one
    /// value, and `slop` is 0.
    pub spans_values: bool,
}

impl Phrase {
    /// The unused positions between two values of one field. There are none between fields, as in RediSearch.
    pub const VALUE_GAP: usize = 100;
}

/// The distance between a vector and the nearest vector of a field.
#[derive(Clone, Debug)]
pub struct Distance {
    /// A vector field.
    pub field: usize,
    /// The vector of the query.
    pub vector: Vector,
    /// The position in [`Query::distance_names`] under which it is returned.
    pub output: Option<usize>,
}

/// Keeps the nearest of the matching documents that have a vector. Ties go to the lower key.
#[derive(Clone, Debug)]
pub struct Knn {
    /// What is measured. It has an output.
    pub distance: Distance,
    /// The number of documents.
    pub count: usize,
    /// `EF_RUNTIME`
    pub ef_runtime: Option<usize>,
    /// `HYBRID_POLICY ADHOC_BF`: no graph is used.
    pub is_exact: bool,
}

/// A query string, with the filters from the arguments of its command.
#[derive(Clone, Debug)]
pub struct Query {
    /// The documents that match.
    pub condition: Condition,
    /// `INKEYS`. It applies before `knn`.
    pub keys: Option<Vec<Vec<u8>>>,
    /// `=>[KNN …]`
    pub knn: Option<Knn>,
    /// The names of the distances that the query returns.
    pub distance_names: Vec<Vec<u8>>,
}

/// The score of a document is its own score times the weighted sum over the terms of the conditions that it
/// matches. Any other condition counts as 1 within `Optional` or `Weighted`, and as 0 elsewhere. If the query
/// has neither those nor a term outside of a negation, the sum is 1.
///
/// A term adds the formula twice, as far as the document has such words:
///
/// - For the matching words without the [variants](Term::is_variant). `f` is the sum over the fields of the
///   weight times the number of those words, and `n` of all `N` documents have one.
/// - For the variants. `f` is the same sum for them, divided by their number plus 1, and `n` documents match
///   the term.
///
/// `length` is the number of words in all indexed text fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scorer {
    /// `ln(1 + (N - n + 0.5) / (n + 0.5)) * 2.2 * f / (f + 1.2 * (0.25 + 0.75 * length / average length))`
    #[default]
    Bm25,
    /// `log2(1 + N / n) * f / length`
    TfIdf,
    /// The sum is 1.
    DocumentScore,
}

/// The order of results. Documents without the value come last, and ties go to the lower key, in both
/// directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// The highest score first.
    Score,
    /// Only by key.
    Key,
    /// By the [sort key](crate::Schema::sort_key) of a field.
    Field(usize, Direction),
    /// By the distance at this position of [`Query::distance_names`].
    Distance(usize, Direction),
}

/// `ASC` or `DESC`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// `ASC`
    Ascending,
    /// `DESC`
    Descending,
}

/// The part of a command that needs the index.
#[derive(Clone, Debug)]
pub struct Selection {
    /// What matches.
    pub query: Query,
    /// `None` makes all scores 0.
    pub scorer: Option<Scorer>,
    /// The order of the hits.
    pub order: Order,
    /// The most hits.
    pub limit: usize,
}

/// The result of a [`Selection`]. Later writes do not change it.
#[derive(Debug, Default)]
pub struct Hits {
    /// The number of matching documents.
    pub total: usize,
    /// The first of them.
    pub hits: Vec<Hit>,
}

/// A matching document.
#[derive(Clone, Debug)]
pub struct Hit {
    /// Its key and value.
    pub record: Rc<Record>,
    /// Its score.
    pub score: f64,
    /// One for each of [`Query::distance_names`]. It is `None` if the document has no vector within the
    /// radius.
    pub distances: SmallVec<Option<f64>, 1>,
}
