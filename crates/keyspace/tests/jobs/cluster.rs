//! One shard or several, with cross-shard transactions. Each shard has a second replica that is restored from
//! a snapshot after every entry.

use quorate_keyspace::{
    BlockedId, Element, Host, Keyspace, NoHost, Outcome, Reply, SLOT_MAP_SETTING, SlotMap, TxnId, Workspace,
    acl::NODE_USER,
    batch::{BatchBuilder, Header, SEMANTICS, SHARDED_EPOCH, only_element},
    keys_of,
};
use quorate_resp::{Protocol, words};

use crate::replica::{START_MS, TERM, describe};

#[derive(Default)]
struct Client {
    reply: Vec<u8>,
    has_rerouted: bool,
    served: Vec<String>,
}

fn text(reply: &[u8]) -> String {
    if reply.is_empty() { String::new() } else { describe(reply).replace('"', "") }
}

impl Host for Client {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.reply.clear();
        run(&mut Reply::new(&mut self.reply, Protocol::Resp2));
    }

    fn rerouted(&mut self, _: usize, _: &Element<'_>) {
        self.has_rerouted = true;
    }

    fn reply_to_blocked(&mut self, _: BlockedId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        let mut out = Vec::new();
        if run(&mut Reply::new(&mut out, Protocol::Resp2)) {
            self.served.push(text(&out));
        }
    }
}

pub(super) struct Cluster {
    pub(super) shards: Vec<Keyspace>,
    restored: Vec<Keyspace>,
    pub(super) time_ms: u64,
    /// Of the next entry.
    pub(super) level: u16,
    /// Replies to commands that were blocked.
    pub(super) served: Vec<String>,
    transactions: u64,
}

impl Cluster {
    pub(super) fn new(shards: usize) -> Self {
        Self::at_level(SEMANTICS, shards)
    }

    pub(super) fn at_level(level: u16, count: usize) -> Self {
        let empty = || (0..count).map(|_| Keyspace::new(2)).collect();
        let mut cluster = Self {
            shards: empty(),
            restored: empty(),
            time_ms: START_MS,
            level,
            served: Vec::new(),
            transactions: 0,
        };
        for shard in 0..count {
            let (number, slot_map) = (shard.to_string(), SlotMap::even(count).to_string());
            let mut line: Vec<&[u8]> =
                vec![b"\0bootstrap", &[5; 16], &[7; 16], b"config.script-steps-max", b"1000000"];
            if count > 1 {
                line.extend([
                    b"shards.number",
                    number.as_bytes(),
                    SLOT_MAP_SETTING.as_bytes(),
                    slot_map.as_bytes(),
                ]);
            }
            assert_eq!(cluster.internal(shard, &line), "+OK");
        }
        cluster
    }

    fn header(&self, shard: usize) -> Header {
        Header {
            semantics: self.level,
            time_ms: self.time_ms,
            seed: 1,
            term: TERM,
            gateway_node: 1,
            gateway_start: 1,
            gateway_epoch: SHARDED_EPOCH,
            gateway_seq: self.shards[shard].gateway_cursor(1).map_or(1, |origin| origin.seq + 1),
            ..Header::default()
        }
    }

    fn apply(&mut self, shard: usize, batch: BatchBuilder) -> Client {
        let (payload, mut client) = (batch.finish(&self.header(shard)), Client::default());
        let (keyspace, restored) = (&mut self.shards[shard], &mut self.restored[shard]);
        let index = keyspace.index() + 1;
        assert_eq!(keyspace.apply(index, TERM, &payload, &mut client).outcome, Outcome::Applied);
        restored.apply(index, TERM, &payload, &mut NoHost);
        assert_eq!(keyspace.digest(), restored.digest(), "the replicas differ after entry {index}");
        *restored = keyspace.reloaded().expect("a snapshot restores the same state");
        self.served.append(&mut client.served);
        client
    }

    pub(super) fn internal(&mut self, shard: usize, args: &[&[u8]]) -> String {
        let mut batch = BatchBuilder::new();
        batch.command_by(NODE_USER, 0, args);
        text(&self.apply(shard, batch).reply)
    }

    pub(super) fn run(&mut self, line: &str) -> String {
        self.run_as("default", line)
    }

    /// The reply to a command line, which may have quotes.
    pub(super) fn run_as(&mut self, user: &str, line: &str) -> String {
        let user = self.shards[0].users().get(user.as_bytes()).expect("the user exists").number();
        let words = words(line.as_bytes()).expect("the quotes are balanced");
        let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let shard = keys_of(&args).next().map_or(0, |key| SlotMap::even(self.shards.len()).shard_of(key));
        let mut batch = BatchBuilder::new();
        batch.command_by(user, 0, &args);
        let client = self.apply(shard, batch);
        if client.has_rerouted { self.across(user, 0, &args) } else { text(&client.reply) }
    }

