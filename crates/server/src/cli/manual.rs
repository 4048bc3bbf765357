//! Generates shell completions and man pages, for packaging.
#![allow(clippy::disallowed_methods, reason = "a tool that writes files for packages")]

use std::io;

use anyhow::Context;
use clap::CommandFactory;

use super::{Cli, Completions, Manual};

/// Prints the completion script to stdout.
pub(crate) fn print_completions(command: &Completions) {
    clap_complete::generate(command.shell, &mut Cli::command(), "quorate", &mut io::stdout());
}

/// Writes one man page for the binary and one for each subcommand.
pub(crate) fn write_man_pages(command: &Manual) -> anyhow::Result<()> {
    std::fs::create_dir_all(&command.dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), &command.dir))
        .with_context(|| format!("cannot write to {}", command.dir.display()))
}
