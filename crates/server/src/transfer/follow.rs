//! Following one primary: its copy, then its commands, and the same again or the rest after each break.

use std::io::{self, Read};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::sleep;

use anyhow::{Context, bail, ensure};
use quorate_keyspace::command;
use quorate_resp::{Decoder, Limits, QUERY_BYTES_MAX, parse_integer};

use super::ledger::{KEY, Ledger, Position};
use super::line::{Commands, PAUSE};
use super::link::{Link, Start};
use super::loader::{Loader, load_function};
use super::meter::{LeftOut, Meter, locked, say, shown};
use super::options::Import;
use super::place::{ASK_TIME, Place, Slots, info};
use super::rdb::{ARRAY, Item, MODULE};
use super::translate::translate;

/// What has arrived, up to so much, is one transaction here.
const READ_BYTES: usize = 512 << 10;
/// So often the pause doubles while copies fail: to 19 seconds.
const DOUBLINGS_MAX: u32 = 6;

pub(super) const SLOTS_MOVE: &str = "slots move between the primaries of the source, whose streams have no order among each other. When that is over, begin again with --anew";

/// What those who follow the primaries of one source share.
pub(super) struct Shared<'a> {
    pub(super) command: &'a Import,
    pub(super) source: Place,
    pub(super) ledger: Mutex<Ledger>,
    pub(super) left_out: LeftOut,
    /// Commands so far that cannot be what expiry causes, and copies.
    pub(super) writes: AtomicU64,
    pub(super) ends: AtomicBool,
}

/// Follows whoever is the primary of some slots.
pub(super) struct Follower<'a> {
    pub(super) shared: &'a Shared<'a>,
    pub(super) slots: Slots,
    pub(super) addr: Mutex<String>,
    /// Up to where all is in the cluster, while it follows.
    pub(super) reached: Mutex<Option<Position>>,
}

/// Commands that have arrived and are not in the cluster yet.
struct Pending {
    /// Whole transactions, and where they end.
    whole: Commands,
    end: Position,
    /// What has come of the next one.
    open: Commands,
    is_in_multi: bool,
    db: u64,
    /// The cluster is known to have the databases up to this one.
    highest_db: u64,
    /// Some of the open transaction is in the cluster, which is at no position until the rest is.
    has_wiped: bool,
}

