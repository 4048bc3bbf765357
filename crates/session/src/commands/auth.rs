//! HELLO, AUTH, RESET, QUIT.

use std::sync::Arc;

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::acl::{Acl, User};
use quorate_keyspace::{CommandError, Reply};
use quorate_resp::Protocol;
use sha2::{Digest, Sha256};

use super::{CommandResult, Cx, check_name};
use crate::acl::Context;
use crate::connection::Connection;
use crate::dispatch::{LOADING, State};
use crate::node::Node;

const WRONG_PASSWORD: CommandError =
    CommandError::fixed("WRONGPASS invalid username-password pair or user is disabled.");
const NO_PASSWORD: CommandError = CommandError::fixed(
    "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
     configuration is correct?",
);

pub(super) fn auth(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let (user, password) = match args {
        [_, password] => {
            if known_users(cx)?.default_user().takes_any_password() {
                // The cached users may lack the latest password.
                return Err(if cx.node.is_ready() { NO_PASSWORD } else { LOADING });
            }
            (&b"default"[..], *password)
        }
        [_, user, password] => (*user, *password),
        _ => return Err(CommandError::SYNTAX),
    };
    authenticate(cx, args[0], user, password)?;
    reply.ok();
    Ok(())
}

/// `word` is the command name as the client sent it.
fn authenticate(cx: &Cx<'_>, word: &[u8], name: &[u8], password: &[u8]) -> CommandResult {
    let users = known_users(cx)?;
    // Hash first, so that an unknown user takes just as long.
    let hash = Sha256::digest(password).into();
    let c = cx.connection;
    match verify_credentials(&users, name, &hash) {
        Some(user) => {
            c.auth.log_in(user.number(), user.name());
            if !cx.node.is_ready() {
                *c.auth.early_login.borrow_mut() = Some((name.to_vec(), hash));
            }
            Ok(())
        }
        None => {
            let context = if c.queued.get().is_some() { Context::Multi } else { Context::TopLevel };
            c.log_denial("auth", context, name, word);
            Err(WRONG_PASSWORD)
        }
    }
}

fn known_users(cx: &Cx<'_>) -> Result<Arc<Acl>, CommandError> {
    cx.node.known_users().ok_or(LOADING)
}

/// The user that these credentials authenticate, if any.
fn verify_credentials<'a>(users: &'a Acl, name: &[u8], hash: &[u8; 32]) -> Option<&'a Arc<User>> {
    let is_enabled = |user: &User| user.is_enabled() || is_injected(Bug::DisabledUserAuthenticates);
    let fits = |user: &&Arc<User>| is_enabled(user) && (user.has_password(hash) || user.takes_any_password());
    users.get(name).filter(fits)
}

/// Authenticates a client as the user that its certificate names (`tls-auth-clients-user`). A client that
/// connects before the node has caught up must use AUTH instead.
pub(crate) fn log_in_by_certificate(node: &Node, connection: &Connection, name: &str) {
    if !node.is_ready() {
        return;
    }
    if let Some(user) = node.access.users().get(name.as_bytes()).filter(|user| user.is_enabled()) {
        connection.auth.log_in(user.number(), user.name());
    }
}

/// Revalidates the clients that authenticated against the cached users, once the node has caught up. A client
/// whose credentials are no longer valid is disconnected.
pub(crate) fn revalidate_logins(node: &Node) {
    let users = node.access.users();
    for connection in node.clients() {
        let Some((name, hash)) = connection.auth.early_login.borrow().clone() else { continue };
        match verify_credentials(&users, &name, &hash) {
            Some(user) => connection.auth.log_in(user.number(), user.name()),
            None => connection.close(),
        }
    }
}

pub(super) fn hello(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let mut protocol = None;
    if let Some(version) = args.get(1) {
        protocol = Some(match quorate_resp::parse_integer(version) {
            Some(2) => Protocol::Resp2,
            Some(3) => Protocol::Resp3,
            Some(_) => return Err(CommandError::fixed("NOPROTO unsupported protocol version")),
            None => {
                return Err(CommandError::fixed("ERR Protocol version is not an integer or out of range"));
            }
        });
    }
    let (mut name, mut credentials) = (None, None);
    let mut rest = args.get(2..).unwrap_or_default();
    while let Some((option, after)) = rest.split_first() {
        rest = match after {
            [user, password, more @ ..] if option.eq_ignore_ascii_case(b"auth") => {
                credentials = Some((*user, *password));
                more
            }
            [value, more @ ..] if option.eq_ignore_ascii_case(b"setname") => {
                check_name(value, "Client names")?;
                name = Some(*value);
                more
            }
            _ => {
                let option = crate::connection::describe::text(option);
                return Err(CommandError::new(format!("ERR Syntax error in HELLO option '{option}'")));
            }
        };
    }
    if let Some((user, password)) = credentials {
        authenticate(cx, args[0], user, password)?;
    }
    if !cx.connection.auth.authenticated.get() && !known_users(cx)?.allows_anonymous() {
        return Err(CommandError::fixed(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> \
             AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol \
             version at the same time",
        ));
    }
    if let Some(name) = name {
        name.clone_into(&mut cx.connection.peer.name.borrow_mut());
    }
    if let Some(protocol) = protocol {
        cx.connection.protocol.set(protocol);
        reply.set_protocol(protocol);
    }
    write_hello_reply(cx, reply);
    Ok(())
}

fn write_hello_reply(cx: &Cx<'_>, reply: &mut Reply<'_>) {
    let version = if cx.connection.protocol.get() == Protocol::Resp3 { 3 } else { 2 };
    reply.map(7);
    reply.bulk(b"server");
    reply.bulk(b"redis");
    reply.bulk(b"version");
    reply.bulk(cx.redis_version().as_bytes());
    reply.bulk(b"proto");
    reply.int(version);
    reply.bulk(b"id");
    reply.int(cx.connection.id as i64);
    reply.bulk(b"mode");
    reply.bulk(cx.mode().as_bytes());
    reply.bulk(b"role");
    reply.bulk(if cx.node.is_called_master(cx.connection) { b"master" } else { b"replica" });
    reply.bulk(b"modules");
    super::module::list(cx, reply);
}

pub(super) fn quit(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.ok();
    cx.connection.quit.set(true);
    Ok(())
}

/// RESET: restores the state of a new connection.
pub(crate) fn reset(state: &State) {
    let c = &state.connection;
    c.protocol.set(Protocol::Resp2);
    c.db.set(0);
    c.modes.reset(state.node.redirects_by_default() && !c.peer.is_proxied.get());
    c.peer.name.borrow_mut().clear();
    c.auth.log_out(state.node.is_passwordless());
    c.reply(&mut |reply| reply.simple("RESET"));
}
