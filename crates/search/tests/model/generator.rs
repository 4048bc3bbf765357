//! Random definitions, documents and queries. Values come from short lists, so that matches and ties are
//! common.

use fastrand::Rng;
use quorate_data::types::json::Document;
use quorate_data::types::string::Str;
use quorate_data::value::Value;
use quorate_search::Selection;
use quorate_search::query::{Direction, Order, Query, Scorer};

use crate::support::{blob, hash};

const WORDS: &str =
    "run runs Running runner agreed agree agre the Über über uber 42 sea seas generalizations_of_any_length";
const PATTERNS: &str = "ru* *er *ee* Ü* w'?ber' w'r*n*' w'*'";
const NUMBERS: &str = "0 -0.0 1 1 2 -1 0.5 -2.5 1e300 -1e300 1e-300 9007199254740993";
const POINTS: &str = "0,0 0.01,0.01 -0.01,0 179.99,10 -179.99,10 13.4,52.5 13.5,52.4 100,85 -80,85";

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Text,
    Tag,
    Number,
    Point,
    Vector,
}

const KINDS: [Kind; 5] = [Kind::Text, Kind::Tag, Kind::Number, Kind::Point, Kind::Vector];

#[derive(Clone)]
struct Field {
    name: String,
    kind: Kind,
    options: String,
}

pub(super) struct Generator {
    pub(super) random: Rng,
    /// The number of different keys.
    pub(super) keys: usize,
    is_json: bool,
    /// The first five have the types of [`KINDS`].
    fields: Vec<Field>,
    distance_names: usize,
}

impl Generator {
    pub(super) fn new(seed: u64, keys: usize) -> Self {
        Self {
            random: Rng::with_seed(seed),
            keys,
            is_json: seed % 2 == 1,
            fields: Vec::new(),
            distance_names: 0,
        }
    }

    fn one_in(&mut self, count: u8) -> bool {
        self.random.u8(..count) == 0
    }

    fn pick(&mut self, words: &str) -> String {
        self.random.choice(Vec::from_iter(words.split(' '))).unwrap().to_owned()
    }

    fn some_of(&mut self, one_in: u8, options: &[&str]) -> String {
        options.iter().filter(|_| self.one_in(one_in)).flat_map(|option| [" ", option]).collect()
    }

    fn several(&mut self, most: usize, separator: &str, mut make: impl FnMut(&mut Self) -> String) -> String {
        Vec::from_iter((0..self.random.usize(1..=most)).map(|_| make(self))).join(separator)
    }

    /// Chooses the fields, and returns the arguments of `FT.CREATE`.
    pub(super) fn definition(&mut self) -> String {
        let (key_type, root) = if self.is_json { ("JSON", "$.") } else { ("HASH", "") };
        let prefixes = self.random.choice(["", "PREFIX 1 a:", "PREFIX 2 a: b:"]).unwrap();
        let options = self.some_of(
            4,
            &["LANGUAGE german", "SCORE 0.5", &format!("SCORE_FIELD {root}f2"), "STOPWORDS 1 sea"],
        );
        let mut text = format!("i ON {key_type} {prefixes}{options} SCHEMA");
        for at in 0..self.random.usize(5..9) {
            let kind = KINDS[if at < 5 { at } else { self.random.usize(..3) }];
            let (name, options) = (format!("f{at}"), self.field_options(kind));
            text += &format!(" {root}{name} AS {name} {options}");
            self.fields.push(Field { name, kind, options });
        }
        text
    }

