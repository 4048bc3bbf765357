//! The history check of a non-hosting node: each leader must have the last entry that the node has seen
//! committed (R5).
//!
//! If all hosts of a shard are restored, no other node knows that. So the entry is stored, without an fsync.
//! A stale or missing record can miss a loss, but cannot invent one. Nothing stops after a loss, because this
//! node has no entries to keep.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Op, Queue, clock};
use quorate_inject::inject;
use quorate_log::IndexTerm;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::codec::{decode_first, encode};
use crate::durable::{durable, read_if_present};
use crate::identity::position::{Position, first_collision, first_term_conflict};
use crate::raft::consensus::Consensus;
use crate::transport::history::exchanges_reports;
use crate::transport::messages::{Request, Response};
use crate::types::NodeId;

/// The file beside the snapshots, with a CRC-32C and a [`Record`].
const FILE: &str = ".seen";
const FILE_BYTES_MAX: usize = 512;
/// The first entries of a term may have no random seed, so the node asks until it has this many positions.
const SAMPLES_MIN: usize = 5;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a failed read of the file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A leader that accepts subscriptions answers the check too, so few entries ever wait.
const UNCHECKED_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The [timeline](crate::identity::Identity::bus_cluster) on which the entry was seen.
    timeline: u64,
    entry: IndexTerm,
    /// Committed positions in the term of the entry, which a restored group may use again.
    samples: Vec<Position>,
}

/// What a non-hosting node has seen of one log.
pub(crate) struct SeenEntries {
    consensus: Consensus,
    path: Arc<Path>,
    last: Cell<Option<IndexTerm>>,
    samples: RefCell<Vec<Position>>,
    /// The last entries of earlier subscriptions, oldest first.
    unchecked: RefCell<VecDeque<Record>>,
    leader: Cell<Option<NodeId>>,
    changed: Notify,
}

impl SeenEntries {
    pub(crate) fn new(consensus: Consensus) -> Self {
        Self {
            path: consensus.history.summary.dir.join(FILE).into(),
            consensus,
            last: Cell::default(),
            samples: RefCell::default(),
            unchecked: RefCell::default(),
            leader: Cell::default(),
            changed: Notify::new(),
        }
    }

    /// Schedules a check of the entry of the last run. Blocks.
    fn load(&self) -> io::Result<()> {
        let file = read_if_present(&*self.consensus.env.disk, &self.path, FILE_BYTES_MAX, "delete the file")?;
        inject!(SeenEntryForgotten => return Ok(()));

        if let Some(stored) = file.and_then(|file| decode_record(&file)) {
            self.unchecked.borrow_mut().push_front(stored);
        }
        Ok(())
    }

    /// Schedules a check of the last entry before a new subscription.
    pub(crate) fn check_with(&self, leader: NodeId, entry: IndexTerm) {
        self.leader.set(Some(leader));
        let record = self.record_of(entry);
        let mut unchecked = self.unchecked.borrow_mut();
        if unchecked.len() < UNCHECKED_MAX && !unchecked.contains(&record) {
            unchecked.push_back(record);
        }
        self.changed.notify_one();
    }

    /// Notes the last entry that a leader has sent.
    pub(crate) fn advance(&self, entry: IndexTerm) {
        if self.last.replace(Some(entry)) != Some(entry) {
            self.changed.notify_one();
        }
    }

    /// Checks and stores the entries. The file keeps an entry until that is checked.
    pub(crate) async fn run(&self) -> Infallible {
        let warn =
            |error: &io::Error| tracing::warn!("cannot check the history of the last run yet: {error}");
        let mut is_loaded = self.load().inspect_err(warn).is_ok();
        let mut stored = None;
        loop {
            let unchecked = self.unchecked.borrow().front().cloned();
            if let Some(record) = unchecked {
                match self.check(&record).await {
                    Some(()) => _ = self.unchecked.borrow_mut().pop_front(),
                    None => clock::sleep(RETRY_INTERVAL).await,
                }
            } else if !is_loaded {
                clock::sleep(RELOAD_INTERVAL).await;
                is_loaded = self.load().is_ok();
            } else if let Some(last) = self.last.get().filter(|last| stored != Some(*last)) {
                self.sample_term_of(last).await;
                self.store(&self.record_of(last)).await;
                stored = Some(last);
                clock::sleep(WRITE_INTERVAL).await;
            } else {
                self.changed.notified().await;
            }
        }
    }

    fn record_of(&self, entry @ (_, term): IndexTerm) -> Record {
        let samples =
            self.samples.borrow().iter().filter(|position| position.term == term).copied().collect();
        Record { timeline: self.consensus.identity.bus_cluster(), entry, samples }
    }

