//! `QUORATE BACKUP`: serves the snapshots and log entries that `quorate backup` fetches.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use quorate_env::{clock, timeout};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{CommandError, Keyspace};
use quorate_replica::backup::position::OwnPosition;
use quorate_replica::backup::{TAIL_BYTES_MAX, log_archive};
use quorate_replica::{Backup, PinnedSnapshot, Replica};

use super::{count, save};
use crate::connection::Connection;
use crate::node::Node;
use crate::node::call::Call;

/// How long the node may take to catch up with the acknowledged writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether the snapshots have started.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How often a backup is attempted if shards are added or snapshots replaced meanwhile, and the pause between
/// attempts.
const TRIES: (usize, Duration) = (20, Duration::from_millis(200));

/// The setting with the entry of shard 0 after which a base backup was last requested.
const REQUESTED: &str = "backup.requested";
/// The setting `TIMELINE:CHAIN`. On the timeline with the first ID, backups have the second one.
const CHAIN: &str = "backup.chain";

const SHARDS_CHANGING: CommandError = CommandError::fixed(
    "TRYAGAIN the shards kept changing while their snapshots were written: there is no backup yet",
);
const TOO_BUSY: CommandError = CommandError::fixed(
    "TRYAGAIN too much was written while the snapshots of the shards began: there is no backup yet",
);
const WHICH_SHARD: CommandError = CommandError::fixed(
    "ERR this cluster has several shards, and the log of one is not a backup: use `quorate backup` of its \
     version",
);
const USAGE: CommandError = CommandError::fixed(
    "ERR usage: QUORATE BACKUP NOW | BEGIN | READ offset | CLUSTER | SHARDS | LOG index term [shard] | \
     POSITION index shard | FORK cluster | TIME",
);
const BEHIND: CommandError = CommandError::fixed(
    "CLUSTERDOWN this node cannot determine the last acknowledged write: a backup from it might lack writes",
);
const NOT_BEGUN: CommandError =
    CommandError::fixed("ERR QUORATE BACKUP BEGIN comes first, on the same connection");

/// The subcommands of `QUORATE BACKUP`:
///
/// - `NOW` makes the node that ships to `backup-to` start a base backup.
/// - `BEGIN` writes a snapshot, and returns the cluster ID, the snapshot's last entry and its size.
/// - `READ offset` returns the next bytes of that snapshot. An empty string marks the end.
/// - `LOG index term [shard]` returns the entries after the given one, if there are any yet. It returns nil
///   if this node's log does not continue from there.
/// - `CLUSTER` returns the cluster ID, and `SHARDS` the number of logs.
/// - `POSITION index shard` returns the term and the running digest of an entry, or nil if the committed log
///   ends before it.
/// - `FORK cluster` replaces that cluster ID with a random one.
/// - `TIME` returns the cluster's time, and how long ago this node was last up to date in all shards.
pub(super) async fn backup(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    let done = match &args[2..] {
        [word] if word.eq_ignore_ascii_case(b"now") => request_base(&node, &connection).await,
        [word] if word.eq_ignore_ascii_case(b"begin") => begin(&node, &connection).await,
        [word] if word.eq_ignore_ascii_case(b"cluster") => {
            connection.reply(&mut |reply| reply.bulk(node.backup_chain().as_bytes()));
            Ok(())
        }
        [word] if word.eq_ignore_ascii_case(b"shards") => {
            connection.reply(&mut |reply| reply.count(node.backup_shard_count()));
            Ok(())
        }
        [word] if word.eq_ignore_ascii_case(b"time") => {
            // `read_age` ignores a shard that has never been up to date.
            let knows_all = node.cluster.groups().iter().all(|group| group.read_age().is_some());
            connection.reply(&mut |reply| {
                reply.array(2);
                reply.int(node.now_ms().cast_signed());
                match node.cluster.read_age().filter(|_| knows_all) {
                    Some(age) => reply.int(age.as_millis() as i64),
                    None => reply.null(),
                }
            });
            Ok(())
        }
        [word, index, term, shard @ ..] if word.eq_ignore_ascii_case(b"log") && shard.len() <= 1 => {
            log(&node, &connection, index, term, shard.first().map(Vec::as_slice)).await
        }
        [word, offset] if word.eq_ignore_ascii_case(b"read") => read(&connection, offset).await,
        [word, index, shard] if word.eq_ignore_ascii_case(b"position") => {
            position(&node, &connection, index, shard).await
        }
        [word, chain] if word.eq_ignore_ascii_case(b"fork") => {
            let left = node.leave_backup_chain(&String::from_utf8_lossy(chain)).await;
            left.map(|()| connection.reply(&mut |reply| reply.ok()))
        }
        _ => Err(USAGE),
    };
    if let Err(error) = done {
        connection.reply(&mut |reply| reply.error(&error));
    }
}

