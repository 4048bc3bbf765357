//! The local side of closing the shards other than shard 0.
//!
//! A node first stores the new generation, and only then deletes anything. It never opens a shard of an
//! earlier generation again, because it would take part there without the entries that it has acknowledged
//! (R231).

use std::io;
use std::path::Path;

use quorate_env::{Disk, Op, Queue};
use quorate_log::ShardId;

use super::Consensus;
use crate::durable::durable;

impl Consensus {
    /// On shard 0, once it has applied a close: durably records that the shards before `generation` are
    /// closed.
    pub async fn begin_generation(&self, generation: u32) -> io::Result<()> {
        // Without the entry of the close, this data directory alone could no longer be restored (R232).
        durable(|done| self.log.sync(done)).await?;
        durable(|done| self.log.begin_generation(generation, done)).await?;

        if self.node_shared.recovering().remove_closed(generation) {
            self.log.clear_suspicion(Box::new(|_| ()));
        }
        Ok(())
    }

    /// Whether this shard is closed. Its Raft instance may still run.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.shard() != ShardId(0) && self.shard().generation() < self.log.generation()
    }

    /// Stops the Raft instance of a closed shard, while the node keeps running.
    pub async fn stop_closed(&self) {
        self.node_shared.shards.remove(self.shard());
        self.stop().await;
        self.snapshots.forget_expected();
    }

    /// Deletes the entries and the files of the closed shards, none of which may run. A crash leaves the rest
    /// to the next call.
    pub async fn drop_closed_shards(&self) -> io::Result<()> {
        let generation = self.log.generation();
        if generation == 0 {
            return Ok(());
        }
        durable(|done| self.log.drop_closed_shards(done)).await?;

        let removals = removals(&*self.env.disk, &self.identity.dir().join("shards"), generation)?;
        if removals.is_empty() {
            return Ok(());
        }
        durable(|done| self.env.disk.submit(Queue::Snapshot, removals, done)).await
    }
}

/// The operations that remove the files of the shards before `generation`. `dir` has a directory for each
/// shard, named by its ID.
fn removals(disk: &dyn Disk, dir: &Path, generation: u32) -> io::Result<Vec<Op>> {
    let is_closed = |name: &String| name.parse().is_ok_and(|id| !ShardId(id).is_in(generation));

    let mut ops = Vec::new();
    for shard in disk.list(dir)?.into_iter().filter(is_closed) {
        let snapshots = dir.join(shard).join("snapshots");
        ops.extend(disk.list(&snapshots)?.into_iter().map(|name| Op::Remove { path: snapshots.join(name) }));
    }
    Ok(ops)
}