    /// Asks the leader for positions in the term of `entry`, unless this node has enough of them.
    async fn sample_term_of(&self, entry @ (_, term): IndexTerm) {
        if self.record_of(entry).samples.len() < SAMPLES_MIN
            && let Some(leader) = self.leader.get()
            && let Some(mut summary) = self.consensus.summary_of(leader).await
        {
            summary.retain(|position| position.term == term);
            self.samples.replace(summary);
        }
    }

    /// Stores a loss if the leader lacks the entry. `None` if no leader responds.
    async fn check(&self, record: &Record) -> Option<()> {
        let Record { timeline, entry: (index, term), .. } = *record;
        let identity = &self.consensus.identity;
        // A recovery has reported its loss itself.
        let must_exist =
            || index > 0 && timeline == identity.bus_cluster() && term >= identity.proposal_floor();
        if !must_exist() {
            return Some(());
        }

        // A recovery may also happen during the request.
        let is_lacking = self.consensus.lacks_entry(self.leader.get()?, record).await?;
        if is_lacking && must_exist() {
            self.samples.take();
            identity.store_loss(&format!(
                "shard {} has lost acknowledged writes up to entry {index}: its nodes were restored from \
                 older copies, or lost power under everysec",
                self.consensus.shard().number()
            ));
        }
        Some(())
    }

    /// Writes in place, so that a crash of the process leaves a whole record.
    async fn store(&self, record: &Record) {
        let disk = &self.consensus.env.disk;
        let write = || {
            let bufs = vec![encode_record(record).into()];
            [Op::Write { path: self.path.clone(), offset: 0, bufs }, Op::Close { path: self.path.clone() }]
        };
        let submit = async |ops: Vec<Op>| durable(|done| disk.submit(Queue::LogSync, ops, done)).await;
        if submit(write().into()).await.is_ok() {
            return;
        }

        // The file may not exist yet.
        let create = Op::Create { path: self.path.to_path_buf(), len: 0 };
        if let Err(error) = submit([create].into_iter().chain(write()).collect()).await {
            tracing::debug!(%error, "cannot store the last entry that this node has seen");
        }
    }
}

impl Consensus {
    /// Whether a leader lacks a committed entry. `None` if it does not respond.
    async fn lacks_entry(&self, leader: NodeId, record: &Record) -> Option<bool> {
        let (index, term) = record.entry;
        let seen = Position { index, term, checksum: None };

        // The read index covers every entry that was committed before the request.
        let limit = self.request_timeout(leader, REQUEST_TIMEOUT);
        let Response::ReadIndex(read) = self.call(leader, Request::ReadIndex, limit).await.ok()? else {
            return None;
        };
        let is_behind = read.index < seen.index;
        if is_behind || !exchanges_reports(&self.identity, self.identity.max_level_of(leader)) {
            return Some(is_behind);
        }

        // A restored group may have reached the index again, with other entries.
        let other = self.summary_of(leader).await?;
        let conflict = first_term_conflict(&[seen], &other).or(first_collision(&record.samples, &other));

        // A summary that ends before the entry decides nothing, so the caller asks again.
        let covers_entry = other.last()?.index >= seen.index;
        covers_entry.then_some(conflict.is_some())
    }

    /// The summary of a leader's committed entries.
    async fn summary_of(&self, leader: NodeId) -> Option<Vec<Position>> {
        if !exchanges_reports(&self.identity, self.identity.max_level_of(leader)) {
            return None;
        }
        // The leader does not act on an empty report.
        let limit = self.request_timeout(leader, REQUEST_TIMEOUT);
        match self.call(leader, Request::History(Box::default()), limit).await.ok()? {
            Response::History(other) => Some(other.positions),
            _ => None,
        }
    }
}

fn encode_record(record: &Record) -> Vec<u8> {
    let contents = encode(record);
    [&crc32c::crc32c(&contents).to_le_bytes()[..], &contents].concat()
}

/// Decodes an intact record at the start of `file`. The rest of a longer record may follow it.
fn decode_record(file: &[u8]) -> Option<Record> {
    let (record, _) = decode_first(file.get(4..)?).ok()?;
    file.starts_with(&encode_record(&record)).then_some(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_reads_back_unless_it_is_damaged() {
        let samples = vec![Position { index: 9, term: 2, checksum: Some(7) }];
        let record = Record { timeline: u64::MAX, entry: (70_000, 2), samples };
        let file = encode_record(&record);
        assert_eq!(decode_record(&[&file[..], b"rest"].concat()), Some(record));
        for bit in 0..file.len() * 8 {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!([decode_record(&damaged), decode_record(&file[..bit / 8])], [None, None], "bit {bit}");
        }
    }
}
