//! The command-line options of `quorate import`, `export` and `compare`.

use std::path::PathBuf;

use clap::Args;
use quorate_client::login::LoginOptions;

const IMPORT_EXAMPLES: &str = "\
Examples:
  quorate import dump.rdb --into 10.0.0.1:6379
  quorate import /var/lib/redis/appendonlydir --into 10.0.0.1:6379
  redis-cli -h old --rdb - | quorate import - --into 10.0.0.1:6379
      Import an RDB file or an AOF, plain or gzipped. After an interruption, the same command resumes the import.

  quorate import redis://old:6379 --into 10.0.0.1:6379
  quorate import redis://old:6379 --into 10.0.0.1:6379 --cut-over
      Replicate from a running server, or from the Redis Cluster that it belongs to. To switch, stop its writers and run
      the second command.

URLs:
  redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]
  rediss://HOST:PORT?cacert=FILE[&cert=FILE&key=FILE]
  redis+sentinel://HOST:PORT[,HOST:PORT...]/NAME[?sentinel-password=PASSWORD]";

/// Import an RDB file or an AOF, or replicate from a running Redis or Valkey until the cut-over.
#[derive(Debug, Args)]
#[command(after_help = IMPORT_EXAMPLES)]
pub struct Import {
    /// An RDB file, an AOF (file, directory or manifest), - for standard input, or the URL of a server
    #[arg(required_unless_present = "finish")]
    pub(crate) source: Option<String>,

    /// Any node of the cluster
    #[arg(long, value_name = "HOST:PORT|URL")]
    pub(crate) into: String,

    /// Finish once writes to the source have stopped, replication has caught up, and both sides are equal
    #[arg(long)]
    pub(crate) cut_over: bool,

    /// Finish an import without its source, keeping the data received so far
    #[arg(long, conflicts_with_all = ["source", "cut_over", "anew"])]
    pub(crate) finish: bool,

    /// Restart an unfinished import, optionally from another source. A running server as the source replaces
    /// all keys
    #[arg(long)]
    pub(crate) anew: bool,

    /// Continue after a change whose outcome is unknown. First stop the earlier importer, and check that all
    /// nodes of all regions respond
    #[arg(long)]
    pub(crate) nodes_checked: bool,

    /// Import a file into a cluster that already has keys. Keys with the same names are replaced
    #[arg(long)]
    pub(crate) merge: bool,

    /// Also import function libraries
    #[arg(long)]
    pub(crate) functions: bool,

    /// Also import the ACL users of a running server
    #[arg(long)]
    pub(crate) users: bool,

    /// Report and skip what Quorate cannot load or execute, such as time series
    #[arg(long)]
    pub(crate) skip_unsupported: bool,

    /// Verify only about N keys at the end, unless the import may have lost a key
    #[arg(long, value_name = "N")]
    pub(crate) samples: Option<u64>,

    /// Password of the source, unless its URL has one
    #[arg(long, value_name = "PASSWORD", env = "QUORATE_SOURCE_PASSWORD", hide_env_values = true)]
    pub(crate) source_password: Option<String>,

    /// If the source is a replica: its primary, whose last write it must have before the cut-over. HOST:PORT
    /// uses the login of the source. Without this option, the cut-over only waits for a heartbeat
    #[arg(long, value_name = "HOST:PORT|URL", conflicts_with = "finish")]
    pub(crate) source_primary: Option<String>,

    #[command(flatten)]
    pub(crate) login: LoginOptions,
}

/// Export a consistent snapshot of all keys to an RDB file that Redis and Valkey can load.
#[derive(Debug, Args)]
pub struct Export {
    /// The RDB file to create
    pub(crate) file: PathBuf,

    /// Any node of the cluster
    #[arg(long, value_name = "HOST:PORT|URL", required_unless_present = "from")]
    pub(crate) addr: Option<String>,

    /// Instead of --addr: a backup file, a backup directory, s3://BUCKET/PREFIX, or a copy of a data
    /// directory
    #[arg(long, value_name = "BACKUP", conflicts_with = "addr")]
    pub(crate) from: Option<String>,

    /// Skip what Redis 7.2 does not support: locks, work queues, TTLs of fields and members, stream settings
    /// and producers
    #[arg(long)]
    pub(crate) skip_unsupported: bool,

    /// Skip JSON documents and Bloom and cuckoo filters, for a server without those modules
    #[arg(long)]
    pub(crate) skip_modules: bool,

    #[command(flatten)]
    pub(crate) read: quorate_backup::location::ReadOptions,

    #[command(flatten)]
    pub(crate) login: LoginOptions,
}

/// List the keys that differ between two servers. Exits with 1 if there are any.
#[derive(Debug, Args)]
pub struct Compare {
    /// Quorate, Redis or Valkey: HOST:PORT, or a URL as for `quorate import`
    pub(crate) a: String,

    /// The second server, in the same format
    pub(crate) b: String,

    /// Compare only about N random keys of each server, instead of all
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) samples: Option<u64>,

    /// Maximum keys per second; 0 means no limit
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub(crate) rate: u64,

    /// Skip the types and stream settings that only one of the servers supports
    #[arg(long)]
    pub(crate) skip_unsupported: bool,

    /// Skip JSON documents and Bloom and cuckoo filters
    #[arg(long)]
    pub(crate) skip_modules: bool,

    /// Password of A, unless its URL has one
    #[arg(long, value_name = "PASSWORD", env = "QUORATE_PASSWORD_A", hide_env_values = true)]
    pub(crate) password_a: Option<String>,

    /// Password of B, unless its URL has one
    #[arg(long, value_name = "PASSWORD", env = "QUORATE_PASSWORD_B", hide_env_values = true)]
    pub(crate) password_b: Option<String>,
}
