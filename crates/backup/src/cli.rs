//! The command-line options of `quorate backup`, `restore` and `recover`.

use std::path::PathBuf;

use clap::Args;
use quorate_client::login::LoginOptions;
use quorate_replica::recovery::point_in_time::RecoveryPoint;

use crate::Credentials;
use crate::location::ReadOptions;

pub(crate) const BACKUP_EXAMPLES: &str = "\
Examples:
  quorate backup --addr 10.0.0.2:6379 --to /backups --keep 14
      Take one backup from a follower, for example every night, and keep the newest 14 of this cluster.

  quorate backup --addr 10.0.0.2:6379 --to /backups --keep 14 --follow
      Run as a service and archive the log, for point-in-time recovery to any second of the last 14 days.
      With the parameter backup-to, the cluster does this itself.

  quorate backup --addr 10.0.0.2:6379 --to s3://backups/prod --encrypt-to age1...
      Write an encrypted backup to an S3-compatible store. Restoring it requires the secret key.";

pub(crate) const RESTORE_EXAMPLES: &str = "\
FROM is a backup file, a backup directory, s3://BUCKET/PREFIX, or a copy of a node's data directory.

Examples:
  quorate restore /backups/FILE
      Check one backup and show what it contains. Nothing is written.

  quorate restore /backups --verify
      Check that all base backups and the archived log are consistent.

  quorate restore /backups/FILE --data-dir /var/lib/quorate-new
  quorate server --data-dir /var/lib/quorate-new --listen 10.0.0.9:6379
      Restore into a new cluster. Other nodes --join it with its new cluster-secret.

  quorate restore /backups/FILE --into 10.0.0.1:6379 --match 'user:*'
      Restore deleted keys into a running cluster. Existing keys are not changed.

  quorate restore /backups --deletions
  quorate restore /backups --before 48211:3 --into 10.0.0.1:6379 --match '*'
      Undo an accidental FLUSHALL: find the command, then restore the keys as they were before it.

  quorate restore /backups --time '2026-12-18 10:15:30' --data-dir /var/lib/quorate-new
      Point-in-time recovery into a new cluster.";

pub(crate) const RECOVER_EXAMPLES: &str = "\
Examples:
  quorate recover --data-dir /var/lib/quorate
      Inspect a data directory. Run this on every surviving directory, and choose the one with the highest last entry.

  quorate recover --data-dir /var/lib/quorate --accept-loss --node-id 2
      Make node 2 the only voter of a new cluster. Other nodes join it with empty data directories.

  quorate recover --data-dir /mnt/node1 /mnt/node2 /mnt/node5 --accept-loss --into /var/lib/quorate-new
      Build a new cluster from the directories of a spread cluster. They are not changed.

  quorate recover --data-dir /tmp/copy --deletions
  quorate recover --data-dir /tmp/copy --accept-loss --yes --before 48211:3
      Undo an accidental FLUSHALL: roll a copy of a data directory back to just before that command.";

/// Back up all data of a running cluster.
///
/// The backup contains every write that was acknowledged before it started, and is verified during the
/// transfer. Exits with 0 only if it is durably stored. The ACL user needs only +quorate|backup, and
/// +quorate|node for --follow.
#[derive(Debug, Args)]
#[command(after_help = BACKUP_EXAMPLES)]
pub struct Backup {
    /// Any node of the cluster. It writes and sends a snapshot, so prefer a follower
    #[arg(long, value_name = "HOST:PORT|URL", default_value = "127.0.0.1:6379")]
    pub(crate) addr: String,

    /// Backup directory, created if missing, or s3://BUCKET/PREFIX with credentials in AWS_ACCESS_KEY_ID and
    /// AWS_SECRET_ACCESS_KEY (set AWS_ENDPOINT_URL for a store other than Amazon S3). Each backup is one
    /// zstd-compressed file
    #[arg(long, value_name = "LOCATION")]
    pub(crate) to: String,

    /// Source of the S3 credentials
    #[arg(long, value_name = "SOURCE", env = "QUORATE_BACKUP_CREDENTIALS", default_value = "environment")]
    pub(crate) credentials: Credentials,

    /// Encrypt backups for this age public key (age1…, from age-keygen). May be repeated
    #[arg(long, value_name = "KEY")]
    pub(crate) encrypt_to: Vec<String>,

    /// Keep running and archive the log, for point-in-time recovery to any second since the oldest backup. A
    /// new base backup is taken daily, or when the log outgrows the last one. If the node fails, another node
    /// is used
    #[arg(long)]
    pub(crate) follow: bool,

    /// Keep only the newest N backups of this cluster (at least 2), and remove the log that precedes them.
    /// With --follow, also keep everything of the last N days
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..))]
    pub(crate) keep: Option<u32>,

    /// Maximum transfer rate, in megabytes per second
    #[arg(long, value_name = "MB", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: u32,

    #[command(flatten)]
    pub(crate) login: LoginOptions,
}

/// Verify backups, restore one into a new cluster, or restore keys into a running cluster.
///
/// All files that a restore needs are always read. Exits with 0 only if they are complete and intact.
#[derive(Debug, Args)]
#[command(after_help = RESTORE_EXAMPLES)]
pub struct Restore {
    /// A backup file, a backup location, or a copy of a node's data directory
    pub(crate) from: String,

    /// More data directories of the same spread cluster. Each shard comes from its most recent copy
    #[arg(value_name = "DIR")]
    pub(crate) more: Vec<PathBuf>,

