//! `rename-command`: commands that clients know by another name, or not at all.
//!
//! A gateway node applies its own table to what its clients send. Scripts and jobs run on every replica, so
//! each node also publishes its table as a replicated setting, and apply uses all of them together. ACL rules
//! always use the real names.

use std::borrow::Cow;

use quorate_data::error::CommandError;

use super::once_inner;
use crate::command::unknown_command;
use crate::state::catalog::renames::Renames;

impl Renames {
    /// The command line with the real name of its command, and of the command that ONCE wraps.
    ///
    /// # Errors
    /// "unknown command", if the line uses a name that was replaced.
    #[inline]
    pub fn line<'a>(&'a self, args: &'a [&'a [u8]]) -> Result<Cow<'a, [&'a [u8]]>, CommandError> {
        let mut line = Cow::Borrowed(args);
        if !self.is_empty() && !args.is_empty() {
            self.restore_name(&mut line, 0)?;
            if let Some(at) = once_inner(&line).map(|inner| args.len() - inner.len()) {
                self.restore_name(&mut line, at)?;
            }
        }
        Ok(line)
    }

    /// The inverse of [`Self::line`]: the command line as a client must send it.
    #[must_use]
    pub fn typed_line<'a>(&'a self, args: &'a [&'a [u8]]) -> Cow<'a, [&'a [u8]]> {
        let mut line = Cow::Borrowed(args);
        for at in [0].into_iter().chain(once_inner(args).map(|inner| args.len() - inner.len())) {
            if let Some((_, new)) =
                self.0.iter().find(|(old, _)| args[at].eq_ignore_ascii_case(old.as_bytes()))
            {
                line.to_mut()[at] = new.as_bytes();
            }
        }
        line
    }

    /// Whether this is the old or the new name of a renamed command.
    #[must_use]
    pub fn affects(&self, name: &[u8]) -> bool {
        self.0
            .iter()
            .flat_map(|(old, new)| [old, new])
            .any(|other| name.eq_ignore_ascii_case(other.as_bytes()))
    }

    /// Like [`Self::line`], for a stored job. The job keeps running under the real name, which was valid when
    /// it was added.
    pub(super) fn stored_line<'a>(&'a self, args: &'a [&'a [u8]]) -> Cow<'a, [&'a [u8]]> {
        self.line(args).unwrap_or(Cow::Borrowed(args))
    }

    fn restore_name<'a>(&'a self, line: &mut Cow<'a, [&'a [u8]]>, at: usize) -> Result<(), CommandError> {
        let name = line[at];
        let is = |other: &str| !other.is_empty() && name.eq_ignore_ascii_case(other.as_bytes());
        if let Some((old, _)) = self.0.iter().find(|(_, new)| is(new)) {
            line.to_mut()[at] = old.as_bytes();
        } else if self.0.iter().any(|(old, _)| is(old)) {
            return Err(unknown_command(&line[at..]));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::state::catalog::renames::RENAMES_PREFIX;

    fn table(pairs: &[(&str, &str)]) -> Renames {
        Renames::new(pairs.iter().map(|(old, new)| ((*old).into(), (*new).into())).collect())
    }

    #[test]
    fn a_command_has_one_name_for_clients() {
        let renames = table(&[("config", "hidden"), ("flushall", ""), ("once", "retry")]);
        let real = |line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            match renames.line(&args) {
                Ok(line) => String::from_utf8(line.join(&b' ')).unwrap(),
                Err(error) => error.text().to_owned(),
            }
        };
        let unknown = |name: &str| format!("ERR unknown command '{name}', with args beginning with: ");
        assert_eq!(real("HIDDEN GET x"), "config GET x");
        assert_eq!(real("GET config"), "GET config");
        assert_eq!((real("CONFIG"), real("FlushAll")), (unknown("CONFIG"), unknown("FlushAll")));
        assert_eq!(real(""), "");
        assert_eq!(real("retry 1 2 hidden GET x"), "once 1 2 config GET x");
        assert_eq!(real("retry 1 2 FLUSHALL"), unknown("FLUSHALL"));
    }

    #[test]
    fn the_tables_of_all_nodes_count() {
        let directory = BTreeMap::from([
            (format!("{RENAMES_PREFIX}1"), table(&[("keys", "")]).encode()),
            (format!("{RENAMES_PREFIX}2"), table(&[("del", "drop")]).encode()),
            ("config.save".to_owned(), table(&[("get", "")]).encode()),
        ]);
        assert_eq!(Renames::published(&directory), table(&[("keys", ""), ("del", "drop")]));
    }
}
