//! Finds the logs that have lost their majority, and continues each from its most recent surviving copy
//! (R145). A log without a copy first gets an empty one (R200).

use futures_util::future::join_all;
use quorate_env::clock;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::Keyspace;
use quorate_replica::{Consensus, NodeId, SurvivingCopy};

use crate::membership::Cluster;

/// A log that cannot elect a leader with data.
#[derive(Debug, Clone)]
pub struct LostLog {
    /// Its number.
    pub log: usize,
    /// Its voters that do not respond.
    pub missing: Vec<NodeId>,
    /// The reachable copies with data, and those of witnesses. The most recent one is first.
    pub copies: Vec<SurvivingCopy>,
    /// What all reachable nodes know of it.
    survivors: Vec<SurvivingCopy>,
    /// The witness with the most recent log, if that does not reach back to the data node that would have to
    /// continue from it.
    witness_ahead: Option<NodeId>,
}

impl LostLog {
    /// Whether a reachable node has its keys.
    #[must_use]
    pub fn has_data(&self) -> bool {
        self.copies.iter().any(|copy| copy.has_data)
    }

    /// The highest index that a reachable node has heard of. The missing voters may have committed later
    /// entries.
    #[must_use]
    pub fn seen(&self) -> u64 {
        self.survivors.iter().map(|copy| copy.seen).max().unwrap_or(0)
    }

    /// Checks that the log would not end up with a witness as its leader for good.
    pub(crate) fn check_witness(&self) -> Result<(), String> {
        let (Some(witness), Some(data)) = (self.witness_ahead, self.copies.iter().find(|copy| copy.has_data))
        else {
            return Ok(());
        };
        Err(format!(
            "witness {witness} has the most recent entries of log {}, but they do not reach back to a \
             surviving data node. Start a node that has the current data. If none is left, restore a backup, \
             or stop the witness and name it as lost too: the log then continues from node {}, and loses at \
             least {} entries",
            self.log,
            data.node,
            self.seen() - data.last.1
        ))
    }
}

/// The node with the most recent of the `copies`, if it cannot update any of the data nodes that `may_lead`.
fn witness_ahead(copies: &[SurvivingCopy], may_lead: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    if is_injected(Bug::RecoveryIgnoresWitnessGap) {
        return None;
    }
    let best_data = copies.iter().find(|copy| copy.has_data && may_lead(copy.node))?;
    let best = copies.iter().find(|copy| may_lead(copy.node))?;
    (!best.can_update(best_data)).then_some(best.node)
}

/// Whether a log has a leader that can serve clients.
async fn has_data_leader(log: &Consensus) -> bool {
    let view = log.view();
    view.leader.is_some_and(|id| !view.is_witness(id)) && log.is_current().await
}

impl Cluster {
    /// The logs that have no leader with data, and whose reachable voters cannot elect one.
    pub async fn lost_logs(&self) -> Vec<LostLog> {
        join_all(self.groups().iter().map(|log| self.survey(log))).await.into_iter().flatten().collect()
    }

    async fn survey(&self, log: &Consensus) -> Option<LostLog> {
        if has_data_leader(log).await {
            // A leader's lease outlasts its majority for a moment.
            clock::sleep(log.timing().election.1).await;
            if has_data_leader(log).await {
                return None;
            }
        }
        let view = self.consensus().view();
        let answers = join_all(view.members.keys().map(|id| log.surviving_copy(*id))).await;
        let survivors: Vec<_> = answers.into_iter().flatten().collect();
        let mut copies = survivors.clone();
        // A log that has never had a leader consists of its founders, at index 0.
        copies.retain(|copy| {
            copy.voters.iter().any(|set| !set.is_empty()) && (copy.has_data || view.is_witness(copy.node))
        });
        // Only a leader makes a node drop its copy. Then a node that has just the founders has joined later,
        // and has no copy.
        if survivors.iter().any(|copy| !copy.has_data && !view.is_witness(copy.node)) {
            copies.retain(|copy| copy.last.1 > 0);
        }
        if !is_injected(Bug::RecoveryTakesAnyCopy) {
            copies.sort_by_key(|copy| {
                std::cmp::Reverse((copy.last, copy.has_data, !view.is_standby(copy.node)))
            });
        }
        let voters = survivors.iter().max_by_key(|copy| copy.last)?.voters.clone();
        let of = |id: &NodeId| survivors.iter().find(|copy| copy.node == *id);
        let can_elect = survivors.iter().any(|copy| log.identity().may_lead_after(copy.last.0))
            && voters
                .iter()
                .all(|set| set.iter().filter_map(of).filter(|copy| copy.is_trusted).count() * 2 > set.len());
        // A forced membership can make any copy a voter, whereas an election is among the present voters.
        let witness_ahead =
            witness_ahead(&copies, |id| !can_elect || voters.iter().any(|set| set.contains(&id)));
        let mut missing: Vec<_> = voters.into_iter().flatten().filter(|id| of(id).is_none()).collect();
        missing.sort_unstable();
        missing.dedup();
        let is_lost = !can_elect || witness_ahead.is_some();
        is_lost.then(|| LostLog {
            log: log.shard().number() as usize,
            missing,
            copies,
            survivors,
            witness_ahead,
        })
    }

