//! The commands that a script calls, and their recorded replies.
//!
//! A run that outgrows the shared interpreter is repeated in a dedicated one (see
//! [`super::Interpreter::run`]). The commands that it has called have already taken effect. The second run
//! therefore gets their recorded replies, and they are not executed again.

use mlua::Lua;
use quorate_inject::{Bug, is_injected};
use scoped_tls_hkt::{ReborrowMut, scoped_thread_local};

use super::{budget::SharedState, vm::MemoryLimit};

/// The limit on recorded replies, in bytes. A run that exceeds it moves to a dedicated interpreter, which
/// records none.
const RECORDED_BYTES_MAX: usize = 16 << 20;

/// The overhead counted for each recorded reply.
const REPLY_BYTES: usize = 32;

/// Between runs, the recording keeps room for this many replies.
const KEPT_REPLIES_MAX: usize = 4096;

/// Executes a command and appends its encoded reply.
pub(crate) type Call<'a> = dyn FnMut(&[&[u8]], &SharedState, &mut Vec<u8>) + 'a;

/// Starts the placeholder of an oversized reply. No RESP type has this byte.
const OVERSIZED: u8 = 0;

/// Appends the placeholder of a reply of `bytes` bytes that was not built. The script is charged for them,
/// and gets an error.
pub fn put_oversized_reply(out: &mut Vec<u8>, bytes: usize) {
    out.push(OVERSIZED);
    out.extend(bytes.to_le_bytes());
}

/// The size of the reply that a placeholder stands for. `None` for any other reply.
#[inline]
pub(super) fn oversized_len(reply: &[u8]) -> Option<usize> {
    let [OVERSIZED, size @ ..] = reply else { return None };
    Some(usize::from_le_bytes(size.try_into().ok()?))
}

scoped_thread_local!(
    /// The current run of this thread. The interpreter's long-lived callbacks find it here, because creating
    /// new callbacks for each run would dominate the time of a short script.
    static mut RUNNING: for<'a> Running<'a>
);

/// The context for the command calls of a run.
pub(super) struct Running<'a> {
    pub(super) replies: &'a mut Replies,
    pub(super) call: &'a mut Call<'a>,
    pub(super) lua: &'a Lua,
    pub(super) shared: &'a SharedState,
    pub(super) limit: MemoryLimit,
}

impl<'a> ReborrowMut<'a> for Running<'_> {
    type Result = Running<'a>;

    fn reborrow_mut(&'a mut self) -> Running<'a> {
        Running { replies: self.replies, call: self.call, ..*self }
    }
}

/// Executes `run` with this context.
pub(super) fn running<T>(context: Running<'_>, run: impl FnOnce() -> T) -> T {
    RUNNING.set(context, run)
}

/// Calls `act` with the context of this thread's current run, if there is one.
#[inline]
pub(super) fn with_running<T>(act: impl FnOnce(Running<'_>) -> Option<T>) -> Option<T> {
    if RUNNING.is_set() { RUNNING.with(act) } else { None }
}

/// Passes the reply to the last command of the current run to `take`.
pub(super) fn with_last_reply<T>(take: impl FnOnce(&[u8]) -> T) -> T {
    RUNNING.with(|running| take(running.replies.last()))
}

/// Executes a command for the current run of this thread, and passes the encoded reply to `take`.
pub(super) fn execute<T>(words: &[&[u8]], shared: &SharedState, take: impl FnOnce(&[u8]) -> T) -> T {
    RUNNING.with(|running| take(running.replies.next(words, shared, running.call)))
}

/// The recorded replies of one run.
#[derive(Debug, Default)]
pub(super) struct Replies {
    bytes: Vec<u8>,
    /// The end offset of each reply.
    ends: Vec<usize>,
    /// The steps that each command was charged while it ran.
    steps: Vec<u64>,
    /// During a replay, the index of the next recorded reply.
    replay_index: Option<usize>,
}

impl Replies {
    /// Clears the recording, and frees most of its memory.
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(RECORDED_BYTES_MAX / 16);
        self.ends.clear();
        self.ends.shrink_to(KEPT_REPLIES_MAX);
        self.steps.clear();
        self.steps.shrink_to(KEPT_REPLIES_MAX);
        self.replay_index = None;
    }

    /// Starts a replay from the first recorded reply.
    pub(super) fn begin_replay(&mut self) {
        self.replay_index = Some(0);
    }

    /// Whether a replay has used every recorded reply.
    pub(super) fn is_replayed(&self) -> bool {
        self.replay_index == Some(self.ends.len())
    }

    /// The reply that was recorded last.
    pub(super) fn last(&self) -> &[u8] {
        &self.bytes[self.ends.iter().nth_back(1).map_or(0, |end| *end)..]
    }

    /// Returns the reply to the next command: the recorded one during a replay, and otherwise the result of
    /// `call`.
    pub(super) fn next(&mut self, args: &[&[u8]], shared: &SharedState, call: &mut Call<'_>) -> &[u8] {
        match &mut self.replay_index {
            None => {
                let start = self.bytes.len();
                let spent = shared.spent();
                call(args, shared, &mut self.bytes);
                self.steps.push(shared.spent() - spent);
                self.ends.push(self.bytes.len());
                let end = oversized_len(&self.bytes[start..]).map_or(self.bytes.len(), |bytes| start + bytes);
                if end + self.ends.len() * REPLY_BYTES > RECORDED_BYTES_MAX {
                    shared.outgrow();
                }
                &self.bytes[start..]
            }
            Some(n) if *n < self.ends.len() => {
                let start = n.checked_sub(1).map_or(0, |before| self.ends[before]);
                if shared.level.charges_commands && !is_injected(Bug::RepeatedScriptUncharged) {
                    // Beyond the budget, the next charge ends the script.
                    _ = shared.charge(self.steps[*n]);
                }
                *n += 1;
                &self.bytes[start..self.ends[*n - 1]]
            }
            Some(_) => {
                self.bytes.clear();
                call(args, shared, &mut self.bytes);
                &self.bytes
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_data::level::{NEWEST, behaviour};

    use super::*;

    #[test]
    fn a_replayed_run_gets_the_same_replies_and_calls_nothing_twice() {
        let (mut replies, shared) = (Replies::default(), SharedState::new(false, behaviour(NEWEST)));
        let mut called = 0_u8;
        let mut call = |_: &[&[u8]], _: &SharedState, out: &mut Vec<u8>| {
            called += 1;
            out.extend(std::iter::repeat_n(called, called.into()));
        };
        replies.clear();
        let first: Vec<Vec<u8>> = (0..3).map(|_| replies.next(&[], &shared, &mut call).to_vec()).collect();
        assert_eq!(first, [vec![1], vec![2, 2], vec![3, 3, 3]]);
        replies.begin_replay();
        let second: Vec<Vec<u8>> = (0..5).map(|_| replies.next(&[], &shared, &mut call).to_vec()).collect();
        assert_eq!(second[..3], first);
        assert_eq!(second[3..], [vec![4; 4], vec![5; 5]]);
        replies.clear();
        assert_eq!(replies.next(&[], &shared, &mut call), [6; 6]);
        assert_eq!(called, 6);
    }
}
