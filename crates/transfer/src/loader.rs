//! Bulk loading of keys into the cluster.
//!
//! Keys are batched by shard, so that each batch writes to one log, and strings without a TTL share
//! one MSET. Several batches are in flight at once, so that replication, disks and apply work in parallel.
//! Each batch uses ONCE, so that a duplicate which a stalled node forwards later overwrites nothing. It
//! also watches the checkpoint, so that it has no effect after a takeover or the end of the import.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, PoisonError, RwLock};
use std::thread;

use anyhow::{Context, bail};
use quorate_client::{Client, admin};
use quorate_keyspace::slot;
use quorate_resp::{Protocol, Value, Writer};

use crate::checkpoint::{Checkpoint, KEY, check_run};
use crate::connection::{Commands, Connection, check_reply};
use crate::local::library_name;
use crate::postponed_ttls;
use crate::progress::quote_key;
use crate::rdb::Key;

const WORKERS: usize = 8;
const BATCH_BYTES: usize = 256 << 10;
/// The limit on the total size of the batches that are being filled.
const PENDING_BYTES_MAX: usize = 32 << 20;

#[derive(Default)]
struct Batch {
    db: u64,
    commands: Commands,
    /// The encoded arguments of MSET, and their number.
    strings: (Vec<u8>, usize),
}

impl Batch {
    fn bytes(&self) -> usize {
        self.commands.bytes.len() + self.strings.0.len()
    }

    fn close(&mut self) {
        let (bytes, count) = std::mem::take(&mut self.strings);
        if count > 0 {
            self.commands.bytes.extend_from_slice(format!("*{}\r\n$4\r\nMSET\r\n", count + 1).as_bytes());
            self.commands.bytes.extend_from_slice(&bytes);
            self.commands.count += 1;
        }
    }
}

/// A thread that sends batches over its own connection, one at a time.
struct Worker {
    batches: Sender<Batch>,
    outcomes: Receiver<anyhow::Result<()>>,
    is_busy: bool,
}

impl Worker {
    fn start(mut conn: Connection, run: String, key_lock: Arc<RwLock<()>>) -> Self {
        let ((batches, taken), (done, outcomes)) = (channel::<Batch>(), channel());
        thread::spawn(move || {
            let mut session = None;
            let mut n = 1;
            for batch in taken {
                let outcome = conn.with_retries(|client| {
                    let _shared = key_lock.read().unwrap_or_else(PoisonError::into_inner);
                    loop {
                        let is_applied = send_batch(client, &run, &mut session, n, &batch)?;
                        // ONCE records an aborted transaction too, so every reply uses up its number.
                        n += 1;
                        if is_applied {
                            return Ok(());
                        }
                    }
                });
                let _ = done.send(outcome);
            }
        });
        Self { batches, outcomes, is_busy: false }
    }

    fn wait(&mut self) -> anyhow::Result<()> {
        if std::mem::take(&mut self.is_busy) { self.outcomes.recv()? } else { Ok(()) }
    }
}

/// Waits for the batch in flight, so that no batch of an abandoned full sync arrives during the next one.
impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.wait();
    }
}

/// Returns false if the batch was not applied, because the checkpoint has changed.
fn send_batch(
    client: &mut Client,
    run: &str,
    session: &mut Option<i64>,
    n: u64,
    batch: &Batch,
) -> anyhow::Result<bool> {
    let mut before = Commands::in_db(0);
    before.push(&[b"WATCH", KEY]);
    before.push(&[b"HGET", KEY, b"run"]);
    before.select(batch.db);
    check_run(&before.send(client).with_context(|| format!("database {}", batch.db))?[2], run)?;
    if session.is_none() {
        let reply = client.call(&["ONCE"])?;
        check_reply(&reply)?;
        *session = reply.as_int();
    }
    let (mut head, mut tail) = (Commands::default(), Commands::default());
    head.push(&[b"MULTI"]);
    head.push(&[b"ONCE", session.unwrap_or(0).to_string().as_bytes(), n.to_string().as_bytes()]);
    tail.push(&[b"EXEC"]);
    let reply = batch.commands.send_transaction(&head, &tail, client);
    let reply =
        reply.inspect_err(|error| _ = session.take_if(|_| error.to_string().starts_with("FORGOTTEN")))?;
    let replies = match reply {
        Value::Array(replies) => replies,
        Value::Null | Value::NullArray => return Ok(false),
        _ => bail!("the reply to EXEC is not an array"),
    };
    batch.commands.for_each_error(replies.get(1..).unwrap_or_default(), |args, error| {
        bail!("key {} is refused: {error}", quote_key(args[1]))
    })?;
    Ok(true)
}

