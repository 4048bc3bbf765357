//! Sends a client's commands to the home region of their keys, and relays the replies.
//!
//! The commands that a client has pipelined go as one batch. Each batch starts with `QUORATE LINK AS`, which
//! gives the link the client's user, database and protocol. A link then returns to the node's pool, unless it
//! holds the client's WATCH.
//!
//! A link serves one client at a time, and is read only while that client has room. The home thus sees a slow
//! client as if it were its own.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use quorate_env::clock;
use quorate_keyspace::CommandError;
use quorate_keyspace::regions::{RegionId, Regions, TableId};
use quorate_replica::Client;
use quorate_resp::Protocol;

use super::link::{LINK_TIMEOUT, Link, put_request};
use super::pool::{return_link, take_link};
use super::rollback::{Unplaced, parse_entry};
use crate::connection::replies::is_forced_unblock;
use crate::connection::{Connection, Lane};
use crate::node::Node;

/// A larger reply is relayed in parts of this size, and a larger command is not copied into its batch.
const PART_BYTES: usize = 1 << 20;
/// Stands for no time limit.
const FOREVER: Duration = Duration::from_secs(365 * 86_400);
/// How often a blocked command checks whether its home is lost.
const HOME_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A command, or a transaction from MULTI to EXEC.
#[derive(Default)]
pub(crate) struct Forwarded {
    pub(crate) bytes: Vec<u8>,
    /// The number of replies that precede the one for the client.
    pub(crate) skipped: usize,
    /// The sources of the scripts that it names by their hash.
    pub(crate) scripts: Vec<Arc<[u8]>>,
    pub(crate) may_write: bool,
    pub(crate) may_block: bool,
    /// It uses something that both regions have a copy of. It must see this region's earlier writes, and
    /// later commands must see its own.
    pub(crate) uses_copies: bool,
    /// This region writes its keys too, but its ONCE session belongs to the other one.
    pub(crate) follows_session: bool,
}

/// What a batch has to do with the client's watched keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Watching {
    /// Nothing.
    No,
    /// It starts with the client's first WATCH.
    Begins,
    /// It starts with a further WATCH.
    Continues,
    /// It starts with their EXEC.
    Ends,
}

/// The forwarded commands of one connection.
#[derive(Default)]
pub(crate) struct Forwarding {
    /// The region of the commands in flight, if there are any.
    pub(crate) region: Cell<Option<RegionId>>,
    /// One of them may block. No command is sent behind it.
    pub(crate) may_block: Cell<bool>,
    /// The other region in which the client watches keys, and whether any of them is shared.
    pub(crate) watches_in: Cell<Option<RegionId>>,
    pub(crate) watches_copies: Cell<bool>,
    waiting: RefCell<VecDeque<Forwarded>>,
    /// The link on which the client watches keys.
    watch_link: RefCell<Option<Link>>,
}

impl Forwarding {
    /// Ends the client's WATCH in another region.
    pub(crate) fn unwatch(&self) {
        self.watch_link.take();
        self.watches_in.set(None);
        self.watches_copies.set(false);
    }

    /// Forwards a command. The connection's commands in flight, if any, must be for the same region, and
    /// `watching` must then be `No`.
    pub(crate) fn submit(
        self: &Rc<Self>,
        node: &Rc<Node>,
        client: &Rc<Connection>,
        to: (RegionId, TableId),
        command: Forwarded,
        watching: Watching,
    ) {
        client.in_flight.lane.set(Lane::Reads);
        client.begin_command();
        client.in_flight.add(1);
        self.may_block.set(command.may_block);
        self.waiting.borrow_mut().push_back(command);
        if self.region.replace(Some(to.0)).is_none() {
            tokio::task::spawn_local(self.clone().run(node.clone(), client.clone(), to, watching));
        }
    }

