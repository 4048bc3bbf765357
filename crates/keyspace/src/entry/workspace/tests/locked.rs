//! The differential test with all shards locked: discovery runs, and the limit on copies.

use std::collections::BTreeSet;

use super::{Both, Client, SHARDS, describe, run_on, seeds};
use crate::batch::{Element, Header, Step};
use crate::{AllKeys, RunResult, SlotMap, shard};

/// The gateway node of a transaction that has locked all shards.
#[derive(Clone, Copy)]
pub(super) struct Locked {
    copy_bytes_max: u64,
    /// Whether any request has loaded all keys.
    has_loaded_all: bool,
}

impl Both {
    pub(super) fn with_locks(seed: u64) -> Self {
        let mut both = Self::new(seed);
        both.locked = Some(Locked { copy_bytes_max: u64::MAX, has_loaded_all: false });
        both
    }

    fn locked(&mut self) -> &mut Locked {
        self.locked.as_mut().expect("all shards are locked")
    }

    pub(super) fn run_with_discovery(
        &mut self,
        element: &Element<'_>,
        header: &Header,
        client: &mut Client,
    ) -> RunResult {
        let mut keys = BTreeSet::from_iter(element.keys().map(<[u8]>::to_vec));
        let mut loads_all = false;
        let elements = std::slice::from_ref(element);
        for round in 0..20 {
            self.begin_with(elements, &keys, loads_all);
            let ran = self.workspace.run(&self.shards[0], header, client);
            if ran.is_complete() || ran.is_refused() {
                self.rounds = self.rounds.max(round);
                return ran;
            }
            client.reply.clear();
            // The first discovery run starts from the named keys alone.
            if round > 0 {
                keys.extend(ran.missing);
            }

            loads_all = ran.needs_all == Some(AllKeys::Loaded);
            if loads_all {
                self.locked().has_loaded_all = true;
            } else {
                self.begin_with(elements, &keys, false);
                keys.extend(self.workspace.discover(&Vec::from_iter(&self.shards), header));
            }
        }
        panic!("keys are still missing after 20 rounds: {}", describe(element));
    }

