//! A connection to the client port of a node in another region. `commands::link` serves the other end.
//!
//! Both ends prove `region-secret` with an HMAC over two nonces, the caller first. The secret is never sent.

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::select_ok;
use futures_util::{FutureExt, TryFutureExt};
use quorate_env::{ConnectOptions, Keepalive, Stream, timeout};
use quorate_keyspace::CommandError;
use quorate_keyspace::regions::RegionId;
use quorate_replica::Secret;
use quorate_resp::{ReplyScanner, Value, ValueDecoder, ValueLimits, encode_command};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::node::Node;
use crate::node::descriptors::Descriptors;

/// The limit for connecting, and for each pause within a reply that is due.
pub(crate) const LINK_TIMEOUT: Duration = Duration::from_secs(3);
/// Detects a vanished peer while a forwarded command blocks.
const KEEPALIVE: Duration = Duration::from_secs(10);
const READ_BYTES: usize = 64 << 10;
const READ_BYTES_MIN: usize = 8 << 10;

const PREFIX: [&[u8]; 2] = [b"QUORATE", b"LINK"];

/// The words that each end proves.
pub(crate) const CALLER: &[u8] = b"quorate region caller";
pub(crate) const ACCEPTOR: &[u8] = b"quorate region acceptor";

/// `region-secret`, or `region-secret-alternate`.
pub(crate) fn parse_secret(node: &Node, text: &str) -> io::Result<Secret> {
    let id = node.cluster.node_id();
    Secret::parse(text.as_bytes()).map_err(|_| {
        io::Error::other(format!("region-secret of node {id} is not set, or shorter than 16 bytes"))
    })
}

/// The secret of this node.
pub(crate) fn secret(node: &Node) -> io::Result<Secret> {
    parse_secret(node, &node.config.region_secret())
}

/// Whether an error means that the other end does not know a request, because it runs release b60eeed.
pub(crate) fn is_unknown_request(error: &io::Error) -> bool {
    error.to_string() == CommandError::SYNTAX.text()
}

pub(crate) fn nonce(node: &Node) -> Vec<u8> {
    (0..4).flat_map(|_| node.regions.random.next_u64().to_le_bytes()).collect()
}

/// Appends a request of `QUORATE LINK`.
pub(crate) fn put_request(out: &mut Vec<u8>, words: &[&[u8]]) {
    encode_command(out, &[&PREFIX, words].concat());
}

/// Whether a command line is such a request. `rename-command` does not apply to it.
pub(crate) fn is_request(args: &[&[u8]]) -> bool {
    args.starts_with(&PREFIX)
}

/// An authenticated connection. After an error it must be dropped.
pub(crate) struct Link {
    /// Random.
    pub(super) id: u64,
    stream: Stream,
    /// Set for a link that serves clients. The number of the others is small.
    pub(super) descriptor: Option<Descriptors>,
    decoder: ValueDecoder,
    scanner: ReplyScanner,
    /// The received bytes that the scanner has not seen.
    input: BytesMut,
    /// The size of the next read.
    read_bytes: usize,
    /// The requests that are not written yet. They are written while replies are read, because the other end
    /// has back-pressure too.
    output: VecDeque<Bytes>,
    is_flushed: bool,
    /// The arguments of the last `FOR`.
    pub(super) client: Option<(String, bool)>,
    /// False once the other end has refused `FOR`.
    pub(super) names_clients: bool,
    /// False once the other end has refused `DIGEST`.
    pub(super) tells_digests: bool,
    /// The scripts that were sent over it.
    pub(super) scripts: BTreeSet<Arc<[u8]>>,
    /// One of its ends has closed, or is about to.
    pub(super) is_shut_down: bool,
    /// The secret that it has proved.
    secret: Arc<str>,
    /// The other end does not know `MEMBER`.
    pub(super) is_released: bool,
    /// The group and the region that the last `MEMBER` has named as the caller.
    pub(super) asked_as: Option<(u64, RegionId)>,
}

