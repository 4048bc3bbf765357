//! The event loop of one connection.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::rc::Rc;

use quorate_env::budget::STEP_BYTES;
use quorate_env::{Keepalive, LocalBoxFuture, Stream, TlsPeer, clock};
use quorate_keyspace::{CommandError, UnblockReason};
use quorate_resp::Decoder;
use smallvec::SmallVec;
use tokio::io::AsyncWriteExt;

use crate::connection::input::{Admission, Incoming, NO_MEMORY, RATE_CHECK_INTERVAL};
use crate::connection::output::{
    OUTPUT_SOFT_BYTES, ReadAhead, drain, flush, may_execute, wait_for_event, wait_for_input,
};
use crate::connection::wake::requeue;
use crate::connection::{Connection, LARGE_BYTES, READS_PENDING_MAX};
use crate::dispatch::fast_path::Rules;
use crate::dispatch::{Dispatch, LOADING, State};
use crate::node::Node;
use crate::offload;

/// The maximum size of the commands in flight per connection. A single command may be larger.
const PENDING_BYTES_MAX: usize = 32 << 20;
/// The initial window, before any reply size is known.
const FIRST_WINDOW: usize = 16;
/// The read-ahead during a slow command, which lets the session notice a disconnect.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// A loading node buffers at most this much of a request from a client that has not authenticated.
const LOADING_REQUEST_BYTES: usize = 64 << 10;

/// The pause for [`Dispatch::Soon`].
const RETRY_PAUSE: std::time::Duration = std::time::Duration::from_millis(2);

/// A pipeline that is refused for lack of a quorum has ended after this long without input. If the connection
/// closed before it had all replies, a library would discard their UNKNOWN errors and resend everything.
const PIPELINE_QUIET: std::time::Duration = std::time::Duration::from_millis(250);
/// A client that never pauses is disconnected after this long.
const PIPELINE_REFUSAL_MAX: std::time::Duration = std::time::Duration::from_secs(2);

/// With this many clients, all ready sessions execute their input before any writes its replies. The writes
/// then follow each other, so their code stays in the CPU cache, and a client with many connections is woken
/// less often.
const GROUPED_REPLIES_CLIENTS_MIN: usize = 32;

/// The longest time for which the replies to MULTI and the queued commands wait for the reply to EXEC.
const EXEC_HOLD_MAX: std::time::Duration = std::time::Duration::from_millis(20);

/// The keepalive idle time of a proxy or another region, from its first blocking command on. The connection
/// then ends 5 s after their host has vanished. Until it does, elements are popped for all their clients.
const RELAY_KEEPALIVE: std::time::Duration = std::time::Duration::from_secs(2);

/// Drives one connection: reads and dispatches its commands, and writes the replies.
pub struct Session {
    stream: Stream,
    decoder: Decoder,
    state: State,
}

/// Unregisters the connection when its session ends for any reason.
struct Registration(Rc<Node>, Rc<Connection>);

impl Drop for Registration {
    fn drop(&mut self) {
        self.1.closing.set(true);
        self.1.unblock(self.0.replica_of(&self.1), UnblockReason::Timeout);
        self.1.modes.snapshot.take();
        self.0.closed(&self.1);
    }
}

/// Why the session stopped dispatching buffered commands.
enum Progress {
    /// All complete commands were dispatched, so more input is needed.
    NeedsInput,
    /// Replies must arrive or be written before more commands are dispatched.
    Backpressure,
    /// This command waits until CLIENT PAUSE ends, or the node has caught up.
    Paused(Vec<Vec<u8>>),
    /// The last command runs asynchronously.
    Slow(Pin<Box<dyn Future<Output = ()>>>),
    /// The last command may block on a key.
    Blocked,
}

/// The result of dispatching one command.
enum Dispatched {
    Done,
    Paused,
    Slow(Pin<Box<dyn Future<Output = ()>>>),
}

