//! Several shards with a bench do the same as one keyspace that has everything.

#[path = "../../../tests/families/lines.rs"]
mod lines;
mod rewritten;
mod several;

use std::collections::{BTreeMap, BTreeSet};

use quorate_resp::Protocol;

use self::lines::{Line, Lines};
use super::{Bench, Ran};
use crate::{
    All, Host, Interest, Keyspace, News, NoHost, Outcome, Reply, Value, WaiterId,
    batch::{Args, BatchBuilder, Element, Header, SEMANTICS, Step},
    command::{Handler, context::WriteCtx, resolve_logged, steps::take_step},
    shard,
    state::{contents::put_whole, users::NODE_USER},
};

const SHARDS: usize = 3;
const TERM: u64 = 3;

/// The client of one run.
#[derive(Debug, Default, PartialEq, Eq)]
struct Client {
    reply: Vec<u8>,
    waits: Option<WaiterId>,
}

impl Host for Client {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(&mut self.reply, Protocol::Resp3));
    }

    fn local(&mut self, _: usize, number: u64) {
        self.reply.extend(format!("+local {number}\r\n").bytes());
    }

    fn waits(&mut self, _: usize, waiter: WaiterId, _: u64) {
        self.waits = Some(waiter);
    }
}

/// What nodes hear: of each key in order, and all the rest.
#[derive(Debug, Default, PartialEq, Eq)]
struct Heard {
    events: BTreeMap<(usize, Box<[u8]>), Vec<&'static str>>,
    changed: BTreeSet<(usize, Box<[u8]>)>,
    messages: Vec<Box<[u8]>>,
    any: bool,
}

impl Heard {
    fn take(keyspaces: &mut [Keyspace]) -> Self {
        let mut heard = Self::default();
        for news in keyspaces.iter_mut().flat_map(Keyspace::take_news) {
            match news {
                News::Event { db, event, key, .. } => heard.events.entry((db, key)).or_default().push(event),
                News::Changed { db, key, .. } => _ = heard.changed.insert((db, key)),
                News::Message { message, .. } => heard.messages.push(message),
                News::AnyChanged => heard.any = true,
            }
        }
        heard
    }
}

struct Both {
    one: [Keyspace; 1],
    shards: Vec<Keyspace>,
    bench: Bench,
    time_ms: u64,
    seed: u64,
    /// How often keys were missing, at most, for one command.
    rounds: usize,
}

impl Both {
    fn new(seed: u64) -> Self {
        let keyspace = || {
            let mut keyspace = Keyspace::new(16);
            keyspace.set_interest(Interest { messages: true, keys: true });
            keyspace
        };
        let shards = (0..SHARDS).map(|_| keyspace()).collect();
        let (time_ms, bench) = (1_700_000_000_000, Bench::new());
        let mut both = Self { one: [keyspace()], shards, bench, time_ms, seed, rounds: 0 };
        let secret = [seed as u8; 16];
        let events = b"config.notify-keyspace-events";
        let begin: Args<'_> = [&b"\0bootstrap"[..], &secret, &[7; 16], events, b"KEAn"].into_iter().collect();
        let header = both.header();
        for keyspace in both.one.iter_mut().chain(&mut both.shards) {
            let mut batch = BatchBuilder::new();
            batch.command(0, &begin);
            apply(keyspace, batch, &header, &mut NoHost);
        }
        both
    }

    fn header(&self) -> Header {
        Header { semantics: SEMANTICS, time_ms: self.time_ms, seed: self.seed, ..Header::default() }
    }

    /// Carries out an element on both sides, and compares all that can be seen of it.
    fn run(&mut self, element: &Element<'_>) -> (String, Ran) {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        self.time_ms += 1 + self.seed % 20;
        let header = self.header();
        let (mut client, mut other) = (Client::default(), Client::default());
        apply(&mut self.one[0], batch(element), &header, &mut client);
        // Time goes on in all shards.
        self.shards.iter_mut().for_each(|shard| apply(shard, BatchBuilder::new(), &header, &mut NoHost));
        let ran = self.run_on_bench(element, &header, &mut other);
        let waited = client.waits.take();
        assert_eq!(ran.waits.is_some(), waited.is_some(), "{element:?}");
        if let Some(waiter) = waited {
            let mut batch = BatchBuilder::new();
            batch.command(0, &[b"\0unblock", &waiter.to_bytes(), b"timeout"]);
            apply(&mut self.one[0], batch, &header, &mut NoHost);
        }
        assert_eq!(text(&client.reply), text(&other.reply), "{}", describe(element));
        for (number, steps) in &ran.steps {
            carry_out(&mut self.shards[*number], steps);
        }
        let heard = Heard::take(&mut self.one);
        assert_eq!(Heard::take(&mut self.shards), heard, "{}", describe(element));
        for (db, key) in &heard.changed {
            let there = held(&self.shards[shard(key, SHARDS)], *db, key);
            assert_eq!(there, held(&self.one[0], *db, key), "{} {}", text(key), describe(element));
        }
        (text(&client.reply), ran)
    }

