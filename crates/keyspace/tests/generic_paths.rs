//! Every data type through every generic path: the value arrives intact, or the path rejects it.
//! `docs/reference/data-types.md` has the table.
//!
//! A value is intact if a list of probe commands gets the same replies from it as from the original.

mod queues;
mod streams;

use quorate_keyspace::batch::{BatchBuilder, Header};
use quorate_keyspace::psync::{LEFT_OUT, RdbFile};
use quorate_keyspace::{Element, SlotMap, TxnId, VictimSelector, Workspace, rdb};
use quorate_resp::{Protocol, Value, ValueDecoder, ValueLimits};

use crate::replica::{GatewayNode, Replica, describe, restore};

/// Two keys in different shards of three.
const KEY: &str = "g";
const OTHER: &str = "h";

const NOT_COPIED: &str = "-ERR locks and queues are moved, never copied: their tokens would be valid twice";

/// A row of the table. In its command lists `K` is the key, `_` is a space in an argument, and `+n` advances
/// the clock.
struct Type {
    name: &'static str,
    build: &'static str,
    probes: &'static str,
    /// The paths that refuse it.
    refused_by: &'static [Path],
    is_evicted: bool,
    /// What an export reports as left out.
    left_out: Option<&'static str>,
}

const PLAIN: Type =
    Type { name: "", build: "", probes: "", refused_by: &[], is_evicted: true, left_out: None };
const TTLS: Option<&str> = Some("the deadlines of members in 1 keys");
const SETTINGS: Option<&str> = Some("the XCFGSET settings and IDMP producers of 1 streams");
const CLAIMS: Option<&str> = Some("1 locks and work queues");

