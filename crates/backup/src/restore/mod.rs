//! `quorate restore`: verifies backups, and restores them into a new cluster. `keys` restores keys into a
//! running cluster. `keys_file` writes all keys to a file, for a new cluster that starts without them.

pub(crate) mod keys;
mod keys_file;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use quorate_env::calendar::utc;
use quorate_env::{Env, real, wall_ms};
use quorate_keyspace::Keyspace;
use quorate_replica::recovery::point_in_time::{self, RecoverySource, RecoveryTarget, Remark, Verified};
use quorate_replica::recovery::predecessor::Predecessor;
use quorate_replica::recovery::restore::restore_replacing;
use quorate_replica::{LOG_AHEAD_MS_MAX, Secret};

use crate::recover::{if_incomplete, print_deletions};
use crate::{cli, location};

/// Runs `quorate restore`.
pub fn run(command: &cli::Restore) -> anyhow::Result<ExitCode> {
    // Always `None` except in test builds.
    if let Some(warning) = quorate_inject::inject_from_environment().map_err(anyhow::Error::msg)? {
        writeln!(io::stderr(), "quorate: {warning}")?;
    }
    let env = real::env().context("cannot start the disk threads")?;

    if command.deletions {
        let Opened { source, .. } = open_source(&env, command)?;
        return print_deletions(&point_in_time::find_mass_deletions(&env, source)?, false);
    }
    if command.verify {
        return verify(&env, command);
    }
    if let (Some(into), Some(pattern)) = (&command.into, &command.pattern) {
        keys::run(command, into, pattern, || load_keys(&env, command))?;
    } else {
        restore_cluster(&env, command)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Restores the state into a new cluster. Without `--data-dir`, only describes it.
fn restore_cluster(env: &Env, command: &cli::Restore) -> anyhow::Result<()> {
    // A wrong argument is reported before a large backup is read.
    if let Some(dir) = &command.data_dir {
        quorate_replica::recovery::restore::check_empty(env, dir)?;
    }
    let mut predecessor = command.replace.as_deref().map(cluster_with_secret_in).transpose()?;
    if let (Some(dir), Some(path)) = (&command.data_dir, &command.keys_to) {
        ensure!(
            !std::path::absolute(path)?.starts_with(std::path::absolute(dir)?),
            "--keys-to must be outside of --data-dir"
        );
    }

    let Opened { source, mut condition } = open_source(env, command)?;
    if let RecoverySource::Backups(archive) = &source {
        predecessor = predecessor.map(|it| it.with_chain(archive.chain()));
    }

    if let (Some(dir), Some(path)) = (&command.data_dir, &command.keys_to) {
        let reset_ms = command.reset_time.then(wall_ms);
        let mut note = |remark| print_remark(&remark, &mut condition);
        let (state, keys) = keys_file::write(env, source, target(command), reset_ms, path, &mut note)?;
        warn_if_ahead(&state);
        let found = summary(&state, keys, condition);
        // The file fits only this attempt, and would make the next one fail.
        let created =
            create_cluster(env, state, dir, predecessor).inspect_err(|_| drop(std::fs::remove_file(path)))?;
        writeln!(
            io::stdout(),
            "{found}\n\
             {created}\n\
             The cluster starts without keys, and replies LOADING. When all nodes have joined and the shards \
             are spread, load the keys: redis-cli --pipe --pipe-timeout 0 < {}",
            path.display()
        )?;
        return Ok(());
    }

    let mut state = load_state(env, source, command, &mut condition)?;
    if command.reset_time {
        reset_time(&mut state, wall_ms());
    }
    warn_if_ahead(&state);
    let found = describe(&state, wall_ms(), condition);
    let then = match &command.data_dir {
        None => {
            "Nothing was written. Use --data-dir DIR to restore this state into a new cluster.".to_owned()
        }
        Some(dir) => create_cluster(env, state, dir, predecessor)?,
    };
    writeln!(io::stdout(), "{found}\n{then}")?;
    Ok(())
}

/// Executes `--reset-time`, and reports what it has changed.
fn reset_time(state: &mut Keyspace, now_ms: u64) {
    let before_ms = state.time_ms();
    state.reset_time(now_ms);
    print_note(if before_ms > now_ms {
        format!("the log's time is set back from {} to {}", utc(before_ms), utc(now_ms))
    } else {
        format!("the log's time, {}, is not ahead of this host's clock, and stays", utc(before_ms))
    });
}

fn warn_if_ahead(state: &Keyspace) {
    if state.time_ms() > wall_ms() + LOG_AHEAD_MS_MAX {
        print_note(format!(
            "the log's time, {}, is ahead of this host's clock. Until then, nothing expires in a cluster \
             with this state. If the clock is right, restore with --reset-time: see \
             docs/operations/runbooks/wrong-clock.md",
            utc(state.time_ms())
        ));
    }
}

fn cluster_with_secret_in(file: &Path) -> anyhow::Result<Predecessor> {
    match std::fs::read(file).map_err(|error| error.to_string()).and_then(|bytes| Secret::parse(&bytes)) {
        Ok(secret) => Ok(Predecessor::with_secret(secret)),
        Err(why) => {
            bail!("--replace needs the file cluster-secret of the old cluster: {}: {why}", file.display())
        }
    }
}

/// What a restore reads from.
struct Opened {
    source: RecoverySource,
    /// The first word of the summary: `whole`, `partial` or `damaged`.
    condition: &'static str,
}

/// Opens the source, and warns of each data directory whose log is damaged.
fn open_source(env: &Env, command: &cli::Restore) -> anyhow::Result<Opened> {
    let first = Path::new(&command.from);
    let source = match &command.more[..] {
        [] => location::open(env, &command.from, &command.read)?,
        more => RecoverySource::Nodes(location::open_directories(env, first, more)?),
    };

    let dirs: Vec<&Path> = match &source {
        RecoverySource::Node(dir) => vec![dir.as_path()],
        RecoverySource::Nodes(_) => command.more.iter().map(PathBuf::as_path).chain([first]).collect(),
        RecoverySource::Backups(_) | RecoverySource::File(_) => Vec::new(),
    };
    let mut condition = "whole";
    for dir in dirs {
        if let Some(damage) = point_in_time::log_damage(env, dir)? {
            print_note(format!(
                "{damage}. Acknowledged writes may be missing: prefer another node's directory, or a backup"
            ));
            condition = "damaged";
        }
    }
    Ok(Opened { source, condition })
}

/// Runs `quorate restore --verify`. Fails if the location has a gap or a fault.
fn verify(env: &Env, command: &cli::Restore) -> anyhow::Result<ExitCode> {
    let Opened { source: RecoverySource::Backups(archive), mut condition } = open_source(env, command)?
    else {
        bail!("--verify needs a backup location")
    };

    let Verified { state, compared, daily, gaps, faults, has_log, is_unconfirmed, remarks } =
        point_in_time::verify(archive)?;
    for remark in &remarks {
        print_remark(remark, &mut condition);
    }
    if gaps.iter().any(|gap| gap.to_ms.is_none()) {
        condition = "partial";
    }
    let is_joining = state.check_not_joining().is_err();
    if is_joining {
        print_note("the newest state is that of an unfinished QUORATE REGION JOIN".to_owned());
        condition = "partial";
    }
    if is_unconfirmed {
        print_note(
            "the newest log files do not identify their history, as in releases up to 0.2.0. If the \
             cluster's volumes were ever restored, only a later base backup can show whether these files \
             join two histories"
                .to_owned(),
        );
    }

    let may_be_mixed = gaps.iter().any(|gap| gap.is_fork && (gap.to_ms.is_none() || is_unconfirmed));
    let condition = if may_be_mixed { "damaged" } else { condition };
    let mut lines = vec![describe(&state, wall_ms(), condition)];
    lines.push(match has_log {
        true => format!("Replaying the log reproduces what {compared} later backups hold."),
        false => "There is no archived log: only the base backups themselves can be restored.".to_owned(),
    });
    if daily > 0 {
        lines.push(format!(
            "{daily} older base backups, whose log has expired, can be restored by themselves."
        ));
    }
    lines.extend(gaps.iter().map(ToString::to_string).chain(faults.iter().cloned()));
    writeln!(io::stdout(), "{}", lines.join("\n"))?;

    ensure!(gaps.is_empty() && faults.is_empty() && !is_joining, "{} is incomplete or damaged", command.from);
    Ok(ExitCode::SUCCESS)
}

fn target(command: &cli::Restore) -> RecoveryTarget {
    match (command.time, command.before) {
        (Some(ms), _) => RecoveryTarget::Time(ms),
        (None, Some(point)) => RecoveryTarget::Before(point),
        (None, None) => RecoveryTarget::Newest,
    }
}

fn print_note(note: String) {
    let _ = writeln!(io::stderr(), "quorate: {note}");
}

/// Prints a remark. After an omission, the state is no longer `whole`.
fn print_remark(remark: &Remark, condition: &mut &'static str) {
    if matches!(remark, Remark::Omission(_)) && *condition == "whole" {
        *condition = "partial";
    }
    print_note(remark.to_string());
}

fn load_state(
    env: &Env,
    source: RecoverySource,
    command: &cli::Restore,
    condition: &mut &'static str,
) -> anyhow::Result<Keyspace> {
    let mut note = |remark| print_remark(&remark, condition);
    Ok(point_in_time::state_at_with_notes(env, source, target(command), &mut note)?)
}

/// Loads the state whose keys `--into` restores. With `--partial`, the directories may lack shards.
fn load_keys(env: &Env, command: &cli::Restore) -> anyhow::Result<Keyspace> {
    let Opened { source, mut condition } = open_source(env, command)?;
    let copies = match source {
        RecoverySource::Nodes(copies) if copies.is_incomplete() => copies,
        RecoverySource::Node(dir) => match if_incomplete(env, &dir)? {
            Some(copies) => copies,
            None => return load_state(env, RecoverySource::Node(dir), command, &mut condition),
        },
        complete => return load_state(env, complete, command, &mut condition),
    };
    if !command.partial {
        // The refusal names the missing shard.
        return load_state(env, RecoverySource::Nodes(copies), command, &mut condition);
    }
    Ok(copies.surviving_keys(env, target(command), &mut |remark| print_note(remark.to_string()))?)
}

/// Removes `maxmemory` from the state of a spread cluster. It is the limit for the share of one node, and the
/// first node of the new cluster has the keys of all. Returns advice, if there was a limit.
fn lift_memory_limit(state: &mut Keyspace) -> Option<String> {
    const LIMIT: &str = "config.maxmemory";
    let setting = |name| state.metadata().get(name).map(|value| String::from_utf8_lossy(value).into_owned());
    let is_spread = setting("config.shard-placement").is_some_and(|value| value == "spread");
    let limit = setting(LIMIT).filter(|limit| is_spread && limit != "0" && state.keys() > 0)?;

    state.remove_setting(LIMIT);
    Some(format!(
        "\nThe new cluster has no maxmemory, because its first node has the keys of all nodes and would \
         evict them. When the shards are spread again, run: CONFIG SET maxmemory {limit}"
    ))
}

/// Advice about `backup-to`, which a restore clears, and about `backup-encrypt-to`. The state may be from
/// before a key was set or replaced.
fn backup_advice(state: &Keyspace) -> String {
    let is_set = |name| state.metadata().get(name).is_some_and(|value| !value.is_empty());
    let had_backups = is_set("config.backup-to");
    let location =
        if had_backups { "\nThe new cluster takes no backups until you set backup-to." } else { "" };
    let encryption = if is_set("config.backup-encrypt-to") {
        "\nThe new cluster has the backup-encrypt-to of the restored state. If you have replaced a key since \
         then, set the current keys before you set backup-to."
    } else if had_backups {
        "\nThe new cluster has no backup-encrypt-to. To encrypt its backups, set it before you set backup-to."
    } else {
        ""
    };
    [location, encryption].concat()
}

/// Creates the data directory of the first node of a new cluster. Returns instructions for the operator.
pub(crate) fn create_cluster(
    env: &Env,
    mut state: Keyspace,
    dir: &Path,
    predecessor: Option<Predecessor>,
) -> anyhow::Result<String> {
    let memory_advice = lift_memory_limit(&mut state).unwrap_or_default();
    let backup_advice = backup_advice(&state);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let new = runtime.block_on(restore_replacing(env, state, dir, predecessor))?;
    Ok(format!(
        "{dir} is now the data directory of node {}, the only one of the new cluster {:016x}. Start it with \
         `quorate server --data-dir {dir}` and its own --listen. Other nodes --join it with empty data \
         directories and a copy of its cluster-secret.{backup_advice}{memory_advice}",
        new.node_id,
        new.cluster,
        dir = dir.display(),
    ))
}

fn summary(state: &Keyspace, keys: usize, condition: &str) -> String {
    format!(
        "{condition}: {keys} keys of {}, up to entry {}, digest {:016x}",
        utc(state.time_ms()),
        state.index(),
        state.digest()
    )
}

fn describe(state: &Keyspace, now_ms: u64, condition: &str) -> String {
    let mut text = summary(state, state.keys(), condition);
    let expired = state.expired_by(now_ms.max(state.time_ms())) - state.expired_backlog();
    if expired > 0 {
        text +=
            &format!("\n{expired} of them have expired since then, and will be deleted when a node starts");
    }
    text
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::batch::{BatchBuilder, Header};
    use quorate_keyspace::{DATABASES_DEFAULT, NoHost};

    use super::*;

    #[test]
    fn expired_keys_are_reported() {
        let mut state = Keyspace::new(DATABASES_DEFAULT);
        let mut batch = BatchBuilder::new();
        batch.command(0, &[b"SET", b"lasts", b"1"]);
        batch.command(0, &[b"SET", b"ends", b"1", b"PX", b"500"]);
        let payload = batch.finish(&Header {
            semantics: 5,
            time_ms: 1000,
            term: 1,
            gateway_node: 1,
            gateway_start: 1,
            gateway_seq: 1,
            ..Header::default()
        });
        state.apply(1, 1, &payload, &mut NoHost);
        let before = describe(&state, 1400, "whole");
        assert!(
            before.starts_with("whole: 2 keys of 1970-01-01 00:00:01.000 UTC, up to entry 1, digest "),
            "{before}"
        );
        assert!(!before.contains("expired"));
        assert!(describe(&state, 1500, "whole").contains("\n1 of them have expired"));
    }
}
