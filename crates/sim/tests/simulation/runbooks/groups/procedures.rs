//! The runbooks of `docs/operations/active-active.md`.

use std::io;
use std::path::Path;

use quorate_env::{Env, Op};
use quorate_replica::recovery::point_in_time::{self, RecoverySource, RecoveryTarget};
use quorate_replica::recovery::{restore, unsafe_recovery};
use quorate_sim::checkers::Promise;

use super::super::super::DATA;
use super::{NAMES, Operator, PATIENCE, SECOND, SECRETS};

impl Operator {
    pub(super) fn run_procedure(&mut self) {
        let r = self.rng.usize(..self.regions.len());
        self.disturb();
        self.heal();
        self.wait(300..1500);
        match self.rng.u8(..11) {
            0 => self.take_over_from_live_region(r),
            1 => self.lose_disks(r),
            2 | 3 => self.recover(r),
            4 => self.roll_back(r),
            5 => self.restore(r),
            6 => self.change_addresses(r),
            7 => self.rotate_secret(),
            8 => self.switch(r),
            9 => self.move_home(r),
            _ => self.remove_and_add(r),
        }
    }

    /// A fault that needs no operator.
    fn disturb(&mut self) {
        let r = self.rng.usize(..self.regions.len());
        match self.rng.u8(..4) {
            0 => self.cut_off(r),
            1 => self.machines(r).into_iter().for_each(|machine| self.world.power_loss(machine)),
            2 => self.rng.choice(self.machines(r)).into_iter().for_each(|machine| self.world.crash(machine)),
            _ => {}
        }
        self.wait(500..5000);
    }

    /// Cuts a region off from all others, or from one, so that the others may have different parts of its
    /// writes.
    fn cut_off(&mut self, r: usize) {
        self.note(format!("{} is cut off", NAMES[r]));
        for other in (0..self.regions.len()).filter(|other| *other != r) {
            self.world.network().partition(&self.machines(r), &self.machines(other));
            self.wait(0..600);
        }
    }

    fn sometimes_cut_off(&mut self, r: usize) {
        if self.rng.bool() {
            self.cut_off(r);
            self.wait(0..4000);
        }
    }

    fn take_over(&mut self, r: usize) {
        let stays = (r + self.rng.usize(1..self.regions.len())) % self.regions.len();
        let line = format!("QUORATE REGION TAKEOVER {}", NAMES[r]);
        self.note(format!("{}> {line}", NAMES[stays]));
        self.repeat(stays, &line, |reply| {
            reply.as_error().is_none_or(|error| error.contains("there is no region"))
        });
        self.primary = if self.primary == r { stays } else { self.primary };
        self.home = if self.home == r { self.primary } else { self.home };
        self.wait(0..2000);
    }

    /// Joins a region that is no member, and replays its lost-writes file in the primary region.
    fn join_again(&mut self, r: usize) {
        self.world.network().heal();
        self.start_all(r);
        self.wait(0..3000);
        self.regions[r].has_clients = false;
        let tried = self.join(r);
        let files_of = |n: usize| {
            let disk = self.world.disk(self.machines(r)[n]);
            let names = disk.list(DATA).into_iter().filter(|name| name.starts_with("lost-writes-"));
            Vec::from_iter(names.map(|name| disk.read(Path::new(DATA).join(name)).expect("it is listed")))
        };
        // An attempt that fails on one node may have begun the join. Only that node is certain to have saved
        // the writes.
        let nodes = tried.into_iter().rev();
        let files = nodes.map(files_of).find(|files| !files.is_empty()).unwrap_or_default();

        self.share();
        self.repeat(self.home, "HLEN home:writes", |reply| reply.as_error().is_none());
        if let Err(error) = files.iter().try_for_each(|file| self.replay(file)) {
            self.report(Promise::Heals, format!("the replay fails: {error}"));
        }

        // Each node has saved its own file.
        for disk in Vec::from_iter(self.machines(r).into_iter().map(|machine| self.world.disk(machine))) {
            let files = disk.list(DATA).into_iter().filter(|name| name.starts_with("lost-writes-"));
            let removals = files.map(|name| Op::Remove { path: Path::new(DATA).join(name) });
            disk.apply(&Vec::from_iter(removals.chain([Op::SyncDir { path: DATA.into() }])))
                .expect("they are listed");
        }
    }

