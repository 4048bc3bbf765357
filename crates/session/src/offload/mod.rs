//! Serves a connection on an I/O thread.
//!
//! The I/O thread owns the socket. It parses a [run of simple commands](crate::dispatch::fast_path), and
//! sends it to the session, which stays on the main thread. The session checks the state of the node, and
//! answers:
//!
//! - for writes, with their replies;
//! - for reads, with a [`Permit`] once the read index is applied. The I/O thread then executes them.
//!
//! In every other case the connection returns to the main thread with its unexecuted input, so all errors and
//! special cases have one implementation. This file is the session's side. `connection_task` is the I/O
//! thread's side, and `reads` executes the reads.

mod connection_task;
mod reads;

use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, IoThreads, Stream, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{CallContext, FinishedCommand};
use quorate_resp::Decoder;
use tokio::sync::mpsc;

use crate::dispatch::State;
use crate::dispatch::fast_path::{Kind, Rules, Run};
use connection_task::ConnectionTask;
use reads::{Permit, SlowRead};

/// A connection returns if it has sent no run for one or two of these intervals. It is then idle, or its last
/// run is stuck.
const QUIET_INTERVAL: Duration = Duration::from_millis(100);
/// The most output that an I/O thread holds for a connection. It is not charged to the memory budget.
const OUTPUT_BYTES_MAX: usize = 512 << 10;

/// The buffers of a connection, which pass between the two threads with each run.
struct Buffers {
    input: Decoder,
    /// The run at the start of the input, and the rules under which it was parsed.
    run: Run,
    rules: Rules,
    /// The number of commands that the connection may have in flight.
    window: usize,
    /// The replies that are not written to the socket yet.
    output: Vec<u8>,
}

/// A message from the I/O thread.
enum ToSession {
    Run(Box<Buffers>),
    Returned(Box<Returned>),
}

/// A connection that leaves its I/O thread.
struct Returned {
    stream: io::Result<Stream>,
    buffers: Box<Buffers>,
    slow_read: Option<SlowRead>,
}

/// A message from the session.
enum ToThread {
    /// The answer to [`ToSession::Run`].
    Answer(Box<Buffers>, Answer),
    /// Return at the next opportunity.
    Recall,
}

enum Answer {
    /// The writes are removed from the input, and their replies are in the output.
    Replied,
    Read(Permit),
    Return,
}

/// The run that waits for its replies or its read index, and the channel for the answer.
struct Waiting {
    buffers: Cell<Option<Box<Buffers>>>,
    thread: mpsc::UnboundedSender<ToThread>,
}

impl Waiting {
    /// Answers the run that waits, if there is one.
    fn answer(&self, answer: Answer) {
        if let Some(buffers) = self.buffers.take() {
            // If the task has ended, the session finds the other channel closed.
            let _ = self.thread.send(ToThread::Answer(buffers, answer));
        }
    }

    fn recall(&self) {
        self.answer(Answer::Return);
        let _ = self.thread.send(ToThread::Recall);
    }
}

/// The I/O thread that an idle connection should move to, if any, with the rules to start with. `streak` is
/// as in [`IoThreads`].
pub(crate) fn destination(state: &State, decoder: &Decoder, streak: u32) -> Option<(usize, Rules)> {
    let (threads, c) = (state.node.process.io_threads.as_ref()?, &state.connection);
    let is_idle = c.in_flight.is_empty()
        && c.output.bytes() == 0
        && !c.input.is_closed()
        && decoder.unparsed().is_some_and(<[u8]>::is_empty);
    let rules = rules_of(state).filter(|_| is_idle && streak > 0)?;
    Some((threads.destination(streak, state.node.connected())?, rules))
}

/// The rules of a connection, if an I/O thread can serve it.
fn rules_of(state: &State) -> Option<Rules> {
    let c = &state.connection;
    // With a shard table, READONLY has a different meaning for each slot (R138).
    let depends_on_slot = c.modes.readonly.get() && state.node.shards.table().is_some();
    let is_special = depends_on_slot
        // I/O threads can read only a log that has all keys and no locks.
        || state.node.shards.is_multi_shard()
        || state.node.stats.hot_keys.is_active()
        || c.modes.no_touch.get()
        || c.modes.wants_previews.get()
        || c.relay.has_input()
        || c.exceeds_hard_limit(OUTPUT_BYTES_MAX);
    state.fast_path_rules().filter(|_| !is_special)
}

