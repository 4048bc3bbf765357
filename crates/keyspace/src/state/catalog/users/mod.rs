//! ACL users and their permissions, as part of the replicated state.
//!
//! A change of a user takes effect on every node at its log entry. Each user has a number that is never
//! reused. A logged command carries the number of its sender, so a user that was deleted and recreated is a
//! different user. Passwords are hashed with SHA-256 before they enter the log.
//!
//! | module | contents |
//! |---|---|
//! | `user` | a user: flags, passwords, selectors |
//! | `selector` | the permissions for commands, keys and channels |
//! | `commands` | command rules as text, and the set of commands that they allow |
//! | `describe` | formatting a user as ACL rules |
//! | `stored` | the snapshot encoding of users |
//!
//! Rules are parsed, and command lines are checked against them, in `command::permissions`.

mod commands;
mod describe;
mod selector;
mod stored;
mod user;

use std::{cmp::Ordering, sync::Arc};

pub use self::user::User;
pub(crate) use self::{
    commands::{Allowed, Commands},
    selector::{Access, KeyPattern, Selector},
    stored::put_users,
    user::Hash,
};
use quorate_data::tree::{Seek, Tree};

/// A user name: any bytes except NUL and spaces.
pub type Name = Arc<[u8]>;

/// The number of the user that a connection has until it authenticates as another one.
pub const DEFAULT_USER: u64 = 0;

/// The pseudo-user for the nodes' own commands. It passes every permission check.
pub const NODE_USER: u64 = 1;

/// The name of the default user.
pub const DEFAULT_NAME: &[u8] = b"default";

/// The replicated setting that decides whether a new user may use all channels.
pub(crate) const CHANNELS_SETTING: &str = "config.acl-pubsub-default";

/// The value that allows all channels.
pub(crate) const ALL_CHANNELS: &[u8] = b"allchannels";

/// The name under which the default user's password can be set like a replicated setting.
pub(crate) const PASSWORD_SETTING: &str = "config.requirepass";

/// All users. The default user always exists. A clone takes constant time and shares everything that is not
/// changed afterwards.
#[derive(Clone, Debug)]
pub struct Acl {
    /// Sorted by name.
    users: Tree<Arc<User>>,
    /// Sorted by number.
    numbers: Tree<Arc<User>>,
    /// The number of the next user.
    pub(crate) next: u64,
    /// The total size of all rules.
    pub(crate) bytes: usize,
    /// The approximate memory of all users.
    pub(crate) memory_bytes: usize,
    /// Whether the default user is unrestricted.
    is_open: bool,
}

impl PartialEq for Acl {
    fn eq(&self, other: &Self) -> bool {
        self.next == other.next && self.iter().eq(other.iter())
    }
}

impl Eq for Acl {}

struct ByName<'a>(&'a [u8]);

impl Seek<Arc<User>> for ByName<'_> {
    fn order(&self, user: &Arc<User>) -> Ordering {
        user.name()[..].cmp(self.0)
    }

    fn hint(_: &Arc<User>) -> u64 {
        0
    }

    fn target_hint(&self) -> u64 {
        0
    }
}

struct ByNumber(u64);

impl Seek<Arc<User>> for ByNumber {
    fn order(&self, user: &Arc<User>) -> Ordering {
        user.number().cmp(&self.0)
    }

    fn hint(_: &Arc<User>) -> u64 {
        0
    }

    fn target_hint(&self) -> u64 {
        0
    }
}

impl Default for Acl {
    /// Only the default user, with all permissions and no password.
    fn default() -> Self {
        let (users, numbers) = (Tree::new(), Tree::new());
        let mut acl = Self { users, numbers, next: NODE_USER + 1, bytes: 0, memory_bytes: 0, is_open: true };
        acl.insert(User::everything(DEFAULT_USER, DEFAULT_NAME.into()));
        acl
    }
}

impl Acl {
    /// The user with this name.
    #[must_use]
    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.users.find(&ByName(name))
    }

    /// The number that the next new user gets. Numbers are not reused.
    #[must_use]
    pub fn next_number(&self) -> u64 {
        self.next
    }

    /// The user with this number.
    #[must_use]
    pub fn by_number(&self, number: u64) -> Option<&Arc<User>> {
        self.numbers.find(&ByNumber(number))
    }

    /// Whether the user with this number exists and is enabled. Its jobs and captures run only then.
    #[must_use]
    pub fn is_active(&self, number: u64) -> bool {
        number == NODE_USER || self.by_number(number).is_some_and(|user| user.is_enabled())
    }

    /// The default user.
    ///
    /// # Panics
    /// Never: it cannot be removed.
    #[must_use]
    pub fn default_user(&self) -> &Arc<User> {
        self.get(DEFAULT_NAME).expect("the default user is always there")
    }

    /// All users, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<User>> {
        self.users.iter()
    }

    /// Removes a user. Returns false for the default user and for an unknown name.
    pub fn remove(&mut self, name: &[u8]) -> bool {
        if name == DEFAULT_NAME {
            return false;
        }
        if self.get(name).is_none() {
            return false;
        }
        let user = self.users.remove_at(&ByName(name));
        self.numbers.remove_at(&ByNumber(user.number()));
        self.bytes -= user.bytes();
        self.memory_bytes -= user.memory_bytes();
        true
    }

    /// Whether the default user is unrestricted, so that its commands need no permission check.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// The highest number that a user has.
    pub(crate) fn last_number(&self) -> u64 {
        self.numbers.get(self.len() - 1).expect("the default user is always there").number()
    }

    /// How many users there are.
    pub(crate) fn len(&self) -> usize {
        self.users.len()
    }

    /// Whether a new connection is authenticated as the default user without a password.
    #[must_use]
    pub fn allows_anonymous(&self) -> bool {
        let user = self.default_user();
        user.is_enabled() && user.takes_any_password()
    }

    pub(crate) fn insert(&mut self, user: User) {
        let user = Arc::new(user);
        let (name, number) = (ByName(user.name()), ByNumber(user.number()));
        self.bytes += user.bytes();
        self.memory_bytes += user.memory_bytes();
        match self.users.find(&name) {
            Some(old) => {
                self.bytes -= old.bytes();
                self.memory_bytes -= old.memory_bytes();
                self.users.update_at(&name, |old| *old = user.clone());
                self.numbers.update_at(&number, |old| *old = user.clone());
            }
            None => {
                self.users.insert_at(&name, user.clone());
                self.numbers.insert_at(&number, user.clone());
            }
        }
        self.is_open = self.default_user().is_unrestricted();
    }
}