    async fn run(
        self: Rc<Self>,
        node: Rc<Node>,
        client: Rc<Connection>,
        (region, table): (RegionId, TableId),
        watching: Watching,
    ) {
        let (mut batch, (group, me)) =
            (VecDeque::new(), node.with_regions(Regions::identity).unwrap_or_default());
        let pool = (group, me, region);
        let link = match watching {
            Watching::Continues | Watching::Ends => {
                self.watch_link.take().ok_or_else(|| io::Error::other("the link of its WATCH has broken"))
            }
            Watching::No | Watching::Begins => take_link(&node, pool).await,
        };
        let keeps_link = matches!(watching, Watching::Begins | Watching::Continues);
        let relaying = async {
            let mut link = link?;
            let mut unplaced = None;
            while !self.waiting.borrow().is_empty() {
                batch = self.waiting.take();
                // Nothing may yield after the last reply: the session would spin until this task ends.
                unplaced = relay(&node, &client, &mut link, (region, table), &mut batch, keeps_link).await?;
            }
            io::Result::Ok((link, unplaced))
        };
        match relaying.await {
            Ok((link, _)) if keeps_link => *self.watch_link.borrow_mut() = Some(link),
            Ok((link, None)) => return_link(&node, pool, link),
            // The client's next command need not wait for the position.
            Ok((mut link, receipt)) => {
                tokio::task::spawn_local(async move {
                    ask_position(&mut link);
                    if place(&node, &mut link, receipt).await.is_ok() {
                        return_link(&node, pool, link);
                    }
                });
            }
            Err(error) => {
                if watching == Watching::Begins {
                    self.unwatch();
                }
                if !client.closing.get() {
                    // The other idle links have probably broken too.
                    node.regions.idle.borrow_mut().remove(&pool);
                }
                if client.relay.is_partial() {
                    // The client would take an error for the rest of its reply.
                    client.close();
                }
                let name = node
                    .placement()
                    .map(|placement| placement.name_of(region).to_owned())
                    .unwrap_or_default();
                if batch.iter().any(|command| command.may_write) {
                    node.note_forwarded(&client, region, None);
                }
                let (was_sent, waiting) =
                    (batch.iter().map(|command| (command, command.may_write)), self.waiting.take());
                for (command, is_unknown) in was_sent.chain(waiting.iter().map(|command| (command, false))) {
                    let outcome = match () {
                        // The client then opens a session in this region, which can go on without the other
                        // one.
                        () if command.follows_session => {
                            "FORGOTTEN only another region knows whether this ONCE request was executed"
                        }
                        () if is_unknown => "UNKNOWN the command may have been applied",
                        () => "CLUSTERDOWN REGION the command was not applied",
                    };
                    let error =
                        CommandError::new(format!("{outcome}: region {name} does not answer ({error})"));
                    client.write_reply(client.position.seen.get(), &mut |reply| reply.error(&error));
                }
            }
        }
        client.relay.set_arriving(0);
        client.set_blocked_across_shards(false);
        self.region.set(None);
    }
}

