//! The settings and users that a data node offers to witnesses.

use std::sync::Mutex;

use quorate_keyspace::{Keyspace, ShardMetadata};

use crate::transport::messages::Response;

/// The metadata that a data node serves to witnesses, and the index of its last change.
#[derive(Default)]
pub(crate) struct WitnessMetadata(Mutex<(u64, ShardMetadata)>);

impl WitnessMetadata {
    pub(crate) fn update(&self, first: &Keyspace) {
        *self.0.lock().expect("not poisoned") = (first.index(), first.shard_metadata());
    }

    /// Responds to a witness that has the metadata as of index `known`. This node has applied at least
    /// `applied`.
    pub(crate) fn respond(&self, known: u64, applied: u64, level: u16) -> Response {
        let (changed_at, metadata) = &*self.0.lock().expect("not poisoned");
        let update = (*changed_at > known).then(|| metadata.clone().into_snapshot((0, 0), level));
        Response::Metadata(applied.max(*changed_at), update)
    }
}
