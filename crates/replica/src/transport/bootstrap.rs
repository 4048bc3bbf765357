//! The check that precedes cluster bootstrap: does a peer have data (R92)?
//!
//! ```text
//! caller                                                        peer
//!   Hello with the flag ASKS_IF_EMPTY, the caller's tag   ──▶
//!                                                         ◀──  without data: a refusal, EmptyNode,
//!                                                              the peer's tag
//!                                                         ◀──  a member, of any version: the start
//!                                                              of an ordinary handshake
//! ```
//!
//! Tags are HMAC-SHA256 with the cluster secret as the key. The peer's tag covers the caller's nonce and the
//! peer's own address, so a response cannot be replayed, and a stale DNS record cannot make one node respond
//! for another.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hmac::{Hmac, Mac};
use quorate_bus::secret::Secret;
use quorate_env::{Env, Listener, Stream, timeout};
use quorate_keyspace::level;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use tokio::io::AsyncWriteExt;

use super::frame::{append_message, read_small};
use super::handshake::{self, Challenge};
use super::{Class, HANDSHAKE_BYTES_MAX, Hello, MAGIC, PROTOCOL_VERSION};
use crate::codec::{decode, decode_first, encode};
use crate::identity::credentials::HelloExtension;

/// Timeout of one request, on both sides.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of connections served concurrently. Others wait.
const CALLERS_MAX: usize = 64;
const QUESTION: &[u8] = b"quorate bootstrap question";
const ANSWER: &[u8] = b"quorate bootstrap answer";

type Tag = [u8; 32];

/// What a node without data reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyNode {
    /// Its announced bus address.
    pub bus: String,
    /// Whether it is allowed to create a cluster, too.
    pub bootstraps: bool,
}

fn mac(secret: &Secret, purpose: &[u8], parts: &[&[u8]]) -> Hmac<Sha256> {
    let mut mac = secret.hmac();
    for part in [purpose].iter().chain(parts) {
        mac.update(&(part.len() as u64).to_le_bytes());
        mac.update(part);
    }
    mac
}

fn tag(secret: &Secret, purpose: &[u8], parts: &[&[u8]]) -> Tag {
    mac(secret, purpose, parts).finalize().into_bytes().into()
}

async fn send(stream: &mut Stream, parts: &[&[u8]]) -> io::Result<()> {
    let mut wire = Vec::new();
    append_message(&mut wire, parts);
    stream.write_all(&wire).await?;
    stream.flush().await
}

/// Asks the node at the bus address `addr` to confirm that it has no data.
///
/// # Errors
/// On every other outcome: no response, a cluster member, a different secret, or a node that announces
/// another address.
pub async fn confirm_empty(env: &Env, secret: &Secret, addr: &str) -> io::Result<EmptyNode> {
    let asked = async {
        let mut stream = env.net.connect_node(addr, Class::Join.liveness()).await?;
        let secret = secret.bound_to(&stream);
        let hello = Hello {
            magic: MAGIC,
            version: PROTOCOL_VERSION,
            cluster: 0,
            from: 0,
            to: 0,
            class: Class::Join,
            nonce: handshake::nonce(&*env.random),
            extension: None,
        };
        let question =
            encode(&(hello, HelloExtension { newest: level::NEWEST, flags: HelloExtension::ASKS_IF_EMPTY }));
        send(&mut stream, &[&question, &tag(&secret, QUESTION, &[&question])]).await?;
        let answer = read_small(&mut stream, HANDSHAKE_BYTES_MAX).await?;
        let (node, tag): (EmptyNode, Tag) = match decode_first(&answer)? {
            (Challenge::Nonce(_), _) => return Err(io::Error::other("it is a member of a cluster")),
            (Challenge::Refused(refusal), []) => return Err(io::Error::other(refusal.why)),
            (Challenge::Refused(_), rest) => decode(rest)?,
        };
        if mac(&secret, ANSWER, &[&question, &encode(&node)]).verify_slice(&tag).is_err() {
            return Err(io::Error::other("it does not prove that it knows the cluster secret"));
        }
        if node.bus != addr {
            return Err(io::Error::other(format!("the node that answers there announces {}", node.bus)));
        }
        Ok(node)
    };
    timeout(REQUEST_TIMEOUT, asked).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Serves these requests on a node without data, until the future is dropped. Calls `on_member` whenever a
/// cluster member connects.
pub async fn serve_empty(
    listener: &mut dyn Listener,
    secret: &Secret,
    own: &EmptyNode,
    on_member: impl Fn(),
) -> Infallible {
    let mut callers = FuturesUnordered::new();
    loop {
        let is_full = callers.len() >= CALLERS_MAX;
        tokio::select! {
            biased;
            Some(served) = callers.next() => if matches!(served, Ok(Ok(true))) {
                on_member();
            },
            accepted = listener.accept(), if !is_full => match accepted {
                Ok((stream, _)) => callers.push(timeout(REQUEST_TIMEOUT, serve(stream, secret, own))),
                Err(_) => quorate_env::sleep(Duration::from_millis(50)).await,
            },
        }
    }
}

/// Serves one connection, and returns whether the caller is a cluster member. Any other caller that does not
/// send the request is disconnected without a refusal, because a refusal would make a joining node exit.
async fn serve(mut stream: Stream, secret: &Secret, own: &EmptyNode) -> io::Result<bool> {
    let first = read_small(&mut stream, HANDSHAKE_BYTES_MAX).await?;
    let (hello, rest) = decode_first::<Hello>(&first)?;
    if hello.magic != MAGIC || hello.cluster != 0 {
        return Ok(hello.magic == MAGIC);
    }
    let (tail, proof) = decode_first::<HelloExtension>(rest)?;
    if tail.flags & HelloExtension::ASKS_IF_EMPTY == 0 {
        return Ok(false);
    }
    let (secret, question) = (secret.bound_to(&stream), &first[..first.len() - proof.len()]);
    let refusal = |why: &str| encode(&Challenge::Refused(why.to_owned().into()));
    if mac(&secret, QUESTION, &[question]).verify_slice(proof).is_ok() {
        let own = encode(own);
        let tag = tag(&secret, ANSWER, &[question, &own]);
        send(&mut stream, &[&refusal("it has no data"), &own, &tag]).await?;
    } else {
        send(&mut stream, &[&refusal("it has another cluster secret than this node")]).await?;
    }
    stream.shutdown().await?;
    Ok(false)
}
