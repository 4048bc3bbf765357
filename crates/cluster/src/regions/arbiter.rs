//! The client of the arbiter: another Quorate cluster, which decides whether the primary region serves or the
//! standby takes over.
//!
//! For each cluster it stores a hash with the latest timeline, the region that has claimed it, the last lag,
//! the term of the last leader, the last entry that both regions have stored, and the removed nodes.
//!
//! The arbiter's clock decides nothing (R176). A node that misses the leader marks the record, and each
//! renewal erases the mark. A claim needs a mark that the node has seen for a whole lease on its own
//! monotonic clock.
//!
//! The Lua files in `arbiter` describe the arguments of each script.

use std::io;
use std::time::Duration;

use futures_util::future::select_ok;
use quorate_env::{ConnectOptions, Instant, NameLookup, clock, timeout};
use quorate_inject::{Bug, inject, is_injected};
use quorate_keyspace::embed_lua;
use quorate_replica::{NodeId, RaftView};
use quorate_resp::{Value, ValueDecoder, ValueLimits, encode_command};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{LEASE, names};
use crate::health::NodeFault;
use crate::membership::{Cluster, Inner};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_BYTES_MAX: usize = 4096;
/// Released binaries claim once a key with a TTL has expired. It lives this much longer than the lease.
const TTL_MARGIN: Duration = Duration::from_millis(500);
/// A node watches the lease once the leader has been silent for this long, and then at this interval. So the
/// wait for the arbiter's lease overlaps that for the standby's.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// After this much silence, a node watches at the longer interval.
const LONG_SILENCE: Duration = Duration::from_secs(60);
const LONG_WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a recovery waits for the lease of a lost leader, which renews it until it misses its majority.
const RECOVERY_WAIT_MAX: Duration = LEASE.saturating_add(Duration::from_secs(2));

/// How long a removal waits for a record, which the leader creates as soon as the standby answers.
const RECORD_WAIT_MAX: Duration = Duration::from_secs(3);

/// How often each node checks its login at the arbiter, and the record there.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Below this cluster version, the leader may run a release that does not record its term.
const RECORDS_TERM_SINCE: u16 = 9;

const LOGIN_REFUSED: NodeFault = NodeFault {
    topic: "arbiter login",
    warning: "the arbiter refuses the login of this node, which can therefore neither take over nor renew \
         the lease: check region-arbiter-user, region-arbiter-password and the permissions of that user",
    resolved: "the arbiter accepts the login of this node again",
};

const OTHER_ARBITER: NodeFault = NodeFault {
    topic: "arbiter record",
    warning: "the leader has not renewed its lease at the arbiter of this node, so there is no automatic \
         takeover: check that all nodes have the same region-arbiter, and that the leader reaches it",
    resolved: "the leader renews its lease at the arbiter of this node again",
};

const RECORDED_AS_REMOVED: NodeFault = NodeFault {
    topic: "arbiter removal",
    warning: "the arbiter has recorded the removal of this node, which can therefore not take over: repeat \
         the removal, and join the node again with an empty data directory if you need it",
    resolved: "the arbiter no longer records the removal of this node",
};

/// Reads what would prevent a takeover by a node.
const CHECK: &[u8] = embed_lua!(Lines, "arbiter/check.lua");
/// Renews the lease.
const RENEW: &[u8] = embed_lua!(Lines, "arbiter/renew.lua");
/// Reads the last entry that both regions have stored.
const STORED: &[u8] = embed_lua!(Lines, "arbiter/stored.lua");
/// Marks the record until the next renewal.
const WATCH: &[u8] = embed_lua!(Lines, "arbiter/watch.lua");
/// Claims the record for a fork.
const CLAIM: &[u8] = embed_lua!(Lines, "arbiter/claim.lua");
/// Confirms that a region is the primary, and may record the removal of a node.
const CONFIRM: &[u8] = embed_lua!(Lines, "arbiter/confirm.lua");

/// The refusal of a claim that another node of the region may still make.
pub(super) const WAS_REMOVED: &str = "this node was removed from the cluster";

/// The refusal of a removal by an arbiter that cannot know whether the standby has taken over.
const NO_RECORD: &str = "the arbiter has no record of this cluster";

/// A mark in the arbiter's record. While it stays, the arbiter has granted no lease since `seen`.
pub(super) struct Mark {
    text: String,
    /// When the first reply with this mark arrived.
    seen: Instant,
}

/// What the leader tells the arbiter.
#[derive(Clone, Copy)]
pub(super) struct Renewal {
    /// The term of the leader.
    pub(super) term: u64,
    /// The lag of the standby.
    pub(super) lag_ms: u64,
    /// The term of a claim whose takeover has failed, or 0.
    pub(super) failed_claim: u64,
    /// An index that both regions have stored, or 0.
    pub(super) stored: u64,
    /// Whether the leader knows without the arbiter that the standby has not taken over.
    pub(super) is_undisputed: bool,
}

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

