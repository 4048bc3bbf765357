//! Command lines for every command of the table, and states in which one dimension is ten times as large.
//!
//! The lines come from the argument descriptions in the table, so a new command is covered. [`EXPENSIVE`]
//! adds known worst cases.

use std::collections::BTreeMap;

use quorate_keyspace::batch::{BatchBuilder, Header, SEMANTICS};
use quorate_keyspace::command::{Command, Handler, table};
use quorate_keyspace::regions::{COMMAND, Change, NewRegion, Request};
use quorate_keyspace::{Host, Keyspace, Outcome, Reply};
use quorate_resp::Protocol;

use crate::lines::{Line, Lines};

const TIME_MS: u64 = 1_700_000_030_000;
const REGION_BYTES_MAX: usize = 200 << 20;

/// The sizes of a state and of the commands that run on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scale {
    pub(crate) name: &'static str,
    /// The elements of each value.
    elements: usize,
    /// The length of each element.
    element_bytes: usize,
    /// See [`Lines::scale`].
    arguments: usize,
    /// The keys, consumer groups, consumers and scripts that the commands do not name.
    others: usize,
    /// The further consumer groups of the stream, and the groups of the queue.
    groups: usize,
    observer: Observer,
}

/// What records the changes of the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Observer {
    None,
    /// A capture of all keys, with their values.
    Capture,
    /// An active-active region that writes all keys.
    Region,
}

const SMALL: Scale = Scale {
    name: "small",
    elements: 300,
    element_bytes: 40,
    arguments: 10,
    others: 100,
    groups: 0,
    observer: Observer::None,
};

pub(crate) const SCALES: [Scale; 8] = [
    SMALL,
    Scale { name: "elements", elements: 3000, ..SMALL },
    Scale { name: "lengths", element_bytes: 400, ..SMALL },
    Scale { name: "arguments", arguments: 100, ..SMALL },
    Scale { name: "surroundings", others: 1000, ..SMALL },
    Scale { name: "groups", groups: 3000, ..SMALL },
    Scale { name: "capture", elements: 1000, observer: Observer::Capture, ..SMALL },
    Scale { name: "region", elements: 3000, groups: 300, observer: Observer::Region, ..SMALL },
];

