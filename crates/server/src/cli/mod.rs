//! The top-level command line. Each subcommand defines its own options. `manual` generates completions and
//! man pages.

pub(crate) mod manual;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use quorate_backup::cli::{Backup, Recover, Restore};
use quorate_local::dev::Dev;
use quorate_tls::ca::TlsCommand;
use quorate_torture::cli::Torture;
use quorate_transfer::options::{Compare, Export, Import};

use crate::startup::flags::Server;
use crate::subcommands::check::Check;
use crate::subcommands::region::Region;
use crate::subcommands::replay::Replay;
use crate::subcommands::status::Status;
use crate::subcommands::upgrade::Upgrade;

const EXAMPLES: &str = "\
Examples:
  quorate server                                     run a single durable node on port 6379
  quorate server --listen 10.0.0.2:6379 --join 10.0.0.1:6379 --cluster-secret-file cluster-secret
                                                     add a node to the cluster of 10.0.0.1
  quorate dev                                        run a local 3-node cluster on ports 7001 to 7003
  quorate demo                                       watch a leader failover
  quorate torture                                    inject faults into a local cluster and check its guarantees
  quorate status --addr 127.0.0.1:7001               show the status of a cluster

Any Redis client can connect to any node.";

/// A Redis-compatible database, replicated with Raft, that is strongly consistent and never loses an
/// acknowledged write.
#[derive(Debug, Parser)]
#[command(
    name = "quorate",
    version = env!("QUORATE_VERSION"),
    after_help = EXAMPLES,
    disable_help_subcommand = true
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node.
    Server(Server),
    /// Run a stateless proxy that gives the cluster a single address and load-balances reads.
    Proxy(crate::subcommands::proxy::Command),
    /// Run a local development cluster in the foreground.
    Dev(Dev),
    /// Demonstrate a failover: kill the leader of a local cluster under load, measure the pause and verify
    /// that no write is lost.
    Demo(quorate_local::demo::Options),
    /// Inject faults into a local cluster and check its guarantees. Exits with 1 on a violation.
    Torture(Torture),
    /// Show the status of a cluster. Exits with 1 if it has no leader, no node is ready, or it is
    /// unreachable.
    Status(Status),
    /// Check that this host and the cluster are ready for production or an upgrade. Exits with 0 only if all
    /// checks pass.
    Check(Check),
    /// Print a shell completion script.
    Completions(Completions),
    /// Generate the man pages.
    #[command(hide = true)]
    Manual(Manual),
    /// Create a private CA and TLS certificates for nodes and users.
    #[command(subcommand)]
    Tls(TlsCommand),
    /// Show when the cluster version will be raised after a rolling upgrade, or raise it now.
    Upgrade(Upgrade),
    /// Take a full backup of a running cluster.
    Backup(Backup),
    /// Inspect backups, restore a new cluster (also to a point in time), or restore individual keys.
    Restore(Restore),
    /// Import a Redis or Valkey data file, or replicate from a running server until cutover.
    Import(Import),
    /// Export a consistent snapshot of all keys as an RDB file for Redis or Valkey.
    Export(Export),
    /// List the keys that differ between two servers. Exits with 1 if there are any.
    Compare(Compare),
    /// Inspect the data directory of a stopped node, or force a new cluster from it after permanent quorum
    /// loss (unsafe recovery).
    Recover(Recover),
    /// Apply the writes that a takeover or a recovery has lost. Exits with 1 if one fails.
    Replay(Replay),
    Region(Region),
}

/// Print a shell completion script.
#[derive(Debug, Args)]
pub(crate) struct Completions {
    /// Shell to generate completions for
    pub(crate) shell: clap_complete::Shell,
}

/// Generate the man pages.
#[derive(Debug, Args)]
pub(crate) struct Manual {
    /// Output directory
    pub(crate) dir: PathBuf,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::startup::args::Role;
    use quorate_torture::{FaultKind, NetworkKind, Target};

