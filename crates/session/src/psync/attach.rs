//! REPLCONF, PSYNC and SYNC: the handshake and full synchronization of a Redis replica.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, MemoryUse, clock};
use quorate_keyspace::command::Command;
use quorate_keyspace::psync::{Merge, RdbFile};
use quorate_keyspace::{CommandError, IMPORT_KEY, Keyspace, Reply};
use quorate_resp::parse_integer;
use quorate_txn::with_consistent_cut;
use tokio::task::{spawn_local, yield_now};

use super::{RedisReplica, send_changes, stream_changes};
use crate::connection::Connection;
use crate::node::Node;

const REDIS_REPLICAS_MAX: usize = 8;
/// Producing the RDB file pauses while this much of it waits for the socket.
pub(super) const AHEAD_BYTES: usize = 512 << 10;
/// A replica that reads nothing of its RDB file for this long is disconnected, because old values are
/// retained for it.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const TOO_MANY: CommandError =
    CommandError::fixed("ERR 8 replicas follow this node already: ask another one");
const IMPORTING: CommandError = CommandError::fixed(
    "ERR an import is not finished: complete it, or end it with `quorate import --finish`",
);
const ATTACHED: CommandError = CommandError::fixed("ERR this connection is a replica already");

/// `REPLCONF [option value ...]`
pub(crate) fn replconf(
    node: &Node,
    connection: &Connection,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result<(), CommandError> {
    let (pairs, []) = args[1..].as_chunks::<2>() else { return Err(CommandError::SYNTAX) };
    let (mut options, redis_replica) = (connection.replconf.get(), node.redis_replicas.of(connection));
    for [option, value] in pairs {
        let number = || parse_integer(value).ok_or(CommandError::NOT_AN_INTEGER);
        match &option.to_ascii_lowercase()[..] {
            // REPLCONF ACK never gets a reply.
            b"ack" => {
                if let (Some(redis_replica), Ok(offset)) = (redis_replica, number()) {
                    redis_replica.confirmed.set(Some(offset.max(0).cast_unsigned()));
                    redis_replica.heard.set(Instant::now());
                    redis_replica.has_rdb.set(true);
                }
                return Ok(());
            }
            _ if redis_replica.is_some() => return Ok(()),
            b"listening-port" => {
                options.port = number()?.try_into().map_err(|_| CommandError::OUT_OF_RANGE)?
            }
            b"capa" => options.capa_eof |= value.eq_ignore_ascii_case(b"eof"),
            b"rdb-only" => options.rdb_only = number()? != 0,
            b"rdb-filter-only" if value.eq_ignore_ascii_case(b"functions") => options.only_functions = true,
            b"ip-address" | b"version" | b"rdb-no-compress" | b"rdb-no-checksum" => {}
            _ => {
                let shown = option[..option.len().min(64)].escape_ascii();
                return Err(CommandError::new(format!("ERR Unrecognized REPLCONF option: {shown}")));
            }
        }
    }
    options.rdb_only |= options.only_functions;
    connection.replconf.set(options);
    reply.ok();
    Ok(())
}

/// The IDs of a connection's two snapshot scans: one is sent, and one only measures the file for replicas
/// that need its length first.
pub(super) fn copies_of(connection: &Connection) -> [u64; 2] {
    [connection.id, !connection.id]
}

/// `PSYNC id offset`, `SYNC`
pub(crate) async fn sync(
    command: &'static Command,
    node: Rc<Node>,
    connection: Rc<Connection>,
    args: Vec<Vec<u8>>,
) {
    let is_psync = args.len() > 1;
    if args.get(1).is_some_and(|id| id != b"?") {
        node.redis_replicas.count(|past| past.refused_partial_syncs += 1);
    }

    let (at, client) = (node.clone(), connection.clone());
    // A separate task releases the shard locks even if the client disconnects.
    let begun =
        spawn_local(async move { with_consistent_cut(&at.gateway, || begin(command, &at, &client)).await? });
    match begun.await {
        Ok(Ok((redis_replica, files))) => {
            if let Err(why) = send(&node, &redis_replica, files, is_psync).await {
                redis_replica.disconnect(&why);
            }
        }
        Ok(Err(error)) => connection.reply(&mut |reply| reply.error(&error)),
        Err(_) => connection.close(),
    }
}

fn begin(
    command: &'static Command,
    node: &Rc<Node>,
    connection: &Rc<Connection>,
) -> Result<(Rc<RedisReplica>, [RdbFile; 2]), CommandError> {
    // Flush the pending changes to the other replicas. The new one gets them in its RDB file.
    send_changes(node);
    let (redis_replicas, shards, options) =
        (&node.redis_replicas, node.shards.all(), connection.replconf.get());
    if redis_replicas.of(connection).is_some() {
        return Err(ATTACHED);
    }
    if redis_replicas.all.borrow().len() >= REDIS_REPLICAS_MAX {
        return Err(TOO_MANY);
    }
    // The replica may be the source of that import. Its full sync would start another one of the importer,
    // and both sides would end empty.
    if shards.iter().any(|shard| shard.with_keyspace(|keyspace| keyspace.exists_at(0, IMPORT_KEY, 0))) {
        return Err(IMPORTING);
    }
    node.replica.with_keyspace(Keyspace::check_not_joining)?;

    redis_replicas.merge.borrow_mut().get_or_insert_with(|| Merge::new(shards.len()));
    let copies = &copies_of(connection)[..if options.capa_eof { 1 } else { 2 }];
    for shard in shards {
        shard.mirroring(|m| copies.iter().for_each(|number| m.begin_full_sync(*number)));
    }
    let redis_replica = Rc::new(RedisReplica {
        connection: connection.clone(),
        command,
        waiting: RefCell::new(Some((Vec::new(), node.replica.memory().charge(MemoryUse::Replies)))),
        has_rdb: Cell::new(false),
        timed: RefCell::default(),
        offset: Cell::new(0),
        confirmed: Cell::new(None),
        heard: Cell::new(Instant::now()),
        is_incomplete: Cell::new(false),
        needs_module: Cell::new(false),
    });
    redis_replicas.all.borrow_mut().push(redis_replica.clone());
    redis_replicas.count(|past| past.full_syncs += 1);
    if !redis_replicas.is_streaming.replace(true) {
        spawn_local(stream_changes(node.clone()));
    }
    tracing::info!(addr = connection.peer.addr, "starting a full sync of a Redis replica");
    Ok((redis_replica, [(); 2].map(|()| node.replica.with_keyspace(RdbFile::new))))
}

async fn send(
    node: &Node,
    redis_replica: &RedisReplica,
    [file, measured]: [RdbFile; 2],
    is_psync: bool,
) -> Result<(), String> {
    let connection = &*redis_replica.connection;
    let (options, numbers) = (connection.replconf.get(), copies_of(connection));
    let name = || format!("{:016x}{:016x}{:08x}", node.random(), node.random(), node.random() >> 32);
    if is_psync {
        connection.push(format!("+FULLRESYNC {} 0\r\n", name()).as_bytes());
    }
    let mark = if options.capa_eof { name() } else { String::new() };
    if options.capa_eof {
        connection.push(format!("$EOF:{mark}\r\n").as_bytes());
    } else {
        let (mut len, mut heard) = (0, Instant::now());
        let count = async |bytes: Vec<u8>| {
            len += bytes.len();
            if heard.elapsed().as_secs() > 0 {
                heard = Instant::now();
                connection.push(b"\n");
            }
            Ok(())
        };
        write(node, redis_replica, measured, numbers[1], count).await?;
        connection.push(format!("${len}\r\n").as_bytes());
    }
    write(node, redis_replica, file, numbers[0], async |bytes: Vec<u8>| {
        send_throttled(connection, &bytes).await
    })
    .await?;
    connection.push(mark.as_bytes());
    if options.rdb_only {
        connection.quit.set(true);
    } else if !options.capa_eof {
        // Replicas with `capa eof` look for the marker at the end of their input, so nothing may follow it
        // until they send ACK.
        redis_replica.has_rdb.set(true);
    }
    Ok(())
}

/// Encodes a snapshot scan as an RDB file, and passes the bytes to `take`.
async fn write(
    node: &Node,
    redis_replica: &RedisReplica,
    mut file: RdbFile,
    number: u64,
    mut take: impl AsyncFnMut(Vec<u8>) -> Result<(), String>,
) -> Result<(), String> {
    for shard in node.shards.all() {
        let mut is_done = redis_replica.connection.replconf.get().only_functions;
        while !is_done {
            let lock = node.replica.lock_keyspace().await;
            let slice = shard.mirroring(|m| m.slice(number)).map_err(|gap| gap.to_string())?;
            drop(lock);
            is_done = slice.is_last;
            // Encode on the executor, because a large value takes long (R20).
            let bytes;
            (bytes, file) = shard.with_keyspace_on_executor(move |_| (file.write(slice), file)).await;
            take(bytes).await?;
            yield_now().await;
        }
    }
    if file.is_incomplete() {
        redis_replica.warn_incomplete();
    }
    if file.needs_module() {
        redis_replica.warn_needs_module();
    }
    let (rest, timed) = file.finish();
    redis_replica.timed.replace(timed);
    take(rest).await
}

/// Sends bytes with backpressure.
async fn send_throttled(connection: &Connection, bytes: &[u8]) -> Result<(), String> {
    for piece in bytes.chunks(AHEAD_BYTES) {
        let since = Instant::now();
        while connection.output.bytes() > AHEAD_BYTES {
            if since.elapsed() > STALL_TIMEOUT {
                return Err("it stopped reading its RDB file".to_owned());
            }
            clock::sleep(Duration::from_millis(1)).await;
        }
        connection.push(piece);
    }
    Ok(())
}