/// Lines that random arguments rarely find. `{n}` is the number of elements, `{far}` is 10,000 times that,
/// and `{doc}` is a document of that size. A word that ends with `...` is repeated as often as
/// [`Scale::arguments`] says. `~` is a space.
const EXPENSIVE: &[&str] = &[
    "SETBIT new {far} 1",
    "SETRANGE new {far} x",
    "BITFIELD new SET u8 {far} 1",
    "BITOP ONE new bitmap:0 bitmap:1...",
    "BITPOS bitmap:0 1",
    "LCS short short IDX",
    "INCRBYFLOAT number 1e-4900",
    "INCRBYFLOAT huge 1e4000",
    "HINCRBYFLOAT new f 1e4000",
    "INCRBY counter 1",
    "DECRBY counter 1",
    "INCR counter",
    "DECR counter",
    "HINCRBY new f 1",
    "INCREX counter",
    "CL.THROTTLE new 10 10 60",
    "SET string:0 x IFDEQ 0123456789abcdef",
    "SET string:0 x NX GET",
    "PFADD sparse x...",
    "PFCOUNT hll:0 hll:1...",
    "PFDEBUG GETREG hll:0",
    "LREM list:0 0 missing",
    "LINSERT list:0 BEFORE missing x",
    "LPOS list:0 missing",
    "LSET list:0 150 x",
    "SINTERCARD 2 set:0 set:1",
    "SUNIONSTORE new set:0 set:1...",
    "SRANDMEMBER set:0 -{n}",
    "SSCAN set:0 0 MATCH *a*b*c COUNT {n}",
    "HSCAN hash:0 0 MATCH *a*b*c COUNT {n}",
    "ZSCAN zset:0 0 MATCH *a*b*c COUNT {n}",
    "SCAN 0 MATCH *a*b*c COUNT {far}",
    "KEYS *a*b*c",
    "ZRANGE zset:0 0 -1 WITHSCORES",
    "ZRANGESTORE new zset:0 0 -1",
    "ZRANGEBYLEX zset:0 - +",
    "ZREVRANGEBYLEX zset:0 + -",
    "ZLEXCOUNT zset:0 - +",
    "ZREMRANGEBYLEX zset:0 - +",
    "ZUNIONSTORE new 2 zset:0 set:0",
    "ZINTERSTORE new 2 zset:0 set:0",
    "ZDIFFSTORE new 2 zset:0 missing",
    "ZINTERCARD 2 zset:0 zset:1",
    "GEOSEARCH geo:0 FROMLONLAT 10 10 BYRADIUS 5000 km COUNT 1",
    "GEOSEARCH geo:0 FROMLONLAT 10 10 BYBOX 5000 5000 km WITHCOORD WITHDIST",
    "GEOSEARCHSTORE new geo:0 FROMLONLAT 10 10 BYRADIUS 5000 km",
    "GEORADIUSBYMEMBER geo:0 m1 5000 km STORE new",
    "GEORADIUSBYMEMBER_RO geo:0 m1 5000 km COUNT 1",
    "SORT list:0 ALPHA LIMIT 0 1",
    "SORT_RO set:0 ALPHA LIMIT 0 1",
    "SORT ones BY short* ALPHA LIMIT 0 1",
    "SORT zset:0 BY nosort DESC LIMIT 200 10",
    "SORT list:0 BY nosort BY short* LIMIT 0 1",
    "SORT ones GET short* STORE new",
    "COPY zset:0 new REPLACE",
    "COPY stream:0 new REPLACE",
    "COPY json:0 new REPLACE",
    "DUMP queue:0",
    "DUMP stream:0",
    "DUMP json:0",
    "RESTORE new 0 {dump:zset:0} REPLACE",
    "RESTORE new 0 {dump:bitmap:0} REPLACE",
    "RESTORE new 0 {dump:stream:0} REPLACE",
    "RESTORE-ASKING new 0 {dump:queue:0} REPLACE",
    "MEMORY USAGE hash:0 SAMPLES 0",
    "MEMORY USAGE stream:0 SAMPLES 0",
    "MEMORY USAGE queue:0 SAMPLES 0",
    "FLUSHALL SLOTS 1 1",
    "SWAPDB 0 1",
    "HINCRBY hash:0 m1 1",
    "RENAME zset:0 new",
    "LTRIM list:0 -1 1",
    "SPOP set:0 {n}",
    "ZREMRANGEBYRANK zset:0 1 -1",
    "HEXPIRE hash:0 1000 FIELDS 1 m1",
    "XADD new * f v",
    "XADD stream:0 ACKED MAXLEN 1 * f v",
    "XTRIM stream:0 MAXLEN 1 ACKED",
    "XADD stream:0 DELREF MAXLEN 1 * f v",
    "XSUB stream:0 g2 MATCH f *a*b*c",
    "XSUB stream:0 g2 MATCH missing x",
    "XRANGE stream:0 - +",
    "XREVRANGE stream:0 + -",
    "XREAD STREAMS stream:0 0",
    "XREADGROUP GROUP g2 c1 STREAMS stream:0 >",
    "XREADGROUP GROUP g1 c1 STREAMS stream:0 0",
    "XREADGROUP GROUP g1 c2 CLAIM 100000 STREAMS stream:0 >",
    "XPENDING stream:0 g1 IDLE 100000 - + 10",
    "XAUTOCLAIM stream:0 g1 c2 100000 0 COUNT {n}",
    "XAUTOCLAIM stream:0 g1 c2 0 0 COUNT {n} JUSTID",
    "XCLAIM stream:0 g2 c2 0 1-99...",
    "XDEL stream:0 1-99...",
    "XACK stream:0 g1 1-99...",
    "XDELEX stream:0 ACKED IDS 1 1-99",
    "XACKDEL stream:0 g1 DELREF IDS 1 1-99",
    "XNACK stream:0 g1 FAIL IDS 1 1-99",
    "XINFO STREAM stream:0 FULL COUNT 0",
    "XGROUP SETID stream:0 g2 0",
    "XGROUP CREATE stream:0 new 0",
    "XSETID stream:0 9-0",
    "QADD new job",
    "QADD queue:0 job ID new CRON 0~0~29~2~* TZ Europe/Berlin REPLACE",
    "QPOP queue:0 1000",
    "QINFO queue:0 LIST dead 0",
    "QJOB RETRY queue:0 *",
    "QJOB CANCEL queue:0 *",
    "JSON.SET new $ {doc}",
    "JSON.SET json:0 $.a[*] {doc:small}",
    "JSON.MSET new $ {doc} json:1 $ {doc}",
    "JSON.MERGE json:0 $ {doc}",
    "JSON.GET json:0 INDENT ~~~~~~~~~~~~~~~~ NEWLINE ~ $..*",
    "JSON.NUMINCRBY json:0 $..n 0.1",
    "JSON.ARRINDEX json:0 $.a {doc}",
    "BF.RESERVE new 0.001 {far}",
    "BF.INSERT new CAPACITY {far} ITEMS x",
    "BF.INSERT new CAPACITY 2 EXPANSION {n} ITEMS a b c d",
    "CF.RESERVE new {far}",
    "CF.INSERT new CAPACITY {far} ITEMS x",
    "FT.CREATE new SCHEMA f TEXT",
    "DEBUG POPULATE {n} new 100",
    "DEBUG DIGEST",
    "DEBUG DIGEST-VALUE zset:0 hash:0",
    "DEBUG OBJECT zset:0",
    "DEBUG QUICKLIST list:0",
    "EVAL for~i=1,{n}~do~redis.call('SET','new'..i,ARGV[1])~end 0 {doc:small}",
    "EVAL for~i=1,{n}~do~redis.call('XADD','new'..i,'*','f','v')~end 0",
    "EVAL for~i=1,{n}~do~redis.call('QADD','new'..i,'job')~end 0",
    "EVAL for~i=1,{n}~do~redis.call('ZADD','new',i,i)~end 0",
    "EVAL for~i=1,{n}~do~redis.call('JSON.SET','new'..i,'$','[]')~end 0",
    "EVAL for~i=1,{n}~do~redis.call('BF.ADD','new'..i,'x')~end 0",
    "EVAL for~i=1,{n}~do~redis.call('PFADD','new'..i,'x')~end 0",
    "EVAL for~i=1,{n}~do~redis.call('HSETEX','new'..i,'EX',100,'FIELDS',1,'f','v')~end 0",
    "EVAL for~i=1,{n}~do~redis.call('SADDEX','new'..i,'EX',100,'MEMBERS',1,'m')~end 0",
    "EVAL for~i=1,{n}~do~redis.call('SET',ARGV[1]..i,1)~redis.call('DEL',ARGV[1]..i)~end 0 {doc:small}",
];

