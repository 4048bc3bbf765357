//! Decides whether an authenticated caller may talk to this node. Two copies of one data directory must
//! never both act as a member (R5).

use std::io;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::{Instant, timeout};
use quorate_inject::inject;

use super::{Caller, RpcServer};
use crate::identity::copy_message;
use crate::identity::credentials::{Credentials, Refusal};
use crate::transport::identify::IDENTIFY_TIMEOUT;
use crate::transport::{Class, Hello};
use crate::types::NodeId;

/// The maximum number of rejected nodes remembered to deduplicate warnings.
const REFUSED_MAX: usize = 64;

impl RpcServer {
    /// Checks the handshake of an authenticated caller. `first` is the server of shard 0.
    pub(super) async fn admit(
        &self,
        first: &Self,
        hello: &Hello,
        caller: &Credentials,
    ) -> Result<(), Refusal> {
        // A node that joins has no identity to check yet. A node of an older release must still learn that
        // this cluster runs, and on which timeline. `start_request` limits what both can ask for.
        if hello.class == Class::Join {
            return Ok(());
        }

        self.proposer.check_max_level(hello.max_level())?;
        if (hello.cluster ^ self.identity.generation_mask()) != self.identity.bus_cluster() {
            let why = if self.identity.timeline().peers.is_empty() {
                "the caller belongs to another cluster"
            } else {
                "the caller belongs to another cluster, or a takeover or a recovery separates it from this \
                 node"
            };
            return Err(why.to_owned().into());
        }
        if hello.to != self.identity.node_id() {
            return Err(format!("this is node {}, not node {}", self.identity.node_id(), hello.to).into());
        }

        let is_certain = first.check_for_copy(hello.from, caller).await?;
        self.identity.note_recovering(hello.from, caller.run(), hello.extension);
        self.identity.check(hello.from, caller, is_certain)?;
        self.identity.record_max_level(hello.from, hello.extension);
        Ok(())
    }

    /// Checks that the caller is still the latest run of its data directory. A second copy may have connected
    /// meanwhile (R5). Also checks that this node is still on the caller's timeline.
    pub(super) fn check_run(&self, caller: Caller) -> io::Result<()> {
        if caller.id != 0 {
            self.identity.timeline_guard(caller.cluster).check()?;
        }
        self.identity.check_run(caller.id, caller.run).map_err(io::Error::other)
    }

    /// Logs a rejection once. A rejected node retries 50 times a second.
    pub(super) fn report_refusal(&self, peer: NodeId, why: &str) {
        let mut refused = self.refused.lock().expect("not poisoned");
        if refused.get(&peer).is_some_and(|last| last == why) {
            return;
        }
        tracing::warn!(peer, "refused a node: {why}");

        // Callers choose their own IDs, so the map must be bounded.
        if refused.len() >= REFUSED_MAX {
            refused.clear();
        }
        refused.insert(peer, why.to_owned());
    }

    /// Decides whether an unknown run may supersede the member that it claims to be. Returns true if the
    /// member's previous run is certainly dead, or if this node leads and therefore decides (R90).
    ///
    /// # Errors
    /// If another run of the same data directory is alive at the member's address.
    async fn check_for_copy(&self, id: NodeId, caller: &Credentials) -> Result<bool, Refusal> {
        let Some(member) = self.identity.conflicting_member(id, caller) else { return Ok(true) };
        inject!(CopyTakesOver => return Ok(true));
        if self.identity.is_undecided(id, caller.run()) {
            return Ok(self.leads());
        }

        let asked = self.leadership.raft_clock.now();
        let is_copy = match timeout(IDENTIFY_TIMEOUT, self.peers.dialer.identify(id, &member.bus)).await {
            Ok(Ok((there, _))) => there.incarnation == caller.incarnation && there.run() != caller.run(),
            // Nothing listens at the member's address.
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => false,
            // The member may be dead or partitioned. Only a leader that still hears from it can tell.
            _ => {
                let has_responded = self.has_heard(id, asked);
                // The conflict may have ended while this node waited.
                if self.identity.conflicting_member(id, caller).is_none() {
                    return Ok(true);
                }
                if !has_responded {
                    self.identity.note_undecided(id, caller.run());
                    // While another node leads, its record decides which run is the member, not this
                    // inconclusive check (R90).
                    return Ok(self.leads());
                }
                true
            }
        };

        if is_copy {
            return Err(Refusal { why: copy_message(id, &member), distrust: true });
        }
        Ok(true)
    }

    fn leads(&self) -> bool {
        self.raft.metrics().borrow_watched().state == ServerState::Leader
    }

    /// Whether a member has responded to this node, as its leader, after `since`. That is a reading of
    /// openraft's clock, which falls behind real time whenever the timeouts are stretched.
    fn has_heard(&self, id: NodeId, since: Instant) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.heartbeat.as_ref().and_then(|all| all.get(&id).cloned().flatten());
        last.is_some_and(|last| last.0 > since)
    }
}
