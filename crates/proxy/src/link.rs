//! A connection to a node.

use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use quorate_env::{Charge, Part, Stream, timeout};
use quorate_resp::{Value, ValueDecoder, ValueLimits, encode_command, parse_integer};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::Proxy;
use crate::nodes::Position;

/// For connecting, and for what the proxy asks by itself.
const ANSWER_TIME: Duration = Duration::from_secs(2);
const READ_BYTES: usize = 8 << 10;
/// A larger buffer is given back when it is empty, and counts in the budget.
const SMALL_BYTES: usize = 64 << 10;

pub(crate) async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(ANSWER_TIME, work)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no answer in time"))?
}

/// The node has answered with this error.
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

    /// Refuses a client of another machine that would pass the node's certificate check with the proxy's certificate.
    /// `required` is the fifth element of the reply to QUORATE VIA, which older nodes omit.
    fn check_certificate(self, required: Option<&Value>) -> io::Result<()> {
        if required.and_then(Value::as_int) == Some(1) && !self.is_local && !self.has_certificate {
            return Err(refused(
                "DENIED the cluster requires a client certificate: connect to the tls-port of this proxy and present one",
            ));
        }
        Ok(())
    }
}

/// A stream that writes what it is given while somebody waits for it. Neither end has to read first.
pub(crate) struct Wire {
    reader: ReadHalf<Stream>,
    writer: WriteHalf<Stream>,
    pub(crate) out: BytesMut,
    is_flushed: bool,
    charge: Charge,
    /// The other end sends no more.
    pub(crate) has_ended: bool,
}

impl Wire {
    pub(crate) fn new(proxy: &Proxy, stream: Stream) -> Self {
        let ((reader, writer), charge) =
            (tokio::io::split(stream), proxy.options.memory.charge(Part::Replies));
        Self { reader, writer, out: BytesMut::new(), is_flushed: true, charge, has_ended: false }
    }

    pub(crate) fn is_written(&self) -> bool {
        self.out.is_empty() && self.is_flushed
    }

    /// Counts what waits to be written, and so many bytes that were read.
    pub(crate) fn count(&mut self, read: usize) -> io::Result<()> {
        let bytes = (self.out.len() + read) / SMALL_BYTES * SMALL_BYTES;
        if bytes > self.charge.bytes() {
            return self.charge.try_set(bytes).then_some(()).ok_or(io::ErrorKind::OutOfMemory.into());
        }
        self.charge.set(bytes);
        Ok(())
    }

    /// Writes some, or reads some. It may be cancelled.
    pub(crate) async fn turn(&mut self, into: Option<&mut BytesMut>) -> io::Result<()> {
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

    /// Writes the rest, and says that nothing follows.
    pub(crate) async fn end(&mut self) -> io::Result<()> {
        while !self.is_written() {
            self.turn(None).await?;
        }
        self.writer.shutdown().await
    }
}

/// See the module.
pub(crate) struct Link {
    pub(crate) wire: Wire,
    pub(crate) input: BytesMut,
    frames: Frames,
    pub(crate) node: u64,
    /// Which start of the node this is.
    pub(crate) start: u64,
    pub(crate) is_logged_in: bool,
    /// How far the node is at least.
    pub(crate) position: Position,
}

impl Link {
    /// For a client of the proxy's machine, or of another one.
    pub(crate) async fn open(proxy: &Proxy, addr: &str, peer: Peer) -> io::Result<Self> {
        let wire = Wire::new(proxy, in_time((proxy.options.dial)(addr.to_owned())).await?);
        let (input, frames, node, start, is_logged_in, position) = Default::default();
        let mut link = Self { wire, input, frames, node, start, is_logged_in, position };
        let told = link.ask(&["QUORATE", "VIA", if peer.is_local { "LOCAL" } else { "REMOTE" }]).await;
        let told = told.or_else(|error| {
            if error.to_string().starts_with("ERR unknown") { Ok(Value::Null) } else { Err(error) }
        })?;
        let Some([Value::Simple(cluster), Value::Int(node), Value::Int(start), Value::Int(is_in), more @ ..]) =
            told.as_array()
        else {
            return Err(io::Error::other(
                "it is no node of Quorate, or one of a version that knows no proxies",
            ));
        };
        if proxy.nodes.known().cluster.get_or_insert_with(|| cluster.clone()) != cluster {
            return Err(io::Error::other(
                "it belongs to another cluster than the one that this proxy has begun with",
            ));
        }
        peer.check_certificate(more.first())?;
        Ok(Self { node: *node as u64, start: *start as u64, is_logged_in: *is_in == 1, ..link })
    }

