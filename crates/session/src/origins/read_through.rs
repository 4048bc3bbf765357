//! Read-through: GET and MGET fetch missing keys from their origin.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::config::Origin;
use quorate_keyspace::{CommandError, REFUSABLE_BYTES, ReplyKind, ReplyMemory, Reservation};
use quorate_resp::{Protocol, Writer};
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::{Change, DB, OriginRequest, OriginResponse, Origins, queue_of};
use crate::connection::Connection;
use crate::node::Node;
use crate::node::call::Call;

/// The cache lease outlasts an HTTP request, and other nodes wait longer than the lease. If the fetching node
/// fails, another one takes over.
const LEASE_MS: &str = "8000";
const WAIT_MS: &str = "9000";
/// After a failed fetch, no node requests that key again for this long.
const RETRY_DELAY_MS: &str = "1000";
/// How long a fetch waits for a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent fetches of one MGET.
const MGET_FETCHES_MAX: usize = 64;
/// How many times a command reads its keys. The first fetch may have started before the command, and the last
/// read needs no fetch.
const TRIES: usize = 4;

const KEY_KEEPS_VANISHING: CommandError =
    CommandError::fixed("TRYAGAIN a key was filled, and gone again, each time that it was looked for");
const NO_MEMORY: CommandError =
    CommandError::fixed("CLUSTERDOWN OVERLOADED the reply exceeds the memory for replies");
const STOPPED: CommandError = CommandError::fixed("ORIGINDOWN the node stops");

/// A fetch in progress, shared by all clients that want the key.
#[derive(Default)]
pub(super) struct Fetch {
    outcome: RefCell<Option<Outcome>>,
    done: Notify,
}

impl Fetch {
    async fn outcome(&self) -> Outcome {
        loop {
            if let Some(outcome) = &*self.outcome.borrow() {
                return outcome.clone();
            }
            self.done.notified().await;
        }
    }
}

/// The fetched value, or `None` if the origin has none.
type Fetched = Option<Rc<Vec<u8>>>;

/// A log index and a value that is at least that recent: from the origin, or from another client that filled
/// the key.
type Outcome = Result<(u64, Fetched), CommandError>;

/// Executes GET or MGET. After a fetch the keys are read again, so that client-side caching tracks the
/// values. `uncached` gets the keys whose reply is a response of the origin that the cache does not hold.
pub(super) async fn read(
    node: &Rc<Node>,
    connection: &Rc<Connection>,
    args: &[Vec<u8>],
    uncached: &mut Vec<Vec<u8>>,
) -> Result<Vec<u8>, CommandError> {
    let Some(origins) = &node.origins else { return Err(STOPPED) };
    let line: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let (mut begun, mut fetched) = (None, BTreeMap::new());
    for _ in 0..TRIES {
        let answer = Call::read_for(connection, node.shards.with_key(line[1]), &line).answer().await?;
        connection.position.seen.set(answer.index);
        // A fetch that starts after this index reflects every write acknowledged before this command arrived.
        let begun = *begun.get_or_insert(applied(node).unwrap_or(answer.index));
        let (head, elements) = elements(&answer.bytes);
        let missing = elements.iter().zip(&line[1..]).filter(|(element, _)| is_null(element));
        let unknown = missing.map(|(_, key)| *key).filter(|key| !fetched.contains_key(key));
        let unknown: Vec<&[u8]> = unknown.filter(|key| origins.of(key).is_some()).collect();
        if unknown.is_empty() && fetched.is_empty() {
            return Ok(answer.bytes);
        }
        let mut is_whole = true;
        for keys in unknown.chunks(MGET_FETCHES_MAX) {
            let fetch: Vec<_> = keys.iter().map(|key| (*key, start_fetch(node, origins, key))).collect();
            for (key, fetch) in fetch {
                let (since, value) = fetch.outcome().await?;
                is_whole &= since >= begun && value.is_none();
                if since >= begun {
                    fetched.insert(key, value);
                }
            }
        }
        if is_whole {
            // MGET can repeat a value that was fetched but not stored.
            let unstored = elements.iter().zip(&line[1..]).filter(|(element, _)| is_null(element));
            let lengths = unstored.filter_map(|(_, key)| Some(fetched.get(key)?.as_ref()?.len()));
            let bytes = lengths.sum::<usize>();
            if bytes > REFUSABLE_BYTES
                && !matches!(connection.reserve(bytes, ReplyKind::Read), Reservation::Granted)
            {
                return Err(NO_MEMORY);
            }
            connection.before_copying_reply(answer.bytes.len() + bytes).await;
            let missing = elements.iter().zip(&line[1..]).filter(|(element, _)| is_null(element));
            let keys = missing.map(|(_, key)| *key).filter(|key| fetched.contains_key(key));
            uncached.extend(keys.map(<[u8]>::to_vec));
            return Ok(with_fetched(head, &elements, &line[1..], &fetched));
        }
    }
    Err(KEY_KEEPS_VANISHING)
}

