//! Commands that need keys of several shards.
//!
//! Each shard is a [`Keyspace`] of its own, fed by its own log. A bench is a small one beside them, with clones of the keys that a command
//! or a transaction needs, which do not change in their shards meanwhile. There it runs as anywhere, which yields the reply, and for each
//! shard the [steps](crate::take_step) that have the same effect on it.
//!
//! ```text
//! begin ─▶ run ─▶ missing? hold these keys, load them, run again
//!              ─▶ steps for each shard, the reply is written ─▶ clear
//! ```

pub(crate) mod excerpt;
mod needs;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_script::{LogLine, Sha};

use self::needs::Needs;
use crate::{
    command::{reach::script_of, reply::Reply, steps::put_step},
    entry::{
        apply::{Host, NoHost},
        batch::{BatchBuilder, Element, Header, patch_header},
        stop::lines,
    },
    state::{
        captures::Capture,
        counters::Usage,
        database::Database,
        division::Division,
        job_counts::Counts,
        keyspace::{Keyspace, Meta},
        leases::Leases,
        news::Interest,
        notebook::{All, Notebook},
        reports::Reported,
        sessions::Sessions,
        settings::is_common,
        table::Record,
        waiters::{WaiterId, WaitsFor},
    },
};

/// The term of a bench: it has no leaders.
const TERM: u64 = 1;

/// A longer command line leaves no buffer behind.
const BUFFER_MAX: usize = 1 << 20;

/// See the module.
#[derive(Debug)]
pub struct Bench {
    keyspace: Keyspace,
    /// What is carried out, as a batch.
    payload: Vec<u8>,
    needs: Needs,
    loaded: Loaded,
}

/// What a run begins with.
#[derive(Debug, Default)]
struct Loaded {
    /// With their databases and hashes.
    records: Vec<(usize, u64, Record)>,
    leases: Leases,
    sessions: Sessions,
    captures: Vec<Capture>,
    /// By shard: how many jobs each user has there.
    job_counts: BTreeMap<usize, Arc<Counts>>,
    last_token: u64,
    grace_ms: u64,
    /// The shards that all this is known of, and at which entries.
    followed: BTreeSet<(usize, u64)>,
}

/// What has become of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ran {
    /// Keys that it needs and the bench does not have: nothing was answered. Load them and run it again.
    pub missing: Vec<Vec<u8>>,
    /// It depends on all keys there are: nothing was answered. Hold all, load them if it says so, and run it again.
    pub needs_all: Option<All>,
    /// A command waits for a key. It has answered and changed nothing.
    pub waits: Option<Waits>,
    /// By shard, what it does there. None: it only reads.
    pub steps: BTreeMap<usize, Vec<u8>>,
}

/// A command that waits for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waits {
    /// So many milliseconds, or (0) for ever.
    pub timeout_ms: u64,
    /// What it is from now on: `$` of an XREAD, for example, means what was last when it came.
    pub line: Vec<Vec<u8>>,
    /// The keys that it waits for,
    pub keys: Vec<Vec<u8>>,
    /// and what they have to hold.
    pub kind: WaitsFor,
}

impl Ran {
    /// Whether it counts: everything was there.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.missing.is_empty() && self.needs_all.is_none()
    }
}

impl Default for Bench {
    fn default() -> Self {
        Self::new()
    }
}

impl Bench {
    /// An empty one, to be used again and again.
    #[must_use]
    pub fn new() -> Self {
        let mut keyspace = Keyspace::new(1);
        keyspace.set_interest(Interest { messages: true, keys: true });
        keyspace.notebook = Some(Box::default());
        let payload = BatchBuilder::new().finish(&Header::default());
        Self { keyspace, payload, needs: Needs::default(), loaded: Loaded::default() }
    }

