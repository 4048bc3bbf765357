//! The ACL user of a connection.

use std::cell::{Cell, RefCell};

use quorate_keyspace::acl::{DEFAULT_NAME, DEFAULT_USER, Name};

/// The user that a connection acts as, and whether it has authenticated.
pub(crate) struct Auth {
    /// The number of the connection's ACL user.
    pub(crate) user: Cell<u64>,
    pub(crate) user_name: RefCell<Name>,
    pub(crate) authenticated: Cell<bool>,
    /// The user name and password hash of an AUTH before the node had caught up. They are revalidated
    /// afterwards.
    pub(crate) early_login: RefCell<Option<(Vec<u8>, [u8; 32])>>,
}

impl Auth {
    /// The default user. `is_authenticated`: that user needs no password.
    pub(crate) fn new(is_authenticated: bool) -> Self {
        Self {
            user: Cell::new(DEFAULT_USER),
            user_name: RefCell::new(DEFAULT_NAME.into()),
            authenticated: Cell::new(is_authenticated),
            early_login: RefCell::default(),
        }
    }

    /// Authenticates the connection as this user.
    pub(crate) fn log_in(&self, user: u64, name: &Name) {
        *self.early_login.borrow_mut() = None;
        self.user.set(user);
        self.user_name.borrow_mut().clone_from(name);
        self.authenticated.set(true);
    }

    /// Reverts to the default user. `is_authenticated`: that user needs no password.
    pub(crate) fn log_out(&self, is_authenticated: bool) {
        self.log_in(DEFAULT_USER, &DEFAULT_NAME.into());
        self.authenticated.set(is_authenticated);
    }
}
