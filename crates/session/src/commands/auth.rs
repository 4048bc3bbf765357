//! HELLO, AUTH, RESET, QUIT.

use std::sync::Arc;

use quorate_keyspace::acl::Acl;
use quorate_keyspace::{CommandError, Reply};
use quorate_resp::Protocol;
use sha2::{Digest, Sha256};

use super::{CommandResult, Cx, check_name};
use crate::acl::Context;
use crate::connection::auth::Credentials;
use crate::dispatch::{LACKS_USERS, LOADING, State};
use crate::node::logins;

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
    let c = cx.connection;
    if cx.node.log_in(c, &users, hashed(name, password)) {
        return Ok(());
    }
    let context = if c.queued.get().is_some() { Context::Multi } else { Context::TopLevel };
    c.log_denial("auth", context, name, word);
    Err(WRONG_PASSWORD)
}

/// The hash is computed before the lookup, so that an unknown user takes just as long.
fn hashed(name: &[u8], password: &[u8]) -> Credentials {
    Credentials::Password(name.to_vec(), Sha256::digest(password).into())
}

/// Whether `users` refuse the credentials of this AUTH, or of this HELLO with AUTH as its first option.
pub(crate) fn is_login_refused(users: &Acl, args: &[&[u8]]) -> bool {
    let is_refused = |name: &[u8], password: &[u8]| logins::verify(users, &hashed(name, password)).is_none();
    match args {
        [_, password] => users.default_user().takes_any_password() || is_refused(b"default", password),
        [_, name, password] | [_, _, _, name, password, ..] => is_refused(name, password),
        _ => false,
    }
}

fn known_users(cx: &Cx<'_>) -> Result<Arc<Acl>, CommandError> {
    cx.node.known_users().ok_or(LACKS_USERS)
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
    state.node.reset_login(c);
    c.reply(&mut |reply| reply.simple("RESET"));
}