const TYPES: [Type; 20] = [
    Type { name: "string", build: "SET K v PX 500", probes: "GET K; PTTL K; +500; GET K", ..PLAIN },
    Type { name: "list", build: "RPUSH K a b 3", probes: "LRANGE K 0 -1", ..PLAIN },
    Type { name: "hash", build: "HSET K a 1 b 2", probes: "HMGET K a b; HLEN K", ..PLAIN },
    Type { name: "set", build: "SADD K a b", probes: "SMISMEMBER K a b; SCARD K", ..PLAIN },
    Type { name: "sorted set", build: "ZADD K 1 a 2.5 b", probes: "ZRANGE K 0 -1 WITHSCORES", ..PLAIN },
    Type {
        name: "hash with field TTLs",
        build: "HSET K a 1 b 2; HPEXPIRE K 500 FIELDS 1 a",
        probes: "HPTTL K FIELDS 2 a b; +500; HGETALL K",
        left_out: TTLS,
        ..PLAIN
    },
    Type {
        name: "set with member TTLs",
        build: "SADD K a b; SPEXPIRE K 500 MEMBERS 1 a",
        probes: "SPTTL K MEMBERS 2 a b; +500; SMEMBERS K",
        left_out: TTLS,
        ..PLAIN
    },
    Type {
        name: "sorted set with member TTLs",
        build: "ZADD K 1 a 2 b; ZPEXPIRE K 500 MEMBERS 1 a",
        probes: "ZPTTL K MEMBERS 2 a b; +500; ZRANGE K 0 -1 WITHSCORES",
        left_out: TTLS,
        ..PLAIN
    },
    Type {
        name: "stream with a subscriber that has missed entries",
        build: "XADD K 1 f v; XADD K 2 f v; XADD K 3 f v; XGROUP CREATE K late 1; XTRIM K MAXLEN 1",
        probes: "XINFO STREAM K FULL; XSUB K late",
        is_evicted: false,
        ..PLAIN
    },
    Type {
        name: "stream with subscribers that have missed nothing",
        build: "XADD K 1 f v; XADD K 5 f v; XGROUP CREATE K near 1; XTRIM K MAXLEN 1; XGROUP CREATE K new 0",
        probes: "XSUB K near; XSUB K new",
        is_evicted: false,
        ..PLAIN
    },
    Type {
        name: "stream with a deleted entry ahead of a subscriber",
        build: "XADD K 1 f v; XADD K 2 f v; XADD K 3 f v; XGROUP CREATE K all 0; XDEL K 2",
        probes: "XSUB K all; XGROUP ACK K all 0-0 1-0; XSUB K all",
        is_evicted: false,
        ..PLAIN
    },
    Type {
        name: "stream with released entries",
        build: "XADD K 1 f v; XADD K 2 f v; XGROUP CREATE K all 0; XREADGROUP GROUP all me STREAMS K >; \
                XNACK K all FAIL IDS 1 1-0",
        probes: "XINFO STREAM K FULL; XINFO CONSUMERS K all; XREADGROUP GROUP all you CLAIM 900 STREAMS K >",
        is_evicted: false,
        ..PLAIN
    },
    Type {
        name: "stream with producers",
        build: "XADD K IDMP shop 17 * f v; XADD K IDMPAUTO till * f w; XADD K IDMP shop order * f v",
        probes: "XINFO STREAM K; +1; XADD K IDMP shop 17 * f v; XADD K IDMPAUTO till * f w; +100000; XADD K \
                 IDMP shop order * f v",
        left_out: SETTINGS,
        ..PLAIN
    },
    Type {
        name: "stream with IDMP settings",
        build: "XADD K 1 f v; XCFGSET K IDMP-DURATION 7 IDMP-MAXSIZE 3",
        probes: "XINFO STREAM K",
        left_out: SETTINGS,
        ..PLAIN
    },
    Type {
        name: "stream with MAXLEN and MAXAGE",
        build: "XADD K IDMP shop 17 * f v; XCFGSET K MAXLEN 70 MAXAGE 9000",
        probes: "XINFO STREAM K; +1; XADD K IDMP shop 17 * f v",
        left_out: SETTINGS,
        ..PLAIN
    },
    Type {
        name: "JSON document",
        build: r#"JSON.SET K $ {"z":[1,0.1,"text",null,18446744073709551615],"b":1,"a":{"t":true}}; JSON.DEL K $.b; PEXPIRE K 500"#,
        probes: "JSON.GET K; JSON.ARRAPPEND K $.z 2; JSON.GET K $..*; +500; JSON.GET K",
        ..PLAIN
    },
    Type {
        name: "Bloom filter",
        build: "BF.RESERVE K 0.1 2 EXPANSION 3; BF.MADD K a b c",
        probes: "BF.MEXISTS K a b c d; BF.MADD K a d e f g h i j k; BF.INFO K",
        ..PLAIN
    },
    Type {
        name: "cuckoo filter",
        build: "CF.RESERVE K 4 EXPANSION 2; CF.INSERT K ITEMS a a b c d e; CF.DEL K b",
        probes: "CF.MEXISTS K a b c d; CF.COUNT K a; CF.INSERT K ITEMS f g h i j k l m; CF.DEL K a; CF.INFO \
                 K",
        ..PLAIN
    },
    Type {
        name: "lock",
        build: "LOCK K 500",
        probes: "TYPE K; PTTL K; EXTEND K 1700000000000000 0; +500; TYPE K",
        refused_by: &[
            Path::DumpAndRestore,
            Path::Migrate,
            Path::KeyRestore,
            Path::Copy,
            Path::CopyAcrossShards,
        ],
        is_evicted: false,
        left_out: CLAIMS,
    },
    Type {
        name: "queue",
        build: queues::BUILD,
        probes: queues::PROBES,
        refused_by: &[Path::Copy, Path::CopyAcrossShards],
        is_evicted: false,
        left_out: CLAIMS,
    },
];

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    DumpAndRestore,
    Migrate,
    KeyRestore,
    Copy,
    CopyAcrossShards,
    Rename,
    RenameAcrossShards,
    Move,
    SwapDb,
    Snapshot,
}

const PATHS: [Path; 10] = [
    Path::DumpAndRestore,
    Path::Migrate,
    Path::KeyRestore,
    Path::Copy,
    Path::CopyAcrossShards,
    Path::Rename,
    Path::RenameAcrossShards,
    Path::Move,
    Path::SwapDb,
    Path::Snapshot,
];

