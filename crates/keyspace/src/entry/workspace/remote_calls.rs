//! The two workspaces of a transaction with [remote keys](crate::state::transactions::remote_keys): that of
//! the gateway node makes calls, and a temporary one on the leader of a shard answers them.

use super::{TERM, Workspace};
use crate::entry::apply::NoHost;
use crate::entry::batch::Header;
use crate::state::keyspace::Keyspace;
use crate::state::requests::memory_stamp::MemoryStamp;
use crate::state::sharding::slot_map::SlotMap;
use crate::state::transactions::remote_keys::RemoteKeys;
use crate::state::transactions::remote_keys::messages::{CallInputs, RemoteAnswers, RemoteCalls};

impl Workspace {
    /// Exchanges the remote keys of the workspace: after [`Self::begin`] to set them, and after the run to
    /// take them back.
    pub fn swap_remote_keys(&mut self, remote: &mut RemoteKeys) {
        std::mem::swap(&mut self.access_set().remote, remote);
    }

    /// Whether a run with this header can start. Otherwise the calls of the last run must be answered again.
    pub(super) fn has_answers_for(&mut self, header: &Header) -> bool {
        let set = self.access_set();
        let inputs = CallInputs {
            time_ms: header.time_ms,
            memory_short: header.memory_short,
            few_replicas: header.few_replicas,
            slot_map: set.slot_map.to_string(),
            captures: set.captures.iter().map(|capture| (capture.db, capture.key.to_vec())).collect(),
        };
        set.remote.set_inputs(inputs);
        !set.remote.is_incomplete()
    }
}

impl Keyspace {
    /// Answers the calls of a transaction that has locked their keys. Nothing changes here. `memory`
    /// describes the free memory of this node.
    #[must_use]
    pub fn answer_remote_calls(&self, request: &RemoteCalls, memory: MemoryStamp) -> RemoteAnswers {
        let CallInputs { time_ms, memory_short, few_replicas, ref slot_map, ref captures } = request.inputs;
        let mut workspace = Workspace::new();
        workspace.begin(SlotMap::parse(slot_map.as_bytes()).unwrap_or_default().into(), &[]);
        request.keys.iter().for_each(|key| workspace.load(self, key));
        let confirmed = self.events.cdc.captures.iter();
        let confirmed = confirmed.filter(|capture| captures.iter().any(|(db, key)| capture.is_at(*db, key)));
        workspace.access_set().captures = confirmed.cloned().collect();

        // An empty batch takes the keys to the time of the transaction.
        workspace.prepare(self, &Header { time_ms, memory_short, few_replicas, memory, ..Header::default() });
        workspace.fill(self);
        workspace.keyspace.apply(1, TERM, &workspace.payload, &mut NoHost);
        RemoteAnswers(workspace.keyspace.answer_calls(&request.calls, memory))
    }
}
