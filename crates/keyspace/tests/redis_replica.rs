//! The replication stream for a Redis replica (PSYNC) reproduces the same keys. The replica here is a
//! keyspace with a stopped clock, because a Redis replica does not expire keys itself.

use std::collections::BTreeSet;

use quorate_keyspace::batch::{BatchBuilder, Header, SEMANTICS};
use quorate_keyspace::psync::{Merge, RdbFile, ResyncReason};
use quorate_keyspace::{Host, Keyspace, Reply, TxnId, put_step};
use quorate_resp::{Decoder, Limits, Protocol};

use crate::families::lines::{Line, Lines};

const START_MS: u64 = 1_700_000_000_000;

struct Replies(Vec<u8>);

impl Host for Replies {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(&mut self.0, Protocol::Resp2));
    }
}

pub(crate) fn apply(keyspace: &mut Keyspace, time_ms: u64, db: usize, line: &[impl AsRef<[u8]>]) -> String {
    let (mut batch, mut replies, index) = (BatchBuilder::new(), Replies(Vec::new()), keyspace.index() + 1);
    batch.command(db, &line.iter().map(AsRef::as_ref).collect::<Vec<_>>());
    let gateway_seq = keyspace.gateway_cursor(1).map_or(0, |last| last.seq) + 1;
    let term = keyspace.term().max(1);
    let first = Header { semantics: SEMANTICS, term, gateway_node: 1, gateway_start: 1, ..Header::default() };
    keyspace.apply(
        index,
        term,
        &batch.finish(&Header { time_ms, seed: index, gateway_seq, ..first }),
        &mut replies,
    );
    replies.0.escape_ascii().to_string()
}

pub(crate) fn run(keyspace: &mut Keyspace, time_ms: u64, lines: &str) {
    for line in lines.split("; ") {
        let reply = apply(keyspace, time_ms, 0, &line.split(' ').collect::<Vec<_>>());
        assert!(!reply.starts_with('-'), "{line}: {reply}");
    }
}

fn mirrored() -> Keyspace {
    let mut keyspace = Keyspace::new(16);
    keyspace.psync_source().begin_full_sync(0);
    keyspace
}

pub(crate) fn reported(merge: &mut Merge, shards: &mut [Keyspace]) -> Vec<Line> {
    let changes = shards.iter_mut().map(|shard| shard.psync_source().changes().unwrap()).collect();
    let mut decoder = Decoder::new(Limits::default());
    decoder.feed(&merge.advance(changes).unwrap());
    let lines =
        std::iter::from_fn(|| Some(decoder.next().unwrap()?.iter().map(<[u8]>::to_vec).collect::<Line>()));
    lines.filter(|line| !matches!(&line[0][..], b"MULTI" | b"EXEC")).collect()
}

pub(crate) fn text(lines: &[Line]) -> String {
    let lines = lines.iter().filter(|line| line[0] != b"SELECT");
    lines.map(|line| line.join(&b' ').escape_ascii().to_string()).collect::<Vec<_>>().join("; ")
}

/// Applies lines to a replica. `db` is the selected database.
pub(crate) fn replay(replica: &mut Keyspace, db: &mut usize, lines: &[Line], story: &dyn Fn() -> String) {
    for line in lines {
        if line[0] == b"SELECT" {
            *db = str::from_utf8(&line[1]).unwrap().parse().unwrap();
        }
        let reply = apply(replica, 0, *db, line);
        assert!(!reply.starts_with('-'), "{reply}, {}", story());
    }
}

