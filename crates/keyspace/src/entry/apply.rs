//! Applying an entry of the log.

use quorate_data::{error::CommandError, level::Behaviour, random::Random};
use quorate_planted::{Bug, is_planted};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    command::{
        self,
        execute::Executed,
        meter::Place,
        once::{Number, hash_of},
        reply::{Begun, Reply},
    },
    entry::{
        batch::{Args, BatchError, BatchReader, DIVIDED_EPOCH, Element, Header, Step, Watch},
        serve,
        stop::{self, Way},
    },
    state::{
        captures::BEHIND,
        keyspace::{Keyspace, Origin},
        table::GROUP,
        waiters::WaiterId,
    },
};

/// After a change of the leader, jobs stay with their holders for as long as the log had stood still, up to this.
const LONGEST_GRACE_MS: u64 = 10_000;

/// The whole transaction is refused, although only some of it may need memory.
const EXEC_NO_CLAIM: CommandError = CommandError::fixed(
    "EXECABORT Transaction discarded because of: NOCLAIM a token in it is not valid, or not any more",
);
const EXEC_BEHIND: CommandError = CommandError::fixed(
    "EXECABORT Transaction discarded because of: OVERLOADED too many writes wait for the source of a key",
);
const EXEC_OOM: CommandError = CommandError::fixed(
    "EXECABORT Transaction discarded because of: OOM command not allowed when used memory > 'maxmemory'.",
);

/// The node on which an entry is applied: where replies go, and what happens between commands.
///
/// Everything has a default that does nothing, for replicas that are not the origin of the entry.
/// `n` is the number of the command in the batch, from 0.
pub trait Host {
    /// Calls `run` with the reply to command `n`, once or, for a transaction with local steps, several times: what is
    /// written then belongs together, in that order.
    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let _ = n;
        run(&mut Reply::discard());
    }

    /// Called before command `n`, and at the end with the number of commands: reads that belong between two commands
    /// take place here (R1), judged by the entry's time.
    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        let _ = (n, keyspace);
    }

    /// Carries out step `number` of transaction `n`, which belongs to the origin's session alone, and appends exactly
    /// one reply to that of command `n`.
    fn local(&mut self, n: usize, number: u64) {
        let _ = (n, number);
    }

    /// Command `n`, which has written nothing, waits for a key: for `timeout_ms`, or if that is 0 for ever (R17).
    fn waits(&mut self, n: usize, waiter: WaiterId, timeout_ms: u64) {
        let _ = (n, waiter, timeout_ms);
    }

    /// Calls `run` exactly once with the reply to a command that waited. If it returns false it has written nothing,
    /// and the command goes on waiting.
    fn answer_waiter(&mut self, waiter: WaiterId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        let _ = waiter;
        run(&mut Reply::discard());
    }

    /// There is something for a command that waits: if it is of a client of this node, the node has to fetch it, by `\0fetch`
    /// (R57).
    fn called(&mut self, waiter: WaiterId) {
        let _ = waiter;
    }

    /// In place of `reply`: nothing of element `n` has happened, because it, or one that it [follows](crate::batch::BatchBuilder::follow), needs
    /// what a transaction over several shards holds. It is to be sent again, in its order.
    fn stopped(&mut self, n: usize, element: &Element<'_>) {
        let _ = (n, element);
    }

    /// The same, because it has looked up what it may not, or may not now, beyond the keys that it names: it is to run where all
    /// keys are. `reply` may have been called for it, with nothing written in the end.
    fn strayed(&mut self, n: usize, element: &Element<'_>) {
        let _ = (n, element);
    }

    /// Stands still for that long (`DEBUG SLEEP`).
    fn debug_sleep(&mut self, ms: u64) {
        let _ = ms;
    }
}

/// A replica that is not the origin.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoHost;

impl Host for NoHost {}