fn words(line: &str, key: &str) -> Vec<String> {
    line.split(' ').map(|word| if word == "K" { key.to_owned() } else { word.replace('_', " ") }).collect()
}

fn args(words: &[String]) -> Vec<&[u8]> {
    words.iter().map(String::as_bytes).collect()
}

/// Executes a command list, and returns the replies.
fn run_list(r: &mut Replica, (db, key): (usize, &str), list: &str) -> Vec<String> {
    let mut replies = Vec::new();
    for line in list.split(';').map(str::trim) {
        match line.strip_prefix('+') {
            Some(ms) => r.time_ms += ms.parse::<u64>().unwrap(),
            None => replies.push(r.run_args(db, &args(&words(line, key)))),
        }
    }
    replies
}

/// Executes a command list in which no command may fail.
fn build_in(r: &mut Replica, list: &str) {
    let replies = run_list(r, (0, KEY), list);
    assert!(replies.iter().all(|reply| !reply.starts_with('-')), "{list}: {replies:?}");
}

fn built(list: &str) -> Replica {
    let mut r = Replica::new(1);
    build_in(&mut r, list);
    r
}

/// Another cluster with the same clock.
fn beside(r: &Replica) -> Replica {
    Replica { time_ms: r.time_ms, ..Replica::new(2) }
}

fn read(r: &Replica, args: &[&[u8]]) -> Value {
    let (mut bytes, mut decoder) = (Vec::new(), ValueDecoder::new(ValueLimits::default()));
    r.keyspace.read(0, args, r.time_ms, 0, &mut quorate_keyspace::Reply::new(&mut bytes, Protocol::Resp2));
    decoder.feed(&bytes);
    decoder.next().unwrap().expect("a whole reply")
}

fn dump(r: &Replica, key: &str) -> Vec<u8> {
    let reply = read(r, &[b"DUMP", key.as_bytes()]);
    reply.as_bytes().unwrap_or_else(|| panic!("{reply:?}")).to_vec()
}

/// The expiry time and the payload that MIGRATE reads.
fn extract(r: &Replica, version: &str) -> (u64, Vec<u8>) {
    let reply = read(r, &[b"\0extract", version.as_bytes(), b"1000", KEY.as_bytes()]);
    let found = reply.as_array().unwrap()[1].as_array().unwrap()[0].as_array().unwrap();
    (found[0].as_int().unwrap() as u64, found[1].as_bytes().unwrap().to_vec())
}

/// A payload with this type and value, and with a valid footer.
fn sealed(body: &[u8]) -> Vec<u8> {
    rdb::file::payload(body[0], &body[1..], 17)
}

fn restore_key(r: &mut Replica, key: &str, payload: &[u8]) -> String {
    r.run_args(0, &[b"RESTORE", key.as_bytes(), b"0", payload, b"REPLACE"])
}

/// Executes a command as a cross-shard transaction. One keyspace stands for all shards.
fn across_shards(r: &mut Replica, user: u64, args: &[&[u8]]) -> String {
    let (mut workspace, mut origin) = (Workspace::new(), GatewayNode::default());
    let element = Element::Command { user, follows: false, db: 0, args: args.iter().copied().collect() };
    workspace.begin(SlotMap::even(3).into(), &[element]);
    [KEY, OTHER].iter().for_each(|key| workspace.load(&r.keyspace, key.as_bytes()));
    let ran = workspace.run(&r.keyspace, &r.header(), &mut origin);
    assert!(ran.is_complete());
    ran.steps.values().for_each(|steps| r.keyspace.resolve_txn(TxnId::default(), Some((r.time_ms, steps))));
    r.apply(BatchBuilder::new());
    describe(&origin.replies[0])
}

