//! The takeover without an operator. It needs an arbiter, whose lease stops the primary region first (R176).

use std::time::Duration;

use quorate_env::clock;
use quorate_inject::inject;

use super::RETRY_INTERVAL;
use crate::membership::{Cluster, Inner};
use crate::regions::LEASE;

/// After this much silence, the primary region may be serving without an arbiter, so only an operator can
/// take over.
const AUTOMATIC_SILENCE_MAX: Duration = Duration::from_secs(60);

impl Cluster {
    /// With an arbiter: takes over once the leader has been silent for a whole lease. Runs as long as the
    /// node.
    pub(in crate::regions) async fn take_over_when_silent(self) {
        let mut reported = None;
        loop {
            clock::sleep(RETRY_INTERVAL).await;
            let failure = self.inner.take_over_if_silent().await.err();

            let warning = failure
                .map(|why| format!("the primary region is silent, but this one has not taken over: {why}"));
            if let Some(text) = &warning
                && warning != reported
            {
                tracing::warn!("{text}");
            }
            self.set_process_warning("automatic takeover", warning.clone());
            reported = warning;
        }
    }
}

impl Inner {
    /// Makes one attempt if a takeover is due. The error says why a due takeover has not happened.
    async fn take_over_if_silent(&self) -> Result<(), String> {
        let (silence, lag_ms) = self.silence_and_lag_ms();
        if silence < LEASE || !self.may_take_over(&self.consensus().view()) {
            return Ok(());
        }

        let has_heard_recently = lag_ms.is_some() && silence <= AUTOMATIC_SILENCE_MAX;
        if !has_heard_recently && !self.has_unfinished_takeover() {
            return Err(
                "this node has not heard from it in the last minute: see QUORATE REGION TAKEOVER".to_owned()
            );
        }
        if self.exceeds_loss_max(lag_ms.unwrap_or(0)) {
            return Err("this region lagged by more than region-loss-max".to_owned());
        }

        self.attempt_takeover(&self.survey_own_region().await, true).await
    }

    /// The age of the leader's last report, and the lag in that report, if there was one.
    fn silence_and_lag_ms(&self) -> (Duration, Option<u64>) {
        let heard = self.regions.heard();
        (heard.report_at.elapsed(), heard.report.as_ref().map(|report| report.lag_ms()))
    }

    /// Whether a takeover with this lag would lose more writes than the operator allows.
    fn exceeds_loss_max(&self, lag_ms: u64) -> bool {
        inject!(TakeoverIgnoresLag => return false);
        u128::from(lag_ms) > self.regions.config.region_loss_max().as_millis()
    }
}
