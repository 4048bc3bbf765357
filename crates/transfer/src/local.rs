//! A keyspace inside the importer. It executes commands with the code of the cluster, before anything is
//! written there.

use anyhow::{Context, bail};
use quorate_env::wall_ms;
use quorate_keyspace::batch::{BatchBuilder, Header, SEMANTICS};
use quorate_keyspace::{Host, Keyspace, Reply};
use quorate_resp::{Protocol, Value, ValueDecoder, ValueLimits};

use crate::progress::quote_key;

/// An in-memory keyspace whose clock stays at the time of its creation.
pub(crate) struct LocalKeyspace {
    pub(crate) keyspace: Keyspace,
    time_ms: u64,
    replies: ValueDecoder,
}

struct Replies(Vec<u8>);

impl Host for Replies {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(&mut self.0, Protocol::Resp2));
    }
}

impl LocalKeyspace {
    pub(crate) fn new(databases: usize) -> Self {
        let replies = ValueDecoder::new(ValueLimits::default());
        Self { keyspace: Keyspace::new(databases), time_ms: wall_ms(), replies }
    }

    /// Executes a command that does not block. An error reply is returned as a value.
    pub(crate) fn call(&mut self, db: usize, args: &[&[u8]]) -> anyhow::Result<Value> {
        let (mut batch, mut replies) = (BatchBuilder::new(), Replies(Vec::new()));
        batch.command(db, args);
        let index = self.keyspace.index() + 1;
        let header = Header {
            semantics: SEMANTICS,
            term: 1,
            gateway_node: 1,
            gateway_start: 1,
            gateway_seq: index,
            time_ms: self.time_ms,
            seed: index,
            ..Header::default()
        };
        self.keyspace.apply(index, 1, &batch.finish(&header), &mut replies);
        while self.keyspace.free_garbage(usize::MAX) {}
        self.replies.feed(&replies.0);
        self.replies.next()?.context("a command gave no reply")
    }

    pub(crate) fn load_function(&mut self, code: &[u8]) -> anyhow::Result<()> {
        match self.call(0, &[b"FUNCTION", b"LOAD", b"REPLACE", code])?.as_error() {
            Some(error) => bail!("{}: {error}", library_name(code)),
            None => Ok(()),
        }
    }
}

/// Names a function library by its first line, for messages.
pub(crate) fn library_name(code: &[u8]) -> String {
    format!("the library {}", quote_key(code.split(|byte| *byte == b'\n').next().unwrap_or_default()))
}

/// Returns the code of each library in a reply to `FUNCTION LIST WITHCODE`.
pub(crate) fn libraries(reply: &Value) -> impl Iterator<Item = &[u8]> {
    let all = reply.as_array().unwrap_or_default().iter();
    all.filter_map(|library| crate::connection::field(library, "library_code")?.as_bytes())
}
