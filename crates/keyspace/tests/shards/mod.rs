//! Test shards of one database. Each has its own log and two replicas, one of which is continually restored
//! from snapshots. `world` adds nodes and a faulty network.

use quorate_keyspace::{
    BlockedId, Element, Host, Keyspace, NoHost, Outcome, Reply, SLOT_MAP_SETTING, SlotMap, TxnId,
    batch::{BatchBuilder, Header, SEMANTICS, SHARDED_EPOCH},
    put_step,
};
use quorate_resp::Protocol;

use crate::replica::{START_MS, TERM, describe, restore};

pub(crate) mod world;

/// A command line.
pub(crate) type Line = Vec<Vec<u8>>;

/// Words of text, of which some may be bytes.
pub(crate) fn line(text: &str) -> Line {
    text.split(' ').map(|word| word.replace("\\0", "\0").into_bytes()).collect()
}

/// What drives a transaction: a name without its NUL, the transaction, and what follows.
pub(crate) fn drive(name: &str, tid: TxnId, rest: &[&[u8]]) -> Line {
    let head = [format!("\0{name}").into_bytes(), tid.to_bytes().to_vec()];
    head.into_iter().chain(rest.iter().map(|word| word.to_vec())).collect()
}

/// Steps of the database 0.
pub(crate) fn steps(lines: &[&str]) -> Vec<u8> {
    let mut out = Vec::new();
    for text in lines {
        let line = line(text);
        put_step(&mut out, 0, 0, 1, &line.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    out
}

/// What became of each element of a batch: its reply, or `stopped` or `strayed`; then replies to commands
/// that had waited.
#[derive(Default)]
struct Reported {
    replies: Vec<Vec<u8>>,
    served: Vec<Vec<u8>>,
}

impl Reported {
    fn at(&mut self, n: usize) -> &mut Vec<u8> {
        self.replies.resize(self.replies.len().max(n + 1), Vec::new());
        &mut self.replies[n]
    }

    fn texts(self) -> Vec<String> {
        let text = |bytes: &Vec<u8>| match &bytes[..] {
            b"" | b"stopped" | b"strayed" => String::from_utf8_lossy(bytes).into_owned(),
            _ => describe(bytes).replace('"', ""),
        };
        let served = self.served.iter().map(|bytes| format!("served {}", text(bytes)));
        self.replies.iter().map(text).chain(served).collect()
    }
}

impl Host for Reported {
    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(self.at(n), Protocol::Resp2));
    }

    fn lock_conflict(&mut self, n: usize, _: &Element<'_>) {
        assert!(self.at(n).is_empty());
        self.at(n).extend(b"stopped");
    }

    fn rerouted(&mut self, n: usize, _: &Element<'_>) {
        assert!(self.at(n).is_empty(), "nothing is left of its reply");
        self.at(n).extend(b"strayed");
    }

    fn reply_to_blocked(&mut self, _: BlockedId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        let mut out = Vec::new();
        if run(&mut Reply::new(&mut out, Protocol::Resp2)) {
            self.served.push(out);
        }
    }
}

/// One of several shards.
pub(crate) struct Shard {
    pub(crate) keyspace: Keyspace,
    twin: Keyspace,
    pub(crate) time_ms: u64,
}

impl Shard {
    /// A shard from before its first entry.
    pub(crate) fn unbootstrapped() -> Self {
        Self { keyspace: Keyspace::new(16), twin: Keyspace::new(16), time_ms: START_MS }
    }

    /// Number `shard` of `shards`.
    pub(crate) fn new(shard: usize, shards: usize) -> Self {
        let mut new = Self::unbootstrapped();
        let settings = [
            "shards.number".into(),
            shard.to_string(),
            SLOT_MAP_SETTING.into(),
            SlotMap::even(shards).to_string(),
        ]
        .map(String::into_bytes);
        let secrets = [b"\0bootstrap".to_vec(), vec![5; 16], vec![7; 16]];
        assert_eq!(new.run_line(secrets.into_iter().chain(settings).collect()), "+OK");
        new
    }

    /// The next batch of a node.
    pub(crate) fn header(&self, node: u64, start: u64) -> Header {
        let last = self.keyspace.gateway_cursor(node).filter(|origin| origin.start == start);
        Header {
            semantics: SEMANTICS,
            time_ms: self.time_ms,
            seed: self.keyspace.index(),
            term: TERM,
            gateway_node: node,
            gateway_start: start,
            gateway_epoch: SHARDED_EPOCH,
            gateway_seq: last.map_or(1, |origin| origin.seq + 1),
            ..Header::default()
        }
    }

    /// What became of the elements of a batch; `None` if it was passed over.
    pub(crate) fn apply(&mut self, header: &Header, batch: BatchBuilder) -> Option<Vec<String>> {
        let payload = batch.finish(header);
        let (index, mut reported) = (self.keyspace.index() + 1, Reported::default());
        let applied = self.keyspace.apply(index, TERM, &payload, &mut reported);
        assert_eq!(applied, self.twin.apply(index, TERM, &payload, &mut NoHost));
        assert_eq!(self.keyspace.digest(), self.twin.digest(), "replicas differ after entry {index}");
        (applied.outcome == Outcome::Applied).then(|| reported.texts())
    }

    /// The second replica loses all that is not in a snapshot.
    pub(crate) fn restart_twin(&mut self) {
        self.keyspace.snapshot_begin();
        let mut snapshot = Vec::new();
        while !self.keyspace.snapshot_slice(&mut snapshot, 10_000) {}
        self.twin = restore(&snapshot);
        assert_eq!(self.twin.content_digest(), self.keyspace.content_digest());
        std::mem::swap(&mut self.keyspace, &mut self.twin);
    }

    /// Lines of one connection in one entry; each follows the one before.
    pub(crate) fn pipeline(&mut self, lines: &[Line]) -> Vec<String> {
        let mut batch = BatchBuilder::new();
        for (i, line) in lines.iter().enumerate() {
            let at = batch.len();
            batch.command(0, &line.iter().map(Vec::as_slice).collect::<Vec<_>>());
            if i > 0 {
                batch.follow(at);
            }
        }
        let header = self.header(1, 1);
        self.apply(&header, batch).expect("the next batch")
    }

    pub(crate) fn run_line(&mut self, line: Line) -> String {
        self.pipeline(&[line]).remove(0)
    }

    pub(crate) fn run(&mut self, text: &str) -> String {
        self.run_line(line(text))
    }

    /// Locks keys for a transaction whose first attempt was at the start time.
    pub(crate) fn prepare(&mut self, tid: TxnId, keys: &[&str]) -> String {
        let words = [&b"0"[..], b"0", b"0"].into_iter().chain(keys.iter().map(|key| key.as_bytes()));
        self.run_line(drive("hold", tid, &words.collect::<Vec<_>>()))
    }
}
