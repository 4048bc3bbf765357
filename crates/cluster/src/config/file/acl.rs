//! Adapts ACL rules of Redis 8, Valkey and modules that Quorate does not support. A user never gets more
//! permissions than its line grants.

use quorate_keyspace::acl::Acl;

use super::super::users::{UserLine, join_selectors};
use super::foreign;

/// Parses `NAME RULE …` into a user, and returns notes for the operator.
pub(super) fn user(words: &[String]) -> Result<(UserLine, Vec<String>), String> {
    let as_written = || words.iter().map(String::as_bytes);
    let (Some(name), Some(rules)) = (words.first(), join_selectors(as_written().skip(1))) else {
        return UserLine::from_words(as_written()).map(|user| (user, Vec::new()));
    };
    let rules: Vec<String> = rules.iter().map(|rule| String::from_utf8_lossy(rule).into_owned()).collect();
    let mut dropped = Dropped::default();
    let rules = dropped.adapt(rules.iter().map(String::as_str));
    let user = UserLine::from_words([name].into_iter().chain(&rules).map(String::as_bytes))?;
    Ok((user, dropped.notes(name)))
}

#[derive(Default)]
struct Dropped {
    /// Rules that have no effect in Quorate.
    ignored: Vec<String>,
    /// Rules that restrict databases, which cannot be enforced.
    restrictions: Vec<String>,
}

impl Dropped {
    /// Converts the rules of a user or selector to rules that ACL SETUSER accepts.
    fn adapt<'a>(&mut self, rules: impl Iterator<Item = &'a str>) -> Vec<String> {
        let (mut kept, mut restriction) = (Vec::new(), None);
        for rule in rules {
            let lower = rule.to_ascii_lowercase();
            if let Some(selector) = rule.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')) {
                kept.push(format!("({})", self.adapt(selector.split_ascii_whitespace()).join(" ")));
            } else if restricts_databases(&lower) {
                restriction = Some(lower);
            } else if lower == "alldbs" || is_foreign(&lower) {
                restriction = restriction.filter(|_| lower != "alldbs");
                if !self.ignored.contains(&lower) {
                    self.ignored.push(lower);
                }
            } else {
                restriction = restriction.filter(|_| lower != "reset");
                kept.push(rule.to_owned());
            }
        }
        if let Some(restriction) = restriction {
            self.restrictions.push(restriction);
            kept.push("-@all".to_owned());
        }
        kept
    }

    fn notes(&self, name: &str) -> Vec<String> {
        let mut notes = Vec::new();
        if !self.restrictions.is_empty() {
            notes.push(format!(
                "user {name}: {} cannot be enforced, because Quorate's ACL rules apply to all databases. The \
                 user or selector is denied all commands (-@all): grant commands with ACL SETUSER, and \
                 restrict them by key",
                self.restrictions.join(" ")
            ));
        }
        if !self.ignored.is_empty() {
            notes
                .push(format!("user {name}: ignoring rules that have no effect: {}", self.ignored.join(" ")));
        }
        notes
    }
}

fn restricts_databases(rule: &str) -> bool {
    let is_list = |list: &str| list.split(',').all(|number| number.parse::<u32>().is_ok());
    rule == "resetdbs" || rule.strip_prefix("db=").is_some_and(is_list)
}

/// Whether a rule allows or denies a command that only other servers have.
fn is_foreign(rule: &str) -> bool {
    rule.strip_prefix(['+', '-']).is_some_and(foreign::is_command)
        && Acl::default().build_user(b"probe", &[rule.as_bytes()], false).is_err()
}
