//! Names of jobs that were given up or removed while a worker had them.
//!
//! The token of such a worker is no longer valid, but the worker may still be running. No other job of that name starts until the worker
//! reports or its visibility timeout expires.

use super::{Order, add, drop_from};
use crate::tree::Tree;

/// A name that a worker may still be working on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reservation {
    /// The token that the worker was given.
    pub(super) token: u64,
    /// The end of its visibility timeout.
    pub(super) until_ms: u64,
    pub(super) name: Box<[u8]>,
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub(super) struct Reserved {
    by_token: Tree<Reservation>,
    /// Pairs of a time and a token.
    by_time: Order,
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
        drop_from(&mut self.by_time, &(until_ms, token));
        drop_from(&mut self.by_name, &(name.clone(), token));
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
