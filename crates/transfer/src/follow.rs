//! Replication from one primary: a full sync, then the command stream. After a disconnect it resumes with a
//! partial or a full resync.

use std::io::{self, Read};
use std::sync::Mutex;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::sleep;

use anyhow::{Context, bail, ensure};
use quorate_keyspace::slot;
use quorate_resp::{Decoder, Limits, QUERY_BYTES_MAX, Value, parse_integer};

use crate::check;
use crate::checkpoint::{Checkpoint, KEY, Position};
use crate::connection::{Access, Commands, Connection, RETRY_DELAY};
use crate::endpoint::{Endpoint, QUERY_TIMEOUT, Slots, info};
use crate::indexes::{self, Change};
use crate::loader::{Loader, load_function};
use crate::options::Import;
use crate::progress::{ProgressMeter, locked, print_line};
use crate::rdb::Item;
use crate::recopy::Scope;
use crate::replication_link::{PsyncReply, ReplicationLink};
use crate::translate::{Destination, Translator};

/// The size of one read from the primary. The commands of one read are committed as one transaction.
const READ_BYTES: usize = 512 << 10;
/// How many times the retry delay doubles while full syncs fail. It reaches 19 seconds.
const DOUBLINGS_MAX: u32 = 6;

pub(crate) const RESHARDING_ERROR: &str = "slots move between the primaries of the source, and their \
     replication streams cannot be ordered. When resharding is complete, restart with --anew";

/// The state shared by the followers of all primaries of one source.
pub(crate) struct Shared<'a> {
    pub(crate) command: &'a Import,
    pub(crate) source: Endpoint,
    pub(crate) checkpoint: Mutex<Checkpoint>,
    pub(crate) translator: Translator<'a>,
    pub(crate) limits: check::Limits,
    /// Counts full syncs, and replicated commands that expiry cannot have caused.
    pub(crate) writes: AtomicU64,
    pub(crate) should_stop: AtomicBool,
}

/// Replicates a set of slots from their current primary.
pub(crate) struct Follower<'a> {
    pub(crate) shared: &'a Shared<'a>,
    pub(crate) slots: Slots,
    /// Every primary of a Redis Cluster has all search indexes. They are replicated from the first one only.
    pub(crate) replicates_indexes: bool,
    pub(crate) addr: Mutex<String>,
    /// The position up to which the stream is committed in the cluster. `None` while not replicating.
    pub(crate) reached: Mutex<Option<Position>>,
}

/// Commands that were received but are not committed to the cluster yet.
struct Pending<'a> {
    follower: &'a Follower<'a>,
    /// A connection to the cluster, for reads.
    conn: Connection,
    /// The complete transactions. `end` is the position after them.
    complete: Commands,
    end: Position,
    /// The commands received so far of the next transaction.
    open: Commands,
    is_in_multi: bool,
    db: u64,
    /// The cluster is known to have all databases up to this one.
    highest_db: u64,
    /// Part of the open transaction is already committed. The cluster has no valid position until the rest is
    /// committed too.
    is_split: bool,
}

