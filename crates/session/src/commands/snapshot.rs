//! Reads as of a moment: QUORATE SNAPSHOT, AT and HISTORY.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::clock;
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::admission::{Refusal, Route};
use quorate_keyspace::command::resolve;
use quorate_keyspace::{CallContext, CommandError, Keyspace, Meter, ReadView};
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

/// Commits an entry. Once it is applied here, so is every write acknowledged before it, and the log time is current.
async fn barrier(node: &Node) -> Result<(), CommandError> {
    Call::write(&node.replica, 0, &[b"PING"]).answer().await.map(drop)
}

/// Waits until no further entry can have a time up to `time_ms` (R178).
async fn pass(node: &Node, time_ms: u64) -> Result<(), CommandError> {
    while node.replica.with_keyspace(Keyspace::time_ms) <= time_ms {
        clock::sleep(Duration::from_millis((time_ms + 1).saturating_sub(node.now_ms()))).await;
        barrier(node).await?;
    }
    Ok(())
}

async fn open(node: &Node, time: Option<&[u8]>) -> Result<ReadView, CommandError> {
    let past_ms = time.map(|time| parse_time(time, node.now_ms())).transpose()?;
    match past_ms {
        Some(past_ms) => pass(node, past_ms).await?,
        None => barrier(node).await?,
    }
    let view = node.replica.open_view(past_ms).await?;
    pass(node, view.time_ms()).await?;
    Ok(view)
}

/// `QUORATE SNAPSHOT [AT time | END]`
pub(super) async fn snapshot(Task { node, connection: c, args, .. }: Task) {
    let opened = match &args[2..] {
        [word] if word.eq_ignore_ascii_case(b"end") => {
            c.snapshot.take();
            return c.reply(&mut |reply| reply.ok());
        }
        _ if c.tracked.borrow().is_some() => Err(TRACKING),
        _ if c.watched.get() > 0 => Err(WATCHING),
        [] => open(&node, None).await,
        [word, time] if word.eq_ignore_ascii_case(b"at") => open(&node, Some(time)).await,
        _ => Err(USAGE),
    };
    match opened {
        Ok(view) => {
            let time_ms = view.time_ms();
            c.snapshot.replace(Some(Rc::new(Snapshot::new(view))));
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
    batch.command_by(c.user.get(), c.db.get(), &line);
    Ok(batch.finish_alone())
}

/// `QUORATE AT time command [arg ...]`
pub(super) async fn at(Task { node, connection: c, args, .. }: Task) {
    let prepared = async {
        let time_ms = parse_time(&args[2], node.now_ms())?;
        let payload = encode_read(&node, &c, &args[3..].iter().map(Vec::as_slice).collect::<Vec<_>>())?;
        pass(&node, time_ms).await?;
        Ok((Snapshot::new(ReadView::of_history(time_ms)), payload, node.replica.seed()))
    };
    match prepared.await {
        Ok((past, payload, seed)) => {
            node.replica
                .with_keyspace_on_executor(move |k| past.read(k, &c, &payload, Vec::new(), seed))
                .await;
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
    if most.is_ok() && !c.readonly.get() {
        let current = node.replica.read_internal_by(NODE_USER, 0, &[b"PING"]).await;
        if current.starts_with(b"-") {
            return c.reply(&mut |reply| reply.raw(&current));
        }
    }
    let list = move |k: &Keyspace| {
        c.reply(&mut |reply| {
            let listed =
                most.clone().and_then(|most| k.reply_history(c.db.get(), &args[2], most as usize, reply));
            listed.unwrap_or_else(|error| reply.error(&error));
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
