//! Groups the effects of a changeset into the writes that a replay applies or withholds as a whole.
//!
//! From cluster version 9 on, a note ends each transaction. Before it, the effects of one millisecond form
//! one write. A ONCE request is a write of its own, which the target skips if it has executed a retry.

use std::collections::{BTreeMap, BTreeSet};

use quorate_inject::{Bug, is_injected};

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
    pub(super) netted_keys: BTreeSet<DbKey>,
    has_unnamed_reads: bool,
    /// The queues in which it has added jobs or used QJOB, and the numbers by which their net changes need
    /// it.
    pub(super) queues: BTreeSet<DbKey>,
    pub(super) additions: Vec<usize>,
    /// `None` for a key that it has replaced before any change of its TTL.
    pub(super) earlier_ttls: BTreeMap<DbKey, Option<EarlierTtl>>,
    effects: usize,
    time_ms: u64,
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
        let continues = self.writes.last().is_some_and(|last| match self.in_request {
            // A request that has blocked or failed has no end.
            true => last.effects == 0 || last.time_ms == time_ms,
            false => !self.has_transaction_notes && last.request.is_none() && last.time_ms == time_ms,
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

    pub(super) fn begin_request(&mut self) {
        self.writes.push(VoidWrite::default());
        self.in_request = true;
    }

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
                whole.lines.append(&mut part.lines);
                whole.keys.append(&mut part.keys);
                whole.queues.extend(part.queues);
                whole.netted_keys.extend(part.netted_keys);
                for (at, ttl) in part.earlier_ttls {
                    whole.earlier_ttls.entry(at).or_insert(ttl);
                }
                whole.has_decided |= part.has_decided;
                whole.effects += part.effects;
            } else {
                part.has_decided |= reads.is_some();
                part.has_read = reads.is_some();
                for at in reads.unwrap_or_default() {
                    if at.0 == NOTE_DB {
                        part.has_unnamed_reads = true;
                    } else {
                        part.keys.push(at.clone());
                    }
                }
                self.writes.push(part);
            }
        }
    }
}

impl VoidWrite {
    /// Its footprint without bases, and its commands.
    pub(super) fn finish(self) -> (Footprint, Commands) {
        let earlier_ttls = self.earlier_ttls.into_iter().filter_map(|(at, ttl)| Some((at, ttl?))).collect();
        let mut footprint = Footprint {
            additions: self.additions,
            earlier_ttls,
            netted_keys: self.netted_keys,
            ..Footprint::default()
        };
        footprint.hazards.extend(self.has_unnamed_reads.then_some(Hazard::UnnamedReads));
        for (mut db, line) in self.lines.iter().map(|(db, line)| (*db, line)) {
            footprint.add(&mut db, &slices(line));
        }
        if self.has_decided {
            for at in self.keys.into_iter().filter(|_| !is_injected(Bug::ReplayIgnoresReads)) {
                footprint.keys.entry(at).or_default();
            }
        }
        if self.has_decided || footprint.keys.values().any(|key| key.is_checked) {
            footprint.keys.values_mut().for_each(|key| key.is_checked = true);
        }

        let mut lines = self.lines;
        if let Some((session, request)) = &self.request {
            footprint.request = Some([*session, request.n, request.hash]);
            lines = as_request(*session, request, lines);
        }
        (footprint, lines.iter().map(|(db, line)| encoded(*db, line)).collect())
    }
}