    fn begin_with(&mut self, elements: &[Element<'_>], keys: &BTreeSet<Vec<u8>>, loads_all: bool) {
        let copy_bytes_max = self.locked().copy_bytes_max;
        let workspace = &mut self.workspace;
        workspace.begin(SlotMap::even(SHARDS).into(), elements);
        workspace.limit_copies(copy_bytes_max);
        workspace.mark_all_locked();

        for key in keys {
            workspace.load(&self.shards[shard(key, SHARDS)], key);
        }
        for (number, keyspace) in self.shards.iter().enumerate().filter(|_| loads_all) {
            workspace.load_all(number, keyspace);
        }
    }

    /// Whether a command is refused for its copies. Nothing is committed.
    fn lacks_memory_for(&mut self, words: &[&str]) -> bool {
        let args = words.iter().map(|word| word.as_bytes()).collect();
        let element = Element::Command { user: 0, follows: false, db: 0, args };
        let header = self.header();

        let ran = self.run_with_discovery(&element, &header, &mut Client::default());
        assert!(!ran.lacks_memory || ran.steps.is_empty(), "a refused request has no writes");
        ran.lacks_memory
    }
}

/// The counters `n:1` to `n:300`, and a list of their numbers.
fn with_counters() -> Both {
    let mut both = Both::with_locks(1);
    both.run_text("EVAL for_i=1,300_do_redis.call('SET','n:'..i,i)_redis.call('RPUSH','ids',i)_end 0");
    both
}

#[test]
fn discovery_runs_give_the_same_results_as_one_keyspace() {
    for seed in 0..seeds(2) {
        let mut both = Both::with_locks(seed);
        // `run_on` expects a script with several rounds, which a discovery run saves.
        both.rounds = 2;
        run_on(&mut both, seed);
    }
}

#[test]
fn one_discovery_run_finds_the_keys_of_a_script_that_fails_without_them() {
    let mut both = with_counters();
    both.run_text("EVAL redis.call('SELECT',2)_for_i=1,300_do_redis.call('SET','other:'..i,i)_end 0");
    let increment = "EVAL for_i=1,300_do_redis.call('SET','n:'..i,redis.call('GET','n:'..i)+1)_end 0";
    for request in [
        increment,
        &format!("SET a 1; {increment}; {increment}"),
        &format!("ATOMIC; {increment}"),
        "EVAL for_i=1,300_do_redis.call('RENAME','n:'..i,'m')_redis.call('RENAME','m','n:'..i)_end 0",
        "EVAL for_i=0,29_do_local_n=redis.call('SORT','ids','LIMIT',i,1,'GET','n:*')[1]+1_end 0",
        "EVAL redis.call('SWAPDB',0,1)_redis.call('SELECT',1)_\
         for_i=1,300_do_local_n=redis.call('GET','n:'..i)+1_end_redis.call('SWAPDB',0,1) 0",
        // It fails without a key of database 2, and with one of the flushed database.
        "EVAL redis.call('FLUSHDB')_for_i=1,300_do_assert(redis.call('INCR','n:'..i)==1)_\
         redis.call('SELECT',2)_local_n=redis.call('GET','other:'..i)+1_redis.call('SELECT',0)_end 0",
    ] {
        both.rounds = 0;
        let reply = both.run_text(request);
        assert!(!reply.contains("ERR"), "{request}: {reply}");
        assert_eq!(both.rounds, 1, "{request}");
    }
    assert!(!both.locked().has_loaded_all);
    both.compare();
}

#[test]
fn a_flushed_database_needs_no_copy_of_all_keys() {
    let mut both = with_counters();
    both.run_text("EVAL redis.call('SELECT',1)_redis.call('FLUSHDB')_return_redis.call('DBSIZE') 0");
    both.run_text("SWAPDB 0 1; FLUSHDB; SET a 1; DBSIZE; KEYS *; RANDOMKEY; SWAPDB 0 1");
    assert!(!both.locked().has_loaded_all);

    // The flushed database has changed places.
    both.run_text("SWAPDB 0 1; FLUSHDB; SWAPDB 0 1; DBSIZE");
    both.compare();
}

#[test]
fn a_database_whose_flush_was_rolled_back_needs_its_keys() {
    let mut both = with_counters();
    let args = |line: &'static str| line.split(' ').map(str::as_bytes).collect();
    let steps = ["ATOMIC", "FLUSHDB", "INCRBY a x"].map(|line| Step::Command { db: 0, args: args(line) });
    let elements = [
        Element::Transaction {
            user: 0,
            follows: false,
            watches: Vec::new(),
            steps: steps.into_iter().collect(),
        },
        Element::Command { user: 0, follows: false, db: 0, args: args("DBSIZE") },
    ];

    both.begin_with(&elements, &BTreeSet::from([b"a".to_vec()]), false);
    let header = both.header();
    let ran = both.workspace.run(&both.shards[0], &header, &mut Client::default());
    assert_eq!(ran.needs_all, Some(AllKeys::Loaded));
}

#[test]
fn keys_that_a_request_does_not_name_must_fit_into_its_limit() {
    let mut both = with_counters();
    both.run_text("EVAL for_i=1,100_do_redis.call('HSET','wide',i,string.rep('x',60))_end 0");
    both.locked().copy_bytes_max = 10_000;

    let read = "for i=1,ARGV[1] do redis.call('GET',ARGV[2]..i) end";
    assert!(!both.lacks_memory_for(&["EVAL", read, "0", "10", "n:"]));
    assert!(both.lacks_memory_for(&["EVAL", read, "0", "300", "n:"]));
    assert!(both.lacks_memory_for(&["EVAL", read, "0", "300", "absent:"]));
    assert!(both.lacks_memory_for(&["SORT", "ids", "BY", "n:*"]));
    assert!(both.lacks_memory_for(&["EVAL", "return redis.call('RANDOMKEY')", "0"]));
    // A clone copies a compact value.
    assert!(both.lacks_memory_for(&["EVAL", "return redis.call('HLEN','wide')", "0"]));

    let names = Vec::from_iter((1..=300).map(|n| format!("n:{n}")));
    let mut declared = vec!["EVAL", "return redis.call('DEL',unpack(KEYS))", "300"];
    declared.extend(names.iter().map(String::as_str));
    assert!(!both.lacks_memory_for(&declared));
}
