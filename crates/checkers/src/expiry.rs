//! Keys that are written once with a TTL (`linearizable`). The client knows the expiry time only as an
//! interval.

use std::time::Duration;

use crate::OpOutcome;

/// The only write of a key with a TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpiringWrite {
    /// When the operation was invoked.
    pub begin: Duration,
    /// When the reply arrived. Ignored if the outcome is unknown.
    pub end: Duration,
    /// The TTL that was set.
    pub ttl: Duration,
    /// The outcome that the client saw.
    pub outcome: OpOutcome,
}

/// A read of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpiringRead {
    /// When the operation was invoked.
    pub begin: Duration,
    /// When the reply arrived.
    pub end: Duration,
    /// Whether the key existed.
    pub found: bool,
}

/// Checks that the key existed until its TTL ran out, was gone afterwards, and never reappeared. `drift` is
/// the tolerated clock difference over its lifetime.
pub fn check_expiry(write: ExpiringWrite, reads: &[ExpiringRead], drift: Duration) -> Result<(), String> {
    if write.outcome == OpOutcome::Refused {
        let seen = reads.iter().find(|read| read.found);
        return seen.map_or(Ok(()), |read| Err(format!("{read:?} found a key whose write was refused")));
    }
    let acknowledged = write.outcome == OpOutcome::Acknowledged;
    for read in reads {
        let lives = acknowledged && read.begin > write.end && read.end + drift < write.begin + write.ttl;
        if lives && !read.found {
            return Err(format!("{read:?} missed a key that had not expired: {write:?}"));
        }
        let dead = acknowledged && read.begin > write.end + write.ttl + drift;
        if dead && read.found {
            return Err(format!("{read:?} found a key that has expired: {write:?}"));
        }
    }
    // A miss proves expiry only after the key was read, or after its write was acknowledged.
    let first_found = reads.iter().filter(|read| read.found).map(|read| read.end).min();
    let written = if acknowledged { Some(write.end) } else { None };
    let Some(there) = first_found.into_iter().chain(written).min() else { return Ok(()) };
    let gone = reads.iter().filter(|read| !read.found && read.begin > there).min_by_key(|read| read.end);
    let back = gone.and_then(|gone| reads.iter().find(|read| read.found && read.begin > gone.end));
    match (gone, back) {
        (Some(gone), Some(back)) => Err(format!("{back:?} found a key that {gone:?} had seen expired")),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRIFT: Duration = Duration::from_millis(10);

    fn write(outcome: OpOutcome) -> ExpiringWrite {
        let ms = Duration::from_millis;
        ExpiringWrite { begin: ms(100), end: ms(110), ttl: ms(500), outcome }
    }

    fn read(at: u64, found: bool) -> ExpiringRead {
        ExpiringRead { begin: Duration::from_millis(at), end: Duration::from_millis(at + 2), found }
    }

    #[test]
    fn a_key_lives_once() {
        let reads = [read(90, false), read(120, true), read(570, true), read(605, false), read(700, false)];
        check_expiry(write(OpOutcome::Acknowledged), &reads, DRIFT).unwrap();
        check_expiry(write(OpOutcome::Unknown), &[read(150, false), read(2000, true)], DRIFT).unwrap();
        check_expiry(write(OpOutcome::Refused), &[read(150, false)], DRIFT).unwrap();
    }

    #[test]
    fn what_expiry_must_not_do_is_found() {
        let acknowledged = write(OpOutcome::Acknowledged);
        assert!(check_expiry(acknowledged, &[read(300, false)], DRIFT).is_err(), "too early");
        assert!(check_expiry(acknowledged, &[read(650, true)], DRIFT).is_err(), "too late");
        let back = [read(601, false), read(605, true)];
        assert!(check_expiry(acknowledged, &back, DRIFT).is_err(), "reappeared");
        let unknown = [read(200, true), read(300, false), read(400, true)];
        assert!(check_expiry(write(OpOutcome::Unknown), &unknown, DRIFT).is_err(), "reappeared");
        assert!(check_expiry(write(OpOutcome::Refused), &[read(200, true)], DRIFT).is_err(), "refused");
    }
}
