//! No request uses more work or memory than its limits allow, and a transaction or a script that would has no
//! effect (R217, R218).

use quorate_keyspace::batch::{BatchBuilder, Header, Watch};
use quorate_keyspace::regions::{COMMAND, Change, NewRegion, Request};
use quorate_keyspace::{Keyspace, MemoryStamp, NoHost, Workers};

use crate::families::lines::{Line, Lines};
use crate::parallel::Pool;
use crate::replica::{GatewayNode, Replica, TERM, describe, restore};

const MB: u64 = 1 << 20;
const NO_MEMORY: &str =
    "-OOM the command was not applied: it needs more memory than request-memory-max allows";
const NO_STEPS: &str = "-ERR the command was not applied: it needs more steps than request-steps-max allows";
const DISCARDED: &str = "-EXECABORT Transaction discarded because of: ";
/// Stores a string of 1 MB in each of `ARGV[1]` keys.
const FILL: &str = "for~i=1,ARGV[1]~do~redis.pcall('SETBIT','k'..i,8e6,1)~end";

fn line(text: &str) -> Line {
    text.split(' ').map(|word| word.replace('~', " ").into_bytes()).collect()
}

fn args(line: &Line) -> Vec<&[u8]> {
    line.iter().map(Vec::as_slice).collect()
}

/// A batch with an element for each text. Commands that are separated by `;` form a transaction, in which
/// `LOCAL` is a step of the session.
fn batch(texts: &[&str]) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    for text in texts {
        let steps = Vec::from_iter(text.split("; "));
        if steps.len() == 1 {
            batch.command(0, &args(&line(text)));
            continue;
        }
        batch.begin_transaction(&[], steps.len());
        for step in steps {
            match step {
                "LOCAL" => batch.step_local(0),
                _ => batch.step_command(0, &args(&line(step))),
            }
        }
    }
    batch
}

/// A gateway node, and a replica that gets no replies, executes in parallel, and starts each entry from a
/// snapshot.
struct Pair {
    gateway: Replica,
    memory: MemoryStamp,
}

impl Pair {
    fn new(settings: &[(&str, u64)]) -> Self {
        Self::of(Replica::new(1), settings)
    }

    fn of(gateway: Replica, settings: &[(&str, u64)]) -> Self {
        let mut pair = Self { gateway, memory: MemoryStamp::default() };
        for (name, value) in settings {
            assert_eq!(pair.run(&format!("\0directory.set config.{name} {value}")), "+OK");
        }
        pair
    }

    fn apply(&mut self, batch: BatchBuilder) -> Vec<String> {
        let mut other = restore(&self.gateway.snapshot());
        let payload = batch.finish(&Header { memory: self.memory, ..self.gateway.header() });
        let mut host = GatewayNode::default();
        self.gateway.apply_payload(&payload, &mut host);

        let pool = Pool::new(2, other.index());
        other.apply_with(other.index() + 1, TERM, &payload, &mut NoHost, Some(&pool as &dyn Workers));
        assert_eq!(other.digest(), self.gateway.keyspace.digest());
        assert_eq!(other.entry_steps(), self.gateway.keyspace.entry_steps());
        host.replies.iter().map(|reply| describe(reply)).collect()
    }

    fn run(&mut self, text: &str) -> String {
        self.apply(batch(&[text])).remove(0)
    }

    fn keyspace(&mut self) -> &mut Keyspace {
        &mut self.gateway.keyspace
    }

    /// Stamps the next entries as a leader with this much free memory would now.
    fn measure_memory(&mut self, free_bytes: u64) {
        self.keyspace().set_free_memory(Some(free_bytes));
        self.memory = self.keyspace().memory_stamp();
    }

    fn add_sets(&mut self) {
        let members = Vec::from_iter((0..5000).map(|n| format!("m{n}"))).join(" ");
        self.apply(batch(&[&format!("SADD a {members}"), &format!("SADD b {members}")]));
    }
}