/// Commands that are cheap when they are repeated, but not when they alternate with these. A loop runs both.
#[allow(dead_code, reason = "only the benchmark has loops")]
pub(crate) const ALTERNATING: &[[&str; 2]] = &[
    ["QJOB PAUSE queue:0 *", "QJOB RESUME queue:0 *"],
    ["QSET queue:0 GROUPLIMIT 1", "QSET queue:0 GROUPLIMIT 2"],
    ["QSET queue:0 GROUPRATE 1 100", "QSET queue:0 GROUPRATE 2 100"],
    ["SET new 1", "SWAPDB 0 1"],
    ["SET new 1", "FLUSHDB"],
    ["RENAME zset:0 new", "RENAME new zset:0"],
    ["HINCRBY hash:0 m1 1", "HINCRBY hash:1 m1 1"],
    ["XADD stream:0 * f v", "XTRIM stream:0 MAXLEN 100 DELREF"],
    ["XADD stream:0 * f v", "XTRIM stream:0 MAXLEN 100 ACKED"],
    ["XADD stream:0 * f v", "XTRIM stream:0 MAXLEN 1"],
    ["XSETID stream:0 9-0", "XSETID stream:0 8-0"],
    ["XCFGSET stream:0 CAPTURE x", "XCFGSET stream:0 CAPTURE "],
    ["RENAMENX stream:0 stream:1", "RENAMENX queue:0 stream:1"],
    ["XGROUP CREATE stream:0 new 0", "XGROUP DESTROY stream:0 new"],
    ["XAUTOCLAIM stream:0 g1 c2 0 0 COUNT 10000", "XAUTOCLAIM stream:0 g1 c1 0 0 COUNT 10000"],
    ["HEXPIRE hash:0 1000 FIELDS 1 m1", "HPERSIST hash:0 FIELDS 1 m1"],
];

