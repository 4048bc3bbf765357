//! The handshake of the cluster bus. Both ends prove that they know the cluster secret before they accept any
//! other message.
//!
//! ```text
//! caller                                        acceptor
//!   Hello: both node IDs, the class, a nonce   ──▶
//!                                              ◀──  Challenge: another nonce
//!   Proof: the caller's credentials, its tag   ──▶
//!                                              ◀──  Welcome: credentials or a refusal, the acceptor's tag
//! ```
//!
//! A tag is an HMAC-SHA256, keyed with the secret, over the sender's role and the whole handshake so far:
//! protocol version, cluster, both nodes, class, both nonces, and the data sent with the tag. So a tag can
//! neither be reflected nor replayed on another connection. The caller proves itself first, so an
//! unauthenticated caller learns nothing.
//!
//! During a rotation of the secret ([`super::keyring`]) the caller sends a second tag, made with the next
//! secret, after its proof. The acceptor responds with a secret that both know. A version without rotation
//! ignores the second tag.
//!
//! The handshake neither authenticates nor encrypts the traffic that follows it.

use std::io;

use bytes::Bytes;
use hmac::{Hmac, Mac};
use quorate_bus::secret::Secret;
use quorate_env::Random;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::frame::{append_message, read_small};
use super::{Denied, HANDSHAKE_BYTES_MAX, Hello, MAGIC, PROTOCOL_VERSION};
use crate::codec::{decode, decode_first, encode};
use crate::identity::credentials::{Credentials, HelloExtension, Refusal};

/// Domain separator, so that these tags are valid nowhere else.
const PURPOSE: &[u8] = b"quorate bus";
/// The roles that are hashed into a tag.
const CALLER: &[u8] = b"caller";
const ACCEPTOR: &[u8] = b"acceptor";

/// A random value that is used once.
pub(crate) type Nonce = [u8; 32];
/// An HMAC that proves knowledge of the secret.
type Tag = [u8; 32];

/// The response to a [`Hello`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Challenge {
    Nonce(Nonce),
    /// An unauthenticated refusal. It may only be logged.
    Refused(Refusal),
}

/// The caller's proof.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Proof {
    pub(crate) caller: Credentials,
    pub(crate) tag: Tag,
}

/// The response to a [`Proof`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Welcome {
    /// The caller is authenticated. It gets either the acceptor's credentials to check, or a refusal.
    Proven { answer: Result<Credentials, Refusal>, tag: Tag },
    /// The caller does not know the secret.
    WrongSecret,
}

/// Why a handshake failed on the accepting side.
#[derive(Debug)]
pub(crate) enum HandshakeError {
    /// The caller uses another protocol version.
    Version(u16),
    /// The caller does not know the secret.
    Secret,
    /// The caller uses another protocol.
    Malformed(String),
    /// The connection broke.
    Io(io::Error),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData => Self::Malformed(error.to_string()),
            _ => Self::Io(error),
        }
    }
}

/// Generates a nonce.
pub(crate) fn nonce(random: &dyn Random) -> Nonce {
    let mut nonce = Nonce::default();
    for part in nonce.as_chunks_mut::<8>().0 {
        part.copy_from_slice(&random.next_u64().to_le_bytes());
    }
    nonce
}

/// The HMAC whose value is the tag of `role` for these messages.
fn hash(secret: &Secret, role: &[u8], messages: &[&[u8]]) -> Hmac<Sha256> {
    let mut hash = secret.hmac();
    for part in [PURPOSE, role].iter().chain(messages) {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash
}

fn tag(secret: &Secret, role: &[u8], messages: &[&[u8]]) -> Tag {
    hash(secret, role, messages).finalize().into_bytes().into()
}

/// Verifies a tag in constant time.
fn verify_tag(tag: &Tag, secret: &Secret, role: &[u8], messages: &[&[u8]]) -> bool {
    hash(secret, role, messages).verify_slice(tag).is_ok()
}

async fn send<S: AsyncWrite + Unpin>(stream: &mut S, message: &[u8]) -> io::Result<()> {
    let mut wire = Vec::new();
    append_message(&mut wire, &[message]);
    stream.write_all(&wire).await?;
    stream.flush().await
}

async fn receive<S: AsyncRead + Unpin>(stream: &mut S) -> io::Result<Bytes> {
    Ok(read_small(stream, HANDSHAKE_BYTES_MAX).await?.into())
}

/// Encodes a message, followed by the optional extension.
fn encode_with_extension(message: &impl Serialize, extension: Option<HelloExtension>) -> Bytes {
    match extension {
        Some(extension) => [encode(message), encode(&extension)].concat().into(),
        None => encode(message),
    }
}

/// Decodes a message and the optional extension after it.
fn decode_with_extension<T: serde::de::DeserializeOwned>(
    bytes: &[u8],
) -> io::Result<(T, Option<HelloExtension>)> {
    let malformed =
        |error| io::Error::new(io::ErrorKind::InvalidData, format!("a malformed greeting: {error}"));
    let (message, rest) = postcard::take_from_bytes(bytes).map_err(malformed)?;
    let extension = (!rest.is_empty()).then(|| postcard::from_bytes(rest).map_err(malformed)).transpose()?;
    Ok((message, extension))
}

/// The authenticated peer of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PeerInfo {
    pub(crate) credentials: Credentials,
    /// `None` for a peer of release 9da9938.
    pub(crate) extension: Option<HelloExtension>,
}

