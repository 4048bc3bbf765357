//! The client of the arbiter: another Quorate cluster, which decides whether the primary region serves or the
//! standby takes over.
//!
//! For each cluster it stores a lease with a TTL, and a hash with the latest timeline, the region that has
//! claimed it, the last lag, the last entry that both regions have stored, and the removed nodes.
//! The Lua files in `arbiter` describe the arguments of each script.

use std::io;
use std::time::Duration;

use futures_util::future::select_ok;
use quorate_env::{Instant, clock, timeout};
use quorate_inject::{Bug, inject, is_injected};
use quorate_keyspace::embed_lua;
use quorate_replica::{NodeId, RaftView};
use quorate_resp::{Value, ValueDecoder, ValueLimits, encode_command};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{LEASE, names};
use crate::membership::Inner;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_BYTES_MAX: usize = 4096;
/// The arbiter's lease is longer than the leader assumes, because the arbiter's log time may step.
const LEASE_MARGIN: Duration = Duration::from_millis(500);

/// Renews the lease.
const RENEW: &[u8] = embed_lua!(Lines, "arbiter/renew.lua");
/// Reads the last entry that both regions have stored.
const STORED: &[u8] = embed_lua!(Lines, "arbiter/stored.lua");
/// Claims the record for a fork.
const CLAIM: &[u8] = embed_lua!(Lines, "arbiter/claim.lua");
/// Confirms that a region is the primary, and may record the removal of a node.
const CONFIRM: &[u8] = embed_lua!(Lines, "arbiter/confirm.lua");

/// The refusal of a claim that another node of the region may still make.
pub(super) const WAS_REMOVED: &str = "this node was removed from the cluster";

/// The result of a script that returns 0 or a reason.
fn granted(reply: &Value) -> Result<(), String> {
    match reply.as_int() {
        Some(0) => Ok(()),
        _ => Err(reply.as_str().unwrap_or("the reply of the arbiter is not valid").to_owned()),
    }
}

/// The result of a script if the arbiter answers, and otherwise success. A forced recovery must also work
/// without the arbiter. That includes an error reply: without a quorum, a wrong password cannot be corrected.
fn granted_unless_refused(answer: Result<Value, String>) -> Result<(), String> {
    let warn = |why: &String| {
        tracing::warn!(
            "the recovery is not recorded at the arbiter ({why}), so the arbiter does not stop the lost \
             nodes. Keep them down"
        );
    };
    answer.inspect_err(warn).map_or(Ok(()), |reply| granted(&reply))
}

fn no_answer(why: String) -> String {
    format!("the arbiter does not answer: {why}")
}

impl Inner {
    /// Called before a node is removed. A standby node that never learns of its removal must not take over. A
    /// region that the standby has deposed must not remove it, because it would then need no lease (R197).
    pub(crate) async fn record_removal(&self, view: &RaftView, id: NodeId) -> Result<(), String> {
        if !self.regions.has_arbiter() || !view.is_standby(id) {
            return Ok(());
        }
        let reply = self.run_at_arbiter(CONFIRM, &[id.to_string()]).await.map_err(no_answer)?;
        inject!(RemovalIgnoresTimeline => return Ok(()));
        granted(&reply)
    }

    /// Renews the lease, and records the lag of the standby (R159). Returns the term of the takeover that
    /// prevents it, if there is one.
    pub(super) async fn renew_at_arbiter(
        &self,
        lag_ms: u64,
        failed_claim: u64,
        stored: u64,
    ) -> Result<Option<u64>, String> {
        let ttl = (LEASE + LEASE_MARGIN).as_millis();
        let args = [lag_ms.to_string(), failed_claim.to_string(), ttl.to_string(), stored.to_string()];
        let reply = self.run_at_arbiter(RENEW, &args).await?;

        let claim = reply.as_int().ok_or("its reply is not a number")?;
        Ok((claim > 0).then_some(claim.unsigned_abs()))
    }

    /// The timeline and the index of the last entry that both regions have stored, if the arbiter answers.
    pub(super) async fn stored_at_arbiter(&self) -> Option<(u64, u64)> {
        let reply = self.run_at_arbiter(STORED, &[]).await.ok()?;
        let (timeline, index) = reply.as_str()?.split_once(' ')?;
        Some((timeline.parse().ok()?, index.parse().ok()?))
    }

    /// Claims the record for the takeover with this term. From then on the other region cannot renew its
    /// lease.
    pub(super) async fn claim_at_arbiter(&self, term: u64, is_automatic: bool) -> Result<(), String> {
        // An operator who orders a takeover accepts any loss.
        let mut lag_max = is_automatic.then_some(self.regions.config.region_loss_max());
        if is_automatic && is_injected(Bug::TakeoverIgnoresLag) {
            lag_max = None;
        }

        let args = [
            term.to_string(),
            lag_max.map(|lag| lag.as_millis().to_string()).unwrap_or_default(),
            self.consensus().identity().node_id().to_string(),
        ];
        granted(&self.run_at_arbiter(CLAIM, &args).await.map_err(no_answer)?)
    }

