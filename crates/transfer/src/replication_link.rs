//! The replica side of the Redis replication protocol (PSYNC).

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use quorate_client::login::Login;
use quorate_resp::{Value, encode_command};
use quorate_tls::client::BlockingStream;

use crate::connection::check_transient;
use crate::endpoint::QUERY_TIMEOUT;
use crate::rdb::{self, End, Item};

/// By default a primary sends a PING every 10 seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LINE_BYTES_MAX: usize = 1024;

/// The reply of a primary to PSYNC.
pub(crate) enum PsyncReply {
    /// `+CONTINUE`: a partial resync, with the new replication ID if that has changed.
    Continue(Option<String>),
    /// `+FULLRESYNC`: an RDB file follows, taken at this replication ID and offset.
    FullResync(String, u64),
}

/// A replication connection to a primary. Every failure that a retry may fix is an I/O error.
pub(crate) struct ReplicationLink<'a> {
    stream: BlockingStream,
    /// Returns true when the link should be abandoned.
    should_stop: &'a dyn Fn() -> bool,
    rdb_only: bool,
    /// The bytes that are sent to the primary each second. Empty before the full sync, which starts only
    /// after `repl-diskless-sync-delay` of silence.
    keepalive: Vec<u8>,
    keepalive_sent: Instant,
}

impl<'a> ReplicationLink<'a> {
    pub(crate) fn open(
        addr: &str,
        login: &Login,
        rdb_only: bool,
        should_stop: &'a dyn Fn() -> bool,
    ) -> io::Result<Self> {
        let mut client = login.connect(addr, QUERY_TIMEOUT)?;
        // Error replies are ignored. Valkey sends TTLs of members only to a replica that announces a version
        // which supports them.
        client.call(&["REPLCONF", "capa", "eof", "capa", "psync2"])?;
        client.call(&if rdb_only {
            ["REPLCONF", "rdb-only", "1"]
        } else {
            ["REPLCONF", "version", "9.2.0"]
        })?;
        Ok(Self {
            stream: client.into_stream(POLL_INTERVAL)?,
            should_stop,
            rdb_only,
            keepalive: Vec::new(),
            keepalive_sent: Instant::now(),
        })
    }

    /// Sends PSYNC, for a partial resync after a replication ID and offset, or else for a full sync.
    pub(crate) fn psync(&mut self, from: Option<(&str, u64)>) -> anyhow::Result<PsyncReply> {
        let (id, next) = from.map_or(("?", "-1".to_owned()), |(id, offset)| (id, (offset + 1).to_string()));
        let mut out = Vec::new();
        encode_command(&mut out, &["PSYNC", id, &next]);
        self.stream.write_all(&out)?;
        let line = self.read_line()?;
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["+CONTINUE", ref id @ ..] => Ok(PsyncReply::Continue(id.first().map(|id| (*id).to_owned()))),
            ["+FULLRESYNC", id, offset] => {
                Ok(PsyncReply::FullResync(id.to_owned(), offset.parse::<i64>()?.try_into()?))
            }
            ["-NOMASTERLINK", ..] => bail!(io::Error::other(line)),
            _ => {
                let text = line.trim_start_matches('-');
                check_transient(&Value::Error(text.into()))?;
                bail!("PSYNC is refused: {text}")
            }
        }
    }

    /// Reads the RDB file of a full sync. Also writes all received bytes to `saved`.
    pub(crate) fn read_rdb(
        &mut self,
        saved: impl Write,
        each: impl FnMut(Item<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<End> {
        let line = self.read_line()?;
        if !self.rdb_only {
            self.keepalive = b"\n".to_vec();
        }
        let Some(mark) = line.strip_prefix("$EOF:") else {
            let len = line.strip_prefix('$').and_then(|len| len.parse().ok());
            let len = len.with_context(|| format!("expected an RDB file, but received: {line}"))?;
            let end = rdb::read(Tee(self, saved), Some(len), each)?;
            ensure!(end.len == len, "the RDB file ends at offset {}, not at {len}", end.len);
            return Ok(end);
        };
        let mut end = rdb::read(Tee(&mut *self, saved), None, each)?;
        self.take(mark.len().saturating_sub(end.rest.len()) as u64).read_to_end(&mut end.rest)?;
        end.rest =
            end.rest.strip_prefix(mark.as_bytes()).context("the RDB file lacks its EOF mark")?.to_vec();
        Ok(end)
    }

    /// Acknowledges that the stream is durable up to `offset`, now and then once per second.
    pub(crate) fn acknowledge(&mut self, offset: u64) -> io::Result<()> {
        self.keepalive.clear();
        encode_command(&mut self.keepalive, &["REPLCONF", "ACK", &offset.to_string()]);
        self.keepalive()
    }

    fn keepalive(&mut self) -> io::Result<()> {
        self.keepalive_sent = Instant::now();
        self.stream.write_all(&self.keepalive)
    }

    /// Reads the next non-empty line.
    fn read_line(&mut self) -> anyhow::Result<String> {
        let (mut line, mut byte) = (Vec::new(), [0]);
        while line.len() < LINE_BYTES_MAX {
            self.read_exact(&mut byte)?;
            match byte {
                [b'\n'] if !line.is_empty() => return Ok(String::from_utf8_lossy(&line).into_owned()),
                [b'\r' | b'\n'] => {}
                [byte] => line.push(byte),
            }
        }
        bail!("the server does not speak the Redis replication protocol")
    }
}

impl Read for ReplicationLink<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let since = Instant::now();
        while since.elapsed() < READ_TIMEOUT {
            if (self.should_stop)() {
                return Err(io::Error::other("the server is no longer the primary"));
            }
            if self.keepalive_sent.elapsed().as_secs() > 0 {
                self.keepalive()?;
            }
            match self.stream.read(buffer) {
                Ok(0) => return Err(io::Error::other("the server closed the connection")),
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                read => return read,
            }
        }
        Err(io::Error::other("the server has sent nothing for 60 s"))
    }
}

struct Tee<R, W>(R, W);

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.write_all(&buffer[..count]).map(|()| count)
    }
}
