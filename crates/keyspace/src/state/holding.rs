//! What is held stands still, and is looked at again when it is let go (R29).

use quorate_data::value::Value;
use quorate_planted::{Bug, is_planted};

use crate::state::{
    changes::Effect,
    database::Database,
    holds::{Part, Tid},
    journal::Event,
    keyspace::Keyspace,
};

/// What a transaction has to do in other shards, each with its steps.
pub type Parts<'a> = Vec<(u64, &'a [u8])>;

impl Keyspace {
    /// Whether any transaction over several shards holds something here.
    #[must_use]
    pub fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Whether one holds this key.
    #[must_use]
    pub fn holds_key(&self, key: &[u8]) -> bool {
        self.holds.has(key)
    }

    /// The transaction that holds a key.
    #[must_use]
    pub fn holder(&self, key: &[u8]) -> Option<Tid> {
        self.holds.holder(key)
    }

    /// Whether a transaction holds something here.
    #[must_use]
    pub fn is_held_by(&self, tid: Tid) -> bool {
        self.holds.by_tid.contains_key(&tid)
    }

    /// Whether a hold or a verdict waits for an earlier start of this node: its next batch says that this is over (R27).
    #[must_use]
    pub fn has_verdicts_before(&self, node: u64, start: u64) -> bool {
        let before = Tid { node, start: 0, n: 0 }..Tid { node, start, n: 0 };
        self.holds.by_tid.range(before.clone()).next().is_some()
            || self.holds.verdicts.range(before).any(|(_, verdict)| !verdict.is_confirmed)
    }

    /// Goes up whenever something is released: who waits for a key that is held looks again then. It begins anew with each
    /// keyspace.
    #[must_use]
    pub fn releases(&self) -> u64 {
        self.holds.releases
    }

    /// For how much longer, by the log's time, something is kept for somebody it was refused to (R33).
    #[must_use]
    pub fn kept_ms(&self) -> u64 {
        self.holds.wishes.values().map(|wish| wish.until_ms.saturating_sub(self.time_ms())).max().unwrap_or(0)
    }

    /// The transactions that have held something here since before this log time, each with its home.
    #[must_use]
    pub fn overdue_holds(&self, before_ms: u64) -> Vec<(Tid, u64)> {
        let overdue = self.holds.by_tid.iter().filter(|(_, hold)| hold.since_ms < before_ms);
        overdue.map(|(tid, hold)| (*tid, hold.home)).collect()
    }

    /// When a transaction happened that has its home here, and what other shards have to do that are not known to have done it.
    #[must_use]
    pub fn verdict(&self, tid: Tid) -> Option<(u64, Parts<'_>)> {
        let verdict = self.holds.verdicts.get(&tid)?;
        let parts = verdict.parts.iter().map(|(shard, steps)| (*shard, &steps[..])).collect();
        Some((verdict.time_ms, parts))
    }

    /// The transactions whose verdicts are remembered here, each with the shards that are not known to have done their part. Where there
    /// are none, only the origin's word is missing.
    #[must_use]
    pub fn unsettled(&self) -> Vec<(Tid, Vec<u64>)> {
        let verdicts = self.holds.verdicts.iter();
        verdicts.map(|(tid, verdict)| (*tid, verdict.parts.keys().copied().collect())).collect()
    }

    /// Has a transaction hold more, or refuses it.
    pub(crate) fn hold(&mut self, tid: Tid, home_and_age: (u64, u64), part: Part) -> bool {
        let now_ms = self.time_ms();
        self.holds.forget_wishes(now_ms);
        if !self.holds.take(tid, home_and_age, part.clone(), now_ms) {
            self.note_effect(Effect::Hold, 1, tid.n);
            return false;
        }
        self.change(Effect::Hold, 0, tid.n);
        if let Some(journal) = self.journal() {
            journal.event(Event::Held(tid));
        }
        // Whoever is in the middle of an entry has to look at holds from now on.
        self.waiters.look_again();
        let hide =
            if is_planted(Bug::HeldKeyExpires) { Database::show_deadline } else { Database::hide_deadline };
        self.for_held(&part, hide);
        true
    }

    /// Does something to the deadlines of keys, and has their alarms looked at.
    fn for_held(&mut self, part: &Part, with_deadline: fn(&mut Database, u64, &[u8])) {
        for db in 0..self.databases() {
            if self.databases[db].table.is_empty() {
                continue;
            }
            for key in &part.keys {
                let hash = self.hash(key);
                let Some(record) = self.databases[db].table.get(hash, key) else { continue };
                if matches!(record.value, Value::Queue(_) | Value::Stream(_)) {
                    self.alarms.changed(db, key);
                }
                if record.expire_at_ms() != 0 {
                    with_deadline(&mut self.databases[db], hash, key);
                }
            }
        }
    }

    /// Ends what a transaction holds. False if that is nothing.
    pub(crate) fn release_hold(&mut self, tid: Tid) -> bool {
        let stood_still = self.stands_still();
        let Some(hold) = self.holds.let_go(tid, self.time_ms()) else { return false };
        self.change(Effect::Release, 0, tid.n);
        self.for_held(&hold.part, Database::show_deadline);
        self.expire_members();
        if !self.waiters.is_empty() {
            for key in &hold.part.keys {
                (0..self.databases()).for_each(|db| self.waiters.signal(db, key, false));
            }
        }
        if hold.part.whole {
            self.alarms.release(self.time_ms());
        }
        if stood_still && !self.stands_still() {
            self.resume_timers();
        }
        for number in std::mem::take(&mut self.holds.passed_over) {
            let Some(waiter) = self.waiters.get(number) else { continue };
            waiter.keys().iter().for_each(|key| self.waiters.signal(waiter.db, key, false));
        }
        true
    }

    /// Notes that what is known of a transaction has changed.
    pub(crate) fn note_fate(&mut self, tid: Tid) {
        self.change(Effect::Hold, 2, tid.n);
    }

    /// The same for a transaction that does not happen in this try: it may come again, and has what it held before younger ones.
    pub(crate) fn give_up_hold(&mut self, tid: Tid) {
        let hold = self.holds.by_tid.get(&tid).cloned();
        self.release_hold(tid);
        if let Some(hold) = hold {
            self.holds.wish((hold.age_ms, tid.node, tid.start), hold.part, self.meta.time_ms);
        }
    }

    /// Hides the deadlines of all keys that are held, in a state that was just restored.
    pub(crate) fn hide_deadlines(&mut self) {
        let held = self.holds.by_tid.values().flat_map(|hold| &hold.part.keys);
        let held: Vec<_> = held.map(|key| (self.hash(key), key.clone())).collect();
        for (hash, key) in &held {
            self.databases.iter_mut().for_each(|database| database.hide_deadline(*hash, key));
        }
    }

    /// Whether nothing expires and no queue is tended: all keys are held, or one that what happens to others is written into.
    pub(crate) fn stands_still(&self) -> bool {
        !self.holds.is_empty()
            && !is_planted(Bug::HeldKeyExpires)
            && (self.holds.is_whole() || self.holds_capture())
    }

    /// Whether a key is held that changes of others are written into.
    pub(crate) fn holds_capture(&self) -> bool {
        self.gazette.notes.captures.iter().any(|capture| self.holds.has(&capture.key))
    }
}
