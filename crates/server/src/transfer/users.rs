//! Users of a source. Redis replicates none, so they are asked for.

use std::collections::BTreeSet;

use anyhow::Context;
use quorate_resp::Value;

use super::ledger::Ledger;
use super::line::Line;
use super::meter::say;

/// Makes them all, with the hashes of their passwords, but for the one that imports: that would lock the import out. Those that were
/// brought before, and are gone at the source, are deleted.
pub(super) fn bring(source: &mut Line, ledger: &mut Ledger) -> anyhow::Result<()> {
    let (list, me) = (source.call(0, &[b"ACL", b"LIST"])?, ledger.line.call(0, &[b"ACL", b"WHOAMI"])?);
    let mut users = Vec::new();
    for user in list.as_array().unwrap_or_default().iter().filter_map(Value::as_bytes) {
        let mut words = user.split(|byte| *byte == b' ').skip(1);
        match words.next().context("ACL LIST answers no name")? {
            name if me.as_bytes() == Some(name) => say(format!(
                "user {} imports, and stays as it is: set its password and rules yourself",
                name.escape_ascii()
            )),
            name => users.push((name, words)),
        }
    }
    let names: BTreeSet<_> =
        users.iter().map(|(name, _)| String::from_utf8_lossy(name).into_owned()).collect();
    for gone in
        ledger.state.users.difference(&names).filter(|name| *name != "default" && me.as_str() != Some(name))
    {
        ledger.line.call(0, &[b"ACL", b"DELUSER", gone.as_bytes()])?;
        say(format!("user {} is deleted, as it was at the source", gone.escape_debug()));
    }
    ledger.state.users = names;
    ledger.save()?;
    let (target, categories) = (&mut ledger.line.another(), ledger.line.call(0, &[b"ACL", b"CAT"])?);
    for (name, rules) in users {
        let mut line: Vec<&[u8]> = vec![b"ACL", b"SETUSER", name, b"reset"];
        // Valkey says so of who may use all databases, as everybody may here.
        for rule in rules.filter(|rule| *rule != b"alldbs") {
            match is_about_nothing(rule, categories.as_array().unwrap_or_default()) {
                true => say(format!(
                    "user {}: {} is left out, as Quorate has no such commands",
                    name.escape_ascii(),
                    rule.escape_ascii()
                )),
                false => line.push(rule),
            }
        }
        target.call(0, &line).with_context(|| format!("user {} cannot be made", name.escape_ascii()))?;
    }
    Ok(())
}

/// Whether a rule allows or forbids a command or a category that does not exist here. The end of a selector has to stay.
fn is_about_nothing(rule: &[u8], categories: &[Value]) -> bool {
    match rule {
        [.., b')'] | [_, b'@', b'a', b'l', b'l'] => false,
        [b'+' | b'-', b'@', name @ ..] => !categories.iter().any(|known| known.as_bytes() == Some(name)),
        [b'+' | b'-', name @ ..] => {
            name.split(|byte| *byte == b'|').next().and_then(quorate_keyspace::command::lookup).is_none()
        }
        _ => false,
    }
}
