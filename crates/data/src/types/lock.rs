//! The lock type. A lock stores the fencing token of its holder, and no token is issued twice.

use quorate_memory::{Footprint, Mover, Visitor};

use super::string::Str;

/// The value of a lock key. It is boxed so that it does not enlarge the records of other keys.
#[derive(Clone, Debug)]
pub struct Lock(Box<Str>);

impl Lock {
    /// Creates a lock held with the fencing token `token`.
    #[must_use]
    pub fn new(token: u64) -> Self {
        Self(Box::new(Str::from_i64(token as i64)))
    }

    /// Restores a lock from its stored form. `None` if the string is not a positive integer.
    #[must_use]
    pub fn from_string(string: Str) -> Option<Self> {
        string.as_i64().filter(|token| *token > 0).map(|_| Self(Box::new(string)))
    }

    /// The fencing token of the holder.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.0.as_i64().and_then(|token| u64::try_from(token).ok()).unwrap_or_default()
    }

    /// The stored form: the token as a string.
    #[must_use]
    pub fn as_string(&self) -> &Str {
        &self.0
    }
}

impl Footprint for Lock {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.0.visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        self.0.relocate(mover);
    }
}
