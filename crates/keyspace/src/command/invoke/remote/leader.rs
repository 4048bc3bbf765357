//! Answers the calls of a transaction on the leader of a shard, in a workspace with the remote keys.

use super::super::{Call, Source};
use crate::command::reply::Reply;
use crate::command::{named, resolve_logged};
use crate::state::keyspace::Keyspace;
use crate::state::requests::budget::Enforcement;
use crate::state::requests::memory_stamp::MemoryStamp;
use crate::state::transactions::remote_keys::messages::{
    self, Answer, BlockedCall, ExecutedCall, Invocation,
};

/// The limit on the replies to one request.
const REPLIES_BYTES_MAX: usize = 256 << 20;

fn borrowed(words: &[Vec<u8>]) -> Vec<&[u8]> {
    words.iter().map(Vec::as_slice).collect()
}

impl Keyspace {
    /// Answers calls in order. It stops once they have together exceeded a limit of one request; the gateway
    /// node sends the others again.
    pub(crate) fn answer_calls(
        &mut self,
        calls: &[(messages::Call, u64)],
        stamp: MemoryStamp,
    ) -> Vec<Answer> {
        let limits = self.limits(stamp, 0);
        let (mut answers, mut steps, mut stored, mut reply_bytes) = (Vec::new(), 0, 0, 0);
        // The shard may have issued tokens for other keys since the gateway node has read it.
        self.meta.last_token = 0;
        for (call, token) in calls {
            self.begin_budget(stamp, 0);
            self.workspace_keys().begin_run();
            self.meta.last_token = self.meta.last_token.max(*token);
            let answer = match call {
                messages::Call::Execute(invocation) => self.execute_invocation(invocation),
                messages::Call::Excerpt { db, key, part } => self.excerpt(*db, key, part),
                messages::Call::CheckClaim { db, args } => {
                    let args = borrowed(args);
                    let is_valid =
                        named(&args).is_some_and(|command| !self.lacks_claim_for(*db, command, &args));
                    Answer::Claim { is_valid }
                }
                messages::Call::Repeat(steps) => {
                    self.repeat_steps(steps);
                    continue;
                }
            };

            steps += self.budget.charged().steps;
            stored += self.budget.charged().stored;
            reply_bytes += match &answer {
                Answer::Executed(executed) => executed.reply.len(),
                Answer::Excerpt(records) => records.iter().map(|(_, _, bytes)| bytes.len()).sum(),
                _ => 0,
            };
            answers.push(answer);
            if steps > limits.steps || stored > limits.bytes || reply_bytes > REPLIES_BYTES_MAX {
                break;
            }
        }
        answers
    }

    /// Executes steps as their participant will. Nothing refuses them.
    fn repeat_steps(&mut self, steps: &[u8]) {
        let memory_short = std::mem::take(&mut self.memory_short);
        self.budget.enforcement = Enforcement::Committed;
        self.begin_command();
        self.execute_step_lines(steps);
        self.end_command();
        self.memory_short = memory_short;
    }

    fn execute_invocation(&mut self, invocation: &Invocation) -> Answer {
        let &Invocation { user, db, seed, may_block, is_in_script, .. } = invocation;
        let args = &borrowed(&invocation.args)[..];
        let Some(command) = resolve_logged(args, self.level()).ok().filter(|_| db < self.databases()) else {
            return Answer::NeedsValues;
        };
        let (mut bytes, token, usage) = (Vec::new(), self.meta.last_token, self.usage());
        let mut reply = Reply::neutral(&mut bytes);
        reply.draft(REPLIES_BYTES_MAX);

        (self.caller, self.scripts.running) = (user, is_in_script);
        self.begin_step();
        self.end_leases_for(command, db, args);
        let executed =
            self.invoke(command, Call { db, args, seed, source: Source::Entry { may_block } }, &mut reply);
        self.flush_captures();
        self.end_step(db, args, seed);
        self.scripts.running = false;

        let is_truncated = reply.is_truncated() || reply.is_too_large();
        let scanned_steps = reply.scanned() + reply.script_steps();
        let set = self.workspace_keys();
        let required = set.take_required().into_iter().map(Vec::from).collect();
        let (missing, needs_all) = set.take_missing();
        let (steps, accessed) = (std::mem::take(&mut set.steps), set.take_accessed());
        if !missing.is_empty() {
            return Answer::NeedsKeys(missing.into_iter().map(Vec::from).collect());
        }
        if is_truncated || set.is_too_large {
            return Answer::NeedsValues;
        }
        let blocked = executed.wait.map(|wait| BlockedCall {
            kind: wait.kind,
            keys: wait.keys,
            timeout_ms: wait.timeout_ms,
            args: wait.args,
        });
        Answer::Executed(Box::new(ExecutedCall {
            reply: bytes,
            blocked,
            steps,
            tokens: token..self.meta.last_token,
            required,
            needs_all,
            accessed,
            scanned_steps,
            stored_bytes: self.budget.charged().stored,
            exceeded: self.budget.exceeded(),
            lookups: (self.usage().hits - usage.hits, self.usage().misses - usage.misses),
        }))
    }
}
