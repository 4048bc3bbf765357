//! Users and what they may do (access control), as a part of the state.
//!
//! Users are in force on every node from the entry of the log on that changes them. Each has a number that is never used
//! again: a command in the log carries the number of who sent it, and a user that was deleted and made anew is another one.
//! The passwords of a user are kept as SHA-256 hashes, which come hashed into the log.
//!
//! | file | holds |
//! |---|---|
//! | `user` | a user: flags, passwords, selectors |
//! | `selector` | what a user may do: commands, keys, channels |
//! | `commands` | which commands: rules as text, and the set of commands that follows from them |
//! | `describe` | a user as rules again |
//! | `stored` | users in a snapshot |
//!
//! What rules mean, and which command lines they allow, is known where commands are: `command::rights`.

mod commands;
mod describe;
mod selector;
mod stored;
mod user;

use std::{cmp::Ordering, sync::Arc};

pub use self::user::User;
pub(crate) use self::{
    commands::{Allowed, COMMANDS_MAX, Commands},
    selector::{Access, KeyPattern, Selector},
    stored::put_users,
    user::Hash,
};
use quorate_data::tree::{Seek, Tree};

/// The name of a user, in any bytes but NULs and spaces.
pub type Name = Arc<[u8]>;

/// Number of the user that a connection has until it names another one.
pub const DEFAULT_USER: u64 = 0;

/// Stands for what nodes do themselves. It is no user: nothing is refused to it.
pub const NODE_USER: u64 = 1;

/// The name of the default user.
pub const DEFAULT_NAME: &[u8] = b"default";

/// The replicated setting that says whether a new user may use all channels.
pub(crate) const CHANNELS_SETTING: &str = "config.acl-pubsub-default";

/// Its value if so.
pub(crate) const ALL_CHANNELS: &[u8] = b"allchannels";

/// The name under which the password of the default user can be set as if it were a replicated setting.
pub(crate) const PASSWORD_SETTING: &str = "config.requirepass";

/// All users. There is always the default user. A clone takes constant time, and what is changed afterwards is all that it does
/// not share.
#[derive(Clone, Debug)]
pub struct Acl {
    /// In the order of their names.
    users: Tree<Arc<User>>,
    /// In the order of their numbers.
    numbers: Tree<Arc<User>>,
    /// Number of the next one.
    pub(crate) next: u64,
    /// Of the rules of all.
    pub(crate) bytes: usize,
    /// Follows from the default user.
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

    fn number(_: &Arc<User>) -> u64 {
        0
    }

    fn wanted(&self) -> u64 {
        0
    }
}

struct ByNumber(u64);

impl Seek<Arc<User>> for ByNumber {
    fn order(&self, user: &Arc<User>) -> Ordering {
        user.number().cmp(&self.0)
    }

    fn number(_: &Arc<User>) -> u64 {
        0
    }

    fn wanted(&self) -> u64 {
        0
    }
}

impl Default for Acl {
    /// The default user alone, who may do everything without a password.
    fn default() -> Self {
        let (users, numbers) = (Tree::new(), Tree::new());
        let mut acl = Self { users, numbers, next: NODE_USER + 1, bytes: 0, is_open: true };
        acl.insert(User::everything(DEFAULT_USER, DEFAULT_NAME.into()));
        acl
    }
}

impl Acl {
    /// The user of this name.
    #[must_use]
    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.users.find(&ByName(name))
    }

    /// The user with this number.
    #[must_use]
    pub fn by_number(&self, number: u64) -> Option<&Arc<User>> {
        self.numbers.find(&ByNumber(number))
    }

    /// Whether the user with this number exists and is enabled. What a user leaves behind, such as a job, runs only then.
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

    /// All of them, by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<User>> {
        self.users.iter()
    }

    /// Removes a user, unless it is the default user. False if there is none.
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
        true
    }

    /// Whether the default user may do everything: then a command line of it need not be looked at.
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

    /// Whether whoever connects is the default user at once.
    #[must_use]
    pub fn lets_anyone_in(&self) -> bool {
        let user = self.default_user();
        user.is_enabled() && user.takes_any_password()
    }

    pub(crate) fn insert(&mut self, user: User) {
        let user = Arc::new(user);
        let (name, number) = (ByName(user.name()), ByNumber(user.number()));
        self.bytes += user.bytes();
        match self.users.find(&name) {
            Some(old) => {
                self.bytes -= old.bytes();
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
