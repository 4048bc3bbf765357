//! `quorate upgrade`: shows or raises the cluster version after a rolling upgrade.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use quorate_client::login::LoginOptions;

/// Long enough for the leader to query all nodes and apply the entry that raises the cluster version.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends QUORATE UPGRADE and prints the leader's reply.
pub(crate) fn run(command: &Upgrade) -> anyhow::Result<ExitCode> {
    let (addr, login) = command.login.resolve("--addr", &command.addr)?;
    let mut client =
        login.open(&addr, REPLY_TIMEOUT).with_context(|| format!("the node {addr} is unreachable"))?;
    let words: &[&str] = if command.now { &["QUORATE", "UPGRADE", "NOW"] } else { &["QUORATE", "UPGRADE"] };
    let reply = client.call(words)?;
    if let Some(why) = reply.as_error() {
        anyhow::bail!("{}", why.strip_prefix("ERR ").unwrap_or(why));
    }
    writeln!(io::stdout(), "{}", reply.as_str().unwrap_or_default())?;
    Ok(ExitCode::SUCCESS)
}

/// Show when the cluster version will be raised after a rolling upgrade, or raise it now.
///
/// Until it is raised, each node can be rolled back to its previous release. Exits with 1 if --now is
/// refused.
#[derive(Debug, Args)]
pub(crate) struct Upgrade {
    /// Address of any node of the cluster
    #[arg(long, value_name = "HOST:PORT|URL", default_value = "127.0.0.1:6379")]
    pub(crate) addr: String,

    /// Raise the cluster version now. Nodes cannot be rolled back afterwards
    #[arg(long)]
    pub(crate) now: bool,

    #[command(flatten)]
    pub(crate) login: LoginOptions,
}
