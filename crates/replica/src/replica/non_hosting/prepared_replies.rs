//! The recorded replies of commands that ran under a shared lock. Their gateway node still has the commands,
//! so only the replies and the durations are sent.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use quorate_env::Instant;
use quorate_keyspace::acl::{Denial, Reason};
use quorate_keyspace::batch::elements;
use quorate_keyspace::command::{self, Command};
use quorate_keyspace::{CallContext, CommandError, Element, FinishedCommand, Host, Meter, Reply, TxnId};
use serde::{Deserialize, Serialize};

/// The fields of an ACL denial.
type OwnedDenial = (Vec<u8>, Reason, Vec<u8>);

/// The replies of one transaction.
#[derive(Serialize, Deserialize)]
pub(super) struct PreparedReplies {
    pub(super) tid: TxnId,
    /// The replies, in a protocol-neutral encoding.
    bytes: Vec<u8>,
    /// The length of each reply, and the duration of its command in nanoseconds. A rejected command has no
    /// duration.
    replies: Vec<(usize, Option<u64>)>,
    /// The position, user, reason and object of each ACL denial.
    denials: Vec<(usize, Vec<u8>, Reason, Vec<u8>)>,
}

/// Measures one command.
struct Stopwatch {
    begun: Instant,
    took_ns: Cell<Option<u64>>,
    denial: RefCell<Option<OwnedDenial>>,
}

impl Meter for Stopwatch {
    fn begin(&self) -> u64 {
        0
    }

    fn denied(&self, denial: &Denial<'_>, _: CallContext) {
        self.denial.replace(Some((denial.user.to_vec(), denial.reason, denial.object.to_vec())));
    }

    fn end(&self, _: &FinishedCommand<'_>) {
        self.took_ns.set(Some(self.begun.elapsed().as_nanos() as u64));
    }
}

impl PreparedReplies {
    pub(super) fn new(tid: TxnId) -> Self {
        Self { tid, bytes: Vec::new(), replies: Vec::new(), denials: Vec::new() }
    }

    /// Records the next reply, or `too_large` if it exceeds `room` bytes. Returns its length.
    pub(super) fn record(
        &mut self,
        room: usize,
        too_large: &CommandError,
        run: &mut dyn FnMut(&mut Reply<'_>),
    ) -> usize {
        let start = self.bytes.len();
        let meter = Stopwatch { begun: Instant::now(), took_ns: Cell::new(None), denial: RefCell::new(None) };
        let mut reply = Reply::neutral(&mut self.bytes).metered(Some(&meter));
        reply.draft(room);
        run(&mut reply);

        if reply.is_too_large() || reply.is_truncated() || self.bytes.len() - start > room {
            self.bytes.truncate(start);
            Reply::neutral(&mut self.bytes).error(too_large);
        }

        if let Some((user, reason, object)) = meter.denial.take() {
            self.denials.push((self.replies.len(), user, reason, object));
        }
        let length = self.bytes.len() - start;
        self.replies.push((length, meter.took_ns.get()));
        length
    }

    /// Replays the replies into `host`. `commands` is the batch that this node has prepared.
    pub(super) fn replay(&self, host: &mut dyn Host, commands: &Bytes) {
        let mut rest = &self.bytes[..];
        let mut denials = self.denials.iter().peekable();
        for (position, (element, &(length, took_ns))) in elements(commands).zip(&self.replies).enumerate() {
            let Element::Command { args, .. } = &element else { return };
            let Some(bytes) = rest.split_off(..length) else { return };

            host.reply_to_prepared(self.tid, &mut |reply| {
                reply.replay(bytes);

                let Some((meter, command)) = reply.meter().zip(command::named(args)) else { return };
                report(meter, command, args, bytes, took_ns);
                if let Some((_, user, reason, object)) = denials.next_if(|(at, ..)| *at == position) {
                    meter.denied(&Denial { user, reason: *reason, object }, CallContext::Client);
                }
            });
        }
    }
}

/// Reports a command with this reply to the command statistics.
fn report(meter: &dyn Meter, command: &'static Command, args: &[&[u8]], reply: &[u8], took_ns: Option<u64>) {
    let context = CallContext::Client;
    let error = reply.strip_prefix(b"-").map(<[u8]>::trim_ascii_end);
    match took_ns {
        Some(ns) => {
            let begun = meter.begin().saturating_sub(ns);
            meter.end(&FinishedCommand {
                begun,
                command,
                args,
                context,
                error,
                reply_bytes: reply.len(),
                sleep_ms: 0,
            });
        }
        None => meter.rejected(Some(command), context, &String::from_utf8_lossy(error.unwrap_or_default())),
    }
}
