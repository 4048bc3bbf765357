//! All indexes of a node. They follow the definitions in the first log, and exist only while the node hosts
//! every log and has `search-indexing yes`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use quorate_env::Instant;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{Catalog, Keyspace};
use quorate_replica::RetainedShare;
use quorate_search::info::Build;
use quorate_search::{Definition, Graphs, Statistics, TransientMemory};

use super::IndexStatus;
use super::database::{DatabaseIndexes, MEMORY_CHECK_INTERVAL, PAUSED};
use super::shortage::Shortage;
use super::supervised::Supervisor;
use crate::node::Node;

const DISABLED: &str = "search-indexing is no: this node has no search indexes, and its searches fail";

#[derive(Default)]
pub(super) struct Indexes {
    /// `None` until the node is ready.
    catalog: Option<Arc<Catalog>>,
    /// The logs that the node does not host.
    missing_logs: Vec<usize>,
    /// The databases that have an index, in order.
    databases: Vec<DatabaseIndexes>,
    /// The position of the database that had the last step.
    stepped: usize,
    pub(super) supervisor: Supervisor,
    /// Increases whenever an index may have been replaced.
    pub(super) generation: u64,
    /// The memory of the closed indexes, and of those that are dropped but not closed yet.
    closed_bytes: usize,
    dropped_bytes: usize,
    /// Keeps the leader from evicting keys for memory that the indexes are about to free.
    retained: Option<RetainedShare>,
    /// See [`Process::index_growth`](crate::Process::index_growth).
    growth: Rc<Cell<u64>>,
    /// Whether the node's status shows that a backfill is paused.
    is_paused: bool,
    /// Whether the node lacked memory at the last check.
    had_shortage: bool,
    /// `search-indexing` is `no`.
    pub(super) is_disabled: bool,
}

impl Indexes {
    pub(super) fn new(graphs: Graphs, memory: TransientMemory) -> Self {
        Self { supervisor: Supervisor::new(graphs, memory), ..Self::default() }
    }

    /// Notes the state of a log, before the leader checks its memory. Returns whether there is work.
    pub(super) fn observe(&mut self, log: usize, keyspace: &Keyspace) -> bool {
        let Some(catalog) = &self.catalog else { return true };
        let current = keyspace.search_indexes();
        let is_redefined = log == 0 && !Arc::ptr_eq(catalog, current);
        if self.databases.is_empty() {
            return is_redefined || !keyspace.is_metadata_only() && self.missing_logs.contains(&log);
        }
        if is_redefined {
            let dropped =
                |of: &DatabaseIndexes| of.memory_bytes(|old| current.resolve(of.db, &old.name).is_none());
            self.dropped_bytes = self.databases.iter().map(dropped).sum();
        }
        let has_work = self
            .databases
            .iter_mut()
            .fold(is_redefined, |has_work, database| database.observe(log, keyspace) | has_work);
        if has_work {
            self.report_retained();
        }
        has_work
    }

    /// Creates, closes and rebuilds indexes as the logs require. Returns false if nothing has changed.
    pub(super) fn follow(&mut self, node: &Node, logs: &[&Keyspace]) -> bool {
        let catalog = logs[0].search_indexes();
        let missing =
            Vec::from_iter((0..node.shards.all().len()).filter(|log| logs[*log].is_metadata_only()));
        let has_new_parameters = self.follow_parameters(node, logs);
        let mut has_changed = has_new_parameters
            || missing != self.missing_logs
            || !self.catalog.as_ref().is_some_and(|old| Arc::ptr_eq(old, catalog));
        if has_changed {
            self.retained.get_or_insert_with(|| node.replica.new_retained_share());
            self.growth = node.process.index_growth.clone();
            (self.catalog, self.missing_logs, self.dropped_bytes) = (Some(catalog.clone()), missing, 0);
            self.define(catalog, logs);
        }
        for database in &mut self.databases {
            has_changed |= database.follow_logs(logs, &mut self.supervisor);
        }
        if has_changed {
            self.generation += 1;
            self.update_counts(logs);
        }
        has_changed
    }

    /// Takes over `search-indexing` and `search-document-max`. Returns false if neither has changed.
    fn follow_parameters(&mut self, node: &Node, logs: &[&Keyspace]) -> bool {
        let is_disabled = !node.config.search_indexing();
        let is_switched = std::mem::replace(&mut self.is_disabled, is_disabled) != is_disabled;
        if is_switched {
            node.cluster.set_process_warning("search-indexing", is_disabled.then(|| DISABLED.to_owned()));
        }
        if is_switched && is_disabled {
            tracing::warn!("{DISABLED}");
        }

        let bytes_max = node.config.search_document_max();
        let has_new_max = std::mem::replace(&mut self.supervisor.document_bytes_max, bytes_max) != bytes_max;
        if has_new_max {
            for database in &mut self.databases {
                database.follow_document_max(logs, &mut self.supervisor);
            }
        }

        is_switched || has_new_max
    }

    fn define(&mut self, catalog: &Catalog, logs: &[&Keyspace]) {
        let wanted = catalog.iter().filter(|_| !self.is_disabled);
        let all = Vec::from_iter(wanted.map(|(db, definition)| (db, definition.clone())));
        // A log may be missing only for a moment, and graphs take long to build.
        self.supervisor.graphs.retain(&all);
        let mut databases =
            BTreeMap::from_iter(self.databases.drain(..).map(|old| (old.db, (old, Vec::new()))));
        for (db, definition) in all.into_iter().filter(|_| self.missing_logs.is_empty()) {
            databases
                .entry(db)
                .or_insert_with(|| (DatabaseIndexes::new(db, logs), Vec::new()))
                .1
                .push(definition);
        }
        for (mut database, definitions) in databases.into_values() {
            let is_needed = !definitions.is_empty();
            database.define(definitions, logs, &mut self.supervisor);
            self.databases.extend(is_needed.then_some(database));
        }
    }

