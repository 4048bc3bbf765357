//! A mirror that gets only the recorded changes equals the keyspace, however its keys change.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_data::index_definition::{Definition, KeyType};
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::{Coverage, Keyspace, NoHost, PendingChanges, Random, TxnId, Value};

use crate::families::lines::Lines;
use crate::parallel::Pool;
use crate::replica::{Replica, TERM};
use crate::shards::{Shard, drive, line, steps};

fn definition(key_type: KeyType, prefixes: &[&str]) -> Definition {
    let parsed = Definition::parse(&["index", "SCHEMA", "f", "TAG"].map(str::as_bytes)).unwrap();
    Definition { key_type, prefixes: prefixes.iter().map(|prefix| Vec::from(*prefix)).collect(), ..parsed }
}

/// All documents of one database.
#[derive(Default)]
pub(crate) struct Mirror {
    documents: BTreeMap<Vec<u8>, String>,
    pub(crate) builds: usize,
    pub(crate) changes: usize,
}

impl Mirror {
    /// Takes up to `most` expiries and changes.
    fn follow(&mut self, keyspace: &Keyspace, db: usize, most: usize) {
        let Some(mut reader) = keyspace.read_changes(db) else {
            let definitions = [KeyType::Hash, KeyType::Json].map(|key_type| definition(key_type, &[""]));
            keyspace.start_recording(db, &Arc::new(Coverage::new(&definitions)));
            (self.documents, self.builds) = (documents(keyspace, db), self.builds + 1);
            return;
        };
        reader.record_expired(most);
        for key in Vec::from_iter(std::iter::from_fn(|| reader.pop()).take(most)) {
            self.changes += 1;
            match reader.document(&key) {
                Some(value) => self.documents.insert(key.name().to_vec(), format!("{value:?}")),
                None => self.documents.remove(key.name()),
            };
        }
    }

    /// Takes all changes, and compares.
    pub(crate) fn check(&mut self, keyspace: &Keyspace, db: usize) {
        self.follow(keyspace, db, usize::MAX);
        assert_eq!(self.documents, documents(keyspace, db), "after entry {}", keyspace.index());
        assert!(self.documents.keys().all(|key| keyspace.exists_at(db, key, 0)));
        assert_eq!(keyspace.pending_changes(db), Some(PendingChanges::default()));
    }
}

fn documents(keyspace: &Keyspace, db: usize) -> BTreeMap<Vec<u8>, String> {
    let text = |(_, key, value): (u64, &[u8], &Value)| (key.to_vec(), format!("{value:?}"));
    keyspace.read_changes(db).unwrap().documents(0..=u64::MAX).map(text).collect()
}

/// A write of `hash:0` to `hash:3`.
fn hash_write(random: &mut Random) -> String {
    let (key, n) = (format!("hash:{}", random.below(4)), 1 + random.below(30));
    match random.below(16) {
        0..4 => format!("PEXPIRE {key} {n}"),
        4..6 => format!("PERSIST {key}"),
        6 => format!("HSETEX {key} PX {n} FIELDS 1 f {n}"),
        7 => format!("SET {key} x PX 5"),
        8 => format!("DEL {key}"),
        _ => format!("HSET {key} f {n}"),
    }
}

#[test]
pub(crate) fn the_mirror_follows_commands_of_all_families() {
    for seed in 0..4 {
        let (mut r, mut lines, pool) = (Replica::new(seed as u8), Lines::new(seed), Pool::new(1, seed));
        let mut mirrors = <[Mirror; 2]>::default();
        assert_eq!(r.run(0, &format!("DEBUG SET-ACTIVE-EXPIRE {}", seed.min(1))), "+OK");
        for _ in 0..400 {
            let mut batch = BatchBuilder::new();
            for _ in 0..=lines.below(12) {
                let words = match lines.below(200) {
                    0 => line(["SWAPDB 0 1", "FLUSHDB"][lines.below(2)]),
                    1..10 => line(
                        ["\\0evict hash:1", "\\0leave hash:2", "MOVE hash:3 1", "RENAME hash:0 hash:1"]
                            [lines.below(4)],
                    ),
                    10..60 => line(&hash_write(&mut lines.random)),
                    60..90 => lines.of_modules(),
                    _ => lines.next(),
                };
                batch.command(lines.below(2), &Vec::from_iter(words.iter().map(Vec::as_slice)));
            }
            r.time_ms += lines.random.below(8);
            let payload = batch.finish(&r.header());
            r.keyspace.apply_with(
                r.keyspace.index() + 1,
                TERM,
                &payload,
                &mut NoHost,
                (seed >= 2).then_some(&pool as _),
            );
            for (db, mirror) in mirrors.iter_mut().enumerate() {
                match lines.below(4) {
                    most @ 0..2 => mirror.follow(&r.keyspace, db, most),
                    _ => mirror.check(&r.keyspace, db),
                }
            }
        }
        assert!(
            mirrors.iter().all(|mirror| mirror.changes > 100 && (2..40).contains(&mirror.builds)),
            "seed {seed}"
        );
        assert_eq!(pool.used.get() > 0, seed >= 2);
    }
}

