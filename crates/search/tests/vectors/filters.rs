//! KNN queries whose filter is costly to evaluate on all documents.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use quorate_search::query::Order;
use quorate_search::{Graphs, Selection};

use super::graphs::Cache;
use crate::support::{Database, Rows, blob, hash, steps};

const COUNT: usize = 6000;

fn set(database: &mut Database, number: usize, vector: [f32; 2]) {
    let text = if number.is_multiple_of(4) { "manuals shop" } else { "shop manuals" };
    let fields = [("t", text.into()), ("n", number.to_string().into()), ("x", vector[0].to_string().into())];
    database.set(&number.to_string(), Some(hash(fields.into_iter().chain([("v", blob(&vector))]))));
}

#[test]
fn a_broad_filter_is_tested_only_on_candidates() {
    let (graphs, mut builder) = Graphs::new(Arc::new(Cache::default()), mpsc::sync_channel(1).0);
    let mut database = Database::with_graphs(
        "i SCHEMA t TEXT n NUMERIC x NUMERIC v VECTOR HNSW 12 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 M 5 \
         EF_CONSTRUCTION 40 EF_RUNTIME 30",
        &graphs,
    );
    let mut random = fastrand::Rng::with_seed(1);
    (0..COUNT).for_each(|number| set(&mut database, number, [2.0 * random.f32(), random.f32()]));
    database.index.end_backfill();
    while database.index.step() {}
    while builder.step(Duration::ZERO).unwrap() {}
    assert_eq!(database.index.current_statistics().finish().unwrap().vectors_waiting, 0);

    // These two are the nearest, and are not in the graph. Only the second has the phrase.
    set(&mut database, COUNT, [1.0, 0.0001]);
    set(&mut database, COUNT + 1, [1.0, 0.0002]);
    while database.index.step() {}

    let search = |text: String, limit| {
        let query = database.parse(&text, "DIALECT 2").unwrap();
        let (hits, steps) =
            steps(database.index.select(Selection { query, scorer: None, order: Order::Key, limit }));
        (Rows::new(&hits), steps)
    };
    let nearest =
        |filter: &str, policy: &str| search(format!("({filter})=>[KNN 4 @v $v HYBRID_POLICY {policy}]"), 4);
    let filters = [
        ("\"shop manuals\"", true),
        ("-\"manuals shop\" @n:[100 inf]", true),
        ("@n:[-inf 5000] @n:[10 inf] @x:[0.1 inf]", true),
        // The first is selective. The second is broad, but excludes all that is near.
        ("@n:[10 20]", false),
        ("@x:[-inf 0.7] | @x:[1.3 inf]", false),
    ];
    for (filter, uses_graph) in filters {
        let (found, steps) = nearest(filter, "BATCHES");
        assert_eq!((found.total, &found), (4, &nearest(filter, "ADHOC_BF").0), "{filter}");
        let whole_steps = search(filter.into(), 0).1;
        assert!(
            !uses_graph || 2 * steps < whole_steps,
            "{filter}: {steps} steps, and {whole_steps} without KNN"
        );
    }
}
