//! One graph in `usearch`. The builder adds nodes while the main thread searches. The library allows that,
//! but its tables must not grow during a search, although its Rust interface does not prevent it.
//!
//! Nodes are never removed. The library would reuse their slots and keep the links to them, which lowers
//! recall.

use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::{fmt, io};

use usearch::{Index, IndexOptions, MetricKind, ScalarKind};

use quorate_data::index_definition::Metric;
use quorate_inject::{Bug, is_injected};

use super::memory::{Memory, Share};
use super::shape::{EF_MAX, Label, Shape};
use super::{NODES_MIN, lock};

/// The builder and the main thread.
const THREADS: usize = 2;
/// The library's tables for each reserved node: two pointers and a hash table entry.
const TABLE_BYTES: usize = 48;
/// The least default for `EF_RUNTIME`.
const DEFAULT_EF_MIN: usize = 200;

pub(super) struct Graph {
    index: Index,
    /// Held while the tables grow, and while the main thread searches.
    tables: Mutex<()>,
    default_ef: AtomicUsize,
    bytes: Share,
}

impl fmt::Debug for Graph {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Graph").field("len", &self.len()).finish_non_exhaustive()
    }
}

impl Graph {
    pub(super) fn new(shape: &Shape, memory: &Memory) -> io::Result<Self> {
        let options = IndexOptions {
            dimensions: shape.dimensions,
            metric: if shape.metric == Metric::InnerProduct { MetricKind::IP } else { MetricKind::L2sq },
            quantization: ScalarKind::F32,
            connectivity: shape.m,
            expansion_add: shape.ef_construction,
            // A search is at least as wide as the number of nodes that it asks for.
            expansion_search: 1,
            multi: false,
        };
        let index = Index::new(&options).map_err(io::Error::other)?;
        let graph = Self {
            index,
            tables: Mutex::new(()),
            default_ef: DEFAULT_EF_MIN.into(),
            bytes: memory.native.share(),
        };
        graph.reserve(1).map(|()| graph)
    }

    /// Reads a file. The library trusts its contents, so its checksum must have been verified.
    pub(super) fn load(self, path: &str, default_ef: usize) -> io::Result<Self> {
        self.index.load(path).map_err(io::Error::other)?;
        self.default_ef.store(default_ef.clamp(DEFAULT_EF_MIN, EF_MAX), Relaxed);
        self.reserve(self.len() + 1)?;
        self.count_memory();
        Ok(self)
    }

    pub(super) fn save(&self, path: &str) -> io::Result<()> {
        self.index.save(path).map_err(io::Error::other)
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.index.serialized_length() as u64
    }

    pub(super) fn len(&self) -> usize {
        self.index.size()
    }

    pub(super) fn contains(&self, label: Label) -> bool {
        self.index.contains(label)
    }

    pub(super) fn point(&self, label: Label) -> io::Result<Option<Vec<f32>>> {
        let mut point = vec![0.0; self.index.dimensions()];
        let found = self.index.get(label, &mut point).map_err(io::Error::other)?;
        Ok((found > 0).then_some(point))
    }

    /// Adds a node, unless it exists. Returns whether it was new.
    pub(super) fn add(&self, label: Label, point: &[f32]) -> io::Result<bool> {
        assert!(!is_injected(Bug::GraphPanics), "an injected panic");
        if self.contains(label) {
            return Ok(false);
        }
        let len = self.len();
        if len == self.index.capacity() {
            self.reserve(len + len / 2 + 64)?;
        }
        // A sample reads all nodes, so samples get rarer as the graph grows.
        if len >= NODES_MIN && len.is_multiple_of((len.next_power_of_two() / 128).max(64)) {
            self.sample_recall(point)?;
        }
        self.index.add(label, point).map_err(io::Error::other)?;
        self.count_memory();
        Ok(true)
    }

    fn reserve(&self, nodes: usize) -> io::Result<()> {
        let _tables = lock(&self.tables);
        self.index.reserve_capacity_and_threads(nodes, THREADS).map_err(io::Error::other)
    }

    /// The library's own figure includes address space that it has not touched, at least 16 MiB.
    fn count_memory(&self) {
        let stats = self.index.memory_stats();
        let used = (stats.graph_allocated + stats.vectors_allocated)
            .saturating_sub(stats.graph_reserved + stats.vectors_reserved);
        self.bytes.set(used + self.index.capacity() * TABLE_BYTES);
    }

    /// Searches for a point that has no node yet, and compares the result with an exact search. The default
    /// EF rises by 5 % for each of the 10 nearest nodes that is missed, and falls by 1 %. So it settles where
    /// recall is 0.98.
    fn sample_recall(&self, point: &[f32]) -> io::Result<()> {
        let ef = self.default_ef();
        let exact = self.index.exact_search(point, 10).map_err(io::Error::other)?.distances;
        let found = self.index.search(point, ef).map_err(io::Error::other)?.distances;
        let misses =
            exact.len().saturating_sub(found.partition_point(|distance| Some(distance) <= exact.last()));
        self.default_ef.store((ef * (99 + 5 * misses) / 100).clamp(DEFAULT_EF_MIN, EF_MAX), Relaxed);
        Ok(())
    }

    /// The width of a search without `EF_RUNTIME`.
    pub(super) fn default_ef(&self) -> usize {
        self.default_ef.load(Relaxed)
    }

    /// The `ef` nearest nodes in order. `None` if the graph is busy, or the search cannot reach that many.
    pub(super) fn search(&self, point: &[f32], ef: usize) -> Option<Vec<Label>> {
        let _tables = self.tables.try_lock().ok()?;
        self.index
            .search(point, ef)
            .ok()
            .map(|found| found.keys)
            .filter(|labels| labels.len() >= ef.min(self.len()))
    }
}