async fn request_base(node: &Node, connection: &Connection) -> Result<(), CommandError> {
    if node.config.backup_to().is_empty() {
        return Err(CommandError::fixed("ERR backup-to is not set"));
    }
    // An older node that ships the backups would ignore the request.
    if node.cluster.consensus().level() < 7 {
        return Err(CommandError::fixed("ERR this needs cluster version 7: see QUORATE UPGRADE"));
    }
    catch_up(std::slice::from_ref(&node.replica)).await?;
    let index = node.replica.with_keyspace(Keyspace::index).to_string();
    Call::write(&node.replica, 0, &[b"\0directory.set", REQUESTED.as_bytes(), index.as_bytes()])
        .answer()
        .await?;
    connection.reply(&mut |reply| reply.ok());
    Ok(())
}

impl Node {
    /// The cluster ID in the names of backups. Each timeline has its own, and so has each history that
    /// backups have found to be new. It also changes when logs are closed, so that a chain has only one log
    /// of each number (R232).
    #[must_use]
    pub fn backup_chain(&self) -> String {
        let timeline = self.cluster.consensus().identity().backup_cluster();
        let forked = self.replica.with_keyspace(|keyspace| {
            let (of, chain) = str::from_utf8(keyspace.metadata().get(CHAIN)?).ok()?.split_once(':')?;
            (of == timeline).then(|| chain.to_owned())
        });
        let chain = forked.unwrap_or(timeline);

        let mask = quorate_replica::generation_mask(self.replica.with_keyspace(Keyspace::log_generation));
        u64::from_str_radix(&chain, 16).map_or(chain, |id| format!("{:016x}", id ^ mask))
    }

    /// The Unix time in milliseconds before which backups must not be reported as restorable. A restore
    /// refuses logs that disagree on their slots, and the partial copy of a joining region.
    #[must_use]
    pub fn restorable_from_ms(&self) -> u64 {
        self.cluster.restorable_from_ms().max(self.replica.with_keyspace(Keyspace::whole_since_ms))
    }

    /// Gives the backups a new cluster ID, unless they have left `chain` already.
    pub async fn leave_backup_chain(&self, chain: &str) -> Result<(), CommandError> {
        catch_up(std::slice::from_ref(&self.replica)).await?;
        if self.backup_chain() != chain {
            return Ok(());
        }

        // A virtual machine that is reverted with its memory may repeat its random numbers.
        let id = self.random() ^ quorate_env::wall_ms();
        let value = format!("{}:{id:016x}", self.cluster.consensus().identity().backup_cluster());
        Call::write(&self.replica, 0, &[b"\0directory.set", CHAIN.as_bytes(), value.as_bytes()])
            .answer()
            .await?;
        Ok(())
    }

    /// [`Replica::own_position`] for a shard, which may not exist in this history.
    pub async fn backup_position(&self, shard: usize, index: u64) -> OwnPosition {
        let replica = self.shards.running().get(shard).cloned();
        if let Some(replica) = replica {
            return replica.own_position(index).await;
        }

        let is_current = catch_up(std::slice::from_ref(&self.replica)).await.is_ok();
        if is_current && shard >= self.backup_shard_count() {
            OwnPosition::BeyondEnd
        } else {
            OwnPosition::Lagging
        }
    }

    /// The entry of shard 0 after which `QUORATE BACKUP NOW` was last executed.
    #[must_use]
    pub fn base_backup_requested_at(&self) -> Option<u64> {
        self.replica.with_keyspace(|k| str::from_utf8(k.metadata().get(REQUESTED)?).ok()?.parse().ok())
    }

    /// Creates a backup that contains every write acknowledged before the call.
    pub async fn begin_backup(self: &Rc<Self>) -> Result<Backup, String> {
        create_backup(self).await.map_err(|error| error.text().to_owned())
    }

