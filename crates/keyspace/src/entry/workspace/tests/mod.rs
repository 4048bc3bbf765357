//! Differential test: several shards with a workspace behave like a single keyspace. `several` generates the
//! commands, `rewritten` checks the writes for each shard, `remote` leaves values in their shards, and
//! `locked` locks all shards.

#[path = "../../../../tests/families/lines.rs"]
mod lines;
mod locked;
mod remote;
mod rewritten;
mod several;

use std::collections::{BTreeMap, BTreeSet};

use quorate_resp::Protocol;

use super::{RunResult, Workspace};
use crate::batch::{Args, BatchBuilder, Element, Header, SEMANTICS, Step};
use crate::command::internal::participant::take_step;
use crate::command::invoke::context::WriteCtx;
use crate::command::{Handler, resolve_logged};
use crate::state::catalog::users::NODE_USER;
use crate::state::snapshots::contents::put_whole;
use crate::{
    AllKeys, BlockedId, Host, Interest, Keyspace, KeyspaceEvent, NoHost, Outcome, Reply, Value, shard,
};
use lines::{Line, Lines};

const SHARDS: usize = 3;
const TERM: u64 = 3;

/// The client of one run.
#[derive(Debug, Default, PartialEq, Eq)]
struct Client {
    reply: Vec<u8>,
    waits: Option<BlockedId>,
}

impl Host for Client {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(&mut self.reply, Protocol::Resp3));
    }

    fn local(&mut self, _: usize, number: u64) {
        self.reply.extend(format!("+local {number}\r\n").bytes());
    }

    fn blocked(&mut self, _: usize, waiter: BlockedId, _: u64) {
        self.waits = Some(waiter);
    }
}

/// The events of some keyspaces. Notifications are ordered for each key.
#[derive(Debug, Default, PartialEq, Eq)]
struct Observed {
    events: BTreeMap<(usize, Box<[u8]>), Vec<&'static str>>,
    changed: BTreeSet<(usize, Box<[u8]>)>,
    messages: Vec<Box<[u8]>>,
    any: bool,
}

impl Observed {
    fn take(keyspaces: &mut [Keyspace]) -> Self {
        let mut observed = Self::default();
        for keyspace_event in keyspaces.iter_mut().flat_map(Keyspace::take_events) {
            match keyspace_event {
                KeyspaceEvent::Notification { db, event, key, .. } => {
                    observed.events.entry((db, key)).or_default().push(event)
                }
                KeyspaceEvent::Changed { db, key, .. } => _ = observed.changed.insert((db, key)),
                KeyspaceEvent::Message { message, .. } => observed.messages.push(message),
                KeyspaceEvent::AnyChanged => observed.any = true,
            }
        }
        observed
    }
}

struct Both {
    one: [Keyspace; 1],
    shards: Vec<Keyspace>,
    workspace: Workspace,
    time_ms: u64,
    seed: u64,
    /// The most load rounds that one command has needed.
    rounds: usize,
    /// If set, shards other than 0 are on other nodes.
    network: Option<remote::Network>,
    /// If set, all shards are locked from the start.
    locked: Option<locked::Locked>,
}

