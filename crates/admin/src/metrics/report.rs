//! The report that a node gives of itself to the console, which may run on another node.
//!
//! Nodes of different versions exchange reports as JSON, so every field has a default.

use std::sync::PoisonError;

use quorate_env::wall_ms;
use serde::{Deserialize, Serialize};

use super::SharedStats;
use crate::status::NodeStatus;

/// The number of chart samples in a report. The console asks for earlier ones separately.
const RECENT_SAMPLES: usize = 10;
/// The total size of the queue names in a report.
const QUEUE_NAMES_BYTES_MAX: usize = 24 << 10;

/// A node's report.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    /// Public, like `/status`.
    pub(crate) figures: Figures,
    /// The largest queues. Their names need the permission of an ACL user.
    pub(crate) queues: Vec<QueueSummary>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct QueueSummary {
    pub(crate) db: usize,
    pub(crate) key_hex: String,
    pub(crate) jobs: usize,
    /// How long the oldest waiting job has been due.
    pub(crate) oldest_ms: u64,
}

/// The public figures of a node. Times are Unix milliseconds on its clock, except for those of the
/// certificate, which are seconds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Figures {
    now_ms: u64,
    version: String,
    uptime_ms: u64,
    not_ready: Option<String>,
    warnings: Vec<String>,
    clients: usize,
    memory_used: u64,
    memory_max: u64,
    log_bytes: u64,
    certificate_ends: Option<i64>,
    certificate_renewal_due: Option<i64>,
    slots_to_move: usize,
    /// The number of each shard, and the commands that this node's clients sent to it in the last second.
    shard_ops: Vec<(usize, u64)>,
    backups: Backups,
    samples: serde_json::Value,
}

/// Only the node that ships the backups knows more than `is_enabled`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Backups {
    is_enabled: bool,
    since_ms: Option<u64>,
    complete_ms: Option<u64>,
    newest_base_ms: Option<u64>,
    base_backups: Option<usize>,
    stored_bytes: Option<u64>,
    /// The uploaded and the total bytes of the base backup in progress.
    upload: Option<(u64, u64)>,
}

impl SharedStats {
    /// This node's report.
    pub(crate) fn report(&self, status: &NodeStatus) -> Report {
        let samples = self.1.lock().unwrap_or_else(PoisonError::into_inner).history.latest(RECENT_SAMPLES);
        let stats = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let window = stats.backups.window;
        let figures = Figures {
            now_ms: wall_ms(),
            version: status.version.clone(),
            uptime_ms: status.uptime_ms,
            not_ready: status.not_ready.clone(),
            warnings: status.warnings.clone(),
            clients: stats.clients,
            memory_used: stats.memory_use.0,
            memory_max: stats.memory_use.1,
            log_bytes: stats.log.bytes_on_disk,
            certificate_ends: status.certificate_ends,
            certificate_renewal_due: status.certificate_renewal_due,
            slots_to_move: stats.slots_to_move,
            shard_ops: stats.shards.iter().map(|shard| (shard.number, shard.ops_per_second)).collect(),
            backups: Backups {
                is_enabled: stats.backups_enabled,
                since_ms: window.map(|window| window.since_ms),
                complete_ms: stats.backups.complete_ms,
                newest_base_ms: window.map(|window| window.newest_base_ms),
                base_backups: window.map(|window| window.base_backups),
                stored_bytes: window.map(|window| window.stored_bytes),
                upload: stats.backups.snapshot.filter(|(_, total)| *total > 0),
            },
            samples,
        };
        let (mut queues, mut room) = (Vec::new(), QUEUE_NAMES_BYTES_MAX);
        for queue in &stats.queues.largest {
            let Some(rest) = queue.whole_key().and_then(|key| room.checked_sub(key.len())) else { continue };
            room = rest;
            let (key_hex, jobs) = (hex::encode(&queue.key), queue.jobs.iter().sum());
            queues.push(QueueSummary { db: queue.db, key_hex, jobs, oldest_ms: queue.oldest_ms });
        }
        Report { figures, queues }
    }

    /// The first `most` chart samples after `since_ms`.
    pub(crate) fn samples(&self, since_ms: u64, most: usize) -> serde_json::Value {
        self.1.lock().unwrap_or_else(PoisonError::into_inner).history.page(since_ms, most)
    }
}
