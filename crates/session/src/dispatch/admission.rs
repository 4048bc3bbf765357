//! The gateway node's side of [`admission`]: what it knows about a connection, and what it publishes so
//! that apply can decide for scripts and jobs.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::clock;
use quorate_keyspace::acl::Denied;
use quorate_keyspace::command::admission::{self, Caller, HIDES_INTERNAL_SETTING, Refusal, Route};
use quorate_keyspace::command::{self, ALWAYS_KNOWN_LEVEL, Command, Nested};
use quorate_keyspace::level::{self, Behaviour};
use quorate_keyspace::state::catalog::renames::{RENAMES_PREFIX, Renames};

use crate::commands::debug;
use crate::connection::Connection;
use crate::node::Node;

/// Between two attempts to publish.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

struct Gateway<'a> {
    node: &'a Node,
    connection: &'a Connection,
}

impl Caller for Gateway<'_> {
    /// A refusal here does not affect the log, so the newest rules can protect the cluster before its version
    /// is raised.
    fn level(&self) -> &'static Behaviour {
        level::behaviour(level::NEWEST)
    }

    fn renames(&self) -> &Renames {
        &self.node.renamed
    }

    fn may_debug(&self, route: Route) -> bool {
        matches!(route, Route::Direct | Route::Transaction) && debug::is_allowed(self.node, self.connection)
    }

    fn check_acl(&self, command: &'static Command, args: &[&[u8]]) -> Result<(), Denied> {
        self.node.access.check(self.connection.auth.user.get(), command, args)
    }
}

/// Decides whether a client's command is admitted.
#[inline]
pub(crate) fn admit(
    node: &Node,
    connection: &Connection,
    route: Route,
    command: &'static Command,
    args: &[&[u8]],
) -> Result<(), Refusal> {
    admission::admit(&Gateway { node, connection }, route, command, args)?;
    if route == Route::Transaction && (command.level > ALWAYS_KNOWN_LEVEL || command.nested == Nested::Once) {
        check_known(node, args)?;
    }
    if command.nested == Nested::Once {
        check_session(node, connection.auth.user.get(), args)
    } else {
        Ok(())
    }
}

/// A command that the cluster version lacks aborts its transaction, like any unknown command. In the log,
/// members of different releases would disagree on the keys of that transaction.
fn check_known(node: &Node, args: &[&[u8]]) -> Result<(), Refusal> {
    let line = admission::once_inner(args).unwrap_or(args);
    let level = node.replica.with_keyspace(|k| k.level());
    command::unknown_at(level, line).map_or(Ok(()), |error| Err(error.into()))
}

/// Below cluster version 7, apply does not check who owns a ONCE session. This node refuses a session in
/// which it has seen commands of another user.
#[cold]
fn check_session(node: &Node, user: u64, args: &[&[u8]]) -> Result<(), Refusal> {
    let is_checked = || node.replica.with_keyspace(|k| k.level().owns_sessions);
    let Some(session) = args.get(1).filter(|_| !is_checked()) else { return Ok(()) };
    let mut shards = node.shards.all().iter();
    Ok(shards.try_for_each(|shard| shard.with_keyspace(|k| k.check_session(user, session)))?)
}

/// Publishes the settings of this node that apply needs. Scripts must not see a renamed command, so a node
/// that renames any waits for the first attempt before it serves.
pub(crate) async fn publish(node: &Rc<Node>) {
    if !node.renamed.is_empty() {
        let own = format!("{RENAMES_PREFIX}{}", node.cluster.node_id());
        if node.replica.with_keyspace(|k| k.metadata().get(&own) != Some(&node.renamed.encode())) {
            node.shards.wait_for_all_logs("the renamed commands").await;
        }
        write_renames(node).await;
    }
    let node = node.clone();
    tokio::task::spawn_local(async move {
        while !write_renames(&node).await {
            clock::sleep(RETRY_PAUSE).await;
        }
        while node.replica.with_keyspace(|k| !k.level().checks_nested_commands) {
            hide_internal_commands(&node).await;
            clock::sleep(RETRY_PAUSE).await;
        }
    });
}

/// At cluster version 6, the leader hides the internal commands from ONCE while all members run a release
/// that does so. A replica that runs release e05e00e would execute them.
async fn hide_internal_commands(node: &Node) {
    let (level, is_set) =
        node.replica.with_keyspace(|k| (k.level().level, k.metadata().contains_key(HIDES_INTERNAL_SETTING)));
    if level != 6 || !node.replica.leads() || node.shards.has_outdated_log() {
        return;
    }
    let identity = node.replica.consensus().identity();
    let newest = |id| if id == identity.node_id() { identity.max_level() } else { identity.max_level_of(id) };
    // A member that this node has not heard from counts as version 5, and changes nothing here.
    let known: Vec<u16> = node.cluster.view().members.into_keys().map(newest).collect();
    let name = HIDES_INTERNAL_SETTING.as_bytes();
    if !is_set && known.iter().all(|newest| *newest > level) {
        node.replica.write_internal(&[b"\0directory.set", name, b"1"]).await;
    } else if is_set && known.contains(&level) {
        node.replica.write_internal(&[b"\0directory.remove", name]).await;
    }
}

/// Publishes this node's renamed commands, and removes those of former members. Returns false if a write has
/// failed, or must wait for an outdated log.
async fn write_renames(node: &Node) -> bool {
    for line in changes_of_renames(node) {
        let line: Vec<&[u8]> = line.iter().map(Vec::as_slice).collect();
        if node.shards.has_outdated_log() || node.replica.write_internal(&line).await.starts_with(b"-") {
            return false;
        }
    }
    true
}

fn changes_of_renames(node: &Node) -> Vec<Vec<Vec<u8>>> {
    let (id, members) = (node.cluster.node_id(), node.cluster.view().members);
    node.replica.with_keyspace(|k| {
        let (directory, mut lines) = (k.metadata(), Vec::new());
        let (own, table) = (format!("{RENAMES_PREFIX}{id}"), node.renamed.encode());
        if !table.is_empty() && directory.get(&own) != Some(&table) {
            lines.push(vec![b"\0directory.set".to_vec(), own.into_bytes(), table]);
        }
        for name in directory.keys() {
            let Some(Ok(of)) = name.strip_prefix(RENAMES_PREFIX).map(str::parse) else { continue };
            if of == id && node.renamed.is_empty() || of != id && !members.contains_key(&of) {
                lines.push(vec![b"\0directory.remove".to_vec(), name.as_bytes().to_vec()]);
            }
        }
        lines
    })
}
