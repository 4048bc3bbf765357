//! The graphs of a node. A graph belongs to the definition of a field, so it outlives the indexes that use
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, Weak};

use quorate_data::index_definition::{Definition, Field, FieldKind};

use super::graph::Graph;
use super::members::Members;
use super::memory::Memory;
use super::shape::Shape;
use super::{GraphBuilder, GraphCache, Hnsw, lock};

/// The current graph of a field, and the index for which the builder maintains it.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) shape: Shape,
    /// A search holds this lock and no reference, so that the main thread never frees a graph.
    pub(super) graph: Mutex<Option<Arc<Graph>>>,
    pub(super) owner: Mutex<Weak<Mutex<Members>>>,
}

impl Slot {
    pub(super) fn is_owner(&self, members: &Arc<Mutex<Members>>) -> bool {
        lock(&self.owner).as_ptr() == Arc::as_ptr(members)
    }

    /// Leaves the graph without an owner, unless another index has taken it over.
    pub(super) fn release(&self, members: &Arc<Mutex<Members>>) {
        let mut owner = lock(&self.owner);
        if owner.as_ptr() == Arc::as_ptr(members) {
            *owner = Weak::new();
        }
    }
}

#[derive(Debug)]
pub(super) struct Registry {
    pub(super) slots: Mutex<BTreeMap<u64, Arc<Slot>>>,
    pub(super) memory: Memory,
    /// See [`Graphs::set_paused`].
    pub(super) is_paused: AtomicBool,
    wake: SyncSender<()>,
}

/// A handle to the HNSW graphs of a node. The default has none, so all searches are exact.
#[derive(Clone, Debug, Default)]
pub struct Graphs(Option<Arc<Registry>>);

impl Graphs {
    /// The caller runs the builder on another thread. `wake` gets a message when an index starts to use a
    /// graph.
    #[must_use]
    pub fn new(cache: Arc<dyn GraphCache>, wake: SyncSender<()>) -> (Self, GraphBuilder) {
        let registry = Arc::new(Registry {
            slots: Mutex::default(),
            memory: Memory::default(),
            is_paused: false.into(),
            wake,
        });
        (Self(Some(registry.clone())), GraphBuilder::new(registry, cache))
    }

    /// Drops the graphs and cache files of all other definitions.
    pub fn retain(&self, definitions: &[(usize, Arc<Definition>)]) {
        let Some(registry) = &self.0 else { return };
        let mut ids = BTreeSet::new();
        for (db, definition) in definitions {
            ids.extend(
                definition.fields.iter().filter_map(|field| Some(Shape::of(*db, definition, field)?.id)),
            );
        }
        lock(&registry.slots).retain(|id, _| ids.contains(id));
    }

    /// Keeps all graphs from growing, or lets them continue. Queries scan the vectors that have no node, so
    /// no result is lost.
    pub fn set_paused(&self, is_paused: bool) {
        if let Some(registry) = &self.0 {
            registry.is_paused.store(is_paused, Relaxed);
        }
    }

    /// Whether no field has or may get a graph.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(|registry| lock(&registry.slots).is_empty())
    }

    /// Whether a field has the graph with this ID.
    #[must_use]
    pub fn contains(&self, id: u64) -> bool {
        self.0.as_ref().is_some_and(|registry| lock(&registry.slots).contains_key(&id))
    }

    /// The memory that Rust's allocator does not see.
    #[must_use]
    pub fn native_bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |registry| registry.memory.native.get() as u64)
    }

    /// The memory that evicting keys cannot free: deleted vectors, and the second graph during a rebuild.
    #[must_use]
    pub fn retained_bytes(&self) -> u64 {
        let Some(Registry { memory, .. }) = self.0.as_deref() else { return 0 };
        (memory.native.get() + memory.waiting.get()).saturating_sub(memory.needed.get()) as u64
    }

    pub(in crate::vector) fn attach(
        &self,
        db: usize,
        definition: &Definition,
        field: &Field,
    ) -> Option<Hnsw> {
        let FieldKind::Vector(options) = field.kind else { return None };
        let (registry, shape) = (self.0.as_ref()?, Shape::of(db, definition, field)?);
        let new = || Arc::new(Slot { shape, graph: Mutex::default(), owner: Mutex::default() });
        let slot = lock(&registry.slots).entry(shape.id).or_insert_with(new).clone();
        let members = Arc::new(Mutex::new(Members::new(shape, &registry.memory)));
        *lock(&slot.owner) = Arc::downgrade(&members);
        let _is_awake = registry.wake.try_send(());
        Some(Hnsw { slot, members, ef_runtime: options.hnsw?.ef_runtime })
    }
}
