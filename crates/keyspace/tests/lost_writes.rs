//! The commands of a lost-writes file repeat the effects of the lost entries, at a later time and after other
//! writes (R196).

mod newer;
mod programs;
pub(crate) mod replayer;
mod withheld;

use quorate_inject::{Bug, inject};
use quorate_keyspace::batch::{BatchBuilder, Header, SEMANTICS};
use quorate_keyspace::command::resolve;
use quorate_keyspace::lost_writes::LostWrites;
use quorate_keyspace::{FORK_TERMS, Keyspace};
use quorate_resp::{Decoder, Limits};

use crate::families::lines::{Line, Lines};
use crate::redis_replica::{apply, contents, text};
use crate::replica::{Replica, START_MS, TERM};
use replayer::{Target, Write, decode_file, replay_file};

/// The time between the last lost write and the replay.
const OUTAGE_MS: u64 = 60_000;

/// Splits commands at "; " and words at spaces. `_` is a space within a word.
fn parse(lines: &str) -> Vec<Line> {
    let words = |line: &str| line.split(' ').map(|word| word.replace('_', " ").into_bytes()).collect();
    lines.split("; ").filter(|line| !line.is_empty()).map(words).collect()
}

fn may_block(line: &Line) -> bool {
    let args = Vec::from_iter(line.iter().map(Vec::as_slice));
    resolve(&args).is_ok_and(|command| command.may_block(&args))
}

/// The two timelines after the replay.
struct Fork {
    lost: Keyspace,
    target: Keyspace,
    file: Vec<Line>,
    has_conflict: bool,
    now_ms: u64,
}

impl Target for Fork {
    fn keyspace(&self) -> &Keyspace {
        &self.target
    }

    fn execute(&mut self, db: usize, line: &[&[u8]]) -> String {
        apply(&mut self.target, self.now_ms, db, line)
    }
}

impl Fork {
    /// After the `runs` of [`replay_file`].
    fn new(shared: &[Line], lost: &[Line], newer: &[Line], runs: &[bool]) -> Self {
        let (mut fork, writes) = Self::before_replay(shared, lost, newer);
        for error in replay_file(&writes, &mut fork, runs) {
            let is_conflict = error.starts_with("-CONFLICT") || error.contains("index out of range");
            assert!(is_conflict && !newer.is_empty(), "{error}\nof {}", text(lost));
            fork.has_conflict = true;
        }
        fork
    }

    /// Each lost command takes 10 ms. `$` stands for the last token in a reply, and `@` for the first.
    fn before_replay(shared: &[Line], lost_lines: &[Line], newer: &[Line]) -> (Self, Vec<Write>) {
        let mut tokens: Vec<Vec<u8>> = Vec::new();
        let mut run = |keyspace: &mut Keyspace, time_ms: u64, line: &Line| {
            let is_json = line.iter().any(|word| word.to_ascii_lowercase().starts_with(b"json."));
            let line = Line::from_iter(line.iter().map(|word| match &word[..] {
                b"$" if !line[0][0].eq_ignore_ascii_case(&b'x') && !is_json => {
                    tokens.last().cloned().unwrap_or_default()
                }
                b"@" => tokens.first().cloned().unwrap_or_default(),
                _ => word.clone(),
            }));
            let reply = apply(keyspace, time_ms, 0, &line);
            if let Some(found) =
                reply.split([':', '\\']).find(|word| word.len() >= 16 && word.parse::<u64>().is_ok())
            {
                tokens.push(found.into());
            }
            line
        };
        let [mut lost, mut target, base] = [(); 3].map(|()| {
            let mut keyspace = Keyspace::new(16);
            shared.iter().for_each(|line| drop(run(&mut keyspace, START_MS, line)));
            keyspace
        });
        let now_ms = START_MS + 10 * lost_lines.len() as u64 + OUTAGE_MS;
        let (mut recorder, mut writes) = (LostWrites::new(base, now_ms), Vec::new());
        for (time_ms, line) in (START_MS..).step_by(10).zip(lost_lines) {
            let (line, index, mut batch) = (run(&mut lost, time_ms, line), lost.index(), BatchBuilder::new());
            batch.command(0, &Vec::from_iter(line.iter().map(Vec::as_slice)));
            let first = Header {
                semantics: SEMANTICS,
                term: 1,
                gateway_node: 1,
                gateway_start: 1,
                ..Header::default()
            };
            let payload = batch.finish(&Header { time_ms, seed: index, gateway_seq: index, ..first });
            writes.extend(recorder.apply(index, 1, Some(&payload)).unwrap());
        }
        if shared.first().is_some_and(|line| *line == [b"ONCE"]) {
            target.apply_blank(target.index() + 1, FORK_TERMS);
        }
        newer.iter().for_each(|line| drop(run(&mut target, now_ms, line)));
        apply(&mut target, now_ms, 0, &["PING"]);

        let writes = decode_file(writes.into_iter().chain(recorder.finish()));
        let file = writes.iter().flat_map(|write| &write.lines).map(|(_, line)| line.clone()).collect();
        (Self { lost, target, file, has_conflict: false, now_ms }, writes)
    }

    /// After a default replay.
    fn of(shared: &str, lost: &str, newer: &str) -> Self {
        Self::new(&parse(shared), &parse(lost), &parse(newer), &[false])
    }

    /// After one replay with `--overwrite-all`, which a flush or a swap needs.
    fn forced(shared: &str, lost: &str, newer: &str) -> Self {
        Self::new(&parse(shared), &parse(lost), &parse(newer), &[true])
    }

    /// After a default replay, and a second one with `--overwrite-all`.
    fn overwritten(shared: &str, lost: &str, newer: &str) -> Self {
        Self::new(&parse(shared), &parse(lost), &parse(newer), &[false, true])
    }

    /// The keys in which the timelines differ.
    fn differences(&mut self) -> Vec<String> {
        let [lost, target] = [&mut self.lost, &mut self.target].map(|keyspace| {
            apply(keyspace, self.now_ms, 0, &["PING"]);
            contents(keyspace, self.now_ms)
        });
        lost.symmetric_difference(&target).cloned().collect()
    }

    /// The values in the target's reply.
    fn read(&mut self, line: &str) -> String {
        let reply = apply(&mut self.target, self.now_ms, 0, &parse(line)[0]);
        Vec::from_iter(reply.split_terminator("\\r\\n").filter(|word| !word.starts_with(['*', '$'])))
            .join(" ")
    }
}

#[test]
fn random_commands_of_every_family_are_repeated() {
    repeat_random_commands(12);
}

#[test]
#[ignore = "extended"]
fn random_commands_are_repeated_with_more_seeds() {
    repeat_random_commands(40);
}

fn repeat_random_commands(default_seeds: u64) {
    let seeds = if std::env::var_os("QUORATE_LONG").is_some() { 300 } else { default_seeds };
    for seed in 0..seeds {
        let mut lines = Lines::new(seed);
        let all = (0..200).map(|_| lines.next()).filter(|line| !line[0].eq_ignore_ascii_case(b"acl"));
        // A random chunk may overwrite items, which the replay refuses.
        let all = all.filter(|line| !line[0].ends_with(b"loadchunk"));
        // The target captures changes itself, with its own IDs.
        let all = Vec::from_iter(all.filter(|line| line[0] != b"xcfgset"));
        // The clients that were blocked at the fork are gone when the file is replayed.
        let shared = Vec::from_iter(all[..120].iter().filter(|line| !may_block(line)).cloned());
        // Half of the runs send each lost command with ONCE, which makes it conditional.
        let is_numbered = seed % 2 == 1;
        let lost = Vec::from_iter(all[120..].iter().zip(1..).map(|(line, n)| match is_numbered {
            true => [parse(&format!("ONCE @ {n}")).concat(), line.clone()].concat(),
            false => line.clone(),
        }));
        let mut fork =
            Fork::new(&[parse(if is_numbered { "ONCE" } else { "" }), shared].concat(), &lost, &[], &[true]);
        assert_eq!(fork.differences(), [""; 0], "seed {seed}: {}\nfile: {}", text(&lost), text(&fork.file));
    }
}

