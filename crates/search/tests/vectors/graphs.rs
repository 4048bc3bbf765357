//! HNSW graphs against exact search. Most tests step the builder themselves, with their own clock.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use std::{io, mem, thread};

use fastrand::Rng;
use roaring::RoaringBitmap;

use quorate_data::index_definition::{Definition, VectorOptions};
use quorate_inject::{Bug, inject};
use quorate_search::budget::{Budget, finish, step};
use quorate_search::query::Knn;
use quorate_search::vector::{GraphBuilder, GraphCache, Graphs, Vector, Vectors};

use super::{define, knn};

const COUNT: u32 = 6000;
const PLAIN: &str = "L2 DIM 4 EF_RUNTIME 50";

/// The path and the default EF of each save of one graph.
#[derive(Debug, Default)]
pub(super) struct Cache(Mutex<Vec<(String, usize)>>);

impl GraphCache for Cache {
    fn open(&self, _id: u64) -> Option<(String, usize)> {
        self.0.lock().unwrap().last().cloned()
    }

    fn save(&self, _id: u64, default_ef: usize, bytes: u64, write: &dyn Fn(&str) -> io::Result<()>) -> bool {
        let path = format!("{}/quorate-{}-{self:p}.hnsw", std::env::temp_dir().display(), std::process::id());
        write(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().len(), bytes);
        self.0.lock().unwrap().push((path, default_ef));
        true
    }

    #[allow(clippy::disallowed_methods, reason = "usearch needs real files")]
    fn remove(&self, _id: u64) {
        self.0.lock().unwrap().drain(..).for_each(|(path, _)| drop(std::fs::remove_file(path)));
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        self.remove(0);
    }
}

struct Node {
    definition: Arc<Definition>,
    options: VectorOptions,
    cache: Arc<Cache>,
    graphs: Graphs,
    builder: Arc<Mutex<GraphBuilder>>,
    vectors: Vectors,
    now: Duration,
}

impl Node {
    fn new(attributes: &str, cache: Arc<Cache>) -> Self {
        let attributes = format!("TYPE FLOAT32 M 5 EF_CONSTRUCTION 40 DISTANCE_METRIC {attributes}");
        let (definition, options) = define("HNSW", &attributes);
        let (graphs, builder) = Graphs::new(cache.clone(), mpsc::sync_channel(1).0);
        let mut vectors = Vectors::new(0, &definition, 0, &graphs);
        vectors.end_backfill();
        Self {
            definition,
            options,
            cache,
            graphs,
            builder: Arc::new(builder.into()),
            vectors,
            now: Duration::ZERO,
        }
    }

    fn built(attributes: &str, count: u32) -> Self {
        let mut node = Self::new(attributes, Arc::default());
        node.write(0..count, 0);
        node.settle();
        node
    }

    fn vector(&self, id: u32, version: u32) -> Vector {
        let mut random = Rng::with_seed(u64::from(version) << 32 | u64::from(id)).fork();
        Vector::from_numbers(&self.options, (0..self.options.dimensions).map(|_| random.f64() - 0.5)).unwrap()
    }

    fn write(&mut self, ids: Range<u32>, version: u32) {
        ids.for_each(|id| self.vectors.insert(id, &[self.vector(id, version)]));
    }

    fn step(&mut self, ms: u64) -> bool {
        self.now += Duration::from_millis(ms);
        self.builder.lock().unwrap().step(self.now).unwrap()
    }

    /// Finishes the insertions, a rebuild and the save.
    fn settle(&mut self) {
        for ms in [0, 6000, 1000] {
            self.step(ms);
            while self.step(0) {}
        }
        assert_eq!(self.vectors.waiting(), 0);
    }

    fn saves(&self) -> usize {
        self.cache.0.lock().unwrap().len()
    }

    /// Recall@10, and whether the searches took fewer steps than exact ones.
    fn measure(&self, within: Option<&RoaringBitmap>) -> (f64, bool) {
        let [(found, steps), (exact, exact_steps)] = [false, true].map(|is_exact| {
            let budget = Budget::default();
            let mut work = pin!(async {
                let mut all = Vec::new();
                for n in 0..20 {
                    all.push(
                        self.vectors
                            .nearest(&Knn { is_exact, ..knn(self.vector(n, 99), 10) }, within, &budget)
                            .await,
                    );
                }
                all
            });
            (0..usize::MAX).find_map(|steps| Some((step(work.as_mut())?, steps))).unwrap()
        });
        let recall = found.iter().zip(&exact).map(|(found, exact)| {
            assert!(
                found.len() >= 10 && found.iter().all(|hit| within.is_none_or(|ids| ids.contains(hit.0)))
            );
            exact.iter().filter(|hit| found.contains(hit)).count() as f64 / exact.len() as f64
        });
        (recall.sum::<f64>() / 20.0, steps < exact_steps)
    }