    fn run_on_bench(&mut self, element: &Element<'_>, header: &Header, client: &mut Client) -> Ran {
        self.bench.begin(crate::Division::even(SHARDS).into(), std::slice::from_ref(element));
        for round in 0..100 {
            let ran = self.bench.run(&self.shards[0], header, client);
            if ran.is_whole() {
                self.rounds = self.rounds.max(round);
                self.bench.clear();
                return ran;
            }
            // It was a draft.
            client.reply.clear();
            assert!(ran.steps.is_empty());
            if ran.needs_all.is_some() {
                self.bench.hold_all();
            }
            if ran.needs_all == Some(All::Loaded) {
                self.shards.iter().enumerate().for_each(|(n, shard)| self.bench.load_all(n, shard));
            }
            for key in &ran.missing {
                self.bench.load(&self.shards[shard(key, SHARDS)], key);
            }
        }
        panic!("it never has what it needs: {}", describe(element));
    }

    /// Everything is the same.
    fn compare(&self) {
        for db in 0..16 {
            let mut keys = BTreeSet::new();
            self.one[0].for_each_key(db, &mut |key| _ = keys.insert(key.to_vec()));
            for (number, keyspace) in self.shards.iter().enumerate() {
                keyspace.for_each_key(db, &mut |key| {
                    assert_eq!(shard(key, SHARDS), number);
                    assert!(keys.contains(key), "{}", text(key));
                });
            }
            for key in &keys {
                let there = held(&self.shards[shard(key, SHARDS)], db, key);
                assert_eq!(there, held(&self.one[0], db, key), "{db} {}", text(key));
            }
        }
        for keyspace in &self.shards {
            assert_eq!(keyspace.directory(), self.one[0].directory());
            assert_eq!(keyspace.users(), self.one[0].users());
            assert!(keyspace.scripts.libraries.keys().eq(self.one[0].scripts.libraries.keys()));
        }
    }
}

fn apply(keyspace: &mut Keyspace, batch: BatchBuilder, header: &Header, host: &mut dyn Host) {
    let origin_seq = keyspace.origin(1).map_or(1, |origin| origin.seq + 1);
    let payload =
        batch.finish(&Header { term: TERM, origin_node: 1, origin_start: 1, origin_seq, ..*header });
    let applied = keyspace.apply(keyspace.index() + 1, TERM, &payload, host);
    assert_eq!(applied.outcome, Outcome::Applied);
}

/// As a command of the log does that has them from a transaction.
fn carry_out(keyspace: &mut Keyspace, mut steps: &[u8]) {
    keyspace.begin_command();
    keyspace.caller = NODE_USER;
    while let Some(step) = take_step(&mut steps).expect("they were just written") {
        let (db, args) = (step.db, &step.args[..]);
        if let [b"\0by", user] = args {
            keyspace.caller = text(user).parse().expect("a number");
            continue;
        }
        let command = resolve_logged(args, keyspace.level()).expect("it was carried out");
        // It gets the tokens that its client was told, whoever got others here meanwhile.
        let last_token = std::mem::replace(&mut keyspace.meta.last_token, step.token);
        keyspace.end_leases_for(command, db, args);
        let (Handler::Write(handler) | Handler::Aside(handler)) = command.handler else {
            panic!("{}", command.name)
        };
        let _ = handler(&mut WriteCtx::new(keyspace, db, args, step.seed), &mut Reply::discard());
        keyspace.meta.last_token = keyspace.meta.last_token.max(last_token);
    }
    keyspace.end_command();
    keyspace.write_notes();
    keyspace.set_alarms();
}

/// What a key holds, with all that a snapshot keeps, and its deadline.
fn held(keyspace: &Keyspace, db: usize, key: &[u8]) -> Option<(u64, String)> {
    let record = keyspace.live(db, keyspace.hash(key), key)?;
    let mut out = Vec::new();
    match &record.value {
        // A snapshot keeps the version of the last change that counts for WATCH, too.
        Value::Stream(_) => out.extend(keyspace.dump(db, key)?.1),
        value => put_whole(&mut out, value),
    }
    Some((record.expire_at_ms(), text(&out)))
}

