//! The clients, which run a mixed workload through all nodes and record its history. A failed operation is
//! never retried.
#![allow(clippy::disallowed_methods, reason = "the clients are real threads that sleep")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use std::{io, thread};

use quorate_client::Client;
use quorate_env::Instant;
use quorate_resp::Value;

use crate::history::{Answer, Call, Event};
use crate::keys::{self, ACCOUNTS};
use crate::target::{ErrorCodes, Route};
use crate::workloads::{Chooser, Workloads};

/// The client timeouts. Each connection picks one: much shorter than a node's `write-timeout` (5 s), or
/// longer.
const CLIENT_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(8)];
/// The pause after a refusal or a failed connection.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The maximum think time between two operations, in milliseconds.
const THINK_MS_MAX: u64 = 8;
/// The average number of operations before a client reconnects to a random node.
const OPS_PER_CONNECTION: u32 = 300;
/// Reads of expiring keys choose among this many of the newest ones.
const EXPIRING_KEYS_READ: u64 = 12;
/// The BLPOP timeout, in seconds.
const POP_TIMEOUT: &str = "0.3";
/// The size of each client's range of unique numbers.
const NUMBERS_PER_CLIENT: u64 = 1 << 40;
/// A transfer as a script. The payee, the journal and the backlog are not declared in `KEYS`.
const PAYMENT: &str = "redis.call('DECRBY', KEYS[1], ARGV[2]) redis.call('INCRBY', ARGV[1], ARGV[2]) \
                       if redis.call('EXISTS', ARGV[5]) == 1 then redis.call('QADD', ARGV[5], ARGV[4]) end \
                       return redis.call('RPUSH', ARGV[3], ARGV[4])";

/// The state shared between the clients and the main thread.
#[derive(Debug)]
pub(crate) struct Control {
    stop: AtomicBool,
    start: Instant,
    operations: AtomicU64,
    /// The time of the last acknowledged write, in nanoseconds since `start`.
    last_acknowledged: AtomicU64,
    connections: AtomicU64,
    expiring_keys: AtomicU64,
    pub(crate) workloads: Workloads,
}

impl Control {
    pub(crate) fn new(workloads: Workloads) -> Self {
        Self {
            stop: AtomicBool::new(false),
            start: Instant::now(),
            operations: AtomicU64::new(0),
            last_acknowledged: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            expiring_keys: AtomicU64::new(0),
            workloads,
        }
    }

    /// Stops each client after its current operation.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Nanoseconds since the clients started.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// The time since the clients started.
    pub(crate) fn time(&self) -> Duration {
        self.start.elapsed()
    }

    /// The number of operations so far.
    pub(crate) fn operations(&self) -> u64 {
        self.operations.load(Ordering::Relaxed)
    }

    /// When a write was last acknowledged.
    pub(crate) fn last_acknowledged(&self) -> Duration {
        Duration::from_nanos(self.last_acknowledged.load(Ordering::Relaxed))
    }

    /// Returns a unique connection ID.
    pub(crate) fn next_connection(&self) -> u64 {
        self.connections.fetch_add(1, Ordering::Relaxed)
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// The history of one client.
#[derive(Debug, Default)]
pub(crate) struct ClientHistory {
    /// The operations, in the order of their calls.
    pub(crate) events: Vec<Event>,
    /// The number of errors, by error code.
    pub(crate) errors: BTreeMap<String, u64>,
    /// Replies that a client cannot interpret: errors that mean neither "not applied" nor "may be applied",
    /// and replies of the wrong type.
    pub(crate) unexpected: Vec<String>,
}

/// A connection, with the ID of its node and its own ID.
struct Connection {
    client: Client,
    node: u64,
    number: u64,
}

/// One client.
pub(crate) struct Worker<'a> {
    number: u16,
    rng: fastrand::Rng,
    route: &'a Route,
    control: &'a Control,
    /// One connection for linearizable operations, and one in READONLY mode.
    connections: [Option<Connection>; 2],
    next: u64,
    chooser: Chooser<'a>,
    client_history: ClientHistory,
}

impl<'a> Worker<'a> {
    pub(crate) fn new(number: u16, seed: u64, route: &'a Route, control: &'a Control) -> Self {
        let rng =
            fastrand::Rng::with_seed(seed ^ (u64::from(number) + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15));
        Self {
            number,
            rng,
            route,
            control,
            connections: [None, None],
            next: 0,
            chooser: Chooser::new(&control.workloads),
            client_history: ClientHistory::default(),
        }
    }

