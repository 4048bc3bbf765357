//! `quorate demo`: a failover demonstration.
//!
//! It starts three nodes, writes through all of them (`writers`) and kills the leader. It then reads back
//! every acknowledged write, restarts the killed node and compares the digests of all nodes. With
//! `--regions 2` it shows a switchover and a takeover (`regions`).
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "a subcommand that uses real ports and real time"
)]

mod regions;
mod writers;

use std::io::{self, Write};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use quorate_client::admin::{self, Digest};
use quorate_env::Instant;
use quorate_resp::Value;

use crate::interrupt::{Interrupted, StopFlag, stop_flag};
use crate::{ClusterSpec, LocalCluster, free_ports};
use writers::{Control, Record};

const NODES: u16 = 3;
const CLIENTS: usize = 12;
/// How long the clients write before the leader is killed, and the minimum for which they write afterwards.
const WRITE_TIME: Duration = Duration::from_secs(2);
/// How long writes may pause before the demo gives up.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// The timeouts for the cluster to start and for a node to catch up, generous for a busy host.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of pipelined reads during verification.
const READ_BATCH: usize = 500;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The options of `quorate demo`.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of regions. With 2, demonstrate a switchover, the loss of the primary region, a takeover and
    /// the region's return
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=2))]
    regions: u16,
}

/// Runs the demo. The exit code is 1 if an acknowledged write was lost or the nodes differ.
pub fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let stop = stop_flag()?;
    let temp = tempfile::Builder::new().prefix("quorate-demo-").tempdir().context("a temporary directory")?;
    let plan = ClusterSpec {
        dir: temp.path().to_owned(),
        nodes: NODES * options.regions,
        port: free_ports(NODES * options.regions)?,
        has_regions: options.regions > 1,
        ..ClusterSpec::default()
    };
    let demo = Demo { cluster: LocalCluster::new(&plan)?, stop };
    match if plan.has_regions { demo.run_regions(&plan) } else { demo.run() } {
        Ok(true) => Ok(ExitCode::SUCCESS),
        Ok(false) => {
            print_line(&format!("the data and logs of the nodes are kept in {}", temp.keep().display()))?;
            Ok(ExitCode::FAILURE)
        }
        Err(error) if error.is::<Interrupted>() => Err(error),
        Err(error) => Err(error.context(format!(
            "the demo could not finish; the data and logs of the nodes are kept in {}",
            temp.keep().display()
        ))),
    }
}

struct Demo {
    cluster: LocalCluster,
    stop: StopFlag,
}

/// The outcome of the write phase.
struct WritePhase {
    records: Vec<Record>,
    /// The leader that was killed.
    killed: u64,
    /// When it was killed, in nanoseconds since the start of the writes.
    killed_at: u64,
    /// How long the writes ran.
    time: Duration,
}

impl Demo {
    /// Returns whether no write was lost and all nodes agree.
    fn run(mut self) -> anyhow::Result<bool> {
        let begin = Instant::now();
        self.cluster.start(START_TIMEOUT, &self.stop)?;
        print_line(&format!(
            "started {NODES} local nodes, each with its own data directory ({})",
            took(begin)
        ))?;
        let phase = self.write_and_kill()?;
        print_summary(&phase)?;
        let survivor = (1..=u64::from(NODES)).find(|id| *id != phase.killed).context("no node survives")?;
        let lost = self.read_back(survivor, &phase.records)?;
        let equal = self.restart_and_compare(&phase)?;
        self.cluster.stop();
        print_line(&match (lost, equal) {
            (0, true) => "No acknowledged write was lost.".to_owned(),
            (0, false) => "FAILED: the nodes do not have the same data.".to_owned(),
            (lost, _) => format!("FAILED: {lost} acknowledged writes were lost."),
        })?;
        Ok(lost == 0 && equal)
    }

    /// Runs the clients, and kills the leader while they write.
    fn write_and_kill(&mut self) -> anyhow::Result<WritePhase> {
        print_line(&format!(
            "{CLIENTS} clients are writing unique keys through all nodes, without retrying failed writes"
        ))?;
        let ((killed, killed_at), records, time) = self.while_writing(Self::kill_in_the_middle)?;
        Ok(WritePhase { records, killed, killed_at, time })
    }

