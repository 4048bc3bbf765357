//! The current [generation](ShardId) of shards.
//!
//! It is stored as a vote and as an empty shard, both under an ID that no shard has. So it survives the loss
//! of the `votes` file, and a cut of the log. A node that forgot it would look for the snapshots of closed
//! shards.

use std::io;
use std::path::Path;

use bytes::Bytes;
use quorate_env::{Completion, Disk};

use crate::entry::ShardId;
use crate::state::LogState;
use crate::votes;

fn newest(ids: impl Iterator<Item = ShardId>) -> u32 {
    ids.map(ShardId::generation).max().unwrap_or(0)
}

/// The generation in the votes of a log that is not open. Blocks.
pub fn stored_generation(disk: &dyn Disk, dir: &Path) -> io::Result<u32> {
    Ok(newest(votes::read(disk, dir)?.votes.ids()))
}

impl LogState {
    pub(crate) fn generation(&self) -> u32 {
        newest(self.votes.ids().chain(self.shards.keys().copied()))
    }

    pub(crate) fn begin_generation(&mut self, generation: u32, done: Completion) {
        assert!(generation > self.generation(), "generations only increase");
        let marker = ShardId::marker_of(generation);

        // A damaged log refuses the reset, but would accept the vote.
        if let Err(error) = self.check_writable() {
            return self.complete_now(done, Err(error));
        }

        // A failed write stops the log, so the last completion reports it.
        self.reset(marker, (0, 0), Box::new(drop));
        self.save_vote(marker, Bytes::new(), done);
    }

    pub(crate) fn drop_closed_shards(&mut self, done: Completion) {
        let generation = self.generation();
        let closed =
            self.shards.iter().filter(|(id, shard)| !id.is_in(generation) && shard.last() != shard.purged());
        let ends = Vec::from_iter(closed.filter_map(|(id, shard)| Some((*id, shard.last()?))));

        for (id, last) in ends {
            self.reset(id, last, Box::new(drop));
        }
        self.sync(done);
    }
}
