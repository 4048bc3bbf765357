//! Claims in two steps. A worker first claims jobs under a request ID, and then starts each of them.
//!
//! Until the start, the worker can repeat the request to get a lost reply, and an expired claim uses no
//! attempt (R70).

use std::num::NonZeroU64;

use quorate_inject::{Bug, is_injected};

use super::index::numbers_at;
use super::{Claim, Queue, State};

/// Identifies the request that has claimed a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimRequest(pub(super) NonZeroU64);

impl ClaimRequest {
    /// A request that no client can name.
    pub(super) const REVOKED: Self = Self(NonZeroU64::MIN);

    /// The request whose ID has this hash.
    #[must_use]
    pub fn from_hash(hash: u64) -> Self {
        Self(NonZeroU64::MIN.saturating_add(hash.max(1)))
    }
}

impl Queue {
    /// Whether a request has claims that are not started.
    #[must_use]
    pub fn has_claims_of(&self, request: ClaimRequest) -> bool {
        numbers_at(&self.requests, request.0.get()).next().is_some()
            && !is_injected(Bug::RepeatedClaimTakesMore)
    }

    /// The jobs of those claims that have missed their deadlines.
    #[must_use]
    pub fn late_jobs_of(&self, request: ClaimRequest, now_ms: u64) -> Vec<u64> {
        let is_late = |number: &u64| self.job(*number).is_some_and(|job| job.is_late(now_ms));
        numbers_at(&self.requests, request.0.get()).filter(is_late).collect()
    }

    /// Extends the claims of a request to at least `until_ms`, and returns them in their original order.
    pub fn repeat_claims(&mut self, request: ClaimRequest, until_ms: u64) -> Vec<Claim> {
        let token_of = |number| match self.job(number)?.state {
            State::Claimed { token, .. } => Some((token, number)),
            _ => None,
        };
        let mut tokens = Vec::from_iter(numbers_at(&self.requests, request.0.get()).filter_map(token_of));
        tokens.sort_unstable();
        let repeat = |(token, number)| {
            self.extend(token, until_ms);
            Some(self.describe_claim(self.job(number)?.clone(), true))
        };
        tokens.into_iter().filter_map(repeat).collect()
    }

    /// Makes a claim count as an attempt, and extends it to at least `until_ms`. Returns false if the fencing
    /// token is stale.
    pub fn start(&mut self, token: u64, until_ms: u64) -> bool {
        let Some(number) = self.claimed_job(token) else { return false };
        self.update_job(number, |job| {
            job.request = None;
            job.extend_claim(until_ms);
        });
        true
    }
}
