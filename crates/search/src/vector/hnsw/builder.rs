//! The background work on graphs: loading, inserting, rebuilding and saving. The caller provides the thread,
//! the clock and the files.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{fmt, io, mem};

use quorate_inject::{Bug, is_injected};

use super::graph::Graph;
use super::members::Members;
use super::memory::Memory;
use super::registry::{Registry, Slot};
use super::shape::Label;
use super::{NODES_MIN, lock};

/// The insertions into one graph in one step. A rebuild makes twice as many, so that it ends under any load.
const STEP_INSERTS: usize = 16;
/// The lookups in one graph in one step.
const STEP_LOOKUPS: usize = 4096;
/// A rebuild waits this long after deleted vectors last came back, as they do while a node replays its log.
const REBUILD_DELAY: Duration = Duration::from_secs(5);
/// A graph has settled after this time without an insertion. It is saved then if the file lacks 1/32 of its
/// nodes.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Under load, a graph is saved at most this often, and if the file lacks 1/8 of its nodes.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a save has failed.
const SAVE_RETRY: Duration = Duration::from_secs(60);

/// Keeps a file and the default EF for each graph ID. It may lose them at any time.
pub trait GraphCache: fmt::Debug + Send + Sync {
    /// The path of a file that starts with exactly the bytes that were saved, and the default EF.
    fn open(&self, id: u64) -> Option<(String, usize)>;
    /// Replaces the file with the `bytes` that `write` stores at a path. Returns whether it has.
    fn save(&self, id: u64, default_ef: usize, bytes: u64, write: &dyn Fn(&str) -> io::Result<()>) -> bool;
    /// Removes the file, if it exists.
    fn remove(&self, id: u64);
}

/// Maintains all graphs of a node.
#[derive(Debug)]
pub struct GraphBuilder {
    registry: Arc<Registry>,
    cache: Arc<dyn GraphCache>,
    tasks: BTreeMap<u64, Task>,
}

impl GraphBuilder {
    pub(super) fn new(registry: Arc<Registry>, cache: Arc<dyn GraphCache>) -> Self {
        Self { registry, cache, tasks: BTreeMap::new() }
    }

    /// Whether the last step found no graph. Otherwise steps are needed regularly, because writes do not wake
    /// the builder.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Works on each graph for a few milliseconds, and returns whether there was work. `now` is the time on
    /// any monotonic clock.
    ///
    /// # Errors
    /// If a graph has failed or panicked. Its index uses exact search from now on, and the other graphs are
    /// not affected.
    pub fn step(&mut self, now: Duration) -> io::Result<bool> {
        let slots = lock(&self.registry.slots).clone();
        let is_dropped =
            |id: &u64, task: &mut Task| slots.get(id).is_none_or(|slot| !Arc::ptr_eq(slot, &task.slot));
        for (_, mut task) in self.tasks.extract_if(.., is_dropped) {
            task.discard(&*self.cache);
        }
        let mut has_worked = false;
        for (id, slot) in slots {
            let task =
                self.tasks.entry(id).or_insert_with(|| Task::new(slot, self.registry.memory.clone(), now));
            if self.registry.is_paused.load(Relaxed) {
                continue;
            }

            let Some(members) = lock(&task.slot.owner).upgrade() else { continue };
            let result = catch_unwind(AssertUnwindSafe(|| task.step(&members, &*self.cache, now)));
            has_worked |= result.unwrap_or_else(|_| Err(io::Error::other("a panic"))).inspect_err(|_| {
                task.slot.release(&members);
                task.discard(&*self.cache);
            })?;
        }
        Ok(has_worked)
    }

    /// Saves the graphs without waiting for them to settle.
    pub fn save(&mut self) {
        self.tasks.values_mut().for_each(|task| task.save_if_due(&*self.cache, Duration::MAX));
    }
}

/// A graph that will replace the current one.
#[derive(Debug)]
struct Rebuild {
    graph: Graph,
    /// The labels below this one are in the new graph, or waiting.
    next: Label,
}

/// The work on the graph of one field.
#[derive(Debug)]
struct Task {
    slot: Arc<Slot>,
    memory: Memory,
    graph: Option<Arc<Graph>>,
    /// The owner at the last step.
    owner: Weak<Mutex<Members>>,
    rebuild: Option<Rebuild>,
    /// While too many nodes are deleted: their lowest number, and its time.
    fewest_deleted: Option<(usize, Duration)>,
    /// The number of nodes that the file lacks.
    unsaved: usize,
    inserted_at: Duration,
    saved_at: Duration,
    retry_at: Duration,
}

impl Task {
    fn new(slot: Arc<Slot>, memory: Memory, now: Duration) -> Self {
        Self {
            slot,
            memory,
            graph: None,
            owner: Weak::new(),
            rebuild: None,
            fewest_deleted: None,
            unsaved: 0,
            inserted_at: now,
            saved_at: now,
            retry_at: now,
        }
    }

    fn publish(&mut self, graph: Option<Graph>) {
        let _freed_after_unlocking = mem::replace(&mut self.graph, graph.map(Arc::new));
        lock(&self.slot.graph).clone_from(&self.graph);
        (self.rebuild, self.fewest_deleted) = (None, None);
    }

    fn discard(&mut self, cache: &dyn GraphCache) {
        self.publish(None);
        cache.remove(self.slot.shape.id);
    }