/// Sends a batch and relays its replies. The commands that remain in `batch` after an error have no reply.
///
/// After a blocking write, it returns the receipt for which the home must still be asked, unless the client
/// keeps the link.
async fn relay(
    node: &Rc<Node>,
    client: &Connection,
    link: &mut Link,
    (region, table): (RegionId, TableId),
    batch: &mut VecDeque<Forwarded>,
    keeps_link: bool,
) -> io::Result<Option<Unplaced>> {
    let protocol = if client.protocol.get() == Protocol::Resp3 { 3 } else { 2 };
    let uses_copies = batch.iter().any(|command| command.uses_copies);
    if uses_copies {
        node.replica.catch_up().await;
    }
    let (me, written) =
        node.with_regions(|regions| (regions.me(), regions.changeset_of_writes())).unwrap_or_default();
    let numbers = [
        client.db.get() as u64,
        protocol,
        table.epoch,
        table.version,
        me.into(),
        if uses_copies { written } else { 0 },
    ];
    let (mut request, user, numbers) =
        (Vec::new(), client.auth.user_name.borrow().clone(), numbers.map(|number| number.to_string()));
    put_request(
        &mut request,
        &[&[&b"AS"[..], &user][..], &numbers.each_ref().map(String::as_bytes)].concat(),
    );
    let names_client = put_client(&mut request, client, link);
    for command in batch.iter_mut() {
        for source in command.scripts.drain(..).filter(|source| link.scripts.insert(source.clone())) {
            put_request(&mut request, &[b"SCRIPT", &source]);
            command.skipped += 1;
        }
        let bytes = std::mem::take(&mut command.bytes);
        if bytes.len() > PART_BYTES {
            link.send(std::mem::take(&mut request));
            link.send(bytes);
        } else {
            request.extend(bytes);
        }
    }
    // A blocking command is the last one. A request behind it would hide from the home that the client has
    // left.
    let reads_back = batch.iter().any(|command| command.uses_copies && command.may_write);
    let may_block = batch.back().is_some_and(|command| command.may_block);
    let may_write = batch.iter().any(|command| command.may_write);
    if may_write && !may_block {
        put_position(&mut request, link);
    }
    let (group, first) =
        node.with_regions(|regions| (regions.group(), regions.applied_of(region) + 1)).unwrap_or_default();
    let mut receipt = None;

    // An invalidation must not overtake the value that it is for.
    client.write_deferred(&mut Vec::new(), &mut |_| ());
    link.send(request);
    // The home may wait for a change of writers, and then for its own quorum.
    let pause_max = LINK_TIMEOUT + 2 * node.config.write_timeout();
    if let Some(error) = link.receive(LINK_TIMEOUT).await?.as_error() {
        // The home closes the connection without running the rest.
        batch.iter_mut().for_each(|command| command.may_write = false);
        return Err(io::Error::other(error.to_owned()));
    }
    if names_client {
        link.names_clients = link.receive(pause_max).await?.as_error().is_none();
    }
    while let Some(command) = batch.front() {
        for _ in 0..command.skipped {
            link.skip(pause_max).await?;
        }
        let bytes = receive_reply(node, client, link, region, command.may_block, pause_max).await?;
        if bytes.windows(b"-NOSCRIPT".len()).take(1 << 10).any(|word| word == b"-NOSCRIPT") {
            link.scripts.clear();
        }
        if command.may_block && is_forced_unblock(&bytes) {
            // That node stops. The client's next command must not take a link to it that is still open.
            link.is_shut_down = true;
            node.regions.idle.borrow_mut().remove(&(group, me, region));
        }
        let is_unserved =
            command.may_block && matches!(bytes[..], [b'-' | b'_', ..] | [b'*' | b'$', b'-', ..]);
        if command.may_write && !is_unserved && receipt.is_none() {
            receipt = Some(client.position.receipts.borrow_mut().add((group, me, region), link.id, first));
        }
        let caught_up = if may_write && batch.len() == 1 {
            let must_ask = reads_back || (keeps_link && receipt.is_some());
            if may_block && must_ask {
                ask_position(link);
            }
            follow_writes(node, client, link, region, &mut receipt, (!may_block || must_ask, reads_back))
                .await
        } else {
            Ok(())
        };
        client.relay.set_arriving(0);
        client.finish_forwarded(&bytes, batch.len() > 1);
        batch.pop_front();
        caught_up?;
    }
    Ok(receipt)
}

/// Appends the requests whose replies [`place`] reads.
fn put_position(request: &mut Vec<u8>, link: &Link) {
    put_request(request, &[b"POSITION"]);
    if link.tells_digests {
        put_request(request, &[b"DIGEST"]);
    }
}

fn ask_position(link: &mut Link) {
    let mut request = Vec::new();
    put_position(&mut request, link);
    link.send(request);
}

/// Receives the position of a link's writes. Returns the number of their changeset.
async fn place(node: &Rc<Node>, link: &mut Link, receipt: Option<Unplaced>) -> io::Result<u64> {
    let number = link.receive_result(LINK_TIMEOUT).await?.as_int().unwrap_or(0).unsigned_abs();
    let mut entry = None;
    if link.tells_digests {
        let reply = link.receive(LINK_TIMEOUT).await?;
        link.tells_digests = reply.as_error() != Some(CommandError::SYNTAX.text());
        entry = parse_entry(&reply);
    }

    if let Some(receipt) = receipt.filter(|_| entry.is_some() || !link.tells_digests) {
        receipt.place(node, number, entry);
    }
    Ok(number)
}

/// Appends the request that names the client, if the home needs it. Returns whether it does.
fn put_client(request: &mut Vec<u8>, client: &Connection, link: &mut Link) -> bool {
    let named = (client.client_addr(), client.modes.wants_previews.get());
    let is_needed = link.names_clients && link.client.as_ref() != Some(&named);
    if is_needed {
        put_request(request, &[b"FOR", named.0.as_bytes(), if named.1 { b"1" } else { b"0" }]);
        link.client = Some(named);
    }
    is_needed
}

