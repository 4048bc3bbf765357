//! The definition of a search index: what `FT.CREATE` and `FT.ALTER` have said. Definitions are replicated,
//! and indexes are derived.
//!
//! `parse` and `fields` read the arguments, and `print` writes them. Apply runs both, and stores a definition
//! as its printed arguments.

mod fields;
mod parse;
mod print;
mod words;

/// The most bytes in the name of an index or an alias.
pub const NAME_BYTES_MAX: usize = 1024;
/// The most bytes in the arguments of one definition, with one more for each argument.
pub const DEFINITION_BYTES_MAX: usize = 256 << 10;
/// The most prefixes of one index.
pub const PREFIXES_MAX: usize = 128;
/// The most fields of one index.
pub const FIELDS_MAX: usize = 1024;
/// The largest `DIM`.
pub const DIMENSIONS_MAX: usize = 32_768;
/// The largest `M`.
pub const M_MAX: usize = 512;
/// The largest `EF_CONSTRUCTION` and `EF_RUNTIME`.
pub const EF_MAX: usize = 10_000;
/// The languages that have a stemmer.
pub const LANGUAGES: [&str; 18] = [
    "arabic",
    "danish",
    "dutch",
    "english",
    "finnish",
    "french",
    "german",
    "greek",
    "hungarian",
    "italian",
    "norwegian",
    "portuguese",
    "romanian",
    "russian",
    "spanish",
    "swedish",
    "tamil",
    "turkish",
];

/// The definition of one index.
#[derive(Clone, Debug, PartialEq)]
pub struct Definition {
    /// The name of the index.
    pub name: Vec<u8>,
    /// The type of its keys.
    pub key_type: KeyType,
    /// At least one. The empty prefix covers all keys.
    pub prefixes: Vec<Vec<u8>>,
    /// The language of the stemmer, in lower case. `None` is English.
    pub language: Option<String>,
    /// The score of a document, from 0 to 1.
    pub score: f64,
    /// The hash field or JSON path that overrides it.
    pub score_field: Option<Vec<u8>>,
    /// `None` is the default list. Only their ASCII letters have been converted to lower case.
    pub stop_words: Option<Vec<Vec<u8>>>,
    /// The options that only save memory in Redis, such as `NOOFFSETS`.
    pub options: Vec<&'static str>,
    /// The schema.
    pub fields: Vec<Field>,
}

/// The type of the keys in an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyType {
    /// `ON HASH`
    Hash,
    /// `ON JSON`
    Json,
}

/// One field of a schema.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// The hash field or the JSON path.
    pub identifier: Vec<u8>,
    /// The name in queries.
    pub name: Vec<u8>,
    /// The type.
    pub kind: FieldKind,
    /// `SORTABLE`
    pub is_sortable: bool,
    /// `UNF`: sorting keeps the case. `SORTABLE` implies it for numbers, case-sensitive tags and JSON.
    pub is_unnormalized: bool,
    /// False with `NOINDEX`.
    pub is_indexed: bool,
    /// `INDEXEMPTY`
    pub indexes_empty: bool,
    /// `INDEXMISSING`
    pub indexes_missing: bool,
    /// `WITHSUFFIXTRIE`
    pub has_suffix_trie: bool,
}

/// The type of a field.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "the names are those of FT.CREATE")]
pub enum FieldKind {
    Text { weight: f64, is_stemmed: bool },
    Tag { separator: Option<u8>, is_case_sensitive: bool },
    Numeric,
    Geo,
    Vector(VectorOptions),
}

/// The options of a vector field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct VectorOptions {
    /// `TYPE`
    pub element: ElementType,
    /// `DIM`
    pub dimensions: usize,
    /// `DISTANCE_METRIC`
    pub metric: Metric,
    /// `None` is `FLAT`.
    pub hnsw: Option<HnswOptions>,
}

/// The options of an HNSW graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HnswOptions {
    /// `M`
    pub m: usize,
    /// `EF_CONSTRUCTION`
    pub ef_construction: usize,
    /// `EF_RUNTIME`, if it was given.
    pub ef_runtime: Option<usize>,
}

/// The type of the elements of a vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of FT.CREATE")]
pub enum ElementType {
    Float32,
    Float64,
    Float16,
    BFloat16,
    Int8,
    Uint8,
}

/// A distance between vectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// The squared Euclidean distance.
    L2,
    /// 1 minus the dot product.
    InnerProduct,
    /// 1 minus the cosine.
    Cosine,
}

impl ElementType {
    const ALL: [Self; 6] =
        [Self::Float32, Self::Float64, Self::Float16, Self::BFloat16, Self::Int8, Self::Uint8];

    /// The name in `FT.CREATE`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Float32 => "FLOAT32",
            Self::Float64 => "FLOAT64",
            Self::Float16 => "FLOAT16",
            Self::BFloat16 => "BFLOAT16",
            Self::Int8 => "INT8",
            Self::Uint8 => "UINT8",
        }
    }

    /// The size of one element.
    #[must_use]
    pub fn bytes(self) -> usize {
        match self {
            Self::Float64 => 8,
            Self::Float32 => 4,
            Self::Float16 | Self::BFloat16 => 2,
            Self::Int8 | Self::Uint8 => 1,
        }
    }
}

impl Metric {
    const ALL: [Self; 3] = [Self::L2, Self::InnerProduct, Self::Cosine];

    /// The name in `FT.CREATE`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::L2 => "L2",
            Self::InnerProduct => "IP",
            Self::Cosine => "COSINE",
        }
    }
}

impl KeyType {
    /// The name in `FT.CREATE`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Hash => "HASH",
            Self::Json => "JSON",
        }
    }
}

impl FieldKind {
    /// The name in `FT.CREATE`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Text { .. } => "TEXT",
            Self::Tag { .. } => "TAG",
            Self::Numeric => "NUMERIC",
            Self::Geo => "GEO",
            Self::Vector(_) => "VECTOR",
        }
    }
}

impl Definition {
    /// Whether a key has one of the prefixes.
    #[must_use]
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// The position of the field with this name.
    #[must_use]
    pub fn field(&self, name: &[u8]) -> Option<usize> {
        self.fields.iter().position(|field| field.name == name)
    }
}