    fn field_options(&mut self, kind: Kind) -> String {
        let own = match kind {
            Kind::Text => format!(
                "TEXT WEIGHT {}{}",
                self.pick("1 1 2 0.5 0"),
                self.some_of(3, &["NOSTEM", "INDEXEMPTY"])
            ),
            Kind::Tag => format!("TAG{}", self.some_of(3, &["SEPARATOR ;", "CASESENSITIVE", "INDEXEMPTY"])),
            Kind::Number => "NUMERIC".into(),
            Kind::Point => "GEO".into(),
            Kind::Vector => {
                let (algorithm, metric) = (self.pick("FLAT HNSW"), self.pick("L2 IP COSINE"));
                return format!(
                    "VECTOR {algorithm} 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC {metric} INDEXMISSING"
                );
            }
        };
        if self.one_in(12) {
            own + " SORTABLE NOINDEX"
        } else {
            own + &self.some_of(2, &["INDEXMISSING", "SORTABLE"])
        }
    }

    pub(super) fn key(&mut self) -> String {
        let number = self.random.usize(..self.keys);
        format!(
            "{}{number}",
            ["a:", "a:", "a:", "a:a-long-common-beginning:", "a:a-long-c", "b:", "c:"][number % 7]
        )
    }

    /// `None` deletes a key.
    pub(super) fn value(&mut self) -> Option<Value> {
        let mut fields = self.fields.clone();
        fields.retain(|_| !self.one_in(6));
        if self.one_in(10) && !fields.is_empty() {
            self.random.choice(&mut fields)?.kind = self.random.choice(KINDS)?;
        }
        if self.one_in(8) {
            self.one_in(4).then(|| Value::String(Str::new(b"run")))
        } else if self.is_json != self.one_in(30) {
            let members = Vec::from_iter(
                fields.iter().map(|field| format!("\"{}\":{}", field.name, self.json(field.kind))),
            );
            Some(Value::Json(Document::parse(format!("{{{}}}", members.join(",")).as_bytes()).unwrap()))
        } else {
            Some(hash(fields.iter().map(|field| match field.kind {
                Kind::Vector => (&*field.name, blob(&self.vector())),
                kind => (&*field.name, self.scalar(kind).into_bytes()),
            })))
        }
    }

    fn json(&mut self, kind: Kind) -> String {
        let element = |this: &mut Self| match kind {
            _ if this.one_in(30) => "null".into(),
            Kind::Number | Kind::Vector => this.scalar(kind),
            _ => format!("\"{}\"", this.scalar(kind)),
        };
        match self.random.u8(..40) {
            0 => "[]".into(),
            1..12 => format!("[{}]", self.several(3, ",", element)),
            _ => element(self),
        }
    }

    fn scalar(&mut self, kind: Kind) -> String {
        match kind {
            Kind::Text | Kind::Tag if self.one_in(10) => String::new(),
            Kind::Text => self.several(8, " ", Self::word),
            Kind::Tag => {
                let separator = self.random.choice([",", " ; "]).unwrap();
                self.several(2, separator, Self::word)
            }
            Kind::Number if self.one_in(2) => self.random.usize(..self.keys).to_string(),
            Kind::Number => self.pick(NUMBERS),
            Kind::Point => self.pick(POINTS),
            Kind::Vector => format!("{:?}", self.vector()),
        }
    }

    fn word(&mut self) -> String {
        if self.one_in(8) { format!("rune{}", self.random.usize(..self.keys / 4)) } else { self.pick(WORDS) }
    }

    fn vector(&mut self) -> [f32; 2] {
        [(); 2].map(|()| f32::from(self.random.i8(-2..3)))
    }

    /// Returns a query string and its options.
    pub(super) fn query(&mut self) -> (String, String) {
        let keys = format!("INKEYS 20 {}", [(); 20].map(|()| self.key()).join(" "));
        let last_text = self.fields.iter().rposition(|field| field.kind == Kind::Text).unwrap();
        let options = [
            "VERBATIM",
            "NOSTOPWORDS",
            &format!("INFIELDS 2 f0 f{last_text}"),
            "FILTER f2 (0 inf",
            "GEOFILTER f3 0 0 7000 km",
            &keys,
        ];
        let mut text = self.condition(3);
        if self.one_in(6) {
            text = format!("({text})=>[KNN {} @f4 $v]", self.pick("0 1 3 10 200 100000"));
        }
        (text, format!("DIALECT 2{}", self.some_of(15, &options)))
    }

