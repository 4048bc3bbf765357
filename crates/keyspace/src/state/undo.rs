//! Putting back what an element of an entry has changed, because it turned out that it may not run here, or not now (R37).
//!
//! Old records are kept at the places where keys change, as a walk does it ([`crate::state::walk`]): clones share memory and take constant
//! time. What concerns a whole database is stopped before it runs, except in a job that has all keys at hand
//! ([`Keyspace::begin_undo_of_all_keys`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use quorate_planted::{Bug, is_planted};
use quorate_script::Library;

use crate::state::{
    database::Traces, estimates::Estimates, job_counts::Counts, key::Key, keyspace::Keyspace, news::Aside,
    table::Record, users::Acl, waiters::Work,
};

/// How things stood before one change.
#[derive(Debug)]
enum Before {
    /// There was no such key.
    Missing {
        db: usize,
        hash: u64,
        key: Key,
    },
    Record {
        db: usize,
        hash: u64,
        record: Record,
    },
    /// When keys with this hash had last come or gone.
    Trace {
        db: usize,
        hash: u64,
        version: u64,
    },
    /// Two databases were exchanged: the number of each, and what WATCH knew of it.
    Swap(Box<[(usize, Traces, u64); 2]>),
    Library {
        name: String,
        library: Option<Library>,
    },
}

/// How things stood when an element began.
#[derive(Debug)]
pub(crate) struct Undo {
    /// Whether the element has looked up what it may not.
    strayed: Arc<AtomicBool>,
    /// All keys are in this shard and none is locked, so nothing strays.
    has_all_keys: bool,
    changes: Vec<Before>,
    version: u64,
    last_token: u64,
    effects: u64,
    users: Arc<Acl>,
    /// Before it first changed.
    directory: Option<BTreeMap<String, Vec<u8>>>,
    /// What the walks had kept.
    walks: [Option<(usize, usize)>; 2],
    work: Work,
    alarms: BTreeSet<(usize, Box<[u8]>)>,
    added_jobs: Counts,
    news: Aside,
}

impl Undo {
    /// Called before a record changes or goes.
    pub(super) fn keep(&mut self, db: usize, hash: u64, record: &Record) {
        // A higher version says that this element has changed it before.
        if record.version() <= self.version {
            self.changes.push(Before::Record { db, hash, record: record.clone() });
        }
    }
}

impl Keyspace {
    /// From now on, everything can be put back by [`Self::undo`].
    pub(crate) fn begin_undo(&mut self) {
        assert!(self.walks.undo.is_none(), "one element at a time");
        // What is still to be written down is not of this element.
        self.write_notes();
        if let Some(journal) = self.journal() {
            journal.begin_undo();
        }
        self.scripts.begin_undo();
        self.meta.leases.begin_undo();
        self.meta.sessions.begin_undo();
        self.walks.undo = Some(Box::new(Undo {
            strayed: Arc::default(),
            has_all_keys: false,
            changes: Vec::new(),
            version: self.meta.version,
            last_token: self.meta.last_token,
            effects: self.effects,
            users: Arc::clone(&self.meta.users),
            directory: None,
            walks: self.walks.marks(),
            work: self.waiters.work(),
            alarms: self.alarms.all_changed().clone(),
            added_jobs: self.alarms.owners.added.clone(),
            news: self.gazette.set_aside(),
        }));
    }

    /// As [`Self::begin_undo`], in the only shard while nothing is locked. Commands on whole databases run, and can be undone.
    pub(crate) fn begin_undo_of_all_keys(&mut self) {
        self.begin_undo();
        if let Some(undo) = &mut self.walks.undo {
            undo.has_all_keys = true;
        }
    }

    /// Whether what runs was begun by [`Self::begin_undo_of_all_keys`].
    pub(crate) fn undoes_all_keys(&self) -> bool {
        self.walks.undo.as_ref().is_some_and(|undo| undo.has_all_keys)
    }

    /// Whether something has looked up what it may not since [`Self::begin_undo`]; it shows there as soon as it happens.
    pub(crate) fn strayed(&self) -> Arc<AtomicBool> {
        self.walks.undo.as_ref().map(|undo| Arc::clone(&undo.strayed)).unwrap_or_default()
    }

    /// Whether what runs can be undone, and hence must not go everywhere.
    pub(crate) fn can_undo(&self) -> bool {
        self.walks.undo.is_some()
    }

    pub(crate) fn has_strayed(&self) -> bool {
        self.walks.undo.as_ref().is_some_and(|undo| undo.strayed.load(Relaxed))
    }

    /// What runs is to be undone.
    pub(crate) fn stray(&self) {
        self.strayed().store(true, Relaxed);
    }

    /// Everything stays as it is now.
    pub(crate) fn end_undo(&mut self) {
        let Some(undo) = self.walks.undo.take() else { return };
        self.scripts.end_undo(false);
        self.meta.leases.end_undo(false);
        self.meta.sessions.end_undo(false);
        self.gazette.take_back(undo.news, false);
    }

