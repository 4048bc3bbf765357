//! The options of `quorate server`.

use std::path::PathBuf;

use clap::Args;
use clap::builder::FalseyValueParser;
use quorate_cluster::NODE_ID_MAX;

use super::args::Role;
use super::sources::parse_kept;

pub(crate) const SERVER_EXAMPLES: &str = "\
Examples:
  quorate server
      Run a single durable node. Clients connect to 127.0.0.1:6379, and HTTP is on 127.0.0.1:9379.

  quorate server --listen 10.0.0.1:6379 --data-dir /var/lib/quorate
  quorate server --listen 10.0.0.2:6379 --data-dir /var/lib/quorate --join 10.0.0.1:6379 --cluster-secret-file secret
  quorate server --listen 10.0.0.3:6379 --data-dir /var/lib/quorate --join 10.0.0.1:6379 --cluster-secret-file secret
      Run a replicated cluster, one command per host. With three nodes it tolerates the loss of any one. The file
      `secret` is a copy of /var/lib/quorate/cluster-secret, which the first node generates when it creates the cluster.

  quorate server --config quorate.toml --set appendfsync=everysec
      The command line overrides the environment (QUORATE_APPENDFSYNC=everysec), which overrides the file.
      Options can also be set as parameters. See docs/reference/parameters.md for the full list.

  quorate server --config /etc/redis/redis.conf
      Use an unmodified Redis configuration file. Directives that do not apply to Quorate are logged.

The cluster bus listens on the client port + 10000. SIGTERM shuts the node down gracefully. A second one ends the wait of
shutdown-drain or, if there is none, exits at once.";

/// Run a node.
///
/// A single node is a complete, durable database. Start a second and a third with --join to replicate it.
#[derive(Debug, Clone, Default, Args)]
#[command(after_help = SERVER_EXAMPLES)]
pub(crate) struct Server {
    /// Listen address for clients [default: 127.0.0.1:6379]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Addresses")]
    pub(crate) listen: Option<String>,

    /// Listen address for HTTP: /health/live, /health/ready, /status, /metrics, /dashboard [default: the
    /// client port + 3000]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Addresses")]
    pub(crate) http_listen: Option<String>,

    /// Address to advertise to clients and other nodes, if it differs from the listen address. The
    /// cluster-announce-* parameters set separate addresses for the cluster bus and HTTP
    #[arg(long, value_name = "HOST:PORT", help_heading = "Addresses")]
    pub(crate) announce: Option<String>,

    /// Data directory, created if missing [default: ./quorate-data]
    #[arg(long, value_name = "DIR", help_heading = "Storage")]
    pub(crate) data_dir: Option<PathBuf>,

    /// Client address of a node in the cluster to join; may be repeated. Append @PORT if its bus port is not
    /// the client port + 10000. A node that is already a member stays in its cluster, and uses these
    /// addresses only to find members that have moved
    #[arg(long, value_name = "HOST:PORT[@PORT]", help_heading = "Cluster")]
    pub(crate) join: Vec<String>,

    /// File with the cluster's shared secret: a copy of DIR/cluster-secret from any member. Required to join.
    /// The first node generates a secret, and every member stores it in its data directory
    #[arg(long, value_name = "FILE", help_heading = "Cluster")]
    pub(crate) cluster_secret_file: Option<PathBuf>,

    /// Create a new cluster immediately if DIR is empty. By default the node first waits 0.5 s in case an
    /// existing cluster expects a member at this address
    #[arg(long, env = "QUORATE_FOUND", value_parser = FalseyValueParser::new(), help_heading = "Cluster")]
    pub(crate) found: bool,

    /// If DIR is empty and every node in --join confirms that it has no data either, create the cluster;
    /// otherwise join it. --join must list all other initial nodes by their advertised addresses
    #[arg(long, env = "QUORATE_BOOTSTRAP", value_parser = FalseyValueParser::new(), help_heading = "Cluster")]
    pub(crate) bootstrap: bool,

