//! Executing the command of one job: in its shard, or in a cross-shard transaction.
//!
//! A command that fails changes nothing, but a script keeps what it wrote before its error. Such writes are
//! rolled back if the job is a step of a saga, and if the job is paused for lack of a permission, because it
//! then runs again from the beginning.

use quorate_data::types::queue::{CallResult, Job, State};
use quorate_inject::{Bug, is_injected};
use quorate_resp::Protocol;

use super::meter::JobMeter;
use crate::command::admission::Refusal;
use crate::command::internal::participant::put_step;
use crate::command::invoke::meter::{CallContext, Meter};
use crate::command::reply::Reply;
use crate::command::routing::{resolve_any, unwrap_once};
use crate::entry::lock_conflict::Disposition;
use crate::state::keyspace::Keyspace;
use crate::state::observers::request_observer::{RequestFate, RequestKind};
use crate::state::requests::rollback::UndoScope;
use crate::state::transactions::access_set::WRITES_TOO_LARGE;

/// The internal command that records the progress of a job in its shard.
const CALLED: &[u8] = b"\0called";
const STARTED: &[u8] = b"started";
const PAUSED: &[u8] = b"paused";

/// A job that is about to be executed.
struct Call<'a> {
    db: usize,
    /// The key of its queue.
    key: &'a [u8],
    job: &'a Job,
    args: &'a [&'a [u8]],
    /// Why its command is not admitted.
    refusal: Option<Refusal>,
    seed: u64,
    meter: JobMeter,
}

impl Call<'_> {
    fn user(&self) -> u64 {
        self.job.task.caller.unwrap_or_default()
    }

    fn runs_script(&self) -> bool {
        resolve_any(unwrap_once(self.args)).is_some_and(|command| command.is_script())
    }
}

impl Keyspace {
    /// Executes a due job in its shard and records the result. Returns its cost in script steps.
    pub(super) fn call_due_job(&mut self, db: usize, key: &[u8], job: &Job, seed: u64) -> u64 {
        self.set_running_job(Some((db, key, job.number)));
        self.set_job_in_region(Some((db, key, job.number)));
        let steps = self.call_and_record(db, key, job, seed);
        self.end_indirect();
        self.set_job_in_region(None);
        self.set_running_job(None);
        steps
    }

    fn call_and_record(&mut self, db: usize, key: &[u8], job: &Job, seed: u64) -> u64 {
        let now_ms = self.time_ms();
        if job.state == State::Running {
            // Its command has moved its own queue, so the result could not be recorded.
            self.change_queue(db, key, |queue| queue.finish_call(job.number, now_ms, CallResult::Done));
            return 0;
        }
        if self.is_job_late(job) {
            self.change_queue(db, key, |queue| queue.fail_late_job(job.number, now_ms));
            return 0;
        }
        let (words, refusal, meter) = self.prepare_call(job);
        let args: Vec<&[u8]> = words.iter().map(|word| &**word).collect();
        let call = Call { db, key, job, args: &args, refusal, seed, meter };
        if self.begin_indirect(RequestKind::Job, call.user(), db, &args) == RequestFate::Discard {
            self.discard_job(db, key, job);
            return 0;
        }
        self.scripts.take_steps();
        let (called, is_started) = match self.admit_call(&call) {
            Ok(()) => self.call_here(&call),
            Err(called) => (called, false),
        };
        let needs_others = called == CallResult::CrossShard;
        self.change_queue(db, key, |queue| match is_started {
            true => queue.finish_call(job.number, now_ms, called),
            false => queue.record_call_result(job.number, now_ms, called),
        });
        if needs_others && let Some(job) = self.queue(db, key).and_then(|queue| queue.job(job.number)) {
            let (number, due_ms) = (job.number, job.due_ms);
            self.due_calls.insert(call.user(), (db, key.into()), number, due_ms);
        }
        let script_steps = self.scripts.take_steps();
        let text_steps = job.task.text.len() as u64 / 16;
        if self.level().charges_commands {
            return text_steps + self.budget.charged().steps;
        }
        script_steps.saturating_add(text_steps).saturating_add(call.meter.steps(self))
    }

    /// The command line of a job, and the reason if it is not admitted. Below cluster version 7 only its
    /// execution checks it.
    fn prepare_call(&self, job: &Job) -> (Vec<Vec<u8>>, Option<Refusal>, JobMeter) {
        let user = job.task.caller.unwrap_or_default();
        let checked_as = if is_injected(Bug::JobRunsAsWrongUser) { self.caller } else { user };
        let admitted = self.level().owns_jobs.then(|| self.admit_due_job(checked_as, &job.task.text));
        let meter = JobMeter::new(self, user);
        match admitted {
            Some(Ok(line)) => (line, None, meter),
            refused => (self.job_args(&job.task.text), refused.and_then(Result::err), meter),
        }
    }