    /// Itself, if it leads to this node.
    pub(crate) fn of_node(self, id: u64) -> io::Result<Self> {
        if self.node == id {
            Ok(self)
        } else {
            Err(io::Error::other(format!("node {} answers at its address", self.node)))
        }
    }

    pub(crate) fn send(&mut self, args: &[impl AsRef<[u8]>]) {
        let mut line = Vec::new();
        encode_command(&mut line, args);
        self.wire.out.extend_from_slice(&line);
    }

    /// Writes or reads some. It may be cancelled.
    pub(crate) async fn turn(&mut self) -> io::Result<()> {
        self.wire.count(self.input.len())?;
        self.input.reserve(READ_BYTES);
        self.wire.turn(Some(&mut self.input)).await?;
        if self.wire.has_ended {
            Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it has closed the connection"))
        } else {
            Ok(())
        }
    }

    /// The next reply, if it is there.
    pub(crate) fn take_reply(&mut self) -> io::Result<Option<Bytes>> {
        let Some(length) = self.frames.next(&self.input)? else { return Ok(None) };
        let reply = self.input.split_to(length).freeze();
        if length > SMALL_BYTES {
            self.input = BytesMut::from(&self.input[..]);
            self.wire.count(self.input.len())?;
        }
        Ok(Some(reply))
    }

    pub(crate) async fn call(&mut self, args: &[impl AsRef<[u8]>]) -> io::Result<Bytes> {
        self.send(args);
        loop {
            match self.take_reply()? {
                Some(reply) => return Ok(reply),
                None => self.turn().await?,
            }
        }
    }

    /// The same in time, with a reply that is no error.
    pub(crate) async fn ask(&mut self, args: &[impl AsRef<[u8]>]) -> io::Result<Value> {
        let mut decoder = ValueDecoder::new(ValueLimits::default());
        decoder.feed(&in_time(self.call(args)).await?);
        match decoder.next().map_err(io::Error::other)?.unwrap_or(Value::Null) {
            Value::Error(text) => Err(refused(&text)),
            value => Ok(value),
        }
    }
}

/// Finds where replies end. Attributes and pushes belong to the reply behind them.
#[derive(Default)]
struct Frames {
    at: usize,
    /// Elements of the reply at hand that have not begun before there.
    missing: usize,
}

impl Frames {
    /// The length of the first reply, if it is whole. Until then `bytes` may only grow.
    fn next(&mut self, bytes: &[u8]) -> io::Result<Option<usize>> {
        if self.at == 0 {
            self.missing = 1;
        }
        while self.missing > 0 {
            let rest = bytes.get(self.at..).unwrap_or_default();
            let Some(end) = rest.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
            let count = || {
                rest.get(1..end.saturating_sub(1))
                    .and_then(parse_integer)
                    .and_then(|n| u32::try_from(n).ok())
                    .map(|n| n as usize)
            };
            let (body, elements) = match rest[0] {
                b'$' | b'=' | b'!' => (count().map_or(0, |n| n + 2), 0),
                b'*' | b'~' => (0, count().unwrap_or(0)),
                b'%' => (0, 2 * count().unwrap_or(0)),
                b'|' => (0, 2 * count().unwrap_or(0) + 1),
                b'>' => (0, count().unwrap_or(0) + 1),
                b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(' => (0, 0),
                _ => return Err(io::Error::other("it does not speak the Redis protocol")),
            };
            (self.at, self.missing) = (self.at + end + 1 + body, self.missing - 1 + elements);
        }
        Ok((self.at <= bytes.len()).then(|| std::mem::take(&mut self.at)))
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

    #[test]
    fn a_reply_ends_with_its_last_byte_however_it_arrives() {
        let mut frames = Frames::default();
        for reply in [
            "+OK\r\n",
            "$-1\r\n",
            "*-1\r\n",
            "*0\r\n",
            "$4\r\n\r\n+\n\r\n",
            "|1\r\n_\r\n_\r\n%1\r\n:1\r\n~1\r\n$0\r\n\r\n",
            ">1\r\n_\r\n#t\r\n",
        ] {
            assert!(
                (0..reply.len()).all(|end| frames.next(&reply.as_bytes()[..end]).unwrap().is_none()),
                "{reply:?}"
            );
            assert_eq!(frames.next(format!("{reply}+next\r\n").as_bytes()).unwrap(), Some(reply.len()));
        }
        assert!(frames.next(b"HTTP/1.1 400\r\n").is_err());
    }
}
