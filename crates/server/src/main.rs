//! The `quorate` binary. It parses the command line and wires the other crates together.
//!
//! | module | contents |
//! |---|---|
//! | `cli` | the list of subcommands, shell completions and man pages |
//! | `startup` | options and configuration of `quorate server`, validated before the node starts |
//! | `node` | the threads of a running node, its startup and its shutdown |
//! | `process` | allocator, logging, signals, panics and resource limits |
//! | `subcommands` | `status`, `check`, `upgrade`, `region`, `replay` and `proxy` |
//!
//! The other subcommands are in `quorate_local` (`dev`, `demo`), `quorate_torture`, `quorate_backup`
//! (`backup`, `restore`, `recover`), `quorate_transfer` (`import`, `export`, `compare`) and `quorate_tls`.

mod cli;
mod node;
pub(crate) mod process;
pub(crate) mod startup;
pub(crate) mod subcommands;

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use quorate_backup::{recover, restore};
use quorate_client::address;
use quorate_env::{Random, real::RealRandom};
use quorate_local::{demo, dev, parent};
use quorate_replica::Contradicted;

use cli::{Cli, Command, manual};
use process::{allocator, logging, panics, signals};
use startup::args;
use subcommands::{check, proxy, region, replay, status, upgrade};

#[global_allocator]
static ALLOCATOR: allocator::CountingAllocator = allocator::CountingAllocator;

/// The exit code of a node that was removed from its cluster, or whose data directory was replaced. A
/// supervisor should not restart it.
const EXIT_REMOVED: u8 = 3;

fn main() -> ExitCode {
    panics::install();
    quorate_keyspace::set_lua_hash_key(std::array::from_fn(|_| RealRandom.next_u64()));
    let result = match parse().command {
        Command::Server(command) => server(&command).map(|()| ExitCode::SUCCESS),
        Command::Proxy(command) => proxy::run(&command).map(|()| ExitCode::SUCCESS),
        Command::Dev(command) => dev::run(&command),
        Command::Demo(options) => demo::run(&options),
        Command::Torture(command) => quorate_torture::run(&command),
        Command::Status(command) => status::run(&command),
        Command::Upgrade(command) => upgrade::run(&command),
        Command::Recover(command) => recover::run(&command),
        Command::Region(command) => region::run(&command),
        Command::Replay(command) => replay::run(&command),
        Command::Backup(command) => quorate_backup::run(&command).map(|()| ExitCode::SUCCESS),
        Command::Restore(command) => restore::run(&command),
        Command::Import(command) => quorate_transfer::import(&command),
        Command::Export(command) => quorate_transfer::export(&command),
        Command::Compare(command) => quorate_transfer::compare(&command),
        Command::Check(command) => check::run(&command),
        Command::Completions(command) => {
            manual::print_completions(&command);
            Ok(ExitCode::SUCCESS)
        }
        Command::Manual(command) => manual::write_man_pages(&command).map(|()| ExitCode::SUCCESS),
        Command::Tls(command) => quorate_tls::ca::run(&command).map(|()| ExitCode::SUCCESS),
    };
    process::log_limit::end_period();
    result.unwrap_or_else(|error| {
        // If stderr is closed, the exit code still reports the failure.
        let _ = writeln!(std::io::stderr(), "quorate: {}", without_passwords(&format!("{error:#}")));
        match is_caused_by::<quorate_cluster::Removed>(&error)
            || is_caused_by::<quorate_cluster::Superseded>(&error)
            || is_caused_by::<Contradicted>(&error)
        {
            true => ExitCode::from(EXIT_REMOVED),
            false => ExitCode::FAILURE,
        }
    })
}

fn parse() -> Cli {
    Cli::try_parse().unwrap_or_else(|error| {
        let (text, shown) = (error.to_string(), without_passwords(&error.to_string()));
        if text == shown {
            error.exit();
        }
        let _ = write!(std::io::stderr(), "{shown}");
        std::process::exit(error.exit_code())
    })
}

fn without_passwords(message: &str) -> String {
    address::without_passwords(message, std::env::args_os().filter_map(|word| word.into_string().ok()))
}

fn server(command: &startup::flags::Server) -> anyhow::Result<()> {
    // Keeps `used_memory` close to the RSS: see `process/allocator.rs`. Redis does the same.
    let no_huge_pages = rustix::thread::disable_transparent_huge_pages(true);
    parent::exit_with_parent()?;
    signals::ignore_sighup()?;
    let args = args::NodeArgs::resolve(command)?;
    let log_file = logging::start(&args.config)?;
    // Always `None` except in test builds.
    if let Some(warning) = quorate_inject::inject_from_environment().map_err(anyhow::Error::msg)? {
        tracing::error!("{warning}");
    }
    if let Err(error) = no_huge_pages {
        tracing::warn!(%error, "cannot disable transparent huge pages: the RSS may exceed used_memory");
    }
    process::large_blocks::start()?;
    args.log_startup();
    // The path is no longer known once an upgrade has replaced the file.
    let binary = std::env::current_exe();
    let result = run_with_large_stack(|| node::run(args, log_file));
    if let Err(error) = &result
        && let Some(remedy) = remedy_by_restart(error)
    {
        tracing::error!("{error:#}: this node restarts, and {remedy}");
        process::log_limit::end_period();
        let mut words = std::env::args_os();
        let mut again = std::process::Command::new(binary?);
        return Err(again.arg0(words.next().unwrap_or_default()).args(words).exec())
            .context("cannot restart");
    }
    result
}

/// What the next start does about an error, if a restart resolves it.
fn remedy_by_restart(error: &anyhow::Error) -> Option<&'static str> {
    if is_caused_by::<quorate_replica::Diverged>(error) {
        return Some("copies the shard from another node");
    }
    if is_caused_by::<quorate_cluster::HasClosedLogs>(error) {
        return Some("continues without them");
    }
    let contradicted = error.chain().find_map(|cause| Contradicted::of(cause.downcast_ref()?));
    if contradicted.is_some_and(|it| it.needs_restart) {
        return Some("lists the writes that only it has");
    }
    is_caused_by::<quorate_cluster::Fenced>(error).then_some("rejoins the cluster if it is still a member")
}

/// Whether an error is an I/O error that wraps an `E`.
fn is_caused_by<E: std::error::Error + 'static>(error: &anyhow::Error) -> bool {
    let io = error.chain().find_map(|cause| cause.downcast_ref::<std::io::Error>());
    io.and_then(std::io::Error::get_ref).is_some_and(|inner| inner.is::<E>())
}

/// Runs the node on a thread whose stack is large enough for every command. The main thread's stack size
/// depends on `ulimit -s`.
#[allow(clippy::disallowed_methods, reason = "the server binary creates the threads")]
fn run_with_large_stack(run: impl FnOnce() -> anyhow::Result<()> + Send) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let thread =
            std::thread::Builder::new().name("node".to_owned()).stack_size(quorate_replica::STACK_BYTES);
        let node = thread.spawn_scoped(scope, run).context("cannot start the node thread")?;
        node.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