impl Path {
    /// Sends [`KEY`] along the path. Returns its new database and name in `r`, which may be another cluster
    /// afterwards; `None` if the path has refused it.
    fn take(self, r: &mut Replica) -> Option<(usize, &'static str)> {
        let (key, other) = (KEY.as_bytes(), OTHER.as_bytes());
        let (expire_at_ms, payload) = match self {
            Self::DumpAndRestore if r.run_args(0, &[b"DUMP", key]) == NOT_COPIED => return None,
            Self::DumpAndRestore => (extract(r, "11").0, dump(r, KEY)),
            Self::Migrate => Some(extract(r, "11")).filter(|(_, payload)| !payload.is_empty())?,
            Self::KeyRestore => {
                let dumped = restore(&r.snapshot()).dump_whole(0, key).unwrap();
                (dumped.expire_at_ms, dumped.payload?)
            }
            Self::Snapshot => {
                r.keyspace = restore(&r.snapshot());
                return Some((0, KEY));
            }
            _ => {
                let (reply, place) = match self {
                    Self::Copy => (r.run_args(0, &[b"COPY", key, other, b"DB", b"1"]), (1, OTHER)),
                    Self::CopyAcrossShards => (across_shards(r, 0, &[b"COPY", key, other]), (0, OTHER)),
                    Self::Rename => (r.run_args(0, &[b"RENAME", key, other]), (0, OTHER)),
                    Self::RenameAcrossShards => (across_shards(r, 0, &[b"RENAME", key, other]), (0, OTHER)),
                    Self::Move => (r.run_args(0, &[b"MOVE", key, b"1"]), (1, KEY)),
                    _ => (r.run(0, "SWAPDB 0 1"), (1, KEY)),
                };
                assert!(["1", "+OK", NOT_COPIED].contains(&&*reply), "{reply}");
                return (reply != NOT_COPIED).then_some(place);
            }
        };
        *r = beside(r);
        let line: [&[u8]; 5] =
            [b"RESTORE", other, &expire_at_ms.to_string().into_bytes(), &payload, b"ABSTTL"];
        assert_eq!(r.run_args(0, &line), "+OK");
        Some((0, OTHER))
    }
}

/// The replies to the probes, without the name of the key.
fn probe(r: &mut Replica, (db, key): (usize, &str), of: &Type) -> Vec<String> {
    let replies = run_list(r, (db, key), of.probes);
    replies.iter().map(|reply| reply.replace(&format!("\"{key}\""), "K")).collect()
}

#[test]
pub(crate) fn every_type_arrives_whole_or_is_refused() {
    for of in &TYPES {
        let expected = probe(&mut built(of.build), (0, KEY), of);
        assert!(expected.iter().all(|reply| !reply.starts_with("-ERR")), "{}: {expected:?}", of.name);
        for path in PATHS {
            let mut r = built(of.build);
            let place = path.take(&mut r);
            assert_eq!(place.is_none(), of.refused_by.contains(&path), "{} through {path:?}", of.name);
            // A refused key stays as it was.
            assert_eq!(
                probe(&mut r, place.unwrap_or((0, KEY)), of),
                expected,
                "{} through {path:?}",
                of.name
            );
        }
    }
}

#[test]
fn a_key_is_evicted_whole_or_not_at_all() {
    for of in &TYPES {
        let mut r = built(of.build);
        r.run(0, "\0directory.set config.maxmemory-policy allkeys-random");
        let mut chooser = VictimSelector::new(1);
        let is_chosen =
            std::iter::from_fn(|| chooser.choose(&r.keyspace, 5)).any(|victim| victim.key == KEY.as_bytes());
        assert_eq!(is_chosen, of.is_evicted, "{}", of.name);
        r.run_args(0, &[b"\0evict", KEY.as_bytes()]);
        if of.is_evicted {
            assert_eq!(r.run(0, "DBSIZE"), "0", "{}", of.name);
        } else {
            assert_eq!(probe(&mut r, (0, KEY), of), probe(&mut built(of.build), (0, KEY), of), "{}", of.name);
        }
    }
}

