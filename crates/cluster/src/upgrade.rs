//! Rolling upgrades: the cluster version (`level` in the code) is raised once every member's binary supports
//! a newer one.
//!
//! Until then, nothing is written that the older release cannot read, so each node can be downgraded. A
//! member that is down blocks the upgrade, because its version on return is unknown.

use std::sync::Mutex;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_replica::{NOT_LEADING, NodeId, Outcome, RaftView};

use crate::log_versions::LogLockRequests;
use crate::membership::Inner;

/// How long a request waits for a new leader to apply its log.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `QUORATE UPGRADE NOW` waits for the other logs to follow log 0.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The leader's state of a pending upgrade.
#[derive(Default)]
pub(crate) struct Upgrade {
    /// How long all members must support a newer cluster version first. `None` waits for an operator.
    pub(crate) after: Mutex<Option<Duration>>,
    /// Since when they have supported it, as far as this leader knows.
    since: Mutex<Option<Instant>>,
    /// A term, and the last log index when its leader first checked. Until that index is applied, the leader
    /// does not know the cluster version or which nodes may join (R88).
    term_start: Mutex<Option<(u64, u64)>>,
    pub(crate) lock_requests: LogLockRequests,
}

impl Inner {
    /// Whether this leader has applied all entries that were in its log when its term began.
    pub(crate) fn has_applied_earlier_terms(&self, view: &RaftView) -> bool {
        let mut begun = self.upgrade.term_start.lock().expect("not poisoned");
        let end = match *begun {
            Some((term, end)) if term == view.term => end,
            _ => begun.insert((view.term, view.last)).1,
        };
        self.consensus().own_probe().applied >= end
    }