    fn new_graph(&self) -> io::Result<Graph> {
        Graph::new(&self.slot.shape, &self.memory)
    }

    fn step(
        &mut self,
        members: &Arc<Mutex<Members>>,
        cache: &dyn GraphCache,
        now: Duration,
    ) -> io::Result<bool> {
        if self.owner.as_ptr() != Arc::as_ptr(members) {
            (self.owner, self.rebuild, self.fewest_deleted) = (Arc::downgrade(members), None, None);
            if self.graph.is_none()
                && let Some((path, default_ef)) = cache.open(self.slot.shape.id)
            {
                self.publish(self.new_graph()?.load(&path, default_ef).ok());
            }
        }
        let is_large = lock(members).labels() >= NODES_MIN;
        if self.graph.is_none() && is_large {
            self.publish(Some(self.new_graph()?));
        }
        let Some(graph) = self.graph.clone() else { return Ok(false) };
        let mut has_worked = self.look_up(&graph, members);
        has_worked |= is_large && self.insert(&graph, members, now)?;
        if self.rebuild.is_none() && self.needs_rebuild(&graph, members, now) {
            self.rebuild = Some(Rebuild { graph: self.new_graph()?, next: 0 });
        }
        has_worked |= self.continue_rebuild(&graph, members, cache)?;
        self.save_if_due(cache, now);
        Ok(has_worked)
    }

    /// The new graph, if its rebuild has passed this label.
    fn rebuilt_past(&self, label: Label) -> Option<&Graph> {
        self.rebuild.as_ref().filter(|rebuild| label < rebuild.next).map(|rebuild| &rebuild.graph)
    }

    /// Ends the wait of vectors that have a node already, ahead of the slow insertions. Returns whether more
    /// may be left.
    fn look_up(&self, graph: &Graph, members: &Mutex<Members>) -> bool {
        for _ in 0..STEP_LOOKUPS {
            let Some(label) = lock(members).take_unchecked() else { return false };
            let is_trusted = is_injected(Bug::GraphCacheIgnoresVector) && graph.len() > self.unsaved;
            if is_trusted
                || graph.contains(label) && self.rebuilt_past(label).is_none_or(|new| new.contains(label))
            {
                lock(members).end_wait(label);
            }
        }
        true
    }

    /// Returns whether more may be left.
    fn insert(&mut self, graph: &Graph, members: &Mutex<Members>, now: Duration) -> io::Result<bool> {
        for _ in 0..STEP_INSERTS {
            let next = lock(members).next_waiting(0).map(|(label, point)| (label, point.clone()));
            let Some((label, point)) = next else { return Ok(false) };
            if graph.add(label, &point)? {
                (self.unsaved, self.inserted_at) = (self.unsaved + 1, now);
            }
            if let Some(new) = self.rebuilt_past(label) {
                new.add(label, &point)?;
            }
            lock(members).end_wait(label);
        }
        Ok(true)
    }

    /// Whether there has been more than one deleted node for two current vectors, for some time.
    fn needs_rebuild(&mut self, graph: &Graph, members: &Mutex<Members>, now: Duration) -> bool {
        let members = lock(members);
        let deleted = graph.len().saturating_sub(members.labels());
        if !members.is_complete || deleted <= members.labels() / 2 || is_injected(Bug::GraphKeepsDeleted) {
            self.fewest_deleted = None;
            return false;
        }
        self.fewest_deleted.take_if(|(fewest, _)| deleted < *fewest);
        now >= self.fewest_deleted.get_or_insert((deleted, now)).1 + REBUILD_DELAY
    }

    fn continue_rebuild(
        &mut self,
        graph: &Graph,
        members: &Mutex<Members>,
        cache: &dyn GraphCache,
    ) -> io::Result<bool> {
        let Some(mut rebuild) = self.rebuild.take() else { return Ok(false) };
        for _ in 0..2 * STEP_INSERTS {
            let next = lock(members).next_label(rebuild.next);
            let Some(label) = next else {
                // An index that is being freed has lost documents that its successor will have.
                if lock(members).is_complete {
                    self.unsaved = rebuild.graph.len();
                    self.publish(Some(rebuild.graph));
                    if self.unsaved < NODES_MIN {
                        cache.remove(self.slot.shape.id);
                    }
                }
                return Ok(true);
            };
            if let Some(point) = graph.point(label)? {
                rebuild.graph.add(label, &point)?;
            }
            rebuild.next = label + 1;
        }
        self.rebuild = Some(rebuild);
        Ok(true)
    }

    fn save_if_due(&mut self, cache: &dyn GraphCache, now: Duration) {
        let Some(graph) = self.graph.as_ref().filter(|graph| graph.len() >= NODES_MIN) else { return };
        let is_due = now >= self.inserted_at + SETTLE_TIME && self.unsaved >= graph.len() / 32
            || now >= self.saved_at.saturating_add(SAVE_INTERVAL) && self.unsaved >= graph.len() / 8;
        if !is_due || now < self.retry_at {
            return;
        }
        if cache.save(self.slot.shape.id, graph.default_ef(), graph.file_bytes(), &|path| graph.save(path)) {
            (self.unsaved, self.saved_at) = (0, now);
        } else {
            self.retry_at = now.saturating_add(SAVE_RETRY);
        }
    }
}
