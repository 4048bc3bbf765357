//! Due jobs whose commands need other shards or locked keys. The leader of the shard executes them one at a
//! time, each in a cross-shard transaction. Users are served round-robin, and so are the queues of each user.
//!
//! This is not replicated state: a job that is dropped here is due again a second later.

use crate::command::is_once;
use crate::state::keyspace::Keyspace;

/// A database and a command line that executes a job as a cross-shard transaction.
pub type DueCall = (usize, Vec<Vec<u8>>);

impl Keyspace {
    /// The next job whose command this shard cannot execute alone, or not now.
    pub fn take_due_call(&mut self) -> Option<DueCall> {
        let ((db, key), number, due_ms) = self.due_calls.pop()?;
        let mut line =
            vec![b"\0call".to_vec(), key.to_vec(), number.to_string().into(), due_ms.to_string().into()];
        // A transaction loads the ONCE sessions that its command line names.
        let job = self.queue(db, &key).and_then(|queue| queue.job(number));
        let words = job.map(|job| self.job_args(&job.task.text)).unwrap_or_default();
        if words.first().is_some_and(|name| is_once(name)) {
            line.extend(words);
        }
        Some((db, line))
    }

    /// Whether any such job is pending.
    #[must_use]
    pub fn has_due_calls(&self) -> bool {
        !self.due_calls.users.entries.is_empty()
    }
}