/// The contents at `time_ms`, as far as Redis can represent them.
pub(crate) fn contents(keyspace: &Keyspace, time_ms: u64) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for db in 0..keyspace.databases() {
        let read = |words: &[&[u8]]| {
            let mut out = Vec::new();
            keyspace.read(db, words, keyspace.time_ms(), 0, &mut Reply::new(&mut out, Protocol::Resp2));
            out.escape_ascii().to_string()
        };
        keyspace.for_each_key(db, &mut |key| {
            if keyspace.exists_at(db, key, time_ms) && keyspace.dump(db, key).is_some() {
                let (digest, deadline) =
                    (read(&[b"DEBUG", b"DIGEST-VALUE", key]), read(&[b"PEXPIRETIME", key]));
                assert!(digest.starts_with('*'), "{digest}");
                let groups = read(&[b"XINFO", b"GROUPS", key]);
                // An entry that was given back belongs to a further consumer there.
                let words: Vec<_> = groups.split("\\r\\n").collect();
                let groups: Vec<_> = words
                    .windows(2)
                    .filter(|pair| !["consumers", "lag"].contains(&pair[0]))
                    .map(|pair| pair[1])
                    .collect();
                all.insert(format!("{db} {} {digest} {deadline} {groups:?}", key.escape_ascii()));
            }
        });
    }
    all
}

#[test]
fn random_commands_of_every_family_are_replicated() {
    replicate_random_commands(0..1);
}

#[test]
#[ignore = "extended"]
fn random_commands_are_replicated_with_another_seed() {
    replicate_random_commands(1..2);
}

fn replicate_random_commands(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let (mut lines, mut time_ms, mut merge) = (Lines::new(seed), START_MS, Merge::new(1));
        let (mut shards, mut unseen, mut mirror, mut db) =
            ([mirrored()], Keyspace::new(16), Keyspace::new(16), 0);
        for _ in 0..150 {
            let some: Vec<_> =
                (0..10).map(|_| lines.next()).filter(|line| !line[0].eq_ignore_ascii_case(b"acl")).collect();
            for line in &some {
                time_ms += lines.below(30) as u64;
                assert_eq!(apply(&mut shards[0], time_ms, 0, line), apply(&mut unseen, time_ms, 0, line));
            }
            let reported = reported(&mut merge, &mut shards);
            let story = || format!("seed {seed}: {}\ntold: {}", text(&some), text(&reported));
            replay(&mut mirror, &mut db, &reported, &story);
            let (here, there) = (contents(&shards[0], time_ms), contents(&mirror, time_ms));
            assert!(
                here == there,
                "{:?}, {}",
                here.symmetric_difference(&there).collect::<Vec<_>>(),
                story()
            );
            assert_eq!(shards[0].script_counts().2, mirror.script_counts().2);
        }
        assert_eq!(shards[0].content_digest(), unseen.content_digest(), "a mirror leaves no trace");
    }
}

#[test]
fn a_small_change_is_replicated_as_a_delta() {
    let (mut shards, mut merge) = ([mirrored()], Merge::new(1));
    run(
        &mut shards[0],
        1,
        "RPUSH l a b c d; SADD s 1 2; ZADD z 1 a 2 b 3 c; HSET h f 1 g 2; HPEXPIRE h 5 FIELDS 1 g; XADD x 1 \
         a b; XGROUP CREATE x g $",
    );
    reported(&mut merge, &mut shards);
    for (line, expected) in [
        ("PING", "HDEL h g"),
        ("BLMPOP 0 2 left l RIGHT COUNT 2", "RPOP l 2"),
        ("EXPIRE l 1", "PEXPIREAT l 1010"),
        ("HINCRBYFLOAT h f 0.5", "HSET h f 1.5"),
        ("ZADD z 0x10 d", "ZADD z 16 d"),
        ("ZREMRANGEBYSCORE z 0x2 3", "ZREMRANGEBYRANK z 1 2"),
        ("SPOP s", "SREM s "),
        ("XADD x MAXLEN 1 * c d", "XADD x 10-0 c d; XTRIM x MAXLEN 1"),
        (
            "XREADGROUP GROUP g me STREAMS x >",
            "XGROUP SETID x g 10-0 ENTRIESREAD 2; XCLAIM x g me 0 10-0 TIME 10",
        ),
        ("XACKDEL x g IDS 1 10-0", "XACK x g 10-0; XTRIM x MAXLEN 0; XSETID"),
    ] {
        run(&mut shards[0], 10, line);
        let reported = text(&reported(&mut merge, &mut shards));
        assert!(reported.starts_with(expected) && !reported.contains("RESTORE"), "{line}: {reported}");
    }
}

