//! Holds a replica before an entry, and [discards](crate::discard) requests of that entry once all members
//! agree.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::clock;
use quorate_keyspace::batch::parse_header;
use quorate_keyspace::discard::{ReducedEntry, without_elements};
use tokio::sync::oneshot;

use super::executor::on_executor_locked;
use super::{Inner, Replica};
use crate::discard::agreement::{EntryState, Hold, Step};
use crate::discard::{Place, RUNBOOK, RequestId, entry_name};
use crate::durable::replace_file;
use crate::raft::discards::Promise;
use crate::raft::state_machine::{CommittedEntry, CommittedPayload};

/// How often a replica that holds asks the other members.
const ASK_INTERVAL: Duration = Duration::from_millis(200);

/// The batch of an entry.
struct SeededBatch<'a> {
    payload: &'a Bytes,
    /// It distinguishes this entry from one with the same index in another cluster.
    seed: u64,
}

fn batch_of(entry: &CommittedEntry) -> Option<SeededBatch<'_>> {
    let CommittedPayload::Batch(payload) = &entry.payload else { return None };
    Some(SeededBatch { payload, seed: parse_header(payload).ok()?.seed })
}

impl Replica {
    /// Takes an entry that an order, a promise or the barrier concerns. Returns it if it is to be applied as
    /// it is, and `None` if it was applied without some requests.
    ///
    /// # Errors
    /// [`Diverged`](crate::Diverged), if the node must restart to copy the state of another member.
    pub(super) async fn hold_before(&self, entry: CommittedEntry) -> io::Result<Option<CommittedEntry>> {
        let discards = self.consensus().discards();
        let Some(hold) = self.begin_hold(&entry)? else { return Ok(Some(entry)) };
        self.wait_for_agreement(entry.index, &hold).await?;

        if hold.places.is_empty() {
            tracing::warn!("the discard in {} is cancelled on all members", self.name_of(entry.index));
            discards.store_promise(None)?;
            discards.set_hold(None);
            return Ok(Some(entry));
        }
        self.discard(entry, hold.places).await.map(|()| None)
    }

    /// Decides whether this replica holds before an entry, and makes its promise.
    fn begin_hold(&self, entry: &CommittedEntry) -> io::Result<Option<Hold>> {
        let consensus = self.consensus();
        let discards = consensus.discards();
        let index = entry.index;

        let barrier = discards.barrier();
        if index.max(1) <= barrier {
            discards.set_hold(Some((index, EntryState::Pending)));
            return Ok(Some(Hold { barrier, ..Hold::default() }));
        }

        let seed = batch_of(entry).map(|batch| batch.seed);
        let (mut hold, accepts_loss) = self.read_orders(index, seed);
        let Some(seed) = seed else { return Ok(None) };
        let has_promised = discards.promise().is_some_and(|it| (it.index, it.seed) == (index, seed));
        if hold.places.is_empty() && !has_promised {
            return Ok(None);
        }

        // A promise shows that the entry was not applied when it was made, and has prevented that since.
        let was_applied = match has_promised {
            true => Some(false),
            false => consensus.apply_progress().was_applied_earlier(consensus.shard().number(), index),
        };
        if was_applied == Some(true) {
            tracing::warn!(
                "this node has applied {} before, and may have acknowledged it: it discards nothing, and \
                 applies it again. See {RUNBOOK}",
                self.name_of(index)
            );
            return Ok(None);
        }

        hold.takes_part = was_applied == Some(false) || accepts_loss;
        if hold.takes_part {
            discards.store_promise(Some(Promise { index, seed, is_agreed: false }))?;
        }
        let answer =
            if hold.takes_part { EntryState::Holding(hold.places.clone()) } else { EntryState::Unsure };
        discards.set_hold(Some((index, answer)));
        Ok(Some(hold))
    }

    /// Combines the orders for the entry with this index and seed. Also returns whether one of them accepts a
    /// loss.
    fn read_orders(&self, index: u64, seed: Option<u64>) -> (Hold, bool) {
        let mut hold = Hold::default();
        let mut accepts_loss = false;
        for order in self.consensus().discards().orders.iter().filter(|order| order.id.index == index) {
            if !seed.is_some_and(|seed| order.id.belongs_to(seed)) {
                tracing::warn!(
                    "{} has no request {}: the ID in discard-requests is mistyped or belongs to another \
                     cluster, and is ignored",
                    self.name_of(index),
                    order.id
                );
                continue;
            }
            hold.places.push(order.id.place);
            hold.without.extend(&order.without);
            accepts_loss |= order.accepts_loss;
        }

        hold.places.sort_unstable();
        hold.places.dedup();
        (hold, accepts_loss)
    }

    /// Asks the other members about an entry until they agree with `hold`.
    ///
    /// # Errors
    /// If another member has applied the entry. This node then restarts and copies that state.
    async fn wait_for_agreement(&self, index: u64, hold: &Hold) -> io::Result<()> {
        let consensus = self.consensus();
        let name = self.name_of(index);
        let asked = index.max(hold.barrier);
        let members: BTreeMap<_, _> = {
            let inner = self.shared.inner.borrow();
            inner.membership.membership().nodes().map(|(id, member)| (*id, (**member).clone())).collect()
        };

        loop {
            match hold.next_step(&consensus.ask_about_entry(asked, &members).await) {
                Step::Proceed => return Ok(()),
                Step::Copy { source, barrier } => {
                    tracing::warn!(
                        "node {source} has applied {name}: this node discards nothing, and takes that state"
                    );
                    return Err(io::Error::other(consensus.copy_state_from(source, asked, barrier)?));
                }
                Step::Wait(why) => {
                    consensus.discards().warn(format!("this node waits before {name}: {why}. See {RUNBOOK}"));
                }
            }

            // A member may hold before an earlier entry, which only this node was able to apply.
            let wanted = consensus.discards().wanted_snapshot();
            if wanted < index && consensus.snapshots.newest_index().is_ok_and(|covered| covered < wanted) {
                self.save_state().await?;
            }
            clock::sleep(ASK_INTERVAL).await;
        }
    }

