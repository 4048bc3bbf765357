//! Authenticates HTTP requests. A request may see keys and their names only if its sender could see them on a
//! client port.
//!
//! The checks do not wait for the thread that serves clients, so a slow command never delays a scrape.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HOST};
use quorate_cluster::config::Config;
use quorate_data::index_definition::Definition;
use quorate_env::TlsPeer;
use quorate_keyspace::acl::{Acl, User};
use quorate_keyspace::command::resolve;
use sha2::{Digest, Sha256};
use tokio::sync::watch;

const NEEDS_CERTIFICATE: &str = "this node requires a client certificate: use https:// and present one";
const NEEDS_TLS: &str = "this node accepts only encrypted clients: use https://";
const NEEDS_ADDRESS: &str =
    "without a password, call this node by its IP address, by its announced name or as localhost";
const LOCAL_ONLY: &str = "without a password, this node serves only clients of its own machine";

/// The sender of an HTTP request.
#[derive(Debug, Clone)]
pub struct Caller {
    pub(crate) from: SocketAddr,
    /// `None` for plain HTTP. It carries a name only if the certificate was verified.
    pub(crate) secured: Option<TlsPeer>,
    /// Whether the caller has presented a certificate that the TLS client port would accept.
    pub(crate) has_certificate: bool,
}

impl Caller {
    pub(crate) fn is_local(&self) -> bool {
        self.from.ip().to_canonical().is_loopback()
    }
}

/// The credentials of HTTP Basic authentication.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) name: Vec<u8>,
    pub(crate) password: Vec<u8>,
}

impl Login {
    /// Reads the `Authorization` header. An empty name means the default user.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        let decoded =
            BASE64_STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
        let at = decoded.iter().position(|b| *b == b':')?;
        let (name, password) = (&decoded[..at], &decoded[at + 1..]);
        Some(Self {
            name: if name.is_empty() { b"default" } else { name }.to_vec(),
            password: password.to_vec(),
        })
    }
}

/// The outcome of [`Authenticator::authenticate`].
pub(crate) enum Authentication {
    /// The request acts as this user.
    User(Arc<User>),
    /// The request needs credentials and has none.
    Missing,
    /// The credentials are wrong, or their user is disabled.
    Failed(Login),
    /// The node does not know its users yet.
    Starting,
    /// The request is refused for this reason, before any password is checked.
    Forbidden(&'static str),
}

/// Applies the access rules of the client port (certificates, protected mode, ACL users) to HTTP requests.
#[derive(Default)]
pub struct Authenticator {
    config: Config,
    /// The host names that this node announces.
    names: Vec<String>,
    /// The old names of the commands in `rename-command`.
    renamed: Vec<String>,
    users: OnceLock<watch::Receiver<Arc<Acl>>>,
}

impl Authenticator {
    /// `announced` are the node's own addresses, each `HOST:PORT`.
    pub fn new(config: Config, announced: &[&str]) -> Self {
        let names = announced.iter().map(|addr| host_of(addr).to_owned()).collect();
        let renamed = config.renamed_commands().into_iter().map(|(old, _)| old).collect();
        Self { config, names, renamed, users: OnceLock::new() }
    }

    /// Subscribes to the ACL users. Called once, when the node has caught up.
    pub fn watch_users(&self, users: watch::Receiver<Arc<Acl>>) {
        let _first = self.users.set(users);
    }

    /// Applies the checks of the client port to a request.
    pub(crate) fn authenticate(&self, caller: &Caller, headers: &HeaderMap) -> Authentication {
        if self.config.requires_client_certificates() && !caller.has_certificate {
            return Authentication::Forbidden(NEEDS_CERTIFICATE);
        }
        if self.config.port() == 0 && caller.secured.is_none() && !caller.is_local() {
            return Authentication::Forbidden(NEEDS_TLS);
        }
        let login = Login::of(headers);
        let without_password = self.refusal_without_password(caller, headers);
        if let (None, Some(why)) = (&login, without_password.filter(|why| *why == NEEDS_ADDRESS)) {
            return Authentication::Forbidden(why);
        }
        let Some(users) = self.users.get().map(|users| users.borrow().clone()) else {
            return Authentication::Starting;
        };
        if self.config.protected_mode() && users.allows_anonymous() && !caller.is_local() {
            return Authentication::Forbidden(LOCAL_ONLY);
        }
        let enabled = |name: &[u8]| users.get(name).filter(|user| user.is_enabled());
        let user = match login {
            Some(login) => {
                let hash = Sha256::digest(&login.password).into();
                match enabled(&login.name) {
                    Some(user) if user.takes_any_password() => Some(user),
                    Some(user) if user.has_password(&hash) => return Authentication::User(user.clone()),
                    _ => return Authentication::Failed(login),
                }
            }
            None => {
                let name = caller.secured.as_ref().and_then(|secured| secured.name.as_ref());
                let by_certificate =
                    name.filter(|_| self.config.tls_logs_in()).and_then(|name| enabled(name.as_bytes()));
                by_certificate.or_else(|| users.allows_anonymous().then(|| users.default_user()))
            }
        };
        match (user, without_password) {
            (None, _) => Authentication::Missing,
            (Some(_), Some(why)) => Authentication::Forbidden(why),
            (Some(user), None) => Authentication::User(user.clone()),
        }
    }