    /// The number of shards, including those that this node is about to open.
    #[must_use]
    pub fn backup_shard_count(&self) -> usize {
        self.shards.all().len().max(self.replica.with_keyspace(Keyspace::shard_count))
    }

    /// [`Replica::log_after`] for a shard. A shard that is not open yet has no entries.
    pub async fn backup_log_after(
        &self,
        shard: usize,
        index: u64,
        term: u64,
    ) -> std::io::Result<Option<Vec<u8>>> {
        let Some(replica) = self.shards.running().get(shard).cloned() else { return Ok(Some(Vec::new())) };
        replica.log_after(index, term).await
    }

    /// The cluster ID in hexadecimal.
    #[must_use]
    pub fn cluster_number(&self) -> String {
        format!("{:016x}", self.cluster.consensus().identity().cluster())
    }
}

async fn create_backup(node: &Rc<Node>) -> Result<Backup, CommandError> {
    if node.cluster.lacks_keys() {
        return Err(crate::dispatch::LACKS_KEYS);
    }
    for _ in 0..TRIES.0 {
        let shards = node.shards.all().to_vec();
        // The backup must contain every write that any node has acknowledged.
        catch_up(&shards).await?;
        node.replica.with_keyspace(Keyspace::check_not_joining)?;

        let backup = match &shards[..] {
            [only] => Some(Backup::of_one(snapshot(only).await?)),
            several => backup_shards(several).await?,
        };
        // A JOIN may have begun before the snapshot.
        node.replica.with_keyspace(Keyspace::check_not_joining)?;
        match backup {
            Some(backup) if node.backup_shard_count() == shards.len() => return Ok(backup),
            _ => clock::sleep(TRIES.1).await,
        }
    }
    Err(SHARDS_CHANGING)
}

async fn catch_up(shards: &[Replica]) -> Result<(), CommandError> {
    if !is_injected(Bug::StaleBackup) {
        timeout(CATCH_UP_TIMEOUT, join_all(shards.iter().map(Replica::catch_up)))
            .await
            .map_err(|_| BEHIND)?;
    }
    Ok(())
}

async fn snapshot(replica: &Replica) -> Result<PinnedSnapshot, CommandError> {
    save::write_one(replica).await?;
    replica.backup().await.map_err(|e| snapshot_error(&e))
}

/// Backs up several shards, whose snapshots are taken at different instants.
///
/// Everything that any snapshot contains was committed when the last one started. Each snapshot therefore
/// comes with its log up to that instant, and with the entries that those depend on. `None` if a later
/// snapshot has replaced one of them.
async fn backup_shards(shards: &[Replica]) -> Result<Option<Backup>, CommandError> {
    let begun = |shard: &Replica| shard.stats().snapshots + u64::from(shard.is_snapshotting());
    let indexes = || shards.iter().map(|shard| shard.with_keyspace(Keyspace::index)).collect::<Vec<_>>();
    // A snapshot in progress is as good as a new one, and waiting for it would lengthen the log tails of the
    // other shards.
    let before: Vec<u64> = shards.iter().map(|shard| shard.stats().snapshots).collect();
    let (bounds, room) = (OnceCell::new(), Cell::new(TAIL_BYTES_MAX));
    let elsewhere: Vec<bool> = shards.iter().map(Replica::is_non_hosting).collect();
    let has_changed = |n: usize| shards[n].is_non_hosting() != elsewhere[n];
    try_join_all(shards.iter().filter(|shard| shard.is_non_hosting()).map(Replica::begin_remote_snapshot))
        .await
        .map_err(|e| snapshot_error(&e))?;
    let bounding = async {
        while (0..shards.len()).any(|n| !elsewhere[n] && !has_changed(n) && begun(&shards[n]) == before[n]) {
            clock::sleep(POLL_INTERVAL).await;
        }
        if elsewhere.contains(&true) {
            catch_up(shards).await?;
        }
        let latest = indexes();
        catch_up(shards).await?;
        let horizons = indexes();
        catch_up(shards).await?;
        bounds.get_or_init(|| (latest, indexes()));
        Ok::<_, CommandError>(horizons)
    };
    let each = shards.iter().enumerate().map(async |(n, shard)| {
        let snapshot = if elsewhere[n] {
            shard.remote_backup().await
        } else {
            save::write_until(shard, before[n] + 1).await?;
            shard.backup().await
        };
        if has_changed(n) {
            return Ok(None);
        }
        let snapshot = snapshot.map_err(|e| snapshot_error(&e))?;
        loop {
            match bounds.get() {
                Some((latest, _)) if snapshot.index() > latest[n] => return Ok(None),
                Some((_, ends)) => return with_tail(shard, snapshot, ends[n], &room).await,
                None => clock::sleep(POLL_INTERVAL).await,
            }
        }
    });
    let (each, horizons) = tokio::try_join!(try_join_all(each), bounding)?;
    Ok(each.into_iter().collect::<Option<_>>().map(|each| Backup::of_several(each, &horizons)))
}

