//! Checks with this node's view of the cluster whether the nodes have room: before a change of layout, and
//! during a slot migration (R233).

use quorate_replica::{Consensus, NodeId, Role};

use crate::membership::{Cluster, Inner};
use crate::placement::replicas::ShardSizes;
use crate::placement::room::{Forecast, LayoutChange, megabytes};

impl Inner {
    fn forecast(&self) -> Forecast {
        let members = self.liveness().members.into_values();
        let spare_disk = members
            .filter_map(|seen| Some((seen.id, seen.disk.map(|disk| disk.free.saturating_sub(disk.least))?)));
        Forecast {
            prefs: (*self.prefs()).clone(),
            input: self.placement_input(),
            spare_disk: spare_disk.collect(),
        }
    }

    /// The present layout, as a change that moves no slot. `None` if every node hosts all logs.
    fn spread_layout(&self) -> Option<LayoutChange> {
        let prefs = self.prefs();
        let ShardSizes { shards, node_capacity } = self.sizes.lock().expect("not poisoned").clone();
        let is_spread = prefs.placement.as_ref().is_some_and(|placement| !placement.0.is_empty());
        (is_spread && !shards.is_empty()).then(|| LayoutChange {
            spreads: true,
            logs: prefs.shards,
            replication_factor: self.replication_factor(),
            maxmemory: node_capacity,
            sizes: vec![shards],
        })
    }

    /// Checks that the other nodes have room for the replicas of a member that is to be removed.
    pub(crate) fn check_room_without(&self, id: NodeId) -> Result<(), String> {
        let Some(layout) = self.spread_layout() else { return Ok(()) };
        let mut forecast = self.forecast();
        forecast.input.leaving = Some(id);
        forecast.check(&layout)
    }
}

impl Cluster {
    /// Checks that every node has room for a change of layout.
    ///
    /// # Errors
    /// The first node that has not, with its figures.
    pub fn check_room(&self, change: &LayoutChange) -> Result<(), String> {
        self.inner.forecast().check(change)
    }

    /// Checks that a member can be drained: each of its replicas can move to a node with room, or its log has
    /// a majority without it.
    ///
    /// # Errors
    /// A message for the operator.
    pub fn check_drain(&self, id: NodeId) -> Result<(), String> {
        let Some(layout) = self.inner.spread_layout() else { return Ok(()) };
        let mut forecast = self.inner.forecast();
        forecast.prefs.drained.insert(id);
        forecast.check(&layout)?;

        let liveness = self.liveness();
        let stays = |voter: &&NodeId| !liveness.is_down(**voter) && !forecast.prefs.drained.contains(voter);
        for (log, voters) in (1..).zip(forecast.final_placement(&layout, true).0) {
            if voters.contains(&id) && voters.iter().filter(stays).count() * 2 <= voters.len() {
                let bytes = layout.sizes[0].get(log).copied().unwrap_or(0);
                return Err(format!(
                    "shard {log} needs the copy on node {id}: no other node that answers has room for its \
                     {}, on disk and under maxmemory",
                    megabytes(bytes)
                ));
            }
        }
        Ok(())
    }

    /// Whether replica placement keeps any log off some nodes.
    #[must_use]
    pub fn has_placed_logs(&self) -> bool {
        self.inner.prefs().placement.as_ref().is_some_and(|placement| !placement.0.is_empty())
    }

    /// Whether a log other than log 0 is on the nodes where replica placement wants it, and no other log has
    /// yet to leave them.
    #[must_use]
    pub fn has_reached_its_nodes(&self, log: usize) -> bool {
        let (prefs, input) = (self.inner.prefs(), self.inner.placement_input());
        let Some(placement) = prefs.placement.as_ref().filter(|placement| placement.of(log as u32).is_some())
        else {
            return false;
        };
        let is_steady =
            placement.0.iter().zip(&input.actual).all(|(planned, actual)| actual.as_ref() == Some(planned));
        // A node that has lost its vote still gets the entries, until it is dropped.
        let has_only_its_nodes = self.shards().open().get(log - 1).is_some_and(|group| {
            let wanted = self.inner.target_view(group).members;
            let is_up = |id: &&NodeId| input.members.iter().any(|m| m.id == **id && m.down_for.is_none());
            group.view().members.keys().filter(is_up).all(|id| wanted.contains_key(id))
        });
        is_steady && has_only_its_nodes && placement.step(log - 1, &prefs, &input).is_none()
    }

    /// Checks that the nodes which gain data by a migration between two logs have room for `bytes` more.
    ///
    /// # Errors
    /// The first node that has not, with its figures.
    pub fn check_room_for_keys(
        &self,
        (from, to): (usize, usize),
        bytes: u64,
        sizes: &ShardSizes,
    ) -> Result<(), String> {
        let hosts = Vec::from_iter(self.groups().iter().map(Consensus::view).map(|view| view.members));
        let (Some(sources), Some(targets)) = (hosts.get(from), hosts.get(to)) else { return Ok(()) };

        let liveness = self.liveness();
        for (id, _) in
            targets.iter().filter(|(id, member)| member.role == Role::Data && !sources.contains_key(id))
        {
            let hosted = hosts.iter().zip(&sizes.shards).filter(|(hosts, _)| hosts.contains_key(id));
            let hosted: u64 = hosted.map(|(_, bytes)| bytes).sum();
            if sizes.node_capacity > 0 && hosted + bytes > sizes.node_capacity {
                return Err(format!(
                    "node {id} hosts {}, and maxmemory is {}",
                    megabytes(hosted),
                    megabytes(sizes.node_capacity)
                ));
            }

            let disk = liveness.members.get(id).filter(|seen| !seen.is_down).and_then(|seen| seen.disk);
            if let Some(disk) = disk.filter(|disk| disk.is_short) {
                return Err(format!(
                    "the disk of node {id} has {} free, and its reserve is {}",
                    megabytes(disk.free),
                    megabytes(disk.least)
                ));
            }
        }
        Ok(())
    }
}