    #[track_caller]
    fn assert_graph_answers(&self, within: Option<&RoaringBitmap>) {
        let (recall, is_quicker) = self.measure(within);
        assert!(recall >= 0.95 && is_quicker, "recall {recall}, quicker: {is_quicker}");
    }
}

#[test]
fn recall_holds_for_each_metric_with_duplicates_and_zero_vectors() {
    for metric in ["L2", "IP", "COSINE"] {
        let mut node = Node::new(&format!("{metric} DIM 8 EF_RUNTIME 80"), Arc::default());
        let zero = Vector::from_blob(&node.options, &[0; 32]).unwrap();
        node.write(0..COUNT, 0);
        (0..500).for_each(|n| node.vectors.insert(COUNT + n, &[zero.clone(), node.vector(n % 5, 0)]));
        node.settle();
        node.assert_graph_answers(None);
        let copies = finish(node.vectors.nearest(&knn(node.vector(0, 0), 1), None, &Budget::default()));
        assert!(metric == "IP" || copies.len() == 101);
    }
}

#[test]
#[ignore = "extended"]
fn the_default_ef_follows_the_data() {
    let [easy, hard] = ["L2 DIM 4", "L2 DIM 32"].map(|attributes| Node::built(attributes, 12_000));
    easy.assert_graph_answers(None);
    assert!(hard.cache.open(0).unwrap().1 > 400 && hard.measure(None).0 >= 0.95);
}

#[test]
fn filters_and_extreme_queries_keep_recall() {
    let node = Node::built(PLAIN, COUNT);
    node.assert_graph_answers(Some(&(0..COUNT * 4 / 5).collect()));
    assert_eq!(node.measure(Some(&(0..100).collect())), (1.0, false));
    let (query, budget) = (node.vector(0, 99), Budget::default());
    let search = |knn: Knn, within| finish(node.vectors.nearest(&knn, within, &budget));
    let near = RoaringBitmap::from_iter(search(knn(query.clone(), 500), None).iter().map(|hit| hit.0));
    let far = RoaringBitmap::from_iter(0..COUNT) - near;
    assert_eq!(
        search(knn(query.clone(), 10), Some(&far)),
        search(Knn { is_exact: true, ..knn(query.clone(), 10) }, Some(&far))
    );
    assert_eq!(
        search(Knn { ef_runtime: Some(usize::MAX), ..knn(query, usize::MAX) }, None).len(),
        COUNT as usize
    );
}

#[test]
fn a_search_sees_writes_that_the_graph_lacks() {
    for bug in [None, Some(Bug::GraphSearchSkipsWaiting), Some(Bug::GraphReturnsDeleted)] {
        let (mut node, _bug) = (Node::built(PLAIN, COUNT), inject(bug));
        let mut query = knn(Vector::from_blob(&node.options, &[0; 16]).unwrap(), 10);
        let search = |node: &Node, query: &Knn| {
            BTreeSet::from_iter(
                finish(node.vectors.nearest(query, None, &Budget::default())).iter().map(|hit| hit.0),
            )
        };
        search(&node, &query).into_iter().for_each(|id| node.write(id..id + 1, 1));
        node.vectors.insert(COUNT, &[Vector::from_numbers(&node.options, [0.001; 4].into_iter()).unwrap()]);
        let found = search(&node, &query);
        query.is_exact = true;
        assert_eq!(found == search(&node, &query), bug.is_none(), "{bug:?}");
    }
}

#[test]
fn rebuilds_under_churn_keep_recall_and_bound_memory() {
    churn(None);
}

#[test]
#[ignore = "extended"]
fn a_graph_that_keeps_deleted_vectors_is_caught() {
    churn(Some(Bug::GraphKeepsDeleted));
}

