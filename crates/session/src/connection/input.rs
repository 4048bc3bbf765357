//! The input of a connection. Large commands are read only when the memory budget has space for them (R21).

use std::cell::Cell;
use std::time::Duration;

use quorate_env::budget::STEP_BYTES;
use quorate_env::{Budget, Charge, Instant, MemoryUse, clock};
use quorate_keyspace::CommandError;
use quorate_resp::Decoder;
use tokio::sync::Notify;

use super::Connection;

/// How often a connection that waits for memory retries.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// In bytes per second. While other connections wait for memory, a command that arrives more slowly loses its
/// reservation.
const RATE_MIN: f64 = (1 << 20) as f64;
/// How often the arrival rate is checked.
pub(crate) const RATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reply to a large command for which there is no memory.
pub(crate) const NO_MEMORY: CommandError = CommandError::fixed(
    "CLUSTERDOWN OVERLOADED the command was not applied: this node has no memory for so large a command now. \
     It is safe to retry; queue-memory-limit says how much it takes",
);

/// The receiving side of a connection, as the rest of the node sees it. The session owns the buffer.
#[derive(Default)]
pub(crate) struct Input {
    /// The client has closed its sending side. It may still read.
    is_closed: Cell<bool>,
    /// Notified when the client closes its sending side.
    pub(crate) on_closed: Notify,
    pub(crate) buffered: Cell<usize>,
}

impl Input {
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        self.on_closed.notify_one();
    }
}

/// A connection's memory reservation for commands that have not been submitted yet.
///
/// A large command is charged in full before the rest of it is read, and a second time for the batch that it
/// is copied into. A command that has started can therefore finish, and partly received commands cannot
/// deadlock. A waiting connection reads nothing, so TCP applies backpressure. After a timeout the command is
/// refused and its bytes are skipped.
pub(crate) struct Incoming {
    budget: Budget,
    charge: Charge,
    /// When reading of the current command started, and how many bytes had arrived by then.
    since: Instant,
    had: usize,
}

/// Whether the rest of a command may be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Admitted,
    Refused,
}

impl Incoming {
    pub(crate) fn new(budget: &Budget) -> Self {
        Self {
            budget: budget.clone(),
            charge: budget.charge(MemoryUse::Queries),
            since: Instant::now(),
            had: 0,
        }
    }

    /// Whether a large command is being received.
    pub(crate) fn is_large(&self) -> bool {
        self.charge.bytes() > 0
    }

    /// Sets the reservation to the `queued` bytes of commands that wait for EXEC.
    pub(crate) fn charge_queued(&mut self, queued: usize) {
        if queued >= STEP_BYTES || self.is_large() {
            self.charge.set(queued);
        }
    }

    /// Waits at most `max_wait` for memory for the command that is arriving. `queued` bytes of earlier
    /// commands wait for EXEC.
    pub(crate) async fn admit(
        &mut self,
        decoder: &mut Decoder,
        connection: &Connection,
        queued: usize,
        max_wait: Duration,
    ) -> Admission {
        let announced = decoder.announced_bytes();
        let wanted = 2 * announced + queued;
        if announced < STEP_BYTES {
            return self.admit_queued(queued);
        }
        let is_first = !self.is_large();
        if wanted > self.charge.bytes() && !self.budget.fits_host(wanted, decoder.buffered_bytes()) {
            return self.refuse(queued);
        }
        if wanted > self.charge.bytes() && !self.charge.try_set(wanted) {
            let _waiting = self.budget.wait();
            let until = Instant::now() + max_wait;
            while !self.charge.try_set(wanted) {
                if connection.closing.get() || Instant::now() >= until {
                    return self.refuse(queued);
                }
                clock::sleep(MEMORY_RETRY_INTERVAL).await;
            }
        }
        if is_first {
            (self.since, self.had) = (Instant::now(), decoder.buffered_bytes());
        } else if self.is_too_slow(decoder.buffered_bytes(), max_wait) {
            return self.refuse(queued);
        }
        connection.grow_input(decoder, Decoder::reserve_announced).await;
        Admission::Admitted
    }

    /// Charges the commands that wait for EXEC. They are small and have already been read, so there is no
    /// waiting for memory.
    fn admit_queued(&mut self, queued: usize) -> Admission {
        if queued < STEP_BYTES && !self.is_large() {
            return Admission::Admitted;
        }
        // EXEC copies them into a batch.
        match self.budget.fits_host(queued, 0) && self.charge.try_set(queued) {
            true => Admission::Admitted,
            false => Admission::Refused,
        }
    }

    /// Whether the client sends too slowly while other connections wait for the memory reserved for it.
    fn is_too_slow(&self, have: usize, max_wait: Duration) -> bool {
        let taken = self.since.elapsed();
        let received = have.saturating_sub(self.had) as f64;
        taken > max_wait && self.budget.waiting() > 0 && received < taken.as_secs_f64() * RATE_MIN
    }

    fn refuse(&mut self, queued: usize) -> Admission {
        self.charge.set(queued);
        Admission::Refused
    }
}
