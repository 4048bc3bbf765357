//! `quorate restore --into`: restores keys that a running cluster lacks, from a backup or a copy of a data
//! directory.

use std::io::{self, Write};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use quorate_client::Client;
use quorate_env::wall_ms;
use quorate_keyspace::{IMPORT_KEY, Keyspace, glob, rdb};
use quorate_resp::Value;

use crate::cli;

/// The timeout for the replies to one pipeline.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// A pipeline is sent when it reaches this size.
const PIPELINE_BYTES: usize = 1 << 20;
/// A pipeline is also sent when it reaches this number of keys.
const PIPELINE_KEYS: usize = 1000;
/// The default of `proto-max-bulk-len`, for a user who may not read that parameter.
const BULK_BYTES_DEFAULT: usize = 512 << 20;
/// The positions of the key and of the payload in a `RESTORE` command.
const KEY: usize = 1;
const PAYLOAD: usize = 3;
/// The first byte of the payload of a string.
const STRING_TYPE: u8 = 0;
/// The error reply of a cluster that does not support the type of a payload.
const UNKNOWN_TYPE: &str = "ERR Bad data format";

/// The number of keys with each outcome.
#[derive(Default)]
struct Counts {
    restored: usize,
    exist: usize,
    expired: usize,
    failed: usize,
    /// Unexpired locks, which are never restored.
    locks: usize,
    /// The strings and the queues of cache origins, which are restored only by their exact names.
    of_origins: usize,
    /// The error of the first key that failed.
    first_error: Option<String>,
}

/// The connection to the cluster, and the `RESTORE` commands that are not sent yet.
struct Target {
    client: Client,
    commands: Vec<Vec<Vec<u8>>>,
    bytes: usize,
    counts: Counts,
    /// The prefixes of the keys in database 0 whose writes the cluster sends to an origin.
    origins: Vec<String>,
    /// A longer argument makes the node close the connection.
    bulk_bytes_max: usize,
}

impl Target {
    /// Whether an origin would get an old value if this key were restored.
    fn would_reach_origin(&self, db: usize, key: &[u8], payload: &[u8]) -> bool {
        let is_sent = |prefix: &String| {
            let is_queue = key.strip_prefix(b"origin:") == Some(prefix.as_bytes());
            is_queue || (key.starts_with(prefix.as_bytes()) && payload.first() == Some(&STRING_TYPE))
        };
        db == 0 && self.origins.iter().any(is_sent)
    }

    /// Adds a key to the pipeline, and sends that if it is full.
    fn add(&mut self, key: &[u8], expire_at_ms: u64, value: Vec<u8>) -> io::Result<()> {
        if value.len().max(key.len()) > self.bulk_bytes_max {
            self.counts.failed += 1;
            self.counts.first_error.get_or_insert_with(|| {
                let name = key[..key.len().min(100)].escape_ascii();
                format!("\"{name}\" has {} bytes: raise proto-max-bulk-len", value.len().max(key.len()))
            });
            return Ok(());
        }

        self.bytes += key.len() + value.len();
        // No REPLACE: an existing key is newer than the backup.
        let words = [b"RESTORE", key, expire_at_ms.to_string().as_bytes()].map(<[u8]>::to_vec);
        self.commands.push(words.into_iter().chain([value, b"ABSTTL".to_vec()]).collect());
        if self.bytes >= PIPELINE_BYTES || self.commands.len() >= PIPELINE_KEYS {
            self.send()?;
        }
        Ok(())
    }

    /// Sends the pipeline, and counts its replies.
    fn send(&mut self) -> io::Result<()> {
        self.bytes = 0;
        let commands = std::mem::take(&mut self.commands);
        let lines = commands.iter().map(|words| words.iter().map(Vec::as_slice).collect::<Vec<_>>());

        for (reply, command) in self.client.pipeline(lines)?.into_iter().zip(&commands) {
            let reply = match reply {
                Value::Error(text) if text == UNKNOWN_TYPE => self.retry_at_level_6(command)?,
                reply => reply,
            };
            match reply {
                Value::Error(text) if text.starts_with("BUSYKEY") => self.counts.exist += 1,
                Value::Error(text) => {
                    self.counts.failed += 1;
                    self.counts.first_error.get_or_insert(text.to_string());
                }
                _ => self.counts.restored += 1,
            }
        }
        Ok(())
    }

    /// Cluster version 6 rejects a stream payload with `MAXLEN` or `MAXAGE`. Restores such a stream without
    /// these settings, and then sets them. For any other payload, returns the error with a hint at its cause.
    fn retry_at_level_6(&mut self, command: &[Vec<u8>]) -> io::Result<Value> {
        let Some((payload, retention)) = rdb::split_retention(&command[PAYLOAD]) else {
            let hint = rdb::requirement(&command[PAYLOAD]).map(|hint| format!(" ({hint})"));
            return Ok(Value::Error(format!("{UNKNOWN_TYPE}{}", hint.unwrap_or_default())));
        };

        let mut line: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
        line[PAYLOAD] = &payload;
        if let error @ Value::Error(_) = self.client.call(&line)? {
            return Ok(error);
        }

        let [most, age_ms] = retention.map(|setting| setting.to_string());
        self.client.call(&[b"XCFGSET", line[KEY], b"MAXLEN", most.as_bytes(), b"MAXAGE", age_ms.as_bytes()])
    }
}