    /// Runs the workload until the clients are stopped.
    pub(crate) fn run(mut self) -> ClientHistory {
        while !self.control.is_stopped() {
            let call = self.next_call();
            if !self.perform(call) {
                thread::sleep(RETRY_PAUSE);
            }
            if self.rng.u32(..OPS_PER_CONNECTION) == 0 {
                self.connections = [None, None];
            }
            thread::sleep(Duration::from_millis(self.rng.u64(..=THINK_MS_MAX)));
        }
        self.client_history
    }

    /// Returns a number that is unique among all operations.
    fn number(&mut self) -> u64 {
        self.next += 1;
        u64::from(self.number) * NUMBERS_PER_CLIENT + self.next
    }

    /// Chooses the next operation. The balances of a transfer are filled in when it is executed.
    fn next_call(&mut self) -> Call {
        let (at, draw) = (self.control.time(), self.rng.u64(..));
        let unique = self.number();
        if let Some(operation) = self.chooser.next(&mut self.rng, at, unique) {
            return Call::Workload(operation);
        }

        let follower = self.route.reads_followers();
        match self.rng.u32(..100) {
            0..18 => Call::Note(unique),
            18..20 => Call::Total,
            20..35 => Call::Write { register: keys::register_at(at, draw), value: unique },
            35..50 => Call::Read { register: keys::register_at(at, draw) },
            50..58 => Call::Increment { counter: keys::counter_at(at, draw), follower: false },
            58..63 => Call::Count { counter: keys::counter_at(at, draw), follower: false },
            63..66 => Call::Increment { counter: keys::counter_at(at, draw), follower },
            66..74 => Call::Count { counter: keys::counter_at(at, draw), follower },
            74..82 => Call::Append { list: keys::list_at(at, draw), value: unique },
            82..84 => Call::List { list: keys::list_at(at, draw) },
            84..86 => Call::Push { queue: keys::queue_at(at, draw), value: unique },
            86..88 => Call::Pop { queue: keys::queue_at(at, draw) },
            88..91 => self.next_transfer(unique),
            91..93 => Call::Audit,
            93..95 => {
                let key = self.control.expiring_keys.fetch_add(1, Ordering::Relaxed);
                Call::Mortal { key, ttl_ms: self.rng.u64(300..3000) }
            }
            95..98 => {
                let newest = self.control.expiring_keys.load(Ordering::Relaxed);
                Call::Sight { key: newest.saturating_sub(draw % EXPIRING_KEYS_READ) }
            }
            _ => Call::Pipeline { key: unique },
        }
    }

    fn next_transfer(&mut self, number: u64) -> Call {
        let from = self.rng.usize(..ACCOUNTS);
        let to = (from + self.rng.usize(1..ACCOUNTS)) % ACCOUNTS;
        let amount = self.rng.i64(1..10);
        match self.rng.bool() {
            true => Call::Transfer { number, from, to, amount, seen: (0, 0) },
            false => Call::Payment { number, from, to, amount },
        }
    }

    /// Executes and records an operation. Returns false if the client should pause before the next one.
    fn perform(&mut self, call: Call) -> bool {
        let follower =
            matches!(call, Call::Increment { follower: true, .. } | Call::Count { follower: true, .. });
        let at = usize::from(follower);
        let mut line = match self.connections[at].take() {
            Some(line) => line,
            None => match self.connect(follower) {
                Some(line) => line,
                None => return false,
            },
        };
        let begin = self.control.now();
        let mut requester = Requester {
            client: &mut line.client,
            words: self.route.error_codes(),
            client_history: &mut self.client_history,
        };
        let (call, answer) = requester.execute(call);
        let end = self.control.now();
        let is_broken =
            matches!(&answer, Some(Answer::Unknown(why)) if why.starts_with(BROKEN)) || answer.is_none();
        let (node, connection) = (line.node, line.number);
        if !is_broken {
            self.connections[at] = Some(line);
        }
        // An operation that was never sent is not recorded.
        let Some(answer) = answer else { return false };
        self.control.operations.fetch_add(1, Ordering::Relaxed);
        if let Call::Workload(operation) = call {
            self.chooser.observe(operation, &answer);
        }
        let outcome = answer.outcome();
        if outcome == quorate_checkers::OpOutcome::Acknowledged && call.writes() {
            self.control.last_acknowledged.fetch_max(end, Ordering::Relaxed);
        }
        let refused = matches!(answer, Answer::Refused(_));
        if refused && self.rng.bool() {
            self.connections = [None, None];
        }
        self.client_history.events.push(Event {
            client: self.number,
            connection,
            node,
            begin,
            end,
            call,
            answer,
        });
        !refused && !is_broken
    }