    /// Begins anew, with commands or transactions, before them perhaps a `\0listeners`. That watched keys
    /// have not changed is looked at elsewhere.
    pub fn begin(&mut self, division: Arc<Division>, elements: &[Element<'_>]) {
        self.clear();
        self.needs = Needs::of(elements);
        let numbers = self.needs.numbers(&division);
        self.notebook().begin(division, numbers);
        let mut batch = BatchBuilder::with_buffer(std::mem::take(&mut self.payload));
        elements.iter().for_each(|element| needs::put(&mut batch, element));
        self.payload = batch.finish(&Header::default());
    }

    /// Has from now on what a shard holds under a key, in all databases; or knows that there is nothing.
    pub fn load(&mut self, shard: &Keyspace, key: &[u8]) {
        if !self.notebook().learn(key) {
            return;
        }
        let (number, hash) = (self.notebook().division.shard_of(key), shard.hash(key));
        let into_key = shard.gazette.notes.captures.iter().filter(|capture| *capture.key == *key);
        self.notebook().captures.extend(into_key.cloned());
        let loaded = &mut self.loaded;
        for (db, database) in shard.databases.iter().enumerate() {
            if !database.table.is_empty() {
                loaded.records.extend(database.table.get(hash, key).map(|record| (db, hash, record.clone())));
            }
            if let Some(lease) = shard.meta.leases.get(db, key) {
                loaded.leases.put(db, key, lease);
            }
        }
        self.follow(shard, number);
    }

    /// Knows from now on that nobody changes any key of any shard meanwhile.
    pub fn hold_all(&mut self) {
        self.notebook().holds_all = true;
    }

    /// Has from now on all keys of the shard with this number.
    pub fn load_all(&mut self, number: usize, shard: &Keyspace) {
        for (db, database) in shard.databases.iter().enumerate() {
            for (hash, record) in database.table.iter_from(0) {
                if !self.notebook().knows(record.key.as_bytes()) {
                    self.loaded.records.push((db, hash, record.clone()));
                }
            }
        }
        let loaded = &mut self.loaded;
        shard.meta.leases.iter().for_each(|((db, key), lease)| loaded.leases.put(*db, key, *lease));
        self.notebook().learn_all(number);
        let into_own = shard.gazette.notes.captures.iter().filter(|capture| shard.owns(&capture.key));
        self.notebook().captures.extend(into_own.cloned());
        self.follow(shard, number);
    }

    /// Knows what a shard knows beside keys.
    fn follow(&mut self, shard: &Keyspace, number: usize) {
        let loaded = &mut self.loaded;
        if !loaded.followed.insert((number, shard.index())) {
            return;
        }
        loaded.last_token = loaded.last_token.max(shard.meta.last_token);
        loaded.job_counts.insert(number, shard.alarms.owners.totals());
        loaded.grace_ms = loaded.grace_ms.max(shard.meta.grace_ms);
        for capture in shard.gazette.notes.captures.iter() {
            if !loaded.captures.contains(capture) {
                loaded.captures.push(capture.clone());
            }
        }
        let numbers = self.keyspace.notebook.iter().flat_map(|notebook| &notebook.numbers);
        for ((session, n), _) in numbers.filter(|(_, remembers)| **remembers == number) {
            loaded.sessions.follow(&shard.meta.sessions, *session, *n);
        }
    }

    /// Carries it out as an entry of the log would, with settings, users, scripts and functions as `home`, one of the shards, has them now. Of
    /// the header count time, seed, and what there is too little of.
    ///
    /// What the host gets counts only if nothing is missing. It hears of nobody who waits.
    pub fn run(&mut self, home: &Keyspace, header: &Header, host: &mut dyn Host) -> Ran {
        let notebook = self.keyspace.notebook.get_or_insert_default();
        let missing: BTreeSet<_> = self.needs.keys.iter().filter(|key| !notebook.knows(key)).collect();
        if !missing.is_empty() {
            return Ran { missing: missing.iter().map(|key| key.to_vec()).collect(), ..Ran::default() };
        }
        notebook.teller = home.shard();
        self.follow(home, home.shard());
        let semantics = home.meta.level;
        let header = Header {
            semantics,
            term: TERM,
            origin_node: 0,
            origin_start: 1,
            origin_epoch: 0,
            origin_seq: 1,
            ..*header
        };
        patch_header(&mut self.payload, &header);
        let mut slept_ms = 0;
        if self.needs.may_search || self.needs.has_locals {
            // Nothing is counted, or done to a session, before it is known that nothing is missing.
            let ran = self.apply(home, &mut NoHost, &mut 0);
            if !ran.is_whole() {
                return ran;
            }
        }
        let ran = self.apply(home, host, &mut slept_ms);
        if slept_ms > 0 {
            host.debug_sleep(slept_ms);
        }
        ran
    }

    /// The steps that give a shard the scripts that have just run here, if it lacks them.
    #[must_use]
    pub fn scripts_for(&self, elements: &[Element<'_>], shard: &Keyspace) -> Vec<u8> {
        let (mut steps, elements) = (Vec::new(), elements.iter().filter(|_| self.needs.has_scripts));
        let lacking: BTreeSet<Sha> = elements.flat_map(|element| shard.lacking_scripts(element)).collect();
        for source in lacking.iter().filter_map(|sha| self.keyspace.scripts.source(sha)) {
            put_step(&mut steps, 0, 0, 0, &[b"\0script", &source]);
        }
        steps
    }

    /// What was looked up for clients, and how often something was answered again that was carried out once.
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.keyspace.usage()
    }

    /// What scripts have said to the log of this node since the last call.
    pub fn take_script_lines(&mut self) -> Vec<LogLine> {
        self.keyspace.take_script_lines()
    }

    /// What jobs have done in the last run.
    #[must_use]
    pub fn take_reports(&self) -> Reported {
        self.keyspace.take_reports()
    }

    /// Lets go of all values: as long as it has them, they take memory, and changes of them more time.
    pub fn clear(&mut self) {
        self.loaded = Loaded::default();
        if self.payload.len() > BUFFER_MAX {
            self.payload = BatchBuilder::new().finish(&Header::default());
        }
        self.empty();
    }

    fn notebook(&mut self) -> &mut Notebook {
        self.keyspace.notebook.get_or_insert_default()
    }

    fn apply(&mut self, home: &Keyspace, host: &mut dyn Host, slept_ms: &mut u64) -> Ran {
        self.empty();
        self.fill(home);
        // Of a run that did not count.
        drop(self.take_reports());
        let mut stage = Stage { host, waits: None, slept_ms };
        self.keyspace.apply(self.keyspace.index() + 1, TERM, &self.payload, &mut stage);
        let waits = stage.waits.and_then(|(id, timeout_ms)| {
            let waiter = self.keyspace.waiters.get(self.keyspace.waiters.number_of(id)?)?;
            let [line, keys] = [&waiter.args[..], waiter.keys()]
                .map(|words| words.iter().map(|word| word.to_vec()).collect());
            Some(Waits { timeout_ms, line, keys, kind: waiter.kind })
        });
        let notebook = self.notebook();
        let (missing, needs_all) = notebook.take_missing();
        let missing: Vec<Vec<u8>> = missing.into_iter().map(Vec::from).collect();
        let steps = std::mem::take(&mut notebook.steps);
        let counts = missing.is_empty() && needs_all.is_none() && waits.is_none();
        Ran { missing, needs_all, waits, steps: if counts { steps } else { BTreeMap::new() } }
    }

    fn empty(&mut self) {
        let keyspace = &mut self.keyspace;
        for database in &mut keyspace.databases {
            // Nobody watches here.
            database.swapped_version = 0;
            if !database.table.is_empty() {
                database.take_contents();
            }
        }
        (keyspace.waiters, keyspace.alarms) = Default::default();
        keyspace.take_garbage(usize::MAX);
    }

    /// Gives the keyspace what a run begins with.
    fn fill(&mut self, home: &Keyspace) {
        let (keyspace, loaded, theirs) = (&mut self.keyspace, &self.loaded, &home.meta);
        keyspace.meta = Meta {
            level: theirs.level,
            version: keyspace.meta.version,
            index: keyspace.meta.index,
            hash_key: theirs.hash_key,
            cluster_id: theirs.cluster_id,
            last_token: loaded.last_token,
            grace_ms: loaded.grace_ms,
            timed_term: TERM,
            sessions: loaded.sessions.clone(),
            leases: loaded.leases.clone(),
            directory: std::mem::take(&mut keyspace.meta.directory),
            users: theirs.users.clone(),
            ..Meta::default()
        };
        // Here all keys are together.
        let settings = || theirs.directory.iter().filter(|(name, _)| is_common(name.as_bytes()));
        if keyspace.settings.rules.hash(b"") != home.settings.rules.hash(b"")
            || !settings().eq(&keyspace.meta.directory)
        {
            keyspace.meta.directory = settings().map(|(name, value)| (name.clone(), value.clone())).collect();
            keyspace.follow_settings();
        }
        keyspace.alarms.owners.of_shards.clone_from(&loaded.job_counts);
        keyspace.gazette.notes.captures = loaded.captures.as_slice().into();
        if self.needs.has_scripts {
            keyspace.scripts.follow(&home.scripts);
        }
        keyspace.databases.resize_with(home.databases(), Database::new);
        for (db, hash, record) in &loaded.records {
            keyspace.databases[*db].insert(*hash, record.clone());
        }
        self.notebook().begin_run();
    }
}

/// The host of a run, which gets what is for a client.
struct Stage<'a> {
    host: &'a mut dyn Host,
    waits: Option<(WaiterId, u64)>,
    slept_ms: &'a mut u64,
}

impl Host for Stage<'_> {
    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.host.reply(n, run);
    }

    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        self.host.before(n, keyspace);
    }

    fn local(&mut self, n: usize, number: u64) {
        self.host.local(n, number);
    }

    fn waits(&mut self, _: usize, id: WaiterId, timeout_ms: u64) {
        self.waits = Some((id, timeout_ms));
    }

    fn debug_sleep(&mut self, ms: u64) {
        *self.slept_ms += ms;
    }
}

impl Keyspace {
    /// Whether an element has to do with scripts of which only the first shard can tell: it knows all.
    #[must_use]
    pub fn lacks_scripts(&self, element: &Element<'_>) -> bool {
        let asks = |args: &[&[u8]]| args[0].eq_ignore_ascii_case(b"script") || args[0] == b"\0call";
        self.lacking_scripts(element).next().is_some()
            || lines(element).any(asks)
            || self.is_hollow() && Needs::of(std::slice::from_ref(element)).has_scripts
    }

    fn lacking_scripts(&self, element: &Element<'_>) -> impl Iterator<Item = Sha> {
        lines(element).filter_map(script_of).filter(|sha| self.scripts.source(sha).is_none())
    }
}