    /// Returns the reason to refuse a caller that has not presented a password, if there is one.
    fn refusal_without_password(&self, caller: &Caller, headers: &HeaderMap) -> Option<&'static str> {
        if caller.has_certificate {
            return None;
        }
        if !self.is_own_host(headers) {
            return Some(NEEDS_ADDRESS);
        }
        // `http-listen` may open HTTP to a network that no client port listens on.
        let more = self.config.more_addresses().into_iter().map(|(address, _)| address);
        let is_loopback_only = more.chain([self.config.bind()]).all(|ip| ip.to_canonical().is_loopback());
        (is_loopback_only && !caller.is_local()).then_some(LOCAL_ONLY)
    }

    /// Whether the `Host` header rules out DNS rebinding, in which a web page points its own name at this
    /// node.
    fn is_own_host(&self, headers: &HeaderMap) -> bool {
        let host = host_of(headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default());
        let mut names = self.names.iter().map(String::as_str).chain(["localhost"]);
        host.parse::<IpAddr>().is_ok() || names.any(|name| name.eq_ignore_ascii_case(host))
    }

    /// Whether the user could find and inspect something with commands.
    pub(crate) fn may_see(&self, user: &User, named: Named<'_>) -> bool {
        match named {
            Named::Queue(key) => {
                self.may_execute(user, &[b"scan", b"0"]) && self.may_execute(user, &[b"qinfo", key])
            }
            Named::Index(definition) => {
                let line: &[&[u8]] = &[b"ft.info", &definition.name];
                self.may_execute(user, &[b"ft._list"])
                    && self.may_execute(user, line)
                    && resolve(line).is_ok_and(|command| {
                        user.check_index_access(command, line, definition, false).is_ok()
                    })
            }
        }
    }

    /// Whether the ACL and `rename-command` let the user execute a command line. The command's name must be
    /// in lower case.
    pub(crate) fn may_execute(&self, user: &User, line: &[&[u8]]) -> bool {
        !self.renamed.iter().any(|name| name.as_bytes() == line[0])
            && resolve(line).is_ok_and(|command| user.check(command, line).is_ok())
    }
}

/// Something whose name only some users may see.
#[derive(Clone, Copy)]
pub enum Named<'a> {
    /// A job queue, by its key.
    Queue(&'a [u8]),
    /// A search index.
    Index(&'a Definition),
}

/// The host of `HOST` or `HOST:PORT`, without the brackets of an IPv6 address.
fn host_of(addr: &str) -> &str {
    let host = match addr.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => addr,
    };
    host.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(host: &str, authorization: Option<&str>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(HOST, host.parse().unwrap());
        headers.extend(authorization.map(|value| (AUTHORIZATION, value.parse().unwrap())));
        headers
    }

    #[test]
    fn foreign_host_names_are_not_trusted() {
        let auth = Authenticator::new(Config::default(), &["db1.example:6379"]);
        for host in
            ["127.0.0.1:9379", "localhost", "LOCALHOST:1", "[::1]:9379", "10.0.0.1", "DB1.example:9379"]
        {
            assert!(auth.is_own_host(&headers(host, None)), "{host}");
        }
        for host in ["evil.example:9379", "localhost.evil.example", "", "127.0.0.1.example"] {
            assert!(!auth.is_own_host(&headers(host, None)), "{host}");
        }
    }

    #[test]
    fn logins_are_read_as_browsers_send_them() {
        let found = |value| Login::of(&headers("x", Some(value))).map(|login| (login.name, login.password));
        assert_eq!(found("Basic YWxpY2U6YTpi"), Some((b"alice".to_vec(), b"a:b".to_vec())));
        assert_eq!(found("Basic OnB3"), Some((b"default".to_vec(), b"pw".to_vec())));
        assert_eq!((found("Basic !"), found("Bearer OnB3")), (None, None));
    }

    #[test]
    fn a_caller_of_another_machine_gets_what_the_client_port_would_give_it() {
        let refusal = |settings: &[&str], is_encrypted: bool| {
            let config = Config::default();
            settings.iter().for_each(|setting| config.set_pair(setting).unwrap());
            let auth = Authenticator::new(config, &[]);
            auth.watch_users(watch::channel(Arc::default()).1);
            let secured = is_encrypted.then(TlsPeer::default);
            let caller = Caller { from: "192.0.2.1:1".parse().unwrap(), secured, has_certificate: false };
            match auth.authenticate(&caller, &headers("192.0.2.2", None)) {
                Authentication::User(_) => None,
                Authentication::Forbidden(why) => Some(why),
                _ => panic!("there is no password"),
            }
        };
        assert_eq!(refusal(&["bind=0.0.0.0", "protected-mode=no"], false), None);
        assert_eq!(refusal(&["bind=0.0.0.0"], false), Some(LOCAL_ONLY));
        assert_eq!(refusal(&["bind=127.0.0.1", "protected-mode=no"], false), Some(LOCAL_ONLY));
        let tls_only = ["bind=0.0.0.0", "protected-mode=no", "port=0", "tls-auth-clients=no"];
        assert_eq!((refusal(&tls_only, false), refusal(&tls_only, true)), (Some(NEEDS_TLS), None));
        assert_eq!(refusal(&tls_only[..3], true), Some(NEEDS_CERTIFICATE));
    }
}
