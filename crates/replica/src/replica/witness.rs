//! The serving half of a witness (R50). It carries out nothing and proposes nothing; it asks others for settings and users, and gives up
//! only log that the voters with data have.

use std::io;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::clock;
use quorate_keyspace::{Keyspace, Outline};
use quorate_planted::{Bug, is_planted};

use super::Replica;
use crate::bus::{Request, Response};
use crate::consensus::View;
use crate::types::NodeId;

const LOOK: Duration = Duration::from_millis(200);
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// What a node with data tells witnesses, and the entry with which that last changed.
#[derive(Default)]
pub(crate) struct Told(Mutex<(u64, Outline)>);

impl Told {
    pub(super) fn follow(&self, first: &Keyspace) {
        *self.0.lock().expect("not poisoned") = (first.index(), first.outline());
    }

    /// For a witness that knows how it was at an entry. This node has `applied` at least.
    pub(crate) fn answer(&self, known: u64, applied: u64, level: u16) -> Response {
        let (changed, outline) = &*self.0.lock().expect("not poisoned");
        Response::Outline(
            applied.max(*changed),
            (*changed > known).then(|| outline.clone().into_snapshot((0, 0), level)),
        )
    }
}

fn data_voters(view: &View) -> impl Iterator<Item = NodeId> {
    view.voters.iter().copied().filter(|id| !view.is_witness(*id))
}

impl Replica {
    /// Runs beside the turns. It ends only with why the node must stop.
    pub(super) async fn bear_witness(self) -> io::Result<()> {
        loop {
            let view = self.consensus().view();
            if self.consensus().identity.is_first() {
                join_all(data_voters(&view).map(|id| self.ask_for_outline(id)))
                    .await
                    .into_iter()
                    .collect::<io::Result<()>>()?;
            }
            let covered = self.shared.inner.borrow().growth.covered;
            if covered > view.purged {
                self.consensus().purge(covered.min(self.needless_log(&view).await));
            }
            clock::sleep(LOOK).await;
        }
    }

    async fn ask_for_outline(&self, id: NodeId) -> io::Result<()> {
        let (consensus, known) = (self.consensus(), &self.shared.outlined);
        let answer =
            consensus.call(id, Request::Outline(known.get()), consensus.patience(id, ANSWER_TIME)).await;
        let Ok(Response::Outline(index, snapshot)) = answer else { return Ok(()) };
        if let Some(snapshot) = snapshot.filter(|_| index > known.get()) {
            let state = Keyspace::from_snapshot(&snapshot).map_err(io::Error::other)?;
            let mut inner = self.shared.inner.borrow_mut();
            inner.keyspace.take_outline(state.outline());
            inner.follow_directory()?;
        }
        known.set(known.get().max(index));
        Ok(())
    }

    /// The last entry that all voters with data have on their disks; or any of them, once there is no room to wait for the others.
    async fn needless_log(&self, view: &View) -> u64 {
        let consensus = self.consensus();
        let has = async |id| {
            let applied = consensus.probe(id).await.ok()?.applied;
            Some(applied.min(consensus.sync_on(id, consensus.patience(id, ANSWER_TIME)).await.ok()?))
        };
        let have = join_all(data_voters(view).map(has)).await.into_iter();
        let is_full = consensus.log.stats().bytes_on_disk
            > self.shared.inner.borrow().options.follower_log_max
            || consensus.room().is_some_and(|room| room.is_short);
        let upto = if is_full || is_planted(Bug::WitnessGivesUpLog) { have.max() } else { have.min() };
        upto.flatten().unwrap_or(0)
    }
}
