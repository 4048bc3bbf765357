//! Which commands a selector allows.

use std::collections::BTreeMap;

/// The command rules of a selector. They are stored as text, in order, so that a version with more commands
/// reads them the same way. The set of allowed commands is recomputed wherever they are parsed.
#[derive(Clone, Debug)]
pub(crate) struct Commands {
    /// Whether the rules start from `+@all` or from `-@all`.
    pub(crate) all: bool,
    pub(crate) rules: Vec<Box<str>>,
    pub(crate) allowed: Allowed,
}

impl PartialEq for Commands {
    fn eq(&self, other: &Self) -> bool {
        (self.all, &self.rules) == (other.all, &other.rules)
    }
}

impl Eq for Commands {}

/// The commands that the rules allow.
#[derive(Clone, Debug)]
pub(crate) struct Allowed {
    /// A bit for each command, by its number.
    bits: Vec<u64>,
    /// The value of every word beyond `bits`.
    rest: u64,
    /// Commands that are allowed only with one of these first arguments.
    first_words: BTreeMap<usize, Vec<Box<str>>>,
}

impl Commands {
    /// Allows all commands, or none.
    pub(crate) fn base(all: bool) -> Self {
        let rest = if all { u64::MAX } else { 0 };
        Self {
            all,
            rules: Vec::new(),
            allowed: Allowed { bits: Vec::new(), rest, first_words: BTreeMap::new() },
        }
    }

    /// Whether nothing was ever excluded.
    pub(crate) fn is_all(&self) -> bool {
        self.all && self.rules.iter().all(|rule| rule.starts_with('+'))
    }

    /// The rules in order, starting with `+@all` or `-@all`.
    pub(crate) fn words(&self) -> impl Iterator<Item = &str> {
        let base = if self.all { "+@all" } else { "-@all" };
        std::iter::once(base).chain(self.rules.iter().map(|rule| &**rule))
    }
}

impl Allowed {
    /// Whether the command with this number is allowed with this first argument.
    pub(crate) fn has(&self, number: usize, word: &[u8]) -> bool {
        if self.bits.get(number / 64).unwrap_or(&self.rest) >> (number % 64) & 1 == 1 {
            return true;
        }
        let words = self.first_words.get(&number);
        words.is_some_and(|words| words.iter().any(|known| known.as_bytes().eq_ignore_ascii_case(word)))
    }

    /// Allows or forbids a command with any arguments.
    pub(crate) fn set(&mut self, number: usize, allows: bool) {
        self.bits.resize(self.bits.len().max(number / 64 + 1), self.rest);
        let bit = 1 << (number % 64);
        let word = &mut self.bits[number / 64];
        *word = if allows { *word | bit } else { *word & !bit };
        self.first_words.remove(&number);
    }

    /// Allows a command with this first argument.
    pub(crate) fn allow_with(&mut self, number: usize, word: &str) {
        let words = self.first_words.entry(number).or_default();
        if !words.iter().any(|known| **known == *word) {
            words.push(word.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_changes_one_command_of_any_number() {
        for all in [false, true] {
            let (mut allowed, changed) = (Commands::base(all).allowed, [511, 5000, 512, 0]);
            changed.iter().for_each(|number| allowed.set(*number, !all));
            assert!((0..6000).all(|number| allowed.has(number, b"") == (all != changed.contains(&number))));
        }
    }
}