impl Both {
    fn new(seed: u64) -> Self {
        let keyspace = || {
            let mut keyspace = Keyspace::new(16);
            keyspace.set_interest(Interest { messages: true, keys: true });
            keyspace
        };
        let shards = (0..SHARDS).map(|_| keyspace()).collect();
        let (time_ms, workspace) = (1_700_000_000_000, Workspace::new());
        let mut both = Self {
            one: [keyspace()],
            shards,
            workspace,
            time_ms,
            seed,
            rounds: 0,
            network: None,
            locked: None,
        };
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

    /// Executes an element on both sides, and compares all observable results.
    fn run(&mut self, element: &Element<'_>) -> (String, RunResult) {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        self.time_ms += 1 + self.seed % 20;
        let header = self.header();
        let (mut client, mut other) = (Client::default(), Client::default());
        apply(&mut self.one[0], batch(element), &header, &mut client);
        // Time advances in all shards.
        self.shards.iter_mut().for_each(|shard| apply(shard, BatchBuilder::new(), &header, &mut NoHost));
        let ran = self.run_on_workspace(element, &header, &mut other);
        let waited = client.waits.take();
        assert_eq!(ran.blocked.is_some(), waited.is_some(), "{element:?}");
        if let Some(waiter) = waited {
            let mut batch = BatchBuilder::new();
            batch.command(0, &[b"\0unblock", &waiter.to_bytes(), b"timeout"]);
            apply(&mut self.one[0], batch, &header, &mut NoHost);
        }
        assert_eq!(text(&client.reply), text(&other.reply), "{}", describe(element));
        for (number, steps) in &ran.steps {
            apply_writes(&mut self.shards[*number], steps);
        }
        let observed = Observed::take(&mut self.one);
        assert_eq!(Observed::take(&mut self.shards), observed, "{}", describe(element));
        for (db, key) in &observed.changed {
            let there = stored(&self.shards[shard(key, SHARDS)], *db, key);
            assert_eq!(there, stored(&self.one[0], *db, key), "{} {}", text(key), describe(element));
        }
        (text(&client.reply), ran)
    }

    fn run_on_workspace(&mut self, element: &Element<'_>, header: &Header, client: &mut Client) -> RunResult {
        if self.network.is_some() {
            return self.run_with_remote_keys(element, header, client);
        }
        if self.locked.is_some() {
            return self.run_with_discovery(element, header, client);
        }
        self.workspace.begin(crate::SlotMap::even(SHARDS).into(), std::slice::from_ref(element));
        for round in 0..100 {
            let ran = self.workspace.run(&self.shards[0], header, client);
            if ran.is_complete() {
                self.rounds = self.rounds.max(round);
                self.workspace.clear();
                return ran;
            }
            // The run was incomplete, so its reply is invalid.
            client.reply.clear();
            assert!(ran.steps.is_empty());
            if ran.needs_all.is_some() {
                self.workspace.mark_all_locked();
            }
            if ran.needs_all == Some(AllKeys::Loaded) {
                self.shards.iter().enumerate().for_each(|(n, shard)| self.workspace.load_all(n, shard));
            }
            for key in &ran.missing {
                self.workspace.load(&self.shards[shard(key, SHARDS)], key);
            }
        }
        panic!("keys are still missing after 100 rounds: {}", describe(element));
    }

    /// Asserts that both sides have the same contents.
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
                let there = stored(&self.shards[shard(key, SHARDS)], db, key);
                assert_eq!(there, stored(&self.one[0], db, key), "{db} {}", text(key));
            }
        }
        for keyspace in &self.shards {
            assert_eq!(keyspace.metadata(), self.one[0].metadata());
            assert_eq!(keyspace.users(), self.one[0].users());
            assert_eq!(keyspace.search_indexes().encode(), self.one[0].search_indexes().encode());
            assert!(keyspace.scripts.libraries.keys().eq(self.one[0].scripts.libraries.keys()));
        }
    }
}

fn apply(keyspace: &mut Keyspace, batch: BatchBuilder, header: &Header, host: &mut dyn Host) {
    let gateway_seq = keyspace.gateway_cursor(1).map_or(1, |gateway| gateway.seq + 1);
    let payload =
        batch.finish(&Header { term: TERM, gateway_node: 1, gateway_start: 1, gateway_seq, ..*header });
    let applied = keyspace.apply(keyspace.index() + 1, TERM, &payload, host);
    assert_eq!(applied.outcome, Outcome::Applied);
}