    /// Runs the clients during `events`. Returns their records, and for how long they have written.
    fn while_writing<T>(
        &mut self,
        events: impl FnOnce(&mut Self, &Control) -> anyhow::Result<T>,
    ) -> anyhow::Result<(T, Vec<Record>, Duration)> {
        let addrs: Vec<String> = self.cluster.nodes().iter().map(|node| node.addr.clone()).collect();
        let control = Control::new();
        thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS)
                .map(|client| {
                    let (addrs, control) = (&addrs, &control);
                    scope.spawn(move || writers::write(client, addrs, control))
                })
                .collect();
            let outcome = events(self, &control);
            control.stop();
            let time = Duration::from_nanos(control.now());
            let records = clients.into_iter().map(|client| client.join().unwrap_or_default()).collect();
            Ok((outcome?, records, time))
        })
    }

    /// Lets the clients write, kills the leader, and waits until writes resume. Returns the leader's ID and
    /// the time of the kill.
    fn kill_in_the_middle(&mut self, control: &Control) -> anyhow::Result<(u64, u64)> {
        self.sleep(WRITE_TIME)?;
        ensure!(control.acknowledged() > 0, "no write was acknowledged");
        let leader = self.leader()?;
        let killed_at = control.now();
        self.cluster.kill(leader)?;
        print_line(&format!(
            "killed the leader, node {leader}, with SIGKILL after {} acknowledged writes",
            control.acknowledged()
        ))?;
        let died = Instant::now();
        self.sleep(WRITE_TIME)?;
        // Writes have resumed once one is acknowledged that was not in flight at the kill.
        let moment = u64::try_from(POLL_INTERVAL.as_nanos())?;
        while control.last_acknowledged() < killed_at + moment {
            ensure!(
                died.elapsed() < PAUSE_MAX,
                "no write was acknowledged for {PAUSE_MAX:?} after the leader died"
            );
            self.sleep(POLL_INTERVAL)?;
        }
        Ok((leader, killed_at))
    }

    fn leader(&self) -> anyhow::Result<u64> {
        let members = self.cluster.members()?;
        Ok(members.iter().find(|member| member.role == "leader").context("the cluster has no leader")?.id)
    }

    /// Reads back every acknowledged write. Returns the number that are missing or wrong.
    fn read_back(&self, node: u64, records: &[Record]) -> anyhow::Result<u64> {
        let begin = Instant::now();
        let mut client = self.cluster.connect(node, REPLY_TIMEOUT)?;
        let (mut total, mut lost) = (0, 0);
        for record in records {
            for batch in record.acknowledged.chunks(READ_BATCH) {
                ensure!(!self.stop.is_set(), Interrupted);
                let right = verify_writes(&mut client, record.client, batch)?;
                for (sequence, right) in batch.iter().zip(right) {
                    total += 1;
                    if !right {
                        lost += 1;
                        print_line(&format!("  LOST: {}", writers::key(record.client, *sequence)))?;
                    }
                }
            }
        }
        let mut applied = 0;
        for record in records {
            applied += verify_writes(&mut client, record.client, &record.unknown)?
                .into_iter()
                .filter(|found| *found)
                .count();
        }
        let unknown: usize = records.iter().map(|record| record.unknown.len()).sum();
        print_line(&format!(
            "read back {} of {total} acknowledged writes from node {node} ({})",
            total - lost,
            took(begin)
        ))?;
        if unknown > 0 {
            print_line(&format!("{applied} of the {unknown} writes with an unknown outcome were applied"))?;
        }
        Ok(lost)
    }

    /// Restarts the killed node. Returns whether all nodes have the same digest once it has caught up.
    fn restart_and_compare(&mut self, phase: &WritePhase) -> anyhow::Result<bool> {
        let begin = Instant::now();
        self.cluster.restart(phase.killed)?;
        let (killed, stop) = (phase.killed, self.stop.clone());
        self.cluster.wait(begin + CATCH_UP_TIMEOUT, &stop, |cluster| behind(cluster, killed))?;
        print_line(&format!("restarted node {killed}, and it has caught up ({})", took(begin)))?;
        self.compare(begin + CATCH_UP_TIMEOUT)
    }

    /// Returns whether all nodes have the same digest.
    fn compare(&self, deadline: Instant) -> anyhow::Result<bool> {
        let digests = self.digests(deadline)?;
        let equal = digests.windows(2).all(|pair| pair[0] == pair[1]);
        if equal {
            print_line(&format!(
                "all nodes have the same data at log index {}: digest {}",
                digests[0].index, digests[0].hex
            ))?;
        } else {
            for (node, digest) in self.cluster.nodes().iter().zip(&digests) {
                print_line(&format!(
                    "  node {} at log index {}: digest {}",
                    node.id, digest.index, digest.hex
                ))?;
            }
        }
        Ok(equal)
    }

    /// The digests of all nodes, taken at the same log index.
    fn digests(&self, deadline: Instant) -> anyhow::Result<Vec<Digest>> {
        loop {
            let digest = |id| admin::digest(&mut self.cluster.connect(id, REPLY_TIMEOUT)?);
            let digests: anyhow::Result<Vec<Digest>> =
                self.cluster.nodes().iter().map(|node| node.id).map(digest).collect();
            // Retries, because an entry may be applied between two queries, and a node that has just caught
            // up may still refuse.
            match digests {
                Ok(digests) if digests.windows(2).all(|pair| pair[0].index == pair[1].index) => {
                    return Ok(digests);
                }
                Ok(digests) if Instant::now() >= deadline => {
                    bail!("the nodes did not reach the same log index: {digests:?}");
                }
                Err(error) if Instant::now() >= deadline => return Err(error),
                _ => {}
            }
            self.sleep(POLL_INTERVAL)?;
        }
    }

    fn sleep(&self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            ensure!(!self.stop.is_set(), Interrupted);
            thread::sleep(POLL_INTERVAL.min(time));
        }
        Ok(())
    }
}

