//! Raft timeouts, and the subset on which all members must agree.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The part of [`Timing`] that members compare. The leader lease follows the shortest values among them (R3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SharedTiming {
    /// The heartbeat interval in milliseconds.
    pub heartbeat: u32,
    /// The minimum election timeout in milliseconds.
    pub election_min: u32,
    /// The maximum election timeout in milliseconds.
    pub election_max: u32,
    /// The clock drift bound in parts per million.
    pub drift: u32,
}

impl Timing {
    /// How long a restarted voter must not vote, so that every lease that it has granted with this timing has
    /// ended.
    pub(crate) fn silence_after_restart(&self) -> Duration {
        self.election.1.mul_f64(1.0 + self.drift)
    }

    /// The values that all members must share.
    #[must_use]
    pub fn shared(&self) -> SharedTiming {
        let ms = |time: std::time::Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        SharedTiming {
            heartbeat: ms(self.heartbeat),
            election_min: ms(self.election.0),
            election_max: ms(self.election.1),
            drift: (self.drift * 1e6).round() as u32,
        }
    }
}

impl SharedTiming {
    /// The lease that a leader with this timing may derive from an acknowledgement of `voter`.
    pub(crate) fn lease_from(&self, voter: &Self) -> Duration {
        let promised_ms = self.election_max.min(voter.election_max);
        let ns_per_ms = 1_000_000_u32.saturating_sub(self.drift.max(voter.drift));
        Duration::from_nanos(u64::from(promised_ms) * u64::from(ns_per_ms))
    }

    /// Lists each parameter in which `other` differs, with both values. Empty if they are equal.
    #[must_use]
    pub fn differences(&self, other: &Self) -> String {
        let pairs = self.values().into_iter().zip(other.values());
        let different = pairs.filter(|((_, own), (_, others))| own != others);
        let texts: Vec<_> =
            different.map(|((name, own), (_, others))| format!("{name} {others} instead of {own}")).collect();
        texts.join(", ")
    }

    fn values(&self) -> [(&'static str, String); 4] {
        [
            ("heartbeat-interval", self.heartbeat.to_string()),
            ("election-timeout-min", self.election_min.to_string()),
            ("election-timeout-max", self.election_max.to_string()),
            ("clock-drift", (f64::from(self.drift) / 1e6).to_string()),
        ]
    }
}

impl fmt::Display for SharedTiming {
    /// Formats the values as command-line flags.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (name, value)) in self.values().iter().enumerate() {
            write!(f, "{}--set {name}={value}", if i == 0 { "" } else { " " })?;
        }
        Ok(())
    }
}

/// The Raft timeouts. They are configured per node, and should be the same on all nodes of a cluster.
#[derive(Debug, Clone)]
pub struct Timing {
    /// The heartbeat interval.
    pub heartbeat: Duration,
    /// The minimum and maximum election timeout. The maximum is also the leader lease: a follower waits that
    /// long without a leader, and then a random time in this range, before it campaigns.
    pub election: (Duration, Duration),
    /// The maximum difference between the rates of two clocks, as a fraction (0.01 is 1 %).
    pub drift: f64,
    /// A write or read that has no reply after this long fails (R14).
    pub write_timeout: Duration,
    /// A larger step of the wall clock is logged and ignored (R2).
    pub clock_step_max: Duration,
    /// Whether the leader serves reads under its leader lease, without a round trip. This requires a clock
    /// that never stops (R3).
    pub lease_reads: bool,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(30),
            election: (Duration::from_millis(120), Duration::from_millis(180)),
            drift: 0.05,
            write_timeout: Duration::from_secs(5),
            clock_step_max: Duration::from_secs(1),
            lease_reads: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_name_both_values() {
        let ours = Timing::default().shared();
        assert_eq!(ours.differences(&ours), "");
        let theirs = SharedTiming { election_max: 400, drift: 100_000, ..ours };
        let text = ours.differences(&theirs);
        assert_eq!(text, "election-timeout-max 400 instead of 180, clock-drift 0.1 instead of 0.05");
        assert!(theirs.to_string().ends_with("--set election-timeout-max=400 --set clock-drift=0.1"));
    }
}