    /// Replay the whole log, compare the state with each base backup, and list the intervals that cannot be
    /// restored
    #[arg(
        long,
        conflicts_with_all = ["time", "before", "deletions", "data_dir", "into"],
        help_heading = "Point in time"
    )]
    pub(crate) verify: bool,

    /// Restore the state at this time: '2026-12-18 10:15:30' (UTC), 2026-12-18T12:15+02:00, '2026-12-18 11:15
    /// Europe/Berlin', or -10m
    #[arg(
        long,
        value_name = "TIME",
        value_parser = parse_time,
        allow_hyphen_values = true,
        help_heading = "Point in time"
    )]
    pub(crate) time: Option<u64>,

    /// Restore the state just before this command, as listed by --deletions
    #[arg(
        long,
        value_name = "ENTRY:COMMAND",
        value_parser = parse_point,
        conflicts_with = "time",
        help_heading = "Point in time"
    )]
    pub(crate) before: Option<RecoveryPoint>,

    /// List the commands that deleted many keys, such as FLUSHALL
    #[arg(long, conflicts_with_all = ["time", "before", "data_dir", "into"], help_heading = "Point in time")]
    pub(crate) deletions: bool,

    /// Restore into this empty directory, as the data directory of the first node of a new cluster
    #[arg(long, value_name = "DIR", conflicts_with = "into")]
    pub(crate) data_dir: Option<PathBuf>,

    /// With --data-dir, for data that exceeds one host's memory: write the keys to this new file, to be
    /// loaded with redis-cli --pipe
    #[arg(long, value_name = "FILE", requires = "data_dir")]
    pub(crate) keys_to: Option<PathBuf>,

    /// With --data-dir: replace the cluster that has the cluster secret in this file. The new cluster keeps
    /// the secret, and old nodes stop when they find it at a member's address
    #[arg(long, value_name = "FILE", requires = "data_dir")]
    pub(crate) replace: Option<PathBuf>,

    /// With --data-dir, after clocks were ahead: drop what has expired by the time of the log, and set that
    /// time back to this host's clock
    #[arg(long, requires = "data_dir")]
    pub(crate) reset_time: bool,

    /// Restore missing keys into a running cluster through this node. Existing keys are not changed
    #[arg(long, value_name = "HOST:PORT|URL", requires = "pattern", help_heading = "Restoring keys")]
    pub(crate) into: Option<String>,

    /// Keys to restore, as a glob pattern like that of KEYS: 'user:*'. Locks are skipped. A restored queue
    /// may contain jobs that have been completed since
    #[arg(
        long = "match",
        id = "pattern",
        value_name = "PATTERN",
        requires = "into",
        help_heading = "Restoring keys"
    )]
    pub(crate) pattern: Option<String>,

    /// Accept data directories that lack shards, and restore the matching keys of all shards that they have
    #[arg(long, requires = "into", help_heading = "Restoring keys")]
    pub(crate) partial: bool,

    #[command(flatten)]
    pub(crate) read: ReadOptions,

    #[command(flatten)]
    pub(crate) login: LoginOptions,
}

/// Inspect the data directory of a stopped node, or run unsafe recovery after the permanent loss of a
/// majority.
///
/// Without --accept-loss nothing is changed: the command shows what the directory contains, what it may lack,
/// and what to do.
#[derive(Debug, Args)]
#[command(after_help = RECOVER_EXAMPLES)]
pub struct Recover {
    /// Data directory of the stopped node
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,

    /// More data directories of the same spread cluster. Each shard comes from its most recent copy
    #[arg(value_name = "DIR")]
    pub(crate) more: Vec<PathBuf>,

    /// With --accept-loss and a spread cluster: the empty directory for the first node of the new cluster
    #[arg(long, value_name = "DIR", requires = "accept_loss", conflicts_with = "node_id")]
    pub(crate) into: Option<PathBuf>,

    /// Make this node the only voter of a new cluster with its data. Writes that only other nodes have are
    /// lost
    #[arg(long)]
    pub accept_loss: bool,

    /// List the commands that deleted many keys, such as FLUSHALL, with the position to pass to --before
    #[arg(long, conflicts_with = "accept_loss")]
    pub(crate) deletions: bool,

    /// With --accept-loss: roll back to just before this command, as listed by --deletions. All later writes
    /// are discarded
    #[arg(long, value_name = "ENTRY:COMMAND", requires = "accept_loss", value_parser = parse_point)]
    pub(crate) before: Option<RecoveryPoint>,

    /// With --accept-loss: stop the nodes of the old cluster even if it still serves, or if this directory is
    /// a copy
    #[arg(long, requires = "accept_loss")]
    pub(crate) replace: bool,

    /// With --accept-loss: create a separate database, which never stops a node of the old cluster, and clear
    /// its backup-to
    #[arg(long, requires = "accept_loss", conflicts_with = "replace")]
    pub(crate) separate: bool,

    /// Confirm --accept-loss with the ID of the node that owns this directory
    #[arg(
        long,
        value_name = "N",
        requires = "accept_loss",
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    pub node_id: Option<u64>,

    /// Confirm --accept-loss without checking the node ID, and even if a shard has no copy or is cut short
    #[arg(long, requires = "accept_loss", conflicts_with = "node_id")]
    pub yes: bool,

    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(crate) fn parse_time(text: &str) -> Result<u64, String> {
    crate::time::parse(text, quorate_env::wall_ms())
}

pub(crate) fn parse_point(text: &str) -> Result<RecoveryPoint, String> {
    let (shard, text) = text.split_once('/').unwrap_or(("0", text));
    let (entry, command) = text.split_once(':').unwrap_or((text, "1"));
    match (shard.parse::<u16>(), entry.parse(), command.parse()) {
        (Ok(shard), Ok(entry), Ok(command)) => Ok(RecoveryPoint { shard: shard.into(), entry, command }),
        _ => {
            Err("expected a log entry and a command in it, such as 48211:3, or 2/48211:3 for shard 2".into())
        }
    }
}
