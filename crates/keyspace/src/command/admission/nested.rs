//! Finds the command lines that are nested in a command line.

use quorate_data::level::Behaviour;

use crate::command::{Command, Nested, is_once};

/// The command line that `ONCE session n` wraps, if `args` is such a line.
#[must_use]
pub fn once_inner<'a, 'b>(args: &'a [&'b [u8]]) -> Option<&'a [&'b [u8]]> {
    match args {
        [name, _, _, line @ ..] if !line.is_empty() && is_once(name) => Some(line),
        _ => None,
    }
}

/// The texts that a line of QADD or QSAGA marks with CALL. The handler reports syntax errors.
pub(super) fn calls<'a>(
    command: &Command,
    args: &[&'a [u8]],
    level: &Behaviour,
) -> impl Iterator<Item = &'a [u8]> {
    let mut text = args.get(2).copied().filter(|_| command.nested == Nested::Job);
    let (mut options, mut calls) = (args.iter().skip(3), Vec::new());
    while let Some(option) = options.next() {
        let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
        if is("CALL") {
            calls.extend(text.take());
        } else if command.nested == Nested::Saga && (is("STEP") || is("UNDO")) {
            text = options.next().copied();
        } else if !(is("REPLACE") || level.identifies_jobs && is("WITHUID")) {
            // Every other option has a value.
            options.next();
        }
    }
    calls.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::named;

    #[test]
    fn only_the_option_call_marks_a_command() {
        let found = |line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            calls(named(&args).unwrap(), &args, quorate_data::level::behaviour(8))
                .collect::<Vec<_>>()
                .join(&b' ')
        };
        assert_eq!(found("QADD q a ID x REPLACE call CALL"), b"a");
        assert_eq!(found("QADD q CALL ID CALL GROUP CALL"), b"");
        assert_eq!(found("QADD q a WITHUID CALL"), b"a");
        assert_eq!(found("QADD q a STEP b CALL"), b"a");
        assert_eq!(found("QSAGA q id STEP a GROUP CALL UNDO b CALL STEP CALL STEP c WITHIN 5 CALL"), b"b c");
        assert_eq!(found("QSAGA q id CALL STEP"), b"");
    }
}
