//! Phrases and scores against the plain evaluator, on texts that are long enough to fill the blocks of
//! positions.

use std::collections::BTreeMap;

use fastrand::Rng;
use quorate_data::types::json::Document;
use quorate_data::value::Value;
use quorate_inject::{Bug, inject};
use quorate_search::Selection;
use quorate_search::query::{Order, Scorer};

use crate::support::{Database, Rows, hash, steps};

const DEFINITION: &str = "i ON JSON SCHEMA $[0] AS a TEXT NOSTEM $.n AS n NUMERIC $[1] AS b TEXT NOSTEM \
     INDEXEMPTY $[2] AS c TEXT NOSTEM";

/// `x` is half of all words, `w0` to `w7` are common, and the others are rare.
fn word(random: &mut Rng) -> String {
    match random.u8(..16) {
        0..8 => "x".into(),
        8 => "the".into(),
        9..14 => format!("w{}", random.u8(..8)),
        _ => format!("r{}", random.u8(..40)),
    }
}

fn words(random: &mut Rng, count: usize) -> String {
    Vec::from_iter((0..count).map(|_| word(random))).join(" ")
}

fn query(random: &mut Rng) -> String {
    let field = random.choice(["", "", "@a:", "@b|c:"]).unwrap();
    let count = random.usize(2..5);
    if random.bool() {
        return format!("{field}\"{}\"", words(random, count));
    }
    let parts = (0..count).map(|_| match random.u8(..6) {
        0 => "r1*".into(),
        1 => format!("({}|{})", word(random), word(random)),
        _ => format!("r{}", random.u8(..40)),
    });
    let parts = Vec::from_iter(parts).join(" ");
    let slop = random.choice([0, 1, 5, 30, 99, 100, 105, 220]).unwrap();
    format!("({field}({parts}))=>{{$slop: {slop}; $inorder: {}}}", random.bool())
}

/// Adds, replaces and removes the values of random fields. Returns the number of queries that match some but
/// not all documents.
fn compare(seed: u64) -> Result<usize, String> {
    let mut random = Rng::with_seed(seed);
    let mut database = Database::new(DEFINITION);
    let mut documents = BTreeMap::<String, [Vec<String>; 3]>::new();
    let mut selective = 0;

    for _ in 0..40 {
        for _ in 0..4 {
            let key = random.u8(..12).to_string();
            let fields = documents.entry(key.clone()).or_default();
            let values = &mut fields[random.usize(..3)];
            if random.u8(..3) == 0 {
                values.truncate(random.usize(..3));
            }
            let count = random.choice([0, 1, 2, 3, 5, 10, 20, 60, 400]).unwrap();
            values.extend((random.u8(..8) > 0).then(|| words(&mut random, count)));

            let json = Value::Json(Document::parse(format!("{fields:?}").as_bytes()).unwrap());
            let is_deleted = random.u8(..15) == 0;
            database.set(&key, (!is_deleted).then_some(json));
            // Otherwise the queue would merge two changes of a key.
            while database.index.step() {}
        }

        for _ in 0..3 {
            let text = query(&mut random);
            let query = database.parse(&text, "DIALECT 2").unwrap();
            let selection = Selection { query, scorer: Some(Scorer::Bm25), order: Order::Key, limit: 20 };
            let expected = database.expected(&selection);
            let found = Rows::new(&database.index.select(selection).finish().unwrap());
            if (&found.keys, &found.scores) != (&expected.keys, &expected.scores) {
                return Err(format!("seed {seed}, {text}: {:?} instead of {:?}", found.keys, expected.keys));
            }
            selective += usize::from((1..database.records.len()).contains(&found.total));
        }
    }

    documents.keys().for_each(|key| database.set(key, None));
    while database.index.step() {}
    let left = database.index.statistics();
    assert_eq!([left.terms, left.postings, left.memory_bytes, database.index.memory_bytes()], [0; 4]);
    Ok(selective)
}

#[test]
fn phrases_agree_with_the_evaluator() {
    let seeds = std::env::var("QUORATE_SIM_SEEDS").map_or(3, |count| count.parse().unwrap());
    let selective: usize = (0..seeds).map(|seed| compare(seed).unwrap()).sum();
    assert!(selective > 30 * seeds as usize, "{selective}");
}

#[test]
fn the_comparison_catches_wrong_positions() {
    let _injected = inject(Some(Bug::PositionsOmitValueGap));
    assert!((0..3).any(|seed| compare(seed).is_err()));
}

#[test]
fn positions_count_as_memory_but_not_as_work_of_other_phrases() {
    let [short, long] = [2, 500].map(|fillers| {
        let mut database = Database::new("i SCHEMA t TEXT");
        let value = hash([("t", ("filler ".repeat(fillers) + "notice period").into_bytes())]);
        (0..500).for_each(|n| database.set(&n.to_string(), Some(value.clone())));
        let statistics = database.index.current_statistics().finish().unwrap();

        let query = database.parse("\"notice period\"", "").unwrap();
        let (hits, steps) =
            steps(database.index.select(Selection { query, scorer: None, order: Order::Key, limit: 0 }));
        assert_eq!(hits.total, 500);
        (statistics.memory_bytes, steps)
    });

    assert!(long.1 <= short.1 + 1, "{} and {} steps", short.1, long.1);
    let bytes_per_word = (long.0 - short.0) as f64 / (500.0 * 498.0);
    assert!((1.0..2.0).contains(&bytes_per_word), "{bytes_per_word}");
}