fn churn(bug: Option<Bug>) {
    let (mut node, _bug) = (Node::built(PLAIN, COUNT), inject(bug));
    let (fresh, mut peak) = (node.graphs.native_bytes(), 0);
    // The last round brings back vectors that the graph may still have.
    for version in [1, 2, 3, 2] {
        for id in (0..COUNT).step_by(10) {
            node.write(id..id + 10, version);
            node.step(100);
            peak = peak.max(node.graphs.native_bytes());
        }
        assert!(bug.is_some() || node.measure(None).0 >= 0.95);
    }
    assert!(node.saves() > 2, "a graph is saved under load");
    node.settle();
    assert_eq!(
        peak < fresh * 7 / 2 && node.graphs.native_bytes() < 2 * fresh,
        bug.is_none(),
        "{peak} {fresh}"
    );
    if bug.is_none() {
        node.assert_graph_answers(None);
    }
}

#[test]
fn a_deletion_lowers_the_counted_memory_at_once() {
    let mut node = Node::built("L2 DIM 32", 2000);
    let full = node.graphs.native_bytes();
    assert!((2000 * 128..2000 * 400).contains(&full) && node.graphs.retained_bytes() < full / 5);
    (200..2000).for_each(|id| node.vectors.remove(id));
    assert!(node.graphs.retained_bytes() > full * 4 / 5);
    node.settle();
    assert!(node.graphs.native_bytes() < full / 5 && node.saves() == 0);
}

#[test]
fn a_graph_outlives_its_index_but_not_its_definition() {
    let mut node = Node::built(PLAIN, COUNT);
    node.graphs.retain(&[(0, node.definition.clone())]);
    let next = Vectors::new(0, &node.definition, 0, &node.graphs);
    assert_eq!(node.measure(None), (1.0, false));
    finish(mem::replace(&mut node.vectors, next).free(&Budget::default()));
    node.settle();
    node.write(0..COUNT, 0);
    node.vectors.end_backfill();
    node.settle();
    assert_eq!(node.saves(), 1, "no vector was inserted again");
    node.assert_graph_answers(None);
    node.graphs.retain(&[]);
    node.step(0);
    assert_eq!((node.graphs.native_bytes(), node.saves(), node.measure(None).0), (0, 0, 1.0));
}

#[test]
fn a_cached_graph_survives_a_slow_replay_and_may_be_stale() {
    let cache = Node::built(PLAIN, COUNT).cache;
    let mut node = Node::new(PLAIN, cache.clone());
    for id in (0..COUNT).step_by(100) {
        node.step(1000);
        node.write(id..id + 100, 0);
    }
    node.step(0);
    assert_eq!((node.vectors.waiting(), node.saves()), (0, 1));
    node.assert_graph_answers(None);
    for bug in [Some(Bug::GraphCacheIgnoresVector), None] {
        let (mut node, _bug) = (Node::new(PLAIN, cache.clone()), inject(bug));
        node.write(0..COUNT / 4, 1);
        node.write(COUNT / 4..COUNT, 0);
        node.settle();
        assert_eq!(node.measure(None).0 >= 0.95, bug.is_none());
    }
}

#[test]
fn a_paused_graph_does_not_grow() {
    let mut node = Node::new("L2 DIM 4", Arc::default());
    node.graphs.set_paused(true);
    node.write(0..1100, 0);
    assert!(!node.step(0) && node.graphs.native_bytes() == 0);

    node.graphs.set_paused(false);
    node.settle();
}

#[test]
fn a_panic_in_the_builder_leaves_exact_search() {
    let (mut node, _bug) = (Node::built(PLAIN, COUNT), inject(Some(Bug::GraphPanics)));
    node.write(0..100, 1);
    assert!(node.builder.lock().unwrap().step(node.now).is_err());
    node.settle();
    assert_eq!((node.measure(None), node.graphs.native_bytes()), ((1.0, false), 0));
}

#[test]
fn searches_and_writes_run_beside_the_builder() {
    let mut node = Node::built(PLAIN, COUNT);
    let (builder, (tick, ticks)) = (node.builder.clone(), mpsc::sync_channel(1));
    let build = move || ticks.iter().for_each(|now| _ = builder.lock().unwrap().step(now).unwrap());
    let thread = thread::Builder::new().spawn(build).unwrap();
    for id in (0..COUNT).step_by(10) {
        node.write(id..id + 10, 1);
        tick.send(Duration::from_secs(id.into())).unwrap();
        assert_eq!(
            finish(node.vectors.nearest(&knn(node.vector(id, 1), 1), None, &Budget::default())),
            [(id, 0.0)]
        );
    }
    drop(tick);
    thread.join().unwrap();
    node.assert_graph_answers(None);
}
