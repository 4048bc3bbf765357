//! Apply never depends on memory layout (R204). Two keyspaces apply the same entries. A restore from a
//! snapshot repeatedly rebuilds the values of one, while those of the other keep the chunks, capacities and
//! representations that their edits have left.

use quorate_keyspace::{Random, batch::BatchBuilder};

use crate::families::lines::{Line, Lines};
use crate::replica::{GatewayNode, Replica, describe, restore};

const CAPTURED_BYTES_MAX: usize = 64 << 10;
/// The lengths at which a string or an element changes its representation, its length prefix, or the way it
/// is serialized.
const LENGTHS: [usize; 13] =
    [1, 11, 22, 44, 64, 128, 256, 512, 4 << 10, 8 << 10, 16 << 10, 64 << 10, 1 << 20];
/// The counts at which a collection changes its encoding, or a chunk, a stream node or a tree node splits.
const COUNTS: [usize; 8] = [32, 64, 100, 128, 256, 512, 1024, 2048];
/// The total sizes of a short list, a sparse HyperLogLog, a stream node, a listpack, an unchunked record and
/// a captured value, and the memory size that earlier cluster versions capture.
const TOTALS: [usize; 7] = [512, 3000, 4 << 10, 8 << 10, 16 << 10, CAPTURED_BYTES_MAX, 256 << 10];
const FAMILIES: [&str; 13] = [
    "list",
    "set",
    "intset",
    "hash",
    "zset",
    "stream",
    "string",
    "hll",
    "queue",
    "json",
    "json-array",
    "bloom",
    "cuckoo",
];

/// Commands that describe a value, or have it captured. `@` is its key.
const PROBES: [&str; 9] = [
    "EXPIRE @ 1000",
    "OBJECT ENCODING @",
    "OBJECT IDLETIME @",
    "MEMORY USAGE @ SAMPLES 0",
    "DEBUG OBJECT @",
    "DEBUG SDSLEN @",
    "DEBUG HTSTATS-KEY @",
    "DUMP @",
    "XINFO STREAM @",
];

