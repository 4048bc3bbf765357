//! The ACL subcommands that concern only this connection or node, and the hashing of passwords before they
//! reach the log.

use std::fmt::Write;
use std::sync::Arc;

use quorate_cluster::config::password_hash;
use quorate_keyspace::acl::{Acl, Name};
use quorate_keyspace::command::admission::once_inner;
use quorate_keyspace::command::{Command, Nested, Secrets, resolve};
use quorate_keyspace::{CommandError, Reply};

use super::{CommandResult, Cx};
use crate::connection::describe::text;
use crate::stats::redacted_args;

/// The maximum size of an ACL SETUSER command. A larger one is refused before it reaches the log.
const RULES_BYTES_MAX: usize = 1 << 20;

/// The index of the first rule among the arguments of ACL SETUSER.
const RULES_AT: usize = 3;

const TOO_LONG: CommandError = CommandError::fixed("ERR the rules of a user may have at most 1 MiB");
const NO_FILE: CommandError = CommandError::fixed(
    "ERR This Redis instance is not configured to use an ACL file. Users are in the log of the cluster, on \
     every node: there is nothing to save, and nothing to load",
);
const BAD_BITS: CommandError = CommandError::fixed(
    "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to \
     4096",
);
const GENPASS_BITS: i64 = 256;
const GENPASS_BITS_MAX: i64 = 4096;
const LOG_DEFAULT: i64 = 10;

/// Replaces the passwords in a command with hashes, so that none reaches the Raft log, SLOWLOG or MONITOR.
/// `None` if there are none.
///
/// Also rejects ACL rules that can never be valid.
pub(crate) fn without_passwords(
    command: &Command,
    args: &[&[u8]],
    users: impl FnOnce() -> Arc<Acl>,
) -> Result<Option<Vec<Vec<u8>>>, CommandError> {
    match command.nested {
        _ if command.secrets == Secrets::AclRules => {}
        Nested::Once => {
            let Some((line, Ok(inner))) = once_inner(args).map(|line| (line, resolve(line))) else {
                return Ok(None);
            };
            let head = args[..args.len() - line.len()].iter().map(|word| word.to_vec());
            return Ok(without_passwords(inner, line, users)?.map(|line| head.chain(line).collect()));
        }
        Nested::Inspected(_) => {
            // The reply does not depend on the passwords.
            let shown = redacted_args(command, args);
            return Ok((shown != args).then(|| shown.iter().map(|arg| arg.to_vec()).collect()));
        }
        _ => return Ok(None),
    }
    if args.iter().map(|arg| arg.len()).sum::<usize>() > RULES_BYTES_MAX {
        return Err(TOO_LONG);
    }
    let has_passwords = args.iter().skip(RULES_AT).any(|rule| matches!(rule, [b'>' | b'<', ..]));
    let hashed = has_passwords.then(|| hashed(args));
    let rules: Vec<&[u8]> = match &hashed {
        Some(args) => args[RULES_AT..].iter().map(Vec::as_slice).collect(),
        None => args[RULES_AT..].to_vec(),
    };
    let tried = users().build_user(args[2], &rules, false);
    tried.map(drop).or_else(|error| match error.depends_on_user() {
        // The rules after the one that failed were not parsed.
        true if !rules.iter().any(|rule| has_stray_password(rule)) => Ok(()),
        _ => Err(error.error().clone()),
    })?;
    Ok(hashed)
}

/// Whether several rules were sent as one argument, with a password among them.
fn has_stray_password(rule: &[u8]) -> bool {
    rule.windows(2).any(|pair| matches!(pair, [b' ' | b'\t' | b'(' | b',', b'>' | b'<']))
}

fn hashed(args: &[&[u8]]) -> Vec<Vec<u8>> {
    let rule = |(i, rule): (usize, &&[u8])| match rule {
        [b'>', password @ ..] if i >= RULES_AT => format!("#{}", password_hash(password)).into_bytes(),
        [b'<', password @ ..] if i >= RULES_AT => format!("!{}", password_hash(password)).into_bytes(),
        rule => rule.to_vec(),
    };
    args.iter().enumerate().map(rule).collect()
}

pub(super) fn whoami(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let name = Name::clone(&cx.connection.auth.user_name.borrow());
    reply.bulk(&name);
    Ok(())
}

/// `ACL GENPASS [bits]`: one hexadecimal digit per 4 bits.
pub(super) fn genpass(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let bits = match args {
        [_, _] => GENPASS_BITS,
        [_, _, bits] => quorate_resp::parse_integer(bits).ok_or(CommandError::NOT_AN_INTEGER)?,
        _ => return Err(CommandError::wrong_arity("acl|genpass")),
    };
    let bits = Some(bits).filter(|bits| (1..=GENPASS_BITS_MAX).contains(bits)).ok_or(BAD_BITS)?;
    let letters = usize::try_from(bits).unwrap_or(0).div_ceil(4);
    let mut password = String::with_capacity(letters + 16);
    while password.len() < letters {
        let _ = write!(password, "{:016x}", cx.node.random());
    }
    reply.bulk(&password.as_bytes()[..letters]);
    Ok(())
}