/// A snapshot with the log entries after it, at least up to `end`. `None` if log compaction has removed them.
async fn with_tail(
    shard: &Replica,
    snapshot: PinnedSnapshot,
    end: u64,
    room: &Cell<usize>,
) -> Result<Option<(PinnedSnapshot, Vec<u8>)>, CommandError> {
    let (mut tail, mut last) = (Vec::new(), (snapshot.index(), snapshot.term()));
    while last.0 < end {
        let entries = shard.log_after(last.0, last.1).await.map_err(|e| log_error(&e))?.unwrap_or_default();
        let Some(reached) = log_archive::verify_chunk(&entries).map_err(|e| log_error(&e))? else {
            return Ok(None);
        };
        room.set(room.get().checked_sub(entries.len()).ok_or(TOO_BUSY)?);
        tail.extend(entries);
        last = (reached.index, reached.term);
    }
    Ok(Some((snapshot, tail)))
}

async fn begin(node: &Rc<Node>, connection: &Rc<Connection>) -> Result<(), CommandError> {
    connection.backup.take();
    let backup = Rc::new(create_backup(node).await?);
    connection.backup.replace(Some(backup.clone()));
    connection.reply(&mut |reply| {
        reply.map(4);
        reply.bulk(b"cluster");
        reply.bulk(node.backup_chain().as_bytes());
        reply.bulk(b"term");
        reply.int(backup.term() as i64);
        reply.bulk(b"index");
        reply.int(backup.index() as i64);
        reply.bulk(b"bytes");
        reply.int(backup.bytes() as i64);
    });
    Ok(())
}

async fn read(connection: &Rc<Connection>, offset: &[u8]) -> Result<(), CommandError> {
    let offset = count(offset)?;
    let backup = connection.backup.borrow().clone().ok_or(NOT_BEGUN)?;
    let bytes = backup.read(offset).await.map_err(|e| snapshot_error(&e))?;
    connection.reply(&mut |reply| reply.bulk(&bytes));
    Ok(())
}

async fn log(
    node: &Rc<Node>,
    connection: &Rc<Connection>,
    index: &[u8],
    term: &[u8],
    shard: Option<&[u8]>,
) -> Result<(), CommandError> {
    let shard = match shard {
        Some(shard) => count(shard)? as usize,
        None if node.backup_shard_count() == 1 => 0,
        None => return Err(WHICH_SHARD),
    };
    let entries =
        node.backup_log_after(shard, count(index)?, count(term)?).await.map_err(|e| log_error(&e))?;
    connection.reply(&mut |reply| match &entries {
        Some(entries) => reply.bulk(entries),
        None => reply.null(),
    });
    Ok(())
}

async fn position(
    node: &Node,
    connection: &Connection,
    index: &[u8],
    shard: &[u8],
) -> Result<(), CommandError> {
    match node.backup_position(count(shard)? as usize, count(index)?).await {
        OwnPosition::Lagging => return Err(BEHIND),
        OwnPosition::BeyondEnd => connection.reply(&mut |reply| reply.null()),
        OwnPosition::Applied { term, digest } => connection.reply(&mut |reply| {
            reply.array(2);
            for number in [term, digest] {
                match number {
                    Some(number) => reply.int(number.cast_signed()),
                    None => reply.null(),
                }
            }
        }),
    }
    Ok(())
}

fn log_error(error: &std::io::Error) -> CommandError {
    CommandError::new(format!("ERR the log cannot be read: {error}"))
}

fn snapshot_error(error: &std::io::Error) -> CommandError {
    CommandError::new(format!("ERR the snapshot cannot be read: {error}"))
}