    /// The database of an index, and its number there.
    pub(super) fn find(&mut self, db: usize, name: &[u8]) -> Option<(&mut DatabaseIndexes, usize)> {
        let database = self.databases.iter_mut().find(|database| database.db == db)?;
        database.number_of(name).map(|number| (database, number))
    }

    /// See [`DatabaseIndexes::supervise`].
    pub(super) fn supervise(&mut self, logs: &[&Keyspace]) -> bool {
        let before = self.generation;
        for database in &mut self.databases {
            self.generation += u64::from(database.supervise(logs, &mut self.supervisor));
        }
        self.generation != before
    }

    /// Frees the indexes that have grown most during a shortage, until the others are within its limit.
    /// Returns false if it frees none.
    pub(super) fn limit_growth(&mut self, shortage: Option<Shortage>) -> bool {
        let had_shortage = std::mem::replace(&mut self.had_shortage, shortage.is_some());
        let Some(shortage) = shortage else { return false };

        let all = self.databases.iter_mut().flat_map(DatabaseIndexes::indexes_mut);
        if !had_shortage {
            all.for_each(|(_, index)| index.begin_shortage());
            return false;
        }

        let mut grown = Vec::from_iter(all.map(|(db, index)| (index.growth_bytes(), db, index)));
        let mut total_bytes: usize = grown.iter().map(|(bytes, ..)| bytes).sum();
        if total_bytes <= shortage.growth_bytes_max || is_injected(Bug::IndexOutgrowsMemory) {
            return false;
        }

        grown.sort_by_key(|(bytes, ..)| *bytes);
        while total_bytes > shortage.growth_bytes_max {
            let (bytes, db, index) = grown.pop().expect("the total is the sum of the others");
            index.free_for_memory(db, &mut self.supervisor);
            total_bytes -= bytes;
        }
        self.generation += 1;
        true
    }

    /// Pauses or resumes the backfills and the graphs.
    pub(super) fn set_shortage(&mut self, node: &Node, shortage: Option<Shortage>) {
        self.supervisor.graphs.set_paused(shortage.is_some_and(|shortage| shortage.pauses_graphs));

        let lacks_memory = shortage.is_some();
        let is_paused = self
            .databases
            .iter_mut()
            .fold(false, |any, database| database.set_lacks_memory(lacks_memory) | any);
        if std::mem::replace(&mut self.is_paused, is_paused) != is_paused {
            node.cluster.set_process_warning("search", is_paused.then(|| PAUSED.to_owned()));
        }
    }

    /// The end of the first backoff, or the next memory check of a paused backfill or for the graphs.
    pub(super) fn next_retry(&self) -> Option<Instant> {
        // Graphs grow on their own thread, long after the write.
        let check_at = (!self.supervisor.graphs.is_empty()).then(|| Instant::now() + MEMORY_CHECK_INTERVAL);
        self.databases.iter().filter_map(DatabaseIndexes::next_retry).chain(check_at).min()
    }

    /// Steps a closed index, and the next database that has work. Returns false if there was no work.
    pub(super) fn step(&mut self, logs: &[&Keyspace]) -> bool {
        // Otherwise the other indexes could allocate faster than the closed ones are freed.
        if self.had_shortage && self.supervisor.free_step() {
            return true;
        }

        let has_indexed = (0..self.databases.len()).any(|_| {
            self.stepped = (self.stepped + 1) % self.databases.len();
            self.databases[self.stepped].step(logs)
        });
        self.supervisor.free_step() || has_indexed
    }

    /// Updates the counts, and returns the largest backlog.
    pub(super) fn update_counts(&mut self, logs: &[&Keyspace]) -> usize {
        let backlog = self.databases.iter_mut().map(|database| database.update_counts(logs)).max();
        self.closed_bytes = self.supervisor.closed_bytes();
        self.report_retained();
        backlog.unwrap_or(0)
    }

    pub(super) fn report_retained(&self) {
        if let Some(retained) = &self.retained {
            retained.set(self.retained_bytes() as u64);
            self.growth.set(self.databases.iter().map(|database| database.expected_bytes as u64).sum());
        }
    }

    pub(super) fn retained_bytes(&self) -> usize {
        let open: usize = self.databases.iter().map(DatabaseIndexes::retained_bytes).sum();
        open + self.closed_bytes + self.dropped_bytes
    }

    /// See [`DatabaseIndexes::worst_case_bytes`].
    pub(super) fn worst_case_bytes(&self) -> usize {
        self.databases.iter().map(|database| database.worst_case_bytes).sum()
    }

    pub(super) fn status(&self) -> Vec<IndexStatus> {
        let Some(catalog) = self.catalog.as_ref().filter(|_| self.is_disabled) else {
            return self.databases.iter().flat_map(DatabaseIndexes::status).collect();
        };

        let status = |(db, definition): (usize, &Arc<Definition>)| IndexStatus {
            db,
            definition: definition.clone(),
            statistics: Statistics::default(),
            build: Build::Disabled,
            backlog: 0,
        };
        catalog.iter().map(status).collect()
    }
}
