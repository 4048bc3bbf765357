//! This node's clients that are blocked on keys (R17).
//!
//! A blocked command is part of the replicated state, and a log entry serves it. This table only maps each
//! blocked command to its connection. It also unblocks commands that time out or lose their client. It does
//! that through the log, so that on every replica the command either was served first or consumes nothing. A
//! client gets exactly one reply, from apply.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::{BlockedId, Reply, ReplyFormat, UnblockReason};
use quorate_resp::Protocol;

use super::failure::Failure;
use crate::client::Client;

/// The delay before retrying an unblock request that could not be queued or has failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A blocked command.
struct BlockedCommand {
    /// `None` if the client already has a reply, or was gone when the command blocked.
    client: Option<Rc<dyn Client>>,
    /// The reason to give when the command is unblocked.
    release: Option<UnblockReason>,
    /// When to send the next unblock request.
    timer: Option<Instant>,
    /// Unblocking was requested, so the command should not consume anything more.
    is_ending: bool,
    /// A fetch request for it is pending.
    is_fetching: Rc<Cell<bool>>,
}

/// Failed requests, to be handled outside apply.
type Failed = Rc<RefCell<Vec<BlockedId>>>;

/// The table of this node's blocked commands.
#[derive(Default)]
pub(crate) struct BlockedClientTable {
    open: BTreeMap<BlockedId, BlockedCommand>,
    /// The `timer` of each command that has one, earliest first.
    timers: BTreeSet<(Instant, BlockedId)>,
    /// The commands whose unblock request has failed.
    failed: Failed,
    /// The commands for which data is ready to be fetched.
    ready: Vec<BlockedId>,
    /// The commands whose fetch request has failed.
    failed_fetches: Failed,
}

impl BlockedClientTable {
    /// Registers a command that has blocked. `client` gets the reply. A `timeout_ms` of 0 means no timeout.
    pub(crate) fn block(&mut self, id: BlockedId, client: Option<Rc<dyn Client>>, timeout_ms: u64) {
        let now = Instant::now();
        // Without a client, unblock the command as soon as possible. It consumes nothing unless it is served
        // first.
        let ends_at_once = match &client {
            Some(client) => client.on_block(id, timeout_ms > 0),
            None => Some(UnblockReason::Timeout),
        };
        let is_ending = ends_at_once.is_some();
        let release = ends_at_once.or((timeout_ms > 0).then_some(UnblockReason::Timeout));
        let timer = if is_ending {
            Some(now)
        } else {
            client.as_ref().and_then(|client| client.deadline(timeout_ms))
        };

        self.open
            .insert(id, BlockedCommand { client, release, timer, is_ending, is_fetching: Rc::default() });
        if let Some(at) = timer {
            self.timers.insert((at, id));
        }
    }

    /// Whether this command is known to be blocked.
    pub(crate) fn contains(&self, id: BlockedId) -> bool {
        self.open.contains_key(&id)
    }

    /// Called by apply to serve a command. `run` writes the reply, or returns false if the command stays
    /// blocked.
    pub(crate) fn serve(&mut self, id: BlockedId, index: u64, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        let client = self.open.get(&id).and_then(|open| open.client.clone());
        let Some(client) = client else {
            if run(&mut Reply::discard()) {
                self.forget(id);
            }
            return;
        };

        let mut is_answered = false;
        client.write(&mut |reply| is_answered = run(reply));
        if is_answered {
            client.done(index);
            self.forget(id);
        } else {
            client.postpone();
        }
    }

    /// Removes a command whose keys have moved. Returns its client, unless it was being unblocked anyway.
    pub(crate) fn displace(&mut self, id: BlockedId, index: u64) -> Option<Rc<dyn Client>> {
        self.clear_timer(id);
        let BlockedCommand { client, release, is_ending, .. } = self.open.remove(&id)?;
        if !is_ending {
            return client;
        }

        client?.write_reply(index, &mut |reply| match release.and_then(UnblockReason::error) {
            Some(error) => reply.error(&error),
            None => reply.null_array(),
        });
        None
    }

    /// Marks that data is ready for a command. The next iteration fetches it once, unless the command is
    /// being unblocked (R57).
    pub(crate) fn mark_ready(&mut self, id: BlockedId) {
        if let Some(open) = self.open.get(&id)
            && !open.is_ending
            && !open.is_fetching.replace(true)
        {
            self.ready.push(id);
        }
    }

