//! The proxy's connection to a client.

use std::collections::VecDeque;
use std::io;

use quorate_env::Stream;
use quorate_resp::{Decoder, Limits, encode_command};
use smallvec::SmallVec;

use crate::Proxy;
use crate::link::BufferedStream;
use crate::session_state::Kind;

/// The most commands, and bytes, that are sent to a node in one batch.
const BATCH_MAX: usize = 1024;
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;

/// A batch of pipelined commands that go to one node together.
#[derive(Default)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    /// The commands that have no reply yet, each with its offset in `bytes`.
    pub(crate) pending: VecDeque<(Kind, usize)>,
    /// The arguments, if the batch is a single command that must be sent alone.
    pub(crate) line: Vec<Vec<u8>>,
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
        self.pending.push_back((kind, self.bytes.len()));
        encode_command(&mut self.bytes, args);
    }
}

/// A client connection, which splits its input into batches.
pub(crate) struct Client {
    pub(crate) wire: BufferedStream,
    decoder: Decoder,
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
            next: None,
            protocol_error: None,
        }
    }

    pub(crate) fn error(&mut self, text: &str) {
        self.wire.out.extend_from_slice(format!("-{text}\r\n").as_bytes());
    }

    /// Makes progress on writing or reading. While commands are in flight, read-ahead is limited. Cancel safe.
    pub(crate) async fn drive_io(&mut self, is_idle: bool) -> io::Result<()> {
        self.wire.charge_memory(self.decoder.buffered_bytes())?;
        let reads =
            self.protocol_error.is_none() && (is_idle || self.decoder.buffered_bytes() < BATCH_BYTES_MAX);
        self.wire.drive_io(reads.then(|| self.decoder.buffer())).await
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
            let args: SmallVec<[&[u8]; 8]> = request.iter().collect();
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
