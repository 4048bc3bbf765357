//! Checks credentials, and checks them again if the node's users were outdated.
//!
//! A starting node has only the cached users, and a partitioned one misses changes. Both accept logins, so
//! that operators and readers of local data can work. Such a login must not outlast its revocation.

use std::sync::Arc;
use std::time::Duration;

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::Keyspace;
use quorate_keyspace::acl::{Acl, User};

use super::Node;
use crate::connection::Connection;
use crate::connection::auth::Credentials;

/// The users count as outdated if no linearizable read has confirmed them for this long, besides the time
/// that reads spend on the network. A failover takes less.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(2);

/// The user that these credentials authenticate, if any.
pub(crate) fn verify<'a>(users: &'a Acl, credentials: &Credentials) -> Option<&'a Arc<User>> {
    let is_enabled = |user: &&Arc<User>| user.is_enabled() || is_injected(Bug::DisabledUserAuthenticates);
    match credentials {
        Credentials::Anonymous => users.allows_anonymous().then(|| users.default_user()),
        Credentials::Password(name, hash) => users
            .get(name)
            .filter(is_enabled)
            .filter(|user| user.has_password(hash) || user.takes_any_password()),
        Credentials::Certificate(name) => users.get(name).filter(is_enabled),
        Credentials::Forwarded => None,
    }
}

impl Node {
    /// For how long the users may have been outdated, if that is unusually long. May be called during apply.
    pub(crate) fn users_outdated_for(&self) -> Option<Duration> {
        self.replica.consensus().overdue_read_age(CONFIRMATION_AGE_MAX).filter(|_| !self.is_witness)
    }

    /// Whether a recent linearizable read has confirmed the users. Every log has them, so an outage of log 0
    /// does not keep new clients from the other logs. Must not be called during apply.
    pub(crate) fn has_current_users(&self) -> bool {
        if self.users_outdated_for().is_none() {
            return true;
        }

        let users = self.replica.with_keyspace(|k| k.users().clone());
        let has_them = |k: &Keyspace| !k.is_metadata_only() && *k.users() == users;
        self.shards.all().iter().skip(1).any(|log| {
            let is_overdue = log.consensus().overdue_read_age(CONFIRMATION_AGE_MAX).is_some();
            let is_current = log.consensus().read_age().is_some() && !is_overdue;
            is_current && log.with_keyspace(has_them)
        })
    }

    /// Gives a connection the login of a new one: the default user, authenticated if it needs no password.
    pub(crate) fn reset_login(&self, c: &Connection) {
        let is_passwordless = self.is_passwordless();
        c.auth.log_out(is_passwordless);
        c.auth.is_provisional.set(is_passwordless && self.users_outdated_for().is_some());
    }

    /// Checks a provisional login again after a linearizable read, and disconnects a revoked one.
    pub(crate) fn confirm_login(&self, c: &Connection) {
        match verify(&self.access.users(), &c.auth.credentials.borrow()) {
            Some(_) => c.auth.is_provisional.set(false),
            None => c.close(),
        }
    }

    /// Authenticates a connection. Returns false, and changes nothing, if `users` refuse the credentials.
    pub(crate) fn log_in(&self, c: &Connection, users: &Acl, credentials: Credentials) -> bool {
        let Some(user) = verify(users, &credentials) else { return false };
        c.auth.log_in(user.number(), user.name(), credentials);
        c.auth.is_early.set(!self.is_ready());
        c.auth.is_provisional.set(self.users_outdated_for().is_some());
        true
    }

    /// Authenticates a client as the user that its certificate names (`tls-auth-clients-user`).
    pub(crate) fn log_in_by_certificate(&self, c: &Connection, name: &str) {
        let credentials = Credentials::Certificate(name.into());
        let is_known = self.known_users().is_some_and(|users| self.log_in(c, &users, credentials.clone()));
        // The user may be in the part of the log that the node has not applied yet.
        if !is_known && !self.is_ready() {
            c.auth.credentials.replace(credentials);
            c.auth.is_early.set(true);
        }
    }

    /// Revalidates the logins from before the node had caught up. A client whose password is no longer valid
    /// is disconnected. A certificate without a user stands for no login, as on a new connection.
    pub(crate) fn revalidate_early_logins(&self) {
        let users = self.access.users();
        for c in self.clients().iter().filter(|c| c.auth.is_early.get()) {
            let credentials = c.auth.credentials.borrow().clone();
            let is_certificate = matches!(credentials, Credentials::Certificate(_));
            match verify(&users, &credentials) {
                Some(user) => c.auth.log_in(user.number(), user.name(), credentials),
                None if is_certificate => c.auth.log_out(false),
                None => c.close(),
            }
        }
    }

    /// Handles a change to `users` that this node applies late. It disconnects the clients that have logged
    /// in meanwhile, if the change revokes their credentials. Called during apply.
    pub(crate) fn revalidate_recent_logins(&self, users: &Acl) {
        let Some(outdated_for) = self.users_outdated_for().filter(|_| self.is_ready()) else { return };
        for c in self.clients() {
            let credentials = c.auth.credentials.borrow();
            let is_recent = c.auth.authenticated.get() && c.auth.since.get().elapsed() < outdated_for;
            if is_recent
                && !matches!(*credentials, Credentials::Forwarded)
                && verify(users, &credentials).is_none()
            {
                c.close_after_reply();
            }
        }
    }
}
