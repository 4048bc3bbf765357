//! The bank workload: clients transfer money between accounts in all shards, using every kind of multi-key
//! operation. All accounts start at 0, so their sum is always 0. One bank also appends every transfer to a
//! journal; replaying it must yield every balance that a client saw ([`check_bank`]).

use std::collections::VecDeque;
use std::time::Duration;

use quorate_checkers::{Audit, OpOutcome, Transfer, check_bank};
use quorate_resp::Value;
use quorate_sim::{SimClient, SimCluster};

use super::MS;
use super::commands::Line;
use super::faults::Faults;

const ACCOUNTS: usize = 5;
/// Clients of each bank.
const TELLERS: usize = 3;
/// How long one pauses between what it does, at most.
const PAUSE_MS: u32 = 60;
/// How long a client waits for a reply before it tries another node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a client takes to notice that its node has died.
const BROKEN_AFTER: Duration = Duration::from_millis(200);
/// What a transfer appends to the journal, in bytes.
const LINE: usize = 7;

/// Keys: payer, payee, and the journal if there is one. Arguments: the amount and the journal line.
const MOVE: &str = "redis.call('DECRBY', KEYS[1], ARGV[1]) redis.call('INCRBY', KEYS[2], ARGV[1]) \
    return KEYS[3] and redis.call('APPEND', KEYS[3], ARGV[2])";
/// The same, and it does not say which keys it needs.
const MOVE_UNDECLARED: &str = "redis.call('DECRBY', ARGV[1], ARGV[3]) redis.call('INCRBY', ARGV[2], ARGV[3]) \
    return ARGV[5] and redis.call('APPEND', ARGV[5], ARGV[4])";
/// Looks at all keys.
const LOOK: &str =
    "local all = {} for i, key in ipairs(KEYS) do all[i] = redis.call('GET', key) end return all";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// Balances are read under WATCH and written.
    Watch,
    /// INCRBY and DECRBY in a transaction.
    Multi,
    Script,
    /// A script that does not name its keys.
    Undeclared,
    /// All balances are read: by MGET, in a transaction, by a script.
    ReadAtOnce,
    ReadInMulti,
    ReadByScript,
}

use Way::*;

/// What a teller is at.
struct Job {
    way: Way,
    transfer: Transfer,
    /// How often it has sent something.
    round: usize,
    replies: Vec<Value>,
    /// What would change something has been sent.
    is_sent: bool,
}

struct Teller {
    node: usize,
    since: Duration,
    client: SimClient,
    job: Option<Job>,
    next: Duration,
}

/// See the module.
pub(crate) struct Bank {
    name: &'static str,
    has_journal: bool,
    /// Which accounts these are: others are opened when a second is lost.
    generation: u64,
    tellers: Vec<Option<Teller>>,
    transfers: Vec<Transfer>,
    audits: Vec<Audit>,
    numbers: u64,
    lost_second: Option<Duration>,
    answered: u64,
}

impl Bank {
    pub(crate) fn new(name: &'static str, has_journal: bool) -> Self {
        let tellers = (0..TELLERS).map(|_| None).collect();
        let (transfers, audits, lost_second) = Default::default();
        Self {
            name,
            has_journal,
            generation: 0,
            tellers,
            transfers,
            audits,
            numbers: 0,
            lost_second,
            answered: 0,
        }
    }

    /// How many transfers and looks were answered.
    pub(crate) fn answered(&self) -> u64 {
        self.answered
    }

    /// Whether a teller waits for an answer.
    pub(crate) fn is_waiting(&self) -> bool {
        self.tellers.iter().flatten().any(|teller| teller.job.is_some())
    }

    fn account(&self, n: usize) -> String {
        format!("{}:{}:{n}", self.name, self.generation)
    }

    fn journal(&self) -> Option<String> {
        self.has_journal.then(|| format!("{}:{}:journal", self.name, self.generation))
    }

    /// The accounts, and the journal if there is one.
    fn keys(&self) -> Vec<String> {
        (0..ACCOUNTS).map(|n| self.account(n)).chain(self.journal()).collect()
    }

    pub(crate) fn step(&mut self, cluster: &mut SimCluster, faults: &Faults, more: bool) {
        if faults.lost_second() != self.lost_second {
            self.lost_second = faults.lost_second();
            self.begin_anew();
        }
        for i in 0..self.tellers.len() {
            let Some(mut teller) = self.tellers[i].take() else {
                if more {
                    self.tellers[i] = Some(arrive(cluster));
                }
                continue;
            };
            let now = cluster.now();
            let stays = self.follow(&mut teller, cluster);
            let died = faults.died(teller.node);
            let is_dead = died.is_some_and(|died| died >= teller.since && now > died + BROKEN_AFTER);
            if !stays || is_dead || teller.client.ended().is_some() || now > teller.since + REPLY_TIMEOUT {
                self.leave(teller);
                continue;
            }
            if more && teller.job.is_none() && teller.client.is_connected() && now >= teller.next {
                teller.next = now + cluster.world().rng().u32(..=PAUSE_MS) * MS;
                teller.since = now;
                let job = self.draw(cluster);
                teller.job = Some(job);
                self.send(&mut teller);
            }
            self.tellers[i] = Some(teller);
        }
    }