impl Link {
    /// Connects to the first of these addresses that answers.
    pub(crate) async fn connect(node: &Node, addresses: &[String]) -> io::Result<Self> {
        Ok(Self::connect_checked(node, addresses, async |_| Ok(())).await?.0)
    }

    /// Connects to the first of these addresses that answers and passes `check`.
    pub(super) async fn connect_checked<T>(
        node: &Node,
        addresses: &[String],
        check: impl AsyncFn(&mut Self) -> io::Result<T>,
    ) -> io::Result<(Self, T)> {
        let attempt = async |addr: &str| {
            let mut link = timeout(LINK_TIMEOUT, Self::connect_to(node, addr))
                .await
                .map_err(|_| io::ErrorKind::TimedOut)??;
            let checked = check(&mut link).await?;
            io::Result::Ok((link, checked))
        };
        let attempts = Vec::from_iter(addresses.iter().map(|addr| {
            Box::pin(
                attempt(addr).map_err(move |error| io::Error::new(error.kind(), format!("{addr}: {error}"))),
            )
        }));
        if attempts.is_empty() {
            return Err(io::Error::other("no address is known"));
        }
        Ok(select_ok(attempts).await?.0)
    }

    async fn connect_to(node: &Node, addr: &str) -> io::Result<Self> {
        let (text, own) = (node.config.region_secret(), nonce(node));
        let secret = parse_secret(node, &text)?;
        let options = ConnectOptions::to_verified_peer(Keepalive::after(KEEPALIVE));
        let stream = match addr.strip_prefix("rediss://") {
            Some(addr) => node.network.connect_tls(addr, options).await?,
            None => node.network.connect_with(addr.trim_start_matches("redis://"), options).await?,
        };
        // Until the other end has proved the secret, it may send little.
        let decoder = ValueDecoder::new(ValueLimits {
            bulk_bytes: READ_BYTES,
            reply_bytes: READ_BYTES,
            ..ValueLimits::default()
        });
        let mut link = Self {
            id: own.as_slice().get_u64(),
            stream,
            descriptor: None,
            decoder,
            scanner: ReplyScanner::default(),
            input: BytesMut::new(),
            read_bytes: READ_BYTES_MIN,
            output: VecDeque::new(),
            is_flushed: true,
            client: None,
            names_clients: true,
            tells_digests: true,
            scripts: BTreeSet::new(),
            is_shut_down: false,
            secret: text,
            is_released: false,
            asked_as: None,
        };
        let theirs = link.call(&[b"HELLO", node.config.region().as_bytes(), &own]).await?;
        let theirs = theirs.as_bytes().unwrap_or_default();
        let proof = link.call(&[b"PROOF", &secret.prove(&[CALLER, &own, theirs])]).await?;
        if !secret.verifies(&[ACCEPTOR, &own, theirs], proof.as_bytes().unwrap_or_default()) {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the other node does not know region-secret",
            ));
        }
        let limits = ValueLimits { elements: usize::MAX, depth: 1024, ..ValueLimits::default() };
        Ok(Self { decoder: ValueDecoder::new(limits), ..link })
    }

    /// Whether an idle link is still open, as far as this end knows, and has proved the current secret.
    pub(super) fn is_usable(&mut self, node: &Node) -> bool {
        !self.is_shut_down
            && self.secret == node.config.region_secret()
            && self.stream.read(&mut [0]).now_or_never().is_none()
    }

    /// Queues requests. They are written by the calls that wait.
    pub(super) fn send(&mut self, bytes: Vec<u8>) {
        self.output.extend((!bytes.is_empty()).then(|| bytes.into()));
        self.is_flushed = false;
    }

    /// Ready when some of the queued requests have been written.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let stream = Pin::new(&mut self.stream);
        match self.output.front_mut() {
            Some(bytes) => match ready!(stream.poll_write(cx, &bytes[..bytes.len().min(READ_BYTES)]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                n if n == bytes.len() => drop(self.output.pop_front()),
                n => bytes.advance(n),
            },
            None => {
                ready!(stream.poll_flush(cx))?;
                self.is_flushed = true;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Writes all queued requests. Fails if nothing is written for `pause_max`. Cancelling it loses nothing.
    pub(super) async fn flush(&mut self, pause_max: Duration) -> io::Result<()> {
        while !self.is_flushed {
            timeout(pause_max, poll_fn(|cx| self.poll_write(cx)))
                .await
                .map_err(|_| io::ErrorKind::TimedOut)??;
        }
        Ok(())
    }

    /// Ready when something has been written or read.
    fn poll_io(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_flushed && self.poll_write(cx)?.is_ready() {
            return Poll::Ready(Ok(()));
        }
        self.input.reserve(self.read_bytes);
        let n = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx))?;
        self.read_bytes = (2 * n).clamp(READ_BYTES_MIN, READ_BYTES);
        Poll::Ready(if n == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) })
    }

    /// Closes the sending side, which ends a blocked command.
    pub(super) async fn shut_down(&mut self) -> io::Result<()> {
        self.is_shut_down = true;
        self.stream.shutdown().await
    }

    /// The next bytes of a reply, and whether they are its last. Fails if the link is idle for `pause_max`.
    /// Cancelling it loses nothing.
    pub(super) async fn receive_part(&mut self, pause_max: Duration) -> io::Result<(BytesMut, bool)> {
        while self.input.is_empty() {
            timeout(pause_max, poll_fn(|cx| self.poll_io(cx)))
                .await
                .map_err(|_| io::ErrorKind::TimedOut)??;
        }
        let end = self.scanner.scan(&self.input).map_err(io::Error::other)?;
        Ok((self.input.split_to(end.unwrap_or(self.input.len())), end.is_some()))
    }

    /// Discards the next reply.
    pub(super) async fn skip(&mut self, pause_max: Duration) -> io::Result<()> {
        while !self.receive_part(pause_max).await?.1 {}
        Ok(())
    }

    /// Decodes the next reply.
    pub(super) async fn receive(&mut self, pause_max: Duration) -> io::Result<Value> {
        loop {
            let (bytes, _) = self.receive_part(pause_max).await?;
            self.decoder.feed(&bytes);
            if let Some(reply) = self.decoder.next().map_err(io::Error::other)? {
                return Ok(reply);
            }
        }
    }

    /// Sends a request of `QUORATE LINK`. An error reply is an error.
    pub(crate) async fn call(&mut self, words: &[&[u8]]) -> io::Result<Value> {
        self.call_within(words, LINK_TIMEOUT).await
    }

    pub(crate) async fn call_within(&mut self, words: &[&[u8]], pause_max: Duration) -> io::Result<Value> {
        self.send_request(words);
        self.receive_result(pause_max).await
    }

    /// Queues a request of `QUORATE LINK`.
    pub(super) fn send_request(&mut self, words: &[impl AsRef<[u8]>]) {
        let mut request = Vec::new();
        put_request(&mut request, &Vec::from_iter(words.iter().map(AsRef::as_ref)));
        self.send(request);
    }

    /// Like [`Self::receive`], but an error reply is an error.
    pub(super) async fn receive_result(&mut self, pause_max: Duration) -> io::Result<Value> {
        let reply = self.receive(pause_max).await?;
        reply.as_error().map(str::to_owned).map_or(Ok(reply), |error| Err(io::Error::other(error)))
    }

    /// The cluster version of the other end, and whether it serves clients without a password.
    pub(crate) async fn describe(&mut self) -> io::Result<(i64, bool)> {
        match self.call(&[b"DESCRIBE"]).await.as_ref().map(Value::as_array) {
            Ok(Some([Value::Int(level), Value::Int(is_open)])) => Ok((*level, *is_open == 1)),
            Err(error) if !is_unknown_request(error) => Err(io::Error::other(error.to_string())),
            _ => {
                self.send(b"*1\r\n$4\r\nPING\r\n".to_vec());
                Ok((7, self.receive(LINK_TIMEOUT).await?.as_error().is_none()))
            }
        }
    }
}