/// Restores the keys that match `pattern`. `read` loads the state that they are taken from.
pub(crate) fn run(
    command: &cli::Restore,
    into: &str,
    pattern: &str,
    read: impl FnOnce() -> anyhow::Result<Keyspace>,
) -> anyhow::Result<()> {
    let (into, login) = command.login.resolve_all_databases("--into", into)?;
    let connect = || login.open(&into, REPLY_TIMEOUT).with_context(|| format!("the node {into}"));
    // Report a wrong address or password before reading a large backup.
    connect()?;

    let keyspace = read()?;
    ensure!(
        !has_live_import(&keyspace),
        "this state is from before the cut-over of a live import, so its TTLs are postponed. Use a later \
         one. Or restore it as a new cluster, run `quorate import --finish` there, and take the keys from a \
         backup of that"
    );

    let mut client = connect()?;
    let origins = quorate_client::admin::written_origins(&mut client, "CONFIG")?;
    let limit = client.call(&["CONFIG", "GET", "proto-max-bulk-len"])?;
    let limit = limit.as_array().and_then(|pair| pair.get(1)?.as_str()?.parse().ok());
    let bulk_bytes_max = limit.unwrap_or(BULK_BYTES_DEFAULT);
    let mut target =
        Target { client, commands: Vec::new(), bytes: 0, counts: Counts::default(), origins, bulk_bytes_max };
    quorate_client::admin::disable_redirects(&mut target.client)?;
    for db in (0..keyspace.databases()).filter(|db| keyspace.stats(*db).keys > 0) {
        debug_assert!(target.commands.is_empty(), "each key is restored into its own database");
        target.client.expect(&["SELECT", &db.to_string()])?;
        restore_matching(&keyspace, db, pattern, &mut target)
            .context("not all keys were restored: it is safe to run the command again")?;
    }
    report(target.counts)
}

/// Restores the matching keys of the selected database, up to the first error of the connection.
fn restore_matching(keyspace: &Keyspace, db: usize, pattern: &str, target: &mut Target) -> io::Result<()> {
    let mut sent = Ok(());
    keyspace.for_each_key(db, &mut |key| {
        if sent.is_ok() && glob::matches(pattern.as_bytes(), key) {
            sent = restore_key(keyspace, db, key, pattern, target);
        }
    });
    sent?;

    // The pipeline must be empty before the next SELECT.
    target.send()
}

/// Prints the counts. Fails if the cluster has refused a key.
fn report(counts: Counts) -> anyhow::Result<()> {
    let Counts { restored, exist, expired, failed, locks, of_origins, first_error } = counts;
    let left_out =
        if locks > 0 { format!(", {locks} are locks and cannot be restored") } else { String::new() };
    writeln!(
        io::stdout(),
        "{} keys match: {restored} restored, {exist} exist and were left, {expired} have expired, {failed} \
         failed{left_out}",
        restored + exist + expired + failed + locks + of_origins
    )?;
    if of_origins > 0 {
        writeln!(
            io::stdout(),
            "{of_origins} keys of cache origins were left out, because they could replace newer values \
             there. To send one to its origin, give its exact name to --match"
        )?;
    }
    match first_error {
        Some(first_error) => bail!("{failed} keys were not restored. The first one: {first_error}"),
        None => Ok(()),
    }
}

/// Whether a live import has postponed the TTLs of this state. The import of a file also has [`IMPORT_KEY`],
/// but stores the real TTLs.
fn has_live_import(keyspace: &Keyspace) -> bool {
    let state = keyspace.dump_whole(0, IMPORT_KEY).and_then(|dumped| dumped.payload).unwrap_or_default();
    String::from_utf8_lossy(&state).contains("\"is_live\":true")
}

fn restore_key(
    keyspace: &Keyspace,
    db: usize,
    key: &[u8],
    pattern: &str,
    target: &mut Target,
) -> io::Result<()> {
    let Some(dumped) = keyspace.dump_whole(db, key) else { return Ok(()) };
    if dumped.expire_at_ms > 0 && dumped.expire_at_ms <= wall_ms() {
        target.counts.expired += 1;
        return Ok(());
    }
    let Some(payload) = dumped.payload else {
        target.counts.locks += 1;
        return Ok(());
    };
    if key != pattern.as_bytes() && target.would_reach_origin(db, key, &payload) {
        target.counts.of_origins += 1;
        return Ok(());
    }

    if dumped.is_capture_target && !rdb::is_queue(&payload) {
        let key = key.escape_ascii();
        writeln!(
            io::stderr(),
            "db {db} \"{key}\": CAPTURE is not restored with the stream: set it with XCFGSET"
        )?;
    }
    target.add(key, dumped.expire_at_ms, payload)
}
