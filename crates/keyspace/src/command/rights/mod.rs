//! What the rules of ACL mean, and judging command lines by them. Users themselves are part of the [state](crate::state::users).
//!
//! | file | holds |
//! |---|---|
//! | `rules` | the rules of `ACL SETUSER` |
//! | `commands` | those about commands |
//! | `check` | judging a command line |

mod check;
mod commands;
mod rules;
pub(crate) mod stored;
#[cfg(test)]
mod tests;

use quorate_data::error::CommandError;
use quorate_planted::{Bug, is_planted};

pub use self::{
    check::{Denial, Denied, Reason},
    rules::{RuleError, is_hash},
};
pub(crate) use self::{
    commands::{categories, category_of},
    rules::check_level,
    rules::check_name,
};
use crate::state::users::{Acl, User};

/// There can be so many users. They are in the memory of every node, and in every snapshot.
const USERS_MAX: usize = 10_000;
const TOO_MANY: CommandError = CommandError::fixed("ERR there are 10000 users: there can be no more");

/// All of them together can have so many bytes of rules.
const BYTES_MAX: usize = 64 << 20;
const TOO_MUCH: CommandError =
    CommandError::fixed("ERR the rules of all users together may have at most 64 MiB");

impl Acl {
    /// Makes or changes a user by the rules of `ACL SETUSER`, whose passwords are hashed already. After an error nothing
    /// has changed. `all_channels`: whether a new user may use all channels. True if this changes anything.
    ///
    /// # Errors
    /// The first rule that is none, or does not fit those before it.
    pub fn set(&mut self, name: &[u8], rules: &[&[u8]], all_channels: bool) -> Result<bool, RuleError> {
        let user = self.user_by(name, rules, all_channels)?;
        if self.get(name).is_some_and(|old| **old == user) {
            return Ok(false);
        }
        self.next = self.next.max(user.number() + 1);
        self.insert(user);
        Ok(true)
    }

    /// What [`Acl::set`] would make of a user.
    ///
    /// # Errors
    /// Those of [`Acl::set`].
    pub fn user_by(&self, name: &[u8], rules: &[&[u8]], all_channels: bool) -> Result<User, RuleError> {
        check_name(name)?;
        let mut user = match self.get(name) {
            Some(user) => User::clone(user),
            None if self.len() >= USERS_MAX => return Err(RuleError::of_all(TOO_MANY)),
            None if is_planted(Bug::UserKnownByName) => {
                User::new(name.iter().map(|byte| u64::from(*byte)).sum(), name.into(), all_channels)
            }
            None => User::new(self.next, name.into(), all_channels),
        };
        let before = user.bytes();
        user.change(rules, all_channels)?;
        if user.bytes() > before && self.bytes - before + user.bytes() > BYTES_MAX {
            return Err(RuleError::of_all(TOO_MUCH));
        }
        Ok(user)
    }
}
