//! Serving commands that wait, within the entry that made their keys ready (R17).

use std::sync::Arc;

use quorate_data::random::Random;

use crate::{
    command::{meter::Place, reach::named, reply::Reply, resolve_logged},
    entry::{
        apply::{Host, Replies},
        batch::{Args, BatchBuilder},
        fetch::{Left, Turn},
    },
    state::{
        changes::Effect,
        keyspace::Keyspace,
        waiters::{Release, Wait, Waiter, WaiterId, WaitsFor},
    },
};

/// What each replica knows of the element at hand.
pub(crate) struct Element {
    /// Its number in the entry.
    pub(crate) n: usize,
    /// The entry's seed.
    pub(crate) seed: u64,
    /// The node that it comes from, and its start; `None` if the entry is passed over.
    pub(crate) origin: Option<(u64, u64)>,
}

impl Element {
    /// The seed of the next command that is tried.
    fn next_seed(&self, tried: &mut u64) -> u64 {
        *tried += 1;
        Random::for_command(self.seed, self.n as u64, u64::MAX - *tried)
    }
}

impl Keyspace {
    /// How many commands wait in the whole cluster.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiters.len()
    }

    /// How many keys they wait for, and how many of these also tell when they go.
    #[must_use]
    pub fn waited_for(&self) -> (usize, usize) {
        self.waiters.key_counts()
    }

    /// Whether this command still waits.
    #[must_use]
    pub fn waits(&self, id: WaiterId) -> bool {
        self.waiters.contains(id)
    }

    /// The database and the arguments of a command that waits.
    #[must_use]
    pub fn waiting_line(&self, id: WaiterId) -> Option<(usize, Vec<&[u8]>)> {
        let waiter = self.waiters.number_of(id).and_then(|number| self.waiters.by_number(number))?;
        Some((waiter.db, waiter.args.iter().map(|arg| &**arg).collect()))
    }

    /// The commands that wait for clients of this start of a node.
    #[must_use]
    pub fn waiters_of(&self, node: u64, start: u64) -> Vec<WaiterId> {
        self.waiters.of_start(node, start).collect()
    }

    /// Whether commands wait for clients of an earlier start of a node: nobody does, really. The first batch of the
    /// new start drops them.
    #[must_use]
    pub fn has_waiters_before(&self, node: u64, start: u64) -> bool {
        self.waiters.before_start(node, start).next().is_some()
    }

    /// The nodes whose clients wait, each with its last start that has any.
    #[must_use]
    pub fn waiting_origins(&self) -> Vec<(u64, u64)> {
        self.waiters.origins()
    }

    /// Whether a key is worth a try for somebody who waits elsewhere: then a number that changes when it does.
    #[must_use]
    pub fn may_serve(&self, db: usize, key: &[u8], kind: WaitsFor) -> Option<u64> {
        let database = self.databases.get(db)?;
        let record = self.live(db, self.hash(key), key);
        let serves = kind.is_served_by(record.map(|record| &record.value), self.queue_time());
        serves.then(|| record.map_or(0, |record| record.version().max(database.swapped_version)))
    }

    /// Commands that need other shards now wait here no more. They have no answer: their nodes send them again.
    pub(crate) fn displace_waiters(&mut self) {
        let all: Vec<_> = self.waiters.iter().map(|(number, waiter)| (number, Arc::clone(waiter))).collect();
        for (number, waiter) in all {
            let args: Args<'_> = waiter.args.iter().map(|arg| &**arg).collect();
            if named(&args).is_some_and(|command| self.is_elsewhere(command, &args)) {
                self.forget(number);
                self.pass_on(&waiter);
                let mut batch = BatchBuilder::new();
                batch.command_by(waiter.user, waiter.db, &args);
                self.displaced.push((waiter.id, batch.finish_alone()));
            }
        }
    }

    /// Those since the last call, each alone in a payload.
    pub fn take_displaced(&mut self) -> Vec<(WaiterId, Vec<u8>)> {
        std::mem::take(&mut self.displaced)
    }

    /// Leaves a command waiting.
    pub(crate) fn wait(&mut self, id: WaiterId, db: usize, args: &Args<'_>, wait: Wait) {
        let waiter = Waiter::new(id, self.caller, db, args, wait);
        if waiter.kind == WaitsFor::Job || waiter.claims().is_some() {
            waiter.keys().iter().for_each(|key| self.alarms.changed(db, key));
        }
        let number = self.waiters.push(waiter);
        self.note_effect(Effect::Wait, db, number);
    }

    /// Has a command answered without being served. False if it does not wait.
    pub(crate) fn release(&mut self, id: WaiterId, release: Release) -> bool {
        self.waiters.release(id, release)
    }

    /// Has all commands of a node answered that came with its starts up to this one. How many there were.
    pub(crate) fn release_all(&mut self, node: u64, last_start: u64) -> usize {
        let ids: Vec<_> = self.waiters.before_start(node, last_start.saturating_add(1)).collect();
        ids.into_iter().filter(|id| self.waiters.release(*id, Release::Stopped)).count()
    }

    /// Has a command tried because its node asks for it. False if it does not wait.
    pub(crate) fn fetch(&mut self, id: WaiterId) -> bool {
        self.waiters.fetch(id)
    }

    /// Answers those that are released, and tries those whose keys became ready: keys in the order in which they did,
    /// waiters of a key in the order in which they came. What is served may make further keys ready.
    pub(crate) fn serve_waiters(&mut self, element: &Element, replies: &mut u64, host: &mut dyn Host) {
        let mut tried = 0;
        while self.waiters.has_work() {
            while let Some((id, release)) = self.waiters.take_released() {
                self.let_go(id, release, replies, host);
            }
            if let Some(id) = self.waiters.take_fetching() {
                self.fetch_for(id, element, &mut tried, replies, host);
                continue;
            }
            if let Some((db, key)) = self.waiters.take_ready() {
                self.serve_key(db, &key, element, &mut tried, replies, host);
            }
        }
    }

    fn serve_key(
        &mut self,
        db: usize,
        key: &[u8],
        element: &Element,
        tried: &mut u64,
        replies: &mut u64,
        host: &mut dyn Host,
    ) {
        let (hash, now) = (self.hash(key), self.queue_time());
        let (mut from, mut left) = (0, Left::default());
        if self.level().keeps_timers && self.waiters.claims_at(db, key).next().is_some() {
            // RENAME, RESTORE or SWAPDB may have brought a stream with other pending entries.
            self.alarms.changed(db, key);
        }
        loop {
            let value = self.live(db, hash, key).map(|record| &record.value);
            let Some(number) = self.waiters.next_for((db, key), value, now, from) else { break };
            from = number + 1;
            let waiter = self.waiters.get(number).expect("it is in the queue");
            if self.is_held_back(&waiter) {
                self.holds.passed_over.insert(number);
                continue;
            }
            let is_own = element.origin == Some((waiter.id.node, waiter.id.start));
            let turn = match self.level().waiters_fetch {
                true => left.turn(value, now, &waiter, is_own),
                false => Turn::Now,
            };
            match turn {
                Turn::Now => {
                    let seed = element.next_seed(tried);
                    self.try_to_serve(number, &waiter, seed, replies, host);
                }
                Turn::Later => host.called(waiter.id),
                Turn::Never => {}
                Turn::Over => break,
            }
        }
        if left.is_something() {
            self.waiters.leave(db, key);
        }
    }

    /// Whether a command has to wait on because it needs what is held. It is looked at again at the next release.
    fn is_held_back(&self, waiter: &Waiter) -> bool {
        !self.holds.is_empty() && {
            let args: Args<'_> = waiter.args.iter().map(|arg| &**arg).collect();
            self.meets_hold(&args)
        }
    }

    /// Tries a command because its node asks for it.
    fn fetch_for(
        &mut self,
        id: WaiterId,
        element: &Element,
        tried: &mut u64,
        replies: &mut u64,
        host: &mut dyn Host,
    ) {
        let Some(number) = self.waiters.number_of(id) else { return };
        let waiter = self.waiters.get(number).expect("it waits");
        if self.is_held_back(&waiter) {
            self.holds.passed_over.insert(number);
            return;
        }
        let version = self.version();
        self.try_to_serve(number, &waiter, element.next_seed(tried), replies, host);
        // An error takes nothing, and a group may have more.
        if !self.waits(id) && (waiter.kind == WaitsFor::Group || self.version() == version) {
            self.pass_on(&waiter);
        }
    }

    /// Carries the command out anew. It goes on waiting if it would wait again.
    fn try_to_serve(
        &mut self,
        number: u64,
        waiter: &Arc<Waiter>,
        seed: u64,
        replies: &mut u64,
        host: &mut dyn Host,
    ) {
        let args: Args<'_> = waiter.args.iter().map(|arg| &**arg).collect();
        let (mut waits_on, ready) = (false, self.waiters.ready_count());
        (self.caller, self.tried) = (waiter.user, Some(waiter.id));
        Replies::answer_waiter(replies, self.level(), host, waiter.id, &mut |reply| {
            waits_on = self.execute_or_wait(waiter.db, &args, seed, reply).wait.is_some();
            !waits_on
        });
        self.tried = None;
        if waits_on {
            // A consumer that looks for something leaves its trace in the stream: nothing that could serve anybody.
            self.waiters.forget_ready(ready);
        } else {
            self.forget(number);
        }
    }

    /// Answers a command that is not served any more.
    fn let_go(&mut self, id: WaiterId, release: Release, replies: &mut u64, host: &mut dyn Host) {
        // It may have been named twice.
        let Some(number) = self.waiters.number_of(id) else { return };
        let waiter = self.waiters.get(number).expect("it waits");
        self.forget(number);
        let level = self.level();
        if level.waiters_fetch {
            self.pass_on(&waiter);
        }
        Replies::answer_waiter(replies, level, host, id, &mut |reply: &mut Reply<'_>| {
            let begun = reply.begin();
            match release.error() {
                Some(error) => reply.error(&error),
                None => reply.null_array(),
            }
            let args: Args<'_> = waiter.args.iter().map(|arg| &**arg).collect();
            if let Ok(command) = resolve_logged(&args, level) {
                reply.end(begun, command, &args, Place::Client, 0);
            }
            true
        });
    }

    fn forget(&mut self, number: u64) {
        let waiter = self.waiters.remove(number).expect("it waited");
        if self.level().keeps_timers && waiter.claims().is_some() {
            // Only the first commands at a key set its alarm, and another one has moved up.
            waiter.keys().iter().for_each(|key| self.alarms.changed(waiter.db, key));
        }
        self.note_effect(Effect::Leave, waiter.db, number);
    }
}