fn line(text: &str) -> Line {
    text.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

fn words(line: &Line) -> Vec<&[u8]> {
    line.iter().map(Vec::as_slice).collect()
}

/// A key that the random commands of the family use too.
fn key_of(family: &str) -> String {
    format!("{}:0", family.trim_start_matches("int").trim_end_matches("-array"))
}

fn element(family: &str, n: usize, len: usize) -> String {
    match family {
        "intset" => (n << [0, 12, 40][len % 3]).to_string(),
        _ => "x".repeat(len.saturating_sub(n.to_string().len())) + &n.to_string(),
    }
}

/// The command that adds element `n`.
fn add(family: &str, n: usize, len: usize) -> Line {
    let (key, element) = (key_of(family), element(family, n, len));
    line(&match family {
        "list" => format!("RPUSH {key} {element}"),
        "set" | "intset" => format!("SADD {key} {element}"),
        "hash" => format!("HSET {key} {n} {element}"),
        "zset" => format!("ZADD {key} {n} {element}"),
        "stream" => format!("XADD {key} 1-{n} f {element}"),
        "string" => format!("APPEND {key} {element}"),
        "hll" => format!("PFADD {key} {element}"),
        "json" => format!(r#"JSON.MERGE {key} $ {{"m{n}":"{element}"}}"#),
        "json-array" if n == 0 => format!(r#"JSON.SET {key} $ ["{element}"]"#),
        "json-array" => format!(r#"JSON.ARRAPPEND {key} $ "{element}""#),
        "bloom" => format!("BF.ADD {key} {element}"),
        "cuckoo" => format!("CF.ADD {key} {element}"),
        _ => format!("QADD {key} {element}"),
    })
}

/// A command that removes or replaces element `n`, where the type has one.
fn remove(family: &str, n: usize, len: usize) -> Line {
    let (key, element) = (key_of(family), element(family, n, len));
    line(&match family {
        "list" => format!("LREM {key} -1 {element}"),
        "set" | "intset" => format!("SREM {key} {element}"),
        "hash" => format!("HDEL {key} {n}"),
        "zset" => format!("ZREM {key} {element}"),
        "stream" => format!("XDEL {key} 1-{n}"),
        "string" => format!("SETRANGE {key} {n} y"),
        "hll" => format!("PFCOUNT {key}"),
        "json" => format!("JSON.DEL {key} $.m{n}"),
        "json-array" => format!("JSON.ARRPOP {key} $ {}", n / 2),
        "bloom" => format!("BF.INFO {key}"),
        "cuckoo" => format!("CF.DEL {key} {element}"),
        _ => format!("QJOB CANCEL {key} {}", n + 1),
    })
}

struct Pair {
    steady: Replica,
    restored: Replica,
    random: Random,
    case: String,
}

impl Pair {
    fn new(seed: u64, case: String) -> Self {
        let [steady, restored] = [(); 2].map(|()| Replica::new(seed as u8));
        Self { steady, restored, random: Random::new(seed), case: format!("seed {seed}, {case}") }
    }

    fn apply(&mut self, batch: BatchBuilder) -> Vec<Vec<u8>> {
        self.steady.time_ms += self.random.below(20);
        let payload = batch.finish(&self.steady.header());
        let [steady, restored] = [&mut self.steady, &mut self.restored].map(|replica| {
            let mut gateway = GatewayNode::default();
            replica.apply_payload(&payload, &mut gateway);
            (gateway.replies, replica.keyspace.digest())
        });
        assert!(steady == restored, "{}: {}", self.case, payload[..payload.len().min(500)].escape_ascii());
        steady.0
    }

    /// Applies commands that must succeed, in one entry.
    fn prepare(&mut self, lines: impl IntoIterator<Item = Line>) {
        let mut batch = BatchBuilder::new();
        lines.into_iter().for_each(|line| _ = batch.command(0, &words(&line)));
        let error = self.apply(batch).into_iter().find(|reply| reply.starts_with(b"-"));
        assert_eq!(error.as_deref().map(describe), None, "{}", self.case);
    }

    /// Applies a command directly, in a transaction or in a script.
    fn run(&mut self, line: &Line) {
        let (mut batch, words) = (BatchBuilder::new(), words(line));
        let script: [&[u8]; 3] = [b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0"];
        match self.random.below(4) {
            0 => _ = batch.command(0, &[&script[..], &words].concat()),
            1 => {
                batch.begin_transaction(&[], 1);
                batch.step_command(0, &words);
            }
            _ => _ = batch.command(0, &words),
        }
        self.apply(batch);
    }

    fn restore(&mut self) {
        self.restored.keyspace = restore(&self.restored.snapshot());
        let [steady, restored] =
            [&self.steady, &self.restored].map(|replica| replica.keyspace.content_digest());
        assert_eq!(steady, restored, "{}", self.case);
    }

    /// Adds and removes elements from number `count` on, between random commands and restores.
    fn edit(&mut self, family: &str, count: usize, len: usize) {
        let mut lines = Lines::new(self.random.next_u64());
        self.prepare([line("XCFGSET changes CAPTURE *:* VALUES")]);
        self.restore();
        let (numbers, key) = (count..count + 5, key_of(family));
        let lengths = [len, len - 1, len + 1, len, len];
        let elements = Vec::from_iter(numbers.zip(lengths));
        let additions = elements.iter().map(|(n, len)| add(family, *n, *len));
        for edit in additions.chain(elements.iter().map(|(n, len)| remove(family, *n, *len))) {
            self.run(&edit);
            self.run(&line(&PROBES[lines.below(PROBES.len())].replace('@', &key)));
            self.run(&lines.next());
            if lines.below(8) == 0 {
                self.restore();
            }
        }
        // Random commands of the value's own family, which may well destroy it.
        for mut random in std::iter::repeat_with(|| lines.next()).take(100) {
            let is_of_family = |word: &&mut Vec<u8>| word.starts_with(&key.as_bytes()[..key.len() - 1]);
            if let Some(word) = random.iter_mut().find(is_of_family) {
                *word = key.clone().into();
                self.run(&random);
            }
        }
        self.restore();
    }
}

/// Builds a value of `count` elements, and edits it.
fn check(seed: u64, family: &str, count: usize, len: usize) {
    let mut pair = Pair::new(seed, format!("{family} of {count} elements of {len} bytes"));
    // Half of the values have been larger.
    let surplus = count..count + count.min(150) * pair.random.below(2) as usize;
    pair.prepare((0..surplus.end).map(|n| add(family, n, len)));
    pair.prepare(surplus.clone().rev().map(|n| remove(family, n, len)));
    pair.edit(family, surplus.end, len);
}

/// Builds a list that has a chunk for each of its small elements, and edits it.
fn check_fragmented(seed: u64, count: usize) {
    let mut pair = Pair::new(seed, format!("fragmented list of {count} elements"));
    pair.prepare((0..count).map(|n| add("list", n, 4100)));
    pair.prepare((0..count).map(|n| line(&format!("LSET list:0 {n} done"))));
    pair.edit("list", count, 4);
}

/// The list has a small payload, but takes more memory than earlier cluster versions capture.
#[test]
pub(crate) fn a_fragmented_list_is_captured_like_a_restored_one() {
    check_fragmented(1, 3500);
}

/// `QUORATE_SEEDS` sets the number of passes.
#[test]
fn a_restore_changes_nothing_at_any_size_threshold() {
    let passes = std::env::var("QUORATE_SEEDS").map_or(1, |n| n.parse().expect("QUORATE_SEEDS is a number"));
    let mut random = Random::new(1);
    for _ in 0..passes {
        check_fragmented(random.next_u64(), 510);
        for family in FAMILIES {
            let by_length = LENGTHS.map(|len| (0, len));
            let by_count = COUNTS.map(|count| (count - 2, 3 + random.below(3) as usize));
            // The elements are large enough that the edits cross the threshold, whatever their overhead is.
            let by_total = TOTALS.map(|total| (13, total / 16));
            for (count, len) in by_length.into_iter().chain(by_count).chain(by_total) {
                if len <= CAPTURED_BYTES_MAX || family == "string" {
                    check(random.next_u64(), family, count, len);
                }
            }
        }
    }
}

/// Whether a change to a value of `count` elements is captured with its payload, and whether that payload is
/// within the limit.
fn capture(level: u16, family: &str, count: usize, len: usize) -> (bool, bool) {
    let (mut replica, mut batch) = (Replica::at_level(level, 1), BatchBuilder::new());
    (1..=count).for_each(|n| _ = batch.command(0, &words(&add(family, n, len))));
    replica.apply(batch);
    assert_eq!(replica.run(0, "XCFGSET changes CAPTURE *:* VALUES"), "+OK");
    assert_eq!(replica.run(0, &format!("EXPIRE {} 100", key_of(family))), "1");
    let (_, payload) = replica.keyspace.dump(0, key_of(family).as_bytes()).expect("the key exists");
    (replica.run(0, "XRANGE changes - +").contains("dump"), payload.len() <= CAPTURED_BYTES_MAX)
}

#[test]
fn a_value_is_captured_exactly_if_its_payload_fits() {
    for family in ["list", "set", "hash", "zset", "stream"] {
        let lengths = Vec::from_iter(CAPTURED_BYTES_MAX - 128..CAPTURED_BYTES_MAX);
        let first_too_long = lengths[lengths.partition_point(|len| capture(8, family, 1, *len).1)];
        assert_eq!(capture(8, family, 1, first_too_long - 1), (true, true), "{family}");
        assert_eq!(capture(8, family, 1, first_too_long), (false, false), "{family}");
    }
}

/// The counts are the largest that release b60eeed captures.
#[test]
fn version_7_captures_the_values_that_its_release_does() {
    for (family, count) in [("set", 7280), ("hash", 7280), ("zset", 3235)] {
        assert_eq!(capture(7, family, count, 1), (true, true), "{family}");
        assert_eq!(capture(7, family, count + 1, 1), (false, true), "{family}");
        assert_eq!(capture(8, family, count + 1, 1), (true, true), "{family}");
    }
}