    /// Everything is as it was at [`Self::begin_undo`].
    pub(crate) fn undo(&mut self) {
        if is_planted(Bug::StrayLeavesTraces) {
            return self.end_undo();
        }
        let Some(undo) = self.walks.undo.take() else { return };
        for before in undo.changes.into_iter().rev() {
            self.put_back(before);
        }
        self.scripts.end_undo(true);
        self.meta.leases.end_undo(true);
        self.meta.sessions.end_undo(true);
        self.gazette.take_back(undo.news, true);
        if !Arc::ptr_eq(&undo.users, &self.meta.users) {
            self.put_back_users(undo.users);
        }
        if let Some(directory) = undo.directory {
            self.put_back_directory(directory);
        }
        (self.meta.version, self.meta.last_token) = (undo.version, undo.last_token);
        (self.effects, self.changed) = (undo.effects, false);
        self.walks.back_to(undo.walks);
        if let Some(journal) = &mut self.walks.journal {
            journal.undo();
        }
        self.waiters.back_to(undo.work);
        self.alarms.take_changed();
        undo.alarms.iter().for_each(|(db, key)| self.alarms.changed(*db, key));
        self.alarms.owners.added = undo.added_jobs;
        // The same versions will be given again, to other values.
        self.estimates = Estimates::default();
    }

    fn put_back(&mut self, before: Before) {
        match before {
            Before::Missing { db, hash, key } => {
                if let Some(record) = self.databases[db].remove(hash, key.as_bytes()) {
                    self.throw_away(record.value);
                }
            }
            Before::Record { db, hash, record } => {
                if let Some(new) = self.databases[db].remove(hash, record.key.as_bytes()) {
                    self.throw_away(new.value);
                }
                self.databases[db].insert(hash, record);
            }
            Before::Trace { db, hash, version } => self.databases[db].traces.put_back(hash, version),
            Before::Swap(both) => {
                let (a, b) = (both[0].0, both[1].0);
                self.databases.swap(a, b);
                self.walks.all().for_each(|walk| walk.swapped(a, b));
                for (db, traces, version) in *both {
                    (self.databases[db].traces, self.databases[db].swapped_version) = (traces, version);
                }
            }
            Before::Library { name, library: Some(library) } => {
                self.scripts.libraries.insert(name, library);
            }
            Before::Library { name, library: None } => {
                self.scripts.libraries.remove(&name);
            }
        }
    }

    /// Notes when a key came or went; `came`: it is new.
    pub(super) fn trace(&mut self, db: usize, hash: u64, came: Option<&[u8]>, version: u64) {
        if let Some(undo) = &mut self.walks.undo {
            let last = self.databases[db].traces.last(hash);
            undo.changes.push(Before::Trace { db, hash, version: last });
            undo.changes.extend(came.map(|key| Before::Missing { db, hash, key: Key::new(key) }));
        }
        if let (Some(journal), Some(key)) = (&mut self.walks.journal, came) {
            journal.came(db, key);
        }
        // Nobody watches on a bench.
        if self.notebook.is_none() {
            self.databases[db].traces.note(hash, version);
        }
    }

    /// Empties a database key by key, so that the undo log gets every record.
    pub(super) fn remove_all_undoably(&mut self, db: usize, version: u64) {
        let keys: Vec<_> =
            self.databases[db].table.iter_from(0).map(|(hash, record)| (hash, record.key.clone())).collect();
        for (hash, key) in keys {
            let Some(record) = self.databases[db].remove(hash, key.as_bytes()) else { continue };
            self.walks.keep(db, hash, &record, true);
            self.trace(db, hash, None, version);
            self.throw_away(record.value);
        }
    }

    /// Ends the cache leases of a database; one by one if that may have to be undone.
    pub(super) fn end_all_leases(&mut self, db: usize) {
        if !self.can_undo() {
            return self.meta.leases.end_all(db);
        }
        let places = self.meta.leases.iter().map(|(place, _)| place).filter(|(other, _)| *other == db);
        for (_, key) in places.cloned().collect::<Vec<_>>() {
            self.meta.leases.end(db, &key);
        }
    }

    /// Called before two databases are exchanged.
    pub(super) fn keep_swap(&mut self, a: usize, b: usize) {
        if let Some(undo) = &mut self.walks.undo {
            let before = [a, b].map(|db| {
                let database = &mut self.databases[db];
                database.traces.share();
                (db, database.traces.clone(), database.swapped_version)
            });
            undo.changes.push(Before::Swap(Box::new(before)));
        }
    }

    /// Called before a library of functions changes.
    pub(super) fn keep_library(&mut self, name: &str) {
        if let Some(undo) = &mut self.walks.undo {
            let library = self.scripts.libraries.get(name).cloned();
            undo.changes.push(Before::Library { name: name.to_owned(), library });
        }
    }

    /// Called before a setting changes.
    pub(super) fn keep_directory(&mut self) {
        if let Some(undo) = &mut self.walks.undo {
            undo.directory.get_or_insert_with(|| self.meta.directory.clone());
        }
    }
}
