//! The client of the arbiter: another Quorate cluster, which decides whether the primary region serves or the
//! standby takes over.
//!
//! For each cluster it stores a lease with a TTL, and a hash with the latest timeline, the region that has
//! claimed it, the last lag, the last entry that both regions have stored, and the removed nodes.

use std::io;
use std::time::Duration;

use futures_util::future::select_ok;
use quorate_env::{Instant, clock, timeout};
use quorate_inject::{Bug, is_injected};
use quorate_replica::{NodeId, RaftView};
use quorate_resp::{Value, ValueDecoder, ValueLimits, encode_command};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{LEASE, names};
use crate::membership::Inner;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_BYTES_MAX: usize = 4096;
/// The arbiter's lease is longer than the leader assumes, because the arbiter's log time may step.
const LEASE_MARGIN: Duration = Duration::from_millis(500);

/// Arguments: timeline, region, lag, a claim that has failed, TTL, and an index that both regions have stored
/// or 0. Returns 0, or the claim of the other region.
const RENEW: &str = "\
local timeline, region = unpack(redis.call('HMGET', KEYS[1], 'timeline', 'claimed-by'))
if timeline and tonumber(timeline) > tonumber(ARGV[1]) and region ~= ARGV[2] and timeline ~= ARGV[4] then
  return tonumber(timeline)
end
redis.call('HSET', KEYS[1], 'timeline', ARGV[1], 'claimed-by', '', 'lag', ARGV[3])
local stored_on = redis.call('HMGET', KEYS[1], 'stored-on')[1]
if ARGV[6] ~= '0' or (stored_on and tonumber(stored_on) < tonumber(ARGV[1])) then
  redis.call('HSET', KEYS[1], 'stored-on', ARGV[1], 'stored', ARGV[6])
end
redis.call('SET', KEYS[2], ARGV[2], 'PX', ARGV[5])
return 0";

/// Returns the timeline and the index of the last entry that both regions have stored.
const STORED: &str = "\
local timeline, index = unpack(redis.call('HMGET', KEYS[1], 'stored-on', 'stored'))
return (timeline or '0') .. ' ' .. (index or '0')";

/// Arguments: timeline, region, the term of the takeover, the greatest lag or an empty string, node, and for
/// a forced recovery a suffix to the region. Returns 0, or why the claim is refused. A node that has followed
/// a later timeline is a member there, so its removal was lost.
const CLAIM: &str = "\
local removed = redis.call('HMGET', KEYS[1], 'removed:' .. ARGV[5])[1]
if removed and tonumber(ARGV[1]) <= tonumber(removed:match('^on (%d+)') or ARGV[1]) then
  return 'this node was removed from the cluster'
end
if redis.call('EXISTS', KEYS[2]) == 1 then return 'the primary region has a lease from the arbiter' end
local timeline, region, lag = unpack(redis.call('HMGET', KEYS[1], 'timeline', 'claimed-by', 'lag'))
local claimant = ARGV[2] .. (ARGV[6] or '')
if timeline and tonumber(timeline) > tonumber(ARGV[1]) and region ~= ARGV[2] and region ~= claimant then
  return 'the arbiter knows of a later takeover. Start the nodes that made it. If they are lost, restart these nodes without region-arbiter'
end
if ARGV[4] ~= '' and not lag then return 'the arbiter has never heard from the primary region' end
if ARGV[4] ~= '' and tonumber(lag) > tonumber(ARGV[4]) then return 'this region lagged by more than region-loss-max' end
redis.call('HSET', KEYS[1], 'timeline', ARGV[3], 'claimed-by', claimant)
return 0";

/// Arguments: timeline, region, and optionally a node to record as removed. Returns 0, or why the region may
/// not act as the primary.
///
/// A removal gives up the entries of that node, which a restored primary region may lack. They may be of a
/// later timeline that the node has lost.
const CONFIRM: &str = "\
local timeline, region = unpack(redis.call('HMGET', KEYS[1], 'timeline', 'claimed-by'))
if timeline and tonumber(timeline) > tonumber(ARGV[1]) and region ~= ARGV[2] then
  return 'the arbiter knows of a later takeover, so this region is no longer the primary'
end
if ARGV[3] then redis.call('HSET', KEYS[1], 'removed:' .. ARGV[3], 'on ' .. ARGV[1], 'stored', '0') end
if ARGV[3] and timeline == ARGV[1] then redis.call('HSET', KEYS[1], 'stored-on', timeline) end
return 0";

/// The refusal of a claim that another node of the region may still make.
pub(super) const WAS_REMOVED: &str = "this node was removed from the cluster";

