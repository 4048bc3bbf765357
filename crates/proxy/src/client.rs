//! The connection of a client.

use std::collections::VecDeque;
use std::io;

use quorate_env::Stream;
use quorate_resp::{Decoder, Limits, encode_command};
use smallvec::SmallVec;

use crate::Proxy;
use crate::habits::Kind;
use crate::link::Wire;

/// So many commands, or bytes of them, go to a node at once.
const RUN_MAX: usize = 1024;
pub(crate) const RUN_BYTES_MAX: usize = 1 << 20;

/// Commands that go to one node together.
#[derive(Default)]
pub(crate) struct Run {
    bytes: Vec<u8>,
    /// Those that are not answered yet, and where each begins.
    pub(crate) open: VecDeque<(Kind, usize)>,
    /// Of one that stands alone.
    pub(crate) line: Vec<Vec<u8>>,
}

impl Run {
    /// What is not answered yet.
    pub(crate) fn rest(&self) -> &[u8] {
        self.open.front().map_or(&[], |(_, at)| &self.bytes[*at..])
    }

    pub(crate) fn kinds(&self) -> impl Iterator<Item = Kind> {
        self.open.iter().map(|(kind, _)| *kind)
    }

    fn push(&mut self, kind: Kind, args: &[&[u8]]) {
        self.open.push_back((kind, self.bytes.len()));
        encode_command(&mut self.bytes, args);
    }
}

/// See the module.
pub(crate) struct Client {
    pub(crate) wire: Wire,
    decoder: Decoder,
    /// What has ended the last run.
    next: Option<Run>,
    /// Why nothing more is understood.
    pub(crate) fault: Option<String>,
}

impl Client {
    pub(crate) fn new(proxy: &Proxy, stream: Stream) -> Self {
        Self {
            wire: Wire::new(proxy, stream),
            decoder: Decoder::new(Limits::default()),
            next: None,
            fault: None,
        }
    }

    pub(crate) fn error(&mut self, text: &str) {
        self.wire.out.extend_from_slice(format!("-{text}\r\n").as_bytes());
    }

    /// Writes or reads some; while commands are under way it reads only a little ahead. It may be cancelled.
    pub(crate) async fn turn(&mut self, is_idle: bool) -> io::Result<()> {
        self.wire.count(self.decoder.buffered_bytes())?;
        let reads = self.fault.is_none() && (is_idle || self.decoder.buffered_bytes() < RUN_BYTES_MAX);
        self.wire.turn(reads.then(|| self.decoder.buffer())).await
    }

    /// Whether no command follows those that have arrived.
    pub(crate) fn has_ended(&self) -> bool {
        self.wire.has_ended || self.fault.is_some()
    }

    /// The next commands that have arrived.
    pub(crate) fn take_run(&mut self, is_logged_in: bool) -> Option<Run> {
        self.decoder.set_limits(if is_logged_in {
            Limits::default()
        } else {
            Limits::default().unauthenticated()
        });
        let mut run = Run::default();
        while self.next.is_none()
            && self.fault.is_none()
            && run.open.len() < RUN_MAX
            && run.bytes.len() < RUN_BYTES_MAX
        {
            let request = self.decoder.next().map_err(|error| self.fault = Some(format!("ERR {error}")));
            let Ok(Some(request)) = request else { break };
            let args: SmallVec<[&[u8]; 8]> = request.iter().collect();
            let kind = Kind::of(&args);
            if kind.stands_alone() {
                self.next
                    .insert(Run { line: args.iter().map(|arg| arg.to_vec()).collect(), ..Run::default() })
                    .push(kind, &args);
            } else {
                run.push(kind, &args);
            }
            if kind == Kind::Wait {
                break;
            }
        }
        self.decoder.release();
        if run.open.is_empty() { self.next.take() } else { Some(run) }
    }
}