/// Every command and subcommand that apply executes.
pub(crate) fn commands() -> impl Iterator<Item = &'static Command> {
    let all = table::all().flat_map(|command| std::iter::once(command).chain(command.subcommands));
    all.filter(|command| !matches!(command.handler, Handler::Session | Handler::Container))
}

/// The replies of an entry.
struct Replies<'a>(&'a mut Vec<u8>);

impl Host for Replies<'_> {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(self.0, Protocol::Resp2));
    }
}

/// A keyspace with values of every type.
pub(crate) struct State {
    pub(crate) keyspace: Keyspace,
    /// The replies of the last entry. The buffer never grows.
    pub(crate) replies: Vec<u8>,
    scale: Scale,
    /// The DUMP payload of each key that commands name.
    payloads: BTreeMap<Vec<u8>, Vec<u8>>,
    keys: usize,
    /// The names and values that [`Self::configure`] has set.
    settings: Vec<String>,
}

impl State {
    pub(crate) fn new(scale: Scale) -> Self {
        let replies = Vec::with_capacity(64 << 20);
        let mut state = Self {
            keyspace: Keyspace::new(16),
            replies,
            scale,
            payloads: BTreeMap::new(),
            keys: 0,
            settings: Vec::new(),
        };
        state.run_text("\0bootstrap 0123456789abcdef 0123456789abcdef");
        let lines = state.filling();
        state.run(&lines);
        assert!(!state.replies.windows(3).any(|bytes| bytes == b"\r\n-"), "{}", state.replies.escape_ascii());

        let named = lines.iter().map(|line| line[1].clone()).filter(|key| !key.starts_with(b"other"));
        for key in std::collections::BTreeSet::from_iter(named) {
            if let Some(payload) = state.keyspace.dump_whole(0, &key).and_then(|dumped| dumped.payload) {
                state.payloads.insert(key, payload);
            }
        }
        let copies = state.payloads.keys().filter_map(|key| Some((key.strip_suffix(b":0")?, key)));
        let copies = copies.map(|(family, key)| ([family, b":1"].concat(), state.payloads[key].clone()));
        state.payloads.extend(Vec::from_iter(copies));
        if scale.observer == Observer::Region {
            state.become_region();
        }
        state.refill();
        state
    }

    /// Changes a replicated setting, also for the keyspace that [`Self::reset_after`] may create.
    pub(crate) fn configure(&mut self, setting: String) {
        self.run_text(&format!("\0directory.set {setting}"));
        self.settings.push(setting);
    }

    /// The other region never answers. Its membership makes this one record its writes.
    fn become_region(&mut self) {
        let region =
            |name: &str, cluster| NewRegion { name: name.to_owned(), cluster, addresses: Vec::new() };
        let add = Request::Change(Change::Add { region: region("west", 2), primary: region("east", 1) });
        self.run(&[vec![COMMAND.to_vec(), add.encode()]]);
        assert!(self.keyspace.regions().is_some(), "{}", self.replies.escape_ascii());
    }

