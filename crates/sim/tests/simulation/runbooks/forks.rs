//! The procedures that start a timeline: a takeover, `QUORATE RECOVER`, `quorate recover` and
//! `quorate restore`.

use std::io;
use std::path::Path;
use std::time::Duration;

use quorate_env::Env;
use quorate_replica::Secret;
use quorate_replica::recovery::predecessor::Predecessor;
use quorate_replica::recovery::{restore, unsafe_recovery};
use quorate_sim::checkers::Promise;

use super::super::DATA;
use super::hosts::name;
use super::{MS, Operator, SECOND, other};

/// How long the operator waits for an automatic takeover.
const AUTOMATIC_TAKEOVER_TIME: Duration = Duration::from_secs(14);
const TOOL_TIMEOUT: Duration = Duration::from_secs(10);

/// `quorate recover --accept-loss`.
async fn recover(env: Env) -> io::Result<()> {
    unsafe_recovery::lock(&env, Path::new(DATA))?;
    unsafe_recovery::accept_loss(&env, Path::new(DATA), None).await.map(drop)
}

/// `quorate recover --accept-loss --replace`.
async fn recover_and_replace(env: Env) -> io::Result<()> {
    let dir = Path::new(DATA);
    unsafe_recovery::lock(&env, dir)?;
    let predecessor = Predecessor::named_by_operator(&env, dir)?;
    unsafe_recovery::accept_loss_replacing(&env, dir, None, Some(predecessor)).await.map(drop)
}

impl Operator {
    /// The node has reported that a fork has succeeded.
    fn trust(&mut self, n: usize) {
        self.history.begin_epoch(self.hosts[n].timeline);
        self.primary = self.hosts[n].region;
    }

    pub(super) fn take_over(&mut self) {
        let (lost, standby) = (self.region(self.primary), self.region(other(self.primary)));
        let line = format!("QUORATE REGION TAKEOVER {}", self.primary);
        self.lose(&lost);
        // The nodes that were down may have missed a takeover or new members, so they usually get the
        // command.
        let stale = Vec::from_iter(standby.iter().copied().filter(|n| !self.is_running(*n)));
        let targets = if stale.is_empty() || self.one_in(4) { &standby } else { &stale };
        standby.iter().for_each(|n| self.start(*n));
        if self.arbiter.is_some() && self.rng.bool() {
            let since = self.now();
            let has_written =
                |this: &Self, n: &usize| this.history.latest(*n).is_some_and(|write| write.sent > since);
            if self.run_until(AUTOMATIC_TAKEOVER_TIME, |this| standby.iter().any(|n| has_written(this, n))) {
                self.primary = other(self.primary);
                return;
            }
        }
        for _ in 0..if self.one_in(4) { 2 } else { 1 } {
            self.wait(0..1500);
            self.insist(targets, &line).into_iter().for_each(|(n, _)| self.trust(n));
        }
    }

    /// Sends a takeover or a recovery to any node, in whatever state the cluster is.
    pub(super) fn false_alarm(&mut self) {
        let Some(n) = self.pick_running(&self.active()) else { return };
        if self.one_in(4) {
            self.end_background_faults();
            self.stop(n);
            self.note(format!("{}> quorate recover --accept-loss", name(n)));
            if self.run_tool(n, TOOL_TIMEOUT, recover).is_none() {
                self.start(n);
            } else if !self.start_first_node(n) {
                self.restore();
            }
        } else if self.rng.bool() {
            let line = format!("QUORATE REGION TAKEOVER {}", other(self.hosts[n].region));
            self.call(n, &line).into_iter().for_each(|_| self.trust(n));
        } else {
            self.is_healed = false;
            self.accept_loss(&[n]);
        }
    }

    /// Makes all hosts fail except a minority of the primary region, and perhaps some of the standby. Returns
    /// the survivors.
    fn lose_majority(&mut self) -> Vec<usize> {
        let (primary, standby) = (self.region(self.primary), self.region(other(self.primary)));
        let mut survivors =
            Vec::from_iter(self.pick(&primary).filter(|_| primary.len() > 1 || standby.is_empty()));
        match self.rng.u8(..3) {
            0 => survivors.extend(&standby),
            1 if !survivors.is_empty() => {}
            _ => survivors = self.pick(&standby).map_or(survivors, |n| vec![n]),
        }
        self.lose(&Vec::from_iter(self.active().into_iter().filter(|n| !survivors.contains(n))));
        survivors
    }