#[test]
fn a_command_beyond_a_limit_is_not_applied() {
    let mut pair = Pair::new(&[("request-memory-max", 4 * MB), ("request-steps-max", 1_000_000)]);
    pair.add_sets();
    let deep = format!("{}1{}", r#"{"a":"#.repeat(100), "}".repeat(100));
    assert_eq!(pair.run(&format!("JSON.SET tree $ {deep}")), "+OK");

    let many_sets = "a ".repeat(100) + "b";
    for (text, error) in [
        ("SETBIT new 40000000 1", NO_MEMORY),
        ("BF.RESERVE new 0.001 2000000", NO_MEMORY),
        ("JSON.GET tree INDENT ~~~~~~~~ $..*", NO_MEMORY),
        (&format!("SINTERSTORE new {many_sets}"), NO_STEPS),
        (&format!("SINTER {many_sets}"), NO_STEPS),
    ] {
        assert_eq!(pair.run(text), error, "{text}");
    }
    assert_eq!(pair.run("EXISTS new"), "0");
    assert_eq!(pair.gateway.read(0, &format!("SINTER {many_sets}"), 0).unwrap(), NO_STEPS);
    assert_eq!(pair.run("SETBIT new 20000000 1"), "0");
}

#[test]
fn the_search_in_a_large_compact_encoding_is_charged() {
    let mut pair = Pair::new(&[("hash-max-listpack-entries", 1_000_000), ("request-steps-max", 1_000_000)]);
    let pairs = |count: usize| String::from_iter((0..count).map(|n| format!(" f{n} v")));
    assert_eq!(pair.run(&format!("HSET h{}", pairs(5000))), NO_STEPS);
    assert_eq!(pair.run(&format!("HSET h{}", pairs(500))), "500");

    let lookups = format!("HDEL h{}", " missing".repeat(5000));
    assert_eq!(pair.run(&lookups), NO_STEPS);
    assert!(pair.run(&format!("SET first 1; {lookups}")).starts_with(DISCARDED));
    assert_eq!(pair.run("DBSIZE"), "1");
}

#[test]
pub(crate) fn a_script_beyond_a_limit_has_no_effect() {
    const WRITES: &str = "redis.call('SET','first',1)~redis.call('SREM','a','m1')~redis.call('DEL','b')";
    let limits = [("request-memory-max", 4 * MB)];
    for mut pair in [Pair::new(&limits), region(&limits)] {
        pair.add_sets();
        let session = pair.run("ONCE");
        let body = format!("{WRITES}~{}", FILL.replace("ARGV[1]", "100"));
        let library = format!("#!lua~name=lib\nredis.register_function('fill',function()~{body}~end)");
        assert_eq!(pair.run(&format!("FUNCTION LOAD {library}")), r#""lib""#);
        let before = pair.run("DEBUG DIGEST");

        for text in [
            format!("EVAL {body} 0"),
            format!("ONCE {session} 1 EVAL {body} 0"),
            "FCALL fill 0".to_owned(),
            // The script ignores the error of its last command.
            format!("EVAL {WRITES}~redis.pcall('SETBIT','k',8e7,1)~return~1 0"),
        ] {
            assert_eq!(pair.run(&text), format!("{ENDED}. Its writes were rolled back."), "{text}");
            assert_eq!(pair.run("DEBUG DIGEST"), before, "{text}");
        }

        pair.run("QADD q FCALL~fill~0 CALL ID fill");
        pair.gateway.time_ms += 1;
        assert!(pair.run("QINFO q ID fill").contains("Its writes were rolled back."));
        assert_eq!(pair.run("EXISTS first k1"), "0");

        // The other requests of the entry stay, and they get the memory.
        let replies = pair.apply(batch(&["SET x 1", "FCALL fill 0", "SETBIT y 8000000 1", "EXISTS x y b"]));
        assert_eq!([&replies[2], &replies[3]], ["0", "3"]);
    }
}

#[test]
fn a_script_is_rolled_back_if_the_host_has_no_memory_for_its_interpreter() {
    let mut pair = Pair::new(&[]);
    pair.measure_memory(100 * MB);
    let script = "EVAL redis.call('INCR',KEYS[1])~return~#string.rep('x',7e7) 1";
    let replies = pair.apply(batch(&[&format!("{script} a"), &format!("{script} b")]));
    assert!(replies.iter().all(|reply| reply.starts_with(ENDED)), "{replies:?}");
    assert_eq!(pair.run("DBSIZE"), "0");
}

#[test]
fn a_script_that_fails_by_itself_or_by_a_script_limit_keeps_its_writes() {
    let mut pair = Pair::new(&[("script-steps-max", 10_000_000)]);
    pair.measure_memory(100 * MB);
    for (failure, error) in [("while~true~do~end", "steps"), ("error('not~enough~memory')", "not enough")] {
        let reply = pair.run(&format!("EVAL redis.call('INCR','n')~{failure} 0"));
        assert!(reply.starts_with("-ERR") && reply.contains(error), "{reply}");
    }

    pair.measure_memory(8000 * MB);
    pair.run(&format!("\0directory.set config.script-memory-max {}", 64 * MB));
    let reply = pair.run("EVAL redis.call('INCR','n')~return~#string.rep('x',7e7) 0");
    assert!(reply.starts_with("-ERR not enough memory"), "{reply}");
    assert_eq!(pair.run("INCR n"), "4");
}

#[test]
fn what_a_request_overwrites_or_deletes_does_not_add_up() {
    let mut pair = Pair::new(&[("request-memory-max", 4 * MB)]);
    for body in [
        "redis.call('SETBIT','k'..i,8e6,1)~redis.call('DEL','k'..i)",
        "redis.call('SET','k',string.rep('x',1e5))",
        "redis.call('LPUSH','l',string.rep('x',1e5))~redis.call('LTRIM','l',0,4)",
        "redis.call('XADD','s','MAXLEN',4,'*','f',string.rep('x',1e5))",
    ] {
        assert_eq!(pair.run(&format!("EVAL for~i=1,200~do~{body}~end~return~1 0")), "1", "{body}");
    }
    let replies = pair.apply(batch(&["SETBIT new 8000000 1", "DEL new"].repeat(50)));
    assert_eq!(replies, ["0", "1"].repeat(50));
}

#[test]
fn moving_a_value_does_not_hide_it() {
    for moving in ["'RENAME','k','k'..i", "'SWAPDB',0,i", "'MOVE','k',i"] {
        let mut pair = Pair::new(&[("request-memory-max", 4 * MB)]);
        let reply = pair
            .run(&format!("EVAL for~i=1,15~do~redis.call('SETBIT','k',8e6,1)~redis.call({moving})~end 0"));
        assert!(reply.starts_with("-OOM the script was ended"), "{moving}: {reply}");
    }
}

#[test]
pub(crate) fn a_transaction_beyond_a_limit_has_no_effect() {
    let limits =
        [("request-memory-max", 4 * MB), ("request-steps-max", 3_000_000), ("script-steps-max", 1_000_000)];
    let mut pair = Pair::new(&limits);
    pair.add_sets();
    let session = pair.run("ONCE");
    let before = pair.run("DEBUG DIGEST");

    let repeated =
        |count, text: &str| Vec::from_iter((0..count).map(|n| text.replace('#', &n.to_string()))).join("; ");
    let cases = [
        (repeated(10, "BF.RESERVE f# 0.001 500000"), "request-memory-max"),
        (repeated(10, "SETBIT k# 8000000 1"), "request-memory-max"),
        (repeated(50, &format!("SET k# {}", "x".repeat(100_000))), "request-memory-max"),
        (format!("EVAL {FILL} 0 100"), "request-memory-max"),
        (repeated(100, "SINTERCARD 2 a b"), "request-steps-max"),
        (repeated(400, "SMEMBERS a"), "request-steps-max"),
        ("EVAL while~true~do~end 0".to_owned(), "script-steps-max"),
    ];
    for (steps, limit) in cases {
        for first in ["PING".to_owned(), "LOCAL".to_owned(), format!("ONCE {session} 1")] {
            let reply = pair.run(&format!("{first}; SET first 1; SREM a m1; {steps}; SET last 1"));
            assert!(reply.starts_with(DISCARDED) && reply.contains(limit), "{first}, {limit}: {reply:.200}");
            assert_eq!(pair.run("DEBUG DIGEST"), before);
        }
    }

    let steps = "SET first 1; SETBIT k 8000000 1; EVAL return~7 0; INCR a";
    let expected = "+OK, 0, 7, -WRONGTYPE";
    assert!(pair.run(steps).contains(expected));
    assert!(pair.run(&format!("DEL k; LOCAL; {steps}")).contains(expected));
}

#[test]
fn a_pipeline_is_limited_as_a_whole() {
    let mut pair = Pair::new(&[("request-steps-max", 3_500_000), ("script-steps-max", 1_000_000)]);
    let texts = Vec::from_iter((0..20).map(|n| format!("EVAL while~true~do~end 1 k{n}")));
    let replies = pair.apply(batch(&Vec::from_iter(texts.iter().map(String::as_str))));
    let is_refused = |reply: &&String| reply.starts_with("-OVERLOADED the command was not applied");
    assert_eq!(replies.iter().filter(is_refused).count(), 16, "{replies:?}");
    assert_eq!(pair.run("SET k 1"), "+OK");

    let mut pair = Pair::new(&[("request-memory-max", 8 * MB)]);
    let texts = Vec::from_iter((0..20).map(|n| format!("EVAL redis.call('SETBIT',KEYS[1],8e6,1) 1 k{n}")));
    pair.apply(batch(&Vec::from_iter(texts.iter().map(String::as_str))));
    assert_eq!(pair.run("DBSIZE"), "5");
}

#[test]
fn a_job_beyond_the_memory_limit_fails() {
    let mut pair = Pair::new(&[("request-memory-max", 4 * MB)]);
    pair.run("QSET q TRIES 1");
    pair.run("QADD q SETBIT~k~80000000~1 CALL ID big");
    pair.gateway.time_ms += 1;
    let reply = pair.run("QINFO q ID big");
    assert!(reply.contains("dead") && reply.contains("request-memory-max"), "{reply}");
}

#[test]
pub(crate) fn entries_in_flight_do_not_each_get_the_free_memory_of_the_host() {
    let mut pair = Pair::new(&[]);
    pair.measure_memory(64 * MB);
    assert_eq!(pair.run("SETBIT a 300000000 1"), NO_MEMORY);
    assert_eq!(pair.run("SETBIT a 200000000 1"), "0");
    // The leader has stamped this entry before it applied the last one.
    assert_eq!(pair.run("SETBIT b 240000000 1"), NO_MEMORY);
    assert_eq!(pair.run("DEL a"), "1");

    pair.measure_memory(64 * MB);
    assert_eq!(pair.run("SETBIT b 200000000 1"), "0");
}

#[test]
fn a_script_behind_a_large_write_gets_the_memory_that_is_left() {
    let mut pair = Pair::new(&[]);
    let fill = |name: &str, count: u32| format!("EVAL {}~return~1 0 {count}", FILL.replace("'k'", name));
    pair.measure_memory(128 * MB);
    assert_eq!(pair.run("SETBIT a 80000000 1"), "0");
    assert_eq!(pair.run(&fill("'b'", 60)), "1");

    // This stamp knows of the first write, but not of the script.
    pair.measure_memory(118 * MB);
    assert_eq!(pair.run("SETBIT c 320000000 1"), NO_MEMORY);
    assert_eq!(pair.run(&fill("'c'", 28)), "1");
    assert_eq!(pair.run("FLUSHALL"), "+OK");

    // No earlier write counts for ever.
    for _ in 0..2 {
        pair.measure_memory(128 * MB);
        pair.run("PING");
    }
    assert_eq!(pair.run("SETBIT d 480000000 1"), "0");
}

#[test]
fn memory_is_short_before_an_entry_behind_a_large_write_has_less_than_the_least_limit() {
    let mut pair = Pair::new(&[]);
    pair.measure_memory(64 * MB);
    assert_eq!(pair.run("SETBIT a 160000000 1"), "0");

    // The first request takes 13 of the entry's 30 MB, which leaves less than 20 MB.
    let replies = pair.apply(batch(&["SETBIT b 104000000 1", "SET small 1"]));
    assert_eq!(replies[0], "0");
    assert!(replies[1].starts_with("-OOM command not allowed"), "{replies:?}");
}

#[test]
fn a_script_pays_for_the_work_of_its_commands() {
    let mut pair = Pair::new(&[("script-steps-max", 1_000_000)]);
    pair.add_sets();
    pair.run(&format!("RPUSH l {}", "x ".repeat(5000) + "y"));
    for (call, is_ended) in [
        ("'SINTERCARD',2,'a','b'", true),
        ("'SINTERCARD',2,'a','b','LIMIT',1", false),
        ("'LPOS','l','y'", true),
        ("'LPOS','l','x'", false),
        ("'SSCAN','a',0,'MATCH','z','COUNT',1e6", true),
        ("'SSCAN','a',0,'MATCH','z'", false),
    ] {
        let reply = pair.run(&format!("EVAL for~i=1,1000~do~redis.call({call})~end 0"));
        assert_eq!(reply.contains("(script-steps-max)"), is_ended, "{call}: {reply}");
    }
}

#[test]
fn a_script_pays_for_the_tables_around_the_values_of_a_reply() {
    let mut pair = Pair::new(&[("script-steps-max", 1_000_000)]);
    pair.run(&format!("ZADD z {}", Vec::from_iter((0..10).map(|n| format!("{n} {n}"))).join(" ")));
    let members = Vec::from_iter((0..10).map(|n| n.to_string())).join(",");
    (0..5).for_each(|_| _ = pair.run("XADD s * field value"));
    // Without its tables, each loop fits. Statuses, arrays and RESP3 doubles become tables; strings do not.
    for (resp, call, is_ended) in [
        (2, "'FUNCTION','HELP'".to_owned(), true),
        (2, "'XRANGE','s','-','+'".to_owned(), true),
        (3, format!("'ZMSCORE','z',{members}"), true),
        (2, format!("'ZMSCORE','z',{members}"), false),
    ] {
        let script = format!("redis.setresp({resp})~for~i=1,950~do~redis.call({call})~end");
        let reply = pair.run(&format!("EVAL {script} 0"));
        assert_eq!(reply.contains("(script-steps-max)"), is_ended, "RESP{resp} {call}: {reply}");
    }
}

#[test]
pub(crate) fn a_script_pays_the_same_in_a_dedicated_interpreter() {
    let mut pair = Pair::new(&[("script-steps-max", 5_000_000)]);
    pair.add_sets();
    pair.run("SETBIT large 140000000 1");
    // A reply of more than 16 MB makes the run start again. The script fits into its budget only without the
    // calls before it.
    let calls = "for~i=1,35~do~redis.call('SINTERCARD',2,'a','b')~end";
    let reply = pair.run(&format!("EVAL {calls}~redis.call('GET','large')~{calls} 0"));
    assert!(reply.contains("(script-steps-max)"), "{reply}");
}

#[test]
fn entries_of_released_versions_have_no_such_limits() {
    let limits =
        [("request-memory-max", MB), ("request-steps-max", 1_000_000), ("script-steps-max", 1_000_000)];
    let mut pair = Pair::of(Replica::at_level(8, 1), &limits);
    pair.add_sets();
    assert_eq!(pair.run(&format!("EVAL {FILL}~return~1 0 3")), "1");
    assert_eq!(pair.run("EVAL for~i=1,100~do~redis.call('SINTERCARD',2,'a','b')~end~return~1 0"), "1");
    assert!(pair.run("SET first 1; EVAL while~true~do~end 0").contains("+OK, -ERR the script was ended"));
}

/// With limits so low that requests often reach them, the replicas agree on every charge, and a discarded
/// transaction changes nothing.
fn compare_random_requests(seeds: std::ops::Range<u64>) {
    let mut discarded = 0;
    for seed in seeds {
        let mut lines = Lines::new(seed);
        let mut pair = Pair::new(&[("request-memory-max", 8000), ("request-steps-max", 20_000)]);
        for _ in 0..100 {
            let (before, mut batch) = (pair.gateway.read(0, "DEBUG DIGEST", 0), BatchBuilder::new());
            let elements = [1, 12][lines.below(2)];
            for _ in 0..elements {
                let steps = 1 + lines.below(12);
                batch.begin_transaction(&[], steps);
                (0..steps).for_each(|_| batch.step_command(0, &args(&lines.next())));
            }
            if let [reply] = &pair.apply(batch)[..]
                && reply.starts_with(DISCARDED)
            {
                assert_eq!(pair.gateway.read(0, "DEBUG DIGEST", 0), before, "seed {seed}: {reply}");
                discarded += usize::from(reply.contains("request-"));
            }
        }
    }
    assert!(discarded > 10, "{discarded}");
}

/// The same for scripts.
fn compare_random_scripts(seeds: std::ops::Range<u64>) {
    const SCRIPT: &[u8] = b"local at = 1 while ARGV[at] do \
                            redis.pcall(unpack(ARGV, at + 1, at + ARGV[at])) at = at + 1 + ARGV[at] end";
    let mut rolled_back = 0;
    for seed in seeds {
        let mut lines = Lines::new(seed);
        let mut pair = Pair::new(&[("request-memory-max", 8000)]);
        for _ in 0..100 {
            let (before, mut batch) = (pair.gateway.read(0, "DEBUG DIGEST", 0), BatchBuilder::new());
            for _ in 0..[1, 6][lines.below(2)] {
                let mut script = vec![b"EVAL".to_vec(), SCRIPT.to_vec(), b"0".to_vec()];
                for _ in 0..=lines.below(30) {
                    let call = lines.next();
                    script.push(call.len().to_string().into_bytes());
                    script.extend(call);
                }
                batch.command(0, &args(&script));
            }
            if let [reply] = &pair.apply(batch)[..]
                && reply.starts_with(ENDED)
            {
                assert_eq!(pair.gateway.read(0, "DEBUG DIGEST", 0), before, "seed {seed}");
                rolled_back += 1;
            }
        }
    }
    assert!(rolled_back > 10, "{rolled_back}");
}

#[test]
fn replicas_agree_on_random_requests_near_the_limits() {
    compare_random_requests(0..5);
    compare_random_scripts(0..3);
}

#[test]
#[ignore = "extended"]
fn replicas_agree_on_random_requests_with_more_seeds() {
    compare_random_requests(5..200);
    compare_random_scripts(3..100);
}

/// A region whose peer never answers.
fn region(settings: &[(&str, u64)]) -> Pair {
    let mut pair = Pair::new(settings);
    let region = |name: &str, cluster| NewRegion { name: name.to_owned(), cluster, addresses: Vec::new() };
    let add = Request::Change(Change::Add { region: region("west", 2), primary: region("east", 1) });
    let mut batch = BatchBuilder::new();
    batch.command(0, &[COMMAND, &add.encode()]);
    pair.apply(batch);
    assert!(pair.keyspace().regions().is_some());
    pair
}

const ENDED: &str = "-OOM the script was ended: it needs more memory than request-memory-max allows";

#[test]
pub(crate) fn deleted_keys_add_up_while_their_changes_are_recorded() {
    let limits = [("request-memory-max", 4 * MB)];
    let script =
        |calls: &str| format!("EVAL local~k=string.rep('k',1000)~for~i=1,10000~do~{calls}~end~return~1 0");
    let overwriting = script("redis.call('SET',k,i)");
    let deleting = script("redis.call('SET',k..i,1)~redis.call('DEL',k..i)");
    let mut plain = Pair::new(&limits);
    assert_eq!(plain.run(&overwriting), "1");
    let reply = plain.run(&deleting);
    assert!(reply.starts_with(ENDED), "an undo log has the names: {reply}");

    assert_eq!(plain.run("XCFGSET changes CAPTURE *"), "+OK");
    for mut pair in [plain, region(&limits)] {
        for script in [&overwriting, &deleting] {
            let reply = pair.run(script);
            assert!(reply.starts_with(ENDED), "{reply}");
        }
    }
}

#[test]
fn the_rollback_of_a_flush_is_charged() {
    let mut pair = Pair::new(&[("request-memory-max", 4 * MB), ("request-steps-max", 1_000_000)]);
    pair.apply(batch(&[&format!("MSET{}", String::from_iter((0..5000).map(|n| format!(" {n} v"))))]));
    let replies = pair.apply(batch(&["EVAL redis.call('FLUSHALL')~redis.call('SETBIT','k',8e7,1) 0"; 5]));
    assert!(replies[0].starts_with(ENDED) && replies[4].starts_with("-OVERLOADED"), "{replies:?}");
    assert_eq!(pair.run("DBSIZE"), "5000");
}

#[test]
fn an_expired_string_is_copied_once_for_its_origin() {
    let mut pair = Pair::new(&[("request-memory-max", 64 * MB)]);
    pair.run("\0capture behind m:");
    pair.run("SETBIT m:1 8000000 1");
    let script = "for~i=1,200~do~redis.call('SETRANGE','m:1',0,'y')~end~return~redis.call('EXPIRE','m:1',0)";
    assert_eq!(pair.run(&format!("EVAL {script} 0")), "1");

    let stored = pair.gateway.keyspace.last_charge().stored;
    assert!((2_000_000..8 * MB).contains(&stored), "{stored}");
}

#[test]
fn expired_strings_add_up_while_they_are_kept_for_their_origin() {
    for removal in ["'EXPIRE','m:'..i,0", "'FLUSHALL'"] {
        let mut pair = Pair::new(&[("request-memory-max", 8 * MB)]);
        pair.run("\0capture behind m:");
        let script = format!("for~i=1,30~do~redis.call('SETBIT','m:'..i,8e6,1)~redis.call({removal})~end");
        let reply = pair.run(&format!("EVAL {script} 0"));
        assert!(reply.starts_with(ENDED), "{removal}: {reply}");
    }
}

#[test]
fn a_script_that_has_used_its_memory_records_changes_without_values() {
    let mut pair = Pair::new(&[("request-memory-max", 4 * MB)]);
    pair.run("XCFGSET changes CAPTURE * VALUES");
    pair.run(&format!("SET k {}", "x".repeat(50_000)));
    assert_eq!(pair.run("EVAL for~i=1,1000~do~redis.call('SETRANGE','k',0,'y')~end~return~1 0"), "1");

    assert_eq!(pair.run("XLEN changes"), "1001");
    let with_values = pair.run("XRANGE changes - +").matches("yxxx").count();
    assert!((80..130).contains(&with_values), "{with_values}");
}

#[test]
fn a_region_refuses_a_command_whose_effects_do_not_fit() {
    let mut pair = region(&[("request-memory-max", 8 * MB)]);
    assert_eq!(pair.run("SETBIT a 24000000 1"), "0");
    for _ in 0..14 {
        pair.run("EVAL for~i=1,5000~do~redis.call('ZADD','z',i,redis.call('ZCARD','z'))~end 0");
    }
    for text in
        ["BITOP NOT b a", "COPY a b", "RENAME a b", "MOVE a 1", "ZREMRANGEBYRANK z 1 -1", "ZPOPMIN z 70000"]
    {
        assert_eq!(pair.run(text), NO_MEMORY, "{text}");
        assert!(pair.run(&format!("SET first 1; {text}")).starts_with(DISCARDED), "{text}");
    }
    assert_eq!(pair.run("DBSIZE"), "2");
    assert_eq!(pair.run("ZREMRANGEBYRANK z 1 1000"), "1000");
    assert_eq!(pair.run("DEL a z"), "2");
}

#[test]
fn a_pop_that_a_region_refuses_visits_no_element() {
    let mut pair = region(&[("request-memory-max", 64 * MB)]);
    pair.run("EVAL \
              for~i=1,3000~do~local~e=string.rep('x',500)..i~redis.call('ZADD','z',i,e)~redis.call('RPUSH','l',e)~end \
              0");
    pair.run("\0directory.set config.request-memory-max 2000000");
    for text in ["ZPOPMIN z 3000", "ZMPOP 1 z MAX COUNT 3000", "LPOP l 3000", "LMPOP 1 l RIGHT COUNT 3000"] {
        let payload = batch(&[text]).finish(&pair.gateway.header());
        let mut host = GatewayNode::default();
        pair.gateway.apply_payload(&payload, &mut host);
        assert_eq!(describe(&host.replies[0]), NO_MEMORY, "{text}");
        assert!(host.replies[0].capacity() < 10_000, "{text} has built its reply");
    }
}

#[test]
fn the_effects_of_a_region_do_not_count_towards_maxmemory() {
    let mut pair = region(&[("maxmemory", 64 * MB)]);
    let script = "EVAL \
                  for~i=1,3000~do~local~k=string.rep('k',1e4)..i~redis.call('SET',k,1)~redis.call('DEL',k)~end~return~1 \
                  0";
    pair.measure_memory(100 * MB);
    assert!(pair.run(script).starts_with(ENDED));
    pair.measure_memory(8000 * MB);
    assert_eq!(pair.apply(batch(&[script, "SET k 1"])), ["1", "+OK"]);
}

#[test]
fn a_region_keeps_the_watched_keys_of_a_transaction_that_has_a_dry_run() {
    let key = b"the watched key";
    let mut pair = region(&[]);
    let mut batch = BatchBuilder::new();
    batch.begin_transaction(
        &[Watch { db: 0, key, as_of_version: pair.keyspace().version(), existed: false }],
        2,
    );
    batch.step_command(0, &[b"SET", b"k", b"1"]);
    batch.step_local(0);
    pair.apply(batch);
    assert_eq!(pair.run("GET k"), pair.run("ECHO 1"));
    assert!(pair.gateway.snapshot().windows(key.len()).any(|bytes| bytes == key));
}

#[test]
fn a_trim_asks_only_the_groups_that_have_an_entry_pending() {
    let mut pair = Pair::new(&[("request-memory-max", 4 * MB)]);
    pair.run("EVAL for~i=1,20000~do~redis.call('XADD','s',i,'f','v')~end 0");
    pair.run("EVAL for~i=1,1000~do~redis.call('XGROUP','CREATE','s',i,'$')~end 0");
    pair.run("XCLAIM s 7 c 0 500 15000 FORCE");
    pair.run("XCLAIM s 8 c 0 500 501 FORCE");
    assert_eq!(pair.run("XTRIM s MAXLEN 0 ACKED"), "19997");
    assert!(pair.keyspace().entry_steps() < 1_000_000, "{}", pair.keyspace().entry_steps());
    assert_eq!(pair.run("XLEN s"), "3");

    assert_eq!(pair.run("XDEL s 501"), "1");
    assert_eq!(pair.run("XTRIM s MAXLEN 0 DELREF"), "2");
    assert_eq!(pair.run("XACK s 7 500 15000"), "0");
    assert_eq!(pair.run("XACK s 8 500"), "0");
    assert_eq!(pair.run("XACK s 8 501"), "1", "the reference to a deleted entry stays");
}

#[test]
fn an_acked_trim_pays_only_for_the_pending_entries_that_it_skips() {
    let mut pair = Pair::new(&[]);
    pair.run("EVAL for~i=1,5000~do~redis.call('XADD','s',i,'f','v')~end 0");
    pair.run("XGROUP CREATE s g 0");
    pair.run("XREADGROUP GROUP g c STREAMS s >");
    pair.run("XACK s g 1");
    let mut steps_of = |line: &str| {
        pair.run(line);
        pair.keyspace().entry_steps()
    };

    let of_none = steps_of("XTRIM s MINID 1 ACKED").max(steps_of("XADD s ACKED MAXLEN 9000 * f v"));
    let of_one = steps_of("XADD s ACKED MAXLEN 5001 * f v");
    for line in ["XTRIM s MAXLEN 1 ACKED", "XADD s ACKED MAXLEN 1 * f v"] {
        let of_skipping = steps_of(line);
        assert!(of_skipping > 20 * of_none.max(of_one), "{line}: {of_skipping}, {of_none}, {of_one}");
    }
}

#[test]
fn the_number_of_keys_is_not_looked_up_as_a_key() {
    let mut pair = Pair::new(&[]);
    let mut steps_of_pop = |before: &str| {
        pair.run(before);
        pair.run("ZMPOP 10 a b c d e f g h i j MIN");
        pair.keyspace().entry_steps()
    };
    assert_eq!(steps_of_pop("PING"), steps_of_pop("HSET 10 a 1 b 2 c 3"));
}

#[test]
fn a_page_and_an_empty_intersection_pay_for_their_real_work() {
    let mut pair = Pair::new(&[]);
    pair.run("EVAL \
              for~i=1,5000~do~redis.call('RPUSH','l',i)~redis.call('ZADD','z',i,i)~for~k=1,8~do~redis.call('SADD','s'..k,k..'.'..i)~end~end \
              0");
    for (text, reply, steps_max) in [
        ("SORT l BY nosort DESC LIMIT 4998 10", r#"["2" "1"]"#, 1000),
        ("SORT z BY nosort LIMIT 2 2", r#"["3" "4"]"#, 1000),
        ("SORT z BY nosort LIMIT 6000 2", "[]", 1000),
        ("SORT l BY nosort BY w* LIMIT 0 1", r#"["1"]"#, 1000),
        ("SINTERSTORE d s1 s2 s3 s4 s5 s6 s7 s8", "0", 100_000),
        ("ZINTERSTORE d 2 z s1", "0", 100_000),
    ] {
        assert_eq!(pair.run(text).replace(',', ""), reply);
        assert!(pair.keyspace().entry_steps() < steps_max, "{text}: {}", pair.keyspace().entry_steps());
    }
}

#[test]
fn the_line_breaks_of_a_value_are_no_elements_for_a_script() {
    let mut pair = Pair::new(&[]);
    pair.run(&format!("SET text {}", "\n".repeat(2 << 20)));
    pair.measure_memory(40 * MB);
    assert_eq!(pair.run("EVAL return~#redis.call('MGET','text')[1] 0"), (2 << 20).to_string());
}

#[test]
fn members_with_a_ttl_count_with_their_indexes() {
    for call in ["'HSETEX','k'..i,'EX',100,'FIELDS',1,'f','v'", "'SADDEX','k'..i,'EX',100,'MEMBERS',1,'m'"] {
        let mut pair = Pair::new(&[("request-memory-max", 4 * MB)]);
        let reply = pair.run(&format!("EVAL for~i=1,5000~do~redis.call({call})~end 0"));
        assert!(reply.starts_with(ENDED), "{call}: {reply}");
    }
}

#[test]
fn repeated_swaps_are_undone() {
    let mut pair = Pair::new(&[("request-memory-max", 4 * MB)]);
    pair.run("SET a 1");
    let before = pair.run("DEBUG DIGEST");
    let swaps = "SWAPDB 0 1; SET b 1; SWAPDB 1 2; SWAPDB 0 2; DEL a; SWAPDB 0 1";
    assert!(pair.run(&format!("{swaps}; SETBIT k 80000000 1")).starts_with(DISCARDED));
    assert_eq!(pair.run("DEBUG DIGEST"), before);
}

#[test]
fn a_script_does_not_get_a_reply_whose_elements_do_not_fit_into_the_host() {
    let mut pair = Pair::new(&[]);
    pair.measure_memory(256 * MB);
    pair.run("SADD s x");
    let mut sample = |count: u32| pair.run(&format!("EVAL return~#redis.call('SRANDMEMBER','s',-{count}) 0"));

    assert_eq!(sample(200_000), "200000");
    let reply = sample(1_100_000);
    assert!(reply.starts_with("-ERR the reply is too large for a script"), "{reply}");

    let reply = pair.run("EVAL redis.call('INCR','n')~return~#redis.call('SRANDMEMBER','s',-1100000) 0");
    assert!(reply.starts_with(ENDED), "{reply}");
    assert_eq!(pair.run("EXISTS n"), "0");
}

#[test]
pub(crate) fn an_undo_log_must_fit_into_the_host() {
    let mut pair = Pair::new(&[]);
    let fields = Vec::from_iter((0..100).map(|n| format!("f{n} {}", "v".repeat(50)))).join(" ");
    pair.run(&format!("HSET h {fields}"));
    pair.run("EVAL for~i=1,1000~do~redis.call('COPY','h','h'..i)~end 0");
    pair.run("EVAL for~i=1,10000~do~redis.call('SET',i,i)~end 0");
    pair.run(&format!("\0directory.set config.request-memory-max {}", 2 * MB));

    let to_each_hash = Vec::from_iter((1..=1000).map(|n| format!("HSET h{n} f1 x"))).join("; ");
    let script = "EVAL for~i=1,1000~do~redis.call('HSET','h'..i,'f1','x')~end 0";
    for writes in [&to_each_hash, script, "FLUSHDB"] {
        // SETBIT has an estimate, so the transaction runs under an undo log.
        let reply = pair.run(&format!("{writes}; SETBIT bit 7 1"));
        assert!(reply.starts_with(&format!("{DISCARDED}OOM")), "{reply}");
    }
    assert_eq!(pair.run("HSTRLEN h1 f1"), "50");

    // Writes to one value copy it once, and a transaction without an undo log copies nothing.
    pair.run("EVAL for~i=1,1000~do~redis.call('HSET','h','f1',i)~end 0; SETBIT bit 7 1");
    pair.run(&Vec::from_iter((1..=1000).map(|n| format!("HDEL h{n} f1"))).join("; "));
    assert_eq!([pair.run("HSTRLEN h f1"), pair.run("HSTRLEN h1000 f1")], ["4", "0"]);

    pair.run("\0directory.set config.request-memory-max 0");
    pair.run("EVAL for~i=1,8000~do~redis.call('RPUSH','list',('x'):rep(1000))~end 0");
    pair.run(&format!("\0directory.set config.request-memory-max {}", 2 * MB));
    let reply = pair.run("EVAL for~i=1,999~do~redis.call('LSET','list',8*i,1)~end 0; SETBIT bit 7 1");
    assert!(reply.starts_with(&format!("{DISCARDED}OOM")), "{reply}");
}

/// A speculation estimates an undo log, which only the scripts have in serial execution.
#[test]
fn a_speculation_refuses_only_what_serial_execution_refuses() {
    let mut pair = Pair::new(&[]);
    let on_each_set = |command: &str| {
        let script = format!("for~i=1,10000~do~redis.call('{command}',KEYS[1],'member'..i)~end");
        batch(&[&format!("EVAL {script} 1 a"), &format!("EVAL {script} 1 b")])
    };
    pair.apply(on_each_set("SADD"));
    pair.run(&format!("\0directory.set config.request-memory-max {}", MB / 2));
    assert!(pair.apply(on_each_set("SREM")).iter().all(|reply| reply.starts_with(ENDED)));

    let members = Vec::from_iter((1..=10000).map(|n| format!("member{n}"))).join(" ");
    let replies = pair.apply(batch(&[&format!("SREM a {members}"), &format!("SREM b {members}")]));
    assert_eq!(replies, ["10000", "10000"]);
}

#[test]
pub(crate) fn leaving_a_compact_encoding_is_charged() {
    let long = "x".repeat(100);
    let numbers = |form: fn(usize) -> String| Vec::from_iter((0..120).map(form)).join(" ");
    for (create, convert) in [
        (format!("SADD k {}", numbers(|n| n.to_string())), format!("redis.call('SADD','k'..i,'{long}')")),
        (
            format!("SADD k {}", numbers(|n| n.to_string())),
            format!(
                "redis.call('SADD','s',1,2,3,4,5,6,7,8,'{long}')~redis.call('SMOVE','s','k'..i,'{long}')"
            ),
        ),
        (
            format!("HSET k {}", numbers(|n| format!("{n} 1"))),
            format!("redis.call('HSET','k'..i,1,'{long}')"),
        ),
        (
            format!("ZADD k {}", numbers(|n| format!("1 {n}"))),
            format!("redis.call('ZADD','k'..i,1,'{long}')"),
        ),
    ] {
        let mut pair = Pair::new(&[]);
        pair.run(&create);
        pair.run("EVAL for~i=1,500~do~redis.call('COPY','k','k'..i)~end 0");
        pair.run(&format!("\0directory.set config.request-memory-max {MB}"));
        let reply = pair.run(&format!("EVAL for~i=1,500~do~{convert}~end 0"));
        assert!(reply.starts_with("-OOM the script was ended"), "{convert}: {reply}");
    }

    let mut pair = Pair::new(&[]);
    pair.run(&format!("ZADD k {}", numbers(|n| format!("1 {n}"))));
    pair.run("EVAL for~i=1,200~do~redis.call('COPY','k','k'..i)~end 0");
    pair.run(&format!("\0directory.set config.request-memory-max {MB}"));
    let reply = pair.run(&Vec::from_iter((1..=200).map(|n| format!("ZADD k{n} 1 {long}"))).join("; "));
    assert!(reply.starts_with(&format!("{DISCARDED}OOM")), "{reply}");
}
