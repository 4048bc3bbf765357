//! The work of the command that has written a reply.
//!
//! A handler sets these figures and never adds to them, because the gateway node executes a read twice if its
//! reply is large.

use super::Reply;

/// One step hashes or writes this many bytes of small elements.
const REPLY_BYTES_PER_STEP: usize = 3;

impl Reply<'_> {
    /// Starts a command whose arguments cost these steps.
    #[inline]
    pub(crate) fn begin_work(&mut self, argument_steps: u64) {
        self.argument_steps = argument_steps;
        self.work = 0;
        self.scanned = 0;
    }

    /// Records the steps that a command on a document or a filter has taken, even if it fails.
    pub(crate) fn set_work(&mut self, steps: usize) {
        self.work = u32::try_from(steps).unwrap_or(u32::MAX);
    }

    pub(crate) fn work(&self) -> u64 {
        self.work.into()
    }

    /// That work in script steps. Below cluster version 9, scripts and jobs pay for no other work of a
    /// command.
    pub(crate) fn script_steps(&self) -> u64 {
        8 * self.work()
    }

    /// Records the steps that a command has taken to visit data that it neither returns nor removes, even if
    /// it fails.
    pub(crate) fn set_scanned(&mut self, steps: u64) {
        self.scanned = steps;
    }

    pub(crate) fn scanned(&self) -> u64 {
        self.scanned
    }

    pub(crate) fn argument_steps(&self) -> u64 {
        self.argument_steps
    }

    /// The steps of the command apart from its arguments. The reply had `size_before` when the command
    /// started.
    #[inline]
    pub(crate) fn reported_steps(&self, size_before: usize) -> u64 {
        let reply_steps = self.size().saturating_sub(size_before) / REPLY_BYTES_PER_STEP;
        self.scanned + self.script_steps() + reply_steps as u64
    }
}