impl Session {
    /// Creates a session for a newly accepted connection. `secured` describes the peer of a TLS connection.
    pub fn new(
        stream: Stream,
        node: Rc<Node>,
        addr: String,
        local_addr: String,
        secured: Option<TlsPeer>,
    ) -> Self {
        let connection = node.open(addr, local_addr);
        connection.peer.is_tls.set(secured.is_some());
        connection.peer.has_expired_certificate.set(secured.as_ref().is_some_and(|it| it.has_expired));
        if let Some(name) = secured.and_then(|secured| secured.name).filter(|_| node.config.tls_logs_in()) {
            node.log_in_by_certificate(&connection, &name);
        }
        let decoder = Decoder::new(node.limits(&connection));
        Self { stream, decoder, state: State::new(node, connection) }
    }

    /// Adapts the session to the console, which cannot follow MOVED, and gets
    /// [previews](quorate_keyspace::Reply::preview) as replies.
    #[must_use]
    pub fn for_console(self) -> Self {
        self.state.connection.modes.wants_previews.set(true);
        self.state.connection.modes.redirects.set(false);
        self
    }

    /// Serves the connection until it ends.
    pub fn run(self) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move {
            let registered = Registration(self.state.node.clone(), self.state.connection.clone());
            if let Err(error) = registered.1.drive(&registered.0.replica, Box::pin(self.serve())).await {
                tracing::debug!(client = registered.1.id, %error, "connection ended");
            }
        })
    }

    async fn serve(mut self) -> io::Result<()> {
        while let Some(destination) = self.serve_here().await? {
            let moved = Box::pin(offload::serve(&self.state, destination, self.stream, self.decoder));
            (self.stream, self.decoder) = moved.await?;
        }
        Ok(())
    }

    /// Serves the connection on the main thread until it ends, or should move to an I/O thread.
    async fn serve_here(&mut self) -> io::Result<Option<(usize, Rules)>> {
        let Self { stream, decoder, state } = self;
        let connection = state.connection.clone();
        let mut window = FIRST_WINDOW;
        let (mut streak, mut commands_seen) = (0_u32, connection.traffic.commands.get());
        let mut pipeline_start = commands_seen;
        if !connection.in_flight.is_empty() || connection.output.bytes() > 0 {
            // An I/O thread has left commands unanswered.
            connection.blocking.is_pipelined.set(true);
        }
        let (mut postponed, mut has_new_input) = (None, false);
        let mut incoming = Incoming::new(state.node.replica.memory());
        let mut ahead = ReadAhead::new(state.node.replica.memory());
        loop {
            decoder.set_limits(state.node.limits(&connection));
            let taken =
                dispatch_buffered(stream, decoder, state, window, postponed.take(), &mut incoming).await?;
            if matches!(taken, Progress::Blocked) {
                if connection.traffic.commands.get() > pipeline_start + 1 {
                    connection.blocking.is_pipelined.set(true);
                }
                if connection.is_relayed() && !connection.peer.has_short_keepalive.replace(true) {
                    stream.set_keepalive(Keepalive::after(RELAY_KEEPALIVE))?;
                }
            }
            let awaits_exec = state.take_held_bytes() == Some(connection.output.bytes());
            if submit_gathered(stream, state).await? {
                until_replied(stream, decoder, &connection, &state.node).await?;
                if let Progress::Paused(args) = taken {
                    postponed = Some(args);
                }
                // More input may have arrived meanwhile.
                continue;
            }
            let needs_input = match taken {
                Progress::NeedsInput => true,
                Progress::Backpressure => false,
                Progress::Paused(args) => {
                    let node = state.node.clone();
                    let gone = connection.clone();
                    // A write stall is short, and a client that has closed its side still expects its
                    // commands to run.
                    let may_drop = node.is_paused(|| true) || !node.is_ready();
                    let resumed = async move {
                        tokio::select! {
                            biased;
                            () = node.resumed() => {}
                            () = gone.input.on_closed.notified(), if may_drop => {}
                        }
                    };
                    run_async_command(stream, decoder, &connection, &mut ahead, Box::pin(resumed)).await?;
                    if may_drop && connection.input.is_closed() || connection.closing.get() {
                        return drain(stream, &connection).await.map(|()| None);
                    }
                    postponed = Some(args);
                    continue;
                }
                Progress::Slow(work) => {
                    run_async_command(stream, decoder, &connection, &mut ahead, work).await?;
                    continue;
                }
                Progress::Blocked => {
                    until_replied(stream, decoder, &connection, &state.node).await?;
                    continue;
                }
            };
            // The client waits for the reply to EXEC anyway, so the replies to MULTI and the queued commands
            // can share its write.
            let holds_output = awaits_exec && needs_input && !connection.in_flight.is_empty();
            let has_output = !holds_output && connection.output.bytes() > 0;
            if std::mem::take(&mut has_new_input)
                && needs_input
                && has_output
                && state.node.connected() >= GROUPED_REPLIES_CLIENTS_MIN
            {
                requeue().await;
            }
            if !holds_output {
                flush(stream, &connection).await?;
            }
            if !needs_input && has_output && connection.output.bytes() == 0 {
                // If that output was what held back the buffered commands, no event will follow.
                connection.wake.notify_one();
            }
            let awaits_rest = needs_input
                && state.refuses_since.is_some_and(|since| since.elapsed() < PIPELINE_REFUSAL_MAX);
            let lacks_quorum = needs_input && !awaits_rest && state.node.decide_disconnect(&connection);
            if connection.closing.get() || connection.quit.get() || lacks_quorum {
                drain(stream, &connection).await?;
                return stream.shutdown().await.map(|()| None);
            }
            if needs_input && connection.input.is_closed() {
                // The client has closed its sending side, but may still read.
                until_idle(stream, &connection).await?;
                drain(stream, &connection).await?;
                return stream.shutdown().await.map(|()| None);
            }
            if connection.in_flight.is_empty() {
                window = connection.in_flight.next_window();
                if decoder.unparsed().is_some_and(<[u8]>::is_empty) {
                    pipeline_start = connection.traffic.commands.get();
                    connection.blocking.is_pipelined.set(false);
                }
                // A pipeline has been answered.
                if std::mem::replace(&mut commands_seen, connection.traffic.commands.get()) != commands_seen {
                    streak =
                        if std::mem::take(&mut state.has_seen_other) { 0 } else { streak.wrapping_add(1) };
                    if !connection.peer.has_expired_certificate.get()
                        && let Some(destination) = offload::destination(state, decoder, streak)
                    {
                        return Ok(Some(destination));
                    }
                }
            }
            if connection.frees_buffers.take() {
                decoder.free_buffers();
                connection.output.free_buffers();
            }
            connection.input.buffered.set(decoder.buffered_bytes());
            connection.memory.input.set(decoder.allocated_bytes());
            connection.account_memory(connection.output.bytes());
            if needs_input
                && decoder.announced_bytes() > LOADING_REQUEST_BYTES
                && !connection.auth.authenticated.get()
                && !state.node.is_ready()
                && state.skip_request(decoder)
            {
                state.refuse(&LOADING);
                continue;
            }
            if needs_input {
                let max_wait = state.node.config.write_timeout();
                let queued = state.queued_bytes();
                let admission = incoming.admit(decoder, &connection, queued, max_wait).await;
                if admission == Admission::Refused {
                    if state.would_overtake() {
                        until_idle(stream, &connection).await?;
                    }
                    if state.skip_request(decoder) {
                        state.refuse(&NO_MEMORY);
                    }
                    state.discard_queued();
                    incoming.charge_queued(0);
                    state.node.counters.overloaded.set(state.node.counters.overloaded.get() + 1);
                    continue;
                }
            }
            // While buffered commands wait for replies, read no more input, unless the client reads nothing
            // until it has sent its whole pipeline.
            let wants_more = needs_input || ahead.may_read(&connection, decoder);
            if needs_input {
                ahead.release();
            }
            if wants_more && connection.input.buffered.get() >= LARGE_BYTES {
                connection.grow_input(decoder, |decoder| _ = decoder.buffer()).await;
            }
            let large = incoming.is_large();
            let event =
                wait_for_input(stream, &connection, wants_more.then_some(&mut *decoder), !holds_output);
            let read = if holds_output {
                clock::timeout(EXEC_HOLD_MAX, event).await.unwrap_or(Ok(None))?
            } else if large || awaits_rest {
                tokio::select! {
                    biased;
                    read = event => read?,
                    // Wake up to check the arrival rate of the large command.
                    () = clock::sleep(RATE_CHECK_INTERVAL), if large => None,
                    () = clock::sleep(PIPELINE_QUIET), if awaits_rest => {
                        state.refuses_since = None;
                        None
                    }
                }
            } else {
                event.await?
            };
            received(&connection, read);
            has_new_input = read.is_some();
        }
    }
}

