//! One client writes to several shards in pipelines while others read. A reader that sees a later write of a
//! pipeline must also see the earlier ones (R40).

use std::collections::VecDeque;
use std::time::Duration;

use quorate_resp::Value;
use quorate_sim::{SimClient, SimCluster};

use super::MS;
use super::faults::Faults;

/// How many keys a pipeline writes, one after the other.
const KEYS: usize = 4;
const READERS: usize = 3;
/// How long one pauses between pipelines, at most.
const PAUSE_MS: u32 = 40;
/// How long a client waits for a reply before it tries another node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a client takes to notice that its node has died.
const BROKEN_AFTER: Duration = Duration::from_millis(200);

/// How long a leader may refuse commands after it last measured its memory.
const SHORT_FOR: Duration = Duration::from_millis(100);

struct Line {
    node: usize,
    since: Duration,
    client: SimClient,
    next: Duration,
    replies: Vec<Value>,
    /// How many answers belong to what was sent last.
    expected: usize,
    /// Whose keys are asked for.
    author: u64,
}

/// What one connection has written.
#[derive(Clone, Copy, Default)]
struct Author {
    /// The pipeline that it wrote last.
    last: u64,
    /// The first one of which something was refused or is unknown, though its node lived on: what stands
    /// behind that may be there without it.
    excused: Option<u64>,
}

/// One read: for each key, the number of the pipeline that wrote it last.
struct Sight {
    author: u64,
    at: Duration,
    numbers: Vec<u64>,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Pipelines {
    /// There is order only within each slot: keys have two tags, in turn.
    by_slot: bool,
    /// When a node last found its memory above the limit.
    last_short: Option<Duration>,
    writer: Option<Line>,
    readers: VecDeque<Line>,
    authors: Vec<Author>,
    sights: Vec<Sight>,
    looks: u64,
    lost_second: Option<Duration>,
}

impl Pipelines {
    pub(crate) fn new(by_slot: bool) -> Self {
        Self { by_slot, ..Self::default() }
    }

    fn name(&self, author: u64, key: usize) -> String {
        if self.by_slot { format!("{{o:{author}:{}}}{key}", key % 2) } else { format!("o:{author}:{key}") }
    }

    /// The number of reads.
    pub(crate) fn looks(&self) -> u64 {
        self.looks
    }

    pub(crate) fn step(&mut self, cluster: &mut SimCluster, faults: &Faults, more: bool, is_short: bool) {
        self.last_short = is_short.then(|| cluster.now()).or(self.last_short);
        if faults.lost_second() != self.lost_second {
            // Each shard has lost a second of its own.
            self.lost_second = faults.lost_second();
            self.verify();
            (self.writer, self.readers) = Default::default();
            self.authors.iter_mut().for_each(|author| author.excused = Some(0));
        }
        self.step_writer(cluster, faults, more);
        for _ in 0..self.readers.len() {
            let mut line = self.readers.pop_front().expect("counted");
            if take(&mut line, cluster, faults).is_err() {
                continue;
            }
            if line.replies.len() == KEYS && line.expected == KEYS {
                let numbers = line.replies.drain(..).map(|reply| match reply.as_error() {
                    None => Some(reply.as_str().map_or(0, |text| text.parse().expect("a number"))),
                    Some(_) => None,
                });
                // They were read from the last key to the first.
                if let Some(mut numbers) = numbers.collect::<Option<Vec<u64>>>() {
                    numbers.reverse();
                    self.looks += 1;
                    self.sights.push(Sight { author: line.author, at: cluster.now(), numbers });
                }
            }
            if more && is_due(&mut line, cluster) && !self.authors.is_empty() {
                line.author = self.authors.len() as u64 - 1;
                let author = line.author;
                line.expected = KEYS;
                let keys: Vec<String> = (0..KEYS).rev().map(|key| self.name(author, key)).collect();
                keys.iter().for_each(|key| line.client.send(&[b"GET", key.as_bytes()]));
            }
            self.readers.push_back(line);
        }
        if more && self.readers.len() < READERS {
            self.readers.push_back(arrive(cluster));
        }
    }

