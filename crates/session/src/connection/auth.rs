//! The ACL user of a connection.

use std::cell::{Cell, RefCell};

use quorate_env::Instant;
use quorate_keyspace::acl::{DEFAULT_NAME, DEFAULT_USER, Name};

/// What has authenticated a connection.
#[derive(Clone)]
pub(crate) enum Credentials {
    /// Nothing: the default user needs no password.
    Anonymous,
    /// A user name and the hash of a password.
    Password(Vec<u8>, [u8; 32]),
    /// The name in the client's certificate.
    Certificate(Vec<u8>),
    /// Another region has checked them.
    Forwarded,
}

/// The user that a connection acts as, and whether it has authenticated.
pub(crate) struct Auth {
    /// The number of the connection's ACL user.
    pub(crate) user: Cell<u64>,
    pub(crate) user_name: RefCell<Name>,
    pub(crate) authenticated: Cell<bool>,
    pub(crate) credentials: RefCell<Credentials>,
    /// When the credentials were checked.
    pub(crate) since: Cell<Instant>,
    /// They were checked before the node had caught up, and are revalidated afterwards.
    pub(crate) is_early: Cell<bool>,
    /// They were checked against users that may be outdated, so most commands wait for a confirmation.
    pub(crate) is_provisional: Cell<bool>,
}

impl Auth {
    /// The default user. `is_authenticated`: that user needs no password.
    pub(crate) fn new(is_authenticated: bool) -> Self {
        Self {
            user: Cell::new(DEFAULT_USER),
            user_name: RefCell::new(DEFAULT_NAME.into()),
            authenticated: Cell::new(is_authenticated),
            credentials: RefCell::new(Credentials::Anonymous),
            since: Cell::new(Instant::now()),
            is_early: Cell::new(false),
            is_provisional: Cell::new(false),
        }
    }

    /// Authenticates the connection as this user.
    pub(crate) fn log_in(&self, user: u64, name: &Name, credentials: Credentials) {
        self.credentials.replace(credentials);
        self.since.set(Instant::now());
        self.is_early.set(false);
        self.is_provisional.set(false);
        self.user.set(user);
        self.user_name.borrow_mut().clone_from(name);
        self.authenticated.set(true);
    }

    /// Reverts to the default user. `is_authenticated`: that user needs no password.
    pub(crate) fn log_out(&self, is_authenticated: bool) {
        self.log_in(DEFAULT_USER, &DEFAULT_NAME.into(), Credentials::Anonymous);
        self.authenticated.set(is_authenticated);
    }
}
