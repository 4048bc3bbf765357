//! Reads as of a moment: QUORATE SNAPSHOT, AT and HISTORY.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::admission::{Refusal, Route};
use quorate_keyspace::command::resolve;
use quorate_keyspace::{CallContext, CommandError, Keyspace, Meter, ReadView};
use quorate_replica::{Failure, LOG_AHEAD_MS_MAX, Replica};
use quorate_resp::parse_integer;

use super::count;
use super::table::Task;
use crate::connection::Connection;
use crate::connection::snapshot::{Snapshot, is_read};
use crate::dispatch::admission::admit;
use crate::node::Node;
use crate::node::call::Call;

/// A client's clock may be this far ahead. A later time is refused.
const AHEAD_MS_MAX: u64 = 1000;
/// The default of COUNT.
const CHANGES_DEFAULT: u64 = 100;

const USAGE: CommandError = CommandError::fixed("ERR usage: QUORATE SNAPSHOT [AT time | END]");
const HISTORY_USAGE: CommandError = CommandError::fixed("ERR usage: QUORATE HISTORY key [COUNT count]");
const NOT_A_TIME: CommandError = CommandError::fixed(
    "ERR a time is in Unix milliseconds, or relative to now with a unit: -500ms, -30s, -5m or -1h",
);
const FUTURE: CommandError = CommandError::fixed("ERR this time is in the future");
const NOT_A_READ: CommandError =
    CommandError::fixed("ERR QUORATE AT takes only read-only commands that do not block");
/// A tracking client would cache an old value that is never invalidated (R189).
const TRACKING: CommandError =
    CommandError::fixed("ERR a connection with CLIENT TRACKING cannot open a snapshot");
const WATCHING: CommandError =
    CommandError::fixed("ERR a connection that watches keys cannot open a snapshot");

/// Parses a time, and returns it in Unix milliseconds.
fn parse_time(arg: &[u8], now_ms: u64) -> Result<u64, CommandError> {
    let number = |digits: &[u8]| parse_integer(digits).and_then(|n| u64::try_from(n).ok());
    let units: [(&[u8], u64); 4] = [(b"ms", 1), (b"s", 1000), (b"m", 60_000), (b"h", 3_600_000)];
    let time_ms = match arg.strip_prefix(b"-") {
        None => number(arg),
        Some(ago) => units.into_iter().find_map(|(unit, ms)| {
            Some(now_ms.saturating_sub(number(ago.strip_suffix(unit)?)?.saturating_mul(ms)))
        }),
    };
    Some(time_ms.ok_or(NOT_A_TIME)?).filter(|ms| *ms <= now_ms + AHEAD_MS_MAX).ok_or(FUTURE)
}

/// Commits an entry. Once it is applied here, so is every write acknowledged before it, and the log time is
/// current.
async fn barrier(log: &Replica) -> Result<(), CommandError> {
    Call::write(log, 0, &[b"PING"]).answer().await.map(drop)
}

/// Refuses a command that cannot work until the clock has reached `time_ms`, if that takes long.
pub(super) fn check_not_ahead(node: &Node, time_ms: u64) -> Result<(), CommandError> {
    let ahead_ms = time_ms.saturating_sub(node.now_ms());
    if ahead_ms <= LOG_AHEAD_MS_MAX {
        return Ok(());
    }
    Err(CommandError::new(format!(
        "ERR the log's time is {} s ahead of the clock: see the runbook \"Wrong clock\"",
        ahead_ms / 1000
    )))
}

/// Waits until no further change of a log can have a time up to `time_ms` (R177, R178).
async fn pass(node: &Node, log: &Replica, time_ms: u64) -> Result<(), CommandError> {
    loop {
        // While the log's time stands still, it does not tell which writes precede a moment.
        let log_ms = log.with_keyspace(Keyspace::time_ms);
        check_not_ahead(node, log_ms.max(time_ms))?;
        if log_ms > time_ms {
            break;
        }
        clock::sleep(Duration::from_millis((time_ms + 1).saturating_sub(node.now_ms()))).await;
        barrier(log).await?;
    }
    let began = Instant::now();
    while !log.with_keyspace(|k| k.stale_locks(time_ms + 1).is_empty())
        && !is_injected(Bug::SnapshotIgnoresPreparedLocks)
    {
        if began.elapsed() > node.config.write_timeout() {
            return Err(Failure::Held.error());
        }
        clock::sleep(Duration::from_millis(1)).await;
    }

    // A connection with an open snapshot gets here during a JOIN too.
    log.with_keyspace(Keyspace::check_not_joining)
}

/// Passes a moment in all logs, and returns them. A log that is added meanwhile may have got keys before that
/// moment.
async fn pass_all(node: &Node, time_ms: u64) -> Result<&[Replica], CommandError> {
    loop {
        let logs = node.shards.all();
        try_join_all(logs.iter().map(|log| pass(node, log, time_ms))).await?;
        if let Some(closed_ms) =
            node.replica.with_keyspace(Keyspace::logs_closed_at_ms).filter(|ms| time_ms < *ms)
        {
            // The closed logs may have had keys at that moment (R181).
            return Err(CommandError::new(format!(
                "TOOOLD the history of this node begins at {closed_ms}, when logs were closed"
            )));
        }
        if logs.len() == node.shards.all().len() {
            return Ok(logs);
        }
    }
}

async fn open_at(node: &Node, time_ms: u64) -> Result<(u64, Snapshot), CommandError> {
    let (logs, mut views) = (pass_all(node, time_ms).await?, Vec::new());
    for log in logs {
        views.push(log.open_view(Some(time_ms)).await?);
    }
    Ok((time_ms, Snapshot::new(logs, views)))
}