/// The result of a script that returns 0 or a reason.
fn granted(reply: &Value) -> Result<(), String> {
    match reply.as_int() {
        Some(0) => Ok(()),
        _ => Err(reply.as_str().unwrap_or("the reply of the arbiter is not valid").to_owned()),
    }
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
        if is_injected(Bug::RemovalIgnoresTimeline) { Ok(()) } else { granted(&reply) }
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
        let reply = self
            .run_at_arbiter(
                RENEW,
                &[lag_ms.to_string(), failed_claim.to_string(), ttl.to_string(), stored.to_string()],
            )
            .await?;
        let claim = reply.as_int().ok_or("its reply is not a number")?;
        Ok((claim > 0).then_some(claim.unsigned_abs()))
    }

    /// The result of [`STORED`], if the arbiter answers.
    pub(super) async fn stored_at_arbiter(&self) -> Option<(u64, u64)> {
        let reply = self.run_at_arbiter(STORED, &[]).await.ok()?;
        let (timeline, index) = reply.as_str()?.split_once(' ')?;
        Some((timeline.parse().ok()?, index.parse().ok()?))
    }

    /// Claims the record for the takeover with this term. From then on the other region cannot renew its
    /// lease.
    pub(super) async fn claim_at_arbiter(&self, term: u64, is_automatic: bool) -> Result<(), String> {
        let lag_max = (is_automatic && !is_injected(Bug::TakeoverIgnoresLag))
            .then_some(self.regions.config.region_loss_max());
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
        let (consensus, began) = (self.consensus(), Instant::now());
        loop {
            let term = consensus.fork_term(used);
            if !self.regions.has_arbiter() || names(&consensus.view()).len() < 2 {
                return Ok(term);
            }
            // A leader that serves records the timeline with its next renewal. That must not replace a
            // recovery of other nodes.
            if consensus.is_current().await {
                return self
                    .run_at_arbiter(CONFIRM, &[])
                    .await
                    .map_or(Ok(()), |reply| granted(&reply))
                    .map(|()| term);
            }
            let args = [
                term.to_string(),
                String::new(),
                consensus.identity().node_id().to_string(),
                " recovery".to_owned(),
            ];
            match self.run_at_arbiter(CLAIM, &args).await.map_or(Ok(()), |reply| granted(&reply)) {
                Err(why) if why.contains("has a lease") && began.elapsed() < LEASE + 2 * LEASE_MARGIN => {
                    clock::sleep(LEASE_MARGIN).await
                }
                result => return result.map(|()| term),
            }
        }
    }

    /// Runs a script with this node's timeline and region, and then `args`. Returns the first reply.
    async fn run_at_arbiter(&self, script: &str, args: &[String]) -> Result<Value, String> {
        let (identity, config) = (self.consensus().identity(), &self.regions.config);
        let region = self.consensus().view().members.remove(&identity.node_id()).unwrap_or_default().region;
        let record = format!("quorate:arbiter:{{{:016x}}}", identity.cluster());
        let (lease, timeline) = (format!("{record}:lease"), identity.timeline().term.to_string());
        let line = ["EVAL", script, "2", &record, &lease, &timeline, &region]
            .into_iter()
            .chain(args.iter().map(String::as_str));
        let (mut request, password) = (Vec::new(), config.region_arbiter_password());
        if !password.is_empty() {
            encode_command(&mut request, &["AUTH", &config.region_arbiter_user(), &password]);
        }
        encode_command(&mut request, &line.collect::<Vec<_>>());
        let addresses = config.region_arbiter();
        let addresses = addresses.split([' ', ',']).filter(|addr| !addr.is_empty());
        // All scripts can be repeated, so every node of the arbiter gets the request.
        let exchanges: Vec<_> = addresses
            .map(|addr| Box::pin(self.exchange(addr, &request, 1 + usize::from(!password.is_empty()))))
            .collect();
        if exchanges.is_empty() {
            return Err("region-arbiter has no address".to_owned());
        }
        let first = timeout(REQUEST_TIMEOUT, select_ok(exchanges)).await.map_err(|_| "timed out")?;
        first.map(|(reply, _)| reply).map_err(|error| error.to_string())
    }

    /// Sends a request, and returns the last of its `replies`. An error reply is an error.
    async fn exchange(&self, addr: &str, request: &[u8], mut replies: usize) -> io::Result<Value> {
        let net = &self.regions.env.net;
        let mut stream = addr
            .strip_prefix("rediss://")
            .map_or_else(|| net.connect(addr), |addr| net.connect_tls(addr))
            .await?;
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