/// Serves an idle connection on an I/O thread until it returns. It may then have input, output and writes in
/// flight.
pub(crate) async fn serve(
    state: &State,
    (thread, rules): (usize, Rules),
    stream: Stream,
    input: Decoder,
) -> io::Result<(Stream, Decoder)> {
    let (node, c) = (&state.node, &state.connection);
    let threads = node.process.io_threads.as_deref().expect("the destination is one of them");
    let ((to_thread, from_session), (session, mut from_thread)) =
        (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let (keyspace, stats) = (node.replica.keyspace_reader(), node.stats.of_io_thread(thread));
    let task = ConnectionTask::new(stream, (session, from_session), keyspace, stats);
    let buffers = Box::new(Buffers {
        input,
        run: Run::default(),
        rules,
        window: c.in_flight.next_window(),
        output: Vec::new(),
    });
    threads.spawn(thread, Box::new(move || Box::pin(task.run(buffers))));
    let waiting = Rc::new(Waiting { buffers: Cell::new(None), thread: to_thread });
    let mut session =
        Offloaded { state, threads, thread, waiting, runs: 0, is_writing: false, is_recalled: false };
    let (mut tick, mut runs_at_tick) = (pin!(clock::sleep(QUIET_INTERVAL)), 0);
    loop {
        tokio::select! {
            biased;
            message = from_thread.recv() => match message {
                Some(ToSession::Run(buffers)) => session.start(buffers),
                Some(ToSession::Returned(returned)) => return session.finish(*returned),
                None => return Err(io::Error::other("the task on the I/O thread has ended")),
            },
            () = c.wake.notified() => session.on_wake(),
            () = &mut tick => {
                tick.set(clock::sleep(QUIET_INTERVAL));
                if std::mem::replace(&mut runs_at_tick, session.runs) == session.runs {
                    session.recall();
                }
            }
        }
    }
}

/// The session of a connection that is on an I/O thread.
struct Offloaded<'a> {
    state: &'a State,
    threads: &'a dyn IoThreads,
    thread: usize,
    waiting: Rc<Waiting>,
    /// The number of runs received.
    runs: u32,
    /// Whether the run that waits is one of writes.
    is_writing: bool,
    is_recalled: bool,
}

impl Offloaded<'_> {
    fn recall(&mut self) {
        self.is_writing = false;
        if !std::mem::replace(&mut self.is_recalled, true) {
            self.waiting.recall();
        }
    }

    /// Submits a run, or sends it back unexecuted.
    fn start(&mut self, mut buffers: Box<Buffers>) {
        let (node, c) = (&self.state.node, &self.state.connection);
        self.runs = self.runs.wrapping_add(1);
        c.last_active.set(Instant::now());
        let stays =
            !self.is_recalled && !self.threads.should_return(self.thread, self.runs, node.connected());
        let rules = rules_of(self.state).filter(|rules| stays && buffers.rules.is_valid_under(rules));
        let (run, input) = (&buffers.run, buffers.input.unparsed().unwrap_or_default());
        let (kind, count, bytes) = (run.kind, run.count, run.bytes);
        let is_accepted =
            rules.is_some() && (kind != Some(Kind::Write) || self.state.submit_writes(run, input));
        if is_accepted {
            // The input behind the run may return to the main thread, and block there.
            c.blocking.is_pipelined.set(input.len() > bytes);
        }
        self.is_writing = is_accepted && kind == Some(Kind::Write);
        if self.is_writing {
            if !is_injected(Bug::ReturnedWritesRepeat) {
                buffers.input.consume(bytes);
            }
        } else if is_accepted {
            self.state.observe(run, input);
        }
        if let Some(rules) = rules {
            buffers.rules = rules;
        }
        self.waiting.buffers.set(Some(buffers));
        if !is_accepted {
            self.waiting.answer(Answer::Return);
        } else if !self.is_writing {
            self.permit_reads(count, kind == Some(Kind::Ping));
        }
    }

    /// Answers a run of reads as soon as this node's state is recent enough for them.
    fn permit_reads(&self, count: usize, is_ping: bool) {
        let (node, c) = (&self.state.node, &self.state.connection);
        let permit = Permit::new(node, c.protocol.get());
        let is_primary = || node.leads() || c.modes.primary_slots.borrow().is_some();
        let is_local = c.modes.readonly.get() && !(is_primary() && node.cluster.can_serve_reads());
        if is_ping || is_local || is_injected(Bug::IoThreadSkipsReadIndex) {
            return self.waiting.answer(Answer::Read(permit));
        }
        let waiting = self.waiting.clone();
        let answer = move |now_ms| waiting.answer(Answer::Read(Permit { now_ms: Some(now_ms), ..permit }));
        node.replica.after_read_index(count as u64, Box::new(answer));
    }

    /// Passes on the replies to a run of writes, or recalls the connection for anything else that has woken
    /// its session.
    fn on_wake(&mut self) {
        let c = &self.state.connection;
        let output = c.output.bytes();
        if c.closing.get() || output > if self.is_writing { OUTPUT_BYTES_MAX } else { 0 } {
            return self.recall();
        }
        if self.is_writing && c.in_flight.is_empty() {
            self.is_writing = false;
            let mut buffers = self.waiting.buffers.take().expect("the writes wait");
            if is_injected(Bug::ReturnedWritesRepeat) {
                buffers.input.consume(buffers.run.bytes);
            }
            std::mem::swap(&mut buffers.output, &mut c.output.buffer.borrow_mut());
            buffers.window = c.in_flight.next_window();
            c.output.charge(0);
            c.account_memory(0);
            self.waiting.buffers.set(Some(buffers));
            self.waiting.answer(Answer::Replied);
        }
    }

    /// Takes the connection back.
    fn finish(&self, Returned { stream, buffers, slow_read }: Returned) -> io::Result<(Stream, Decoder)> {
        let (node, c) = (&self.state.node, &self.state.connection);
        let Buffers { input, output, .. } = *buffers;
        if let Some(SlowRead { command, args, ns, reply_bytes }) = slow_read {
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let (begun, context) = (Instant::now().as_nanos().saturating_sub(ns), CallContext::Client);
            node.stats.record_command(
                c,
                &FinishedCommand {
                    begun,
                    command,
                    args: &args,
                    context,
                    error: None,
                    reply_bytes,
                    sleep_ms: 0,
                },
            );
        }
        let mut stream = stream?;
        // If this fails, the I/O thread keeps delivering the socket's readiness events.
        let _ = stream.reregister();
        c.output.send_first(output);
        Ok((stream, input))
    }
}
