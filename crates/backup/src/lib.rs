//! Backup and restore: `quorate backup`, `quorate restore`, `quorate recover`, and the continuous backups
//! that a cluster takes of itself when `backup-to` is set.
//!
//! A backup location is a directory or an S3 bucket. It holds base backups (snapshots of all shards) and the
//! archived Raft log after them. This crate writes and reads the location, and provides the commands.
//! Point-in-time recovery and unsafe recovery themselves are in `crates/replica/src/recovery/`.
//!
//! | module | contents |
//! |---|---|
//! | [`cli`], `time` | command-line options; parsing of `--time` |
//! | `schedule` | chooses the node that ships backups, and runs the shipper there |
//! | `retention` | the log that every node retains for the shipper |
//! | `shipper` | log shipping, scheduling of base backups, periodic checks of the location |
//! | `chain` | the files that a restore needs |
//! | `expiry` | the files that have expired, and their removal |
//! | `history`, `positions` | whether the files are the cluster's own history; the identity of a base backup |
//! | `runtime`, `memory_store` | threads, or the event loop and the location of a simulated node |
//! | `window` | how far back a restore can go |
//! | `cluster_clock` | the time for file names, retention and status |
//! | `source` | the node that snapshots and log entries are read from |
//! | `saver`, `compression` | writing one file; zstd and age |
//! | `listing`, `store`, `bucket`, `s3`, `http` | the contents of a location; access to a directory or to S3 |
//! | `progress` | statistics and warnings for status and metrics |
//! | [`location`] | opens a location, a backup or a data directory for reading |
//! | [`restore`], [`recover`] | `quorate restore` and `quorate recover` |
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "backups use real sockets, files and clocks, in a separate process or on their own threads"
)]

mod bucket;
mod chain;
pub mod cli;
mod cluster_clock;
pub(crate) mod compression;
mod expiry;
mod history;
mod http;
mod listing;
pub mod location;
mod memory_store;
mod positions;
mod progress;
pub mod recover;
pub mod restore;
mod retention;
mod runtime;
mod s3;
mod saver;
mod schedule;
mod shipper;
mod source;
mod store;
pub(crate) mod time;
mod window;

use std::cell::RefCell;
use std::convert::Infallible;
use std::io::{self, Write};
use std::sync::atomic::AtomicBool;
use std::{fs, thread};

use anyhow::Context;
use quorate_client::admin;
use quorate_client::login::Login;
use quorate_replica::backup::log_archive::Name;

use cluster_clock::ClusterClock;
use compression::Recipients;
use expiry::Policy;
use history::{ChainEnds, Relation};
use listing::{Listing, write_head};
use runtime::block_on;
use saver::Saver;
use shipper::POLL_INTERVAL;
use source::{RemoteSource, Snapshot, Source};
use store::Store;

pub use compression::check_recipients;
pub use memory_store::MemoryStore;
pub use progress::{BackupStats, Progress};
pub use s3::Credentials;
pub use schedule::{Schedule, run_schedule, run_simulated_schedule};
pub use store::check_location;
pub use window::RestorableWindow;

/// Runs `quorate backup`: takes one base backup or, with `--follow`, ships the log continuously.
pub fn run(command: &cli::Backup) -> anyhow::Result<()> {
    let (addr, login) = command.login.resolve("--addr", &command.addr)?;
    let store = Store::open(&command.to, command.credentials)?;
    if let Store::Directory(dir) = &store {
        fs::create_dir_all(dir).with_context(|| format!("cannot create the directory {}", dir.display()))?;
    }
    store.remove_abandoned()?;

    let saver = Saver {
        store,
        recipients: Recipients::parse(command.encrypt_to.iter().map(String::as_str))?,
        policy: Policy::of_command(command.keep.map(|keep| keep as usize), command.follow),
        rate: command.rate,
        progress: Progress::default(),
        clock: ClusterClock::default(),
    };
    if command.follow {
        let Err(error) = follow(&login, addr, &saver);
        return Err(error);
    }
    back_up_once(command, &saver, &login, &addr)
}

/// Takes one base backup, and then applies `--keep`.
fn back_up_once(command: &cli::Backup, saver: &Saver, login: &Login, addr: &str) -> anyhow::Result<()> {
    let mut source = RemoteSource::connect(login, addr)?;
    block_on(source.check_contact(&saver.clock))?;
    let earlier = block_on(leave_foreign_chain(&saver.store, &mut source))?;
    let previous = earlier.as_ref().and_then(Listing::highest_base);
    let (positions, bytes) = block_on(save_base(saver, source.snapshot(), previous, login, addr))?;
    let name = &positions[0];
    if let Store::Bucket(_) = saver.store {
        write_head(&saver.store, &[name], None, None)?;
    }

    let what = match positions.len() {
        1 => format!("everything up to entry {}", name.last),
        shards => format!("everything in {shards} shards"),
    };
    writeln!(io::stdout(), "{}: {bytes} bytes, {what}", saver.store.display_path(&name.to_string()))?;

    // Old backups go only after the new one is complete.
    if command.keep.is_some() {
        // In a chain of another history, the new backup could pass for the oldest.
        anyhow::ensure!(
            earlier.is_some(),
            "the backup is complete, but old backups were not removed (--keep), because they are not checked"
        );
        let removed = Listing::read(&saver.store, Some(&name.cluster))
            .and_then(|mut all| saver.remove_expired(&mut all, &AtomicBool::new(false)));
        removed.context("the backup is complete, but old backups could not be removed (--keep)")?;
    }
    Ok(())
}

