//! Reserved names: those of jobs that failed permanently or were removed while a worker had claimed them.
//!
//! The fencing token of such a worker is no longer valid, but the worker may still be running. No other job
//! with that name starts until the worker reports or its visibility timeout expires.

use quorate_memory::footprint;

use super::{JobIndex, Queue, State, add, remove_sorted};
use crate::tree::Tree;

/// A name that a worker may still be working on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reservation {
    /// The fencing token of the worker's claim.
    pub(super) token: u64,
    /// The end of its visibility timeout.
    pub(super) until_ms: u64,
    pub(super) name: Box<[u8]>,
}

/// The name reservations of a queue, indexed by token, expiry time and name.
#[derive(Clone, Debug, Default)]
pub(super) struct Reserved {
    pub(super) by_token: Tree<Reservation>,
    /// Pairs of a time and a token.
    by_time: JobIndex,
    /// Pairs of a name and a token.
    by_name: Tree<(Box<[u8]>, u64)>,
}

impl Reserved {
    /// False if the token has a reservation already.
    pub(super) fn insert(&mut self, reservation: Reservation) -> bool {
        if self.has_token(reservation.token) {
            return false;
        }
        add(&mut self.by_time, (reservation.until_ms, reservation.token));
        add(&mut self.by_name, (reservation.name.clone(), reservation.token));
        add(&mut self.by_token, reservation);
        true
    }

    /// Ends the reservation of a token and returns its name.
    pub(super) fn remove(&mut self, token: u64) -> Option<Box<[u8]>> {
        let at = self.position(token)?;
        let Reservation { until_ms, name, .. } = self.by_token.remove(at)?;
        remove_sorted(&mut self.by_time, &(until_ms, token));
        remove_sorted(&mut self.by_name, &(name.clone(), token));
        Some(name)
    }

    pub(super) fn has_token(&self, token: u64) -> bool {
        self.position(token).is_some()
    }

    pub(super) fn has_name(&self, name: &[u8]) -> bool {
        let at = self.by_name.position(|(other, _)| &**other < name);
        self.by_name.get(at).is_some_and(|(other, _)| &**other == name)
    }

    /// The time and the token of the reservation that expires first.
    pub(super) fn first(&self) -> Option<(u64, u64)> {
        self.by_time.get(0).copied()
    }

    pub(super) fn len(&self) -> usize {
        self.by_token.len()
    }

    /// In the order of their tokens, from a position on.
    pub(super) fn iter_from(&self, position: usize) -> impl Iterator<Item = &Reservation> {
        self.by_token.range(position.min(self.len())..self.len())
    }

    fn position(&self, token: u64) -> Option<usize> {
        let at = self.by_token.position(|other| other.token < token);
        self.by_token.get(at).filter(|other| other.token == token).map(|_| at)
    }
}

footprint!(Reservation: name; token, until_ms);
footprint!(Reserved: by_token, by_time, by_name);

impl Queue {
    /// Reserves the name of a job that is about to be taken away from its worker.
    pub(super) fn reserve_name(&mut self, number: u64, now_ms: u64) {
        if let Some(job) = self.job(number).filter(|job| self.reserves_names && !job.name.is_empty())
            && let State::Claimed { token, until_ms } = job.state
            && until_ms > now_ms
        {
            // No client can name a token above `i64::MAX`, and several jobs may have the same one.
            let token = if i64::try_from(token).is_ok() { token } else { u64::MAX - number };
            let name = job.name.clone();
            self.reserved.insert(Reservation { token, until_ms, name });
        }
    }

    /// Whether the claim with this token was revoked while its worker had the job, and the job's name is
    /// still reserved for that worker.
    #[must_use]
    pub fn reserves_for(&self, token: u64) -> bool {
        self.reserved.has_token(token)
    }

    /// Ends the reservation of `token`, and unblocks the next job with that name.
    pub fn end_reservation(&mut self, token: u64) {
        if let Some(name) = self.reserved.remove(token) {
            self.unblock_next(&name);
        }
    }

    /// A copy without reserved names, for a format that has none. A job that waits for such a name is delayed
    /// until the reservation expires.
    #[must_use]
    pub fn without_reservations(&self) -> Self {
        let mut queue = self.clone();
        for Reservation { token, until_ms, name } in self.reserved.iter_from(0) {
            for number in self.of_name(name, false).map(|job| job.number) {
                queue.update_job(number, |job| job.due_ms = job.due_ms.max(*until_ms));
            }
            queue.end_reservation(*token);
        }
        queue
    }
}
