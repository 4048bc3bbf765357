//! FUNCTION LOAD, RESTORE and DELETE of cluster clients.
//!
//! A cluster client sends them to every primary, and all nodes share one set of libraries. The command therefore succeeds if the libraries
//! are already as it would leave them.

use std::rc::Rc;

use quorate_keyspace::command::Command;
use quorate_keyspace::{CommandError, Keyspace, Reply};

use crate::connection::Connection;
use crate::node::Node;
use crate::node::call::Call;

/// Whether this module handles a command.
pub(crate) fn handles(command: &Command) -> bool {
    matches!(command.name, "function|load" | "function|restore" | "function|delete")
}

/// Executes a command, and sends its reply.
pub(crate) async fn execute(
    node: Rc<Node>,
    connection: Rc<Connection>,
    command: &Command,
    args: Vec<Vec<u8>>,
) {
    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    match Call::write_everywhere(&node, &connection, &args).await.answer().await {
        Ok(answer) => {
            connection.position.written.set(answer.index);
            connection.reply(&mut |reply| reply.raw(&answer.bytes));
        }
        Err(error) => {
            // Checking a payload of FUNCTION RESTORE decompresses it.
            let (name, args) = (command.name, args.iter().map(|arg| arg.to_vec()).collect::<Vec<_>>());
            let respond = move |k: &Keyspace| {
                // The reply may be a success, which rests on the write of another connection.
                connection.position.written.set(k.index());
                connection.reply(&mut |reply| reply_to_failure(k, name, &args, &error, reply));
            };
            node.replica.with_keyspace_on_executor(respond).await;
        }
    }
}

fn reply_to_failure(k: &Keyspace, name: &str, args: &[Vec<u8>], error: &CommandError, reply: &mut Reply<'_>) {
    let exists = error.text().starts_with("ERR Library ") && error.text().ends_with(" already exists");
    let loaded = || args.last().and_then(|source| k.find_library_by_source(source));
    match name {
        "function|delete" if error.text() == "ERR Library not found" => reply.ok(),
        "function|restore" if exists && k.has_libraries_of(&args[2]) => reply.ok(),
        "function|load" if exists => match loaded() {
            Some(library) => reply.bulk(library.as_bytes()),
            None => reply.error(error),
        },
        _ => reply.error(error),
    }
}
