//! The documents that an index leaves out, and the panics that it survives.

use quorate_data::types::json::Document;
use quorate_data::value::Value;
use quorate_inject::{Bug, inject};
use quorate_resp::Protocol;
use quorate_search::{CommandError, Output, ReplyOptions, Request, Result, Search, Step};

use crate::support::{Database, blob, hash};

const LIMIT_BYTES: usize = 100_000;

fn limited(definition: &str) -> Database {
    let database = Database::new(definition);
    assert!(database.index.set_document_max(LIMIT_BYTES));
    database
}

fn field(text: impl Into<Vec<u8>>) -> Value {
    hash([("f", text.into())])
}

fn json(text: &str) -> Value {
    Value::Json(Document::parse(text.as_bytes()).unwrap())
}

fn distinct_words(count: usize) -> String {
    Vec::from_iter((0..count).map(|n| format!("w{n}"))).join(" ")
}

/// A schema that has the same attribute under many names.
fn repeated(count: usize, identifier: &str, kind: &str) -> String {
    Vec::from_iter((0..count).map(|n| format!("{identifier} AS f{n} {kind}"))).join(" ")
}

/// Works off the queue, and returns the number of steps.
fn settle(database: &Database) -> usize {
    std::iter::from_fn(|| database.index.step().then_some(())).count()
}

/// Sets the only document, and returns whether the index takes it.
fn takes(database: &mut Database, value: Value) -> bool {
    database.set("k", Some(value));
    settle(database);
    database.index.statistics().documents == 1
}

fn start(database: &Database, line: &str) -> Search<Output> {
    let args = Vec::from_iter(line.split(' ').map(str::as_bytes));
    let request = Request::search(database.index.schema(), &args).unwrap();
    database.index.start(request, ReplyOptions { protocol: Protocol::Resp2, bytes_max: LIMIT_BYTES })
}

fn search(database: &Database, line: &str) -> Result<String> {
    start(database, line).finish().map(|output| match output {
        Output::Reply(bytes) => String::from_utf8(bytes).unwrap(),
        Output::Cursor(_) => unreachable!(),
    })
}

#[test]
fn each_kind_of_attribute_counts_towards_the_size() {
    let numbers = json(&format!("[{}0]", "0,".repeat(499)));
    let points = json(&format!("[{}\"1,1\"]", "\"1,1\",".repeat(499)));
    let vectors = json(&format!("[{}[0]]", "[0],".repeat(19)));
    let cases = [
        ("HASH", "f", "TAG", field("X".repeat(10_000))),
        ("HASH", "f", "TAG NOINDEX SORTABLE", field("X".repeat(10_000))),
        ("HASH", "f", "TAG", field("a,".repeat(200))),
        ("HASH", "f", "TEXT", field(distinct_words(100))),
        ("HASH", "f", "TEXT", field(" ".repeat(10_000))),
        ("HASH", "f", "VECTOR FLAT 6 TYPE FLOAT32 DIM 1000 DISTANCE_METRIC L2", field(blob(&[1.0; 1000]))),
        ("JSON", "$", "NUMERIC", numbers.clone()),
        ("JSON", "$", "GEO", points),
        ("JSON", "$", "VECTOR HNSW 8 TYPE INT8 DIM 1 DISTANCE_METRIC L2 M 100", vectors),
        ("JSON", "$[*,*,*,*,*,*,*,*,*,*].absent", "TAG", numbers),
    ];

    for (key_type, identifier, kind, value) in cases {
        for (names, is_taken) in [(1, true), (30, false)] {
            let mut database =
                limited(&format!("i ON {key_type} SCHEMA {}", repeated(names, identifier, kind)));
            assert_eq!(takes(&mut database, value.clone()), is_taken, "{names} of {identifier} {kind}");

            let reported = database.index.take_left_out();
            assert_eq!(reported.len(), usize::from(!is_taken));
            assert!(
                reported.iter().all(|it| it.key == b"k" && it.error.text().contains("search-document-max"))
            );
        }
    }
}

#[test]
fn a_long_text_counts_by_its_distinct_words() {
    let mut database = limited("i SCHEMA f TEXT");
    assert!(takes(&mut database, field("the same few words ".repeat(4000))));
    assert!(!takes(&mut database, field(distinct_words(1000))));

    // The earlier version has left the index too.
    let statistics = database.index.statistics();
    assert_eq!((statistics.terms, statistics.failures), (0, 1));
}

#[test]
fn the_decision_does_not_depend_on_earlier_versions() {
    let definition = "i ON JSON SCHEMA $[*] AS t TEXT NOSTEM";
    let mut updated = limited(definition);
    let mut random = fastrand::Rng::with_seed(1);
    let mut texts = Vec::new();
    let mut outcomes = [0; 2];

    for _ in 0..300 {
        let first = random.usize(..5000);
        let words = Vec::from_iter((first..first + random.usize(..150)).map(|n| n.to_string()));
        texts.push(format!("{:?}", words.join(" ")));
        if texts.len() > 22 {
            texts.remove(random.usize(..texts.len()));
        }

        let value = json(&format!("[{}]", texts.join(",")));
        let is_taken = takes(&mut limited(definition), value.clone());
        assert_eq!(takes(&mut updated, value), is_taken);
        outcomes[usize::from(is_taken)] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 10), "{outcomes:?}");
}