    /// What was acknowledged lately may be lost, and what is left must fit together all the same.
    fn begin_anew(&mut self) {
        for teller in std::mem::take(&mut self.tellers).into_iter().flatten() {
            self.leave(teller);
        }
        self.tellers = (0..TELLERS).map(|_| None).collect();
        self.generation += 1;
        self.transfers.clear();
        self.audits.clear();
    }

    /// The command in flight of a departing client may have taken effect.
    fn leave(&mut self, teller: Teller) {
        if let Some(job) = teller.job.filter(|job| job.is_sent) {
            self.transfers.push(Transfer { outcome: OpOutcome::Unknown, ..job.transfer });
        }
    }

    fn draw(&mut self, cluster: &mut SimCluster) -> Job {
        self.numbers += 1;
        let (number, begin) = (self.numbers, cluster.now());
        let rng = cluster.world().rng();
        let ways = [
            Watch,
            Watch,
            Multi,
            Multi,
            Script,
            Undeclared,
            ReadAtOnce,
            ReadAtOnce,
            ReadInMulti,
            ReadByScript,
        ];
        let (way, from) = (ways[rng.usize(..ways.len())], rng.usize(..ACCOUNTS));
        let (to, amount) = ((from + rng.usize(1..ACCOUNTS)) % ACCOUNTS, rng.i64(1..100));
        let (end, seen, fate) = (begin, None, OpOutcome::Unknown);
        let transfer = Transfer { number, begin, end, from, to, amount, seen, outcome: fate, position: 0 };
        Job { way, transfer, round: 0, replies: Vec::new(), is_sent: false }
    }