/// With several shards, the sum of the applied indexes. It replaces the log index, because entries of
/// different shards have no order.
fn applied(node: &Node) -> Option<u64> {
    node.shards.is_multi_shard().then(|| node.shards.sum(|shard| shard.with_keyspace(|k| k.index())))
}

/// Splits a reply into its array header, if any, and its encoded elements.
fn elements(answer: &[u8]) -> (&[u8], Vec<&[u8]>) {
    let line = |bytes: &[u8]| bytes.iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |end| end + 1);
    let (head, mut rest) = answer.split_at(if answer.starts_with(b"*") { line(answer) } else { 0 });
    let mut elements = Vec::new();
    while !rest.is_empty() {
        let end = line(rest);
        let length = rest[..end].strip_prefix(b"$").and_then(|text| text.strip_suffix(b"\r\n"));
        let length = length.and_then(quorate_resp::parse_integer).and_then(|n| usize::try_from(n).ok());
        let (element, behind) = rest.split_at(length.map_or(end, |length| end + length + 2).min(rest.len()));
        elements.push(element);
        rest = behind;
    }
    (head, elements)
}

fn is_null(element: &[u8]) -> bool {
    matches!(element, b"$-1\r\n" | b"_\r\n")
}

/// Rebuilds a reply with the fetched values in place of nulls.
fn with_fetched(
    head: &[u8],
    elements: &[&[u8]],
    keys: &[&[u8]],
    fetched: &BTreeMap<&[u8], Fetched>,
) -> Vec<u8> {
    let mut out = head.to_vec();
    for (element, key) in elements.iter().zip(keys) {
        match fetched.get(key).filter(|_| is_null(element)) {
            // Bulk strings are the same in RESP2 and RESP3.
            Some(Some(value)) => Writer::new(&mut out, Protocol::Resp2).bulk(value),
            _ => out.extend_from_slice(element),
        }
    }
    out
}

/// Starts a fetch, or joins the one in progress. It continues if its client disconnects, because other
/// clients may be waiting.
fn start_fetch(node: &Rc<Node>, origins: &Rc<Origins>, key: &[u8]) -> Rc<Fetch> {
    if let Some(fetch) = origins.fetches.borrow().get(key) {
        return fetch.clone();
    }
    let fetch = Rc::<Fetch>::default();
    origins.fetches.borrow_mut().insert(key.to_vec(), fetch.clone());
    let (node, origins, key, shared) = (node.clone(), origins.clone(), key.to_vec(), fetch.clone());
    spawn_local(async move {
        let outcome = fill(&node, &origins, &key).await;
        origins.fetches.borrow_mut().remove(&key);
        *shared.outcome.borrow_mut() = Some(outcome);
        shared.done.notify_waiters();
    });
    fetch
}

