//! Holds back the commands of a provisional login: one that was checked against users that may be outdated.
//!
//! A command could reach a leader before the revocation of its login reaches this node. So it first waits for
//! a linearizable read. Only commands that stay on this node, and forced recoveries, do not wait.

use quorate_inject::inject;
use quorate_keyspace::command::{Command, Control, Flags, Handler};
use quorate_replica::Failure;

use super::{Dispatch, State};
use crate::commands::asks_leader;

impl State {
    /// Delays or refuses a command of a provisional login.
    #[cold]
    pub(super) fn check_provisional_login(
        &mut self,
        command: &'static Command,
        args: &[&[u8]],
    ) -> Option<Dispatch> {
        inject!(ProvisionalLoginIsTrusted => return None);
        if self.node.has_current_users() {
            self.connection.auth.is_provisional.set(false);
            self.has_confirmation_failed = false;
            return None;
        }
        if !self.needs_confirmed_login(command, args) {
            return None;
        }
        if !self.connection.in_flight.is_empty() {
            return Some(Dispatch::WhenIdle);
        }
        if !self.has_confirmation_failed {
            return Some(Dispatch::WhenConfirmed);
        }

        // As after any other failure of EXEC, the transaction has ended.
        if command.control == Control::Exec {
            self.queue = None;
            self.replayed.clear();
            self.forget_watches();
        }
        self.note_refused(command, args);
        self.node.disconnect_after_refusal(&self.connection);
        Some(self.refuse(&Failure::NoQuorum.error()))
    }

    /// Waits until this node has the current users, and checks the login against them.
    pub(crate) async fn confirm_login(&mut self) {
        match quorate_txn::read_barrier(&self.node.gateway, [0]).await {
            Ok(()) => self.node.confirm_login(&self.connection),
            Err(_) => self.has_confirmation_failed = true,
        }
    }

    /// Whether a command may be sent to another node, or may change the cluster.
    fn needs_confirmed_login(&self, command: &Command, args: &[&[u8]]) -> bool {
        let modes = &self.connection.modes;
        let is_in_region = self.node.placement().is_some();
        match command.control {
            Control::Exec => return true,
            Control::Watch => return is_in_region,
            _ => {}
        }

        let is_logged = command.is_write() && !command.flags.contains(Flags::READONLY);
        if is_logged || self.may_change(command, args) || asks_leader(&self.node, command, args) {
            return true;
        }

        let is_read = matches!(command.handler, Handler::Read(_) | Handler::ReadOrBlock { .. });
        let reads_data = is_read || command.is_write() || command.is_query();
        let reads_own_copy = match is_in_region {
            true => self.reads_own_copy(command, args),
            false => modes.readonly.get(),
        };
        reads_data && !reads_own_copy && modes.snapshot.borrow().is_none()
    }
}