    /// The commands that create the key `:0` of each family, and the surroundings.
    fn filling(&self) -> Vec<Line> {
        let Scale { elements, element_bytes, others, .. } = self.scale;
        // Random lines name the first members.
        let element = |n: usize| if n < 100 { format!("m{n}") } else { format!("{n:0element_bytes$}") };
        let mut texts = vec![
            format!("SET string:0 {}", "x".repeat(elements * element_bytes)),
            format!("SETBIT bitmap:0 {} 1", elements * element_bytes * 8),
            format!("SET short {}", "ab".repeat(elements / 4)),
            format!("SET short1 {}", element(elements)),
            "SET number 1".to_owned(),
            "SET huge 1e4000".to_owned(),
            "SET counter 1".to_owned(),
            format!("JSON.SET json:0 $ {}", self.document(elements)),
            format!("BF.RESERVE bloom:0 0.01 {}", elements * 20),
            format!("CF.RESERVE cuckoo:0 {}", elements * 20),
        ];
        for n in 0..elements {
            let element = element(n);
            texts.extend([
                format!("RPUSH list:0 {element}"),
                "RPUSH ones 1".to_owned(),
                format!("SADD set:0 {element}"),
                format!("HSET hash:0 {element} {n}"),
                format!("ZADD zset:0 {n}.1 {element}"),
                format!(
                    "GEOADD geo:0 {} {} {element}",
                    10.0 + (n % 100) as f64 / 10.0,
                    10.0 + (n / 100) as f64 / 10.0
                ),
                format!("XADD stream:0 1-{} f {element}", n + 1),
                format!("QADD queue:0 {element}"),
                format!("PFADD hll:0 {element} {n}a {n}b {n}c {n}d {n}e"),
                format!("PFADD sparse {}", n % 1000),
                format!("BF.ADD bloom:0 {element}"),
                format!("CF.ADD cuckoo:0 {element}"),
            ]);
        }
        texts.extend(["g1", "g2"].map(|group| format!("XGROUP CREATE stream:0 {group} 0")));
        texts.push("XREADGROUP GROUP g1 c1 STREAMS stream:0 >".to_owned());
        for n in 0..others / 10 {
            texts.push(format!("XGROUP CREATE stream:0 other{n} $"));
            texts.push(format!("XGROUP CREATECONSUMER stream:0 g1 other{n}"));
        }
        for n in 0..self.scale.groups {
            texts.push(format!("XGROUP CREATE stream:0 group{n} $"));
            texts.push(format!("QADD queue:0 job GROUP group{n}"));
        }
        texts.iter().map(|text| words(text)).collect()
    }

    /// Resets all keys, and creates the surroundings.
    pub(crate) fn refill(&mut self) {
        let mut lines = vec![words("FLUSHALL")];
        lines.extend(self.payloads.keys().map(|key| self.restoring(key)));
        for n in 0..self.scale.others {
            lines.push(words(&format!("SET other{n} x EX 100000")));
            lines.push(words(&format!("SCRIPT LOAD return~{n}")));
        }
        if self.scale.observer == Observer::Capture {
            lines.push(words("XCFGSET changes CAPTURE * VALUES MAXLEN 100"));
        }
        self.run(&lines);
        assert!(!self.replies.windows(3).any(|bytes| bytes == b"\r\n-"), "{}", self.replies.escape_ascii());
        self.keys = self.keyspace.keys();
    }

    fn restoring(&self, key: &[u8]) -> Line {
        match self.payloads.get(key) {
            Some(payload) => [b"RESTORE", key, b"0", payload, b"REPLACE"].map(Vec::from).into(),
            None => [b"DEL", key].map(Vec::from).into(),
        }
    }

    /// Undoes what a line may have changed in the keys.
    pub(crate) fn reset_after(&mut self, line: &Line) {
        // A region keeps all effects that the other one has not seen.
        let retained = self.keyspace.regions().map_or(0, |regions| regions.retained_bytes());
        if retained > REGION_BYTES_MAX {
            let settings = std::mem::take(&mut self.settings);
            *self = Self::new(self.scale);
            return settings.into_iter().for_each(|setting| self.configure(setting));
        }
        let keys = std::collections::BTreeSet::from_iter(line[1..].iter().filter(|word| word.len() < 100));
        let lines = Vec::from_iter(keys.into_iter().map(|key| self.restoring(key)));
        self.run(&lines);
        if self.keyspace.keys() != self.keys || self.keyspace.stats(0).keys != self.keys {
            self.refill();
        }
        while self.keyspace.free_garbage(10_000) {}
    }