fn batch(element: &Element<'_>) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    match element {
        Element::Command { db, args, .. } => _ = batch.command(*db, args),
        Element::Transaction { steps, .. } => {
            batch.begin_transaction(&[], steps.len());
            for step in steps {
                match step {
                    Step::Command { db, args } => batch.step_command(*db, args),
                    Step::Local(number) => batch.step_local(*number),
                }
            }
        }
    }
    batch
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

fn describe(element: &Element<'_>) -> String {
    let line = |args: &Args<'_>| args.iter().map(|arg| text(arg)).collect::<Vec<_>>().join(" ");
    match element {
        Element::Command { db, args, .. } => format!("{db}> {}", line(args)),
        Element::Transaction { steps, .. } => {
            let step = |step: &Step<'_>| match step {
                Step::Command { db, args } => format!("\n{db}> {}", line(args)),
                Step::Local(number) => format!("\nlocal {number}"),
            };
            format!("MULTI{}", steps.iter().map(step).collect::<String>())
        }
    }
}

fn command(db: usize, line: &Line) -> Element<'_> {
    Element::Command { user: 0, follows: false, db, args: args(line) }
}

fn args(line: &Line) -> Args<'_> {
    line.iter().map(Vec::as_slice).collect()
}

/// Not fit are: changes of other keys written into a stream, which hears only of its own shard; MEMORY, which shows the length of a version;
/// CL.THROTTLE, which overflows with numbers as large as those that are drawn; ONCE, which is put in front of lines later.
fn is_fit(line: &Line) -> bool {
    let is = |word: &Vec<u8>, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let is_other = ["cl.throttle", "memory", "once"].iter().any(|name| is(&line[0], name));
    !is_other && !line.iter().any(|word| is(word, "capture"))
}

fn draw(lines: &mut Lines) -> Line {
    loop {
        let line = if lines.below(4) > 0 { several::draw(lines) } else { lines.next() };
        if is_fit(&line) {
            return line;
        }
    }
}

/// Runs one seed. How many commands had something to do in several shards.
fn run(seed: u64) -> usize {
    let (mut both, mut lines) = (Both::new(seed), Lines::new(seed));
    let (begun, _) = both.run(&command(0, &vec![b"ONCE".to_vec()]));
    let session = begun[1..].trim_end_matches("\\r\\n").to_owned();
    let (mut again, mut wide) = (None, 0);
    for n in 1..500_u64 {
        let db = usize::from(lines.below(8) == 0);
        let mut drawn: Vec<Line> = (0..1 + lines.below(4)).map(|_| draw(&mut lines)).collect();
        // One that waits for a group is seen there at once, which is not done for several shards.
        let is_transaction = lines.below(4) == 0 || drawn[0][0].eq_ignore_ascii_case(b"xreadgroup");
        let once = ["ONCE", &session, &n.to_string()].map(|word| word.as_bytes().to_vec());
        let is_once = lines.below(8) == 0;
        if is_once && is_transaction {
            drawn.insert(lines.below(drawn.len()), once.to_vec());
        } else if is_once {
            drawn[0].splice(0..0, once);
        }
        let answer = |both: &mut Both, drawn: &[Line]| {
            if !is_transaction {
                return both.run(&command(db, &drawn[0]));
            }
            let steps = drawn.iter().map(|line| Step::Command { db, args: args(line) });
            let steps = steps.chain((!is_once).then_some(Step::Local(7))).collect();
            both.run(&Element::Transaction { user: 0, follows: false, watches: Vec::new(), steps })
        };
        let (reply, ran) = answer(&mut both, &drawn);
        wide += usize::from(ran.steps.len() > 1);
        // What is too long is not kept.
        if is_once && ran.waits.is_none() && !reply.starts_with('-') && reply.len() < 50_000 {
            let (repeated, ran) = answer(&mut both, &drawn);
            assert_eq!((repeated, ran.steps.len()), (reply, 0), "it is answered again, and not done");
            again = Some(n);
        }
        if n % 50 == 0 {
            both.compare();
        }
    }
    both.compare();
    assert!(again.is_some() && both.rounds > 1, "scripts have searched for keys");
    wide
}

#[test]
fn shards_with_a_bench_do_the_same_as_one_keyspace() {
    let seeds = std::env::var("QUORATE_SEEDS").map_or(5, |n| n.parse().expect("QUORATE_SEEDS is a number"));
    let wide: usize = (0..seeds).map(run).sum();
    assert!(wide as u64 > 50 * seeds, "{wide} commands in several shards");
}
