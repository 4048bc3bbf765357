//! The differential test with remote keys, and the bytes that cross the network for commands on large values.

use std::collections::BTreeSet;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Both, Client, SHARDS, args, command, describe, run_on, seeds};
use crate::batch::{Element, Header, Step};
use crate::state::keyspace::is_past;
use crate::state::transactions::remote_keys::listings::Listings;
use crate::{AllKeys, Keyspace, MemoryStamp, RemoteKeys, RemoteRead, RunResult, SlotMap, shard};

/// The size of a [large value](with_large_values).
const LARGE_BYTES: usize = 200_000;

/// The connection to the nodes of the shards other than 0.
#[derive(Default)]
pub(super) struct Network {
    value_bytes_max: usize,
    bytes: usize,
    calls: usize,
}

impl Network {
    fn carry<T: Serialize + DeserializeOwned>(&mut self, message: &T) -> T {
        let bytes = postcard::to_vec(message).expect("it can be encoded");
        self.bytes += bytes.len();
        postcard::from_bytes(&bytes).expect("it was just encoded")
    }
}

impl Both {
    fn with_network(seed: u64, value_bytes_max: usize) -> Self {
        let mut both = Self::new(seed);
        both.network = Some(Network { value_bytes_max, ..Network::default() });
        both
    }

    fn network(&mut self) -> &mut Network {
        self.network.as_mut().expect("the shards are remote")
    }

    /// Fetches a key, unless it is large.
    fn fetch(&mut self, key: &[u8], value_bytes_max: usize, remote: &mut RemoteKeys) {
        let number = shard(key, SHARDS);
        if number == 0 {
            return;
        }
        let wanted = RemoteRead::new(&[], Some(vec![key.to_vec()]), usize::MAX);
        let read = self.shards[number].remote_read_of_small(wanted, value_bytes_max, self.time_ms);
        let (_, mut large) = self.network().carry(&read).expect("it has no limit");
        // These keyspaces do not know their numbers.
        large.iter_mut().for_each(|value| value.shard = number);
        remote.add(large);
    }

    pub(super) fn run_with_remote_keys(
        &mut self,
        element: &Element<'_>,
        header: &Header,
        client: &mut Client,
    ) -> RunResult {
        let (mut remote, mut keys, mut all) = (RemoteKeys::default(), BTreeSet::<Vec<u8>>::new(), None);
        for round in 0..200 {
            let ran = self.run_once(element, header, client, (&keys, all), &mut remote);
            if ran.is_complete() {
                self.rounds = self.rounds.max(round);
                return ran;
            }
            client.reply.clear();
            all = all.max(ran.needs_all);
            if all == Some(AllKeys::Loaded) {
                self.network().bytes += self.shards.iter().map(Keyspace::keys).sum::<usize>() * LARGE_BYTES;
                remote = RemoteKeys::default();
                keys.extend(ran.missing);
                continue;
            }
            for key in ran.missing.into_iter().filter(|key| keys.insert(key.clone())) {
                let value_bytes_max = self.network().value_bytes_max;
                self.fetch(&key, value_bytes_max, &mut remote);
            }
            remote.take_keys_to_fetch().iter().for_each(|(_, key)| self.fetch(key, usize::MAX, &mut remote));
            if let Some(query) = remote.take_listing_query() {
                let answers = (0..SHARDS).map(|number| {
                    let answer = self.shards[number].list_keys(&query, usize::MAX);
                    self.network().carry(&answer).expect("it has no limit")
                });
                let answers = answers.collect();
                remote.record_listing(query, answers);
            }
            for (number, request) in remote.requests() {
                let request = self.network().carry(&request);
                let answers = self.shards[number].answer_remote_calls(&request, MemoryStamp::default());
                remote.record(number, self.network().carry(&answers));
                self.network().calls += 1;
            }
        }
        panic!("no result after 200 rounds: {}", describe(element));
    }

    fn run_once(
        &mut self,
        element: &Element<'_>,
        header: &Header,
        client: &mut Client,
        (keys, all): (&BTreeSet<Vec<u8>>, Option<AllKeys>),
        remote: &mut RemoteKeys,
    ) -> RunResult {
        let workspace = &mut self.workspace;
        workspace.begin(SlotMap::even(SHARDS).into(), std::slice::from_ref(element));
        workspace.swap_remote_keys(remote);
        keys.iter().for_each(|key| workspace.load(&self.shards[shard(key, SHARDS)], key));
        if all.is_some() {
            workspace.mark_all_locked();
        }
        workspace.offer_listings();
        let loaded = self.shards.iter().enumerate().filter(|_| all == Some(AllKeys::Loaded));
        loaded.for_each(|(number, keyspace): (usize, &Keyspace)| workspace.load_all(number, keyspace));
        let ran = workspace.run(&self.shards[0], header, client);
        workspace.swap_remote_keys(remote);
        workspace.clear();
        ran
    }

