//! An ACL user.

use super::{Name, selector::Selector};
use crate::state::requests::bookkeeping::block_bytes;

/// The memory of a user without its name, passwords and selectors.
const USER_BYTES: usize = 160;

/// SHA-256 of a password.
pub(crate) type Hash = [u8; 32];

/// An ACL user: its credentials and its permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    number: u64,
    name: Name,
    pub(crate) is_enabled: bool,
    /// Any password is accepted.
    pub(crate) nopass: bool,
    /// `skip-sanitize-payload`. The flag is only displayed; RESTORE always validates its payload.
    pub(crate) skips_sanitizing: bool,
    pub(crate) passwords: Vec<Hash>,
    /// The root selector, followed by the alternative selectors.
    pub(crate) selectors: Vec<Selector>,
    /// Derived from the selectors.
    unrestricted: bool,
    /// The size of its rules, derived from the other fields.
    bytes: usize,
    /// See [`Self::memory_bytes`].
    memory_bytes: usize,
}

impl User {
    /// A new user: disabled, with no password and no permissions.
    pub(crate) fn new(number: u64, name: Name, all_channels: bool) -> Self {
        Self {
            number,
            name,
            is_enabled: false,
            nopass: false,
            skips_sanitizing: false,
            passwords: Vec::new(),
            selectors: vec![Selector::nothing(all_channels)],
            unrestricted: false,
            bytes: 0,
            memory_bytes: 0,
        }
    }

    /// A user with all permissions and no password.
    pub(crate) fn everything(number: u64, name: Name) -> Self {
        let mut user = Self::new(number, name, true);
        (user.is_enabled, user.nopass) = (true, true);
        user.selectors = vec![Selector::everything()];
        user.recompute();
        user
    }

    /// Its number, which no other user ever has.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// Whether clients can authenticate as this user.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Whether any password is accepted (`nopass`).
    #[must_use]
    pub fn takes_any_password(&self) -> bool {
        self.nopass
    }

    /// Whether it has all permissions.
    #[must_use]
    pub fn is_unrestricted(&self) -> bool {
        self.unrestricted
    }

    /// Whether this is the SHA-256 of one of its passwords. The comparison takes the same time whether and
    /// wherever it matches.
    #[must_use]
    pub fn has_password(&self, hash: &[u8; 32]) -> bool {
        self.passwords.iter().fold(false, |found, known| {
            let difference = known.iter().zip(hash).fold(0, |bits, (a, b)| bits | (a ^ b));
            found | (difference == 0)
        })
    }

    /// Whether one of its selectors lets it use this channel, or with `is_pattern` this pattern of channels.
    #[must_use]
    pub fn may_use_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.selectors.iter().any(|selector| selector.may_use_channel(channel, is_pattern))
    }

    /// The size of its rules in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Its approximate memory. It depends only on its name and rules, because apply limits it.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Whether another user has the same passwords and permissions.
    #[must_use]
    pub fn has_rules_of(&self, other: &Self) -> bool {
        (self.is_enabled, self.nopass, &self.passwords, &self.selectors)
            == (other.is_enabled, other.nopass, &other.passwords, &other.selectors)
    }

    /// Recomputes the derived fields after a change.
    pub(crate) fn recompute(&mut self) {
        self.selectors.iter_mut().for_each(Selector::merge_patterns);
        self.unrestricted = self.selectors.iter().any(Selector::is_everything);
        self.bytes = self.words().map(|word| word.len()).sum();

        self.selectors.shrink_to_fit();
        self.passwords.shrink_to_fit();
        let of_selectors: usize = self.selectors.iter().map(Selector::memory_bytes).sum();
        self.memory_bytes =
            USER_BYTES + block_bytes(self.name.len()) + self.passwords.as_flattened().len() + of_selectors;
    }
}