    /// Picks the term of a forced recovery, above `used`. If there is an arbiter and it answers, the recovery
    /// claims its record like a takeover. The lost nodes of neither region then get a lease or a claim.
    pub(crate) async fn claim_for_recovery(&self, used: u64) -> Result<u64, String> {
        let consensus = self.consensus();
        let began = Instant::now();
        loop {
            let term = consensus.fork_term(used);
            if !self.regions.has_arbiter() || names(&consensus.view()).len() < 2 {
                return Ok(term);
            }

            // A leader that serves records the timeline with its next renewal. That must not replace a
            // recovery of other nodes.
            if consensus.is_current().await {
                granted_unless_refused(self.run_at_arbiter(CONFIRM, &[]).await)?;
                return Ok(term);
            }

            let args = [
                term.to_string(),
                String::new(),
                consensus.identity().node_id().to_string(),
                " recovery".to_owned(),
            ];
            match granted_unless_refused(self.run_at_arbiter(CLAIM, &args).await) {
                // The lease of a lost leader ends within this time. One that lasts longer is being renewed.
                Err(why) if why.contains("has a lease") && began.elapsed() < LEASE + 2 * LEASE_MARGIN => {
                    clock::sleep(LEASE_MARGIN).await
                }
                result => return result.map(|()| term),
            }
        }
    }

    /// Runs a script with this node's timeline and region, and then `args`. Returns the first reply.
    async fn run_at_arbiter(&self, script: &[u8], args: &[String]) -> Result<Value, String> {
        let identity = self.consensus().identity();
        let config = &self.regions.config;
        let region = self.consensus().view().members.remove(&identity.node_id()).unwrap_or_default().region;
        let timeline = identity.timeline().term.to_string();

        // The hash tag keeps both keys in one slot.
        let record = format!("quorate:arbiter:{{{:016x}}}", identity.cluster());
        let lease = format!("{record}:lease");
        let mut line: Vec<&[u8]> = vec![b"EVAL", script, b"2"];
        line.extend([&record, &lease, &timeline, &region].map(|word| word.as_bytes()));
        line.extend(args.iter().map(String::as_bytes));

        let mut request = Vec::new();
        let mut replies = 1;
        let password = config.region_arbiter_password();
        if !password.is_empty() {
            encode_command(&mut request, &["AUTH", &config.region_arbiter_user(), &password]);
            replies += 1;
        }
        encode_command(&mut request, &line);

        // All scripts can be repeated, so every node of the arbiter gets the request.
        let addresses = config.region_arbiter();
        let addresses = addresses.split([' ', ',']).filter(|addr| !addr.is_empty());
        let exchanges: Vec<_> =
            addresses.map(|addr| Box::pin(self.exchange(addr, &request, replies))).collect();
        if exchanges.is_empty() {
            return Err("region-arbiter has no address".to_owned());
        }
        let first = timeout(REQUEST_TIMEOUT, select_ok(exchanges)).await.map_err(|_| "timed out")?;
        first.map(|(reply, _)| reply).map_err(|error| error.to_string())
    }

    /// Sends a request, and returns the last of its `replies`. An error reply is an error.
    async fn exchange(&self, addr: &str, request: &[u8], mut replies: usize) -> io::Result<Value> {
        let net = &self.regions.env.net;
        let mut stream = match addr.strip_prefix("rediss://") {
            Some(addr) => net.connect_tls(addr).await?,
            None => net.connect(addr).await?,
        };
        stream.write_all(request).await?;
        stream.flush().await?;

        let mut decoder = ValueDecoder::new(ValueLimits {
            bulk_bytes: REPLY_BYTES_MAX,
            reply_bytes: REPLY_BYTES_MAX,
            ..ValueLimits::default()
        });
        loop {
            match decoder.next().map_err(io::Error::other)? {
                Some(reply) => match reply.as_error() {
                    Some(error) => return Err(io::Error::other(error.to_owned())),
                    None if replies == 1 => return Ok(reply),
                    None => replies -= 1,
                },
                None if stream.read_buf(decoder.buffer()).await? == 0 => {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn scripts_keep_their_released_bytes() {
        let pinned = [
            (RENEW, "8a8de058cd1d744d"),
            (STORED, "3451a84f4a2542ad"),
            (CLAIM, "8e78364bc5032dbf"),
            (CONFIRM, "5b9ae66280397b6c"),
        ];
        for (script, digest) in pinned {
            assert_eq!(hex::encode(&Sha256::digest(script)[..8]), digest, "{}", script.escape_ascii());
        }
    }
}