    /// Waits until this leader has applied the entries of earlier terms.
    pub(crate) async fn catch_up(&self) -> Result<RaftView, Outcome> {
        let began = Instant::now();
        loop {
            let view = self.consensus().view();
            if !view.is_leader {
                return Err(Self::not_leader(&view));
            }
            if self.has_applied_earlier_terms(&view) {
                return Ok(view);
            }
            if began.elapsed() > APPLY_TIMEOUT {
                return Err(Outcome::Failed(
                    "the leader still reads its log: try again in a moment".to_owned(),
                ));
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    }

    /// The highest cluster version that all members support. The error explains why it is not newer than the
    /// current one.
    async fn next_level(&self, view: &RaftView) -> Result<u16, String> {
        let (consensus, identity) = (self.consensus(), self.consensus().identity());
        let (level, newest) = (consensus.level(), identity.max_level());
        if newest <= level {
            return Err("the newest that the leader's version knows".to_owned());
        }
        let (mut next, mut older, mut silent) = (newest, Vec::new(), Vec::new());
        for &id in view.members.keys().filter(|id| **id != identity.node_id()) {
            if consensus.probe(id).await.is_err() && !is_injected(Bug::UpgradeWithoutAllMembers) {
                silent.push(id);
                continue;
            }
            let knows = identity.max_level_of(id);
            next = next.min(knows);
            if knows <= level {
                older.push(id);
            }
        }
        if !silent.is_empty() {
            return Err(format!(
                "{} must answer first, or be removed: its version is not known",
                nodes(&silent)
            ));
        }
        if !older.is_empty() && !is_injected(Bug::UpgradeWithoutAllMembers) {
            return Err(format!("{} must be started with a newer version first", nodes(&older)));
        }
        Ok(if is_injected(Bug::UpgradeWithoutAllMembers) { newest } else { next })
    }

    /// Raises the cluster version once all members have supported a newer one for `upgrade-after`.
    pub(crate) async fn check_upgrade(&self) {
        let view = self.consensus().view();
        let waits = view.is_leader && self.consensus().level() < self.consensus().identity().max_level();
        let next = if waits && self.has_applied_earlier_terms(&view) {
            self.next_level(&view).await.ok()
        } else {
            None
        };
        let Some(next) = next else {
            *self.upgrade.since.lock().expect("not poisoned") = None;
            return;
        };
        match self.time_left() {
            Some(Duration::ZERO) => match self.raise().await {
                Ok(level) => tracing::info!(
                    level,
                    "upgraded the cluster version: nodes can no longer be downgraded to a release that does \
                     not support it"
                ),
                Err(why) => tracing::warn!("could not upgrade the cluster version yet: {why:?}"),
            },
            left => {
                let mut since = self.upgrade.since.lock().expect("not poisoned");
                if since.is_none() {
                    *since = Some(Instant::now());
                    tracing::info!(
                        next,
                        ?left,
                        "all nodes support a newer cluster version: QUORATE UPGRADE shows when it will be \
                         activated"
                    );
                }
            }
        }
    }

    /// The time until the cluster version is raised automatically, or `None` if that is disabled.
    fn time_left(&self) -> Option<Duration> {
        let after = (*self.upgrade.after.lock().expect("not poisoned"))?;
        let since = *self.upgrade.since.lock().expect("not poisoned");
        Some(after.saturating_sub(since.map_or(Duration::ZERO, |since| since.elapsed())))
    }

    /// Raises the cluster version. Holds the membership lock while it checks and raises, so that no node with
    /// an older binary can join in between (R88).
    async fn raise(&self) -> Result<u16, Outcome> {
        let _one = self.change_lock.lock().await;
        let view = self.catch_up().await?;
        let next = self.next_level(&view).await.map_err(Outcome::Failed)?;
        match self.propose_raise(self.consensus(), view.term, next).await {
            Ok(()) => {}
            Err(why) if why == NOT_LEADING => return Err(Self::not_leader(&self.consensus().view())),
            Err(why) => return Err(Outcome::Failed(why)),
        }

        // Keep the lock until the entry is applied. A joining node waits for that, or for a new leader, which
        // first applies its whole log.
        while self.consensus().level() < next {
            clock::sleep(POLL_INTERVAL).await;
            let now = self.consensus().view();
            if !now.is_leader || now.term != view.term {
                return Err(Self::not_leader(&now));
            }
        }
        Ok(next)
    }

    /// Waits for the other logs, so that the caller's next command meets `level` in each. Returns the reply.
    async fn until_logs_follow(&self, level: u16) -> String {
        let began = Instant::now();
        while let Some(log) = self.log_below(level) {
            if began.elapsed() > FOLLOW_TIMEOUT {
                return format!(
                    "level {level} is in force, but not yet in log {log}: it follows when it has a leader, \
                     and its transactions have ended"
                );
            }
            clock::sleep(POLL_INTERVAL).await;
        }
        format!("level {level} is in force")
    }

    /// `QUORATE UPGRADE`: reports the current and pending cluster version. With `now`, raises it immediately.
    pub(crate) async fn upgrade(&self, now: bool) -> Outcome {
        let view = match self.catch_up().await {
            Ok(view) => view,
            Err(outcome) => return outcome,
        };
        let level = self.consensus().level();
        let next = match self.next_level(&view).await {
            Ok(next) => next,
            Err(why) if now && level < self.consensus().identity().max_level() => {
                return Outcome::Failed(format!("the cluster stays at level {level}: {why}"));
            }
            Err(why) => return Outcome::Done(format!("level {level}: {why}")),
        };
        if now {
            return match self.raise().await {
                Ok(level) => Outcome::Done(self.until_logs_follow(level).await),
                Err(outcome) => outcome,
            };
        }
        let when = match self.time_left() {
            Some(left) => format!("in {} s by itself, or at once with QUORATE UPGRADE NOW", left.as_secs()),
            None => "with QUORATE UPGRADE NOW".to_owned(),
        };
        Outcome::Done(format!(
            "level {level}: all nodes know level {next}, which comes into force {when}; until then each node \
             can go back to the version that it had"
        ))
    }
}

fn nodes(ids: &[NodeId]) -> String {
    let numbers: Vec<String> = ids.iter().map(u64::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, numbers.join(", "))
}
