//! Groups the effects of a changeset into the writes that a replay applies or withholds as a whole.
//!
//! From cluster version 9 on, a note ends each transaction. Before it, the effects of one millisecond form
//! one write. A ONCE request is a write of its own, which the target skips if it has executed a retry.

use std::collections::{BTreeMap, BTreeSet};

use quorate_inject::inject;

use super::encoded;
use super::scripts::{Write, as_request};
use crate::lost_writes::Commands;
use crate::psync::documents::slices;
use crate::state::regions::note::{Executed, NOTE_DB};
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::{EarlierTtl, Footprint, Hazard};

/// One write, while it is collected.
#[derive(Default)]
pub(super) struct VoidWrite {
    pub(super) lines: Write,
    /// The keys that it has used, also without a command in `lines`.
    pub(super) keys: Vec<DbKey>,
    /// It is more than plain additions, so it depends on all its keys.
    pub(super) has_decided: bool,
    /// It is a script, or has read a key.
    pub(super) has_read: bool,
    /// The keys with a member whose TTL it has changed. Earlier writes have already set that TTL.
    pub(super) netted_keys: BTreeSet<DbKey>,
    has_unnamed_reads: bool,
    /// The queues in which it has added jobs or used QJOB, and the numbers by which their net changes need
    /// it.
    pub(super) queues: BTreeSet<DbKey>,
    pub(super) additions: Vec<usize>,
    /// The queues in which it has finished claimed jobs.
    pub(super) acknowledged: BTreeSet<DbKey>,
    /// `None` for a key that it has replaced before any change of its TTL.
    pub(super) earlier_ttls: BTreeMap<DbKey, Option<EarlierTtl>>,
    /// The number of its effects, with those that have no command.
    effects: usize,
    /// The time of its last effect.
    time_ms: u64,
    /// Its ONCE session and request.
    request: Option<(u64, Executed)>,
}

/// The writes of one changeset.
#[derive(Default)]
pub(super) struct Grouping {
    pub(super) writes: Vec<VoidWrite>,
    has_transaction_notes: bool,
    in_request: bool,
}

impl Grouping {
    pub(super) fn new(has_transaction_notes: bool) -> Self {
        Self { has_transaction_notes, ..Self::default() }
    }

    /// Counts an effect, and returns its write.
    pub(super) fn add_effect(&mut self, time_ms: u64) -> &mut VoidWrite {
        let continues = self.writes.last().is_some_and(|last| {
            let is_same_time = last.time_ms == time_ms;
            if self.in_request {
                // A request that has blocked or failed has no end.
                last.effects == 0 || is_same_time
            } else {
                !self.has_transaction_notes && last.request.is_none() && is_same_time
            }
        });
        if !continues {
            self.writes.push(VoidWrite::default());
            self.in_request = false;
        }

        let write = self.last();
        write.effects += 1;
        write.time_ms = time_ms;
        write
    }

    /// The write for a command that a note carries.
    pub(super) fn add_command(&mut self) -> &mut VoidWrite {
        if !self.in_request && (self.has_transaction_notes || self.last().request.is_some()) {
            self.writes.push(VoidWrite::default());
        }
        self.last()
    }

    fn last(&mut self) -> &mut VoidWrite {
        if self.writes.is_empty() {
            self.writes.push(VoidWrite::default());
        }
        self.writes.last_mut().expect("there is a write")
    }

    /// Begins the write of a ONCE request.
    pub(super) fn begin_request(&mut self) {
        self.writes.push(VoidWrite::default());
        self.in_request = true;
    }

    /// Ends the write of a ONCE request, unless a later effect has already begun another write.
    pub(super) fn end_request(&mut self, session: u64, request: Executed) {
        if std::mem::take(&mut self.in_request) {
            self.last().request = Some((session, request));
        }
    }

    /// Joins the writes of the last `effects` effects. `reads` are set if the transaction has decided on
    /// data.
    pub(super) fn end_transaction(&mut self, effects: usize, reads: Option<&[DbKey]>) {
        let mut first = self.writes.len();
        let mut count = 0;
        while first > 0 && count < effects {
            first -= 1;
            count += self.writes[first].effects;
        }

        for mut part in self.writes.split_off(first) {
            let previous = self.writes[first..].last_mut();
            // A request stays apart from the effects of timers and of the blocked clients that it has served.
            if let Some(whole) = previous.filter(|whole| whole.request.is_none() && part.request.is_none()) {
                whole.append(part);
            } else {
                part.note_reads(reads);
                self.writes.push(part);
            }
        }
    }
}

impl VoidWrite {
    /// Adds a later part of the same transaction.
    fn append(&mut self, mut part: Self) {
        debug_assert!(
            self.additions.is_empty() && part.additions.is_empty(),
            "only whole writes get numbers"
        );
        self.lines.append(&mut part.lines);
        self.keys.append(&mut part.keys);
        self.queues.extend(part.queues);
        self.acknowledged.extend(part.acknowledged);
        self.netted_keys.extend(part.netted_keys);
        self.has_decided |= part.has_decided;
        self.effects += part.effects;

        // The TTL before the transaction is the one before its first part.
        for (at, ttl) in part.earlier_ttls {
            self.earlier_ttls.entry(at).or_insert(ttl);
        }
    }

    /// Takes the keys that its transaction has read, or `None` if that has not decided on data.
    fn note_reads(&mut self, reads: Option<&[DbKey]>) {
        self.has_decided |= reads.is_some();
        self.has_read = reads.is_some();
        for at @ (db, _) in reads.unwrap_or_default() {
            // This database stands for keys that the command does not name.
            if *db == NOTE_DB {
                self.has_unnamed_reads = true;
            } else {
                self.keys.push(at.clone());
            }
        }
    }

    /// Its footprint without bases, and its commands.
    pub(super) fn finish(self) -> (Footprint, Commands) {
        let earlier_ttls = self.earlier_ttls.into_iter().filter_map(|(at, ttl)| Some((at, ttl?))).collect();
        let mut footprint = Footprint {
            additions: self.additions,
            earlier_ttls,
            netted_keys: self.netted_keys,
            acknowledged: self.acknowledged,
            ..Footprint::default()
        };
        if self.has_unnamed_reads {
            footprint.hazards.insert(Hazard::UnnamedReads);
        }
        for (db, line) in &self.lines {
            let mut db = *db;
            footprint.add(&mut db, &slices(line));
        }

        if self.has_decided {
            for at in self.keys {
                inject!(ReplayIgnoresReads => continue);
                footprint.keys.entry(at).or_default();
            }
        }
        // A write that is more than plain additions depends on all its keys, also on those that it adds to.
        if self.has_decided || footprint.keys.values().any(|key| key.is_checked) {
            for key in footprint.keys.values_mut() {
                key.is_checked = true;
            }
        }

        let mut lines = self.lines;
        if let Some((session, request)) = &self.request {
            footprint.request = Some([*session, request.n, request.hash]);
            lines = as_request(*session, request, lines);
        }
        (footprint, lines.iter().map(|(db, line)| encoded(*db, line)).collect())
    }
}
