//! The load generator of the benchmarks: concurrent clients repeat one request with random keys.
//!
//! `load [etcd:]HOST:PORT[,HOST:PORT...] [NAME=VALUE...] -- WORD... [\; WORD...]`
//!
//! A request is one command, or several that `;` separates. Twelve `#` in a word stand for the number of a key. [`Plan`] has the options.
//! Each client sends a pipeline of requests, waits for all replies, and sends the next one.
//!
//! With `rate`, latency is measured from the time at which a pipeline should have been sent. This avoids coordinated omission when the
//! server stalls.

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
use tokio::task::LocalSet;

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

/// Runs one client. Returns the latency of each pipeline in microseconds.
async fn client(plan: Rc<Plan>, number: u64, begin: Instant) -> Result<Vec<u32>, Box<dyn std::error::Error>> {
    let (mut random, mut out, mut took) = (fastrand::Rng::new(), Vec::new(), Vec::new());
    let (mut protocol, address) =
        Protocol::of(&plan.addresses[number as usize % plan.addresses.len()], &mut out);
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    stream.write_all(&out).await?;
    let mut chunk = vec![0; 64 << 10];
    let wait = plan.wait.to_string();
    for round in 0_u64.. {
        let due = match plan.rate > 0.0 {
            true => {
                let before = (round * plan.clients + number) * plan.pipeline;
                begin + Duration::from_secs_f64(before as f64 / plan.rate)
            }
            false => begin.max(Instant::now()),
        };
        if due.duration_since(begin) > plan.time {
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
            protocol.request(&mut out, &plan, &mut random)?;
        }
        if plan.wait > 0 {
            encode_command(&mut out, &[b"WAIT", wait.as_bytes(), b"0"]);
        }
        stream.write_all(&out).await?;
        let mut left = plan.pipeline * plan.commands.len() as u64 + u64::from(plan.wait > 0);
        while left > 0 {
            let count = stream.read(&mut chunk).await?;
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
    Ok(took)
}

#[tokio::main(flavor = "current_thread")]
#[allow(clippy::print_stdout, reason = "its result")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let plan = Rc::new(Plan::parse(&arguments)?);
    let begin = Instant::now() + Duration::from_millis(50);
    let all = LocalSet::new();
    let clients: Vec<_> =
        (0..plan.clients).map(|number| all.spawn_local(client(plan.clone(), number, begin))).collect();
    let mut took = Vec::new();
    all.run_until(async {
        for client in clients {
            took.extend(client.await??);
        }
        Ok::<_, Box<dyn std::error::Error>>(())
    })
    .await?;
    let elapsed = begin.elapsed().as_secs_f64();
    took.sort_unstable();
    let at =
        |share: f64| took.get((took.len() as f64 * share) as usize).map_or(0.0, |us| f64::from(*us) / 1000.0);
    let requests = took.len() as u64 * plan.pipeline;
    let rate = requests as f64 / elapsed;
    println!(
        "{{\"rps\": {rate:.0}, \"requests\": {requests}, \"p50\": {}, \"p99\": {}, \"p999\": {}, \"max\": {}}}",
        at(0.5),
        at(0.99),
        at(0.999),
        at(0.999_999)
    );
    Ok(())
}