/// Records `n` bytes of input. 0 means that the client has closed its sending side.
fn received(connection: &Connection, n: Option<usize>) {
    let Some(n) = n else { return };
    if n == 0 {
        connection.input.close();
    }
    connection.traffic.bytes_in.update(|total| total + n as u64);
    connection.last_active.set(clock::Instant::now());
}

/// Dispatches the postponed command, if any, and then the buffered ones.
async fn dispatch_buffered(
    stream: &mut Stream,
    decoder: &mut Decoder,
    state: &mut State,
    window: usize,
    postponed: Option<Vec<Vec<u8>>>,
    incoming: &mut Incoming,
) -> io::Result<Progress> {
    let connection = state.connection.clone();
    if let Some(owned) = postponed {
        let args: Vec<&[u8]> = owned.iter().map(Vec::as_slice).collect();
        let dispatched = dispatch_command(stream, state, &args, owned.iter().map(Vec::len).sum()).await?;
        match dispatched {
            Dispatched::Done if connection.blocking.may_block.get() => return Ok(Progress::Blocked),
            Dispatched::Done => {}
            Dispatched::Paused => return Ok(Progress::Paused(owned)),
            Dispatched::Slow(work) => return Ok(Progress::Slow(work)),
        }
    }
    // After a run, the fast path is tried for the command that has ended it, and for the next one.
    let (mut taken, mut fast_path_tries) = (0, 1_u8);
    loop {
        if connection.closing.get() || connection.quit.get() {
            return Ok(Progress::Backpressure);
        }
        if connection.output.bytes() > OUTPUT_SOFT_BYTES {
            flush(stream, &connection).await?;
            if !may_execute(&connection, state.node.replica.memory()) {
                return Ok(Progress::Backpressure);
            }
        }
        if connection.in_flight.len() >= window || connection.in_flight.bytes() > PENDING_BYTES_MAX {
            return Ok(Progress::Backpressure);
        }
        if state.take_inline_step() || taken >= STEP_BYTES {
            // A client that sends continuously would otherwise monopolize the thread, because its reads and
            // writes rarely block.
            taken = 0;
            tokio::task::yield_now().await;
            continue;
        }
        if fast_path_tries > 0
            && !connection.peer.has_expired_certificate.get()
            && let Some((bytes, needs_input)) =
                state.try_fast_multi(decoder, window).or_else(|| state.try_fast_path(decoder, window))
        {
            (taken, fast_path_tries) = (taken + bytes, 2);
            if needs_input {
                return Ok(Progress::NeedsInput);
            }
            continue;
        }
        fast_path_tries = fast_path_tries.saturating_sub(1);
        let arrived = decoder.buffered_bytes();
        let request = match decoder.next() {
            Ok(Some(request)) => request,
            Ok(None) => return Ok(Progress::NeedsInput),
            Err(error) => {
                submit_gathered(stream, state).await?;
                until_idle(stream, &connection).await?;
                state.protocol_error(&error.to_string());
                return Ok(Progress::Backpressure);
            }
        };
        state.set_more_input(arrived > request.wire_bytes());
        let args: SmallVec<&[u8], 8> = request.iter().collect();
        match dispatch_command(stream, state, &args, request.wire_bytes()).await? {
            Dispatched::Done => {}
            Dispatched::Paused => return Ok(Progress::Paused(args.iter().map(|a| a.to_vec()).collect())),
            Dispatched::Slow(work) => return Ok(Progress::Slow(work)),
        }
        if !connection.in_flight.is_empty() {
            connection.in_flight.add_bytes(request.wire_bytes());
        }
        let bytes = request.wire_bytes();
        drop(args);
        if bytes >= STEP_BYTES {
            // The command has been copied into a batch. Free its buffer, because the next one may not arrive
            // soon.
            decoder.release();
            incoming.charge_queued(state.queued_bytes());
        }
        taken += bytes;
        if connection.blocking.may_block.get() {
            return Ok(Progress::Blocked);
        }
        if state.is_batch_full() {
            return Ok(Progress::Backpressure);
        }
        if state.limits_changed() {
            let limits = state.node.limits(&connection);
            decoder.set_limits(limits);
        }
    }
}