/// Writes one base backup to an empty local directory.
pub fn back_up_to(login: &Login, addr: &str, dir: &std::path::Path) -> anyhow::Result<()> {
    let store = Store::Directory(dir.to_owned());
    let recipients = Recipients::parse(std::iter::empty())?;
    let saver = Saver {
        store,
        recipients,
        policy: Policy::All,
        rate: u32::MAX,
        progress: Progress::default(),
        clock: ClusterClock::default(),
    };
    block_on(save_base(&saver, RemoteSource::connect(login, addr)?.snapshot(), None, login, addr))?;
    Ok(())
}

/// Starts a new chain if the location has another history. Backups are ordered by index, so in the old chain
/// a new one could pass for the oldest: a restore would ignore it, and `--keep` would remove it. Returns
/// the files of the chain that the backup joins, or `None` if the location cannot be listed.
async fn leave_foreign_chain(store: &Store, source: &mut impl Source) -> anyhow::Result<Option<Listing>> {
    let chain = source.cluster().await?;
    let listing = match Listing::read(store, Some(&chain)) {
        Ok(listing) => listing,
        // The credentials may permit only writing.
        Err(error) => {
            writeln!(io::stderr(), "quorate: earlier backups are not checked: {error:#}")?;
            return Ok(None);
        }
    };

    let ends = ChainEnds::compare(store, &listing, source).await?;
    if let Some(foreign) = ends.find(Relation::Foreign) {
        source.leave_chain(&chain).await?;
        let warning = history::describe_fork(&chain, &source.cluster().await?, foreign);
        writeln!(io::stderr(), "quorate: {warning}")?;
        return Ok(Some(Listing::default()));
    }
    anyhow::ensure!(
        ends.find(Relation::Pending).is_none(),
        "the node has not reached the end of the files in the location: try again, or use another node. \
         After a volume restore, use an empty location"
    );
    Ok(Some(listing))
}

/// Writes one base backup, whose name sorts after `previous`. Returns its positions, and its size before
/// compression.
async fn save_base(
    saver: &Saver,
    mut snapshot: impl Snapshot,
    previous: Option<&Name>,
    login: &Login,
    addr: &str,
) -> anyhow::Result<(Vec<Name>, u64)> {
    let upload = saver.upload(&mut snapshot, previous, &AtomicBool::new(false), |_| {}).await?;

    // A connection that was idle during the upload may have been closed.
    let mut source = RemoteSource::connect(login, addr)?;
    let mut ids = Vec::new();
    for position in &upload.positions {
        ids.push(history::identify(&mut source, position).await?);
    }

    let saved = (upload.positions.clone(), upload.bytes);
    saver.publish(upload, &ids)?;
    Ok(saved)
}

/// Ships the log indefinitely, and switches to another node after an error. Returns the error only if nothing
/// has succeeded yet.
fn follow(login: &Login, addr: String, saver: &Saver) -> anyhow::Result<Infallible> {
    watch_for_stalls(saver.progress.clone(), saver.store.display_path(""))?;

    // The shipper calls this in each round. It prints the new warnings, and lets the shipper keep running.
    let warned = RefCell::new(BackupStats::default().warnings);
    let print_warnings = || {
        saver.progress.set_active();
        let before = warned.replace(saver.progress.stats().warnings);
        for (_, warning) in warned.borrow().iter().filter(|(subject, _)| !before.contains_key(subject)) {
            let _ = writeln!(io::stderr(), "quorate: {warning}");
        }
        true
    };

    // The first one is the node in use.
    let mut nodes = vec![addr];
    let mut last_error = String::new();
    let mut has_worked = false;
    loop {
        saver.progress.set_active();
        let done = connect_to_first(login, &mut nodes).and_then(|mut source| {
            block_on(source.check_contact(&saver.clock))?;
            block_on(shipper::follow(saver, &mut source, &print_warnings, has_worked))
        });
        // The shipper ends without an error when the cluster starts a new chain.
        let Err(error) = done else { continue };

        let BackupStats { shipped, complete_ms, backups, .. } = saver.progress.stats();
        has_worked |= backups > 0 || complete_ms.is_some() || shipped.iter().any(Option::is_some);
        if !has_worked {
            return Err(error);
        }

        let text = format!("{error:#}");
        if text != last_error {
            writeln!(io::stderr(), "quorate: {text}; trying another node")?;
            last_error = text;
        }
        nodes.rotate_left(1);
        thread::sleep(POLL_INTERVAL);
    }
}

/// Starts a thread that prints a warning whenever the shipper stalls.
fn watch_for_stalls(progress: Progress, location: String) -> io::Result<()> {
    let watch = move || {
        let mut was_stalled = false;
        loop {
            thread::sleep(POLL_INTERVAL);
            let warning = progress.stats().stall_warning(&location);
            if let Some(warning) = warning.as_ref().filter(|_| !was_stalled) {
                let _ = writeln!(io::stderr(), "quorate: {warning}");
            }
            was_stalled = warning.is_some();
        }
    };
    thread::Builder::new().name("backup-watch".to_owned()).spawn(watch).map(drop)
}

/// Connects to the first of `nodes`, and replaces the others with the members that it lists.
fn connect_to_first<'a>(login: &'a Login, nodes: &mut Vec<String>) -> anyhow::Result<RemoteSource<'a>> {
    let first = nodes[0].clone();
    let mut source = RemoteSource::connect(login, &first)?;
    let members = admin::members(source.client())?.into_iter().map(|member| member.addr);

    nodes.truncate(1);
    nodes.extend(members.filter(|member| *member != first));
    Ok(source)
}