impl Follower<'_> {
    /// Replicates until the import stops or a permanent error occurs.
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let (mut last_error, mut failed_syncs) = (String::new(), 0);
        loop {
            let addr = locked(&self.addr).clone();
            let Err(error) = self.replicate(&addr, &mut failed_syncs);
            let has_followed = locked(&self.reached).take().is_some();
            if !error.is::<io::Error>() {
                return Err(error.context(format!("following {addr}")));
            }
            if self.shared.should_stop.load(SeqCst) {
                return Ok(());
            }
            let text = format!("lost the connection to {addr}, retrying: {error:#}");
            if has_followed || text != last_error {
                print_line(&text);
            }
            last_error = text;
            // Back off, because each full sync costs the source a fork.
            let pauses = 3 << failed_syncs.min(DOUBLINGS_MAX);
            (0..pauses)
                .take_while(|_| !self.shared.should_stop.load(SeqCst))
                .for_each(|_| sleep(RETRY_DELAY));
        }
    }

    /// Replicates over one connection until it fails. `failed_syncs` counts the full syncs started since the
    /// last complete one.
    fn replicate(&self, addr: &str, failed_syncs: &mut u32) -> anyhow::Result<std::convert::Infallible> {
        let should_stop = || self.shared.should_stop.load(SeqCst) || *locked(&self.addr) != addr;
        let mut link = ReplicationLink::open(addr, &self.shared.source.login, false, &should_stop)?;
        let known =
            locked(&self.shared.checkpoint).state.positions.get(&self.slots.name()).cloned().flatten();
        // Redis has no limit on the number of arguments. The translation splits such commands.
        let mut decoder = Decoder::new(Limits { args: usize::MAX, ..Limits::default() });
        let end = match link.psync(known.as_ref().map(|known| (&known.id[..], known.offset)))? {
            PsyncReply::Continue(id) => {
                let known = known.context("the primary did not start a full sync")?;
                print_line(format!("{addr}: resuming at offset {}", known.offset));
                Position { id: id.unwrap_or(known.id), ..known }
            }
            PsyncReply::FullResync(id, offset) => {
                *failed_syncs += 1;
                let db = self.full_sync(addr, &mut link, &mut decoder)?;
                *failed_syncs = 0;
                Position { id, offset, db }
            }
        };
        let (whole, open) = (Commands::in_db(end.db), Commands::default());
        let mut pending = Pending {
            follower: self,
            conn: locked(&self.shared.checkpoint).conn.duplicate(),
            complete: whole,
            open,
            is_in_multi: false,
            db: end.db,
            highest_db: 0,
            is_split: false,
            end,
        };
        let (mut buffer, mut fed) =
            (vec![0; READ_BYTES], pending.end.offset + decoder.buffered_bytes() as u64);
        let mut committed = None;
        loop {
            while let Some(request) = decoder.next()? {
                pending.push_command(&request.iter().collect::<Vec<_>>())?;
                if !pending.is_in_multi {
                    pending.complete.append(&mut pending.open);
                    pending.end.offset = fed - decoder.buffered_bytes() as u64;
                    (pending.end.db, pending.is_split) = (pending.db, false);
                }
            }
            if !pending.is_split && committed.replace(pending.end.offset) != Some(pending.end.offset) {
                let whole = std::mem::replace(&mut pending.complete, Commands::in_db(pending.end.db));
                self.commit(&whole, Some(&pending.end))?;
                *locked(&self.reached) = Some(pending.end.clone());
                link.acknowledge(pending.end.offset)?;
            }
            let count = link.read(&mut buffer)?;
            decoder.feed(&buffer[..count]);
            fed += count as u64;
        }
    }

    /// Replaces the keys in this follower's slots by a full sync. Returns the database that the command
    /// stream after it starts in.
    fn full_sync(
        &self,
        addr: &str,
        link: &mut ReplicationLink<'_>,
        decoder: &mut Decoder,
    ) -> anyhow::Result<u64> {
        let Shared { command, source, checkpoint, translator, limits, writes, .. } = self.shared;
        print_line(format!("{addr}: starting a full sync"));
        writes.fetch_add(1, SeqCst);
        self.wipe(None, None)?;
        let sizes = info(&mut source.login.connect(addr, QUERY_TIMEOUT)?, "keyspace")?;
        let sizes = sizes.values().filter_map(|text| text.split(['=', ',']).nth(1)?.parse::<u64>().ok());
        let (mut meter, mut db) = (ProgressMeter::new(format!("{addr}: copying"), sizes.sum()), 0);
        let mut loader = Loader::new(&mut locked(checkpoint))?;
        let mut has_indexes = false;
        let end = link.read_rdb(io::sink(), |item| {
            match item {
                Item::Key(key) if self.slots.is_all() || self.slots.contains(&key.name) => {
                    ensure!(*key.name != *KEY, "the source has an unfinished import of its own");
                    // Without the option, the cluster refuses the key itself, which saves decoding each value
                    // here. For a module value its error would not give the reason.
                    let is_checked = command.skip_unsupported || key.is_of_module();
                    match if is_checked { limits.check(&key, command.skip_unsupported)? } else { None } {
                        Some(kind) => translator.left_out.record(&kind, Some(&key.name)),
                        None => {
                            if key.is_of_module() {
                                translator.left_out.check_payload(&key.name, &key.payload());
                            }
                            loader.add(&key)?;
                        }
                    }
                    meter.add(1);
                }
                Item::Key(_) => bail!(RESHARDING_ERROR),
                Item::Function(source) if command.functions => {
                    load_function(&mut locked(checkpoint), &source)?
                }
                Item::Function(_) => translator.left_out.functions(),
                Item::Unsupported(kind, _) if kind == indexes::METADATA => has_indexes = true,
                Item::Unsupported(kind, key) => translator.unsupported(&kind, key.as_deref())?,
                Item::Aux(name, text) if name == b"repl-stream-db" => db = number(&text).unwrap_or(0),
                Item::Aux(..) => {}
            }
            Ok(())
        })?;
        loader.flush()?;
        translator.has_late_ttls.fetch_or(loader.has_late_ttls, SeqCst);
        print_line(format!(
            "{addr}: copied {} keys in {:.1} s",
            meter.done,
            meter.began.elapsed().as_secs_f64()
        ));
        if self.replicates_indexes {
            indexes::copy(
                &mut Connection::open(addr, &source.login)?,
                &mut locked(checkpoint),
                has_indexes,
                translator.left_out,
            )?;
        }
        decoder.feed(&end.rest);
        Ok(db)
    }

    /// Deletes the keys in this follower's slots, optionally only those of one database or slot. If the
    /// import stops before the next position is committed, the next run starts with a full sync.
    fn wipe(&self, only_db: Option<u64>, only_slot: Option<u64>) -> anyhow::Result<()> {
        let (mut first, mut conn) = (Commands::default(), locked(&self.shared.checkpoint).conn.duplicate());
        let is_everything = self.slots.is_all() && only_db.is_none() && only_slot.is_none();
        if is_everything && conn.access(b"FLUSHALL")? == Access::Allowed {
            first.push(&[b"FLUSHALL"]);
            return self.commit(&first, None);
        }
        self.commit(&first, None)?;
        if self.replicates_indexes && only_slot.is_none() && only_db.is_none_or(|db| db == 0) {
            indexes::drop_all(&mut locked(&self.shared.checkpoint), self.shared.translator.left_out)?;
        }
        let delete = locked(&self.shared.checkpoint).delete;
        let is_meant = |key: &&Vec<u8>| {
            self.slots.contains(key) && only_slot.is_none_or(|only| only == u64::from(slot(key)))
        };
        for db in conn.databases()?.into_keys().filter(|db| only_db.is_none_or(|only| only == *db)) {
            conn.scan(db, 900, |_, keys| {
                let mut commands = Commands::in_db(db);
                keys.iter().filter(is_meant).for_each(|key| commands.push(&[delete, key]));
                if commands.count > 1 { self.commit(&commands, None) } else { Ok(()) }
            })?;
        }
        Ok(())
    }

    fn commit(&self, commands: &Commands, position: Option<&Position>) -> anyhow::Result<()> {
        let (mut checkpoint, translator) = (locked(&self.shared.checkpoint), &self.shared.translator);
        checkpoint.state.positions.insert(self.slots.name(), position.cloned());
        checkpoint.state.is_untouched = false;
        checkpoint.state.has_late_ttls = translator.has_late_ttls.load(SeqCst);
        checkpoint.state.has_module_commands = translator.has_module_commands.load(SeqCst);
        let replies = checkpoint.commit_replicated(commands)?;
        let mut has_failed_commands = false;
        let outcome = commands.for_each_error(&replies, |args, error| {
            has_failed_commands |= translator.failed_with_source(args, error)? == Some(Scope::AllKeys);
            Ok(())
        });
        if has_failed_commands && !std::mem::replace(&mut checkpoint.state.has_failed_commands, true) {
            checkpoint.save()?;
        }
        if let Err(error) = outcome {
            checkpoint.state.positions.insert(self.slots.name(), None);
            checkpoint.save()?;
            bail!("{error}. The next run starts with a full sync");
        }
        Ok(())
    }
}

