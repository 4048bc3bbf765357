//! REPLCONF, PSYNC and SYNC: how a mirror begins.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, Part, clock};
use quorate_keyspace::command::Command;
use quorate_keyspace::mirror::{File, Merge};
use quorate_keyspace::{CommandError, Reply};
use quorate_resp::parse_integer;
use tokio::task::{spawn_local, yield_now};

use super::{Mirror, hand_out, tend};
use crate::across::at_one_moment;
use crate::connection::Connection;
use crate::node::Node;

const MIRRORS_MAX: usize = 8;
/// So much of a copy waits for the socket before more is made.
pub(super) const AHEAD_BYTES: usize = 512 << 10;
/// Who takes nothing of its copy for so long is given up: old values are kept for it.
const STALL_MAX: Duration = Duration::from_secs(60);

const TOO_MANY: CommandError =
    CommandError::fixed("ERR 8 replicas follow this node already: ask another one");
const ATTACHED: CommandError = CommandError::fixed("ERR this connection is a replica already");

/// `REPLCONF [option value ...]`
pub(crate) fn replconf(
    node: &Node,
    connection: &Connection,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result<(), CommandError> {
    let (pairs, []) = args[1..].as_chunks::<2>() else { return Err(CommandError::SYNTAX) };
    let (mut wishes, mirror) = (connection.wishes.get(), node.mirrors.of(connection));
    for [option, value] in pairs {
        let number = || parse_integer(value).ok_or(CommandError::NOT_AN_INTEGER);
        match &option.to_ascii_lowercase()[..] {
            // It is never answered.
            b"ack" => {
                if let (Some(mirror), Ok(offset)) = (mirror, number()) {
                    mirror.confirmed.set(offset.max(0).cast_unsigned());
                    mirror.has_copy.set(true);
                }
                return Ok(());
            }
            _ if mirror.is_some() => return Ok(()),
            b"listening-port" => {
                wishes.port = number()?.try_into().map_err(|_| CommandError::OUT_OF_RANGE)?
            }
            b"capa" => wishes.takes_mark |= value.eq_ignore_ascii_case(b"eof"),
            b"rdb-only" => wishes.only_copy = number()? != 0,
            b"rdb-filter-only" if value.eq_ignore_ascii_case(b"functions") => wishes.only_functions = true,
            b"ip-address" | b"version" | b"rdb-no-compress" | b"rdb-no-checksum" => {}
            _ => {
                let shown = option[..option.len().min(64)].escape_ascii();
                return Err(CommandError::new(format!("ERR Unrecognized REPLCONF option: {shown}")));
            }
        }
    }
    wishes.only_copy |= wishes.only_functions;
    connection.wishes.set(wishes);
    reply.ok();
    Ok(())
}

/// The numbers of a connection's copies: one is sent, and one is measured before, for who needs the length.
pub(super) fn copies_of(connection: &Connection) -> [u64; 2] {
    [connection.id, !connection.id]
}

/// `PSYNC id offset`, `SYNC`
pub(crate) async fn sync(command: &'static Command, node: Rc<Node>, connection: Rc<Connection>) {
    let (at, client) = (node.clone(), connection.clone());
    // A task of its own lets go of the shards even if the client goes away.
    let begun = spawn_local(async move { at_one_moment(&at, || begin(command, &at, &client)).await? });
    match begun.await {
        Ok(Ok((mirror, files))) => {
            if let Err(why) = send(&node, &mirror, files).await {
                mirror.end(&why);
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
) -> Result<(Rc<Mirror>, [File; 2]), CommandError> {
    // What has happened so far is in its copy, and is for the others only.
    hand_out(node);
    let (mirrors, shards, wishes) = (&node.mirrors, node.shards.all(), connection.wishes.get());
    if mirrors.of(connection).is_some() {
        return Err(ATTACHED);
    }
    if mirrors.all.borrow().len() >= MIRRORS_MAX {
        return Err(TOO_MANY);
    }
    mirrors.merge.borrow_mut().get_or_insert_with(|| Merge::new(shards.len()));
    let copies = &copies_of(connection)[..if wishes.takes_mark { 1 } else { 2 }];
    for shard in shards {
        shard.mirroring(|m| copies.iter().for_each(|number| m.begin_copy(*number)));
    }
    let mirror = Rc::new(Mirror {
        connection: connection.clone(),
        command,
        waiting: RefCell::new(Some((Vec::new(), node.replica.memory().charge(Part::Replies)))),
        has_copy: Cell::new(false),
        timed: RefCell::default(),
        offset: Cell::new(0),
        confirmed: Cell::new(0),
        is_incomplete: Cell::new(false),
    });
    mirrors.all.borrow_mut().push(mirror.clone());
    if !mirrors.is_tended.replace(true) {
        spawn_local(tend(node.clone()));
    }
    tracing::info!(addr = connection.addr, "a replica of Redis gets a copy");
    Ok((mirror, [(); 2].map(|()| node.replica.with_keyspace(File::new))))
}

async fn send(node: &Node, mirror: &Mirror, [file, measured]: [File; 2]) -> Result<(), String> {
    let connection = &*mirror.connection;
    let (wishes, numbers) = (connection.wishes.get(), copies_of(connection));
    let name = || format!("{:016x}{:016x}{:08x}", node.random(), node.random(), node.random() >> 32);
    if mirror.command.name == "psync" {
        connection.feed(format!("+FULLRESYNC {} 0\r\n", name()).as_bytes());
    }
    let mark = if wishes.takes_mark { name() } else { String::new() };
    if wishes.takes_mark {
        connection.feed(format!("$EOF:{mark}\r\n").as_bytes());
    } else {
        let (mut len, mut heard) = (0, Instant::now());
        let count = async |bytes: Vec<u8>| {
            len += bytes.len();
            if heard.elapsed().as_secs() > 0 {
                heard = Instant::now();
                connection.feed(b"\n");
            }
            Ok(())
        };
        write(node, mirror, measured, numbers[1], count).await?;
        connection.feed(format!("${len}\r\n").as_bytes());
    }
    write(node, mirror, file, numbers[0], async |bytes: Vec<u8>| pour(connection, &bytes).await).await?;
    connection.feed(mark.as_bytes());
    if wishes.only_copy {
        connection.quit.set(true);
    } else if !wishes.takes_mark {
        // Others look for the mark at the end of what has arrived: nothing may follow it until they say ACK.
        mirror.has_copy.set(true);
    }
    Ok(())
}

/// Makes a file of a copy.
async fn write(
    node: &Node,
    mirror: &Mirror,
    mut file: File,
    number: u64,
    mut take: impl AsyncFnMut(Vec<u8>) -> Result<(), String>,
) -> Result<(), String> {
    for shard in node.shards.all() {
        let mut is_done = mirror.connection.wishes.get().only_functions;
        while !is_done {
            let slice = shard.mirroring(|m| m.slice(number)).map_err(|gap| gap.to_string())?;
            is_done = slice.is_last;
            // A large value takes its time (R20).
            let bytes;
            (bytes, file) = shard.look(move |_| (file.write(slice), file)).await;
            take(bytes).await?;
            yield_now().await;
        }
    }
    if file.is_incomplete() {
        mirror.warn_incomplete();
    }
    let (rest, timed) = file.finish();
    mirror.timed.replace(timed);
    take(rest).await
}

/// Sends bytes no faster than they are read.
async fn pour(connection: &Connection, bytes: &[u8]) -> Result<(), String> {
    for piece in bytes.chunks(AHEAD_BYTES) {
        let since = Instant::now();
        while connection.output_bytes() > AHEAD_BYTES {
            if since.elapsed() > STALL_MAX {
                return Err("it does not read its copy".to_owned());
            }
            clock::sleep(Duration::from_millis(1)).await;
        }
        connection.feed(piece);
    }
    Ok(())
}