    /// Applies an entry without the requests at `places`. Nothing depends on the result until its snapshot is
    /// durable.
    async fn discard(&self, entry: CommittedEntry, places: Vec<Place>) -> io::Result<()> {
        let consensus = self.consensus();
        let discards = consensus.discards();
        let shard = consensus.shard().number();
        let index = entry.index;
        let SeededBatch { payload, seed } = batch_of(&entry).expect("only a batch has requests");
        let ids =
            Vec::from_iter(places.iter().map(|place| RequestId::new(shard, index, *place, seed).to_string()));
        let ids = ids.join(", ");
        if self.is_non_hosting() {
            let name = self.name_of(index);
            return Err(io::Error::other(format!(
                "this node cannot discard a request of {name}, because its clients have seen a later state. \
                 Start it again"
            )));
        }

        discards.store_promise(Some(Promise { index, seed, is_agreed: true }))?;

        let this = self.clone();
        let payload = payload.clone();
        let discarded = places.clone();
        let apply = move || this.apply_without(entry, &payload, &discarded);
        let executor = self.shared.inner.borrow().options.executor.clone();
        let (lock, commands) = on_executor_locked(&*executor, self.lock_keyspace().await, apply).await;
        drop(lock);
        let commands = commands?;

        let path = consensus.identity.dir().join(format!("discarded-{shard}-{index}.resp"));
        replace_file(&*consensus.env.disk, &path, &commands.into())?;
        self.save_state().await?;
        discards.complete(index, places)?;
        tracing::warn!("this node has discarded request {ids}, and saved it in {}", path.display());

        // A leader reports the barrier when it connects. Witnesses and new members have not been asked, and
        // learn of it in this way.
        for id in consensus.peers.ids() {
            consensus.peers.close_replication(id);
        }
        Ok(())
    }

    /// Runs on the executor. Returns the commands of the discarded requests, in RESP.
    fn apply_without(&self, entry: CommittedEntry, payload: &[u8], places: &[Place]) -> io::Result<Vec<u8>> {
        let positions = Vec::from_iter(places.iter().filter_map(|place| match place {
            Place::Element(number) => (*number as usize).checked_sub(1),
            Place::Indirect(_) => None,
        }));
        let Some(ReducedEntry { payload, mut removed }) = without_elements(payload, &positions) else {
            return Err(io::Error::other(format!(
                "discard-requests names an internal request of {}, which cannot be discarded. Nothing was \
                 changed: remove it. See {RUNBOOK}",
                self.name_of(entry.index)
            )));
        };

        let entry = CommittedEntry { payload: CommittedPayload::Batch(payload.into()), ..entry };
        let apply = || self.shared.inner.borrow_mut().apply_all(&mut [entry].into());
        let (applied, indirect) = self.consensus().apply_progress().discarding(places, apply);
        removed.extend(indirect);
        applied.map(|_pause| removed)
    }

    /// Writes a snapshot of the current state while the event loop does not run. openraft cannot request one,
    /// because its request would queue behind the entries that wait.
    async fn save_state(&self) -> io::Result<()> {
        self.finish_snapshot_in_progress().await;

        let (ack, saved) = oneshot::channel();
        let lock = self.lock_keyspace().await;
        self.shared.inner.borrow_mut().begin_snapshot(ack);
        drop(lock);

        self.finish_snapshot_in_progress().await;
        // A snapshot that has failed is answered without a position.
        match saved.await.map_err(io::Error::other)??.meta.last_log_id {
            Some(_) => Ok(()),
            None => Err(io::Error::other(format!(
                "the snapshot after a discard has failed: {}",
                self.snapshot_failure().unwrap_or_default()
            ))),
        }
    }

    async fn finish_snapshot_in_progress(&self) {
        while self.shared.inner.borrow().snapshot_in_progress.is_some() {
            self.write_snapshot_slice().await;
        }
    }

    /// Part of each sweep: purges the log up to the barrier, and saves the snapshot that a member waits for.
    pub(super) fn follow_up_discards(&self, inner: &Inner) {
        let consensus = self.consensus();
        let barrier = consensus.discards().barrier();
        let wanted = consensus.discards().wanted_snapshot();
        if barrier.max(wanted) == 0 || inner.is_witness || inner.non_hosting.is_some() {
            return;
        }

        let purged = consensus.log.state(consensus.shard()).purged.map_or(0, |(index, _)| index);
        let needed = if purged < barrier { barrier.max(wanted) } else { wanted };
        // openraft ignores a purge beyond its last snapshot.
        if needed > consensus.registered_snapshot() {
            let is_idle = inner.snapshot_in_progress.is_none() && inner.syncing == 0;
            let is_applied = needed <= inner.keyspace.index();
            if is_idle && is_applied && inner.may_try_snapshot(consensus.local_disk().verdict()) {
                consensus.trigger_snapshot();
            }
        } else if purged < barrier {
            consensus.purge(barrier);
        }
    }

    fn name_of(&self, index: u64) -> String {
        entry_name(self.consensus().shard().number(), index)
    }
}
