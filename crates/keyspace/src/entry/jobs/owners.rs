//! A job with CALL belongs to the user that added it.
//!
//! A paused job stores a fingerprint of its user's permissions, and is tried again when the fingerprint
//! changes. The jobs of a deleted user are removed. Both follow from the state alone, so they also apply to a
//! queue that arrives from another shard or from a snapshot.

use quorate_data::types::queue::{CallResult, Job, Queue};
use quorate_data::value::Value;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::routing::{resolve_any, unwrap_once};
use crate::command::{Change, Command, Props};
use crate::state::catalog::users::NODE_USER;
use crate::state::keyspace::Keyspace;

/// The most jobs that are resumed or removed at a time. Later entries handle the rest.
pub(crate) const CHANGES_MAX: usize = 10_000;

impl Keyspace {
    /// The result of a job that has to wait for a change of its user's permissions.
    pub(super) fn paused(&self, user: u64, reason: &[u8]) -> CallResult {
        CallResult::Paused { permissions: self.fingerprint(user), reason: reason.to_vec() }
    }

    /// A hash of whether a user is enabled and of its permissions, without its passwords.
    fn fingerprint(&self, user: u64) -> u64 {
        self.users().by_number(user).map_or(0, |user| {
            let first = 1 + u64::from(user.is_enabled());
            user.permissions().flatten().fold(first, |hash, rules| xxh3_64_with_seed(&rules, hash))
        })
    }

    /// The numbers of the jobs whose users were deleted.
    fn orphans(&self, queue: &Queue) -> impl Iterator<Item = u64> {
        let is_deleted = |user: &u64| *user != NODE_USER && self.users().by_number(*user).is_none();
        queue.owners().map(|(user, _)| user).filter(is_deleted).flat_map(|user| queue.owned_by(user))
    }

    /// The numbers of the paused jobs whose users have changed.
    fn resumable(&self, queue: &Queue) -> impl Iterator<Item = u64> {
        let has_changed = |(user, permissions): &(u64, u64)| self.fingerprint(*user) != *permissions;
        queue.pauses().filter(has_changed).flat_map(|pause| queue.paused_under(pause))
    }

    /// Whether a queue has jobs to remove or to resume.
    pub(in crate::entry) fn lags_behind_users(&self, queue: &Queue) -> bool {
        self.level().owns_jobs && self.orphans(queue).chain(self.resumable(queue)).next().is_some()
    }

    /// Removes and resumes up to `room` jobs of a queue, as part of the command in progress, and deducts them
    /// from `room`.
    pub(in crate::entry) fn apply_user_changes(&mut self, db: usize, key: &[u8], room: &mut usize) {
        let Some(queue) = self.queue(db, key) else { return };
        let orphans: Vec<u64> = self.orphans(queue).take(*room).collect();
        let resumable: Vec<u64> = self.resumable(queue).take(*room - orphans.len()).collect();
        let (count, now_ms) = (orphans.len() + resumable.len(), self.time_ms());
        *room -= count;
        if count > 0
            && let Some(Value::Queue(queue)) = self.modify(db, self.hash(key), key)
        {
            orphans.into_iter().for_each(|number| queue.discard(number, now_ms));
            resumable.into_iter().for_each(|number| _ = queue.resume(number));
        }
    }

    /// Removes the first [`CHANGES_MAX`] jobs of deleted users, as part of ACL DELUSER.
    pub(crate) fn remove_jobs_of_deleted_users(&mut self) {
        // A cross-shard transaction executes the command again in every shard, which it has locked as a
        // whole.
        if !self.level().owns_jobs || self.access_set.is_some() {
            return;
        }
        let mut room = CHANGES_MAX;
        for (db, key) in self.timers.keys_with_owners() {
            if (self.txn_locks.is_shard_locked() || !self.txn_locks.is_locked(&key)) && self.is_home_of(&key)
            {
                self.apply_user_changes(db, &key, &mut room);
            }
        }
    }

    /// Whether a user has reached `user-jobs-max` in the shard of a queue.
    pub(crate) fn is_at_job_limit(&self, user: u64, key: &[u8]) -> bool {
        self.lacks_room_for_jobs(user, key, 1)
    }

    /// Whether `count` more jobs would take a user beyond `user-jobs-max` in the shard of a queue.
    pub(crate) fn lacks_room_for_jobs(&self, user: u64, key: &[u8], count: usize) -> bool {
        // Only a committed transaction writes to a locked key, and it must not be refused any more.
        if !self.level().owns_jobs || self.txn_locks.is_locked(key) {
            return false;
        }
        let shard = self.access_set.as_ref().map(|access_set| access_set.slot_map.shard_of(key));
        self.timers.owners.count(user, shard) + count > self.settings.user_jobs_max
    }

    /// Whether the caller may make a job run again. A job of another user needs a caller that could execute
    /// its command itself.
    pub(crate) fn may_retry(&self, job: &Job) -> bool {
        if !self.level().owns_jobs || job.task.caller.is_none_or(|owner| owner == self.caller) {
            return true;
        }
        let Ok(words) = self.admit_due_job(self.caller, &job.task.text) else { return false };
        let args: Vec<&[u8]> = words.iter().map(|word| &**word).collect();
        // Scripts and further jobs can use keys that this line does not name.
        let is_indirect = |command: &Command| {
            command.is_script()
                || command.has(Props::STARTS_JOBS)
                || self.level().classifies_all_jobs && command.effects.change == Change::Restore
        };
        !resolve_any(unwrap_once(&args)).is_some_and(is_indirect) || self.caller_has_all_keys()
    }

    /// Whether the caller may move a queue to another database, where the commands of its jobs meet other
    /// keys.
    pub(crate) fn may_move(&self, queue: &Queue) -> bool {
        !self.level().owns_jobs
            || self.caller_has_all_keys()
            || queue.owners().all(|(user, _)| user == self.caller)
    }

    fn caller_has_all_keys(&self) -> bool {
        let user = self.users().by_number(self.caller);
        self.caller == NODE_USER
            || user.is_some_and(|user| user.selectors.iter().any(|selector| selector.all_keys))
    }
}