    /// Sends the pending fetch requests. `ask` submits one for the given internal client, and returns false
    /// if it cannot.
    pub(crate) fn fetch(&mut self, mut ask: impl FnMut(Rc<dyn Client>, BlockedId) -> bool) {
        for id in std::mem::take(&mut self.ready) {
            let Some(open) = self.open.get(&id) else { continue };
            let request = RequestClient {
                id,
                failed: self.failed_fetches.clone(),
                is_pending: open.is_fetching.clone(),
                answer: RefCell::default(),
            };
            if open.is_ending || !ask(Rc::new(request), id) {
                open.is_fetching.set(false);
                self.failed_fetches.borrow_mut().push(id);
            }
        }
    }

    /// For an injected bug: all blocked commands, and a client that discards replies, to resubmit them with.
    pub(crate) fn again(&self) -> (Vec<BlockedId>, Rc<dyn Client>) {
        (self.open.keys().copied().collect(), Rc::new(DiscardingClient))
    }

    /// Unblocks a command soon, unless it is served first.
    pub(crate) fn release(&mut self, id: BlockedId, release: UnblockReason) {
        if let Some(open) = self.open.get_mut(&id) {
            open.release = Some(release);
            open.is_ending = true;
            self.set_timer(id, Instant::now());
        }
    }

    /// Unblocks all commands soon.
    pub(crate) fn release_all(&mut self, release: UnblockReason) {
        let ids: Vec<_> = self.open.keys().copied().collect();
        for id in ids {
            self.release(id, release);
        }
    }

    /// The number of blocked clients.
    pub(crate) fn clients(&self) -> usize {
        self.open.values().filter(|open| open.client.is_some()).count()
    }

    /// When the next unblock request is due.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Sends the unblock requests that are due. `ask` submits one for the given internal client, and returns
    /// false if it cannot.
    pub(crate) fn send_unblocks(
        &mut self,
        mut ask: impl FnMut(Rc<dyn Client>, BlockedId, UnblockReason) -> bool,
    ) {
        let now = Instant::now();
        while let Some((at, id)) = self.timers.first().copied()
            && at <= now
        {
            let mut release = UnblockReason::Timeout;
            if let Some(open) = self.open.get_mut(&id) {
                open.is_ending = true;
                release = open.release.unwrap_or(release);
            }

            let request = Rc::new(RequestClient {
                id,
                failed: self.failed.clone(),
                is_pending: Rc::default(),
                answer: RefCell::default(),
            });
            match ask(request, id, release) {
                // If the request fails later, it is retried then.
                true => self.clear_timer(id),
                false => self.set_timer(id, now + RETRY_DELAY),
            }
        }
    }

    /// Retries failed requests. A client whose unblock request failed gets UNKNOWN at once, because its
    /// command may have been served.
    pub(crate) fn retry_failed(&mut self, index: u64) {
        for id in self.failed_fetches.take() {
            self.mark_ready(id);
        }

        for id in self.failed.take() {
            let Some(open) = self.open.get_mut(&id) else { continue };
            if let Some(client) = open.client.take() {
                client.write_reply(index, &mut |reply| reply.error(&Failure::Unknown.error()));
            }
            self.set_timer(id, Instant::now() + RETRY_DELAY);
        }
    }

    /// Reconciles the table with the blocked commands of a snapshot that replaced entries. Commands missing
    /// from it got a reply that is now lost, and fail with UNKNOWN. Commands that only the snapshot has are
    /// without a client, and are unblocked.
    pub(crate) fn reconcile(&mut self, waiters: &[BlockedId], index: u64) {
        let waiters: BTreeSet<_> = waiters.iter().copied().collect();
        let gone: Vec<_> = self.open.keys().copied().filter(|id| !waiters.contains(id)).collect();
        for id in gone {
            if let Some(client) = self.open.get_mut(&id).and_then(|open| open.client.take()) {
                client.write_reply(index, &mut |reply| reply.error(&Failure::Unknown.error()));
            }
            self.forget(id);
        }

        for id in waiters {
            if !self.contains(id) {
                self.block(id, None, 0);
            }
        }
    }

    fn forget(&mut self, id: BlockedId) {
        self.clear_timer(id);
        self.open.remove(&id);
    }

    fn set_timer(&mut self, id: BlockedId, at: Instant) {
        self.clear_timer(id);
        if let Some(open) = self.open.get_mut(&id) {
            open.timer = Some(at);
            self.timers.insert((at, id));
        }
    }

    fn clear_timer(&mut self, id: BlockedId) {
        if let Some(at) = self.open.get_mut(&id).and_then(|open| open.timer.take()) {
            self.timers.remove(&(at, id));
        }
    }
}