/// Keys expire under locks, transactions commit as of an earlier time, and scripts that meet a lock are
/// rolled back.
#[test]
pub(crate) fn the_mirror_follows_locked_keys() {
    for seed in 0..4 {
        let (mut s, mut random, mut mirror) = (Shard::new(0, 1), Random::new(seed), Mirror::default());
        assert_eq!(s.run(&format!("DEBUG SET-ACTIVE-EXPIRE {}", seed % 2)), "+OK");
        let (mut held, mut commits) = (None, 0);
        for n in 1..1000 {
            s.time_ms += random.below(4);
            match (random.below(8), held) {
                (0, None) => {
                    let tid = TxnId { node: 8, start: 1, n };
                    held = (s.prepare(tid, &["hash:0", "hash:1", "hash:2"]) == "+HELD")
                        .then_some((tid, s.time_ms));
                }
                (0, Some((tid, time_ms))) => {
                    let writes = [(); 3].map(|()| hash_write(&mut random).replace("hash:3", "hash:0"));
                    let writes = steps(&writes.each_ref().map(String::as_str));
                    assert_eq!(
                        s.run_line(drive("part", tid, &[time_ms.to_string().as_bytes(), &writes])),
                        "+DONE"
                    );
                    (held, commits) = (None, commits + 1);
                }
                (1, _) => {
                    _ = s.run("EVAL redis.pcall('HINCRBY','hash:3','f',1);redis.call('EXISTS','hash:0') 0")
                }
                _ => _ = s.run(&hash_write(&mut random)),
            }
            match random.below(4) {
                most @ 0..2 => mirror.follow(&s.keyspace, 0, most as usize),
                _ => mirror.check(&s.keyspace, 0),
            }
        }
        assert!(commits > 30 && mirror.builds == 1, "{commits} commits");
    }
}

#[test]
fn only_covered_documents_are_recorded_and_each_once() {
    let (mut r, coverage) = (Replica::new(1), Arc::new(Coverage::new([&definition(KeyType::Hash, &["d:"])])));
    r.run(0, "HSET d:0 f v");
    assert_eq!(r.keyspace.pending_changes(0), None);
    r.keyspace.start_recording(0, &coverage);
    r.exec(&[], &["SET d:1 v", "JSON.SET d:2 $ 1", "HSET d f v", "HSET e:1 f v", "PEXPIRE d:0 5000"]);
    assert_eq!((r.keyspace.pending_changes(0), coverage.changes(0)), (Some(PendingChanges::default()), 1));

    let churn = |r: &mut Replica, suffix: &str| {
        let script = format!(
            "for n = 1, 200 do local k = ARGV[1] .. {suffix} redis.call('HSET', k, 1, 1) redis.call('DEL', \
             k) end"
        );
        r.run_args(0, &[b"EVAL", script.as_bytes(), b"0", &b"d:".repeat(50_000)]);
        r.keyspace.pending_changes(0).map(|pending| (pending.keys, pending.retained_bytes))
    };
    coverage.set_document_bytes(0, 150);
    assert_eq!(churn(&mut r, "1"), Some((1, 150)));
    assert_eq!(churn(&mut r, "n"), None, "too many removed keys end the recording");
}

#[test]
fn the_prefix_tree_agrees_with_the_definitions() {
    let mut random = Random::new(1);
    let mut word = || String::from_iter((0..random.below(7)).map(|_| ['a', 'b'][random.below(2) as usize]));
    for count in 0..30 {
        let definitions = Vec::from_iter((0..count).map(|_| definition(KeyType::Hash, &[&word(), &word()])));
        let coverage = Coverage::new(&definitions);
        for key in std::iter::repeat_with(&mut word).take(50) {
            let mut found = Vec::from_iter(coverage.of_key(key.as_bytes()));
            found.sort_unstable();
            assert_eq!(
                found,
                Vec::from_iter((0..count).filter(|n| definitions[*n].covers(key.as_bytes()))),
                "{key}"
            );
        }
    }
}

#[test]
fn a_key_is_recorded_exactly_if_it_has_a_prefix_of_any_length() {
    let mut random = Random::new(1);
    let mut word = |most: u64| {
        String::from_iter((0..random.below(most)).map(|_| if random.below(8) == 0 { 'b' } else { 'a' }))
    };
    for _ in 0..40 {
        let (mut r, index) = (Replica::new(1), definition(KeyType::Hash, &[&word(11), &word(11)]));
        r.keyspace.start_recording(0, &Arc::new(Coverage::new([&index])));
        for _ in 0..40 {
            let key = word(14) + "c";
            r.run(0, &format!("HSET {key} f v"));
            let is_recorded = r.keyspace.read_changes(0).unwrap().pop().is_some();
            assert_eq!(is_recorded, index.covers(key.as_bytes()), "{key}");
        }
    }
}

/// The versions that only an index holds must not use up the limit of read snapshots.
#[test]
fn a_read_view_is_not_charged_for_the_clones_of_an_index() {
    let (mut r, coverage) = (Replica::new(1), Arc::new(Coverage::new([&definition(KeyType::Hash, &[""])])));
    r.keyspace.start_recording(0, &coverage);
    let write = |r: &mut Replica, byte| {
        r.time_ms += 1;
        r.run_args(0, &[b"HSET", b"h", b"f", &[byte; 10_000]]);
        let mut reader = r.keyspace.read_changes(0).unwrap();
        reader.pop().and_then(|key| reader.document(&key).cloned())
    };
    let mut _clone = write(&mut r, 0);
    r.keyspace.set_history(0, 1 << 30, r.time_ms);
    let _view = r.keyspace.open_view(None).unwrap();
    for byte in 1..50 {
        _clone = write(&mut r, byte);
    }
    assert!((10_000..30_000).contains(&r.keyspace.retained().views), "{:?}", r.keyspace.retained());
}