/// What became of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Whether its commands took effect.
    pub outcome: Outcome,
    /// Whose batch it was; zeros if its header cannot be read.
    pub header: Header,
    /// Number of commands and transactions carried out.
    pub commands: usize,
    /// Whether any of them has changed something.
    pub changed: bool,
}

impl Applied {
    /// Whether the batch was passed over: none of its commands took effect.
    #[must_use]
    pub fn skipped(&self) -> bool {
        self.outcome != Outcome::Applied
    }
}

/// Whether the commands of an entry took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// They did.
    Applied,
    /// They did not: the batch was meant for a leader of another term (R15).
    WrongTerm,
    /// They did not: the batch was applied before, or one before it is missing.
    OutOfSequence,
    /// The entry is damaged. Elements before the damage took effect, alike on every replica.
    Damaged,
    /// The entry comes from newer software. **Not applied, and the index has not advanced**: this node must stop until
    /// it is upgraded.
    Unsupported,
}

impl Keyspace {
    /// Applies the entry at `index`, which a leader of `entry_term` appended.
    ///
    /// The entry's time becomes the log's time unless that is later already; keys whose deadline has come are
    /// reclaimed, then the commands are carried out in order. A batch that is skipped still brings index and time.
    ///
    /// # Panics
    /// If `index` is not the one after the last.
    pub fn apply(&mut self, index: u64, entry_term: u64, payload: &[u8], host: &mut dyn Host) -> Applied {
        assert!(index > self.meta.index, "entry {index} after {}", self.meta.index);
        let (header, mut reader) = match BatchReader::new(payload) {
            Ok(batch) => batch,
            Err(error) => return self.refuse(index, entry_term, payload, error),
        };
        self.gazette.begin(None);
        // Also in a batch that is passed over: nothing is sent again that raises it.
        self.meta.level = self.meta.level.max(header.semantics);
        self.memory_short = header.memory_short;
        self.few_replicas = header.few_replicas;
        self.listeners.clear();
        let (before, version) = (self.queue_time(), self.version());
        self.advance(index, entry_term, header.time_ms);
        if is_planted(Bug::HoldTimesOut) {
            for (tid, _) in self.overdue_holds(self.time_ms().saturating_sub(5)) {
                self.release_hold(tid);
            }
        }
        self.contain_housekeeping(|keyspace| keyspace.reclaim_some(payload.len()));
        self.contain_housekeeping(Self::expire_members);
        self.contain_housekeeping(|keyspace| keyspace.tend_queues(before, header.seed));
        self.write_notes();
        let mut applied =
            Applied { outcome: self.admit(&header, entry_term), header, commands: 0, changed: false };
        let mut replies = 0;
        // Of the node's earlier starts, or for keys that have just expired.
        let origin = (!applied.skipped()).then_some((header.origin_node, header.origin_start));
        self.serve_waiters(&serve::Element { n: 0, seed: header.seed, origin }, &mut replies, host);
        let mut run = Run { header: &header, origin, replies, commands: 0, is_stopping: false };
        let mut group: SmallVec<[Element<'_>; GROUP]> = SmallVec::new();
        while applied.outcome == Outcome::Applied {
            let read = reader.next_elements(GROUP, &mut group);
            self.warm_elements(&group);
            let mut rest = &group[..];
            while !rest.is_empty() {
                let done = match self.holds.weight()
                    | usize::from(self.division.is_some())
                    | usize::from(run.is_stopping)
                {
                    0 => self.apply_freely(rest, &mut run, host),
                    _ => self.apply_carefully(rest, &mut run, host),
                };
                rest = &rest[done..];
            }
            group.clear();
            match read {
                Ok(true) => {}
                Ok(false) => break,
                Err(_) => applied.outcome = Outcome::Damaged,
            }
        }
        (applied.commands, replies) = (run.commands, run.replies);
        if !applied.skipped() || applied.outcome == Outcome::Damaged {
            host.before(applied.commands, self);
        }
        self.set_alarms();
        applied.changed = self.version() != version;
        self.extend_digest(payload, replies);
        applied
    }

    /// Carries out elements while no transaction over several shards holds anything, and this is the only shard. Returns how many: all,
    /// unless that has changed.
    fn apply_freely(&mut self, elements: &[Element<'_>], run: &mut Run<'_>, host: &mut dyn Host) -> usize {
        for (i, element) in elements.iter().enumerate() {
            host.before(run.commands, self);
            self.gazette.begin(Some(run.commands));
            run.replies = self.apply_element(run.commands, element, run.header, run.replies, host);
            let may_have_changed = self.waiters.has_work();
            if may_have_changed {
                self.serve_waiters(&run.served(), &mut run.replies, host);
            }
            run.commands += 1;
            if may_have_changed {
                return i + 1;
            }
        }
        elements.len()
    }

    /// The same otherwise.
    fn apply_carefully(&mut self, elements: &[Element<'_>], run: &mut Run<'_>, host: &mut dyn Host) -> usize {
        if self.holds.is_empty() {
            self.holds.forget_wishes(self.meta.time_ms);
        }
        for element in elements {
            let n = run.commands;
            host.before(n, self);
            self.gazette.begin(Some(n));
            let way = match stop::is_internal(element) {
                true if run.is_stopping && is_planted(Bug::ReleaseBehindWaiting) => Way::Stopped,
                true => Way::Free,
                false if run.is_stopping && element.follows() && !is_planted(Bug::RunsBehindStopped) => {
                    Way::Stopped
                }
                false => self.way_of(element),
            };
            let hash = match way {
                Way::Free => Some(self.apply_one(n, element, run.header, run.replies, host)),
                Way::MayStray => self.apply_or_undo(n, element, run.header, run.replies, host),
                Way::Strays | Way::Stopped => None,
            };
            match hash {
                Some(hash) => {
                    run.replies = hash;
                    self.note_served(element);
                }
                None if way == Way::Stopped => {
                    self.note_stopped(element);
                    host.stopped(n, element);
                }
                None => {
                    self.note_served(element);
                    host.strayed(n, element);
                }
            }
            // What Quorate itself writes is of no connection.
            run.is_stopping = hash.is_none() || run.is_stopping && stop::is_internal(element);
            self.serve_waiters(&run.served(), &mut run.replies, host);
            run.commands += 1;
        }
        elements.len()
    }

    /// What an entry does that holds nothing for the keyspace (a membership change, a leader's first entry).
    ///
    /// # Panics
    /// If `index` is not after the last.
    pub fn apply_blank(&mut self, index: u64, entry_term: u64) {
        assert!(index > self.meta.index, "entry {index} after {}", self.meta.index);
        // It brings no time, and nothing expires: nobody who waits could be told.
        (self.meta.index, self.meta.term) = (index, entry_term);
        self.extend_digest(&[], 0);
    }

    fn refuse(&mut self, index: u64, entry_term: u64, payload: &[u8], error: BatchError) -> Applied {
        let outcome = match error {
            BatchError::Unsupported { .. } => Outcome::Unsupported,
            BatchError::Damaged => {
                (self.meta.index, self.meta.term) = (index, entry_term);
                self.extend_digest(payload, 0);
                Outcome::Damaged
            }
        };
        Applied { outcome, header: Header::default(), commands: 0, changed: false }
    }

    /// Brings index and time, and what follows from time.
    fn advance(&mut self, index: u64, entry_term: u64, time_ms: u64) {
        self.meta.index = index;
        self.meta.term = entry_term;
        let before_ms = self.meta.time_ms;
        self.meta.time_ms = self.meta.time_ms.max(time_ms);
        if self.level().knows_once && self.meta.timed_term != entry_term {
            // Whoever did a job while nobody led could not say so (R67). A new cluster has no jobs.
            let stood_still_ms = self.meta.time_ms - before_ms;
            self.meta.timed_term = entry_term;
            if is_planted(Bug::LeasesOfLeader) {
                self.meta.leases = Default::default();
            }
            let grace_ms = self.meta.time_ms
                + if before_ms == 0 || is_planted(Bug::OutageTakesJobs) {
                    0
                } else {
                    stood_still_ms.min(LONGEST_GRACE_MS)
                };
            // A further leader takes none of it away. Alarms count on that: one that was set by a longer grace would be late, but not
            // on a replica that sets it anew from a snapshot (R11).
            self.meta.grace_ms = self.meta.grace_ms.max(grace_ms);
        }
    }

    /// Whether this is the next batch of its origin, sent for the term it got into (R15). Notes it if so.
    fn admit(&mut self, header: &Header, entry_term: u64) -> Outcome {
        if header.term != entry_term && !is_planted(Bug::OldTermAccepted) {
            return Outcome::WrongTerm;
        }
        let last = self.origin(header.origin_node).unwrap_or_default();
        let (old, new) = ((last.start, last.epoch), (header.origin_start, header.origin_epoch));
        let follows = new == old && last.seq.checked_add(1) == Some(header.origin_seq);
        let is_unknown = old == (0, 0) && is_planted(Bug::ApplyTwiceAfterSnapshot);
        let begins = new > old && (header.origin_seq == 1 || is_unknown);
        if !follows && !begins || self.division.is_some() && header.origin_epoch < DIVIDED_EPOCH {
            return Outcome::OutOfSequence;
        }
        if new.0 > old.0 {
            // The clients of its earlier starts are gone.
            self.release_all(header.origin_node, old.0);
            self.holds.started(header.origin_node, new.0);
        }
        let origin = Origin { start: new.0, epoch: new.1, seq: header.origin_seq };
        self.meta.origins.insert(header.origin_node, origin);
        Outcome::Applied
    }

    /// Carries out one element, for whoever does so seldom.
    #[inline(never)]
    pub(super) fn apply_one(
        &mut self,
        n: usize,
        element: &Element<'_>,
        header: &Header,
        hash: u64,
        host: &mut dyn Host,
    ) -> u64 {
        self.apply_element(n, element, header, hash, host)
    }

    /// Carries out one element. Takes in and returns the hash of the replies.
    #[inline(always)]
    fn apply_element(
        &mut self,
        n: usize,
        element: &Element<'_>,
        header: &Header,
        hash: u64,
        host: &mut dyn Host,
    ) -> u64 {
        let mut replies = Replies { n, hash, level: self.level() };
        match element {
            Element::Command { user, db, args, .. } => {
                self.caller = *user;
                let id = header.waiter(n);
                self.apply_command_or_wait(*db, args, header.seed, id, &mut replies, host);
            }
            Element::Transaction { user, watches, steps, .. } => {
                self.caller = *user;
                self.apply_transaction(watches, steps, header.seed, &mut replies, host);
            }
        }
        replies.hash
    }

    /// A command outside of a transaction: it may wait.
    fn apply_command_or_wait(
        &mut self,
        db: usize,
        args: &Args<'_>,
        seed: u64,
        id: WaiterId,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) {
        if let Some(command) = self.lacks_memory_for(args) {
            return replies
                .write(host, |reply| reply.reject(Some(command), Place::Client, &CommandError::OOM));
        }
        if self.lacks_room_behind(db, args) {
            let command = command::resolve_logged(args, self.level()).ok();
            return replies.write(host, |reply| reply.reject(command, Place::Client, &BEHIND));
        }
        let seed = Random::for_command(seed, replies.n as u64, 0);
        let mut executed = Executed::default();
        replies.write(host, |reply| executed = self.execute_or_wait(db, args, seed, reply));
        if let Some(wait) = executed.wait {
            let timeout_ms = wait.timeout_ms;
            self.wait(id, db, args, wait);
            host.waits(replies.n, id, timeout_ms);
        }
        if executed.sleep_ms > 0 {
            host.debug_sleep(executed.sleep_ms);
        }
    }

    fn apply_command(
        &mut self,
        db: usize,
        args: &Args<'_>,
        seed: u64,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) {
        let mut sleep_ms = 0;
        replies.write(host, |reply| sleep_ms = self.execute(db, args, seed, reply));
        if sleep_ms > 0 {
            host.debug_sleep(sleep_ms);
        }
    }

    fn apply_transaction(
        &mut self,
        watches: &[Watch<'_>],
        steps: &[Step<'_>],
        seed: u64,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) {
        let mut numbers = steps.iter().filter_map(|step| match step {
            Step::Command { args, .. } => Number::of_step(args),
            Step::Local(_) => None,
        });
        match numbers.next().filter(|_| self.level().knows_once) {
            Some(number) => self.apply_transaction_once(number, watches, steps, seed, replies, host),
            None => self.apply_transaction_now(watches, steps, seed, replies, host),
        }
    }

    /// A transaction with `ONCE session n` in it.
    fn apply_transaction_once(
        &mut self,
        number: Result<Number, CommandError>,
        watches: &[Watch<'_>],
        steps: &[Step<'_>],
        seed: u64,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) {
        const NOT_ON_DATA: CommandError = CommandError::fixed(
            "EXECABORT Transaction discarded because of: ONCE covers only commands on data",
        );
        let exec = command::lookup(b"exec").expect("it is in the table");
        let (n, level) = (replies.n, replies.level);
        let hash = steps.iter().fold(0, |hash, step| match step {
            Step::Command { args, .. } => hash_of(hash, args),
            Step::Local(_) => hash,
        });
        replies.write(host, |reply| {
            let begun = reply.begin();
            let is_on_data = steps.iter().all(|step| matches!(step, Step::Command { .. }));
            let outcome = number.clone().and_then(|number| {
                if !is_on_data {
                    return Err(NOT_ON_DATA);
                }
                self.once(number, hash, reply, |keyspace, reply| {
                    let mut inner = Replies { n, hash: 0, level };
                    keyspace.apply_transaction_now(watches, steps, seed, &mut inner, &mut Captured(reply));
                    true
                })
            });
            if let Err(error) = outcome {
                reply.error(&error);
            }
            reply.end(begun, exec, &[b"exec"], Place::Client, 0);
        });
    }

    fn apply_transaction_now(
        &mut self,
        watches: &[Watch<'_>],
        steps: &[Step<'_>],
        seed: u64,
        replies: &mut Replies,
        host: &mut dyn Host,
    ) {
        let exec = command::lookup(b"exec").expect("it is in the table");
        let lacks_memory = |step: &Step<'_>| matches!(step, Step::Command { args, .. } if self.lacks_memory_for(self.effective(args)).is_some());
        if steps.iter().any(lacks_memory) {
            return replies.write(host, |reply| reply.reject(Some(exec), Place::Client, &EXEC_OOM));
        }
        let lacks_room = |step: &Step<'_>| matches!(step, Step::Command { db, args } if self.lacks_room_behind(*db, self.effective(args)));
        if steps.iter().any(lacks_room) {
            return replies.write(host, |reply| reply.reject(Some(exec), Place::Client, &EXEC_BEHIND));
        }
        // Before the first step: an effect without its claim is none (R63).
        let lacks_claim = |step: &Step<'_>| matches!(step, Step::Command { db, args } if self.lacks_claim_for(*db, self.effective(args)));
        if steps.iter().any(lacks_claim) && !is_planted(Bug::EffectWithoutClaim) {
            return replies.write(host, |reply| reply.reject(Some(exec), Place::Client, &EXEC_NO_CLAIM));
        }
        let mut begun = Begun::default();
        if watches
            .iter()
            .any(|watch| self.watch_broken(watch.db, watch.key, watch.as_of_version, watch.existed))
        {
            replies.write(host, |reply| {
                begun = reply.begin();
                reply.null_array();
                reply.end(begun, exec, &[b"exec"], Place::Client, 0);
            });
            return;
        }
        replies.write(host, |reply| {
            begun = reply.begin();
            reply.array(steps.len());
        });
        for (i, step) in steps.iter().enumerate() {
            if i.is_multiple_of(GROUP)
                && let Some(group) = steps.get(i..i + GROUP)
            {
                self.warm_steps(group);
            }
            match step {
                Step::Command { db, args } => {
                    let seed = Random::for_command(seed, replies.n as u64, 1 + i as u64);
                    self.apply_command(*db, args, seed, replies, host);
                }
                Step::Local(number) => host.local(replies.n, *number),
            }
        }
        replies.write(host, |reply| reply.end(begun, exec, &[b"exec"], Place::Client, 0));
    }

    /// Whether a command names a token that is not valid.
    fn lacks_claim_for(&self, db: usize, args: &[&[u8]]) -> bool {
        let [name, key, token, ..] = args else { return false };
        if name.eq_ignore_ascii_case(b"XGROUP") && key.eq_ignore_ascii_case(b"ACK") {
            return self.level().knows_once && !self.holds_place(db, args);
        }
        let may_be =
            ["extend", "release", "qack"].iter().any(|guard| name.eq_ignore_ascii_case(guard.as_bytes()));
        may_be && command::resolve_logged(args, self.level()).is_ok() && !self.holds_claim(db, key, token)
    }

    /// Takes an entry into the running digest: what it says, what it did, what it answered, and what came out (R10).
    fn extend_digest(&mut self, payload: &[u8], replies: u64) {
        let keys: usize = self.databases.iter().map(|database| database.table.len()).sum();
        let effects = self.take_effects();
        let meta = &self.meta;
        let words = [meta.index, meta.term, meta.time_ms, meta.version, keys as u64, effects, replies];
        let mut bytes = [0; 7 * 8];
        for (place, word) in bytes.chunks_exact_mut(8).zip(words) {
            place.copy_from_slice(&word.to_le_bytes());
        }
        self.meta.digest = xxh3_64_with_seed(&bytes, xxh3_64_with_seed(payload, meta.digest));
    }
}

/// How far an entry has come.
struct Run<'a> {
    header: &'a Header,
    /// See [`serve::Element`].
    origin: Option<(u64, u64)>,
    /// The hash of all replies.
    replies: u64,
    /// How many elements are done.
    commands: usize,
    /// The last element was stopped: so are those that follow it.
    is_stopping: bool,
}

impl Run<'_> {
    /// What commands that wait may hear of the element at hand.
    fn served(&self) -> serve::Element {
        serve::Element { n: self.commands, seed: self.header.seed, origin: self.origin }
    }
}

/// Has replies written to one that is at hand.
struct Captured<'a, 'b>(&'a mut Reply<'b>);

impl Host for Captured<'_, '_> {
    fn reply(&mut self, _n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(self.0);
    }
}

/// The replies of one element.
pub(crate) struct Replies {
    n: usize,
    hash: u64,
    level: &'static Behaviour,
}

impl Replies {
    fn write(&mut self, host: &mut dyn Host, mut write: impl FnMut(&mut Reply<'_>)) {
        let mut calls = 0;
        host.reply(self.n, &mut |reply| {
            calls += 1;
            reply.start_hash(self.hash, self.level);
            write(reply);
            self.hash = reply.hash();
        });
        assert_eq!(calls, 1, "a host calls `run` exactly once");
    }

    /// Writes the reply to a command that waited, unless it waits on.
    pub(crate) fn answer_waiter(
        hash: &mut u64,
        level: &'static Behaviour,
        host: &mut dyn Host,
        waiter: WaiterId,
        run: &mut dyn FnMut(&mut Reply<'_>) -> bool,
    ) {
        let mut calls = 0;
        host.answer_waiter(waiter, &mut |reply| {
            calls += 1;
            reply.start_hash(*hash, level);
            let is_answered = run(reply);
            *hash = reply.hash();
            is_answered
        });
        assert_eq!(calls, 1, "a host calls `run` exactly once");
    }
}