    /// Checks that this node can continue each of these logs.
    pub(crate) fn check_copies(&self, logs: &[LostLog]) -> Result<(), String> {
        logs.iter().try_for_each(LostLog::check_witness)?;
        if let Some(LostLog { log, .. }) = logs.iter().find(|log| !log.has_data())
            && let Some(node) = self.consensus().identity().stopped_member_ids().first()
        {
            return Err(format!(
                "no running node has a copy of log {log}, but the stopped node {node} may have one. Stop all \
                 nodes, and name their data directories in `quorate recover`: see the runbook \"Volume \
                 restore\""
            ));
        }
        for LostLog { log, copies, survivors, .. } in logs {
            if !copies.iter().any(|copy| copy.has_data && !copy.is_loading)
                && let Some(SurvivingCopy { node, .. }) = survivors.iter().find(|copy| copy.is_loading)
            {
                return Err(format!("node {node} is loading a snapshot of log {log}. Run the command again"));
            }
            if !copies.iter().any(|copy| copy.has_data) && (*log == 0 || self.is_witness()) {
                let otherwise = if *log == 0 {
                    "restore a backup"
                } else {
                    "give up its slots at a node that is not a witness"
                };
                return Err(format!(
                    "no reachable node has a copy of log {log}. Start one of its nodes, or {otherwise}"
                ));
            }
        }
        Ok(())
    }

    /// Continues every lost log without the `lost` nodes, and returns those logs. It follows
    /// [`Self::begin_recovery`]. A log without [data](LostLog::has_data) continues only in a second call,
    /// after [`Self::give_up_log`].
    ///
    /// # Errors
    /// A message for the operator.
    pub async fn force_lost_logs(&self, lost: &[NodeId]) -> Result<Vec<LostLog>, String> {
        let (logs, members) = (self.lost_logs().await, self.consensus().view().members);
        let unfinished = |why: String| format!("the recovery is not finished: {why}");
        self.check_copies(&logs).map_err(unfinished)?;
        for LostLog { survivors, .. } in &logs {
            // A silent learner may have a more recent copy, too.
            let is_silent = |id: &&NodeId| survivors.iter().all(|copy| copy.node != **id);
            if let Some(id) = members.keys().filter(is_silent).find(|id| !lost.contains(id)) {
                return Err(unfinished(format!("node {id} does not respond. Start it, or name it as lost")));
            }
        }
        for LostLog { log, copies, survivors, .. } in logs.iter().filter(|log| log.has_data()) {
            // If a witness has the most entries, it passes them to a node with data.
            let voters = copies.iter().take(1).chain(copies.iter().find(|copy| copy.has_data));
            let voters =
                voters.filter_map(|copy| Some((copy.node, members.get(&copy.node)?.clone()))).collect();
            let forced = self.groups()[*log].force_voters(&copies[0], survivors, voters, lost.to_vec()).await;
            forced.map_err(|why| {
                format!(
                    "log {log} cannot continue from node {}: {why}. Run the command again",
                    copies[0].node
                )
            })?;
        }
        Ok(logs)
    }

    /// Gives this node the `empty` state as its copy of a log that no survivor has.
    ///
    /// # Errors
    /// A message for the operator.
    pub async fn give_up_log(&self, log: &LostLog, lost: &[NodeId], empty: Keyspace) -> Result<(), String> {
        let (consensus, members) = (&self.groups()[log.log], self.view().members);
        let ids = if log.missing.is_empty() { lost } else { &log.missing };
        let voters = ids.iter().map(|id| (*id, members.get(id).cloned().unwrap_or_default())).collect();
        let installed = consensus.install_empty_copy(empty, &log.survivors, voters).await;
        installed
            .map_err(|why| format!("log {} cannot continue empty: {why}. Run the command again", log.log))
    }
}
