//! The rules of `ACL SETUSER`.

use std::borrow::Cow;

use quorate_data::error::CommandError;

use super::commands::needs_later_level;
use crate::state::catalog::users::{Access, Hash, KeyPattern, Name, Selector, User};

/// The maximum size of one user's rules. A user must fit in one snapshot record, and in many replies.
const RULES_BYTES_MAX: usize = 1 << 20;

const BAD_NAME: CommandError = CommandError::fixed("ERR Usernames can't contain spaces or null characters");
const TOO_LONG: CommandError = CommandError::fixed("ERR the rules of a user may have at most 1 MiB");

/// Why rules are rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleError {
    error: CommandError,
    depends_on_user: bool,
}

impl RuleError {
    /// A limit that all users share was exceeded. The same rules may succeed later.
    pub(super) fn shared_limit(error: CommandError) -> Self {
        Self { error, depends_on_user: true }
    }

    /// The error for the client.
    #[must_use]
    pub fn error(&self) -> &CommandError {
        &self.error
    }

    /// Whether the error depends on the current state, so that the same rules could succeed in another state.
    #[must_use]
    pub fn depends_on_user(&self) -> bool {
        self.depends_on_user
    }
}

impl From<CommandError> for RuleError {
    fn from(error: CommandError) -> Self {
        Self { error, depends_on_user: false }
    }
}

/// What is wrong with a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RuleProblem {
    Syntax,
    Unknown,
    FirstWordOfSubcommand,
    AfterAllKeys,
    AfterAllChannels,
    NoSuchPassword,
    NoHash,
}

impl RuleProblem {
    fn text(self) -> &'static str {
        match self {
            Self::Syntax => "Syntax error",
            Self::Unknown => "Unknown command or category name in ACL",
            Self::FirstWordOfSubcommand => "Allowing first-arg of a subcommand is not supported",
            Self::AfterAllKeys => {
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have \
                 any effect. Try 'resetkeys' to start with an empty list of patterns"
            }
            Self::AfterAllChannels => {
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not \
                 have any effect. Try 'resetchannels' to start with an empty list of channels"
            }
            Self::NoSuchPassword => "The password you are trying to remove from the user does not exist",
            Self::NoHash => {
                "The password hash must be exactly 64 characters and contain only lowercase hexadecimal \
                 characters"
            }
        }
    }

    fn of_rule(self, rule: &[u8]) -> RuleError {
        let rule = String::from_utf8_lossy(rule);
        let error = CommandError::new(format!("ERR Error in ACL SETUSER modifier '{rule}': {}", self.text()));
        let depends_on_user =
            matches!(self, Self::AfterAllKeys | Self::AfterAllChannels | Self::NoSuchPassword);
        RuleError { error, depends_on_user }
    }
}

/// Rejects rules that name a command or category of a later cluster version.
pub(crate) fn check_level(rules: &[&[u8]], level: u16) -> Result<(), RuleError> {
    match rules.iter().find(|rule| needs_later_level(rule, level)) {
        Some(rule) => Err(RuleProblem::Unknown.of_rule(rule)),
        None => Ok(()),
    }
}

/// Checks that this is a valid user name.
pub(crate) fn check_name(name: &[u8]) -> Result<(), CommandError> {
    if has_spaces(name) { Err(BAD_NAME) } else { Ok(()) }
}

/// Whether this is a SHA-256 password hash in lower-case hexadecimal.
#[must_use]
pub fn is_hash(text: &[u8]) -> bool {
    parse_hash(text).is_ok()
}

impl User {
    /// Applies rules in order. After an error the user is partly changed and must be discarded.
    pub(crate) fn change(&mut self, rules: &[&[u8]], all_channels: bool) -> Result<(), RuleError> {
        for rule in join_selectors(rules)? {
            self.apply_rule(&rule, all_channels).map_err(|why| why.of_rule(&rule))?;
        }
        self.recompute();
        if self.bytes() > RULES_BYTES_MAX {
            return Err(TOO_LONG.into());
        }
        Ok(())
    }

    fn apply_rule(&mut self, rule: &[u8], all_channels: bool) -> Result<(), RuleProblem> {
        match rule.to_ascii_lowercase().as_slice() {
            b"on" => self.is_enabled = true,
            b"off" => self.is_enabled = false,
            b"skip-sanitize-payload" => self.skips_sanitizing = true,
            b"sanitize-payload" => self.skips_sanitizing = false,
            b"nopass" => {
                self.nopass = true;
                self.passwords.clear();
            }
            b"resetpass" => {
                self.nopass = false;
                self.passwords.clear();
            }
            b"clearselectors" => self.selectors.truncate(1),
            b"reset" => *self = Self::new(self.number(), Name::clone(self.name()), all_channels),
            _ => return self.apply_rule_with_value(rule, all_channels),
        }
        Ok(())
    }

