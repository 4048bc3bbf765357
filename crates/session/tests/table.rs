//! Checks that the command table and the session handlers agree. As a unit test this would compile every
//! handler a second time.

use std::collections::BTreeSet;

use quorate_keyspace::command::{Handler, table};

/// The commands that `dispatch` handles directly, because they change its state.
const OF_THE_CONNECTION: [&str; 5] = ["multi", "exec", "discard", "watch", "reset"];

#[test]
fn each_command_of_sessions_has_its_handler() {
    let wanted: BTreeSet<&str> = table::all()
        .chain(table::session_only())
        .flat_map(|command| std::iter::once(command).chain(command.subcommands))
        // One handler serves the HELP of all container commands.
        .filter(|command| !command.name.ends_with("|help"))
        .filter(|command| matches!(command.handler, Handler::Session | Handler::SessionOrWrite(_)))
        .map(|command| command.name)
        .collect();
    let handled: BTreeSet<&str> = quorate_session::session_commands().chain(OF_THE_CONNECTION).collect();
    assert_eq!(handled, wanted);
}