    /// Runs commands as a transaction if there are several. `{n}` is a hash tag of shard `n`, and `_` a space
    /// within a word.
    pub(super) fn run_text(&mut self, text: &str) -> String {
        let tag =
            |number| (0..).map(|n| format!("{{t{n}}}")).find(|tag| shard(tag.as_bytes(), SHARDS) == number);
        let text = (0..SHARDS)
            .fold(text.to_owned(), |text, n| text.replace(&format!("{{{n}}}"), &tag(n).expect("one fits")));
        let line =
            |line: &str| line.split_whitespace().map(|word| word.replace('_', " ").into_bytes()).collect();
        let lines: Vec<Vec<Vec<u8>>> = text.split(';').map(line).collect();
        if let [line] = &lines[..] {
            return self.run(&command(0, line)).0;
        }
        let steps = lines.iter().map(|line| Step::Command { db: 0, args: args(line) }).collect();
        self.run(&Element::Transaction { user: 0, follows: false, watches: Vec::new(), steps }).0
    }
}

fn compare_with_remote_keys(default_seeds: u64) {
    for seed in 0..seeds(default_seeds) {
        // With a limit between the sizes of the values, a command has both local and remote keys in one
        // shard.
        let mut both = Both::with_network(seed, if seed.is_multiple_of(2) { 0 } else { 130 });
        run_on(&mut both, seed);
        assert!(both.network().calls > 20, "seed {seed} has made {} calls", both.network().calls);
    }
}

#[test]
fn remote_keys_give_the_same_results_as_one_keyspace() {
    compare_with_remote_keys(2);
}

#[test]
#[ignore = "extended"]
fn remote_keys_give_the_same_results_with_more_seeds() {
    compare_with_remote_keys(20);
}

/// Two values of each type, of 200 KB each, in the shards 1 and 2.
fn with_large_values() -> Both {
    let mut both = Both::with_network(1, 16 << 10);
    let adds = [
        "RPUSH','list",
        "SADD','set",
        "ZADD','zset",
        "HSET','hash",
        "XADD','stream",
        "QADD','queue",
        "APPEND','text",
    ];
    for (add, words) in adds.into_iter().zip(["", "", "i,", "i,", "'*','f',", "", ""]) {
        for tag in ["{1}", "{2}"] {
            both.run_text(&format!(
                "EVAL for_i=1,400_do_redis.call('{add}{tag}',{words}string.rep('x',500)..i)_end 0"
            ));
        }
    }
    both.run_text("XGROUP CREATE stream{1} g 0; XGROUP CREATE stream{2} g 0");
    both
}

#[test]
fn a_small_request_on_large_values_moves_few_bytes() {
    let mut both = with_large_values();
    let claimed = both.run_text("QPOP queue{1} 60000");
    let token: String =
        claimed.split(':').nth(1).expect("a job").chars().take_while(char::is_ascii_digit).collect();
    let requests = [
        &format!("INCR done{{0}}; QACK queue{{1}} {token}; QADD queue{{2}} next"),
        &format!("INCR done{{0}}; QACK queue{{1}} {token}"),
        "ATOMIC; HSET hash{1} a 1; ZADD zset{2} 1 a; INCR list{1}",
        "QPOP queue{1} 50; QPOP queue{2} 50; QPOP queue{1} 50; LOCK lock{0} 50",
        "BRPOP none{0} list{1} list{2} 0",
        "LMPOP 2 list{2} list{1} LEFT COUNT 2",
        "BZPOPMIN zset{1} zset{2} 0",
        "LMOVE list{1} list{2} LEFT RIGHT; LLEN list{1}; LINDEX list{2} -1",
        "RPOPLPUSH list{1} active{1}; RPOPLPUSH active{1} list{2}",
        "SMOVE set{1} set{2} a; SADD set{1} a; SMOVE set{1} set{2} a; SCARD set{2}",
        "XREAD COUNT 2 STREAMS stream{1} stream{2} 0 +",
        "XREAD BLOCK 0 STREAMS stream{1} stream{2} $ $",
        "XREADGROUP GROUP g c COUNT 2 STREAMS stream{1} stream{2} > >",
        "XREADGROUP GROUP g c COUNT 1 STREAMS stream{1} stream{2} 0 0",
        "XREADGROUP GROUP g d COUNT 1 CLAIM 0 STREAMS stream{1} stream{2} > >",
        "XREADGROUP GROUP none c STREAMS stream{1} stream{2} > >",
        "EVAL \
         local_e=redis.call('LPOP','list{1}')_redis.call('XADD','stream{2}','*','e',e)_return_redis.call('HLEN',KEYS[1]) \
         1 hash{2}",
        "GETRANGE text{1} 0 9; SETRANGE text{2} 5 abc; EXPIRE hash{1} 1000",
        "SORT list{1} ALPHA LIMIT 0 1; SINTERCARD 2 set{1} none{1}",
        "EXISTS list{1} hash{2}; TOUCH zset{1} zset{2}",
        "SET new{1} a; DEL new{2}; DBSIZE; KEYS *; SCAN 0 COUNT 2 TYPE hash",
        "RPUSH list{1} a; KEYS n*; KEYS [hs]*",
        "EVAL \
         local_at,n=0,0_repeat_local_page=redis.call('SCAN',at,'COUNT',1)_at=page[1]_for_i,k_in_ipairs(page[2])_do_n=n+redis.call('EXISTS',k)_end_until_at=='0'_return_n \
         0",
        "EVAL return_redis.call('DEL',unpack(redis.call('KEYS','zset*'))) 0",
        "MSET text{1} a text{2} b",
        "SADD few{0} a; SUNIONSTORE set{1} few{0}",
        "DEL list{1} hash{2} queue{1}",
    ];
    for request in requests {
        both.network().bytes = 0;
        both.run_text(request);
        assert!(both.network().bytes < 20_000, "{request}: {} bytes", both.network().bytes);
    }
    both.compare();
}

