//! Commands on [remote keys](crate::state::transactions::remote_keys), in the workspace of the gateway node.
//!
//! | the keys of the command | how it runs |
//! |---|---|
//! | are in one shard | the leader of that shard executes it (`leader`) |
//! | are in several, and it needs a part of each remote value | here, on those parts (`excerpt`) |
//! | any other | here, on the whole values |

mod excerpt;
mod leader;

use std::collections::{BTreeMap, BTreeSet};

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use super::context::{LookupStats, WriteCtx};
use super::{Call, Executed, Source};
use crate::command::reply::Reply;
use crate::command::{Command, Flags, Handler, Nested, Split};
use crate::state::keyspace::Keyspace;
use crate::state::patterns::blocked_clients::BlockRequest;
use crate::state::requests::budget::{Charge, Exceeded};
use crate::state::snapshots::contents::take_whole;
use crate::state::transactions::access_set::{AccessSet, Place};
use crate::state::transactions::remote_keys::messages::{
    self, Answer, BlockedCall, ExecutedCall, Invocation,
};

fn owned(args: &[&[u8]]) -> Vec<Vec<u8>> {
    args.iter().map(|arg| arg.to_vec()).collect()
}

/// Whether a command works on the keys that it names. The commands that a script or ONCE runs are invoked on
/// their own.
fn uses_named_keys(command: &Command) -> bool {
    matches!(command.nested, Nested::None | Nested::Job | Nested::Saga)
        && matches!(command.handler, Handler::Read(_) | Handler::Write(_) | Handler::ReadOrBlock { .. })
        && !command.flags.contains(Flags::PUBSUB)
}

impl Keyspace {
    fn workspace_keys(&mut self) -> &mut AccessSet {
        self.access_set.as_mut().expect("only a workspace has remote keys")
    }

    /// Executes a command on remote keys by the answer of their shard. After `None` the caller executes it
    /// here: on local keys, on excerpts, or as a guess in a run that will be discarded.
    #[cold]
    pub(super) fn invoke_remote(
        &mut self,
        command: &'static Command,
        call: &Call<'_>,
        reply: &mut Reply<'_>,
    ) -> Option<Executed> {
        let set =
            self.access_set.as_mut().filter(|set| !set.remote.is_empty() && uses_named_keys(command))?;
        let keys: Vec<&[u8]> =
            command.key_positions(call.args).ok()?.iter().map(|at| call.args[*at]).collect();
        let remote: BTreeSet<&[u8]> =
            keys.iter().copied().filter(|key| set.remote.get(key).is_some()).collect();
        let shard = set.slot_map.shard_of(remote.first()?);
        let is_one_shard = keys.iter().all(|key| set.slot_map.shard_of(key) == shard);
        set.begin_remote_command(&remote);

        // Later commands of the run read the queue of an origin here, to know whether it has room.
        if command.is_write() && remote.iter().any(|key| self.is_origin_queue(key)) {
            self.workspace_keys().need_whole(remote);
            return None;
        }
        if !is_one_shard {
            self.load_excerpts(command, call, &keys, &remote);
            return None;
        }
        if !self.workspace_keys().make_remote(shard, keys.iter().copied(), &remote) {
            return None;
        }
        self.call_leader(command, call, (shard, &remote), reply)
    }

    fn call_leader(
        &mut self,
        command: &'static Command,
        call: &Call<'_>,
        (shard, keys): (usize, &BTreeSet<&[u8]>),
        reply: &mut Reply<'_>,
    ) -> Option<Executed> {
        if let Err(error) = self.admit_remote(command, call) {
            self.workspace_keys().set_place(Place::Leader);
            reply.error(&error);
            return Some(Executed::default());
        }
        let invocation = Invocation {
            user: self.caller,
            db: call.db,
            args: owned(call.args),
            seed: call.seed,
            may_block: matches!(call.source, Source::Entry { may_block: true }),
            is_in_script: self.scripts.running,
        };
        let token = self.meta.last_token;
        let set = self.workspace_keys();
        match &*set.remote.call(shard, messages::Call::Execute(invocation), token)? {
            Answer::Executed(executed) => return Some(self.adopt(executed, command, call, reply)),
            Answer::NeedsKeys(others) if !set.make_remote(shard, others.iter().map(Vec::as_slice), keys) => {}
            _ => set.need_whole(keys.iter().copied()),
        }
        None
    }

    /// The checks that depend on the rest of the request, which the leader does not know.
    fn admit_remote(&mut self, command: &Command, call: &Call<'_>) -> Result<(), CommandError> {
        let arguments = Charge::of_steps(command.cost.argument_steps(call.args));
        self.charge(arguments, || command.flags.contains(Flags::INTERNAL))
            .map_err(Exceeded::command_error)?;
        match command.is_write() {
            true => WriteCtx::new(self, call.db, call.args, call.seed).check_origins(),
            false => Ok(()),
        }
    }