/// Receives a reply. Of a large one, it writes all parts to the client except the last, which it returns.
async fn receive_reply(
    node: &Node,
    client: &Connection,
    link: &mut Link,
    home: RegionId,
    may_block: bool,
    pause_max: Duration,
) -> io::Result<BytesMut> {
    wait_for_room(node, client, link).await?;
    let (mut bytes, mut is_complete) = if may_block {
        receive_blocked(node, client, link, home, pause_max).await?
    } else {
        link.receive_part(pause_max).await?
    };
    while !is_complete {
        if bytes.len() >= PART_BYTES {
            client.relay.set_arriving(0);
            client.write_forwarded_part(&std::mem::take(&mut bytes));
            tokio::task::yield_now().await;
            wait_for_room(node, client, link).await?;
        }
        client.relay.set_arriving(bytes.capacity());
        let (more, is_last) = link.receive_part(pause_max).await?;
        bytes.extend_from_slice(&more);
        is_complete = is_last;
    }
    Ok(bytes)
}

/// Waits until the client has read enough of its replies, and meanwhile sends the rest of the batch.
async fn wait_for_room(node: &Node, client: &Connection, link: &mut Link) -> io::Result<()> {
    if client.has_room_for_forwarded() {
        return Ok(());
    }
    let sending = async {
        // The next read reports a broken link.
        let _ = link.flush(FOREVER).await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = client.until_room_for_forwarded(node.config.client_query_buffer_limit()) => {}
        () = sending => {}
    }
    if client.closing.get() { Err(io::Error::other("the client has disconnected")) } else { Ok(()) }
}

/// Records in which changeset the writes of a batch are. With `reads_back`, it waits until this node has
/// applied them, so that the client reads them here. A lagging region gives up.
async fn follow_writes(
    node: &Rc<Node>,
    client: &Connection,
    link: &mut Link,
    region: RegionId,
    receipt: &mut Option<Unplaced>,
    (has_asked, reads_back): (bool, bool),
) -> io::Result<()> {
    node.note_forwarded(client, region, None);
    if !has_asked {
        return Ok(());
    }

    let number = place(node, link, receipt.take()).await?;
    node.note_forwarded(client, region, Some(number));
    if reads_back {
        node.wait_for_changeset(region, number).await;
    }
    Ok(())
}

/// Waits until a region has been unreachable or removed for `pause_max`. The link of a blocked command is
/// silent anyway, and stays open if the process at its other end hangs.
async fn until_lost(node: &Node, region: RegionId, pause_max: Duration) {
    let mut lost_for = Duration::ZERO;
    while lost_for < pause_max {
        clock::sleep(HOME_CHECK_INTERVAL).await;
        let is_lost =
            node.other_region(region).is_none_or(|it| it.state == "unreachable" || it.role == "removed");
        lost_for = if is_lost { lost_for + HOME_CHECK_INTERVAL } else { Duration::ZERO };
    }
}

/// The first part of the reply to a command that may block.
/// If the client leaves or is unblocked, the home is told so, and may still have served it.
async fn receive_blocked(
    node: &Node,
    client: &Connection,
    link: &mut Link,
    home: RegionId,
    pause_max: Duration,
) -> io::Result<(BytesMut, bool)> {
    link.flush(pause_max).await?;
    client.postpone();
    client.set_blocked_across_shards(true);
    let reason = tokio::select! {
        biased;
        received = link.receive_part(FOREVER) => return received,
        reason = client.unblock_requested() => reason,
        () = until_lost(node, home, pause_max) => return Err(io::ErrorKind::TimedOut.into()),
    };
    link.shut_down().await?;
    let null: &[u8] = if client.protocol.get() == Protocol::Resp3 { b"_\r\n" } else { b"*-1\r\n" };
    match link.receive_part(pause_max).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            let error = reason.error().map(|error| format!("-{}\r\n", error.text()));
            Ok((error.as_ref().map_or(null, String::as_bytes).into(), true))
        }
        received => received,
    }
}