async fn fill(node: &Node, origins: &Origins, key: &[u8]) -> Outcome {
    let Some(origin) = origins.of(key) else { return Ok((u64::MAX, None)) };
    let down = |why: &str| CommandError::new(format!("ORIGINDOWN the origin of {}*: {why}", origin.prefix));
    let write = |line: &[&[u8]]| Call::write(node.shards.with_key(key), DB, line).answer();
    let Ok(_permit) = quorate_env::timeout(PERMIT_TIMEOUT, origins.permits.acquire()).await else {
        return Err(down("too many other keys are asked for"));
    };
    let started_at = applied(node);
    let get = async || match unsent_write(node, origin, key).await {
        Err(error) => Err(error.text().to_owned()),
        Ok(Some(answer)) => Ok(answer),
        Ok(None) => origins.transport.send(origin, &key[origin.prefix.len()..], OriginRequest::Get).await,
    };
    // Without room on the disk or in memory for a lease or the value, the client is served without caching.
    let uncached = async || {
        let since = started_at.unwrap_or_else(|| node.replica.with_keyspace(|k| k.index()));
        match get().await {
            Ok(OriginResponse { status: 200..300, body }) => Ok((since, Some(Rc::new(body)))),
            Ok(OriginResponse { status: 404 | 410, .. }) => Ok((since, None)),
            Ok(OriginResponse { status, .. }) => Err(down(&format!("it answers {status}"))),
            Err(why) => Err(down(&why)),
        }
    };
    if node.cluster.is_out_of_space() {
        return uncached().await;
    }
    let lease = write(&[b"GETLEASE", key, LEASE_MS.as_bytes(), b"BLOCK", WAIT_MS.as_bytes()]).await;
    let lease = match lease {
        // MGET treats a key of another type as missing.
        Err(error) if error.text().starts_with("WRONGTYPE") => return Ok((u64::MAX, None)),
        Err(error) if error.text().starts_with("OOM") => return uncached().await,
        lease => lease?,
    };
    let (_, parts) = elements(&lease.bytes);
    let [value, token, _] = parts[..] else {
        return Err(down("another client asks for this key, and there is no answer yet"));
    };
    if !is_null(value) {
        let text = value.splitn(2, |byte| *byte == b'\n').nth(1).and_then(|text| text.strip_suffix(b"\r\n"));
        return Ok((started_at.unwrap_or(lease.index), text.map(|text| Rc::new(text.to_vec()))));
    }
    let Some(token) = token.strip_prefix(b":").and_then(|text| text.strip_suffix(b"\r\n")) else {
        return Err(down("it did not answer another client, and is asked again in a second"));
    };
    // The reply does not depend on the fill. If the lease was revoked, the key was written concurrently with
    // the read.
    let why = match get().await {
        Ok(OriginResponse { status: 200..300, body }) => {
            let ttl_ms = origin.ttl.as_millis().to_string();
            let _ = write(&[b"SET", key, &body, b"IFTOKEN", token, b"PX", ttl_ms.as_bytes()]).await;
            return Ok((started_at.unwrap_or(lease.index), Some(Rc::new(body))));
        }
        Ok(OriginResponse { status: 404 | 410, .. }) => {
            let _ = write(&[b"RELEASE", key, token]).await;
            return Ok((started_at.unwrap_or(lease.index), None));
        }
        Ok(OriginResponse { status: status @ 300..400, .. }) => {
            format!("it answers {status}, and redirects are not followed")
        }
        Ok(OriginResponse { status, .. }) => format!("it answers {status}"),
        Err(why) => why,
    };
    // Release the lease, so that other waiters fail at once. If that fails, they wait until it expires.
    let _ = write(&[b"RELEASE", key, token, b"DELAY", RETRY_DELAY_MS.as_bytes()]).await;
    Err(down(&why))
}

/// The response implied by the key's latest unsent write, if there is one. A key may be deleted or expire
/// before the origin has that write.
async fn unsent_write(
    node: &Node,
    origin: &Origin,
    key: &[u8],
) -> Result<Option<OriginResponse>, CommandError> {
    let queue = queue_of(origin);
    let job = node.shards.with_key(&queue).last_job(DB, queue.clone(), key.to_vec()).await?;
    Ok(job.as_ref().and_then(|(_, text)| Change::parse(text)).map(|change| match change {
        Change::Put(value) => OriginResponse { status: 200, body: value.to_vec() },
        Change::Delete => OriginResponse { status: 404, body: Vec::new() },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetched_values_replace_nulls() {
        let fetched = BTreeMap::from([(&b"a"[..], Some(Rc::new(b"1".to_vec()))), (&b"b"[..], None)]);
        let all = |answer: &[u8], keys: &[&[u8]]| {
            let (head, elements) = elements(answer);
            assert_eq!(elements.len(), keys.len());
            with_fetched(head, &elements, keys, &fetched)
        };
        assert_eq!(all(b"$-1\r\n", &[b"a"]), b"$1\r\n1\r\n");
        assert_eq!(all(b"_\r\n", &[b"b"]), b"_\r\n");
        assert_eq!(all(b"$5\r\n$-1\r\n\r\n", &[b"a"]), b"$5\r\n$-1\r\n\r\n");
        let (answer, keys) = (b"*4\r\n$3\r\na\nb\r\n_\r\n$0\r\n\r\n_\r\n", [&b"a"[..], b"a", b"a", b"b"]);
        assert_eq!(all(answer, &keys), b"*4\r\n$3\r\na\nb\r\n$1\r\n1\r\n$0\r\n\r\n_\r\n");
    }
}