    /// Decides whether a job may start, and makes its user the caller (R78). Otherwise the error is its
    /// result.
    fn admit_call(&mut self, call: &Call<'_>) -> Result<(), CallResult> {
        if call.args.is_empty() {
            return Err(CallResult::Failed(b"ERR the job is not a command line".to_vec()));
        }
        let is_active = self.users().is_active(call.user()) || is_injected(Bug::DisabledUserRunsJobs);
        if self.level().owns_jobs && !is_active {
            return Err(self.paused(call.user(), b"its user is disabled"));
        }
        let args = self.effective_line(call.args);
        let lacks_room = self.lacks_memory_for(args).is_some() || self.is_write_behind_full(call.db, args);
        if self.few_replicas || lacks_room {
            return Err(CallResult::RetryLater);
        }
        if !is_injected(Bug::JobRunsAsWrongUser) {
            self.caller = call.user();
        }
        // Checked before the keys are examined, so that a job locks nothing that its user has no access to.
        match &call.refusal {
            None => Ok(()),
            Some(Refusal::Error(error)) => Err(CallResult::Failed(error.text().into())),
            Some(Refusal::Denied(command, denied)) => {
                if let Some(denial) = denied.denial(command, call.args) {
                    call.meter.denied(&denial, CallContext::Client);
                    call.meter.report(self);
                }
                Err(self.paused(call.user(), denied.error(command).text().as_bytes()))
            }
        }
    }

    /// Executes a job if this shard can do that alone. Also returns whether the job is left marked as
    /// running.
    fn call_here(&mut self, call: &Call<'_>) -> (CallResult, bool) {
        let scope = match self.disposition_of_line(call.args) {
            Disposition::Conflict | Disposition::Reroute => return (CallResult::CrossShard, false),
            Disposition::MayReroute => UndoScope::UsableKeys,
            Disposition::Run if call.runs_script() && self.may_roll_back(call) => UndoScope::AllKeys,
            Disposition::Run => return self.start_and_execute(call),
        };

        let is_rolled_back = |keyspace: &mut Self| {
            let trial = Call { refusal: None, meter: JobMeter::new(keyspace, call.user()), ..*call };
            let (called, _) = keyspace.start_and_execute(&trial);
            keyspace.scripts.take_steps();
            keyspace.rolls_back(&trial, &called)
        };
        self.with_undo(scope, is_rolled_back, |keyspace| {
            let (called, is_started) = keyspace.start_and_execute(call);
            if keyspace.rolls_back(call, &called) {
                keyspace.rollback();
                keyspace.refund_memory();
                return (called, false);
            }
            keyspace.end_undo();
            (called, is_started)
        })
    }

    /// Also returns whether it has marked the job as running.
    fn start_and_execute(&mut self, call: &Call<'_>) -> (CallResult, bool) {
        let is_started = self.level().schedules_jobs_fairly;
        if is_started {
            self.change_queue(call.db, call.key, |queue| queue.start_call(call.job.number));
        }
        let called = self.execute_call(call);
        (if self.has_rerouted() { CallResult::CrossShard } else { called }, is_started)
    }

    fn execute_call(&mut self, call: &Call<'_>) -> CallResult {
        let mut out = Vec::new();
        // Only an error matters, and that is written whole.
        let reply = Reply::new(&mut out, Protocol::Resp2).bounded(self.level()).limited(1 << 20);
        call.meter.record_command(call.db, unwrap_once(call.args));
        let mut reply = reply.metered(Some(&call.meter));
        self.execute(call.db, call.args, call.seed, &mut reply);
        call.meter.counted_steps.set(reply.script_steps());
        if !self.has_rerouted() {
            call.meter.report(self);
        }
        let Some((b'-', error)) = out.split_first() else { return CallResult::Done };
        let error = error.trim_ascii_end();
        let says = |text: &str| error.windows(text.len()).any(|part| part == text.as_bytes());
        let lacks_permission = match call.runs_script() {
            // A script can catch a denial, and it can return any error text.
            true => call.meter.was_denied() && says("ACL failure in script"),
            false => error.starts_with(b"NOPERM") || says("insufficient ACL permissions"),
        };
        match self.level().owns_jobs && lacks_permission {
            true => self.paused(call.user(), error),
            false => CallResult::Failed(error.to_vec()),
        }
    }

    /// Whether a job must leave nothing behind if it fails.
    fn is_atomic(&self, job: &Job) -> bool {
        job.saga.is_some() && self.level().schedules_jobs_fairly && !is_injected(Bug::FailedStepStays)
    }

