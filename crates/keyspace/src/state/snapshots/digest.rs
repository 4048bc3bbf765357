//! The content digest: a hash of the whole state, computed in slices (R10).

use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::snapshot_scan::SnapshotScan;
use crate::state::keyspace::{Keyspace, Meta};
use crate::state::regions::snapshot::{Writer, Written};
use crate::state::snapshots::contents::{Contents, Sink};
use crate::state::snapshots::snapshot;
use crate::state::storage::database::Database;

/// The command after whose entry all replicas compare their contents (R205). It removes a setting that never
/// exists, so it has no effect and the same reply in every release.
pub const COMPARE_CONTENTS: [&[u8]; 2] = [b"\0directory.remove", b"compare-contents"];

/// A content digest in progress.
#[derive(Debug)]
pub(crate) struct ContentDigest {
    pub(crate) contents: Contents,
    sum: Sum,
    /// The region state that is not hashed yet. It goes first, as one large record.
    regions: Option<Writer>,
    written_histories: Written,
}

/// The sum of the hashes of all records, which is independent of their order.
#[derive(Clone)]
struct Sum {
    total: u128,
    /// The hasher for the record that is arriving in chunks.
    large: Xxh3,
}

impl std::fmt::Debug for Sum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.total)
    }
}

impl Sink for Sum {
    fn record(&mut self, bytes: &[u8]) {
        self.total = self.total.wrapping_add(xxh3_128(bytes));
    }

    fn begin_large(&mut self, head: &[u8]) {
        self.large.reset();
        self.large.update(head);
    }

    fn chunk(&mut self, bytes: &[u8]) {
        self.large.update(bytes);
    }

    fn end_large(&mut self) {
        self.total = self.total.wrapping_add(self.large.digest128());
    }
}

impl ContentDigest {
    fn new(keyspace: &Keyspace) -> Self {
        // Everything but the records is small, and is hashed at once. The running digest is left out, so that
        // the two digests show independently what has diverged.
        let mut rest = Xxh3::new();
        let meta = Meta { digest: 0, ..keyspace.meta.clone() };
        snapshot::put_rest(keyspace, &meta, &mut |frame| rest.update(frame));
        for (db, database) in keyspace.databases.iter().enumerate() {
            let mut number = 0;
            let mut frame = Vec::new();
            while snapshot::put_watch_versions(db, &database.watch_versions, number, &mut frame) {
                rest.update(&frame);
                frame.clear();
                number += 1;
            }
        }
        let (mut blocked, next) = (snapshot::blocked(keyspace), keyspace.blocked.next_number());
        loop {
            let mut frame = Vec::new();
            snapshot::put_blocked_clients(next, &mut blocked, &mut frame);
            rest.update(&frame);
            if blocked.is_empty() {
                break;
            }
        }
        let scan = SnapshotScan::new(keyspace.databases(), keyspace.version());
        let sum = Sum { total: rest.digest128(), large: Xxh3::new() };
        Self {
            contents: Contents::new(scan),
            sum,
            regions: keyspace.observers.regions.as_deref().map(Writer::new),
            written_histories: Vec::new(),
        }
    }

    /// Called before a value changes in place. Hashing a long string now is faster than the copy that the
    /// change would make.
    pub(in crate::state) fn before_change(&mut self, hash: u64, value: &Value) {
        const STRING_BYTES_MIN: usize = 64 << 10;
        if value.as_string().is_ok_and(|string| string.len() >= STRING_BYTES_MIN) {
            // A record has the same hash whether it arrives whole or in chunks.
            let mut aside = Sum { total: 0, large: Xxh3::new() };
            self.contents.flush_string(hash, &mut self.sum, &mut aside);
            self.sum.total = self.sum.total.wrapping_add(aside.total);
        }
    }

    /// Hashes about `budget_bytes` more. Returns true at the end.
    fn slice(&mut self, databases: &[Database], budget_bytes: usize) -> bool {
        let Some(bytes) = self.regions.as_mut().map(|writer| writer.slice(&mut self.written_histories))
        else {
            return self.contents.slice(databases, budget_bytes, &mut self.sum);
        };
        self.sum.chunk(&bytes);
        if bytes.is_empty() {
            self.sum.end_large();
            self.regions = None;
        }
        false
    }
}

impl Keyspace {
    /// Starts a digest of the current state, covering everything that a later entry can observe. Aborts a
    /// digest in progress.
    pub fn content_digest_begin(&mut self) {
        self.content_digest_abort();
        self.observers.digest = Some(Box::new(ContentDigest::new(self)));
    }

    /// Hashes about `budget_bytes` more. Returns the digest when it is complete, and `None` before that or if
    /// none was started. All replicas get the same digest at the same index.
    pub fn content_digest_slice(&mut self, budget_bytes: usize) -> Option<u128> {
        let digest = self.observers.digest.as_mut()?;
        let done = digest.slice(&self.databases, budget_bytes);
        let total = digest.sum.total;
        let tables = digest.contents.scan.take_finished();
        self.observers.garbage.push_histories(std::mem::take(&mut digest.written_histories));
        self.free_tables_lazily(tables);
        if done {
            self.observers.digest = None;
        }
        done.then_some(total)
    }

    /// The bytes of old data that the digest in progress retains, or `None` if it has caught up with the
    /// writes.
    #[must_use]
    pub fn content_digest_backlog(&self) -> Option<usize> {
        /// What writes may leave to the one large value that is being hashed.
        const NEGLIGIBLE_BYTES: usize = 1 << 20;
        let digest = self.observers.digest.as_ref()?;
        let scan = &digest.contents.scan;
        Some(scan.retained_bytes())
            .filter(|bytes| *bytes > NEGLIGIBLE_BYTES || scan.has_backlog() || digest.regions.is_some())
    }

    /// Whether the last applied entry has [`COMPARE_CONTENTS`].
    #[must_use]
    pub fn is_comparison_due(&self) -> bool {
        self.observers.comparison_index == Some(self.meta.index)
    }

    /// An injected bug: appends to a string in database 0 without a trace in the running digest.
    pub fn diverge_silently(&mut self, key: &[u8], suffix: &[u8]) {
        if is_injected(Bug::SilentDivergence)
            && let Some(place) = self.databases[0].table.find(self.hash(key), key)
            && let Value::String(text) = &mut self.databases[0].table.at_mut(place).value
        {
            text.append(suffix);
        }
    }

    /// Aborts the digest in progress, if any.
    pub fn content_digest_abort(&mut self) {
        if let Some(digest) = self.observers.digest.take() {
            self.free_tables_lazily(digest.contents.scan.abort());
        }
    }

    /// Computes the same digest in one call. The cost is linear in the contents, so this is for tests and
    /// small states.
    #[must_use]
    pub fn content_digest(&self) -> u128 {
        let mut digest = ContentDigest::new(self);
        while !digest.slice(&self.databases, usize::MAX) {}
        digest.sum.total
    }
}
