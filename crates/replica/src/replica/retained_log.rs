//! Repairs a damaged segment that log compaction must not remove, because the standby region or a backup
//! still needs it (R198).
//!
//! Damaged records are restored in place. If no node has a good copy, the retention ends for that segment and
//! the ones before it.

use quorate_env::Queue;
use quorate_inject::inject;

use super::Replica;
use super::scrub::DamagedFile;
use crate::durable::durable;

/// The most records that are restored in one segment. Each costs a pass over the file.
const PATCHES_MAX: usize = 64;

impl Replica {
    /// Restores the damaged records of a segment if this node retains log. Returns whether the segment is
    /// intact again.
    pub async fn repair_retained(&self, damaged: &DamagedFile) -> bool {
        inject!(BacklogBlocksRepair => return false);
        let DamagedFile::Segment(path) = damaged else { return false };
        if self.retention_floor() == u64::MAX {
            return false;
        }

        let consensus = self.consensus();
        let log = consensus.log();
        let disk = &*consensus.env.disk;
        // This node is among them: it may still have the entry in memory.
        let members = Vec::from_iter(consensus.view().members.into_values().map(|member| member.bus));

        log.end_segment(path);
        if durable(|done| log.sync(done)).await.is_err() {
            return false;
        }

        // Each pass finds the first damaged record, and restores it from a member.
        for patches in 0..=PATCHES_MAX {
            let Some(mut check) = log.segment_checks().into_iter().find(|check| check.path() == path) else {
                break;
            };
            if self.verify(path, check.bytes(), u64::MAX, |bytes| check.check(bytes)).await {
                return patches > 0;
            }

            let Ok(Some(remedy)) = check.damage().remedy(disk) else { break };
            let Some(patch) = consensus.peers.dialer.find_patch(&members, remedy).await else { break };
            // This queue also recycles segments, so the bytes cannot reach a file that has become another
            // segment.
            if durable(|done| disk.submit(Queue::Snapshot, patch.into_ops(), done)).await.is_err() {
                break;
            }
        }
        false
    }

    /// Lets log compaction remove a damaged segment. A node that needs its entries gets a snapshot.
    pub fn end_retention_of(&self, damaged: &DamagedFile) {
        inject!(BacklogBlocksRepair => return);

        let consensus = self.consensus();
        if let DamagedFile::Segment(path) = damaged
            && let Some(last) = consensus.log().last_index_in(consensus.shard(), path)
        {
            self.shared.inner.borrow_mut().growth.damaged_until = last;
        }
    }
}
