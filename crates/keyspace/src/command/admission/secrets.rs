//! Selects the commands for the audit log, and redacts secret arguments for the audit log, MONITOR and
//! SLOWLOG.

use crate::command::{Command, Nested, Props, Secrets, named};

/// Replaces a secret.
const REDACTED: &[u8] = b"(redacted)";

/// Whether the value of the parameter with this name is redacted. The parameter table decides, which is in a
/// higher crate.
type IsSecret = fn(&[u8]) -> bool;

/// The parameters that count as passwords in a job. This list decides a reply during apply, so it cannot
/// follow the parameter table.
const PASSWORDS_IN_JOBS: &[&str] = &[
    "requirepass",
    "masterauth",
    "masteruser",
    "tls-key-file-pass",
    "tls-client-key-file-pass",
    "region-secret",
    "region-arbiter-password",
];

fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

/// Whether a parameter counts as a password in a job.
fn is_password_in_job(name: &[u8]) -> bool {
    PASSWORDS_IN_JOBS.iter().any(|known| is(name, known))
}

/// Whether the audit log reports a command.
#[must_use]
pub fn is_audited(command: &Command) -> bool {
    command.has(Props::AUDITED)
}

/// The arguments of a command with its secrets redacted, also if the command is malformed.
#[must_use]
pub fn redacted_args<'a>(command: &Command, args: &[&'a [u8]], is_secret: IsSecret) -> Vec<&'a [u8]> {
    let mut shown = without_declared_secrets(command, args, is_secret);
    let (audited, at) = if is_audited(command) { (command, 0) } else { innermost(command, args) };
    if is_audited(audited) {
        let is_hidden = |arg: &[u8]| has_url_with_secret(arg) || has_age_secret_key(arg);
        shown[at..].iter_mut().filter(|arg| is_hidden(arg)).for_each(|arg| *arg = REDACTED);
    }
    shown
}

/// Whether a text has the secret key of a backup, which is easily given in place of the public one.
#[must_use]
pub fn has_age_secret_key(text: &[u8]) -> bool {
    const PREFIX: &str = "AGE-SECRET-KEY-";
    text.windows(PREFIX.len()).any(|window| is(window, PREFIX))
}

/// Whether a text has a URL with `USER:PASSWORD@` or `TOKEN@`, or with a query parameter whose name suggests
/// a secret.
fn has_url_with_secret(text: &[u8]) -> bool {
    const SECRET_NAMES: [&str; 6] = ["pass", "pwd", "secret", "token", "key", "sig"];
    let is_secret = |parameter: &str| {
        let name = parameter.split_once('=').map(|(name, _)| name.to_ascii_lowercase());
        name.is_some_and(|name| SECRET_NAMES.iter().any(|secret| name.contains(secret)))
    };
    let has_login = |url: &str| url.split('/').next().is_some_and(|first| first.contains(':'));
    let has_token = |url: &str| url.split(['/', '?', ' ']).next().is_some_and(|first| first.contains('@'));
    let text = String::from_utf8_lossy(text);
    let mut urls = text.split_whitespace().filter(|word| word.contains("://"));
    text.rsplit_once('@').is_some_and(|(before, _)| before.split("://").skip(1).any(has_login))
        || text.split("://").skip(1).any(has_token)
        || urls.any(|url| url.split(['?', '&']).skip(1).any(is_secret))
}

/// Redacts the arguments that the command table marks as secrets. The result decides a reply during apply:
/// see [`has_password`].
fn without_declared_secrets<'a>(command: &Command, args: &[&'a [u8]], is_secret: IsSecret) -> Vec<&'a [u8]> {
    let (mut shown, (command, at)) = (args.to_vec(), innermost(command, args));
    redact(command, &mut shown[at..], is_secret);
    shown
}

/// The most deeply nested command of a command line, and the index at which it starts.
fn innermost<'c>(mut command: &'c Command, args: &[&[u8]]) -> (&'c Command, usize) {
    let mut at = 0;
    while let Some(offset) = offset_of_inner_line(command).filter(|offset| args.len() > at + offset) {
        at += offset;
        let Some(inner) = named(&args[at..]) else { break };
        command = inner;
    }
    (command, at)
}