/// Describes the node's lag, or returns `None` if it has caught up.
fn behind(cluster: &LocalCluster, id: u64) -> Option<String> {
    let view = |id| admin::node_view(&mut cluster.connect(id, REPLY_TIMEOUT)?);
    let other = if id == 1 { 2 } else { 1 };
    match (view(id), view(other)) {
        (Ok(own), Ok(theirs)) if own.applied >= theirs.applied && own.leader.is_some() => None,
        (Ok(own), Ok(theirs)) => {
            Some(format!("node {id} has applied {} of {} entries", own.applied, theirs.applied))
        }
        (Err(error), _) | (_, Err(error)) => Some(format!("node {id} has not recovered: {error}")),
    }
}

/// For each write, whether its key has the written value.
fn verify_writes(
    client: &mut quorate_client::Client,
    number: usize,
    sequences: &[u64],
) -> anyhow::Result<Vec<bool>> {
    let commands = sequences.iter().map(|sequence| vec!["GET".to_owned(), writers::key(number, *sequence)]);
    let replies = client.pipeline(commands)?;
    sequences
        .iter()
        .zip(replies)
        .map(|(sequence, reply)| match reply {
            Value::Error(text) => bail!("reading back: {text}"),
            reply => Ok(reply.as_bytes() == Some(writers::value(number, *sequence).as_bytes())),
        })
        .collect()
}

fn print_summary(phase: &WritePhase) -> anyhow::Result<()> {
    let acknowledged: usize = phase.records.iter().map(|record| record.acknowledged.len()).sum();
    let unknown: usize = phase.records.iter().map(|record| record.unknown.len()).sum();
    let refused: u64 = phase.records.iter().map(|record| record.refused).sum();
    let waited = phase.records.iter().map(|record| record.longest_wait).max().unwrap_or_default();
    let pause = writers::longest_pause(&phase.records, phase.killed_at);
    print_line(&format!(
        "writes paused for {} ms until a new leader took over; the maximum write latency was {} ms",
        pause.as_millis(),
        waited.as_millis()
    ))?;
    print_line(&format!("{acknowledged} writes were acknowledged in {:.1} s", phase.time.as_secs_f64()))?;
    print_line(&format!(
        "{unknown} writes have an unknown outcome (their connection to the killed node broke), {refused} \
         were refused (not applied)"
    ))?;
    Ok(())
}

fn took(begin: Instant) -> String {
    format!("{:.1} s", begin.elapsed().as_secs_f64())
}

fn print_line(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{text}")?;
    out.flush()
}
