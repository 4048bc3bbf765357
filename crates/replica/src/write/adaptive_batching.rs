//! Adaptive batching: delays the next batch briefly for the clients that have just received their replies.
//!
//! A client that sends one write after another returns a few microseconds after its reply. If the next batch
//! left at once, half of the clients would always wait for the other half's batch, and the same commands
//! would need twice as many entries. So the batch waits for those clients: while they keep arriving, for at
//! most about the time that a batch takes, and only if they returned promptly in the recent past
//! (anticipatory scheduling; Iyer and Druschel, SOSP 2001). A single client never waits. Nor does any client
//! if an entry costs no wake-up (`Log::appends_inline`).

use std::time::Duration;

use quorate_env::Instant;

/// The minimum number of yields to the sessions, so that they write their replies and read pending input.
const YIELDS_MIN: usize = 2;
/// The maximum number of yields.
const YIELDS_MAX: usize = 1000;
/// The maximum number of yields while the clock stands still, as it does in the simulator.
const YIELDS_MAX_FROZEN_CLOCK: usize = 8;
/// The wait ends if no command has arrived for this long.
const GAP: Duration = Duration::from_micros(50);
/// The longest wait.
const LIMIT: Duration = Duration::from_micros(600);
/// How long the clients are still expected if none has returned by the end of the gap.
const EXPECTATION: Duration = Duration::from_millis(1);

/// How much a successful wait raises the expected share of clients, in thousandths.
const PROBE: usize = 32;

/// Decides how long the next batch waits for returning clients.
pub(crate) struct BatchPacer {
    /// The share of clients expected to return in time, in thousandths. It rises slowly while they do, and
    /// falls quickly when they do not.
    returning: usize,
    wait: Option<Wait>,
}

impl Default for BatchPacer {
    fn default() -> Self {
        Self { returning: 1000, wait: None }
    }
}

/// A wait for returning clients.
struct Wait {
    /// The number of replies sent.
    answered: usize,
    /// The number of commands in the open batch at that time.
    before: usize,
    /// The wait ends when the open batch has this many commands.
    goal: usize,
    began: Instant,
    /// The number of yields so far.
    turns: usize,
    /// The number of commands at the last check, and since when it has been unchanged.
    gathered: usize,
    since: Instant,
    /// `turns` at `since`.
    turns_then: usize,
}

impl Wait {
    /// Whether commands still arrive, and the wait is within its limit.
    fn is_promising(&mut self, gathered: usize) -> bool {
        let now = Instant::now();
        if gathered > self.gathered {
            self.gathered = gathered;
            self.since = now;
            self.turns_then = self.turns;
        }

        let stands_still = now == self.since && self.turns >= self.turns_then + YIELDS_MAX_FROZEN_CLOCK;
        !stands_still && now - self.since < GAP && now - self.began < LIMIT
    }
}

impl BatchPacer {
    /// Records that `answered` replies were sent while the open batch has `gathered` commands.
    pub(crate) fn on_replies(&mut self, answered: usize, gathered: usize) {
        let now = Instant::now();
        if answered > 0 {
            let goal = gathered + (answered * self.returning / 1000).max(1);
            self.wait = Some(Wait {
                answered,
                before: gathered,
                goal,
                began: now,
                turns: 0,
                gathered,
                since: now,
                turns_then: 0,
            });
        } else if let Some(wait) = &mut self.wait {
            // A client has returned after the last gap ended.
            wait.turns = YIELDS_MIN;
            wait.turns_then = YIELDS_MIN;
            wait.since = now;
            if now - wait.began > EXPECTATION {
                self.end(gathered);
            }
        }
    }

    /// Whether clients are expected.
    pub(crate) fn is_on(&self) -> bool {
        self.wait.is_some()
    }

    /// Whether to yield to the sessions once more before the next batch is sent.
    pub(crate) fn should_wait(&mut self, gathered: usize) -> bool {
        let Some(wait) = &mut self.wait else { return false };
        wait.turns += 1;
        if wait.turns <= YIELDS_MIN {
            return true;
        }
        if gathered < wait.goal && wait.turns < YIELDS_MAX && wait.is_promising(gathered) {
            return true;
        }

        // With an empty batch there is nothing to send, so the clients are still expected.
        if gathered > 0 {
            self.end(gathered);
        }
        false
    }

