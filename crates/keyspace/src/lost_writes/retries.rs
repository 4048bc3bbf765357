//! Skips a ONCE request that its client has retried at the target.

use super::guard::{FUNCTION_START, Guard, SCRIPT_START};
use super::infer::number;
use super::scripts::{IS_NEW_REQUEST, REPORT_REPEATED, REPORT_UNKNOWN};
use crate::command::patterns::idempotent_retries::{REPLY_LOST, parse_result};
use crate::command::{Command, Props, named};
use crate::entry::batch::Step;
use crate::state::keyspace::Keyspace;
use crate::state::timelines::deferred_effects::{Condition, LostRequest, Mark};
use crate::state::timelines::footprint::Observation;

/// What the gateway node does for a command that replays a lost ONCE request.
pub enum Replay {
    /// It submits this script instead of the first argument.
    Script(Vec<u8>),
    /// It submits this internal command once the request is applied, so that a later retry is not executed.
    Record(Vec<Vec<u8>>),
}

/// The rest of the script, if it begins with [`IS_NEW_REQUEST`].
fn after_retry_check<'a>(args: &[&'a [u8]]) -> Option<&'a [u8]> {
    let [b"EVAL", source, ..] = args else { return None };
    source.strip_prefix(SCRIPT_START)?.strip_prefix(FUNCTION_START)?.strip_prefix(IS_NEW_REQUEST)
}

/// Whether a command line replays a lost ONCE request, and so needs [`Keyspace::plan_replay`].
#[must_use]
pub fn replays_request(args: &[&[u8]]) -> bool {
    after_retry_check(args).is_some()
}

impl Keyspace {
    /// Below cluster version 8 a script can neither read nor write ONCE sessions, so the gateway node does
    /// both. `None` if `args` need nothing of it.
    #[must_use]
    pub fn plan_replay(&self, user: u64, args: &[&[u8]]) -> Option<Replay> {
        let tail = after_retry_check(args)?;
        let [_, source, key_count, rest @ ..] = args else { return None };
        let steps = rest.get(number::<usize>(key_count)?..)?;
        // The first step is `7 IF 1 0 session n user hash`.
        let words = steps.get(4..8)?;
        if !self.may_use_all_sessions(user) {
            return None;
        }

        let (request, lost) = parse_result(words).ok()?;
        let (session, n) = request.pair();
        let sessions = &self.meta.sessions;
        // The same script, with a first condition that skips the request.
        let skip = || Replay::Script([SCRIPT_START, FUNCTION_START, b"return 0", tail].concat());

        match sessions.result(session, n) {
            // Another request has got this number.
            Some(done) if done.hash != lost.hash => None,
            // It must not count as a retry: the earlier replay may not have added its jobs and stream
            // entries, which end the file.
            Some(done) if done.reply.as_deref() == Some(REPLY_LOST) => {
                Some(Replay::Script(REPORT_REPEATED.to_vec()))
            }
            Some(_) => Some(skip()),
            None if sessions.local_retries.contains(session, n) => Some(skip()),
            None if !self.level().supports_once => None,
            // From cluster version 8 on, the script records the request itself.
            None if sessions.accepts(session, n) => (!self.level().forks_by_timeline).then(|| {
                let line = [&[&b"\0done"[..]], words, &[REPLY_LOST]].concat();
                Replay::Record(line.into_iter().map(<[u8]>::to_vec).collect())
            }),
            // The session has forgotten the number. Only a record of retries could have it.
            None => {
                let is_unrecorded = session > sessions.local_retries.fork.max(sessions.retries.fork);
                is_unrecorded.then(|| Replay::Script([source, &b" "[..], REPORT_UNKNOWN].concat()))
            }
        }
    }

    /// Whether the request of a [`Replay::Record`] has got a result meanwhile.
    #[must_use]
    pub fn was_retried(&self, record: &[&[u8]]) -> bool {
        let request = parse_result(&record[1..]).map(|(request, _)| request.pair());
        request.is_ok_and(|(session, n)| self.meta.sessions.result(session, n).is_some())
    }

    /// Notes whether the running transaction returns data, or stores it in another key.
    #[cold]
    pub(crate) fn note_lost_reads(&mut self, steps: &[Step<'_>]) {
        let reads_data = |command: &Command| {
            let is_read_of_keys = !command.is_write() && !command.keys.is_empty();
            is_read_of_keys || command.is_script() || command.has(Props::READS_DATA)
        };
        let has_reads = steps.iter().any(|step| match step {
            Step::Command { args, .. } => named(args).is_some_and(reads_data),
            Step::Local(_) => false,
        });
        self.with_journal(|_, journal| journal.deferred().has_reads = has_reads);
    }

    /// Begins a ONCE request. `None` unless lost writes are recorded, and the target may know the session.
    #[inline]
    pub(crate) fn begin_lost_request(&mut self, session: u64) -> Option<Mark> {
        let journal = self.journal()?;
        let deferred = journal.deferred.as_mut().filter(|deferred| session <= deferred.shared_token)?;
        deferred.request = Some(LostRequest { first_addition: deferred.additions.len() });
        Some(journal.mark())
    }

    /// Makes the effects of a request depend on the lack of a retry. `start` is the result of
    /// [`Self::begin_lost_request`].
    #[cold]
    pub(crate) fn end_lost_request(&mut self, start: Mark, (session, n): (u64, u64), user: u64, hash: u64) {
        self.with_journal(|_, journal| {
            journal.deferred().observations.push(Observation::Request([session, n, hash]));
            journal.deferred().request = None;

            let args = format!("{session} {n} {user:x} {hash:x}").split(' ').map(Into::into).collect();
            let is_new = Condition { at: None, source: IS_NEW_REQUEST.to_vec(), args };
            journal.guard(start, Guard::Retry, &[is_new]);
        });
    }
}