    /// Gives the workspace the results of a command that a leader has executed.
    fn adopt(
        &mut self,
        executed: &ExecutedCall,
        command: &Command,
        call: &Call<'_>,
        reply: &mut Reply<'_>,
    ) -> Executed {
        // The changes of the earlier commands of a script are captured first.
        self.change_separately(Self::flush_captures);
        let set = self.workspace_keys();
        set.set_place(Place::Leader);
        executed.required.iter().for_each(|key| set.require(key));
        executed.needs_all.into_iter().for_each(|need| set.require_all(need));
        if !executed.steps.is_empty() && set.has_room() {
            for (shard, steps) in &executed.steps {
                set.steps.entry(*shard).or_default().extend(steps);
            }
        }
        if !executed.tokens.is_empty() {
            self.meta.last_token = executed.tokens.end;
        }

        // ONCE records a failed request only if the version has changed.
        let has_written = !executed.steps.is_empty();
        let (hits, misses) = executed.lookups;
        let lookups = LookupStats::of(hits, misses);
        executed.accessed.iter().for_each(|(db, key)| self.record_access_in_workspace(*db, key));
        match call.source {
            Source::Entry { .. } => {
                self.meta.version += u64::from(has_written);
                self.count_lookups(&lookups, reply);
            }
            Source::Command(of_script) => {
                if has_written {
                    self.note_remote_change();
                }
                of_script.add(&lookups);
            }
        }

        self.charge_remote(executed, command, call.args, reply);
        let wait = executed.blocked.clone().map(|BlockedCall { kind, keys, timeout_ms, args }| {
            BlockRequest { kind, keys, timeout_ms, args, claim: None }
        });
        Executed { sleep_ms: 0, wait }
    }

    /// Writes the reply of a remote command, and charges it as if it had run here.
    fn charge_remote(
        &mut self,
        executed: &ExecutedCall,
        command: &Command,
        args: &[&[u8]],
        reply: &mut Reply<'_>,
    ) {
        let reply_bytes = reply.size();
        reply.begin_work(command.cost.argument_steps(args));
        reply.set_scanned(executed.scanned_steps);
        reply.replay(&executed.reply);
        self.budget.add_steps(reply.reported_steps(reply_bytes));
        self.charge_retained(executed.stored_bytes);
        executed.exceeded.into_iter().for_each(|limit| self.budget.set_exceeded(limit));
    }

    /// Puts the parts of the remote values that a command on several shards needs into the workspace.
    fn load_excerpts(
        &mut self,
        command: &Command,
        call: &Call<'_>,
        keys: &[&[u8]],
        remote: &BTreeSet<&[u8]>,
    ) {
        let (parts, whole) = self.parts_for(command, call.db, call.args, remote);
        let set = self.workspace_keys();
        if !whole.is_empty() {
            return set.need_whole(whole);
        }
        let shards: BTreeSet<usize> = remote.iter().map(|key| set.slot_map.shard_of(key)).collect();
        // The step of XREADGROUP names all its streams in a shard, and fails without one of them when a
        // leader repeats it.
        for shard in shards.iter().filter(|_| matches!(command.effects.split, Split::Streams)) {
            let near: Vec<_> =
                keys.iter().copied().filter(|key| set.slot_map.shard_of(key) == *shard).collect();
            if !set.make_remote(*shard, near, remote) {
                return;
            }
        }

        let mut is_complete = true;
        for (key, part) in parts {
            let set = self.workspace_keys();
            let has_elements = part.has_elements();
            let ask = messages::Call::Excerpt { db: call.db, key: key.to_vec(), part };
            match set.remote.call(set.slot_map.shard_of(key), ask, 0).as_deref() {
                Some(Answer::Excerpt(records)) => {
                    if has_elements && records.iter().any(|(db, ..)| *db == call.db) {
                        set.partial.insert(key.into());
                    }
                    self.change_unnoticed(|k| k.put_excerpt(key, records));
                }
                Some(_) => set.need_whole([key]),
                None => is_complete = false,
            }
        }
        if is_complete {
            let set = self.workspace_keys();
            let lengths = shards.iter().map(|shard| (*shard, set.steps.get(shard).map_or(0, Vec::len)));
            set.set_place(Place::Excerpts(lengths.collect()));
        }
    }

    /// Replaces what the workspace has of a remote key.
    fn put_excerpt(&mut self, key: &[u8], records: &[(usize, u64, Vec<u8>)]) {
        (0..self.databases()).for_each(|db| self.migrate_out(db, key));
        for (db, expire_at_ms, bytes) in records {
            match take_whole(bytes, &self.settings.rules).filter(|_| *db < self.databases()) {
                Some(value) => self.migrate_in(*db, key, value, *expire_at_ms),
                None => self.workspace_keys().need_whole([key]),
            }
        }
        self.events.take_on_workspace();
    }

    /// After a command on excerpts: makes the later calls see its writes. `lengths` has the length of each
    /// shard's steps before it.
    pub(in crate::command) fn repeat_in_later_calls(&mut self, lengths: &BTreeMap<usize, usize>) {
        let set = self.workspace_keys();
        for (shard, start) in lengths.iter().filter(|_| !is_injected(Bug::ExcerptWritesForgotten)) {
            if let Some(steps) = set.steps.get(shard).filter(|steps| steps.len() > *start) {
                set.remote.call(*shard, messages::Call::Repeat(steps[*start..].to_vec()), 0);
            }
        }
    }

    /// Whether a command of a transaction has a valid claim on a remote key. `None` if the key is local.
    pub(crate) fn has_remote_claim(&mut self, db: usize, key: &[u8], args: &[&[u8]]) -> Option<bool> {
        let set = self.access_set.as_mut()?;
        let shard = set.remote.get(key)?.shard;
        set.remote.mark_used(key);
        let answer = set.remote.call(shard, messages::Call::CheckClaim { db, args: owned(args) }, 0);
        // Until the answer arrives, the run continues, and finds the further calls.
        Some(
            !matches!(answer.as_deref(), Some(Answer::Claim { is_valid: false }))
                || is_injected(Bug::RemoteClaimUnchecked),
        )
    }
}
