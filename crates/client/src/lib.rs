//! A small blocking Redis client for the subcommands. It never retries a command: the caller decides what an
//! error means.
//!
//! | module | contents |
//! |---|---|
//! | [`address`] | parses `HOST:PORT` and Redis URLs, and hides passwords in messages |
//! | [`login`] | the shared `--user`, `--password` and TLS options |
//! | [`admin`] | typed wrappers for the `QUORATE` commands |

#![allow(clippy::disallowed_types, reason = "the subcommands connect to real nodes over real sockets")]

pub mod address;
pub mod admin;
pub mod login;

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use quorate_resp::{Value, ValueDecoder, ValueLimits, encode_command};
use quorate_tls::client::BlockingStream;
use tokio_rustls::rustls::ClientConfig;

const NOT_THE_CLIENT_PORT: &str = "this is an HTTP port. Use the client port, which by default is 3000 lower";

/// The size of the read buffer.
const READ_BYTES: usize = 64 << 10;

/// A connection to one node.
pub struct Client {
    stream: BlockingStream,
    decoder: ValueDecoder,
    out: Vec<u8>,
    chunk: Box<[u8]>,
}

impl Client {
    /// Connects, and sends AUTH if there is a password. `limit` is the timeout for connecting and for each
    /// later read or write.
    pub fn connect(addr: &str, password: Option<&str>, limit: Duration) -> io::Result<Self> {
        let mut client = Self::open(addr, limit, None)?;
        if let Some(password) = password {
            client.expect(&["AUTH", password])?;
        }
        Ok(client)
    }

    /// Connects without logging in, with TLS if `tls` is given. Tries each address of a host name.
    pub(crate) fn open(addr: &str, limit: Duration, tls: Option<&Arc<ClientConfig>>) -> io::Result<Self> {
        let mut stream =
            Err(io::Error::new(io::ErrorKind::NotFound, format!("{addr} resolves to no address")));
        for resolved in addr.to_socket_addrs()? {
            stream = stream.or_else(|_| TcpStream::connect_timeout(&resolved, limit));
        }
        let stream = stream?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(limit))?;
        stream.set_write_timeout(Some(limit))?;
        Ok(Self {
            stream: BlockingStream::wrap(stream, tls, addr)?,
            decoder: ValueDecoder::new(ValueLimits::default()),
            out: Vec::new(),
            chunk: vec![0; READ_BYTES].into_boxed_slice(),
        })
    }

    /// Sends a command and waits for its reply, which may be an error.
    pub fn call<A: AsRef<[u8]>>(&mut self, args: &[A]) -> io::Result<Value> {
        encode_command(&mut self.out, args);
        self.send()?;
        self.receive()
    }

    /// Like [`Self::call`], but an error reply becomes an `Err`.
    pub fn expect<A: AsRef<[u8]>>(&mut self, args: &[A]) -> io::Result<Value> {
        let reply = self.call(args)?;
        match reply.as_error() {
            None => Ok(reply),
            Some(text) => {
                let name = String::from_utf8_lossy(args.first().map_or(b"", A::as_ref)).into_owned();
                Err(io::Error::other(format!("{name}: {text}")))
            }
        }
    }

    /// Sends all commands at once and waits for all replies.
    pub fn pipeline<A: AsRef<[u8]>>(
        &mut self,
        commands: impl IntoIterator<Item = Vec<A>>,
    ) -> io::Result<Vec<Value>> {
        let mut count = 0;
        for args in commands {
            encode_command(&mut self.out, &args);
            count += 1;
        }
        self.send()?;
        (0..count).map(|_| self.receive()).collect()
    }

    /// Like [`Self::pipeline`], for `count` commands that are already encoded in `pieces`.
    pub fn exchange(&mut self, pieces: &[&[u8]], count: usize) -> io::Result<Vec<Value>> {
        pieces.iter().try_for_each(|piece| self.stream.write_all(piece))?;
        (0..count).map(|_| self.receive()).collect()
    }

    /// Returns the raw connection, for data that is not RESP replies. `limit` becomes its read timeout.
    pub fn into_stream(self, limit: Duration) -> io::Result<BlockingStream> {
        match &self.stream {
            BlockingStream::Plain(socket) => socket.set_read_timeout(Some(limit))?,
            BlockingStream::Tls(stream) => stream.sock.set_read_timeout(Some(limit))?,
        }
        Ok(self.stream)
    }

    fn send(&mut self) -> io::Result<()> {
        let sent = self.stream.write_all(&self.out);
        self.out.clear();
        sent
    }

    fn receive(&mut self) -> io::Result<Value> {
        loop {
            match self.decoder.next() {
                Ok(Some(Value::Push(_))) => {}
                Ok(Some(reply)) => return Ok(reply),
                Ok(None) => self.read()?,
                Err(_) if self.chunk.starts_with(b"HTTP/") => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, NOT_THE_CLIENT_PORT));
                }
                Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            }
        }
    }

    fn read(&mut self) -> io::Result<()> {
        match self.stream.read(&mut self.chunk) {
            Ok(0) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the node closed the connection")),
            Ok(count) => {
                self.decoder.feed(&self.chunk[..count]);
                Ok(())
            }
            // A socket reports its read timeout as `WouldBlock`.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for a reply"))
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// A mock node that sends `replies` to any request, and then closes the connection.
    fn node(replies: &'static [u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        std::thread::Builder::new()
            .spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                let mut asked = [0; 1024];
                let _ = stream.read(&mut asked).unwrap();
                stream.write_all(replies).unwrap();
            })
            .unwrap();
        addr
    }

    fn client(replies: &'static [u8]) -> Client {
        Client::connect(&node(replies), None, Duration::from_secs(5)).unwrap()
    }

    #[test]
    fn replies_come_in_order() {
        let mut client = client(b"+OK\r\n>1\r\n+news\r\n:7\r\n");
        let replies = client.pipeline([vec!["SET", "a", "1"], vec!["INCR", "b"]]).unwrap();
        assert_eq!(replies, [Value::Simple("OK".into()), Value::Int(7)]);
    }

    #[test]
    fn an_error_reply_is_an_error_where_it_is_not_expected() {
        assert_eq!(client(b"-ERR no\r\n").call(&["X"]).unwrap(), Value::Error("ERR no".into()));
        assert_eq!(client(b"-ERR no\r\n").expect(&["X", "y"]).unwrap_err().to_string(), "X: ERR no");
    }

    #[test]
    fn a_node_that_goes_away_is_an_error() {
        assert_eq!(client(b"$5\r\nab").call(&["X"]).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(client(b"what\r\n").call(&["X"]).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