/// Groups keys into batches, and sends them over several connections.
pub(crate) struct Loader {
    workers: Vec<Worker>,
    /// The shard of each slot range, by its first slot. A stale map only costs speed.
    shards: BTreeMap<u16, u64>,
    /// The batches that are being filled, by database and shard.
    pending: BTreeMap<(u64, u64), Batch>,
    pending_bytes: usize,
    postpones: bool,
    /// A member has a TTL that [is late](postponed_ttls::is_late).
    pub(crate) has_late_ttls: bool,
}

impl Loader {
    pub(crate) fn new(checkpoint: &mut Checkpoint) -> anyhow::Result<Self> {
        let mut shards = BTreeMap::new();
        for shard in checkpoint.conn.with_retries(|client| Ok(admin::shards(client)))? {
            let firsts =
                shard.slots.split(',').filter_map(|range| range.split('-').next()?.parse::<u16>().ok());
            shards.extend(firsts.map(|first| (first, shard.shard)));
        }
        let workers = (0..WORKERS)
            .map(|_| {
                Worker::start(
                    checkpoint.conn.duplicate(),
                    checkpoint.run.clone(),
                    checkpoint.key_lock.clone(),
                )
            })
            .collect();
        Ok(Self {
            workers,
            shards,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            postpones: checkpoint.state.is_live,
            has_late_ttls: false,
        })
    }

    pub(crate) fn add(&mut self, key: &Key<'_>) -> anyhow::Result<()> {
        let shard = match self.shards.len() {
            0 | 1 => 0,
            _ => self.shards.range(..=slot(&key.name)).next_back().map_or(0, |(_, shard)| *shard),
        };
        let batch =
            self.pending.entry((key.db, shard)).or_insert_with(|| Batch { db: key.db, ..Batch::default() });
        let before = batch.bytes();
        match (
            &key.string,
            if self.postpones { postponed_ttls::postponed(key.expire_at_ms) } else { key.expire_at_ms },
        ) {
            (Some(string), 0) => {
                let mut out = Writer::new(&mut batch.strings.0, Protocol::Resp2);
                out.bulk(&key.name);
                out.bulk(string);
                batch.strings.1 += 2;
            }
            (Some(string), ms) => {
                batch.commands.push(&[b"SET", &key.name, string, b"PXAT", ms.to_string().as_bytes()])
            }
            (None, ms) => {
                let (payload, has_late_ttls) = if self.postpones {
                    postponed_ttls::postponed_in(key.payload())
                } else {
                    (key.payload(), false)
                };
                self.has_late_ttls |= has_late_ttls;
                batch.commands.push(&[
                    b"RESTORE",
                    &key.name,
                    ms.to_string().as_bytes(),
                    &payload,
                    b"REPLACE",
                    b"ABSTTL",
                ]);
            }
        }
        self.pending_bytes += batch.bytes() - before;
        if batch.bytes() >= BATCH_BYTES {
            self.send((key.db, shard))?;
        }
        if self.pending_bytes > PENDING_BYTES_MAX { self.flush() } else { Ok(()) }
    }

    fn send(&mut self, which: (u64, u64)) -> anyhow::Result<()> {
        let Some(mut batch) = self.pending.remove(&which) else { return Ok(()) };
        self.pending_bytes -= batch.bytes();
        batch.close();
        self.workers.rotate_left(1);
        let worker = &mut self.workers[0];
        worker.wait()?;
        worker.is_busy = true;
        Ok(worker.batches.send(batch)?)
    }

    /// Sends all batches, and waits until they are acknowledged.
    pub(crate) fn flush(&mut self) -> anyhow::Result<()> {
        while let Some(which) = self.pending.keys().next() {
            self.send(*which)?;
        }
        self.workers.iter_mut().try_for_each(Worker::wait)
    }
}

pub(crate) fn load_function(checkpoint: &mut Checkpoint, source: &[u8]) -> anyhow::Result<()> {
    let reply = checkpoint.execute(0, &[b"FUNCTION", b"LOAD", b"REPLACE", source])?;
    check_reply(&reply).with_context(|| library_name(source))
}