    fn step_writer(&mut self, cluster: &mut SimCluster, faults: &Faults, more: bool) {
        let Some(mut line) = self.writer.take() else {
            if more {
                // Something of the one before it may still be on its way: it has keys of its own.
                self.authors.push(Author::default());
                self.writer = Some(arrive(cluster));
            }
            return;
        };
        let author = self.authors.last_mut().expect("the writer is one");
        let taken = take(&mut line, cluster, faults);
        let is_error = |reply: &Value| {
            reply.as_error().is_some()
                || reply.as_array().is_some_and(|parts| parts.iter().any(|part| part.as_error().is_some()))
        };
        let is_refused = line.replies.iter().any(is_error);
        let is_over = taken.is_err();
        // A node that dies may take the refusal of a command with it.
        let was_short =
            line.client.in_flight() > 0 && self.last_short.is_some_and(|at| at + SHORT_FOR >= line.since);
        if is_refused || taken == Err(Gone::Alive) || is_over && was_short {
            author.excused = Some(author.last);
            return;
        }
        if is_over {
            return;
        }
        if line.replies.len() == line.expected {
            line.replies.clear();
        }
        if more && is_due(&mut line, cluster) {
            author.last += 1;
            let (number, author) = (author.last.to_string(), self.authors.len() as u64 - 1);
            // Now and then those in the middle are a transaction.
            let is_mixed = cluster.world().rng().u8(..3) == 0;
            line.expected = KEYS + if is_mixed { 2 } else { 0 };
            for key in 0..KEYS {
                if is_mixed && key == 1 {
                    line.client.send(&[b"MULTI"]);
                }
                line.client.send(&[b"SET", self.name(author, key).as_bytes(), number.as_bytes()]);
                if is_mixed && key == KEYS - 2 {
                    line.client.send(&[b"EXEC"]);
                }
            }
        }
        self.writer = Some(line);
    }

    /// Panics if a reader saw a later write of a pipeline without an earlier one.
    pub(crate) fn verify(&mut self) {
        for Sight { author, at, numbers } in std::mem::take(&mut self.sights) {
            let excused = self.authors[author as usize].excused.unwrap_or(u64::MAX);
            let next = 1 + usize::from(self.by_slot);
            let is_missing = |some: &[u64]| some[0] < some[next] && some[next] < excused;
            assert!(
                !numbers.windows(next + 1).any(is_missing),
                "program-order: the keys of writer {author} were from pipelines {numbers:?} at {at:?}: a \
                 later command was seen without an earlier one (R40)"
            );
        }
    }
}

fn arrive(cluster: &mut SimCluster) -> Line {
    let nodes = cluster.data_nodes().count();
    let node = cluster.world().rng().usize(1..=nodes);
    let (since, client) = (cluster.now(), cluster.connect(node));
    Line { node, since, client, next: since, replies: Vec::new(), expected: 0, author: 0 }
}

/// Why nothing more comes of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Gone {
    /// Its node has died.
    Dead,
    /// Its node may go on with what it was sent.
    Alive,
}

fn take(line: &mut Line, cluster: &SimCluster, faults: &Faults) -> Result<(), Gone> {
    while let Some(reply) = line.client.reply() {
        line.replies.push(reply);
    }
    let now = cluster.now();
    let died = faults.died(line.node).filter(|died| *died >= line.since);
    if died.is_some_and(|died| line.client.ended().is_some() || now > died + BROKEN_AFTER) {
        return Err(Gone::Dead);
    }
    let is_late = line.client.in_flight() > 0 && now > line.since + REPLY_TIMEOUT;
    if is_late || line.client.ended().is_some() { Err(Gone::Alive) } else { Ok(()) }
}

fn is_due(line: &mut Line, cluster: &mut SimCluster) -> bool {
    let now = cluster.now();
    let is_due = line.client.is_connected() && line.client.in_flight() == 0 && now >= line.next;
    if is_due {
        line.since = now;
        line.next = now + cluster.world().rng().u32(..=PAUSE_MS) * MS;
    }
    is_due
}