/// A client that discards its reply. For an injected bug, it also stays blocked.
pub(crate) struct DiscardingClient;

impl Client for DiscardingClient {
    fn reply_format(&self) -> Option<ReplyFormat> {
        Some(ReplyFormat::PLAIN)
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::discard());
    }

    fn done(&self, _index: u64) {}

    fn postpone(&self) {}

    fn on_block(&self, _waiter: BlockedId, _has_timeout: bool) -> Option<UnblockReason> {
        None
    }
}

/// The internal client of an unblock or fetch request. It records a failure.
struct RequestClient {
    id: BlockedId,
    failed: Failed,
    is_pending: Rc<Cell<bool>>,
    answer: RefCell<Vec<u8>>,
}

impl Client for RequestClient {
    fn reply_format(&self) -> Option<ReplyFormat> {
        Some(ReplyFormat::PLAIN)
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(&mut self.answer.borrow_mut(), Protocol::Resp2));
    }

    fn done(&self, _index: u64) {
        self.is_pending.set(false);
        if self.answer.borrow().starts_with(b"-") {
            self.failed.borrow_mut().push(self.id);
        }
    }

    fn postpone(&self) {}
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{self, Simulated};
    use quorate_keyspace::CommandError;

    use super::*;

    #[derive(Default)]
    struct Probe {
        is_closed: bool,
        answer: RefCell<Vec<u8>>,
        answers: Cell<usize>,
    }

    impl Client for Probe {
        fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
            run(&mut Reply::new(&mut self.answer.borrow_mut(), Protocol::Resp2));
        }

        fn done(&self, _: u64) {
            self.answers.set(self.answers.get() + 1);
        }

        fn postpone(&self) {
            assert!(self.answer.borrow().is_empty());
        }

        fn on_block(&self, _: BlockedId, _: bool) -> Option<UnblockReason> {
            self.is_closed.then_some(UnblockReason::Timeout)
        }
    }

    fn id(seq: u64) -> BlockedId {
        BlockedId { node: 1, start: 2, epoch: 3, seq, number: 4 }
    }

    fn at<T>(ms: u64, look: impl FnOnce() -> T) -> T {
        let _clock = clock::install(Simulated { boot_ns: ms * 1_000_000, wall_ms: 0 });
        look()
    }

    /// The unblock requests sent at time `ms`, with their internal clients.
    fn asked(blocked: &mut BlockedClientTable, ms: u64) -> Vec<(BlockedId, UnblockReason, Rc<dyn Client>)> {
        let mut asked = Vec::new();
        at(ms, || {
            blocked.send_unblocks(|request, id, release| {
                asked.push((id, release, request));
                true
            });
        });
        asked
    }

    #[test]
    fn a_timed_out_command_is_unblocked_once() {
        let (mut blocked, probe) = (BlockedClientTable::default(), Rc::new(Probe::default()));
        at(1000, || blocked.block(id(1), Some(probe.clone()), 50));
        at(1000, || blocked.block(id(2), Some(probe.clone()), 0));
        assert_eq!(blocked.next_timer(), Some(at(1050, Instant::now)));
        assert!(asked(&mut blocked, 1049).is_empty());
        let first = asked(&mut blocked, 1050);
        assert_eq!((first.len(), first[0].0, first[0].1), (1, id(1), UnblockReason::Timeout));
        assert!(asked(&mut blocked, 9000).is_empty(), "the request is in flight");
        blocked.serve(id(1), 5, &mut |reply| {
            reply.null_array();
            true
        });
        assert_eq!((probe.answers.get(), blocked.clients()), (1, 1));
        assert_eq!(*probe.answer.borrow(), b"*-1\r\n");
    }

    #[test]
    fn a_command_that_stays_blocked_gets_no_reply() {
        let (mut blocked, probe) = (BlockedClientTable::default(), Rc::new(Probe::default()));
        at(0, || blocked.block(id(1), Some(probe.clone()), 0));
        blocked.serve(id(1), 5, &mut |_| false);
        assert_eq!((probe.answers.get(), blocked.clients()), (0, 1));
        let mut runs = 0;
        blocked.serve(id(7), 5, &mut |_| {
            runs += 1;
            true
        });
        assert_eq!((runs, probe.answers.get()), (1, 0), "another node's client");
    }

    #[test]
    fn a_command_without_a_client_is_unblocked_at_once() {
        let mut blocked = BlockedClientTable::default();
        let closed = Rc::new(Probe { is_closed: true, ..Probe::default() });
        at(10, || blocked.block(id(1), Some(closed), 0));
        at(10, || blocked.block(id(2), None, 70));
        let ids: Vec<_> = asked(&mut blocked, 10).into_iter().map(|(id, ..)| id).collect();
        assert_eq!(ids, [id(1), id(2)]);
    }

    #[test]
    fn a_failed_unblock_is_retried_and_its_client_gets_unknown() {
        let (mut blocked, probe) = (BlockedClientTable::default(), Rc::new(Probe::default()));
        at(0, || blocked.block(id(1), Some(probe.clone()), 0));
        at(5, || blocked.release(id(1), UnblockReason::Error));
        let requests = asked(&mut blocked, 5);
        assert_eq!(requests[0].1, UnblockReason::Error);
        requests[0].2.write_reply(1, &mut |reply| reply.error(&CommandError::fixed("CLUSTERDOWN NOQUORUM")));
        at(6, || blocked.retry_failed(1));
        assert!(probe.answer.borrow().starts_with(b"-UNKNOWN"));
        assert_eq!((probe.answers.get(), blocked.clients()), (1, 0));
        let again = asked(&mut blocked, 200);
        assert_eq!(again.len(), 1);
        again[0].2.write_reply(1, &mut |reply| reply.int(1));
        at(300, || blocked.retry_failed(1));
        blocked.serve(id(1), 5, &mut |reply| {
            reply.null_array();
            true
        });
        assert_eq!(probe.answers.get(), 1, "one answer");
        assert!(!blocked.contains(id(1)));
    }

    #[test]
    fn an_unblock_that_cannot_be_queued_is_retried() {
        let (mut blocked, probe) = (BlockedClientTable::default(), Rc::new(Probe::default()));
        at(0, || blocked.block(id(1), Some(probe), 10));
        at(10, || blocked.send_unblocks(|_, _, _| false));
        assert!(asked(&mut blocked, 50).is_empty());
        assert_eq!(asked(&mut blocked, 110).len(), 1);
    }

    /// The fetch requests sent now, with their internal clients.
    fn fetched(blocked: &mut BlockedClientTable) -> Vec<(BlockedId, Rc<dyn Client>)> {
        let mut asked = Vec::new();
        blocked.fetch(|request, id| {
            asked.push((id, request));
            true
        });
        asked
    }

    #[test]
    fn one_fetch_is_in_flight_at_a_time_until_it_succeeds() {
        let (mut blocked, probe) = (BlockedClientTable::default(), Rc::new(Probe::default()));
        at(0, || blocked.block(id(1), Some(probe.clone()), 0));
        blocked.mark_ready(id(1));
        blocked.mark_ready(id(1));
        blocked.mark_ready(id(2));
        let first = fetched(&mut blocked);
        assert_eq!(first.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [id(1)]);
        blocked.mark_ready(id(1));
        assert!(fetched(&mut blocked).is_empty(), "the request is in flight");
        first[0].1.write_reply(1, &mut |reply| reply.error(&CommandError::fixed("NOQUORUM")));
        at(100, || blocked.retry_failed(1));
        let second = fetched(&mut blocked);
        assert_eq!((second.len(), probe.answers.get()), (1, 0), "its client stays blocked");
        second[0].1.write_reply(1, &mut |reply| reply.int(1));
        blocked.mark_ready(id(1));
        assert_eq!(fetched(&mut blocked).len(), 1, "data is ready again");
    }

    #[test]
    fn nothing_is_fetched_for_a_command_being_unblocked() {
        let (mut blocked, probe) = (BlockedClientTable::default(), Rc::new(Probe::default()));
        at(0, || blocked.block(id(1), Some(probe.clone()), 0));
        at(0, || blocked.block(id(2), Some(probe), 10));
        at(0, || blocked.block(id(3), None, 0));
        blocked.mark_ready(id(1));
        at(5, || blocked.release(id(1), UnblockReason::Timeout));
        assert_eq!(asked(&mut blocked, 10).len(), 3);
        (1..=3).for_each(|seq| blocked.mark_ready(id(seq)));
        assert!(fetched(&mut blocked).is_empty());
    }

    #[test]
    fn a_command_served_within_a_snapshot_gets_unknown() {
        let (mut blocked, probe) = (BlockedClientTable::default(), Rc::new(Probe::default()));
        at(0, || blocked.block(id(1), Some(probe.clone()), 0));
        at(0, || blocked.reconcile(&[], 0));
        assert!(probe.answer.borrow().starts_with(b"-UNKNOWN"));
        assert!(!blocked.contains(id(1)) && blocked.next_timer().is_none());
    }
}
