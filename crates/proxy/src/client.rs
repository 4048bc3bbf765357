//! The proxy's connection to a client.

use std::collections::VecDeque;
use std::io;

use quorate_env::{Budget, Charge, MemoryUse, Stream};
use quorate_inject::{Bug, is_injected};
use quorate_resp::{Decoder, Limits, QUERY_BYTES_MAX, encode_command};
use smallvec::SmallVec;

use crate::Proxy;
use crate::link::BufferedStream;
use crate::session_state::Kind;

/// The most commands, and bytes, that are sent to a node in one batch.
const BATCH_MAX: usize = 1024;
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;
/// Replies are always accepted for a client with fewer unread bytes than this.
const OUTPUT_SOFT_BYTES: usize = 256 << 10;
/// They are accepted up to this size while all replies together use at most 1/16 of the memory budget.
const OUTPUT_AHEAD_BYTES: usize = 16 << 20;
const OUTPUT_AHEAD_SHARE: usize = 16;
/// The input that is read ahead from all clients that do not read may use 1/8 of the budget.
const INPUT_AHEAD_SHARE: usize = 8;

/// A batch of pipelined commands that go to one node together.
#[derive(Default)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    /// The commands that have no reply yet, each with its offset in `bytes`.
    pub(crate) pending: VecDeque<(Kind, usize)>,
    /// The arguments, if the batch is a single command that must be sent alone.
    pub(crate) line: Vec<Vec<u8>>,
    /// It blocks for the entries after the present end of a stream. Sent again, it would skip those that have
    /// arrived meanwhile.
    pub(crate) awaits_new_entries: bool,
}

impl Batch {
    /// The encoded commands that have no reply yet.
    pub(crate) fn pending_bytes(&self) -> &[u8] {
        self.pending.front().map_or(&[], |(_, at)| &self.bytes[*at..])
    }

    pub(crate) fn kinds(&self) -> impl Iterator<Item = Kind> {
        self.pending.iter().map(|(kind, _)| *kind)
    }

    fn push(&mut self, kind: Kind, args: &[&[u8]]) {
        self.awaits_new_entries |=
            kind == Kind::Blocking && args.iter().any(|arg| matches!(*arg, b"$" | b"+"));
        self.pending.push_back((kind, self.bytes.len()));
        encode_command(&mut self.bytes, args);
    }
}

/// A client connection, which splits its input into batches.
pub(crate) struct Client {
    pub(crate) wire: BufferedStream,
    decoder: Decoder,
    budget: Budget,
    /// The input that waits for earlier commands.
    read_ahead: Charge,
    /// The command that ended the previous batch because it must be sent alone.
    next: Option<Batch>,
    /// The protocol error after which no more input is parsed.
    pub(crate) protocol_error: Option<String>,
}

impl Client {
    pub(crate) fn new(proxy: &Proxy, stream: Stream) -> Self {
        Self {
            wire: BufferedStream::new(proxy, stream),
            decoder: Decoder::new(Limits::default()),
            budget: proxy.options.memory.clone(),
            read_ahead: proxy.options.memory.charge(MemoryUse::Queries),
            next: None,
            protocol_error: None,
        }
    }

    pub(crate) fn error(&mut self, text: &str) {
        self.wire.out.extend_from_slice(format!("-{text}\r\n").as_bytes());
    }

    /// Whether the client must read before the proxy accepts more replies for it.
    pub(crate) fn is_behind(&self) -> bool {
        let unread = self.wire.out.len();
        unread > OUTPUT_SOFT_BYTES
            && (unread > OUTPUT_AHEAD_BYTES
                || self.budget.used_by(MemoryUse::Replies) > self.budget.limit() / OUTPUT_AHEAD_SHARE)
            && !self.is_input_full()
            && !is_injected(Bug::ForwardingWithoutBackPressure)
    }

    /// Whether no more input is read ahead. Replies are then accepted up to their share of the budget, or
    /// both sides would wait.
    pub(crate) fn is_input_full(&self) -> bool {
        let buffered = self.decoder.buffered_bytes();
        buffered >= QUERY_BYTES_MAX / 2
            || buffered >= BATCH_BYTES_MAX
                && self.budget.used_by(MemoryUse::Queries) >= self.budget.limit() / INPUT_AHEAD_SHARE
    }

    /// Makes progress on writing or reading. While commands are in flight, read-ahead is limited. Cancel
    /// safe.
    pub(crate) async fn drive_io(&mut self, is_idle: bool) -> io::Result<()> {
        let buffered = self.decoder.buffered_bytes();
        let ahead = if is_idle { 0 } else { buffered };
        self.read_ahead.set(ahead);
        self.wire.charge_memory(buffered - ahead)?;
        // A client may read nothing until it has sent its whole pipeline.
        let may_be_sending = self.wire.out.len() > OUTPUT_SOFT_BYTES && !self.is_input_full();
        let reads =
            self.protocol_error.is_none() && (is_idle || buffered < BATCH_BYTES_MAX || may_be_sending);
        self.wire.drive_io(reads.then(|| self.decoder.buffer())).await?;
        // The caller decides by the budget before it calls this again.
        self.read_ahead.set(if is_idle { 0 } else { self.decoder.buffered_bytes() });
        Ok(())
    }

    /// Whether no more commands will arrive.
    pub(crate) fn has_ended(&self) -> bool {
        self.wire.has_ended || self.protocol_error.is_some()
    }

    /// Takes the next batch of commands that have arrived.
    pub(crate) fn take_batch(&mut self, is_logged_in: bool) -> Option<Batch> {
        self.decoder.set_limits(if is_logged_in {
            Limits::default()
        } else {
            Limits::default().unauthenticated()
        });
        let mut batch = Batch::default();
        while self.next.is_none()
            && self.protocol_error.is_none()
            && batch.pending.len() < BATCH_MAX
            && batch.bytes.len() < BATCH_BYTES_MAX
        {
            let request =
                self.decoder.next().map_err(|error| self.protocol_error = Some(format!("ERR {error}")));
            let Ok(Some(request)) = request else { break };
            let args: SmallVec<&[u8], 8> = request.iter().collect();
            let kind = Kind::of(&args);
            if kind.stands_alone() {
                self.next
                    .insert(Batch { line: args.iter().map(|arg| arg.to_vec()).collect(), ..Batch::default() })
                    .push(kind, &args);
            } else {
                batch.push(kind, &args);
            }
            if kind == Kind::Blocking {
                break;
            }
        }
        self.decoder.release();
        if batch.pending.is_empty() { self.next.take() } else { Some(batch) }
    }
}