    fn condition(&mut self, depth: usize) -> String {
        let part = |this: &mut Self| this.condition(depth - 1);
        match if depth == 0 { u8::MAX } else { self.random.u8(..16) } {
            0..3 => format!("({})", self.several(3, " ", part)),
            3..6 => format!("({})", self.several(3, "|", part)),
            6 => format!("-({})", part(self)),
            7 => format!("~{}", part(self)),
            8 => format!("({})=>{{$weight: {}}}", part(self), self.pick("0 0.3 7")),
            9 => "(*)".into(),
            _ if self.one_in(4) => self.text_condition(),
            _ => self.field_condition(),
        }
    }

    fn field_condition(&mut self) -> String {
        let Field { name, kind, options } = self.random.choice(&self.fields).unwrap().clone();
        let asks_empty = options.contains("INDEXEMPTY") && self.one_in(5);
        let bound = |this: &mut Self| match this.random.u8(..4) {
            0 => this.pick("-inf +inf"),
            1 => format!("({}", this.scalar(kind)),
            _ => this.scalar(kind),
        };
        match kind {
            _ if options.contains("INDEXMISSING") && self.one_in(5) => format!("ismissing(@{name})"),
            Kind::Text if asks_empty => format!("@{name}:\"\""),
            Kind::Text => format!("@{name}:{}", self.text_condition()),
            Kind::Tag if asks_empty => format!("@{name}:{{\"\"}}"),
            Kind::Tag => format!("@{name}:{{{}}}", self.several(3, "|", Self::pattern)),
            Kind::Number if self.one_in(2) => {
                format!("@{name}{}{}", self.pick("== != < <= > >="), self.scalar(kind))
            }
            Kind::Number => format!("@{name}:[{} {}]", bound(self), bound(self)),
            Kind::Point => {
                format!("@{name}:[{} {} km]", self.pick(POINTS), self.pick("0 1.2 3 20 1200 20100"))
            }
            Kind::Vector => {
                self.distance_names += 1;
                let output =
                    self.some_of(2, &[&format!("=>{{$yield_distance_as: d{}}}", self.distance_names)]);
                format!("@{name}:[VECTOR_RANGE {} $v]{output}", self.pick("0 0.5 1 2 5"))
            }
        }
    }

    fn pattern(&mut self) -> String {
        if self.one_in(4) { self.pick(PATTERNS) } else { self.word() }
    }

    fn text_condition(&mut self) -> String {
        match self.random.u8(..8) {
            0 => self.pick("%uber% %%runs%% %%%sea%%%"),
            1 => format!("\"{}\"", self.several(3, " ", Self::word)),
            2..4 => {
                let parts = self.several(4, ") (", |this| this.several(2, "|", Self::pattern));
                format!("(({parts}))=>{{$slop: {}; $inorder: {}}}", self.random.i8(-1..3), self.random.bool())
            }
            _ => self.pattern(),
        }
    }

    pub(super) fn selection(&mut self, query: Query) -> Selection {
        let direction = if self.one_in(2) { Direction::Ascending } else { Direction::Descending };
        let order = match (self.random.u8(..8), self.random.choice(0..query.distance_names.len())) {
            (0..4, Some(output)) => Order::Distance(output, direction),
            (0, _) => Order::Key,
            (1 | 4, _) => Order::Field(2, direction),
            (2 | 5, _) => Order::Field(self.random.usize(..self.fields.len()), direction),
            _ => Order::Score,
        };
        let scorers = [Scorer::Bm25, Scorer::Bm25, Scorer::TfIdf, Scorer::DocumentScore];
        let scorer = self.random.choice(scorers).filter(|_| !self.one_in(5));
        Selection { query, scorer, order, limit: self.random.choice([0, 1, 3, 10, 100, usize::MAX]).unwrap() }
    }
}
