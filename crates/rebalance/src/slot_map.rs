//! Transactional changes to the slot map and the rebalancing plan.
//!
//! Both are stored in shard 0. They change in a transaction that locks shard 0 and the shards that gain or
//! lose keys. A crash therefore leaves nothing to repair, and concurrent attempts by two nodes are safe (R24,
//! R46).

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use quorate_env::Instant;
use quorate_keyspace::{CommandError, RebalancePlan, ShardTable, SlotMap, Weights};
use quorate_txn::Gateway;
use quorate_txn::read::read_barrier;
use quorate_txn::remote_read::RemoteReads;
use quorate_txn::two_phase_commit::{Attempt, LockRequest, TxnError, WritesByShard};

use crate::{room, shard_table};

/// The slot map together with the rebalancing plan.
#[derive(Clone)]
pub struct Layout {
    /// Which shard owns which keys.
    pub slot_map: SlotMap,
    /// The migrations that are still to run.
    pub plan: RebalancePlan,
}

impl Layout {
    /// The layout that clients see: the shard table, or without one the layout of the logs. It may be stale.
    pub(crate) fn of(node: &Gateway) -> Self {
        shard_table::stored(node)
            .map_or_else(|| Self::of_logs(node), |(ShardTable { slot_map, plan }, _)| Self { slot_map, plan })
    }

    /// The assignment of keys to logs in this node's replica of log 0, which may be stale.
    pub fn of_logs(node: &Gateway) -> Self {
        let undivided = || SlotMap::clone(&node.shards.slot_map());
        node.replica.with_keyspace(|k| Self {
            slot_map: k.slot_map().cloned().unwrap_or_else(undivided),
            plan: RebalancePlan::of(k.metadata()),
        })
    }

    /// Reads the layout linearizably.
    pub async fn current(node: &Gateway) -> Result<Self, CommandError> {
        read_barrier(node, [0]).await?;
        Ok(Self::of(node))
    }

    /// Plans an equal share of the slots for each of `shards` shards, if the current plan is for another
    /// count. Returns whether it was.
    pub fn plan_for(&mut self, shards: usize) -> bool {
        let is_new = std::mem::replace(&mut self.plan.shards, shards) != shards;
        if is_new {
            self.plan.moves = self.slot_map.balancing_moves(shards, &Weights::uniform(1));
        }
        is_new
    }

    /// The number of slots that have yet to migrate.
    pub fn slots_left(&self) -> usize {
        self.plan.outcome(&self.slot_map).1
    }

    /// Changes the plan. `decide` returns a description of the change and its reason, which is added to the
    /// plan's history.
    ///
    /// If the shards share a log, the new plan takes effect before this returns. A plan for which a node
    /// lacks room is refused.
    pub async fn amend(
        node: &Rc<Gateway>,
        decide: impl FnOnce(&mut Self) -> Result<String, CommandError> + Clone + 'static,
    ) -> Result<String, CommandError> {
        const CHANGING: CommandError =
            CommandError::fixed("TRYAGAIN the logs are being split, or the layout has just changed");
        let (at, weights) = (node.clone(), Rc::new(room::sample_bytes(node).await));
        let decide = move |layout: &mut Self| {
            let what = decide(layout)?;
            room::check_plan(&at, layout, &weights).map(|()| what)
        };

        let began = Instant::now();
        while let Some((ShardTable { slot_map, plan }, old)) = shard_table::stored(node) {
            if !shard_table::keeps_table(node) || began.elapsed() > node.config.write_timeout() {
                return Err(CHANGING);
            }
            let mut layout = Self { slot_map, plan };
            let what = decide.clone()(&mut layout)?;
            layout.plan.record(node.now_ms(), what.clone());
            if shard_table::replace(node, &old, Some(ShardTable::after(&layout.slot_map, layout.plan)))
                .await?
            {
                tracing::info!("{what}");
                return Ok(what);
            }
        }
        if shard_table::keeps_table(node) { Err(CHANGING) } else { Self::amend_logs(node, decide).await }
    }

