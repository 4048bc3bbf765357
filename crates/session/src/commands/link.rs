//! `QUORATE LINK`: the requests of a node in another active-active region, or of a node in this one that
//! lacks changesets.
//!
//! | request | reply |
//! |---|---|
//! | `HELLO region nonce` | this node's nonce |
//! | `PROOF proof` | this node's proof. The other requests need this one first |
//! | `MEMBER group caller region verified count position ... address ...` | this region, the caller's membership, and this region's positions |
//! | `PULL group caller region from` | this node's clock, how long it has waited, and changesets; or only the last changeset of a removed caller |
//! | `AS user db protocol epoch version caller number` | OK, once that changeset of the caller is applied. The commands that follow run as those of a client |
//! | `FOR address previews` | OK. Names that client for the audit log. `previews` is 1 for the console |
//! | `SCRIPT source` | OK, once the script is cached |
//! | `POSITION [CURRENT]` | the number of the changeset that will contain all writes that this node has applied, or all so far |
//! | `DIGEST` | the index, the running digest and the checksum of the last applied entry |
//! | `HAS index digest checksum ...` | for each such entry, 1 if this node can show that its log has it |
//! | `USAGE LRU\|LFU db key ...` | how little this node uses each key |
//! | `DESCRIBE` | the cluster version, and whether clients need no password |
//! | `ADD name cluster databases address ...` | the ID of a new region, once its copy is ready |
//! | `COPY` | the next bytes of that copy, or none at its end; the time that the caller's clock must pass first |
//!
//! Release b60eeed replies to `MEMBER`, `FOR`, `CURRENT`, `USAGE` and `DESCRIBE` with a syntax error.
//! Releases before 0.3.0 do so to `DIGEST` and `HAS`.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::config::Appendfsync;
use quorate_env::{Instant, timeout};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::regions::{Change, NewRegion, RegionCopy, RegionId, Regions, Request, TableId};
use quorate_keyspace::{CommandError, Keyspace};
use quorate_replica::Failure;
use quorate_replica::backup::position::OwnPosition;
use quorate_resp::Protocol;

use super::table::Task;
use super::{active_regions, save};
use crate::connection::Connection;
use crate::connection::link::{Copying, EntryId};
use crate::dispatch::{LOADING, WITNESS};
use crate::node::Node;
use crate::node::call::Call;
use crate::regions::identity::{OTHER_GROUP, POSITION_WORDS, take_position};
use crate::regions::link::{ACCEPTOR, CALLER, LINK_TIMEOUT, nonce, parse_secret, secret};

/// How long PULL waits for a changeset. An idle region closes one every second.
const PULL_WAIT: Duration = Duration::from_millis(1500);
/// The approximate size of a reply to PULL or COPY.
const REPLY_BYTES: usize = 2 << 20;
const NONCE_BYTES_MAX: usize = 64;

const WRONG_SECRET: CommandError =
    CommandError::fixed("WRONGPASS region-secret differs between the two nodes");
const UNPROVED: CommandError =
    CommandError::fixed("NOAUTH QUORATE LINK is for the nodes of active-active regions");
const CALLER_REMOVED: CommandError =
    CommandError::fixed("ERR the caller's region was removed from the group");

type Outcome = Result<(), CommandError>;

fn number<T: FromStr>(text: &[u8]) -> Result<T, CommandError> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(CommandError::NOT_AN_INTEGER)
}

fn failure(error: impl std::fmt::Display) -> CommandError {
    CommandError::new(format!("ERR {error}"))
}