#[test]
fn a_script_that_is_rolled_back_hides_no_earlier_write() {
    // RENAME makes the file get the net change of the stream so far.
    const SCRIPT: &str =
        "redis.call('RENAME','s','t')redis.call('QADD','p','x')redis.call('SETBIT','k',8e7,1)";
    let shared = "\0directory.set config.request-memory-max 1000000";
    for request in [
        format!("EVAL {SCRIPT} 0"),
        format!("QADD jobs EVAL_\"{SCRIPT}\"_0 CALL TRIES 1"),
        format!("QSAGA jobs saga STEP EVAL_\"{}\"_0 CALL", SCRIPT.replace("8e7", "'invalid'")),
    ] {
        let mut fork = Fork::of(shared, &format!("XADD s * f v; {request}; PING; PING; QADD p y"), "");
        assert_eq!(fork.read("EXISTS jobs"), if request.starts_with('Q') { ":1" } else { ":0" }, "{request}");
        assert_eq!(fork.read("XLEN s"), ":1", "{request}");
        assert_eq!(fork.read("EXISTS t k"), ":0", "{request}");
    }
}

#[test]
fn simple_writes_stay_recognizable() {
    for (lost, file) in [
        ("SET a 1; INCR a; RPUSH l x; ZADD z 1 m; DEL missing", "SET a 1; INCR a; RPUSH l x; ZADD z 1 m"),
        ("ONCE; ONCE $ 1 INCR a; ONCE $ 1 INCR a", "INCR a"),
        ("EVAL redis.call('HSET','h','f',1) 0", "HSET h f 1"),
        ("BLPOP a 0; RPUSH a job", "RPUSH a job; LREM a 1 job"),
        ("SET a 1 PX 5; PING; PING", "SET a 1 PXAT 1700000000005"),
        ("QADD q ann ID hello", "QADD q ann ID hello"),
        (
            "ACL SETUSER ann off; \0directory.set config.maxmemory 1000 other 1",
            "ACL SETUSER ann off; CONFIG SET maxmemory 1000",
        ),
    ] {
        assert_eq!(text(&Fork::of("", lost, "").file), file);
    }
}

