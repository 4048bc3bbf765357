//! A small model of a cluster: shards, nodes whose clients transfer money between them, and a network that
//! delays, loses and duplicates messages. Nodes crash and restart at any time. Shard leaders eventually
//! resolve unfinished transactions.

use std::collections::{BTreeMap, VecDeque};

use quorate_keyspace::{Outcome, Random, TxnId, batch::BatchBuilder};

use super::{Line, Shard, drive, line, steps};

/// Tags of keys, one for each shard.
const TAGS: [&str; 3] = ["b", "c", "a"];
const ACCOUNTS: u64 = 4;
/// How often a transaction is tried.
const TRIES: u32 = 1000;
/// Nodes whose clients begin transactions; those above are the shards' leaders.
const NODES: usize = 3;

/// The recipient of the reply to a message.
#[derive(Clone, Debug)]
enum For {
    Ignored,
    /// The gateway node, which asked a shard to lock keys.
    Prepare(usize),
    CommitRecord,
    /// The gateway node, which has not learnt the outcome of the commit.
    Status,
    /// The leader of a shard with an overdue lock.
    Holder(usize),
    /// The leader of the coordinator shard, which completes committed transactions.
    Home(usize, usize),
}

#[derive(Clone, Debug)]
struct Message {
    tid: TxnId,
    line: Line,
    whom: For,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    Preparing,
    Asked,
    InDoubt,
    /// The outcome reported to the client.
    Reported(bool),
    /// Its node is dead.
    Lost,
}

#[derive(Debug)]
struct Transaction {
    tid: TxnId,
    age_ms: u64,
    phase: Phase,
    tries: u32,
    /// Shard and account, coordinator shard first. Money moves from the first to the last.
    places: Vec<(usize, u64)>,
    held: Vec<usize>,
}

/// What a node, or the leader of a shard, sends to a shard, in order.
#[derive(Debug)]
struct Outbox {
    node: u64,
    start: u64,
    seq: u64,
    shard: usize,
    messages: VecDeque<Message>,
}