pub(super) async fn execute(Task { node, connection, args, .. }: Task) {
    let args = Vec::from_iter(args[2..].iter().map(Vec::as_slice));
    let is_trusted =
        connection.link.borrow().secret.as_ref().is_some_and(|proved| secrets(&node).contains(proved));
    let outcome = match args[..] {
        _ if !node.is_ready() => Err(LOADING),
        _ if node.is_witness => Err(WITNESS),
        _ if node.cluster.lacks_keys() => Err(crate::dispatch::LACKS_KEYS),
        [b"HELLO", _, theirs] if theirs.len() <= NONCE_BYTES_MAX => hello(&node, &connection, theirs),
        [b"PROOF", proof] => check_proof(&node, &connection, proof),
        _ if !is_trusted => Err(UNPROVED),
        [b"MEMBER", group, caller, wanted, verified, count, ref rest @ ..] => {
            member(&node, &connection, [group, caller, wanted, verified, count], rest).await
        }
        [b"PULL", group, caller, region, from] => {
            pull(&node, &connection, [group, caller, region, from]).await
        }
        [b"AS", user, db, protocol, epoch, version, caller, changeset] => {
            let applied = wait_for_caller(&node, &connection, caller, changeset).await;
            applied.and_then(|()| act_as(&node, &connection, user, [db, protocol, epoch, version]))
        }
        [b"FOR", addr, previews] => {
            connection.link.borrow_mut().client_addr = Some(String::from_utf8_lossy(addr).into_owned());
            connection.modes.wants_previews.set(previews == b"1");
            return connection.reply(&mut |reply| reply.ok());
        }
        [b"SCRIPT", source] => {
            // If this fails, the command that needs the script reports NOSCRIPT.
            let _ = Call::write(&node.replica, 0, &[b"\0script", source]).answer().await;
            return connection.reply(&mut |reply| reply.ok());
        }
        [b"POSITION"] => position(&node, &connection),
        [b"POSITION", b"CURRENT"] => match timeout(LINK_TIMEOUT, node.replica.catch_up()).await {
            Ok(()) => position(&node, &connection),
            Err(_) => Err(Failure::NoQuorum.error()),
        },
        [b"DIGEST"] => return reply_numbers(&connection, &last_entry(&node)),
        [b"HAS", ref entries @ ..] => has_entries(&node, &connection, entries).await,
        [b"USAGE", kind, ref keys @ ..] => usage(&node, &connection, kind == b"LFU", keys),
        [b"DESCRIBE"] => {
            let level = node.replica.with_keyspace(|k| k.level().level);
            return reply_numbers(
                &connection,
                &[level.into(), node.access.users().allows_anonymous().into()],
            );
        }
        [b"ADD", name, cluster, databases, ref addresses @ ..] => {
            add(&node, &connection, [name, cluster, databases], addresses).await
        }
        [b"COPY"] => copy(&connection).await,
        _ => Err(CommandError::SYNTAX),
    };
    if let Err(error) = outcome {
        connection.reply(&mut |reply| reply.error(&error));
        // Commands that follow a failed AS must not run as another user.
        if args.first() == Some(&&b"AS"[..]) {
            connection.quit.set(true);
        }
    }
}

fn hello(node: &Node, connection: &Connection, theirs: &[u8]) -> Outcome {
    secret(node).map_err(failure)?;
    let own = nonce(node);
    connection.reply(&mut |reply| reply.bulk(&own));
    connection.link.borrow_mut().nonces = Some([theirs.to_vec(), own]);
    Ok(())
}

/// The secrets that this node accepts.
fn secrets(node: &Node) -> [Arc<str>; 2] {
    [node.config.region_secret(), node.config.region_secret_alternate()]
}

fn check_proof(node: &Node, connection: &Connection, proof: &[u8]) -> Outcome {
    let [theirs, own] = connection.link.borrow_mut().nonces.take().ok_or(UNPROVED)?;
    let mut known =
        secrets(node).into_iter().filter_map(|text| Some((parse_secret(node, &text).ok()?, text)));
    let (secret, text) =
        known.find(|(secret, _)| secret.verifies(&[CALLER, &theirs, &own], proof)).ok_or(WRONG_SECRET)?;
    connection.link.borrow_mut().secret = Some(text);
    connection.peer.is_remote.set(true);
    connection.modes.redirects.set(false);
    connection.reply(&mut |reply| reply.bulk(&secret.prove(&[ACCEPTOR, &theirs, &own])));
    Ok(())
}

fn reply_numbers(connection: &Connection, numbers: &[i64]) {
    connection.reply(&mut |reply| {
        reply.array(numbers.len());
        numbers.iter().for_each(|number| reply.int(*number));
    });
}

async fn member(
    node: &Node,
    connection: &Connection,
    [group, caller, wanted, verified, count]: [&[u8]; 5],
    rest: &[&[u8]],
) -> Outcome {
    let (group, caller) = (number(group)?, number(caller)?);
    let (positions, addresses) = rest
        .split_at_checked(number::<usize>(count)?.saturating_mul(POSITION_WORDS))
        .ok_or(CommandError::SYNTAX)?;
    let numbers = positions.iter().map(|word| number(word)).collect::<Result<Vec<_>, _>>()?;
    let positions = BTreeMap::from_iter(numbers.as_chunks().0.iter().copied().map(take_position));
    let answer = node.answer_caller((group, caller), number(wanted)?, verified == b"1", &positions).await?;
    connection.link.borrow_mut().identity = Some((group, answer.region));
    // A copy of the caller's region is behind what this one has of it.
    let known = answer.of(caller).position.received;
    if positions.get(&caller).is_some_and(|own| own.received.0 > known.0 || own.received == known)
        && caller != answer.region
        && answer.regions.values().all(|known| !known.differs)
    {
        node.learn_addresses(
            caller,
            &Vec::from_iter(addresses.iter().map(|addr| String::from_utf8_lossy(addr).into_owned())),
        )
        .await;
    }
    reply_numbers(connection, &answer.numbers());
    Ok(())
}

