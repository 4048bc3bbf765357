//! The demo's clients. They write through all nodes during the failover, and record the outcome of each
//! write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use std::{io, thread};

use quorate_client::Client;
use quorate_env::Instant;
use quorate_resp::Value;

/// Longer than the node's `write-timeout` (5 s), so every write gets a reply in time.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client waits before it tries the next node.
const RECONNECT_PAUSE: Duration = Duration::from_millis(20);
/// The maximum number of writes per client, which keeps the demo small on fast hosts.
const WRITES_MAX: u64 = 100_000;

/// The state that the writers share with the main thread.
#[derive(Debug)]
pub(super) struct Control {
    stop: AtomicBool,
    acknowledged: AtomicU64,
    start: Instant,
    /// Nanoseconds since `start`.
    last_acknowledged: AtomicU64,
}

/// The outcomes of one client's writes.
#[derive(Debug, Default)]
pub(super) struct Record {
    /// The client's number, which is part of its keys.
    pub(super) client: usize,
    /// Sequence numbers whose write was acknowledged.
    pub(super) acknowledged: Vec<u64>,
    /// When each was acknowledged, in nanoseconds since the start.
    pub(super) times: Vec<u64>,
    /// Sequence numbers with an unknown outcome: the connection broke, or the reply was UNKNOWN.
    pub(super) unknown: Vec<u64>,
    /// The number of writes that were refused, and so not applied.
    pub(super) refused: u64,
    /// The maximum latency of an acknowledged write.
    pub(super) longest_wait: Duration,
}

/// The unique key of a write.
pub(super) fn key(client: usize, sequence: u64) -> String {
    format!("demo:{client}:{sequence}")
}

/// The value of a write. It is derived from the key, so only sequence numbers need to be recorded.
pub(super) fn value(client: usize, sequence: u64) -> String {
    format!("written by client {client} as its number {sequence}, and acknowledged")
}

impl Control {
    pub(super) fn new() -> Self {
        Self {
            stop: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
            start: Instant::now(),
            last_acknowledged: AtomicU64::new(0),
        }
    }

    /// Stops the writers after their current write.
    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Writes acknowledged so far.
    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Nanoseconds since the start.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// When a write was last acknowledged, in nanoseconds since the start.
    pub(super) fn last_acknowledged(&self) -> u64 {
        self.last_acknowledged.load(Ordering::Relaxed)
    }

    fn acknowledge(&self, now: u64) {
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        self.last_acknowledged.fetch_max(now, Ordering::Relaxed);
    }
}

/// Runs one client, which writes each key once. It starts at `addrs[client]`, and moves to the next address
/// whenever its connection breaks.
pub(super) fn write(client: usize, addrs: &[String], control: &Control) -> Record {
    let mut record = Record { client, ..Record::default() };
    let mut at = client;
    let mut connection = None;
    let mut sequence = 0;
    while !control.stop.load(Ordering::Relaxed) && sequence < WRITES_MAX {
        let Some(node) = &mut connection else {
            connection = Client::connect(&addrs[at % addrs.len()], None, REPLY_TIMEOUT).ok();
            if connection.is_none() {
                at += 1;
                pause();
            }
            continue;
        };
        let sent = control.now();
        let answer = node.call(&["SET".to_owned(), key(client, sequence), value(client, sequence)]);
        if answer.is_err() {
            connection = None;
            at += 1;
        }
        if !record_outcome(&mut record, control, sequence, sent, answer) {
            pause();
        }
        sequence += 1;
    }
    record
}

/// Records the outcome of a write. Returns false if the node refused it.
fn record_outcome(
    record: &mut Record,
    control: &Control,
    sequence: u64,
    sent: u64,
    answer: io::Result<Value>,
) -> bool {
    match answer {
        Ok(Value::Simple(_)) => {
            let now = control.now();
            control.acknowledge(now);
            record.acknowledged.push(sequence);
            record.times.push(now);
            record.longest_wait = record.longest_wait.max(Duration::from_nanos(now.saturating_sub(sent)));
            true
        }
        Ok(Value::Error(text)) if !text.starts_with("UNKNOWN") => {
            record.refused += 1;
            false
        }
        // The connection broke after the command was sent, or the node replied UNKNOWN.
        Ok(_) | Err(_) => {
            record.unknown.push(sequence);
            true
        }
    }
}

#[allow(clippy::disallowed_methods, reason = "a real client that waits")]
fn pause() {
    thread::sleep(RECONNECT_PAUSE);
}

/// The longest gap between acknowledged writes that ended after `from` (nanoseconds since the start).
pub(super) fn longest_pause(records: &[Record], from: u64) -> Duration {
    let mut times: Vec<u64> = records.iter().flat_map(|record| &record.times).copied().collect();
    times.sort_unstable();
    let longest = times.windows(2).filter(|pair| pair[1] >= from).map(|pair| pair[1] - pair[0]).max();
    Duration::from_nanos(longest.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_classified() {
        let control = Control::new();
        let mut record = Record::default();
        let answers = [
            Ok(Value::Simple("OK".into())),
            Ok(Value::Error("CLUSTERDOWN NOQUORUM nobody there".into())),
            Ok(Value::Error("UNKNOWN may be applied".into())),
            Err(io::Error::other("reset")),
        ];
        for (sequence, answer) in (0..).zip(answers) {
            record_outcome(&mut record, &control, sequence, 0, answer);
        }
        assert_eq!((record.acknowledged, record.unknown, record.refused), (vec![0], vec![2, 3], 1));
        assert_eq!(control.acknowledged(), 1);
    }

    #[test]
    fn the_pause_is_measured_over_all_clients() {
        let record = |times: &[u64]| Record { times: times.to_vec(), ..Record::default() };
        // The first gap ended before the leader was killed.
        let records = [record(&[10, 500, 520]), record(&[15, 510, 900])];
        assert_eq!(longest_pause(&records, 505), Duration::from_nanos(380));
        assert_eq!(longest_pause(&records, 0), Duration::from_nanos(485));
        assert_eq!(longest_pause(&[], 0), Duration::ZERO);
    }

    #[test]
    fn a_client_goes_to_the_next_node_when_one_refuses_connections() {
        #[allow(clippy::disallowed_types, reason = "finds a closed port")]
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let control = Control::new();
        let record = thread::scope(|scope| {
            let writer = scope.spawn(|| write(0, &[port.to_string()], &control));
            pause();
            control.stop();
            writer.join().unwrap()
        });
        // It never sent a write, so no outcome is unknown.
        assert_eq!((record.acknowledged.len(), record.unknown.len()), (0, 0));
    }
}