    /// Applies a password or selector rule.
    fn apply_rule_with_value(&mut self, rule: &[u8], all_channels: bool) -> Result<(), RuleProblem> {
        match rule {
            [b'#', hash @ ..] => self.add_password(parse_hash(hash)?),
            [b'!', hash @ ..] => self.remove_password(&parse_hash(hash)?)?,
            // The session hashes passwords before they enter the log.
            [b'>' | b'<', ..] => return Err(RuleProblem::Syntax),
            [b'(', words @ .., b')'] => {
                let mut selector = Selector::nothing(all_channels);
                for word in words.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()) {
                    selector.apply_rule(word)?;
                }
                self.selectors.push(selector);
            }
            rule => self.selectors[0].apply_rule(rule)?,
        }
        Ok(())
    }

    fn add_password(&mut self, hash: Hash) {
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
        self.nopass = false;
    }

    fn remove_password(&mut self, hash: &Hash) -> Result<(), RuleProblem> {
        let at = self.passwords.iter().position(|known| known == hash).ok_or(RuleProblem::NoSuchPassword)?;
        self.passwords.remove(at);
        Ok(())
    }
}

impl Selector {
    fn apply_rule(&mut self, rule: &[u8]) -> Result<(), RuleProblem> {
        match rule.to_ascii_lowercase().as_slice() {
            b"allkeys" | b"~*" => {
                self.all_keys = true;
                self.keys.clear();
            }
            b"resetkeys" => {
                self.all_keys = false;
                self.keys.clear();
            }
            b"allchannels" | b"&*" => {
                self.all_channels = true;
                self.channels.clear();
            }
            b"resetchannels" => {
                self.all_channels = false;
                self.channels.clear();
            }
            b"allcommands" => self.commands.change(b"+@all")?,
            b"nocommands" => self.commands.change(b"-@all")?,
            _ => return self.apply_rule_with_value(rule),
        }
        Ok(())
    }

    /// Applies a key pattern, channel pattern or command rule.
    fn apply_rule_with_value(&mut self, rule: &[u8]) -> Result<(), RuleProblem> {
        match rule {
            [b'~', pattern @ ..] => self.add_keys(Access::BOTH, pattern),
            [b'%', rest @ ..] => {
                let (access, pattern) = parse_access(rest)?;
                self.add_keys(access, pattern)
            }
            [b'&', pattern @ ..] if has_spaces(pattern) => Err(RuleProblem::Syntax),
            [b'&', ..] if self.all_channels => Err(RuleProblem::AfterAllChannels),
            [b'&', pattern @ ..] => {
                self.channels.push(pattern.into());
                Ok(())
            }
            [b'+' | b'-', _, ..] => self.commands.change(rule),
            [b'+' | b'-'] => Err(RuleProblem::Unknown),
            _ => Err(RuleProblem::Syntax),
        }
    }

    fn add_keys(&mut self, access: Access, pattern: &[u8]) -> Result<(), RuleProblem> {
        if has_spaces(pattern) {
            return Err(RuleProblem::Syntax);
        }
        if self.all_keys {
            return Err(RuleProblem::AfterAllKeys);
        }
        self.keys.push(KeyPattern { access, pattern: pattern.into() });
        if pattern == b"*" {
            // `*` may have been granted in two halves, `%R~*` and `%W~*`. Checking the latest earlier one
            // suffices: if two earlier ones had differed, `all_keys` would be set.
            let earlier = self.keys.iter().rev().skip(1).find(|known| *known.pattern == *b"*");
            if earlier.map_or(access, |known| known.access.with(access)) == Access::BOTH {
                self.all_keys = true;
                self.keys.clear();
            }
        }
        Ok(())
    }
}

/// Parses `R`, `W` or both, and returns the pattern after the `~`.
fn parse_access(rule: &[u8]) -> Result<(Access, &[u8]), RuleProblem> {
    let tilde = rule.iter().position(|byte| *byte == b'~').ok_or(RuleProblem::Syntax)?;
    let access = match rule[..tilde].to_ascii_lowercase().as_slice() {
        b"r" => Access { reads: true, writes: false },
        b"w" => Access { reads: false, writes: true },
        b"rw" | b"wr" => Access::BOTH,
        _ => return Err(RuleProblem::Syntax),
    };
    Ok((access, &rule[tilde + 1..]))
}

fn parse_hash(text: &[u8]) -> Result<Hash, RuleProblem> {
    // Redis accepts lower case only.
    if text.iter().any(u8::is_ascii_uppercase) {
        return Err(RuleProblem::NoHash);
    }
    let mut hash = Hash::default();
    hex::decode_to_slice(text, &mut hash).map_err(|_| RuleProblem::NoHash)?;
    Ok(hash)
}

/// Whether the text contains whitespace, which separates rules, or a NUL, which ends a C string.
fn has_spaces(text: &[u8]) -> bool {
    text.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 0x0b))
}

/// Joins the arguments of each parenthesized selector into one rule.
fn join_selectors<'a>(rules: &[&'a [u8]]) -> Result<Vec<Cow<'a, [u8]>>, CommandError> {
    let mut out = Vec::with_capacity(rules.len());
    let mut open: Option<(&[u8], Vec<u8>)> = None;
    for rule in rules {
        match &mut open {
            Some((_, words)) => {
                words.push(b' ');
                words.extend_from_slice(rule);
                if rule.ends_with(b")") {
                    out.extend(open.take().map(|(_, words)| Cow::Owned(words)));
                }
            }
            None if rule.starts_with(b"(") && !rule.ends_with(b")") => open = Some((rule, rule.to_vec())),
            None => out.push(Cow::Borrowed(*rule)),
        }
    }
    let Some((first, _)) = open else { return Ok(out) };
    let first = String::from_utf8_lossy(first);
    Err(CommandError::new(format!("ERR Unmatched parenthesis in acl selector starting at '{first}'.")))
}