/// The index at which the nested command line starts, for a command that takes one.
fn offset_of_inner_line(command: &Command) -> Option<usize> {
    match command.nested {
        Nested::Once | Nested::PastRead => Some(3),
        Nested::Inspected(at) => Some(at),
        _ => None,
    }
}

/// The command line and its outcome for the audit log. The rules of a successful ACL SETUSER are shown,
/// except for passwords. If it failed, all rules are redacted: any of them may be a mistyped password, and
/// the error repeats it.
#[must_use]
pub fn audit_line(
    command: &Command,
    args: &[&[u8]],
    error: Option<&[u8]>,
    is_secret: IsSecret,
) -> (String, String) {
    let mut words = redacted_args(command, args, is_secret);
    let mut outcome = error.map_or("done".into(), String::from_utf8_lossy).into_owned();
    if error.is_some() && args.iter().any(|arg| has_url_with_secret(arg)) {
        // Only the code of the error is shown, because its text may quote the URL.
        let code_end = outcome.find(' ').unwrap_or(outcome.len());
        outcome.replace_range(code_end.., " (redacted)");
    }
    if command.secrets == Secrets::AclRules {
        for (at, arg) in args.iter().enumerate().skip(2) {
            let is_secret = match (at, error) {
                (2, _) => error.is_some() && arg.iter().any(|byte| matches!(byte, b'>' | b'<' | b' ')),
                (_, Some(_)) => true,
                (_, None) => matches!(arg.first(), Some(b'>' | b'<' | b'#' | b'!')),
            };
            words[at] = if is_secret || has_url_with_secret(arg) { REDACTED } else { arg };
        }
        if let (Some(first), Some(last)) = (outcome.find('\''), outcome.rfind('\'')) {
            outcome.replace_range(first..=last, &String::from_utf8_lossy(REDACTED));
        }
    }
    let words: Vec<String> = words.iter().map(|word| word.escape_ascii().to_string()).collect();
    (words.join(" "), outcome)
}

/// Whether a command line has a password in clear text.
pub(super) fn has_password(command: &Command, args: &[&[u8]]) -> bool {
    match command.secrets {
        Secrets::AclRules => args[2..].iter().any(|arg| arg.iter().any(|byte| matches!(byte, b'>' | b'<'))),
        _ => without_declared_secrets(command, args, is_password_in_job) != args,
    }
}

fn redact(command: &Command, args: &mut [&[u8]], is_secret: IsSecret) {
    match command.secrets {
        Secrets::Arguments => hide(args, 1, usize::MAX),
        Secrets::AclRules => hide(args, 2, usize::MAX),
        Secrets::Options(from, options) => {
            options.iter().for_each(|(word, count)| hide_after(args, from, word, *count))
        }
        Secrets::Parameters => {
            // At any position: a missing word shifts the pairs.
            let found: Vec<usize> = (2..args.len()).filter(|i| is_secret(args[*i])).collect();
            found.into_iter().for_each(|i| hide(args, i + 1, 1));
        }
        Secrets::None => {}
    }
}

fn hide(args: &mut [&[u8]], from: usize, most: usize) {
    args.iter_mut().skip(from).take(most).for_each(|arg| *arg = REDACTED);
}