#[test]
fn a_script_beyond_a_limit_writes_to_no_shard() {
    for mut both in [Both::new(1), Both::with_locks(1), with_large_values()] {
        both.run_text("\0directory.set config.request-memory-max 4000000");
        let reply = both.run_text(
            "EVAL redis.call('SET','a{0}',1)_redis.call('RPUSH','list{1}','x')_redis.call('DEL','hash{2}')_\
             redis.call('PUBLISH','c','m')_redis.call('SETBIT','text{2}',8e7,1) 0",
        );
        assert!(reply.starts_with("-OOM the script was ended"), "{reply}");
        assert_eq!(both.run_text("EXISTS a{0}"), ":0\\r\\n");
        both.compare();
    }
}

#[test]
fn a_script_that_loops_on_a_guess_makes_few_calls() {
    let mut both = with_large_values();
    both.run_text("HSET hash{1} 5 x; SET n{2}5 x; LSET list{2} 2 end");
    for condition in [
        "redis.call('HEXISTS','hash{1}',n)==0",
        "redis.call('EXISTS','n{2}'..n)==0",
        "redis.call('LPOP','list{2}')~='end'",
    ] {
        both.network().bytes = 0;
        both.run_text(&format!("EVAL local_n=1_while_{condition}_do_n=n+1_end_return_n 0"));
        assert!(both.network().bytes < 1 << 20, "{condition}: {} bytes", both.network().bytes);
    }
    both.compare();
}

#[test]
fn a_locked_shard_lists_no_key_whose_members_have_all_expired() {
    let mut both = Both::with_network(1, 16 << 10);
    both.run_text("HSETEX gone{0} PX 500 FIELDS 1 a 1; HSETEX half{0} PX 500 FIELDS 1 a 1; HSET half{0} b 1");
    let (mut listings, later_ms) = (Listings::default(), both.time_ms + 1000);
    for query in [listings.count(0, later_ms).unwrap_err(), listings.matching(0, b"*").unwrap_err()] {
        let answer = both.shards[0].list_keys(&query, usize::MAX).unwrap();
        listings.record(query, vec![answer]);
    }
    assert_eq!(listings.count(0, later_ms).unwrap().count, 1);
    let listed = listings.matching(0, b"*").unwrap().keys_from(0);
    let live = Vec::from_iter(
        listed.iter().filter(|key| !is_past(key.expire_at_ms, later_ms)).map(|key| &key.key[..4]),
    );
    assert_eq!(live, [b"half"]);
}

#[test]
fn scan_and_keys_in_a_script_move_only_the_names_that_they_look_at() {
    let mut both = Both::with_network(1, 16 << 10);
    both.run_text("EVAL for_i=1,3000_do_redis.call('SET','key:'..i,i,'PX',i%500==0_and_1_or_1e6)_end 0");
    for request in ["SCAN 0 COUNT 20", "KEYS key:12?", "DBSIZE", "DBSIZE; SWAPDB 0 1; SWAPDB 0 1"] {
        both.network().bytes = 0;
        both.run_text(&format!("SET key:120 new; DEL key:121; SET key:12x new; {request}"));
        assert!(both.network().bytes < 10_000, "{request}: {} bytes", both.network().bytes);
    }

    both.rounds = 0;
    both.run_text("EVAL for_i=1,50_do_redis.call('KEYS','key:'..i)_end 0");
    both.run_text(
        "EVAL \
         local_at,n=0,0_repeat_local_page=redis.call('SCAN',at)_at=page[1]_for_i,k_in_ipairs(page[2])_do_n=n+redis.call('DEL',k)_end_until_at=='0'_return_{n,redis.call('DBSIZE')} \
         0",
    );
    assert!(both.rounds < 20, "{} rounds", both.rounds);
    both.compare();
}

#[test]
fn a_command_that_combines_values_of_several_shards_fetches_them() {
    let mut both = with_large_values();
    for request in [
        "SINTERCARD 2 set{1} set{2}",
        "RPUSH list{1} a; RENAME list{1} list{2}",
        "DEL hash{1}; COPY zset{2} new{2}; KEYS *",
        "DEL hash{2}; DBSIZE",
        "SWAPDB 0 1; SCAN 0; SWAPDB 0 1",
        "LPOP list{2}; FLUSHALL; LLEN list{2}",
    ] {
        both.network().bytes = 0;
        both.run_text(request);
        assert!(both.network().bytes > 100_000, "{request}: {} bytes", both.network().bytes);
    }
    both.compare();
}