/// Executes the writes of a transaction as a participant does.
fn apply_writes(keyspace: &mut Keyspace, mut steps: &[u8]) {
    keyspace.begin_command();
    keyspace.caller = NODE_USER;
    while let Some(step) = take_step(&mut steps).expect("they were just written") {
        let (db, args) = (step.db, &step.args[..]);
        if let [b"\0by", user] = args {
            keyspace.caller = text(user).parse().expect("a number");
            continue;
        }
        // All keyspaces of a differential test have the same grace period.
        if let [b"\0grace", _] = args {
            continue;
        }
        let command = resolve_logged(args, keyspace.level()).expect("the command ran in the workspace");
        // The write gets the fencing tokens from its client's reply, even if this shard has issued others
        // since.
        let last_token = std::mem::replace(&mut keyspace.meta.last_token, step.token);
        keyspace.end_leases_for(command, db, args);
        let (Handler::Write(handler) | Handler::SessionOrWrite(handler)) = command.handler else {
            panic!("{}", command.name)
        };
        let _ = handler(&mut WriteCtx::new(keyspace, db, args, step.seed), &mut Reply::discard());
        keyspace.meta.last_token = keyspace.meta.last_token.max(last_token);
    }
    keyspace.end_command();
    keyspace.flush_captures();
    keyspace.update_timers();
}

/// The expiry time of a key, and its value in the snapshot encoding.
fn stored(keyspace: &Keyspace, db: usize, key: &[u8]) -> Option<(u64, String)> {
    let record = keyspace.live(db, keyspace.hash(key), key)?;
    let mut out = Vec::new();
    match &record.value {
        // The snapshot encoding of a stream includes its WATCH version, which differs between the sides.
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

/// Excludes CAPTURE, whose stream sees only its own shard here; MEMORY, which shows the length of a version;
/// CL.THROTTLE, which overflows with the generated numbers; and ONCE, which is prefixed to lines later.
fn is_comparable(line: &Line) -> bool {
    let is = |word: &Vec<u8>, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let is_other = ["cl.throttle", "memory", "once"].iter().any(|name| is(&line[0], name));
    !is_other && !line.iter().any(|word| is(word, "capture"))
}

fn draw(lines: &mut Lines) -> Line {
    loop {
        let line = if lines.below(4) > 0 { several::draw(lines) } else { lines.next() };
        if is_comparable(&line) {
            return line;
        }
    }
}

/// Runs one seed. Returns the number of commands that wrote to several shards.
fn run(seed: u64) -> usize {
    run_on(&mut Both::new(seed), seed)
}

fn run_on(both: &mut Both, seed: u64) -> usize {
    let mut lines = Lines::new(seed);
    let (begun, _) = both.run(&command(0, &vec![b"ONCE".to_vec()]));
    let session = begun[1..].trim_end_matches("\\r\\n").to_owned();
    let (mut again, mut wide) = (None, 0);
    for n in 1..500_u64 {
        let db = usize::from(lines.below(8) == 0);
        let mut drawn: Vec<Line> = (0..1 + lines.below(4)).map(|_| draw(&mut lines)).collect();
        // A blocked XREADGROUP creates its consumer at once in a single shard, but not across shards.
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
        let (reply, ran) = answer(both, &drawn);
        wide += usize::from(ran.steps.len() > 1);
        // Long replies are not stored.
        if is_once && ran.blocked.is_none() && !reply.starts_with('-') && reply.len() < 50_000 {
            let (repeated, ran) = answer(both, &drawn);
            assert_eq!(
                (repeated, ran.steps.len()),
                (reply, 0),
                "a retry gets the stored reply and writes nothing"
            );
            again = Some(n);
        }
        if n % 50 == 0 {
            both.compare();
        }
    }
    both.compare();
    assert!(again.is_some() && both.rounds > 1, "scripts have accessed undeclared keys");
    wide
}

#[test]
fn shards_with_a_workspace_do_the_same_as_one_keyspace() {
    compare_with_one_keyspace(2);
}

#[test]
#[ignore = "extended"]
fn shards_with_a_workspace_do_the_same_with_more_seeds() {
    compare_with_one_keyspace(5);
}

fn compare_with_one_keyspace(default_seeds: u64) {
    let seeds = seeds(default_seeds);
    let wide: usize = (0..seeds).map(run).sum();
    assert!(wide as u64 > 50 * seeds, "{wide} commands in several shards");
}

fn seeds(default_seeds: u64) -> u64 {
    std::env::var("QUORATE_SEEDS").map_or(default_seeds, |n| n.parse().expect("QUORATE_SEEDS is a number"))
}
