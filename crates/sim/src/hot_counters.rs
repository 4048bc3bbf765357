//! A workload for several logs: clients on all nodes use the same few counters, with pipelines, single
//! commands and transactions.

use std::time::Duration;

use quorate_checkers::{CounterOp, check_program_order};
use quorate_resp::Value;

use crate::{SimClient, SimCluster};

const COUNTERS: usize = 6;
const PIPELINE: usize = 8;
/// A client that has waited this long connects to another node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// What a client sends at once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// A pipeline of INCR and GET.
    Pipeline,
    /// One INCR or GET.
    Command,
    /// The same between MULTI and EXEC, for several counters.
    Transaction,
}

struct Connection {
    client: SimClient,
    since: Duration,
    /// The counter of each command in flight, and whether it is incremented.
    commands: Vec<(usize, bool)>,
    replies: Vec<Value>,
}

/// See the module.
pub struct HotCounters {
    clients: Vec<(Request, Option<Connection>, Duration)>,
    pause_ms: u64,
    /// Whether pipelines keep their order across slots.
    is_ordered: bool,
    generation: u64,
    history: Vec<Vec<(usize, CounterOp)>>,
    /// The longest time that a single command or a transaction took.
    pub longest_command: Duration,
}

impl HotCounters {
    /// One client for each request. It pauses for up to `pause_ms` after each reply.
    #[must_use]
    pub fn new(requests: &[Request], pause_ms: u64, is_ordered: bool) -> Self {
        let clients = requests.iter().map(|request| (*request, None, Duration::ZERO)).collect();
        Self {
            clients,
            pause_ms,
            is_ordered,
            generation: 0,
            history: Vec::new(),
            longest_command: Duration::ZERO,
        }
    }

    /// Takes the replies that have arrived. With `more`, idle clients send their next request.
    pub fn step(&mut self, cluster: &mut SimCluster, more: bool) {
        let now = cluster.now();
        for (request, slot, next) in &mut self.clients {
            let nodes = cluster.data_nodes().count();
            let connection = slot.get_or_insert_with(|| {
                let node = cluster.world().rng().usize(1..=nodes);
                Connection {
                    client: cluster.connect(node),
                    since: now,
                    commands: Vec::new(),
                    replies: Vec::new(),
                }
            });
            connection.replies.extend(std::iter::from_fn(|| connection.client.reply()));
            let is_waiting = connection.client.in_flight() > 0;
            if *request != Request::Pipeline && !connection.commands.is_empty() {
                self.longest_command = self.longest_command.max(now - connection.since);
            }
            if connection.client.ended().is_some() || is_waiting && now > connection.since + REPLY_TIMEOUT {
                *slot = None;
            } else if !is_waiting && !connection.commands.is_empty() {
                let completed = connection.complete(*request, now);
                match self.is_ordered {
                    true => self.history.push(completed),
                    false => self.history.extend(completed.into_iter().map(|command| vec![command])),
                }
                *next = now + Duration::from_millis(cluster.world().rng().u64(..=self.pause_ms));
            }
            if let Some(connection) =
                slot.as_mut().filter(|connection| more && now >= *next && connection.commands.is_empty())
            {
                connection.send(*request, self.generation, cluster);
            }
        }
    }

    /// Checks the history so far, and continues with new counters. Returns the number of completed commands.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn check(&mut self) -> Result<usize, String> {
        self.generation += 1;
        self.clients.iter_mut().for_each(|(_, connection, _)| *connection = None);
        let history = std::mem::take(&mut self.history);
        check_program_order(&history).map(|()| history.iter().map(Vec::len).sum())
    }
}

impl Connection {
    fn send(&mut self, request: Request, generation: u64, cluster: &mut SimCluster) {
        let (count, rng) = (if request == Request::Command { 1 } else { PIPELINE }, cluster.world().rng());
        self.commands = (0..count).map(|_| (rng.usize(..COUNTERS), rng.u8(..3) > 0)).collect();
        let keys =
            Vec::from_iter(self.commands.iter().map(|(counter, _)| format!("hot:{generation}:{counter}")));
        let names =
            self.commands.iter().map(|(_, increments)| if *increments { &b"INCR"[..] } else { b"GET" });
        let mut lines = Vec::from_iter(names.zip(&keys).map(|(name, key)| vec![name, key.as_bytes()]));
        if request == Request::Transaction {
            lines.insert(0, vec![b"MULTI"]);
            lines.push(vec![b"EXEC"]);
        }
        self.client.send_all(&Vec::from_iter(lines.iter().map(Vec::as_slice)));
        self.since = cluster.now();
    }

    /// The commands that have succeeded.
    fn complete(&mut self, request: Request, end: Duration) -> Vec<(usize, CounterOp)> {
        let (replies, begin) = (std::mem::take(&mut self.replies), self.since);
        let replies = match request {
            Request::Transaction => replies.last().and_then(Value::as_array).unwrap_or_default(),
            _ => &replies[..],
        };
        let op = |((counter, increments), reply): ((usize, bool), &Value)| {
            let read = || reply.as_str().map_or(0, |text| text.parse().expect("a counter is a number"));
            let value =
                reply.as_error().is_none().then(|| reply.as_int().map_or_else(read, i64::unsigned_abs))?;
            Some((counter, CounterOp { begin, end, increments, value }))
        };
        std::mem::take(&mut self.commands).into_iter().zip(replies).filter_map(op).collect()
    }
}
