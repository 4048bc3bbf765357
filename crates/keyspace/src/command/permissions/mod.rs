//! ACL permissions: the meaning of rules, and checking command lines against them. The users themselves are
//! part of the [state](crate::state::catalog::users).
//!
//! | module | contents |
//! |---|---|
//! | `rules` | the rules of `ACL SETUSER` |
//! | `commands` | the rules about commands and categories |
//! | `check` | checking a command line |
//! | `stored` | decoding users from a snapshot or another shard |

mod check;
mod commands;
mod rules;
pub(crate) mod stored;
#[cfg(test)]
mod tests;

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use crate::state::catalog::users::{Acl, User};

pub use check::{Denial, Denied, Reason};
pub(crate) use commands::{categories, category_of};
pub use rules::{RuleError, is_hash};
pub(crate) use rules::{check_level, check_name};

/// The maximum number of users. Every node keeps them in memory, and every snapshot contains them.
const USERS_MAX: usize = 10_000;
const TOO_MANY: CommandError = CommandError::fixed("ERR there are 10000 users: there can be no more");

/// The maximum size of the rules of all users together.
const BYTES_MAX: usize = 64 << 20;
const RULES_TOO_LARGE: CommandError =
    CommandError::fixed("ERR the rules of all users together may have at most 64 MiB");

impl Acl {
    /// Creates or changes a user by the rules of `ACL SETUSER`, whose passwords are already hashed.
    /// `all_channels` is whether a new user may use all channels. Returns whether anything changed; after an
    /// error nothing has.
    ///
    /// # Errors
    /// The first rule that is invalid or conflicts with earlier ones.
    pub fn set(&mut self, name: &[u8], rules: &[&[u8]], all_channels: bool) -> Result<bool, RuleError> {
        let user = self.build_user(name, rules, all_channels)?;
        if self.get(name).is_some_and(|old| **old == user) {
            return Ok(false);
        }
        self.next = self.next.max(user.number() + 1);
        self.insert(user);
        Ok(true)
    }

    /// The user that [`Acl::set`] would store.
    ///
    /// # Errors
    /// Those of [`Acl::set`].
    pub fn build_user(&self, name: &[u8], rules: &[&[u8]], all_channels: bool) -> Result<User, RuleError> {
        check_name(name)?;
        let mut user = match self.get(name) {
            Some(user) => User::clone(user),
            None if self.len() >= USERS_MAX => return Err(RuleError::shared_limit(TOO_MANY)),
            None if is_injected(Bug::UserKnownByName) => {
                User::new(name.iter().map(|byte| u64::from(*byte)).sum(), name.into(), all_channels)
            }
            None => User::new(self.next, name.into(), all_channels),
        };
        let before = user.bytes();
        user.change(rules, all_channels)?;
        if user.bytes() > before && self.bytes - before + user.bytes() > BYTES_MAX {
            return Err(RuleError::shared_limit(RULES_TOO_LARGE));
        }
        Ok(user)
    }
}
