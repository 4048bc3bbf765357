//! [`Steps`]: the work limit of one command. It counts contents, never time or layout, so all replicas stop
//! at the same point.

use super::super::{Node, Result};
use crate::error::CommandError;

const STEPS_MAX: usize = 20_000_000;
const BYTES_PER_STEP: usize = 16;
/// The steps of one change, which copies a leaf.
pub(in super::super) const CHANGE_STEPS: usize = 32;

const TOO_MANY: CommandError = CommandError::fixed(
    "ERR the JSON paths of this command need more than 20000000 steps: use a more specific path",
);

/// The steps that a command has left. Visiting a value is one step.
#[derive(Debug, PartialEq, Eq)]
pub struct Steps(usize, MatchesMax);

/// The most matches of one path, or of one operand of a filter.
type MatchesMax = usize;

impl Default for Steps {
    fn default() -> Self {
        Self(STEPS_MAX, usize::MAX)
    }
}

impl Steps {
    /// For repeating a command that has stayed within the limit.
    pub fn unlimited() -> Self {
        Self(usize::MAX, usize::MAX)
    }

    /// Lowers the limit. The difference counts as spent.
    pub fn at_most(steps: usize) -> Self {
        Self(steps.min(STEPS_MAX), usize::MAX)
    }

    /// Also limits the matches that [`Path::find`](super::Path::find) collects, and thus its memory.
    #[must_use]
    pub fn with_matches_max(self, matches_max: usize) -> Self {
        Self(self.0, matches_max)
    }

    pub(super) fn matches_max(&self) -> usize {
        self.1
    }

    /// Whether a command has failed with this error for lack of steps.
    pub fn is_exhausted_error(error: &CommandError) -> bool {
        *error == TOO_MANY
    }

    /// The steps that were counted since [`Self::default`].
    pub fn spent(&self) -> usize {
        STEPS_MAX.saturating_sub(self.0)
    }

    /// Counts steps, and fails beyond the limit.
    #[inline]
    pub fn charge(&mut self, steps: usize) -> Result {
        let Some(left) = self.0.checked_sub(steps) else { return Err(TOO_MANY) };
        self.0 = left;
        Ok(())
    }

    /// Counts bytes that are compared or copied.
    pub fn charge_bytes(&mut self, bytes: usize) -> Result {
        self.charge(bytes / BYTES_PER_STEP)
    }

    /// Counts finding or counting the items of a value, which scans up to 2 KiB.
    pub fn charge_lookup(&mut self, node: Node<'_>) -> Result {
        self.charge(1 + node.byte_len().min(2048) / 128)
    }

    /// Looks up a member, and counts that.
    pub(in super::super) fn member<'a>(
        &mut self,
        node: Node<'a>,
        name: &[u8],
    ) -> Result<Option<(usize, Node<'a>)>> {
        self.charge_lookup(node)?;
        self.charge_bytes(name.len())?;
        Ok(node.member(name))
    }
}