/// Opens a snapshot of the present. Several logs reach a moment at different times, so they keep a history
/// until all have passed it.
async fn open_now(node: &Node) -> Result<(u64, Snapshot), CommandError> {
    if !node.shards.is_multi_shard() {
        // While an active-active region installs a merge, a view could have a part of a transaction.
        let is_installing = || node.with_regions(|regions| regions.is_installing()) == Some(true);
        let view = loop {
            barrier(&node.replica).await?;
            if !is_installing() {
                let view = node.replica.open_view(None).await?;
                pass(node, &node.replica, view.time_ms()).await?;
                if !is_installing() {
                    break view;
                }
            }
        };
        if !node.shards.is_multi_shard() {
            return Ok((view.time_ms(), Snapshot::new(node.shards.all(), vec![view])));
        }
    }
    let (logs, mut holds) = (node.shards.all(), Vec::new());
    for log in logs {
        holds.push(log.hold_history().await);
    }
    try_join_all(logs.iter().map(barrier)).await?;
    open_at(node, logs.iter().map(|log| log.with_keyspace(Keyspace::time_ms)).max().unwrap_or(0)).await
}

/// `QUORATE SNAPSHOT [AT time | END]`
pub(super) async fn snapshot(Task { node, connection: c, args, .. }: Task) {
    let opened = match &args[2..] {
        [word] if word.eq_ignore_ascii_case(b"end") => {
            c.modes.snapshot.take();
            return c.reply(&mut |reply| reply.ok());
        }
        _ if c.tracked.borrow().is_some() => Err(TRACKING),
        _ if c.watched.get() > 0 => Err(WATCHING),
        [] => {
            async {
                node.await_forwarded(&c).await?;
                open_now(&node).await
            }
            .await
        }
        [word, time] if word.eq_ignore_ascii_case(b"at") => {
            async { open_at(&node, parse_time(time, node.now_ms())?).await }.await
        }
        _ => Err(USAGE),
    };
    match opened {
        Ok((time_ms, snapshot)) => {
            c.modes.snapshot.replace(Some(Rc::new(snapshot)));
            c.reply(&mut |reply| reply.int(time_ms as i64));
        }
        Err(error) => c.reply(&mut |reply| reply.error(&error)),
    }
}

/// Checks the command of QUORATE AT as if the client had sent it by itself, and encodes it.
fn encode_read(node: &Node, c: &Connection, line: &[&[u8]]) -> Result<Vec<u8>, CommandError> {
    let line = node.renamed.line(line)?;
    let command = resolve(&line)?;
    admit(node, c, Route::Direct, command, &line).map_err(|refusal| match refusal {
        Refusal::Error(error) => error,
        Refusal::Denied(command, denied) => {
            denied.denial(command, &line).inspect(|denial| c.denied(denial, CallContext::Client));
            denied.error(command)
        }
    })?;
    if !is_read(command, &line) {
        return Err(NOT_A_READ);
    }
    let mut batch = BatchBuilder::new();
    batch.command_by(c.auth.user.get(), c.db.get(), &line);
    Ok(batch.finish_alone())
}

/// `QUORATE AT time command [arg ...]`
pub(super) async fn at(Task { node, connection: c, args, .. }: Task) {
    let prepared = async {
        let time_ms = parse_time(&args[2], node.now_ms())?;
        let payload = encode_read(&node, &c, &args[3..].iter().map(Vec::as_slice).collect::<Vec<_>>())?;
        let logs = pass_all(&node, time_ms).await?;
        let views = logs.iter().map(|_| ReadView::of_history(time_ms)).collect();
        Ok((Snapshot::new(logs, views), payload, node.replica.seed()))
    };
    match prepared.await {
        Ok((past, payload, seed)) => {
            node.replica.with_keyspace_on_executor(move |_| past.read(&c, &payload, Vec::new(), seed)).await;
        }
        Err(error) => c.reply(&mut |reply| reply.error(&error)),
    }
}

/// `QUORATE HISTORY key [COUNT count]`
pub(super) async fn history(Task { node, connection: c, args, .. }: Task) {
    let most = match &args[3..] {
        [] => Ok(CHANGES_DEFAULT),
        [word, number] if word.eq_ignore_ascii_case(b"count") => count(number),
        _ => Err(HISTORY_USAGE),
    };
    let logs = node.shards.all().to_vec();
    let reads_locally = c.modes.readonly.get() && !logs.iter().any(Replica::is_outdated);
    if most.is_ok() && !reads_locally {
        let current = join_all(logs.iter().map(|log| log.read_internal_by(NODE_USER, 0, &[b"PING"]))).await;
        if let Some(error) = current.iter().find(|reply| reply.starts_with(b"-")) {
            return c.reply(&mut |reply| reply.raw(error));
        }
    }
    let list = move |_: &Keyspace| {
        c.reply(&mut |reply| {
            let list = |most| {
                Replica::with_keyspaces(&logs, |logs| {
                    Keyspace::reply_history(logs, c.db.get(), &args[2], most as usize, reply)
                })
            };
            most.clone().and_then(list).unwrap_or_else(|error| reply.error(&error));
        });
    };
    node.replica.with_keyspace_on_executor(list).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_absolute_or_relative() {
        let parse = |text: &str| parse_time(text.as_bytes(), 10_000_000).ok();
        for (text, ms) in
            [("123", 123), ("-5ms", 9_999_995), ("-30s", 9_970_000), ("-2m", 9_880_000), ("-9h", 0)]
        {
            assert_eq!(parse(text), Some(ms), "{text}");
        }
        for text in ["", "-", "-30", "30s", "--3s", "-1.5s", "-s", "10001001"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