    /// Sends the next round of a job.
    fn send(&self, teller: &mut Teller) {
        let job = teller.job.as_mut().expect("there is one");
        let Transfer { number, from, to, amount, seen, .. } = job.transfer;
        let (from, to, by) = (self.account(from), self.account(to), amount.to_string());
        let (line, journal) = (format!("{number:0width$},", width = LINE - 1), self.journal());
        let keys = self.keys();
        let mut lines: VecDeque<Line> = VecDeque::new();
        let mut add = |words: &[&str]| lines.push_back(words.iter().map(|w| w.as_bytes().to_vec()).collect());
        let append = journal.as_deref().map(|journal| ["APPEND", journal, &line]);
        match (job.way, job.round) {
            (Watch, 0) => {
                add(&["WATCH", &from, &to]);
                add(&["MGET", &from, &to]);
            }
            (Watch, 1) | (Multi | ReadInMulti, 0) => add(&["MULTI"]),
            (Watch, _) => {
                let (payer, payee) = seen.expect("it has looked");
                add(&["SET", &from, &(payer - amount).to_string()]);
                add(&["SET", &to, &(payee + amount).to_string()]);
                append.iter().for_each(|line| add(line));
                add(&["EXEC"]);
            }
            (Multi, _) => {
                add(&["DECRBY", &from, &by]);
                add(&["INCRBY", &to, &by]);
                append.iter().for_each(|line| add(line));
                add(&["EXEC"]);
            }
            (Script, _) => {
                let count = if self.has_journal { "3" } else { "2" };
                let keys = [&*from, &*to].into_iter().chain(journal.as_deref());
                add(&["EVAL", MOVE, count].into_iter().chain(keys).chain([&*by, &*line]).collect::<Vec<_>>());
            }
            (Undeclared, _) => {
                let words = ["EVAL", MOVE_UNDECLARED, "0", &*from, &*to, &*by, &*line];
                add(&words.into_iter().chain(journal.as_deref()).collect::<Vec<_>>());
            }
            (ReadAtOnce, _) => {
                add(&["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect::<Vec<_>>())
            }
            (ReadInMulti, _) => {
                keys.iter().for_each(|key| add(&["GET", key]));
                add(&["EXEC"]);
            }
            (ReadByScript, _) => {
                let count = keys.len().to_string();
                let words = ["EVAL", LOOK, &*count].into_iter().chain(keys.iter().map(String::as_str));
                add(&words.collect::<Vec<_>>());
            }
        }
        job.is_sent = matches!((job.way, job.round), (Watch, 2) | (Multi, 1) | (Script | Undeclared, _));
        (job.round, job.replies) = (job.round + 1, Vec::new());
        for line in lines {
            teller.client.send(&line.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
    }

    /// Takes answers, and goes on when all are there. False: it goes elsewhere.
    fn follow(&mut self, teller: &mut Teller, cluster: &SimCluster) -> bool {
        while let Some(reply) = teller.client.reply() {
            teller.job.as_mut().expect("it asked").replies.push(reply);
        }
        if teller.client.in_flight() > 0 || teller.job.as_ref().is_none_or(|job| job.replies.is_empty()) {
            return true;
        }
        let mut job = teller.job.take().expect("just seen");
        let last = job.replies.pop().expect("just seen");
        let failed = last.as_error().or(job.replies.iter().find_map(Value::as_error)).map(str::to_owned);
        let is_over = match job.way {
            Watch => job.round == 3,
            Multi | ReadInMulti => job.round == 2,
            _ => true,
        };
        if !is_over {
            if failed.is_some() {
                // Perhaps keys are watched, or commands queued.
                return false;
            }
            if job.way == Watch && job.round == 1 {
                let balances: Vec<i64> = last.as_array().unwrap_or_default().iter().map(balance).collect();
                assert_eq!(
                    balances.len(),
                    2,
                    "node {} answers WATCH and MGET with {:?}, {last:?}",
                    teller.node,
                    job.replies
                );
                job.transfer.seen = Some((balances[0], balances[1]));
            }
            teller.job = Some(job);
            self.send(teller);
            return true;
        }
        self.answered += u64::from(failed.is_none());
        job.transfer.end = cluster.now();
        if matches!(job.way, ReadAtOnce | ReadInMulti | ReadByScript) {
            if failed.is_none() {
                self.note_audit(&job, &last, cluster);
            }
            return true;
        }
        job.transfer.outcome = match &failed {
            None if last.is_null() && job.way == Watch => OpOutcome::Refused,
            None => OpOutcome::Acknowledged,
            Some(error) if error.starts_with("UNKNOWN") => OpOutcome::Unknown,
            Some(_) => OpOutcome::Refused,
        };
        let length = match &last {
            Value::Array(parts) => parts.last().and_then(Value::as_int),
            reply => reply.as_int(),
        };
        job.transfer.position = length.unwrap_or(0) as u64 / LINE as u64;
        self.transfers.push(job.transfer);
        true
    }

    fn note_audit(&mut self, job: &Job, reply: &Value, cluster: &SimCluster) {
        let Some(parts) = reply.as_array() else { panic!("{}: no balances: {reply:?}", self.name) };
        let balances: Vec<i64> = parts[..ACCOUNTS].iter().map(balance).collect();
        assert_eq!(
            balances.iter().sum::<i64>(),
            0,
            "linearizable: half a transfer of bank {} was seen by {:?}: {balances:?}",
            self.name,
            job.way
        );
        let journal = parts.get(ACCOUNTS).and_then(Value::as_str).unwrap_or_default();
        let (begin, end, place) = (job.transfer.begin, cluster.now(), (journal.len() / LINE) as u64);
        self.audits.push(Audit { begin, end, balances, position: place });
    }

    /// Reads every account that was ever used and checks the history. The cluster must be healthy.
    pub(crate) fn verify(&mut self, cluster: &mut SimCluster) {
        for teller in std::mem::take(&mut self.tellers).into_iter().flatten() {
            self.leave(teller);
        }
        let last = self.generation;
        for generation in 0..=last {
            self.generation = generation;
            let keys = self.keys();
            let mut seen = Vec::new();
            for n in cluster.data_nodes() {
                let mut client = cluster.connect(n);
                let words: Vec<&[u8]> =
                    [&b"MGET"[..]].into_iter().chain(keys.iter().map(String::as_bytes)).collect();
                let reply =
                    cluster.call(&mut client, &words, REPLY_TIMEOUT).expect("a whole cluster answers");
                let parts = reply.as_array().unwrap_or_else(|| panic!("no balances: {reply:?}")).to_vec();
                seen.push(parts);
            }
            assert!(seen.iter().all(|parts| *parts == seen[0]), "nodes show different balances: {seen:?}");
            let balances: Vec<i64> = seen[0][..ACCOUNTS].iter().map(balance).collect();
            assert_eq!(balances.iter().sum::<i64>(), 0, "half a transfer is left: {balances:?}");
            if !self.has_journal || generation != last {
                continue;
            }
            let journal = seen[0][ACCOUNTS].as_str().unwrap_or_default();
            let journal: Vec<u64> =
                journal.split_terminator(',').map(|n| n.parse().expect("a number")).collect();
            let (begin, place) = (cluster.now(), journal.len() as u64);
            self.audits.push(Audit { begin, end: begin, balances, position: place });
            let violations = check_bank(&[0; ACCOUNTS], &journal, &self.transfers, &self.audits);
            assert!(violations.is_empty(), "{violations:#?}");
        }
    }
}

fn arrive(cluster: &mut SimCluster) -> Teller {
    let nodes = cluster.data_nodes().count();
    let node = cluster.world().rng().usize(1..=nodes);
    let now = cluster.now();
    Teller { node, since: now, client: cluster.connect(node), job: None, next: now }
}

fn balance(value: &Value) -> i64 {
    value.as_str().map_or(0, |text| text.parse().expect("a balance"))
}
