//! Imports the ACL users of a source. Redis does not replicate users, so they are read with `ACL LIST`.

use std::collections::BTreeSet;

use anyhow::Context;
use quorate_resp::Value;

use crate::checkpoint::Checkpoint;
use crate::connection::{Connection, check_reply};
use crate::progress::print_line;
use crate::translate::is_module_command;

/// Creates all users with their password hashes. Skips the user that runs the import, because changing it
/// could lock the import out. Deletes previously imported users that no longer exist on the source.
pub(crate) fn import(source: &mut Connection, checkpoint: &mut Checkpoint) -> anyhow::Result<()> {
    let (list, me) = (source.call(0, &[b"ACL", b"LIST"])?, checkpoint.conn.call(0, &[b"ACL", b"WHOAMI"])?);
    let mut users = Vec::new();
    for user in list.as_array().unwrap_or_default().iter().filter_map(Value::as_bytes) {
        let mut words = user.split(|byte| *byte == b' ').skip(1);
        match words.next().context("a line of ACL LIST has no user name")? {
            name if me.as_bytes() == Some(name) => print_line(format!(
                "user {} runs the import and is not changed: set its password and rules yourself",
                name.escape_ascii()
            )),
            name => users.push((name, words)),
        }
    }
    let names: BTreeSet<_> =
        users.iter().map(|(name, _)| String::from_utf8_lossy(name).into_owned()).collect();
    let imported = checkpoint.state.users.clone();
    for gone in imported.difference(&names).filter(|name| *name != "default" && me.as_str() != Some(name)) {
        check_reply(&checkpoint.execute(0, &[b"ACL", b"DELUSER", gone.as_bytes()])?)?;
        print_line(format!("deleted user {}, which no longer exists on the source", gone.escape_debug()));
    }
    checkpoint.state.users = names;
    checkpoint.save()?;
    let categories = checkpoint.conn.call(0, &[b"ACL", b"CAT"])?;
    for (name, rules) in users {
        let mut line: Vec<&[u8]> = vec![b"ACL", b"SETUSER", name, b"reset"];
        // Valkey lists `alldbs` for a user with access to all databases, which every user has in Quorate.
        for rule in rules.filter(|rule| *rule != b"alldbs") {
            match names_unknown_command(rule, categories.as_array().unwrap_or_default()) {
                true => print_line(format!(
                    "user {}: {} is left out, as Quorate has no such commands",
                    name.escape_ascii(),
                    rule.escape_ascii()
                )),
                false => line.push(rule),
            }
        }
        check_reply(&checkpoint.execute(0, &line)?)
            .with_context(|| format!("cannot create user {}", name.escape_ascii()))?;
    }
    Ok(())
}

/// Whether a rule refers to a command or category that Quorate does not have. A rule that closes a selector
/// must be kept.
fn names_unknown_command(rule: &[u8], categories: &[Value]) -> bool {
    match rule {
        [.., b')'] | [_, b'@', b'a', b'l', b'l'] => false,
        [b'+' | b'-', b'@', name @ ..] => !categories.iter().any(|known| known.as_bytes() == Some(name)),
        // Below cluster version 8, these commands and their categories do not exist.
        [b'+' | b'-', name @ ..]
            if is_module_command(name) && names_unknown_command(b"+@json", categories) =>
        {
            true
        }
        [b'+' | b'-', b'f' | b'F', b't' | b'T', b'.', ..]
            if names_unknown_command(b"+@search", categories) =>
        {
            true
        }
        [b'+' | b'-', name @ ..] => {
            name.split(|byte| *byte == b'|').next().and_then(quorate_keyspace::command::lookup).is_none()
        }
        _ => false,
    }
}