#[test]
fn a_change_beside_a_long_text_does_not_count_its_words_again() {
    let mut database = limited("i SCHEMA f TEXT n NUMERIC");
    let mut set = |number: &str| {
        database.set("k", Some(hash([("f", "x ".repeat(45_000).into_bytes()), ("n", number.into())])));
        settle(&database)
    };

    set("1");
    let steps = set("2");
    assert!(steps < 10, "{steps}");
}

#[test]
fn a_new_limit_needs_a_rebuild_only_if_it_may_affect_a_document() {
    let mut database = limited("i SCHEMA f TAG");
    assert!(takes(&mut database, field("x".repeat(10_000))));
    assert!(database.index.set_document_max(20_000));
    assert!(!database.index.set_document_max(5000));

    assert!(!takes(&mut database, field("x".repeat(30_000))));
    assert!(!database.index.set_document_max(40_000));
}

#[test]
fn a_long_key_is_left_out_and_not_copied() {
    let mut database = Database::new("i SCHEMA f TAG");
    let key = "k".repeat(1 << 20);
    database.set(&key, Some(field("x")));
    assert!(database.index.memory_bytes() < 100_000);
    settle(&database);
    assert_eq!(database.index.statistics().failures, 1);

    database.set(&key, None);
    settle(&database);
    assert_eq!(database.index.statistics().failures, 0);
}

#[test]
fn an_invalid_value_is_counted_and_not_reported() {
    let mut database = limited("i SCHEMA f NUMERIC");
    assert!(!takes(&mut database, field("x")));
    assert!(database.index.take_left_out().is_empty());
}

#[test]
fn the_memory_of_an_index_is_known_within_a_document_and_abandoning_ends_the_work() {
    let mut database = Database::new("i SCHEMA f TEXT");
    database.set("k", Some(field(distinct_words(20_000))));
    let mut waiting = start(&database, "*");
    (0..10).for_each(|_| assert!(matches!(waiting.step(), Step::Indexing)));
    let bytes = database.index.memory_bytes();
    assert!(bytes > 100_000 && database.index.statistics().memory_bytes == 0, "{bytes}");

    database.index.abandon(CommandError::OOM);
    database.index.close();
    settle(&database);
    assert!(database.index.memory_bytes() <= bytes);
    assert_eq!(waiting.finish().err(), Some(CommandError::OOM));

    settle(&database);
    assert!(database.index.is_freed());
}

#[test]
fn the_running_count_of_memory_equals_the_statistics() {
    let mut database = Database::new("i SCHEMA f TEXT f AS g TAG");
    for round in 0..40 {
        let text =
            format!("{} internationalizationalisms teapots", distinct_words(round)).repeat(1 + round % 3);
        database.set(&(round % 7).to_string(), Some(field(text)));
        settle(&database);
        assert_eq!(database.index.memory_bytes(), database.index.statistics().memory_bytes);
    }

    (0..7).for_each(|key| database.set(&key.to_string(), None));
    settle(&database);
    assert_eq!(database.index.memory_bytes(), 0);
}

#[test]
fn a_word_at_which_the_stemmer_panics_is_its_own_stem() {
    let mut database = Database::new("i LANGUAGE greek SCHEMA f TEXT");
    assert!(takes(&mut database, field("αντίθετε ίσαίσα")));
    for word in ["αντίθετε", "ίσαίσα"] {
        assert!(search(&database, word).unwrap().contains(":1"));
    }
}

#[test]
fn a_panic_while_a_document_is_read_leaves_only_that_document_out() {
    let _injected = inject(Some(Bug::IndexPanics));
    let mut database = Database::new("i SCHEMA f TAG");
    database.set("bad", Some(hash([("panic", Vec::new())])));
    assert!(takes(&mut database, field("x")));

    let (key, error) = database.index.statistics().last_failure.unwrap();
    assert!(key == b"bad" && error.text().contains("internal error"), "{error}");
    assert_eq!(database.index.take_left_out().len(), 1);
}

#[test]
fn a_panic_in_a_query_fails_only_that_query() {
    let _injected = inject(Some(Bug::IndexPanics));
    let mut database = Database::new("i SCHEMA f TAG");
    let failing = start(&database, "* INKEYS 1 panic");
    database.set("k", Some(field("x")));

    // This query runs the earlier one, which blocks the update.
    assert_eq!(search(&database, "* NOCONTENT").unwrap(), "*2\r\n:1\r\n$1\r\nk\r\n");
    assert!(failing.finish().is_err_and(|error| error.text().contains("internal error")));
    assert!(!database.index.has_failed());
}

#[test]
fn only_the_escapes_that_a_json_text_has_count() {
    let mut database = Database::new("i ON JSON SCHEMA $.f AS f TAG");
    for (character, fits) in [("\\n", true), ("\\u0001", false)] {
        assert!(takes(&mut database, json(&format!(r#"{{"g":"{}"}}"#, character.repeat(20_000)))));
        assert_eq!(search(&database, "*").is_ok(), fits);
    }
}

#[test]
fn the_matches_of_a_path_are_limited() {
    let path = format!("$[{0}*][{0}*]", "*,".repeat(49));
    let mut database = Database::new("i ON JSON SCHEMA $.f AS f TAG");
    assert!(takes(&mut database, json(&format!("[[{}0]]", "0,".repeat(999)))));

    let error = search(&database, &format!("* RETURN 1 {path}")).unwrap_err();
    assert!(error.text().contains("more than 2097152 matches"), "{error}");
}
