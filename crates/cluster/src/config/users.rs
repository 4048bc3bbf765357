//! ACL users defined in a configuration file: `user NAME RULE …`.
//!
//! Users are cluster-wide and stored in the replicated log. These lines define a cluster's initial users.

use quorate_keyspace::acl::Acl;
use sha2::{Digest, Sha256};

/// A parsed `user` line. Passwords are replaced by their hashes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserLine {
    /// The user name.
    pub name: Vec<u8>,
    /// Its rules, as ACL SETUSER takes them.
    pub rules: Vec<Vec<u8>>,
}

impl UserLine {
    /// Parses `NAME RULE …`, the form that ACL LIST shows after the word `user`.
    ///
    /// # Errors
    /// A message that omits anything that may be a password.
    pub fn parse(line: &[u8]) -> Result<Self, String> {
        let words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        Self::from_words(words)
    }

    /// Like `parse`, for a line that is already split into words.
    pub(super) fn from_words<'a>(mut words: impl Iterator<Item = &'a [u8]>) -> Result<Self, String> {
        let name = words.next().ok_or("a user has a name")?.to_vec();
        let shown = String::from_utf8_lossy(&name).into_owned();
        let rules =
            join_selectors(words).ok_or_else(|| format!("user {shown}: a selector is not closed by )"))?;
        let line = Self { name, rules: rules.into_iter().map(without_password).collect() };
        let mut users = Acl::default();
        line.apply_to(&mut users).map_err(|why| format!("user {shown}: {}", line.redact(why)))?;
        Ok(line)
    }

    /// Removes a rejected word from an error unless it is clearly a rule, because it may be all or part of a
    /// password.
    fn redact(&self, why: String) -> String {
        let may_be_password = |rule: &&Vec<u8>| !rule.first().is_some_and(|first| b"+-~%&(".contains(first));
        self.rules.iter().filter(may_be_password).fold(why, |why, rule| {
            why.replace(
                &format!("modifier '{}'", String::from_utf8_lossy(rule)),
                "modifier (not shown: it may be a password)",
            )
        })
    }

    /// The rules prefixed with `reset`, so that the result does not depend on the user's previous state.
    pub fn all_rules(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(&b"reset"[..]).chain(self.rules.iter().map(Vec::as_slice))
    }

    /// Creates or replaces the user in `users`.
    ///
    /// # Errors
    /// The reason that a rule is invalid.
    pub fn apply_to(&self, users: &mut Acl) -> Result<(), String> {
        let rules: Vec<&[u8]> = self.all_rules().collect();
        let text = |error: quorate_keyspace::acl::RuleError| {
            error.error().text().trim_start_matches("ERR ").to_owned()
        };
        users.set(&self.name, &rules, false).map(drop).map_err(text)
    }
}

/// The SHA-256 hash of a password in hex, as it follows `#` in an ACL rule.
#[must_use]
pub fn password_hash(password: &[u8]) -> String {
    hex::encode(Sha256::digest(password))
}

fn without_password(rule: Vec<u8>) -> Vec<u8> {
    match &rule[..] {
        [b'>', password @ ..] => format!("#{}", password_hash(password)).into_bytes(),
        [b'<', password @ ..] => format!("!{}", password_hash(password)).into_bytes(),
        _ => rule,
    }
}

/// Joins the words of each parenthesized selector into one rule. Returns `None` if a selector is not closed.
pub(super) fn join_selectors<'a>(words: impl Iterator<Item = &'a [u8]>) -> Option<Vec<Vec<u8>>> {
    let mut rules: Vec<Vec<u8>> = Vec::new();
    let mut is_open = false;
    for word in words {
        match rules.last_mut().filter(|_| is_open) {
            Some(selector) => {
                selector.push(b' ');
                selector.extend_from_slice(word);
            }
            None => {
                is_open = word.starts_with(b"(");
                rules.push(word.to_vec());
            }
        }
        is_open &= !word.ends_with(b")");
    }
    (!is_open).then_some(rules)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_a_user_without_its_password() {
        let line = UserLine::parse(b"app on >secret ~a:* +@read (~b* +set)").unwrap();
        let password = format!("#{}", password_hash(b"secret"));
        let rules: [&[u8]; 5] = [b"on", password.as_bytes(), b"~a:*", b"+@read", b"(~b* +set)"];
        assert_eq!((&line.name[..], &line.rules[..]), (&b"app"[..], &rules.map(<[u8]>::to_vec)[..]));
        let mut users = Acl::default();
        line.apply_to(&mut users).unwrap();
        // The ACL LIST form parses to the same user.
        let shown = users.get(b"app").unwrap().line();
        let again = UserLine::parse(shown.strip_prefix(b"user ").unwrap()).unwrap();
        let mut others = Acl::default();
        again.apply_to(&mut others).unwrap();
        assert_eq!(others.get(b"app").unwrap().line(), shown);
    }

    #[test]
    fn a_wrong_rule_is_named_and_no_password_shown() {
        let error = |line: &str| UserLine::parse(line.as_bytes()).unwrap_err();
        assert_eq!(error(""), "a user has a name");
        assert_eq!(error("app on (~a"), "user app: a selector is not closed by )");
        let text = error("app on >hunter2 +nothing");
        assert!(
            text.starts_with("user app: ") && text.contains("+nothing") && !text.contains("hunter2"),
            "{text}"
        );
    }
}