fn run_above_maxmemory(r: &mut Replica, args: &[&[u8]]) -> String {
    let (mut batch, mut origin) = (BatchBuilder::new(), GatewayNode::default());
    batch.command(0, args);
    let payload = batch.finish(&Header { memory_short: true, ..r.header() });
    r.apply_payload(&payload, &mut origin);
    describe(&origin.replies[0])
}

#[test]
fn no_type_is_created_above_maxmemory() {
    for of in &TYPES {
        let mut r = Replica::new(1);
        for line in of.build.split(';').map(str::trim).filter(|line| !line.starts_with('+')) {
            run_above_maxmemory(&mut r, &args(&words(line, KEY)));
        }
        if let Some(payload) = built(of.build).keyspace.dump_whole(0, KEY.as_bytes()).unwrap().payload {
            let reply = run_above_maxmemory(&mut r, &[b"RESTORE", KEY.as_bytes(), b"0", &payload]);
            assert!(reply.starts_with("-OOM"), "{}: {reply}", of.name);
        }
        assert_eq!(r.run(0, "DBSIZE"), "0", "{}", of.name);
    }
}

#[test]
fn an_export_and_a_replica_of_redis_report_what_they_leave_out() {
    for of in &TYPES {
        let mut r = Replica::new(1);
        r.keyspace.psync_source().begin_full_sync(0);
        build_in(&mut r, of.build);
        // A replica gets the TTLs of members as commands.
        let is_incomplete = of.left_out.is_some() && of.left_out != TTLS;
        assert_eq!(r.keyspace.psync_source().changes().unwrap().is_incomplete, is_incomplete, "{}", of.name);

        let mut file = RdbFile::new(&r.keyspace);
        r.keyspace.psync_source().begin_full_sync(1);
        loop {
            let slice = r.keyspace.psync_source().slice(1).unwrap();
            let is_last = slice.is_last;
            file.write(slice);
            if is_last {
                break;
            }
        }
        assert_eq!(file.is_incomplete(), is_incomplete, "{}", of.name);
        let end = file.finish().0.escape_ascii().to_string();
        assert_eq!(end.contains(LEFT_OUT), of.left_out.is_some(), "{}", of.name);
        assert!(end.contains(of.left_out.unwrap_or_default()), "{}: {end}", of.name);
    }
}

/// Changes each byte of a payload in several ways. `RESTORE` refuses the result, or the value works and
/// survives a snapshot.
#[test]
fn no_damaged_payload_breaks_a_replica() {
    for of in TYPES
        .iter()
        .filter(|of| ["queue", "stream", "JSON", "filter"].iter().any(|word| of.name.contains(word)))
    {
        let source = built(of.build);
        let payload = dump(&source, KEY);
        let (body, mut outcomes) = (&payload[..payload.len() - 10], [0; 2]);
        for at in 1..body.len() {
            // The third one is the largest varint.
            let changes: [&[u8]; 4] =
                [&[0], &[body[at].wrapping_add(1)], b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", &[]];
            for change in changes {
                let mut r = beside(&source);
                let reply =
                    restore_key(&mut r, KEY, &sealed(&[&body[..at], change, &body[at + 1..]].concat()));
                outcomes[usize::from(reply == "+OK")] += 1;
                if reply == "+OK" {
                    probe(&mut r, (0, KEY), of);
                    assert_eq!(restore(&r.snapshot()).content_digest(), r.keyspace.content_digest());
                }
            }
        }
        assert!(outcomes.iter().all(|count| *count > 10), "{}: {outcomes:?}", of.name);
    }
}

/// The compiler does not ask for a new type's snapshot builder or `DUMP` reader. The rows of this file run
/// both.
#[test]
fn every_type_has_a_row() {
    let variants = include_str!("../../data/src/value.rs").split("pub enum Value {").nth(1).unwrap();
    let variants = variants.lines().take_while(|line| *line != "}").filter(|line| line.ends_with("),"));
    let names = TYPES.iter().map(|row| built(row.build).run_args(0, &[b"TYPE", KEY.as_bytes()]));
    let names = std::collections::BTreeSet::from_iter(names);
    assert_eq!(names.len(), variants.count(), "TYPES has only {names:?}");
}