impl Pending<'_> {
    fn push_command(&mut self, args: &[&[u8]]) -> anyhow::Result<()> {
        let Follower { shared, slots, .. } = self.follower;
        let name = args[0][..args[0].len().min(64)].to_ascii_lowercase();
        // By name: the source has commands that the table lacks.
        match (&name[..], args) {
            (b"multi" | b"exec", _) => self.is_in_multi = name == b"multi",
            (b"select", [_, db]) => {
                self.db = number(db).context("SELECT has an invalid database number")?;
                // If SELECT failed inside a transaction, the commands after it would go to the wrong
                // database.
                if self.db > self.highest_db {
                    ensure!(self.conn.has_database(self.db)?, "the cluster has no database {}", self.db);
                    self.highest_db = self.db;
                }
                self.open.select(self.db);
            }
            (b"cluster", [_, word, slot, ..]) if word.eq_ignore_ascii_case(b"flushslot") => {
                self.wipe(None, Some(number(slot).context("FLUSHSLOT has an invalid slot number")?))?;
            }
            (b"restore-asking" | b"cluster" | b"trimslots", _) if !slots.is_all() => bail!(RESHARDING_ERROR),
            (b"flushall" | b"flushdb", _)
                if !slots.is_all() || self.conn.access(&name)? != Access::Allowed =>
            {
                self.wipe((name == b"flushdb").then_some(self.db), None)?;
            }
            _ if !self.follower.replicates_indexes && Change::named(&name).is_some() => {}
            _ => shared.translator.translate(args, self)?,
        }
        ensure!(
            self.open.bytes.len() <= QUERY_BYTES_MAX,
            "a transaction is larger than 1 GB: restart with --anew"
        );
        Ok(())
    }

    /// Commits everything received so far. In the middle of a transaction, this leaves the cluster without a
    /// valid position.
    fn flush(&mut self) -> anyhow::Result<()> {
        self.is_split |= self.open.count > 0;
        self.complete.append(&mut self.open);
        let commands = std::mem::replace(&mut self.complete, Commands::in_db(self.db));
        self.follower.commit(&commands, (!self.is_split).then_some(&self.end))
    }

    fn wipe(&mut self, only_db: Option<u64>, only_slot: Option<u64>) -> anyhow::Result<()> {
        self.follower.shared.writes.fetch_add(1, SeqCst);
        self.is_split = true;
        self.flush()?;
        self.follower.wipe(only_db, only_slot)
    }
}

impl Destination for Pending<'_> {
    fn has(&mut self, name: &[u8]) -> anyhow::Result<bool> {
        Ok(self.conn.access(name)? != Access::Unknown)
    }

    fn push(&mut self, args: &[&[u8]]) -> anyhow::Result<()> {
        // By name: the source sends these by itself, for expiry or a cached estimate.
        let may_be_no_write = ["del", "unlink", "hdel", "srem", "pfcount"]
            .iter()
            .any(|name| args[0].eq_ignore_ascii_case(name.as_bytes()));
        self.follower.shared.writes.fetch_add((!may_be_no_write).into(), SeqCst);
        self.open.push(args);
        Ok(())
    }

    fn omit_write(&mut self) {
        self.follower.shared.writes.fetch_add(1, SeqCst);
    }

    fn query(&mut self, args: &[&[u8]]) -> anyhow::Result<Value> {
        self.flush()?;
        self.conn.call_raw(self.db, args)
    }

    fn change_index(&mut self, args: &[&[u8]]) -> anyhow::Result<Value> {
        self.flush()?;
        locked(&self.follower.shared.checkpoint).execute(self.db, args)
    }
}

fn number(text: &[u8]) -> Option<u64> {
    parse_integer(text)?.try_into().ok()
}