const CERTIFICATE_EXPIRED: CommandError = CommandError::fixed("ERR the client certificate has expired");

/// Only a node of another region may use an expired certificate (R106). It first proves `region-secret`.
fn is_refused_as_expired(connection: &Connection, args: &[&[u8]]) -> bool {
    connection.peer.has_expired_certificate.get()
        && connection.link.borrow().secret.is_none()
        && !crate::regions::link::is_request(args)
}

/// Applies `rename-command` and dispatches a command of this many bytes.
async fn dispatch_command(
    stream: &mut Stream,
    state: &mut State,
    args: &[&[u8]],
    bytes: usize,
) -> io::Result<Dispatched> {
    if is_refused_as_expired(&state.connection, args) {
        until_idle(stream, &state.connection).await?;
        state.refuse(&CERTIFICATE_EXPIRED);
        state.connection.quit.set(true);
        return Ok(Dispatched::Done);
    }

    if state.node.renamed.is_empty() || crate::regions::link::is_request(args) {
        return dispatch_resolved(stream, state, args, bytes).await;
    }
    let node = state.node.clone();
    match node.renamed.line(args) {
        Ok(args) => dispatch_resolved(stream, state, &args, bytes).await,
        Err(error) => {
            if state.would_overtake() {
                until_idle(stream, &state.connection).await?;
            }
            state.refuse(&error);
            Ok(Dispatched::Done)
        }
    }
}