fn position(node: &Node, connection: &Connection) -> Outcome {
    let number = node.with_regions(Regions::changeset_of_writes).unwrap_or(0);
    connection.reply(&mut |reply| reply.int(number as i64));
    Ok(())
}

/// The checksum of a log entry. It is known for longer than its digest, unless the log was just compacted.
fn checksum_at(node: &Node, index: u64) -> Option<i64> {
    let consensus = node.replica.consensus();
    let (_, checksum) = consensus.log().term_and_checksum(consensus.shard(), index)?;
    Some(checksum.into())
}

fn last_entry(node: &Node) -> EntryId {
    let (index, digest) = node.replica.with_keyspace(|k| (k.index(), k.digest()));
    // A blank entry has the checksum 0 in every history.
    let checksum = checksum_at(node, index).filter(|checksum| *checksum != 0);
    [index.cast_signed(), digest.cast_signed(), checksum.unwrap_or(-1)]
}

async fn has_entries(node: &Node, connection: &Connection, words: &[&[u8]]) -> Outcome {
    // This node may be the only one of its region that was not rolled back.
    timeout(LINK_TIMEOUT, node.replica.catch_up()).await.map_err(|_| Failure::NoQuorum.error())?;
    let applied = node.replica.with_keyspace(Keyspace::index);

    let mut answers = Vec::new();
    for [index, digest, checksum] in words.as_chunks().0 {
        let index = number(index)?;
        let has_entry = index <= applied
            && match node.replica.own_position(index).await {
                OwnPosition::Applied { digest: Some(own), .. } => own.cast_signed() == number::<i64>(digest)?,
                _ => checksum_at(node, index) == Some(number(checksum)?),
            };
        answers.push(has_entry.into());
    }
    reply_numbers(connection, &answers);
    Ok(())
}

fn usage(node: &Node, connection: &Connection, is_lfu: bool, keys: &[&[u8]]) -> Outcome {
    let scores = node.replica.with_keyspace(|k| {
        let score = |[db, key]: &[&[u8]; 2]| Ok(k.score_for_region(number(db)?, key, is_lfu) as i64);
        keys.as_chunks().0.iter().map(score).collect::<Result<Vec<_>, CommandError>>()
    });
    reply_numbers(connection, &scores?);
    Ok(())
}

async fn pull(node: &Node, connection: &Connection, [group, caller, region, from]: [&[u8]; 4]) -> Outcome {
    let (group, caller, region, from): (u64, RegionId, RegionId, u64) =
        (number(group)?, number(caller)?, number(region)?, number(from)?);
    let (is_same, removed_after) = node
        .with_regions(|regions| (regions.group() == group, regions.last_of_removed(caller)))
        .unwrap_or_default();
    if !is_same {
        return Err(OTHER_GROUP);
    }
    let begun = Instant::now();
    let waiting = async {
        loop {
            let changesets = node.changesets.read(region, from, REPLY_BYTES);
            if !changesets.is_empty() || removed_after.is_some() {
                return changesets;
            }
            node.changesets.added().await;
        }
    };
    let changesets = timeout(PULL_WAIT, waiting).await.unwrap_or_default();
    if node.with_regions(Regions::me) != Some(caller) {
        node.check_member()?;
    }
    if !is_durable(node).await {
        return Err(CommandError::fixed("TRYAGAIN this region cannot make its log durable"));
    }
    connection.reply(&mut |reply| {
        if let Some(last) = removed_after {
            reply.array(1);
            return reply.int(last as i64);
        }
        reply.array(2 + changesets.len());
        reply.int(node.now_ms() as i64);
        reply.int(begun.elapsed().as_millis() as i64);
        changesets.iter().for_each(|changeset| reply.bulk(changeset.bytes()));
    });
    Ok(())
}

/// Makes sure that no power failure can take the applied entries from this region. Another region must not
/// learn of any others (R153).
async fn is_durable(node: &Node) -> bool {
    if node.config.appendfsync() == Appendfsync::Always {
        return true;
    }
    let (index, others) =
        (node.replica.with_keyspace(Keyspace::index), node.cluster.view().voters.len() as i64 / 2);
    node.replica.sync_log().await
        && node.replica.replicas_synced(index, others, LINK_TIMEOUT / 3).await >= others
}