/// Runs each line, compares what is sent for it, and checks that this gives a replica the same keys.
fn check_sent(cases: &[(&str, &str)]) {
    let (mut shards, mut merge, mut replica) = ([mirrored()], Merge::new(1), Keyspace::new(16));
    for (line, expected) in cases {
        run(&mut shards[0], 10, line);
        let reported = reported(&mut merge, &mut shards);
        replay(&mut replica, &mut 0, &reported, &|| (*line).to_owned());
        assert_eq!(contents(&shards[0], 10), contents(&replica, 10), "{line}");

        let sent = reported.iter().filter(|line| line[0] != b"SELECT").map(|line| match &line[0][..] {
            b"RESTORE" => "RESTORE".to_owned(),
            _ => String::from_utf8(line.join(&b' ')).unwrap(),
        });
        assert_eq!(Vec::from_iter(sent).join("; "), *expected, "{line}");
    }
}

#[test]
fn a_json_write_is_sent_with_resolved_paths_and_stored_values() {
    check_sent(&[
        (r#"JSON.SET j . {"a":[1,2,3],"n":0,"n":1e0}"#, r#"JSON.SET j $ {"a":[1,2,3],"n":1.0}"#),
        ("JSON.NUMINCRBY j $['n','n'] 2", r#"JSON.SET j $["n"] 3.0"#),
        (r#"JSON.SET j $.größe "x""#, r#"JSON.SET j $["größe"] "x""#),
        (r#"JSON.STRAPPEND j $["gr\u00f6ße"] "y""#, r#"JSON.STRAPPEND j $["größe"] "y""#),
        ("JSON.ARRINSERT j a -1 7 8", r#"JSON.ARRINSERT j $["a"] 2 7 8"#),
        ("JSON.ARRINSERT j a 5 9", r#"JSON.ARRAPPEND j $["a"] 9"#),
        ("JSON.ARRPOP j a 99", r#"JSON.ARRPOP j $["a"] 5"#),
        ("JSON.DEL j $.a[?(!(@<7e0))]", r#"JSON.DEL j $["a"][3]; JSON.DEL j $["a"][2]"#),
        ("JSON.ARRTRIM j a -2 9", r#"JSON.ARRTRIM j $["a"] 1 2"#),
        ("JSON.ARRTRIM j a 5 9", r#"JSON.SET j $["a"] []"#),
        ("JSON.MSET j $.o {} j $.o.n 1", r#"JSON.SET j $["o"] {}; JSON.SET j $["o"]["n"] 1"#),
        (
            r#"JSON.MERGE j $.o {"n":null,"p":{"q":null}}"#,
            r#"JSON.DEL j $["o"]["n"]; JSON.SET j $["o"]["p"] {}"#,
        ),
        (r#"JSON.SET j $.o["\u0020a"] 1"#, r#"JSON.SET j $["o"] {"p":{}," a":1}"#),
        (r#"JSON.MERGE j $.o.p {"\"":1,"\n":2}"#, r#"JSON.SET j $["o"]["p"] {"\"":1,"\n":2}"#),
    ]);
}

#[test]
fn no_json_command_deletes_the_last_member_at_a_replica() {
    let deep = format!("JSON.SET j $.b {}{}", "[".repeat(127), "]".repeat(127));
    check_sent(&[
        (r#"JSON.SET j $ {"a":5}"#, r#"JSON.SET j $ {"a":5}"#),
        (r#"JSON.MERGE j $ {"a":null,"b":5}"#, r#"JSON.SET j $ {}; JSON.SET j $["b"] 5"#),
        (&deep, "RESTORE"),
        ("PEXPIREAT j 99", "PEXPIREAT j 99"),
        ("JSON.DEL j b", "JSON.SET j $ {}; PEXPIREAT j 99"),
        ("JSON.DEL j", "DEL j"),
    ]);
}

#[test]
fn a_filter_is_sent_as_its_settings_and_its_items() {
    check_sent(&[
        ("CF.ADD c a", "CF.RESERVE c 1024 BUCKETSIZE 2 MAXITERATIONS 20 EXPANSION 1; CF.ADD c a"),
        ("CF.INSERTNX c CAPACITY 9 ITEMS items b", "CF.INSERTNX c ITEMS items b"),
        ("CF.DEL c a", "CF.DEL c a"),
        (
            "CF.RESERVE d 9 BUCKETSIZE 3 EXPANSION 3",
            "CF.RESERVE d 12 BUCKETSIZE 3 MAXITERATIONS 20 EXPANSION 4",
        ),
        ("BF.ADD b a", "BF.RESERVE b 0.01 100 EXPANSION 2; BF.ADD b a"),
        (
            "BF.INSERT e ERROR 0.9 EXPANSION 0 ITEMS a",
            "BF.RESERVE e 0.25 100 NONSCALING; BF.INSERT e ITEMS a",
        ),
    ]);
}

#[test]
fn the_copy_of_a_filter_is_sent_as_a_value() {
    for add in ["BF.ADD", "CF.ADD"] {
        let (mut shards, mut merge) = ([mirrored()], Merge::new(1));
        apply(&mut shards[0], 10, 0, &[add.as_bytes(), b"f", b"a"]);
        reported(&mut merge, &mut shards);
        apply(&mut shards[0], 10, 0, &["COPY", "f", "g"].map(str::as_bytes));
        let sent = text(&reported(&mut merge, &mut shards));
        assert!(sent.contains("RESTORE") && !sent.contains("COPY"), "{sent}");
    }
}

#[test]
#[ignore = "extended"]
fn a_compaction_that_stops_at_its_limit_sends_the_whole_filter() {
    // Two layers of 1 Mi buckets with one slot. The older one is empty and the newer one is full.
    let slots = 1_u64 << 20;
    let header =
        [[slots, slots, 0, 2].map(u64::to_le_bytes).concat(), [1, 20, 1].map(u16::to_le_bytes).concat()]
            .concat();
    let (mut shards, mut merge) = ([mirrored()], Merge::new(1));
    for (cursor, chunk) in [(1, header), (2 * slots + 1, vec![1; slots as usize])] {
        let line: [&[u8]; 4] = [b"CF.LOADCHUNK", b"c", &cursor.to_string().into_bytes(), &chunk];
        assert!(apply(&mut shards[0], 10, 0, &line).starts_with("+OK"));
    }
    reported(&mut merge, &mut shards);

    for expected in ["RESTORE", "CF.COMPACT"] {
        run(&mut shards[0], 10, "CF.COMPACT c");
        assert_eq!(reported(&mut merge, &mut shards).last().unwrap()[0], expected.as_bytes());
    }
}

#[test]
fn a_change_of_a_document_or_filter_needs_a_module() {
    let mut shards = [mirrored()];
    for (line, needs_module) in
        [("BF.ADD b a", true), ("SET s 1", false), ("CF.ADD c a", true), ("JSON.SET j $ 1", true)]
    {
        run(&mut shards[0], 10, line);
        assert_eq!(shards[0].psync_source().changes().unwrap().needs_module, needs_module, "{line}");
    }
}

#[test]
fn no_command_sends_a_whole_collection_unless_it_replaces_it() {
    const REPLACE: [&str; 14] = [
        "copy",
        "restore",
        "restore-asking",
        "sort",
        "sunionstore",
        "sinterstore",
        "sdiffstore",
        "zdiffstore",
        "zunionstore",
        "zinterstore",
        "zrangestore",
        "geosearchstore",
        "georadius",
        "georadiusbymember",
    ];
    let (mut lines, mut time_ms, mut merge, mut shards) =
        (Lines::new(7), START_MS, Merge::new(1), [mirrored()]);
    for _ in 0..6000 {
        let (line, mut existing) = (lines.next(), BTreeSet::new());
        let name = String::from_utf8_lossy(&line[0]).to_lowercase();
        if name == "acl" {
            continue;
        }
        time_ms += lines.below(5) as u64;
        apply(&mut shards[0], time_ms, 0, &["PING"]);
        shards[0].for_each_key(0, &mut |key| {
            existing.extend(shards[0].exists_at(0, key, time_ms).then(|| key.to_vec()));
        });
        apply(&mut shards[0], time_ms, 0, &line);
        let reported = reported(&mut merge, &mut shards);
        let is_whole = reported.iter().any(|sent| sent[0] == b"RESTORE" && existing.contains(&sent[1]));
        let may_replace =
            line.iter().any(|word| REPLACE.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes())));
        assert!(!is_whole || may_replace, "{}", text(&[line]));
    }
}

#[test]
pub(crate) fn trims_moves_and_stores_are_sent_as_changes() {
    let (mut shards, mut merge, mut replica) = ([mirrored()], Merge::new(1), Keyspace::new(16));
    let mut sent = |lines: &str| {
        run(&mut shards[0], 10, lines);
        let reported = reported(&mut merge, &mut shards);
        replay(&mut replica, &mut 0, &reported, &|| lines.to_owned());
        assert_eq!(contents(&shards[0], 10), contents(&replica, 10), "{lines}");
        text(&reported).replace("EVAL redis.pcall(unpack(ARGV)) 0 ", "?")
    };
    sent(
        "ZADD z 1 a 2 b 3 c 4 d 5 e 6 f; ZADD y 7 g 8 h 9 i; SADD s a b; SADD t c; HSET h f long; SET bits x",
    );
    (1..=6).for_each(|id| _ = sent(&format!("XADD x {id} f v")));
    sent("XGROUP CREATE x g 0; XREADGROUP GROUP g me STREAMS x >; XACK x g 1 3 4 5");
    for (line, expected) in [
        (
            "XTRIM x MAXLEN 4 ACKED",
            "XTRIM x MAXLEN 5; XDEL x 3-0; XSETID x 6-0 ENTRIESADDED 6 MAXDELETEDID 0-1",
        ),
        (
            "XADD x ACKED MAXLEN 3 7 f v",
            "XADD x 7-0 f v; XDEL x 4-0 5-0; XSETID x 7-0 ENTRIESADDED 7 MAXDELETEDID 0-1",
        ),
        ("XTRIM x MAXLEN 1", "XTRIM x MAXLEN 1"),
        ("XNACK x g FAIL IDS 1 2-0", "?XNACK x g FAIL IDS 1 2-0 RETRYCOUNT 1"),
        ("ZMOVE z y BYSCORE 2 3", "ZADD y 2 b; ZADD y 3 c; ZREM z b c"),
        ("BZMOVE z y MAX 0", "ZADD y 6 f; ZREM z f"),
        ("ZMOVEMEMBER z y MEMBERS 1 d", "ZADD y 4 d; ZREM z d"),
        ("ZUNIONSTORE y 2 y z", "ZADD y 1 a; ZADD y 5 e"),
        ("ZRANGESTORE y y 1 -1", "ZREM y a"),
        ("ZPEXPIRE y 90 MEMBERS 1 b", "?ZPEXPIREAT y 100 MEMBERS 1 b"),
        ("ZPERSIST y MEMBERS 1 b", "ZADD y 2 b; ?ZPERSIST y MEMBERS 1 b"),
        ("SPEXPIRE s 90 MEMBERS 1 a", "?SPEXPIREAT s 100 MEMBERS 1 a"),
        ("SPERSIST s MEMBERS 1 a", "SADD s a; ?SPERSIST s MEMBERS 1 a"),
        ("HPEXPIRE h 90 FIELDS 1 f", "?HPEXPIREAT h 100 FIELDS 1 f"),
        ("HSETEX h KEEPTTL FIELDS 1 f new", "HSET h f new; ?HPEXPIREAT h 100 FIELDS 1 f"),
        ("HPERSIST h FIELDS 1 f", "HSET h f new"),
        ("SUNIONSTORE s s t", "SUNIONSTORE s s t"),
        ("COPY y copy", "COPY y copy"),
        ("BITOP NOT bits bits", "BITOP NOT bits bits"),
    ] {
        assert_eq!(sent(line), expected, "{line}");
    }
}

#[test]
fn a_result_is_sent_whole_if_the_replica_still_has_an_expired_source() {
    let mut shards = [mirrored()];
    run(&mut shards[0], 1, "DEBUG SET-ACTIVE-EXPIRE 0; SET a x PX 5; SET b y");
    run(&mut shards[0], 9, "BITOP OR c a b");
    assert!(text(&reported(&mut Merge::new(1), &mut shards)).ends_with("SET c y"));
}

#[test]
pub(crate) fn a_key_that_has_expired_goes_before_it_is_made_anew() {
    let mut shards = [mirrored()];
    run(&mut shards[0], 1, "DEBUG SET-ACTIVE-EXPIRE 0; SET n 7 PX 5");
    run(&mut shards[0], 9, "INCR n");
    assert_eq!(text(&reported(&mut Merge::new(1), &mut shards)), "SET n 7 PXAT 6; DEL n; INCR n");
}

#[test]
pub(crate) fn a_cross_shard_transaction_is_replicated_whole_and_in_order() {
    let (mut shards, mut merge) = ([mirrored(), mirrored()], Merge::new(2));
    let tid = TxnId { node: 1, start: 1, n: 1 }.to_bytes();
    let [home, other] = [b"a", b"b"].map(|key| {
        let mut steps = Vec::new();
        put_step(&mut steps, 0, 0, 0, &[b"FLUSHDB"]);
        put_step(&mut steps, 0, 0, 0, &[b"INCR", key]);
        steps
    });
    let prepare: [&[u8]; 5] = [b"\0hold", &tid, b"0", b"1", b"0"];
    apply(&mut shards[0], 1, 0, &prepare);
    apply(&mut shards[0], 1, 0, &[&b"\0verdict"[..], &tid, b"1", &home, b"1", &other]);
    run(&mut shards[0], 1, "SET later 1");
    assert_eq!(text(&reported(&mut merge, &mut shards)), "");
    run(&mut shards[1], 1, "SET b 5");
    apply(&mut shards[1], 1, 0, &prepare);
    apply(&mut shards[1], 1, 0, &[&b"\0part"[..], &tid, b"1", &other]);
    assert_eq!(text(&reported(&mut merge, &mut shards)), "SET b 5; FLUSHDB; INCR b; INCR a; SET later 1");
}

#[test]
fn replication_commands_in_scripts_keep_their_replies() {
    for name in ["psync", "replconf", "sync"] {
        let reply = apply(&mut Keyspace::new(1), 1, 0, &["EVAL", "return redis.pcall(ARGV[1])", "0", name]);
        assert!(reply.contains("not allowed from script"), "{reply}");
    }
}

#[test]
fn a_copy_is_of_the_moment_at_which_it_began() {
    let file = |meanwhile| {
        let mut keyspace = Keyspace::new(16);
        run(&mut keyspace, 1, "RPUSH list old");
        assert_eq!(
            keyspace.psync_source().changes().unwrap_err(),
            ResyncReason::Replaced,
            "nothing is noted yet"
        );
        keyspace.psync_source().begin_full_sync(1);
        run(&mut keyspace, 1, meanwhile);
        RdbFile::new(&keyspace).write(keyspace.psync_source().slice(1).unwrap())
    };
    assert!(file("PING").windows(3).any(|bytes| bytes == b"old"));
    for meanwhile in ["LSET list 0 new; SET more 1", "DEL list", "SWAPDB 0 1; FLUSHALL"] {
        assert_eq!(file(meanwhile), file("PING"), "{meanwhile}");
    }
}

#[test]
fn definitions_of_search_indexes_are_not_sent() {
    let mut shards = [mirrored()];
    run(&mut shards[0], 1, "FT.CREATE i SCHEMA a TAG; FT.ALIASADD live i; HSET k a 1; FT.DROPINDEX i");
    assert_eq!(text(&reported(&mut Merge::new(1), &mut shards)), "HSET k a 1");
}