/// Dispatches a command, and retries if it must wait for the commands in flight.
async fn dispatch_resolved(
    stream: &mut Stream,
    state: &mut State,
    args: &[&[u8]],
    bytes: usize,
) -> io::Result<Dispatched> {
    let script = state.begin_replay(args);
    let rewritten = script.as_ref().map(|script| [&[args[0], script], &args[2..]].concat());
    let args = rewritten.as_deref().unwrap_or(args);
    loop {
        if bytes >= LARGE_BYTES {
            state.connection.before_copying(bytes).await;
        }
        match state.dispatch(args) {
            Dispatch::Done => break,
            Dispatch::Large => {
                state.submit_large(args).await;
                break;
            }
            Dispatch::WhenIdle => {
                let connection = state.connection.clone();
                submit_gathered(stream, state).await?;
                until_idle(stream, &connection).await?;
                if connection.closing.get() {
                    return Ok(Dispatched::Done);
                }
            }
            Dispatch::WhenFewer => {
                let connection = state.connection.clone();
                submit_gathered(stream, state).await?;
                until_pending(stream, &connection, READS_PENDING_MAX / 2).await?;
                if connection.closing.get() {
                    return Ok(Dispatched::Done);
                }
            }
            Dispatch::WhenUnsubscribed => {
                let connection = state.connection.clone();
                while state.node.channels.unsubscribe_step(&connection) {
                    flush(stream, &connection).await?;
                    if connection.closing.get() {
                        return Ok(Dispatched::Done);
                    }
                    tokio::task::yield_now().await;
                }
            }
            Dispatch::WhenConfirmed => {
                flush(stream, &state.connection).await?;
                Box::pin(state.confirm_login()).await;
                if state.connection.closing.get() {
                    return Ok(Dispatched::Done);
                }
            }
            Dispatch::Soon => {
                flush(stream, &state.connection).await?;
                clock::sleep(RETRY_PAUSE).await;
            }
            Dispatch::WhenResumed => return Ok(Dispatched::Paused),
            Dispatch::Async(work) => return Ok(Dispatched::Slow(work)),
        }
    }
    if state.has_replayed() {
        submit_gathered(stream, state).await?;
        until_idle(stream, &state.connection).await?;
        state.record_replayed().await;
    }
    Ok(Dispatched::Done)
}

