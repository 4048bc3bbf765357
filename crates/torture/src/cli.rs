//! The command-line options of `quorate torture`.

use std::path::PathBuf;

use clap::Args;

use crate::{FaultKind, NetworkKind, Target};

pub(crate) const TORTURE_EXAMPLES: &str = "\
What it does:
  Starts a cluster of real processes in a temporary directory. Many clients, which never retry an operation, write and
  read through all nodes: unique writes, registers, counters, lists, transfers with WATCH and MULTI, pipelines, keys
  with a TTL, READONLY reads. Meanwhile nodes are killed, paused and partitioned. After the last fault the cluster must
  recover without help. Then all data is read back, and the history is checked against these promises:

  no-lost-ack     no acknowledged write is lost
  linearizable    some order of all operations explains every reply
  honest-errors   a write that was reported as not applied has no effect
  one-leader      no term has two leaders
  session-reads   a READONLY connection never reads older data than before
  equal-digests   nodes at the same log index have the same data
  heals           the cluster recovers in time, and no node exits unexpectedly
  bounded         no node uses more memory than its settings and the data account for
  no-silent-corruption
                  no client reads a value that was never written
  fast-failover   write pauses depend on the machine, so they are only measured

  The same clients run four more workloads. Each has its own verdict, and fails the run if it achieves nothing:

  jobs            an acknowledged job is completed once or stays queued, and is not delivered after its completion
  json            the paths of a JSON document are linearizable, and no append is lost or doubled
  filters         Bloom and cuckoo filters have no false negatives
  search          a search returns exactly the documents that match at one instant

  The faults power-loss, disk-full, damage and damage-several put each node's data on an in-memory file system that
  tracks what was synced. A power loss drops, tears or reorders the rest. This needs root and FUSE (/dev/fuse);
  otherwise these faults are skipped, and the report says so. The mounts are private to the tool, so nothing stays
  mounted.

  With root and iproute2, each node runs in its own network namespace (named qt plus the tool's process ID), and
  partitions drop real packets. Otherwise the nodes connect through a proxy. Both are removed afterwards.

  The nodes run with a small log, to force many snapshots (segment-size=1mb snapshot-log-size=2mb log-keep-size=1mb),
  and with queue-memory-limit=64mb. --set overrides these.

  With --regions 2, the run alternates node faults with switchovers, a cut link, and takeovers from a killed or a
  partitioned region. With --arbiter it also kills the arbiter, and the standby takes over by itself from a killed or a
  stopped region. It checks no-lost-ack, equal-digests, heals, and:

  as-of           a snapshot shows one moment, the same on every node
  prefix          the standby region never shows half a transaction
  one-writer      only one region serves, and fencing tokens keep growing
  honest-rpo      a takeover loses nothing that was confirmed or reported as stored, and saves the rest in a file

  With --regions 3, 4 or 5, the regions are active-active. The run cuts links between them, kills nodes and whole regions,
  moves the home of keys, and removes a region and lets it join again. It checks equal-digests, heals, and:

  converged       all regions end with the same keys, and none shows half a transaction
  accounted       every acknowledged write is there, was replaced by a write that had seen it, or is listed as a conflict
  linearizable    keys with one writer are linearizable through all regions

  Clock jumps are not injected. The project's simulator covers them.

Examples:
  quorate torture
  quorate torture --seconds 900 --nodes 5 --clients 32
  quorate torture --faults kill,partition --seed 7 --keep /tmp/torture
  quorate torture --nodes 6 --shards 6 --groups 2 --megabytes 600 --jobs 500000
  quorate torture --tls
  quorate torture --upgrade-from /usr/bin/quorate
  quorate torture --regions 2
  sudo quorate torture --regions 2 --arbiter --faults power-loss,damage
  quorate torture --regions 3
  sudo quorate torture --faults power-loss
  sudo quorate torture --faults power-loss --ignore-fsync
      Test the tool itself, with disks that ignore fsync. The run must report lost writes.
  quorate torture --target redis-sentinel
      Run the same test against Redis with Sentinel. Lost acknowledged writes are expected there.";

/// Inject faults into a local cluster and check its consistency. Exits with 1 on any violation.
///
/// After a violation, the history and the logs are kept in a directory, with instructions.
#[derive(Debug, Args)]
#[command(after_help = TORTURE_EXAMPLES)]
pub struct Torture {
    /// Duration of the fault injection. The history is kept in memory, about 1 GB per hour
    #[arg(
        long,
        value_name = "N",
        default_value_t = 60,
        value_parser = clap::value_parser!(u64).range(1..=86_400)
    )]
    pub seconds: u64,

    /// Number of regions, joined by a proxy with a round trip of 100 ms. Two are a primary and a standby;
    /// more are active-active
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=5))]
    pub regions: u16,

    /// With --regions 2: start an arbiter, so that takeovers are automatic
    #[arg(long)]
    pub arbiter: bool,

    /// Number of nodes in each region
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,

    /// Number of shards [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=128))]
    pub(crate) shards: Option<u16>,

    /// Divide the nodes into this many groups, each with the only copies of its shards. Needs --shards
    #[arg(
        long,
        value_name = "N",
        requires = "shards",
        conflicts_with_all = ["regions", "target"],
        value_parser = clap::value_parser!(u16).range(2..=3)
    )]
    pub(crate) groups: Option<u16>,

    /// Store this many megabytes of strings before the clients start
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        conflicts_with_all = ["regions", "target"],
        value_parser = clap::value_parser!(u64).range(..=16_384)
    )]
    pub(crate) megabytes: u64,

    /// Store a queue with this many jobs before the clients start. Their scripts add to it
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        conflicts_with_all = ["regions", "target"],
        value_parser = clap::value_parser!(u64).range(..=900_000)
    )]
    pub(crate) jobs: u64,

    /// Use TLS for the clients and the cluster bus, with generated certificates. Network faults then need
    /// namespaces
    #[arg(long, conflicts_with_all = ["regions", "target"])]
    pub(crate) tls: bool,

    /// Start the cluster with this older binary, and upgrade it during the faults. They last until the
    /// upgrade has finished, and then for a third of --seconds or longer
    #[arg(long, value_name = "BINARY", conflicts_with_all = ["regions", "target"])]
    pub(crate) upgrade_from: Option<PathBuf>,

    /// Faults to inject, separated by commas [default: all that this machine supports]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub faults: Vec<FaultKind>,

    /// Number of clients
    #[arg(
        long,
        value_name = "N",
        default_value_t = 16,
        value_parser = clap::value_parser!(u16).range(1..=1000)
    )]
    pub clients: u16,

    /// Seed for the fault schedule and the workload. Process timing still varies [default: random, and
    /// printed]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,

    /// Time limit for recovery after the last fault, in seconds
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    pub(crate) heal_within: u64,

    /// Run in this directory, which must be empty, and keep it afterwards
    #[arg(long, value_name = "DIR")]
    pub(crate) keep: Option<PathBuf>,

    /// System under test
    #[arg(long, value_name = "TARGET", default_value = "quorate")]
    pub target: Target,

    /// Kind of network between the nodes
    #[arg(long, value_name = "NETWORK", default_value = "auto")]
    pub network: NetworkKind,

    /// Set a parameter on every node; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) set: Vec<String>,

    /// Make all disks ignore fsync, and make power losses hit all nodes. The run must then fail
    #[arg(long)]
    pub ignore_fsync: bool,

    /// Print the result as JSON; progress goes to standard error
    #[arg(long)]
    pub(crate) json: bool,
}