    /// Ends the wait, and updates the expected share from its outcome.
    fn end(&mut self, gathered: usize) {
        let Some(wait) = self.wait.take() else { return };
        if gathered >= wait.goal {
            self.returning = (self.returning + PROBE).min(1000);
        } else {
            let back = gathered.saturating_sub(wait.before).min(wait.answered);
            self.returning = (self.returning + back * 1000 / wait.answered) / 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{self, Simulated};

    use super::*;

    /// Runs `ask` at `us` microseconds after the start of the test.
    fn at<T>(us: u64, ask: impl FnOnce() -> T) -> T {
        let _clock = clock::install(Simulated { boot_ns: 1_000_000 + us * 1000, wall_ms: 0 });
        ask()
    }

    /// Whether the next batch still waits after the minimum number of yields.
    fn waits(batch_pacer: &mut BatchPacer, us: u64, gathered: usize) -> bool {
        at(us, || {
            (0..=YIELDS_MIN)
                .map(|_| batch_pacer.should_wait(gathered))
                .last()
                .expect("the range is not empty")
        })
    }

    #[test]
    fn one_client_alone_never_waits() {
        let mut batch_pacer = BatchPacer::default();
        for n in 1..10 {
            at(n * 1000, || batch_pacer.on_replies(1, 0));
            assert!(!waits(&mut batch_pacer, n * 1000 + 5, 1));
        }
    }

    #[test]
    fn the_batch_waits_while_clients_keep_returning() {
        let mut batch_pacer = BatchPacer::default();
        at(0, || batch_pacer.on_replies(10, 5));
        assert!(waits(&mut batch_pacer, 10, 6), "one of ten is back");
        assert!(waits(&mut batch_pacer, 55, 9), "three more, within the gap");
        assert!(waits(&mut batch_pacer, 100, 14), "and five more");
        assert!(!waits(&mut batch_pacer, 100, 15), "all");

        at(10_000, || batch_pacer.on_replies(10, 5));
        assert!(waits(&mut batch_pacer, 10_010, 6));
        assert!(!waits(&mut batch_pacer, 10_070, 6), "no client arrived within the gap");
    }

    #[test]
    fn no_wait_is_longer_than_the_limit() {
        let mut batch_pacer = BatchPacer::default();
        at(0, || batch_pacer.on_replies(1000, 0));
        assert!((20..600).step_by(20).all(|us| waits(&mut batch_pacer, us, us as usize / 20)));
        assert!(!waits(&mut batch_pacer, 601, 31));
    }

    #[test]
    fn the_wait_adapts_to_clients_that_do_not_return() {
        let mut batch_pacer = BatchPacer::default();
        for n in 0..10 {
            at(n * 10_000, || batch_pacer.on_replies(10, 3));
            waits(&mut batch_pacer, n * 10_000 + 60, 3);
        }
        at(500_000, || batch_pacer.on_replies(10, 3));
        assert!(waits(&mut batch_pacer, 500_001, 3), "for one, briefly");
        assert!(!waits(&mut batch_pacer, 500_002, 4));
        for n in 0..40 {
            at(600_000 + n * 1000, || batch_pacer.on_replies(10, 3));
            waits(&mut batch_pacer, 600_010 + n * 1000, 13);
        }
        at(700_000, || batch_pacer.on_replies(10, 3));
        assert!(waits(&mut batch_pacer, 700_001, 12), "all ten are expected again");
    }

    #[test]
    fn the_expectation_times_out() {
        let mut batch_pacer = BatchPacer::default();
        at(0, || batch_pacer.on_replies(2, 0));
        assert!(!waits(&mut batch_pacer, 100, 0), "no client is back when the gap ends");
        assert!(batch_pacer.is_on(), "but they may come yet");
        at(500, || batch_pacer.on_replies(0, 1));
        assert!(batch_pacer.is_on());
        at(1_500, || batch_pacer.on_replies(0, 1));
        assert!(!batch_pacer.is_on());
    }
}
