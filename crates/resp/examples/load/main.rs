//! The load generator of the benchmarks: concurrent clients repeat one request with random keys.
//!
//! `load [etcd:]HOST:PORT[,HOST:PORT...] [NAME=VALUE...] -- WORD... [\; WORD...]`
//!
//! A request is one command, or several that `;` separates. Twelve `#` in a word stand for the number of a
//! key. [`Plan`] has the options. Each client sends a pipeline of requests, waits for all replies, and sends
//! the next one.
//!
//! With `rate`, latency is measured from the time at which a pipeline should have been sent. This avoids
//! coordinated omission when the server stalls.
//!
//! With `turn`, only the clients of one address run at a time, and each address gets a line of figures. Short
//! turns expose all servers to the same changes in the speed of the machine.

#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "a client that uses the real network and the real clock"
)]

mod etcd;
mod plan;
mod replies;

use std::rc::Rc;
use std::time::{Duration, Instant};

use quorate_resp::encode_command;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::{LocalSet, spawn_local};

use plan::Plan;
use replies::Replies;

/// The protocol state of a connection.
enum Protocol {
    Redis(Replies),
    Etcd(etcd::Calls),
}

impl Protocol {
    /// Selects the protocol by the prefix of an address, and strips the prefix.
    fn of<'a>(address: &'a str, out: &mut Vec<u8>) -> (Self, &'a str) {
        match address.strip_prefix("etcd:") {
            Some(address) => (Self::Etcd(etcd::Calls::new(out)), address),
            None => (Self::Redis(Replies::default()), address),
        }
    }

    fn request(&mut self, out: &mut Vec<u8>, plan: &Plan, random: &mut fastrand::Rng) -> Result<(), String> {
        match (self, &plan.commands[0][..]) {
            (Self::Redis(_), _) => plan.encode(out, random),
            (Self::Etcd(calls), [_get, key]) => calls.get(out, plan.fill(key, random).as_bytes()),
            (Self::Etcd(calls), [_set, key, value]) => {
                calls.put(out, plan.fill(key, random).as_bytes(), value.as_bytes());
            }
            (Self::Etcd(_), _) => return Err("etcd takes only GET and SET".into()),
        }
        Ok(())
    }

    /// Processes received bytes and returns the number of complete replies.
    fn read(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<u64, String> {
        match self {
            Self::Redis(replies) => replies.count(bytes),
            Self::Etcd(calls) => calls.read(bytes, out),
        }
    }
}

type Failure = Box<dyn std::error::Error>;

/// One connection.
struct Client {
    number: u64,
    protocol: Protocol,
    stream: TcpStream,
    random: fastrand::Rng,
    chunk: Vec<u8>,
    /// The latency of each pipeline so far, in microseconds.
    took: Vec<u32>,
}

impl Client {
    async fn connect(address: &str, number: u64) -> Result<Self, Failure> {
        let mut out = Vec::new();
        let (protocol, address) = Protocol::of(address, &mut out);
        let mut stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        stream.write_all(&out).await?;
        let (random, chunk) = (fastrand::Rng::new(), vec![0; 64 << 10]);
        Ok(Self { number, protocol, stream, random, chunk, took: Vec::new() })
    }

