//! FUNCTION LOAD, RESTORE and DELETE of cluster clients.
//!
//! A cluster client sends them to every primary, and all nodes share one set of libraries. The command
//! therefore succeeds if the libraries are already as it would leave them.

use std::rc::Rc;

use quorate_keyspace::command::Command;
use quorate_keyspace::{CommandError, Keyspace, Reply};

use crate::connection::Connection;
use crate::node::Node;
use crate::node::call::Call;

#[derive(Clone, Copy)]
enum Verb {
    Load,
    Restore,
    Delete,
}

impl Verb {
    fn of(command: &Command) -> Option<Self> {
        // By name: each of these has its own error for a repetition.
        match command.name {
            "function|load" => Some(Self::Load),
            "function|restore" => Some(Self::Restore),
            "function|delete" => Some(Self::Delete),
            _ => None,
        }
    }
}

/// Whether this module handles a command.
pub(crate) fn handles(command: &Command) -> bool {
    Verb::of(command).is_some()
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
            let (verb, args) = (Verb::of(command), args.iter().map(|arg| arg.to_vec()).collect::<Vec<_>>());
            let respond = move |k: &Keyspace| {
                // The reply may be a success, which rests on the write of another connection.
                connection.position.written.set(k.index());
                connection.reply(&mut |reply| reply_to_failure(k, verb, &args, &error, reply));
            };
            node.replica.with_keyspace_on_executor(respond).await;
        }
    }
}

fn reply_to_failure(
    k: &Keyspace,
    verb: Option<Verb>,
    args: &[Vec<u8>],
    error: &CommandError,
    reply: &mut Reply<'_>,
) {
    let exists = error.text().starts_with("ERR Library ") && error.text().ends_with(" already exists");
    let loaded = || args.last().and_then(|source| k.find_library_by_source(source));
    match verb {
        Some(Verb::Delete) if error.text() == "ERR Library not found" => reply.ok(),
        Some(Verb::Restore) if exists && k.has_libraries_of(&args[2]) => reply.ok(),
        Some(Verb::Load) if exists => match loaded() {
            Some(library) => reply.bulk(library.as_bytes()),
            None => reply.error(error),
        },
        _ => reply.error(error),
    }
}