    pub(super) fn recover_online(&mut self) {
        let survivors = self.lose_majority();
        survivors.iter().for_each(|n| self.start(*n));
        self.wait(500..2000);
        let Some(n) = self.accept_loss(&survivors) else { return };
        if self.one_in(4) {
            self.accept_loss(&survivors);
        }
        self.rebuild(n, &survivors);
    }

    /// Runs `QUORATE RECOVER ACCEPT-LOSS` with all other members. Returns the host that has reported a
    /// recovered log.
    fn accept_loss(&mut self, survivors: &[usize]) -> Option<usize> {
        self.run_until(3 * SECOND, |this| survivors.iter().all(|n| this.view(*n).is_some()));
        let view = survivors.iter().filter_map(|n| self.view(*n)).max_by_key(|view| view.last)?;
        let is_lost = |id: &u64| survivors.iter().all(|n| self.id_in(&view, *n) != Some(*id));
        let lost = Vec::from_iter(view.members.keys().copied().filter(is_lost));
        self.expect_removal(&lost);
        let ids: String = lost.iter().map(|id| format!(" {id}")).collect();
        self.history.is_forcing = true;
        let done = self.insist(survivors, &format!("QUORATE RECOVER ACCEPT-LOSS{ids}"));
        self.history.is_forcing = false;
        let (n, _) = done.filter(|(_, logs)| logs.as_array().is_some_and(|logs| !logs.is_empty()))?;
        self.trust(n);
        let leader = survivors.iter().find(|n| self.view(**n).is_some_and(|view| view.is_leader));
        self.primary = self.hosts[*leader.unwrap_or(&n)].region;
        Some(n)
    }

    /// After a recovery: usually adds new nodes, and only sometimes makes sure that the lost ones stay down.
    fn rebuild(&mut self, n: usize, survivors: &[usize]) {
        if self.one_in(4) {
            self.active().into_iter().filter(|n| !survivors.contains(n)).for_each(|n| self.destroy(n));
        }
        if !self.one_in(4) {
            self.join(self.primary, 2, n);
        }
    }