#[test]
fn a_json_path_that_depends_on_the_cluster_version_is_not_in_the_file() {
    let shared = r#"JSON.SET j $ {"a":[1,2],"é":1,"q\"":1}"#;
    for (lost, is_repeated) in [
        (r#"JSON.SET j $["c:\new"] 1"#, false),
        (r#"JSON.DEL j $["\u00e9"]"#, false),
        (r#"JSON.SET j $["q\""] 2"#, true),
        ("JSON.DEL j $.a[?(@>1)]", true),
    ] {
        let mut fork = Fork::of(shared, lost, "");
        assert_eq!(fork.differences(), [""; 0], "{lost}");
        assert_eq!(fork.file.iter().all(|line| line[0] != b"RESTORE"), is_repeated, "{lost}");
    }
}

#[test]
fn a_json_write_of_a_changed_document_is_withheld_and_overwrites_only_its_path() {
    let shared = format!(r#"JSON.SET j $ {{"a":[1,2],"n":1,"o":{{}},"long":"{}"}}"#, "x".repeat(9000));
    for (lost, newer, path, expected, overlaps) in [
        ("JSON.SET j n 2", "JSON.SET j a 3", "$['a','n']", "[3,2]", false),
        (r#"JSON.MERGE j $ {"n":2}"#, "JSON.SET j a 3", "$['a','n']", "[3,2]", false),
        ("JSON.SET j n 2", "JSON.SET j n 2", "n", "2", false),
        ("JSON.NUMINCRBY j n 2", "JSON.NUMINCRBY j n 4", "n", "7", false),
        ("JSON.ARRPOP j a 0", "JSON.ARRAPPEND j a 3", "a", "[2,3]", false),
        ("JSON.ARRTRIM j $.a 1 -1", "JSON.ARRAPPEND j a 3", "a", "[2,3]", false),
        ("JSON.SET j n 2", "JSON.SET j n 3", "n", "3", true),
        ("JSON.MSET j n 2 k $ 1", "JSON.SET k $ 3", "n", "1", true),
        ("JSON.SET j $ {}", "JSON.SET j n 3", "n", "3", true),
        ("JSON.DEL j", "JSON.SET j n 3", "n", "3", true),
        ("PEXPIRE j 900", "JSON.SET j n 3", "n", "3", true),
        (r#"JSON.MERGE j $ {"o":{"m":1}}"#, "JSON.SET j o 3", "o", "3", true),
        (r#"JSON.MERGE j $ {"n":{}}"#, "JSON.SET j n 3", "n", "3", true),
        ("JSON.ARRPOP j $.a", "JSON.ARRAPPEND j a 3", "a", "[1,2,3]", true),
        ("JSON.ARRPOP j .a 9", "JSON.ARRAPPEND j a 3", "a", "[1,2,3]", true),
        ("JSON.ARRTRIM j a 0 0", "JSON.ARRAPPEND j a 3", "a", "[1,2,3]", true),
        ("JSON.SET j $.o.m 1", "JSON.DEL j o", "$.o", "[]", true),
    ] {
        let mut fork = Fork::of(&shared, lost, newer);
        assert!(fork.has_conflict, "{lost}");
        if !overlaps {
            fork = Fork::overwritten(&shared, lost, newer);
        }
        assert_eq!(fork.read(&format!("JSON.GET j {path}")), expected, "{lost}");
        assert!(text(&fork.file).len() < 4000, "{lost}");
    }
}

/// A script with these commands.
fn script_of(lines: &str) -> String {
    format!("EVAL redis.call('{}') 0", lines.replace("; ", "')redis.call('").replace(' ', "','"))
}

/// Each has shared, lost and newer writes. The lost ones are skipped as a whole after the newer ones, and are
/// applied without them.
pub(crate) fn conflicting_module_writes() -> Vec<[String; 3]> {
    let document = r#"JSON.SET home:j $ {"n":1,"o":{"a":1},"l":[{"id":1,"n":0},{"id":2,"n":0}]}"#;
    let large = document.replace(r#"{"id""#, &format!(r#"{{"text":"{}","id""#, "x".repeat(5000)));
    let insert = r#"JSON.ARRINSERT home:j l 0 {"id":3,"n":0}"#;
    let (grow, filter) = ("JSON.SET home:j o.b 1", "CF.INSERT home:f ITEMS a b");
    [
        [document, "JSON.SET home:j $.l[0].n 1", insert],
        [document, "JSON.NUMINCRBY home:j l[0:1].n 1", insert],
        [&large, "JSON.SET home:j $['l'][0].n 1", insert],
        [document, "JSON.SET home:j o 1", grow],
        [document, "JSON.SET home:j $ {}", grow],
        [document, "JSON.DEL home:j o", grow],
        [document, r#"JSON.MERGE home:j $ {"n":2,"o":null}"#, grow],
        [document, r#"JSON.MERGE home:j $ {"n":{}}"#, "JSON.SET home:j n [1]"],
        [document, "JSON.SET home:k $ [] NX", "JSON.SET home:k $ [1]"],
        [document, "JSON.SET home:j $.m 1 NX", "JSON.SET home:j $.m 2"],
        [
            document,
            &script_of("INCR home:n; JSON.SET home:k $ 1; JSON.SET home:j n 2; JSON.SET home:j o 2"),
            grow,
        ],
        [
            document,
            &script_of("JSON.NUMINCRBY home:j n -1; JSON.NUMINCRBY home:j o.a 1"),
            "JSON.DEL home:j o",
        ],
        [document, &script_of("JSON.SET home:j $.o.c 1; INCR home:n"), "JSON.DEL home:j o"],
        [document, &script_of("JSON.ARRPOP home:j l 0; JSON.ARRPOP home:j l 0"), "JSON.SET home:j l[1].n 1"],
        [filter, "CF.DEL home:f a", "CF.DEL home:f a; CF.ADD home:f a"],
        [
            "CF.RESERVE home:f 4 EXPANSION 0",
            "CF.INSERT home:f ITEMS a a a a a a b",
            "CF.INSERT home:f ITEMS c d e f g h i j",
        ],
        ["BF.RESERVE home:f 0.01 9", "BF.LOADCHUNK home:f 5 abcd", "BF.ADD home:f a"],
        ["BF.RESERVE home:f 0.01 9", "BF.LOADCHUNK home:f 5 abcd", "BF.LOADCHUNK home:f 5 efgh"],
        ["CF.RESERVE home:f 4", "CF.LOADCHUNK home:f 5 abcd", "CF.ADD home:f a"],
        [
            "BF.RESERVE home:f 0.01 1000000",
            &format!("BF.LOADCHUNK home:f 1100001 {}", "abc".repeat(360_000)),
            "BF.ADD home:f a",
        ],
    ]
    .map(|case| case.map(str::to_owned))
    .into()
}

#[test]
fn a_conflicting_module_write_is_skipped_whole() {
    for [shared, lost, newer] in conflicting_module_writes() {
        assert_eq!(Fork::of(&shared, &lost, "").differences(), [""; 0], "{lost:.200}");
        let (mut fork, without) = (Fork::of(&shared, &lost, &newer), Fork::of(&shared, "", &newer));
        fork.lost = without.target;
        assert!(fork.has_conflict && fork.differences().is_empty(), "{lost:.200}");
    }
    for seed in 0..20 {
        let mut lines = Lines::new(seed);
        let all = Vec::from_iter((0..90).map(|_| lines.of_modules()));
        let source = "local at = 1 while ARGV[at] do redis.pcall(unpack(ARGV, at + 1, at + ARGV[at])) at = \
                      at + ARGV[at] + 1 end";
        let scripts = all[30..].chunks(6).map(|lines| {
            let words = lines
                .iter()
                .flat_map(|line| [vec![line.len().to_string().into_bytes()], line.clone()].concat());
            Line::from_iter(["EVAL", source, "0"].map(Vec::from).into_iter().chain(words))
        });
        assert_eq!(
            Fork::new(&all[..30], &Vec::from_iter(scripts), &[], &[false]).differences(),
            [""; 0],
            "seed {seed}"
        );
    }
    let transfer = script_of("JSON.SET j a 70; JSON.SET j b 30");
    for (newer, expected) in [("JSON.SET j a 90", "[90,0]"), ("JSON.SET j $.c 1", "[100,0,1]")] {
        assert_eq!(
            Fork::of(r#"JSON.SET j $ {"a":100,"b":0}"#, &transfer, newer).read("JSON.GET j $.*"),
            expected
        );
    }
}

#[test]
fn a_dead_job_can_be_retried_if_a_lost_write_has_acknowledged_its_dependency() {
    let shared = "QADD q one ID a TRIES 1; QADD q two ID b AFTER a; QPOP q 1000";
    for (lost, retried) in [("QACK q @", ":1"), ("QJOB ABORT q a", ":0")] {
        let mut fork = Fork::of(shared, lost, "QPOP q 1000; QPOP q 1000");
        assert_eq!(fork.read("QJOB RETRY q *"), retried, "{lost}");
    }
}

#[test]
fn a_bloom_filter_gets_the_lost_items_that_were_false_positives() {
    let items = Vec::from_iter((0..60).map(|item| item.to_string()));
    let lost = format!("BF.INSERT f CAPACITY 40 ERROR 0.9 ITEMS a; BF.ADD f {}", items.join("; BF.ADD f "));
    for bug in [None, Some(Bug::KnownBloomItemNotSent)] {
        let _bug = inject(bug);
        let found = Fork::of("", &lost, "BF.ADD f b").read(&format!("BF.MEXISTS f b {}", items.join(" ")));
        assert_eq!(found.contains('0'), bug.is_some());
    }
}

#[test]
fn newer_writes_survive() {
    const REQUEST: &str = "EVAL if_redis.call('SET','id','','NX','EX',900)then_redis.call('INCR','n')end 0";
    for (shared, lost, newer, read, expected) in [
        ("SET n 0 EX 900", REQUEST, REQUEST, "GET n", "1"),
        ("SET lock ann EX 900", "EVAL redis.call('DEL','lock') 0", "SET lock bob", "GET lock", "bob"),
        ("HSET h f 1", "HPEXPIRE h 900 FIELDS 1 f", "HSET h f 2", "HGET h f", "2"),
        ("RPUSH l a", "LPOP l", "LPOP l; RPUSH l b", "LRANGE l 0 -1", "b"),
        ("SADD s a", "SPOP s", "SADD s b", "SMEMBERS s", "b"),
        ("ZADD z 2 a", "ZPOPMIN z", "ZADD z 1 b", "ZRANGE z 0 -1", "b"),
        ("", "HSETEX h FIELDS 1 a 1", "HSET h b 2", "HLEN h", ":2"),
        ("SET k old PX 5", "PING; PING; PING", "SET k new", "GET k", "new"),
        ("XADD x * a 1", "XTRIM x MAXLEN 0", "XADD x * c 3", "XLEN x", ":1"),
        ("HSET h a 1; PEXPIRE h 900", "HSET h b 2", "HSET h paid yes", "HGET h paid", "yes"),
        ("HSET h n 1 t 1; HEXPIRE h 900 FIELDS 1 t", "HINCRBY h n 1", "HINCRBY h n 5", "HGET h n", "7"),
        ("", "INCREX n", "INCRBY n 5", "GET n", "6"),
        ("", "SET k old NX PX 900; DELEX k IFEQ old", "SET k new", "GET k", "new"),
        ("SET k 1", "SET k 2 IFEQ 1", "SET k 3", "GET k", "3"),
        ("SET k 1 EX 900", "EXPIRE k 901", "DEL k", "EXISTS k", ":0"),
        ("", "PFADD a 1 2; PEXPIRE a 900; PFMERGE b a", "PFADD b 3", "PFCOUNT b", ":3"),
        ("", "XADD x 1 a 1; XDEL x 1", "XADD x 2 b 2", "XRANGE x - +", "2-0 b 2"),
        (
            "XGROUP CREATE x g 0 MKSTREAM",
            "XADD x 1 a 1; XGROUP ACK x g 0-0 1-0",
            "XADD x 2 b 2; XGROUP ACK x g 0-0 2-0",
            "XREADGROUP GROUP g c STREAMS x >",
            "",
        ),
        ("SET k old", "\0evict k", "SET k new", "GET k", "new"),
        ("RPUSH l a; PEXPIRE l 800", "PEXPIRE l 900; LPOP l", "RPUSH l b", "TTL l", ":-1"),
        ("SET k a PX 800", "PEXPIRE k 900; DELEX k IFEQ a", "SET k mine", "TTL k", ":-1"),
        ("HSET h a 1; EXPIRE h 100", "PERSIST h; PEXPIRE h 500; PERSIST h", "HSET h b 2", "HLEN h", ":2"),
        (
            "HSET h a 1; EXPIRE h 100",
            "EXPIRE h 900; HPEXPIRE h 5 FIELDS 1 a; PING; PING",
            "HSET h b 2",
            "TTL h",
            ":840",
        ),
        ("BF.ADD f a", "PEXPIRE f 900", "BF.ADD f b", "BF.EXISTS f b", ":1"),
        ("CF.ADD f a", "PEXPIRE f 900", "CF.ADD f b", "CF.EXISTS f b", ":1"),
        ("CF.ADD f a", "CF.DEL f a; CF.ADD f b", "CF.ADD f c", "CF.MEXISTS f a b c", ":0 :1 :1"),
        ("SET k 1", "EXPIRE k 0", "SET k 2", "GET k", "2"),
        ("RPUSH k a", "PEXPIRE k 900; RENAME k l", "RPUSH k b", "LLEN k", ":2"),
        ("SET k 1", "EXPIRE k 0 NX", "SET k 2 EX 900", "GET k", "2"),
        ("", "SET k a NX PX 900; EVAL redis.call('PEXPIRE','k',2000) 0", "SET k mine", "TTL k", ":-1"),
        ("RPUSH l a; EXPIRE l 100", "EXPIRE l 900; LPOP l", "RPUSH l b", "TTL l", ":840"),
        ("SET k 1 EX 100", "EXPIRE k 900; SET k 2 IFEQ 1", "INCRBY k 5", "TTL k", ":840"),
        ("SET k 1", "PEXPIRE k 900 NX", "SET k 2 EX 900", "GET k", "2"),
        ("SET k 1 PX 900", "PEXPIRE k 1000", "SET k 2 EX 900", "GET k", "2"),
        ("ZADD z -inf a 1 b", "ZREMRANGEBYSCORE z -inf 5", "ZADD z 9 b 2 c", "ZRANGE z 0 -1", "c b"),
        (
            "XADD x 1 a b; XGROUP CREATE x g 0",
            "XREADGROUP GROUP g c STREAMS x >",
            "XREADGROUP GROUP g c STREAMS x >; XACK x g 1",
            "XPENDING x g - + 9",
            "",
        ),
        ("", "EVAL redis.call('SETNX','n',0)redis.call('INCR','n') 0", "INCR n", "GET n", "2"),
        (
            "XCFGSET x CAPTURE k; XGROUP CREATE x g 0",
            "SET k 1; EVAL redis.call('XGROUP','ACK','x','g','0-0','1700000000000-0')redis.call('INCR','n') \
             0",
            "PING",
            "EXISTS k n",
            ":1",
        ),
        ("LOCK k 1000", "RELEASE k $", "LOCK k 1000", "EXISTS k", ":1"),
    ] {
        let mut fork = Fork::of(shared, lost, newer);
        if fork.has_conflict && fork.read(read) != expected {
            // The lost write is withheld. On request it is merged with the newer one.
            assert_eq!(fork.read(read), Fork::of(shared, "", newer).read(read), "{lost}");
            fork = Fork::overwritten(shared, lost, newer);
        }
        assert_eq!(fork.read(read), expected, "{lost}");
    }
}

#[test]
fn a_conditional_write_is_repeated_only_while_its_condition_holds() {
    const JOB: &str = "QPOP q 1000; EVAL redis.call('INCR','n')redis.call('QACK','q',ARGV[1]) 0 $";
    const ENTRY: &str = "EVAL redis.call('XGROUP','ACK','x','g','0-0','1-0')redis.call('INCR','n') 0";
    const NESTED: &str = "QPOP q 1000; EVAL \
         redis.call('QACK','q',ARGV[1])redis.call('SELECT',1)redis.call('MSETNX','a',1)redis.call('SELECT',0)redis.call('INCR','n') \
         0 $";
    const EVENT: &str =
        "QPOP q 1000; EVAL redis.call('XADD','x','*','a','b')redis.call('QMACK','q',ARGV[1]) 0 $";
    const MOVE: &str = "LMOVE a b LEFT LEFT";
    for (shared, lost, newer, read, expected) in [
        ("QADD q job", EVENT, EVENT, "XLEN x", ":1"),
        ("QADD q job", JOB, JOB, "GET n", "1"),
        ("QADD q job ID a", JOB, "QPOP q 1000", "EXISTS n", ":0"),
        ("QADD q job", NESTED, JOB, "GET n", "1"),
        ("XADD x 1 a b; XGROUP CREATE x g 0", ENTRY, ENTRY, "GET n", "1"),
        ("RPUSH a job", MOVE, MOVE, "LLEN b", ":1"),
        ("SADD free seat", "SMOVE free ann seat", "SMOVE free bob seat", "EXISTS ann bob", ":1"),
        ("SET k 1", "SET k 2 IFNE done", "SET k done", "GET k", "done"),
        ("", "SET k 1 IFNE xx", "SET k xx", "GET k", "xx"),
        ("HSET h f 1", "HSETEX h FIELDS 1 f 2 FXX EX 900", "DEL h", "EXISTS h", ":0"),
        ("SET k 1", "SET k 2 XX", "DEL k", "EXISTS k", ":0"),
        ("SET k 1 PX 900", "SET k 2 IFEQ 1", "SET k 3", "GET k", "3"),
        ("SET k 1 EX 900", "SET k 2 IFEQ 1 EX 900", "DEL k", "EXISTS k", ":0"),
        ("", "GETLEASE k 900; SET k old IFTOKEN $", "SET k new", "GET k", "new"),
        ("", "HSETEX h FNX FIELDS 1 f ann", "HSET h f bob", "HGET h f", "bob"),
        ("HSET h f 1", "HSETEX h FXX FIELDS 1 f 2", "DEL h", "EXISTS h", ":0"),
        ("", "MSETEX 2 a ann b ann NX EX 900", "SET b bob", "MGET a b", "bob"),
        ("HSET a f 1", "COPY a b", "HSET b g 2", "HGETALL b", "g 2"),
        ("", "SET a 1 PX 900; RENAMENX a b", "SET b mine", "MGET a b", "mine"),
    ] {
        assert_eq!(Fork::of(shared, lost, "").differences(), [""; 0], "{lost}");
        assert_eq!(Fork::of(shared, lost, newer).read(read), expected, "{lost}");
        assert_eq!(Fork::forced(shared, lost, newer).read(read), expected, "{lost}");
        let _injected = inject(Some(Bug::LostWritesOmitConditions));
        assert_ne!(Fork::forced(shared, lost, newer).read(read), expected, "{lost}");
    }
}

#[test]
fn a_skipped_write_does_not_skip_other_writes() {
    const REQUEST: &str = "QPOP q 1000; EVAL \
         redis.call('QACK','q',ARGV[1])redis.call('INCR','n')redis.call('EXPIRE','k',900) 0 $";
    for (before, after, read, expected) in [
        ("XADD k * other client", "PING", "XLEN k", ":1"),
        (&["XADD k * a b"; 500].join("; "), "PING", "XLEN k", ":500"),
        ("SETRANGE k 5000000 x; EXPIRE k 100", "PING", "STRLEN k", ":5000001"),
        ("SET k v PX 900", "PERSIST k", "TTL k", ":-1"),
        ("SET k v EX 100", "EXPIRE k 5000", "TTL k", ":4940"),
    ] {
        let mut fork = Fork::of("QADD q job", &format!("{before}; {REQUEST}; {after}"), "QPOP q 1000");
        assert_eq!([fork.read("EXISTS n"), fork.read(read)], [":0", expected], "{before}");
    }
}

#[test]
fn a_job_is_either_replayed_or_left_to_the_workers() {
    const WORK: &str = "EVAL redis.call('INCR','n')redis.call('QACK','q',ARGV[1]) 0 $";
    const RUNS: &str =
        "EVAL local_q=redis.call('QINFO','q')return_q[2]+q[4]+q[6]+q[8]+(redis.call('GET','n')or_0) 0";
    for claim in ["QPOP q 1000", "QPOP q 1000 REQUEST r"] {
        for newer in [
            "QSTART q 9000 $",
            "QPOP q 9 REQUEST s",
            "QPOP q 9 REQUEST s; RELEASE q $ SILENT",
            "RELEASE q $",
            "RELEASE q $ SILENT; QPOP q 9",
        ] {
            assert_eq!(
                Fork::of(&format!("QADD q job; {claim}"), WORK, newer).read(RUNS),
                ":1",
                "{claim}, {newer}"
            );
        }
    }
    assert_eq!(Fork::of("QADD q a", "QADD q b ID 2", "QADD q c").read(RUNS), ":3");
    let mut fork = Fork::of("QADD q a ID a; QADD q b AFTER a", "QJOB CANCEL q a; PING; PING", "");
    assert_eq!(fork.read("QJOB RETRY q *"), ":0");
}

#[test]
fn a_request_that_was_retried_at_the_target_is_applied_once() {
    const ADD: &str = "QADD q job";
    const WORK: &str = "QPOP q 1000; EVAL redis.call('INCR','n')redis.call('QACK','q',ARGV[1]) 0 $";
    const CONSUME: &str = "EVAL redis.call('XGROUP','ACK','x','g','0-0','1-0')redis.call('INCR','n') 0";
    const JOBS: &str = "EVAL local_q=redis.call('QINFO','q')return_q[2]+q[4]+q[6] 0";
    const LONG_QUEUE: &str = "EVAL for_i=1,100_do_redis.call('QADD','q',string.rep('x',1e5))end 0";
    // The second and third commands are lost. The target executes the second.
    for (shared, request, later, read, expected) in [
        ("", "INCR n", "ONCE @ 2 INCRBY n 10", "GET n", "11"),
        ("RPUSH l a a a", "BLPOP l 0", "", "LLEN l", ":2"),
        ("", "XADD x * a b", "ONCE @ 2 XADD x * c d", "XLEN x", ":2"),
        ("", "EVAL redis.call('XADD','x','*','a','b')redis.call('EXPIRE','x',900) 0", "", "XLEN x", ":1"),
        ("XGROUP CREATE x g 0 MKSTREAM", "XADD x 1 a b", CONSUME, "EXISTS n", ":0"),
        ("", ADD, "ONCE @ 2 QADD q other", JOBS, ":2"),
        ("", ADD, "ONCE @ 2 QADD q other; QPOP q 1000", JOBS, ":2"),
        (LONG_QUEUE, ADD, "QPOP q 1000", JOBS, ":101"),
        ("", ADD, WORK, "EXISTS n", ":0"),
        ("", "QADD q INCR_n CALL", "PING; PING", "GET n", "1"),
        (
            "",
            "EVAL redis.call('SELECT',1)redis.call('XADD','x','*','a','b') 0",
            "",
            "EVAL redis.call('SELECT',1)return_redis.call('XLEN','x') 0",
            ":1",
        ),
    ] {
        let (shared, lost) = (format!("ONCE; {shared}"), format!("ONCE @ 1 {request}; {later}"));
        assert_eq!(Fork::of(&shared, &lost, "").differences(), [""; 0], "{lost}");
        let retry = format!("ONCE @ 1 {request}; ONCE @ 1000 PING");
        let mut fork = Fork::of(&shared, &lost, &retry);
        assert_eq!([fork.read(read), fork.read("KEYS quorate:*")], [expected, ""], "{lost}");
        let _injected = inject(Some(Bug::ForkForgetsRetries));
        assert_ne!(Fork::forced(&shared, &lost, &retry).read(read), expected, "{lost}");
    }
}

#[test]
fn earlier_writes_do_not_overwrite_a_retried_request() {
    for (shared, earlier, request) in [
        ("", "HSET k f pending", "HSET k f paid"),
        ("", "SET k v", "DEL k"),
        ("", "SADD k m", "SREM k m"),
        ("", "INCR k", "EXPIRE k 600"),
        ("ZADD k 1 m", "ZPOPMIN k", "ZADD k 5 m"),
        ("", "ZADD k 1 m", "ZADD k CH 2 n 5 m"),
        ("RPUSH k old", "DEL k", "RPUSH k new"),
        ("", "HSET k n 5", "HINCRBY k n 1"),
        ("", "ZADD k 5 n", "ZINCRBY k 1 n"),
        ("RPUSH k x y", "LREM k 0 x", "LPUSH k x"),
        ("RPUSH k x", "LTRIM k 1 0", "LPUSH k y"),
        ("MSET k old t new", "DEL k", "RENAME t k"),
        ("RPUSH k old; RPUSH t new", "DEL k", "LMOVE t k LEFT LEFT"),
        ("SADD k m; SADD t m", "SREM k m", "SMOVE t k m"),
        ("SET k 5", "FLUSHALL", "INCR k"),
        ("XADD k * a b", "DEL k", "XADD k * c d"),
        ("QADD k old", "DEL k", "QADD k new"),
    ] {
        let (shared, retry) = (format!("ONCE; {shared}"), format!("ONCE @ 2 {request}"));
        for lost in [format!("{earlier}; {retry}"), format!("ONCE @ 1 {earlier}; {retry}")] {
            let mut fork = Fork::of(&shared, &lost, &retry);
            fork.lost = Fork::of(&shared, "PING; PING", &retry).target;
            // The set of skipped additions stays while a write is withheld.
            assert!(
                fork.has_conflict && fork.differences().iter().all(|key| key.contains(":skipped:")),
                "{lost}"
            );
        }
    }
}

#[test]
fn a_retry_loses_nothing_and_counts_once() {
    const BOTH: &str = "ONCE @ 1 SET k 5; ONCE @ 2 INCR k";
    const BATCH: &str = "QPOP q 1000 COUNT 2; EVAL \
         redis.call('INCR','n')redis.call('QACK','q',ARGV[1])redis.call('QACK','q',string.format('%.0f',ARGV[1]+1)) \
         0 $";
    for (shared, lost, newer, read, expected) in [
        ("", BOTH, &*format!("{BOTH}; INCR k"), "GET k", "7"),
        ("SET k 1", "INCRBY k 100; ONCE @ 1 GETDEL k", "ONCE @ 1 GETDEL k", "GET k", "100"),
        ("", "ZADD k NX 0 m; ONCE @ 1 ZINCRBY k 5 m", "ONCE @ 1 ZINCRBY k 5 m", "ZSCORE k m", "5"),
        ("", "INCR k; ONCE @ 1 INCR k", "ONCE @ 1 INCR k", "GET k", "2"),
        ("", "HSET k f v; ONCE @ 1 HINCRBY k n 1", "ONCE @ 1 HINCRBY k n 1", "HGET k n", "1"),
        ("", "RPUSH k a; ONCE @ 1 LPOP k", "ONCE @ 1 LPOP k", "LLEN k", ":1"),
        ("", &format!("ONCE @ 1 QADD q a; ONCE @ 2 QADD q b; {BATCH}"), "ONCE @ 2 QADD q b", "GET n", "1"),
        ("QADD q a; QADD q b", BATCH, "QPOP q 1000", "GET n", "1"),
        ("QADD q a; QADD q b", BATCH, "QPOP q 1000 COUNT 2", "GET n", ""),
        (
            "QADD q a ID x",
            "QPOP q 1000; QACK q $; ONCE @ 1 QADD q b ID x",
            "ONCE @ 1 QADD q b ID x",
            "EVAL return_redis.call('QPOP','q',9)[1][3] 0",
            "b",
        ),
        (
            "",
            "ONCE @ 1 QADD q a ID x; QADD q b AFTER x",
            "ONCE @ 1 QADD q a ID x",
            "EVAL return_#redis.call('QPOP','q',9,'COUNT',9) 0",
            ":1",
        ),
        (
            "RPUSH l a b; EXPIRE l 900",
            "ONCE @ 1 EVAL redis.call('LSET','l',1,'c')redis.call('SET','k','v') 0",
            "RPOP l",
            "GET k",
            "v",
        ),
    ] {
        assert_eq!(Fork::overwritten(&format!("ONCE; {shared}"), lost, newer).read(read), expected, "{lost}");
    }
}

#[test]
fn a_skipped_request_destroys_nothing_and_reports_a_wrong_order() {
    const NEW_KEY: &str = "EVAL redis.call('SET','k:0'..redis.call('HINCRBY','id','k',1),ARGV[1]) 0";
    const NEW_FIELD: &str = "EVAL redis.call('HSET','k',redis.call('INCR','id'),ARGV[1]) 0";
    const LARGE_STREAM: &str = "EVAL for_i=1,20_do_redis.call('XADD','k',i,'f',string.rep('x',1e5))end 0";
    const PAY: &str =
        "EVAL if_redis.call('GET','k')then_redis.call('DECR','k')redis.call('SET','bill','paid')end 0";
    const SWEEP: &str = "EVAL redis.call('INCRBY','sum',redis.call('GET','k'))redis.call('SET','k',0) 0";
    const FORWARD: &str =
        "EVAL local_e=redis.call('XRANGE','k','-','+')[1]if_e_then_redis.call('XDEL','k',e[1])end 0";
    const WORK: &str =
        "EVAL local_j=(redis.call('QPOP','k',99)or{})[1]if_j_then_redis.call('QACK','k',j[1])end 0";
    const JOBS: &str = "EVAL return#(redis.call('QPOP','k',9,'COUNT',9)or{}) 0";
    for (shared, earlier, request, newer, read, expected, has_conflict) in [
        ("", "HSET k seen 1", "HSET k f paid", "HSET k f sent", "HGET k f", "sent", true),
        ("", "HSET k f 1", "HSET k f 2 g 2", "HSET k g 3", "HMGET k f g", "2 3", true),
        ("", "SADD k ann", "SADD k bob", "SREM k bob", "SMEMBERS k", "ann", false),
        ("SET k 1", "SET j 1", "DEL j k", "SET k new", "MGET j k", "new", true),
        ("", "INCR k", "INCR k", "INCR k", "GET k", "3", false),
        ("", "RPUSH k old", "DEL k", "RPUSH k new", "LRANGE k 0 -1", "new", true),
        ("SET t 0", "SET t 1", "RENAME t k", "SET k new", "MGET k t", "new", true),
        ("SET k a", "DELEX k IFEQ a", "SET k b", "SET k new", "GET k", "new", true),
        ("", "ZADD k GT 5 m", "ZINCRBY k 10 m", "", "ZSCORE k m", "10", true),
        ("ZADD k 1 m", "ZREMRANGEBYSCORE k 0 5", "ZADD k 7 m", "ZADD k 9 m", "ZSCORE k m", "9", true),
        ("RPUSH k a", "LTRIM k 1 -1", "RPUSH k b", "", "LLEN k", ":2", true),
        (
            LARGE_STREAM,
            "",
            "EVAL redis.call('INCRBY','n',redis.call('XTRIM','k','MAXLEN',0)) 0",
            "",
            "GET n",
            "20",
            true,
        ),
        ("", "INCR k", "SET k 5", "INCR k", "GET k", "6", true),
        ("", "INCR k; SET bill open", PAY, "", "MGET k bill", "1", true),
        ("SET k 1", "INCRBY k 100", SWEEP, "", "MGET k sum", "0 1", true),
        ("", "XADD k 1 a b", FORWARD, "", "XLEN k", ":1", false),
        ("XADD k 1 a b", "", FORWARD, "", "XLEN k", ":0", true),
        ("", "QADD k a", WORK, "", JOBS, ":1", false),
        ("QADD k a", "", WORK, "", JOBS, ":0", false),
        ("QADD k a; QADD k b ID x", WORK, WORK, "", JOBS, ":1", false),
        (
            "",
            "XADD k 1 a b",
            "EVAL redis.call('COPY','k','j')redis.call('DEL','k') 0",
            "",
            "XLEN k",
            ":1",
            false,
        ),
        ("", &format!("{NEW_KEY} a"), &format!("{NEW_KEY} b"), "", "GET k:01", "b", true),
        ("", &format!("{NEW_FIELD} a"), &format!("{NEW_FIELD} b"), "", "HGET k 1", "b", true),
    ] {
        let (shared, lost) = (format!("ONCE; {shared}"), format!("{earlier}; ONCE @ 1 {request}"));
        assert_eq!(Fork::of(&shared, &lost, "").differences(), [""; 0], "{lost}");
        let mut fork = Fork::of(&shared, &lost, &format!("ONCE @ 1 {request}; {newer}"));
        assert_eq!((&*fork.read(read), fork.has_conflict), (expected, has_conflict), "{lost}");
    }

    // The retry has changed the stream, so the removal of the consumed entries waits for the operator.
    let (shared, retry) = ("ONCE; XADD k 1 a b; XADD k 2 c d", format!("ONCE @ 1 {FORWARD}"));
    let lost = format!("{FORWARD}; {retry}");
    assert!(Fork::of(shared, &lost, &retry).has_conflict);
    assert_eq!(Fork::overwritten(shared, &lost, &retry).read("XLEN k"), ":1");
}

#[test]
fn a_retry_after_the_replay_is_not_executed() {
    let session =
        apply(&mut Keyspace::new(16), START_MS, 0, &["ONCE"]).replace(|c: char| !c.is_ascii_digit(), "");
    for (shared, earlier, request) in [
        ("", "", "INCR n"),
        ("XADD x * a b", "DEL x", "XADD x * c d"),
        ("XADD y * a b", "RENAME y x", "XADD x * c d"),
        ("QADD q old", "DEL q", "QADD q new"),
    ] {
        let mut fork = Fork::of(&format!("ONCE; {shared}"), &format!("{earlier}; ONCE @ 1 {request}"), "");
        let reply = fork.read(&format!("ONCE {session} 1 {request}"));
        assert!(reply.contains("its reply was lost in a takeover"), "{request}: {reply}");
        assert_eq!(fork.differences(), [""; 0], "{request}");
    }
}

#[test]
fn restore_asking_has_the_condition_of_restore() {
    const SCRIPT: &str = "EVAL redis.call(ARGV[1],'k',0,redis.call('DUMP','old')) 0";
    for name in ["RESTORE", "RESTORE-ASKING"] {
        let lost = format!("{SCRIPT} {name}");
        assert_eq!(Fork::of("SET old 1", &lost, "").read("GET k"), "1", "{name}");
        let mut fork = Fork::of("SET old 1", &lost, "SET k newer");
        assert!(fork.has_conflict && fork.read("GET k") == "newer", "{name}");
    }
}

#[test]
fn a_lost_ttl_does_not_delete_newer_writes() {
    for (shared, newer) in [
        ("SET k old", "SET k new"),
        ("SETRANGE k 2000000 x", "APPEND k new"),
        ("HSET k paid no", "HSET k paid yes"),
        ("HSET k a 1 b 0", "HSET k a 0 b 1"),
        ("RPUSH k a", "LSET k 0 b"),
        ("SADD k 1", "SADD k 2; SREM k 1"),
        ("ZADD k -0 a 0.1 b inf c", "ZINCRBY k 1 b"),
        ("XADD k * a b", "XADD k MAXLEN 1 * c d"),
        ("QADD k a", "QADD k b; QJOB CANCEL k 1"),
        ("SET k old", "DEL k; RPUSH k new"),
    ] {
        for (ttl, lost) in [
            ("", "PEXPIRE k 900"),
            ("", "PEXPIRE k 5; PING; PING; DEL k"),
            ("EXPIRE k 100", "EXPIRE k 900; PEXPIRE k 900"),
        ] {
            let shared = format!("{shared}; {ttl}");
            assert_eq!(Fork::of(&shared, lost, "").read("EXISTS k"), ":0", "{shared}; {lost}");
            let left = Fork::of(&shared, lost, newer).read("TTL k");
            assert!([":-1", ":40", ":840"].contains(&&*left), "{shared}; {lost}: {left}");
        }
    }
    assert_eq!(Fork::of("SET k old PX 900", "PEXPIRE k 1000", "SET k new").read("GET k"), "new");
    assert_eq!(Fork::of("QADD k a; PEXPIRE k 900", "QADD k b", "QADD k c; QADD k d").read("TTL k"), ":-1");
}

#[test]
fn unchanged_keys_cause_no_conflict() {
    for (shared, lost) in [
        ("SET k old", "\0evict k; SET k new NX"),
        ("RPUSH k a", "\0evict k; RPUSH k a"),
        ("SET k stale", "\0evict k; DEL k"),
        ("HSET k a 1; EXPIRE k 100", "EXPIRE k 900; HPEXPIRE k 5 FIELDS 1 a; PING; PING; SET k v EX 500"),
        ("QADD k a", "EXPIRE k 900; EXPIRE k 0 XX"),
        ("", "XADD k * a b; SET k 1 XX"),
        (
            "XCFGSET x CAPTURE k; XGROUP CREATE x g 0; SET k 1",
            "XTRIM x MAXLEN 0; EVAL \
             redis.call('XGROUP','ACK','x','g','0-0','1700000000000-0')redis.call('INCR','n') 0",
        ),
    ] {
        assert_eq!(Fork::of(shared, lost, "").differences(), [""; 0], "{lost}");
    }
}

#[test]
fn keys_expire_as_they_would_have() {
    for lost in [
        "INCR k",
        "PERSIST k",
        "PEXPIRE k 2000; INCR k; PEXPIRE k 900000; INCR k",
        "PEXPIRE k 900000; RENAME k other; SWAPDB 0 1",
        "RENAME k other; PERSIST other",
        "RPUSH l a b; PEXPIRE l 100; LSET l 0 c; RPUSH l d; PEXPIRE l 900000; LMOVE l m LEFT LEFT",
        "SET n 1 PX 15; PEXPIRE n 15; PING; PING; INCR n",
    ] {
        assert_eq!(Fork::overwritten("SET k 5 PX 1000", lost, "").differences(), [""; 0], "{lost}");
    }
}

#[test]
fn locks_are_held_as_long_as_was_promised() {
    for (shared, lost, ttl) in [
        ("LOCK k 600000", "RELEASE k $", ":-2"),
        ("", "LOCK k 600000; RELEASE k $", ":-2"),
        ("", "LOCK k 600000; RENAME k other", ":-2"),
        ("", "LOCK k 600000", ":540"),
        ("LOCK k 100000", "EXTEND k $ 600000", ":540"),
    ] {
        assert_eq!(Fork::of(shared, lost, "").read("TTL k"), ttl, "{lost}");
    }
}

#[test]
fn a_queue_is_merged() {
    let lost = "QPOP q 1000; QCOMPLETE q $ result; QSAGA q saga STEP one UNDO back STEP two; QPOP q 1000; \
                QACK q $; QADD q b ID b DELAY 900000; QADD q c ID c CRON 0_3_*_*_* TZ Europe/Berlin; QADD q \
                d ID d AFTER b; QSET q TRIES 3 RATE 5 10";
    let mut fork = Fork::of("QADD q a ID a", lost, "");
    assert_eq!(fork.target.dump_whole(0, b"q"), fork.lost.dump_whole(0, b"q"));
    assert!(fork.read("QINFO q ID a").contains("done"));

    let mut fork = Fork::of("QADD q a ID a", lost, "QADD q newer ID newer");
    let has = ["a", "b", "c", "d", "newer"].map(|id| !fork.read(&format!("QINFO q ID {id}")).is_empty());
    assert_eq!(has, [true; 5]);
    assert!(fork.read("QINFO q ID a").contains("done"));
    assert!(fork.read("QPOP q 1000 COUNT 9").contains(" two "));
}

#[test]
fn a_merge_keeps_names_dependencies_and_compensations() {
    const DONE: &str = "QPOP q 1000; QACK q $";
    for (shared, lost, newer, due) in [
        ("QADD q one ID a", DONE, "QPOP q 1000; QACK q $; QADD q two ID a", "a two"),
        ("QADD q one ID a; QADD q two ID b AFTER a", DONE, "QADD q x DELAY 900", "b two"),
        ("QADD q one", "PEXPIRE q 900; QADD q two; PERSIST q", "", "1 one 2 two"),
        ("QADD q one; PEXPIRE q 900", "QADD q two; PERSIST q", "", "1 one 2 two"),
        ("QADD q one", "PEXPIRE q 5; PING; QADD q two", "", "1 two"),
        ("", "QADD q one; SWAPDB 1 2; QPOP q 1000; QACK q $", "", ""),
        ("QADD cron QADD_q_one CALL DELAY 5", "PING; PING; QPOP q 1", "PING; PING", "1 one"),
        ("", "QADD q one; QADD q two AFTER 1", "QADD q x; QPOP q 1000; QACK q $", "2 one"),
        ("QSAGA q s STEP one UNDO back STEP two", DONE, "QADD q x DELAY 900", "s/2 two"),
        ("", "QADD q one ID a; QPOP q 1", "QADD q two ID a", "a two"),
        ("", "QADD q one ID 1", "QADD q two", "replayed:1 one 1 two"),
        ("", "QADD q one DELAY 1; QSET q KEEP 5", "QADD q two ID 2", "replayed:1 one 2 two"),
        ("QADD q one", "QPOP q 1000; QADD q two ID 1; QCOMPLETE q $ r", "QADD q x DELAY 900", "1 two"),
        ("QADD q one ID a", DONE, "QADD q two ID b AFTER a", "b two"),
        ("QADD q one ID a", "QJOB CANCEL q a", "QADD q two ID b AFTER a", ""),
    ] {
        let jobs = Fork::overwritten(shared, lost, newer).read("QPOP q 1000 COUNT 9");
        assert_eq!(
            Vec::from_iter(jobs.split(' ').filter(|word| !word.starts_with(':'))).join(" "),
            due,
            "{lost}"
        );
    }
}

#[test]
fn a_merge_fails_the_dependent_of_a_job_that_the_other_timeline_has_lost() {
    const DEPENDENT: &str = "QADD q two ID b AFTER a";
    for end in [
        "QJOB CANCEL q a",
        "QPOP q 1000; RELEASE q $ FATAL",
        "QSET q KEEP 0; QPOP q 1000; RELEASE q $ FATAL; QSET q KEEP 5",
    ] {
        for (lost, newer) in [(DEPENDENT, end), (end, DEPENDENT)] {
            let mut fork = Fork::overwritten("QSET q KEEP 5; QADD q one ID a", lost, newer);
            let (due, job) = (fork.read("QPOP q 1000 COUNT 9"), fork.read("QINFO q ID b"));
            assert!(!due.contains("two") && job.contains("a dependency"), "{lost}, then {newer}: {job}");
        }
    }
}

#[test]
fn a_merge_fails_the_dependent_of_a_job_that_it_leaves_out() {
    const SAGA: &str = "QSAGA q a STEP one";
    let mut fork = Fork::overwritten("QSET q KEEP 5", &format!("{SAGA}; QADD q two ID b AFTER a"), SAGA);
    let (due, job) = (fork.read("QPOP q 1000 COUNT 9"), fork.read("QINFO q ID b"));
    assert!(!due.contains("two") && job.contains("a dependency"), "{due}: {job}");
}

#[test]
fn a_job_takes_effect_once_if_another_has_its_id_or_its_number() {
    const WORK: &str = "QPOP q 1000; EVAL redis.call('INCR','n')redis.call('QACK','q',ARGV[1]) 0 $";
    for (shared, lost, newer) in [
        ("QADD q one ID a", "WORK", "WORK; QADD q two ID a"),
        ("QADD q one", "WORK", "WORK; QADD q two ID 1"),
        ("QADD q one ID a", "WORK", "WORK; DEL q; QADD q two ID b"),
        ("QSET q KEEP 5", "QADD q one ID a; SWAPDB 1 2; WORK", "QADD q two ID b"),
    ] {
        let mut fork = Fork::forced(shared, &lost.replace("WORK", WORK), &newer.replace("WORK", WORK));
        assert_eq!(fork.read("GET n"), "1", "{newer}");
        assert!(fork.read("QPOP q 1000 COUNT 9").contains(" two "), "{newer}");
    }
}

#[test]
fn a_merge_needs_two_queues_and_cluster_version_8() {
    for (level, ttl, is_queue, reply) in [
        (8, "0", true, "+OK"),
        (8, "0", false, "-ERR Bad"),
        (8, "1", true, "-ERR syntax"),
        (7, "0", true, "-ERR syntax"),
    ] {
        let mut replica = Replica::at_level(level, 1);
        replica.run(0, if is_queue { "QADD k job" } else { "SET k v" });
        let payload = replica.keyspace.dump_whole(0, b"k").unwrap().payload.unwrap();
        let found = replica.run_args(0, &[b"RESTORE", b"q", ttl.as_bytes(), &payload, b"MERGE", &payload]);
        assert!(found.starts_with(reply), "{found}");
    }
}

#[test]
fn a_job_with_call_runs_once() {
    for (shared, lost) in [
        ("QADD q INCR_n CALL DELAY 15", "PING; PING; PING; PING"),
        ("", "QADD q INCR_n CALL; PING; PING"),
        ("", "QADD q INCR_n CALL DELAY 5000"),
        ("", "QADD q INCR_n CALL DELAY 25; EXPIRE q 900; PING; PING; PING; QADD q other"),
        ("", "QADD p INCR_n CALL DELAY 25; RENAME p q; PING; PING; PING; QADD q other"),
    ] {
        let mut fork = Fork::of(shared, lost, "PING");
        fork.read("PING");
        assert_eq!(fork.read("GET n"), "1", "{lost}");
    }
}

#[test]
fn an_omitted_effect_is_noticed() {
    for bug in [None, Some(Bug::LostWritesOmitEffects)] {
        let _injected = inject(bug);
        assert_eq!(Fork::of("SADD s a b c d", "SPOP s 2", "").differences().is_empty(), bug.is_none());
    }
}

#[test]
fn before_cluster_version_8_a_script_replaces_or_merges_a_queue() {
    for is_changed in [false, true] {
        let [base, mut target] = [(); 2].map(|()| Replica::at_level(7, 1));
        let mut batch = BatchBuilder::new();
        batch.command(0, &[b"QADD", b"q", b"job", b"ID", b"lost", b"DELAY", b"900000"]);
        let (payload, index) = (batch.finish(&base.header()), base.keyspace.index() + 1);
        let mut recorder = LostWrites::new(base.keyspace, START_MS);
        assert!(recorder.apply(index, TERM, Some(&payload)).unwrap().is_empty());
        if is_changed {
            target.run(0, "QADD q newer");
        }
        let mut decoder = Decoder::new(Limits::default());
        decoder.feed(&recorder.finish()[0][1].1);
        let line = Line::from_iter(decoder.next().unwrap().unwrap().iter().map(<[u8]>::to_vec));
        assert!(!target.run_args(0, &Vec::from_iter(line.iter().map(Vec::as_slice))).starts_with('-'));
        assert!(target.run(0, "QINFO q ID lost").contains("delayed"));
        assert_eq!(target.run(0, "QPOP q 1000").contains("newer"), is_changed);
    }
}

#[test]
fn definitions_of_search_indexes_are_repeated() {
    use crate::search_indexes::catalog;
    for lost in [
        "FT.ALTER i SCHEMA ADD b TEXT; FT.CREATE i SCHEMA c TAG; FT.ALIASADD live i",
        "EVAL redis.call('FT.DROPINDEX','i')_redis.call('SET','k',1) 0",
        "FLUSHALL; FT.CREATE i SCHEMA b GEO",
        "FLUSHDB SLOTS 0 9 DROPINDEXES; FT.CREATE i SCHEMA b GEO",
    ] {
        let fork = Fork::overwritten("FT.CREATE i SCHEMA a TAG", lost, "");
        assert_eq!(catalog(&fork.target), catalog(&fork.lost), "{lost}");
    }
}

#[test]
fn a_change_through_an_alias_is_repeated_on_its_own_index() {
    use crate::search_indexes::catalog;
    let shared = "FT.CREATE old SCHEMA a TAG; FT.CREATE new SCHEMA a TAG; FT.ALIASADD live old";
    let newer = "FT.ALIASUPDATE live new";
    for lost in ["ft.dropindex live", "FT.ALTER live SCHEMA ADD b TEXT"] {
        let in_order = Fork::of(&format!("{shared}; {lost}"), newer, "").lost;
        assert_eq!(catalog(&Fork::of(shared, lost, newer).target), catalog(&in_order), "{lost}");
    }
}

#[test]
fn a_withheld_write_applies_on_request_with_all_that_depends_on_it() {
    const JOBS: &str = "EVAL local_q=redis.call('QINFO','q')return_q_and_q[2]+q[4]or_0 0";
    const ENTRY: &str = "EVAL redis.call('XADD','x','*','a',redis.call('GET','k')) 0";
    const JOB: &str = "EVAL redis.call('QADD','q',redis.call('GET','k')) 0";
    const WORK: &str = "QPOP q 1000; EVAL redis.call('INCR','n')redis.call('QACK','q',ARGV[1]) 0 $";
    for (lost, read, by_default, on_request) in [
        ("SET k 5; INCR k; COPY k j", "MGET k j", "1", "6 6"),
        ("FLUSHDB; INCR n", "EXISTS k k n", ":2", ":1"),
        ("SWAPDB 0 1; SET j 2", "MGET k j", "1", "2"),
        ("EXPIRE k 900", "TTL k", ":40", ":840"),
        ("SADD s old new", "SCARD s", ":0", ":2"),
        (&format!("{ENTRY}; XADD x * b 2"), "XLEN x", ":1", ":2"),
        (&format!("{JOB}; QADD q other"), JOBS, ":1", ":2"),
        (&format!("{JOB}; QADD q other DELAY 900000"), JOBS, ":0", ":2"),
        (&format!("{JOB}; {WORK}"), "GET n", "", "1"),
        ("XGROUP DESTROY y g", "EVAL return#redis.call('XINFO','GROUPS','y') 0", ":1", ":0"),
    ] {
        let shared = "SET k 1 EX 100; SADD s old; XGROUP CREATE y g 0 MKSTREAM";
        let newer = "INCR k; DECR k; SREM s old; XADD y * a b";
        let mut fork = Fork::of(shared, lost, newer);
        assert_eq!((&*fork.read(read), fork.has_conflict), (by_default, true), "{lost}");

        let mut fork = Fork::overwritten(shared, lost, newer);
        assert_eq!((&*fork.read(read), fork.has_conflict), (on_request, false), "{lost}");
    }
}

#[test]
fn a_withheld_write_leaves_no_ttl_suspended() {
    assert_eq!(Fork::of("SET k 1 EX 100", "EXPIRE k 900; MSET k 2 j 2", "SET j 3").read("TTL k"), ":840");
}

#[test]
fn the_scripts_of_a_file_without_annotations_follow_the_rule() {
    const EVENT: &str = "ONCE @ 1 EVAL redis.call('INCR','n')redis.call('XADD','x','*','a','b') 0";
    const BOTH: &str = "EVAL return{redis.call('GET','n'),redis.call('XLEN','x')} 0";
    for (lost, newer, expected, withheld) in [
        ("ONCE @ 1 INCR n; ONCE @ 2 INCRBY n 10", "ONCE @ 1 INCR n", "11 :0", 0),
        ("ONCE @ 1 SET n 5 XX", "INCR n", "1 :0", 1),
        ("ONCE @ 1 MSETNX a 1 b 2", "INCR n", "1 :0", 0),
        (EVENT, "INCR n; XADD x * c d", "2 :2", 0),
        (EVENT, EVENT, "1 :1", 0),
        (&format!("SET n 5; {EVENT}"), EVENT, "1 :1", 3),
    ] {
        let (mut fork, mut writes) =
            Fork::before_replay(&parse("ONCE; SET n 0 EX 900"), &parse(lost), &parse(newer));
        writes.iter_mut().for_each(Write::remove_annotation);
        let errors = replay_file(&writes, &mut fork, &[false]);
        assert_eq!((&*fork.read(BOTH), errors.len()), (expected, withheld), "{lost}: {errors:?}");
    }
}
