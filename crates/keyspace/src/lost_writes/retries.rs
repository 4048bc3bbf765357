//! Skips a ONCE request that its client has retried at the target.

use super::guard::{FUNCTION_START, Guard, SCRIPT_START};
use crate::command::idempotent_retries::parse_result;
use crate::command::named;
use crate::command::routing::is_script;
use crate::entry::batch::Step;
use crate::state::deferred_effects::{Condition, LostRequest, Mark};
use crate::state::keyspace::Keyspace;

/// The arguments are those of ONCERESTORE. For a target that lacks that command, see [`Keyspace::skip_retried_request`].
const IS_NEW_REQUEST: &[u8] = b"local reply = redis.pcall('ONCERESTORE', unpack(ARGV)) \
    return (reply == 0 or type(reply) == 'table' and reply.err:find('^OOM')) and reply or true";

/// The rest of the script, if it begins with [`IS_NEW_REQUEST`].
fn after_retry_check<'a>(args: &[&'a [u8]]) -> Option<&'a [u8]> {
    let [b"EVAL", source, ..] = args else { return None };
    source.strip_prefix(SCRIPT_START)?.strip_prefix(FUNCTION_START)?.strip_prefix(IS_NEW_REQUEST)
}

/// Whether a command line replays a lost ONCE request, and so needs [`Keyspace::skip_retried_request`].
#[must_use]
pub fn replays_request(args: &[&[u8]]) -> bool {
    after_retry_check(args).is_some()
}

impl Keyspace {
    /// Below cluster version 8 a script cannot read ONCE sessions, so the gateway node decides. If `args` replay a lost request that this
    /// replica has executed, returns a script to use instead of `args[1]`.
    #[must_use]
    pub fn skip_retried_request(&self, user: u64, args: &[&[u8]]) -> Option<Vec<u8>> {
        let (tail, [_, _, keys, rest @ ..]) = (after_retry_check(args)?, args) else { return None };
        let steps = rest.get(str::from_utf8(keys).ok()?.parse::<usize>().ok()?..)?;
        // The first step is `7 IF 1 0 session n user hash`.
        let (request, lost) = parse_result(steps.get(4..8)?).ok()?;
        (!self.level().forks_by_timeline
            && self.may_use_all_sessions(user)
            && self.meta.sessions.has_executed(request.pair(), lost.hash))
        .then(|| [SCRIPT_START, FUNCTION_START, b"return 0", tail].concat())
    }

    /// Notes whether the running transaction returns data, or stores it in another key.
    #[cold]
    pub(crate) fn note_lost_reads(&mut self, steps: &[Step<'_>]) {
        let has_reads = steps.iter().any(|step| match step {
            Step::Command { args, .. } => named(args).is_some_and(|command| {
                !command.is_write() && !command.keys.is_empty()
                    || is_script(command)
                    || ["store", "get", "copy", "sort", "bitop", "pfmerge"]
                        .iter()
                        .any(|part| command.name.contains(part))
            }),
            Step::Local(_) => false,
        });
        self.with_journal(|_, journal| journal.deferred().has_reads = has_reads);
    }

    /// Begins a ONCE request. `None` unless lost writes are recorded, and the target may know the session.
    #[inline]
    pub(crate) fn begin_lost_request(&mut self, session: u64) -> Option<Mark> {
        let journal = self.journal()?;
        let deferred = journal.deferred.as_mut().filter(|deferred| session <= deferred.shared_token)?;
        deferred.request = Some(LostRequest { session, first_addition: deferred.additions.len() });
        Some(journal.mark())
    }

    /// `start` is the result of [`Self::begin_lost_request`].
    #[cold]
    pub(crate) fn end_lost_request(&mut self, start: Mark, (session, n): (u64, u64), user: u64, hash: u64) {
        self.with_journal(|_, journal| {
            journal.deferred().request = None;
            let args = format!("{session} {n} {user:x} {hash:x}").split(' ').map(Into::into).collect();
            journal.guard(
                start,
                Guard::Retry,
                &[Condition { at: None, source: IS_NEW_REQUEST.to_vec(), args }],
            );
        });
    }
}