    /// Runs an offline command on a host whose node is down. The command is killed after `limit`.
    fn run_tool<T: 'static>(
        &mut self,
        n: usize,
        limit: Duration,
        tool: impl AsyncFnOnce(Env) -> io::Result<T> + 'static,
    ) -> Option<T> {
        let task = self.world.start(self.hosts[n].sim.machine(), async move |env| tool(env).await);
        self.run_until(limit, |_| task.is_finished());
        self.kill(n);
        task.take()?.inspect_err(|error| self.note(format!("{}: {error}", name(n)))).ok()
    }

    pub(super) fn recover_offline(&mut self) {
        let survivors = self.lose_majority();
        if !self.recover_directory(&survivors) {
            self.restore();
        }
    }

    /// Runs `quorate recover --accept-loss` on the most recent of these data directories, or by mistake on
    /// another one.
    pub(super) fn recover_directory(&mut self, survivors: &[usize]) -> bool {
        self.recover_one_of(survivors, true)
    }

    pub(super) fn recover_one_of(&mut self, survivors: &[usize], may_err: bool) -> bool {
        self.end_background_faults();
        survivors.iter().for_each(|n| self.stop(*n));
        let inspect = async |env: Env| unsafe_recovery::inspect(&env, Path::new(DATA));
        let found = Vec::from_iter(
            survivors.iter().filter_map(|n| Some((self.run_tool(*n, TOOL_TIMEOUT, inspect)?.last, *n))),
        );
        let chosen = if may_err && self.one_in(4) { self.rng.choice(found) } else { found.into_iter().max() };
        let Some((_, n)) = chosen else { return false };
        self.scan_disk(n);
        self.note(format!("{}> quorate recover --accept-loss", name(n)));
        if self.one_in(3) {
            // The first run is interrupted, or finishes and is repeated.
            let limit = MS * self.rng.u32(1..60);
            self.run_tool(n, limit, recover);
        }
        let serves = self.run_tool(n, TOOL_TIMEOUT, recover).is_some() && self.start_first_node(n);
        // A fenced directory is refused, and so is one that reaches a later timeline.
        if !serves && self.is_intact() {
            self.history.report(Promise::Heals, &format!("quorate recover fails on {}", name(n)));
        }
        serves
    }

    /// After a restore of volumes: stops all nodes, continues from one data directory, and sets the others
    /// aside.
    pub(super) fn recover_restored_directory(&mut self) {
        let mut usable =
            self.hosts_where(|host| !host.is_retired && !host.is_damaged && host.member.is_some());
        usable.retain(|n| !self.read_disk(*n).is_empty() && self.has_data(*n));
        let Some(n) = self.pick(&usable) else { return self.restore() };
        self.hosts_where(|host| !host.is_destroyed)
            .into_iter()
            .filter(|other| *other != n)
            .for_each(|other| self.destroy(other));
        self.continue_from(n);
    }

    /// Starts a new timeline from the data directory of a host, whatever its history is.
    pub(super) fn continue_from(&mut self, n: usize) {
        self.kill(n);
        self.wait(500..2000);

        self.note(format!("{}> quorate recover --accept-loss --replace", name(n)));
        if self.run_tool(n, TOOL_TIMEOUT, recover_and_replace).is_none() || !self.start_first_node(n) {
            self.history
                .report(Promise::Heals, &format!("the restored volume of {} does not serve", name(n)));
        }
    }

    /// Restores the most recent backups, or older ones, on a new host. A restore does not stop the old nodes,
    /// so the operator does.
    pub(super) fn restore(&mut self) {
        self.end_background_faults();
        let mut chains = self.backups.chains();
        let Some(chain) = (if self.one_in(4) { self.rng.choice(chains) } else { chains.pop() }) else {
            return;
        };
        self.hosts_where(|host| !host.is_destroyed).into_iter().for_each(|n| self.destroy(n));
        self.wait(500..2000);
        let n = self.add_host(self.primary);
        self.restore_on(n, &chain, None);
    }

    /// Restores at the address of a member, with the old secret. The new cluster must fence the other
    /// members.
    pub(super) fn restore_in_place(&mut self) {
        self.heal();
        // A node that was given up earlier may not know that address.
        self.hosts_where(|host| host.is_retired && !host.is_destroyed)
            .into_iter()
            .for_each(|n| self.destroy(n));
        let (Some(n), Some(chain)) = (self.pick(&self.active()), self.backups.chains().pop()) else { return };
        let secret = self.secret_of(n);
        self.lose_disk(n);
        self.lose(&Vec::from_iter(self.active().into_iter().filter(|host| *host != n)));
        self.restore_on(n, &chain, secret.as_ref());
        self.heal();
    }

    /// Runs `quorate restore`, and sometimes again, which must be refused. Then starts the node.
    fn restore_on(&mut self, n: usize, chain: &str, replaced: Option<&Secret>) {
        self.note(format!("{}> quorate restore --cluster {chain}", name(n)));
        for is_first in [true, false].into_iter().take(self.rng.usize(1..=2)) {
            let (state, predecessor) = (
                self.backups.load(chain),
                replaced.cloned().map(|secret| Predecessor::with_secret(secret).with_chain(chain)),
            );
            let tool = async move |env: Env| {
                restore::restore_replacing(&env, state?, Path::new(DATA), predecessor).await
            };
            if self.run_tool(n, TOOL_TIMEOUT, tool).is_some() != is_first {
                let what = if is_first { "fails" } else { "overwrites a data directory" };
                self.history.report(Promise::Restorable, &format!("the restore of chain {chain} {what}"));
            }
        }
        if !self.start_first_node(n) {
            self.history.report(Promise::Heals, "the restored node does not serve");
        }
    }

    /// Starts the only member of a new cluster, and returns whether it serves.
    fn start_first_node(&mut self, n: usize) -> bool {
        self.hosts.iter_mut().for_each(|host| host.may_be_removed = true);
        (self.has_same_members, self.history.is_forcing) = (false, true);
        self.hosts[n].line.join.clear();
        self.start(n);
        let serves = self.run_until(TOOL_TIMEOUT, |this| this.is_serving(n));
        self.history.is_forcing = false;
        if serves {
            self.trust(n);
            self.rebuild(n, &[n]);
        }
        serves
    }
}