    /// Sends pipelines from `begin` on for `time`, and waits for the replies to the last one.
    async fn run(mut self, plan: Rc<Plan>, begin: Instant, time: Duration) -> Result<Self, Failure> {
        let Self { number, protocol, stream, random, chunk, took } = &mut self;
        let (mut out, wait) = (Vec::new(), plan.wait.to_string());
        for round in 0_u64.. {
            let due = match plan.rate > 0.0 {
                true => {
                    let before = (round * plan.clients + *number) * plan.pipeline;
                    begin + Duration::from_secs_f64(before as f64 / plan.rate)
                }
                false => begin.max(Instant::now()),
            };
            if due.duration_since(begin) > time {
                break;
            }
            // If the client is ready on time, do not count a late timer as latency.
            let due = match due > Instant::now() {
                true => {
                    tokio::time::sleep_until(due.into()).await;
                    Instant::now()
                }
                false => due,
            };
            out.clear();
            for _ in 0..plan.pipeline {
                protocol.request(&mut out, &plan, random)?;
            }
            if plan.wait > 0 {
                encode_command(&mut out, &[b"WAIT", wait.as_bytes(), b"0"]);
            }
            stream.write_all(&out).await?;
            let mut left = plan.pipeline * plan.commands.len() as u64 + u64::from(plan.wait > 0);
            while left > 0 {
                let count = stream.read(chunk).await?;
                if count == 0 {
                    return Err("the server closed the connection".into());
                }
                out.clear();
                left -= protocol.read(&chunk[..count], &mut out)?;
                if !out.is_empty() {
                    stream.write_all(&out).await?;
                }
            }
            took.push(u32::try_from(due.elapsed().as_micros()).unwrap_or(u32::MAX));
        }
        Ok(self)
    }
}

/// The clients that run at the same time.
#[derive(Default)]
struct Group {
    clients: Vec<Client>,
    /// How long they have run.
    elapsed: Duration,
}

impl Group {
    async fn run(&mut self, plan: &Rc<Plan>, begin: Instant, time: Duration) -> Result<(), Failure> {
        let tasks: Vec<_> =
            self.clients.drain(..).map(|client| spawn_local(client.run(plan.clone(), begin, time))).collect();
        for task in tasks {
            self.clients.push(task.await??);
        }
        self.elapsed += begin.elapsed();
        Ok(())
    }

    /// The figures, as a line of JSON.
    fn report(&self, plan: &Plan) -> String {
        let mut took: Vec<u32> = self.clients.iter().flat_map(|client| &client.took).copied().collect();
        took.sort_unstable();
        let at = |share: f64| {
            took.get((took.len() as f64 * share) as usize).map_or(0.0, |us| f64::from(*us) / 1000.0)
        };
        let requests = took.len() as u64 * plan.pipeline;
        let rate = requests as f64 / self.elapsed.as_secs_f64();
        format!(
            "{{\"rps\": {rate:.0}, \"requests\": {requests}, \"p50\": {}, \"p99\": {}, \"p999\": {}, \
             \"max\": {}}}",
            at(0.5),
            at(0.99),
            at(0.999),
            at(0.999_999)
        )
    }
}

/// Returns one group, or with `turn` one for each address.
async fn run(plan: &Rc<Plan>) -> Result<Vec<Group>, Failure> {
    let count = if plan.turn.is_zero() { 1 } else { plan.addresses.len() };
    let mut groups: Vec<Group> = (0..count).map(|_| Group::default()).collect();
    for number in 0..plan.clients {
        let at = number as usize % plan.addresses.len();
        groups[at % count].clients.push(Client::connect(&plan.addresses[at], number).await?);
    }
    // The servers accept the connections meanwhile.
    let begin = Instant::now() + Duration::from_millis(50);
    if plan.turn.is_zero() {
        groups[0].run(plan, begin, plan.time).await?;
        return Ok(groups);
    }
    tokio::time::sleep_until(begin.into()).await;
    let mut order: Vec<usize> = (0..count).collect();
    while begin.elapsed() < plan.time {
        fastrand::shuffle(&mut order);
        for at in &order {
            groups[*at].run(plan, Instant::now(), plan.turn).await?;
        }
    }
    Ok(groups)
}

#[tokio::main(flavor = "current_thread")]
#[allow(clippy::print_stdout, reason = "its result")]
async fn main() -> Result<(), Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let plan = Rc::new(Plan::parse(&arguments)?);
    for group in LocalSet::new().run_until(run(&plan)).await? {
        println!("{}", group.report(&plan));
    }
    Ok(())
}