/// Runs `work` while writing replies and watching for a disconnect or CLIENT KILL.
async fn run_async_command(
    stream: &mut Stream,
    decoder: &mut Decoder,
    connection: &Connection,
    ahead: &mut ReadAhead,
    mut work: Pin<Box<dyn Future<Output = ()>>>,
) -> io::Result<()> {
    connection.blocking.is_waiting.set(true);
    let result = wait_for(stream, decoder, connection, ahead, &mut work).await;
    connection.blocking.is_waiting.set(false);
    result
}

async fn wait_for(
    stream: &mut Stream,
    decoder: &mut Decoder,
    connection: &Connection,
    ahead: &mut ReadAhead,
    work: &mut (dyn Future<Output = ()> + Unpin),
) -> io::Result<()> {
    loop {
        flush(stream, connection).await?;
        if connection.closing.get() {
            return Ok(());
        }
        let room = !connection.input.is_closed() && decoder.buffered_bytes() < READ_AHEAD_BYTES;
        // The work may wait for the client to read, while the client first sends the rest of its pipeline.
        let room = room || ahead.may_read(connection, decoder);
        tokio::select! {
            biased;
            () = &mut *work => return Ok(()),
            read = wait_for_event(stream, connection, room.then_some(&mut *decoder)) =>
                received(connection, read?),
        }
    }
}

/// Waits for the replies to the commands in flight, which may block, while watching for a disconnect or
/// CLIENT KILL.
async fn until_replied(
    stream: &mut Stream,
    decoder: &mut Decoder,
    connection: &Connection,
    node: &Node,
) -> io::Result<()> {
    while !connection.in_flight.is_empty() && !connection.closing.get() {
        flush(stream, connection).await?;
        if connection.input.is_closed() {
            // The client may still read, so a value that it is served before the unblock is applied is not
            // lost.
            connection.unblock(node.replica_of(connection), UnblockReason::Timeout);
        }
        let room = !connection.input.is_closed() && decoder.buffered_bytes() < READ_AHEAD_BYTES;
        received(connection, wait_for_event(stream, connection, room.then_some(&mut *decoder)).await?);
    }
    connection.blocking.may_block.set(false);
    Ok(())
}

/// Submits the gathered batch as soon as the commands in flight allow it. Returns whether it must finish
/// before anything else is dispatched.
async fn submit_gathered(stream: &mut Stream, state: &State) -> io::Result<bool> {
    let gathered = state.gathered();
    if gathered == 0 {
        return Ok(false);
    }
    if !state.may_submit_gathered() {
        until_pending(stream, &state.connection, gathered).await?;
    }
    Ok(!state.connection.closing.get() && state.submit_gathered())
}

/// Waits until no command is in flight, writing replies meanwhile.
async fn until_idle(stream: &mut Stream, connection: &Connection) -> io::Result<()> {
    until_pending(stream, connection, 0).await
}

/// Waits until at most `most` commands are in flight, writing replies meanwhile.
async fn until_pending(stream: &mut Stream, connection: &Connection, most: usize) -> io::Result<()> {
    while connection.in_flight.len() > most && !connection.closing.get() {
        flush(stream, connection).await?;
        wait_for_event(stream, connection, None).await?;
    }
    Ok(())
}