/// Redacts the `count` arguments after each occurrence of `word`.
fn hide_after(args: &mut [&[u8]], from: usize, word: &str, count: usize) {
    let found: Vec<usize> = (from..args.len()).filter(|i| is(args[*i], word)).collect();
    found.into_iter().for_each(|i| hide(args, i + 1, count));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown_line(line: &str) -> String {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let shown = redacted_args(named(&args).expect("it is a command"), &args, is_password_in_job);
        String::from_utf8(shown.join(&b' ')).expect("text")
    }

    #[test]
    fn secrets_are_hidden_and_nothing_else() {
        let cases = [
            ("AUTH pw", "AUTH (redacted)"),
            ("auth user pw", "auth (redacted) (redacted)"),
            ("hello 3 AUTH user pw SETNAME n", "hello 3 AUTH (redacted) (redacted) SETNAME n"),
            ("hello 3 setname auth", "hello 3 setname auth"),
            ("migrate h 1 key 0 9 COPY AUTH pw", "migrate h 1 key 0 9 COPY AUTH (redacted)"),
            (
                "migrate h 1 key 0 9 auth2 u pw REPLACE",
                "migrate h 1 key 0 9 auth2 (redacted) (redacted) REPLACE",
            ),
            (
                "config set REQUIREPASS pw maxmemory 1 masterauth x",
                "config set REQUIREPASS (redacted) maxmemory 1 masterauth (redacted)",
            ),
            ("config set requirepass", "config set requirepass"),
            (
                "config set backup-encrypt-to age1a,AGE-SECRET-KEY-1B",
                "config set backup-encrypt-to (redacted)",
            ),
            ("config set backup-encrypt-to age1a", "config set backup-encrypt-to age1a"),
            ("set auth pw", "set auth pw"),
            ("hello auth user pw", "hello auth (redacted) (redacted)"),
            ("acl dryrun u auth pw", "acl dryrun u auth (redacted)"),
            ("acl dryrun u set k v", "acl dryrun u set k v"),
            (
                "acl dryrun u acl dryrun v acl setuser w >pw",
                "acl dryrun u acl dryrun v acl setuser (redacted) (redacted)",
            ),
            ("acl dryrun u acl dryrun", "acl dryrun u acl dryrun"),
            ("once 1 2 acl setuser u >pw", "once 1 2 acl setuser (redacted) (redacted)"),
            ("acl dryrun u config set origin s3://k:pw@b", "acl dryrun u config set origin (redacted)"),
            ("acl dryrun http://idp?key=1 flushall", "acl dryrun http://idp?key=1 flushall"),
            ("command getkeys auth pw", "command getkeys auth (redacted)"),
            ("config set maxmemory requirepass pw x", "config set maxmemory requirepass (redacted) x"),
        ];
        for (line, expected) in cases {
            assert_eq!(shown_line(line), expected);
        }
    }

    #[test]
    fn a_secret_is_found_in_any_url_of_a_text() {
        for (text, expected) in [
            ("redis://user:pw@host", true),
            ("redis://host:6379?db=1&Password=pw", true),
            ("o: read=http://host/a write=http://user:pw@host/b", true),
            ("o: read=http://host/a?url=https://other/b&api_key=pw timeout=1", true),
            ("s3://key:a://b@bucket", true),
            ("s3://bucket/a:b@c", false),
            ("redis://password@host:6379", true),
            ("o: read=http://host/a write=http://token@host/b", true),
            ("o: read=http://host/a@b?to=c@d", false),
            ("o: read=http://host/a?id={key} keys=a", false),
            ("host:6379@16379", false),
        ] {
            assert_eq!(has_url_with_secret(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn a_url_is_hidden_in_the_audit_log_but_is_no_password_in_a_job() {
        let args: [&[u8]; 4] = [b"config", b"set", b"backup-to", b"s3://key:pw@bucket"];
        let command = named(&args).unwrap();
        let audited = audit_line(command, &args, Some(b"UNKNOWN s3://key:pw@bucket"), is_password_in_job);
        assert_eq!(audited, ("config set backup-to (redacted)".into(), "UNKNOWN (redacted)".into()));
        assert!(!has_password(command, &args));
    }

    #[test]
    fn the_audit_log_has_no_word_of_refused_rules() {
        let line = |words: &[&str], error: Option<&str>| {
            let args: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
            let (line, outcome) =
                audit_line(named(&args).unwrap(), &args, error.map(str::as_bytes), is_password_in_job);
            format!("{line}: {outcome}")
        };
        assert_eq!(line(&["acl", "setuser", "u", "on", "#ab"], None), "acl setuser u on (redacted): done");
        assert_eq!(
            line(&["acl", "setuser", "u", "on >p'w"], Some("ERR Error in modifier 'on >p'w': Syntax error")),
            "acl setuser u (redacted): ERR Error in modifier (redacted): Syntax error"
        );
        assert_eq!(line(&["acl", "setuser", "u", "~http://u:pw@h"], None), "acl setuser u (redacted): done");
        assert_eq!(line(&["acl", "setuser", "u >pw"], Some("ERR no")), "acl setuser (redacted): ERR no");
    }
}