    /// The region goes on serving its clients until it learns of its removal.
    fn take_over_from_live_region(&mut self, r: usize) {
        self.cut_off(r);
        self.take_over(r);
        self.join_again(r);
    }

    fn wipe(&mut self, r: usize) {
        self.kill_all(r);
        self.ledger.destroy(r);
        self.regions[r].has_clients = false;
        self.machines(r)
            .into_iter()
            .for_each(|machine| self.world.disk(machine).clear(DATA).expect("no node runs"));
    }

    /// The nodes start empty at their addresses, before anybody has noticed.
    pub(crate) fn lose_disks(&mut self, r: usize) {
        self.sometimes_cut_off(r);
        self.note(format!("{} loses its disks", NAMES[r]));
        self.wipe(r);
        self.world.network().heal();
        (0..self.regions[r].hosts.len()).for_each(|n| self.start_empty(r, n));
        self.wait(2000..4000);
        self.take_over(r);
        self.join_again(r);
    }

    /// Runs an offline command on the first host of a region.
    fn run_tool<T: 'static>(
        &mut self,
        r: usize,
        tool: impl AsyncFnOnce(Env) -> io::Result<T> + 'static,
    ) -> Option<T> {
        let machine = self.machines(r)[0];
        let task = self.world.start(machine, async move |env| tool(env).await);
        self.run_until(PATIENCE, |_| task.is_finished());
        self.world.crash(machine);
        self.regions[r].hosts[0].line.join.clear();
        let result = task.take().unwrap_or(Err(io::ErrorKind::TimedOut.into()));
        result
            .map_err(|error| {
                self.report(Promise::Heals, format!("an offline command in {} fails: {error}", NAMES[r]))
            })
            .ok()
    }

    /// Only one node survives, which may have missed writes that the region has sent.
    pub(crate) fn recover(&mut self, r: usize) {
        let (size, survivor) = (self.regions[r].hosts.len(), self.machines(r)[0]);
        self.sometimes_cut_off(r);
        if size > 1 {
            self.world.crash(survivor);
            self.wait(0..3000);
        }
        self.kill_all(r);
        if size > 1 {
            self.ledger.destroy(r);
        }
        self.regions[r].hosts.truncate(1);
        if size > 1 && self.rng.bool() {
            self.start(r, 0);
            self.run_for(2 * SECOND);
            let others = self.regions[r].hosts[0].sim.with_cluster(&self.world, |cluster| {
                String::from_iter(
                    cluster
                        .view()
                        .members
                        .keys()
                        .filter(|id| **id != cluster.node_id())
                        .map(|id| format!(" {id}")),
                )
            });
            self.insist(r, &format!("QUORATE RECOVER ACCEPT-LOSS{}", others.unwrap_or_default()));
        } else {
            self.note(format!("{}> quorate recover --accept-loss", NAMES[r]));
            self.run_tool(r, async |env| {
                unsafe_recovery::lock(&env, Path::new(DATA))?;
                unsafe_recovery::accept_loss(&env, Path::new(DATA), None).await.map(drop)
            });
            self.start(r, 0);
        }
        if self.rng.bool() {
            self.world.network().heal();
        }
        self.wait(2000..4000);
        self.take_over(r);
        self.join_again(r);
        self.create_cluster(r, size);
    }

    /// All disks of a region return to a snapshot of their volumes. Nothing on them shows that.
    pub(crate) fn roll_back(&mut self, r: usize) {
        self.kill_all(r);
        let images =
            Vec::from_iter(self.machines(r).into_iter().map(|machine| self.world.disk(machine).image(DATA)));
        self.ledger.copy(r);
        self.heal();
        self.wait(500..3000);
        self.kill_all(r);
        self.ledger.destroy(r);
        self.note(format!("{} is rolled back", NAMES[r]));
        for (machine, image) in self.machines(r).into_iter().zip(&images) {
            self.world.disk(machine).restore(DATA, image).expect("no node runs");
        }
        let is_cut_off = self.rng.u8(..4) > 0;
        if is_cut_off {
            self.cut_off(r);
        }
        self.start_all(r);
        self.wait(2000..6000);
        if self.rng.bool() {
            self.world.network().heal();
        }
        self.take_over(r);
        self.join_again(r);
    }

    /// A restore in the place of a region gives a plain cluster with its keys.
    fn restore(&mut self, r: usize) {
        let size = self.regions[r].hosts.len();
        self.kill_all(r);
        let state = self.run_tool(r, async |env| {
            point_in_time::state_at(&env, RecoverySource::Node(DATA.into()), RecoveryTarget::Newest)
        });
        let Some(state) = state else { return };
        self.wipe(r);
        self.regions[r].hosts.truncate(1);
        self.note(format!("{}> quorate restore", NAMES[r]));
        self.run_tool(r, async |env| restore::restore(&env, state, Path::new(DATA)).await.map(drop));
        self.regions[r].hosts[0].line.secret = None;
        self.start(r, 0);
        self.wait(2000..4000);
        self.take_over(r);
        self.insist(r, "FLUSHALL");
        self.create_cluster(r, size);
        self.join_again(r);
    }

    /// One region moves, or all do. Then they need an address from the operator.
    fn change_addresses(&mut self, r: usize) {
        let moved = if self.rng.u8(..3) == 0 { 0..self.regions.len() } else { r..r + 1 };
        for r in moved.clone() {
            self.note(format!("{} moves", NAMES[r]));
            for n in 0..self.regions[r].hosts.len() {
                let ip = self.new_address();
                self.regions[r].hosts[n].sim.move_to(&mut self.world, ip);
            }
        }
        for r in moved.clone() {
            let hosts = &mut self.regions[r].hosts;
            let buses = Vec::from_iter(hosts.iter().map(|host| host.sim.bus().to_string()));
            for host in hosts {
                host.line.join =
                    buses.iter().filter(|bus| **bus != host.sim.bus().to_string()).cloned().collect();
            }
            self.start_all(r);
        }
        self.wait(0..4000);
        for r in moved.skip(1) {
            let line = format!("QUORATE REGION JOIN {}", self.addresses_of(0));
            self.repeat(r, &line, |reply| {
                reply.as_error().is_none_or(|error| error.ends_with("active-active region"))
            });
        }
        self.heal();
    }

    fn rotate_secret(&mut self) {
        let old = self.config.pop().expect("the secret is the last parameter").1;
        let new = SECRETS[usize::from(old == SECRETS[0])];
        self.config.push(("region-secret", new));
        self.note("the secret is rotated".to_owned());
        for step in [[old, new], [new, old], [new, ""]] {
            let set = ["CONFIG", "SET", "region-secret", step[0], "region-secret-alternate", step[1]]
                .map(Into::into)
                .to_vec();
            for (r, n) in Vec::from_iter(
                self.regions.iter().enumerate().flat_map(|(r, it)| (0..it.hosts.len()).map(move |n| (r, n))),
            ) {
                self.regions[r].hosts[n].line.config.push(("region-secret", new));
                self.pipeline(r, n, std::slice::from_ref(&set));
                self.wait(0..500);
            }
        }
    }

    fn switch(&mut self, r: usize) {
        let through = self.rng.usize(..self.regions.len());
        self.insist(through, &format!("QUORATE REGION SWITCH {}", NAMES[r]));
        (self.home, self.primary) = (if self.home == self.primary { r } else { self.home }, r);
    }

    fn move_home(&mut self, r: usize) {
        self.insist(self.primary, &format!("QUORATE REGION WRITERS home: {}", NAMES[r]));
        self.home = r;
    }

    /// A planned removal loses nothing.
    fn remove_and_add(&mut self, r: usize) {
        let stays = (r + 1) % self.regions.len();
        self.switch(stays);
        self.move_home(stays);
        let others =
            Vec::from_iter(NAMES[..self.regions.len()].iter().copied().filter(|name| *name != NAMES[r]));
        self.insist(stays, &format!("QUORATE REGION WRITERS  {}", others.join(" ")));
        self.insist(stays, &format!("QUORATE REGION REMOVE {}", NAMES[r]));
        self.join_again(r);
    }
}