    fn server(args: &str) -> Result<Server, String> {
        let words = ["quorate", "server"].into_iter().chain(args.split_ascii_whitespace());
        match Cli::try_parse_from(words).map_err(|error| error.to_string())?.command {
            Command::Server(server) => Ok(server),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_clap_definition_is_valid() {
        <Cli as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn a_server_needs_no_arguments() {
        let server = server("").unwrap();
        assert_eq!((server.role, server.zone.as_deref(), server.node_id), (None, None, None));
        assert!(server.join.is_empty() && server.listen.is_none());
    }

    #[test]
    fn server_options_are_parsed() {
        let server = server(
            "--config q.toml --listen 127.0.0.1:7001 --data-dir d --http-listen 127.0.0.1:9999 --join a:1 \
             --join b:2 --zone z1 --role reader --node-id 4 --announce host:7001 --set a=b --set c=d",
        )
        .unwrap();
        assert_eq!(server.join, ["a:1", "b:2"]);
        assert_eq!(server.set, ["a=b", "c=d"]);
        assert_eq!(
            (server.role, server.zone.as_deref(), server.node_id),
            (Some(Role::Reader), Some("z1"), Some(4))
        );
    }

    #[test]
    fn roles_that_do_not_exist_are_refused_with_a_reason() {
        assert!(server("--role judge").unwrap_err().contains("data, reader and witness"));
        assert!(server("--node-id 0").is_err());
    }

    #[test]
    fn dev_has_defaults() {
        let Command::Dev(dev) = Cli::try_parse_from(["quorate", "dev"]).unwrap().command else { panic!() };
        assert_eq!((dev.nodes, dev.port, dev.shards, dev.restart), (None, None, None, false));
    }

    #[test]
    fn torture_takes_all_faults_unless_some_are_named() {
        let parse = |args: &str| {
            let words = ["quorate", "torture"].into_iter().chain(args.split_ascii_whitespace());
            match Cli::try_parse_from(words).map_err(|error| error.to_string())?.command {
                Command::Torture(torture) => Ok(torture),
                other => Err(format!("{other:?}")),
            }
        };
        let all = parse("").unwrap();
        assert_eq!((all.seconds, all.nodes, all.clients, all.target), (60, 3, 16, Target::Quorate));
        assert_eq!((all.faults.len(), all.ignore_fsync), (0, false));
        let some = parse("--faults kill-all,one-way --target redis-sentinel --seed 3").unwrap();
        assert_eq!(some.faults, [FaultKind::KillAll, FaultKind::OneWay]);
        assert_eq!((some.target, some.seed), (Target::RedisSentinel, Some(3)));
        assert!(parse("--faults earthquake").unwrap_err().contains("one-way"), "the error lists the faults");
        assert_eq!(all.network, NetworkKind::Auto);
        assert_eq!(parse("--network namespaces").unwrap().network, NetworkKind::Namespaces);
        assert!(parse("--nodes 0").is_err());
    }

    #[test]
    fn recover_requires_a_dir_and_rejects_conflicting_options() {
        let parse = |args: &str| {
            let words = ["quorate", "recover"].into_iter().chain(args.split_ascii_whitespace());
            Cli::try_parse_from(words.collect::<Vec<_>>())
        };
        assert!(parse("").is_err());
        assert!(parse("--data-dir d --yes").is_err(), "nothing to confirm");
        assert!(parse("--data-dir d --accept-loss --yes --node-id 2").is_err(), "these options conflict");
        let Command::Recover(recover) = parse("--data-dir d --accept-loss --node-id 2").unwrap().command
        else {
            panic!()
        };
        assert_eq!(
            (recover.accept_loss, recover.node_id, recover.yes, recover.json),
            (true, Some(2), false, false)
        );
    }

    #[test]
    fn help_lists_the_subcommands() {
        let help = <Cli as clap::CommandFactory>::command().render_long_help().to_string();
        for word in ["server", "proxy", "dev", "demo", "torture", "status", "recover", "Examples:"] {
            assert!(help.contains(word), "{word}");
        }
    }
}