    /// Like [`Self::amend`], for the plan of the logs.
    pub(crate) async fn amend_logs(
        node: &Rc<Gateway>,
        decide: impl FnOnce(&mut Self) -> Result<String, CommandError> + 'static,
    ) -> Result<String, CommandError> {
        let amend = |node: &Gateway, layout: &mut Self, _: &mut WritesByShard, _: &RemoteReads| {
            let what = decide(layout).map_err(TxnError::Failed)?;
            layout.plan.record(node.now_ms(), what.clone());
            Ok(what)
        };
        let what = Self::change(node, &[0], None, amend).await.map_err(error_for_client)?;
        tracing::info!("{what}");
        Ok(what)
    }

    /// Locks `shards`, lets `change` modify the layout and add writes, and commits both. `shards` must begin
    /// with shard 0. With `slots`, the other two are the source and the target of a migration, and only these
    /// slots are locked. Otherwise the shards are locked entirely.
    pub(crate) async fn change<T: 'static>(
        node: &Rc<Gateway>,
        shards: &[usize],
        slots: Option<Range<u16>>,
        change: impl FnOnce(&Gateway, &mut Self, &mut WritesByShard, &RemoteReads) -> Result<T, TxnError>
        + 'static,
    ) -> Result<T, TxnError> {
        let target = slots.as_ref().and(shards.last().copied());
        let (mut txn, at) = (lock_shards(node, shards, slots).await?, node.clone());
        let work = move |remote_reads: RemoteReads| {
            let (before, mut writes) = (Self::of_logs(&at), WritesByShard::new());
            let mut layout = before.clone();
            let result = change(&at, &mut layout, &mut writes, &remote_reads)?;
            if layout.slot_map.epoch() != before.slot_map.epoch() {
                writes.entry(0).or_insert_with(|| layout.slot_map.step());
            }
            layout.plan.remove_completed(&layout.slot_map);
            if layout.plan != before.plan {
                writes.entry(0).or_default().extend(layout.plan.step());
            }
            Ok((writes, result))
        };
        let outcome = async {
            let remote_reads = RemoteReads::for_migration(node, target).await?;
            let (writes, result) = node.replica.with_keyspace_on_executor(|_| work(remote_reads)).await?;
            if !writes.is_empty() {
                let _ended = txn.commit(txn.time_ms(), writes).await?.await;
            }
            Ok(result)
        }
        .await;
        txn.release(&Ok(()));
        outcome
    }
}

async fn lock_shards(
    node: &Rc<Gateway>,
    shards: &[usize],
    slots: Option<Range<u16>>,
) -> Result<Attempt, TxnError> {
    // Do not block clients with locks while one of the shards is unavailable.
    read_barrier(node, shards.iter().copied()).await.map_err(TxnError::Failed)?;
    let slots = slots.filter(|_| shards.iter().all(|shard| locks_ranges(node, *shard)));
    let request = |(at, shard): (usize, &usize)| {
        // Shard 0 locks only the slot map, unless it is listed again as the source or the target.
        let slots = slots.clone().map(|slots| if at == 0 { 0..0 } else { slots });
        (*shard, LockRequest { whole_shard: slots.is_none(), slots, ..LockRequest::default() })
    };
    let wanted: BTreeMap<_, _> = shards.iter().enumerate().map(request).collect();
    // The target coordinates, so that the moving keys are written to no other log.
    let coordinator = slots.as_ref().and(shards.last().copied()).unwrap_or(0);
    let (began, age_ms) = (Instant::now(), node.now_ms());
    loop {
        let mut txn = Attempt::new(node, age_ms).coordinated_by(coordinator);
        let outcome = txn.prepare(&wanted).await;
        if outcome.is_ok() {
            return Ok(txn);
        }
        txn.release(&outcome);
        match outcome {
            Err(TxnError::Retry(_)) if began.elapsed() < node.config.write_timeout() => {}
            outcome => outcome?,
        }
    }
}

/// Whether a shard's cluster version has locks on slot ranges.
pub(crate) fn locks_ranges(node: &Gateway, shard: usize) -> bool {
    node.shards.opened()[shard].with_keyspace(|k| k.level().scales_out)
}

pub(crate) fn error_for_client(error: TxnError) -> CommandError {
    match error {
        TxnError::Failed(error) => error,
        TxnError::Retry(failure) => failure.error(),
        TxnError::WatchBroken => unreachable!("the transaction watches no key"),
    }
}
