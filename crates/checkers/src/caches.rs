//! Client-side caching with invalidation messages (`fresh-caches`).
//!
//! Each change of a tested key increments one shared counter in the same log entry, and writes the new count
//! as the value. A value thus identifies a state: a client that has read 70 from any key has seen a state
//! with all changes up to number 70.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{Promise, Violation};

/// A value that a client had in its cache, and the range of changes over which it had it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CachedValue {
    /// The client ID.
    pub client: u64,
    /// The cached key.
    pub key: String,
    /// The cached value, or `None` for a missing key.
    pub value: Option<u64>,
    /// The value was read from a state that includes all changes up to this one.
    pub since: u64,
    /// The newest change that the connection revealed while the value was cached. The client must have
    /// received the invalidations for all changes up to this one.
    pub upto: u64,
    /// When the client saw that change.
    pub at: Duration,
}

/// The changes of each key that are known to have taken effect, with the resulting value. `None` stands for a
/// deletion.
pub type Changes = BTreeMap<String, BTreeMap<u64, Option<u64>>>;

/// Checks that no client kept a cached value after it had seen a state in which that value was replaced.
///
/// # Errors
/// The first stale value.
pub fn check_cached(cached: &[CachedValue], changes: &Changes) -> Result<(), Violation> {
    for one in cached.iter().filter(|one| one.since < one.upto) {
        let behind = changes.get(&one.key).map(|changes| changes.range(one.since + 1..=one.upto));
        // Deleting a missing key changes nothing.
        let newer = behind.and_then(|mut behind| behind.find(|(_, left)| **left != one.value));
        if let Some((newer, _)) = newer {
            let what = format!(
                "change {newer} had replaced this cached value, and the client had seen that change or a \
                 later one: {one:?}"
            );
            return Err(Violation::new(Promise::FreshCaches, what));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cached(value: Option<u64>, since: u64, upto: u64) -> CachedValue {
        CachedValue { client: 1, key: "k".to_owned(), value, since, upto, at: Duration::ZERO }
    }

    #[test]
    fn a_value_is_too_old_once_the_client_knows_of_a_later_state() {
        let of_k = BTreeMap::from([(3, Some(3)), (7, Some(7)), (9, None), (12, None)]);
        let of_j = BTreeMap::from([(5, Some(5))]);
        let changes = Changes::from([("k".to_owned(), of_k), ("j".to_owned(), of_j)]);
        let fine = [
            cached(Some(3), 3, 6),
            cached(Some(7), 7, 8),
            cached(None, 9, 20),
            cached(None, 0, 2),
            cached(Some(3), 3, 3),
        ];
        check_cached(&fine, &changes).unwrap();
        for wrong in
            [cached(Some(3), 3, 7), cached(Some(3), 3, 50), cached(Some(7), 7, 9), cached(None, 5, 8)]
        {
            let violation = check_cached(std::slice::from_ref(&wrong), &changes).unwrap_err();
            assert_eq!(violation.promise, Promise::FreshCaches, "{wrong:?}");
        }
    }
}