impl Cluster {
    /// Warns while this node could not take over at its arbiter. Only the leader uses the arbiter all the
    /// time, so the others would find out during a failure. Runs as long as the node.
    pub(super) async fn check_arbiter(self) {
        let mut previous = None;
        loop {
            clock::sleep(CHECK_INTERVAL).await;
            let fault = if self.has_two_regions() { self.inner.fault_at_arbiter().await } else { Ok(None) };
            // The leader reports an arbiter that does not answer.
            let Ok(topic) = fault else { continue };

            self.report_fault(&LOGIN_REFUSED, topic == Some(LOGIN_REFUSED.topic));
            // An election or a removal may be under way, so these must last for two checks.
            for fault in [OTHER_ARBITER, RECORDED_AS_REMOVED] {
                self.report_fault(&fault, topic == Some(fault.topic) && topic == previous);
            }
            previous = topic;
        }
    }

    /// Watches the lease at the arbiter while the leader is silent. Runs as long as the node.
    pub(super) async fn watch_lease_when_silent(self) {
        loop {
            let silence = self.inner.regions.heard().report_at.elapsed();
            if silence < WATCH_INTERVAL {
                clock::sleep(WATCH_INTERVAL - silence).await;
                continue;
            }

            if self.has_two_regions() {
                // The claim reports an arbiter that does not answer.
                let _unanswered = self.inner.watch_lease().await;
            }
            clock::sleep(if silence < LONG_SILENCE { WATCH_INTERVAL } else { LONG_WATCH_INTERVAL }).await;
        }
    }
}

impl Inner {
    /// The topic of the fault that the arbiter's answer shows, if any. Fails if it does not answer.
    async fn fault_at_arbiter(&self) -> Result<Option<&'static str>, String> {
        let hears_leader = self.regions.heard().report_at.elapsed() < LEASE;
        let term = if hears_leader { self.term_for_record() } else { 0 };