    /// Whether a job of this user can be paused in the middle of its script.
    fn may_be_denied(&self, user: u64) -> bool {
        self.level().owns_jobs && self.users().by_number(user).is_some_and(|user| !user.is_unrestricted())
    }

    /// Whether [`Self::rolls_back`] can be true for a script that has all keys available.
    fn may_roll_back(&self, call: &Call<'_>) -> bool {
        self.level().charges_commands || self.is_atomic(call.job) || self.may_be_denied(call.user())
    }

    fn rolls_back(&self, call: &Call<'_>, called: &CallResult) -> bool {
        match called {
            CallResult::Done | CallResult::RetryLater => false,
            CallResult::Failed(_) => self.is_atomic(call.job) || self.budget.must_roll_back_script(),
            CallResult::Paused { .. } | CallResult::CrossShard => true,
        }
    }

    /// In a cross-shard transaction: executes a job that its shard has postponed until `due_ms`, unless the
    /// job has changed since.
    pub(crate) fn call_cross_shard(
        &mut self,
        db: usize,
        key: &[u8],
        (number, due_ms): (u64, u64),
        seed: u64,
    ) {
        let queue = self.queue(db, key).filter(|queue| !queue.settings().is_paused);
        let is_due =
            |job: &&Job| job.due_ms == due_ms && job.state == State::Waiting && job.task.caller.is_some();
        let Some(job) = queue.and_then(|queue| queue.job(number)).filter(is_due).cloned() else { return };
        if self.is_job_late(&job) {
            // The timer of its shard fails it.
            return;
        }
        let (words, refusal, meter) = self.prepare_call(&job);
        let args: Vec<&[u8]> = words.iter().map(|word| &**word).collect();
        let call = Call { db, key, job: &job, args: &args, refusal, seed, meter };
        let admitted = self.admit_call(&call);
        if admitted == Err(CallResult::RetryLater) {
            return;
        }
        if self.level().schedules_jobs_fairly {
            self.change_queue(db, key, |queue| queue.start_call(number));
            self.put_progress(&call, &[STARTED, b""]);
        }
        // The shards execute only the steps, so dropping the steps rolls the job back.
        let steps = self.access_set.as_ref().map(|access_set| access_set.steps.clone());
        let was_too_large = self.access_set.as_ref().is_some_and(|set| set.is_too_large);
        let failure = self.access_set.as_ref().and_then(|set| set.job_failure.clone());
        let called = match (admitted, failure) {
            (Ok(()), Some(error)) => CallResult::Failed(error.text().into()),
            (Ok(()), None) => self.execute_call(&call),
            (Err(called), _) => called,
        };
        let is_too_large = !was_too_large
            && self.access_set.as_mut().is_some_and(|set| std::mem::take(&mut set.is_too_large));
        let called = if is_too_large { CallResult::Failed(WRITES_TOO_LARGE.text().into()) } else { called };
        if (is_too_large || self.rolls_back(&call, &called))
            && let Some((access_set, steps)) = self.access_set.as_mut().zip(steps)
        {
            access_set.steps = steps;
        }
        match &called {
            CallResult::Done => self.put_progress(&call, &[]),
            CallResult::Failed(error) => self.put_progress(&call, &[error]),
            CallResult::Paused { reason, .. } => self.put_progress(&call, &[PAUSED, reason]),
            CallResult::RetryLater | CallResult::CrossShard => {}
        }
    }

    /// Adds the step that [`Self::record_call`] executes in the shard of the queue.
    fn put_progress(&mut self, call: &Call<'_>, words: &[&[u8]]) {
        let Some(access_set) = &mut self.access_set else { return };
        let number = call.job.number.to_string();
        let line = [&[CALLED, call.key, number.as_bytes()], words].concat();
        let steps = access_set.steps.entry(access_set.slot_map.shard_of(call.key)).or_default();
        put_step(steps, call.db, self.meta.last_token, call.seed, &line);
    }

    /// Records the progress of a job that runs in a cross-shard transaction.
    pub(crate) fn record_call(&mut self, db: usize, key: &[u8], number: u64, words: &[&[u8]]) {
        let called = match *words {
            [] => CallResult::Done,
            [STARTED, _] => return self.change_queue(db, key, |queue| queue.start_call(number)),
            [PAUSED, reason] => {
                let user = self.queue(db, key).and_then(|queue| queue.job(number)?.task.caller);
                self.paused(user.unwrap_or_default(), reason)
            }
            [error, ..] => CallResult::Failed(error.to_vec()),
        };
        let (now_ms, marks_start) = (self.time_ms(), self.level().schedules_jobs_fairly);
        self.change_queue(db, key, |queue| match marks_start {
            true => queue.finish_call(number, now_ms, called),
            false => queue.record_call_result(number, now_ms, called),
        });
    }
}
