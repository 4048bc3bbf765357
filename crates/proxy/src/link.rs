//! The proxy's connection to a node.

use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use quorate_env::{Charge, MemoryUse, Stream, timeout};
use quorate_resp::{ReplyScanner, Value, ValueDecoder, ValueLimits, encode_command};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::Proxy;
use crate::nodes::Position;

/// The timeout for connecting, and for the proxy's own requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const READ_BYTES: usize = 8 << 10;
/// A larger buffer counts against the memory budget, and is freed when it is empty.
const SMALL_BYTES: usize = 64 << 10;

pub(crate) async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(REQUEST_TIMEOUT, work)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the request timed out"))?
}

/// Wraps an error reply of the node.
fn refused(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

/// What the proxy knows of the client on whose behalf it connects.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer {
    /// The client is on the proxy's machine.
    pub(crate) is_local: bool,
    /// The proxy has verified the client's certificate.
    pub(crate) has_certificate: bool,
}

impl Peer {
    /// The proxy itself.
    pub(crate) const PROXY: Self = Self { is_local: true, has_certificate: false };

    /// Refuses a client on another host that would pass the node's certificate check only with the proxy's
    /// certificate. `required` is the fifth element of the reply to QUORATE VIA, which older nodes omit.
    fn check_certificate(self, required: Option<&Value>) -> io::Result<()> {
        if required.and_then(Value::as_int) == Some(1) && !self.is_local && !self.has_certificate {
            return Err(refused(
                "DENIED the cluster requires a client certificate: connect to the tls-port of this proxy and \
                 present one",
            ));
        }
        Ok(())
    }
}

/// A full-duplex stream with an output buffer, which is written while the stream is polled. Neither end has
/// to read first.
pub(crate) struct BufferedStream {
    reader: ReadHalf<Stream>,
    writer: WriteHalf<Stream>,
    pub(crate) out: BytesMut,
    is_flushed: bool,
    charge: Charge,
    /// The other end has closed its sending side.
    pub(crate) has_ended: bool,
}

impl BufferedStream {
    pub(crate) fn new(proxy: &Proxy, stream: Stream) -> Self {
        let ((reader, writer), charge) =
            (tokio::io::split(stream), proxy.options.memory.charge(MemoryUse::Replies));
        Self { reader, writer, out: BytesMut::new(), is_flushed: true, charge, has_ended: false }
    }

    pub(crate) fn is_written(&self) -> bool {
        self.out.is_empty() && self.is_flushed
    }

    /// Charges the output buffer and `read` bytes of input to the memory budget.
    pub(crate) fn charge_memory(&mut self, read: usize) -> io::Result<()> {
        let bytes = (self.out.len() + read) / SMALL_BYTES * SMALL_BYTES;
        if bytes > self.charge.bytes() {
            return self.charge.try_set(bytes).then_some(()).ok_or(io::ErrorKind::OutOfMemory.into());
        }
        self.charge.set(bytes);
        Ok(())
    }

    /// Makes progress on writing, or on reading into `into`. Cancel safe.
    pub(crate) async fn drive_io(&mut self, into: Option<&mut BytesMut>) -> io::Result<()> {
        let (writes, into) = (!self.is_written(), into.filter(|_| !self.has_ended));
        let write = async {
            while !self.out.is_empty() {
                let (count, is_large) =
                    (self.writer.write(&self.out).await?, self.out.capacity() > SMALL_BYTES);
                self.is_flushed = false;
                match count {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    _ if is_large && count == self.out.len() => self.out = BytesMut::new(),
                    _ => self.out.advance(count),
                }
            }
            self.writer.flush().await.map(|()| self.is_flushed = true)
        };
        let read = async {
            let Some(into) = into else { return std::future::pending().await };
            self.reader.read_buf(into).await.map(|count| self.has_ended = count == 0)
        };
        tokio::select! {
            biased;
            written = write, if writes => written,
            read = read => read,
        }
    }

    /// Writes the remaining output and shuts down the sending side.
    pub(crate) async fn shutdown(&mut self) -> io::Result<()> {
        while !self.is_written() {
            self.drive_io(None).await?;
        }
        self.writer.shutdown().await
    }
}

/// A connection to a node, after the QUORATE VIA handshake.
pub(crate) struct Link {
    pub(crate) wire: BufferedStream,
    pub(crate) input: BytesMut,
    scanner: ReplyScanner,
    /// How much of `input` the scanner has seen.
    scanned: usize,
    pub(crate) node: u64,
    /// The node's start number, which changes with each restart.
    pub(crate) start: u64,
    /// It changes when a standby region takes over.
    pub(crate) timeline: i64,
    pub(crate) is_logged_in: bool,
    /// A lower bound of the node's applied position.
    pub(crate) position: Position,
}