impl Follower<'_> {
    /// Until it is told to end, or cannot go on.
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let (mut said, mut vain_copies) = (String::new(), 0);
        loop {
            let addr = locked(&self.addr).clone();
            let Err(error) = self.attach(&addr, &mut vain_copies);
            let has_followed = locked(&self.reached).take().is_some();
            if !error.is::<io::Error>() {
                return Err(error.context(format!("following {addr}")));
            }
            if self.shared.ends.load(SeqCst) {
                return Ok(());
            }
            let text = format!("{addr} is lost, and tried again: {error:#}");
            if has_followed || text != said {
                say(&text);
            }
            said = text;
            // Each copy costs the source a fork.
            let pauses = 3 << vain_copies.min(DOUBLINGS_MAX);
            (0..pauses).take_while(|_| !self.shared.ends.load(SeqCst)).for_each(|_| sleep(PAUSE));
        }
    }

    /// `vain_copies` counts the copies that have begun since the last whole one.
    fn attach(&self, addr: &str, vain_copies: &mut u32) -> anyhow::Result<std::convert::Infallible> {
        let ends = || self.shared.ends.load(SeqCst) || *locked(&self.addr) != addr;
        let mut link = Link::open(addr, &self.shared.source.login, false, &ends)?;
        let known = locked(&self.shared.ledger).state.positions.get(&self.slots.name()).cloned().flatten();
        let mut decoder = Decoder::new(Limits::default());
        let end = match link.start(known.as_ref().map(|known| (&known.id[..], known.offset)))? {
            Start::GoesOn(id) => {
                let known = known.context("it sends no copy")?;
                say(format!("{addr}: going on at offset {}", known.offset));
                Position { id: id.unwrap_or(known.id), ..known }
            }
            Start::Copy(id, offset) => {
                *vain_copies += 1;
                let db = self.copy(addr, &mut link, &mut decoder)?;
                *vain_copies = 0;
                Position { id, offset, db }
            }
        };
        let (whole, open) = (Commands::in_db(end.db), Commands::default());
        let mut pending =
            Pending { whole, open, is_in_multi: false, db: end.db, highest_db: 0, has_wiped: false, end };
        let (mut buffer, mut fed) =
            (vec![0; READ_BYTES], pending.end.offset + decoder.buffered_bytes() as u64);
        let mut committed = None;
        loop {
            while let Some(request) = decoder.next()? {
                self.take(&request.iter().collect::<Vec<_>>(), &mut pending)?;
                if !pending.is_in_multi {
                    pending.whole.append(&mut pending.open);
                    pending.end.offset = fed - decoder.buffered_bytes() as u64;
                    (pending.end.db, pending.has_wiped) = (pending.db, false);
                }
            }
            if !pending.has_wiped && committed.replace(pending.end.offset) != Some(pending.end.offset) {
                let whole = std::mem::replace(&mut pending.whole, Commands::in_db(pending.end.db));
                self.commit(&whole, Some(&pending.end))?;
                *locked(&self.reached) = Some(pending.end.clone());
                link.confirm(pending.end.offset)?;
            }
            let count = link.read(&mut buffer)?;
            decoder.feed(&buffer[..count]);
            fed += count as u64;
        }
    }

    /// Puts a copy in the place of the keys of its slots. Returns the database that commands behind it mean.
    fn copy(&self, addr: &str, link: &mut Link<'_>, decoder: &mut Decoder) -> anyhow::Result<u64> {
        let Shared { command, source, ledger, left_out, writes, .. } = self.shared;
        say(format!("{addr}: a full copy begins"));
        writes.fetch_add(1, SeqCst);
        self.wipe(None)?;
        let sizes = info(&mut source.login.connect(addr, ASK_TIME)?, "keyspace")?;
        let sizes = sizes.values().filter_map(|text| text.split(['=', ',']).nth(1)?.parse::<u64>().ok());
        let (mut meter, mut db) = (Meter::new(format!("{addr}: copying"), sizes.sum()), 0);
        let mut loader = Loader::new(&mut locked(ledger))?;
        let end = link.copy(io::sink(), |item| {
            match item {
                Item::Key(key) if self.slots.is_all() || self.slots.has(&key.name) => {
                    ensure!(*key.name != *KEY, "its own import is not finished");
                    loader.add(&key)?;
                    meter.add(1);
                }
                Item::Key(_) => bail!(SLOTS_MOVE),
                Item::Function(source) if command.functions => {
                    load_function(&mut locked(ledger).line, &source)?
                }
                Item::Function(_) => left_out.functions(),
                Item::Unsupported(kind, key) => {
                    left_out.unsupported(command.skip_unsupported, &kind, key.as_deref())?
                }
                Item::Aux(name, text) if name == b"repl-stream-db" => db = number(&text).unwrap_or(0),
                Item::Aux(..) => {}
            }
            Ok(())
        })?;
        loader.settle()?;
        say(format!("{addr}: copied {} keys in {:.1} s", meter.done, meter.began.elapsed().as_secs_f64()));
        decoder.feed(&end.rest);
        Ok(db)
    }

    /// Removes the keys of its slots, from one database or from all. If it ends before the next position is written, a copy follows.
    fn wipe(&self, only: Option<u64>) -> anyhow::Result<()> {
        let mut first = Commands::default();
        if self.slots.is_all() {
            first.push(&[b"FLUSHALL"]);
            return self.commit(&first, None);
        }
        self.commit(&first, None)?;
        let mut line = locked(&self.shared.ledger).line.another();
        for db in line.databases()?.into_keys().filter(|db| only.is_none_or(|only| only == *db)) {
            line.scan(db, 900, |_, keys| {
                let mut commands = Commands::in_db(db);
                keys.iter()
                    .filter(|key| self.slots.has(key))
                    .for_each(|key| commands.push(&[b"UNLINK", key]));
                if commands.count > 1 { self.commit(&commands, None) } else { Ok(()) }
            })?;
        }
        Ok(())
    }

    fn take(&self, args: &[&[u8]], pending: &mut Pending) -> anyhow::Result<()> {
        let Shared { command: import, left_out, writes, ledger, .. } = self.shared;
        let name = String::from_utf8_lossy(&args[0][..args[0].len().min(64)]).to_ascii_lowercase();
        let unsupported =
            |kind: &str| left_out.unsupported(import.skip_unsupported, kind, args.get(1).copied());
        match (&name[..], args) {
            ("ping" | "replconf" | "publish" | "spublish", _) => {}
            ("multi" | "exec", _) => pending.is_in_multi = name == "multi",
            ("select", [_, db]) => {
                pending.db = number(db).context("SELECT names no database")?;
                // Within a transaction the commands behind it would go to another one.
                if pending.db > pending.highest_db {
                    ensure!(
                        locked(ledger).line.has_database(pending.db)?,
                        "the cluster has no database {}",
                        pending.db
                    );
                    pending.highest_db = pending.db;
                }
                pending.open.select(pending.db);
            }
            ("function", _) if !import.functions => left_out.functions(),
            ("restore-asking" | "cluster" | "trimslots", _) if !self.slots.is_all() => bail!(SLOTS_MOVE),
            ("restore", [_, _, _, [MODULE | ARRAY, ..], ..]) => unsupported("arrays and values of modules")?,
            ("flushall" | "flushdb", _) if !self.slots.is_all() => {
                writes.fetch_add(1, SeqCst);
                pending.whole.append(&mut pending.open);
                self.commit(&std::mem::take(&mut pending.whole), None)?;
                self.wipe((name == "flushdb").then_some(pending.db))?;
                pending.open.select(pending.db);
                pending.has_wiped = true;
            }
            _ => {
                let Ok(command) = command::resolve(args) else {
                    return unsupported(&format!("the command {}", name.to_ascii_uppercase().escape_debug()));
                };
                let may_be_no_write = matches!(command.name, "del" | "unlink" | "hdel" | "srem" | "pfcount");
                writes.fetch_add((!may_be_no_write).into(), SeqCst);
                let words = translate(command.name, args);
                if !words.is_empty() {
                    pending.open.push(&words.iter().map(|word| &**word).collect::<Vec<_>>());
                }
            }
        }
        ensure!(
            pending.open.bytes.len() <= QUERY_BYTES_MAX,
            "a transaction has more than 1 GB: begin again with --anew"
        );
        Ok(())
    }

    fn commit(&self, commands: &Commands, position: Option<&Position>) -> anyhow::Result<()> {
        let mut ledger = locked(&self.shared.ledger);
        ledger.state.positions.insert(self.slots.name(), position.cloned());
        for (at, reply) in ledger.commit(commands)?.iter().enumerate() {
            let Some(text) = reply.as_error() else { continue };
            // Another primary has told of that library; that key was left out.
            if text == "ERR Library not found"
                || text == "ERR no such key" && self.shared.command.skip_unsupported
            {
                continue;
            }
            ledger.state.positions.insert(self.slots.name(), None);
            ledger.save()?;
            let (name, key) = commands.name_and_key(at);
            bail!(
                "{} {} has failed in the cluster: {text}. The next run begins with a full copy",
                name.escape_ascii(),
                shown(&key)
            );
        }
        Ok(())
    }
}

fn number(text: &[u8]) -> Option<u64> {
    parse_integer(text)?.try_into().ok()
}