    fn connect(&mut self, follower: bool) -> Option<Connection> {
        let timeout = CLIENT_TIMEOUTS[self.rng.usize(..CLIENT_TIMEOUTS.len())];
        let (node, mut client) = self.route.connect(&mut self.rng, timeout)?;
        if follower {
            client.expect(&["READONLY"]).ok()?;
        }
        Some(Connection { client, node, number: self.control.next_connection() })
    }
}

/// The prefix of the reason that is recorded when a connection breaks.
const BROKEN: &str = "connection";

/// Executes operations on a connection, and classifies the replies.
pub(crate) struct Requester<'a> {
    pub(crate) client: &'a mut Client,
    pub(crate) words: ErrorCodes,
    pub(crate) client_history: &'a mut ClientHistory,
}

impl Requester<'_> {
    /// Returns the completed call and its result. The result is `None` if no command that could change
    /// anything was sent.
    pub(crate) fn execute(&mut self, call: Call) -> (Call, Option<Answer>) {
        let answer = match &call {
            Call::Note(number) => self.request(&["SET", &keys::note(*number), "x"], done),
            Call::Write { register, value } if keys::is_multi_key(*register) => {
                let ([a, b, c], value) = (keys::copies(*register), value.to_string());
                self.request(&["MSET", &a, &value, &b, &value, &c, &value], done)
            }
            Call::Read { register } if keys::is_multi_key(*register) => {
                let [a, b, c] = keys::copies(*register);
                self.request(&["MGET", &a, &b, &c], same_value)
            }
            Call::Write { register, value } => {
                self.request(&["SET", &keys::register(*register), &value.to_string()], done)
            }
            Call::Read { register } => self.request(&["GET", &keys::register(*register)], value),
            Call::Increment { counter, .. } => self.request(&["INCR", &keys::counter(*counter)], count),
            Call::Count { counter, .. } => self.request(&["GET", &keys::counter(*counter)], count),
            Call::Append { list, value } => {
                self.request(&["RPUSH", &keys::list(*list), &value.to_string()], count)
            }
            Call::List { list } => self.request(&["LRANGE", &keys::list(*list), "0", "-1"], values),
            Call::Push { queue, value } => {
                self.request(&["RPUSH", &keys::queue(*queue), &value.to_string()], count)
            }
            Call::Pop { queue } => self.request(&["BLPOP", &keys::queue(*queue), POP_TIMEOUT], popped),
            Call::Payment { number, from, to, amount } => {
                let (payer, payee) = (keys::account(*from), keys::account(*to));
                let (amount, number) = (amount.to_string(), number.to_string());
                let line =
                    ["EVAL", PAYMENT, "1", &payer, &payee, &amount, keys::JOURNAL, &number, keys::BACKLOG];
                self.request(&line, count)
            }
            Call::Total => {
                let accounts: Vec<String> = (0..ACCOUNTS).map(keys::account).collect();
                let line: Vec<&str> =
                    ["MGET"].into_iter().chain(accounts.iter().map(String::as_str)).collect();
                self.request(&line, sum)
            }
            Call::Audit => self.audit(),
            Call::Mortal { key, ttl_ms } => {
                self.request(&["SET", &keys::expiring(*key), "x", "PX", &ttl_ms.to_string()], done)
            }
            Call::Sight { key } => self.request(&["EXISTS", &keys::expiring(*key)], count),
            Call::Pipeline { key } => self.pipeline(*key),
            Call::Workload(operation) => {
                let reply = self.client.call(&operation.request().command());
                let answer = reply.as_ref().ok().and_then(|reply| operation.request().answer(reply));
                answer.unwrap_or_else(|| self.classify(reply, |_| None))
            }
            Call::Transfer { number, from, to, amount, .. } => {
                return self.transfer(*number, *from, *to, *amount);
            }
        };
        (call, Some(answer))
    }

    fn request(&mut self, args: &[&str], read: fn(&Value) -> Option<Answer>) -> Answer {
        let reply = self.client.call(args);
        self.classify(reply, read)
    }

    /// Classifies a reply. `read` interprets one that is not an error.
    fn classify(&mut self, reply: io::Result<Value>, read: impl Fn(&Value) -> Option<Answer>) -> Answer {
        match reply {
            Ok(Value::Error(text)) => self.error(&text),
            Ok(reply) => read(&reply).unwrap_or_else(|| {
                self.client_history.unexpected.push(format!("a reply of the wrong type: {reply:?}"));
                Answer::Unknown("wrong kind".into())
            }),
            Err(error) => {
                let why = format!("{BROKEN}: {}", error.kind());
                *self.client_history.errors.entry(why.clone()).or_default() += 1;
                Answer::Unknown(why)
            }
        }
    }

    fn error(&mut self, text: &str) -> Answer {
        let code = text.split_ascii_whitespace().next().unwrap_or_default().to_owned();
        *self.client_history.errors.entry(code.clone()).or_default() += 1;
        match self.words.is_not_applied(&code) {
            Some(true) => Answer::Refused(code),
            Some(false) => Answer::Unknown(code),
            None => {
                self.client_history
                    .unexpected
                    .push(format!("an error that does not say whether the command was applied: {text}"));
                Answer::Unknown(code)
            }
        }
    }

    /// Sends a pipeline. Returns one reply per command, or one I/O error for all of them.
    fn send_pipeline(&mut self, commands: Vec<Vec<String>>) -> io::Result<Vec<Value>> {
        self.client.pipeline(commands)
    }

    fn pipeline(&mut self, key: u64) -> Answer {
        let name = keys::pipeline(key);
        let set = |value: u64| vec!["SET".to_owned(), name.clone(), value.to_string()];
        let get = || vec!["GET".to_owned(), name.clone()];
        match self.send_pipeline(vec![set(key * 2), get(), set(key * 2 + 1), get()]) {
            Ok(replies) => {
                let kinds: [fn(&Value) -> Option<Answer>; 4] = [done, value, done, value];
                let sorted =
                    replies.into_iter().zip(kinds).map(|(reply, kind)| self.classify(Ok(reply), kind));
                Answer::Each(sorted.collect())
            }
            Err(error) => self.classify(Err(error), |_| None),
        }
    }

    fn audit(&mut self) -> Answer {
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        let mut commands = vec![words(&["MULTI"])];
        commands.extend((0..ACCOUNTS).map(|account| words(&["GET", &keys::account(account)])));
        commands.extend([words(&["LLEN", keys::JOURNAL]), words(&["EXEC"])]);
        let reply = self.send_pipeline(commands).and_then(last);
        self.classify(reply, |reply| {
            let (place, balances) = reply.as_array()?.split_last()?;
            Some(Answer::Balances {
                balances: balances.iter().map(number).collect::<Option<_>>()?,
                place: u64::try_from(number(place)?).ok()?,
            })
        })
    }

    fn transfer(&mut self, number_: u64, from: usize, to: usize, amount: i64) -> (Call, Option<Answer>) {
        let (payer, payee) = (keys::account(from), keys::account(to));
        let call = |seen| Call::Transfer { number: number_, from, to, amount, seen };
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        let look = vec![words(&["WATCH", &payer, &payee]), words(&["GET", &payer]), words(&["GET", &payee])];
        let seen = match self.send_pipeline(look) {
            Ok(replies) => match &replies[..] {
                [watch, payer, payee] if watch.as_error().is_none() => number(payer).zip(number(payee)),
                _ => None,
            },
            Err(_) => return (call((0, 0)), None),
        };
        let Some(seen) = seen else {
            // Nothing was written, but the connection must drop its watched keys.
            let dropped = self.client.call(&["UNWATCH"]).is_err();
            return (call((0, 0)), (!dropped).then(|| Answer::Refused("NOREAD".into())));
        };
        let commands = vec![
            words(&["MULTI"]),
            words(&["SET", &payer, &(seen.0 - amount).to_string()]),
            words(&["SET", &payee, &(seen.1 + amount).to_string()]),
            words(&["RPUSH", keys::JOURNAL, &number_.to_string()]),
            words(&["EXEC"]),
        ];
        let reply = self.send_pipeline(commands).and_then(last);
        let answer = self.classify(reply, |reply| match reply.as_array() {
            Some([_, _, place]) => count(place),
            None if reply.is_null() => Some(Answer::Aborted),
            _ => None,
        });
        (call(seen), Some(answer))
    }
}