        let node = self.consensus().identity().node_id().to_string();
        match self.run_at_arbiter(CHECK, &[node]).await.map(|reply| reply.as_int()) {
            Ok(Some(-1)) => Ok(Some(RECORDED_AS_REMOVED.topic)),
            Ok(Some(recorded)) if recorded.unsigned_abs() < term => Ok(Some(OTHER_ARBITER.topic)),
            Ok(_) => Ok(None),
            Err(why) if ["WRONGPASS", "NOAUTH", "NOPERM"].iter().any(|code| why.starts_with(code)) => {
                Ok(Some(LOGIN_REFUSED.topic))
            }
            Err(why) => Err(why),
        }
    }

    /// The term that the arbiter's record has if the last leader uses that arbiter. 0 if it may record none.
    fn term_for_record(&self) -> u64 {
        if self.consensus().level() < RECORDS_TERM_SINCE {
            return 0;
        }
        // A failed takeover may have raised this node's term since the last report.
        let at_report = self.regions.heard().term_at_report;
        at_report.unwrap_or_else(|| self.consensus().own_probe().term)
    }

    /// Called before a node is removed. A standby node that never learns of its removal must not take over. A
    /// region that the standby has deposed must not remove it, because it would then need no lease (R197).
    pub(crate) async fn record_removal(&self, view: &RaftView, id: NodeId) -> Result<(), String> {
        if !self.regions.has_arbiter() || !view.is_standby(id) {
            return Ok(());
        }

        let began = Instant::now();
        while began.elapsed() < RECORD_WAIT_MAX {
            let reply = self.run_at_arbiter(CONFIRM, &[id.to_string()]).await.map_err(|why| {
                format!(
                    "{}. Repeat the removal: the arbiter may still record it, and the node could then not \
                     take over",
                    no_answer(why)
                )
            })?;
            inject!(RemovalIgnoresTimeline => return Ok(()));
            if reply.as_str() != Some(NO_RECORD) {
                return granted(&reply);
            }
            clock::sleep(WATCH_INTERVAL).await;
        }
        Err(format!(
            "{NO_RECORD}, so the standby region may have taken over. Repeat the removal when it answers. If \
             you are sure that it is down, restart these nodes without region-arbiter first"
        ))
    }

    /// Fails with advice for the operator if the arbiter answers, and knows of a later takeover.
    pub(super) async fn check_not_deposed(&self) -> Result<(), String> {
        let Ok(reply) = self.run_at_arbiter(CONFIRM, &[]).await else { return Ok(()) };
        granted(&reply).map_err(|why| {
            format!(
                "{why}. Start the other region. If it is lost, restart these nodes without region-arbiter, \
                 and repeat the command"
            )
        })
    }

    /// Renews the lease, and records the lag of the standby (R159). Returns the term of the takeover that
    /// prevents it, if there is one.
    pub(super) async fn renew_at_arbiter(&self, renewal: Renewal) -> Result<Option<u64>, String> {
        let args = [
            renewal.lag_ms.to_string(),
            renewal.failed_claim.to_string(),
            (LEASE + TTL_MARGIN).as_millis().to_string(),
            renewal.stored.to_string(),
            renewal.term.to_string(),
            u8::from(renewal.is_undisputed).to_string(),
        ];
        let reply = self.run_at_arbiter(RENEW, &args).await?;

        let claim = reply.as_int().ok_or("its reply is not a number")?;
        if claim < 0 {
            return Err("it has no record of this cluster, and gets one when the standby answers".to_owned());
        }
        Ok((claim > 0).then_some(claim.unsigned_abs()))
    }

    /// The timeline and the index of the last entry that both regions have stored, if the arbiter answers.
    pub(super) async fn stored_at_arbiter(&self) -> Option<(u64, u64)> {
        let reply = self.run_at_arbiter(STORED, &[]).await.ok()?;
        let (timeline, index) = reply.as_str()?.split_once(' ')?;
        Some((timeline.parse().ok()?, index.parse().ok()?))
    }

    /// Marks the arbiter's record unless it has a mark, and notes since when this node has seen that one.
    async fn watch_lease(&self) -> Result<(), String> {
        let unique = format!("{} {}", self.consensus().identity().node_id(), Instant::now().as_nanos());
        let reply = self.run_at_arbiter(WATCH, &[unique]).await?;
        let text = reply.as_str().ok_or("its reply is not a text")?;

        let mut heard = self.regions.heard();
        if heard.mark.as_ref().is_none_or(|mark| mark.text != text) {
            heard.mark = Some(Mark { text: text.to_owned(), seen: Instant::now() });
        }
        Ok(())
    }

    /// The mark that this node has seen for a whole lease, or an empty text. The leader counts its lease from
    /// before the mark, and shortens it by the drift of the clocks (R3).
    fn expired_mark(&self) -> String {
        let has_expired = |mark: &&Mark| {
            inject!(ClaimIgnoresLease => return true);
            mark.seen.elapsed() >= LEASE
        };
        let heard = self.regions.heard();
        heard.mark.as_ref().filter(has_expired).map(|mark| mark.text.clone()).unwrap_or_default()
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
            self.expired_mark(),
            String::new(),
            self.term_for_record().to_string(),
        ];
        granted(&self.run_at_arbiter(CLAIM, &args).await.map_err(no_answer)?)
    }

    /// Picks the term of a forced recovery, above `used`. If there is an arbiter and it answers, the recovery
    /// claims its record like a takeover. The lost nodes of neither region then get a lease or a claim.
    pub(crate) async fn claim_for_recovery(&self, used: u64) -> Result<u64, String> {
        let consensus = self.consensus();
        let began = Instant::now();
        loop {
            let term = consensus.fork_term(used)?;
            if !self.regions.has_arbiter() || names(&consensus.view()).len() < 2 {
                return Ok(term);
            }

            // A leader that serves records the timeline with its next renewal. That must not replace a
            // recovery of other nodes.
            if consensus.is_current().await {
                granted_unless_refused(self.run_at_arbiter(CONFIRM, &[]).await)?;
                return Ok(term);
            }

            // This node may still hear from a leader, and then nothing else watches the lease.
            let answer = async {
                self.watch_lease().await?;
                let node = consensus.identity().node_id().to_string();
                let args =
                    [term.to_string(), String::new(), node, self.expired_mark(), " recovery".to_owned()];
                self.run_at_arbiter(CLAIM, &args).await
            };
            match granted_unless_refused(answer.await) {
                // A lease that lasts longer is being renewed.
                Err(why) if why.contains("has a lease") && began.elapsed() < RECOVERY_WAIT_MAX => {
                    clock::sleep(WATCH_INTERVAL).await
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
        // Another server at an old address could grant leases, even with a certificate of the same CA.
        let options = ConnectOptions { lookup: NameLookup::Recent, ..ConnectOptions::default() };
        let mut stream = match addr.strip_prefix("rediss://") {
            Some(addr) => net.connect_tls(addr, options).await?,
            None => net.connect_with(addr, options).await?,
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
        let digest = hex::encode(&Sha256::digest(STORED)[..8]);
        assert_eq!(digest, "3451a84f4a2542ad", "{}", STORED.escape_ascii());
    }
}
