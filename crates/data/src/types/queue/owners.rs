//! The users that own the jobs with CALL in a queue: how many jobs each has, and which of them are paused.

use super::{Job, Queue, State};

impl Queue {
    /// Each user that owns jobs here, with the number of those jobs. Finished jobs count as long as they are
    /// kept.
    pub fn owners(&self) -> impl Iterator<Item = (u64, usize)> {
        let mut at = 0;
        std::iter::from_fn(move || {
            let (user, _) = *self.owned.get(at)?;
            let end = self.owned.position(|(other, _)| *other <= user);
            Some((user, end - std::mem::replace(&mut at, end)))
        })
    }

    /// The numbers of the jobs that a user owns.
    pub fn owned_by(&self, user: u64) -> impl Iterator<Item = u64> {
        let from = self.owned.position(|(other, _)| *other < user);
        let to = self.owned.position(|(other, _)| *other <= user);
        self.owned.range(from..to).map(|(_, number)| *number)
    }

    /// Each distinct pair of a user and the fingerprint of its permissions under which jobs were paused.
    pub fn pauses(&self) -> impl Iterator<Item = (u64, u64)> {
        let mut at = 0;
        std::iter::from_fn(move || {
            let (pause, _) = *self.paused.get(at)?;
            at = self.paused.position(|(other, _)| *other <= pause);
            Some(pause)
        })
    }

    /// The numbers of the jobs that belong to one of [`Self::pauses`].
    pub fn paused_under(&self, pause: (u64, u64)) -> impl Iterator<Item = u64> {
        let from = self.paused.position(|(other, _)| *other < pause);
        let to = self.paused.position(|(other, _)| *other <= pause);
        self.paused.range(from..to).map(|(_, number)| *number)
    }

    /// Makes a paused job due again. False if the job is not paused.
    pub fn resume(&mut self, number: u64) -> bool {
        let is_paused = self.job(number).is_some_and(Job::is_paused);
        if is_paused {
            self.update_job(number, |job| (job.state, job.reason) = (State::Waiting, Box::default()));
        }
        is_paused
    }

    /// Removes a job in any state. A saga is not compensated.
    pub fn discard(&mut self, number: u64, now_ms: u64) {
        self.reserve_name(number, now_ms);
        self.remove(number);
    }
}