    /// For a node with a stable address, as in a StatefulSet. After joining, remove the previous member with
    /// this address. After being removed, join as a new member at the next start and keep the old data in
    /// dropped-N
    #[arg(long, env = "QUORATE_REJOIN", value_parser = FalseyValueParser::new(), help_heading = "Cluster")]
    pub(crate) rejoin: bool,

    /// Refuse to start unless DIR holds a node's data, regardless of other options. Use it for a service
    /// after its first start, where an empty DIR means that the disk is not mounted
    #[arg(long, env = "QUORATE_EXISTING", value_parser = FalseyValueParser::new(), help_heading = "Cluster")]
    pub(crate) existing: bool,

    /// Confirm that DIR was moved here and that the original will never run again. Needed only once
    #[arg(long, help_heading = "Cluster")]
    pub(crate) moved: bool,

    /// Failure domain of this node, such as a rack or an availability zone [default: its previous zone]
    #[arg(long, value_name = "NAME", help_heading = "Cluster")]
    pub(crate) zone: Option<String>,

    /// data: can vote and become leader; reader: a non-voting read replica; witness: votes and stores the
    /// Raft log, but holds no data [default: its previous role, or data]
    #[arg(long, value_name = "ROLE", value_parser = parse_role, help_heading = "Cluster")]
    pub(crate) role: Option<Role>,

    /// Number of shards. Only used by the node that creates the cluster [default: 1]
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..=128),
        help_heading = "Cluster"
    )]
    pub(crate) shards: Option<u16>,

    /// ID of this node in the cluster [default: the next free ID]
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..=NODE_ID_MAX),
        help_heading = "Cluster"
    )]
    pub(crate) node_id: Option<u64>,

    /// Region of this node. The region of the voters is the primary, and a second region is its standby
    /// [default: its previous region]
    #[arg(long, value_name = "NAME", help_heading = "Regions")]
    pub(crate) region: Option<String>,

    /// Join the standby region of the cluster that has a node at this client address; may be repeated. Like
    /// --join, but needs --region
    #[arg(long, value_name = "HOST:PORT[@PORT]", help_heading = "Regions")]
    pub(crate) follow: Vec<String>,

    /// Client address of the arbiter, a separate cluster at a third site; may be repeated. The standby region
    /// then takes over automatically. Give it to all nodes. With rediss:// before it, the connection uses TLS
    #[arg(long, value_name = "HOST:PORT", help_heading = "Regions")]
    pub(crate) region_arbiter: Vec<String>,

    /// Number of CPU cores for client connections and for applying heavy writes of different shards in
    /// parallel [default: all cores, at most 8]
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..=64),
        help_heading = "Configuration"
    )]
    pub(crate) cores: Option<u16>,

    /// Cache an HTTP origin under a key prefix: read missing keys through from it, and forward writes to it;
    /// may be repeated
    #[arg(long, value_name = "PREFIX URL [ttl=MS] [write=behind|through]", help_heading = "Configuration")]
    pub(crate) origin: Vec<String>,

    /// Configuration file, in TOML or redis.conf format
    #[arg(long, value_name = "FILE", env = "QUORATE_CONFIG", help_heading = "Configuration")]
    pub(crate) config: Option<PathBuf>,

    /// Set a parameter; may be repeated
    #[arg(long, value_name = "NAME=VALUE", help_heading = "Configuration")]
    pub(crate) set: Vec<String>,

    /// Keep the cluster's current value of these cluster-wide parameters (or of cluster-secret), and only
    /// warn if the configured value changes
    #[arg(
        long,
        value_name = "NAME,...",
        env = "QUORATE_KEEP",
        value_delimiter = ',',
        value_parser = parse_kept,
        help_heading = "Configuration"
    )]
    pub(crate) keep: Vec<&'static str>,
}

pub(crate) fn parse_role(text: &str) -> Result<Role, String> {
    match text {
        "data" => Ok(Role::Data),
        "reader" => Ok(Role::Reader),
        "witness" => Ok(Role::Witness),
        _ => Err("the roles are data, reader and witness".into()),
    }
}
