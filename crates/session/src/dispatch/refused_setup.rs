//! Keeps commands from running without the SELECT, MULTI or WATCH that a loading node has refused.
//!
//! Redis accepts these commands while it loads, so clients send further ones without checking their replies.
//! This node cannot accept them, because it does not know the current users yet. Once it has caught up, a
//! write would go to another database, or run outside its transaction. So the node closes the connection
//! instead. The client then connects again, and repeats its setup.

use std::hash::{DefaultHasher, Hash, Hasher};

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::command::{self, Command, Control, Flags, Props};
use quorate_resp::Decoder;

use super::{Dispatch, State, parse_db, runs_while_loading};

/// The most refusals that are remembered for a connection. Beyond them, it is closed.
const REFUSALS_MAX: usize = 64;
/// Every request that a node skips has more keys or bytes than this. Its keys are unknown, so any WATCH of
/// such a size repeats it.
const COMPARED_KEYS_MAX: usize = 1000;
const COMPARED_BYTES_MAX: usize = 16 << 10;

/// The commands with [`Props::SETS_UP`] that were refused for a temporary reason, and that the client has not
/// repeated or ended.
#[derive(Default)]
pub(super) struct RefusedSetup(Vec<Setup>);

#[derive(Clone, Copy, PartialEq, Eq)]
struct Setup {
    name: &'static str,
    control: Control,
    /// A hash of the keys of WATCH, which adds to the earlier ones. Every other command replaces its earlier
    /// effect.
    keys: u64,
}

impl Setup {
    fn of(command: &'static Command, args: &[&[u8]]) -> Self {
        let mut keys = DefaultHasher::new();
        let is_compared = || {
            args.len() <= COMPARED_KEYS_MAX
                && args.iter().map(|arg| arg.len()).sum::<usize>() <= COMPARED_BYTES_MAX
        };
        if command.control == Control::Watch && is_compared() {
            // Key by key: a WATCH whose keys were discarded must equal its repetition, which is too large to
            // compare.
            for key in &args[1..] {
                key.hash(&mut keys);
            }
        }
        Self { name: command.name, control: command.control, keys: keys.finish() }
    }
}

impl RefusedSetup {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets what the client no longer expects to be in effect after this command.
    fn forget_ended_by(&mut self, command: &Command) {
        match command.control {
            Control::Exec | Control::Discard => {
                self.0.retain(|setup| !matches!(setup.control, Control::Multi | Control::Watch));
            }
            // Within a transaction, UNWATCH is only queued.
            Control::Unwatch if !self.has(Control::Multi) => {
                self.0.retain(|setup| setup.control != Control::Watch)
            }
            Control::Reset => self.0.clear(),
            _ => {}
        }
    }

    fn has(&self, control: Control) -> bool {
        self.0.iter().any(|setup| setup.control == control)
    }

    /// Whether a subscription is independent of the refused commands. Channels belong to no database.
    pub(super) fn allows_subscriptions(&self) -> bool {
        self.0.iter().all(|setup| matches!(setup.control, Control::Select | Control::Watch))
    }

    /// Whether a command would run differently if the refused ones had run. `is_in_multi` tells whether a
    /// transaction is open.
    fn affects(&self, command: &Command, args: &[&[u8]], is_in_multi: bool) -> bool {
        let has_only_watches = self.0.iter().all(|setup| setup.control == Control::Watch);
        match command.control {
            // After an accepted MULTI, a library would resend the next command outside a transaction. But it
            // would resend a whole transaction without its WATCH, unless MULTI has its reply.
            Control::Multi => self.has(Control::Select) && !self.has(Control::Watch),
            Control::Discard | Control::Reset => false,
            Control::Watch => self.has(Control::Select),
            _ if is_in_multi => true,
            // The client takes it for queued, and may discard it.
            Control::Select => self.has(Control::Multi),
            Control::Subscribe(_) | Control::Unsubscribe(_) => !self.allows_subscriptions(),
            _ => !has_only_watches && !uses_no_data(command, args),
        }
    }
}

impl State {
    /// Must be called with each command that is refused because the node or its keys are loading.
    pub(super) fn note_refused(&mut self, command: &'static Command, args: &[&[u8]]) {
        self.refused_setup.forget_ended_by(command);
        if !command.has(Props::SETS_UP) || is_injected(Bug::RefusedSetupIgnored) {
            return;
        }

        let changes_nothing = command.control == Control::Select
            && !self.refused_setup.has(Control::Multi)
            && parse_db(args[1], usize::MAX).is_ok_and(|db| db == self.connection.db.get());
        let (setup, refused) = (Setup::of(command, args), &mut self.refused_setup.0);
        refused.retain(|earlier| *earlier != setup);
        if !changes_nothing {
            refused.push(setup);
        }
        if refused.len() > REFUSALS_MAX {
            self.connection.quit.set(true);
        }
    }

    /// Discards the large request that is arriving, like [`Decoder::skip`]. It may be a WATCH of many keys.
    pub(crate) fn skip_request(&mut self, decoder: &mut Decoder) -> bool {
        let watch = decoder
            .incomplete_name()
            .and_then(|name| command::lookup(self.node.renamed.line(&[name]).ok()?[0]));
        if let Some(watch) = watch.filter(|command| command.control == Control::Watch && self.queue.is_none())
        {
            self.note_refused(watch, &[watch.name.as_bytes()]);
        }
        decoder.skip()
    }

    /// Closes the connection, without a reply, if a command that has passed all checks depends on a refused
    /// one.
    #[cold]
    pub(super) fn check_refused_setup(
        &mut self,
        command: &'static Command,
        args: &[&[u8]],
    ) -> Option<Dispatch> {
        let is_aborted = self.queue.as_ref().is_some_and(|queue| queue.broken);
        // ioredis does not repeat SELECT after its ready check. If the connection closes during that check,
        // no command of the application fails.
        let ends_ready_check = command.has(Props::READY_CHECK)
            && self.node.is_ready()
            && self.refused_setup.has(Control::Select);
        let must_close = ends_ready_check || self.refused_setup.affects(command, args, self.queue.is_some());

        if is_aborted || !must_close {
            let fails =
                command.control == Control::Select && parse_db(args[1], self.node.databases()).is_err();
            if !is_aborted && !fails {
                let repeated = Setup::of(command, args);
                self.refused_setup.0.retain(|setup| *setup != repeated);
            }
            self.refused_setup.forget_ended_by(command);
            return None;
        }

        if !self.connection.in_flight.is_empty() {
            return Some(Dispatch::WhenIdle);
        }
        self.connection.quit.set(true);
        Some(Dispatch::Done)
    }
}

/// Clients send such commands to set up a connection, and to wait until the node has caught up.
fn uses_no_data(command: &Command, args: &[&[u8]]) -> bool {
    runs_while_loading(command, args)
        || command.flags.contains(Flags::NO_AUTH)
        || command.has(Props::SETS_STATE)
        || command.has(Props::SETS_UP)
        || matches!(command.control, Control::Ping | Control::Unwatch | Control::ReadOnly(_))
}