/// `ACL LOG [count | RESET]`
pub(super) fn log(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let acl_log = &cx.node.access.acl_log;
    let count = match args {
        [_, _] => LOG_DEFAULT,
        [_, _, word] if word.eq_ignore_ascii_case(b"reset") => {
            acl_log.clear();
            reply.ok();
            return Ok(());
        }
        [_, _, count] => quorate_resp::parse_integer(count).ok_or(CommandError::NOT_AN_INTEGER)?,
        _ => return Err(CommandError::wrong_arity("acl|log")),
    };
    let entries = acl_log.newest(usize::try_from(count).unwrap_or(0));
    let now_ms = acl_log.now_ms();
    reply.array(entries.len());
    for entry in entries {
        let refusal = &entry.refusal;
        let number = |reply: &mut Reply<'_>, name: &str, n: u64| {
            reply.bulk(name.as_bytes());
            reply.int(i64::try_from(n).unwrap_or(i64::MAX));
        };
        reply.map(10);
        number(reply, "count", entry.count);
        let texts: [(&str, &[u8]); 4] = [
            ("reason", refusal.reason.as_bytes()),
            ("context", refusal.context.word().as_bytes()),
            ("object", &refusal.object),
            ("username", &refusal.user),
        ];
        for (name, text) in texts {
            reply.bulk(name.as_bytes());
            reply.bulk(text);
        }
        reply.bulk(b"age-seconds");
        reply.double(now_ms.saturating_sub(entry.last_ms) as f64 / 1000.0);
        reply.bulk(b"client-info");
        reply.bulk(refusal.client.as_bytes());
        number(reply, "entry-id", entry.id);
        number(reply, "timestamp-created", entry.first_ms);
        number(reply, "timestamp-last-updated", entry.last_ms);
    }
    Ok(())
}

/// `ACL SAVE` and `ACL LOAD`.
pub(super) fn no_file() -> CommandResult {
    Err(NO_FILE)
}

/// The error for an unknown user.
pub(super) fn no_such_user(name: &[u8]) -> CommandError {
    CommandError::new(format!("ERR No such user '{}'", text(name)))
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::command::resolve;

    use super::*;

    /// The command as it is forwarded.
    fn forwarded(line: &str) -> Result<String, String> {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let command = resolve(&args).map_err(|error| error.text().to_owned())?;
        let changed = without_passwords(command, &args, Arc::default).map_err(|e| e.text().to_owned())?;
        let args = changed.unwrap_or_else(|| args.iter().map(|arg| arg.to_vec()).collect());
        Ok(String::from_utf8(args.join(&b' ')).expect("the command is UTF-8"))
    }

    const HASH: &str = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

    #[test]
    fn passwords_are_forwarded_as_hashes() {
        assert_eq!(forwarded("ACL SETUSER u >test on"), Ok(format!("ACL SETUSER u #{HASH} on")));
        assert_eq!(
            forwarded("acl setuser u <test"),
            Ok(format!("acl setuser u !{HASH}")),
            "checked at apply"
        );
        assert_eq!(
            forwarded("ACL SETUSER >u on"),
            Ok("ACL SETUSER >u on".to_owned()),
            "the argument is a user name"
        );
        let line = "ACL DRYRUN default ACL SETUSER u";
        assert_eq!(
            forwarded(&format!("{line} >test")),
            Ok("ACL DRYRUN default ACL SETUSER (redacted) (redacted)".to_owned())
        );
        assert_eq!(
            forwarded("ACL DRYRUN default AUTH u test"),
            Ok("ACL DRYRUN default AUTH (redacted) (redacted)".to_owned())
        );
        assert_eq!(forwarded("ACL DRYRUN default GET >test"), Ok("ACL DRYRUN default GET >test".to_owned()));
        assert_eq!(forwarded("SET >a >b"), Ok("SET >a >b".to_owned()));
    }

    #[test]
    fn invalid_rules_are_not_forwarded() {
        for line in [
            "ACL SETUSER u test",
            "ACL SETUSER u (+get >test)",
            "ACL SETUSER u (+get ~x",
            "ACL SETUSER u +nope",
        ] {
            assert!(forwarded(line).is_err(), "{line}");
        }
        let long = format!("ACL SETUSER u >{}", "x".repeat(RULES_BYTES_MAX));
        assert_eq!(forwarded(&long), Err(TOO_LONG.text().to_owned()));
        assert!(
            forwarded("ACL SETUSER default ~x").is_ok(),
            "its validity depends on the user's state at apply"
        );
    }
}
