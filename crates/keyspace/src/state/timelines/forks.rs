//! The Raft terms and the fencing tokens of a new timeline (R157, R195).
//!
//! Two forks of one history may know nothing of each other, so no counter can order them. The term of a fork
//! therefore encodes its time, and the tokens follow from the term. Both stay below 2^53 until the year 2088.

use quorate_inject::inject;

use crate::state::keyspace::Keyspace;

/// Each second has this many terms.
pub const FORK_TERMS: u64 = 1 << 22;
/// At cluster version 7, the fencing tokens advance when the term reaches the next multiple of this.
pub const TAKEOVER_TERMS: u64 = 1 << 26;
/// A fork skips at least the fencing tokens of 30 days, which the old timeline may still issue while it is
/// cut off.
pub(crate) const TAKEOVER_TOKENS: u64 = 30 * 86_400 * 1_000_000;
/// The start of 2020, in Unix milliseconds.
const EPOCH_MS: u64 = 1_577_836_800_000;
/// Tokens that are further ahead of the log time than this did not come from a fork with a correct clock.
const SKEW_MS_MAX: u64 = 60_000;

/// The first term of a fork at this Unix time.
#[must_use]
pub fn fork_term_at(time_ms: u64) -> u64 {
    (time_ms.saturating_sub(EPOCH_MS) / 1000).min(u32::MAX.into()) * FORK_TERMS
}

/// The Unix time at which the second of a fork with this term begins.
#[must_use]
pub fn fork_time_of(term: u64) -> u64 {
    EPOCH_MS + term / FORK_TERMS * 1000
}

/// The least token of a term. It grows twice as fast with the time of the fork as any timeline issues tokens.
fn first_token_of(term: u64) -> u64 {
    EPOCH_MS * 1000 + TAKEOVER_TOKENS + term / 2
}

impl Keyspace {
    /// Gives a restored state of an older cluster version the tokens of its new timeline, which apply does
    /// only from version 8 on. The cluster may have been upgraded and forked since the backup. Call it only
    /// on a state that will seed a new cluster.
    pub fn prepare_tokens_for_fork(&mut self, term: u64) {
        let level = self.level();
        if level.supports_once && !level.forks_by_timeline {
            let added_by_apply = if level.supports_regions { TAKEOVER_TOKENS } else { 0 };
            self.meta.last_token = self.meta.last_token.max(first_token_of(term) - added_by_apply);
        }
    }

    /// Advances the fencing tokens in the takeover of an active-active region, which may have forked while it
    /// was cut off.
    pub(crate) fn skip_tokens_of_lost_region(&mut self) {
        let time_ms = self.meta.time_ms;
        self.meta.last_token = self.meta.last_token.max(time_ms * 1000) + TAKEOVER_TOKENS;
        if self.level().forks_by_timeline {
            self.meta.last_token = self.meta.last_token.max(first_token_of(fork_term_at(time_ms)));
        }
    }

    /// Advances the fencing tokens if `term`, whose first batch is being applied, belongs to a new timeline.
    pub(crate) fn skip_tokens_after_fork(&mut self, term: u64) {
        if term / FORK_TERMS <= self.meta.timed_term / FORK_TERMS {
            return;
        }
        // Only log 0 has lost-writes files.
        if self.shard() == 0 {
            self.deletions.forks.insert(term, self.meta.version);
        }

        let last_token = self.meta.last_token;
        if self.level().forks_by_timeline {
            self.begin_timeline(term);
        } else {
            self.begin_timeline_below_version_8(term);
        }
        debug_assert!(self.meta.last_token >= last_token, "a fork never lowers the fencing tokens (R195)");
    }

    /// Applies a fork, with tokens that also exceed those of earlier forks that it does not know.
    fn begin_timeline(&mut self, term: u64) {
        inject!(TakeoverReusesTokens => return);
        self.meta.sessions.begin_fork(self.meta.last_token, true);
        self.end_membership_at_fork();

        let time_ms = self.meta.time_ms;
        let first = first_token_of(term);
        let last = self.meta.last_token.max(time_ms * 1000);
        inject!(ForkRepeatsTokens => {
            self.meta.last_token = last + TAKEOVER_TOKENS;
            return;
        });

        let is_term_ahead = first >= time_ms * 1000 + TAKEOVER_TOKENS;
        let are_tokens_plausible = last < first_token_of(fork_term_at(time_ms + SKEW_MS_MAX));
        let skipped = if is_term_ahead && are_tokens_plausible {
            // `last` exceeds `first` if this shard has already got tokens of the new timeline from another
            // one.
            FORK_TERMS / 8
        } else {
            // A clock is wrong, so the term does not show that the tokens exceed those of the old timeline.
            TAKEOVER_TOKENS
        };
        self.meta.last_token = first.max(last + skipped);
    }

    /// Applies a fork by the rule of cluster version 7, which orders it only after its own ancestors.
    fn begin_timeline_below_version_8(&mut self, term: u64) {
        self.meta.sessions.begin_fork(self.meta.last_token, false);

        let is_takeover = term / TAKEOVER_TERMS > self.meta.timed_term / TAKEOVER_TERMS;
        if is_takeover && self.level().supports_regions {
            inject!(TakeoverReusesTokens => return);
            self.meta.last_token = self.meta.last_token.max(self.meta.time_ms * 1000) + TAKEOVER_TOKENS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DATABASES_DEFAULT;

    const NOW_MS: u64 = 1_800_000_000_000;

    /// The last token after a restore at `time_ms`, of a state that had `last_token`.
    fn restored(level: u16, last_token: u64, time_ms: u64) -> u64 {
        let mut state = Keyspace::new(DATABASES_DEFAULT);
        (state.meta.level, state.meta.last_token, state.meta.time_ms) = (level, last_token, time_ms);
        state.prepare_tokens_for_fork(fork_term_at(time_ms));
        state.skip_tokens_after_fork(fork_term_at(time_ms));
        state.meta.last_token
    }

    #[test]
    fn an_active_active_takeover_exceeds_an_unknown_fork_from_cluster_version_8() {
        let [old, new] = [7, 8].map(|level| {
            let mut state = Keyspace::new(DATABASES_DEFAULT);
            (state.meta.level, state.meta.time_ms) = (level, NOW_MS);
            state.skip_tokens_of_lost_region();
            state.meta.last_token
        });
        assert_eq!(old, NOW_MS * 1000 + TAKEOVER_TOKENS);
        assert!(new > restored(8, 0, NOW_MS - 1000));
    }

    #[test]
    fn an_old_backup_gets_higher_tokens_than_all_earlier_forks() {
        let second = restored(8, restored(8, 0, NOW_MS), NOW_MS + 1000);
        for level in 6..=8 {
            let third = restored(level, 0, NOW_MS + 2000);
            assert!(second + 1_000_000 < third && third < restored(8, 0, NOW_MS + 3000), "{level}");
        }
        assert_eq!(
            restored(8, second, NOW_MS - 3_600_000),
            second + TAKEOVER_TOKENS,
            "a clock that is behind"
        );
    }
}