    /// Runs a transaction, starting in shard 0. Returns the error of EXEC, or nothing.
    pub(super) fn exec(&mut self, lines: &[&str]) -> String {
        let build = || {
            let mut batch = BatchBuilder::new();
            batch.begin_transaction(&[], lines.len());
            lines
                .iter()
                .for_each(|line| batch.step_command(0, &Vec::from_iter(line.split(' ').map(str::as_bytes))));
            batch
        };
        let client = self.apply(0, build());
        if client.has_rerouted {
            self.in_workspace(only_element(&build().finish_alone()))
        } else {
            text(&client.reply)
        }
    }

    /// Runs several commands in one entry of shard 0. Returns the last reply.
    pub(super) fn run_all(&mut self, user: &str, lines: impl IntoIterator<Item = String>) -> String {
        let user = self.shards[0].users().get(user.as_bytes()).expect("the user exists").number();
        let mut batch = BatchBuilder::new();
        for line in lines {
            let words = words(line.as_bytes()).expect("the quotes are balanced");
            batch.command_by(user, 0, &words.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
        text(&self.apply(0, batch).reply)
    }

    /// The reply to a read, which is no entry.
    pub(super) fn read(&self, line: &str) -> String {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let shard = keys_of(&args).next().map_or(0, |key| SlotMap::even(self.shards.len()).shard_of(key));
        let mut out = Vec::new();
        self.shards[shard].read(0, &args, 0, 0, &mut Reply::new(&mut out, Protocol::Resp2));
        text(&out)
    }

    /// Locks keys of a shard, or without keys the whole shard.
    pub(super) fn lock(&mut self, shard: usize, keys: &[&str]) -> TxnId {
        self.transactions += 1;
        let tid = TxnId { node: 1, start: 1, n: self.transactions };
        let id = tid.to_bytes();
        let mut line: Vec<&[u8]> = vec![b"\0hold", &id, b"0", b"0", b"0"];
        line.extend(keys.iter().map(|key| key.as_bytes()));
        assert_eq!(self.internal(shard, &line), "+HELD");
        tid
    }

    /// Executes the steps of a transaction at its time, and releases its locks.
    pub(super) fn commit(&mut self, shard: usize, tid: TxnId, time_ms: u64, steps: &[u8]) {
        let time = time_ms.to_string();
        assert_eq!(self.internal(shard, &[b"\0part", &tid.to_bytes(), time.as_bytes(), steps]), "+DONE");
    }

    /// Executes a command as a cross-shard transaction.
    fn across(&mut self, user: u64, db: usize, args: &[&[u8]]) -> String {
        self.in_workspace(Element::Command { user, follows: false, db, args: args.into() })
    }

    fn in_workspace(&mut self, element: Element<'_>) -> String {
        let locks: Vec<TxnId> = (0..self.shards.len()).map(|shard| self.lock(shard, &[])).collect();
        let (mut workspace, slot_map) = (Workspace::new(), SlotMap::even(self.shards.len()));
        workspace.begin(slot_map.clone().into(), &[element]);
        workspace.mark_all_locked();
        let mut client = Client::default();
        let mut ran = loop {
            let ran = workspace.run(&self.shards[0], &self.header(0), &mut client);
            if ran.is_complete() {
                break ran;
            }
            ran.missing.iter().for_each(|key| workspace.load(&self.shards[slot_map.shard_of(key)], key));
            if ran.needs_all.is_some() {
                self.shards.iter().enumerate().for_each(|(number, shard)| workspace.load_all(number, shard));
            }
        };
        for (shard, tid) in locks.into_iter().enumerate() {
            self.commit(shard, tid, self.time_ms, &ran.steps.remove(&shard).unwrap_or_default());
        }
        text(&client.reply)
    }

    /// Lets time pass. Then each leader does what it does by itself: it proposes an entry if a timer has
    /// expired, and executes the jobs that need a cross-shard transaction.
    pub(super) fn pass(&mut self, ms: u64) {
        self.time_ms += ms;
        for shard in 0..self.shards.len() {
            if self.shards[shard].next_expiry().is_some_and(|at_ms| at_ms <= self.time_ms) {
                self.apply(shard, BatchBuilder::new());
            }
            let calls: Vec<_> = std::iter::from_fn(|| self.shards[shard].take_due_call()).collect();
            for (db, line) in calls {
                self.across(NODE_USER, db, &line.iter().map(Vec::as_slice).collect::<Vec<_>>());
            }
        }
    }

    /// Lets the jobs run that are due, and those that follow from them.
    pub(super) fn settle(&mut self) {
        (0..4).for_each(|_| self.pass(1));
    }

    /// One field of `QINFO queue ID id`; `gone` if there is no such job.
    pub(super) fn job(&self, queue: &str, id: &str, field: &str) -> String {
        let info = self.read(&format!("QINFO {queue} ID {id}"));
        let value = info.split_once(&format!(", {field}, ")).and_then(|(_, rest)| rest.split(", ").next());
        value.unwrap_or("gone").to_owned()
    }

    /// Takes a job for 30 s and returns its token.
    pub(super) fn take(&mut self, queue: &str) -> Option<String> {
        let taken = self.run(&format!("QPOP {queue} 30000"));
        Some(taken.strip_prefix("[[")?.split(',').next()?.to_owned())
    }
}