pub(crate) struct World {
    shards: Vec<Shard>,
    random: Random,
    outboxes: Vec<Outbox>,
    /// Of nodes that have died: something of it may still arrive.
    ghosts: Vec<Outbox>,
    answers: Vec<(Message, String)>,
    transactions: Vec<Transaction>,
    starts: [u64; NODES],
    numbers: [u64; NODES],
    time_ms: u64,
    /// No more messages are lost, and no more nodes crash.
    is_calm: bool,
    /// What a connection has sent in a pipeline, and is stopped of it.
    pipeline: Vec<Line>,
    sent: usize,
    pub(crate) stopped: usize,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let mut world = Self {
            shards: (0..3).map(|shard| Shard::new(shard, 3)).collect(),
            random: Random::new(seed),
            outboxes: Vec::new(),
            ghosts: Vec::new(),
            answers: Vec::new(),
            transactions: Vec::new(),
            starts: [1; NODES],
            numbers: [0; NODES],
            time_ms: 0,
            is_calm: false,
            pipeline: Vec::new(),
            sent: 0,
            stopped: 0,
        };
        (0..NODES + 3).for_each(|node| world.open(node, 1));
        world
    }

    fn open(&mut self, node: usize, start: u64) {
        let open = |shard| Outbox { node: 10 + node as u64, start, seq: 0, shard, messages: VecDeque::new() };
        self.outboxes.extend((0..3).map(open));
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound as u64) as usize
    }

    fn send(&mut self, node: u64, shard: usize, message: Message) {
        let outbox = self.outboxes.iter_mut().find(|outbox| (outbox.node, outbox.shard) == (node, shard));
        outbox.expect("each has one for each").messages.push_back(message);
    }

    /// Sends something that drives a transaction.
    fn drive(&mut self, node: u64, shard: usize, name: &str, tid: TxnId, rest: &[&[u8]], whom: For) {
        self.send(node, shard, Message { tid, line: drive(name, tid, rest), whom });
    }

    /// Whatever happens next.
    fn step(&mut self) {
        self.time_ms += u64::from(self.below(50) == 0);
        match self.below(1000) {
            0..420 => self.deliver(),
            420..800 => self.hear(),
            800..880 => self.go_on(),
            880..910 => self.begin(),
            910..950 => self.lead(),
            950..970 => self.local(),
            970 => {
                let shard = self.below(3);
                self.shards[shard].restart_twin();
            }
            971..975 if !self.is_calm => self.die(),
            _ => self.script(),
        }
    }

    /// Some of an outbox becomes an entry, sometimes twice.
    fn deliver(&mut self) {
        let is_ghost = !self.ghosts.is_empty() && self.below(4) == 0;
        let outboxes = if is_ghost { &mut self.ghosts } else { &mut self.outboxes };
        let at = self.random.below(outboxes.len() as u64) as usize;
        let outbox = &mut outboxes[at];
        if outbox.messages.is_empty() {
            return;
        }
        let count = 1 + self.random.below(3) as usize;
        let messages: Vec<_> = outbox.messages.drain(..count.min(outbox.messages.len())).collect();
        outbox.seq += 1;
        let shard = &mut self.shards[outbox.shard];
        shard.time_ms = shard.time_ms.max(crate::replica::START_MS + self.time_ms);
        let mut header = shard.header(outbox.node, outbox.start);
        header.gateway_seq = outbox.seq;
        let mut batch = BatchBuilder::new();
        for message in &messages {
            batch.command(0, &message.line.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
        let reported = shard.apply(&header, batch.clone());
        if self.random.below(4) == 0 {
            assert_eq!(shard.apply(&header, batch), None, "{:?}", Outcome::OutOfSequence);
        }
        if !is_ghost {
            self.answers.extend(messages.into_iter().zip(reported.expect("the next batch")));
        }
    }

    /// An answer arrives, in any order, or is lost.
    fn hear(&mut self) {
        if self.answers.is_empty() {
            return;
        }
        let at = self.below(self.answers.len());
        let (Message { tid, whom, .. }, answer) = self.answers.swap_remove(at);
        let is_lost = !self.is_calm && self.below(10) == 0;
        match whom {
            For::Ignored => {}
            For::Holder(shard) if answer == "+VOID" => {
                self.drive(10 + (NODES + shard) as u64, shard, "part", tid, &[b"0", b""], For::Ignored);
            }
            For::Holder(_) => {}
            For::Home(home, shard) => {
                let word = shard.to_string();
                self.drive(
                    10 + (NODES + home) as u64,
                    home,
                    "settled",
                    tid,
                    &[word.as_bytes()],
                    For::Ignored,
                );
            }
            For::Prepare(_) | For::CommitRecord | For::Status => {
                if let Some(at) = self.transactions.iter().position(|t| t.tid == tid) {
                    self.on_reply(at, &whom, &answer, is_lost);
                }
            }
        }
    }

    /// Delivers a reply to the gateway node.
    fn on_reply(&mut self, at: usize, whom: &For, answer: &str, is_lost: bool) {
        let transaction = &mut self.transactions[at];
        let (tid, home) = (transaction.tid, transaction.places[0].0);
        match (whom, transaction.phase) {
            (For::Prepare(_), Phase::Preparing) if is_lost => {}
            (For::Prepare(shard), Phase::Preparing) if answer == "+HELD" => {
                transaction.held.push(*shard);
                if transaction.held.len() == transaction.places.len() {
                    transaction.phase = Phase::Asked;
                    self.ask(at);
                }
            }
            (For::Prepare(_), Phase::Preparing) => self.let_go(at),
            (For::CommitRecord, Phase::Asked) | (For::Status, Phase::InDoubt) if is_lost => {
                transaction.phase = Phase::InDoubt;
            }
            (For::CommitRecord, Phase::Asked) | (For::Status, Phase::InDoubt) if answer == "+DONE" => {
                transaction.phase = Phase::Reported(true);
                self.drive(tid.node, home, "settled", tid, &[], For::Ignored);
            }
            (For::CommitRecord, Phase::Asked) | (For::Status, Phase::InDoubt) => self.let_go(at),
            _ => {}
        }
    }

    /// What a transaction does in one of its shards.
    fn part_of(&self, at: usize, i: usize) -> Vec<u8> {
        let places = &self.transactions[at].places;
        let (shard, account) = places[i];
        let amount = if i == 0 { -1 } else { i64::from(i + 1 == places.len()) };
        let tag = TAGS[shard];
        steps(&[&format!("INCRBY {{{tag}}}{account} {amount}"), &format!("INCR {{{tag}}}done:{at}")])
    }

    /// Requests the commit, once all keys are locked.
    fn ask(&mut self, at: usize) {
        let (tid, places) = (self.transactions[at].tid, self.transactions[at].places.clone());
        let mut words =
            vec![(crate::replica::START_MS + self.time_ms).to_string().into_bytes(), self.part_of(at, 0)];
        for (i, (shard, _)) in places.iter().enumerate().skip(1) {
            words.extend([shard.to_string().into_bytes(), self.part_of(at, i)]);
        }
        let words: Vec<_> = words.iter().map(Vec::as_slice).collect();
        self.drive(tid.node, places[0].0, "verdict", tid, &words, For::CommitRecord);
    }

    /// It certainly has not happened, and is tried again.
    fn let_go(&mut self, at: usize) {
        let (tid, places) = (self.transactions[at].tid, self.transactions[at].places.clone());
        for (shard, _) in places {
            self.drive(tid.node, shard, "part", tid, &[b"0", b""], For::Ignored);
        }
        let is_last = self.transactions[at].tries == TRIES;
        self.transactions[at].phase = if is_last { Phase::Reported(false) } else { Phase::Idle };
    }

    /// Starts a transfer.
    fn begin(&mut self) {
        if self.is_calm {
            return;
        }
        let node = self.below(NODES);
        let (first, count) = (self.below(3), 2 + self.below(2));
        let places = (0..count).map(|i| ((first + i) % 3, self.random.below(ACCOUNTS))).collect();
        let tid = TxnId { node: 10 + node as u64, start: self.starts[node], n: 0 };
        let (phase, age_ms) = (Phase::Idle, self.time_ms);
        self.transactions.push(Transaction { tid, age_ms, phase, tries: 0, places, held: Vec::new() });
    }

    /// A gateway node retries, queries the outcome of its transaction, or times out.
    fn go_on(&mut self) {
        let open = |t: &&usize| {
            matches!(self.transactions[**t].phase, Phase::Idle | Phase::Preparing | Phase::InDoubt)
        };
        let all: Vec<usize> = (0..self.transactions.len()).collect();
        let open: Vec<usize> = all.iter().filter(open).copied().collect();
        if open.is_empty() {
            return;
        }
        let at = open[self.below(open.len())];
        if self.transactions[at].phase == Phase::InDoubt {
            let (tid, home) = (self.transactions[at].tid, self.transactions[at].places[0].0);
            return self.drive(tid.node, home, "void", tid, &[], For::Status);
        }
        if self.transactions[at].phase == Phase::Preparing {
            if self.below(30) == 0 {
                self.let_go(at);
            }
            return;
        }
        let node = (self.transactions[at].tid.node - 10) as usize;
        let mut own = self.outboxes.iter().filter(|outbox| outbox.node == 10 + node as u64);
        if own.any(|outbox| outbox.messages.len() > 5) {
            return;
        }
        self.numbers[node] += 1;
        let transaction = &mut self.transactions[at];
        transaction.tid.n = self.numbers[node];
        transaction.phase = Phase::Preparing;
        transaction.held.clear();
        transaction.tries += 1;
        let (tid, places) = (transaction.tid, transaction.places.clone());
        let (home, age) = (places[0].0.to_string(), transaction.age_ms.to_string());
        for (shard, account) in places {
            let keys = [format!("{{{}}}{account}", TAGS[shard]), format!("{{{}}}done:{at}", TAGS[shard])];
            let words = [home.as_bytes(), age.as_bytes(), b"0", keys[0].as_bytes(), keys[1].as_bytes()];
            self.drive(tid.node, shard, "hold", tid, &words, For::Prepare(shard));
        }
    }

    /// A shard's leader resolves its overdue locks and commit records.
    fn lead(&mut self) {
        let shard = self.below(3);
        let me = 10 + (NODES + shard) as u64;
        let patience = if self.below(2) == 0 { 0 } else { self.random.below(30) };
        let before = crate::replica::START_MS + self.time_ms - patience.min(self.time_ms);
        let mut overdue = self.shards[shard].keyspace.stale_locks(before);
        // At the end, transactions whose gateway node is alive are not queried.
        overdue.retain(|(tid, _)| !self.is_calm || tid.start != self.starts[(tid.node - 10) as usize]);
        let is_asked = self.outboxes.iter().any(|outbox| outbox.node == me && outbox.messages.len() > 3);
        if is_asked {
            return;
        }
        if let Some((tid, home)) = overdue.first() {
            self.drive(me, *home as usize, "void", *tid, &[], For::Holder(shard));
        }
        let unsettled = self.shards[shard].keyspace.unresolved_commits();
        for (tid, shards) in unsettled.into_iter().filter(|(_, shards)| !shards.is_empty()).take(2) {
            let (time_ms, parts) = self.shards[shard].keyspace.commit_record(tid).expect("it is remembered");
            let (other, steps) = (shards[0] as usize, parts[0].1.to_vec());
            let now = time_ms.to_string();
            self.drive(me, other, "part", tid, &[now.as_bytes(), &steps], For::Home(shard, other));
        }
    }

    /// A connection that knows nothing of all this sends numbers in order, and more behind each.
    fn local(&mut self) {
        if self.pipeline.is_empty() && !self.is_calm {
            for _ in 0..=self.below(3) {
                self.sent += 1;
                let account = self.random.below(ACCOUNTS);
                self.pipeline.push(line(&format!("INCRBY {{b}}{account} 0")));
                self.pipeline.push(line(&format!("RPUSH {{b}}order {}", self.sent)));
            }
        }
        if !self.pipeline.is_empty() {
            let reported = self.shards[0].pipeline(&self.pipeline);
            let mut stopped = reported.iter().map(|reported| reported == "stopped");
            self.pipeline.retain(|_| stopped.next().expect("one for each"));
            self.stopped += self.pipeline.len();
        }
    }

    /// A script moves money between two accounts, of which it names one, and the other may be anywhere.
    fn script(&mut self) {
        let (shard, other) = (self.below(3), self.below(3));
        let (from, to) = (self.random.below(ACCOUNTS), self.random.below(ACCOUNTS));
        let source = "redis.call('INCR',KEYS[1]) redis.pcall('DECR',ARGV[1])";
        let words = [format!("{{{}}}{from}", TAGS[shard]), format!("{{{}}}{to}", TAGS[other])];
        let words = ["EVAL", source, "1", &words[0], &words[1]].map(|word| word.as_bytes().to_vec());
        let reported = self.shards[shard].run_line(words.to_vec());
        assert!(["nil", "stopped", "strayed"].contains(&reported.as_str()), "{reported}");
        assert!(shard == other || reported != "nil", "it has looked elsewhere");
    }

    /// A node dies. What it has sent arrives late, or never.
    fn die(&mut self) {
        let node = self.below(NODES);
        let number = 10 + node as u64;
        let (gone, left) =
            std::mem::take(&mut self.outboxes).into_iter().partition(|outbox| outbox.node == number);
        self.outboxes = left;
        self.ghosts.extend::<Vec<_>>(gone);
        self.answers.retain(|(message, _)| {
            message.tid.node != number || matches!(message.whom, For::Holder(_) | For::Home(..))
        });
        for transaction in self.transactions.iter_mut().filter(|t| t.tid.node == number) {
            if !matches!(transaction.phase, Phase::Reported(_)) {
                transaction.phase = Phase::Lost;
            }
        }
        self.starts[node] += 1;
        self.numbers[node] = 0;
        self.open(node, self.starts[node]);
    }

    /// Whether nothing is left to do.
    fn is_quiet(&self) -> bool {
        let is_open = |t: &Transaction| !matches!(t.phase, Phase::Reported(_) | Phase::Lost);
        self.outboxes.iter().all(|outbox| outbox.messages.is_empty())
            && self.answers.is_empty()
            && self.pipeline.is_empty()
            && !self.transactions.iter().any(is_open)
            && self.shards.iter().all(|shard| {
                !shard.keyspace.has_txn_locks()
                    && shard.keyspace.unresolved_commits().iter().all(|(_, shards)| shards.is_empty())
            })
    }

    /// Runs for a while, then until everything is settled. What is wrong then.
    pub(crate) fn run(&mut self, steps: usize) -> Vec<String> {
        (0..steps).for_each(|_| self.step());
        self.is_calm = true;
        let calm = (0..200_000).find(|_| {
            self.step();
            self.is_quiet()
        });
        let mut wrong = Vec::new();
        if calm.is_none() {
            wrong.push("something is never settled".to_owned());
        }
        // Restarted nodes announce themselves, so that their commit records can be dropped.
        for node in 0..NODES {
            for shard in &mut self.shards {
                let header = shard.header(10 + node as u64, self.starts[node] + 1);
                shard.apply(&header, BatchBuilder::new());
            }
        }
        if self.shards.iter().any(|shard| !shard.keyspace.unresolved_commits().is_empty()) {
            wrong.push("a verdict stays for ever".to_owned());
        }
        self.judge(&mut wrong);
        wrong
    }

    fn judge(&mut self, wrong: &mut Vec<String>) {
        let mut get = |shard: usize, key: &str| -> i64 {
            self.shards[shard].run(&format!("GET {{{}}}{key}", TAGS[shard])).parse().unwrap_or(0)
        };
        let accounts = (0..3).flat_map(|shard| (0..ACCOUNTS).map(move |account| (shard, account)));
        let sum: i64 = accounts.map(|(shard, account)| get(shard, &account.to_string())).sum();
        if sum != 0 {
            wrong.push(format!("{sum} too much"));
        }
        for (at, transaction) in self.transactions.iter().enumerate() {
            let done: Vec<i64> =
                transaction.places.iter().map(|(shard, _)| get(*shard, &format!("done:{at}"))).collect();
            let is_right = match transaction.phase {
                Phase::Reported(true) => done.iter().all(|done| *done == 1),
                Phase::Reported(false) => done.iter().all(|done| *done == 0),
                _ => done.iter().all(|n| *n == done[0]) && done[0] <= 1,
            };
            if !is_right {
                wrong.push(format!("{done:?} of {transaction:?}"));
            }
        }
        let order: Vec<String> = (1..=self.sent).map(|n| n.to_string()).collect();
        if self.shards[0].run("LRANGE {b}order 0 -1") != format!("[{}]", order.join(", ")) {
            wrong.push("a connection's commands were carried out in another order".to_owned());
        }
    }

    /// The numbers of transactions reported to clients as committed and as aborted.
    pub(crate) fn reported(&self) -> BTreeMap<bool, usize> {
        let mut reported = BTreeMap::new();
        for transaction in &self.transactions {
            if let Phase::Reported(happened) = transaction.phase {
                *reported.entry(happened).or_default() += 1;
            }
        }
        reported
    }
}
