//! The audit log of clients' commands, and the arguments that it, MONITOR and SLOWLOG may show.

use quorate_cluster::config::is_redacted;
use quorate_keyspace::FinishedCommand;
use quorate_keyspace::command::Command;
use quorate_keyspace::command::admission::{self, audit_line};

use crate::connection::Connection;

/// The arguments of a command without its passwords and the values of secret parameters.
pub(crate) fn redacted_args<'a>(command: &Command, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    admission::redacted_args(command, args, is_redacted)
}

/// Writes a line to the audit log, whose target in `log-levels` is `quorate_audit`.
pub fn audit(user: &[u8], client: &dyn std::fmt::Display, line: &str, outcome: &str) {
    let user = String::from_utf8_lossy(user);
    tracing::info!(target: "quorate_audit", %user, %client, %outcome, "{line}");
}

pub(super) fn audit_client(connection: &Connection, metered: &FinishedCommand<'_>) {
    if metered.command.only_reports.is_some_and(|only| only(metered.args)) {
        return;
    }
    let (line, outcome) = audit_line(metered.command, metered.args, metered.error, is_redacted);
    audit(&connection.auth.user_name.borrow(), &connection.client_addr(), &line, &outcome);
}