/// Checks that both regions are still members, and waits for the writes that the caller's commands must see.
async fn wait_for_caller(node: &Node, connection: &Connection, caller: &[u8], changeset: &[u8]) -> Outcome {
    let (caller, expected) = (number(caller)?, connection.link.borrow().identity);
    if !is_injected(Bug::LinkTrustsAddress) {
        node.check_member()?;
        let (own, is_removed) = node
            .with_regions(|regions| (regions.identity(), regions.was_removed(caller)))
            .ok_or(OTHER_GROUP)?;
        if is_removed || expected.is_some_and(|expected| expected != own) {
            return Err(if is_removed { CALLER_REMOVED } else { OTHER_GROUP });
        }
    }
    connection.link.borrow_mut().caller = Some(caller);
    let is_applied = node.wait_for_changeset(caller, number(changeset)?).await;
    is_applied.then_some(()).ok_or(CommandError::fixed("TRYAGAIN it lacks the latest writes of this region"))
}

fn act_as(
    node: &Node,
    connection: &Connection,
    user: &[u8],
    [db, protocol, epoch, version]: [&[u8]; 4],
) -> Outcome {
    let users = node.access.users();
    let user =
        users.get(user).ok_or(CommandError::fixed("TRYAGAIN the user does not exist in the home region"))?;
    connection
        .db
        .set(Some(number(db)?).filter(|db| *db < node.databases()).ok_or(CommandError::DB_OUT_OF_RANGE)?);
    connection.protocol.set(if protocol == b"3" { Protocol::Resp3 } else { Protocol::Resp2 });
    connection.link.borrow_mut().table = Some(TableId { epoch: number(epoch)?, version: number(version)? });
    connection.auth.log_in(user.number(), user.name(), crate::connection::auth::Credentials::Forwarded);
    connection.reply(&mut |reply| reply.ok());
    Ok(())
}

async fn add(
    node: &Rc<Node>,
    connection: &Connection,
    [name, cluster, databases]: [&[u8]; 3],
    addresses: &[&[u8]],
) -> Outcome {
    let primary = active_regions::describe_cluster(node)?;
    if number::<usize>(databases)? != node.databases() {
        return Err(failure(format_args!(
            "all regions need the same number of databases, and region {} has {}",
            primary.name,
            node.databases()
        )));
    }
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let region = NewRegion {
        name: text(name),
        cluster: number(cluster)?,
        addresses: addresses.iter().map(|addr| text(addr)).collect(),
    };
    if region.cluster == primary.cluster {
        return Err(failure("that address belongs to this cluster: name a node of the primary region"));
    }
    let joining = [region.name.clone()];
    active_regions::check_connected(node, &joining)?;

    let id = node.request_in_region(&Request::Change(Change::Add { region, primary }), &[]).await?;
    save::write_one(&node.replica).await?;
    let chunks = node.replica.backup().await.and_then(|snapshot| snapshot.into_chunks()).map_err(failure)?;
    active_regions::until_members_have_copy(node, &joining).await?;

    let source = Some((Box::new(chunks) as _, RegionCopy::new(id as RegionId)));
    connection.link.borrow_mut().copy =
        Some(Box::new(Copying { source, ready: (Vec::new(), 0), time_ms: 0 }));
    connection.reply(&mut |reply| reply.int(id));
    Ok(())
}

async fn copy(connection: &Connection) -> Outcome {
    let mut copying = connection.link.borrow_mut().copy.take().ok_or(CommandError::SYNTAX)?;
    let (ready, sent) = &mut copying.ready;
    if ready.len() - *sent < REPLY_BYTES {
        ready.drain(..std::mem::take(sent));
    }
    while ready.len() < REPLY_BYTES
        && let Some((mut chunks, mut copy)) = copying.source.take()
    {
        match chunks().map_err(failure)? {
            Some(chunk) => {
                copy.push(&chunk, ready).map_err(failure)?;
                copying.source = Some((chunks, copy));
            }
            None => copying.time_ms = copy.finish(ready)?,
        }
        tokio::task::yield_now().await;
    }
    let bytes = &ready[*sent..ready.len().min(*sent + REPLY_BYTES)];
    connection.reply(&mut |reply| {
        reply.array(2);
        reply.bulk(bytes);
        reply.int(copying.time_ms as i64);
    });
    *sent += bytes.len();
    connection.link.borrow_mut().copy = Some(copying);
    Ok(())
}
