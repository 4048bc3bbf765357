//! Random client programs read, decide and write on both sides of a fork. A default replay never destroys a
//! newer write (R196).
//!
//! The oracle knows nothing of footprints. It runs each applied program again on a model of the cluster, at
//! the moment of its replay. Unless the program only adds, it must get the replies that its client got, and
//! no newer program may have written its keys.

use std::collections::{BTreeMap, BTreeSet};

use quorate_inject::{Bug, inject};
use quorate_keyspace::batch::{BatchBuilder, Watch};
use quorate_keyspace::lost_writes::LostWrites;
use quorate_keyspace::lost_writes::replay::Options;
use quorate_keyspace::{Keyspace, Random};
use quorate_resp::Value;

use super::replayer::{Replay, Target, Write, decode_file, read};
use crate::regions::group::Group;
use crate::regions::shared_state::take_over_from_east;
use crate::regions::{EAST, WEST};
use crate::replica::{Replica, START_MS, TERM};

/// The number of keys of each type. Every second one has a home in active-active regions.
const KEYS: u64 = 6;

fn key(kind: char, number: u64) -> String {
    format!("{}{kind}{number}", if number.is_multiple_of(2) { "home:" } else { "" })
}

fn words(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

/// One transaction of a client.
#[derive(Clone, Debug, Default)]
struct Program {
    /// The client watches this counter, and puts its value plus 1 in place of `NEXT`.
    watched: Option<String>,
    lines: Vec<String>,
    keys: Vec<String>,
    only_adds: bool,
}

impl Program {
    fn random(random: &mut Random) -> Self {
        let [a, b, list, other, hash] = ['n', 'n', 'l', 'l', 'h'].map(|kind| key(kind, random.below(KEYS)));
        let n = 1 + random.below(3);
        let script =
            |source: String| format!("EVAL {} 0", source.replace("call", "redis.call").replace(' ', "\t"));

        let choice = random.below(17);
        let (lines, keys) = match choice {
            0 => (format!("INCRBY {a} {n}"), vec![&a]),
            1 => (format!("RPUSH {list} {n}; HINCRBY {hash} f {n}"), vec![&list, &hash]),
            2 => (format!("SET {b} NEXT"), vec![&a, &b]),
            3 => (format!("INCRBY {b} NEXT"), vec![&a, &b]),
            4 => (format!("SET {a} {n}"), vec![&a]),
            5 => (format!("INCR {a}; DECR {a}"), vec![&a]),
            6 => (format!("GETDEL {a}"), vec![&a]),
            7 => (format!("LRANGE {list} 0 -1; DEL {list}"), vec![&list]),
            8 => (format!("RPUSH {list} 0; LMOVE {list} {other} LEFT RIGHT"), vec![&list, &other]),
            9 => (format!("GET {a}; COPY {a} {b} REPLACE"), vec![&a, &b]),
            10 => (format!("HLEN {hash}; PEXPIREAT {hash} {}", START_MS + 9_000_000), vec![&hash]),
            11 => (
                script(format!("if (call('GET','{a}') or 0)+0>0 then return call('DECR','{a}') end")),
                vec![&a],
            ),
            12 => (script(format!("return call('INCRBY','{b}',call('LLEN','{list}'))")), vec![&b, &list]),
            13 => (script(format!("return call('HSET','{hash}',call('INCR','{a}'),{n})")), vec![&a, &hash]),
            14 => (format!("INCR {a}; DEL {a}"), vec![&a]),
            15 => (format!("RPUSH {list} {n}; RPOP {list}"), vec![&list]),
            _ => {
                (script(format!("return call('SET','{b}',(call('GET','{a}') or 0)+{n},'GET')")), vec![&a, &b])
            }
        };
        Self {
            watched: lines.contains("NEXT").then(|| a.clone()),
            lines: lines.split("; ").map(Into::into).collect(),
            keys: keys.into_iter().cloned().collect(),
            only_adds: matches!(choice, 0 | 1 | 5),
        }
    }

    fn batch(&self, keyspace: &Keyspace) -> BatchBuilder {
        let mut next = 1;
        let watch = self.watched.as_ref().map(String::as_bytes).map(|key| {
            next += read(keyspace, 0, &[b"GET", key]).as_str().map_or(0, |text| text.parse::<i64>().unwrap());
            let (as_of_version, existed) = keyspace.watch_token(0, key, 0);
            Watch { db: 0, key, as_of_version, existed }
        });

        let mut batch = BatchBuilder::new();
        batch.begin_transaction(watch.as_slice(), self.lines.len());
        self.lines
            .iter()
            .for_each(|line| batch.step_command(0, &words(&line.replace("NEXT", &next.to_string()))));
        batch
    }

    fn run(&self, replica: &mut Replica) -> String {
        replica.apply(self.batch(&replica.keyspace)).concat()
    }
}

/// The digest of each key that exists.
fn contents(keyspace: &Keyspace) -> BTreeMap<String, Value> {
    let keys = ['n', 'l', 'h'].into_iter().flat_map(|kind| (0..KEYS).map(move |number| key(kind, number)));
    let existing = keys.filter(|key| keyspace.exists_at(0, key.as_bytes(), 0));
    existing
        .map(|key| (key.clone(), read(keyspace, 0, &[b"DEBUG", b"DIGEST-VALUE", key.as_bytes()])))
        .collect()
}

fn replica_after(programs: &[Program]) -> Replica {
    let mut replica = Replica::new(0);
    programs.iter().for_each(|program| drop(program.run(&mut replica)));
    replica
}

/// The side of the fork that survives.
enum Cluster {
    Timeline(Box<Replica>),
    Regions(Box<Group>),
}

impl Cluster {
    fn of_timelines(shared: &[Program], lost: &[Program]) -> (Self, Vec<Write>) {
        let mut old = replica_after(shared);
        let mut recorder = LostWrites::new(replica_after(shared).keyspace, START_MS);
        let mut writes = Vec::new();
        for program in lost {
            let payload = program.batch(&old.keyspace).finish(&old.header());
            writes.extend(recorder.apply(old.keyspace.index() + 1, TERM, Some(&payload)).unwrap());
            program.run(&mut old);
        }
        writes.extend(recorder.finish());
        (Self::Timeline(replica_after(shared).into()), decode_file(writes))
    }

    /// With `detaches`, the partition outlasts the histories, so the checkpoint has the old values.
    fn of_regions(shared: &[Program], lost: &[Program], detaches: bool) -> (Self, Vec<Write>) {
        let run = |group: &mut Group, program: &Program| {
            drop(group.apply(EAST, program.batch(&group.regions[EAST].leader.keyspace)))
        };
        let mut group = Group::new(2);
        if detaches {
            group.history_bytes_max = 1;
        }
        shared.iter().for_each(|program| run(&mut group, program));
        group.settle();
        group.cut(EAST, WEST);
        for program in lost {
            run(&mut group, program);
            group.pass(200, 200);
        }
        let file = take_over_from_east(&mut group);
        (Self::Regions(group.into()), file)
    }

    fn apply(&mut self, batch: BatchBuilder) -> String {
        match self {
            Self::Timeline(replica) => replica.apply(batch).concat(),
            Self::Regions(group) => group.apply(WEST, batch),
        }
    }
}

/// The cluster with its clients and the oracle.
struct Checked {
    cluster: Cluster,
    model: Replica,
    random: Random,
    /// The lost programs that are not applied, by their marker keys, with the replies that their clients got.
    pending: BTreeMap<String, (Program, String)>,
    /// The keys that newer programs have changed.
    newer_keys: BTreeSet<String>,
    live_writes: u64,
    violations: Vec<String>,
}

impl Checked {
    fn run_newer(&mut self, program: &Program) {
        let watches = Vec::from_iter(program.keys.iter().map(|key| (key, self.model.watch(key))));
        assert_eq!(self.cluster.apply(program.batch(self.keyspace())), program.run(&mut self.model));

        for (key, watch) in watches {
            if self.model.keyspace.watch_broken(0, watch.key, watch.as_of_version, watch.existed) {
                self.newer_keys.insert(key.clone());
            }
        }
        if let Cluster::Regions(group) = &mut self.cluster {
            group.pass(200, 200);
        }
    }
}

impl Target for Checked {
    fn keyspace(&self) -> &Keyspace {
        match &self.cluster {
            Cluster::Timeline(replica) => &replica.keyspace,
            Cluster::Regions(group) => &group.regions[WEST].leader.keyspace,
        }
    }

    fn execute(&mut self, db: usize, line: &[&[u8]]) -> String {
        if let Some((program, told)) = self.pending.remove(&*String::from_utf8_lossy(line[1])) {
            let replies = program.run(&mut self.model);
            if !program.only_adds
                && (replies != told || program.keys.iter().any(|key| self.newer_keys.contains(key)))
            {
                self.violations.push(format!(
                    "{program:?} got {told}, and now {replies}, after writes of {:?}",
                    self.newer_keys
                ));
            }
        }
        let mut batch = BatchBuilder::new();
        batch.command(db, line);
        self.cluster.apply(batch)
    }

    fn before_transaction(&mut self) {
        if self.live_writes > 0 && self.random.below(3) == 0 {
            let program = Program::random(&mut self.random);
            self.run_newer(&program);
            self.live_writes -= 1;
        }
    }
}

/// Returns the violations of one run.
fn violations(seed: u64, has_regions: bool) -> Vec<String> {
    let mut random = Random::new(seed);
    let [shared, mut lost, newer] =
        [15, 14, seed % 5].map(|count| Vec::from_iter((0..count).map(|_| Program::random(&mut random))));

    // Each lost program ends by incrementing a key of its own, which shows when it is applied.
    let mut old = replica_after(&shared);
    let mut pending = BTreeMap::new();
    for (number, program) in lost.iter_mut().enumerate() {
        let marker = format!("applied:{number:02}");
        program.lines.push(format!("INCR {marker}"));
        pending.insert(marker, (program.clone(), program.run(&mut old)));
    }

    let (cluster, file) = if has_regions {
        Cluster::of_regions(&shared, &lost, seed.is_multiple_of(2))
    } else {
        Cluster::of_timelines(&shared, &lost)
    };
    let model = replica_after(&shared);
    let mut checked = Checked {
        cluster,
        model,
        random,
        pending,
        newer_keys: BTreeSet::new(),
        live_writes: seed % 3,
        violations: Vec::new(),
    };

    newer.iter().for_each(|program| checked.run_newer(program));

    // The first run is interrupted, and the third has nothing left to apply.
    let mut replay = Replay { file: &file, batch_writes: 1 + checked.random.below(5) as usize, done: 0 };
    let mut listed = Vec::new();
    for last in [checked.random.below(14) as usize, file.len(), file.len()] {
        listed = replay.run(&mut checked, Options::default(), last);
    }

    let mut violations = std::mem::take(&mut checked.violations);
    if contents(checked.keyspace()) != contents(&checked.model.keyspace) {
        violations.push("the keys are not those of running the newer and the applied programs".into());
    }
    // The file has one write for each program, and then those that complete TTLs.
    let is_listed = |number: usize| {
        listed.iter().any(|line| line.starts_with(&format!("-CONFLICT write {}:", number + 1)))
    };
    let has_failure = listed.iter().any(|line| !line.starts_with("-CONFLICT write "));
    if has_failure
        || (0..lost.len())
            .any(|number| is_listed(number) != checked.pending.contains_key(&format!("applied:{number:02}")))
    {
        violations.push(format!("not applied: {:?}, listed: {listed:?}", checked.pending));
    }

    // Withholding everything would pass the other checks.
    let mut withheld_keys = BTreeSet::new();
    for (program, _) in checked.pending.values() {
        let is_reason =
            |key| withheld_keys.contains(key) || (!program.only_adds && checked.newer_keys.contains(key));
        if !program.keys.iter().any(is_reason) {
            violations.push(format!("{program:?} is withheld without a reason: {listed:?}"));
        }
        withheld_keys.extend(&program.keys);
    }
    violations
}

#[test]
fn a_default_replay_never_destroys_a_newer_write() {
    let seeds = if std::env::var_os("QUORATE_LONG").is_some() { 1000 } else { 60 };
    for seed in 0..seeds {
        for has_regions in [false, true] {
            assert_eq!(violations(seed, has_regions), [""; 0], "seed {seed}, regions: {has_regions}");
        }
    }
}

#[test]
fn the_programs_find_each_injected_bug() {
    let in_both = [
        Bug::ReplayIgnoresReads,
        Bug::ReplayIgnoresWithheldWrites,
        Bug::ReplayDoesNotWatch,
        Bug::ReplayComparesOnlyValues,
        Bug::ReplayMissesDeletions,
    ];
    let cases = in_both.into_iter().flat_map(|bug| [(bug, false), (bug, true)]);
    for (bug, has_regions) in cases.chain([(Bug::ReplayMissesUnseenChangesets, true)]) {
        let _bug = inject(Some(bug));
        assert!(
            (0..60).any(|seed| !violations(seed, has_regions).is_empty()),
            "{bug:?}, regions: {has_regions}"
        );
    }
}