fn last(mut replies: Vec<Value>) -> io::Result<Value> {
    replies.pop().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

fn number(value: &Value) -> Option<i64> {
    value.as_int().or_else(|| value.as_str()?.parse().ok())
}

fn done(reply: &Value) -> Option<Answer> {
    (reply.as_str() == Some("OK")).then_some(Answer::Done)
}

/// Parses a number. A missing key counts as 0.
fn count(reply: &Value) -> Option<Answer> {
    let number = if reply.is_null() { 0 } else { number(reply)? };
    Some(Answer::Number(u64::try_from(number).ok()?))
}

fn value(reply: &Value) -> Option<Answer> {
    if reply.is_null() {
        return Some(Answer::Value(None));
    }
    Some(Answer::Value(Some(u64::try_from(number(reply)?).ok()?)))
}

fn same_value(reply: &Value) -> Option<Answer> {
    let mut each: Vec<Answer> = reply.as_array()?.iter().map(value).collect::<Option<_>>()?;
    if each.windows(2).all(|pair| pair[0] == pair[1]) { each.pop() } else { Some(Answer::Torn(each)) }
}

fn sum(reply: &Value) -> Option<Answer> {
    reply.as_array()?.iter().map(number).sum::<Option<i64>>().map(Answer::Sum)
}

/// Parses the reply to BLPOP: a key and an element, or null.
fn popped(reply: &Value) -> Option<Answer> {
    match reply.as_array() {
        Some([_, element]) => value(element),
        Some(_) => None,
        None => reply.is_null().then_some(Answer::Value(None)),
    }
}

fn values(reply: &Value) -> Option<Answer> {
    let numbers = reply.as_array()?.iter().map(|value| u64::try_from(number(value)?).ok());
    Some(Answer::Values(numbers.collect::<Option<_>>()?))
}

#[cfg(test)]
mod tests {
    use quorate_checkers::OpOutcome;

    use super::*;

    fn sorted(reply: io::Result<Value>) -> (Answer, usize) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let mut line = Client::connect(&addr, None, CLIENT_TIMEOUTS[0]).unwrap();
        let mut client_history = ClientHistory::default();
        let answer =
            Requester { client: &mut line, words: ErrorCodes::Quorate, client_history: &mut client_history }
                .classify(reply, done);
        (answer, client_history.unexpected.len())
    }

    #[test]
    fn replies_are_classified() {
        let error = |text: &str| sorted(Ok(Value::Error(text.into())));
        assert_eq!(sorted(Ok(Value::Simple("OK".into()))), (Answer::Done, 0));
        assert_eq!(error("CLUSTERDOWN NOQUORUM nobody"), (Answer::Refused("CLUSTERDOWN".into()), 0));
        assert_eq!(error("UNKNOWN perhaps"), (Answer::Unknown("UNKNOWN".into()), 0));
        // An error that means neither violates `honest-errors`.
        assert_eq!(error("ERR something"), (Answer::Unknown("ERR".into()), 1));
        assert_eq!(sorted(Ok(Value::Int(3))).1, 1);
        let broken = sorted(Err(io::ErrorKind::TimedOut.into())).0;
        assert!(matches!(&broken, Answer::Unknown(why) if why.starts_with(BROKEN)));
        assert_eq!(broken.outcome(), OpOutcome::Unknown);
    }

    #[test]
    fn a_pipeline_is_acknowledged_if_any_of_it_is() {
        let refused = || Answer::Refused("CLUSTERDOWN".into());
        assert_eq!(Answer::Each(vec![refused(), Answer::Done]).outcome(), OpOutcome::Acknowledged);
        assert_eq!(Answer::Each(vec![refused(), refused()]).outcome(), OpOutcome::Refused);
    }

    #[test]
    fn the_workload_has_everything_in_it() {
        let (control, route) = (Control::new(Workloads::default()), Route::nodes(Vec::new()));
        let mut worker = Worker::new(1, 7, &route, &control);
        let kinds: std::collections::BTreeSet<&str> = (0..2000).map(|_| worker.next_call().kind()).collect();
        assert_eq!(kinds.len(), 19, "{kinds:?}");
    }
}