    fn document(&self, elements: usize) -> String {
        let text = "x".repeat(self.scale.element_bytes);
        let items = Vec::from_iter((0..elements).map(|n| format!(r#"{{"n":{n},"s":"{text}"}}"#)));
        format!(r#"{{"n":1,"s":"x","t":true,"o":{{"n":-3,"a":[]}},"a":[{}]}}"#, items.join(","))
    }

    /// The payload of the next entry.
    pub(crate) fn payload(&self, lines: &[Line]) -> Vec<u8> {
        let mut batch = BatchBuilder::new();
        for line in lines {
            batch.command(0, &Vec::from_iter(line.iter().map(Vec::as_slice)));
        }
        batch.finish(&Header {
            semantics: SEMANTICS,
            term: 1,
            gateway_node: 1,
            gateway_start: 1,
            gateway_seq: self.keyspace.index() + 1,
            time_ms: TIME_MS,
            ..Header::default()
        })
    }

    /// Applies an entry, and returns whether it has changed anything.
    pub(crate) fn apply(&mut self, payload: &[u8]) -> bool {
        self.replies.clear();
        let host = &mut Replies(&mut self.replies);
        let applied = self.keyspace.apply(self.keyspace.index() + 1, 1, payload, host);
        assert_eq!(applied.outcome, Outcome::Applied);
        applied.changed
    }

    pub(crate) fn run(&mut self, lines: &[Line]) -> bool {
        self.apply(&self.payload(lines))
    }

    pub(crate) fn run_text(&mut self, text: &str) {
        self.run(&[words(text)]);
    }

    /// The expensive lines of a command, and up to `count` random ones. Lines that succeed are preferred.
    pub(crate) fn lines_of(&mut self, command: &'static Command, count: usize) -> Vec<Line> {
        const ATTEMPTS: usize = 30;
        let is_own = |line: &Line| {
            let args = Vec::from_iter(line.iter().map(Vec::as_slice));
            quorate_keyspace::command::named(&args).is_some_and(|named| std::ptr::eq(named, command))
        };
        let name = command.name.split('|').next().unwrap_or_default().to_ascii_uppercase() + " ";
        let expensive = EXPENSIVE.iter().filter(|text| text.starts_with(&name));
        let mut lines = Vec::from_iter(expensive.map(|text| self.expand(text)).filter(is_own));

        let mut generator = Lines::new(1);
        generator.scale = self.scale.arguments;
        let wanted = lines.len() + count;
        for attempt in 1..=ATTEMPTS {
            let line = own_keys(command, generator.of_table(command));
            if lines.len() == wanted || !is_own(&line) || is_disruptive(command) {
                continue;
            }
            let has_changed = self.run(std::slice::from_ref(&line));
            let is_answered = self.replies.first().is_some_and(|kind| *kind != b'-');
            if has_changed {
                self.reset_after(&line);
            }
            if is_answered || (attempt == ATTEMPTS && lines.is_empty()) {
                lines.push(line);
            }
        }
        lines
    }

    fn expand(&self, text: &str) -> Line {
        let elements = self.scale.elements;
        let text =
            text.replace("{n}", &elements.to_string()).replace("{far}", &(elements * 10_000).to_string());
        let text = text.replace("{doc}", &self.document(elements)).replace("{doc:small}", &self.document(1));
        let mut line = Line::new();
        for word in words(&text) {
            if let Some(key) = word.strip_prefix(b"{dump:").and_then(|rest| rest.strip_suffix(b"}")) {
                line.push(self.payloads[key].clone());
            } else if let Some(repeated) = word.strip_suffix(b"...") {
                line.extend(std::iter::repeat_n(repeated.to_vec(), self.scale.arguments));
            } else {
                line.push(word);
            }
        }
        line
    }
}

/// Whether random arguments could create millions of keys, or change how later commands run.
fn is_disruptive(command: &Command) -> bool {
    command.is_write() && ["debug|", "acl|"].iter().any(|container| command.name.starts_with(container))
}

/// Replaces the keys of a random line by those that the state has.
fn own_keys(command: &Command, mut line: Line) -> Line {
    let is_of_queue = command.name.starts_with('q');
    for word in &mut line[1..] {
        if let [.., b':', number @ b'0'..=b'3'] = &mut word[..] {
            *number = b'0' + *number % 2;
            if is_of_queue {
                *word = b"queue:0".to_vec();
            }
        }
    }
    line
}

pub(crate) fn words(text: &str) -> Line {
    text.split(' ').map(|word| word.replace('~', " ").into_bytes()).collect()
}

/// The start of a line, for a message.
pub(crate) fn abbreviated(line: &Line) -> String {
    let word = |word: &Vec<u8>| word[..word.len().min(44)].escape_ascii().to_string();
    format!("{} ({} words)", Vec::from_iter(line.iter().take(8).map(word)).join(" "), line.len())
}
