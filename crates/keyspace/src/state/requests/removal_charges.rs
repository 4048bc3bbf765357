//! Charges the work of removing data (R217).
//!
//! That work counts towards `request-steps-max`. A script does not pay for it: the commands that added the
//! data have done so, and a script must be able to delete a value of any size.

use quorate_data::value::Value;

use crate::state::keyspace::Keyspace;

/// The work of removing one member from a large set or sorted set, or of adding it to one.
pub(crate) const MEMBER_STEPS: u64 = 80;
/// The work of counting the memory of a deleted value or database stops at about this.
pub(crate) const COUNT_STEPS_MAX: u64 = 80_000;

/// The work of counting the memory of a value that is then freed lazily.
fn count_steps(value: &Value) -> u64 {
    const GROUP_STEPS: usize = 16;
    let steps = match value {
        Value::List(list) => list.len() / 8,
        Value::Stream(stream) => {
            let of_groups =
                stream.groups().map(|group| GROUP_STEPS + group.consumers().len() + group.pending_len());
            stream.node_count() + of_groups.take(COUNT_STEPS_MAX as usize / GROUP_STEPS).sum::<usize>()
        }
        Value::Queue(queue) => 8 * queue.len(),
        Value::Json(document) => document.byte_len() / 32,
        _ => 2 * value.member_count(),
    };
    (steps as u64).min(COUNT_STEPS_MAX)
}

impl Keyspace {
    /// Charges the removal of `count` elements, each of which takes `steps`.
    pub(crate) fn charge_removal(&mut self, count: usize, steps: u64) {
        self.budget.add_steps(count as u64 * steps);
    }

    /// Frees the value of a key that a command has deleted or overwritten.
    #[inline(always)]
    pub(in crate::state) fn free_removed(&mut self, value: Value) {
        match value {
            Value::String(string) => drop(string),
            collection => self.free_collection(collection),
        }
    }

    #[inline(never)]
    fn free_collection(&mut self, value: Value) {
        self.budget.add_steps(count_steps(&value));
        self.free_lazily(value);
    }
}