impl Link {
    /// Connects on behalf of `peer`, and checks that the node belongs to the proxy's cluster.
    pub(crate) async fn open(proxy: &Proxy, addr: &str, peer: Peer) -> io::Result<Self> {
        let wire = BufferedStream::new(proxy, with_timeout((proxy.options.dial)(addr.to_owned())).await?);
        let (input, scanner, scanned, node, start, timeline, is_logged_in, position) = Default::default();
        let mut link = Self { wire, input, scanner, scanned, node, start, timeline, is_logged_in, position };
        let response = link.query(&["QUORATE", "VIA", if peer.is_local { "LOCAL" } else { "REMOTE" }]).await;
        let response = response.or_else(|error| {
            if error.to_string().starts_with("ERR unknown") { Ok(Value::Null) } else { Err(error) }
        })?;
        let [Value::Simple(cluster), Value::Int(node), Value::Int(start), Value::Int(is_in), more @ ..] =
            response.as_array().unwrap_or_default()
        else {
            return Err(io::Error::other(
                "the server is not a Quorate node, or its version does not support proxies",
            ));
        };
        if proxy.nodes.topology().cluster.get_or_insert_with(|| cluster.clone()) != cluster {
            return Err(io::Error::other(
                "the node belongs to another cluster than the one that this proxy first connected to",
            ));
        }
        peer.check_certificate(more.first())?;
        let timeline = more.get(1).and_then(Value::as_int).unwrap_or(0);
        Ok(Self { node: *node as u64, start: *start as u64, timeline, is_logged_in: *is_in == 1, ..link })
    }

    /// Fails unless the connection leads to node `id`.
    pub(crate) fn expect_node(self, id: u64) -> io::Result<Self> {
        if self.node == id {
            Ok(self)
        } else {
            Err(io::Error::other(format!("its address now belongs to node {}", self.node)))
        }
    }

    pub(crate) fn send(&mut self, args: &[impl AsRef<[u8]>]) {
        let mut line = Vec::new();
        encode_command(&mut line, args);
        self.wire.out.extend_from_slice(&line);
    }

    /// Makes progress on writing or reading. Cancel safe.
    pub(crate) async fn drive_io(&mut self) -> io::Result<()> {
        self.wire.charge_memory(self.input.len())?;
        self.input.reserve(READ_BYTES);
        self.wire.drive_io(Some(&mut self.input)).await?;
        if self.wire.has_ended {
            Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the node closed the connection"))
        } else {
            Ok(())
        }
    }

    /// As [`Self::drive_io`], but only writes unless `reads` is set. The replies then wait at the node, which
    /// limits them.
    pub(crate) async fn drive_io_if(&mut self, reads: bool) -> io::Result<()> {
        if reads { self.drive_io().await } else { self.wire.drive_io(None).await }
    }

    /// The next reply, if it has arrived completely.
    pub(crate) fn take_reply(&mut self) -> io::Result<Option<Bytes>> {
        let end = self.scanner.scan(&self.input[self.scanned..]);
        let Some(end) = end.map_err(|_| io::Error::other("the server does not speak the Redis protocol"))?
        else {
            self.scanned = self.input.len();
            return Ok(None);
        };
        let length = std::mem::take(&mut self.scanned) + end;
        let reply = self.input.split_to(length).freeze();
        if length > SMALL_BYTES {
            self.input = BytesMut::from(&self.input[..]);
            self.wire.charge_memory(self.input.len())?;
        }
        Ok(Some(reply))
    }

    pub(crate) async fn call(&mut self, args: &[impl AsRef<[u8]>]) -> io::Result<Bytes> {
        self.send(args);
        loop {
            match self.take_reply()? {
                Some(reply) => return Ok(reply),
                None => self.drive_io().await?,
            }
        }
    }

    /// Sends a command and decodes its reply, with a timeout. An error reply becomes `Err`.
    pub(crate) async fn query(&mut self, args: &[impl AsRef<[u8]>]) -> io::Result<Value> {
        let mut decoder = ValueDecoder::new(ValueLimits::default());
        decoder.feed(&with_timeout(self.call(args)).await?);
        match decoder.next().map_err(io::Error::other)?.unwrap_or(Value::Null) {
            Value::Error(text) => Err(refused(&text)),
            value => Ok(value),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remote_client_needs_its_own_certificate_where_the_node_requires_one() {
        let passes = |is_local, has_certificate, required: Option<i64>| {
            Peer { is_local, has_certificate }.check_certificate(required.map(Value::Int).as_ref()).is_ok()
        };
        assert!(!passes(false, false, Some(1)));
        assert!(passes(false, true, Some(1)) && passes(true, false, Some(1)));
        assert!(passes(false, false, Some(0)) && passes(false, false, None));
    }
}
