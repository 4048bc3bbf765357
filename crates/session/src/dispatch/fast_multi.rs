//! The [fast path](super::fast_path) for MULTI, the simple commands after it, and EXEC.
//!
//! Many libraries send each pipeline as a transaction. Only the checks of [`State::dispatch`] are replaced
//! here, by one check of the connection and the node for all commands. The commands have their ordinary
//! handlers.

use std::cell::LazyCell;

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::command::admission::Route;
use quorate_keyspace::command::{self, Command, Control, Flags};
use quorate_replica::Args;
use quorate_resp::{Decoder, Split};

use super::admission::admit;
use super::fast_path::{Kind, RUN_BYTES_MAX, Rules, split};
use super::{Dispatch, State};
use crate::connection::replies::is_compound;

const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";

impl State {
    /// Dispatches the part of a transaction that starts the input, if there is one. Returns its length, and
    /// whether more input is needed.
    pub(crate) fn try_fast_multi(&mut self, decoder: &mut Decoder, window: usize) -> Option<(usize, bool)> {
        let input = decoder.unparsed()?;
        let was_open = self.queue.is_some();
        let begins = || input.get(..MULTI.len()).is_some_and(|start| start.eq_ignore_ascii_case(MULTI));
        if !(was_open || begins()) || !self.replayed.is_empty() || self.would_overtake() {
            return None;
        }
        let rules = self.rules_in_or_outside_multi().filter(|rules| rules.has_one_destination())?;
        let node = self.node.clone();
        let accepts_writes =
            LazyCell::new(|| node.refuses_writes().is_none() && !node.replica.memory_is_short());
        let (mut bytes, mut args, mut needs_input) = (0, Args::new(), false);
        let c = self.connection.clone();
        while bytes < RUN_BYTES_MAX && c.in_flight.len() < window && !c.closing.get() {
            let split = split(&input[bytes..], &mut args);
            needs_input = matches!(split, Split::Incomplete);
            let Split::Request(length) = split else { break };
            let Some(command) = command::lookup(args[0]) else { break };
            let is_next = match (&self.queue, command.control) {
                (None, _) => bytes == 0,
                // Only a short transaction of simple commands, on an idle connection, is certain to be
                // submitted at once.
                (Some(queue), Control::Exec) => {
                    !was_open
                        && c.watched.get() == 0
                        && c.in_flight.is_empty()
                        && (!queue.writes || *accepts_writes)
                }
                (Some(_), _) => {
                    matches!(Kind::of(command), Some(Kind::Read | Kind::Write))
                        && !is_compound(command)
                        && (!command.flags.intersects(Flags::WRITE | Flags::DENYOOM) || *accepts_writes)
                }
            };
            if !is_next || !self.is_admitted(&rules, command, &args) {
                break;
            }
            self.dispatch_admitted(command, &args);
            bytes += length;
            if command.control == Control::Exec {
                needs_input = bytes == input.len();
                break;
            }
        }
        drop(args);
        if !c.in_flight.is_empty() {
            c.in_flight.add_bytes(bytes);
        }
        decoder.consume(bytes);
        (bytes > 0).then_some((bytes, needs_input))
    }

    fn is_admitted(&self, rules: &Rules, command: &'static Command, args: &[&[u8]]) -> bool {
        let route = if self.queue.is_some() { Route::Transaction } else { Route::Direct };
        is_injected(Bug::FastMultiUnchecked)
            || rules.allows(command, args)
                && admit(&self.node, &self.connection, route, command, args).is_ok()
    }

    fn dispatch_admitted(&mut self, command: &'static Command, args: &[&[u8]]) {
        let is_control = matches!(command.control, Control::Multi | Control::Exec);
        self.connection.last_command.set(command.name);
        self.has_seen_other = true;
        self.dispatching = Some(command);
        self.current = is_control.then(|| (command, Vec::new()));
        self.count_commands(is_control.into());
        self.node.sample(args);
        let dispatched = match command.control {
            Control::Multi => self.multi(),
            Control::Exec => self.exec(),
            _ => self.enqueue(command, args),
        };
        assert!(matches!(dispatched, Dispatch::Done), "the command is small, and need not wait");
        self.dispatching = None;
    }
}