/// Runs the calling side. On success the peer has proven that it knows the secret, and has sent its
/// credentials or a refusal. Otherwise the error is a [`Denied`] or an I/O error. `secrets` are the current
/// secret and, during a rotation, the next one.
pub(crate) async fn call<S>(
    stream: &mut S,
    secrets: &[Secret],
    hello: &Hello,
    credentials: impl FnOnce() -> Credentials,
) -> io::Result<Result<PeerInfo, Refusal>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let hello = encode_with_extension(hello, hello.extension);
    send(stream, &hello).await?;
    let challenge = receive(stream).await?;
    let (answer, their_tail) = decode_with_extension(&challenge)?;
    if let Challenge::Refused(refusal) = answer {
        return Err(Denied::unproven(refusal.why));
    }
    let caller = credentials();
    let tag_by = |secret| tag(secret, CALLER, &[&hello, &challenge, &encode(&caller)]);
    let mut proof = encode(&Proof { caller, tag: tag_by(&secrets[0]) }).to_vec();
    proof.extend(secrets[1..].iter().flat_map(tag_by));
    send(stream, &proof).await?;
    match decode(&receive(stream).await?)? {
        Welcome::Proven { answer, tag }
            if secrets.iter().any(|secret| {
                verify_tag(&tag, secret, ACCEPTOR, &[&hello, &challenge, &proof, &encode(&answer)])
            }) =>
        {
            Ok(answer.map(|credentials| PeerInfo { credentials, extension: their_tail }))
        }
        Welcome::Proven { .. } => Err(Denied::unproven(
            "it does not prove that it knows the cluster secret: another process is listening there or \
             intercepting the connection"
                .to_owned(),
        )),
        Welcome::WrongSecret => Err(Denied::wrong_secret(WRONG_SECRET.to_owned())),
    }
}

/// The message for the operator of a node with the wrong secret.
const WRONG_SECRET: &str = "it has another cluster secret than this node. The secret is the file \
     cluster-secret in the data directory of each member: copy it from there, and pass the copy with \
     --cluster-secret-file (on a member with a wrong secret, remove that file first)";

/// An authenticated caller that awaits the response.
pub(crate) struct AuthenticatedCaller {
    pub(crate) hello: Hello,
    pub(crate) caller: Credentials,
    /// The index of the acceptor's secret that the caller has proven.
    pub(crate) proven: usize,
    secret: Secret,
    messages: [Bytes; 3],
}

/// Runs the accepting side up to the caller's proof. The extension is sent only to callers that sent one.
pub(crate) async fn accept<S>(
    stream: &mut S,
    secrets: &[Secret],
    nonce: Nonce,
    extension: HelloExtension,
) -> Result<AuthenticatedCaller, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let first = receive(stream).await?;
    let hello = match parse(&first) {
        Ok(hello) => hello,
        Err((fault, why)) => {
            send(stream, &encode(&Challenge::Refused(why.into()))).await?;
            return Err(fault);
        }
    };
    let challenge = encode_with_extension(&Challenge::Nonce(nonce), hello.extension.map(|_| extension));
    send(stream, &challenge).await?;
    let third = receive(stream).await?;
    let (Proof { caller, tag }, rest) = decode_first(&third)?;
    let is_proven = |secret: &Secret| {
        let mut tags = [&tag].into_iter().chain(rest.first_chunk());
        tags.any(|tag| verify_tag(tag, secret, CALLER, &[&first, &challenge, &encode(&caller)]))
    };
    // The next secret is preferred, so that the connection outlives the rotation.
    let Some(proven) = secrets.iter().rposition(is_proven) else {
        send(stream, &encode(&Welcome::WrongSecret)).await?;
        return Err(HandshakeError::Secret);
    };
    Ok(AuthenticatedCaller {
        hello,
        caller,
        proven,
        secret: secrets[proven].clone(),
        messages: [first, challenge, third],
    })
}

impl AuthenticatedCaller {
    /// Sends the response, with this side's proof.
    pub(crate) async fn respond<S: AsyncWrite + Unpin>(
        &self,
        stream: &mut S,
        answer: Result<Credentials, Refusal>,
    ) -> io::Result<()> {
        let [hello, challenge, proof] = &self.messages;
        let tag = tag(&self.secret, ACCEPTOR, &[hello, challenge, proof, &encode(&answer)]);
        send(stream, &encode(&Welcome::Proven { answer, tag })).await
    }
}

/// Encodes a refusal in place of a challenge, for a lower layer that rejects the caller.
#[must_use]
pub fn handshake_refusal(why: &str) -> Vec<u8> {
    let mut wire = Vec::new();
    append_message(&mut wire, &[&encode(&Challenge::Refused(why.to_owned().into()))]);
    wire
}

/// Parses a `Hello`. The magic and the version are checked first, because the rest may differ between
/// versions.
fn parse(first: &[u8]) -> Result<Hello, (HandshakeError, String)> {
    let malformed = |why: &str| (HandshakeError::Malformed(why.to_owned()), why.to_owned());
    let stranger = || malformed("this is the cluster bus of a Quorate node, not a port for clients");
    let ((magic, version), _) = postcard::take_from_bytes::<(u64, u16)>(first).map_err(|_| stranger())?;
    if magic != MAGIC {
        return Err(stranger());
    }
    if version != PROTOCOL_VERSION {
        let why = format!(
            "its cluster bus uses protocol version {PROTOCOL_VERSION}, but this node uses version {version}"
        );
        return Err((HandshakeError::Version(version), why));
    }
    let (hello, extension) =
        decode_with_extension::<Hello>(first).map_err(|_| malformed("the handshake is malformed"))?;
    Ok(Hello { extension, ..hello })
}

#[cfg(test)]
mod tests;
